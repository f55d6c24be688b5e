"""What a mount asks the service about locks, where thousands of its programs want some.

Each request takes the leader as long as the file has locks and waiters, some milliseconds with thousands. Sent all at
once they would stand before everybody else's, renewals included, until they time out and are sent again.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from fusefs.client.places import take
from node.wire.limits import LOCK_ASK_S, LOCK_ASKERS_MAX, LOCK_REQUESTS_MAX


def ask_after_s(waiters: int) -> float:
    """When one of so many asks whether its turn has come."""
    return LOCK_ASK_S * max(1.0, waiters / LOCK_ASKERS_MAX)


class LockQueues:
    """One for each file, so that who waits for a recall holds up no lock of another."""

    def __init__(self) -> None:
        self._places: dict[int, trio.Semaphore] = {}  # of inodes that requests are under way for

    @asynccontextmanager
    async def place(self, ino: int, deadline: float) -> AsyncIterator[None]:
        """Be one of the few that ask, in the order of coming; without a checkpoint where there is room. TIMEOUT."""
        places = self._places.get(ino) or self._places.setdefault(ino, trio.Semaphore(LOCK_REQUESTS_MAX))
        await take(places, deadline, f"earlier requests for locks of inode {ino} are not answered")
        try:
            yield
        finally:
            places.release()
            if places.value == LOCK_REQUESTS_MAX:
                del self._places[ino]
