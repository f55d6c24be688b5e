"""Who may cache what: the leader's table of leases. Pure; time and sending are the caller's.

A lease says: this session is told before anybody is told otherwise. A mutation is applied first; then every other
session that holds a lease on an inode it touched is recalled, and until all of them have acknowledged (or their
leases have run out) neither the mutation is answered nor is anybody shown the inode. So for everyone an inode
changes at the moment in which the last old view of it is gone; each of several at its own. (Most are recalled once
before, so that none is left by then: ``foresee``.)

The session that made the change serves its old view until the answer reaches it. So what it touched stays
*unsettled* until it shows, by ``Settled`` or the ``lowest_unacked`` of a later request, that it has the answer; whoever
else asks before that has it recalled from that session too, like from any other. A session that works alone is never
asked, nor is one that has said with the change that it shows no old view of it meanwhile (``Submit.settled``), as long
as others only look: after another change its answer is old when it arrives, and must not be believed.

Whoever owes an acknowledgement is still answered (rule 5: a recall waits for nobody who waits for the leader), but
without a lease. A session's leases end together, ``lease_s`` after its last grant or renewal; the leader waits
``margin_s`` longer, and longer still by the journey of the answer, because it counts from replying and the holder
from sending.

What is not acknowledged yet is in ``metadata.debts``. No two recalls within days have one number, nor ever two of
different leaders: else the late acknowledgement of one would be taken for that of another.

A lease of which the session is the only holder may be *exclusive*. Then the session changes the inode by itself and
brings the changes later, in its journal. So the recall of an exclusive lease comes *before* what conflicts with it: a
reader is answered from the state after the acknowledgement, and a mutation is not even proposed before (``seize``,
``Debts.unsaid``). From when a mutation is proposed until it is applied nobody else is given what it touches exclusively
(``pend``). An exclusive lease ends with its acknowledgement, its inode or a fence in the log, never by time alone: who
is silent until its leases have ended keeps them as long as nobody needs them, so a machine that slept loses nothing.
An inode that two want to change is given to nobody exclusively for a while. And nobody has any lease on a directory in
which several change names in turns (``contend``). Neither holds where their turns are long, or are made so
(``metadata.sharing``). A shared lease with a delegation of locks ends as an exclusive one (``metadata.delegations``).

A new leader answers nobody until each session has named its term, or is fenced (``in_grace``, ``metadata.grace``).
Before a session does, it brings its journal, or tells which inodes that is about: those it has exclusively then
(``reclaim``), as under the leader that it changed them under, and nobody has been shown them meanwhile.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence

from metadata.debts import Debt, Debts, Fire, Recall
from metadata.delegations import Delegations
from metadata.grace import Grace
from metadata.holdings import Holdings, Owners
from metadata.sharing.cooling import Cooling
from metadata.sharing.precedence import Precedence
from metadata.sharing.timeslices import TimeSlices
from metadata.sharing.turns import Turns
from node.wire.limits import LAPSE_WORK_MAX, RECALLS_BITS

SURPLUS_SHARE = 100  # of the leases that a session may hold, one in so many is recalled when they are too many

READING_COOLS = 0.1  # of the time for which two who change an inode are kept from having it exclusively


class LeaseTable:
    """Leases, recalls and those who wait for them, of one leadership after another."""

    def __init__(
        self, lease_s: float, margin_s: float, per_session_max: int, *, cool_s: float = 1.0, contend_s: float = 0.3
    ) -> None:
        """The owner has to have sessions fenced (``unfenced``). ``contend_s``: two who change names in one directory
        within this time do it in turns."""
        self._lease_s = lease_s
        self._margin_s = margin_s
        self._max = per_session_max
        self._cool_s = cool_s
        self._contend_s = contend_s
        self.term = 0  # of this leadership, 0: none
        self.grace = Grace()
        self.holdings = Holdings()
        self._until_s: dict[int, float] = {}  # session -> when its leases have ended for certain
        self.lapsed: dict[int, int] = {}  # session -> RenewSessionReply.lapsed
        self.debts = Debts()
        self._unsettled: dict[int, tuple[int, int]] = {}  # inode -> (session, sequence) of its last change
        self._blank: set[int] = set()  # of these, those of which that session shows no old view
        self._changes: dict[int, deque[tuple[int, tuple[int, ...]]]] = {}  # session -> (sequence, inodes), in order
        self._exclusive = Owners()
        self.delegations = Delegations()
        self._pending: dict[int, list[int]] = {}  # inode -> sessions with mutations of it that are not applied yet
        self._applying: dict[int, list[Fire]] = {}  # inode -> who waits until nothing is pending
        self._behind: dict[int, int] = {}  # inode that one of them is about -> the inode that he waits at
        self._wanted: Counter[int] = Counter()  # inode -> how many mutations of it wait for acknowledgements
        self.cooling = Cooling()
        self._turns = Turns()
        self.slices = TimeSlices()
        self.precedence = Precedence()
        self._silent: set[int] = set()  # their time is over, their exclusive leases stand
        self._condemned: set[int] = set()  # a fence is on its way to them: whatever they are granted would end with it
        self._number = 0
        self.counts = {
            "grants": 0, "recalls": 0, "recalled_again": 0, "broken": 0, "seized": 0, "fenced": 0, "reclaimed": 0,
            "given": 0,
        }  # fmt: skip

    # --- leadership -------------------------------------------------------------------------------------------

    def begin(self, term: int, sessions: Iterable[int], now_s: float) -> None:
        """This leadership begins; ``sessions`` are all registered ones."""
        assert not self.term
        self.term = term
        self.grace.begin(sessions, now_s + self._lease_s + self._margin_s)

    def end(self) -> None:
        """The leadership is over; those who wait are answered by whoever failed them."""
        self.term = 0
        self.holdings = Holdings()
        self._until_s.clear()
        self.lapsed.clear()
        self.debts.clear()
        self._exclusive = Owners()
        self.delegations = Delegations()
        self._pending.clear()
        self._applying.clear()
        self._behind.clear()
        self._wanted.clear()
        self.cooling.clear()
        self._turns.clear()
        self.slices.clear()
        self.precedence.clear()
        self._silent.clear()
        self._condemned.clear()
        self._unsettled.clear()
        self._blank.clear()
        self._changes.clear()
        self.grace.end()

    def reclaim(self, session: int, inos: Iterable[int], now_s: float) -> bool:
        """The session changed these inodes under exclusive leases of an earlier leader. Whether it has them so again:
        while it has not named this term nothing is granted to anybody, so nobody else has been given them."""
        if not self.grace.taking_over(session, now_s):
            return False
        self.keep(session, inos, now_s)
        self.counts["reclaimed"] += 1
        return True

    def keep(self, session: int, inos: Iterable[int], now_s: float) -> None:
        """The session has these exclusively without a grant. What it is giving back already it has so until that is
        acknowledged. Another may have claimed the same, who has not heard that giving it back was executed. Whose it is
        cannot be told, so this one is recalled, along with what is ``unanswered``, and both are waited for."""
        vacant, owed = [], self.debts.owed
        for ino in dict.fromkeys(inos):
            owner = self._exclusive.get(ino)
            if owner not in (None, session) or (ino in owed and self.debts.on((ino,), session)):
                self.recall(session, (ino,))
            if ino in owed:
                self.debts.harden(ino)
            elif owner is None:
                vacant.append(ino)
        self.holdings.add(session, vacant)
        self._exclusive.add(session, vacant)
        self.prolong(session, now_s)

    @property
    def in_grace(self) -> bool:
        """Whether an earlier leader's lease may still be in force."""
        return bool(self.grace)

    # --- grants -----------------------------------------------------------------------------------------------

    def free(self, session: int, inos: Sequence[int], now_s: float) -> bool:
        """Whether none of these is being recalled, is another's alone, or is leased to nobody."""
        owed = self.debts.owed
        if owed and any(ino in owed for ino in inos):
            return False
        others = [ino for ino in inos if not self.slices.entitles(ino, session)] if self.slices else inos
        return not self._exclusive.of_others(inos, session) and not self._turns.contended(others, now_s)

    def grant(self, session: int, inos: Sequence[int], now_s: float) -> bool:
        """Lease all of ``inos`` to the session, or none: where one is not ``free``."""
        if self.grace or not self.term or session in self._condemned or not self.free(session, inos, now_s):
            return False
        self.holdings.add(session, inos)
        self.counts["grants"] += len(inos)
        self.prolong(session, now_s)
        return True

    def own(self, session: int, inos: Iterable[int], now_s: float) -> tuple[int, ...]:
        """Make leases exclusive that were just granted; return those that cannot be."""
        shared, sliced = [], bool(self.slices)
        owned: dict[int, None] = {}
        for ino in inos:
            if ino in owned or self._exclusive.get(ino) == session:
                continue
            if (
                len(self.holdings.holders(ino)) > 1
                or (ino in self._pending and any(other != session for other in self._pending[ino]))
                or ino in self._behind  # who waits would have to take it back, and then to queue anew
                or ino in self._wanted
                or self._unsettled.get(ino, (session, 0))[0] != session
                or (self.cooling.bars(ino, session, now_s) and not self.slices.entitles(ino, session))
                or (sliced and self.slices.reserved(ino, session, now_s))
                or (self.precedence and self.precedence.covers((ino,)))
            ):
                shared.append(ino)
            else:
                owned[ino] = None
                self.slices.owned(ino, session, now_s)
        self._exclusive.add(session, owned)
        return tuple(shared)

    def delegate(self, session: int, ino: int) -> bool:
        """Let a lease that was just granted cover shared locks. The state has no exclusive one of another session's."""
        return not self.precedence.covers((ino,)) and self.delegations.grant(session, ino)

    def prolong(self, session: int, now_s: float) -> None:
        """A grant or renewal is answered now: all leases of the session last that much longer."""
        self._silent.discard(session)
        self._until_s[session] = now_s + self._lease_s + self._margin_s

    def surplus(self, session: int) -> tuple[int, ...]:
        """Inodes to recall because the session holds too many: the least recently used. Few at a time, because it
        remembers what was recalled lately, and believes no answer that is on its way once that is too much."""
        beyond = self.held(session) - self._max
        return self.holdings.oldest(session, beyond + self._max // SURPLUS_SHARE) if beyond > 0 else ()

    def may_hold(self, session: int) -> bool:
        """Whether the session may hold leases, so that what it owes ends by time or by a fence."""
        return session in self._until_s or session in self._silent

    def holds(self, session: int, ino: int) -> bool:
        """Whether a session has a lease on an inode."""
        return ino in self.holdings.of(session)

    def held(self, session: int) -> int:
        """How many leases a session holds."""
        return len(self.holdings.of(session))

    # --- recalls ----------------------------------------------------------------------------------------------

    def change(
        self, inos: tuple[int, ...], by: int, sequence: int, *, journal: bool = False, settled: Collection[int] = ()
    ) -> list[Recall]:
        """Request ``sequence`` of session ``by`` changed these inodes. Return the recalls to send to others.
        ``journal``: the session knew that before. Of those that are ``settled`` it shows no old view."""
        recalls = self.vacate(inos, by)
        if by in self._until_s and not journal:  # one that holds nothing serves no old view
            held = self.holdings.of(by)  # nor of a directory that it has no lease on
            inos = tuple([ino for ino in inos if ino in held or not self._turns.known(ino)])
            for ino in inos:
                if ino in settled and (ino not in self._unsettled or ino in self._blank):
                    self._blank.add(ino)
                else:
                    self._blank.discard(ino)
                self._unsettled[ino] = (by, sequence)
            self._changes.setdefault(by, deque()).append((sequence, inos))
        return recalls

    def freed(self, inos: Iterable[int], by: int) -> None:
        """These have ceased to exist, so nothing can be brought of them any more: nobody is fenced for their recall."""
        for session, mine in self._others(inos, by).items():
            for ino in mine:
                self._release(session, ino)
            if session not in self._silent:
                self.holdings.add(session, mine)

    def vacate(self, inos: Sequence[int], by: int, *, owners_only: bool = False) -> list[Recall]:
        """Recall these from all but one who have leases on them, or may be about to get an old view. ``by`` 0:
        the leader has changed them by itself, as when it removes the rows of a hole."""
        if owners_only:
            inos = [ino for ino in inos if self._exclusive.get(ino) is not None]
        affected = self._others(inos, by)
        for ino in inos:
            last = self._unsettled.get(ino)
            if last is not None and last[0] != by and ino not in affected.get(last[0], ()):
                affected.setdefault(last[0], []).append(ino)
        return [self.recall(session, tuple(mine), wanted=bool(by)) for session, mine in affected.items()]

    def foresee(self, inos: Sequence[int], by: int) -> list[Recall]:
        """A mutation that was just proposed will probably change these: recall them now. Not behind another's, which
        may make it fail. Nor a delegation: for that a silent session is fenced, which no guess may bring about."""
        if any(other != by for ino in inos for other in self._pending.get(ino, ())):
            return []
        return self.vacate([ino for ino in inos if not self.delegations.holders(ino)], by)

    def contend(self, directories: Iterable[int], by: int, now_s: float) -> None:
        """A session is about to change names in these. Where several do that in turns, none of them gets anything out
        of leases on the directory: each change would wait for the others to forget what they have just looked at. So
        nobody has any for a while."""
        for ino in directories:
            self._turns.change(ino, by, now_s, self._contend_s, alone=self.holdings.holders(ino) in ((), (by,)))

    def come(self, inos: Iterable[int], asking: int, now_s: float) -> None:
        """``asking`` comes with a request about these. Where its turn is long it may have leases."""
        for ino in dict.fromkeys(inos):
            wanted = self.cooling.bars(ino, asking, now_s) or self._turns.known(ino)
            if wanted and self._turns.come(ino, asking, now_s):
                self.cooling.end(ino)

    def expect(self, ino: int, now_s: float, heir: int = 0) -> None:
        """Others are about to look at an inode: nobody has it exclusively, as if they just had; but for the ``heir``,
        where he claims it."""
        if not self.cooling.lasts(ino, now_s + self._cool_s * READING_COOLS):
            self.cooling.begin((ino,), self._cool_s * READING_COOLS, now_s, taker=heir)

    def interrupted(self, inos: Iterable[int], now_s: float) -> None:
        """Others have locks on these, so whoever comes now does not begin his turn."""
        self.cooling.begin([ino for ino in inos if self._turns.interrupted(ino)], self._cool_s, now_s)

    def _others(self, inos: Iterable[int], asking: int) -> dict[int, list[int]]:
        """Who else holds leases on these, and on which."""
        affected: dict[int, list[int]] = {}
        for ino in inos:
            for session in self.holdings.holders(ino):
                if session != asking:
                    affected.setdefault(session, []).append(ino)
        return affected

    def sharers(self, inos: Iterable[int], asking: int) -> dict[int, list[int]]:
        """The same, of those that nobody has exclusively. Not who is silent, and so has only a delegation left: he
        would be fenced for a claim or its roll call, and that may be a guess."""
        others = self._others([ino for ino in dict.fromkeys(inos) if self._exclusive.get(ino) is None], asking)
        return {session: mine for session, mine in others.items() if session not in self._silent}

    def claim(self, inos: Sequence[int], asking: int, now_s: float) -> list[Recall]:
        """``asking`` is about to change these inodes by itself: recall what others hold and may only look at, and what
        they may change where turns are long."""
        affected = self.sharers(inos, asking)
        self.cooling.claim(inos, asking)
        if self.slices.in_slice(asking, now_s):  # the jobs of a spool go round with it
            for ino in inos:
                self.cooling.end(ino)
            return self.vacate([ino for ino in inos if self._goes_round(ino, asking, now_s)], asking)
        long = self.seize([ino for ino in inos if self._turns.long(ino, now_s, again=True)], asking, now_s)
        return long + [self.recall(session, tuple(mine)) for session, mine in affected.items()]

    def _goes_round(self, ino: int, asking: int, now_s: float) -> bool:
        """Whether who has a time slice may claim this from all others. No roll call has shown that they are there, so
        not a delegation that he only guesses at: its holder might be fenced for that."""
        if self.slices.entitles(ino, asking):
            return True
        delegated = any(session != asking for session in self.delegations.holders(ino))
        return not delegated and not self.slices.reserved(ino, asking, now_s)

    def arrived(self, session: int, sequence: int, inos: Iterable[int]) -> None:
        """The session shows nothing of these that is older than its request ``sequence``."""
        for ino in inos:
            if self._unsettled.get(ino) == (session, sequence):
                del self._unsettled[ino]
                self._blank.discard(ino)

    def settle(self, session: int, lowest_unacked: int) -> None:
        """The session has the answers to all its requests below ``lowest_unacked``."""
        changes = self._changes.get(session)
        while changes and changes[0][0] < lowest_unacked:
            self.arrived(session, *changes.popleft())

    def demand(self, inos: Iterable[int], asking: int) -> list[Recall]:
        """``asking`` wants to see these inodes: recall what others changed and may not know to be changed. 0: it may
        be that nobody does."""
        if not self._unsettled:
            return []
        affected: dict[int, list[int]] = {}
        for ino in inos:
            last = self._unsettled.get(ino)
            if last is not None and last[0] != asking and ino not in self._blank:
                affected.setdefault(last[0], []).append(ino)
        return [self.recall(session, tuple(mine), wanted=bool(asking)) for session, mine in affected.items()]

    def recall(self, session: int, inos: tuple[int, ...], *, wanted: bool = True) -> Recall:
        """Take leases from a session: it owes an acknowledgement. Unless they are ``wanted`` by another, it is not
        fenced for that before somebody waits for it."""
        inos = tuple(dict.fromkeys(inos))  # a session may name one twice that it gives back
        number = self._next_number()
        self.debts.incur((session, number), inos, [ino for ino in inos if self._release(session, ino)], wanted=wanted)
        for ino in inos:
            if self._unsettled.get(ino, (0, 0))[0] == session:
                del self._unsettled[ino]
                self._blank.discard(ino)
        self.counts["recalls"] += 1
        return session, number, inos

    def _next_number(self) -> int:
        """They go round, after days at the soonest: mounts read the term off the bits above."""
        self._number = self.term << RECALLS_BITS | (self._number + 1) % (1 << RECALLS_BITS)
        return self._number

    def give(self, session: int, inos: tuple[int, ...], now_s: float) -> Recall:
        """The session gives leases back with what it brings now: it owes that this is executed. Nobody else has them
        exclusively for a while, because it may look again."""
        self.cooling.begin(inos, self._cool_s * READING_COOLS, now_s, spared=session)
        self.counts["given"] += 1
        self.prolong(session, now_s)  # if it was away, it would be fenced for owing this before that can be executed
        return self.recall(session, inos)

    def given(self, session: int, number: int, inos: Collection[int]) -> None:
        """It was executed. Recalls of the same that were on their way need no other answer."""
        for _, other, recalled in self.debts.outstanding(session):
            if other == number or all(ino in inos for ino in recalled):
                self.debts.acknowledge(session, other)

    def _release(self, session: int, ino: int) -> bool:
        """Take a lease from the table; return whether the session may have done something by right of it."""
        self.holdings.discard(session, ino)
        return self._exclusive.discard(session, ino) | self.delegations.release(session, ino)

    def exclude(self, inos: Iterable[int], asking: int) -> list[Recall]:
        """``asking`` wants exclusive locks of these, or to know what is in their way: recall others' delegations."""
        delegates = [(session, ino) for ino in dict.fromkeys(inos) for session in self.delegations.holders(ino)]
        return [self.recall(session, (ino,)) for session, ino in delegates if session != asking]

    def seize(self, inos: Iterable[int], asking: int, now_s: float, *, reading: bool = False) -> list[Recall]:
        """``asking`` is about to see or to change these inodes: recall what others may change by themselves. Who only
        looks keeps them from it for a shorter while: they wait for the service with each write meanwhile.
        ``asking`` 0: as in ``demand``."""
        if not self._exclusive:
            return []
        affected = self._exclusive.of_others(dict.fromkeys(inos), asking)
        seized = [ino for mine in affected.values() for ino in mine if reading or not self._turns.long(ino, now_s)]
        for_s = self._cool_s * READING_COOLS if reading else self._cool_s
        self.cooling.begin(seized, for_s, now_s, taker=asking, looked=reading)
        self.counts["seized"] += len(affected)
        return [self.recall(owner, tuple(mine), wanted=bool(asking)) for owner, mine in affected.items()]

    def others_own(self, session: int) -> bool:
        """Whether anybody else may change anything by itself, or had to say so and has not."""
        return bool(self.debts.exclusive) or self._exclusive.others_than(session)

    def unanswered(self, now_s: float) -> list[Recall]:
        """Recalls to be sent once more. Not to a session whose leases have ended, until it is back."""
        found = self.debts.unanswered(now_s, but=self._silent)
        self.counts["recalled_again"] += len(found)
        return found

    # --- mutations under way ----------------------------------------------------------------------------------

    def pend(self, session: int, inos: Iterable[int], locked: Iterable[int] = ()) -> None:
        """A mutation of these inodes is proposed now; on those that are ``locked`` it wants exclusive locks."""
        self.delegations.pend(locked)
        for ino in inos:
            self._pending.setdefault(ino, []).append(session)

    def unpend(self, session: int, inos: Iterable[int], locked: Iterable[int] = ()) -> None:
        """It was applied, or never will be."""
        self.delegations.unpend(locked)
        for ino in inos:
            pending = self._pending.get(ino)
            if pending is None or session not in pending:
                continue  # of an earlier leadership
            pending.remove(session)
            if not pending:
                del self._pending[ino]
                if waiting := self._applying.pop(ino, None):
                    self._behind = {one: at for one, at in self._behind.items() if at != ino}
                    for fire in waiting:
                        fire()

    def wait_paid(self, debts: set[Debt], fire: Fire, about: Collection[int]) -> None:
        """Call ``fire`` when these are paid. Until then nobody gets exclusively what the waiter is ``about``: else each
        of two busy owners might have his inode again by the time that the other one has given his back."""

        def paid() -> None:
            self._wanted.subtract(about)
            for ino in [ino for ino in about if not self._wanted[ino]]:
                del self._wanted[ino]
            fire()

        self._wanted.update(about)
        self.debts.wait(debts, paid)

    def applying(self, inos: Iterable[int]) -> int:
        """One of the inodes with a mutation under way; 0: there is none."""
        if not self._pending:
            return 0
        return next((ino for ino in inos if ino in self._pending), 0)

    def wait_applied(self, ino: int, fire: Fire, about: Iterable[int] = ()) -> None:
        """Call ``fire`` when nothing is under way on this inode. Who comes for what the waiter is ``about`` waits
        ``behind`` it: else that moment might never come, or the waiter go to and fro between two queues."""
        self._applying.setdefault(ino, []).append(fire)
        for one in about:
            self._behind.setdefault(one, ino)

    def behind(self, inos: Iterable[int]) -> int:
        """The inode at which a mutation of these has to wait behind an earlier one; 0: it need not."""
        return next((self._behind[ino] for ino in inos if ino in self._behind), 0) if self._behind else 0

    # --- ends -------------------------------------------------------------------------------------------------

    def lapse(self, now_s: float) -> list[int]:
        """Break the leases that have ended, and note when grace is overdue. Returns the sessions that owed something.
        Where many have ended at once some are left for the next time: later is always safe."""
        self._turns.forget(now_s, self._contend_s)
        self.precedence.lapse(now_s)
        self.grace.lapse(now_s)
        broken, work = [], 0
        for session in list(self._until_s):
            # Looked up each time: dropping one session answers others, and a grant in that answer counts.
            if now_s < self._until_s.get(session, now_s + 1):
                continue
            if work >= LAPSE_WORK_MAX:
                break
            work += self.held(session) + len(self.debts.recalls)
            if self.debts.outstanding(session):
                broken.append(session)
            self._silence(session)
        self.counts["broken"] += len(broken)
        return broken

    def _silence(self, session: int) -> None:
        """The session's time is over. Its exclusive leases and delegations stand, and what it owes of such, until it is
        fenced."""
        mine = {
            ino for ino in self.holdings.of(session)
            if self._exclusive.get(ino) == session or session in self.delegations.holders(ino)
        }
        owed = {debt for debts in self.debts.exclusive.values() for debt in debts if debt[0] == session}
        if mine or owed:
            self._silent.add(session)
        self.lapsed[session] = self._next_number()
        self._drop(session, mine, owed)

    def unfenced(self) -> list[int]:
        """Sessions that must be fenced in the log, and then be reported by ``fenced`` or ``ended``, before others can
        go on. Who comes back before that is granted nothing."""
        self._condemned.update(self._silent & self.debts.pressed(), self.grace.overdue())
        return sorted(self._condemned)

    def fenced(self, session: int) -> None:
        """What the session brings from now on is refused: its leases of this and of earlier leaders are over."""
        self.counts["fenced"] += 1
        self.ended(session)

    def ended(self, session: int) -> None:
        """The session holds nothing any more, of no leader."""
        self._condemned.discard(session)
        self.lapsed.pop(session, None)
        self.drop(session)
        self.grace.clear(session)

    def drop(self, session: int) -> None:
        """The session's leases are over: they ended by time, or it said so by ending."""
        self._silent.discard(session)
        self._drop(session)

    def _drop(self, session: int, inos: Collection[int] = (), debts: Collection[Debt] = ()) -> None:
        """End all leases and debts of a session but these. They stand all the time: who waited is answered in here."""
        for ino in [ino for ino in self.holdings.of(session) if ino not in inos]:
            self._release(session, ino)
        self._until_s.pop(session, None)
        for sequence, changed in self._changes.pop(session, ()):
            self.arrived(session, sequence, changed)
        for debt in [debt for debt in self.debts.recalls if debt[0] == session and debt not in debts]:
            self.debts.acknowledge(*debt)

    def statistics(self) -> dict[str, float]:
        """Counters and gauges."""
        return {
            "leases": len(self.holdings),
            "exclusive": len(self._exclusive),
            "delegated": len(self.delegations),
            "owed": len(self.debts.recalls),
            "released": self.debts.released,
            "doubtful": len(self.grace),
            "time_slices": self.slices.count,
            "time_slice_stretch": self.slices.stretch,
            "precedences": self.precedence.count,
            **self.counts,
        }
