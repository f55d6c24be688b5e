"""What is lost after close(2) or mkdir(2) has returned is told to who comes next, once."""

from __future__ import annotations

import gc
import logging
import os
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from typing import Optional

import pytest
import trio

from fusefs.client.losses import Losses
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import MIB
from node.wire.types import ROOT_INO

from .test_faults import filled_up
from .world import Gate, World, contents, own_directory, submits


async def attempt(volume: Volume, ino: int, flags: int, *, sync: bool = False) -> Optional[Code]:
    """Open, append where that may be done, sync or not, and close; return the error."""
    handle = await volume.open(ino, flags)
    try:
        if flags:
            await volume.write(handle, 0, b"new")
        if sync:
            await volume.fsync(handle)
        await volume.flush(handle)
    except FsError as error:
        return error.code
    finally:
        await volume.release(handle)  # noqa: ASYNC102  nobody cancels it
    return None


@asynccontextmanager
async def lost(*, heard: bool = False, read: bool = False) -> AsyncIterator[tuple[Volume, int]]:
    """A file whose last bytes a full disk has refused, and which has room again. ``read``: it was open for reading."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, attr = await filled_up(world, volume)
        reader = await volume.open(attr.ino, os.O_RDONLY) if read else None
        await volume.write(handle, 3, b"lost")
        with pytest.raises(FsError) if heard else nullcontext():
            await (volume.fsync(handle) if heard else volume.flush(handle))
        await volume.release(handle)
        if reader is not None:
            await trio.sleep(1)
            await volume.release(reader)
        await trio.sleep(1)
        assert volume.statistics()["write_back"]["lost_bytes"] == 4
        world.store.full = False
        yield volume, attr.ino


@pytest.mark.parametrize("read", [False, True])
async def test_who_opens_a_file_to_sync_it_hears_of_it(read: bool, autojump_clock: object) -> None:
    async with lost(read=read) as (volume, ino):
        assert await attempt(volume, ino, os.O_RDONLY) is None, "who only reads does not take it away"
        assert [await attempt(volume, ino, os.O_RDONLY, sync=True) for _ in range(2)] == [Code.NO_SPACE, None]


@pytest.mark.parametrize("sync", [False, True])
async def test_who_appends_behind_the_gap_hears_of_it(sync: bool, autojump_clock: object) -> None:
    async with lost() as (volume, ino):
        flags = os.O_WRONLY | os.O_APPEND
        assert [await attempt(volume, ino, flags, sync=sync) for _ in range(2)] == [Code.NO_SPACE, None]


@pytest.mark.parametrize("then", ["fsync", "flush", "release"])
async def test_a_loss_outlasts_the_write_that_fails_for_it(then: str, autojump_clock: object) -> None:
    """The kernel cuts a large write(2) into several. Where a later one fails, the program gets a count and no error."""
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_WRONLY, 0, 0)
        await volume.write(handle, 0, b"1234")
        volume._unwritten.lose(handle.file, FsError(Code.NO_SPACE))  # as for a recall
        with pytest.raises(FsError):
            await volume.write(handle, 4, b"5678")
        await volume.write(handle, 4, b"5678")
        with nullcontext() if then == "release" else pytest.raises(FsError):
            await getattr(volume, then)(handle)
        assert bool(volume.losses.uncertain()) == (then != "fsync") and not volume.losses.untold()


async def test_who_writes_on_after_an_error_has_not_heard_of_the_loss(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(flush_after_s=1.0) as volume:
        handle, _ = await filled_up(world, volume)
        await volume.write(handle, 3, b"lost")
        await trio.sleep(3)
        with pytest.raises(FsError):
            await volume.write(handle, 7, b"too")
        await volume.write(handle, 7, b"too")
        await volume.release(handle)
        await trio.sleep(10)
        assert volume.losses.uncertain()


async def test_a_write_that_fails_for_another_error_tells_of_no_loss(autojump_clock: object) -> None:
    async with lost() as (volume, ino):
        handle = await volume.open(ino, os.O_WRONLY)
        handle.file.ledger.record(FsError(Code.TIMEOUT))
        with pytest.raises(FsError):
            await volume.write(handle, 7, b"more")
        with pytest.raises(FsError, match="NO_SPACE"):
            await volume.fsync(handle)


@pytest.mark.parametrize("size", [10, 9 << 20])
@pytest.mark.parametrize("closed", [True, False])
@pytest.mark.parametrize("known", [True, False])
async def test_what_has_no_room_replaces_nothing(known: bool, closed: bool, size: int, autojump_clock: object) -> None:
    """As with ``sed -i``, also where the disk has been filled so suddenly that the mount knows nothing of it."""
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        old, _ = await volume.create(directory, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(old, 0, b"old")
        await volume.fsync(old)
        await volume.release(old)
        world.store.full = True
        new, _ = await volume.create(directory, b"new", 0o644, os.O_RDWR, 0, 0)
        await volume.write(new, 0, os.urandom(size))
        if closed:
            await volume.flush(new)
            await volume.release(new)
        if known:
            volume._session.room_bytes = 0
        with pytest.raises(FsError, match="NO_SPACE"):
            await volume.rename(directory, b"new", directory, b"f")
        async with world.mount() as other:
            for mount in (volume, other):
                assert await contents(mount, (await mount.lookup(directory, b"f")).ino) == b"old"


async def test_who_writes_the_file_anew_need_not(autojump_clock: object) -> None:
    async with lost() as (volume, ino):
        assert await attempt(volume, ino, os.O_WRONLY | os.O_TRUNC, sync=True) is None
        await volume.rename(ROOT_INO, b"f", ROOT_INO, b"g")
        assert await contents(volume, ino) == b"new"


async def test_who_has_heard_of_it_and_tries_again_is_not_told_twice(autojump_clock: object) -> None:
    async with lost(heard=True) as (volume, ino):
        assert await attempt(volume, ino, os.O_WRONLY, sync=True) is None
        await volume.rename(ROOT_INO, b"f", ROOT_INO, b"g")


@pytest.mark.parametrize("heard", [False, True])
async def test_such_a_file_does_not_replace_another_unknowingly(heard: bool, autojump_clock: object) -> None:
    async with lost(heard=heard) as (volume, _):
        with pytest.raises(FsError, match="NO_SPACE"):
            await volume.rename(ROOT_INO, b"f", ROOT_INO, b"g")
        await volume.rename(ROOT_INO, b"f", ROOT_INO, b"g")


@pytest.mark.parametrize("then", ["nothing", "synced", "emptied", "removed"])
async def test_who_unmounts_hears_of_it_where_nobody_has(then: str, autojump_clock: object) -> None:
    async with lost() as (volume, ino):
        if then == "removed":
            await volume.unlink(ROOT_INO, b"f")
        elif then != "nothing":
            await attempt(volume, ino, os.O_WRONLY | os.O_TRUNC if then == "emptied" else os.O_RDONLY, sync=True)
        await volume.syncfs()
        untold = volume.losses.untold()
        assert untold.startswith(f"inode {ino} has lost") if then == "nothing" else not untold


async def test_who_syncs_everything_hears_of_it_whatever_else_was_told(autojump_clock: object) -> None:
    async with lost() as (volume, ino):
        volume.losses.told()
        for heard in (False, True):
            with pytest.raises(FsError, match=f"inode {ino} has lost"):
                volume.losses.tell_all(heard=heard)
        volume.losses.tell_all(heard=True)
        assert await attempt(volume, ino, os.O_RDONLY, sync=True) is Code.NO_SPACE, "the file's own users hear it too"


async def test_another_user_who_syncs_everything_hears_of_it_only_for_himself(autojump_clock: object) -> None:
    async with lost() as (volume, ino):
        for user in (1000, 1001, None):
            assert volume.losses.untold()
            with pytest.raises(FsError, match=f"inode {ino} has lost"):
                volume.losses.tell_all(heard=True, user=user)
            volume.losses.tell_all(heard=True, user=user)
        volume.losses.tell_all(heard=True, user=1002)


async def test_who_syncs_everything_is_not_told_what_who_synced_the_file_was(autojump_clock: object) -> None:
    async with lost() as (volume, ino):
        await attempt(volume, ino, os.O_RDONLY, sync=True)
        volume.losses.tell_all(heard=True)


@pytest.mark.parametrize("whose", ["the writer's", "a later one"])
async def test_who_unmounts_is_warned_where_a_close_was_told(whose: str, autojump_clock: object) -> None:
    """As in ``echo data > mnt/f && fusefs umount mnt``."""
    if whose == "a later one":
        async with lost() as (volume, ino):
            assert await attempt(volume, ino, os.O_WRONLY) is Code.NO_SPACE
            assert volume.losses.uncertain() and not volume.losses.untold()
        return
    world = World()
    async with world.mount() as volume:
        handle, _ = await filled_up(world, volume)
        await volume.write(handle, 3, b"lost")
        with pytest.raises(FsError):
            await volume.flush(handle)
        await volume.release(handle)
        assert volume.losses.uncertain() and not volume.losses.untold()


async def test_who_unmounts_is_not_told_what_the_writer_was(autojump_clock: object) -> None:
    async with lost(heard=True) as (volume, _):
        assert not volume.losses.untold()


async def test_who_opens_a_directory_to_sync_it_hears_of_names_that_were_lost(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        await volume.syncfs()
        gate = Gate(submits(api.Make))
        world.member.before.append(gate)
        await volume.mkdir(directory, b"lost", 0o755, 0, 0)
        await gate.reached.wait()
        world.expire(volume._session.id)
        gate.opened.set()
        await trio.sleep(10)
        await volume.fsyncdir(volume.opendir(ROOT_INO))
        assert "and 1 more have lost" in volume.losses.untold()
        with pytest.raises(FsError) as raised:
            await volume.fsyncdir(volume.opendir(directory))
        assert raised.value.code is Code.IO
        await volume.fsyncdir(volume.opendir(directory))
        assert not volume.losses.untold()


async def test_it_is_told_when_the_first_of_what_is_lost_was_done(autojump_clock: object) -> None:
    world, told = World(alone=True), {}
    async with world.mount() as volume:
        volume.losses.on_unheard = lambda ino, since_s: told.update({ino: since_s})
        directory = await own_directory(volume)
        handle, _ = await volume.create(directory, b"f", 0o600, os.O_WRONLY, 0, 0)
        await volume.write(handle, 0, b"stored")
        await volume.syncfs()
        await trio.sleep(1)
        gate, began_s = Gate(submits(api.Make)), trio.current_time()
        world.member.before.append(gate)
        await volume.mkdir(directory, b"one", 0o755, 0, 0)
        await volume.write(handle, 0, b"lost")
        await gate.reached.wait()
        await trio.sleep(3)  # the timer has come for the file
        await volume.mkdir(directory, b"two", 0o755, 0, 0)
        await volume.write(handle, 4, b"too")
        world.expire(volume._session.id)
        gate.opened.set()
        await trio.sleep(10)
        assert told[directory] == told[handle.ino] == began_s


@pytest.mark.parametrize("who", ["the same descriptor", "another one", "everything"])
async def test_who_syncs_hears_of_it_although_a_close_was_told(who: str, autojump_clock: object) -> None:
    """That of `echo > file`, or of a child that ends, has a result which nobody sees."""
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_WRONLY, 0, 0)
        world.store.full = True
        await volume.write(handle, 0, b"data")
        with pytest.raises(FsError):
            await volume.flush(handle)
        if who == "the same descriptor":
            volume._unwritten.lose(handle.file, FsError(Code.NO_SPACE))  # as for a recall
            with pytest.raises(FsError):
                await volume.flush(handle)
            await volume.flush(handle)  # not each command of a script that has it as its standard error
        else:
            await volume.release(handle)
            handle = await volume.open(attr.ino, os.O_RDONLY)
        world.store.full = False
        with pytest.raises(FsError):
            volume.losses.tell_all(heard=True) if who == "everything" else await volume.fsync(handle)


async def test_bytes_that_are_lost_take_no_memory(caplog: pytest.LogCaptureFixture) -> None:
    """The error that is kept of them has passed frames that refer to them."""
    caplog.set_level(logging.CRITICAL)  # records would be kept, and refer to it
    world, files = World(alone=True), 10
    async with world.mount() as volume:
        top = await own_directory(volume)
        world.store.full = True
        tracemalloc.start()
        try:
            for number in range(files):
                handle, _ = await volume.create(top, b"%d" % number, 0o644, os.O_RDWR, 0, 0)
                volume._session.room_bytes = 0  # it has heard of that, so a close waits
                with pytest.raises(FsError):
                    await volume.write(handle, 0, os.urandom(MIB))
                    await volume.flush(handle)
                await volume.release(handle)
            gc.collect()
            assert volume.statistics()["write_back"]["lost_bytes"] == files * MIB
            assert tracemalloc.get_traced_memory()[0] < files * MIB / 2
        finally:
            tracemalloc.stop()


def test_a_new_loss_is_not_forgotten_for_the_age_of_an_earlier_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Files whose making was lost are never synced or removed, so a mount that runs for long has its table full."""
    monkeypatch.setattr("fusefs.client.losses.LOSSES_MAX", 4)
    losses = Losses()
    losses.of_changes([ROOT_INO, 10, 11, 12], "long ago", 0.0)
    losses.of_changes([ROOT_INO, 20], "just now", 1000.0)
    with pytest.raises(FsError, match="just now"):
        losses.tell(ROOT_INO)


def test_lost_bytes_are_told_to_who_renames_also_when_more_is_lost() -> None:
    losses = Losses()
    losses.of_bytes(5, FsError(Code.NO_SPACE), 0.0, heard=False)
    losses.of_changes([5], "the session has expired", 0.0)
    with pytest.raises(FsError):
        losses.tell_renamer(5)
