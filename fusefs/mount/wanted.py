"""Inodes that other mounts are likely to want at any moment. Pure; only speed depends on it.

The kernel is told nothing of these: to be asked each time costs less than to make it forget.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

WANTED_S = 0.25  # after a recall, or after it was made where others look
CALL_S = 0.02  # from the first request of a call to the change that it is for
INODES_MAX = 4096


class Wanted:
    """Those of one mount."""

    def __init__(self) -> None:
        self._until_s: OrderedDict[int, float] = OrderedDict()
        self._next: set[int] = set()  # of these, those that are wanted once more

    def note(self, inos: Iterable[int], now_s: float) -> None:
        """Others want these, or are about to."""
        for ino in inos:
            self._keep(ino, now_s + WANTED_S)

    def changed(self, ino: int, now_s: float) -> None:
        """An inode that others keep looking at was changed from here. Whenever the kernel asks for it next, that may
        be for the next change; and who looks after that would wait until it has forgotten the answer."""
        self._keep(ino, max(self._until_s.get(ino, now_s), now_s + CALL_S))
        self._next.add(ino)

    def now(self, ino: int, now_s: float) -> bool:
        """Whether the kernel, which asks now, had better believe nothing of this."""
        if now_s < self._until_s.get(ino, now_s):
            return True
        if ino not in self._next:
            return False
        self._next.remove(ino)
        self._keep(ino, now_s + CALL_S)
        return True

    def _keep(self, ino: int, until_s: float) -> None:
        self._until_s[ino] = until_s
        self._until_s.move_to_end(ino)
        if len(self._until_s) > INODES_MAX:
            self._next.discard(self._until_s.popitem(last=False)[0])
