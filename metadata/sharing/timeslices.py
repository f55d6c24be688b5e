"""Inodes that several sessions change as fast as they can: each has it for a slice of time. Pure; only speed depends
on it.

Else it would be nobody's, and each change an entry of the log. To hand it over costs about as much as one such change,
and in a slice there is time for many. GFS2 has a minimum hold time for its locks for the same reason.

All that happens here is that requests wait, before anything is done about them, as they might have on their way; and
that whose slice it is may have the inode exclusively although others want it. Only those wait who have changed it: who
merely looks is served at once. Whether it pays only trying can tell. It does not where each waits for the other's
change, say; so where nobody is busy in his slices they end, and are tried again after a longer pause each time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

SLICE_S = 0.01  # from when the inode is his
HANDOVER_S = 0.04  # for that to come about, at most
CHANGES = 4  # through the log, by each of two sessions: then slices begin
QUIET_S = 0.1  # without a change or a slice: then all is as at first
UNUSED = 3  # slices in a row, of one session or of all: then he takes no part any more, or nobody does
CHANGERS_MAX = 8  # more would wait too long for their turn, and get more out of sharing the log's syncs
PAUSE_S_MIN, PAUSE_S_MAX = 1.0, 16.0
INODES_MAX = 1024

Fire = Callable[[], None]


@dataclass(slots=True)
class _Changer:
    changes: int = 0  # through the log
    unused: int = 0  # his slices since the last of those, or since he was busy


@dataclass(slots=True)
class _Inode:
    at_s: float  # of the last change or slice
    changers: dict[int, _Changer] = field(default_factory=dict)
    holder: int = 0  # whose slice it is, or was last
    owned: bool = False  # he has had the inode in it
    until_s: float = -math.inf
    waiting: dict[int, list[Fire]] = field(default_factory=dict)  # by session, in the order in which they came
    unused: int = 0  # slices since anybody was busy
    pause_s: float = 0.0
    paused_s: float = -math.inf  # until when there are none

    def give_up(self, now_s: float) -> None:
        """Nobody takes part any more, for a while."""
        self.changers.clear()
        self.pause_s = min(max(2 * self.pause_s, PAUSE_S_MIN), PAUSE_S_MAX)
        self.paused_s = now_s + self.pause_s


class TimeSlices:
    """Of one leader. ``due`` has to be called at ``next_s``, and ``on_sooner`` is told when that has come closer."""

    def __init__(self) -> None:
        self._changed: dict[int, _Inode] = {}  # the oldest first
        self._sliced: dict[int, _Inode] = {}
        self.on_sooner: Fire = lambda: None
        self.count = 0

    def __bool__(self) -> bool:
        return bool(self._sliced)

    def clear(self) -> None:
        """Forget all; those who wait are not told."""
        self._changed.clear()
        self._sliced.clear()

    def changed(self, inos: Iterable[int], by: int, now_s: float) -> None:
        """A session has these changed through the log."""
        for ino in inos:
            known = self._changed.pop(ino, None)
            inode = self._changed[ino] = self._sliced.get(ino) or known or _Inode(now_s)
            if len(self._changed) > INODES_MAX:
                del self._changed[next(iter(self._changed))]
            if now_s < inode.paused_s:
                continue
            if now_s > inode.at_s + QUIET_S and ino not in self._sliced:
                inode.changers.clear()
            inode.at_s = max(inode.at_s, now_s)
            changer = inode.changers.setdefault(by, _Changer())
            changer.changes, changer.unused = changer.changes + 1, 0
            if len(inode.changers) > CHANGERS_MAX:
                inode.give_up(now_s)
            elif ino not in self._sliced and sum([one.changes >= CHANGES for one in inode.changers.values()]) > 1:
                self._sliced[ino] = inode
                self.on_sooner()

    def holds_up(self, inos: Iterable[int], session: int, now_s: float) -> int:
        """A request about these has come. Return the inode for whose slice it has to ``wait``; 0: none."""
        for ino in filter(self._sliced.__contains__, inos):
            inode = self._sliced[ino]
            if session in inode.changers and session != inode.holder:
                if inode.waiting or now_s < inode.until_s:
                    return ino
                self._begin(inode, session, now_s)
        return 0

    def wait(self, ino: int, session: int, fire: Fire) -> None:
        """Call ``fire`` when it is that session's turn, or nobody has to wait for one."""
        self._sliced[ino].waiting.setdefault(session, []).append(fire)
        self.on_sooner()

    def _begin(self, inode: _Inode, session: int, now_s: float) -> None:
        """It is a session's turn. It has a slice unless that is of no use, as far as can be told."""
        changer = inode.changers.get(session)
        if changer is None or changer.unused >= UNUSED:
            inode.changers.pop(session, None)
        elif inode.unused >= UNUSED + len(inode.changers):  # in the first round they are still in each other's way
            inode.give_up(now_s)
        else:
            changer.unused += 1
            inode.unused += 1
            inode.holder, inode.owned = session, False
            inode.at_s = inode.until_s = now_s + HANDOVER_S
            self.count += 1

    def entitles(self, ino: int, session: int) -> bool:
        """Whether it is a session's turn at an inode."""
        return ino in self._sliced and self._sliced[ino].holder == session

    def owned(self, ino: int, session: int, now_s: float) -> None:
        """A session has an inode exclusively from now on."""
        if self.entitles(ino, session) and not (inode := self._sliced[ino]).owned:
            inode.owned, inode.until_s = True, now_s + SLICE_S
            self.on_sooner()

    def busy(self, inos: Iterable[int], session: int) -> None:
        """A session has made good use of these while they were his."""
        for ino in filter(self._sliced.__contains__, inos):
            inode = self._sliced[ino]
            if session in inode.changers:
                inode.changers[session].unused = inode.unused = 0
                inode.pause_s = 0.0

    @property
    def next_s(self) -> float:
        """When something is ``due``."""
        ends = [inode.until_s if inode.waiting else inode.at_s + QUIET_S for inode in self._sliced.values()]
        return min(ends, default=math.inf)

    def due(self, now_s: float) -> None:
        """Begin the next slices, and end what has become quiet."""
        fires: list[Fire] = []
        for ino, inode in list(self._sliced.items()):
            while inode.waiting and now_s >= inode.until_s:
                session = next(iter(inode.waiting))
                fires += inode.waiting.pop(session)
                self._begin(inode, session, now_s)
            if not inode.waiting and (not inode.changers or now_s >= inode.at_s + QUIET_S):
                del self._sliced[ino]
                inode.changers.clear()
                inode.holder, inode.until_s, inode.unused = 0, -math.inf, 0
        for fire in fires:
            fire()
