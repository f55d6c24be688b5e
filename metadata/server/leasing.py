"""Leases in a member's process: who is connected where, what is recalled, whose answer has to wait.

The rules are in ``metadata.leases``; this is their shell. It lives as long as the process and works while this
member leads and is settled.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import takewhile
from typing import NamedTuple, Optional

import trio

from metadata import api
from metadata.cover import ALL, Doubts
from metadata.leases import LeaseTable
from metadata.server.handover import Handover
from metadata.server.node import Node
from metadata.sharing.awaited import MOVED, Awaited
from metadata.sharing.followed import Followed
from metadata.sharing.forecast import forecast
from metadata.sharing.rollcall import RollCall
from metadata.state.machine import Machine, Outcome
from node.host.logging import get_logger
from node.rpc.server import Call
from node.wire.errors import Code, FsError
from node.wire.limits import LEASE_MARGIN_S, LEASES_PER_SESSION_MAX, LEASES_UNUSED_MAX, SESSION_LEASE_S

log = get_logger(__name__)

Then = Callable[[Call, Optional[Outcome], Optional[FsError]], None]
Notify = Callable[[bytes, api.Recall | api.LocksGranted], bool]


class Grant(NamedTuple):
    """What an answer grants: ``lease_term``, ``shared`` and ``locked`` of ReadReply."""

    term: int
    shared: Optional[tuple[int, ...]]
    locked: tuple[int, ...] = ()


NOTHING = Grant(0, None)
TIMER_S_MIN = 0.001


class Leasing:
    """Leases of the sessions that this leader serves."""

    def __init__(self, node: Node, machine: Machine, notify: Notify) -> None:
        self.table = LeaseTable(SESSION_LEASE_S, LEASE_MARGIN_S, LEASES_PER_SESSION_MAX)
        self.table.slices.handover = Handover(machine, self.table, self._send, self.push)
        self.doubts = Doubts()
        self._fence: Callable[[int], None] = lambda session: None
        self.expires: Callable[[int], bool] = lambda session: False  # it may end before a lease of now would
        self._awaited = Awaited()
        self._followed = Followed()
        self._roll = RollCall()
        self._node = node
        self._machine = machine
        self._notify = notify
        self._peers: dict[int, bytes] = {}  # session -> the connection that its last request came by
        self._parked: dict[int, Call] = {}  # answers that wait, the oldest first
        self._renewals: dict[int, Call] = {}  # session -> its last one that had to wait for the other members
        self._numbers = 0
        self._timed = False  # ``run`` runs

    # --- leadership -------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """This member leads and holds all that earlier leaders acknowledged."""
        sessions = [session.id for session in self._machine.sessions()]
        self.table.begin(self._node.core.term, sessions, self._node.running_s)

    def end(self) -> None:
        """This member leads no longer: whoever waits has to ask the next leader."""
        self.table.end()
        self._awaited.clear()
        self._followed.clear()
        self._roll.clear()
        self._peers.clear()
        self._renewals.clear()
        parked, self._parked = self._parked, {}
        for call in parked.values():
            call.fail(self._node.not_leader())

    def fences(self, fence: Callable[[int], None]) -> None:
        """``fence`` has a session fenced in the log."""
        self._fence = fence

    def look_after(self) -> None:
        """End what has ended by time, and recall again what is not answered."""
        self._renewals = {session: call for session, call in self._renewals.items() if not call.answered}
        for session, call in self._renewals.items():
            if self._machine.session(session) is not None:  # else nothing would ever take it from the table again
                self.renewed(session, call.request.lease_term)
        for session in self.table.lapse(self._node.running_s):
            log.warning("leases ended without an acknowledgement", session=session)
        self._drop_expired()
        for session in self.table.unfenced():
            self._fence(session)
        for recall in self.table.unanswered(self._node.running_s):
            log.info("recall is not acknowledged, and is sent again", session=recall[0], number=recall[1])
            self._send(*recall)

    async def run(self) -> None:
        """End time slices until cancelled; without this there are none. A tick of the node would be too long."""
        slices, self._timed = self.table.slices, True
        while True:
            slices.due(self._node.running_s)
            with trio.move_on_after(max(slices.next_s - self._node.running_s, TIMER_S_MIN)) as pause:
                slices.on_sooner = pause.cancel
                await trio.sleep_forever()

    # --- what sessions say ------------------------------------------------------------------------------------

    def hear(self, call: Call, session: int, lease_term: int) -> None:
        """A session asks. Raises LEASES_GONE while it holds leases of an earlier leader."""
        term = self.table.term
        if self._peers.get(session) != call.peer and (not term or self._machine.session(session) is not None):
            self._peers[session] = call.peer
            for recall in self.table.debts.outstanding(session):  # perhaps lost with the connection it was sent by
                self._send(*recall)
        if not term or not lease_term:
            return
        self._heard(session)
        if lease_term != term:
            raise FsError(Code.LEASES_GONE, f"leases of term {lease_term} ended with it, this is {term}", hint=term)
        if self.table.grace.awaits(session):
            self.doubts.add((ALL,))  # it says that it has brought all, but not to whom
        self.table.grace.clear(session)

    def _heard(self, session: int) -> None:
        if session in self._peers:
            self._roll.heard(session, self._node.running_s)

    def reclaimed(self, session: int, lease_term: int, inos: Sequence[int]) -> None:
        """A session is about to name a term, and has changed these inodes under exclusive leases of an earlier one."""
        if self.table.term and lease_term == self.table.term:
            if not self.table.reclaim(session, inos, self._node.running_s):
                log.info("what a session keeps was reclaimed already", session=session)

    def renewing(self, call: Call) -> None:
        """A renewal has come. The session's leases stand while that waits for a quorum, which a patient leader may
        lack for longer than they last."""
        self._renewals[call.request.session] = call

    def renewed(self, session: int, lease_term: int) -> int:
        """A renewal is answered now; returns the term of this leadership, for the session to adopt."""
        if lease_term and lease_term == self.table.term:
            self.table.prolong(session, self._node.running_s)
        return self.table.term

    def recalled(self, call: Call) -> None:
        """Handle Recalled."""
        request: api.Recalled = call.request
        self._heard(request.session)
        if not request.covered:
            self.doubts.add(self.table.debts.recalls.get((request.session, request.number), ()))
        self.table.cooling.spare(request.busy, request.session)
        self.table.slices.worked(request.changes, request.busy, request.session)
        self.table.slices.stir()
        self.table.debts.acknowledge(request.session, request.number)
        call.reply(api.RecalledReply())

    def settled(self, call: Call) -> None:
        """Handle Settled."""
        request: api.Settled = call.request
        self.table.arrived(request.session, request.sequence, (request.ino,))

    def unused(self, call: Call) -> None:
        """Handle Unused."""
        request: api.Unused = call.request
        self.table.holdings.unused(request.session, request.inos[:LEASES_UNUSED_MAX])

    # --- changes and answers ----------------------------------------------------------------------------------

    def applied(self, outcome: Outcome) -> None:
        """Recall what an entry changed from everybody else, and note what a journal has made."""
        table = self.table
        if not table.term:
            return
        table.slices.stir()
        if outcome.touched:
            self._awaited.changed(outcome.touched, but=_replaced(outcome))
            self._followed.changed(outcome.touched, outcome.session, self._node.running_s)
            table.freed(outcome.freed, outcome.session)
            made = _made(outcome)
            settled = outcome.settled if outcome.journal else (*outcome.settled, *made)
            for recall in table.change(
                outcome.touched, outcome.session, outcome.sequence, journal=outcome.journal, settled=settled
            ):
                self._send(*recall)
            if outcome.journal:
                self._keep(outcome.session, made)
        for session in outcome.fenced:
            log.warning("leases broken: what the session changed and did not bring is lost", session=session)
            table.fenced(session)
        for session in outcome.ended:
            table.ended(session)
            self._peers.pop(session, None)
            self._roll.ended(session)

    def _keep(self, session: int, made: Sequence[int]) -> None:
        """What a journal has made is its mount's alone from this moment, whatever its answer grants, as on a full disk
        or before a fence that may yet be lost. The mount may have locks and bytes of it, which only the recall of an
        exclusive lease brings in time. Nobody else has a lease on it: there is none on a number that is no inode's.
        In grace the mount brings all that, or tells of it, before it names the term."""
        if made and not self.table.in_grace:
            self.table.keep(session, made, self._node.running_s)

    def unforeseen(self, session: int, inos: Iterable[int]) -> None:
        """A session has changed these without knowing: recall them from it as from anybody."""
        held = tuple([ino for ino in inos if self.table.holds(session, ino)])
        if held:
            self._send(*self.table.recall(session, held, wanted=False))

    def named(self, request: api.Submit, outcome: Outcome) -> None:
        """A mutation was applied. Where others are likely to come at once for what it has named, that is made ready for
        them: it is nobody's alone, and what has to be recalled for that is, while they are."""
        if not (self.table.term and outcome.touched and isinstance(outcome.reply, api.SubmitReply)):
            return
        session, op, result = request.session, request.ops[0], outcome.reply.results[0]
        if isinstance(op, api.Make) and isinstance(result, api.Made) and not result.existed:
            if self._awaited.named((op.parent, stat.S_IFMT(op.mode)), result.attr.ino, session):
                self.table.expect(result.attr.ino, self._node.running_s)
        elif isinstance(op, api.Rename) and isinstance(result, api.Renamed):
            awaited = self._awaited.named((op.new_parent, MOVED), result.ino, session)
            # The kernel has both directories locked: a name that it believes would cost the mount all its names
            if awaited and op.parent in request.settled and op.new_parent in request.settled:
                self._recall_for(0, (result.ino,))
                self.table.expect(result.ino, self._node.running_s)

    def _send(self, session: int, number: int, inos: tuple[int, ...]) -> None:
        peer = self._peers.get(session)
        # One that cannot be reached loses its leases by time.
        if peer is None or not self._notify(peer, api.Recall(session, number, inos)):
            log.info("recall could not be sent", session=session, inodes=len(inos))

    def push(self, session: int, message: api.LocksGranted) -> bool:
        """Send something to a session by the connection that its last request came by; whether there is one."""
        peer = self._peers.get(session)
        return peer is not None and self._notify(peer, message)

    def grant(self, session: int, inos: Sequence[int]) -> Grant:
        """Lease inodes to a session that is answered now: all of them, or none."""
        table, now_s = self.table, self._node.running_s
        if self._machine.session(session) is None or self.expires(session):
            return NOTHING  # it has ended, or is about to: no fence would ever take back what it got now
        if session not in self._peers or not table.grant(session, inos, now_s):
            return NOTHING
        locked = self._machine.locked(inos)
        if locked:
            table.interrupted(self._machine.locked(locked, but=session), now_s)
        # A full member takes no journal beyond what was promised
        shared = None if self._node.full else table.own(session, inos, now_s)
        surplus = table.surplus(session)
        if surplus:
            self._send(*table.recall(session, surplus, wanted=False))
        return Grant(table.term, shared, locked)

    def _grant_living(self, session: int, inos: Sequence[int]) -> Grant:
        """The same for a request that may have waited for others, and whose mount may have been lost meanwhile."""
        return NOTHING if self._roll.silent(session, self._node.running_s) else self.grant(session, inos)

    def _grant_each(self, session: int, inos: Sequence[int]) -> Grant:
        """The same for what a journal has changed, each by itself: the mount goes on with what it has made, even while
        its directory is being recalled. On what is not free the session has had a lease before, which ends by a recall
        like any other; until then that counts as shared."""
        grant = self.grant(session, inos)
        if grant is not NOTHING:
            return grant
        now_s = self._node.running_s
        taken = {ino for ino in inos if not self.table.free(session, (ino,), now_s)}
        grant = self.grant(session, [ino for ino in inos if ino not in taken])
        return grant if grant.shared is None else grant._replace(shared=(*grant.shared, *taken))

    def submitted(
        self, request: api.Submit, results: tuple[api.Result, ...], touched: tuple[int, ...], *, late: bool
    ) -> api.SubmitReply:
        """The answer to a mutation that is sent now, with leases on all that it shows or on nothing. ``late``: it has
        waited since it was applied, and others may have changed the same, of which not everybody is told."""
        session, made = request.session, results[0]
        if not request.journal and isinstance(made, api.Made) and made.parent is not None:
            free = self.table.free(session, (made.parent.ino,), self._node.running_s)
            if not free or (late and not self._current(made.parent)):  # he needs the file more than its directory
                results = api.Made(made.attr, made.existed), *results[1:]
        shown = {attr.ino: attr for result in results for attr in api.told(result) if attr.ino not in request.gives}
        outdated = late and not all(map(self._current, shown.values()))
        lease = self._grant_each if request.journal else self._grant_living
        grant = NOTHING if outdated else lease(session, list(shown))
        if request.journal:  # their leases stand: its kernel may still show what others have open, and change
            self.table.holdings.unused(session, api.gone(results))
        return api.SubmitReply(results, grant.term, touched, grant.shared, grant.locked)

    def _current(self, attr: api.Attr) -> bool:
        (now,) = self._machine.query((api.GetAttr(attr.ino),))
        return isinstance(now, api.AttrResult) and now.attr == attr

    def given(self, call: Call, then: Then) -> Then:
        """A journal gives leases back along with what it brings. Returns what is to be called with what became of it,
        instead of ``then``: nobody sees these inodes sooner."""
        request: api.Submit = call.request
        table = self.table
        term = table.term
        if not request.gives or not term or not table.may_hold(request.session):
            return then
        recall = session, number, inos = table.give(request.session, request.gives, self._node.running_s)

        def became(call: Call, outcome: Optional[Outcome], error: Optional[FsError]) -> None:
            then(call, outcome, error)
            if table.term == term:
                # One that changes nothing was executed before: the session may have got them again since
                reply = outcome.reply if outcome is not None and outcome.touched else None
                results = reply.results if isinstance(reply, api.SubmitReply) else None
                if results is not None and not any(isinstance(result, api.Failed) for result in results):
                    table.given(session, number, inos)
                elif (session, number) in table.debts.recalls:  # else another copy has paid, and nobody would wait
                    self._send(*recall)

        return became

    # --- before a mutation ------------------------------------------------------------------------------------

    def queues(self, call: Call, inos: Sequence[int], session: int, then: Callable[[Call], None]) -> bool:
        """Whether a request that has just come waits for its session's time slice; then ``then(call)`` is called."""
        slices = self.table.slices
        ino = slices.holds_up(inos, session, self._node.running_s) if slices else 0
        if ino:
            slices.wait(ino, session, self._park(call, then))
        return bool(ino)

    def submitting(self, concerned: Concerned, session: int) -> None:
        """A mutation has come that is of no journal."""
        if self._timed and not self.table.in_grace:
            self.table.slices.changed(concerned.locked, session, self._node.running_s, locks=True)
            self.table.slices.changed((*concerned.named, *concerned.written), session, self._node.running_s)

    def withholds(
        self, call: Call, concerned: Concerned, session: int, then: Callable[..., None], *, yielded: bool = False
    ) -> bool:
        """Whether a mutation must not be proposed yet; then ``then(call)`` is called when it may be tried again, with
        ``told=True`` when what is ``written`` need not be looked at again, or ``yielded=True`` when it has let a
        question go first.

        Others may have changed by themselves what it is about. And what a name means can only be told while nobody
        else is changing the directory. Who owes an acknowledgement for a file may have taken bytes from its programs
        since it was recalled, which it brings before it acknowledges: they came before a change that begins now. (Those
        that others are asked for later, while this one waits, are of the same time, and in any order: so nobody is
        kept waiting for ever.)
        """
        table = self.table
        if table.in_grace:
            table.grace.wait(self._park(call, then))
            return True
        if not yielded and table.precedence and table.precedence.covers(concerned.inos):
            table.precedence.wait(concerned.inos, self._park(call, partial(then, yielded=True)))
            return True
        if busy := table.behind(concerned.inos):
            table.wait_applied(busy, self._park(call, then), concerned.inos)
            return True
        table.come(concerned.inos, session, self._node.running_s)
        table.contend(concerned.named, session, self._node.running_s)
        self._about_to_change(concerned.inos, heir=session)  # it may turn out to be the first of many
        self._followed.locked(concerned.locked)
        if busy := table.applying(concerned.guessed):  # also where nobody owns anything yet: he may by then
            table.wait_applied(busy, self._park(call, then), concerned.inos)
            return True
        debts = table.debts.on(concerned.written, session)
        self.excludes(concerned.locked, session)
        if table.others_own(session):
            for recall in table.seize(concerned.inos, session, self._node.running_s):
                self._send(*recall)
            debts |= table.debts.unsaid(concerned.inos, session)
        if debts:
            table.wait_paid(debts, self._park(call, partial(then, told=True)), concerned.inos)
            return True
        return False

    def proposed(self, request: api.Submit, concerned: Concerned) -> None:
        """A mutation that is of no journal is on its way into the log: recall meanwhile what it is going to change.
        Of several operations only the first is foreseen: the others depend on it."""
        if self.table.sharers(concerned.inos, request.session):
            for recall in self.table.foresee(forecast(request.ops[0], self._machine.entry), request.session):
                self._send(*recall)

    def excludes(self, inos: Sequence[int], session: int) -> None:
        """Have the shared locks of these brought that others have granted by themselves."""
        for recall in self.table.exclude(inos, session):
            self._send(*recall)

    def calls_roll(self, call: Call, inos: Sequence[int], session: int, then: Callable[[Call], None]) -> bool:
        """Whether a claim whose turn has come waits for a roll call; then ``then(call)`` is called. One of a single
        inode is no guess, and a time slice is too short."""
        table, now_s = self.table, self._node.running_s
        if len(set(inos)) < 2 or table.slices.in_slice(session, now_s):
            return False
        missing = self._roll.missing(table.sharers(inos, session), now_s)
        recalls = [table.recall(one, ()) for one in missing]
        if recalls:
            table.debts.wait({recall[:2] for recall in recalls}, self._park(call, then))
        for recall in recalls:
            self._send(*recall)
        return bool(recalls)

    def asked(self, inos: Sequence[int], session: int, *, own: bool) -> None:
        """A session asks for these inodes. ``own``: it is about to change them by itself; who waits for them waits for
        the others then."""
        table, now_s = self.table, self._node.running_s
        if table.term and not table.in_grace:
            table.come(inos, session, now_s)
            self._awaited.asked(inos, session)
            if own:
                self._about_to_change(inos)
                for recall in table.claim(inos, session, now_s):
                    self._send(*recall)

    def _about_to_change(self, inos: Sequence[int], heir: int = 0) -> None:
        for ino in self._followed.among(inos, self._node.running_s):
            self.table.expect(ino, self._node.running_s, heir)

    def waits(
        self, call: Call, inos: Sequence[int], session: int, then: Callable[[Call], None], *, again: bool = False
    ) -> bool:
        """Whether an answer about ``inos`` has to wait; then ``then(call)`` is called when it need not any more.
        ``again``: it is a question that has waited before; it goes first from now on, until its ``answer``."""
        table = self.table
        if not table.term:
            return False
        if table.in_grace:
            table.grace.wait(self._park(call, then))
            return True
        self._followed.shown(inos, session, self._node.running_s)
        self._recall_for(session, inos)
        debts = table.debts.on(inos, session)
        if debts:
            if again:
                table.precedence.give(call, inos, self._node.running_s)
            table.debts.wait(debts, self._park(call, then))
            return True
        return False

    def covers(self, request: api.Read) -> bool:
        """Whether a question may be answered without asking a quorum, where nothing is in doubt."""
        return request.covered and request.lease_term == self.table.term != 0 and leasable(request.queries)

    def answer(self, call: Call, results: tuple[api.Result, ...], inos: Sequence[int], *, confirmed: bool) -> None:
        """Answer a Read that ``waits`` no longer, with leases where it can have them."""
        request: api.Read = call.request
        behind = self.table.precedence.end(call)
        leased = request.lease and leasable(request.queries) and not api.no_inode(results)
        grant = self._grant_living(request.session, inos) if leased else NOTHING
        delegated = self._delegate(request.session, inos) if request.delegate and grant.shared is not None else ()
        call.reply(api.ReadReply(results, *grant, confirmed=confirmed, delegated=delegated))
        for fire in behind:
            fire()

    def _delegate(self, session: int, inos: Sequence[int]) -> tuple[int, ...]:
        sharable = [ino for ino in dict.fromkeys(inos) if self._machine.sharable(ino, session)]
        return tuple([ino for ino in sharable if self.table.delegate(session, ino)])

    def _recall_for(self, session: int, inos: Sequence[int]) -> None:
        """Recall what has to be before this session may see these; 0: anybody."""
        seized = self.table.seize(inos, session, self._node.running_s, reading=True)
        for recall in [*self.table.demand(inos, session), *seized]:
            self._send(*recall)

    def _park(self, call: Call, then: Callable[[Call], None]) -> Callable[[], None]:
        self._numbers += 1
        self._parked[self._numbers] = call
        return partial(self._unpark, self._numbers, then)

    def _unpark(self, number: int, then: Callable[[Call], None]) -> None:
        call = self._parked.pop(number, None)
        if call is None:
            return
        if call.expired:
            _give_up(call)
            return
        try:
            then(call)
        except FsError as error:
            call.fail(error)

    def _drop_expired(self) -> None:
        """A mount may be waited for for half an hour, in which each who waits asks hundreds of times."""
        for number in list(takewhile(lambda number: self._parked[number].expired, self._parked)):
            _give_up(self._parked.pop(number))

    def statistics(self) -> dict[str, float]:
        return {**self.table.statistics(), "parked": len(self._parked)}


def _give_up(call: Call) -> None:
    """Its client has asked again, or has told its program that nothing came of it."""
    call.fail(FsError(Code.TIMEOUT, "waited for other sessions for too long"))


class Concerned(NamedTuple):
    """What a mutation is about. ``guessed``: directories in which it depends on what a name means now. ``written``:
    files whose bytes it changes, or copies, or their size or time. ``named``: directories in which it changes names.
    ``locked``: files on which it wants an exclusive lock."""

    inos: tuple[int, ...]
    guessed: tuple[int, ...]
    written: tuple[int, ...] = ()
    named: tuple[int, ...] = ()
    locked: tuple[int, ...] = ()


def concerned(ops: Sequence[api.Op], child: Callable[[int, bytes], int]) -> Concerned:
    """The inodes that operations are about, in the state as it is. ``child`` tells what a name means."""
    inos: dict[int, None] = {}
    guessed: dict[int, None] = {}
    written: dict[int, None] = {}
    named: dict[int, None] = {}
    names: dict[tuple[int, bytes], int] = {}  # as these operations leave them

    def look(parent: int, name: bytes) -> int:
        inos[parent] = None
        guessed[parent] = None
        ino = names.get((parent, name))
        if ino is None:
            ino = child(parent, name)
        if ino:
            inos[ino] = None
        return ino

    for op in ops:
        named.update({parent: None for field in ("parent", "new_parent") if (parent := getattr(op, field, 0))})
        if isinstance(op, api.Make):
            if op.exclusive:
                inos[op.parent] = None
            else:
                look(op.parent, op.name)
        elif isinstance(op, api.Remove):
            look(op.parent, op.name)
        elif isinstance(op, api.Rename):
            moved, other = look(op.parent, op.name), look(op.new_parent, op.new_name)
            names[op.new_parent, op.new_name] = moved
            names[op.parent, op.name] = other
        elif isinstance(op, api.CloneRange):
            both = {op.source: None, op.target: None}
            inos.update(both)
            written.update(both)
        else:
            inos.update({ino: None for field in ("ino", "parent") if (ino := getattr(op, field, 0))})
            if isinstance(op, (api.Commit, api.PunchHole)) or (
                isinstance(op, api.SetAttr) and (op.size is not None or op.mtime_ns is not None)
            ):
                written[op.ino] = None
    locked = [op.ino for op in ops if isinstance(op, api.Lock) and op.exclusive]
    return Concerned(tuple(inos), tuple(guessed), tuple(written), tuple(named), tuple(locked))


def _made(outcome: Outcome) -> list[int]:
    """The inodes that an entry has brought into being: nobody can show an older view of them."""
    results = outcome.reply.results if isinstance(outcome.reply, api.SubmitReply) else ()
    return [result.attr.ino for result in results if type(result) is api.Made and not result.existed]


def _replaced(outcome: Outcome) -> int:
    """The inode that the rename has replaced with which an entry begins; 0: none."""
    first = outcome.reply.results[0] if isinstance(outcome.reply, api.SubmitReply) else None
    return first.replaced if isinstance(first, api.Renamed) else 0


def spoken_of(queries: Sequence[api.Query], results: Sequence[api.Result]) -> list[int]:
    """The inodes that answers to queries depend on."""
    inos: list[int] = []
    for query, result in zip(queries, results, strict=True):
        kind = type(query)
        if kind is api.Lookup or kind is api.Walk:
            inos.append(query.parent)  # type: ignore[union-attr]
        elif kind is api.GetLock:
            if not (isinstance(result, api.LockState) and (result.taken or result.held or result.waiting)):
                inos.append(query.ino)  # type: ignore[union-attr]  # somebody may be deciding about its locks alone
        elif kind is api.GetExtents and query.ino == api.FOUND:  # type: ignore[union-attr]
            pass  # what a Lookup before it has found
        elif kind is not api.StatVolume and kind is not api.GetBlock:
            inos.append(query.ino)  # type: ignore[union-attr]
        if type(result) is api.AttrResult:
            inos.append(result.attr.ino)
        elif type(result) is api.Entries:
            inos.extend([entry.ino for entry in result.entries if entry.attr is not None])
    return inos


def probed(queries: Sequence[api.Query], inos: Sequence[int]) -> list[int]:
    """Of the inodes that answers depend on, those of which it is asked what is in the way of an exclusive lock."""
    return [query.ino for query in queries if type(query) is api.GetLock and query.exclusive and query.ino in inos]


def leasable(queries: Sequence[api.Query]) -> bool:
    """Whether answers to these may be cached: a walk passes directories that its answer does not name."""
    return not any(type(query) in (api.Walk, api.StatVolume, api.GetBlock, api.GetLock) for query in queries)
