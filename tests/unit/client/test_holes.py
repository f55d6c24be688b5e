"""More holes are punched into one chunk than it may have extents, as by a disk image whose sectors are discarded."""

from __future__ import annotations

import os

import pytest
import trio

from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from metadata import api
from node.wire.limits import CHUNK_EXTENTS_MAX

from .world import Gate, World, contents, own_directory, submits

SECTOR = 512
SIZE = 2 * SECTOR * (CHUNK_EXTENTS_MAX + 100)


@pytest.mark.parametrize("flags", [0, os.O_APPEND], ids=["plain", "append"])
@pytest.mark.parametrize("way", ["asked", "alone", "behind its commit"])
async def test_every_other_sector_is_discarded(way: str, flags: int, autojump_clock: object) -> None:
    world = World(alone=way != "asked")
    data = bytearray(world.random_bytes(SIZE))
    gate = Gate(submits(api.Commit))

    async def go_on() -> None:
        await trio.sleep(2.0)
        gate.opened.set()

    async with world.mount() as volume, trio.open_nursery() as nursery:
        handle, _ = await volume.create(await own_directory(volume), b"image", 0o600, os.O_RDWR, 0, 0)
        if way == "behind its commit":
            world.member.before.append(gate)
            nursery.start_soon(go_on)
        await volume.write(handle, 0, bytes(data))
        await volume.flush(handle)
        await volume.release(handle)
        await trio.sleep(1.0)
        handle = await volume.open(handle.ino, os.O_RDWR | flags)
        for offset in range(SECTOR, SIZE, 2 * SECTOR):
            await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, offset, SECTOR)
            data[offset : offset + SECTOR] = bytes(SECTOR)
        await volume.fsync(handle)
        assert not volume._session.journal.statistics()["lost"]
    async with world.mount() as other:
        assert await contents(other, handle.ino) == data
