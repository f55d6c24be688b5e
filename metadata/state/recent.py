"""Which names were changed lately: who knew a directory a moment ago need not read all of it again.

Memory only, and no part of the state: no entry's outcome depends on it, and what is forgotten is said to be.
"""

from __future__ import annotations

from collections import deque

from node.wire.limits import CHANGES_KEPT_MAX


class Recent:
    """The last changes of all directories, one for each time that the data version of one rose. They are numbered from
    1, and each tells the number of the one before it in its directory."""

    def __init__(self) -> None:
        self._changes: deque[tuple[int, tuple[bytes, ...], int]] = deque()  # directory, names, that number
        self._first = 1  # the number of the oldest
        self._newest: dict[int, int] = {}  # of each directory among them

    def clear(self) -> None:
        """The state was replaced: these are not the last ones any more."""
        self._changes.clear()
        self._newest.clear()

    def note(self, directory: int, names: tuple[bytes, ...]) -> None:
        """One operation has changed what these names mean."""
        changes, newest = self._changes, self._newest
        before, newest[directory] = newest.get(directory, 0), self._first + len(changes)
        changes.append((directory, names, before))
        if len(changes) > CHANGES_KEPT_MAX:
            oldest = changes.popleft()[0]
            if newest[oldest] == self._first:
                del newest[oldest]
            self._first += 1

    def last(self, directory: int, count: int) -> set[bytes] | None:
        """The names in so many last changes of a directory; None: not all of them are remembered."""
        found: set[bytes] = set()
        number = self._newest.get(directory, 0)
        for _ in range(count):
            if number < self._first:
                return None
            _, names, number = self._changes[number - self._first]
            found.update(names)
        return found
