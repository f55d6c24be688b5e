"""Large ranges are erased one after the other, faster than the service removes their rows."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from metadata.state import data
from metadata.state.command import CommandKind, Reclaim
from node.wire.errors import Code, FsError
from node.wire.limits import MIB, PURGES_MAX, RECLAIM_ROWS_MAX

from .world import World, own_directory

RANGE = 4 * MIB
LAST = PURGES_MAX * RANGE


@asynccontextmanager
async def trimmed(world: World) -> AsyncIterator[tuple[Volume, Handle]]:
    """A file that has as many purges as it may, and one range with a byte in each MiB behind them."""
    async with world.mount() as volume:
        handle, _ = await volume.create(await own_directory(volume), b"image", 0o600, os.O_RDWR, 0, 0)
        for offset in range(0, LAST + RANGE, MIB):
            await volume.write(handle, offset, b"x")
        await volume.fsync(handle)
        for offset in range(0, LAST, RANGE):
            await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, offset, RANGE)
        await volume.fsync(handle)
        yield volume, handle


async def erase(volume: Volume, handle: Handle, cut: bool) -> None:
    if cut:
        await volume.setattr(handle.ino, size=LAST, handle=handle)
    else:
        await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, LAST, RANGE)
    await volume.fsync(handle)


@pytest.fixture(autouse=True)
def small_ranges_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data, "ERASE_ROWS_MAX", 2)


@pytest.mark.parametrize("cut", [False, True], ids=["hole", "cut"])
@pytest.mark.parametrize("alone", [False, True], ids=["asked", "foretold"])
async def test_one_more_waits_for_its_turn(alone: bool, cut: bool, autojump_clock: object) -> None:
    world = World(alone=alone)

    async def reclaim() -> None:
        await trio.sleep(1.0)
        world.apply(CommandKind.RECLAIM, Reclaim(RECLAIM_ROWS_MAX))

    async with trimmed(world) as (volume, handle):
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reclaim)
            await erase(volume, handle, cut)
            assert trio.current_time() >= began + 1.0
        assert not bytes(await volume.read(handle, LAST, RANGE)).strip(b"\0")
        assert not volume._session.journal.statistics()["lost"]


async def test_it_does_not_wait_for_ever(autojump_clock: object) -> None:
    async with trimmed(World()) as (volume, handle):
        with pytest.raises(FsError) as caught:
            await erase(volume, handle, cut=False)
        assert caught.value.code is Code.TIMEOUT
        assert await volume.read(handle, LAST, 1) == b"x"
