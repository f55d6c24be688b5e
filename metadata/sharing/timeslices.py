"""Inodes that several sessions change as fast as they can: each has them for a slice of time. Pure; only speed depends
on it.

Else they would be nobody's, and each change an entry of the log. To hand them over costs about as much as a few such
changes, and in a slice there is time for many. GFS2 has a minimum hold time for its locks for the same reason.

All that happens here is that requests wait, before anything is done about them, as they might have on their way; that
leases are recalled; and that whose slice it is may have an inode exclusively although others want it. Only those wait
who have changed it: who merely looks is served at once.

* What the same sessions change goes round together, in one *rota*: the directories of a spool, a database and the
  directory of its journal. Else each would spend his slice of one waiting for another.
* To lock exclusively is a change too. Who still has a lock when his slice ends does not wait, and the next slice begins
  when he has given it up. So no convoy forms, in which each hands the lock on through the log and queues again.
* Whether it pays only trying can tell. It does not where each waits for the other's change, or has other work between
  his own. So slices end where nobody is busy in them, or fewer changes are made than before, and are tried again after
  a longer pause each time.
* A handover consists of entries of the log, and so do the syncs in a slice. Where those take long, as on slow disks or
  busy hosts, both are stretched: else a slice would end within its first transaction, or before it has begun. But a
  long slice is only for who was busy in his last: others would wait for one who has come for a single change.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

SLICE_S = 0.01  # from when he has the first inode; for each inode and each table of locks that has to be handed over
SLICES_MAX = 3  # of that length in one
LONGER = 2  # times, where more than two take part: handovers would take most of the time. Two are to wait briefly
HANDOVER_S = 0.04  # for that to come about, at most; and as long again for locks to be given up
LINGER_S = 0.004  # for what follows an unlock, as removing a lock file does
ENTRY_S = 0.0015  # the times here are for changes through the log that take so long, or less
STRETCH_MAX = 6.0
STRETCH_STEP = 1.25  # by each such change, up or down: so it follows their median, and one that stalls does little
CHANGES = 4  # through the log, by each of two sessions: then slices begin
LOCKED = 32  # changes through the log under the same locks: then these are taken to stay, and are not waited for
QUIET_S = 0.1  # without a change or a slice: then all is as at first
UNUSED = 3  # slices in a row, of one session or of all: then he takes no part any more, or nobody does
TRIAL = 12  # slices, whose changes are compared with those of before
CHANGERS_MAX = 8  # more would wait too long for their turn, and get more out of sharing the log's syncs
PAUSE_S_MIN, PAUSE_S_MAX = 1.0, 16.0
ROTA_INODES_MAX = 32
INODES_MAX = 1024

Fire = Callable[[], None]


class Handover(Protocol):
    """What slices need of leases and locks."""

    def has_locks(self, inos: Sequence[int], session: int) -> bool:
        """Whether a session holds a lock on one of these, or waits for one."""

    def unlocked(self, inos: Sequence[int], session: int) -> bool:
        """Whether certainly no other does. Who decides about that by himself is asked back."""

    def vacate(self, inos: Sequence[int], locked: Sequence[int], session: int) -> None:
        """Recall these from all others, and tell the session that its turn at them and the ``locked`` ones begins."""


@dataclass(slots=True)
class _Pace:
    since_s: float
    changes: int = 0

    def per_s(self, now_s: float) -> float:
        return self.changes / max(now_s - self.since_s, SLICE_S)


@dataclass(slots=True)
class _Inode:
    at_s: float  # of the last change through the log
    pace: _Pace  # of those, since it was quiet or had slices
    changers: dict[int, int] = field(default_factory=dict)  # session -> how many of them
    locked: int = 0  # for so many more it counts as changed under locks that come and go
    before_per_s: float = 0.0  # the pace when slices began
    unchanged: int = 0  # slices in a row
    pause_s: float = 0.0
    paused_s: float = -math.inf  # until when there are none

    def restart(self, now_s: float) -> None:
        self.changers.clear()
        self.at_s, self.pace, self.locked, self.unchanged = now_s, _Pace(now_s), 0, 0

    def pause(self, now_s: float) -> None:
        self.pause_s = min(max(2 * self.pause_s, PAUSE_S_MIN), PAUSE_S_MAX)
        self.paused_s = now_s + self.pause_s


@dataclass(slots=True, eq=False)
class _Rota:
    at_s: float  # of the last change or slice
    pace: _Pace  # in this trial
    inodes: dict[int, _Inode] = field(default_factory=dict)
    holder: int = 0  # whose slice it is, or was last
    former: int = 0  # and before that
    barred: bool = False  # he waits for others to give up their locks
    owned: bool = False  # he has had an inode in it
    until_s: float = -math.inf
    waiting: dict[int, list[Fire]] = field(default_factory=dict)  # by session, in the order in which they came
    tried: int = 0  # slices in this trial
    unused: int = 0  # slices since anybody was busy
    unused_by: dict[int, int] = field(default_factory=dict)  # a session's, since it was, or has gone through the log
    come: set[int] = field(default_factory=set)  # those whose turn it has been in this trial
    busy: set[int] = field(default_factory=set)  # those who have made good use of the inodes since their last began
    earned: bool = False  # the holder was one of them

    @property
    def changers(self) -> set[int]:
        return {session for inode in self.inodes.values() for session in inode.changers}

    @property
    def locked(self) -> list[int]:
        return [ino for ino, inode in self.inodes.items() if inode.locked]

    def slice_s(self, stretch: float) -> float:
        """Two that take no locks lose little by a handover, so theirs are not stretched."""
        locked, several = len(self.locked), len(self.changers) > 2
        plain_s = SLICE_S * min(len(self.inodes) + locked, SLICES_MAX) * (LONGER if several else 1)
        return plain_s * stretch if self.earned and (several or locked) else plain_s

    def changed_by(self, session: int) -> list[int]:
        return [ino for ino, inode in self.inodes.items() if session in inode.changers]

    def dismiss(self, session: int) -> None:
        """He takes no part until he changes one of the inodes through the log again."""
        self.unused_by.pop(session, None)
        self.busy.discard(session)
        for inode in self.inodes.values():
            inode.changers.pop(session, None)


class TimeSlices:
    """Of one leader. ``due`` has to be called at ``next_s``, and soon after ``on_sooner`` was told. ``handover`` has to
    be set before anything is ``changed``."""

    handover: Handover

    def __init__(self) -> None:
        self._changed: dict[int, _Inode] = {}  # the oldest first
        self._sliced: dict[int, _Rota] = {}  # by inode
        self._rotas: list[_Rota] = []
        self.on_sooner: Fire = lambda: None
        self.count = 0
        self.stretch = 1.0

    def __bool__(self) -> bool:
        return bool(self._rotas)

    def clear(self) -> None:
        """Forget all; those who wait are not told."""
        self._changed.clear()
        self._sliced.clear()
        self._rotas.clear()

    # --- what is noticed --------------------------------------------------------------------------------------

    def logged(self, took_s: float) -> None:
        """A change has taken so long from when it was proposed until it was applied."""
        stretch = self.stretch * (STRETCH_STEP if took_s > ENTRY_S * self.stretch else 1 / STRETCH_STEP)
        self.stretch = min(max(stretch, 1.0), STRETCH_MAX)

    def changed(self, inos: Iterable[int], by: int, now_s: float, *, locks: bool = False) -> None:
        """A session has these changed through the log, or ``locks`` them there."""
        for ino in inos:
            rota, known = self._sliced.get(ino), self._changed.pop(ino, None)
            inode = self._changed[ino] = rota.inodes[ino] if rota else known or _Inode(now_s, _Pace(now_s))
            if len(self._changed) > INODES_MAX:
                del self._changed[next(iter(self._changed))]
            if rota is None and now_s > inode.at_s + QUIET_S:
                inode.restart(now_s)
            inode.at_s, inode.unchanged = now_s, 0
            (rota or inode).pace.changes += 1
            if now_s < inode.paused_s:
                continue
            inode.locked = LOCKED if locks else max(inode.locked - 1, 0)
            inode.changers[by] = inode.changers.get(by, 0) + 1
            if rota is not None:
                rota.at_s, rota.unused_by[by] = max(rota.at_s, now_s), 0
                if len(rota.changers) > CHANGERS_MAX:
                    self._give_up(rota, now_s)
            elif len(inode.changers) > CHANGERS_MAX:
                inode.restart(now_s)
                inode.pause(now_s)
            elif len(eager := {session for session, count in inode.changers.items() if count >= CHANGES}) > 1:
                self._join(ino, inode, eager, now_s)

    def _join(self, ino: int, inode: _Inode, eager: set[int], now_s: float) -> None:
        rota = next((one for one in self._rotas if eager <= one.changers and len(one.inodes) < ROTA_INODES_MAX), None)
        if rota is None:
            rota = _Rota(now_s, _Pace(now_s))
            self._rotas.append(rota)
        self._sliced[ino], rota.inodes[ino], inode.before_per_s = rota, inode, inode.pace.per_s(now_s)
        rota.pace, rota.tried, rota.unused = _Pace(now_s), 0, 0  # without this one it may have had no chance
        self.on_sooner()

    def worked(self, changes: Iterable[tuple[int, int]], busy: Collection[int], session: int) -> None:
        """A session gives inodes back, and has changed each so many times by itself. Of those that are ``busy`` it has
        made good use."""
        for ino, count in changes:
            if (rota := self._sliced.get(ino)) is not None:
                rota.pace.changes += count
                rota.inodes[ino].unchanged = 0
        for ino in busy:
            if (rota := self._sliced.get(ino)) is not None and session in rota.inodes[ino].changers:
                rota.unused_by[session] = rota.unused = 0
                rota.busy.add(session)

    def stir(self) -> None:
        """Locks may have been given up, or have become known."""
        if any([rota.barred for rota in self._rotas]):
            self.on_sooner()

    # --- whose turn it is -------------------------------------------------------------------------------------

    def holds_up(self, inos: Iterable[int], session: int, now_s: float) -> int:
        """A request about these has come. Return the inode for whose slice it has to ``wait``; 0: none."""
        for ino in filter(self._sliced.__contains__, inos):
            rota = self._sliced[ino]
            if session not in rota.inodes[ino].changers or self.handover.has_locks(rota.locked, session):
                continue
            if session != rota.holder:
                if rota.waiting or now_s < rota.until_s:
                    return ino
                self._begin(rota, session, now_s)
            if rota.barred and self._sliced.get(ino) is rota:
                return ino
        return 0

    def wait(self, ino: int, session: int, fire: Fire) -> None:
        """Call ``fire`` when it is that session's turn, or it need not wait for one."""
        self._sliced[ino].waiting.setdefault(session, []).append(fire)
        self.on_sooner()

    def entitles(self, ino: int, session: int) -> bool:
        """Whether it is a session's turn at an inode."""
        return ino in self._sliced and self._sliced[ino].holder == session

    def in_slice(self, session: int, now_s: float) -> bool:
        """Whether a session has a slice now for which others wait."""
        return any([rota.holder == session and rota.waiting and now_s < rota.until_s for rota in self._rotas])

    def reserved(self, ino: int, session: int, now_s: float) -> bool:
        """Whether another has a slice of it now."""
        rota = self._sliced.get(ino)
        return rota is not None and rota.holder != session and now_s < rota.until_s

    def owned(self, ino: int, session: int, now_s: float) -> None:
        """A session has an inode exclusively from now on."""
        if self.entitles(ino, session) and not (rota := self._sliced[ino]).owned and not rota.barred:
            rota.owned, rota.until_s = True, now_s + rota.slice_s(self.stretch)
            self.on_sooner()

    @property
    def next_s(self) -> float:
        """When something is ``due``."""
        return min([rota.until_s if rota.waiting else rota.at_s + QUIET_S for rota in self._rotas], default=math.inf)

    def due(self, now_s: float) -> None:
        """Begin the next slices, and end what has become quiet."""
        fires: list[Fire] = []
        for rota in list(self._rotas):
            if rota.barred and (now_s >= rota.until_s or self._finished(rota, now_s)):
                self._admit(rota, now_s)
                fires += rota.waiting.pop(rota.holder, ())
            while rota.waiting and now_s >= rota.until_s:
                session = next(iter(rota.waiting))
                self._begin(rota, session, now_s)
                if not rota.barred:
                    fires += rota.waiting.pop(session)
            for session in [one for one in rota.waiting if self.handover.has_locks(rota.locked, one)]:
                fires += rota.waiting.pop(session)
            if not rota.waiting and (not rota.changers or now_s >= rota.at_s + QUIET_S):
                self._leave(rota, list(rota.inodes), now_s)
                self._rotas.remove(rota)
        for fire in fires:
            fire()

    def _begin(self, rota: _Rota, session: int, now_s: float) -> None:
        """It is a session's turn. It has a slice unless that is of no use, as far as can be told."""
        rota.barred = False
        if rota.unused_by.get(session, 0) >= UNUSED:
            rota.dismiss(session)
            return
        rota.come.add(session)
        self._judge(rota, now_s)
        if not rota.changed_by(session):
            return
        rota.unused_by[session] = rota.unused_by.get(session, 0) + 1
        rota.unused += 1
        rota.tried += 1
        for inode in rota.inodes.values():
            inode.unchanged += 1
        rota.earned = session in rota.busy
        rota.busy.discard(session)
        rota.former, rota.holder, rota.owned, rota.barred = rota.holder, session, False, True
        rota.at_s = rota.until_s = now_s + HANDOVER_S * self.stretch
        self.count += 1
        if self._finished(rota, now_s):
            self._admit(rota, now_s)

    def _finished(self, rota: _Rota, now_s: float) -> bool:
        """Whether others are through with what they do under locks. Who asks for his next turn is."""
        if not rota.locked:
            return True
        if not self.handover.unlocked(rota.locked, rota.holder):
            return False
        for ino in rota.locked:
            rota.inodes[ino].locked = LOCKED
        rota.until_s = min(rota.until_s, now_s + LINGER_S * self.stretch)
        return rota.former in rota.waiting

    def _admit(self, rota: _Rota, now_s: float) -> None:
        rota.barred = False
        rota.at_s = rota.until_s = now_s + HANDOVER_S * self.stretch
        self.handover.vacate(rota.changed_by(rota.holder), rota.locked, rota.holder)

    # --- whether it pays --------------------------------------------------------------------------------------

    def _judge(self, rota: _Rota, now_s: float) -> None:
        patience = UNUSED + len(rota.changers)  # in the first round they are still in each other's way
        if rota.unused >= patience:
            self._give_up(rota, now_s)
        self._leave(rota, [ino for ino, inode in rota.inodes.items() if inode.unchanged >= patience], now_s)
        if rota.tried >= TRIAL:
            if rota.pace.per_s(now_s) < sum([inode.before_per_s for inode in rota.inodes.values()]):
                self._give_up(rota, now_s)
            for session in rota.changers.difference(rota.come, rota.waiting):
                rota.dismiss(session)
            rota.pace, rota.tried, rota.come = _Pace(now_s), 0, set()
            for inode in rota.inodes.values():
                inode.pause_s = 0.0

    def _give_up(self, rota: _Rota, now_s: float) -> None:
        """Nobody takes part any more, for a while."""
        for inode in rota.inodes.values():
            inode.pause(now_s)
        self._leave(rota, list(rota.inodes), now_s)
        rota.barred = False

    def _leave(self, rota: _Rota, inos: Iterable[int], now_s: float) -> None:
        for ino in inos:
            del self._sliced[ino]
            rota.inodes.pop(ino).restart(now_s)
