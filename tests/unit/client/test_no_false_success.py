"""Calls that have waited, and must not return as if it had been of use."""

from __future__ import annotations

import os

import pytest
import trio

from fusefs.client.commit import Committer
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import GROUP_BYTES_MAX
from node.wire.types import ROOT_INO
from storage.api import Put

from .test_faults import filled_up
from .test_log_data import written
from .world import Gate, World, always, contents, own_directory, submits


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


async def test_a_change_of_a_removed_file_that_goes_meanwhile(nursery: trio.Nursery, autojump_clock: object) -> None:
    world = World()
    async with world.mount(request_timeout_s=2.0) as volume, world.mount() as other:
        handle = await written(volume, b"f", b"data")
        theirs = await other.open(handle.ino, os.O_RDONLY)
        world.store.before.append(always(Put, Code.UNREACHABLE))
        await volume.unlink(ROOT_INO, b"f")
        await volume.release(handle)
        await trio.sleep(3)
        assert handle.file.left and handle.file.dirty

        async def let_go() -> None:
            await trio.sleep(1)
            await other.release(theirs)

        nursery.start_soon(let_go)
        with pytest.raises(FsError):
            await volume.setattr(handle.ino, mode=0o600)


async def test_an_error_is_not_withdrawn_by_a_wish_that_leaves_its_bytes_dirty(autojump_clock: object) -> None:
    world = World()
    async with world.mount(flush_after_s=1.0) as volume:
        handle, _ = await filled_up(world, volume)
        await volume.write(handle, 3, b"new")
        await trio.sleep(2)
        volume._writeback._flushing.settle(handle.file)
        await trio.sleep(0.1)
        with pytest.raises(FsError, match="NO_SPACE"):
            await volume.write(handle, 6, b"more")
        world.store.full = False


async def test_an_append_whose_session_ends_while_it_asks_for_the_end(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await written(volume, b"f", b"old", os.O_RDWR | os.O_DSYNC)
        volume._session.leases.facts.recall(handle.ino)

        async def end(request: object) -> None:
            if isinstance(request, api.Read) and handle.file.dead is None:
                world.expire(volume._session.id)
                await trio.sleep(4)

        world.member.before.append(end)
        with pytest.raises(FsError):
            await volume.write(handle, 3, b"new", flags=os.O_APPEND)
        assert not handle.file.dirty


@pytest.mark.logs_exceptions
async def test_a_write_that_fails_for_a_bug_does_not_come_later(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    async with world.mount(write_through=True) as volume:
        handle = await written(volume, b"f", b"old")
        with monkeypatch.context() as patch, pytest.raises(FsError, match="unexpectedly"):
            patch.setattr(Committer, "put", None)
            await volume.write(handle, 0, b"new")
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == b"old"


async def test_a_reader_whose_close_fails_has_not_heard_for_the_writer(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle, _ = await filled_up(world, volume)
        reader = await volume.open(handle.ino, os.O_RDONLY)
        await volume.write(handle, 3, b"lost")
        await volume.flush(handle)
        await volume.release(handle)
        await trio.sleep(2)
        with pytest.raises(FsError):
            await volume.flush(reader)
        await volume.release(reader)
        await trio.sleep(10)
        assert volume.losses.untold()


async def test_a_flush_waits_for_a_cut_that_is_under_way(nursery: trio.Nursery, autojump_clock: object) -> None:
    """An append calls it until the file's task has ended: without a wait nothing else would ever run."""
    world = World(alone=True)
    async with world.mount() as volume:
        file = (await written(volume, b"f", b"old", os.O_RDWR | os.O_DSYNC)).file
        world.member.before.append(cut := Gate(submits(api.SetAttr)))
        nursery.start_soon(volume._writeback.flush, file, api.SetAttr(file.ino, size=1))
        await cut.reached.wait()
        with trio.move_on_after(1):
            await volume._writeback.flush(file)
            pytest.fail("it has not waited")
        cut.opened.set()
        await volume._writeback.flush(file)


async def test_a_mode_is_not_hidden_by_the_commits_that_go_before_it(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """One was foretold and several are made, so the service's version is ahead, and has the old mode."""
    monkeypatch.setattr("fusefs.client.pipeline.WINDOW_GROUPS", 1)
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await written(volume, b"f", b"old", os.O_RDWR | os.O_DSYNC)
        await volume.setattr(handle.ino, mtime_ns=1)  # it waits in the journal, so nothing streams
        for at in range(4):
            await volume.write(handle, at * GROUP_BYTES_MAX, bytes([at]) * GROUP_BYTES_MAX, flags=0)
        await volume.setattr(handle.ino, mode=0o600)
        world.member.before.append(change := Gate(lambda sent: submits(api.SetAttr)(sent) and sent.ops[0].mode))
        await change.reached.wait()
        assert (await volume.getattr(handle.ino)).mode & 0o777 == 0o600
        change.opened.set()
