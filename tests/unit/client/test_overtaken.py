"""Looks at a file that meet its changes on the same mount show what it has held meanwhile, and nothing else."""

from __future__ import annotations

import os
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from fusefs.client.locking import END
from metadata import api
from node.wire.limits import MIB
from tests.harness import LONG, seed

from .world import Gate, World, own_directory, submits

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


@pytest.mark.parametrize("meanwhile", ["unlink", "link", "setxattr", "chmod", "lock", "replace"])
@pytest.mark.parametrize("change", ["stream", "cut"])
async def test_what_a_file_has_committed_by_itself_shows_while_the_journal_has_more_of_it(
    change: str, meanwhile: str, autojump_clock: object
) -> None:
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        home = await own_directory(volume)
        handle, attr = await volume.create(home, b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.link(attr.ino, home, b"second")
        await volume.write(handle, 0, b"x")
        await volume.fsync(handle)
        volume._session.journal.delay_s = 5.0
        world.member.after.append(gate := Gate(submits(api.Commit if change == "stream" else api.SetAttr)))
        if change == "stream":
            size = 8 * MIB
            for offset in range(0, size, MIB):
                await volume.write(handle, offset, b"x" * MIB)
        else:
            size = 1
            await volume.write(handle, 0, b"x" * 9)
            await volume.fsync(handle)
            await volume.write(handle, 0, b"x", flags=os.O_APPEND)
            nursery.start_soon(partial(volume.setattr, attr.ino, size=size))
        await gate.reached.wait()

        async def lock() -> None:
            await volume.locking.lock(handle, 1, exclusive=True, pid=1, wait=None, flock=True, low=0, high=END)
            volume.locking.hand_over((attr.ino,))

        others: dict[str, Callable[[], Awaitable[object]]] = {
            "unlink": partial(volume.unlink, home, b"second"),
            "link": partial(volume.link, attr.ino, home, b"third"),
            "setxattr": partial(volume.setxattr, attr.ino, b"user.a", b"1"),
            "chmod": partial(volume.setattr, attr.ino, mode=0o400),
            "lock": lock,
            "replace": partial(volume.rename, home, b"first", home, b"second"),
        }
        nursery.start_soon(others[meanwhile])
        await trio.sleep(0.01)
        gate.opened.set()
        await trio.sleep(0.01)
        assert (await volume.getattr(attr.ino)).size == size
        assert bytes(await volume.read(handle, size - 1, 100)) == b"x"
