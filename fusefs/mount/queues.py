"""Programs that have waited in the kernel behind a request that timed out.

Linux lets programs change an inode one after the other, and rename between directories one at a time in a whole mount.
Who comes at once when such a request has failed has most likely waited for as long already, in a way that cannot be
interrupted, and the last of many would wait for as many deadlines. So he fails with it, before anything is done.

Under those locks the kernel also asks for names and attributes, and does not say so. Mostly leases answer that; while
the metadata service is ``away`` nothing does, and then any request may have waited for any other.
"""

from __future__ import annotations

import math
import os
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from fusefs.client.newest import keep_newest
from fusefs.mount.endured import AGAIN_S, ENDURED_MAX, LONG_S
from node.host.identity import STARTED, stat_fields
from node.wire.errors import Code, FsError

SOME_LOCK, RENAMES = 0, -1  # in place of an inode
ALL = ""  # kinds of requests


def age_s(thread: int) -> float:
    """How long ago a thread began; 0: it cannot be seen."""
    try:
        return time.clock_gettime(time.CLOCK_BOOTTIME) - int(stat_fields(thread)[STARTED]) / os.sysconf("SC_CLK_TCK")
    except (OSError, ValueError, IndexError):
        return 0.0


class _Ended(NamedTuple):
    since_s: float  # others wait since then
    ended_s: float  # of this request, or the last one that failed with it
    error: FsError
    kinds: frozenset[str]  # that fail with it


class Queues:
    """Requests that ended at a deadline, by the inode that was locked for them. A thread that has begun since, or was
    told of such a failure since, gets all the time that there is. Look-ups run side by side: as long as others come,
    nobody has waited for one that fails."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic, age_s: Callable[[int], float] = age_s) -> None:
        self.now_s = now_s
        self.away: Callable[[], bool] = bool  # whether the service has not been heard for longer than leases last
        self.alone: Callable[[int], bool] = lambda ino: False  # whether this mount can change an inode by itself
        self._age_s = age_s
        self._came: dict[int, float] = {}  # when the last one was let in
        self._ended: OrderedDict[int, _Ended] = OrderedDict()
        self._told: OrderedDict[int, float] = OrderedDict()  # thread -> when

    def note(self, ino: int, thread: int, came_s: float, error: Exception, kind: str = ALL) -> None:
        """A request that came then has failed. Where it is of a ``kind`` and the inode is ours ``alone``, that says
        nothing of other kinds: the mount may answer those by itself, as while only chunk servers are away."""
        now_s = self.now_s()
        if now_s - came_s < LONG_S or not isinstance(error, FsError) or error.code is not Code.TIMEOUT:
            return
        keep_newest(self._told, thread, now_s, ENDURED_MAX)
        if self.away():
            keep_newest(self._ended, SOME_LOCK, _Ended(came_s, now_s, error.anew(), frozenset({ALL})), ENDURED_MAX)
        since_s = self._came.get(ino, came_s)
        if ino == SOME_LOCK or now_s - since_s < (now_s - came_s) / 2:
            return
        kinds, before = {kind if kind and self.alone(ino) else ALL}, self._ended.get(ino)
        if before is not None and came_s - before.ended_s < AGAIN_S:  # the same queue: else two kinds would take turns
            kinds |= before.kinds - {ALL}
        keep_newest(self._ended, ino, _Ended(since_s, now_s, error.anew(), frozenset(kinds)), ENDURED_MAX)

    def lets_in(self, ino: int) -> bool:
        """As ``turn`` under a lease, where no request has ended so for this inode; return whether that is so."""
        if ino in self._ended:
            return False
        self.turn(ino, 0, self.now_s())
        return True

    def turn(self, ino: int, thread: int, now_s: float, kind: str = ALL) -> None:
        """Somebody's turn has come. Raise what the request before has ended with, if he has waited for that."""
        if ino and ino in self._ended:
            self._refuse(ino, thread, now_s, kind)
        self.behind(thread)
        if len(self._came) >= ENDURED_MAX:
            self._came.clear()
        self._came[ino] = now_s

    def behind(self, thread: int) -> None:
        """As ``turn``, for a request that may be made under ``SOME_LOCK``."""
        if SOME_LOCK in self._ended:
            if self.away():
                self._refuse(SOME_LOCK, thread, self.now_s(), ALL)
            else:
                del self._ended[SOME_LOCK]

    @contextmanager
    def holding(self, ino: int, thread: int, kind: str = ALL) -> Iterator[None]:
        """Around a request for which the kernel holds a lock: ``turn``, and ``note`` if it fails."""
        came_s = self.now_s()
        self.turn(ino, thread, came_s, kind)
        try:
            yield
        except FsError as error:
            self.note(ino, thread, came_s, error, kind)
            raise

    def _refuse(self, ino: int, thread: int, now_s: float, kind: str) -> None:
        ended = self._ended[ino]
        if now_s - ended.ended_s >= AGAIN_S:
            del self._ended[ino]
        elif (
            (ALL in ended.kinds or kind in ended.kinds)
            and self._told.get(thread, -math.inf) < ended.since_s
            and self._age_s(thread) > now_s - ended.since_s
        ):
            keep_newest(self._told, thread, now_s, ENDURED_MAX)
            self._ended[ino] = ended._replace(ended_s=now_s)
            raise FsError(ended.error.code, f"{ended.error.detail} (for who came before)")
