"""Many files that are read in order at the same time, as by a merge or by ``xargs -P``."""

from __future__ import annotations

import os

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
