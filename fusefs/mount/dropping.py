"""Threads in whose time the kernel drops the pages of a file, while others read it.

Told of new data, the kernel takes size and mtime first and drops the pages afterwards, in the thread that asked. Who
reads meanwhile sees the old pages, with zeros where the file has grown. So threads take turns: a reader is answered
when the one that was told before him sleeps again, and who only looks hears of new data when the reader sleeps. To drop
the pages from here instead would make the answers void that are under way, and readers would go on with the old size.

This is as good as /proc tells what a thread does: nobody is waited for longer than some 50 ms, nor unseen.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

import trio

from fusefs.mount.arrival import LOOK_S, LOOKS_MAX, ran_ns, sleeps

DROPPING_S = 1.0  # by then it is done
INODES_MAX = 4096


class _Told(NamedTuple):
    thread: int
    reads: bool
    at_s: float
    ran_ns: int | None  # how long a reader had run until then


class Dropping:
    """Who was told last of new data of each inode."""

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self._clock_s = clock_s
        self._told: OrderedDict[int, _Told] = OrderedDict()

    def __bool__(self) -> bool:
        """Whether anybody was, lately."""
        while self._told and next(iter(self._told.values())).at_s < self._clock_s() - DROPPING_S:
            self._told.popitem(last=False)
        return bool(self._told)

    def __contains__(self, ino: int) -> bool:
        return ino in self._told

    def begins(self, ino: int, thread: int, *, reads: bool) -> None:
        """This thread is told now. ``reads``: it has asked by read(2)."""
        self._told.pop(ino, None)
        self._told[ino] = _Told(thread, reads, self._clock_s(), ran_ns(thread) if reads else None)
        if len(self._told) > INODES_MAX:
            self._told.popitem(last=False)

    def done(self, ino: int) -> None:
        """The pages are gone."""
        self._told.pop(ino, None)

    async def turn(self, ino: int, thread: int, *, reads: bool, news: bool) -> bool:
        """Return when a thread may be answered, and whether it had to wait. ``news``: the answer tells of new data.
        Without them, who only looks waits until the reader has run: to overtake him would be to take his place."""
        told = self._told.get(ino)
        if told is None or told.thread == thread or not (reads or told.reads):
            return False
        looks = 0
        while looks < LOOKS_MAX and self._told.get(ino) is told and not sleeps(told.thread):
            if not reads and not news and ran_ns(told.thread) != told.ran_ns:
                return looks > 0
            looks += 1
            await trio.sleep(LOOK_S)
        if self._told.get(ino) is told:
            self.done(ino)
        return looks > 0
