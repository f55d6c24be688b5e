"""Reading directories: pages in name order, and offsets that stay good while names come and go."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Optional

from fusefs.client.coming import Coming
from fusefs.client.facts import sketch
from fusefs.client.files import Files
from fusefs.client.session import Session
from fusefs.client.subdirectories import Subdirectories
from fusefs.client.trails import Trails
from metadata.api import Attr, Entries, GetAttr, ReadDir
from node.wire.errors import Code, FsError
from node.wire.limits import READDIR_PAGE_MAX

MARKS_MAX = 64  # pages whose names an open directory remembers, for seekdir
OPEN_NAMES_MAX = 1 << 19  # that all of them do; beyond it those that were read longest ago are left with one page's
ENTRY_NAMES = 4  # with its attributes an entry takes the memory of so many


class DirHandle:
    """One open directory. An offset counts the entries handed out before it since the reader began.

    Reading on continues after the last *name*, so that names which come or go elsewhere neither hide nor repeat
    others. To go back, the names of the last pages are kept.
    """

    __slots__ = (
        "ino", "whole", "unchanged", "kept", "unleased", "thread", "changes_lost", "trail", "bare", "disproofs",
        "_start", "_page", "_end", "_marks",
    )  # fmt: skip

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.whole = False
        self.unchanged = False  # since a listing was read last
        self.kept = False  # the mount's own: the kernel keeps what it is told
        self.unleased = False  # the mount's own: and no recall will come for some of that
        self.thread = 0  # the mount's own: who opened it
        self.changes_lost = 0  # ``Losses.changes`` when it was opened
        self.restart()

    def restart(self) -> None:
        """Forget what was read: rewinddir(3)."""
        self.trail = 0  # of ``Trails.begin``
        self.bare = False  # attributes would be forgotten before the reader comes to look at the files
        self.disproofs = 0  # ``Files.disproofs`` when the page was read
        self._start = 0  # offset of the first entry of the page
        self._page: list[tuple[bytes, Attr]] = []
        self._end = False  # nothing follows the page
        self._marks: OrderedDict[int, list[bytes]] = OrderedDict()  # page offset -> its names

    def remember(self, names: Optional[list[bytes]]) -> None:
        """All there is now is known. These are the names that somebody has read last, where nothing has changed since:
        whoever has that listing can read on after any of them."""
        self.whole = True
        if names is not None:
            self.unchanged = True
            self._marks[0] = names

    @property
    def stop(self) -> int:
        """The offset after the page."""
        return self._start + len(self._page)

    def ends(self, offset: int) -> bool:
        """Whether nothing follows this offset, as far as was read."""
        return self._end and offset == self.stop

    def rest(self, offset: int, limit: int = READDIR_PAGE_MAX) -> list[tuple[bytes, Attr, int]]:
        """What the page holds from ``offset`` on, so many entries at most."""
        skip = offset - self._start
        if not 0 <= skip < len(self._page):
            return []
        return [(name, attr, at) for at, (name, attr) in enumerate(self._page[skip : skip + limit], offset + 1)]

    def before(self, offset: int) -> bytes:
        """The name of the entry before ``offset``. INVALID where it was read too long ago."""
        if offset == 0:
            return b""
        if self._start < offset <= self.stop:
            return self._page[offset - 1 - self._start][0]
        for start, names in self._marks.items():
            if start < offset <= start + len(names):
                return names[offset - 1 - start]
        raise FsError(Code.INVALID, f"offset {offset} of directory {self.ino} is not one that was handed out lately")

    def turn(self, offset: int, page: list[tuple[bytes, Attr]], end: bool) -> None:
        """Put the page that begins at ``offset``. Within the last one it replaces the rest of that."""
        if offset >= self._start:
            del self._page[offset - self._start :]
        if self._page:
            self._marks[self._start] = [name for name, _ in self._page]
            if len(self._marks) > MARKS_MAX:
                self._marks.popitem(last=False)
        self._start, self._page, self._end = offset, page, end

    def weight(self) -> int:
        """What it keeps, in names."""
        return ENTRY_NAMES * len(self._page) + sum(map(len, self._marks.values()))

    def shed(self) -> None:
        """Keep only the names that are needed to read on: after any, where the kernel may have the whole listing."""
        if self._page and not self.whole:
            self._marks.clear()
        self.turn(self.stop, [], self._end)


WHOLE_MAX = 16_384  # names that a handle remembers where all are known when it is opened
REST_MAX = 256  # of a page that is read in several replies: each takes 25 to 200, by the kernel
KEPT_SHARE = 0.75  # of the attributes of a listing, so much must fit here; the kernel keeps the first ones
INSPECTED_WITHIN = 8192  # names; who reads more before he looks at a file has no use for attributes that come along
RENEWED_MAX = 16  # files whose attributes are asked for again for one reply


class Directories:
    """Reads directories."""

    def __init__(
        self,
        session: Session,
        files: Files,
        ahead: Subdirectories,
        coming: Coming,
        trails: Trails,
        getattr: Callable[[int], Awaitable[Attr]],
        found: Callable[[int, Sequence[tuple[bytes, Attr]]], None],
    ) -> None:
        """``found`` is told the entries of each page."""
        self._found = found
        self._getattr = getattr
        self._session = session
        self._files = files
        self._ahead = ahead
        self._coming = coming
        self._trails = trails
        self._pages = 0
        self._weights: OrderedDict[DirHandle, int] = OrderedDict()  # in the order of their last pages
        self._weight = 0

    def open(self, ino: int) -> DirHandle:
        """A handle; ``whole`` where all names in a directory are known under its lease."""
        handle = DirHandle(ino)
        leases, now_s = self._session.leases, self._session.now_s()
        names = leases.names(ino, now_s)
        if names is not None and len(names) <= WHOLE_MAX:
            handle.remember(leases.read_last(ino, now_s))
        return handle

    def close(self, handle: DirHandle) -> None:
        """Forget what was read through a handle."""
        handle.restart()
        self._weight -= self._weights.pop(handle, 0)

    async def read(self, handle: DirHandle, offset: int, plus: bool) -> list[tuple[bytes, Attr, int]]:
        """A page from ``offset`` on; empty at the end, also of a directory that was removed. Unless ``plus`` there may
        be a ``sketch`` for attributes."""
        if offset == 0:
            handle.restart()
        if rest := handle.rest(offset, REST_MAX):
            rest = await self._renewed(rest)
            # Else it may show changes that were lost, and leases vouch for those that have their versions now
            if handle.disproofs == self._files.disproofs:
                return rest
        if handle.ends(offset):
            return []
        before = handle.before(offset)
        if offset == 0:
            self._begin(handle)
        elif offset <= INSPECTED_WITHIN and self._trails.visited(handle.ino, handle.trail):
            handle.bare = False  # he looks at them as they come, as ``ls -l`` does
        entries, end = await self._known(handle.ino, before, plus) or await self._ask(handle, before, plus)
        overlay = self._files.overlay
        self._turn(handle, offset, [(name, overlay(attr) if attr.version else attr) for name, attr in entries], end)
        return handle.rest(offset)

    def _begin(self, handle: DirHandle) -> None:
        facts = self._session.leases.facts
        names = facts.size(handle.ino) or 0
        handle.bare = KEPT_SHARE * names > facts.listed_max
        handle.trail = self._trails.begin(handle.ino, names)
        self._ahead.listing(handle.ino)

    async def _known(self, ino: int, after: bytes, plus: bool) -> Optional[tuple[list[tuple[bytes, Attr]], bool]]:
        """A page from memory, and whether nothing follows; what others have changed of it is asked for, where that is
        little. None: it has to be read."""
        leases, now_s = self._session.leases, self._session.now_s
        known = leases.listing(ino, after, READDIR_PAGE_MAX, now_s(), plus=plus)
        if known is not None:
            return known
        await self._coming.arrives(ino)
        if lacking := leases.lacking(ino, after, READDIR_PAGE_MAX, now_s()):
            await self._session.read(*map(GetAttr, lacking))
        return leases.listing(ino, after, READDIR_PAGE_MAX, now_s(), plus=plus)

    async def _ask(self, handle: DirHandle, after: bytes, plus: bool) -> tuple[list[tuple[bytes, Attr]], bool]:
        """The same from the service; with attributes, unless they are neither needed nor can be remembered."""
        plus = plus or (self._session.leases.on and not handle.bare)
        try:
            page = await self._session.query(ReadDir(handle.ino, after, READDIR_PAGE_MAX, plus), Entries)
        except FsError as error:
            if error.code is Code.STALE:
                return [], True
            raise
        self._pages += 1
        if plus and any([entry.attr is None for entry in page.entries]):
            raise FsError(Code.PROTOCOL, "a directory entry without its attributes")
        return [(entry.name, entry.attr or sketch(entry.ino, entry.mode)) for entry in page.entries], page.end

    async def _renewed(self, rest: list[tuple[bytes, Attr, int]]) -> list[tuple[bytes, Attr, int]]:
        """What was read for an earlier reply, as far as it goes with the attributes that open files have now. Told the
        size of then, the kernel would cut such a file, with all that programs have stored behind that in mapped pages.
        """
        places = [place for place, (_, attr, _) in enumerate(rest) if self._files.opened(attr.ino)]
        for place in places[:RENEWED_MAX]:
            name, attr, following = rest[place]
            try:
                rest[place] = name, await self._getattr(attr.ino), following
            except FsError as error:
                if error.code is not Code.STALE:  # it was removed since
                    raise
        return rest[: places[RENEWED_MAX]] if len(places) > RENEWED_MAX else rest

    def _turn(self, handle: DirHandle, offset: int, page: list[tuple[bytes, Attr]], end: bool) -> None:
        self._ahead.seen(handle.ino, page)
        self._found(handle.ino, page)
        self._trails.listed(handle.ino, handle.trail, page)
        handle.turn(offset, page, end)
        handle.disproofs = self._files.disproofs
        self._weigh(handle)
        if end:
            self._session.leases.read_out(handle.ino)

    def _weigh(self, handle: DirHandle) -> None:
        """A program may leave thousands open, and each would keep megabytes."""
        weight = handle.weight()
        self._weight += weight - self._weights.pop(handle, 0)
        while self._weight > OPEN_NAMES_MAX and self._weights:
            oldest, freed = self._weights.popitem(last=False)
            oldest.shed()
            self._weight -= freed
        self._weights[handle] = weight

    def statistics(self) -> dict[str, Any]:
        return {"pages": self._pages, "ahead": self._ahead.statistics()}
