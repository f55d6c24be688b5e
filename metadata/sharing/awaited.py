"""Directories in which others come for each new name at once. Pure; only speed depends on it.

Who makes an inode has it exclusively, because he mostly goes on to fill it. Where he does not, as with a marker or a
link, that only makes the first look of another mount wait for a recall. So what became of the last ones tells how the
next is leased, for each directory and kind of naming by itself: an empty file that is awaited says nothing of the
directories beside it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

IN_A_ROW = 2  # files with data and their markers come in turns: one of these tells nothing of the next
PLACES_MAX = 1024

Place = tuple[int, int]  # a directory, and the type of what is made there, or MOVED
MOVED = 0


@dataclass(slots=True)
class _Last:
    """What was named last in a place. ``before``: so many in a row before it were awaited."""

    ino: int
    by: int
    before: int
    looked_at: bool = False


class Awaited:
    """An inode was awaited where another session has asked for it, and nobody has changed it, until the next one."""

    def __init__(self) -> None:
        self._places: dict[Place, _Last] = {}  # the oldest first
        self._unchanged: dict[int, _Last] = {}  # those of them, by their inodes

    def clear(self) -> None:
        """Forget all."""
        self._places.clear()
        self._unchanged.clear()

    def named(self, place: Place, ino: int, by: int) -> bool:
        """A session has given an inode its name. Return whether it is likely to be awaited."""
        before = self._take(place)
        self._places[place] = self._unchanged[ino] = _Last(ino, by, before)
        if len(self._places) > PLACES_MAX:
            self._take(next(iter(self._places)))
        return before >= IN_A_ROW

    def _take(self, place: Place) -> int:
        """Forget a place; return how many in a row were awaited there."""
        last = self._places.pop(place, None)
        if last is None or self._unchanged.get(last.ino) is not last:
            return 0
        del self._unchanged[last.ino]
        return last.before + 1 if last.looked_at else 0

    def asked(self, inos: Iterable[int], by: int) -> None:
        """A session asks for these."""
        for ino in filter(self._unchanged.__contains__, inos):
            last = self._unchanged[ino]
            last.looked_at |= last.by != by

    def changed(self, inos: Iterable[int], but: int = 0) -> None:
        """These were changed. ``but`` this one was only replaced by the next, as a file is that is published anew."""
        for ino in filter(self._unchanged.__contains__, inos):
            if ino != but:
                del self._unchanged[ino]
