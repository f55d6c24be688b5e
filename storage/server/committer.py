"""Group commit: whatever waits while the disk is busy is written together and shares the next fdatasync."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Optional, TypeVar

import trio

from node.threads import in_thread
from node.wire.errors import Code
from node.wire.limits import (
    CATALOG_COMMIT_S, GROUP_OPERATIONS_MAX, KIB, MAKE_ROOM_AGAIN_S, MAKE_ROOM_S, STORE_GROUP_BYTES_MAX, STORE_HUNG_S,
)
from storage.records import RECORD_HEADER_BYTES
from storage.store import BlockStore, Operation

INLINE_BYTES_MAX = 256 * KIB
INLINE_S_MAX = 0.002
INLINE_OPERATIONS_MAX = 32  # each may be a seek in the catalog, also where syncs are fast or none is needed
_SMOOTHING = 0.2
_CLEANER = 0  # no thread has this number
_T = TypeVar("_T")


@dataclass(slots=True)
class _Batch:
    operations: Sequence[Operation]
    size_bytes: int
    done: Callable[[], None]


class Committer:
    """Owns the writing side of a store. ``submit`` from the trio thread only.

    Large groups, and all groups while the disk is slow, are written in a worker thread, so that the loop goes on
    receiving what will be the next one. A small group on a fast disk is written on the loop: handing it to a thread
    costs as much as the disk takes (measured: 1.3 to 1.9 times as many small puts a second). The catalog is committed
    in a thread of its own. When the disk fails, ``run`` raises and nothing of the group is acknowledged.

    ``clean`` takes a step of the cleaner's, and returns 0 where there was none to take.
    """

    def __init__(self, store: BlockStore, clean: Optional[Callable[[], Awaitable[int]]] = None) -> None:
        self._store = store
        self._clean = clean
        self._in_vain_until_s = -math.inf
        self._waiting: deque[_Batch] = deque()
        self._arrived = trio.Event()
        self._submitted = 0  # batches
        self._committed = trio.Event()  # set when the next group is
        self._checkpoint = trio.Event()
        self._usual_s = 0.0  # how long small groups took lately
        self._overdue_s: dict[int, float] = {}  # by thread, of what it is doing
        self._counts = {"groups": 0, "inline": 0, "batches": 0, "operations": 0}

    def submit(self, operations: Sequence[Operation], done: Callable[[], None]) -> None:
        """Have these committed with the next group; ``done`` is called on the loop when their codes are set."""
        size_bytes = sum(RECORD_HEADER_BYTES + len(operation.payload) for operation in operations)
        self._waiting.append(_Batch(operations, size_bytes, done))
        self._submitted += 1
        self._arrived.set()

    def hangs(self) -> bool:
        """Whether the disk has had anything that is ``watched`` for more than STORE_HUNG_S, or any one read of a
        segment: those who scrub and heal do no bounded work, and on an idle volume nobody else reads."""
        reads_s = [begun_s + STORE_HUNG_S for begun_s in self._store.journal.segments.reads_begun_s.copy().values()]
        return any(time.perf_counter() > overdue_s for overdue_s in (*reads_s, *self._overdue_s.copy().values()))

    async def watched(self, work: Callable[[], _T], limiter: Optional[trio.CapacityLimiter] = None) -> _T:
        """Do bounded work of the disk's in a thread. The wait for that thread does not count."""

        def timed() -> _T:
            self._overdue_s[threading.get_ident()] = time.perf_counter() + STORE_HUNG_S
            try:
                return work()
            finally:
                del self._overdue_s[threading.get_ident()]

        return await in_thread(timed, limiter=limiter)

    async def flush(self) -> None:
        """Return when everything submitted so far is committed. More may wait by then: healing does not pause."""
        submitted = self._submitted
        while self._counts["batches"] < submitted:
            await self._committed.wait()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Commit until cancelled; a group that has begun is finished. Raises FatalDiskError, OSError."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_catalog)
            task_status.started()
            while True:
                if not self._waiting:
                    self._arrived = trio.Event()
                    await self._arrived.wait()
                await self._commit(self._take())

    def _take(self) -> list[_Batch]:
        group: list[_Batch] = []
        size_bytes = count = 0
        while self._waiting:
            size_bytes += self._waiting[0].size_bytes
            count += len(self._waiting[0].operations)
            if group and (size_bytes > STORE_GROUP_BYTES_MAX or count > GROUP_OPERATIONS_MAX):
                break
            group.append(self._waiting.popleft())
        return group

    async def _commit(self, group: list[_Batch]) -> None:
        operations = [operation for batch in group for operation in batch.operations]
        few = len(operations) <= INLINE_OPERATIONS_MAX
        small = few and sum(batch.size_bytes for batch in group) <= INLINE_BYTES_MAX
        begun = time.perf_counter()
        if small and self._usual_s <= INLINE_S_MAX:
            self._counts["inline"] += 1
            self._store.commit(operations)
        else:
            await self.watched(partial(self._store.commit, operations))
        if small:
            self._usual_s += _SMOOTHING * (time.perf_counter() - begun - self._usual_s)
        if refused := [operation for operation in operations if operation.code == Code.NO_SPACE]:
            await self._make_room(refused)
        self._counts["groups"] += 1
        self._counts["batches"] += len(group)
        self._counts["operations"] += len(operations)
        for batch in group:
            batch.done()
        self._committed.set()
        self._committed = trio.Event()
        if self._store.checkpoint_due:
            self._checkpoint.set()
        await trio.lowlevel.checkpoint()

    async def _make_room(self, refused: list[Operation]) -> None:
        """What is deleted counts as free, so no writer is told of a full disk before the cleaner has done what it can.
        Where that takes long he is to come again."""
        until_s = trio.current_time() + MAKE_ROOM_S
        while refused and self._may_make_room(len(refused[0].payload)):
            cleaned = await self._clean_a_step()
            late = cleaned and trio.current_time() > until_s
            for operation in refused:
                operation.code = Code.OVERLOADED if late else 0
            await self.watched(partial(self._store.commit, refused))
            refused = [operation for operation in refused if operation.code == Code.NO_SPACE]
            if refused and not cleaned:  # each try may write a record, of the last bytes that deletions need
                self._in_vain_until_s = trio.current_time() + MAKE_ROOM_AGAIN_S

    def _may_make_room(self, size_bytes: int) -> bool:
        """Whether that would fit if only living blocks took space, and the cleaner has not just failed."""
        store = self._store
        fits = store.room_bytes + store.used_bytes - store.stored_bytes >= size_bytes
        return fits and trio.current_time() >= self._in_vain_until_s

    async def _clean_a_step(self) -> bool:
        self._overdue_s[_CLEANER] = time.perf_counter() + STORE_HUNG_S  # all writers wait for it
        try:
            return self._clean is not None and await self._clean() > 0
        finally:
            del self._overdue_s[_CLEANER]

    async def _keep_catalog(self) -> None:
        """Commit the catalog when much has collected, and at leisure when little has. That is not ``watched``: it may
        be a seek for each of CATALOG_PENDING_MAX entries, minutes of a sound disk, and no request waits for it."""
        while True:
            with trio.move_on_after(CATALOG_COMMIT_S):
                await self._checkpoint.wait()
            self._checkpoint = trio.Event()
            if self._store.checkpoint_wanted:
                await in_thread(self._store.checkpoint)

    def statistics(self) -> dict[str, int]:
        """Return how well grouping works: operations and requests by group commit."""
        return {**self._counts, "waiting": len(self._waiting)}
