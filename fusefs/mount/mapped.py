"""Files whose pages programs may have mapped, and requests for which the kernel has pages locked.

The kernel tells us nothing of mappings, nor of what is written to them before it writes the pages back. Mapping a file
takes a descriptor that is open for reading, and for a shared writable mapping one that is open for writing too; the
kernel releases that one only when the last mapping has gone. So what is open in that way may be mapped, and nothing
else.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, NamedTuple, Optional, Protocol

import trio

from fusefs.mount.mappings import any_mapped
from fusefs.mount.names import Busy
from node.threads import in_thread

if TYPE_CHECKING:
    from fusefs.client.handles import Handle


MAPS_S = 2.0  # to look at lists of mappings: what a process waits for may hold its list up
PART_BYTES_MIN = 256 * 512  # of a direct write that Linux splits, but for its last: as many buffers of one sector
PARTS_MAX = 2048  # of such a write, where each is full

_NOTHING = nullcontext()


class Dropper(Protocol):
    """Tells the kernel to drop the pages of an inode: soon, or before it returns."""

    def drop(self, ino: int) -> None: ...

    async def drop_now(self, ino: int) -> None: ...

    async def in_thread(self, call: Callable[[], None]) -> None: ...


class Held:
    """Pages from ``start`` to ``end`` that the kernel may have locked until a request is answered, which ``fills`` them
    or writes to a part of them. ``overtaken``: a recall has gone on without them, so others may have changed them.
    ``again``: how often they were read anew for that. ``moves``: whether the request gets on while a recall waits."""

    __slots__ = ("start", "end", "fills", "overtaken", "again", "moves")

    def __init__(self, start: int, end: int, fills: bool) -> None:
        self.start = start - start % mmap.PAGESIZE
        self.end = end + -end % mmap.PAGESIZE
        self.fills = fills
        self.overtaken = False
        self.again = 0
        self.moves: Callable[[], object] = bool


class Piece(NamedTuple):
    """A part of a file; ``end`` None: to its end. ``held``: some of it may be locked."""

    start: int
    end: Optional[int]
    held: bool


class _Fills(NamedTuple):
    """Pages from ``start`` to ``end`` were filled, or some of them. ``thread``: for this one only; 0: not known.
    ``writes``: how many have come since."""

    start: int
    end: int
    thread: int
    writes: int = 0


class Mappable:
    """Files that are open, so that programs may have mapped them."""

    def __init__(self) -> None:
        self.device = ""  # of the mount, as in a process's list of mappings
        self._read_write: dict[int, int] = {}  # inode -> how many handles are open with O_RDWR
        self._handed: dict[int, int] = {}  # of those: requests that have brought mapped pages
        self._readable: dict[int, dict[Handle, int]] = {}  # inode -> handles for reading, and who has opened them
        self._written: dict[int, dict[Handle, int]] = {}  # inode -> handles for writing, and who has used them last
        self._refilled: dict[int, _Fills] = {}  # of those: what was filled, maybe behind a write still to come
        self._held: dict[int, list[Held]] = {}
        self._filled: set[int] = set()  # open inodes of which the kernel may have pages
        self._emptying = Busy()  # those of which it is dropping them
        self._truncating = Busy()  # inodes by requests while which the kernel writes no pages back
        self._resizing = Busy()  # by those and others while which it takes no size from any other answer
        self._resized: dict[int, trio.Event] = {}  # of these, which are waited for

    def opened(self, handle: Handle, thread: int, *, kept: bool = True) -> None:
        """``kept``: the kernel keeps the pages that it has."""
        mode = handle.flags & os.O_ACCMODE
        if mode != os.O_WRONLY:
            self._readable.setdefault(handle.ino, {})[handle] = thread
        if kept:
            self.fill(handle.ino)
        if mode != os.O_RDONLY:
            self._written.setdefault(handle.ino, {})[handle] = thread
        if mode == os.O_RDWR:
            self._read_write[handle.ino] = self._read_write.get(handle.ino, 0) + 1

    def released(self, handle: Handle) -> None:
        mode = handle.flags & os.O_ACCMODE
        if mode != os.O_WRONLY:
            del self._readable[handle.ino][handle]
            if not self._readable[handle.ino]:
                del self._readable[handle.ino]
        if mode != os.O_RDONLY:
            del self._written[handle.ino][handle]
            if not self._written[handle.ino]:
                del self._written[handle.ino]
                self._refilled.pop(handle.ino, None)
        if mode == os.O_RDWR:
            self._read_write[handle.ino] -= 1
            if not self._read_write[handle.ino]:
                del self._read_write[handle.ino]
                self._handed.pop(handle.ino, None)
        if handle.ino not in self._readable:
            self._filled.discard(handle.ino)  # what is kept of it is told at the next opening

    def fill(self, ino: int) -> None:
        """The kernel is about to have pages of this, or has some still."""
        if ino in self._readable:
            self._filled.add(ino)

    def emptying(self, ino: int) -> AbstractContextManager[None]:
        """While it drops them. After that it has none, but for what it fills from now on."""
        self._filled.discard(ino)
        return self._emptying.during(ino)

    def hands_over(self, ino: int) -> None:
        """It writes back what was stored to some of them."""
        if ino in self._read_write:
            self._handed[ino] = self._handed.get(ino, 0) + 1

    def handed_over(self, ino: int) -> int:
        """How many such write-backs there have been since it was opened for reading and writing."""
        return self._handed.get(ino, 0)

    @property
    def has_pages(self) -> bool:
        """Whether it may have some of any open inode."""
        return bool(self._filled)

    def filled(self, inos: Collection[int]) -> list[int]:
        """Those of these open inodes of which it may have some."""
        return list(filter(self.keeps, inos))

    def stored_to(self, ino: int) -> bool:
        """Whether programs may have mapped it for writing, where that takes a handle which is not for appending."""
        return ino in self._read_write and any([h.flags & os.O_RDWR and not h.append for h in self._readable[ino]])

    def readable(self, ino: int) -> bool:
        """Whether programs have it open for reading."""
        return ino in self._readable

    def written(self, ino: int) -> bool:
        """Whether programs have it open for writing."""
        return ino in self._written

    def writers(self, ino: int) -> set[int]:
        """The threads that have opened it so, and those that have written last."""
        return {one for handle in self._written.get(ino, ()) for one in self.writers_of(handle) if one}

    def writers_of(self, handle: Handle) -> tuple[int, ...]:
        """The same of one handle; 0 for who is not known."""
        return (handle.thread, self._written[handle.ino][handle]) if handle.flags & os.O_ACCMODE else ()

    def writable(self) -> list[int]:
        """All inodes that are open for writing."""
        return list(self._written)

    def keeps(self, ino: int) -> bool:
        """Whether programs may be reading pages of it, or have them mapped: a direct handle will do for that. Also
        while they are being dropped."""
        return ino in self._filled or self._emptying.any_of((ino,))

    def shows(self, ino: int) -> bool:
        """Whether programs may be reading pages of it by read(2)."""
        return ino in self._filled and not all([handle.direct for handle in self._readable[ino]])

    def changeable(self, inos: Optional[Collection[int]] = None) -> list[int]:
        """Those of these inodes, or of all, whose pages programs may have changed through a mapping."""
        if inos is None or not self._read_write:
            return list(self._read_write)
        return [ino for ino in inos if ino in self._read_write]

    def read_only(self, inos: Optional[Collection[int]] = None) -> list[int]:
        """Those of these inodes, or of all, that may be mapped for reading, and whose pages no program can have
        changed."""
        return [ino for ino in (self._readable if inos is None else inos) if self._reads(ino)]

    def _reads(self, ino: int) -> bool:
        return ino in self._readable and ino not in self._read_write

    async def still_mapped(self) -> bool:
        """Whether a program is seen to have pages mapped that it may have changed. To be open is not enough: the
        kernel does not tell of the last closes before an unmount."""
        if openers := {ino: frozenset(self._readable[ino].values()) for ino in self._read_write}:
            with trio.move_on_after(MAPS_S):
                return await in_thread(any_mapped, openers, self.device, abandon_on_cancel=True)
        return False

    def truncating(self, ino: int, really: bool) -> AbstractContextManager[None]:
        """While a request is answered that may truncate a file: the kernel writes no pages of it back."""
        return self._truncates(ino) if really else _NOTHING

    @contextmanager
    def _truncates(self, ino: int) -> Iterator[None]:
        with self.resizing(ino), self._truncating.during(ino):
            yield

    def cutting(self, ino: int) -> bool:
        """Whether a request is within ``truncating``."""
        return self._truncating.any_of((ino,))

    @contextmanager
    def resizing(self, ino: int) -> Iterator[None]:
        """While a request is answered that may move the end of a file: the kernel takes no size from other answers."""
        try:
            with self._resizing.during(ino):
                yield
        finally:
            if ino in self._resized:
                self._resized.pop(ino).set()

    def resizes(self, ino: int) -> bool:
        """Whether a request is within ``resizing``."""
        return self._resizing.any_of((ino,))

    async def resized(self, ino: int) -> None:
        """Return when the request within ``resizing`` is answered; the kernel makes one at a time."""
        await self._resized.setdefault(ino, trio.Event()).wait()

    def holds(self, ino: int, start: int, end: int, *, fills: bool) -> Held:
        """A request comes for which the kernel has these pages locked, until ``gives``."""
        held = Held(start, end, fills)
        self.fill(ino)
        self._held.setdefault(ino, []).append(held)
        return held

    def gives(self, ino: int, held: Held) -> None:
        """The request of ``holds`` is answered."""
        all_held = self._held[ino]
        all_held.remove(held)
        if not all_held:
            del self._held[ino]

    def refills(self, ino: int, held: Held, thread: int) -> None:
        """These pages are filled now, for this thread."""
        if ino in self._written:
            start, end, before, _ = self._refilled.get(ino, (held.start, held.end, thread, 0))
            self._refilled[ino] = _Fills(min(start, held.start), max(end, held.end), thread if thread == before else 0)

    def refilled(self, ino: int) -> bool:
        """Whether ``wrote`` has to hear of the next write."""
        return ino in self._refilled

    def wrote(self, handle: Handle, held: Held, thread: int, *, waits: bool) -> bool:
        """What this thread has written to these pages is taken. Return whether the kernel may have them without that.

        It puts the bytes into a page that it has, and lets go of it before we hear of them: meanwhile that page may be
        dropped, and filled for somebody else, as may those that it has dropped for direct I/O. What is still being
        filled is read anew. Unless the thread ``waits`` for its write, which io_submit(2) does not,
        it may be that one; and more parts of a large write may follow, whose pages were dropped before the first."""
        ino = handle.ino
        if handle in self._written.get(ino, ()):
            self._written[ino][handle] = thread
        for other in self._held.get(ino, ()):
            if other.fills and other.start < held.end and held.start < other.end:
                other.overtaken = True
        fills = self._refilled.pop(ino, None)
        if fills is None or (waits and thread and thread == fills.thread):
            return False
        if not waits and held.end - held.start >= PART_BYTES_MIN and fills.writes < PARTS_MAX:
            start = held.end if held.start <= fills.start < held.end else fills.start  # the caller has these dropped
            end = held.start if held.start < fills.end <= held.end else fills.end
            if start < end:
                self._refilled[ino] = _Fills(start, end, fills.thread, fills.writes + 1)
        return fills.start < held.end and held.start < fills.end

    def read(self, ino: int) -> bool:
        """Whether pages of the inode are being read."""
        return any(held.fills for held in self._held.get(ino, ()))

    def all_fills(self) -> set[Held]:
        """What is being read, of any inode."""
        return {held for all_held in self._held.values() for held in all_held if held.fills}

    def fills(self, ino: int) -> set[Held]:
        """What of one inode is being read, and for which it pays to wait."""
        return {held for held in self._held.get(ino, ()) if held.fills and held.moves()}

    def locked(self, ino: int) -> bool:
        """Whether another request is under way for which the kernel may hold pages of it back, and which may wait for a
        recall."""
        return self.cutting(ino) or not all(held.fills for held in self._held.get(ino, ()))

    def only_written(self, ino: int) -> bool:
        """Whether write(2) has pages of it, and nothing else is known that dropping them could wait for: no read, no
        truncation, and nothing was ever stored to a mapping."""
        return ino in self._held and not (self.read(ino) or self.cutting(ino) or self.handed_over(ino))

    def overtaken(self, ino: int) -> bool:
        """Whether pages are locked still that were waited for in vain before."""
        return any(held.overtaken for held in self._held.get(ino, ()))

    def overtake(self, ino: int) -> list[Piece]:
        """A recall goes on without what is locked now. Return the file in pieces, each of them locked or not."""
        all_held = self._held.get(ino, ())
        for held in all_held:
            held.overtaken = True
        cuts = sorted({0}.union(*((held.start, held.end) for held in all_held)))
        return [
            Piece(start, end, any(held.start <= start < held.end for held in all_held))
            for start, end in zip(cuts, [*cuts[1:], None])
        ]
