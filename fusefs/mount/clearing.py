"""Writes of which the kernel may have cleared a part before it handed them over.

Taking another size from a reply it clears the rest of the last page: in the time of the thread that asked, which may
have to wait for that page, and whatever a program has written there meanwhile. Most replies are made void for that
reason, but one on which its thread acts must not be. So a write that comes soon after such a one, from another thread,
and has nothing but zeros just there, is refused once (EINTR): most programs then write again by themselves, and no
other is told that zeros are stored for its bytes. What may be mapped pages is not: the kernel would drop them.
"""

from __future__ import annotations

import mmap
from collections import OrderedDict
from collections.abc import Callable

from fusefs.mount.crossing import QUEUE_S

ENDS_MAX = 16  # of one file
INODES_MAX = 4096


class Clearings:
    """Where files that are open for writing were said to end, lately."""

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self._clock_s = clock_s
        self._ends: OrderedDict[int, dict[int, tuple[int, float]]] = OrderedDict()  # inode -> end -> thread, until when

    def told(self, ino: int, end: int, thread: int) -> None:
        """A thread is given a reply from which the kernel takes this size."""
        if not end % mmap.PAGESIZE:
            return
        ends = self._ends.pop(ino, {})
        other, _ = ends.pop(end, (thread, 0.0))
        ends[end] = thread if thread == other else 0, self._clock_s() + QUEUE_S
        if len(ends) > ENDS_MAX:
            del ends[next(iter(ends))]
        self._ends[ino] = ends
        if len(self._ends) > INODES_MAX:
            self._ends.popitem(last=False)

    def impend(self, ino: int) -> bool:
        """Whether something of this file may still be cleared."""
        if ino not in self._ends:
            return False
        now_s = self._clock_s()
        self._ends[ino] = {end: told for end, told in self._ends[ino].items() if told[1] > now_s}
        if not self._ends[ino]:
            del self._ends[ino]
        return ino in self._ends

    def spoil(self, ino: int, offset: int, data: bytes, thread: int) -> bool:
        """Whether what a thread has written through pages may have been cleared. The same again is believed."""
        if not self.impend(ino):
            return False
        ends = self._ends[ino]
        for end, (asker, _) in ends.items():
            part = data[max(end - offset, 0) : max(end + -end % mmap.PAGESIZE - offset, 0)]
            if part and not any(part) and not (thread and thread == asker):
                del ends[end]
                return True
        return False

    def waited(self, ino: int, since_s: float) -> None:
        """Pages were locked from then until now: who is to clear one has had no time for that."""
        if ino not in self._ends:
            return
        ends, until_s = self._ends[ino], self._clock_s() + QUEUE_S
        ends.update({end: (asker, until_s) for end, (asker, before_s) in ends.items() if before_s > since_s})
