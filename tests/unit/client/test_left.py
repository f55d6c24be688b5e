"""Bytes of a removed file that cannot be stored are an error only where another mount has the file open."""

from __future__ import annotations

import math
import os
import random
from contextlib import suppress
from dataclasses import replace

import pytest
import trio

from fusefs.client.closing import Closing
from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from node.wire.errors import FsError
from node.wire.limits import MIB
from node.wire.types import ROOT_INO

from .test_leases import Truth, change_here, with_two_mounts
from .test_patience import DATA, chunk_servers
from .test_recalls import look_after


class AtClose(Truth):
    """Mounts with writes=close, whose bytes do not go by the journal."""

    async def mount_all(self, options: ClientOptions) -> list[Volume]:
        return await super().mount_all(replace(options, write_through=False, local_names=False))


async def opened(truth: Truth, volume: Volume) -> Handle:
    """Of a file that other mounts may know."""
    if volume._session.journal.enabled:
        await change_here(volume, b"before")
        volume._session.journal.delay_s = 0.1
    truth.nursery.start_soon(look_after, truth)
    with suppress(FsError):
        await volume.lookup(ROOT_INO, b"f")
    handle, _ = await volume.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
    await volume.syncfs()
    volume._session.leases.unseen = lambda ino: False
    return handle


@pytest.mark.parametrize(("back", "kind"), [(False, Truth), (False, AtClose), (True, AtClose)])
def test_a_sync_does_not_fail_for_a_file_that_goes_while_it_is_tried(back: bool, kind: type[Truth]) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle = await opened(truth, first)
        chunk_servers(truth, away=True)
        await first.write(handle, 0, DATA)
        with suppress(FsError):
            await first.flush(handle)
        await first.release(handle)
        handle.file.dirtied_at = math.inf  # else the timer has the next attempt waiting before one has failed
        while handle.file.journaled or handle.file.running:
            await trio.sleep(0.1)
        handle.file.dirtied_at = trio.current_time()
        await first.unlink(ROOT_INO, b"f")
        if back:
            truth.world.store.before[:] = [lambda request: trio.sleep(4.0)]
        await first.syncfs()
        assert not first._unwritten and not first._unwritten.losses

    with_two_mounts(scene, kind)


@pytest.mark.parametrize("kind", [Truth, AtClose])
@pytest.mark.parametrize("synced_after_s", [0.0, 15.0])
@pytest.mark.parametrize("open_there", [False, True])
def test_pages_of_a_removed_file_that_find_no_room_are_a_loss_only_where_it_is_open(
    open_there: bool, synced_after_s: float, kind: type[Truth], monkeypatch: pytest.MonkeyPatch
) -> None:
    """They come after close(2), so no call fails for them."""
    monkeypatch.setattr(Closing, "servers_have_room", False)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle = await opened(truth, first)
        if open_there:
            await second.open(handle.ino, os.O_RDONLY)
        await first.unlink(ROOT_INO, b"f")
        await trio.sleep(6.0)
        await first.flush(handle)
        truth.world.store.full = True
        await first.write(handle, 0, DATA, paged=True)
        await first.release(handle)
        await trio.sleep(synced_after_s)
        with suppress(FsError):
            await first.syncfs()
        assert bool(first._unwritten.losses.untold()) == open_there and not first._unwritten

    with_two_mounts(scene, kind)


@pytest.mark.parametrize("kind", [Truth, AtClose])
@pytest.mark.parametrize("removed_there", [False, True])
@pytest.mark.parametrize("open_there", [False, True])
def test_a_stream_through_a_full_buffer_goes_on_when_its_file_is_removed(
    open_there: bool, removed_there: bool, kind: type[Truth]
) -> None:
    stream = random.Random(2).randbytes(14 * MIB)
    offsets = range(0, len(stream), MIB)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle = await opened(truth, first)
        there = await second.open(handle.ino, os.O_RDONLY) if open_there else None
        first._unwritten._bytes_max = 5 * MIB
        truth.world.store.before[:] = [lambda request: trio.sleep(0.5)]
        for offset in offsets:
            await first.write(handle, offset, stream[offset : offset + MIB])
            if offset == 7 * MIB:
                await (second if removed_there else first).unlink(ROOT_INO, b"f")
        await first.flush(handle)
        await first.release(handle)
        for offset in offsets if there else ():
            assert bytes(await second.read(there, offset, MIB)) == stream[offset : offset + MIB]
        await first.syncfs()
        assert not first._unwritten and not first._unwritten.lost_bytes

    with_two_mounts(scene, kind)
