"""The time that a slow leader takes for the journal does not count against who waits for that."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

Credit = Callable[[float], float]
"""Tells by how many seconds a deadline is put off, for what was served since it was last asked."""


class Served:
    """Of one journal. ``deadline`` tells that of a request which begins now; ``next_s`` is the longest that the next
    answer is believed to be on its way."""

    def __init__(self, deadline: Callable[[], float], next_s: float) -> None:
        self._deadline = deadline
        self._next_s = next_s
        self.total_s = 0.0
        self._until_s = -math.inf  # how far anybody is put off: a request's time from the last answer
        self._gets_on_until_s = -math.inf

    def add(self, took_s: float) -> None:
        """The service has taken so long to execute what was first in the journal."""
        self.total_s, self._until_s = self.total_s + took_s, self._deadline()
        self._gets_on_until_s = max(self._gets_on_until_s, trio.current_time() + min(took_s, self._next_s))

    @property
    def gets_on(self) -> bool:
        """Whether a slow answer has just come, so that the next is believed to be on its way."""
        return trio.current_time() < self._gets_on_until_s

    def credit(self, behind: Callable[[], bool]) -> Credit:
        """For who begins to wait now. It gives nothing more once he was found not to be ``behind`` the journal any
        longer: programs may add to that for ever."""
        seen_s, waits = self.total_s, behind()

        def since(deadline: float) -> float:
            nonlocal seen_s, waits
            more_s = self.total_s - seen_s if waits else 0.0
            seen_s, waits = self.total_s, behind()
            return max(0.0, min(more_s, self._until_s - deadline))

        return since
