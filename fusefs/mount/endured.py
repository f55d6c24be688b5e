"""Waits of a whole deadline that have just ended in vain.

For one call of a program the kernel may ask twice: for the capabilities of a file before it is changed, and again for a
page that could not be read ahead. Nobody should wait twice for that.

And it lets programs change a directory one after the other. Who comes at once when a change has failed has most likely
waited for as long already, in a way that cannot be interrupted, and the last of many would wait for as many deadlines.
The same goes for syncs of one directory or file, and for appends.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from node.host.identity import STARTED, stat_fields
from node.wire.errors import Code, FsError

LONG_S = 1.0
AGAIN_S = 0.1  # the kernel asks again at once
ENDURED_MAX = 1024


def age_s(thread: int) -> float:
    """How long ago a thread began; 0: it cannot be seen."""
    try:
        return time.clock_gettime(time.CLOCK_BOOTTIME) - int(stat_fields(thread)[STARTED]) / os.sysconf("SC_CLK_TCK")
    except (OSError, ValueError, IndexError):
        return 0.0


class Endured:
    """``subject``: an inode, or an open file as a negative number."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._ended: dict[int, tuple[float, FsError]] = {}

    def note(self, subject: int, took_s: float, error: Exception) -> None:
        """A request that may come again has failed after so long."""
        if took_s < LONG_S or not isinstance(error, FsError) or error.code < Code.IO:
            return
        if len(self._ended) >= ENDURED_MAX:
            self._ended.clear()
        self._ended[subject] = self._now_s(), error.anew()

    def again(self, subject: int) -> None:
        """Raise what a request about this has just ended with."""
        ended_s, error = self._ended.get(subject, (0.0, None))
        if error is not None and self._now_s() - ended_s < AGAIN_S:
            raise FsError(error.code, f"{error.detail} (asked again)")


class Queues:
    """Requests about names, syncs and appends that ended at a deadline, by the inode that was locked for them.
    Whoever was told goes on with something else, and gets all the time that there is; and so does who has begun since.
    Look-ups run side by side: as long as others come, nobody has waited for one that fails."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic, age_s: Callable[[int], float] = age_s) -> None:
        self.now_s = now_s
        self._age_s = age_s
        self._came: dict[int, float] = {}  # when the last one was let in
        self._ended: dict[int, tuple[float, float, FsError, set[int]]] = {}  # since when others wait, end, who was told

    def note(self, ino: int, thread: int, came_s: float, error: Exception) -> None:
        """A request that came then has failed."""
        now_s = self.now_s()
        if now_s - came_s < LONG_S or not isinstance(error, FsError) or error.code is not Code.TIMEOUT:
            return
        since_s, ended_s, _, told = self._ended.get(ino, (0.0, 0.0, error, set()))
        if now_s - ended_s >= AGAIN_S:
            since_s, told = self._came.get(ino, came_s), set()
            if now_s - since_s < (now_s - came_s) / 2:
                return
        if len(self._ended) >= ENDURED_MAX:
            self._ended.clear()
        self._ended[ino] = since_s, now_s, error.anew(), told | {thread}

    def lets_in(self, ino: int) -> bool:
        """As ``turn``, where no request has ended so for this inode; return whether that is so."""
        if ino in self._ended:
            return False
        self.turn(ino, 0, self.now_s())
        return True

    def turn(self, ino: int, thread: int, now_s: float) -> None:
        """Somebody's turn has come. Raise what the request before has ended with, if he has waited for that."""
        if ino in self._ended:
            since_s, ended_s, error, told = self._ended[ino]
            if now_s - ended_s >= AGAIN_S:
                del self._ended[ino]
            elif thread not in told and self._age_s(thread) > now_s - since_s:
                told.add(thread)
                self._ended[ino] = since_s, now_s, error, told
                raise FsError(error.code, f"{error.detail} (for who came before)")
        if len(self._came) >= ENDURED_MAX:
            self._came.clear()
        self._came[ino] = now_s
