"""The time in which a new leader answers nobody, and for whose sake. Pure; part of ``metadata.leases``.

Leases are a leader's memory. One that begins does not know what its predecessors granted, so until every session
has said that it holds nothing of theirs, or the longest of their leases has ended, it answers neither reads nor
mutations. That a session holds nothing *now* is not enough: an old leader's grant may still be on its way to it. So the
session has to name the new term, and takes grants of no other from then on. Those that have not named it when the
longest lease has ended are ``overdue``, and are fenced; but not while this leader is still ``taking_over`` from any.

Delegated locks cannot be kept as a journal can: their mount names no new term before it is answered. So grace lasts
while they wait at the leader or are refused, and a little longer. But not for ever for repetitions: a mount whose
timeout is shorter than this leader takes gets no answer at all.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from metadata.debts import Fire
from node.wire.limits import GRACE_LONGER_S, GRACE_REPEATED_S


class Grace:
    """Of one leadership after another."""

    def __init__(self) -> None:
        self._doubtful: set[int] = set()  # sessions that may hold leases of an earlier leader
        self._until_s = 0.0
        self._late = False
        self._waiting: list[Fire] = []
        self._bringing: list[int] = []  # a session for each proposal of delegated locks, also from before ``begin``
        self._new_locks_s: dict[int, float] = {}  # session -> since when it only repeats those

    def __len__(self) -> int:
        """For how many sessions' sake it lasts."""
        return len(self._doubtful)

    def begin(self, sessions: Iterable[int], until_s: float) -> None:
        """A leadership begins. These may hold leases of an earlier one, up to ``until_s``."""
        self._doubtful, self._until_s, self._late = set(sessions), until_s, False

    def end(self) -> None:
        """The leadership is over; those who wait are answered by whoever failed them."""
        self._doubtful.clear()
        self._waiting.clear()
        self._new_locks_s.clear()

    def awaits(self, session: int) -> bool:
        """Whether it lasts for this session's sake."""
        return session in self._doubtful

    def wait(self, fire: Fire) -> None:
        """Call ``fire`` when it has ended."""
        self._waiting.append(fire)

    def clear(self, session: int) -> None:
        """The session holds no lease of an earlier leader and will take none: it named this term, or it has ended."""
        self._doubtful.discard(session)
        if not self._doubtful and self._waiting:
            waiting, self._waiting = self._waiting, []
            for fire in waiting:
                fire()

    def taking_over(self, session: int, now_s: float) -> bool:
        """The session has brought more of what it must before it names the term. The rest, and that of others, may be
        waiting for this leader to come to it, so grace goes on. Only for what no session has without end.
        False: it has named the term already."""
        if session not in self._doubtful:
            return False
        self._until_s = max(self._until_s, now_s + GRACE_LONGER_S)
        return True

    def locks_came(self, session: int, now_s: float) -> bool:
        """The session brings delegated locks. Whether they count; then ``locks_answered`` has to be called."""
        if session in self._doubtful and now_s - self._new_locks_s.setdefault(session, now_s) > GRACE_REPEATED_S:
            return False
        self._bringing.append(session)
        return True

    def locks_answered(self, session: int, now_s: float, *, new: bool, slowly: bool) -> None:
        """They were ``new``, or a repetition, which is the leader's own fault if it answers ``slowly``."""
        self._bringing.remove(session)
        if new and session in self._doubtful:
            self._new_locks_s[session] = now_s
        if new or slowly:
            self.taking_over(session, now_s)

    def lapse(self, now_s: float) -> None:
        """Note when the time is over. That is for good."""
        if now_s >= self._until_s and self._doubtful.isdisjoint(self._bringing):
            self._late = True

    def overdue(self) -> Collection[int]:
        """Who has not named the term, once the time is over."""
        return self._doubtful if self._late else ()
