"""What a mount has made by itself is its alone from the first moment, before the service can have granted that."""

from __future__ import annotations

import os
from functools import partial

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.volume import Volume
from metadata.api import GetAttr, Lookup
from node.wire.errors import FsError

from .test_locks_alone import Locks, flock, scene
from .world import contents, own_directory


async def made_as_the_disk_runs_full(truth: Locks, volume: Volume) -> Handle:
    """A file that is written and locked, and comes to a leader who grants nothing exclusively at that moment."""
    directory = await own_directory(volume)
    await trio.sleep(2)
    truth.node.full = True
    handle, _ = await volume.create(directory, b"f", 0o644, os.O_RDWR, 0, 0)
    await volume.write(handle, 0, b"old")
    await flock(volume, handle)
    await trio.sleep(2)
    assert truth.world.machine.child(directory, b"f") == handle.ino
    truth.node.full = False
    return handle


def test_its_locks_hold_though_it_came_to_a_full_leader() -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        two = await second.open((await made_as_the_disk_runs_full(truth, first)).ino, os.O_RDWR)
        with pytest.raises(FsError, match="holds a lock"):
            await second.locking.lock(two, 1, flock=True, low=0, high=END, exclusive=False, pid=7, wait=None)

    scene(play)


def test_its_bytes_are_seen_though_it_came_to_a_full_leader() -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one = await made_as_the_disk_runs_full(truth, first)
        await first.write(one, 0, b"new")
        assert await contents(second, one.ino) == b"new"

    scene(play)


def test_its_locks_hold_though_it_came_with_a_file_that_a_listing_has_waited_for() -> None:
    """That file is given back, so the listing goes on: it finds the new one, and has precedence for it."""

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        directory = await own_directory(first)
        await trio.sleep(2)
        given, _ = await first.create(directory, b"g", 0o644, os.O_RDWR, 0, 0)
        await first.syncfs()
        await second.lookup(directory, b"first")
        notify = truth.leasing._notify
        truth.leasing._notify = lambda peer, recall: recall.inos == (given.ino,) or notify(peer, recall)  # it is lost
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(second.readdir, second.opendir(directory), 0, plus=True))
            await trio.sleep(1)
            await first._session.read(GetAttr(directory), Lookup(directory, b"f"), own=True)
            one, _ = await first.create(directory, b"f", 0o644, os.O_RDWR, 0, 0)
            await flock(first, one)
            given.file.watched = True
            await first.write(given, 0, b"given")
            await first.flush(given)
        assert truth.leasing.table.counts["given"] == 1
        two = await second.open(one.ino, os.O_RDWR)
        with pytest.raises(FsError, match="holds a lock"):
            await second.locking.lock(two, 1, flock=True, low=0, high=END, exclusive=False, pid=7, wait=None)

    scene(play)


@pytest.mark.parametrize("ending", ["fence", "expiry"])
def test_its_locks_and_bytes_hold_though_it_came_before_an_end_that_the_next_leader_lacks(ending: str) -> None:
    """Nothing is granted to a session whose fence or expiry is on its way, but that entry may never be committed."""

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        directory, session = await own_directory(first), first._session.id
        await trio.sleep(2)
        one, _ = await first.create(directory, b"f", 0o644, os.O_RDWR, 0, 0)
        await flock(first, one)
        if ending == "fence":
            truth.leasing.fences(lambda _: None)
            truth.leasing.table._condemned.add(session)
        else:
            truth.leasing.expires = lambda asked: asked == session
        await trio.sleep(2)
        assert truth.world.machine.child(directory, b"f") == one.ino
        two = await second.open(one.ino, os.O_RDWR)
        with pytest.raises(FsError, match="holds a lock"):
            await second.locking.lock(two, 1, flock=True, low=0, high=END, exclusive=False, pid=7, wait=None)
        truth.leasing.expires = lambda _: False
        truth.elect()
        await first.write(one, 0, b"new")
        assert await contents(second, one.ino) == b"new"
        assert (first._session.id, first._session._fence) == (session, 0)

    scene(play)
