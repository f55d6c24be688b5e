"""What was known of inodes when they were recalled: whoever asks for some of it soon is likely to want all of it again.

A program that watches a file or a name that others change asks for the directory's attributes, the name, the file's
extents, one after the other, and each is a question to the service. So the first one brings the others along. Pure.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from mmap import PAGESIZE
from typing import NamedTuple, Optional

from fusefs.client.facts import NO_END, Record
from fusefs.client.newest import keep_newest
from metadata import api
from node.wire.limits import FILE_BYTES_MAX, MIB, READDIR_PAGE_MAX

SOON_S = 1.0
WATCHED_S = 0.5
WATCHED_FILES = 8  # that are made after a look; who has not come for these does not wait for the next
INODES_MAX = 1024
NAMES_MAX = 8  # who knows more of a directory does not wait for a certain one
LISTED_MAX = 128  # names of a directory that is listed again, and whose files are looked at
EXTENTS_MAX = 64
GROWN_BYTES = 65_536  # a file may be longer by now
LITTLE_BYTES = 4 * MIB  # of a file whose name is looked up where files are read
CREDIT_MIN, CREDIT_MAX = 8, 32  # two for the first file that is read in a directory, less one for a guess in another


class _Noted(NamedTuple):
    until_s: float
    queries: tuple[api.Query, ...]


class Again:
    """Questions by the inode that was recalled."""

    def __init__(self) -> None:
        self._noted: OrderedDict[int, _Noted] = OrderedDict()
        self._visited: OrderedDict[int, tuple[float, int]] = OrderedDict()  # when others looked last, files made since
        self._readers: OrderedDict[int, None] = OrderedDict()  # directories whose files are read
        self._credit = 0

    def __len__(self) -> int:
        return len(self._noted)

    def recalled(self, ino: int, record: Record, now_s: float) -> None:
        """This is known of an inode, and about to be forgotten."""
        if record.busy:  # to hurry each file would cost more than who looks could gain
            self._visited.pop(ino, None)
        else:
            self.visited((ino,), now_s)
        queries = tuple(_questions(ino, record))
        if not queries:
            return
        keep_newest(self._noted, ino, _Noted(now_s + SOON_S, queries), INODES_MAX)

    def visited(self, inos: Iterable[int], now_s: float) -> None:
        """Others look at these too, as the service says."""
        for ino in inos:
            keep_newest(self._visited, ino, (now_s, 0), INODES_MAX)

    def watched(self, ino: int, now_s: float) -> bool:
        """A file is made in this directory. Return whether others have looked at it lately; they may have been asked
        back for a change since."""
        if ino not in self._visited:
            return False
        at_s, made = self._visited[ino]
        self._visited[ino] = at_s, made + 1
        return now_s < at_s + WATCHED_S and made < WATCHED_FILES

    def reading(self, parent: int) -> None:
        """A file of this directory is read: who looks up others is likely to read them too. So is who reads in one
        directory after the other, as in a store of hashed objects, wherever he looks."""
        if parent not in self._readers:
            self._credit = min(self._credit + 2, CREDIT_MAX)
        keep_newest(self._readers, parent, None, INODES_MAX)

    def along(
        self, queries: Sequence[api.Query], now_s: float, *, own: bool = False, child: int = 0
    ) -> tuple[api.Query, ...]:
        """What to ask for together with ``queries``, where that is one about one inode; or about the ``child`` that its
        name is known to mean. ``own``: others are to give up what the answers speak of, so nothing about a directory's
        files."""
        if len(queries) != 1 or not (self._noted or self._readers):
            return ()
        ino = child or subject(queries[0])
        noted = None if ino is None else self._noted.get(ino)
        if own and (noted is None or _of_names(noted.queries)):
            return ()
        if ino is not None:
            self._noted.pop(ino, None)
        wanted = noted.queries if noted is not None and now_s < noted.until_s else ()
        along = [] if any(isinstance(one, api.GetExtents) for one in wanted) else list(self._content_of(queries[0]))
        for query in wanted:
            if query not in (queries[0], api.GetAttr(child)):
                along += query, *self._content_of(query)
        return tuple(along)

    def _content_of(self, query: api.Query) -> tuple[api.Query, ...]:
        if not isinstance(query, api.Lookup) or query.name in (b".", b".."):
            return ()
        if query.parent not in self._readers:
            if self._credit < CREDIT_MIN:
                return ()
            self._credit -= 1
        return (api.GetExtents(api.FOUND, 0, LITTLE_BYTES),)


def subject(query: api.Query) -> Optional[int]:
    """The inode that a question is about, where others may be asked along with it."""
    if isinstance(query, api.Lookup):
        return query.parent
    if isinstance(query, (api.GetAttr, api.ReadDir, api.GetExtents, api.GetXattr, api.ListXattr)):
        return query.ino
    return None


def _of_names(queries: Iterable[api.Query]) -> bool:
    return any(isinstance(query, (api.Lookup, api.ReadDir)) for query in queries)


def _questions(ino: int, record: Record) -> list[api.Query]:
    # Only what programs have looked for: else what was asked for along once would be for ever, and taken from its maker
    names = [record.sought] if record.sought and len(record.names) <= NAMES_MAX else []
    if record.missed and not record.names.get(record.missed) and record.missed not in names:
        names.append(record.missed)
    found: list[api.Query] = [api.Lookup(ino, name) for name in names]
    if record.shown and record.inspected and len(record.names) <= LISTED_MAX:
        found = [api.ReadDir(ino, b"", READDIR_PAGE_MAX, True)]
    layout = record.layout
    if layout is not None and not layout.start and len(layout.extents) <= EXTENTS_MAX:
        size = max((extent.offset + extent.length for extent in layout.extents), default=0)
        found.append(api.GetExtents(ino, 0, min(2 * size + GROWN_BYTES, FILE_BYTES_MAX)))
    elif layout is not None and layout.start and layout.end == NO_END and record.attr:  # its end was read: tail -f
        found.append(api.GetExtents(ino, record.attr.size - record.attr.size % PAGESIZE, GROWN_BYTES))
    if found and record.attr is not None:
        found.append(api.GetAttr(ino))
    return found
