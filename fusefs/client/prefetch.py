"""Directories in which one name after the other is looked up are read whole, once; large ones from there on, where the
names are looked up in order. Who has only looked for names that are not there, as who adds files does, gets the names
alone: attributes would have to be taken from whoever has made the other files.

A large one is read whole too, where it fits, once the questions in it have cost as much as that will. So it takes at
most twice what the better choice would have (Karlin et al., "Competitive snoopy caching", 1988).

Where that is of use in directory after directory, as for who looks at a whole tree by names, the listing of a small one
comes with the answer to the first question in it, or along with that of the one before it.
"""

from __future__ import annotations

import stat
from collections import OrderedDict
from dataclasses import dataclass
from itertools import dropwhile
from typing import Any

import trio

from fusefs.client.coming import Coming
from fusefs.client.namesakes import Above, Namesakes
from fusefs.client.newest import keep_newest
from fusefs.client.repeats import Repeats
from fusefs.client.session import Session
from fusefs.client.tasks import dispensable
from fusefs.client.trails import Trails
from metadata.api import Attr, DirEntry, Entries, GetAttr, Lookup, Query, ReadDir
from node.wire.errors import FsError
from node.wire.limits import READ_QUERIES_MAX, READDIR_PAGE_MAX

MISSES = 3  # names that had to be asked for, in one directory
MISSES_MAX = 96  # where what was read was not looked at, or could not be remembered because others change it
WITHIN_S = 1.0
PAGES_MAX = 16  # of a directory that is read whole
AHEAD_PAGES_MAX = 4  # of a larger one that are read at once
NAMES_PAGE_COST, ATTRS_PAGE_COST = 4, 32  # questions take as long as a page without attributes, and one with them
WATCHED_MAX = 1024
EAGER_ENTRIES_MAX = 128  # of a directory whose listing comes with the first answer
SIBLINGS_MAX = 1024  # of a directory that are looked at for others in it
EAGER_COST = 3  # names that must be looked up in it then, or the credit for others ends
ENTRIES_COST = 16  # one more for as many entries
CREDIT_MAX = 64


@dataclass(slots=True)
class _Watch:
    """Names of one directory that had to be asked for."""

    since_s: float = 0.0
    count: int = 0
    name: bytes = b""  # the last of them
    found: bool = False  # one of them was there
    needed: int = MISSES
    pages: int = 1  # to read ahead next
    ahead: bytes = b""  # up to where was read ahead
    large: bool = False  # too large to be read whole at once
    absent: int = 0  # names that were asked for in a large one without a pause, and are not there
    present: int = 0  # and that are
    asked_s: float = 0.0  # the last of either


class Prefetch:
    """Watches look-ups that had to be asked for. Reading runs in ``nursery``; nobody waits for it but who needs a
    directory that comes along with others (``Coming``)."""

    def __init__(self, session: Session, nursery: trio.Nursery, coming: Coming, trails: Trails, above: Above) -> None:
        self._namesakes = Namesakes(session, above)
        self._trails = trails
        self._session = session
        self._nursery = nursery
        self._coming = coming
        self._missed: OrderedDict[int, _Watch] = OrderedDict()  # by directory
        self._repeats = Repeats()
        self._fetching: set[int] = set()
        self._fetched = 0
        self._whole: OrderedDict[int, None] = OrderedDict()  # directories that were read so lately
        self._credit = 0

    def found(self, ino: int, attr: Attr) -> None:
        """A name in this directory did not have to be asked for."""
        if not stat.S_ISDIR(attr.mode):
            if ino in self._whole:
                self._credit = min(self._credit + 1, CREDIT_MAX)
        elif self._credit >= EAGER_COST and self._unknown(attr):  # somebody is about to look into it
            chosen = self._following(ino, attr)
            if chosen:
                self._coming.begin(chosen)
                self._nursery.start_soon(dispensable, self._fetch_following, chosen)

    def along(self, ino: int, name: bytes) -> list[Query]:
        """What to ask for together with a name in this directory."""
        if self._eager(ino):
            return [ReadDir(ino, b"", READDIR_PAGE_MAX, True)]
        leases, now_s = self._session.leases, self._session.now_s()
        if ino not in leases.facts:  # others change it, so nothing could be remembered
            return []
        if unknown := self._namesakes.unknown(self._namesakes.directories(ino, name), name):
            return unknown
        return [
            Lookup(ino, other)
            for other, child in self._trails.window(ino)
            if other != name and not (leases.name(ino, other, now_s) and leases.facts.attrs((child,)))
        ]

    def held_up(self, ino: int) -> None:
        """That took too long, as where another mount cannot give one of those files back."""
        self._trails.pause(ino)
        self._namesakes.pause()

    def _eager(self, ino: int) -> bool:
        """Whether to ask for all of a directory together with a name in it; then it counts as asked for."""
        if self._credit < EAGER_COST or not self._session.leases.on or ino in self._fetching:
            return False
        attr = self._session.leases.attr(ino, self._session.now_s())
        if attr is None or attr.size == 1 or ino in self._whole or not self._pays(attr):
            return False  # what was read and is not known any more is being changed by others
        self._read(ino)
        return True

    def _pays(self, attr: Attr) -> bool:
        """Whether there is credit for the listing of a small directory; it is used up then."""
        cost = EAGER_COST + attr.size // ENTRIES_COST
        if not 0 < attr.size <= EAGER_ENTRIES_MAX or self._credit < cost:
            return False
        self._credit -= cost
        return True

    def _unknown(self, attr: Attr) -> bool:
        """Whether this is a directory whose listing is neither known nor on its way, nor was so lately."""
        if not stat.S_ISDIR(attr.mode) or attr.ino in self._whole or attr.ino in self._coming:
            return False
        return self._session.leases.names(attr.ino, self._session.now_s()) is None

    def _following(self, parent: int, first: Attr) -> list[int]:
        """This directory and those after it in the same one, as many as there is credit for."""
        page = self._session.leases.listing(parent, b"", SIBLINGS_MAX, self._session.now_s())
        attrs = dropwhile(lambda attr: attr.ino != first.ino, [attr for _, attr in page[0]] if page is not None else ())
        return [attr.ino for attr in attrs if self._unknown(attr) and self._pays(attr)]

    async def _fetch_following(self, inos: list[int]) -> None:
        try:
            await self._session.read(*[ReadDir(ino, b"", READDIR_PAGE_MAX, True) for ino in inos])
            for ino in inos:
                self._read(ino)
        except FsError:
            pass
        finally:
            self._coming.end(inos)

    def _read(self, ino: int) -> None:
        self._whole[ino] = None
        if len(self._whole) > WATCHED_MAX:
            self._whole.popitem(last=False)
        self._fetched += 1

    def missed(self, ino: int, name: bytes, *, absent: bool = False) -> None:
        """A name in this directory had to be asked for; ``absent``: there is none, as for who adds files."""
        if not self._session.leases.on or ino in self._fetching or self._trails.rising(ino):
            return
        leases = self._session.leases
        if absent and leases.names(ino, self._session.now_s()) is not None:
            return
        watch = self._missed.get(ino) or _Watch()
        keep_newest(self._missed, ino, watch, WATCHED_MAX)
        now_s = trio.current_time()
        if self._repeats.meet(ino, name, now_s) or leases.facts.shelved(ino):
            return  # others change it, or the directory, all the time
        large = self._large(ino)
        if large and self._has_paid(ino, watch, name, absent=absent):
            self._fetching.add(ino)
            self._nursery.start_soon(dispensable, self._fetch_large, ino, not absent)
            return
        if large and absent:
            return  # what is around it is not looked up next
        watch.large = watch.large or large
        if now_s - watch.since_s > WITHIN_S or (watch.large and name <= watch.name):
            watch.since_s, watch.count = now_s, 0
        watch.count += 1
        watch.name, watch.found = name, watch.found or not absent
        if watch.count < watch.needed:
            return
        watch.count = 0
        self._fetching.add(ino)
        self._nursery.start_soon(dispensable, self._fetch_ahead if watch.large else self._fetch, ino, watch)

    def _large(self, ino: int) -> bool:
        attr = self._session.leases.attr(ino, self._session.now_s())
        return attr is not None and attr.size > PAGES_MAX * READDIR_PAGE_MAX

    def _has_paid(self, ino: int, watch: _Watch, name: bytes, *, absent: bool) -> bool:
        """Count a question in a large directory. Return whether to read what would have spared it, and count anew
        then."""
        facts, now_s = self._session.leases.facts, trio.current_time()
        if now_s - watch.asked_s > WITHIN_S:
            watch.absent = watch.present = 0
        if self._shares_work(ino, watch.name, name):
            watch.present = 0
        watch.asked_s = now_s
        watch.absent += absent
        watch.present += not absent
        names = facts.size(ino) or 0
        paid = watch.absent / NAMES_PAGE_COST if absent else watch.present / ATTRS_PAGE_COST
        if paid * READDIR_PAGE_MAX < names or not facts.fit(names, len(name), plus=not absent):
            return False
        watch.absent, watch.present = 0, watch.present if absent else 0
        return True

    def _shares_work(self, ino: int, before: bytes, name: bytes) -> bool:
        """Whether the file that was asked for before is changed here and nobody else has this one, in a directory that
        others use too. They may well do the same to other files, and would have to ask for each of them back."""
        facts = self._session.leases.facts
        record = facts.peek(ino)
        if record is None or record.exclusive or not facts.changes((record.names.get(before, 0),)):
            return False
        file = facts.peek(record.names.get(name, 0))
        return file is not None and file.exclusive

    async def _fetch_large(self, ino: int, plus: bool) -> None:
        """For as long as the pages are remembered. Names alone from where they are not known."""
        facts = self._session.leases.facts
        after = b"" if plus else facts.listed_until(ino)
        try:
            while True:
                entries, end = await self._pages(ino, after, 1, plus=plus)
                if end or (after := entries[-1].name) != facts.listed_until(ino):
                    break
            self._fetched += 1
        except FsError:
            pass
        finally:
            self._fetching.discard(ino)

    async def _fetch(self, ino: int, watch: _Watch) -> None:
        try:
            if watch.found and await self._amend(ino, watch):
                return
            _, end = await self._pages(ino, b"", PAGES_MAX, plus=watch.found)
            watch.large = not end
            kept = self._session.leases.names(ino, self._session.now_s()) is not None
            once = kept or watch.large or ino not in self._whole  # else it was read in vain again
            watch.needed = MISSES if once else min(2 * watch.needed, MISSES_MAX)
            self._read(ino)
        except FsError:
            pass  # whoever needs a name asks for it
        finally:
            self._fetching.discard(ino)

    async def _amend(self, ino: int, watch: _Watch) -> bool:
        """Where all names are known, and most of what they mean, ask for the rest only; return whether it is so."""
        lacking = self._session.leases.lacking(ino, b"", PAGES_MAX * READDIR_PAGE_MAX, self._session.now_s())
        if lacking is None:
            return False
        if len(lacking) < MISSES:  # names are looked up as others make them
            watch.needed = min(2 * watch.needed, MISSES_MAX)
        else:
            watch.needed = MISSES
            await self._session.read(*map(GetAttr, lacking[:READ_QUERIES_MAX]))
        return True

    async def _fetch_ahead(self, ino: int, watch: _Watch) -> None:
        """Who has come to the end of what was read ahead gets more at once; who has not is waited for longer."""
        if watch.ahead:
            used = watch.name > watch.ahead
            watch.pages = min(2 * watch.pages, AHEAD_PAGES_MAX) if used else 1
            watch.needed = MISSES if used else min(2 * watch.needed, MISSES_MAX)
        try:
            entries, _ = await self._pages(ino, watch.name, watch.pages, plus=watch.found)
            watch.ahead = entries[-1].name if entries else watch.name
            self._trails.read_ahead(ino, [(entry.name, entry.ino) for entry in entries])
            self._fetched += 1
        except FsError:
            pass
        finally:
            self._fetching.discard(ino)

    async def _pages(self, ino: int, after: bytes, count: int, *, plus: bool) -> tuple[list[DirEntry], bool]:
        """Read the names after one, ``plus`` attributes; return them, and whether nothing follows."""
        entries: list[DirEntry] = []
        for _ in range(count):
            page = await self._session.query(ReadDir(ino, after, READDIR_PAGE_MAX, plus), Entries, teach=True)
            entries += page.entries
            if page.end or not page.entries:
                return entries, True
            after = entries[-1].name
        return entries, False

    def statistics(self) -> dict[str, Any]:
        return {"fetched": self._fetched, "fetching": len(self._fetching)}
