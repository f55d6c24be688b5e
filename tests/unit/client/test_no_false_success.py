"""Calls that have waited, and must not return as if it had been of use."""

from __future__ import annotations

import os

import pytest
import trio

from fusefs.client.commit import Committer
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO
from storage.api import Put

from .test_faults import filled_up
from .test_log_data import written
from .world import Gate, World, always, own_directory, submits


async def test_a_sync_whose_task_never_answers(monkeypatch: pytest.MonkeyPatch, autojump_clock: object) -> None:
    async with World().mount(request_timeout_s=2.0) as volume:
        handle = await written(volume, b"f", b"data")
        with monkeypatch.context() as patch, pytest.raises(FsError, match="in time"):
            patch.setattr(Committer, "put", lambda *_, **__: trio.sleep(4))
            await volume.fsync(handle)


@pytest.mark.parametrize("code", [Code.NO_SPACE, Code.TIMEOUT])
async def test_a_sync_of_all_for_a_file_that_is_in_the_journal_again(code: Code, autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(request_timeout_s=2.0) as volume:
        handle, _ = await filled_up(world, volume)
        world.member.before.append(gate := Gate(lambda sent: code is Code.TIMEOUT and submits(api.Commit)(sent)))
        world.store.full = code is Code.NO_SPACE
        await volume.write(handle, 3, b"new")
        assert volume._closing.seal(handle.file)
        with pytest.raises(FsError) as caught:
            await volume._writeback.flush_all([handle.file])
        assert caught.value.code is code
        world.store.full = False
        gate.opened.set()


@pytest.mark.parametrize("waits_for", ["room", "its turn"])
async def test_a_write_whose_session_ends_while_it_waits(
    waits_for: str, nursery: trio.Nursery, autojump_clock: object
) -> None:
    world = World()
    async with world.mount(dirty_bytes_max=1 << 16) as volume:
        handle = await written(volume, b"f", b"x" * (1 << 16) if waits_for == "room" else b"")
        world.store.before.append(always(Put, Code.UNREACHABLE))
        volume._writeback._turns.recalled(held := [handle.file] * (waits_for != "room"))

        async def end() -> None:
            await trio.sleep(1)
            world.expire(volume._session.id)
            await trio.sleep(5)
            volume._writeback._turns.given_back(held)

        nursery.start_soon(end)
        with pytest.raises(FsError):
            await volume.write(handle, 1 << 16, b"more")
        assert not handle.file.dirty


async def test_bytes_of_a_removed_file_stay_while_nobody_can_say_that_it_is_gone(autojump_clock: object) -> None:
    world = World()
    async with world.mount(request_timeout_s=2.0) as volume, world.mount() as other:
        handle = await written(volume, b"f", b"data")
        await other.open(handle.ino, os.O_RDONLY)
        world.store.before.append(always(Put, Code.UNREACHABLE))
        await volume.unlink(ROOT_INO, b"f")
        await volume.release(handle)
        world.member.before.append(always(api.Read, Code.UNREACHABLE))
        with pytest.raises(FsError):
            await volume.syncfs()
        assert handle.file.left and handle.file.dirty
        world.store.before.clear()
        world.member.before.clear()


async def test_a_batch_that_has_waited_for_its_data_is_not_sent_by_the_next_session(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        await volume.syncfs()
        world.store.before.append(put := Gate(lambda _: True))
        handle, _ = await volume.create(directory, b"lost", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        await volume.release(handle)
        await put.reached.wait()
        world.expire(volume._session.id)
        await trio.sleep(5)
        put.opened.set()
        await trio.sleep(5)
        assert not world.ops(api.Commit)
