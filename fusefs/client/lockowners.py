"""What a mount notes of those who may hold locks; the service knows neither processes nor descriptors."""

from __future__ import annotations

from collections.abc import Sequence

import trio
from msgspec.structs import replace

from fusefs.client.handles import Handle
from metadata.api import Held, lockset

RANGES_MAX = 32  # of an owner's at the service; more count as one around them all

Key = tuple[bool, int]  # flock or fcntl, the kernel's number of the owner
Range = tuple[int, int]  # first and last byte
ALL = ((0, lockset.END),)


class Owner:
    """Who may hold locks on one file.

    ``there``: no less than he holds and wants at the service, in ranges and strength, also by requests that are under
    way or in doubt. It grows before anything is sent, and shrinks by an answer that nothing else of his has crossed.
    """

    __slots__ = ("handles", "pending", "changes", "holds", "there", "pids", "left", "since_s")

    def __init__(self) -> None:
        self.handles: dict[Handle, Range] = {}  # and the range around all that was asked for through each
        self.pids: set[int] = set()  # who asked
        self.pending = 0  # requests under way, to lock or to unlock
        self.changes = 0  # of all that may have given him more
        self.holds = False
        self.there: Sequence[Held] = ()
        self.left: set[int] = set()  # tickets that may wait at the service still, for nobody
        self.since_s = trio.current_time()

    def asks(self, handle: Handle, want: Held) -> None:
        """Note a request."""
        first, last = self.handles.get(handle, (want.low, want.high))
        self.handles[handle] = min(first, want.low), max(last, want.high)
        self.pids.add(want.pid)
        self.changes += 1

    def sends(self, want: Held) -> None:
        """The service may come to have this of him; or to unlock it, after what he would lock here."""
        self.changes += 1
        there = lockset.put(self.there, want)
        for one in self.there:
            if one.exclusive and not want.exclusive and lockset.overlap(one, want):
                there = lockset.put(there, one)
        if len(there) > RANGES_MAX:
            there = [replace(there[0], high=there[-1].high, exclusive=any(one.exclusive for one in there))]
        self.there = there

    def meets(self, want: Held) -> bool:
        """Whether the service may have something of him in this range."""
        return any(lockset.overlap(one, want) for one in self.there)

    @property
    def excludes(self) -> bool:
        """Whether it may have an exclusive lock of him."""
        return any(one.exclusive for one in self.there)


def outside(ranges: Sequence[Range]) -> Sequence[Range]:
    """What of a file is before and behind all of these."""
    if not ranges:
        return ALL
    sides = (0, min(low for low, _ in ranges) - 1), (max(high for _, high in ranges) + 1, lockset.END)
    return [(low, high) for low, high in sides if low <= high]
