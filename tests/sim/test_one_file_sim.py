"""Everything at once to one file: a program changes its bytes, one its names and attributes, and others look.

The other simulators spread their work over many files and faults, so that these seldom meet within milliseconds.
"""

from __future__ import annotations

import os
import random
from contextlib import nullcontext
from itertools import count
from typing import NamedTuple
from unittest import mock

import pytest
import trio

from fusefs.client import codec
from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from metadata import api
from metadata.state.command import CommandKind, Reclaim
from metadata.state.machine import Outcome
from node.wire.errors import Code
from node.wire.limits import DIRTY_BYTES_MAX, LEASE_CACHE_BYTES, MIB, RECLAIM_ROWS
from tests.harness import LONG, seed
from tests.sim.checkers import require
from tests.sim.programs.narrow import narrowed
from tests.sim.troubles import judged
from tests.unit.client.test_leases import Truth
from tests.unit.client.test_overtaken import hand_lock_over
from tests.unit.client.world import contents, own_directory

SCHEDULES = 5000 if LONG else 30
WINDOW = 1000  # bytes of a read
PERIOD = 251
PATTERN = bytes(range(1, PERIOD + 1)) * (MIB // PERIOD + 2)


def bytes_at(offset: int, length: int) -> bytes:
    """What the file has there whenever it is so long: never a zero, and wrong in any other place."""
    return PATTERN[offset % PERIOD :][:length]


class Leader(Truth):
    """One that also removes the extents of what was cut off, at its own pace."""

    def check_journal(self, outcome: Outcome) -> None:
        failed = [one for one in getattr(outcome.reply, "results", ()) if isinstance(one, api.Failed)]
        require(not failed or failed[0].code in (Code.BUSY, Code.OVERLOADED), "what is foretold happens", failed)

    async def reclaim(self) -> None:
        while True:
            await trio.sleep(0.1 * self.rng.random())
            if self.world.machine.reclaim_pending():
                self.world.apply(CommandKind.RECLAIM, Reclaim(RECLAIM_ROWS))


class Open(NamedTuple):
    """The file on one mount."""

    volume: Volume
    handle: Handle


class Life:
    """``sizes``: after each change that has begun. ``ended``: how many of these have."""

    def __init__(self, rng: random.Random, home: int, opens: list[Open]) -> None:
        self.rng, self.home, self.opens = rng, home, opens
        self.ino = opens[0].handle.ino
        self.sizes, self.ended = [0], 0
        self.names, self.mode = [b"f"], 0o600
        self.over = False
        self.elsewhere = rng.choice((0.0, 0.0, 0.02, 0.2))  # how much is done on the second mount
        self._pace_s = rng.choice((0.02, 0.02, 0.2))

    def somewhere(self) -> Open:
        return self.opens[self.rng.random() < self.elsewhere]

    async def pause(self, share: float = 1.0) -> None:
        await trio.sleep(self._pace_s * share * self.rng.random())

    async def change(self) -> None:
        rng = self.rng
        lengths = rng.choice(((10,), (10,), (10, MIB), (MIB,)))
        kinds = ["write", *rng.choices(("append", "write", "again", "cut", "sync", "close"), k=4)]
        for _ in range(40 if lengths == (10,) else 20):
            size, kind, length = self.sizes[-1], rng.choice(kinds), rng.choice(lengths)
            volume, handle = self.somewhere()
            if kind in ("sync", "close"):
                await (volume.fsync if kind == "sync" else volume.flush)(handle)
            elif kind == "cut":
                self.sizes.append(rng.randint(0, size))
                await volume.setattr(self.ino, size=self.sizes[-1], handle=handle)
            else:
                at = rng.randint(0, size) if kind == "again" else size
                self.sizes.append(max(size, at + length))
                await volume.write(handle, at, bytes_at(at, length), flags=os.O_APPEND if kind == "append" else 0)
            self.ended = len(self.sizes) - 1
            await self.pause(rng.choice((0, 0, 0.05, 1)))
        await self.pause(5)
        self.over = True

    async def look(self) -> None:
        while not self.over:
            since, (volume, handle) = self.ended, self.somewhere()
            if self.rng.random() < 0.5:
                start, most = 0, END
                size = (await volume.getattr(self.ino)).size
            else:
                start, most = max(self.sizes[since] - WINDOW // 2, 0), WINDOW
                data = bytes(await volume.read(handle, start, WINDOW))
                size = len(data)
                require(data == bytes_at(start, size), "a file holds what was written", start, data)
            possible = [min(max(one - start, 0), most) for one in self.sizes[since:]]
            require(min(possible) <= size <= max(possible), "a file is as long as it was made", start, size, possible)
            await self.pause()

    async def meddle(self) -> None:
        kinds = self.rng.choices(("link", "unlink", "rename", "chmod", "setxattr", "lock", "sync", "open"), k=3)
        for number in count():
            await self.pause(3)
            if self.over:
                return
            await self._meddle(self.somewhere(), self.rng.choice(kinds), number)
            await self.pause(self.rng.choice((0, 3)))
            await self.check(self.somewhere().volume)

    async def _meddle(self, where: Open, kind: str, number: int) -> None:
        (volume, handle), name = where, b"%d" % number
        if kind == "link" and self.names:
            await volume.link(self.ino, self.home, name)
            self.names.append(name)
        elif kind == "unlink" and self.names:
            await volume.unlink(self.home, self.names.pop())
        elif kind == "rename" and self.names:
            await volume.rename(self.home, self.names.pop(), self.home, name)
            self.names.append(name)
        elif kind == "chmod":
            self.mode = number % 0o1000
            await volume.setattr(self.ino, mode=self.mode)
        elif kind == "setxattr":
            await volume.setxattr(self.ino, b"user.a", name)
        elif kind == "lock":
            await hand_lock_over(volume, handle)
            await volume.locking.unlock(handle, 1, flock=True, low=0, high=END)
        elif kind == "sync":
            await volume.fsync(handle)
        elif kind == "open" and self.names:
            other = await volume.open(self.ino, os.O_RDWR)
            await volume.flush(other)
            await volume.release(other)

    async def check(self, volume: Volume) -> None:
        attr = await volume.getattr(self.ino)
        seen, wanted = (attr.nlink, attr.mode & 0o777), (len(self.names), self.mode)
        require(seen == wanted, "attributes are what they were made", seen, wanted)


async def _play(number: int) -> None:
    rng = random.Random(number)
    async with trio.open_nursery() as background:
        truth = Leader(rng, background, rng.choice((0.0, 0.0, 0.05)))
        background.start_soon(truth.reclaim)
        options = ClientOptions(
            flush_after_s=rng.choice((0.05, 1.0)),
            lease_bytes_max=rng.choice((LEASE_CACHE_BYTES, LEASE_CACHE_BYTES, 2000)),
            dirty_bytes_max=rng.choice((DIRTY_BYTES_MAX, DIRTY_BYTES_MAX, 2 * MIB)),
        )
        first, second = [await link.mount(options) for link in truth.links]
        home = await own_directory(first)
        await trio.sleep(1.0)
        handle, attr = await first.create(home, b"f", 0o600, os.O_RDWR, 0, 0)
        life = Life(rng, home, [Open(first, handle)])
        if life.elsewhere:
            await second.lookup(home, b"f")
            life.opens.append(Open(second, await second.open(attr.ino, os.O_RDWR)))
            await trio.sleep(rng.choice((0.0, 2.0)))
        truth.world.store.before.append(lambda _: life.pause(rng.choice((0, 0.05, 1))))
        async with trio.open_nursery() as programs:
            for program in (life.change, life.look, life.look, life.meddle):
                programs.start_soon(program)
            while rng.random() < 0.3:
                await life.pause(20)
                truth.elect()
        size = life.sizes[-1]
        for volume in (first, second)[: 1 + bool(life.names)]:
            for name in life.names[:1]:
                await volume.lookup(home, name)
            await life.check(volume)
            wanted = b"".join([bytes_at(at, min(MIB, size - at)) for at in range(0, size, MIB)])
            require(not life.names or await contents(volume, attr.ino) == wanted, "nothing is lost")
        background.cancel_scope.cancel()


def play(number: int) -> None:
    """One schedule; every other one within narrow limits. Raises Violation."""
    with mock.patch.object(codec, "THREAD_BYTES_MIN", 1 << 30):  # the clock would jump ahead of a thread
        with narrowed(number) if number % 2 else nullcontext():
            judged(number, _play, number)


@pytest.mark.timeout(3600)
def test_each_look_shows_what_the_file_was_meanwhile() -> None:
    base = seed("one file") if LONG or os.environ.get("SEED") else 0  # a short run is to notice changes, not to search
    for number in range(base, base + SCHEDULES):
        try:
            play(number)
        except BaseException:
            print(f"this schedule alone: SEED={number}")
            raise
