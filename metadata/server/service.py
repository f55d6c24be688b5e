"""What clients, chunk servers and commands may ask a member: the handlers.

All are synchronous and answer later, from the Ready loop: no task, no queue and no lock per request. What waits is
bounded by the core (bytes not yet committed) and here (requests). A member that does not lead answers NOT_LEADER and
names the leader; GetStatus and GetMembers are answered by anybody.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Optional

import msgspec

from metadata import api
from metadata.raft.core import Role
from metadata.server.leader import Leader
from metadata.server.leasing import Leasing, Then, concerned, probed, spoken_of
from metadata.server.lineage import standing
from metadata.server.node import Node
from metadata.server.status import Reporter
from metadata.state.command import CommandKind, encode_command
from metadata.state.machine import Machine, Outcome
from node.rpc.server import Call
from node.wire.errors import Code, FsError
from node.wire.limits import (
    INVENTORY_PLACE_BYTES_MAX,
    INVENTORY_ROWS_MAX,
    METADATA_WAITING_MAX,
    READ_QUERIES_MAX,
    RECLAIM_BLOCKS_MAX,
    SESSION_LEASE_S,
    SUBMIT_OPS_MAX,
)
from node.wire.types import BLOCK_ID_BYTES
from storage.api import GetMembers, Heartbeat, Members


# What is taken on a full disk
FREEING = frozenset({api.Remove, api.Release, api.PunchHole, api.Unlock, api.CancelLock})

BEHIND_S = 1.0  # a leader that had no time or no room for a request counts as behind for so long


class Stage(Enum):
    """How far a question has come. It waits once at most for its time slice, and once for a roll call."""

    NEW = auto()
    QUEUED = auto()  # for its time slice
    CALLED = auto()  # the roll
    AGAIN = auto()  # it has waited for what it is about


class Service:
    """The handlers over one node. ``wall_ns`` is the clock that stamps entries."""

    def __init__(
        self,
        node: Node,
        machine: Machine,
        leader: Leader,
        reporter: Reporter,
        leasing: Leasing,
        *,
        wall_ns: Callable[[], int],
        change_members: Callable[[Call], None],
        collect_garbage: Optional[Callable[[Call], None]] = None,
        healing: Optional[Callable[[Call], None]] = None,
    ) -> None:
        self.node = node
        self.machine = machine
        self.leader = leader
        self.reporter = reporter
        self.leasing = leasing
        self._wall_ns = wall_ns
        self._behind_until_s = -math.inf
        self._counts = {"submits": 0, "reads": 0, "reads_covered": 0, "queries": 0, "overloaded": 0}

        self._handlers: dict[type[msgspec.Struct], Callable[[Call], None]] = {
            api.Submit: self.submit,
            api.Read: self.read,
            api.OpenSession: self.open_session,
            api.RenewSession: self.renew_session,
            api.CloseSession: self.close_session,
            api.GetClusterMap: self.cluster_map,
            api.GetStatus: self.status,
            GetMembers: self.members,
            Heartbeat: self.heartbeat,
            api.Recall: self.misdirected,
            api.LocksGranted: self.misdirected,
            api.Elected: self.misdirected,
            api.Recalled: leasing.recalled,
            api.Settled: leasing.settled,
            api.Unused: leasing.unused,
            api.ChangeMembers: change_members,
            api.CollectGarbage: collect_garbage or self.misdirected,
            api.ListReferences: self.list_references,
            api.GetHealing: healing or self.misdirected,
            api.StartScrub: healing or self.misdirected,
            api.ChangeServer: healing or self.misdirected,
            api.SetStrategy: healing or self.misdirected,
            api.FindReferences: self.find_references,
            api.ListExtents: self.list_extents,
            api.FindNames: self.find_names,
        }
        assert self._handlers.keys() == api.CATALOGUE.by_request.keys()

    def handle(self, call: Call) -> None:
        """Take any request of the metadata service. Raises FsError to refuse it, else answers now or later."""
        self._handlers[type(call.request)](call)

    def _hear(self, call: Call) -> None:
        """As ``Leasing.hear``. While this leader is behind, a session's renewal may lie unread behind its other
        requests for longer than leases last, or be refused. So each request counts for one, but for a journal's: that
        goes on when a mount renews no more in order to let others come first."""
        request: api.Submit | api.Read | api.RenewSession = call.request
        self.leasing.hear(call, request.session, request.lease_term)
        now_s = self.node.running_s
        if not self.node.has_time or self.node.waiting >= METADATA_WAITING_MAX:
            self._behind_until_s = now_s + BEHIND_S
        if now_s >= self._behind_until_s or (not isinstance(request, api.RenewSession) and request.journal):
            return
        if self.machine.session(request.session) is not None:
            self.leader.heard_session(request.session)
            self.leasing.renewed(request.session, request.lease_term)

    # --- mutations -------------------------------------------------------------------------------------------

    def submit(self, call: Call) -> None:
        request: api.Submit = call.request
        if not 0 < len(request.ops) <= SUBMIT_OPS_MAX:
            raise FsError(Code.INVALID, f"{len(request.ops)} operations")
        if self.node.role is Role.LEADER:
            if self.node.full and not request.journal and not all(type(op) in FREEING for op in request.ops):
                self.node.check_proposal()  # where not even a removal is taken, data may wait for room
                raise FsError(Code.NO_SPACE, "the disk of the metadata leader is full: only removals are taken")
            self._hear(call)
            self.leasing.table.settle(request.session, request.lowest_unacked)
        self._counts["submits"] += 1
        self.leader.heard_session(request.session)
        if request.journal:
            then = self.leasing.given(call, self._submitted)
            if type(first := request.ops[0]) is api.PutLocks and first.delegated:
                then = self._taking_locks(request.session, then)
            try:
                self._propose(call, CommandKind.SUBMIT, then)
            except FsError as error:
                then(call, None, error)
        else:
            self._submit(call, new=True)

    def _taking_locks(self, session: int, then: Then) -> Then:
        """What to call instead of ``then``, so that grace lasts while a session's delegated locks are on their way."""
        grace, came_s = self.leasing.table.grace, self.node.running_s
        if not grace.locks_came(session, came_s):
            return then

        def became(call: Call, outcome: Optional[Outcome], error: Optional[FsError]) -> None:
            now_s = self.node.running_s
            new = outcome is None or (isinstance(outcome.reply, api.SubmitReply) and not outcome.repeated)
            grace.locks_answered(session, now_s, new=new, slowly=now_s - came_s > BEHIND_S)
            then(call, outcome, error)

        return became

    def _submit(self, call: Call, *, new: bool = False, told: bool = False, yielded: bool = False) -> None:
        """Propose a mutation when nobody can have changed by himself what it is about. ``told``: what others had taken
        when it came has arrived. ``yielded``: it has let a question go first."""
        request: api.Submit = call.request
        table = self.leasing.table
        if self.node.role is not Role.LEADER:
            raise self.node.not_leader()
        if not table.term:
            raise FsError(Code.RETRY, "the new leader does not know yet what the last one has acknowledged")
        about = concerned(request.ops, self.machine.child)
        if new:
            self.leasing.submitting(about, request.session)
            if self.leasing.queues(call, about.inos, request.session, self._submit):
                return
        if told:
            about = about._replace(written=())
        again = partial(self._submit, told=told, yielded=yielded)
        if self.leasing.withholds(call, about, request.session, again, yielded=yielded):
            return
        table.pend(request.session, about.inos, about.locked)
        term, began_s = table.term, self.node.running_s

        def applied(call: Call, outcome: Optional[Outcome], error: Optional[FsError]) -> None:
            if table.term == term:
                table.unpend(request.session, about.inos, about.locked)
                table.slices.logged(self.node.running_s - began_s)
                if outcome is not None and request.foreseen:
                    self.leasing.unforeseen(request.session, set(outcome.touched).difference(request.foreseen))
            self._submitted(call, outcome, error)

        try:
            self._propose(call, CommandKind.SUBMIT, applied)
        except FsError:
            table.unpend(request.session, about.inos, about.locked)
            raise
        self.leasing.proposed(request, about)

    def _submitted(self, call: Call, outcome: Optional[Outcome], error: Optional[FsError]) -> None:
        """Answer a Submit when nobody sees any more what was before it, nor before what it depends on."""
        if outcome is None or isinstance(outcome.reply, FsError):
            answer(call, outcome, error)
            return
        request: api.Submit = call.request
        reply = outcome.reply
        assert isinstance(reply, api.SubmitReply)

        # Who holds no lease is not told of what others change while his answer waits, so that must not grant any
        told = self.leasing.table.may_hold(request.session)

        def settled(call: Call, *, late: bool = False) -> None:
            known = self.machine.session(request.session)
            fenced = known is not None and known.fence > request.fence  # since: what he did by a lease would be refused
            if not request.lease or (late and not told) or fenced:
                call.reply(reply)
                return
            call.reply(self.leasing.submitted(request, reply.results, outcome.touched, late=late))

        # A journal concerns nobody else. A release shows nothing, and a silent mount would be fenced for its waiting
        if request.journal or all(type(op) is api.Release for op in request.ops):
            settled(call)
            return
        self.leasing.named(request, outcome)
        about = list(outcome.touched)
        if not about:  # perhaps it was executed before, and those who were recalled for that have not forgotten yet
            about = [ino for op, result in zip(request.ops, reply.results) for ino in api.changed(op, result)]
            about += api.shown(reply.results)
        about += concerned(request.ops, self.machine.child).inos
        # Any move may have made it a cycle, and a name may mean another inode by now than it did. Both are rare
        if any(map(_is_cycle, request.ops, reply.results)) or (
            outcome.repeated and any(map(_is_refused_for_inode, request.ops, reply.results))
        ):
            about += self.leasing.table.debts.owed
        about = list(dict.fromkeys(about))
        if not self.leasing.waits(call, about, request.session, partial(settled, late=True)):
            settled(call)

    def open_session(self, call: Call) -> None:
        self._propose(call, CommandKind.OPEN_SESSION)

    def close_session(self, call: Call) -> None:
        self._propose(call, CommandKind.CLOSE_SESSION)

    def _propose(self, call: Call, kind: CommandKind, then: Optional[Then] = None) -> None:
        self._check()
        self.node.propose(encode_command(kind, self._wall_ns(), call.request), partial(then or answer, call))

    def _check(self) -> None:
        if not self.machine.formatted and self.node.role is Role.LEADER:
            raise FsError(Code.RETRY, "the volume is not formatted yet")
        if self.node.waiting >= METADATA_WAITING_MAX:
            self._counts["overloaded"] += 1
            raise FsError(Code.OVERLOADED, "too many requests wait")

    # --- reads -----------------------------------------------------------------------------------------------

    def read(self, call: Call) -> None:
        request: api.Read = call.request
        if not 0 < len(request.queries) <= READ_QUERIES_MAX:
            raise FsError(Code.INVALID, f"{len(request.queries)} queries")
        self._counts["reads"] += 1
        self._counts["queries"] += len(request.queries)
        if self.node.role is Role.LEADER:
            self._hear(call)
        self._question(call, Stage.NEW)

    def _question(self, call: Call, stage: Stage) -> None:
        """Look at the state for a Read: at once where leases cover it, else when a quorum has confirmed."""
        if not self.node.readable_now and self.node.has_time and self.leasing.covers(call.request):
            self._answer_read(call, stage, confirmed=False)
        else:
            self._read(call, partial(self._answer_read, stage=stage))

    def _check_fence(self, session: int, fence: int) -> None:
        """Whoever was fenced hears of it before it is shown what others did since: it may believe in locks of its."""
        known = self.machine.session(session)
        if known is not None and known.fence > fence:
            raise FsError(Code.FENCED, f"fence {fence}, now it is {known.fence}", hint=known.fence)

    def renew_session(self, call: Call) -> None:
        request: api.RenewSession = call.request
        if self.node.role is Role.LEADER:
            if request.fence is not None:
                self._check_fence(request.session, request.fence)
            self.leader.heard_session(request.session)  # the answer waits for all that is committed to be applied
            if request.keeps:
                self.leasing.reclaimed(request.session, request.lease_term, request.keeps)
            self._hear(call)
        self._read(call, self._answer_renew)
        if request.lease_term:
            self.leasing.renewing(call)

    def cluster_map(self, call: Call) -> None:
        self._read(call, self._answer_map)

    def _read(self, call: Call, then: Callable[[Call], None]) -> None:
        """Call ``then`` when the state is new enough. The only voter's always is; but when it is behind, questions
        queue here too, where they grow old, and not in its socket. Not on a full disk, which may stop that queue."""
        doubts, node = self.leasing.doubts, self.node
        readable = node.readable_now and self.machine.formatted
        if readable and (node.has_time or type(call.request) is not api.Read or node.full):
            doubts.end(doubts.count)
            then(call)
            return
        self._check()
        self.node.read(partial(self._when_readable, call, then, doubts.count))

    def _when_readable(self, call: Call, then: Callable[[Call], None], doubts: int, error: Optional[FsError]) -> None:
        if error is None and call.expired and type(call.request) is api.Read:
            error = FsError(Code.TIMEOUT, "waited behind other reads for too long")  # and is being asked again
        if error is None:
            self.leasing.doubts.end(doubts)
            try:
                then(call)
            except FsError as raised:
                error = raised
        if error is not None:
            call.fail(error)

    def _answer_read(self, call: Call, stage: Stage, *, confirmed: bool = True) -> None:
        request: api.Read = call.request
        if request.fence is not None:
            if self.machine.session(request.session) is None:
                raise FsError(Code.UNKNOWN_SESSION, f"session {request.session}")
            self._check_fence(request.session, request.fence)
        results = self.machine.query(request.queries)
        if any(type(query) is api.StatVolume for query in request.queries):
            results = self.leader.with_capacity(results)
        inos = spoken_of(request.queries, results)
        if request.journal:  # grace waits for what it is asked for; and nobody else can have changed that
            call.reply(api.ReadReply(results))
            return
        # No lease says that a number is no inode's: a later leader may have been brought one
        if self.leasing.doubts.about(inos) or (not confirmed and api.no_inode(results)):
            self._read(call, partial(self._answer_read, stage=stage))
            return
        if stage is Stage.NEW:
            if self.leasing.queues(call, inos, request.session, partial(self._question, stage=Stage.QUEUED)):
                return
        if request.own and stage in (Stage.NEW, Stage.QUEUED):
            if self.leasing.calls_roll(call, inos, request.session, partial(self._question, stage=Stage.CALLED)):
                return
        again = stage is Stage.AGAIN
        if not again:  # once: who is faster than this one keeps what he gets
            self.leasing.asked(inos, request.session, own=request.own)
        self.leasing.excludes(probed(request.queries, inos), request.session)
        if not self.leasing.waits(call, inos, request.session, partial(self._question, stage=Stage.AGAIN), again=again):
            self._counts["reads_covered"] += not confirmed
            self.leasing.answer(call, results, inos, confirmed=confirmed)

    def _answer_renew(self, call: Call) -> None:
        request: api.RenewSession = call.request
        machine = self.machine
        if machine.session(request.session) is None:
            raise FsError(Code.UNKNOWN_SESSION, f"session {request.session}")
        if request.fence is not None:  # one that was applied meanwhile has taken ``lapsed`` along
            self._check_fence(request.session, request.fence)
        self.leader.heard_session(request.session)
        orphans = machine.orphans_of(request.session, request.orphans_after)
        term = self.leasing.renewed(request.session, request.lease_term)
        rooms = self.leader.room_bytes(), self.leader.log_room_bytes()
        epochs = machine.gc_epoch, machine.pg_epoch
        volume = machine.session_count, standing(machine)
        lapsed = self.leasing.table.lapsed.get(request.session, 0)
        call.reply(api.RenewSessionReply(SESSION_LEASE_S, *epochs, orphans, term, *rooms, *volume, lapsed))

    def _answer_map(self, call: Call) -> None:
        request: api.GetClusterMap = call.request
        call.reply(self.leader.cluster_map(request.known_epoch))

    def list_references(self, call: Call) -> None:
        request: api.ListReferences = call.request
        if not 0 < request.limit <= RECLAIM_BLOCKS_MAX:
            raise FsError(Code.INVALID, f"a list of {request.limit} blocks")
        self._read(call, self._answer_references)

    def _answer_references(self, call: Call) -> None:
        request: api.ListReferences = call.request
        found = self.machine.blocks(request.after, request.limit + 1)
        more = len(found) > request.limit
        call.reply(self._references(found[: request.limit], more))

    def _references(self, found: list[tuple[bytes, int]], more: bool) -> api.References:
        logged = self.machine.logged_among([block for block, _ in found])
        return api.References(tuple(found), more, self.machine.gc_epoch, logged)

    def find_references(self, call: Call) -> None:
        request: api.FindReferences = call.request
        if len(request.blocks) > RECLAIM_BLOCKS_MAX or any(len(block) != BLOCK_ID_BYTES for block in request.blocks):
            raise FsError(Code.INVALID, f"{len(request.blocks)} names of blocks, or one of a wrong length")
        self._read(call, self._answer_found_references)

    def _answer_found_references(self, call: Call) -> None:
        request: api.FindReferences = call.request
        call.reply(self._references(self.machine.blocks_among(request.blocks), False))

    def list_extents(self, call: Call) -> None:
        request: api.ListExtents = call.request
        if len(request.after) > INVENTORY_PLACE_BYTES_MAX:
            raise FsError(Code.INVALID, f"a place of {len(request.after)} bytes")
        self._read(call, lambda call: call.reply(self.machine.inventory.extents(request.after)))

    def find_names(self, call: Call) -> None:
        request: api.FindNames = call.request
        if len(request.inos) > INVENTORY_ROWS_MAX:
            raise FsError(Code.INVALID, f"the names of {len(request.inos)} inodes")
        self._read(call, lambda call: call.reply(api.FoundNames(self.machine.inventory.names(request.inos))))

    # --- chunk servers, commands -----------------------------------------------------------------------------

    def heartbeat(self, call: Call) -> None:
        self.leader.heartbeat(call)

    def misdirected(self, call: Call) -> None:
        """A message that only members send."""
        raise FsError(Code.INVALID, f"{type(call.request).__name__} is not for a member")

    def status(self, call: Call) -> None:
        request: api.GetStatus = call.request
        call.reply(self.reporter.report(brief=request.brief))

    def members(self, call: Call) -> None:
        call.reply(Members(self.reporter.roster()))

    def statistics(self) -> dict[str, float]:
        return {**self._counts, **self.leasing.statistics()}


def _is_cycle(op: api.Op, result: api.Result) -> bool:
    return isinstance(op, api.Rename) and isinstance(result, api.Failed) and result.code == Code.INVALID


def _is_refused_for_inode(op: api.Op, result: api.Result) -> bool:
    """Whether a name has stayed for the contents or the owner of what it meant, which the result does not tell."""
    refused = isinstance(result, api.Failed) and result.code in (Code.NOT_EMPTY, Code.PERMISSION)
    return refused and isinstance(op, (api.Remove, api.Rename))


def answer(call: Call, outcome: Optional[Outcome], error: Optional[FsError]) -> None:
    """Answer a request with what became of its entry."""
    if error is not None:
        call.fail(error)
        return
    assert outcome is not None
    if isinstance(outcome.reply, FsError):
        call.fail(outcome.reply)
    else:
        call.reply(outcome.reply)
