"""How many times something has happened in a row. Pure."""

from __future__ import annotations

import math

PAUSE_S = 1.0  # ends a streak


class Streak:
    """Times are of any one monotonic clock."""

    __slots__ = ("_length", "_last_s")

    def __init__(self) -> None:
        self._length, self._last_s = 0, -math.inf

    def length(self, now_s: float) -> int:
        """0 after a pause."""
        return self._length if now_s - self._last_s < PAUSE_S else 0

    def extend(self, now_s: float) -> int:
        """Count one more; return the length with it."""
        self._length, self._last_s = self.length(now_s) + 1, now_s
        return self._length

    def end(self) -> None:
        """The next one is the first."""
        self._length = 0
