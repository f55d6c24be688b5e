"""What the kernel knows of us: how often it looked each inode up, and which data its page cache was filled from."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from msgspec import Struct

from fusefs.mount.crossing import Crossings
from metadata.api import Attr
from node.wire.types import ROOT_INO

MARGIN_S = 0.5  # between the end of what the kernel believes and the end of our leases
KEPT_READS = 16  # after a write; who reads more often is better off when the kernel need not ask each time


class _Known(Struct, eq=False, gc=False):
    """One inode in the kernel. ``pages`` is the data version that its page cache holds at oldest, 0: not known.
    ``doubted``: another mount may have changed it since attributes were last sent. ``opened``: it may have pages.
    ``shown``: where it lets the file end at most. ``owed``: its pages have to go, unless the next answer makes
    the kernel drop them. ``since``: the time of ours alone in which readers were told the truth, 0: none. ``kept``:
    how many have been spared it since the last write."""

    count: int = 0
    version: int = 0  # data version that the kernel was told last
    pages: int = 0
    mtime_ns: int = 0  # told last; with size all that the kernel compares to drop pages by itself
    size: int = 0
    shown: int = 0
    doubted: bool = False
    opened: bool = False
    owed: bool = False
    since: int = 0
    kept: int = 0


class KernelView:
    """Lookup counts and page-cache versions of one mount.

    Invariants: an inode is here, with a count above 0, from the reply that names it until the FORGET that takes the
    last reference (the root: from its first use). ``pages`` is not 0 only while no reply told the kernel of another
    data version: then pages that were read under it are still right.
    """

    def __init__(self, crossings: Crossings | None = None) -> None:
        self._inodes: dict[int, _Known] = {}
        self._crossings = crossings or Crossings()

    def __len__(self) -> int:
        return len(self._inodes)

    def oldest(self, count: int) -> list[int]:
        """Those that have been here for longest, but not the root; asked again, others come first."""
        inos = [ino for ino in islice(self._inodes, count) if ino != ROOT_INO]
        for ino in inos:
            self._inodes[ino] = self._inodes.pop(ino)
        return inos

    def looked_up(self, attr: Attr) -> bool:
        """A reply hands this inode to the kernel, which now holds one reference more. Returns what ``told`` does."""
        known = self._inodes.get(attr.ino)
        if known is None:
            self._inodes[attr.ino] = _Known(
                count=1, version=attr.data_version, mtime_ns=attr.mtime_ns, size=attr.size, shown=attr.size
            )
            return False
        known.count += 1
        return self._told(known, attr, compared=True, crossed=True)

    def told(self, attr: Attr, *, compared: bool = True, crossed: bool = True) -> bool:
        """A reply carries these attributes. Return whether pages must be dropped that the kernel would not drop itself:

        the data changed, but mtime and size, which are all it compares, are as before (somebody set mtime back). In
        the reply to a setattr it does not even compare mtime (``compared`` false). Or it may take no notice of the
        reply, because it was made to forget something after it had asked (``crossed``: that may be). Where it was not,
        dropping pages would be what makes the reply void.
        """
        known = self._inodes.get(attr.ino)
        return known is not None and self._told(known, attr, compared=compared, crossed=crossed)

    def outdates(self, attr: Attr) -> bool:
        """Whether these attributes tell of other data than the kernel was told of last."""
        known = self._inodes.get(attr.ino)
        return known is not None and known.version != attr.data_version

    def doubt(self, inos: Iterable[int]) -> None:
        """Another mount may have changed these. The next reply that tells of new data must not rely on the kernel to
        drop pages: it ignores attributes that were asked for before it was made to forget others."""
        for ino in inos:
            known = self._inodes.get(ino)
            if known is not None:
                known.doubted = True

    def paged(self, inos: Iterable[int]) -> list[int]:
        """Those of which the kernel may have pages."""
        return [ino for ino in inos if (known := self._inodes.get(ino)) is not None and known.opened]

    def outdate(self, inos: Iterable[int]) -> None:
        """Nobody has these open, and their pages may be old: they go when the kernel opens them next."""
        for ino in inos:
            known = self._inodes.get(ino)
            if known is not None:
                known.pages = 0

    def dropped(self, inos: Iterable[int]) -> None:
        """The pages of these are gone, and what is read from now on is asked for: there is nothing to doubt."""
        for ino in inos:
            known = self._inodes.get(ino)
            if known is not None:
                known.doubted = known.owed = False

    def owe(self, ino: int) -> None:
        """Another mount may have changed this: if the kernel is told of new data next, it drops pages by itself."""
        known = self._inodes.get(ino)
        if known is not None:
            known.owed = True

    def owes(self, ino: int) -> bool:
        """Whether it was not, so that the pages have to go."""
        known = self._inodes.get(ino)
        return known is not None and known.owed

    def _told(self, known: _Known, attr: Attr, *, compared: bool, crossed: bool) -> bool:
        unseen = known.doubted and crossed and known.version != attr.data_version
        known.doubted = False
        if known.opened and known.version != attr.data_version:
            known.pages = 0
            known.owed = False
            seen = known.size != attr.size
            if compared:  # with the size that it has, also by what was written here since
                seen = (seen and known.shown != attr.size) or known.mtime_ns != attr.mtime_ns
            unseen = unseen or not seen
        known.version = attr.data_version
        known.mtime_ns = attr.mtime_ns
        known.size = attr.size
        if attr.size > known.shown or (attr.size < known.shown and not self._crossings.lately(attr.ino)):
            known.shown = attr.size  # lately it may not take that
        return unseen

    def kept_ns(self, attr: Attr, since: int) -> int | None:
        """The mtime that the kernel has of a file. Told the true one it drops all pages, also where only programs of
        its own have written since, and it has that in them. Who writes and reads in turns, as databases and linkers do,
        would have to fetch each page again. ``since`` names the time in which nobody else could; 0: others can.

        None: it is to be told the truth, and believes that for longer."""
        known = self._inodes.get(attr.ino)
        if known is None or known.doubted or known.owed:
            return None
        if known.since == since != 0 and known.mtime_ns != attr.mtime_ns and known.kept < KEPT_READS:
            known.kept += 1
            return known.mtime_ns
        known.since = since
        return None

    def grown(self, ino: int, end: int, *, paged: bool = True) -> None:
        """A change was answered that lets the kernel believe that a file reaches up to here. ``paged``: it has what was
        written in its pages."""
        known = self._inodes.get(ino)
        if known is not None:
            known.shown = max(known.shown, end)
            known.kept = 0
            if not paged:
                known.since = 0

    def cut(self, ino: int, size: int) -> None:
        """The kernel makes a file so long, for a program here: that answer it takes whatever has crossed it."""
        known = self._inodes.get(ino)
        if known is not None:
            known.shown = size

    def refuses(self, ino: int, offset: int, end: int, length: int, came_s: float, thread: int = 0) -> bool:
        """Whether the answer of so many bytes to ``thread``'s read of [offset, end) would be filled up with zeros."""
        known = self._inodes.get(ino)
        if known is None or min(known.shown, end) <= offset + length:
            return False
        return self._crossings.refuses(ino, offset, end, came_s, thread)

    def untouched(self, ino: int) -> tuple[int, int] | None:
        """Data version and size that the kernel was told of a file that it never opened since it knows it: so it has no
        pages, and none is being read. None: it may have."""
        known = self._inodes.get(ino)
        return None if known is None or known.opened else (known.version, known.size)

    def opened(self, ino: int) -> bool:
        """The kernel opens a file; return whether its pages may be kept (FOPEN_KEEP_CACHE).

        Where not, it drops them, and what it reads from now on belongs to the version it was told last or to one
        that it will be told.
        """
        known = self._inodes.get(ino)
        if known is None:
            return False
        known.opened = True
        keep = known.pages != 0 and known.pages == known.version
        known.pages = known.version
        return keep

    def knows(self, ino: int) -> bool:
        """Whether the kernel holds a reference to this inode; the root always."""
        return ino in self._inodes or ino == ROOT_INO

    def forget(self, counts: Iterable[tuple[int, int]]) -> list[int]:
        """Take references away; return the inodes that the kernel no longer knows."""
        gone = []
        for ino, count in counts:
            known = self._inodes.get(ino)
            if known is not None and known.count > count:
                known.count -= count
                continue
            self._inodes.pop(ino, None)
            gone.append(ino)
        return gone

    def clear(self) -> list[int]:
        """The mount is gone and every reference with it. Return the inodes that were still known."""
        known = list(self._inodes)
        self._inodes.clear()
        return known

    def statistics(self) -> dict[str, int]:
        return {
            "inodes": len(self._inodes),
            "references": sum(known.count for known in self._inodes.values()),
            "cached": sum(1 for known in self._inodes.values() if known.pages),
        }
