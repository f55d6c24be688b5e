"""Inodes at whose changes others look at once. Pure; only speed depends on it.

What was looked at from elsewhere is nobody's alone for a moment. Where changes are rarer than that, as those of a
status file or a spool are, each would make the inode its changer's again, just for the next look to take it back. So
the moment begins anew with a change that comes after a pause, if the one before was looked at at once. Who does not
pause gains nothing by that and loses nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

AT_ONCE_S = 0.05  # a look within this follows the change, and a change after it follows a pause
FEW = 4  # inodes of one call; more are work in bulk, which has to stay cheap whoever looks
INODES_MAX = 1024


@dataclass(slots=True)
class _Change:
    by: int
    at_s: float
    looked_at: bool = False


class Followed:
    """The last change of the inodes that were changed last."""

    def __init__(self) -> None:
        self._last: dict[int, _Change] = {}  # the oldest first

    def clear(self) -> None:
        """Forget all."""
        self._last.clear()

    def changed(self, inos: Collection[int], by: int, now_s: float) -> None:
        """One entry of the log has changed these."""
        last = self._last
        for ino in filter(last.__contains__, inos):
            del last[ino]
        if len(inos) <= FEW:
            for ino in inos:
                last[ino] = _Change(by, now_s)
            while len(last) > INODES_MAX:
                del last[next(iter(last))]

    def locked(self, inos: Iterable[int]) -> None:
        """These are locked exclusively. Each such lock announces a change, and to a lock file none ever comes."""
        for ino in inos:
            self._last.pop(ino, None)

    def shown(self, inos: Iterable[int], to: int, now_s: float) -> None:
        """A session is about to be told of these."""
        for ino in filter(self._last.__contains__, inos):
            change = self._last[ino]
            change.looked_at |= change.by != to and now_s < change.at_s + AT_ONCE_S

    def among(self, inos: Collection[int], now_s: float) -> list[int]:
        """These are about to be changed. Return those that others are likely to look at right after."""
        if len(inos) > FEW:
            return []
        changes = [(ino, self._last[ino]) for ino in inos if ino in self._last]
        return [ino for ino, change in changes if change.looked_at and now_s >= change.at_s + AT_ONCE_S]
