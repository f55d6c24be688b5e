"""Programs that go on after what they did last was lost. Pure.

Who has a file open is told of that by its next call. But `cp -r` has closed one file and not yet made the next: it
would go on under the new session, and end with 0 and a gap in the middle of the copy. What a mount loses is the end of
what was done on it; so a thread has lost something if its last change is lost, and its next one fails for that, once.

A change that was over before the first of the lost ones was made has arrived, also if it is of the same inode. One of a
file lasts for as long as the thread has that open for writing.

The one before the last counts too until that is answered: it may be lost while the handler waits, which then goes on.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple, Optional

from msgspec import Struct

from fusefs.client.newest import forget_thread
from node.wire.errors import Code, FsError
from node.wire.limits import GAP_THREADS_MAX, GAP_TOLD_S


class _Change(Struct, gc=False):
    ino: int
    losses: int  # that there had been when it began, or was last found to have none
    over_s: float = math.inf
    before: Optional[_Change] = None  # the thread's change before, while this one is under way


class _Loss(NamedTuple):
    number: int
    noted_s: float
    since_s: float  # when the first of what is lost was done


class Gaps:
    """Of one mount. ``on_told`` is called when a program hears of one; ``writes`` tells whether a thread has an inode
    open for writing, ``ended`` whether it is gone."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._last: dict[int, _Change] = {}  # by thread
        self._lost: OrderedDict[int, _Loss] = OrderedDict()  # by inode. A dict would search for its oldest each time
        self._losses = 0
        self.on_told: Callable[[], None] = lambda: None
        self.writes: Callable[[int, int], bool] = lambda thread, ino: False
        self.ended: Callable[[int], bool] = lambda thread: True

    def lost(self, ino: int, since_s: float) -> None:
        """What was done to an inode, or to names in it, from ``since_s`` on has returned and will never arrive."""
        self._expire()
        self._losses += 1
        if (before := self._lost.pop(ino, None)) is not None:
            since_s = min(since_s, before.since_s)
        self._lost[ino] = _Loss(self._losses, self._now_s(), since_s)

    def changes(self, thread: int, ino: int) -> None:
        """A thread asks for a change of an inode, or of a name in it. IO: its change before that is lost."""
        last = self._last.pop(thread, None)
        if last is not None:
            self._refuse(thread, last)
            last.before, last.losses = None, self._losses  # those are not its own, also if the file is opened again
        self._begin(thread, ino, last)

    def still_changes(self, thread: int) -> None:
        """That change has waited, and is about to be made. IO: the one before it was lost meanwhile."""
        last = self._last.get(thread)
        if last is not None and last.before is not None:
            self._refuse(thread, last.before)

    def made(self, thread: int, ino: int) -> None:
        """That change has made an inode, whose bytes may be lost although its name is not."""
        last = self._last.get(thread)
        self._begin(thread, ino, None if last is None else last.before)

    def returns(self, thread: int) -> None:
        """A request of this thread is answered. Of 0 that tells nothing: it stands for all that cannot be seen."""
        last = self._last.get(thread)
        if last is not None and thread and last.over_s == math.inf:
            last.over_s, before, last.before = self._now_s(), last.before, None
            if before is not None and self._lost and self._is_lost(thread, before):
                self._last[thread] = before  # too late for this change: the next one fails

    def closed(self, thread: int, ino: int) -> None:
        """A file is released through which this thread may have written until now."""
        change = self._last.get(thread)
        while change is not None:
            if change.ino == ino:
                change.over_s = max(change.over_s, self._now_s())
            change = change.before

    def failed(self, thread: int, error: Exception) -> None:
        """A call of this thread fails. One error is enough: who tries again shall succeed."""
        if isinstance(error, FsError) and error.code is Code.IO:
            self._last.pop(thread, None)

    def returns_error(self, thread: int, error: Exception) -> None:
        """``failed``, just before ``returns``. Where that request is a change, the one before it stays the last."""
        self.failed(thread, error)
        last = self._last.get(thread)
        if last is not None and thread and last.before is not None:
            self._last[thread] = last.before

    def _begin(self, thread: int, ino: int, before: Optional[_Change]) -> None:
        self._last[thread] = _Change(ino, self._losses, before=before)
        if len(self._last) > GAP_THREADS_MAX:
            forget_thread(self._last, self.ended)

    def _refuse(self, thread: int, change: _Change) -> None:
        if self._lost and self._is_lost(thread, change):
            self._last.pop(thread, None)
            self.on_told()
            raise FsError(Code.IO, f"what thread {thread} has done to inode {change.ino} is lost")

    def _is_lost(self, thread: int, change: _Change) -> bool:
        self._expire()
        loss = self._lost.get(change.ino)
        if loss is None or loss.number <= change.losses:
            return False
        return change.over_s >= loss.since_s or self.writes(thread, change.ino)

    def _expire(self) -> None:
        since_s = self._now_s() - GAP_TOLD_S
        while self._lost and self._lost[oldest := next(iter(self._lost))].noted_s < since_s:
            del self._lost[oldest]
