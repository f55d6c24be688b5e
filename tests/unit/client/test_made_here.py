"""What a mount has made by itself is its alone from the first moment, before the service can have granted that."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.volume import Volume
from metadata.api import GetAttr, Lookup
from metadata.state.logged import Logged
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts
from .test_locks_alone import Locks, flock, scene
from .test_patience import chunk_servers
from .test_recalls import look_after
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


def test_its_bytes_do_not_come_over_later_ones_though_giving_it_back_has_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One batch makes it and gives it back, but its bytes are refused. Then its mount is not heard of for a while."""

    def full(*_: Any) -> None:
        raise FsError(Code.LOG_FULL, "no room")

    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        truth.nursery.start_soon(look_after, truth)
        monkeypatch.setattr(truth, "check_journal", lambda outcome: None)
        await own_directory(first)
        await first.syncfs()
        await second.getattr(ROOT_INO)
        await first._session.read(GetAttr(ROOT_INO), Lookup(ROOT_INO, b"f"), own=True)
        one, _ = await first.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await first.write(one, 0, b"old")
        one.file.watched = True
        assert not truth.world.machine.child(ROOT_INO, b"f")
        chunk_servers(truth, away=True)
        with monkeypatch.context() as patch:
            patch.setattr(Logged, "check", full)
            await first.flush(one)
            await trio.sleep(1)
        assert truth.leasing.table.counts["given"] == 1 and truth.world.machine.child(ROOT_INO, b"f") == one.ino
        await second.getattr(ROOT_INO)  # of the directory nothing is left to bring
        truth.links[0].connected = False
        chunk_servers(truth, away=False)
        two = await second.open((await second.lookup(ROOT_INO, b"f")).ino, os.O_RDWR)
        await second.write(two, 0, b"new")
        await second.fsync(two)
        await second.release(two)
        truth.links[0].connected = True
        await trio.sleep(30)
        assert await contents(second, one.ino) == b"new"
        with pytest.raises(FsError):
            await first.fsync(one)

    with_two_mounts(play)
