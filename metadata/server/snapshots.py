"""Snapshots between members: one view of the state, in chunks that are checked, resumed and kept to a rate.

The sender walks a read transaction of its engine, so it goes on serving. That keeps the engine from reusing pages, so
it is closed when all is sent; for a slow receiver it is walked into a file before, at the sender's own pace. A broken
connection is resumed at the chunk where it broke. The receiver spools (``metadata.store.snapshot``) and answers a chunk
with the number of the next one that it wants. When it has all it builds the new state beside the old one, in a thread,
while it goes on following. Only then is the Raft message stepped that lets the core install the snapshot, which is a
switch. Until then the leader's core knows it as under way, so it does not begin another.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable

import trio

from metadata.raft.log import RaftLog
from metadata.raft.messages import SnapshotMeta
from metadata.server.wire import OfferSnapshot, SnapshotPiece, SnapshotPosition
from metadata.state.tables import SnapshotView
from metadata.store.disk import Disk, remove_large
from metadata.store.snapshot import SnapshotCopy, SnapshotName, SnapshotSource, SnapshotSpool
from node.host.logging import get_logger
from node.rpc.client import Connection
from node.rpc.server import Call
from node.threads import in_thread
from node.wire.errors import Code, FsError, ProtocolError
from node.wire.limits import SNAPSHOT_BYTES_PER_S, SNAPSHOT_LOAD_S, SNAPSHOT_STALL_S, SNAPSHOT_WAIT_S

log = get_logger(__name__)

Items = Iterable[tuple[bytes, bytes]]

_TIMEOUT_S = 10.0
_RETRY_S = 0.2
_RESUMABLE = frozenset({Code.UNREACHABLE, Code.TIMEOUT, Code.OVERLOADED, Code.RETRY, Code.CORRUPT_BLOCK})


def _always() -> bool:
    return True


def _require(current: Callable[[], bool]) -> None:
    if not current():
        raise FsError(Code.NOT_LEADER, "leadership is lost")


async def _copy_out(source: SnapshotSource, copy: SnapshotCopy, current: Callable[[], bool]) -> bool:
    """Cut all chunks into ``copy``, in half of the loop's time; return whether they are there. Else it is empty."""
    while len(copy) != source.chunks:
        _require(current)
        began_s = trio.current_time()
        chunk = source.chunk(len(copy))
        try:
            copy.add(chunk)
        except FsError as error:
            log.warning("no copy of the state: its file grows until a member has it", reason=error.detail)
            copy.close()
            return False
        await trio.sleep(trio.current_time() - began_s)
    return True


async def stream_snapshot(
    connection: Connection,
    view: SnapshotView,
    meta: SnapshotMeta,
    *,
    member: int,
    incarnation: bytes,
    target_incarnation: bytes,
    current: Callable[[], bool] = _always,
    copy: SnapshotCopy | None = None,
    close_view: Callable[[], None] = lambda: None,
    bytes_per_s: float = SNAPSHOT_BYTES_PER_S,
    stall_s: float = SNAPSHOT_STALL_S,
    load_s: float = SNAPSHOT_LOAD_S,
) -> bool:
    """Bring one view to a peer. True: it has loaded everything. False: it needs none of it.

    Broken connections and damaged chunks are resumed; FsError where nothing moved for ``stall_s``, or loading took
    longer than ``load_s`` and a second for each chunk, or as soon as ``current`` says that it is nobody's business any
    more: streams of an earlier and of the present leader would take the receiver's one place from each other for ever.

    A peer that proves slow is served from ``copy``, where that can be made. ``close_view`` is called, maybe more than
    once, as soon as the view is not needed; ``copy`` is closed when the peer has all.
    """
    source = SnapshotSource(view, SnapshotName(meta, os.urandom(16)))
    offer = OfferSnapshot(member, incarnation, target_incarnation, source.name)
    moved_s = answered_s = trio.current_time()
    delivered, furthest = False, 0
    chunk_of, last_sent, copy_due_s = source.chunk, False, moved_s + SNAPSHOT_WAIT_S
    while True:
        _require(current)
        try:
            position: SnapshotPosition = (await connection.call(offer, timeout_s=_TIMEOUT_S)).body
            if not position.wanted:
                return False
            if position.following > furthest:  # a chunk has arrived whose answer came too late
                moved_s, furthest = trio.current_time(), position.following
            if delivered and position.following != source.chunks:
                raise FsError(Code.IO, "the receiver could not load it")
            while source.chunks is None or position.following < source.chunks:
                _require(current)
                if copy is not None and trio.current_time() > copy_due_s:
                    if await _copy_out(source, copy, current):
                        chunk_of = copy.chunk
                        close_view()
                    copy_due_s, moved_s = math.inf, trio.current_time()
                began_s = trio.current_time()
                chunk = chunk_of(position.following)
                copy_due_s += 2 * (trio.current_time() - began_s)  # into a copy it would have taken so long
                last_sent |= position.following + 1 == source.chunks
                piece = SnapshotPiece(source.name.nonce)
                position = (await connection.call(piece, [chunk], timeout_s=_TIMEOUT_S)).body
                moved_s = trio.current_time()
                if position.following != source.chunks:
                    await trio.sleep_until(began_s + len(chunk) / bytes_per_s)
            close_view()
            if copy is not None:
                copy.close()
            if position.loaded:
                return True
            delivered, answered_s = True, trio.current_time()
            if trio.current_time() - moved_s > load_s + source.chunks:
                raise FsError(Code.IO, f"not loaded within {load_s + source.chunks:g} s")  # TIMEOUT would be resumed
        except FsError as error:
            patience_s = load_s if last_sent else stall_s
            if error.code not in _RESUMABLE or trio.current_time() - max(moved_s, answered_s) > patience_s:
                raise
        await trio.sleep(_RETRY_S)


async def caught_up(lag: Callable[[], int], stall_s: float = SNAPSHOT_STALL_S) -> None:
    """Return when a peer lacks no entry, or has not come closer for ``stall_s``: the log cannot wait for ever."""
    least, closer_s = lag(), trio.current_time()
    while least and trio.current_time() - closer_s < stall_s:
        await trio.sleep(_RETRY_S)
        if lag() < least:
            least, closer_s = lag(), trio.current_time()


def wanted(log: RaftLog, meta: SnapshotMeta) -> bool:
    """Whether a member can use a snapshot: it is news, and none is about to be installed, which must stay in its place
    until it is."""
    return log.snapshot is None and meta.index > log.committed


class Receiver:
    """The receiving end: one snapshot at a time, spooled in ``path``, loaded by ``load`` in a thread.

    A newer offer replaces one that is not complete; what is being loaded is finished first.
    """

    def __init__(
        self, disk: Disk, path: str, *, wants: Callable[[SnapshotMeta], bool], load: Callable[[Items], int]
    ) -> None:
        self._disk = disk
        self._path = path
        self._wants = wants
        self._load = load
        self._spool: SnapshotSpool | None = None
        self._complete = trio.Event()
        self._loading = False
        self._loaded: int | None = None  # what the engine wants to be told at the switch
        self._unloadable: tuple[SnapshotName, str] | None = None  # the last such one, and why
        self._asked = True  # by a sender, since the last look for what is abandoned; an earlier life may have been
        self._abandoned_s = math.inf
        self.received = 0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load what is complete, until cancelled (which waits for a load that runs)."""
        task_status.started()
        while True:
            await self._complete.wait()
            self._complete = trio.Event()
            spool = self._spool
            if spool is None or not spool.complete or self._loaded is not None:
                continue
            self._loading = True
            try:
                log.info("loading a snapshot", index=spool.name.meta.index, chunks=spool.next_chunk)
                self._loaded = await in_thread(self._load, spool.items())
            except FsError as error:
                log.error("a received snapshot could not be loaded", reason=error.detail)
                self._unloadable = spool.name, str(error)
                self.discard()
            finally:
                self._loading = False

    def offer(self, call: Call) -> None:
        """Begin or continue a snapshot; tell where to go on. IO, with the reason, for one that could not be loaded."""
        request: OfferSnapshot = call.request
        if self._unloadable is not None and self._unloadable[0] == request.name:
            raise FsError(Code.IO, f"the receiver could not load it: {self._unloadable[1]}")
        if self._spool is None or self._spool.name != request.name:
            if not self._wants(request.name.meta):
                call.reply(SnapshotPosition(0, wanted=False))
                return
            if self._loading:
                raise FsError(Code.RETRY, "another snapshot is being loaded")
            self.close()
            self._spool = SnapshotSpool(self._disk, self._path, request.name)
            self._notice()
        self._asked = True
        call.reply(self._position())

    def piece(self, call: Call) -> None:
        """Keep a chunk. RETRY for one of another snapshot: the sender offers again. NO_SPACE ends the snapshot."""
        request: SnapshotPiece = call.request
        if len(call.data) != 1:
            raise ProtocolError("a snapshot piece has one payload frame")
        if self._spool is None or request.nonce != self._spool.name.nonce:
            raise FsError(Code.RETRY, "another snapshot is on its way")
        self.received, self._asked = self.received + 1, True
        try:
            self._spool.add(bytes(call.data[0]))
        except FsError as error:
            if error.code is Code.NO_SPACE:  # no sender goes on after that, and the disk would stay full
                self.discard()
            raise
        self._notice()
        call.reply(self._position())

    def _notice(self) -> None:
        if self._spool is not None and self._spool.complete:
            self._complete.set()

    def _position(self) -> SnapshotPosition:
        assert self._spool is not None
        return SnapshotPosition(self._spool.next_chunk, loaded=self._loaded is not None)

    @property
    def ready(self) -> SnapshotMeta | None:
        """What the loaded snapshot is called, None where there is none."""
        return self._spool.name.meta if self._spool is not None and self._loaded is not None else None

    def take(self, meta: SnapshotMeta) -> int:
        """What the engine wants to be told to switch to the loaded snapshot ``meta``."""
        assert self._loaded is not None and self.ready == meta, (self.ready, meta)
        return self._loaded

    def discard(self) -> None:
        """It is installed, or of no use: forget it."""
        spool, self._spool, self._loaded = self._spool, None, None  # first: if this fails, its file is closed already
        if spool is not None:
            spool.discard()

    def discard_abandoned(self, now_s: float) -> bool:
        """Forget what no sender has come for in longer than he would wait, and return whether that was due: it takes
        the room of a state. To be called often, but not while a snapshot is about to be installed."""
        if self._asked or self._loading:
            self._asked, self._abandoned_s = False, now_s + SNAPSHOT_LOAD_S
        if now_s < self._abandoned_s:
            return False
        self._abandoned_s = math.inf
        self.discard()
        remove_large(self._disk, self._path)
        return True

    def close(self) -> None:
        """Close the file; what it holds can be continued."""
        if self._spool is not None:
            self._spool.close()
            self._spool = None
        self._loaded = None
