"""Errors of write-back of one file, and who has been told of them. Pure.

Each open handle hears of each error once, at its next write or fsync. An error that a later attempt made good is
withdrawn, because nothing was lost; a loss never is.

Linux drops some errors, so these calls fail without using one up: a close (and the mount adds those of the writer), and
for a loss a write, because in the middle of a large write(2) an error becomes a short count.
"""

from __future__ import annotations

from typing import Optional

from msgspec import Struct

from node.wire.errors import TRANSIENT, Code, FsError

# Errors of write-back after which others wait for the next attempt, instead of going on without the bytes
PASSING = TRANSIENT | {Code.NOT_LEADER, Code.VERSION_MISMATCH, Code.LEASES_GONE, Code.MEMBER_FULL}


class Ledger(Struct, eq=False):
    """Numbers errors; a handle keeps the number that it has seen (``mark``)."""

    _count: int = 0
    _error: Optional[FsError] = None
    _lost: Optional[FsError] = None
    _lost_at: int = 0  # its number
    heard: bool = False  # a handle was told of an error, and nothing was written since
    offered: bool = False  # a close or a write was, whose result the kernel may have dropped

    @property
    def last(self) -> Optional[FsError]:
        """The newest error that was not made good."""
        return self._error

    @property
    def failed_a_call(self) -> bool:
        """Whether that is ``heard`` or ``offered``."""
        return self.heard or self.offered

    def mark(self) -> int:
        """Return what a handle that is opened now has seen: everything."""
        return self._count

    def record(self, error: FsError, *, lost: bool = False) -> None:
        """Note that write-back failed; ``lost``: the data is gone."""
        self._count += 1
        self._error = error.anew()
        if lost:
            self._lost, self._lost_at = self._error, self._count

    def resolve(self) -> None:
        """Everything is written now."""
        self._error, self.heard, self.offered = self._lost, False, False

    def pending(self, seen: int) -> Optional[FsError]:
        """Return the error that a handle must still be told, or None. The caller then stores ``mark()``."""
        return self._error if seen < (self._lost_at if self._error is self._lost else self._count) else None

    def lost_since(self, seen: int) -> bool:
        """Whether a loss is among what a handle must still be told."""
        return seen < self._lost_at
