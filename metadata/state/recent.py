"""Which names were changed lately: who knew a directory a moment ago need not read all of it again.

Memory only, and no part of the state: no entry's outcome depends on it, and what is forgotten is said to be.
"""

from __future__ import annotations

from collections import deque

from node.wire.limits import CHANGES_KEPT_MAX


class Recent:
    """The last changes of all directories, one for each time that the data version of one rose."""

    def __init__(self) -> None:
        self._changes: deque[tuple[int, tuple[bytes, ...]]] = deque(maxlen=CHANGES_KEPT_MAX)

    def clear(self) -> None:
        """The state was replaced: these are not the last ones any more."""
        self._changes.clear()

    def note(self, directory: int, names: tuple[bytes, ...]) -> None:
        """One operation has changed what these names mean."""
        self._changes.append((directory, names))

    def last(self, directory: int, count: int) -> set[bytes] | None:
        """The names in so many last changes of a directory; None: not all of them are remembered."""
        found: set[bytes] = set()
        for ino, names in reversed(self._changes):
            if not count:
                break
            if ino == directory:
                found.update(names)
                count -= 1
        return None if count else found
