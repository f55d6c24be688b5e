"""What a mount notes of those who may hold locks; the service knows neither processes nor descriptors."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from fusefs.client.handles import Handle
from metadata.api import lockset

Key = tuple[bool, int]  # flock or fcntl, the kernel's number of the owner
Range = tuple[int, int]  # first and last byte
ALL = ((0, lockset.END),)


class Owner:
    """Who may hold locks on one file."""

    __slots__ = ("handles", "pending", "asked", "holds", "excludes", "pids", "span", "left", "since_s")

    def __init__(self) -> None:
        self.handles: dict[Handle, Range] = {}  # and the range around all that was asked for through each
        self.pids: set[int] = set()  # who asked
        self.span: Range = lockset.END, 0  # around all that he has asked for, through whatever handle
        self.pending = 0  # requests for locks under way
        self.asked = 0  # of all there were
        self.holds = False
        self.excludes = False  # one of them was for an exclusive lock
        self.left: set[int] = set()  # tickets that may wait at the service still, for nobody
        self.since_s = trio.current_time()

    def asks(self, handle: Handle, want: lockset.Held) -> None:
        """Note a request."""
        first, last = self.handles.get(handle, (want.low, want.high))
        self.handles[handle] = min(first, want.low), max(last, want.high)
        self.span = min(self.span[0], want.low), max(self.span[1], want.high)
        self.pids.add(want.pid)
        self.asked += 1
        self.excludes |= want.exclusive

    def within(self, unlocked: lockset.Held) -> bool:
        """Whether he can hold nothing outside of this range."""
        return unlocked.low <= self.span[0] and self.span[1] <= unlocked.high


def outside(ranges: Sequence[Range]) -> Sequence[Range]:
    """What of a file is before and behind all of these."""
    if not ranges:
        return ALL
    sides = (0, min(low for low, _ in ranges) - 1), (max(high for _, high in ranges) + 1, lockset.END)
    return [(low, high) for low, high in sides if low <= high]
