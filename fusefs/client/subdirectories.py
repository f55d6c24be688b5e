"""Directories of one directory, listed one after the other: the next listings come before they are asked for.

Whoever walks a tree lists the directories of a directory in the order of its own listing or of their inodes, or
backwards. Two listed in order have the next ones asked for in one question; the window doubles while the walk goes on.
Where he lists what is below them too, that is asked for as soon as they have come, level by level. Where there
are very many, a walk is begun anew for each stretch of them.
"""

from __future__ import annotations

import stat
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Any

import trio

from fusefs.client.coming import Coming
from fusefs.client.order import Course, Order
from fusefs.client.session import Session
from fusefs.client.tasks import dispensable
from fusefs.client.trails import Trails
from metadata.api import Attr, ReadDir
from node.wire.errors import FsError
from node.wire.limits import READDIR_PAGE_MAX

NEAR = 4  # directories that a walk may leave out
RUN_MIN = 2  # listed in order, before anything is fetched
WINDOW_MIN, WINDOW_MAX = 8, 128  # directories
BELOW_MAX = 4 * WINDOW_MAX  # directories, of all levels below a window
ENTRIES_MAX = 2048  # in one question, as far as their sizes tell
SIBLINGS_MAX = 4096  # of one walk
ALL_SIBLINGS_MAX = 8 * SIBLINGS_MAX  # of all walks, which keep their attributes
STRETCH = 1024  # names, of a directory that has more
STRAYS = 8  # listings outside of it before another one is looked for, which costs as much as a question or two
WALKS_MAX = 64


class _Walk:
    """How far somebody has listed the directories of one."""

    def __init__(self, listed: Iterable[Attr], order: Order) -> None:
        self.course = Course()  # with names for places
        self.strays = 0
        self.by_inode = order.by_inode
        self.order = order.sort([attr for attr in listed if stat.S_ISDIR(attr.mode) and attr.size])
        self.places = {attr.ino: place for place, attr in enumerate(self.order)}
        self.last = -NEAR - 1
        self.step = 1  # or -1: backwards
        self.run = 0
        self.window = WINDOW_MIN
        self.edge = 0  # what comes before this, in the order of the walk, was fetched
        self.fetching = False
        self.deep = False  # directories in these are listed too

    def reach(self, place: int) -> None:
        """The directory at a place is listed now."""
        distance = (place - self.last) * self.step
        if 0 < distance <= NEAR:
            self.run += 1
        elif 0 < -distance <= NEAR:
            self.step, self.run, self.edge = -self.step, 2, place
        elif distance:
            self.run, self.edge, self.window = 1, place, WINDOW_MIN
        self.last = place
        if (self.edge - place) * self.step <= 0:
            self.edge = place + self.step

    def next(self) -> list[Attr]:
        """What to fetch now, nearest first."""
        ahead = (self.edge - self.last) * self.step
        if self.run < RUN_MIN or self.fetching or 2 * ahead > self.window:
            return []
        stop = max(-1, min(len(self.order), self.edge + self.step * self.window))
        chosen: list[Attr] = []
        entries = 0
        for place in range(self.edge, stop, self.step):
            entries += self.order[place].size
            if chosen and entries > ENTRIES_MAX:
                break
            chosen.append(self.order[place])
            self.edge = place + self.step
        self.window = min(2 * self.window, WINDOW_MAX)
        return chosen


class Subdirectories:
    """Watches which directories are listed. Fetching runs in ``nursery``; only who needs a listing that is on its way
    waits for it (``Coming``)."""

    def __init__(self, session: Session, nursery: trio.Nursery, coming: Coming, order: Order, trails: Trails) -> None:
        self._session = session
        self._trails = trails
        self._places_max = max(session.leases.facts.listed_max, SIBLINGS_MAX)  # what is listed is not looked up again
        self._order = order
        self._nursery = nursery
        self._coming = coming
        self._parents: OrderedDict[int, tuple[int, bytes]] = OrderedDict()  # directory -> where it was seen last
        self._walks: OrderedDict[int, _Walk] = OrderedDict()  # by directory
        self._entered: OrderedDict[int, int] = OrderedDict()  # directories that were listed last -> whose walk it was
        self._fetched = 0

    def seen(self, parent: int, entries: Iterable[tuple[bytes, Attr]]) -> None:
        """These were in a listing."""
        parents = self._parents
        for name, attr in entries:
            if stat.S_ISDIR(attr.mode):
                parents[attr.ino] = parent, name
                parents.move_to_end(attr.ino)
        while len(parents) > self._places_max:
            parents.popitem(last=False)

    def listing(self, ino: int) -> None:
        """A directory is listed from its beginning."""
        parent, name = self._parents.pop(ino, (0, b""))
        if not parent or not self._session.leases.on:
            return
        above = self._walks.get(self._entered.get(parent, 0))
        if above is not None:
            above.deep = True
        if self._session.leases.facts.size(ino) == 0:
            return
        walk = self._walks.get(parent)
        if walk is None or ino not in walk.places or walk.by_inode != self._order.by_inode:
            walk = self._begin(parent, name, ino)
        if walk is None:
            return
        self._walks.move_to_end(parent)
        self._order.step(walk.course, name, ino)
        if ino not in walk.places:
            return
        self._entered[ino] = parent
        if len(self._entered) > WALKS_MAX:
            self._entered.popitem(last=False)
        walk.reach(walk.places[ino])
        chosen = walk.next()
        if chosen:
            walk.fetching = True
            self._nursery.start_soon(dispensable, self._fetch, walk, chosen)

    def onward(self, parent: int, ino: int) -> list[int]:
        """This directory and the next ones, where it is part of a walk."""
        walk = self._walks.get(parent)
        if walk is None or ino not in walk.places:
            return []
        return [attr.ino for attr in walk.order[walk.places[ino] :: walk.step][:WINDOW_MAX]]

    def _begin(self, parent: int, name: bytes, ino: int) -> _Walk | None:
        if (self._session.leases.facts.size(parent) or 0) <= SIBLINGS_MAX:
            page = self._session.leases.listing(parent, b"", SIBLINGS_MAX, self._session.now_s())
            return None if page is None else self._walk(parent, page[0])
        walk = self._walks.get(parent) or self._walk(parent, [])
        walk.strays += 1
        if walk.strays < STRAYS:
            return walk
        stretch = self._stretch(parent, name, ino)
        self.seen(parent, stretch)  # it may be long since they were listed
        return self._walk(parent, stretch)

    def _stretch(self, parent: int, name: bytes, ino: int) -> list[tuple[bytes, Attr]]:
        """What is known of those that are near one in a large directory."""
        facts = self._session.leases.facts
        record = facts.peek(parent)
        if self._order.by_inode or record is None or not record.complete:
            near = self._trails.following(parent, ino - 1, STRETCH)
        else:
            at = max(bisect_left(record.ordered(), name) - STRETCH // 2, 0)
            near = [(other, record.names[other]) for other in record.ordered()[at : at + STRETCH]]
        return [(other, known.attr) for other, child in near if (known := facts.peek(child)) and known.attr]

    def _walk(self, parent: int, entries: Iterable[tuple[bytes, Attr]]) -> _Walk:
        walk = self._walks[parent] = _Walk([attr for _, attr in entries], self._order)
        self._walks.move_to_end(parent)  # it may have had one before, the oldest
        while len(self._walks) > WALKS_MAX or sum([len(one.order) for one in self._walks.values()]) > ALL_SIBLINGS_MAX:
            self._walks.popitem(last=False)
        return walk

    async def _fetch(self, walk: _Walk, chosen: list[Attr]) -> None:
        left = BELOW_MAX
        try:
            while chosen:
                await self._bring([attr.ino for attr in chosen])
                chosen = self._below(chosen, min(left, WINDOW_MAX)) if walk.deep else []
                left -= len(chosen)
        except FsError:
            pass  # whoever lists a directory asks for it
        finally:
            walk.fetching = False

    async def _bring(self, inos: Sequence[int]) -> None:
        """Have listings remembered, under their leases; those that nobody knows or has asked for."""
        leases, now_s = self._session.leases, self._session.now_s()
        unknown = [ino for ino in inos if ino not in self._coming and leases.listing(ino, b"", 1, now_s) is None]
        if not unknown:
            return
        self._fetched += len(unknown)
        self._coming.begin(unknown)
        try:
            await self._session.read(*[ReadDir(ino, b"", READDIR_PAGE_MAX, True) for ino in unknown])
        finally:
            self._coming.end(unknown)

    def _below(self, above: list[Attr], directories: int) -> list[Attr]:
        """So many directories in these, in order."""
        leases, now_s = self._session.leases, self._session.now_s()
        found: list[Attr] = []
        entries = 0
        for directory in above:
            if directory.nlink <= 2:  # each directory in it is a link
                continue
            page = leases.listing(directory.ino, b"", ENTRIES_MAX, now_s)
            for attr in self._order.sort([attr for _, attr in page[0]]) if page is not None else ():
                if stat.S_ISDIR(attr.mode) and attr.size:
                    entries += attr.size
                    if len(found) == directories or entries > ENTRIES_MAX:
                        return found
                    found.append(attr)
        return found

    def statistics(self) -> dict[str, Any]:
        return {"fetched": self._fetched, "walks": len(self._walks), "places": len(self._parents)}
