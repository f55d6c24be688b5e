"""In which order somebody goes through directories: in that of their listings, or, as cp(1) does, in that of inodes.

Names that were created one after the other tell nothing, as they come in the same order either way. So what counts is
which of the two keeps its direction where the other one does not. Pure; a guess, on which no answer depends.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from typing import Any

from metadata.api import Attr

SURE = 8  # steps that told, after which as many others are needed for the opposite


class Course:
    """How one directory is gone through."""

    __slots__ = ("place", "ino", "directions")

    def __init__(self) -> None:
        self.place: Any = None  # where in the listing somebody was last: whatever can be compared
        self.ino = 0
        self.directions: tuple[bool, bool] | None = None  # the last step went forwards in the listing, in inodes


class Order:
    """What the steps in all directories have told."""

    def __init__(self) -> None:
        self._told = 0

    @property
    def by_inode(self) -> bool:
        return self._told > 0

    def step(self, course: Course, place: Any, ino: int) -> None:
        """Somebody comes to this inode now, at this place of the listing."""
        if course.ino and ino != course.ino:
            directions = place > course.place, ino > course.ino
            if course.directions is not None and course.directions != directions:
                listed, numbered = [now == before for now, before in zip(directions, course.directions)]
                self._told = max(-SURE, min(self._told + numbered - listed, SURE))
            course.directions = directions
        course.place, course.ino = place, ino

    def sort(self, listed: Iterable[Attr]) -> list[Attr]:
        """What a listing has, in the order in which somebody will come to it."""
        return sorted(listed, key=attrgetter("ino")) if self.by_inode else list(listed)
