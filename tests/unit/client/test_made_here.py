"""What a mount has made by itself is its alone from the first moment, before the service can have granted that."""

from __future__ import annotations

import os

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.volume import Volume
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
