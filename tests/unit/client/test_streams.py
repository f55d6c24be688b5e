"""Many files that are read in order at the same time, as by a merge or by ``xargs -P``."""

from __future__ import annotations

import os

import pytest
import trio

from node.wire.limits import MIB
from node.wire.types import ROOT_INO

from .world import World

FILES, CHUNKS = 6, 16


def chunk(file: int, number: int) -> bytes:
    return bytes([file + 1, number]) * (MIB // 2)


async def test_what_is_fetched_ahead_for_many_readers_is_still_there_when_they_come() -> None:
    world, inos = World(alone=True), []
    async with world.mount() as volume:
        for file in range(FILES):
            handle, attr = await volume.create(ROOT_INO, b"%d" % file, 0o644, os.O_RDWR, 0, 0)
            await volume.write(handle, 0, b"".join([chunk(file, number) for number in range(CHUNKS)]))
            await volume.release(handle)
            inos.append(attr.ino)
    async with world.mount(cache_bytes_max=32 * MIB) as volume:
        handles = [await volume.open(ino, os.O_RDONLY) for ino in inos]
        for number in range(CHUNKS):
            for file, handle in enumerate(handles):
                assert bytes(await volume.read(handle, number * MIB, MIB)) == chunk(file, number)
                while volume.statistics()["blocks"]["fetching"]:  # noqa: ASYNC110  threads decode them
                    await trio.sleep(0.001)
    assert sum([len(get.ranges) for get in world.store.gets]) == FILES * CHUNKS


@pytest.mark.parametrize("cache_bytes", [0, MIB, 2 * MIB, 3 * MIB, 4 * MIB])
async def test_nothing_is_fetched_ahead_that_the_cache_cannot_keep(cache_bytes: int, autojump_clock: object) -> None:
    world, size, step = World(), 8 * MIB, MIB // 8
    async with world.mount(cache_bytes_max=cache_bytes) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        for at in range(0, size, MIB):
            await volume.write(handle, at, bytes([1 + at // MIB]) * MIB)
        await volume.fsync(handle)
        for at in range(0, size, step):
            assert bytes(await volume.read(handle, at, step)) == bytes([1 + at // MIB]) * step
            await trio.sleep(0.001)
    assert sum([wanted.length or MIB for get in world.store.gets for wanted in get.ranges]) <= 2 * size
