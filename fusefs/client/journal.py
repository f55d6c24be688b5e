"""What this mount has changed by itself and the service does not know yet, in order.

Operations on names and attributes go in when they are answered (``fusefs.client.local``), and so does the data of a
file when it is closed. Everything goes out in that order, in batches of one Submit each, one after the other: so what
is lost when the mount dies is a suffix, a directory comes before what is in it, and a file's data before its new name
(rule 11). An entry leaves when the service has answered it. Nothing here is ever sent under two numbers.

Bytes of files that are still open have their place in that order too, though they come in here only now and then: a
*unit* of entries ends with all there are, where they are few, and a batch ends where a unit does. So what a batch
brings is all that was done before some moment. A unit in which nobody wrote to an open file may be cut anywhere.

Who must know that it has arrived waits in ``drain``: fsync, a mutation that goes to the service itself, a
question about an inode that is changed here, the acknowledgement of a recall, and whoever names a new leader's term.
What goes out here waits for none of these; that is why it travels as ``Submit.journal``, which the service takes even
in grace.

An error of an operation that was answered long ago is told at the next fsync or close of what it concerns.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any, Optional

import trio

from fusefs.client import purges
from fusefs.client.askers import killable
from fusefs.client.batching import BATCH_OPS, SAME, UNNAMING, Data, Entry, Growth, Unit, gather, make_vital
from fusefs.client.channel import Channel
from fusefs.client.ledger import PASSING
from fusefs.client.served import Served
from metadata import api
from node.wire.errors import NO_ROOM, Code, FsError
from node.wire.limits import (
    BATCH_ORPHANS_MAX, INO_RANGE_MAX, JOURNAL_LAG_S, JOURNAL_STILL_S, KIB, SUBMIT_BASES_MAX, SUBMIT_OPS_MAX,
)

if TYPE_CHECKING:
    from fusefs.client.files import File

log = logging.getLogger(__name__)

DELAY_S = 0.1  # for others to come along
UNIT_OPS = 128  # and what files that are open have
UNIT_BYTES = 128 * KIB  # carried unasked: those of a parcel and of open files must fit into its entry of the log too
LONGER_S = 5.0  # by which the deadline of who waits for data on their way is put off at a time
HURRY_OPS = BATCH_OPS  # as many do not wait
ENTRIES_MAX = 16_384  # beyond, operations go to the service themselves
RETRY_S = 0.2
FULL_S = 3.0  # by then another member leads, whose disk may have room
INOS = min(4096, INO_RANGE_MAX)
INOS_LOW = 1024


class Journal:
    """The changes of one session. ``run`` sends them."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self.data: Data
        self.sessions = 1  # of the volume, as last told
        self.moves: Callable[[], bool] = lambda: False  # whether data that wait here are on their way, and get further
        self.on_settled: Callable[[int], None] = lambda ino: None  # nothing of this inode is left in here
        self.seal_open: Callable[[bool], None] = lambda carry: None  # adds what open files have
        self.give: Callable[[Collection[File]], tuple[int, ...]] = lambda files: ()  # which leases end with a batch
        self.on_failed: Callable[[Collection[int], FsError, float], None] = lambda inos, error, made_s: None
        self.on_cleared: Callable[[Collection[int], str, float], None] = lambda inos, why, since_s: None
        self._entries: deque[Entry] = deque()
        self._concerned: dict[int, int] = {}  # inode -> number of the last entry that is about it
        self._moved = 0  # the last entry that gave a directory another name, and so all below it
        self._versions: dict[int, int] = {}  # directory -> its data version at the service, before what is left
        self._number = 0  # of the newest entry
        self._done = 0  # all up to here have left
        self._units: deque[Unit] = deque()
        self._unit_end = 0  # the last entry of the newest of them
        self._unit_bytes = 0  # of vital and watched files, in the one that is being made
        self._unit_orphans = 0  # its removals times the sessions: the service would cut one with too many
        self._ending = False  # a unit is being ended
        self._tight = False  # the one that is being made must not be cut
        self._advanced_s = -math.inf  # when something was answered last
        self.served = Served(channel.deadline, LONGER_S)
        self._answered = trio.lowlevel.ParkingLot()
        self._work = trio.Event()
        self._hurry = trio.Event()
        self._waiting = 0  # so many wait for what is in here
        self._full_since_s: Optional[float] = None  # the service has had no room for what is in here
        self._suspended = 0
        self._inos: deque[tuple[int, int]] = deque()  # ranges [first, end) of numbers to give
        self._inos_left = 0
        self._ended = 0  # how many sessions have ended
        self._wants_inos = trio.Event()
        self._sending = 0  # what may have arrived, and is not answered yet
        self._sendings = 0
        self._refused = False  # that is sent again: data that move do not bring it any nearer
        self.enabled = True
        self.delay_s = DELAY_S
        self._batches = 0
        self._sent = 0
        self._lost = 0

    # --- what goes in -------------------------------------------------------------------------------------------

    def __bool__(self) -> bool:
        return bool(self._entries)

    @property
    def open(self) -> bool:
        """Whether anything may be changed here now."""
        return self.enabled and not self._suspended and len(self._entries) < ENTRIES_MAX

    @property
    def takes_data(self) -> bool:
        """Whether bytes that were written may come in now. Also when it is full, or what is done later would overtake
        them; they have a bound of their own."""
        return self.enabled and not self._suspended

    @property
    def newest(self) -> int:
        """The number of the newest entry."""
        return self._number

    def holds(self, number: int) -> bool:
        """Whether the entry of this number has not left yet."""
        return self._done < number

    def take_ino(self) -> int:
        """A number for a new inode; 0: there is none now, and some are being fetched."""
        if self._inos_left < INOS_LOW:
            self._wants_inos.set()
        if not self._inos:
            return 0
        first, end = self._inos[0]
        self._inos_left -= 1
        if first + 1 == end:
            self._inos.popleft()
        else:
            self._inos[0] = first + 1, end
        return first

    def base(self, ino: int, version: int) -> None:
        """Names of a directory are about to be changed here; so far the service has them at this data version."""
        if ino not in self._concerned:
            self._versions[ino] = version

    def add(self, op: api.Op, time_ns: int, inos: tuple[int, ...], growth: Growth = SAME) -> None:
        """An operation was executed on the facts."""
        self._append(Entry(op, time_ns, inos, growth))

    def moved(self) -> None:
        """What was added last gave a directory another name: it concerns all that is below."""
        self._moved = self._number

    def add_data(self, file: File, time_ns: int, *, carry: bool = False, growth: Optional[Growth] = None) -> None:
        """The dirty bytes of a file shall be committed, as of now. ``carry``: somebody waits for that, so where they
        are few they may travel with the commit. ``growth``: where it is known."""
        entry = Entry(None, time_ns, (file.ino,), growth, file, file.dirty.seal(), carry)
        file.written, file.sealed = 0, entry.generation
        file.journaled += 1
        if file.reserved == file.journaled - 1:  # else an earlier entry has still to take its bytes
            entry.group = self.data.reserve(file, entry.generation, carry)
        if entry.group is not None and file.watched:  # each is carried when it is closed, and nobody waits for it
            self._unit_bytes += entry.group.carried_bytes
        alone = entry.group is None and not self._ending
        if alone:  # it may have to be brought outside of a batch
            self._end_unit()
        elif file.since < self._number:  # what was done since the first of these bytes must not arrive without them
            self._tight = True
        self._append(entry)
        if alone:
            self._mark()

    def secure(self, file: File) -> bool:
        """A file is about to replace another. Return whether its bytes, which are all in here, are sure to arrive
        before: elsewhere the journal goes on without those that chunk servers refuse, and both files would be lost."""
        entries = list(islice((one for one in reversed(self._entries) if one.file is file), file.journaled))
        self._unit_bytes += make_vital(file, entries[::-1], self.data)
        return bool(entries) and all([entry.vital and entry.group is not None for entry in entries])

    def _append(self, entry: Entry) -> None:
        self._channel.changed_here()
        entry.number = number = self._number = self._number + 1
        if not self._entries:
            self._work.set()
        self._entries.append(entry)
        for ino in entry.inos:
            self._concerned[ino] = number
        if len(self._entries) >= HURRY_OPS:
            self._hurry.set()
        if isinstance(entry.op, UNNAMING):
            self._unit_orphans += self.sessions
        heavy = self._unit_bytes >= UNIT_BYTES or self._unit_orphans >= BATCH_ORPHANS_MAX
        if (number - self._unit_end >= UNIT_OPS or heavy) and not self._ending:
            self._end_unit()

    def _end_unit(self, *, hurried: bool = False) -> None:
        """What was written to open files so far belongs to what was done so far."""
        self._ending = True
        try:
            self.seal_open(hurried or self._hurry.is_set())
        finally:
            self._ending = False
        self._mark()

    def _mark(self) -> None:
        if self._number > self._unit_end:
            self._units.append(Unit(self._number, self._tight, trio.current_time()))
            self._unit_end = self._number
        self._tight, self._unit_bytes, self._unit_orphans = False, 0, 0

    def complete(self) -> None:
        """Something is about to be changed that is not in here: what was written to open files comes first. Also
        while it is ``suspended``, for programs go on writing then."""
        if self.enabled:
            with self.resumed():
                self._end_unit(hurried=True)

    @contextmanager
    def resumed(self) -> Iterator[None]:
        """Sync: bytes may come in, also while it is ``suspended``."""
        suspended, self._suspended = self._suspended, 0
        try:
            yield
        finally:
            self._suspended = suspended

    def hurry(self) -> None:
        """Somebody would like to see it arrive."""
        self._hurry.set()

    def concerns(self, inos: Iterable[int]) -> bool:
        """Whether the service does not know yet how one of these was changed here."""
        concerned = self._concerned
        return bool(concerned) and not concerned.keys().isdisjoint(inos)

    def inos(self) -> tuple[int, ...]:
        """The inodes that were changed here and of which the service does not know it yet."""
        return tuple(self._concerned)

    # --- what the service would say -------------------------------------------------------------------------------

    @property
    def still(self) -> Optional[int]:
        """None while it is not known whether the service has what was sent. Else a number, the same for as long as
        nothing is."""
        return None if self._sending else self._sendings

    def growth(self) -> Optional[Growth]:
        """What the volume has more with all that is in here, where that is known."""
        files = stored_bytes = 0
        for entry in self._entries:
            if entry.growth is None:
                return None
            files += entry.growth.files
            stored_bytes += entry.growth.stored_bytes
        return Growth(files, stored_bytes)

    @contextmanager
    def _sent_now(self) -> Iterator[None]:
        self._sending += 1
        self._sendings += 1
        try:
            yield
        finally:
            self._sending -= 1
            self.taken()

    # --- who waits ----------------------------------------------------------------------------------------------

    async def drain(
        self, deadline: float, ino: int = 0, *, patient: bool = True, while_moving: bool = False, needed: bool = True
    ) -> None:
        """Return when the service has answered all that is in here now. TIMEOUT at the deadline; with ``while_moving``
        not before data that are on their way have got no further for the time of a request, and where it is ``needed``
        the time in which it is ``served`` does not count. Who is not ``patient`` is told as soon as it is clear that
        the service has no room: MEMBER_FULL, and nothing is lost by it.

        With ``ino``, of something that is no directory: all up to the last change of it, its names or what they are
        below. That is what fsync has to wait for. Who syncs many files one after the other and renames each (dpkg
        does) would wait for the renaming before it each time.
        """
        last = max(self._concerned.get(ino, 0), self._moved) if ino else self._number
        latest, credit = deadline, self.served.credit(lambda: self.holds(last))
        self._waiting += 1
        try:
            while self._done < last:
                if self._full and not patient:
                    raise FsError(Code.MEMBER_FULL, "the metadata service has no room for changes made here")
                self._hurry.set()
                with killable(), trio.move_on_at(deadline) as scope:
                    await self._answered.park()
                if while_moving and needed and (more_s := credit(latest)):
                    deadline, latest = deadline + more_s, latest + more_s
                elif scope.cancelled_caught:
                    if while_moving and self.moves():
                        latest = self._channel.deadline()  # their commit follows, and may meet an election
                    if self._refused or trio.current_time() >= latest:
                        raise FsError(Code.TIMEOUT, "changes made here did not reach the metadata service in time")
                    deadline = trio.current_time() + LONGER_S
        finally:
            self._waiting -= 1

    @property
    def lags(self) -> bool:
        """Whether it gets on, but is behind."""
        now_s = trio.current_time()
        behind = bool(self._units) and self._units[0].ended_s < now_s - JOURNAL_LAG_S
        return behind and self._advanced_s > now_s - JOURNAL_STILL_S

    def stuck_at(self, patience_s: float) -> float:
        """When nothing will have left for so long, unless something does: who can do without it waits no longer."""
        since_s = max(self._units[0].ended_s, self._advanced_s) if self._units else trio.current_time()
        return since_s + patience_s

    async def advanced(self) -> None:
        """Return when more may have arrived."""
        self._hurry.set()
        await self._answered.park()

    @property
    def _full(self) -> bool:
        return self._full_since_s is not None and trio.current_time() >= self._full_since_s + FULL_S

    def refused(self, error: FsError) -> None:
        """The service does not take what is sent now; it will be asked again."""
        if not self._sending:  # a file's own task was refused, and nothing here waits for it
            return
        self._refused = True
        if error.code not in NO_ROOM:
            self._full_since_s = None
        elif self._full_since_s is None:
            self._full_since_s = trio.current_time()
        if self._full:
            self._answered.unpark_all()

    def executed(self, op: api.Op, took_s: float) -> None:
        """The service has executed a request that begins with ``op``. Only what is first in here counts: other things
        may go on for ever while that is stuck."""
        first = self._entries[0] if self._entries else None
        if first and (op is first.op or (first.file and type(op) is api.Commit and op.ino == first.file.ino)):
            self.served.add(took_s)

    def taken(self) -> None:
        """What was ``refused`` is so no more."""
        self._refused, self._full_since_s = False, None

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Nothing is changed here meanwhile; bytes of open files come in only where it is ``resumed``."""
        self._suspended += 1
        try:
            yield
        finally:
            self._suspended -= 1

    def clear(self) -> None:
        """The session has ended: everything in here is lost."""
        self._ended += 1
        self._sendings += 1
        reserved = [entry.file for entry in self._entries if entry.file is not None and entry.group is not None]
        for entry in self._entries:
            if entry.file is not None:
                entry.file.journaled -= 1
        if self._entries:
            log.error("%d changes that were not synced are lost with the session", len(self._entries))
            self._lost += len(self._entries)
            self.on_cleared(self._concerned, "the session has expired", self._entries[0].made_s)
        self._entries.clear()
        self._units.clear()
        self._unit_end = self._number
        self._tight = False
        self._concerned.clear()
        self._versions.clear()
        self._inos.clear()
        self._inos_left = 0
        self._done = self._number
        for file in reserved:  # or who syncs or closes one of them waits in vain, instead of hearing of it
            self.data.unreserve(file)
        self._answered.unpark_all()

    # --- what goes out ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._fetch_inos)
            while True:
                await self._work.wait()
                if not self._hurry.is_set():
                    with trio.move_on_after(self.delay_s):
                        await self._hurry.wait()
                # Who still waits after the next batch says so anew. Else one who was in a hurry would have all that
                # comes after him go out in handfuls, for as long as something comes.
                hurried = self._waiting > 0 or (self._hurry.is_set() and len(self._entries) < HURRY_OPS)
                self._hurry = trio.Event()
                try:
                    if self._entries:  # they may have been lost meanwhile
                        self._end_unit(hurried=hurried)
                        await self._send_some()
                        self._advanced_s = trio.current_time()
                except FsError as error:  # the session has ended, and clear was or will be called
                    log.info("the journal could not be sent: %s", error)
                    await trio.sleep(RETRY_S)
                except Exception:  # a bug costs an attempt, not the mount
                    log.exception("the journal could not be sent")
                    await trio.sleep(RETRY_S)
                if not self._entries:
                    self._work = trio.Event()
                    self._hurry = trio.Event()  # whoever set it meanwhile has what he waited for
                elif len(self._entries) >= HURRY_OPS:
                    self._hurry.set()

    async def _fetch_inos(self) -> None:
        while True:
            await self._wants_inos.wait()
            ended = self._ended
            try:
                got = await self._channel.more_inos(INOS)
                if ended == self._ended:  # else they were given to the session before
                    self._inos.append((got.first, got.first + got.count))
                    self._inos_left += got.count
            except FsError as error:
                log.info("no inode numbers: %s", error)
                await trio.sleep(RETRY_S)
            self._wants_inos = trio.Event()

    async def _send_some(self) -> None:
        head = list(islice(self._entries, SUBMIT_OPS_MAX))
        batch = await gather(head, iter(list(self._units)), self.data, lambda: self._waiting > 0, self.sessions)
        if not self._first(head[0]):
            return
        if not batch:
            await self._bring_data(head[0])
            return
        ops = tuple(map(self._op_of, batch))
        gives = self._gives(batch)  # before anything else is read off the entries: it may add some
        times_ns = tuple([entry.time_ns for entry in batch])
        with self._sent_now():
            results = await self._channel.bring(ops, times_ns, self._bases(batch), gives)
        if not self._first(batch[0]):
            return
        self._batches += 1
        failed: Optional[tuple[Entry, api.Failed]] = None
        for entry, op, result in zip(batch, ops, results):
            if isinstance(result, api.Failed):
                failed = entry, result
                break
            self._learn_versions(op, result)
            if entry.file is not None and isinstance(result, api.Committed):
                assert entry.group is not None
                self.data.landed(entry.file, entry.group, result)
                self.data.unreserve(entry.file)
            self._leave(entry)
        if failed is not None:
            await self._fell(*failed)
        self._answered.unpark_all()

    def _first(self, entry: Entry) -> bool:
        """Whether the entry at the head is there still: during any await the journal may be cleared."""
        return bool(self._entries) and self._entries[0] is entry

    def _gives(self, batch: Sequence[Entry]) -> tuple[int, ...]:
        """The files in a batch that are given back with it: of these nothing is left behind."""
        files = {entry.file.ino: entry.file for entry in batch if entry.file is not None and entry.file.watched}
        if not files:
            return ()
        last = batch[-1].number
        whole = [file for ino, file in files.items() if self._concerned[ino] <= last]
        return tuple([ino for ino in self.give(whole) if self._concerned[ino] <= last])

    def _op_of(self, entry: Entry) -> api.Op:
        if entry.op is not None:
            return entry.op
        assert entry.file is not None and entry.group is not None
        return self.data.message(entry.file, entry.group)

    async def _bring_data(self, entry: Entry) -> None:
        """Write a file back outside a batch: much data, an append, or one that failed."""
        file = entry.file
        assert file is not None
        for other in self._entries:  # those behind it too: nobody else writes the file back until all are released
            if other.file is file and other.group is not None:
                other.group = None
                self.data.unreserve(file)
        if file.dead is None and not (file.needless and not file.handles):
            try:
                with self._sent_now():
                    await self.data.flush_for_journal(file, entry.generation, entry.carry)
            except FsError as error:
                log.warning("data of inode %d is not written back: %s", file.ino, error)
                if error.code is Code.MEMBER_FULL:  # it stays first: nothing behind it would be taken either
                    await trio.sleep(RETRY_S)
                    return
                if file.dirty and file.dead is None:
                    file.exclusive = True  # also where the lease was to be given back with it
                    if error.code in PASSING:
                        file.written = file.dirty.bytes  # names need not wait for it any longer, but a recall does
        if self._first(entry):
            self._leave(entry)
            self._answered.unpark_all()

    async def _fell(self, entry: Entry, result: api.Failed) -> None:
        """An operation that was answered as done failed at the service; what follows it goes on."""
        error = FsError(Code(result.code), result.detail)
        if error.code is Code.OVERLOADED:  # those before it were enough for one Submit: it is the first of the next
            return
        if error.code is Code.BUSY:  # see ``purges``
            await trio.sleep(purges.PAUSE_S)
            return
        if entry.file is not None:
            assert entry.group is not None
            if error.code is Code.TOO_BIG and self.data.refit(entry.file, entry.group):
                return
            entry.carry = False
            behind = [one.group for one in islice(self._entries, 1, SUBMIT_OPS_MAX) if one.group is not None]
            if await self.data.put_again(entry.file, entry.group, error.code, behind) or not self._first(entry):
                return
            if entry.vital and error.code in (Code.LOG_FULL, Code.STALE_EPOCH):
                await self._put_at_last(entry)
            else:
                await self._bring_data(entry)  # once more, with everything that can be done about it
            return
        log.error("a change of inodes %s that was made here failed at the service: %s", list(entry.inos), error)
        self._lost += 1
        for ino in entry.inos:
            self._versions.pop(ino, None)
        self._leave(entry)
        self.on_failed(entry.inos, error, entry.made_s)

    async def _put_at_last(self, entry: Entry) -> None:
        """Neither the log nor chunk servers take vital bytes: all waits until those do, as the log itself has to."""
        assert entry.file is not None and entry.group is not None
        with self._sent_now():
            while self._first(entry):
                try:
                    return await self.data.put(entry.file, entry.group)
                except FsError as error:
                    self.refused(error)
                await trio.sleep(RETRY_S)

    def _leave(self, entry: Entry) -> None:
        assert self._entries[0] is entry
        self._entries.popleft()
        self._done = entry.number
        if self._units[0].last == entry.number:
            self._units.popleft()
        self._sent += 1
        if entry.file is not None:
            entry.file.journaled -= 1
        for ino in entry.inos:
            if self._concerned.get(ino) == entry.number:
                del self._concerned[ino]
                self._versions.pop(ino, None)
                self.on_settled(ino)

    # --- base versions ------------------------------------------------------------------------------------------

    def _bases(self, batch: Sequence[Entry]) -> tuple[tuple[int, int], ...]:
        versions = self._versions
        if not versions:
            return ()
        # The directories whose names an entry changes come first; hundreds may follow, below one that is moved
        each = SUBMIT_BASES_MAX // SUBMIT_OPS_MAX
        inos = {ino: None for entry in batch for ino in entry.inos[:each] if ino in versions}
        return tuple([(ino, versions[ino]) for ino in inos])

    def _learn_versions(self, op: api.Op, result: api.Result) -> None:
        """What a result tells of the directories that are based on, and what it leaves open."""
        versions = self._versions
        if not versions:
            return
        for ino in api.named(op):
            if ino in versions:
                del versions[ino]
                for attr in api.told(result):
                    if attr.ino == ino:
                        versions[ino] = attr.data_version
        if isinstance(result, api.Removed):
            versions.pop(result.ino, None)
        elif isinstance(result, api.Renamed):
            versions.pop(result.ino, None)
            versions.pop(result.replaced, None)

    def statistics(self) -> dict[str, Any]:
        return {
            "entries": len(self._entries),
            "batches": self._batches,
            "sent": self._sent,
            "lost": self._lost,
            "suspended": self._suspended,
            "inos": self._inos_left,
        }
