"""Appends, other changes and copies of a file follow each other without a wait while a mount has it to itself."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.space import COPY_HERE_BYTES_MAX, KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from fusefs.client.writeback import MIXED_APPENDS_MAX
from metadata import api
from node.wire.errors import Code, FsError
from storage.api import Put

from .test_replacing import stored_sizes
from .world import Gate, World, always, contents, own_directory, submits

APPEND = os.O_WRONLY | os.O_APPEND


@asynccontextmanager
async def made(world: World) -> AsyncIterator[tuple[Volume, int, Handle]]:
    """A mount, its directory, and in that a durable file of four bytes."""
    async with world.mount() as volume:
        directory = await own_directory(volume)
        handle, _ = await volume.create(directory, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"abcd")
        await volume.syncfs()
        yield volume, directory, handle
        await volume.release(handle)
    world.check()


async def append(volume: Volume, handle: Handle, data: bytes) -> None:
    """For a kernel that believes the file to be empty."""
    await volume.write(handle, 0, data, flags=APPEND)


async def seen_elsewhere(world: World, ino: int) -> bytes:
    async with world.mount() as other:
        return await contents(other, ino)


@pytest.mark.parametrize("closed", [False, True])
@pytest.mark.parametrize(
    ("change", "expected"),
    [("write", b"aXcd+++"), ("take back", b"abcd++"), ("cut", b"ab++"), ("empty", b"++")],
)
async def test_appends_and_other_changes_wait_for_nobody(
    change: str, expected: bytes, closed: bool, autojump_clock: object
) -> None:
    world = World(alone=True, log_data=True)
    async with made(world) as (volume, _, handle):
        commits = len(world.ops(api.Commit))
        await append(volume, handle, b"+")
        if closed:
            await volume.flush(handle)
        if change == "write":
            await volume.write(handle, 1, b"X")
        else:
            await volume.setattr(handle.ino, size={"take back": 4, "cut": 2, "empty": 0}[change])
        for end in (len(expected) - 1, len(expected)):
            await append(volume, handle, b"+")
            assert volume.ends(handle, end)
        assert await contents(volume, handle.ino) == expected
        assert len(world.ops(api.Commit)) == commits
        await volume.syncfs()
        assert await seen_elsewhere(world, handle.ino) == expected


async def test_many_appends_in_a_row_are_gathered_again(autojump_clock: object) -> None:
    world = World(alone=True, log_data=True)
    async with made(world) as (volume, _, handle):
        for _ in range(2):  # the count begins anew
            await volume.write(handle, 0, b"A")
            for _ in range(MIXED_APPENDS_MAX):
                await append(volume, handle, b"+")
                assert not volume.follows(handle, APPEND)
        await append(volume, handle, b"+")
        handle.direct = True
        assert volume.follows(handle, APPEND)
        assert await contents(volume, handle.ino) == b"Abcd" + b"+" * (2 * MIXED_APPENDS_MAX + 1)


async def test_an_append_joins_no_bytes_that_were_refused(autojump_clock: object) -> None:
    """They may be given up, and it would lie behind zeros."""
    world = World(alone=True)
    async with made(world) as (volume, _, handle):
        world.store.full = True
        await volume.write(handle, 4, b"ef")
        with suppress(FsError):
            await volume.fsync(handle)
        with pytest.raises(FsError, match="NO_SPACE"):
            await append(volume, handle, b"+")
        world.store.full = False
        await trio.sleep(10)
        assert await contents(volume, handle.ino) == b"abcdef"


@pytest.mark.parametrize("change", ["cut", "grow", "punch"])
@pytest.mark.parametrize("written", ["appended", "pinned", "joined", "known to be full"])
async def test_no_size_arrives_without_bytes_that_are_refused(
    written: str, change: str, autojump_clock: object
) -> None:
    world = World(alone=True)
    async with made(world) as (volume, _, handle):
        world.store.full = True
        if written == "joined":
            await volume.write(handle, 0, b"A")
        if written == "known to be full":
            volume._session.room_bytes = 0
            await volume.write(handle, 4, b"++++")
        else:
            await append(volume, handle, b"++++")
        if written == "pinned":
            await volume.write(handle, 0, b"A")
        with pytest.raises(FsError, match="NO_SPACE"):
            if change == "punch":
                await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, 6, 1)
            else:
                await volume.setattr(handle.ino, size=6 if change == "cut" else 10)
        await trio.sleep(1)
        assert stored_sizes(world, [handle.ino]) == [4]
        world.store.full = False


@pytest.mark.parametrize(("change", "left"), [("cut", b"Ab"), ("punch", bytes(4))])
async def test_room_is_made_on_a_full_disk_where_what_is_dirty_lengthens_nothing(
    change: str, left: bytes, autojump_clock: object
) -> None:
    world = World(alone=True)
    async with made(world) as (volume, _, handle):
        world.store.full, volume._session.room_bytes = True, 0
        await volume.write(handle, 0, b"A")
        if change == "punch":
            await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, 0, 4)
        else:
            await volume.setattr(handle.ino, size=2)
        await trio.sleep(1)
        assert stored_sizes(world, [handle.ino]) == [len(left)]
        world.store.full = False
        await trio.sleep(10)
        await volume.syncfs()
        assert await seen_elsewhere(world, handle.ino) == left


@pytest.mark.parametrize("why", ["full", "away"])
async def test_a_size_that_was_foretold_of_refused_bytes_is_not_taken_for_stored(
    why: str, autojump_clock: object
) -> None:
    world = World(alone=True)
    async with made(world) as (volume, _, handle):
        world.store.full = True
        if why == "away":
            world.store.before.append(always(Put, Code.UNREACHABLE))
        await volume.write(handle, 0, b"A")
        await append(volume, handle, b"++++")
        await volume.flush(handle)
        await trio.sleep(100)
        assert handle.file.dirty and not handle.file.journaled
        other = await volume.open(handle.ino, os.O_RDWR)
        if why == "full":
            await volume.write(other, 1, b"B")
        with suppress(FsError):
            await volume.setattr(handle.ino, size=6)
        await trio.sleep(100)
        sizes, world.store.full = stored_sizes(world, [handle.ino]), False
        world.store.before.clear()
        assert sizes == [4]


async def test_a_late_answer_does_not_set_the_end_back(autojump_clock: object) -> None:
    world = World(alone=True, log_data=True)
    async with made(world) as (volume, _, handle):
        await append(volume, handle, b"1")
        await volume.fsync(handle)
        durable = await volume.open(handle.ino, os.O_RDWR | os.O_DSYNC)  # its holes are made by the service
        world.member.after.append(answer := Gate(submits(api.PunchHole)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.allocate, durable, PUNCH_HOLE | KEEP_SIZE, 0, 1)
            await answer.reached.wait()
            await append(volume, handle, b"2")
            await volume.fsync(handle)
            answer.opened.set()
        await append(volume, handle, b"3")
        await volume.fsync(handle)
        assert await seen_elsewhere(world, handle.ino) == b"\0bcd123"


async def test_appends_whose_place_is_not_known_stay_appends(autojump_clock: object) -> None:
    world = World(alone=True, log_data=True)
    async with made(world) as (volume, _, handle):
        await append(volume, handle, b"+")
        handle.file.dirty.shift(10)  # as where a cut before it has failed at the service
        handle.file.append_base = 14
        volume._files.doubt(handle.ino, end=True)
        await volume.write(handle, 0, b"A")
        assert await contents(volume, handle.ino) == b"Abcd+"


@pytest.mark.parametrize(
    ("offset", "data", "waits"),
    [(0, b"new bytes", False), (2, b"new bytes", True), (0, b"x", True), (0, b"y" * (COPY_HERE_BYTES_MAX + 1), True)],
    ids=["all dirty", "its end", "its start", "large"],
)
async def test_a_small_file_that_was_just_written_is_copied_at_once(
    offset: int, data: bytes, waits: bool, autojump_clock: object
) -> None:
    world, expected = World(alone=True, log_data=True), b"abcd"[:offset] + data + b"abcd"[offset + len(data) :]
    async with made(world) as (volume, directory, handle):
        target, _ = await volume.create(directory, b"copy", 0o644, os.O_WRONLY, 0, 0)
        commits = len(world.ops(api.Commit))
        await volume.write(handle, offset, data)
        assert await volume.copy(handle, 0, target, 0, 1 << 30) == len(expected)
        assert (len(world.ops(api.Commit)) > commits) == waits
        await volume.release(target)
        await volume.syncfs()
        assert await seen_elsewhere(world, target.ino) == expected
