"""Inodes that other mounts are likely to want at any moment. Pure; only speed depends on it, but for ``insist``.

The kernel is told nothing of these: to be asked each time costs less than to make it forget. That is not so for the
attributes of one that this mount is busy with, as in its time slice: the kernel asks for them several times in each
call, and forgets them without a lock. Names in it stay untold, for a recall would find the directory locked.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable

from fusefs.client.newest import keep_newest

WANTED_S = 0.25  # after a recall, or after it was made where others look
CALL_S = 0.02  # from the first request of a call to the change that it is for
INODES_MAX = 4096


class Wanted:
    """Those of one mount. ``busy`` is that of ``Leased``."""

    def __init__(self, busy: Callable[[int], bool]) -> None:
        self._busy = busy
        self._noted: OrderedDict[int, float] = OrderedDict()  # until when
        self._insisted: OrderedDict[int, float] = OrderedDict()  # the same, of some of them
        self._changed: OrderedDict[int, tuple[float, bool]] = OrderedDict()  # the same, and whether once more then

    def note(self, inos: Iterable[int], now_s: float) -> None:
        """Others want these, or are about to."""
        for ino in inos:
            keep_newest(self._noted, ino, now_s + WANTED_S, INODES_MAX)

    def insist(self, ino: int, now_s: float) -> None:
        """As ``note``, however busy this mount gets with it."""
        self.note((ino,), now_s)
        keep_newest(self._insisted, ino, now_s + WANTED_S, INODES_MAX)

    def changed(self, ino: int, now_s: float, *, alone: bool) -> None:
        """An inode was changed from here. Unless this mount has it ``alone`` now, others keep looking at it: whenever
        the kernel asks for it next, that may be for the next change, and who looks after that would wait until it has
        forgotten the answer."""
        if alone:
            self._changed.pop(ino, None)
        else:
            keep_newest(self._changed, ino, (now_s + CALL_S, True), INODES_MAX)

    def now(self, ino: int, now_s: float) -> bool:
        """Whether the kernel, which asks now, had better believe no name in this."""
        if now_s < self._noted.get(ino, now_s):
            return True
        if ino not in self._changed:
            return False
        until_s, once_more = self._changed[ino]
        if once_more and now_s >= until_s:
            self._changed[ino] = now_s + CALL_S, False
        return once_more or now_s < until_s

    def asks(self, ino: int, now_s: float) -> bool:
        """Whether it had better not believe the attributes of this either."""
        return self.now(ino, now_s) and (not self._busy(ino) or now_s < self._insisted.get(ino, now_s))
