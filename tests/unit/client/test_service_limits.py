"""What a mount has answered by itself, or can do something about, does not fail at a limit of the service."""

from __future__ import annotations

import os
from functools import partial

import pytest
import trio

from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from metadata import api
from metadata.server.service import FREEING
from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, CHUNK_EXTENTS_MAX, MOVED_NAMES_MAX, SUBMIT_BASES_MAX, SUBMIT_OPS_MAX
from node.wire.types import ROOT_INO

from .world import Gate, World, contents, own_directory, submits

SECTOR = 512
PUNCH = PUNCH_HOLE | KEEP_SIZE


def hold_back(world: World, nursery: trio.Nursery) -> Gate:
    """The journal does not get through for a while."""
    gate = Gate(lambda request: isinstance(request, api.Submit) and request.journal)

    async def go_on() -> None:
        await trio.sleep(2.0)
        gate.opened.set()

    world.member.before.append(gate)
    nursery.start_soon(go_on)
    return gate


@pytest.mark.parametrize("flags", [0, os.O_APPEND], ids=["plain", "append"])
@pytest.mark.parametrize("way", ["asked", "alone", "behind its commit"])
async def test_every_other_sector_is_discarded(way: str, flags: int, autojump_clock: object) -> None:
    """As in a disk image: more holes than a chunk may have extents."""
    world = World(alone=way != "asked")
    data = bytearray(world.random_bytes(2 * SECTOR * (CHUNK_EXTENTS_MAX + 100)))
    async with world.mount() as volume, trio.open_nursery() as nursery:
        handle, _ = await volume.create(await own_directory(volume), b"image", 0o600, os.O_RDWR, 0, 0)
        if way == "behind its commit":
            hold_back(world, nursery)
        await volume.write(handle, 0, bytes(data))
        await volume.flush(handle)
        await volume.release(handle)
        await trio.sleep(1.0)
        handle = await volume.open(handle.ino, os.O_RDWR | flags)
        for offset in range(SECTOR, len(data), 2 * SECTOR):
            await volume.allocate(handle, PUNCH, offset, SECTOR)
            data[offset : offset + SECTOR] = bytes(SECTOR)
        await volume.fsync(handle)
        assert not volume._session.journal.statistics()["lost"]
    async with world.mount() as other:
        assert await contents(other, handle.ino) == data


@pytest.mark.parametrize("change", ["cut", "write", "epochs"])
async def test_one_hole_too_many_beside_a_change(change: str, autojump_clock: object) -> None:
    """It takes a commit, which must neither make the file longer again nor bring back what was replaced."""
    world = World()
    data = bytearray(b"o" * 2 * SECTOR * (CHUNK_EXTENTS_MAX + 1))
    *holes, last = range(SECTOR, 2 * SECTOR * CHUNK_EXTENTS_MAX, 2 * SECTOR)
    async with world.mount() as volume, world.mount() as other:
        handle, _ = await volume.create(ROOT_INO, b"image", 0o600, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, bytes(data))
        for offset in holes:
            await volume.allocate(handle, PUNCH, offset, SECTOR)
        for offset in *holes, last:
            data[offset : offset + SECTOR] = bytes(SECTOR)
        world.member.before.append(gate := Gate(submits(api.Commit)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.allocate, handle, PUNCH, last, SECTOR)
            await gate.reached.wait()
            world.member.before.clear()
            if change == "cut":
                await other.setattr(handle.ino, size=100)
                del data[100:]
            elif change == "write":
                await other.write(await other.open(handle.ino, os.O_RDWR | os.O_DSYNC), 0, b"n" * SECTOR)
                data[:SECTOR] = b"n" * SECTOR
            else:
                world.advance_epoch()
                world.advance_epoch()
            gate.opened.set()
        assert await contents(other, handle.ino) == data
    world.check()


@pytest.mark.parametrize("writes", [60, 120, 127, 250])
async def test_holes_behind_many_commits(writes: int, autojump_clock: object) -> None:
    """Commits that follow one another in a batch fill a chunk further than a single one does."""
    world = World(alone=True)
    data = bytearray(b"o" * BLOCK_BYTES_MAX)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        directory = await own_directory(volume)
        handle, _ = await volume.create(directory, b"image", 0o600, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, bytes(data))
        await volume.fsync(handle)
        gate = hold_back(world, nursery)
        await volume.mknod(directory, b"before", 0o100644, 0, 0, 0)
        await gate.reached.wait()
        for number in range(writes):
            at = (2 * number + 1) * SECTOR
            await volume.write(handle, at, b"n" * SECTOR)
            await volume.flush(handle)
            data[at : at + SECTOR] = b"n" * SECTOR
        for number in range(32):
            at = BLOCK_BYTES_MAX - (2 * number + 2) * SECTOR
            await volume.allocate(handle, PUNCH, at, SECTOR)
            data[at : at + SECTOR] = bytes(SECTOR)
        await volume.syncfs()
    async with world.mount() as other:
        assert await contents(other, handle.ino) == data


async def test_holes_behind_a_commit_of_which_nothing_is_dirty(autojump_clock: object) -> None:
    """The commit makes one block of its chunk, which holes split that met nothing here."""
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        directory = await own_directory(volume)
        handle, _ = await volume.create(directory, b"image", 0o600, os.O_RDWR, 0, 0)
        await volume.setattr(handle.ino, size=BLOCK_BYTES_MAX)
        await volume.fsync(handle)
        gate = hold_back(world, nursery)
        await volume.mknod(directory, b"before", 0o100644, 0, 0, 0)
        await gate.reached.wait()
        for number in range(100):
            await volume.write(handle, 2 * number * SECTOR, b"n" * SECTOR)
        await volume.allocate(handle, PUNCH, 0, 200 * SECTOR)
        for number in range(300):
            await volume.allocate(handle, PUNCH, (300 + 2 * number) * SECTOR, SECTOR)
        await volume.syncfs()


async def test_many_trees_are_moved_behind_changes_in_them(autojump_clock: object) -> None:
    """Each directory below one that is moved may add a base version to the Submit."""
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        directory = await own_directory(volume)
        done = (await volume.mkdir(directory, b"done", 0o755, 0, 0)).ino
        tops = [b"t%d" % number for number in range(SUBMIT_BASES_MAX // MOVED_NAMES_MAX + 1)]
        leaves = []
        for name in tops:
            top = (await volume.mkdir(directory, name, 0o755, 0, 0)).ino
            leaves += [(await volume.mkdir(top, b"%d" % n, 0o755, 0, 0)).ino for n in range(500)]
            await volume.syncfs()
        for leaf in leaves:  # so that inode numbers need not be fetched meanwhile
            await volume.mknod(leaf, b"lock", 0o100644, 0, 0, 0)
        await volume.syncfs()
        hold_back(world, nursery)
        for leaf in leaves:
            await volume.unlink(leaf, b"lock")
        for name in tops:
            await volume.rename(directory, name, done, name)
        await volume.syncfs()
    assert len(world.ops(api.Rename)) == len(tops)


@pytest.mark.parametrize("through", [False, True])
async def test_one_chunk_is_crowded_and_another_mount_has_filled_the_next(
    through: bool, autojump_clock: object
) -> None:
    world = World()
    async with world.mount(write_through=through) as volume, world.mount() as other:
        handle, _ = await volume.create(ROOT_INO, b"image", 0o600, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"o" * 2 * BLOCK_BYTES_MAX)
        await volume.fsync(handle)
        theirs = await other.open(handle.ino, os.O_RDWR)
        for number in range(CHUNK_EXTENTS_MAX - 1):
            await other.allocate(theirs, PUNCH, BLOCK_BYTES_MAX + (2 * number + 4) * SECTOR, SECTOR)
        for number in range(47):
            await volume.write(handle, (2 * number + 1) * SECTOR, b"n" * SECTOR)
        await volume.fsync(handle)
        await other.allocate(theirs, PUNCH, BLOCK_BYTES_MAX // 2, SECTOR)
        await volume.write(handle, BLOCK_BYTES_MAX - SECTOR, b"n" * 2 * SECTOR)
        await volume.fsync(handle)
        assert (await contents(other, handle.ino))[BLOCK_BYTES_MAX - SECTOR :][: 2 * SECTOR] == b"n" * 2 * SECTOR


async def test_many_waits_for_a_lock_have_failed(autojump_clock: object) -> None:
    """Each leaves a ticket to be withdrawn, and these are more than a Submit may have."""
    world = World()

    def full(request: object) -> None:  # as the leader does while its disk is
        if isinstance(request, api.Submit) and not all(type(op) in FREEING for op in request.ops):
            raise FsError(Code.NO_SPACE, "the disk of the metadata leader is full")

    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"db", 0o600, os.O_RDWR, 0, 0)
        lock = partial(volume.locking.lock, handle, 7, flock=False, exclusive=True, pid=1)
        await lock(low=0, high=0, wait=None)
        world.member.before.append(full)
        for _ in range(SUBMIT_OPS_MAX + 1):
            with pytest.raises(FsError):
                await lock(low=1, high=1, wait=trio.CancelScope())
        world.member.before.remove(full)
        await trio.sleep(120.0)
        await volume.locking.unlock(handle, 7, flock=False, low=0, high=0)
        await lock(low=1, high=1, wait=trio.CancelScope())
