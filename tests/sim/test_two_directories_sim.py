"""Everything at once to two directories: several programs change names of their own in them, and others look.

In the simulator of trees programs take turns, so there the answers to two changes of one directory never cross.
"""

from __future__ import annotations

import os
import random
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from typing import NamedTuple, Optional

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.leases import Leases
from fusefs.client.volume import Volume
from metadata.api import RENAME_EXCHANGE, Attr
from node.wire.errors import Code, FsError
from node.wire.limits import MIB
from tests.sim.checkers import Violation, require
from tests.sim.crowds import Crowd, Leader, bytes_at, play, play_many
from tests.unit.client.world import contents, own_directory

NAMES = 3  # of each program in each directory
STEPS = 25


class Place(NamedTuple):
    parent: int
    name: bytes


class Inode(NamedTuple):
    """``tag`` is its owner, which no other one has. A symbolic link has a target of one byte."""

    tag: int
    mode: int
    size: int


Names = dict[Place, Inode]
Look = Optional[tuple[Inode, int]]  # with its link count; None: there is no such name


def look_at(names: Names, place: Place) -> Look:
    inode = names.get(place)
    if inode is None:
        return None
    return inode, 2 if stat.S_ISDIR(inode.mode) else list(names.values()).count(inode)


def look_of(attr: Optional[Attr]) -> Look:
    return None if attr is None else (Inode(attr.uid, attr.mode, attr.size), attr.nlink)


class Mount:
    """A volume, and the locks that its kernel holds on directories."""

    def __init__(self, volume: Volume, parents: Iterable[int]) -> None:
        self.volume = volume
        self._locks = {parent: trio.Lock() for parent in parents}

    @asynccontextmanager
    async def locked(self, *places: Place) -> AsyncIterator[Volume]:
        async with AsyncExitStack() as held:
            for parent in sorted({place.parent for place in places}):
                await held.enter_async_context(self._locks[parent])
            yield self.volume

    async def find(self, place: Place) -> Optional[Attr]:
        """Without a lock, as when a name is revalidated."""
        try:
            return await self.volume.lookup(*place)
        except FsError as error:
            if error.code is not Code.NOT_FOUND:
                raise
        return None


class Program:
    """``states``: its names after each change that has begun. ``floor``: the oldest that a look may still show."""

    def __init__(self, life: Life, number: int) -> None:
        self.life, self.rng = life, life.rng
        self.places = [Place(parent, b"%d.%d" % (one, number)) for parent in life.parents for one in range(NAMES)]
        self.states: list[Names] = [{}]
        self.floor = 0
        self._open: dict[int, tuple[Mount, Handle]] = {}  # by tag
        self._where = life.somewhere()

    def saw(self, floor: int, place: Place, seen: Look) -> None:
        """What a look has shown must be shown by all that begin later. A name and its attributes are two looks."""
        looks = [look_at(names, place) for names in self.states[floor:]]
        tags = [one and one[0].tag for one in looks]
        require((seen and seen[0].tag) in tags, "a name means what it was made to", place, seen, looks)
        self.floor = max(self.floor, floor + tags.index(seen and seen[0].tag))
        if seen is not None:
            whole = [look_at(names, one) for names in self.states[floor:] for one in names]
            require(seen in whole or not seen[1], "attributes are what they were made", place, seen, looks)

    async def work(self) -> None:
        acts = [self._make, *self.rng.choices(self._acts(), k=5)]
        for _ in range(STEPS):
            if self.rng.random() < self.life.restless:
                self._where = self.life.somewhere()
            await self.rng.choice(acts)(*self.rng.sample(self.places, 2))
            self.floor = len(self.states) - 1
            await self.life.pause(self.rng.choice((0, 0, 0.05, 1)))
        for tag in list(self._open):
            await self._close_file(tag)

    def _acts(self) -> list[Callable[[Place, Place], Awaitable[None]]]:
        return [self._remove, self._rename, self._exchange, self._link, self._chmod, self._write, self._cut, self._sync]

    def _become(self, changes: dict[Place, Optional[Inode]]) -> None:
        names = self.states[-1] | changes
        self.states.append({place: inode for place, inode in names.items() if inode is not None})

    def _replace(self, old: Inode, new: Inode) -> None:
        self._become({place: new for place, inode in self.states[-1].items() if inode == old})

    async def _find(self, place: Place, where: Optional[Mount] = None) -> tuple[int, Optional[Inode]]:
        attr = await (where or self._where).find(place)
        self.saw(len(self.states) - 1, place, look_of(attr))
        return attr.ino if attr else 0, self.states[-1].get(place)

    async def _make(self, place: Place, _other: Place) -> None:
        if (await self._find(place))[1]:
            return
        tag, kind = next(self.life.tags), self.rng.choice((stat.S_IFREG, stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK))
        async with self._where.locked(place) as volume:
            self._become({place: Inode(tag, kind | 0o777, int(kind == stat.S_IFLNK))})
            if kind == stat.S_IFDIR:
                await volume.mkdir(*place, 0o777, tag, 0)
            elif kind == stat.S_IFLNK:
                await volume.symlink(*place, b"t", tag, 0)
            else:
                self._open[tag] = self._where, (await volume.create(*place, 0o777, os.O_RDWR, tag, 0))[0]
        if kind == stat.S_IFREG:
            await self._write(place, place)

    async def _remove(self, place: Place, _other: Place) -> None:
        if inode := (await self._find(place))[1]:
            async with self._where.locked(place) as volume:
                self._become({place: None})
                await (volume.rmdir if stat.S_ISDIR(inode.mode) else volume.unlink)(*place)

    async def _rename(self, place: Place, other: Place) -> None:
        inode, victim = (await self._find(place))[1], (await self._find(other))[1]
        if inode and inode != victim and (not victim or stat.S_ISDIR(inode.mode) == stat.S_ISDIR(victim.mode)):
            async with self._where.locked(place, other) as volume:
                self._become({place: None, other: inode})
                await volume.rename(*place, *other)

    async def _exchange(self, place: Place, other: Place) -> None:
        first, second = (await self._find(place))[1], (await self._find(other))[1]
        if first and second and first != second:
            async with self._where.locked(place, other) as volume:
                self._become({place: second, other: first})
                await volume.rename(*place, *other, RENAME_EXCHANGE)

    async def _link(self, place: Place, other: Place) -> None:
        (ino, inode), there = await self._find(place), (await self._find(other))[1]
        if inode and not there and not stat.S_ISDIR(inode.mode):
            async with self._where.locked(other) as volume:
                self._become({other: inode})
                await volume.link(ino, *other)

    async def _chmod(self, place: Place, _other: Place) -> None:
        ino, inode = await self._find(place)
        if inode and not stat.S_ISLNK(inode.mode):
            mode = len(self.states) % 0o1000
            self._replace(inode, inode._replace(mode=stat.S_IFMT(inode.mode) | mode))
            await self._where.volume.setattr(ino, mode=mode)

    async def _file(self, place: Place) -> Optional[tuple[Inode, Volume, Handle]]:
        ino, inode = await self._find(place)
        if not inode or not stat.S_ISREG(inode.mode):
            return None
        if inode.tag not in self._open:
            self._open[inode.tag] = self._where, await self._where.volume.open(ino, os.O_RDWR)
        where, handle = self._open[inode.tag]
        return inode, where.volume, handle

    async def _write(self, place: Place, _other: Place) -> None:
        if file := await self._file(place):
            (inode, volume, handle), length = file, self.rng.choice(self.life.lengths)
            self._replace(inode, inode._replace(size=inode.size + length))
            flags = self.rng.choice((0, os.O_APPEND))
            await volume.write(handle, inode.size, bytes_at(inode.size, length), flags=flags)
            if self.rng.random() < 0.5:
                await self._close_file(inode.tag)

    async def _cut(self, place: Place, _other: Place) -> None:
        if file := await self._file(place):
            inode, volume, handle = file
            size = self.rng.choice((0, inode.size // 2))
            self._replace(inode, inode._replace(size=size))
            await volume.setattr(handle.ino, size=size, handle=handle)

    async def _sync(self, place: Place, _other: Place) -> None:
        if file := await self._file(place):
            await file[1].fsync(file[2])
        else:
            await self._where.volume.fsyncdir(self._where.volume.opendir(place.parent))

    async def _close_file(self, tag: int) -> None:
        where, handle = self._open.pop(tag)
        await where.volume.flush(handle)
        await where.volume.release(handle)

    async def check(self, where: Mount) -> None:
        """When nobody changes anything any more."""
        for place in self.places:
            ino, inode = await self._find(place, where)
            if inode and stat.S_ISREG(inode.mode):
                require(await contents(where.volume, ino) == bytes_at(0, inode.size), "nothing is lost", place)


class Life(Crowd[Mount]):
    def __init__(self, rng: random.Random, parents: list[int], volumes: Sequence[Volume]) -> None:
        super().__init__(rng, [Mount(volume, parents) for volume in volumes])
        self.parents, self.tags = parents, count(1)
        self.restless = rng.choice((0.0, 0.3))  # how often a program chooses its mount anew
        self.lengths = rng.choice(((10,), (10,), (10, 40_000), (10, 10, MIB)))
        self.programs = [Program(self, number) for number in range(rng.randint(2, 4))]
        self._changed_ns = dict.fromkeys(parents, 0)  # the newest ctime that was shown

    async def work(self) -> None:
        async with trio.open_nursery() as nursery:
            for program in self.programs:
                nursery.start_soon(program.work)
        self.over = True

    async def look(self) -> None:
        acts = self.rng.choices((self._find, self._list, self.count), k=2)
        while not self.over:
            await self.rng.choice(acts)(self.somewhere(), self.rng.choice(self.parents))
            await self.pause()

    async def _find(self, where: Mount, _parent: int) -> None:
        program = self.rng.choice(self.programs)
        floor, place = program.floor, self.rng.choice(program.places)
        program.saw(floor, place, look_of(await where.find(place)))

    async def _list(self, where: Mount, parent: int) -> None:
        floors = [program.floor for program in self.programs]
        handle, entries = where.volume.opendir(parent), list[tuple[bytes, Attr, int]]()
        plus = self.rng.random() < 0.5
        while True:
            async with where.locked(Place(parent, b"")) as volume:
                page = await volume.readdir(handle, entries[-1][2] if entries else 0, plus=plus)
            if not page:
                break
            entries += page[: self.rng.choice((2, 100))]
        found = {name: await self._described(where, attr) for name, attr, _ in entries}
        require(len(found) == len(entries), "a name is listed once", entries)
        for program, floor in zip(self.programs, floors):
            for place in program.places:
                attr = found.get(place.name)
                if place.parent == parent and (attr is None or attr.version):
                    program.saw(floor, place, look_of(attr))

    async def _described(self, where: Mount, listed: Attr) -> Attr:
        """With all attributes, where it came with its type only and still exists."""
        if listed.version:
            return listed
        try:
            attr = await where.volume.getattr(listed.ino)
        except FsError as error:
            require(error.code is Code.STALE, "what was listed can be looked at", listed, error)
            return listed
        require(stat.S_IFMT(attr.mode) == listed.mode, "a listing tells the type", listed, attr)
        return attr

    async def count(self, where: Mount, parent: int) -> None:
        """The attributes of a directory tell how many names and directories are in it."""
        floors, changed_ns = [program.floor for program in self.programs], self._changed_ns[parent]
        attr = await where.volume.getattr(parent)
        sizes, links = {0}, {2}
        for program, floor in zip(self.programs, floors):
            states = program.states[floor:]
            modes = [[inode.mode for place, inode in names.items() if place.parent == parent] for names in states]
            sizes = {size + len(some) for size in sizes for some in modes}
            links = {link + sum(map(stat.S_ISDIR, some)) for link in links for some in modes}
        require(attr.size in sizes and attr.nlink in links, "a directory counts what is in it", attr, sizes, links)
        require(attr.ctime_ns >= changed_ns, "a directory does not become older", attr, changed_ns)
        self._changed_ns[parent] = max(self._changed_ns[parent], attr.ctime_ns)


async def scene(truth: Leader, volumes: Sequence[Volume]) -> None:
    home = await own_directory(volumes[0])
    parents = [(await volumes[0].mkdir(home, name, 0o777, 0, 0)).ino for name in (b"a", b"b")]
    await volumes[0].syncfs()  # the second mount is given their numbers without a look-up
    life = Life(truth.rng, parents[: truth.rng.randint(1, 2)], volumes)
    await life.run(truth, life.work, life.look, life.look)
    for where in life.mounts:
        for parent in life.parents:
            await life.count(where, parent)
        for program in life.programs:
            await program.check(where)


@pytest.mark.timeout(3600)
def test_each_look_shows_what_the_directories_were_meanwhile() -> None:
    play_many("two directories", scene)


def test_a_late_answer_does_not_show_the_mode_of_before_a_chmod_with_the_size_of_a_later_write() -> None:
    play(890587609, scene)


@pytest.mark.parametrize("rule", ["fresh", "merges"])
def test_it_is_noticed_where_any_answer_is_remembered(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Leases, rule, lambda *_: True)
    with pytest.raises(Violation):
        for number in range(200):
            play(number, scene)
