"""Small files of one directory, read one after the other: others come before they are asked for.

Whoever reads a tree reads most files of a directory, in the order in which it lists them or, as cp(1) does, in that of
their inodes. Where a directory is known completely under its lease, two files read have some others asked for, those
that follow in this order first: their extents in one question, and their blocks in a few requests. What is then read
decides how it goes on: the window doubles when half of it was used, and after a useless one it takes longer until the
next. Who uses what is fetched in directory after directory has files fetched as soon as he reads the first one of
another, and where a directory has only a few, those of the directories that come next in the same requests.

What was fetched on suspicion is as true as anything else that is known: extents under their leases, blocks for ever.
"""

from __future__ import annotations

import stat
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, islice
from typing import Any, Optional

import trio

from fusefs.client import beginnings
from fusefs.client.blocks import Blocks
from fusefs.client.following import Following
from fusefs.client.namesakes import Namesakes
from fusefs.client.newest import keep_newest
from fusefs.client.order import Course, Order
from fusefs.client.session import Session
from fusefs.client.subdirectories import Subdirectories
from fusefs.client.survey import Survey
from fusefs.client.tasks import dispensable
from fusefs.client.tour import Tour
from fusefs.client.trails import Trails
from metadata.api import Attr
from node.wire.errors import FsError
from node.wire.limits import KIB, MIB

FILE_BYTES_MAX = 256 * KIB  # larger ones: ``following``
RUN_MIN = 2  # files, before anything is fetched
WINDOW_MIN, WINDOW_MAX = 8, 128  # files
WINDOW_BYTES_MAX = 2 * MIB
LITTLE_MAX, LITTLE_BYTES_MAX = 24, 512 * KIB  # a directory with so little in it is fetched as a whole
LOOK_AT = 4  # times as many names are looked at for a window
CREDIT_MAX = 256
SEEN_MAX = 16_384  # files of one directory; who comes back to those before may have them fetched again
SEEN_ALL_MAX = 8 * SEEN_MAX  # of all directories, some 80 bytes each
TRIM_READS = 256  # in one directory, until that is looked after
WALKS_MAX = 256
TOUR_MAX = 64  # directories that are looked at beyond the one that is read
ORDERED_MAX = 4096  # names of a directory whose files are fetched in the order of their inodes
SIBLINGS_MAX = 1024  # names of a directory that are looked at for others in it


class _Walk:
    """What somebody has read in one directory."""

    __slots__ = (
        "course", "reads", "misses", "patience", "window", "size", "used", "seen", "waiting", "earlier", "fetching",
        "rest", "few",
    )  # fmt: skip

    def __init__(self) -> None:
        self.course = Course()  # with names for places
        self.reads = 0
        self.misses = 0  # read without having been fetched, since the last window
        self.patience = WINDOW_MIN  # misses until the next window, where the last one was of no use
        self.window = WINDOW_MIN
        self.size = 0  # of the last window
        self.used = 0  # how many of it were read
        self.seen: set[int] = set()  # read or fetched
        self.waiting: dict[int, int] = {}  # fetched with the last window and not read -> their bytes
        self.earlier: set[int] = set()  # fetched before that, and not read then
        self.fetching = False
        self.few = False  # the directory was fetched as a whole
        self.rest = 0  # there was nothing to fetch: not looked again before so many reads

    def read(self, ino: int) -> bool:
        """This file is read now; return whether it was fetched."""
        self.reads += 1
        if len(self.seen) > 2 * SEEN_MAX:  # the next window may be far off
            self.seen = {*self.waiting, *self.earlier}
        self.seen.add(ino)
        if ino in self.earlier:  # the next window is asked for while the last one is still read
            self.earlier.remove(ino)
            return True
        hit = self.waiting.pop(ino, None) is not None
        self.used += hit
        self.misses += not hit
        return hit

    def forget(self) -> None:
        """All files but those of the last window."""
        self.seen, self.earlier = set(self.waiting), set()

    def wants(self, eager: bool) -> bool:
        """Whether to fetch now."""
        if self.fetching or self.reads < self.rest:
            return False
        if not self.size:
            return eager or self.reads >= RUN_MIN
        if 2 * self.used >= self.size:
            return 2 * len(self.waiting) <= self.size and 2 * sum(self.waiting.values()) <= WINDOW_BYTES_MAX
        return self.misses >= self.patience

    def choose(self, around: list[Attr], begin: int) -> list[Attr]:
        """Of what is around the last one that to fetch; it is waited for from now on. The first time ``begin`` files,
        or all of a little directory."""
        if self.size:
            useful = 2 * self.used >= self.size
            self.window = min(2 * self.window, WINDOW_MAX) if useful else WINDOW_MIN
            self.patience = WINDOW_MIN if useful else 2 * self.patience
        else:
            self.window = begin
        self.earlier.update(self.waiting)
        if len(self.seen) > SEEN_MAX:
            self.seen, self.earlier = set(self.waiting), set(self.waiting)
        self.few = len(around) <= LITTLE_MAX and sum([one.size for one in around if _is_small(one)]) <= LITTLE_BYTES_MAX
        window = max(LITTLE_MAX, self.window) if self.few else self.window
        chosen: list[Attr] = []
        size_bytes = 0
        for attr in around:
            if attr.ino in self.seen or not _is_small(attr):  # also what is around twice
                continue
            if chosen and (len(chosen) == window or size_bytes + attr.size > WINDOW_BYTES_MAX):
                break
            size_bytes += attr.size
            chosen.append(attr)
            self.seen.add(attr.ino)
        self.size, self.used, self.misses = len(chosen), 0, 0
        self.waiting = {attr.ino: attr.size for attr in chosen}
        if around and not chosen:
            self.rest = self.reads + WINDOW_MIN
        return chosen


def _is_small(attr: Attr) -> bool:
    return 0 < attr.size <= FILE_BYTES_MAX and stat.S_ISREG(attr.mode)


class Neighbours:
    """Watches which files are read first time. Fetching runs in ``nursery``, nobody waits for it."""

    def __init__(
        self, session: Session, blocks: Blocks, nursery: trio.Nursery, order: Order, trails: Trails,
        subdirectories: Subdirectories,
    ) -> None:
        self._session = session
        self._subdirectories = subdirectories
        self._trails = trails
        self._places_max = max(session.leases.facts.listed_max, SIBLINGS_MAX)  # what is listed is not looked up again
        self._order = order
        self._blocks = blocks
        self._nursery = nursery
        # Inode -> where it was found last, and whether it was not read since
        self._places: OrderedDict[int, tuple[int, bytes, bool]] = OrderedDict()
        self._walks: OrderedDict[int, _Walk] = OrderedDict()  # by directory
        self._tour = Tour()
        self._following = Following(session, blocks, nursery, order, self._larger)
        self._survey = Survey(session, blocks, nursery)
        self._parents: OrderedDict[int, tuple[int, bytes]] = OrderedDict()  # directory -> where it was found last
        self._namesakes = Namesakes(session, self.above)
        self._inside: dict[int, tuple[tuple[int, bool], list[int]]] = {}  # of ``_directories``, and as of when
        self._credit = 0  # what was of use, less what was fetched for the first file of a directory
        self._files = 0
        self._hits = 0

    def listed(self, parent: int, entries: Sequence[tuple[bytes, Attr]]) -> None:
        """A page of a directory was read."""
        self._tour.listed(parent)
        self.found(parent, entries)

    def _hold(self, parent: int, name: bytes, ino: int) -> None:
        """Note where a directory is."""
        keep_newest(self._parents, ino, (parent, name), self._places_max)

    def above(self, ino: int) -> Optional[tuple[int, bytes]]:
        """As ``place``, for a directory."""
        return self._parents.get(ino)

    def found(self, parent: int, entries: Iterable[tuple[bytes, Attr]]) -> None:
        """Names were looked up or listed."""
        places = self._places
        for name, attr in entries:
            if stat.S_ISDIR(attr.mode):
                self._hold(parent, name, attr.ino)
            elif attr.version:  # of a sketch nothing is used yet, and a long listing would push out all that is
                places[attr.ino] = parent, name, attr.size > 0 and stat.S_ISREG(attr.mode)
                places.move_to_end(attr.ino)
        while len(places) > self._places_max:
            places.popitem(last=False)

    def place(self, ino: int) -> Optional[tuple[int, bytes]]:
        """In which directory a file was found last, and by what name."""
        place = self._places.get(ino)
        return place and place[:2]

    def reading(self, ino: int, offset: int = 0) -> None:
        """A file is read. The first time after it was found counts; that may be at its end, as for tail(1)."""
        parent, name, unread = self._places.get(ino, (0, b"", False))
        if not unread or not self._session.leases.on:
            return
        self._places[ino] = parent, name, False  # kept for who changes it next, as a formatter does
        self._session.leases.again.reading(parent)
        attr = self._session.leases.attr(ino, self._session.now_s())
        if attr is not None and not _is_small(attr):
            if not offset:
                self._following.reading(parent, name, ino)
            self._survey.reading(parent, name, attr)
            return
        walk = self._walks.get(parent) or self._walk(parent)
        self._walks.move_to_end(parent)
        self._order.step(walk.course, name, ino)
        if walk.read(ino):
            self._hits += 1
            self._credit = min(self._credit + 2, CREDIT_MAX)
        elif attr is not None:
            self._survey.reading(parent, name, attr)
        if not walk.reads % TRIM_READS:
            self._trim()
        first = walk.reads == 1
        if first:
            self._entered(parent)
        eager = self._credit >= WINDOW_MIN
        chosen: list[tuple[_Walk, list[Attr]]] = []
        if walk.wants(eager):
            begin = self._window() if first else WINDOW_MIN
            around = self._around(parent, walk.course, LOOK_AT * max(walk.window, begin))
            chosen = self._choose(walk, around, begin, first)
        if first and eager and walk.few and 2 * self._tour.files <= self._window():
            chosen += self._beyond()
        if chosen:
            self._nursery.start_soon(dispensable, self._fetch, chosen)
        elif attr is not None and not walk.size:
            self._fetch_namesakes(parent, name, attr)

    def _fetch_namesakes(self, parent: int, name: bytes, attr: Attr) -> None:
        """Nothing was fetched in this directory; files of that name in the next ones may be read."""
        inos = self._namesakes.files(parent, name, WINDOW_BYTES_MAX // attr.size)
        if files := list(filter(_is_small, self._session.leases.facts.attrs(inos))):
            fit = bisect_right(list(accumulate([one.size for one in files])), WINDOW_BYTES_MAX)
            self._nursery.start_soon(dispensable, self._bring, files[:fit])

    def reads_on(self, ino: int) -> None:
        """Somebody reads in a file beyond FILE_BYTES_MAX, in the order of the file."""
        self._following.reads_on(ino)

    def _entered(self, parent: int) -> None:
        """A first file is read there. Where it has too few to earn credit by fetching, that earns a little."""
        self._tour.entered(parent)
        if self._credit < WINDOW_MIN and 0 < (self._session.leases.facts.size(parent) or 0) <= RUN_MIN:
            self._credit += 1

    def _walk(self, parent: int) -> _Walk:
        walk = self._walks[parent] = _Walk()
        if len(self._walks) > WALKS_MAX:
            self._walks.popitem(last=False)
        return walk

    def _trim(self) -> None:
        """Forget the files of directories that were read longest ago. Their walks stay, with what they have learnt."""
        seen = 0
        for walk in reversed(self._walks.values()):
            seen += len(walk.seen)
            if seen > SEEN_ALL_MAX:
                walk.forget()

    def _choose(self, walk: _Walk, around: list[Attr], begin: int, early: bool) -> list[tuple[_Walk, list[Attr]]]:
        """What to fetch of it, if anything; ``early``: before it is known that anybody reads there."""
        chosen = walk.choose(around, begin)
        if not chosen:
            return []
        if early:
            self._credit -= len(chosen)
        walk.fetching = True
        return [(walk, chosen)]

    def _window(self) -> int:
        """How many files may be fetched on suspicion: no more than have been of use."""
        return min(WINDOW_MAX, self._credit)

    def _beyond(self) -> list[tuple[_Walk, list[Attr]]]:
        """What to fetch of the directories that come next: all of each as long as they have only a few files, and the
        first ones of one that has many."""
        leases, now_s = self._session.leases, self._session.now_s()
        left, left_bytes = self._window(), WINDOW_BYTES_MAX
        chosen: list[tuple[_Walk, list[Attr]]] = []
        for directory in islice(self._tour.beyond(self._onward), TOUR_MAX):
            if directory in self._walks:
                self._tour.fetched(directory, 0)
                continue
            page = leases.listing(directory, b"", LITTLE_MAX + left, now_s)
            if page is None or left < WINDOW_MIN or left_bytes <= 0:
                break
            here: list[tuple[_Walk, list[Attr]]] = []
            if any(_is_small(attr) for _, attr in page[0]):
                walk = self._walk(directory)
                here = self._choose(walk, self._around(directory, walk.course, LITTLE_MAX + left), left, True)
                if here and not walk.few:
                    left = 0
            files = [attr for _, some in here for attr in some]
            left -= len(files)
            left_bytes -= sum([attr.size for attr in files])
            self._tour.fetched(directory, len(files))
            chosen += here
        return chosen

    def _larger(self, parent: int, course: Course, count: int) -> list[Attr]:
        """Larger files that follow the one that was read last."""
        around = self._around(parent, course, LOOK_AT * count)
        return [one for one in around if stat.S_ISREG(one.mode) and one.size > FILE_BYTES_MAX][:count]

    def _around(self, parent: int, course: Course, limit: int) -> list[Attr]:
        """What follows the file that was read last, in the order in which files are read, and then what comes at its
        beginning."""
        leases, now_s = self._session.leases, self._session.now_s()
        if self._order.by_inode or self._trails.rising(parent):
            if following := self._trails.following(parent, course.ino, limit):
                return leases.facts.attrs([ino for _, ino in following])
        if self._order.by_inode:
            page = leases.listing(parent, b"", ORDERED_MAX, now_s)
            if page is not None and page[1]:
                attrs = self._order.sort([attr for _, attr in page[0]])
                begin = bisect_right(attrs, course.ino, key=lambda attr: attr.ino)
                return (attrs[begin:] + attrs[:begin])[:limit]
        name = course.place or b""
        listed = [attr for _, attr in beginnings.around(self._session, parent, name, limit)]
        return listed or leases.facts.attrs(self._trails.behind(parent, name, limit))

    def _onward(self, directory: int) -> Iterator[int]:
        """Where somebody comes after this directory who goes through a tree, as far as listings are known: what is in
        it, what follows it in the one above, and so on upwards."""
        yield from self._below(directory)
        while (place := self.above(directory)) is not None:
            parent = place[0]
            many = (self._session.leases.facts.size(parent) or 0) > SIBLINGS_MAX
            siblings = self._subdirectories.onward(parent, directory) if many else self._directories(parent)
            if directory not in siblings:
                return
            for sibling in siblings[siblings.index(directory) + 1 :]:
                yield sibling
                yield from self._below(sibling)
            if many:
                return  # these may not have been the last
            directory = parent

    def _below(self, directory: int) -> Iterator[int]:
        for ino in self._directories(directory):
            yield ino
            yield from self._below(ino)

    def _directories(self, parent: int) -> list[int]:
        """Those in a directory, in the order in which they are gone through."""
        leases, now_s = self._session.leases, self._session.now_s()
        attr = leases.attr(parent, now_s)
        if attr is not None and attr.nlink <= 2:  # each directory in it is a link
            return []
        state = 0 if attr is None else attr.data_version, self._order.by_inode
        known = self._inside.pop(parent, None)
        if attr is None or known is None or known[0] != state:  # what is old might lead in a circle
            page = leases.listing(parent, b"", SIBLINGS_MAX, now_s)
            if page is None:
                return []
            inside = [(name, attr) for name, attr in page[0] if stat.S_ISDIR(attr.mode)]
            self.found(parent, inside)
            known = state, [attr.ino for attr in self._order.sort([attr for _, attr in inside])]
        self._inside[parent] = known
        if len(self._inside) > TOUR_MAX:
            del self._inside[next(iter(self._inside))]
        return known[1]

    async def _fetch(self, chosen: list[tuple[_Walk, list[Attr]]]) -> None:
        try:
            await self._bring([attr for _, files in chosen for attr in files])
        finally:
            for walk, _ in chosen:
                walk.fetching = False

    async def _bring(self, files: list[Attr]) -> None:
        """Learn the extents of these files and have their blocks fetched."""
        known = [beginnings.known(self._session, attr, FILE_BYTES_MAX) for attr in files]
        unknown = [attr for attr, extents in zip(files, known) if extents is None]
        with suppress(FsError):  # whoever reads a file asks for it
            found = [*filter(None, known), *await beginnings.ask(self._session, unknown, FILE_BYTES_MAX)]
            self._files += len(files)
            self._blocks.bring([(extent.block, extent.block_length) for extents in found for extent in extents])

    def statistics(self) -> dict[str, Any]:
        return {
            "files": self._files,
            "hits": self._hits,
            "walks": len(self._walks),
            "places": len(self._places),
            "directories": len(self._tour),
            "following": self._following.statistics(),
            "survey": self._survey.statistics(),
        }
