"""This mount's registration with the metadata service: how it is opened, kept and lost.

A session that the service no longer knows is dead: what was bound to it fails, and a new one is opened at once, so
that the mount serves again.
"""

from __future__ import annotations

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Optional

import msgspec
import trio

from fusefs.client.askers import killable
from fusefs.client.brought import Brought
from fusefs.client.caller import Answer, Caller
from fusefs.client.channel import Channel
from fusefs.client.dead import end_dead_sessions
from fusefs.client.exclusive import Exclusive
from fusefs.client.handing import Handing
from fusefs.client.journal import LONGER_S, Journal
from fusefs.client.leader import PAUSE_S_MAX, PAUSE_S_MIN, Leader
from fusefs.client.leases import BARRED_MAX, Leases, Ticket
from fusefs.client.marks import Marks
from fusefs.client.options import ClientOptions
from fusefs.client.recalls import Recalls
from fusefs.client.tasks import dispensable
from fusefs.client.window import Window
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import LEASE_MARGIN_S, ORPHANS_PAGE_MAX, SESSION_LEASE_S, SESSION_RENEW_S

log = logging.getLogger(__name__)

NEXT_PAGE_S = 0.5  # of removed inodes: they are let go as fast as another mount removes them
WATCH_S = 0.25  # how often to look whether the connection to the leader still stands, and whether the leases do
CLOSE_TIMEOUT_S = 2.0
LEASE_S = SESSION_LEASE_S - LEASE_MARGIN_S  # by our clock, which may run slow

_anew: ContextVar[float] = ContextVar("anew", default=-math.inf)  # a task's deadline since a long wait for the journal

ENDED = frozenset({Code.UNKNOWN_SESSION, Code.FENCED})  # nothing of this session will be executed any more


class Registration(ABC):
    """One mount's session. ``run`` keeps it; the other methods may be called from any task.

    ``incarnation`` counts sessions; what belongs to one (open files, dirty data) names it in ``submit`` and is told
    by ``on_lost`` (sync, called once for each session that died).
    """

    def __init__(
        self,
        members: Mapping[int, Caller],
        *,
        mount: str,
        options: ClientOptions,
        random_bytes: Callable[[int], bytes],
        nursery: trio.Nursery,
        clock_s: Callable[[], float],
        awake_s: Callable[[], float],
        gone: Callable[[str], bool],
    ) -> None:
        """``clock_s`` goes on while the machine sleeps, ``awake_s`` does not. ``nursery`` runs what recalls cause.
        ``gone`` knows processes that certainly do not exist any more."""
        self._leader = Leader(members)
        self.leases = Leases(on=options.leases, lease_s=LEASE_S, bytes_max=options.lease_bytes_max)
        self.journal = Journal(self._channel())
        self.journal.enabled = options.leases and options.local_names
        self.edits = Marks(BARRED_MAX)  # operations other than writes that were made here, by number in the journal
        self.handing = Handing(self.leases, nursery, self._hand)
        self.exclusive = Exclusive(self)
        self.recalls = Recalls(self.leases, members, nursery, self.exclusive.recalled, self.now_s)
        self._brought = Brought(self.leases, lambda ino: self.recalls.changing((ino,)))
        self.journal.on_settled = self._settled
        self._leader.on_lost = self.leases.drop_all
        self.elected = self._leader.elected
        self._nursery = nursery
        self._gone = gone
        self._clock_s, self._awake_s = clock_s, awake_s
        self._skew_s = clock_s() - awake_s()
        self._mount = mount
        self._options = options
        self._random_bytes = random_bytes
        self._window = Window()
        self._opened = trio.Event()
        self._nonce = random_bytes(16)  # of the next session, until that is known: nobody else would end it
        self._closed = False
        self._wake = trio.Event()
        self._leader.on_elected = lambda: self._wake.set()  # it waits to hear from us
        self._relied = 0  # the last session with which locks ended, or changes that were not brought
        self._orphans_after = 0
        self._fence = self._lapsed = 0
        self._renewed_s = clock_s()
        self.room_bytes = 0
        self.log_room_bytes = -1  # as in RenewSessionReply
        self.id = self.incarnation = 0
        self.leases.facts.on_unused = lambda inos: self._leader.tell(api.Unused(self.id, inos))
        self.gc_epoch = self.pg_epoch = 0
        # Is told whether locks or changes end with it; tells whether closed files have lost bytes
        self.on_lost: Callable[[bool], bool] = lambda relied: False
        self.holds_locks: Callable[[], bool] = lambda: False  # programs believe in locks of this session
        self.on_orphans: Callable[[Sequence[int]], None] = lambda inos: None
        self.on_data: Callable[[bytes, bytes], None] = lambda block, plain: None  # bytes that came with extents
        self.on_again: Callable[[Sequence[api.Result]], None] = lambda results: None  # of what was asked for along
        self.doubt: Callable[[int, bool], None] = lambda ino, end: None  # ``Files.doubt``
        self.written: Callable[[int], bool] = lambda ino: False  # ``Files.written``
        self.guess: Callable[[int, bytes], int] = lambda parent, name: 0  # what a name may mean

    @abstractmethod
    def _channel(self) -> Channel:
        """The way that the journal goes."""

    @abstractmethod
    async def _hand(self, tables: tuple[api.PutLocks, ...]) -> None:
        """The way that delegated locks go."""

    @abstractmethod
    def _renewed(self) -> None:
        """The service has answered a renewal."""

    def _settled(self, ino: int) -> None:
        self._brought.settled(ino)
        self.doubt(ino, False)  # a foretold version may be ahead, and would hide what the service says from now on

    # --- life -----------------------------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Open the session (raises what the service refuses it with), then keep it until cancelled."""
        await self._open()
        await self.renew()  # learns the leader's term
        if self._options.process:
            self._nursery.start_soon(dispensable, end_dead_sessions, self, self._gone)
        self._nursery.start_soon(self._watch)
        task_status.started()
        while True:
            await self._pause()
            if self._closed:
                return
            if self._leader.parted and not self._opened.is_set():
                log.error("%s serves no more: %s", self._mount, self._leader.parted)
                waiting, self._opened = self._opened, trio.Event()
                waiting.set()
                return
            try:
                if not self._opened.is_set():
                    await self._open()
                await self.renew()
            except FsError as error:
                log.warning("session of %s: %s", self._mount, error)
                await trio.sleep(PAUSE_S_MAX)

    async def _watch(self) -> None:
        """Notice that leases have ended, or that the machine has slept, also while a renewal waits for its answer: the
        kernel does not ask about what it believes."""
        while not self._closed:
            await trio.sleep(WATCH_S)
            self.leases.held(self.now_s())

    async def _pause(self) -> None:
        """Wait until it is time for a renewal: a lost connection is one, because a new leader waits to hear from us."""
        end = trio.current_time() + (NEXT_PAGE_S if self._orphans_after else SESSION_RENEW_S)
        connected = self._leader.connected
        while trio.current_time() < end and not self._wake.is_set() and self._leader.connected >= connected:
            connected = self._leader.connected
            with trio.move_on_after(WATCH_S):
                await self._wake.wait()
        if self._leader.connected < connected:
            self.leases.drop_all()
        self._wake = trio.Event()

    async def renew(self) -> None:
        """Tell the service that this mount lives, and hear of its epochs and of removed inodes."""
        asked, term = self.id, self.leases.term
        tickets: list[Ticket] = []
        try:
            answer = await self._ask(
                lambda: api.RenewSession(asked, self._orphans_after, self.leases.term, fence=self._fence),
                self.deadline(),
                tickets=tickets,
                about=(),
            )
        except FsError as error:
            if error.code not in ENDED:
                raise
            if self._goes_on(asked, error):
                self._wake.set()  # to renew with the new fence
            return
        reply = answer.body
        if asked != self.id:
            return
        self.room_bytes, self.log_room_bytes = reply.room_bytes, reply.log_room_bytes
        self.journal.sessions, self._leader.known = reply.sessions, reply.standing
        if reply.lapsed not in (0, self._lapsed):  # no clock here may tell: all stand still in a paused virtual machine
            self._lapsed = reply.lapsed
            self.leases.drop_all()
        self.leases.prolonged(tickets[-1], reply.lease_term, self.now_s())
        self.leases.adopt(reply.lease_term)
        self._renewed_s = self._clock_s()
        self._renewed()
        self.take_epochs(reply.gc_epoch, reply.pg_epoch)
        self._orphans_after = reply.orphans[-1] if len(reply.orphans) >= ORPHANS_PAGE_MAX else 0  # 0: that was all
        if reply.orphans:
            self.on_orphans(reply.orphans)
        if self.leases.term != term:
            self._wake.set()  # tell the leader that its term is known, so that it need not wait for us

    async def close(self) -> None:
        """End the session, so that nothing waits for its expiry. Never raises for a service that is away."""
        self._closed = True
        if self._opened.is_set():
            self._opened = trio.Event()
            try:
                await self._leader.call(api.CloseSession(self.id), trio.current_time() + CLOSE_TIMEOUT_S)
            except FsError as error:
                log.warning("session of %s is left to expire: %s", self._mount, error)

    async def _open(self) -> None:
        await self.recalls.forgotten(self.deadline())  # the leases of the former session end when this one is opened
        mine = self._options
        request = api.OpenSession(self._nonce, mine.host, self._mount, mine.version, mine.process, former=self.id)
        reply = (await self.call(request)).body
        self._nonce = self._random_bytes(16)
        self.id = reply.session
        self._fence = reply.fence
        self.exclusive.term = 0
        self._brought.clear()
        self.leases.facts.restart()
        self.leases.renounce()
        self.incarnation += 1
        self._orphans_after = 0
        # A service that has lost entries is behind, and refuses what is touched in a later epoch
        self.gc_epoch = self.pg_epoch = 0
        self.take_epochs(reply.gc_epoch, reply.pg_epoch)
        self._window.restart()
        self._opened.set()

    def _lost(self, session: int) -> None:
        """The service does not know this session any more; once for each."""
        if session != self.id or not self._opened.is_set():
            return
        log.error("session %d of %s has expired; locks, unwritten data and writers are lost", session, self._mount)
        self._opened = trio.Event()
        self._wake.set()
        relied = not self.exclusive.broken() or self.holds_locks()
        self.leases.renounce()
        self.journal.clear()
        self.handing.clear()
        self.exclusive.term = 0
        self._relied = session if self.on_lost(relied) or relied else self._relied

    def _goes_on(self, session: int, error: FsError) -> bool:
        """A request of this session has failed. Return whether it may be sent again, because only its fence was old.
        Where the error says that the session has ended, it is lost."""
        if error.code is Code.FENCED and self._refence(session, error):
            return True
        if error.code in ENDED:
            self._lost(session)
        return False

    def _refence(self, session: int, error: FsError) -> bool:
        """Leases were broken while this mount was not heard of, and its locks ended. Where it had none, and has brought
        what it had changed by itself, nothing is lost; it goes on with the new fence."""
        if session != self.id or not self._opened.is_set():
            return False
        if error.hint <= self._fence:
            return True  # another request has met it before
        if self.holds_locks() or not self.exclusive.broken():
            return False
        log.warning("leases of %s were broken", self._mount)
        self.leases.drop_all()
        self._fence = error.hint
        return True

    def known(self) -> bytes:
        """What a new connection to a member has to say of the service as it was."""
        return self._leader.known

    @property
    def standing(self) -> int:
        """The session under which a request comes in now; 0: none is open."""
        return self.id if self._opened.is_set() else 0

    def believe(self, under: int) -> None:
        """Raises IO where a change was asked for under a session that has ended with locks, in which whoever asked may
        believe, or with earlier changes that were not brought: it would be made without them."""
        if under and under == self._relied:
            raise FsError(Code.IO, "locks, or earlier changes, have ended with the session")

    async def keep(self, inos: Sequence[int], deadline: float) -> None:
        """Name the newest term to the service, and tell it what was changed here and is not brought yet."""
        told = api.RenewSession(self.id, self._orphans_after, self.leases.term, tuple(inos), self._fence)
        await self._leader.call(told, deadline)

    async def learn_epochs(self, deadline: float) -> None:
        """Hear of the newest epochs; waits for nothing else."""
        reply = (await self._leader.call(api.RenewSession(self.id, self._orphans_after), deadline)).body
        self.take_epochs(reply.gc_epoch, reply.pg_epoch)

    def take_epochs(self, gc_epoch: int, pg_epoch: int) -> None:
        """Note the newest epochs that the service has told of."""
        self.gc_epoch = max(self.gc_epoch, gc_epoch)
        self.pg_epoch = max(self.pg_epoch, pg_epoch)

    # --- requests -------------------------------------------------------------------------------------------------

    def deadline(self) -> float:
        """When a request that begins now must have ended."""
        return trio.current_time() + self._options.request_timeout_s

    def put_off(self, deadline: float) -> float:
        """What has become of a deadline of the running task: where it has spent half the time of a request or more
        ``behind_journal``, what it asks afterwards has that time anew."""
        return max(deadline, _anew.get())

    def before(self, deadline: float) -> bool:
        """Whether there is time left."""
        return trio.current_time() < self.put_off(deadline)

    async def behind_journal(self, deadline: float, *, needed: bool = True) -> float:
        """Return when all that is in the journal has arrived, however long its data take while they move; and the
        deadline for what has waited for that, which leaves it a moment. ``needed`` and errors: ``Journal.drain``."""
        long_s = trio.current_time() + self._options.request_timeout_s / 2
        await self.journal.drain(deadline, patient=False, while_moving=True, needed=needed)
        if trio.current_time() >= long_s:
            _anew.set(self.deadline())
        return max(self.put_off(deadline), min(trio.current_time() + LONGER_S, self.deadline()))

    async def call(self, request: msgspec.Struct, deadline: Optional[float] = None) -> Answer:
        """Ask the leader something that needs no session and may be asked twice."""
        return await self._leader.call(request, deadline or self.deadline())

    def now_s(self) -> float:
        """The time that leases go by. A jump against the other clock means that the machine slept: the kernel's
        time-outs did not go on then, so everything is dropped."""
        now_s = self._clock_s()
        if abs(now_s - self._awake_s() - self._skew_s) > LEASE_MARGIN_S:
            self._skew_s = now_s - self._awake_s()  # first: what follows asks for the time
            self.leases.drop_all()
        return now_s

    async def ready(self, deadline: float) -> None:
        """Wait for a session."""
        while not self._opened.is_set():
            if self._leader.parted:
                raise FsError(Code.IO, self._leader.parted)
            with killable(), trio.move_on_at(deadline) as scope:
                await self._opened.wait()
            if scope.cancelled_caught:
                raise FsError(Code.TIMEOUT, "no session")

    async def _ask(
        self, request: Callable[[], msgspec.Struct], deadline: float, misses: Optional[list[FsError]] = None,
        tickets: Optional[list[Ticket]] = None, changing: bool = False, only: Optional[int] = None,
        about: Optional[Collection[int]] = None,
    ) -> Answer:
        """Ask the leader, in the name of the term that we know; where that has passed, adopt the new one and ask again.

        Naming the term is a promise that nothing is cached under an earlier leader's lease. A new leader waits for it
        from every session before it answers anybody. ``tickets`` gets one for each request sent, the last one for what
        was answered. ``changing``: not before what is recalled was brought. ``only`` and ``about``: as in
        ``Recalls.forgotten``.
        """
        while True:
            came = self.leases.ask(self.now_s())  # where leases have run out the kernel has to forget first
            crossed = await (self.recalls.quiet if changing else self.recalls.forgotten)(deadline, only, about)
            named = self.leases.term
            try:
                if self.exclusive.term not in (0, named):
                    await self.exclusive.renounce(deadline)
                    continue
                ticket = self.leases.ask(self.now_s())
                if tickets is not None:
                    tickets.append(Ticket(came.at, ticket.sent_s) if crossed else ticket)
                return await self._leader.call(request(), deadline, misses)
            except FsError as error:
                if error.code is not Code.LEASES_GONE or error.hint == named == self.leases.term:
                    raise
                self.leases.adopt(error.hint)
                if error.hint < self.leases.term:  # from a leader that does not know yet that it is none any more
                    await trio.sleep(PAUSE_S_MIN)

    def unready(self) -> Optional[str]:
        """Why requests would wait or fail, None when the service has answered lately."""
        if not self._opened.is_set():
            return self._leader.parted or "no session"
        return "no metadata leader answers" if self._clock_s() - self._renewed_s > LEASE_S else None

    def statistics(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "incarnation": self.incarnation,
            "in_flight": len(self._window),
            "sequence": self._window.newest,
            "term": self.leases.term,
            "gc_epoch": self.gc_epoch,
            "pg_epoch": self.pg_epoch,
            "leader": self._leader.statistics(),
        }
