"""The numbers of one session's mutations: which are given, under way and answered.

The service keeps the results of the last ``RESULT_WINDOW`` of them (module docstring of metadata.api), so no more than
that may lie between the oldest that is under way and the next. The last ones are left to the journal: the oldest may
wait for another mount, and that one for our journal.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque

import trio

from fusefs.client.newest import keep_newest
from node.wire.limits import JOURNAL_WINDOW_SHARE, RESULT_WINDOW

ARRIVAL_S = 0.005  # for an answer to reach who asked, through the kernel


class Window:
    """Of the session that stands; ``restart`` for the next one."""

    def __init__(self) -> None:
        self._unacked: OrderedDict[int, None] = OrderedDict()  # sent and not answered, in order
        self._fresh: deque[tuple[float, int]] = deque()  # until when, number: answered a moment ago
        self.given_up: OrderedDict[int, None] = OrderedDict()  # never answered: they may still come to be executed
        self._lines = {journal: trio.StrictFIFOLock() for journal in (False, True)}  # of those who wait for room
        self._room = trio.lowlevel.ParkingLot()  # the first of each
        self.newest = 0

    def __len__(self) -> int:
        """How many are under way."""
        return len(self._unacked)

    def restart(self) -> None:
        self.newest = 0
        self._unacked.clear()
        self._fresh.clear()
        self.given_up.clear()
        self._room.unpark_all()

    def next(self) -> int:
        self.newest += 1
        self._unacked[self.newest] = None
        return self.newest

    def answered(self, number: int) -> None:
        self._fresh.append((trio.current_time() + ARRIVAL_S, number))

    def give_up(self, number: int) -> None:
        """It was not answered. No more of them than the window has can be admitted still."""
        keep_newest(self.given_up, number, None, RESULT_WINDOW)

    def leave(self, number: int) -> None:
        """Nobody asks for this one again."""
        self._unacked.pop(number, None)
        if self._room:
            self._room.unpark_all()

    def lowest(self) -> int:
        """Up to where all is answered, also to whoever asked: the kernel may not have looked at an answer of a moment
        ago, and until it has, others must not be shown what it does not show (``LeaseTable.settle``)."""
        now_s = trio.current_time()
        while self._fresh and self._fresh[0][0] <= now_s:
            self._fresh.popleft()
        return min([next(iter(self._unacked), self.newest + 1), *[number for _, number in self._fresh]])

    @property
    def full(self) -> bool:
        """Whether the service would refuse the next number, told that all is answered up to ``lowest``."""
        return not self._has_room(journal=True)

    def admits(self, *, journal: bool) -> bool:
        """Whether the ``next`` number may be taken without waiting for a ``turn``."""
        return not self._lines[journal].locked() and self._has_room(journal=journal)

    async def turn(self, *, journal: bool) -> None:
        """Return, in the order of coming, when the ``next`` number may be taken: before anything else is awaited."""
        async with self._lines[journal]:
            while not self._has_room(journal=journal):
                with trio.move_on_at(self._fresh[0][0] if self._fresh else math.inf):
                    await self._room.park()

    def _has_room(self, *, journal: bool) -> bool:
        spared = 0 if journal else RESULT_WINDOW // JOURNAL_WINDOW_SHARE
        return self.newest + 1 - self.lowest() < RESULT_WINDOW - spared
