"""This mount's session with the metadata service, and what it has executed there.

Every mutation has a sequence number of its own and is sent with the same one until it is answered or its deadline has
passed, to whichever member leads; the service executes it once (rule 12 and the module docstring of metadata.api).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import cached_property, partial
from typing import Optional, TypeVar, cast

import trio

from fusefs.client.askers import killable, see_through
from fusefs.client.channel import Channel, SessionChannel
from fusefs.client.journal import FULL_S
from fusefs.client.leader import PAUSE_S_MAX
from fusefs.client.learning import Lesson, locking, only_names_and_attributes, touched
from fusefs.client.leases import Ticket
from fusefs.client.mutation import Mutation
from fusefs.client.places import take
from fusefs.client.questions import Questions
from fusefs.client.registration import ENDED
from fusefs.client.results import expect, whole
from metadata import api
from node.host.sparing import Sparing, and_more
from node.wire.codec import encode
from node.wire.errors import BOTCHED, NO_ROOM, UNDECIDED, Code, FsError
from node.wire.limits import SESSION_LEASE_S

log = logging.getLogger(__name__)

R = TypeVar("R")


class Session(Questions):
    """A ``Registration`` that asks and changes. Its methods may be called from any task."""

    _committed: Optional[api.Settled] = None  # what ``settle`` may say of the last commit past the journal

    @property
    def changes(self) -> tuple[int, int]:
        """Differs from what it was when anything was changed since, in the journal or past it."""
        return self.journal.newest, self._window.newest

    @property
    def out_of_numbers(self) -> bool:
        """As ``Window.full``."""
        return self._window.full

    @cached_property
    def _sparing(self) -> Sparing:
        return Sparing()

    @cached_property
    def _shutter(self) -> trio.Semaphore:
        return trio.Semaphore(1)

    def _channel(self) -> Channel:
        return SessionChannel(self)

    async def submit(
        self,
        *ops: api.Op,
        stop_on_error: bool = False,
        incarnation: Optional[int] = None,
        deadline: Optional[float] = None,
        journal: Callable[[], bool] | bool = False,
        under: int = 0,
        keeps: Optional[Callable[[Mutation], bool]] = None,
        passes: bool = False,
    ) -> tuple[api.Result, ...]:
        """Execute mutations, exactly once, as one step. Results may be Failed; durable when this returns.

        What the journal holds goes first. ``journal``: these are part of it, changes of what is leased exclusively
        (or a function that tells so when it has come to that). ``passes``: nothing in it has to go first.

        With ``incarnation`` they are for that session only: UNKNOWN_SESSION where it has ended. ``under``: who asks
        began when this one was ``standing``; else now. After TIMEOUT, IO or a cancellation they may or may not have
        been executed, and will not be executed later; ``keeps`` says then whether its ``outcome`` will be asked for.
        """
        deadline, under = deadline or self.deadline(), under or self.standing
        while True:
            self.believe(under)
            mutation = await self.begin(
                *ops, stop_on_error=stop_on_error, incarnation=incarnation, deadline=deadline, journal=journal
            )
            mutation.passes = passes
            try:
                self.believe(under)
                results = await self.finish(mutation, deadline)
                if any(map(_tells_of_others, ops, results)):  # the service has waited for all kernels but ours
                    await self._own_kernel()
                return results
            except FsError as error:
                refused = error.code in NO_ROOM and not (mutation.journal and _written(ops))  # those bytes stay dirty
                if refused and await self._may_be_made(mutation, deadline):  # noqa: ASYNC120  cancelled, it may be too
                    raise FsError(Code.TIMEOUT, f"a change is in doubt; last: {error}") from error
                if error.code not in ENDED or incarnation is not None or mutation.doubtful:
                    raise
            finally:
                open_end = bool(mutation.sequence) and not mutation.over
                self.abandon(mutation, keep=open_end and keeps is not None and keeps(mutation))

    async def _own_kernel(self) -> None:
        """Wait until it has forgotten what is recalled now. What was answered does not fail for that, or nobody would
        take note of it; and once the leases are over no other mount waits either."""
        with suppress(FsError):
            await self.recalls.forgotten(max(self.deadline(), trio.current_time() + SESSION_LEASE_S), about=())

    async def _may_be_made(self, mutation: Mutation, deadline: float) -> bool:
        """Of one that is refused now. A try that was not answered may have been executed by another leader, or be the
        very entry that waits for room."""
        try:
            return mutation.doubtful and await self._was_made(mutation, deadline)
        except FsError:
            return True

    async def _was_made(self, mutation: Mutation, deadline: float) -> bool:
        """If not, it never will be under this number."""
        return len(await self.outcome(mutation, deadline)) == len(mutation.ops)

    async def change(self, op: api.Op, kind: type[R], incarnation: Optional[int] = None, under: int = 0) -> R:
        """Execute one mutation; raises what it failed with."""
        return expect((await self.submit(op, incarnation=incarnation, under=under))[0], kind)

    async def begin(
        self, *ops: api.Op, stop_on_error: bool = False, incarnation: Optional[int] = None, deadline: float,
        journal: Callable[[], bool] | bool = False,
    ) -> Mutation:
        """Make a mutation. Until answered or abandoned it may be finished again and again; it executes once."""
        await self.ready(deadline)
        if incarnation is not None and incarnation != self.incarnation:
            raise FsError(Code.UNKNOWN_SESSION, "the session that this belongs to has ended")
        in_journal = journal if isinstance(journal, bool) else journal()
        return Mutation(self.id, ops, stop_on_error, journal=in_journal)

    async def finish(self, mutation: Mutation, deadline: float) -> tuple[api.Result, ...]:
        """Have a mutation executed and return its results. After TIMEOUT it may be tried again."""
        if mutation.journal:
            return await self._insist(mutation, deadline)
        first = not (mutation.sequence or mutation.doubtful)  # else it has had its turn behind the journal
        # Numbers for inodes need not wait for anything, and who makes files must not run out of them meanwhile
        ordered = first and not mutation.passes and not all(isinstance(op, api.AllocateInos) for op in mutation.ops)
        if first and not self.journal.open:  # as while a recall is served
            if ordered and self.journal and self.recalls.serving:  # which takes as long as that, however slow it is
                deadline = await self.behind_journal(deadline)
            await self.recalls.quiet(deadline, _written(mutation.ops), ())  # ``_send`` looks again
        self._check_session(mutation)
        # What a name leads to may not be known here, and must not be changed by ourselves while it is taken away
        unnames = any(isinstance(op, (api.Remove, api.Rename)) for op in mutation.ops)
        if ordered:
            self.journal.complete()
        if first:
            self._begin_change(mutation)  # before the journal is awaited: from here on we change nothing of it
        tickets: list[Ticket] = []
        with self.journal.suspended() if unnames else nullcontext():
            if ordered and self.journal:
                deadline = await self.behind_journal(deadline)
            if not mutation.sequence:
                await self._number(mutation, deadline)
            lowest = self._window.lowest()
            reply = await self._send(mutation, lowest, deadline, tickets)
        results = whole(reply.results, len(mutation.ops))
        change, mutation.change, mutation.over = mutation.change, None, True
        if change is not None:
            self._brought.crossed(change.inos.union(reply.touched))
            ticket = change.ticket = tickets[-1]  # what was in the journal before is known here
            if self.journal.concerns(change.inos):  # bytes that came behind it, of which the answer knows nothing
                self.leases.arrived([ino for ino in change.inos if self.journal.concerns((ino,))])
            granted = self.leases.granted(ticket, reply.lease_term, self.now_s())
            lesson = Lesson(self.leases, change, mutation.ops, reply, granted=granted)
            if granted and reply.shared is not None and self.journal.enabled:
                trusted = lesson.trusted.intersection(api.shown(reply.results))
                self.leases.own(ticket, trusted, frozenset(reply.shared), frozenset(reply.locked), self.now_s())
            # Else the answer may be one that was recorded, when less was over; or of numbers that have begun anew
            if first and mutation.session == self.id:
                self.leases.certain(lowest)
            if isinstance(last := mutation.ops[-1], api.Commit) and not last.base_version:  # so a program has written
                self._committed = api.Settled(mutation.session, mutation.sequence, last.ino)
        self._window.answered(mutation.sequence)
        self.abandon(mutation)
        return results

    async def finish_again(self, mutation: Mutation, deadline: float) -> tuple[api.Result, ...]:
        """``finish`` one that is in doubt; under a new number where it was not executed. It may wait for another mount
        for half an hour, and no numbers are given beyond the window of the oldest."""
        if mutation.sequence and not mutation.journal and not await self._was_made(mutation, deadline):
            self._check_session(mutation)  # else the number is another's
            self._window.leave(mutation.sequence)
            mutation.sequence = 0
        return await self.finish(mutation, deadline)

    def last_commit(self, ino: int) -> Optional[api.Settled]:
        """The last commit past the journal, where that was of this file and is not settled yet."""
        return self._committed if self._committed is not None and self._committed.ino == ino else None

    def settle(self, commit: Optional[api.Settled]) -> None:
        """Every write that has led to this commit has returned. The leader is told: who looks next would else wait for
        a recall, because the kernel might not have looked at its answer (``Window.lowest``)."""
        if commit is not None and commit is self._committed:
            self._leader.tell(commit)
            self._committed = None

    async def _number(self, mutation: Mutation, deadline: float) -> None:
        """As late as can be: the journal must not run out of numbers because of one that waits for it."""
        if not self._window.admits(journal=mutation.journal):
            with killable(), trio.move_on_at(deadline) as scope:
                await self._window.turn(journal=mutation.journal)
            if scope.cancelled_caught:
                raise FsError(Code.TIMEOUT, "too much under way")
            await self.ready(deadline)  # waits only where the session has ended
        self._check_session(mutation)  # it may have ended meanwhile: the window is another's then
        mutation.sequence = self._window.next()

    async def _send(self, mutation: Mutation, lowest: int, deadline: float, tickets: list[Ticket]) -> api.SubmitReply:
        """One that may have arrived waits for no recall any more, which may wait for the journal."""
        misses: list[FsError] = []
        request, written = partial(self._submission, mutation, lowest), _written(mutation.ops)
        about = mutation.change.inos if mutation.change is not None and written is None else None
        while True:
            try:
                answer = await self._ask(request, deadline, misses, tickets, not mutation.doubtful, written, about)
                return cast(api.SubmitReply, answer.body)
            except FsError as error:
                if not self._goes_on(mutation.session, error):
                    mutation.doubtful = mutation.doubtful or bool(misses) or error.code in BOTCHED
                    raise

    async def outcome(self, mutation: Mutation, deadline: float) -> tuple[api.Result, ...]:
        """The results of one that was kept. Its number is sent with nothing to do: where it was not executed, that is
        recorded instead, and Done is returned; not as often as it has operations, for that is what an unlock gets."""
        nothing = (api.Release(()),) * (2 if len(mutation.ops) == 1 else 1)
        while True:
            self._check_session(mutation)
            lowest = min(self._window.lowest(), mutation.sequence)
            request = api.Submit(mutation.session, mutation.sequence, lowest, nothing, fence=self._fence, journal=True)
            try:
                return cast(api.SubmitReply, (await self._leader.call(request, deadline)).body).results
            except FsError as error:
                if not self._goes_on(mutation.session, error):
                    raise

    async def shut_out(self, deadline: float) -> None:
        """Return when each mutation that was given up has been executed, or never will be. One at a time: else
        each of a crowd would send for each of those."""
        if not self._window.given_up:
            return
        await take(self._shutter, deadline, "changes that were given up are still in doubt")
        try:
            await self._shut_out(deadline)
        finally:
            self._shutter.release()

    async def _shut_out(self, deadline: float) -> None:
        session, window = self.id, self._window
        while window.given_up and session == self.id:
            # A new number says that all below the lowest are over; one that has a result is only answered with that
            lowest, oldest = window.lowest(), min(window.given_up)
            fresh = oldest < lowest and not window.full
            number = window.next() if fresh else oldest
            try:
                await self.outcome(Mutation(session, (), False, number), deadline)
            except FsError as error:
                if error.code is not Code.STALE_SEQUENCE:
                    raise
            finally:
                if fresh and session == self.id:
                    window.leave(number)
            if session == self.id:
                for over in [one for one in window.given_up if one < lowest] if fresh else [oldest]:
                    window.given_up.pop(over, None)
                self.leases.certain(min([lowest, *window.given_up]), number)

    def _renewed(self) -> None:
        if self._window.given_up and self._shutter.value:  # else somebody is at it
            self._nursery.start_soon(self._shut_out_soon)

    async def _shut_out_soon(self) -> None:
        """Until then nothing is remembered of what they might change, and no later change may ever come."""
        try:
            await self.shut_out(self.deadline())
        except FsError as error:
            log.info("changes that were given up are still in doubt: %s", error)

    def abandon(self, mutation: Mutation, *, keep: bool = False) -> None:
        """Nobody sends this one again. Where it was not executed yet a later one shuts it out. With ``keep`` the
        service goes on remembering its ``outcome``, until this is called without."""
        change, mutation.change = mutation.change, None
        if mutation.session != self.id or not self._opened.is_set() or not mutation.sequence:
            if change is not None:
                self.leases.disown(change)
            return
        given_up, mutation.over = not mutation.over, True
        untold = _resized(mutation.ops) if given_up and not mutation.batch else ()
        for ino in untold:
            self.doubt(ino, True)
        if untold and mutation.journal:
            change = self.leases.begin(untold, (), self.now_s())
        if change is not None:
            self.leases.doubt(change, mutation.sequence)
            if change.inos:
                self.recalls.doubted(change.inos)
        if given_up:
            self._window.give_up(mutation.sequence)
        if not keep:
            self._window.leave(mutation.sequence)

    def _submission(self, mutation: Mutation, lowest: int) -> api.Submit:
        return api.Submit(
            mutation.session,
            mutation.sequence,
            lowest,
            mutation.ops,
            stop_on_error=mutation.stop_on_error,
            fence=self._fence,
            lease=self.leases.on,
            lease_term=self.leases.term,
            settled=mutation.settled,
            foreseen=tuple(mutation.change.inos) if mutation.change and mutation.change.names else (),
        )

    def put_locks(self, table: api.PutLocks, time_ns: int) -> None:
        """Sync. Have locks brought that were decided here: before a recall of their file is acknowledged, or the term
        of a new leader is named."""
        if table.delegated and not self.journal.concerns((table.ino,)):  # else a whole table there might replace it
            self.exclusive.changed()
            self.handing.add(table)
        else:
            self.leases.bringing_locks(table.ino)
            self.leases.changed((table.ino,))
            self.journal.add(table, time_ns, (table.ino,))

    async def _hand(self, tables: tuple[api.PutLocks, ...]) -> None:
        mutation = Mutation(self.id, tables, True, journal=True)
        try:
            while mutation.session == self.standing and not mutation.over:
                try:
                    results = await self._bring(mutation, self.deadline())
                except FsError as error:
                    self._undelivered("locks granted", error)
                    await trio.sleep(PAUSE_S_MAX)
                    continue
                if failed := [result for result in results if isinstance(result, api.Failed)]:
                    log.critical("locks granted here do not fit those of the volume: %s", failed[0])
                    self._lost(mutation.session)
        finally:
            self.abandon(mutation)

    async def _insist(self, mutation: Mutation, deadline: float) -> tuple[api.Result, ...]:
        """``_bring``, and again while the service is away, full or refuses us. A batch has no deadline."""
        began_s = trio.current_time()
        while True:
            try:
                return await self._bring(mutation, deadline)
            except FsError as error:
                if not _worth_repeating(mutation, error.code, trio.current_time() - began_s):
                    raise
                self._undelivered("changes made", error)
                self.journal.refused(error)
            await trio.sleep(PAUSE_S_MAX)
            if mutation.batch:
                deadline = self.deadline()

    def _undelivered(self, what: str, error: FsError) -> None:
        if (more := self._sparing.ask(error.code)) is not None:
            log.warning("%s here do not reach the metadata service: %s%s", what, error, and_more(more))

    async def _bring(self, mutation: Mutation, deadline: float) -> tuple[api.Result, ...]:
        """Have a part of the journal executed. Waits for no recall and names no new leader's term."""
        if not mutation.sequence:
            await self._number(mutation, deadline)
            mutation.sent = self._brought.sending(mutation.ops, foretold=mutation.batch)
        term = self.leases.term if self.exclusive.term == self.leases.term else 0
        misses: list[FsError] = []
        see_through()
        while True:
            self._check_session(mutation)
            ticket = self.leases.ask(self.now_s())
            request = api.Submit(
                mutation.session,
                mutation.sequence,
                self._window.lowest(),
                mutation.ops,
                stop_on_error=mutation.stop_on_error,
                fence=self._fence,
                lease=self.leases.on,
                lease_term=term,
                journal=True,
                times_ns=mutation.times_ns or self.leases.facts.times_ns(mutation.ops),
                bases=mutation.bases,
                gives=mutation.gives,
            )
            try:
                answer = await self._leader.call(request, deadline, misses, len(encode(request)))
                break
            except FsError as error:
                mutation.doubtful = mutation.doubtful or bool(misses) or error.code in BOTCHED
                if error.code is Code.LEASES_GONE and term:
                    term = 0
                    continue
                if error.code in ENDED or error.code is Code.VERSION_MISMATCH:
                    if error.code is Code.VERSION_MISMATCH:
                        log.critical("the journal does not fit the state of the volume: %s", error)
                    self._lost(mutation.session)
                raise
        self.journal.taken()
        took_s = self.now_s() - ticket.sent_s
        self.recalls.kept_waiting(took_s)
        reply, mutation.over = answer.body, True
        results = whole(reply.results, len(mutation.ops))
        if not isinstance(results[0], api.Failed):
            self.journal.executed(mutation.ops[0], took_s)
        granted = term != 0 and self.leases.granted(ticket, reply.lease_term, self.now_s())
        shown = dict.fromkeys(api.shown(results))
        self.leases.confirmed(ticket, shown, reply.shared if granted else None)
        self._brought.take(mutation.ops, results, mutation.sent, foretold=mutation.batch)
        for ino in shown:
            if not self.journal.concerns((ino,)):
                self._brought.settled(ino)
        self.abandon(mutation)
        return results

    def _check_session(self, mutation: Mutation) -> None:
        if mutation.session != self.id:
            raise FsError(Code.UNKNOWN_SESSION, "the session that this belongs to has ended")

    def _begin_change(self, mutation: Mutation) -> None:
        """From now on what the mutation touches is not answered from memory, nor by the kernel."""
        if not self.leases.on or mutation.change is not None:
            return
        inos, names = touched(mutation.ops, self._guess)
        mutation.change = self.leases.begin(inos, names, self.now_s(), locking(mutation.ops))
        if only_names_and_attributes(mutation.ops):  # each by itself: who looks at a directory waits for no file of it
            mutation.settled = tuple([ino for ino in inos if self.recalls.changing((ino,), names)])
        else:  # while the kernel changes a size it lets programs read with the old one, whatever it is answered
            self.recalls.changing(inos, names)

    def _guess(self, parent: int, name: bytes) -> int:
        return self.leases.name(parent, name, self.now_s()) or self.guess(parent, name)


def _worth_repeating(mutation: Mutation, code: Code, tried_s: float) -> bool:
    """Whether a part of the journal is sent again. Of what is in no batch only a commit is, for its file may be closed;
    and not for long where there is no room, or a writer would hear of a timeout instead."""
    if mutation.batch:
        return code in UNDECIDED
    if not isinstance(mutation.ops[0], api.Commit):
        return False
    if code is Code.MEMBER_FULL:
        return tried_s < 2 * FULL_S  # who drains was told first
    return code in UNDECIDED and code is not Code.TIMEOUT


def _tells_of_others(op: api.Op, result: api.Result) -> bool:
    """Whether a result depends on an inode that was not changed: the source of a copy; or what a name means that has
    stayed for its owner, because its directory is not empty, or because it would have been moved into itself."""
    if isinstance(result, api.Failed):
        refused = result.code in (Code.PERMISSION, Code.NOT_EMPTY, Code.INVALID)
        return refused and isinstance(op, (api.Remove, api.Rename))
    return isinstance(op, api.CloneRange)


def _written(ops: Sequence[api.Op]) -> Optional[int]:
    """The file whose bytes these commit, where they do nothing else."""
    inos = {op.ino if type(op) is api.Commit else None for op in ops}
    return inos.pop() if len(inos) == 1 else None


def _resized(ops: Sequence[api.Op]) -> tuple[int, ...]:
    """The files that these change otherwise than by bytes, which stay dirty until they are known to have arrived."""
    return tuple([
        op.target if isinstance(op, api.CloneRange) else op.ino for op in ops
        if isinstance(op, (api.SetAttr, api.PunchHole, api.CloneRange)) or (type(op) is api.Commit and not op.extents)
    ])
