"""Everything at once to one file: a program changes its bytes, one its names and attributes, and others look.

The other simulators spread their work over many files and faults, so that these seldom meet within milliseconds.
"""

from __future__ import annotations

import os
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from typing import NamedTuple

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from metadata.server.leasing import Leasing
from node.wire.limits import MIB
from tests.seeded import play_schedules
from tests.sim.checkers import Violation, require
from tests.sim.crowds import SCHEDULES, Crowd, Leader, bytes_at, play, play_many
from tests.unit.client.test_giving_back import giving, lose, never
from tests.unit.client.test_leases import Link
from tests.unit.client.test_overtaken import hand_lock_over
from tests.unit.client.world import contents, own_directory

WINDOW = 1000  # bytes of a read


class Open(NamedTuple):
    """The file on one mount."""

    volume: Volume
    handle: Handle


class Life(Crowd[Open]):
    """``sizes``: after each change that has begun. ``ended``: how many of these have."""

    def __init__(self, rng: random.Random, home: int, first: Open) -> None:
        super().__init__(rng, [first])
        self.home, self.ino = home, first.handle.ino
        self.sizes, self.ended = [0], 0
        self.names, self.mode = [b"f"], 0o600

    async def change(self) -> None:
        rng = self.rng
        lengths = rng.choice(((10,), (10,), (10, MIB), (MIB,)))
        kinds = ["write", *rng.choices(("append", "write", "again", "cut", "sync", "close"), k=4)]
        for _ in range(40 if lengths == (10,) else 20):
            size, kind, length = self.sizes[-1], rng.choice(kinds), rng.choice(lengths)
            volume, handle = await self.writer()
            if kind in ("sync", "close"):
                await (volume.fsync if kind == "sync" else volume.flush)(handle)
            elif kind == "cut":
                self.sizes.append(rng.randint(0, size))
                await volume.setattr(self.ino, size=self.sizes[-1], handle=handle)
            else:
                at = rng.randint(0, size) if kind == "again" else size
                self.sizes.append(max(size, at + length))
                await volume.write(handle, at, bytes_at(at, length), flags=os.O_APPEND if kind == "append" else 0)
            await self.changed(kind)
            await self.pause(rng.choice((0, 0, 0.05, 1)))
        await self.pause(5)
        self.over = True

    async def writer(self) -> Open:
        return self.somewhere()

    async def changed(self, kind: str) -> None:
        self.ended = len(self.sizes) - 1

    async def look(self) -> None:
        while not self.over:
            await self._look(self.somewhere(), self.ended)
            await self.pause()

    async def _look(self, where: Open, since: int) -> None:
        if self.rng.random() < 0.5:
            start, most = 0, END
            size = (await where.volume.getattr(self.ino)).size
        else:
            start, most = max(self.sizes[since] - WINDOW // 2, 0), WINDOW
            data = bytes(await where.volume.read(where.handle, start, WINDOW))
            size = len(data)
            require(data == bytes_at(start, size), "a file holds what was written", start, data)
        possible = [min(max(one - start, 0), most) for one in self.sizes[since:]]
        require(min(possible) <= size <= max(possible), "a file is as long as it was made", start, size, possible)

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


class ClosedLife(Life):
    """With ``-o writes=close``: the writer sees at once what he has done, and others once he has closed the file, as he
    does before he goes on elsewhere."""

    def __init__(self, rng: random.Random, home: int, first: Open) -> None:
        super().__init__(rng, home, first)
        self._last = first

    async def run(self, truth: Leader, *programs: Callable[[], Awaitable[None]]) -> None:
        await self._close()
        watched = self.rng.random() < 0.5
        for _, handle in self.mounts:
            handle.file.watched |= watched
        await super().run(truth, *programs)
        await self._close()

    async def writer(self) -> Open:
        if self.rng.random() < 0.3 and (where := self.somewhere()) is not self._last:
            await self._close()
            self._last = where
        return self._last

    async def _close(self) -> None:
        await self._last.volume.flush(self._last.handle)
        await super().changed("close")

    async def changed(self, kind: str) -> None:
        if kind in ("sync", "close"):
            await super().changed(kind)
        if self.rng.random() < 0.3:
            await self._look(self._last, len(self.sizes) - 1)


class GivenLife(Life):
    """Mounts take turns, and give the file back with its bytes. The answer to that is lost until the other has changed
    the file, and perhaps a new leader has been told by both what they have not brought."""

    async def run(self, truth: Leader, *programs: Callable[[], Awaitable[None]]) -> None:
        self._truth = truth
        for volume, handle in self.mounts:
            handle.file.watched, volume._session.exclusive.reclaim_after_s = True, 0.0
        await super().run(truth, self.change)

    async def change(self) -> None:
        for turn in range(8):
            link, giver, taker = self._truth.links[turn % 2], self.mounts[turn % 2], self.mounts[1 - turn % 2]
            await self._grow(giver)
            async with trio.open_nursery() as nursery:
                lose(link, never, giving)
                nursery.start_soon(self._hear, link)
                await giver.volume.flush(giver.handle)
                await trio.sleep(self.rng.random())
                self.sizes.append(self.rng.randint(0, self.sizes[-1]))
                size = (await taker.volume.setattr(self.ino, size=self.sizes[-1])).size
                if self.rng.random() < 0.5:
                    data = bytes(await giver.volume.read(giver.handle, 0, WINDOW))
                    require(data == bytes_at(0, size), "a file holds what was written", size, data)
                else:
                    await self._grow(taker)
                    self._truth.elect()

    async def _grow(self, where: Open) -> None:
        for _ in range(3):  # the first may be written through
            self.sizes.append(self.sizes[-1] + 10)
            await where.volume.write(where.handle, self.sizes[-2], bytes_at(self.sizes[-2], 10))

    async def _hear(self, link: Link) -> None:
        await trio.sleep(4 * self.rng.random())
        lose(link, never, never)


async def scene(truth: Leader, volumes: Sequence[Volume], kind: type[Life] = Life) -> None:
    first, second = volumes
    home = await own_directory(first)
    await trio.sleep(1.0)
    handle, attr = await first.create(home, b"f", 0o600, os.O_RDWR, 0, 0)
    life = kind(truth.rng, home, Open(first, handle))
    if truth.rng.random() < 0.5:  # so the mount keeps bytes of it before the service has heard of it
        life.sizes = [10]
        await first.write(handle, 0, bytes_at(0, 10))
    if life.elsewhere or kind is GivenLife:
        await second.lookup(home, b"f")
        life.mounts.append(Open(second, await second.open(attr.ino, os.O_RDWR)))
        await trio.sleep(truth.rng.choice((0.0, 2.0)))
    await life.run(truth, life.change, life.look, life.look, life.meddle)
    for volume in volumes[: 1 + bool(life.names)]:
        for name in life.names[:1]:
            await volume.lookup(home, name)
        await life.check(volume)
        require(not life.names or await contents(volume, attr.ino) == bytes_at(0, life.sizes[-1]), "nothing is lost")


@pytest.mark.timeout(3600)
def test_each_look_shows_what_the_file_was_meanwhile() -> None:
    play_many("one file", scene)


def play_closed(number: int) -> None:
    play(number, partial(scene, kind=ClosedLife), ClientOptions(write_through=False))


@pytest.mark.timeout(3600)
def test_each_look_shows_what_was_closed_before() -> None:
    play_schedules("one closed file", SCHEDULES, play_closed)


def test_it_is_noticed_where_a_full_leader_only_shares_what_was_made(monkeypatch: pytest.MonkeyPatch) -> None:
    keep = Leasing._keep
    monkeypatch.setattr(Leasing, "_keep", lambda self, session, made: self._node.full or keep(self, session, made))
    with pytest.raises(Violation):
        for number in range(2, 200, 3):
            play(number, scene)
