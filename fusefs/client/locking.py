"""Locks of files between all mounts: flock(2) and fcntl(2), kept by the service (metadata.state.locks).

What another mount reads under a lock was written under one, so data written here is committed before a lock is given
up or weakened. While it cannot be the lock is kept: later it would come over what the next holder writes. Locks end
with the session: whoever had some finds its open files dead.

Where nobody else can see a file before we are asked (``Leases.alone``) and nobody had locks on it, this mount decides
by itself (``LockTables``), without a word to the service; what was written stays here too, because whoever wants the
lock has the lease recalled first. When that lease ends, however it does, the table goes into the journal at once and
the service decides from then on (``hand_over``): so it is there before a recall is acknowledged, a new leader's term is
named, or any question about the inode is answered. A mount that is fenced before is told so by that, and its session
has ended. Where others have the file too, much the same goes for shared locks (``Delegating``, ``Handing``).

The service does not know processes and descriptors. Who may hold something is noted here, by the number that the
kernel gives an owner and by the handle that the lock was taken through: a process loses its fcntl locks of a file
when it closes any descriptor of it (``closed``), and what was taken through a handle ends with it (``released``).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Optional

import trio

from fusefs.client.adopting import Adopting
from fusefs.client.askers import see_through
from fusefs.client.delegating import Delegating
from fusefs.client.handles import Handle
from fusefs.client.lockowners import ALL, Key, Owner, Range, outside
from fusefs.client.lockpace import LockPace
from fusefs.client.lockqueues import LockQueues, ask_after_s
from fusefs.client.lockretries import Retries
from fusefs.client.locktables import LockTables
from fusefs.client.results import expect
from fusefs.client.session import Session
from fusefs.client.writeback import WriteBack
from metadata import api
from metadata.api import Held, lockset
from node.wire.errors import Code, FsError
from node.wire.limits import LOCK_ALONE_ASK_S, SUBMIT_OPS_MAX

log = logging.getLogger(__name__)

END = lockset.END
AGAIN_S = 1.0  # until a close that the service has not heard of is told again
TELL_S = 1.0  # to tell it of a lock, also where having the file written back has taken all the time there was


class Locking:
    """The locks of the programs on this mount."""

    def __init__(self, session: Session, writeback: WriteBack, now_ns: Callable[[], int]) -> None:
        self._session = session
        self._now_ns = now_ns
        self._tables = LockTables()
        self._adopting = Adopting(session, self._tables)
        self._delegating = Delegating(session)
        self._pace = LockPace()
        self._queues = LockQueues()
        self._retries = Retries(session)
        self._waiting: dict[int, tuple[int, bool]] = {}  # ticket -> (inode, flock)
        self._writeback = writeback
        self._owners: dict[int, dict[Key, Owner]] = {}
        # Inode -> what ends with closes, and has not
        self._left: dict[int, dict[tuple[Key, Handle], Sequence[Range]]] = {}
        self._releasing: dict[int, trio.Event] = {}  # inodes of which a last close is being told to the service
        self._untold = trio.Event()  # some could not be told
        self._turns: dict[int, trio.Event] = {}
        self._tickets = 0
        self._counts = dict.fromkeys(("locks", "unlocks", "waits", "asked", "here", "delegated", "handed_over"), 0)
        self.on_lost: Callable[[Collection[int], Collection[Handle]], None] = lambda pids, handles: None
        session.leases.on_end = self.hand_over
        session.leases.on_locking = self._sending
        session.holds_locks = lambda: bool(self._owners)

    # --- what programs ask ----------------------------------------------------------------------------------------

    async def get(
        self, handle: Handle, owner: int, *, flock: bool, low: int, high: int, exclusive: bool
    ) -> api.LockState:
        """Say what is in the way of a lock. The pid is 0 where its owner is on another mount."""
        await self._ready(handle, self._session.deadline())
        await self._after_closes(handle.ino)  # close(2) returns before its locks have ended
        query = api.GetLock(self._session.id, handle.ino, owner, flock, low, high, exclusive)
        if self._decides(handle.ino):
            return self._tables.look(handle.ino, lockset.wanted(self._session.id, query))
        if exclusive:
            self._undelegate(handle.ino)
            await self._session.handing.arrived((handle.ino,), self._session.deadline())
        return await self._session.query(query, api.LockState)

    def is_own(self, state: api.LockState) -> bool:
        """Whether the lock that is in the way belongs to a program of this mount."""
        return state.session == self._session.id

    def at_once(
        self, handle: Handle, owner: int, *, flock: bool, low: int, high: int, exclusive: Optional[bool], pid: int
    ) -> bool:
        """Sync. As ``lock``, or with ``exclusive`` None as ``unlock``, where that succeeds without any wait. False:
        nothing was done, and those have to be asked."""
        ino, key = handle.ino, (flock, owner)
        self._check(handle)
        known = self._owners.get(ino, {}).get(key)
        if ino in self._left or (known is not None and (known.pending or known.left)) or self._owes(handle):
            return False
        want = lockset.wanted(self._session.id, api.Lock(ino, owner, flock, low, high, bool(exclusive), pid))
        if not self._decides(ino):
            if exclusive is not None:
                return self._share(handle, want)
            if known is None or known.meets(want):
                return False
        if self._tables.refuses(ino, want):
            return False
        if exclusive is None:
            self._counts["unlocks"] += 1
            self._here(self._tables.unlock(ino, want))
            if known is not None:
                self._unlocked(ino, known, want)
            return True
        if self._tables.blocked(ino, want):
            return False
        if exclusive:
            self._pace.writes(ino)
        self._asks(handle, want).holds = self._request(ino, want, 0)
        return True

    async def lock(
        self,
        handle: Handle,
        owner: int,
        *,
        flock: bool,
        low: int,
        high: int,
        exclusive: bool,
        pid: int,
        wait: trio.CancelScope | None,
    ) -> None:
        """Lock. LOCKED where another's is in the way, or, with ``wait``, wait until it is not: INTERRUPTED when that
        scope, not entered yet, is cancelled; DEADLOCK instead of waiting for ever. IO: the session has ended."""
        deadline = self._session.deadline()
        await self._ready(handle, deadline)
        await self._after_closes(handle.ino)  # else a close that is told late would take this lock too
        if exclusive:
            self._pace.writes(handle.ino)
        if flock or not exclusive:
            await self._commit(handle, (flock, owner))  # what he holds may be weakened, or go with a conversion
        if not self._decides(handle.ino) and (exclusive or not self._delegating.stands(handle.ino)):
            await self._ask(handle.ino)
            await self._adopting.passed(handle.ino)
            if not exclusive and not self._decides(handle.ino):
                await self._delegating.attempt(handle.ino)
            converts = flock and (flock, owner) in self._owners.get(handle.ino, {})  # the old lock goes in any case
            if wait is None and not self._decides(handle.ino) and not converts:
                query = api.GetLock(self._session.id, handle.ino, owner, flock, low, high, exclusive)
                await self._retries.refuse(query)
            await self._ready(handle, deadline)  # those questions may have found the session ended
        await self._after_closes(handle.ino)  # one may have come meanwhile
        self._check(handle)
        want = lockset.wanted(self._session.id, api.Lock(handle.ino, owner, flock, low, high, exclusive, pid))
        if not self._decides(handle.ino) and self._share(handle, want):
            return
        known = self._asks(handle, want)
        known.pending += 1
        self._tickets += 1
        ticket = self._tickets if wait is not None else 0
        self._turns[ticket] = trio.Event()
        op = lockset.operation(handle.ino, want, ticket)
        try:
            granted = self._decide(op)
            if granted is None:
                granted = await self._submit(handle, op, known, deadline)
                self._check(handle)  # a repetition is answered also to a session that was fenced since
            if not granted and wait is None:
                raise self._retries.refusal(handle.ino, exclusive)
            self._retries.over(handle.ino, exclusive)
            known.holds = True  # or will, until the wait has ended
            if not granted:
                assert wait is not None
                await self._wait(handle, op, known, wait)
                left = self._left.get(handle.ino, {})
                if any(key == (flock, owner) and ranges == ALL for (key, _), ranges in left.items()):
                    raise FsError(Code.TIMEOUT, "a close that is not told yet will take this lock along")
        finally:
            known.pending -= 1
            self._turns.pop(ticket, None)
            self._waiting.pop(ticket, None)
            self._settle(handle.ino, (flock, owner))

    async def unlock(self, handle: Handle, owner: int, *, flock: bool, low: int, high: int) -> None:
        """Give up what the owner holds in a range; data written here before is committed first, or the error of that
        is raised and the lock kept."""
        handle.file.check()
        if (flock, owner) not in self._owners.get(handle.ino, {}):
            return  # as after each try that was refused, in Python's mailbox
        deadline = self._session.deadline()
        await self._commit(handle, (flock, owner))
        await self._unlock(handle, (flock, owner), low, high, deadline)

    async def closed(self, handle: Handle, owner: int, deadline: float, *, flushed: bool) -> None:
        """A process closed a descriptor of this file: its fcntl locks of the file end. Where what it wrote could not be
        ``flushed``, or this fails now or at the deadline, ``run`` tries again."""
        key = False, owner
        if not owner or key not in self._owners.get(handle.ino, {}):
            return
        told = False
        try:
            if flushed and handle.file.unshown:  # the close of a reader has not waited for that
                await self._commit(handle, key)
            if flushed or (handle.file.concluded and not handle.file.unshown):
                await self._unlock(handle, key, 0, END, deadline)
                told = True
        finally:
            if not told:
                self._left.setdefault(handle.ino, {})[key, handle] = ALL
                self._untold.set()

    async def released(self, handle: Handle) -> None:
        """The last descriptor of this handle is closed: what was taken through it ends. Where this fails now ``run``
        tries again.

        What an owner has also asked for through another handle ends with that one. He may be a new description: the
        kernel numbers them by their addresses, and tells of a release only when reading ahead has ended."""
        owners = [(key, known) for key, known in self._owners.get(handle.ino, {}).items() if handle in known.handles]
        for key, known in owners:
            others = [around for other, around in known.handles.items() if other is not handle]
            if others:
                del known.handles[handle]
            if ranges := outside(others):
                self._left.setdefault(handle.ino, {}).setdefault((key, handle), ranges)
        if owners:
            await self._let_go(handle.ino)

    async def run(self) -> None:
        """Tell the service of closes and of ended waits that it has not heard of; until cancelled."""
        while True:
            await self._untold.wait()
            self._untold = trio.Event()
            await trio.sleep(AGAIN_S)
            for ino in list(self._left):
                try:
                    await self._let_go(ino)
                except FsError as error:
                    log.info("inode %d: locks of closed files are still held: %s", ino, error)
            for known in [known for owners in self._owners.values() for known in owners.values() if known.left]:
                handle = next(iter(known.handles), None)
                try:
                    if known.left and handle is not None and handle.file.dead is None:
                        cancel = api.CancelLock(handle.ino, min(known.left))  # the others go along
                        await self._tell(handle, self._session.deadline(), cancel, known)
                except FsError as error:
                    log.info("a wait for a lock is not withdrawn yet: %s", error)
                    self._untold.set()

    async def _after_closes(self, ino: int) -> None:
        while ino in self._left:
            await self._let_go(ino)

    async def _let_go(self, ino: int) -> None:
        """End what closes have left of the locks on a file; one at a time."""
        while (other := self._releasing.get(ino)) is not None:
            await other.wait()
        if (left := self._left.get(ino)) is None:
            return
        done = self._releasing[ino] = trio.Event()
        try:
            for (key, handle), ranges in list(left.items()):
                deadline = self._session.deadline()
                if handle.file.dead is None:
                    await self._commit(handle, key)
                for low, high in ranges:
                    await self._unlock(handle, key, low, high, deadline)
                left.pop((key, handle), None)
                self._owner(ino, key).handles.pop(handle, None)
                self._settle(ino, key)
        finally:
            if not left:
                self._left.pop(ino, None)
            else:
                self._untold.set()
            del self._releasing[ino]
            done.set()

    # --- what the service says ------------------------------------------------------------------------------------

    def pushed(self, message: api.LocksGranted) -> None:
        """The turn of some has come."""
        if message.session == self._session.id:
            for ino in message.turn:
                self._pace.anew(ino)
            for ticket in message.tickets:
                if ticket in self._turns:
                    self._turns[ticket].set()

    def lost(self) -> None:
        """The session has ended, and all locks with it."""
        for owners in self._owners.values():
            for known in owners.values():
                if known.holds:
                    self.on_lost(known.pids, known.handles)
        self._owners.clear()
        self._tables.clear()
        for turn in self._turns.values():
            turn.set()

    # --- deciding here --------------------------------------------------------------------------------------------

    def hand_over(self, inos: Optional[Collection[int]] = None) -> None:
        """Sync. We decide no more about the locks of these inodes (None: of any): the service does, from the tables as
        they are now.

        A circle of owners is found by whoever knows all its parts. So ranges are waited for either here or there.
        """
        self._adopting.spoil(inos)
        if not self._tables:
            return
        ending = self._tables.all() if inos is None else [ino for ino in inos if ino in self._tables]
        ranged = self._tables.ranged_waits()
        if ranged and not set(ranged).isdisjoint(ending):
            ending = {*ending, *ranged}
        for ino in filter(self._tables.__contains__, ending):  # the journal may find the leases over, and come here too
            self._counts["handed_over"] += 1
            for one in self._tables.untold(ino):
                self._owner(ino, (one.flock, one.owner)).sends(one)
            self._session.put_locks(self._tables.take(ino), self._now_ns())

    def _sending(self, inos: Collection[int]) -> None:
        """Sync. A change of the locks of these goes to the service. Delegated tables stay, but may be gone before an
        answer that is older than this change is adopted."""
        self._adopting.spoil(inos)
        self.hand_over([ino for ino in inos if ino not in self._tables.delegated])

    def _decides(self, ino: int) -> bool:
        """Sync. Whether we decide about all locks of an inode now."""
        if ino in self._tables.delegated:
            return False
        if not self._session.leases.alone(ino, self._session.now_s()):
            self.hand_over((ino,))
            return False
        return ino in self._tables or self._session.leases.unlocked(ino)

    def _share(self, handle: Handle, want: Held) -> bool:
        """Sync. Grant a lock by right of a delegation. False: the service has to, and is given what it must know."""
        ino, owners = handle.ino, self._owners.get(handle.ino, {})
        if want.exclusive or self._tables.full(ino):
            self._undelegate(ino)
        known = owners.get((want.flock, want.owner))
        free = self._delegating.stands(ino) and not any(one.excludes for one in owners.values())
        if not free or (known is not None and known.meets(want)):
            return False
        self._asks(handle, want).holds = True
        self._tables.share(ino, want)
        self._delegating.used(ino)
        self._counts["delegated"] += 1
        self._here([])
        return True

    def _undelegate(self, ino: int) -> None:
        self._delegating.end(ino)
        if ino in self._tables.delegated:
            self.hand_over((ino,))

    async def _ask(self, ino: int) -> None:
        """Ask whether we are alone with a file that nobody here has locks on; or somebody for long, as SQLite has on
        the index of its WAL."""
        session, now_s = self._session, trio.current_time()
        if not session.leases.on or not session.journal.enabled or not self._pace.due(ino, now_s):
            return
        if ino in self._owners and all(now_s < one.since_s + LOCK_ALONE_ASK_S for one in self._owners[ino].values()):
            return
        own = self._pace.asks(ino, now_s)
        await session.apply_for(api.GetAttr(ino), own=own, delegate=not own and self._delegating.sweeps())
        if ino in self._owners and not self._decides(ino):
            with suppress(FsError):  # whoever is asked for the lock will say why
                await self._adopting.attempt(ino)
        if self._decides(ino):  # when that has ended it is worth another question; less soon where locks wait for it
            self._pace.anew(ino, now_s if ino in self._tables else -math.inf)

    def _decide(self, op: api.Lock) -> Optional[bool]:
        """Sync. Lock here; None: the service has to be asked."""
        ino, want = op.ino, lockset.wanted(self._session.id, op)
        ranged = op.ticket != 0 and not op.flock
        if self._decides(ino):
            there = ranged and self._waits_there() and self._tables.blocked(ino, want)
            if not there and not self._tables.refuses(ino, want):
                granted = self._request(ino, want, op.ticket)
                self._waiting[op.ticket] = ino, op.flock
                return granted
            self.hand_over((ino,))
        self._waiting[op.ticket] = ino, op.flock
        if ranged:
            self.hand_over(self._tables.ranged_waits())
        return None

    def _request(self, ino: int, want: Held, ticket: int) -> bool:
        granted, turns = self._tables.request(ino, want, ticket)
        self._here(turns)
        if want.exclusive:
            self._session.leases.facts.worked((ino,))
        return granted

    def _unlock_here(self, ino: int, want: Held, known: Owner) -> bool:
        """Sync. Unlock what is decided here. False: the service has to be asked, too."""
        decides = self._decides(ino)
        if self._tables.refuses(ino, want):
            self._delegating.end(ino)  # only the service knows whether the file has room for another table
            self.hand_over((ino,))
            return False
        if ino in self._tables:
            self._here(self._tables.unlock(ino, want))
        if decides:
            known.left.clear()  # nobody waits at the service for what is decided here
        return decides or not known.meets(want)

    def _unlocked(self, ino: int, known: Owner, want: Held) -> None:
        """An owner has nothing in a range any more, anywhere."""
        if known.there:
            known.there = lockset.take_out(known.there, want)
        if not known.there and not self._tables.holds(ino, want):
            known.holds = False
            self._settle(ino, (want.flock, want.owner))

    def _here(self, turns: list[int]) -> None:
        """Something was decided here, and by that the turn of some has come."""
        self._counts["here"] += 1
        self._session.exclusive.changed()
        for ticket in turns:
            if ticket in self._turns:
                self._turns[ticket].set()

    def _waits_there(self) -> bool:
        """Whether somebody here waits for a range at the service. Whose turn has come may not have run yet."""
        return any(
            ticket and not flock and not self._turns[ticket].is_set() and not self._tables.waits(ino, ticket)
            for ticket, (ino, flock) in self._waiting.items()
        )

    # --- how ------------------------------------------------------------------------------------------------------

    async def _ready(self, handle: Handle, deadline: float) -> None:
        """``_check``; but a file that is only read may have outlasted its session, and waits for the next one."""
        handle.file.check()
        await self._session.ready(deadline)
        self._check(handle)

    def _check(self, handle: Handle) -> None:
        handle.file.check()
        if handle.file.incarnation != self._session.incarnation:
            raise FsError(Code.IO, "the session that had this file open has ended")

    async def _commit(self, handle: Handle, key: Key) -> None:
        """What is written here is seen by whoever gets this owner's lock next."""
        if key in self._owners.get(handle.ino, {}) and self._owes(handle):
            await self._writeback.conclude(handle.file)

    def _owes(self, handle: Handle) -> bool:
        """Sync. Whether the next holder of a lock might miss what is written here. Not if he has to recall the file."""
        file = handle.file
        return (file.unshown or not file.idle_data) and not (file.exclusive and self._decides(file.ino))

    async def _tell(self, handle: Handle, deadline: float, op: api.Op, known: Owner) -> api.Result:
        """The result of an operation. Waits that the owner has left are withdrawn first: their turn would come
        when nobody is there to unlock, and replace what he has locked since."""
        deadline = max(deadline, trio.current_time() + TELL_S)
        async with self._queues.place(handle.ino, deadline):
            left = set(known.left)
            await self._session.handing.arrived((handle.ino,), deadline)
            await self._session.shut_out(deadline)  # or a lock comes after its withdrawal, an unlock after the next one
            while len(left) >= SUBMIT_OPS_MAX:  # each wait that has failed leaves one
                some = {left.pop() for _ in range(SUBMIT_OPS_MAX // 2)}
                cancels = [api.CancelLock(handle.ino, ticket) for ticket in some]
                await self._session.submit(*cancels, incarnation=handle.file.incarnation, deadline=deadline)
                known.left -= some
            ops = (*[api.CancelLock(handle.ino, ticket) for ticket in left], op)
            results = await self._session.submit(*ops, incarnation=handle.file.incarnation, deadline=deadline)
        known.left -= left
        return results[-1]

    async def _submit(self, handle: Handle, op: api.Lock, known: Owner, deadline: float) -> bool:
        before, want = known.there, lockset.wanted(self._session.id, op)
        known.sends(want)
        alone, changes = known.pending == 1, known.changes
        try:
            result = await self._tell(handle, deadline, op, known)
        except BaseException:
            known.holds = True  # perhaps
            self._leave(known, op.ticket)
            raise
        granted = expect(result, api.Locked).granted
        if alone and known.changes == changes and (granted or not op.ticket):
            known.there = lockset.put(before, want) if granted else before
        return granted

    def _leave(self, known: Owner, ticket: int) -> None:
        """Nobody waits under a ticket any more, but the service may not know."""
        known.left.add(ticket)
        self._untold.set()

    async def _unlock(self, handle: Handle, key: Key, low: int, high: int, deadline: float) -> None:
        self._counts["unlocks"] += 1
        flock, owner = key
        op = api.Unlock(handle.ino, owner, flock, low, high)
        if handle.file.dead is not None or handle.file.incarnation != self._session.incarnation:
            return  # all its locks have ended
        known, want = self._owners.get(handle.ino, {}).get(key), lockset.wanted(self._session.id, op)
        if known is None:
            return  # he has nothing anywhere
        alone = not known.pending
        if not self._unlock_here(handle.ino, want, known):
            known.sends(want)
            known.holds, known.pending, changes = True, known.pending + 1, known.changes  # perhaps, until he is told
            try:
                expect(await self._tell(handle, deadline, op, known), api.Done)
            except FsError as error:
                if error.code not in (Code.UNKNOWN_SESSION, Code.FENCED):
                    raise
            finally:
                known.pending -= 1
            alone = alone and known.changes == changes
        if alone:  # else a request of another thread may come, or have come, after this
            self._unlocked(handle.ino, known, want)
        elif not known.pending and all((key, one) in self._left.get(handle.ino, ()) for one in known.handles):
            await self._unlock(handle, key, low, high, deadline)  # no release is to come, and he would stay noted

    async def _wait(self, handle: Handle, op: api.Lock, known: Owner, wait: trio.CancelScope) -> None:
        turn = self._turns[op.ticket]
        self._counts["waits"] += 1
        see_through()  # it has to be withdrawn, also where it began here
        with wait:
            while not turn.is_set():
                with trio.move_on_after(ask_after_s(len(self._turns))):
                    await turn.wait()
                if turn.is_set() or self._tables.waits(op.ino, op.ticket):
                    continue
                if not await self._still_waits(handle, op, known):
                    break
        self._check(handle)
        if wait.cancelled_caught and not await self._withdraw(handle, op, known):
            raise FsError(Code.INTERRUPTED, "a wait for a lock was interrupted")

    async def _still_waits(self, handle: Handle, op: api.Lock, known: Owner) -> bool:
        self._counts["asked"] += 1
        query = api.GetLock(self._session.id, op.ino, op.owner, op.flock, op.low, op.high, op.exclusive, op.ticket)
        try:
            async with self._queues.place(op.ino, deadline := self._session.deadline()):
                state = await self._session.query(query, api.LockState, deadline)
        except FsError as error:
            log.info("inode %d: cannot ask for the turn of a lock: %s", op.ino, error)
            return handle.file.dead is None
        # Gone with the session, or granted and given up by another thread: only a change, which needs a session, tells
        if not (state.waiting or state.held or handle.file.dead or await self._withdraw(handle, op, known)):
            raise FsError(Code.IO, "the service has lost a wait for a lock")
        return state.waiting

    async def _withdraw(self, handle: Handle, op: api.Lock, known: Owner) -> bool:
        """Wait no more. True: the turn had come before. FsError: it may have, or may still."""
        if self._tables.cancel(op.ino, op.ticket):
            return False
        cancel = api.CancelLock(op.ino, op.ticket)
        try:
            async with self._queues.place(op.ino, deadline := self._session.deadline()):
                results = await self._session.submit(cancel, incarnation=handle.file.incarnation, deadline=deadline)
            return expect(results[0], api.Locked).granted
        except FsError as error:
            log.warning("inode %d: a wait for a lock could not be withdrawn: %s", op.ino, error)
            self._leave(known, op.ticket)
            self._check(handle)
            raise

    def _asks(self, handle: Handle, want: Held) -> Owner:
        """Note who asks for a lock."""
        self._counts["locks"] += 1
        known = self._owner(handle.ino, (want.flock, want.owner))
        known.asks(handle, want)
        return known

    def _owner(self, ino: int, key: Key) -> Owner:
        owners = self._owners.setdefault(ino, {})
        return owners.get(key) or owners.setdefault(key, Owner())

    def _settle(self, ino: int, key: Key) -> None:
        """Forget an owner that holds nothing."""
        owners = self._owners.get(ino, {})
        known = owners.get(key)
        if known is not None and not known.holds and not known.pending:
            del owners[key]
        if not owners:
            self._owners.pop(ino, None)

    def statistics(self) -> dict[str, Any]:
        return {
            **self._counts,
            "waiting": len(self._turns),
            "files": len(self._owners),
            "files_here": len(self._tables),
        }
