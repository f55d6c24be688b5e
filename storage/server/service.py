"""What a chunk server answers: storage.api requests on one side, a block store and its committer on the other.

Small requests are handled on the loop; from ``_THREAD_BYTES`` of hashing or reading up the work goes to threads.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from itertools import islice
from typing import Any, Optional, Protocol

import trio

from node.host.disk import PASSING
from node.host.tasks import Tasks
from node.threads import in_thread
from node.wire.errors import Code, FsError, ProtocolError
from node.wire.limits import (
    GET_BYTES_MAX, GET_RANGES_MAX, GROUP_DIGESTS_MAX, KIB, LOCATE_BLOCKS_MAX, PIECE_BYTES, PUT_BLOCKS_MAX,
    PUT_BYTES_MAX, ROW_SERVERS_MAX, STORE_PENDING_BYTES_MAX, SUSPECTS_MAX, TABLE_WAIT_S, UNCONFIRMED_MAX,
)
from node.wire.types import BLOCK_ID_BYTES
from storage import api
from storage.block import verify
from storage.order import is_table_length
from storage.records import Kind, payload_checksum
from storage.server.committer import INLINE_OPERATIONS_MAX, Committer
from storage.server.tables import KnownTable
from storage.store import EPOCH_MAX, BlockStore, Operation

_THREAD_BYTES = 64 * KIB  # below, the hop to a thread costs more than the work
_INLINE_GET_BYTES = 2 * PIECE_BYTES + 4 * KIB  # at most: read on the loop while the disk is fast
_INLINE_S_MAX = 0.0005
_SEEKING_S = 0.003  # where small gets take longer, not even the smallest is looked up on the loop
_SMOOTHING = 0.1
_VERIFY_THREADS = 2
_FETCH_THREADS = 4
_FEW_RANGES = 4  # each may be a seek, however short it is: more of them are a batch, which may take seconds
_BATCH_THREADS = 2
_log = logging.getLogger(__name__)


class Call(Protocol):
    """What this module needs of a request (node.rpc.server.Call)."""

    request: Any
    data: list[memoryview]
    deadline: float

    def reply(self, body: Any, data: Sequence[Any] = ()) -> None: ...

    def fail(self, error: FsError) -> None: ...


Forward = Callable[[api.Put, list[memoryview], float], "ForwardResult"]  # the last: deadline on trio's clock


class ForwardResult(Protocol):
    """A put on its way down the pipeline, while it is being stored here."""

    async def wait(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return (copies by block beyond this server, servers that failed)."""


class Service:
    """The handlers. ``run`` must be running; ``status`` makes the reply to GetServerStatus, ``table`` is the placement
    table as far as it is known, ``in_thread`` runs what takes long."""

    def __init__(
        self, store: BlockStore, committer: Committer, status: Callable[[], api.ServerStatus],
        forward: Optional[Forward] = None, table: Optional[KnownTable] = None, directory: str = "",
        in_thread: Callable[..., Awaitable[Any]] = in_thread,
    ) -> None:
        self._store = store
        self._committer = committer
        self._status = status
        self._forward = forward
        self._table = table or KnownTable()
        self._directory = directory
        self._in_thread = in_thread
        self._tasks = Tasks()
        self._verifying = trio.CapacityLimiter(_VERIFY_THREADS)
        self._fetching = trio.CapacityLimiter(_FETCH_THREADS)
        self._batching = trio.CapacityLimiter(_BATCH_THREADS)  # apart, so that no reader waits behind those who heal
        self._finding = trio.CapacityLimiter(1)  # likewise
        self._naming_damage = trio.CapacityLimiter(1)  # likewise
        self._listing = trio.CapacityLimiter(1)  # one that confirms lets segments go, which another might be reading
        self._pending_bytes = 0  # payload of puts that are not answered yet
        self._unfinished = 0
        self._usual_get_s = 0.0  # how long small gets took to read lately
        self._idle = trio.Event()
        self._counts = {"puts": 0, "gets": 0, "touches": 0, "overloaded": 0, "rejected_blocks": 0}

    def handlers(self) -> dict[int, Callable[[Any], None]]:
        """Return the handlers by method number."""
        return {
            0x100: self.put, 0x101: self.touch, 0x102: self.get, 0x103: self.delete, 0x104: self.get_status,
            0x108: self.list_unconfirmed, 0x109: self.list_blocks, 0x10A: self.find_blocks, 0x10B: self.group_digests,
            0x10C: self.list_group, 0x10D: self.suspect, 0x10E: self.locate, 0x10F: self.list_damaged,
        }

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the tasks of larger requests until cancelled."""
        async with self._tasks.hosting():
            task_status.started()
            await trio.sleep_forever()

    async def finish(self) -> None:
        """Return when every request taken so far is answered. For after the last one was taken."""
        while self._unfinished:
            self._idle = trio.Event()
            await self._idle.wait()
        await self._committer.flush()

    def _begin(self, work: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        """Go on with a request in a task, which ``finish`` waits for."""
        self._tasks.start_soon(self._task, work, *arguments)

    def _begin_in_time(self, work: Callable[..., Awaitable[None]], call: Call, *arguments: Any) -> None:
        """The same where it queues for a thread, which it gives up at its deadline. It is asked again then: reading for
        nobody would make that late too. What a thread has begun is finished."""

        async def in_time() -> None:
            with trio.move_on_at(call.deadline):
                return await work(call, *arguments)
            call.fail(FsError(Code.TIMEOUT, "not begun before its deadline"))

        self._begin(in_time)

    async def _task(self, work: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        self._unfinished += 1
        try:
            await work(*arguments)
        finally:
            self._unfinished -= 1
            if not self._unfinished:
                self._idle.set()

    # -- put, touch, delete

    def put(self, call: Call) -> None:
        """Verify, store, and answer when durable (here, and as far down the pipeline as it got)."""
        request: api.Put = call.request
        size_bytes = _check_put(request, call.data)
        self._table.check_touch(request.touch_epoch)
        self._table.check_put(request.server, request.pg_epoch)
        if self._pending_bytes + size_bytes > STORE_PENDING_BYTES_MAX:
            self._counts["overloaded"] += 1
            raise FsError(Code.OVERLOADED, f"{self._pending_bytes} bytes of puts are waiting for the disk")
        self._counts["puts"] += 1
        self._table.heard(request.pg_epoch)
        names = [info.block for info in request.blocks]
        stale = self._table.stale(names, request.pg_epoch)
        small = size_bytes < _THREAD_BYTES and len(names) <= INLINE_OPERATIONS_MAX
        if small and not request.forward and not any(map(self._store.find, names)):
            operations = _verified(request, call.data, stale)
            self._committer.submit(operations, partial(self._put_done, call, operations, size_bytes))
        else:
            self._begin(self._put_in_thread, call, size_bytes, stale)
        self._pending_bytes += size_bytes  # only now is it certain to be taken off again

    async def _put_in_thread(self, call: Call, size_bytes: int, stale: Collection[int]) -> None:
        request: api.Put = call.request
        onward = None
        if request.forward and self._forward is not None and not stale:
            onward = self._forward(request, call.data, call.deadline)

        def checked() -> list[Operation]:
            verified = _verified(request, call.data, stale)
            self._store.check_copies(verified)
            return verified

        operations = await self._committer.watched(checked, self._verifying)
        stored = trio.Event()
        self._committer.submit(operations, stored.set)
        await stored.wait()
        copies, failed = (None, request.forward) if onward is None else await onward.wait()
        self._put_done(call, operations, size_bytes, copies, failed)

    def _put_done(
        self, call: Call, operations: list[Operation], size_bytes: int,
        copies: Optional[tuple[int, ...]] = None, failed: tuple[int, ...] = (),
    ) -> None:
        self._pending_bytes -= size_bytes
        codes = tuple(int(operation.code) for operation in operations)
        self._counts["rejected_blocks"] += sum(code in (Code.CORRUPT_BLOCK, Code.PROTOCOL) for code in codes)
        beyond = copies or (0,) * len(codes)
        here = tuple(more + (code == 0) for code, more in zip(codes, beyond))
        table = self._table.news(call.request.pg_epoch)
        call.reply(api.PutReply(codes=codes, copies=here, failed=failed, table=table))

    def touch(self, call: Call) -> None:
        """Raise touch epochs, durably."""
        request: api.Touch = call.request
        _check_names(request.blocks, PUT_BLOCKS_MAX)
        _check_epochs(request.touch_epoch, request.pg_epoch)
        self._table.check_touch(request.touch_epoch)
        if request.server:  # its sender counts copies
            self._table.check_put(request.server, request.pg_epoch)
        self._counts["touches"] += 1
        self._table.heard(request.pg_epoch)
        operations = [Operation(Kind.TOUCH, block, request.touch_epoch) for block in request.blocks]
        for at in self._table.stale(request.blocks, request.pg_epoch):
            operations[at].code = Code.STALE_EPOCH
        self._begin_in_time(self._touch, call, operations)

    async def _touch(self, call: Call, operations: list[Operation]) -> None:
        if call.request.server:  # he has the bytes; for a leader a copy that seems bad may be the last one
            await self._in_thread(self._store.check_copies, operations, limiter=self._fetching)
        self._committer.submit(operations, partial(self._touch_done, call, operations))

    def _touch_done(self, call: Call, operations: list[Operation]) -> None:
        if _refused(call, operations):
            return
        stale = tuple(at for at, operation in enumerate(operations) if operation.code == Code.STALE_EPOCH)
        missing = tuple(at for at, operation in enumerate(operations) if operation.code == Code.MISSING_BLOCK)
        call.reply(api.TouchReply(missing, stale, self._table.news(call.request.pg_epoch)))

    def delete(self, call: Call) -> None:
        """Quarantine what was not touched since the epoch, durably."""
        request: api.Delete = call.request
        _check_names(request.blocks, PUT_BLOCKS_MAX)
        _check_epochs(request.epoch, request.pg_epoch)
        self._table.heard(request.pg_epoch)
        known = self._table.table
        if request.pg_epoch > known.epoch:
            self._begin(self._delete_later, call)
        elif known.epoch and not request.pg_epoch:
            raise FsError(Code.STALE_EPOCH, f"a delete of no placement table, here it is of epoch {known.epoch}")
        else:
            self._delete(call)

    async def _delete_later(self, call: Call) -> None:
        """The deleter knows of a change of rows that this server has not heard of: after that, or not at all."""
        wanted = call.request.pg_epoch
        if await self._table.wait_for(wanted, TABLE_WAIT_S):
            self._delete(call)
        else:
            known = self._table.table.epoch
            call.fail(FsError(Code.STALE_EPOCH, f"a delete by the placement table {wanted}, known here is {known}"))

    def _delete(self, call: Call) -> None:
        request: api.Delete = call.request
        operations = [Operation(Kind.DELETE, block, request.epoch) for block in request.blocks]
        for at in self._table.stale(request.blocks, request.pg_epoch):
            operations[at].code = Code.STALE_EPOCH
        self._committer.submit(operations, partial(self._delete_done, call, operations))

    def _delete_done(self, call: Call, operations: list[Operation]) -> None:
        if _refused(call, operations):
            return
        kept = tuple([at for at, operation in enumerate(operations) if operation.code == Code.STALE_EPOCH])
        call.reply(api.DeleteReply(deleted=sum(operation.code == 0 for operation in operations), kept=kept))

    def list_unconfirmed(self, call: Call) -> None:
        """List blocks that the volume may not know of, after noting what it knows by now."""
        request: api.ListUnconfirmed = call.request
        if request.store != self._store.identity:
            raise FsError(Code.STALE, "this is another store by now")
        if not 0 <= request.limit <= UNCONFIRMED_MAX or not 0 <= request.epoch <= EPOCH_MAX:
            raise ProtocolError(f"a list of {request.limit} blocks touched in epoch {request.epoch}")
        self._begin(self._list_unconfirmed, call)

    async def _list_unconfirmed(self, call: Call) -> None:
        request: api.ListUnconfirmed = call.request
        store = self._store
        until_s = time.monotonic() + (call.deadline - trio.current_time()) / 2  # a list that is late would be for ever

        def late() -> bool:
            return time.monotonic() > until_s

        def look() -> tuple[list[bytes], tuple[int, int], bool, int]:
            store.confirm(request.confirm)
            return *store.unconfirmed(request.epoch, request.limit, late), store.unconfirmed_bytes

        try:
            blocks, place, more, left_bytes = await self._in_thread(look, limiter=self._listing)
        except OSError as error:
            if error.errno not in PASSING:
                raise
            call.fail(FsError(Code.OVERLOADED, f"the segments cannot be read now: {error}"))
        else:
            call.reply(api.Unconfirmed(tuple(blocks), place, more, left_bytes, store.journal.at.epoch_max))

    def list_blocks(self, call: Call) -> None:
        """List what is here, for an auditor."""
        request: api.ListBlocks = call.request
        if not 0 < request.limit <= UNCONFIRMED_MAX or len(request.after) > BLOCK_ID_BYTES:
            raise ProtocolError(f"a list of {request.limit} blocks after a name of {len(request.after)} bytes")
        self._begin_in_time(self._list_blocks, call)

    def list_damaged(self, call: Call) -> None:
        """List what is damaged here."""
        if not 0 < call.request.limit <= UNCONFIRMED_MAX:
            raise ProtocolError(f"a list of {call.request.limit} blocks")
        self._begin_in_time(self._look_in_turn, call, list_of, self._naming_damage)

    async def _list_blocks(self, call: Call) -> None:
        call.reply(await self._in_thread(list_of, self._store, call.request, limiter=self._fetching))

    def find_blocks(self, call: Call) -> None:
        """Say which of some blocks are here."""
        request: api.FindBlocks = call.request
        _check_names(request.blocks, UNCONFIRMED_MAX)
        self._begin_in_time(self._look_in_turn, call, found_in, self._finding)

    async def _look_in_turn(self, call: Call, look: Callable[..., Any], turn: trio.CapacityLimiter) -> None:
        call.reply(await self._in_thread(look, self._store, call.request, limiter=turn))

    def group_digests(self, call: Call) -> None:
        """Say what groups add up to."""
        request: api.GroupDigests = call.request
        _check_groups(request.groups, request.wanted)
        self._check_meant(request.server)
        call.reply(api.GroupDigestsReply(tuple([digest_of(self._store, g, request.groups) for g in request.wanted])))

    def _check_meant(self, server: int) -> None:
        own = self._own_view().server
        if server and server != own:
            raise FsError(Code.STALE, f"this is chunk server {own}, not {server}")

    def list_group(self, call: Call) -> None:
        """List what is here of a group."""
        request: api.ListGroup = call.request
        _check_groups(request.groups, (request.group,))
        self._check_meant(request.server)
        if not 0 < request.limit <= UNCONFIRMED_MAX or len(request.after) not in (0, BLOCK_ID_BYTES):
            raise ProtocolError(f"a list of {request.limit} blocks after a name of {len(request.after)} bytes")
        self._begin_in_time(self._list_group, call)

    async def _list_group(self, call: Call) -> None:
        request: api.ListGroup = call.request

        def look() -> list[api.GroupBlock]:
            found = self._store.group_listed(request.group, request.groups, request.after, request.limit + 1)
            return [api.GroupBlock(block, entry.epoch, entry.plain, entry.stored) for block, entry in found]

        found = await self._in_thread(look, limiter=self._fetching)
        call.reply(api.GroupBlocks(tuple(found[: request.limit]), len(found) > request.limit))

    def suspect(self, call: Call) -> None:
        """Look at copies that a reader found bad."""
        request: api.Suspect = call.request
        _check_names(request.blocks, SUSPECTS_MAX)
        self._begin(self._suspect, call)  # also when it is late: nobody tells of these again

    async def _suspect(self, call: Call) -> None:
        request: api.Suspect = call.request
        ours = [block for block in request.blocks if self._table.is_member(block)]  # not by an old table

        def look() -> int:
            return sum(not self._store.intact(block) for block in ours)

        call.reply(api.SuspectReply(bad=await self._in_thread(look, limiter=self._fetching)))

    # -- get

    def get(self, call: Call) -> None:
        """Read blocks, or the pieces that cover parts of them."""
        request: api.Get = call.request
        if not 0 < len(request.ranges) <= GET_RANGES_MAX:
            raise ProtocolError(f"{len(request.ranges)} ranges in one get")
        _check_epochs(request.pg_epoch)
        self._counts["gets"] += 1
        self._table.heard(request.pg_epoch)
        if len(request.ranges) > _FEW_RANGES:
            self._begin_in_time(self._get_in_thread, call, self._batching)
            return
        if self._usual_get_s <= _SEEKING_S:
            begun = time.perf_counter()
            size_bytes = self._size_of(request.ranges)
            if size_bytes < _THREAD_BYTES or (size_bytes <= _INLINE_GET_BYTES and self._usual_get_s <= _INLINE_S_MAX):
                self._get_done(call, self._fetch_timed(request.ranges, begun))
                return
        self._begin_in_time(self._get_in_thread, call, self._fetching)

    async def _get_in_thread(self, call: Call, limiter: trio.CapacityLimiter) -> None:
        ranges = call.request.ranges

        def work() -> list[tuple[int, bytes]]:
            begun = time.perf_counter()
            small = self._size_of(ranges) <= _INLINE_GET_BYTES and len(ranges) <= _FEW_RANGES
            return self._fetch_timed(ranges, begun) if small else self._fetch_all(ranges)

        try:
            found = await self._committer.watched(work, limiter)
        except FsError as error:
            call.fail(error)
        else:
            self._get_done(call, found)

    def _size_of(self, ranges: Sequence[api.BlockRange]) -> int:
        """Return at most how many bytes the answer will have. Raises TOO_BIG. Any thread."""
        size_bytes = sum(map(self._estimate, ranges))
        if size_bytes > GET_BYTES_MAX and len(ranges) > 1:
            raise FsError(Code.TOO_BIG, f"a get of up to {size_bytes} bytes; ask for at most {GET_BYTES_MAX} at once")
        return size_bytes

    def _fetch_timed(self, ranges: Sequence[api.BlockRange], begun: float) -> list[tuple[int, bytes]]:
        """As _fetch_all, for few bytes: on the loop while that takes less than handing it to a thread."""
        found = self._fetch_all(ranges)
        self._usual_get_s += _SMOOTHING * (time.perf_counter() - begun - self._usual_get_s)
        return found

    def _fetch_all(self, ranges: Sequence[api.BlockRange]) -> list[tuple[int, bytes]]:
        """Return (code, frame) for each range. Any thread."""
        found: list[tuple[int, bytes]] = []
        for wanted in ranges:
            try:
                found.append((0, self._store.fetch(wanted.block, wanted.offset, wanted.length, wanted.pages)))
            except FsError as error:
                found.append((error.code, b""))
        return found

    def _get_done(self, call: Call, found: list[tuple[int, bytes]]) -> None:
        request: api.Get = call.request
        codes = [code for code, _ in found]
        for at, wanted in enumerate(request.ranges):
            if codes[at] == Code.MISSING_BLOCK and request.pg_epoch and not self._table.is_member(wanted.block):
                codes[at] = Code.STALE_EPOCH
        call.reply(api.GetReply(tuple(codes), self._table.news(request.pg_epoch)), [frame for _, frame in found])

    def locate(self, call: Call) -> None:
        """Say where blocks lie in the files of the store."""
        request: api.Locate = call.request
        if not self._directory:
            raise FsError(Code.NOT_SUPPORTED, "this store has no files")
        _check_names(request.blocks, LOCATE_BLOCKS_MAX)
        self._begin_in_time(self._locate, call)

    async def _locate(self, call: Call) -> None:
        request: api.Locate = call.request

        def look() -> tuple[api.Located, ...]:
            return tuple(map(self._place_of, request.blocks))

        places = await self._in_thread(look, limiter=self._fetching)
        call.reply(api.LocateReply(self._directory, self._store.identity, places))

    def _place_of(self, block: bytes) -> api.Located:
        """Any thread."""
        try:
            entry = self._store.locate(block)
        except FsError:
            return api.Located()
        return api.Located.at(entry.segment, entry.offset, entry.stored, entry.plain)

    def _estimate(self, wanted: api.BlockRange) -> int:
        """Return at most how many bytes the frame for a range will have."""
        try:
            stored = self._store.locate(wanted.block).stored
        except FsError:
            return 0
        if not wanted.length:
            return stored
        first, last = wanted.offset // PIECE_BYTES, (wanted.offset + wanted.length - 1) // PIECE_BYTES
        return min(stored, max(last - first + 1, 0) * PIECE_BYTES)  # a negative length makes no room for others

    # -- about itself

    def get_status(self, call: Call) -> None:
        """Answer with the server's own view."""
        call.reply(self._own_view())

    def _own_view(self) -> api.ServerStatus:
        """IO where the disk cannot be asked, as when the directory is away."""
        try:
            return self._status()
        except OSError as error:
            raise FsError(Code.IO, f"this chunk server cannot ask its disk for room: {error.strerror}") from error

    def statistics(self) -> dict[str, int]:
        """Return counters since the start."""
        return {**self._counts, "pending_bytes": self._pending_bytes}


def _check_put(request: api.Put, data: Sequence[memoryview]) -> int:
    """Check the shape of a put; return its payload in bytes. Contents are checked block by block later."""
    if len(request.blocks) != len(data):
        raise ProtocolError(f"a put of {len(request.blocks)} blocks with {len(data)} frames")
    if not 0 < len(data) <= PUT_BLOCKS_MAX:
        raise ProtocolError(f"a put of {len(data)} blocks")
    size_bytes = sum(map(len, data))
    if size_bytes > PUT_BYTES_MAX:
        raise ProtocolError(f"a put of {size_bytes} bytes")
    if len(request.forward) > ROW_SERVERS_MAX:
        raise ProtocolError(f"a put for {len(request.forward)} more servers")
    _check_epochs(request.touch_epoch, request.pg_epoch)
    return size_bytes


def _check_names(names: Sequence[bytes], most: int) -> None:
    if len(names) > most or any(len(name) != BLOCK_ID_BYTES for name in names):
        raise ProtocolError(f"{len(names)} block names, or one of a wrong length")


def _check_epochs(*epochs: int) -> None:
    for epoch in epochs:
        if not 0 <= epoch <= EPOCH_MAX:
            raise ProtocolError(f"epoch {epoch}")


def _check_groups(groups: int, wanted: Sequence[int]) -> None:
    if not is_table_length(groups) or len(wanted) > GROUP_DIGESTS_MAX:
        raise ProtocolError(f"{len(wanted)} groups of a table of {groups}")
    if any(not 0 <= group < groups for group in wanted):
        raise ProtocolError(f"a group that a table of {groups} does not have")


def digest_of(store: BlockStore, group: int, groups: int) -> api.GroupDigest:
    """Return what a store has of a group."""
    found = store.group_sum(group, groups)
    doubtful = found.damaged if store.doubtful else 0
    sums = found.stored_bytes, found.digest, found.touches
    return api.GroupDigest(group, found.blocks, *sums, doubtful, found.damaged)


def found_in(store: BlockStore, request: api.FindBlocks) -> api.FindBlocksReply:
    """Return what a store has of some blocks. Any thread."""
    found = [(block, store.find(block)) for block in request.blocks]
    blocks = [api.StoredBlock(block, entry.epoch, entry.state) for block, entry in found if entry is not None]
    return api.FindBlocksReply(tuple(blocks))


def list_of(store: BlockStore, request: api.ListBlocks | api.ListDamaged) -> api.ListBlocksReply:
    """Return a page of what a store has. Any thread."""
    if isinstance(request, api.ListDamaged):
        found = list(islice(store.damaged_blocks(), request.limit + 1))
    else:
        found = store.listed(request.after, request.limit + 1)
    blocks = [api.StoredBlock(block, entry.epoch, entry.state) for block, entry in found[: request.limit]]
    return api.ListBlocksReply(tuple(blocks), len(found) > request.limit)


def _refused(call: Call, operations: Sequence[Operation]) -> bool:
    """Whether some of a request could not be written; then all of it fails."""
    for operation in operations:
        if operation.code in (Code.NO_SPACE, Code.OVERLOADED):
            call.fail(FsError(Code(operation.code), "it could not be written"))
            return True
    return False


def _verified(request: api.Put, data: Sequence[memoryview], stale: Collection[int]) -> list[Operation]:
    """Return an operation for each block; ``stale`` ones, and those that are not what they claim, have their code set.
    Any thread."""
    operations = []
    for at, (info, frame) in enumerate(zip(request.blocks, data)):
        operation = Operation(Kind.DATA, info.block, request.touch_epoch, info.length, frame)
        operations.append(operation)
        if at in stale:
            operation.code = Code.STALE_EPOCH
            continue
        try:
            verify(frame, info.block, info.length)
            operation.checksum = payload_checksum(frame)
        except FsError as error:
            _log.warning("refused a put: %s", error)
            operation.code = error.code
    return operations
