"""When inodes were last recalled or changed, to tell whether an answer is stale. Pure; in doubt it says so."""

from __future__ import annotations

from collections.abc import Iterable


class Marks:
    """When something happened to inodes last, in the order of what happens here. Of ``inodes_max`` at most: to all
    others it may have happened when it did to the newest that was forgotten."""

    __slots__ = ("_max", "_at", "_others_at", "last")

    def __init__(self, inodes_max: int) -> None:
        self._max = inodes_max
        self._at: dict[int, int] = {}  # the oldest first
        self._others_at = 0
        self.last = 0  # to any of them

    def note(self, inos: Iterable[int], at: int) -> None:
        """It happens to these now."""
        marks, self.last = self._at, at
        for ino in inos:
            marks.pop(ino, None)
            marks[ino] = at
        while len(marks) > self._max:
            for ino in list(marks)[: self._max // 2]:
                self._others_at = marks.pop(ino)

    def since(self, sent: int, ino: int) -> bool:
        """Whether it happened after a request was ``sent``."""
        return sent < self._others_at or self._at.get(ino, 0) > sent
