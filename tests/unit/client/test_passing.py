"""What fails only for a moment costs a file that is closed none of its data."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any
from unittest import mock

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import GROUP_BYTES_MAX, MIB
from node.wire.types import ROOT_INO
from storage.api import Put, PutReply

from .test_leases import Truth, with_two_mounts
from .test_strangers import refuse
from .world import Rule, World, always, contents, once

LARGE = bytes(range(256)) * ((GROUP_BYTES_MAX + MIB) // 256)  # too much for a batch


async def open_beside_a_full_log(world: World, volume: Volume) -> tuple[Handle, Rule]:
    """An empty file that is durable, and the rule by which the leader has had no room since."""
    handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
    await volume.fsync(handle)
    full = always(api.Submit, Code.MEMBER_FULL)
    world.member.before.append(full)
    return handle, full


async def write_and_close(volume: Volume, handle: Handle, data: bytes) -> None:
    await volume.write(handle, 0, data)
    await volume.flush(handle)
    await volume.release(handle)


@pytest.mark.parametrize("code", [Code.MEMBER_FULL, Code.IO])
def test_a_large_file_outlasts_a_leader_that_takes_no_commit(code: Code) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        data = truth.rng.randbytes(GROUP_BYTES_MAX + MIB)  # too much for a batch
        handle, attr = await first.create(ROOT_INO, b"f", 0o644, os.O_WRONLY, 0, 0)
        await first.fsync(handle)
        with refuse(truth.links[0], code, api.Submit):
            await write_and_close(first, handle, data)
            assert await contents(second, attr.ino) == data

    with_two_mounts(scene)


@pytest.mark.parametrize("code", [Code.IO, Code.PROTOCOL])
@pytest.mark.parametrize("kind", [api.GetClusterMap, api.Read])
def test_a_closed_file_outlasts_a_leader_that_botches_questions(kind: type, code: Code) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, attr = await second.create(ROOT_INO, b"f", 0o644, os.O_WRONLY, 0, 0)
        await write_and_close(second, handle, b"old")
        await second.syncfs()
        handle, data = await first.open(attr.ino, os.O_WRONLY), LARGE[: MIB // 2]
        await first.write(handle, 0, b"new")
        await first.fsync(handle)
        first._placement._incarnation = 0  # as in a new session: the map is asked for
        handle.file.forget_bounds()  # and its extents are counted
        with refuse(truth.links[0], code, kind):
            await write_and_close(first, handle, data)
            assert await contents(second, attr.ino) == data

    with_two_mounts(scene)


async def test_what_was_written_under_a_lock_outlasts_a_botched_commit(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.locking.lock(handle, 1, flock=False, low=0, high=9, exclusive=True, pid=1, wait=None)
        await volume.write(handle, 0, b"written")
        world.member.before.append(once(api.Submit, Code.IO))
        await volume.locking.unlock(handle, 1, flock=False, low=0, high=9)
        assert await contents(volume, attr.ino) == b"written"


async def test_who_syncs_a_large_file_hears_that_the_leader_has_no_room(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle, full = await open_beside_a_full_log(world, volume)
        await volume.write(handle, 0, LARGE)
        with pytest.raises(FsError, match="MEMBER_FULL"):
            await volume.fsync(handle)
        world.member.before.remove(full)
        await trio.sleep(1)
        await volume.fsync(handle)
        await volume.release(handle)
        assert await contents(volume, handle.ino) == LARGE
    world.check()


def test_a_closed_file_outlasts_a_block_that_is_damaged_on_its_way() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        data = truth.rng.randbytes(GROUP_BYTES_MAX + MIB)
        store, until_s = truth.world.stores[1], trio.current_time() + 1.0
        put = store.put

        def damaged(request: Put, frames: Sequence[Any]) -> tuple[Any, list[memoryview]]:
            if trio.current_time() >= until_s:
                return put(request, frames)
            return PutReply((int(Code.CORRUPT_BLOCK),) * len(frames), (0,) * len(frames)), []

        handle, attr = await first.create(ROOT_INO, b"f", 0o644, os.O_WRONLY, 0, 0)
        with mock.patch.object(store, "put", damaged):
            await write_and_close(first, handle, data)
            assert await contents(second, attr.ino) == data

    with_two_mounts(scene)


async def test_who_writes_a_large_file_hears_that_the_leader_has_no_room(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(dirty_bytes_max=2 * GROUP_BYTES_MAX) as volume:
        handle, full = await open_beside_a_full_log(world, volume)
        with pytest.raises(FsError, match="MEMBER_FULL"):
            for offset in range(0, 4 * GROUP_BYTES_MAX, MIB):
                await volume.write(handle, offset, bytes(range(256)) * (MIB // 256))
        world.member.before.remove(full)
        await volume.fsync(handle)
        await volume.release(handle)
    world.check()


@pytest.mark.parametrize("read", [False, True])
async def test_a_large_file_that_is_closed_waits_for_room_in_the_log(autojump_clock: object, read: bool) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        readers = []
        handle, full = await open_beside_a_full_log(world, volume)
        if read:
            readers.append(await volume.open(handle.ino, os.O_RDONLY))
        await write_and_close(volume, handle, LARGE)
        await trio.sleep(100)
        assert volume._session.journal.concerns((handle.ino,)), "what is done later would arrive without it"
        for reader in readers:
            await volume.release(reader)
        world.member.before.remove(full)
        await volume.syncfs()
        assert await contents(volume, handle.ino) == LARGE
    world.check()


async def test_who_commits_behind_the_journal_hears_that_the_leader_has_no_room(autojump_clock: object) -> None:
    """As a write to a file that others use too."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, full = await open_beside_a_full_log(world, volume)
        await volume.write(handle, 0, b"data")
        with pytest.raises(FsError, match="MEMBER_FULL"):
            await volume._session.submit(api.Commit(handle.ino + 1, (), 0, 0, 0))
        world.member.before.remove(full)
        await volume.syncfs()
        await volume.release(handle)
    world.check()
