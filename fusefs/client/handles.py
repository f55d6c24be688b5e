"""Open file descriptions of this mount, and how far to read ahead for each."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from msgspec import Struct

from node.wire.limits import BLOCK_BYTES_MAX, PIECE_BYTES

if TYPE_CHECKING:
    from fusefs.client.files import File

FADING = 0.75  # with each read


class Stream(Struct, eq=False, gc=False):
    """Whether someone reads in order, and so how far ahead to fetch. Pure.

    The window doubles while reads continue one another; the kernel's own read-ahead may send them a little out of
    order, so what lies within one block of the expected place counts as in order. Who reads a little of the beginning
    may only want to know what the file is: that alone is no order yet.
    """

    _next: int = 0
    _window: int = 0
    _total_bytes: int = 0  # that all had read in order when this one did last
    _own_bytes: float = 0.0  # read lately
    _all_bytes: float = 0.0

    def reading(self, offset: int, length: int, window_max: int) -> int:
        """Note a read and return how many chunks beyond it to fetch; 0: a random read."""
        looks = not offset and length <= PIECE_BYTES
        if not looks and abs(offset - self._next) <= (BLOCK_BYTES_MAX if self._window else 0):
            self._window = min(max(1, 2 * self._window), window_max)
            self._next = max(self._next, offset + length)
        else:
            self._window = 0
            self._next = offset + length
        return self._window

    def share(self, length: int, total_bytes: int) -> float:
        """Note a read in order, with which all readers have come to ``total_bytes``; return which part of what they
        read lately was this one's."""
        self._own_bytes = self._own_bytes * FADING + length
        self._all_bytes = self._all_bytes * FADING + (total_bytes - self._total_bytes if self._total_bytes else length)
        self._total_bytes = total_bytes
        return self._own_bytes / self._all_bytes


class Handle:
    """One open file description: ``ino`` and the flags it was opened with. Opaque to the mount otherwise, but for
    what is the mount's own: ``direct``, the kernel caches nothing that is read or written with it; ``direct_io``, that
    is so whatever its flags are; ``uid`` and ``thread``, who opened it."""

    __slots__ = (
        "ino", "flags", "append", "direct", "direct_io", "uid", "thread", "file", "seen", "seen_closing",
        "seen_writing", "stream", "closed", "edits",
    )  # fmt: skip

    def __init__(self, file: File, flags: int, edits: bool = False) -> None:
        self.ino = file.ino
        self.flags = flags
        self.append = bool(flags & os.O_APPEND)
        self.direct = self.direct_io = False
        self.uid = self.thread = 0
        self.file = file
        file.writable |= bool(flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC))
        self.seen = file.ledger.mark()  # errors of write-back that this handle has been told of
        self.seen_closing = self.seen_writing = self.seen  # or such a call of it, maybe in vain
        self.stream = Stream()
        self.closed = False
        self.edits = edits  # it may write, and the file was neither made nor emptied for it

    @property
    def told_by_close_only(self) -> bool:
        """Whether there is an error for which a close has failed, and nothing that a program is sure to hear."""
        return self.seen_closing > self.seen

    def tell_next_close(self) -> None:
        """Its next close fails for that too."""
        self.seen_closing = self.seen

    def see_all(self) -> None:
        """No call of it has to fail for an error so far."""
        self.seen = self.seen_closing = self.seen_writing = self.file.ledger.mark()
