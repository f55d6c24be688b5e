"""Reads that truncations overtake show what the file has held, and no zeros in the place of what is cut off."""

from __future__ import annotations

import os
import random
from typing import Any

import pytest
import trio

from tests.harness import LONG, seed

from .world import World, own_directory

SCHEDULES = 1500 if LONG else 30


async def live(number: int) -> None:
    rng = random.Random(number)
    world = World(alone=rng.random() < 0.5, log_data=rng.random() < 0.5)

    async def late(_: Any = None) -> None:
        await trio.sleep(rng.choice((0, 0, 0.001, 0.02)) * rng.random())

    async with world.mount(write_through=rng.random() < 0.3, flush_after_s=rng.choice((0.01, 1000))) as volume:
        handle, attr = await volume.create(await own_directory(volume), b"f", 0o600, os.O_RDWR, 0, 0)
        for rules in (world.member.before, world.member.after, world.store.before):
            rules.append(late)
        size = 0

        async def read() -> None:
            while True:
                data = bytes(await volume.read(handle, 0, 1 << 20))
                assert b"\0" not in data, f"this schedule alone: SEED={number}"
                await trio.sleep(0.005 * rng.random())

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(read)
            for _ in range(40):
                what = rng.choice(("append", "write", "cut", "sync"))
                if what == "cut":
                    size = rng.randint(0, size)
                    await volume.setattr(attr.ino, size=size)
                elif what == "sync":
                    await volume.fsync(handle)
                else:
                    await volume.write(handle, size, b"x" * 10, flags=os.O_APPEND if what == "append" else 0)
                    size += 10
                await late()
            nursery.cancel_scope.cancel()


@pytest.mark.timeout(1800)
async def test_a_file_without_holes_never_shows_zeros(autojump_clock: object) -> None:
    first = seed("overtaken")
    for number in range(first, first + SCHEDULES):
        await live(number)
