"""What was begun under a session that has ended does not go on as if it belonged to the next one."""

from __future__ import annotations

import os
from functools import partial

import pytest
import trio
import trio.testing

from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO

from .world import Gate, World, contents, once, own_directory, submits


async def take_lock(volume: Volume) -> None:
    """This process holds one from now on."""
    handle, _ = await volume.create(ROOT_INO, b"lock", 0o644, os.O_RDWR, 0, 0)
    await volume.locking.lock(
        handle, 7, flock=True, low=0, high=api.lockset.END, exclusive=True, pid=os.getpid(), wait=None
    )


async def put(volume: Volume, name: bytes, data: bytes) -> int:
    handle, _ = await volume.create(ROOT_INO, name, 0o666, os.O_WRONLY, 0, 0)
    await volume.write(handle, 0, data)
    await volume.release(handle)
    return handle.ino


@pytest.mark.parametrize("existed", [False, True])
async def test_a_creation_that_outlasts_locks_neither_cuts_nor_opens(existed: bool, autojump_clock: object) -> None:
    """As of a database's journal, which is that of whoever has the lock now."""
    world = World()
    async with world.mount() as volume, world.mount() as other:
        if existed:
            await put(other, b"journal", b"old")
        await take_lock(volume)
        world.member.after.append(answer := Gate(submits(api.Make)))

        async def create() -> None:
            with pytest.raises(FsError, match="have ended with the session"):
                await volume.create(ROOT_INO, b"journal", 0o644, os.O_RDWR | os.O_TRUNC, 0, 0)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(create)
            await answer.reached.wait()
            world.member.after.clear()
            world.expire(volume._session.id)
            ino = await put(other, b"journal", b"theirs")
            await volume._session.renew()
            await trio.testing.wait_all_tasks_blocked()
            answer.opened.set()
        assert await contents(other, ino) == b"theirs" and not volume._files.opened(ino)


async def test_nor_does_an_open_that_has_waited_for_a_removal(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        ino = await put(volume, b"f", b"theirs")
        await take_lock(volume)

        async def empty() -> None:
            with pytest.raises(FsError, match="have ended with the session"):
                await volume.open(ino, os.O_WRONLY | os.O_TRUNC)

        async with trio.open_nursery() as nursery:
            with volume._holds.removing(ino):  # of another of its names
                nursery.start_soon(empty)
                await trio.testing.wait_all_tasks_blocked()
                world.expire(volume._session.id)
                await volume._session.renew()
        assert await contents(other, ino) == b"theirs" and not volume._files.opened(ino)


async def test_a_file_that_is_opened_between_two_sessions_belongs_to_the_next(autojump_clock: object) -> None:
    """The open asks whether a removal was made after all, and the session ends before the answer is there."""
    world = World()
    async with world.mount() as volume, world.mount() as other:
        ino = await put(volume, b"f", b"old")
        with pytest.raises(FsError), volume._holds.removing(ino):
            raise FsError(Code.TIMEOUT, "injected")
        world.member.after.append(answer := Gate(lambda request: isinstance(request, api.Read)))
        world.member.before.append(opening := Gate(lambda request: isinstance(request, api.OpenSession)))

        async def write() -> None:
            handle = await volume.open(ino, os.O_WRONLY)
            await volume.write(handle, 0, b"new")
            await volume.fsync(handle)
            await volume.release(handle)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await answer.reached.wait()
            world.expire(volume._session.id)
            await volume._session.renew()
            answer.opened.set()
            await trio.testing.wait_all_tasks_blocked()
            opening.opened.set()
        assert await contents(other, ino) == b"new"


async def test_an_open_directory_does_not_read_on_in_what_was_lost(autojump_clock: object) -> None:
    """Another mount's change has the version that was foretold for the lost one, so the kernel would keep the entry."""
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        ino = (await volume.mknod(directory, b"second", 0o100644, 0, 0, 0)).ino
        await volume.syncfs()
        world.member.before.append(batch := Gate(submits(api.SetAttr)))
        lost = await volume.setattr(ino, mode=0o666)
        handle = volume.opendir(directory)
        first, _ = await volume.readdir(handle, 0)  # the kernel has room for one
        await batch.reached.wait()
        world.member.before.clear()
        world.expire(volume._session.id)
        batch.opened.set()
        async with world.mount() as other:
            theirs = await other.setattr(ino, mode=0o600)
        assert (await volume.lookup(directory, b"second")).version == theirs.version == lost.version
        assert [(name, attr.mode) for name, attr, _ in await volume.readdir(handle, first[2])] == [
            (b"second", theirs.mode)
        ]


async def test_nor_in_a_size_whose_bytes_a_full_disk_has_refused(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        file, _ = await volume.create(directory, b"second", 0o644, os.O_WRONLY, 0, 0)
        world.store.full = True
        await volume.write(file, 0, b"x" * 100_000)
        await volume.release(file)
        handle = volume.opendir(directory)
        first, second = await volume.readdir(handle, 0)
        assert second[1].size
        await trio.sleep(5)
        assert [attr.size for _, attr, _ in await volume.readdir(handle, first[2])] == [0]


@pytest.mark.parametrize("ended", ["before", "meanwhile"])
@pytest.mark.parametrize("call", ["lock", "get", "unlock"])
async def test_a_reader_that_survives_waits_with_its_locks(call: str, ended: str, autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        ino = await put(volume, b"f", b"data")
        handle, locking = await volume.open(ino, os.O_RDONLY), volume.locking
        world.member.before.append(opening := Gate(lambda request: isinstance(request, api.OpenSession)))
        world.expire(volume._session.id)
        if ended == "before":
            await volume._session.renew()
        elif call != "unlock":  # which asks nothing
            world.member.before.append(once(api.Read, Code.UNKNOWN_SESSION))
        calls = {
            "lock": partial(locking.lock, exclusive=False, pid=1, wait=None),
            "get": partial(locking.get, exclusive=False),
            "unlock": locking.unlock,
        }
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(calls[call], handle, 7, flock=False, low=0, high=0))
            await trio.sleep(10)
            opening.opened.set()
        state = await locking.get(handle, 8, flock=False, low=0, high=0, exclusive=True)
        assert state.taken == (call == "lock")


async def test_offsets_of_a_page_that_was_read_anew_stay_good(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For seekdir(3), although the page before had other names there."""
    monkeypatch.setattr("fusefs.client.directories.READDIR_PAGE_MAX", 4)
    world = World()
    async with world.mount() as volume:
        for name in b"abcdefgh":
            await put(volume, bytes([name]), b"")
        handle = volume.opendir(ROOT_INO)
        first, *_ = await volume.readdir(handle, 0)
        await volume.unlink(ROOT_INO, b"b")
        world.expire(volume._session.id)
        await volume._session.renew()
        page = await volume.readdir(handle, first[2])
        await volume.readdir(handle, page[-1][2])
        assert [page[0][0], (await volume.readdir(handle, page[0][2]))[0][0]] == [b"c", b"d"]


async def test_a_directory_is_synced_after_a_session_that_has_lost_nothing(autojump_clock: object) -> None:
    """As by a program that keeps it open, on a laptop that has slept."""
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        await volume.fsyncdir(handle := volume.opendir(directory))
        world.expire(volume._session.id)
        await trio.sleep(10)
        await volume.mkdir(directory, b"later", 0o755, 0, 0)
        await volume.fsyncdir(handle)
        assert volume._session.incarnation == 2 and not volume._session.journal


@pytest.mark.parametrize("offset, data", [(0, False), (0, True), (4, True)])
async def test_a_seek_tells_nothing_of_a_file_that_has_died_meanwhile(offset: int, data: bool) -> None:
    """It would mix bytes that are lost with what others have made of the file since its locks ended."""
    world = World()
    async with world.mount(leases=False) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"lost")
        assert handle.file.dirty

        async def end(request: object) -> None:
            if isinstance(request, api.Read) and handle.file.dead is None:
                world.expire(volume._session.id)
                volume._session._wake.set()
                await trio.testing.wait_all_tasks_blocked()
                assert handle.file.dead is not None

        world.member.before.append(end)
        with pytest.raises(FsError) as raised:
            await volume.seek(handle, offset, data=data)
        assert raised.value.code is Code.IO
