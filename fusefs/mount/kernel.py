"""What the kernel knows of us: how often it looked each inode up, and which data its page cache was filled from."""

from __future__ import annotations

import itertools
import math
import stat
from collections.abc import Iterable

from msgspec.structs import replace

from fusefs.mount.arrival import LOOK_S, LOOKS_MAX
from fusefs.mount.crossing import Crossings
from fusefs.mount.sizes import Sizes
from metadata.api import ATTR_ACCESS_ACL, ATTR_DEFAULT_ACL, Attr
from node.wire.types import ROOT_INO

MARGIN_S = 0.5  # between the end of what the kernel believes and the end of our leases
KEPT_READS = 16  # after a write; who reads more often is better off when the kernel need not ask each time
_UNTOLD = (stat.S_IFDIR, stat.S_IFIFO)


class _Known(Sizes):
    """One inode in the kernel. ``pages`` is the data version that its page cache holds at oldest, 0: not known.
    ``doubted``: it may be changed, and keep its pages. ``stale``: not 0 from when it is found that it was until they
    are gone; each finding has its number. ``opened``: it may have pages. ``since``: the time of ours alone in which
    readers were told the truth, 0: none. ``kept``: how many have been spared it since the last write.
    ``unlinked_s``: when it lost one of several names here; 0: not lately. ``listed``: the version of the
    attributes that were told with a name, to be believed until ``listed_s``. ``untold``: see ``may_use``."""

    count: int = 0
    version: int = 0  # data version that the kernel was told last
    pages: int = 0
    mtime_ns: int = 0  # told last; with size all that the kernel compares to drop pages by itself
    access: int = 0  # stands for the mode and the owners that it has taken; 0: which it has is not known
    offered: int = 0  # and for those of a reply that we have not made void, although something else may have
    named: bool = False  # only look-ups have told it these, whose answers it may have thrown away
    disputed: bool = False  # they have been changed other than by its own request
    acls: int = 0  # stands for the access control lists that it may have, at oldest; -1: for none that are known
    doubted: bool = False
    stale: int = 0
    opened: bool = False
    since: int = 0
    kept: int = 0
    links: int = 0  # it counts so many names at least
    unlinked_s: float = 0.0
    listed: int = 0
    listed_s: float = 0.0
    untold: bool = False


def _access(attr: Attr) -> int:
    return hash((attr.mode, attr.uid, attr.gid))


def _acls(attr: Attr) -> int:
    return attr.version if attr.flags & (ATTR_ACCESS_ACL | ATTR_DEFAULT_ACL) else 0


def _counts_few(known: _Known, attr: Attr) -> bool:
    """Whether the kernel may not have heard of names that others have given a file. It counts down by itself, and at 0
    refuses link(2)."""
    return known.links < attr.nlink and not stat.S_ISDIR(attr.mode)


def _first(attr: Attr) -> _Known:
    known = _Known(attr.size, attr.size, attr.size)  # keywords would take twice the time
    known.count, known.version, known.mtime_ns = 1, attr.data_version, attr.mtime_ns
    known.access, known.acls, known.links = _access(attr), _acls(attr), attr.nlink
    known.untold = stat.S_IFMT(attr.mode) in _UNTOLD
    return known


def _notices(known: _Known, attr: Attr) -> bool:
    """Whether the kernel finds these attributes new, whichever size it has."""
    return known.mtime_ns != attr.mtime_ns or not known.least <= attr.size <= known.shown


class KernelView:
    """Lookup counts and page-cache versions of one mount.

    Invariants: an inode is here, with a count above 0, from the reply that names it until the FORGET that takes the
    last reference (the root only if a reply names it). ``pages`` is not 0 only while no reply told the kernel of
    another data version: then pages that were read under it are still right.
    """

    def __init__(self, crossings: Crossings | None = None) -> None:
        self._inodes: dict[int, _Known] = {}
        self._crossings = crossings or Crossings()
        self._findings = itertools.count(1)
        self.acls_told = 0  # answers so far about access control lists

    def __len__(self) -> int:
        return len(self._inodes)

    def oldest(self, count: int) -> list[int]:
        """Those that have been here for longest, but not the root; asked again, others come first."""
        inos = [ino for ino in itertools.islice(self._inodes, count) if ino != ROOT_INO]
        for ino in inos:
            self._inodes[ino] = self._inodes.pop(ino)
        return inos

    def linked(self, attr: Attr) -> None:
        """A program here has given a file another name. That answer the kernel takes, whatever has crossed it."""
        known = self._inodes.get(attr.ino)
        if known is not None:
            known.links = attr.nlink

    def looked_up(self, attr: Attr) -> bool:
        """A reply hands this inode to the kernel, which now holds one reference more. Returns what ``told`` does."""
        known = self._inodes.get(attr.ino)
        if known is None:
            self._inodes[attr.ino] = _first(attr)
            return False
        known.count += 1
        return self._told(known, attr, compared=True)

    def plain(self, attr: Attr) -> bool:
        """Whether the kernel does not know this inode, or knows its data and rights to be so, and nothing is owed to
        it: then no reply with these attributes has to wait, to be made void or to be spared that."""
        known = self._inodes.get(attr.ino)
        return known is None or (
            known.version == attr.data_version
            and known.mtime_ns == attr.mtime_ns
            and known.least <= known.size == attr.size
            and not (known.stale or known.unlinked_s or known.named)
            and known.access == _access(attr)
            and (known.links == attr.nlink or stat.S_ISDIR(attr.mode))
            and known.acls == _acls(attr)
        )

    def plainly(self, attrs: Iterable[Attr], until_s: float) -> None:
        """``looked_up`` and ``listed``, for what is ``plain``."""
        inodes = self._inodes
        for attr in attrs:
            known = inodes.get(attr.ino)
            if known is None:
                known = inodes[attr.ino] = _first(attr)
            else:
                known.count += 1
                known.sends(attr.size, self._crossings.now_s() if known.opened else 0.0)
            known.listed, known.listed_s = attr.version, until_s

    def listed(self, attr: Attr, until_s: float) -> None:
        """The reply of ``looked_up`` was a listing, whose name and attributes may be believed until then."""
        known = self._inodes[attr.ino]
        known.listed, known.listed_s = attr.version, until_s

    def accessed(self, ino: int) -> None:
        """The kernel reads in this. It then doubts the time of access, and asks for who wants all attributes."""
        known = self._inodes.get(ino)
        if known is not None:
            known.listed_s = 0.0

    def listed_s(self, attr: Attr) -> float:
        """The time given to ``listed`` for these very attributes; 0 if the kernel has read or forgotten it since."""
        known = self._inodes.get(attr.ino)
        return known.listed_s if known is not None and known.listed == attr.version else 0.0

    def told(self, attr: Attr, *, compared: bool = True) -> bool:
        """A reply carries these attributes. Return whether pages must go before it; then ``sends`` is due after that.

        The kernel would not drop them where the data changed, but mtime and size, which are all it compares, are as
        before (somebody set mtime back). In the reply to a setattr it does not even compare mtime (``compared`` false).
        And those that are in ``doubt`` it would drop too late, or not at all.
        """
        known = self._inodes.get(attr.ino)
        if known is None:
            return False
        known.named = False
        return self._told(known, attr, compared=compared)

    def takes(
        self, attr: Attr, thread: int, asked_s: float, *, reads: bool, voids: bool = False, named: bool = False
    ) -> bool:
        """A thread has asked for attributes, and is to be ``told`` these. Return whether it is left to the kernel to
        drop pages, because the thread acts on what only an answer that is not void can change: who ``reads`` on a
        smaller size, others on who may do what, or on the number of links. ``voids``: else it is made void even where
        no pages are in doubt. ``named``: it is a look-up, as in ``name_lags``."""
        known = self._inodes.get(attr.ino)
        if known is None or (attr.size >= known.shown if reads else not self.access_lags(attr)):
            return False
        known.disputed |= known.access != _access(attr)
        if known.opened and known.version != attr.data_version and not _notices(known, attr):
            if reads or (known.version and not (named and _counts_few(known, attr))):
                return False
            known.stale = next(self._findings)  # the pages go next time, as when read(2) asks
        if not (reads or voids or known.doubted or known.stale):
            again = named and known.unlinked_s  # it may ask again, and ``counts_down`` would make that void
            if not (again or self._crossings.crossed(attr.ino, asked_s)):
                known.access = known.offered = _access(attr)
                known.links = attr.nlink
            return False
        if self._crossings.protects(attr.ino, thread, asked_s):
            known.takes(attr.size, self._crossings.now_s())
            known.access = known.offered = _access(attr)
            if not named:  # else it may ask again, and that answer must be spared too
                known.links = attr.nlink
            return True
        # A busy mount cannot tell when it was asked, and most of what seems to be crossed is not. But once is enough:
        # each time the kernel takes a size before pages are gone
        if reads or known.offered == _access(attr) or not self._crossings.protects(attr.ino, thread, math.inf):
            return False
        known.offered = _access(attr)
        known.sends(attr.size, self._crossings.now_s())
        return True

    def access_lags(self, attr: Attr) -> bool:
        """Whether the kernel may go by another mode, other owners or fewer links than these."""
        known = self._inodes.get(attr.ino)
        return known is not None and (known.access != _access(attr) or _counts_few(known, attr))

    def name_lags(self, attr: Attr) -> bool:
        """The same for who looks a name up, and is answered now. Where the name has meant another inode the kernel
        throws the answer away and asks again: so no look-up settles that, until attributes are ``told`` by themselves.
        """
        known = self._inodes.get(attr.ino)
        if known is None:
            return False
        if known.named:
            known.access = known.offered = 0
        known.named = known.access != _access(attr)
        return known.named or _counts_few(known, attr)

    def disputed(self, ino: int) -> bool:
        """Whether it may have decided by an old mode or old owners. Once others have changed them that is never ruled
        out: beside a program that writes, it takes no notice of answers that nothing of ours has crossed."""
        known = self._inodes.get(ino)
        return known is not None and known.disputed

    def sends(self, attr: Attr) -> None:
        """A reply goes now for which pages had to go."""
        self.sizes(attr.ino).sends(attr.size, self._crossings.now_s())

    def sizes(self, ino: int) -> Sizes:
        """Where the kernel lets a file end."""
        return self._inodes.get(ino) or Sizes()

    def behind(self, attr: Attr) -> bool:
        """Whether pages that are in doubt have to go before these attributes are told, and until ``dropped``."""
        known = self._inodes.get(attr.ino)
        return known is not None and self._behind(known, attr)

    def _behind(self, known: _Known, attr: Attr) -> bool:
        if known.doubted and known.opened:
            # What is not written back yet has no version of its own
            if (known.version, known.size, known.mtime_ns) != (attr.data_version, attr.size, attr.mtime_ns):
                known.stale = next(self._findings)
                known.doubted = False
        return known.stale != 0

    def doubt(self, inos: Iterable[int]) -> None:
        """These may be changed, and keep their pages. A reply that tells of new data must not rely on the kernel to
        drop them. It takes the new size first, so that who reads meanwhile sees zeros where the file has grown; and it
        ignores attributes that were asked for before it was told anything else."""
        for ino in inos:
            known = self._inodes.get(ino)
            if known is not None:
                known.doubted = True

    def lag(self, inos: Iterable[int]) -> None:
        """Others may make these longer from now on."""
        for ino in inos:
            known = self._inodes.get(ino)
            if known is not None:
                known.lags = True

    def outdate(self, inos: Iterable[int]) -> None:
        """Nobody has these open for reading, and their pages may be old: they go when the kernel opens them next."""
        for ino in inos:
            known = self._inodes.get(ino)
            if known is not None:
                known.pages = 0

    def forget_versions(self) -> None:
        """A session has ended. A service that has lost entries gives their versions to other changes, so none that was
        told so far is equal to one that is told from now on."""
        for known in self._inodes.values():
            known.version = known.pages = known.listed = 0
            known.acls = known.acls and -1

    def emptied(self, ino: int) -> None:
        """The pages are gone for a recall, and what is read from now on is asked for: there is nothing to doubt."""
        known = self._inodes.get(ino)
        if known is not None:
            known.doubted = False

    def stale(self, ino: int) -> int:
        """The number under which the pages were last found stale, 0: they are not. Pass it to ``dropped``."""
        known = self._inodes.get(ino)
        return 0 if known is None else known.stale

    def dropped(self, ino: int, stale: int) -> None:
        """They are gone. What was found stale meanwhile stays so."""
        known = self._inodes.get(ino)
        if known is not None and known.stale == stale:
            known.stale = 0

    def _told(self, known: _Known, attr: Attr, *, compared: bool) -> bool:
        unseen = self._behind(known, attr)
        if known.opened and known.version != attr.data_version:
            known.pages = 0
            unseen = unseen or not (_notices(known, attr) if compared else known.size != attr.size)
        if (access := _access(attr)) != known.access:
            known.disputed |= compared
            known.access = 0 if compared else access
            known.offered = access if access == known.offered else 0
        known.links = min(known.links, attr.nlink) if compared else attr.nlink
        known.version = attr.data_version
        known.mtime_ns = attr.mtime_ns
        known.told(attr.size)
        if not unseen:
            known.sends(attr.size, self._crossings.now_s() if known.opened else 0.0)
        return unseen

    def kept_ns(self, attr: Attr, since: int) -> int | None:
        """The mtime that the kernel has of a file. Told the true one it drops all pages, also where only programs of
        its own have written since, and it has that in them. Who writes and reads in turns, as databases and linkers do,
        would have to fetch each page again. ``since`` names the time in which nobody else could; 0: others can.

        None: it is to be told the truth, and believes that for longer."""
        known = self._inodes.get(attr.ino)
        if known is None or known.doubted or known.stale:
            return None
        caught_up = known.least >= known.size  # else what others have appended before that time is still to be told
        if caught_up and known.since == since != 0 and known.mtime_ns != attr.mtime_ns and known.kept < KEPT_READS:
            known.kept += 1
            return known.mtime_ns
        known.since = since
        return None

    def marked(self, attr: Attr) -> Attr | None:
        """These with an mtime that the kernel does not have, for a file that has other data and may be shorter than it
        believes. It might find nothing new in the true ones; and to drop the pages for it would make the size void.

        None: it is to be told the truth."""
        known = self._inodes.get(attr.ino)
        if known is None or attr.size >= known.shown or known.version == attr.data_version or _notices(known, attr):
            return None
        return replace(attr, mtime_ns=attr.mtime_ns ^ next(self._findings))

    def grown(self, ino: int, end: int, *, paged: bool = True) -> None:
        """A change was answered that lets the kernel believe that a file reaches up to here. ``paged``: it has what was
        written in its pages."""
        known = self._inodes.get(ino)
        if known is not None:
            known.grown(end)
            known.kept = 0
            if not paged:
                known.since = 0

    def refuses(self, ino: int, offset: int, end: int, length: int, came_s: float, thread: int = 0) -> bool:
        """Whether the answer of so many bytes to ``thread``'s read of [offset, end) would be filled up with zeros."""
        known = self._inodes.get(ino)
        if known is None or min(known.shown, end) <= offset + length:
            return False
        if self._crossings.refuses(ino, offset, end, came_s, thread):
            return True
        known.takes(offset + length, self._crossings.now_s())
        known.sends(known.shown, self._crossings.now_s())  # taking it makes void what ends sooner and was asked before
        return False

    def resizes(self, ino: int) -> None:
        """A request comes that may move the end of a file. The kernel has taken no size since the program began with
        that, some time ago: where it should have, it has filled pages up with zeros."""
        known = self._inodes.get(ino)
        if known is not None and known.ignored(self._crossings.now_s()):
            known.stale = next(self._findings)

    def unlinked(self, ino: int, over: bool, left: int = 0) -> None:
        """A local program begins to remove a name of this inode; or, with ``over``, is answered now. ``left``: how many
        it has then; 0: not known."""
        known = self._inodes.get(ino)
        if known is not None:
            known.links = min(known.links, left or known.links)
            known.unlinked_s = self._crossings.now_s() if over else math.inf

    def counts_down(self, attr: Attr) -> bool:
        """Whether a reply has to be void with these attributes, which are not ``told`` yet, because that thread may not
        have looked at its answer. The kernel takes one from the number of links then, also where it has been told the
        new one; at 0 it says ENOENT to link(2). Never where it has to hear of other data, rights or more links."""
        known = self._inodes.get(attr.ino)
        if known is None or not known.unlinked_s or not attr.nlink:
            return False
        if known.unlinked_s < self._crossings.now_s() - LOOKS_MAX * LOOK_S:
            known.unlinked_s = 0.0
            return False
        same = known.version == attr.data_version and not self.access_lags(attr)
        return same and known.shown <= attr.size <= known.least

    def acl_told(self, ino: int, *, found: bool) -> None:
        """It is told an access control list, or that there is none. It keeps that without a time-out."""
        self.acls_told += 1
        known = self._inodes.get(ino)
        if known is not None and found and not known.acls:
            known.acls = -1

    def acls_hold(self, attr: Attr) -> None:
        """It has no lists that are older than these attributes."""
        known = self._inodes.get(attr.ino)
        if known is not None:
            known.acls = _acls(attr)

    def acls_lag(self, attr: Attr) -> bool:
        """Whether the kernel may have access control lists that are older than these attributes."""
        known = self._inodes.get(attr.ino)
        return known is not None and known.acls != _acls(attr)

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

    def may_use(self, ino: int) -> bool:
        """Whether it knows this as a directory or a pipe: it does not tell us who works in one, or opens the other."""
        known = self._inodes.get(ino)
        return known is not None and known.untold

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
