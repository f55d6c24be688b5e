"""Programs that go on after what they did last was lost. Pure.

Who has a file open is told of that by its next call. But `cp -r` has closed one file and not yet made the next: it
would go on under the new session, and end with 0 and a gap in the middle of the copy. What a mount loses is the end of
what was done on it; so a thread has lost something if its last change is lost, and its next one fails for that, once.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from node.wire.errors import Code, FsError
from node.wire.limits import GAP_THREADS_MAX, GAP_TOLD_S


class Gaps:
    """Of one mount. ``on_told`` is called when a program hears of one."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._last: dict[int, tuple[int, int]] = {}  # thread -> the inode it changed last, and ``_count`` then
        # Inode -> ``_count`` and time of its loss, the oldest first. A dict would search for its first anew each time
        self._lost: OrderedDict[int, tuple[int, float]] = OrderedDict()
        self._count = 0  # of losses
        self.on_told: Callable[[], None] = lambda: None

    def lost(self, ino: int) -> None:
        """What was done to an inode, or to names in it, has returned and will never arrive."""
        self._expire()
        self._count += 1
        self._lost.pop(ino, None)
        self._lost[ino] = self._count, self._now_s()

    def changes(self, thread: int, ino: int) -> None:
        """A thread asks for a change of an inode, or of a name in it. IO: its change before that is lost."""
        last = self._last.pop(thread, None)
        if last is not None and self._lost:
            self._expire()
            changed, count = last
            if changed in self._lost and self._lost[changed][0] > count:
                self.on_told()
                raise FsError(Code.IO, f"what thread {thread} has done to inode {changed} is lost")
        self.made(thread, ino)

    def made(self, thread: int, ino: int) -> None:
        """That change has made an inode, whose bytes may be lost although its name is not."""
        self._last[thread] = ino, self._count
        if len(self._last) > GAP_THREADS_MAX:
            del self._last[next(iter(self._last))]

    def failed(self, thread: int, error: Exception) -> None:
        """A call of this thread fails. One error is enough: who tries again shall succeed."""
        if isinstance(error, FsError) and error.code is Code.IO:
            self._last.pop(thread, None)

    def _expire(self) -> None:
        since_s = self._now_s() - GAP_TOLD_S
        while self._lost and self._lost[oldest := next(iter(self._lost))][1] < since_s:
            del self._lost[oldest]
