"""The ``healer_lives`` while files come and go: the whole collector runs too, and quarantine ends.

``tests/sim/healing_world.py`` has that with real stores, but with three copies of which a row always keeps one. Here a
row may lose all. No deletion may take the last copy of a block that a file needs, unless a copy that it was committed
with is destroyed or damaged; and in the end nothing else is left.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from metadata.api import ServerRecord
from metadata.server.collector import Collector
from metadata.state.command import AdoptBlocks, CommandKind, ForgetBlocks, SetServerState
from node.wire.errors import Code, FsError
from storage.api import Delete, DeleteReply, GroupDigest, ListUnconfirmed, ServerStatus, SyncGroup, Touch, Unconfirmed
from tests.unit.metaserver.healer_lives import BLOCKS, GROUPS, Destruction, Job, Life, Process, RottingLife
from tests.unit.metaserver.test_healing import Block, FakeServer
from tests.unit.metaserver.test_last_copies import Referring, name_of

GC_INTERVAL_S = 3.0


@dataclass
class Records:
    """What the segments of a server say beside the names of its blocks."""

    epochs: defaultdict[Block, int] = field(default_factory=lambda: defaultdict(int))
    brought: list[tuple[Block, int]] = field(default_factory=list)  # with the epoch of each record
    confirmed: int = 0  # so many of those
    deleted_s: dict[Block, float] = field(default_factory=dict)

    def bring(self, block: Block, epoch: int = 0) -> None:
        self.epochs[block] = max(self.epochs[block], epoch)
        self.brought.append((block, self.epochs[block]))


class Counting(Referring):
    """Files need what is committed now. The candidates for collection are the machine's."""

    def references(self, block: bytes) -> int:
        return int(block in map(name_of, self._world.committed))

    def knows(self, block: bytes) -> bool:
        return self._world.machine.knows(block) or bool(self.references(block))


class CollectedLife(RottingLife):
    """Writers also put what was removed before, and may be too late to commit it."""

    referring = Counting

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        whole: Any = self
        self.collector = Collector(whole, self.state, lambda: self.fleet, self.call, interval_s=GC_INTERVAL_S)
        self.records: defaultdict[int, Records] = defaultdict(Records)
        self.removed: set[Block] = set()
        self.quarantine_s = self.random.choice([0, 10, 40, math.inf])

    async def begin(self) -> None:
        await super().begin()
        await self.nursery.start(self.collector.run, None)
        self.nursery.start_soon(self._use)

    # --- files -----------------------------------------------------------------------------------------------

    async def _use(self) -> None:
        while not self.calm:
            if self.leads and len(self.committed) > self.random.uniform(BLOCKS / 2, 2 * BLOCKS):
                block = self.random.choice(sorted(self.committed))
                self.committed.remove(block)
                self.removed.add(block)
                self.apply(CommandKind.ADOPT_BLOCKS, AdoptBlocks((name_of(block),)))
            elif self.removed:
                self.nursery.start_soon(self._put, self.random.choice(sorted(self.removed)))
            await trio.sleep(self.random.uniform(0, 2))

    async def _put(self, block: Block) -> None:
        epoch, pg_epoch, able = self.machine.gc_epoch, self.machine.pg_epoch, self.takers(block[0])
        servers = self.random.sample(able, min(len(able), self.replicas // 2 + self.random.randint(1, 2)))
        for number in servers:
            self.servers[number].blocks.add(block)
            self.records[number].bring(block, epoch)
        await trio.sleep(self.random.uniform(0, 2 * GC_INTERVAL_S))
        in_time = epoch >= self.machine.gc_epoch - 1 and self.machine.groups[block[0]].changed <= pg_epoch
        if self.leads and in_time and len(servers) > self.replicas // 2 and block in self.removed:
            self.removed.remove(block)
            self.committed.add(block)
            self._forget([name_of(block)])
            self._check_kept(block)

    def _forget(self, names: Sequence[bytes]) -> None:
        """What is referenced is no candidate."""
        if referenced := tuple(filter(self.state.references, names)):
            self.apply(CommandKind.FORGET_BLOCKS, ForgetBlocks(referenced, self.machine.gc_epoch))

    def _check_kept(self, block: Block) -> None:
        harmed = any(block in one.blocks for one in self.destroyed) or any(block == one for _, one in self.told_s)
        assert harmed or block in self.stored(), f"a block of group {block[0]} is collected, and a file needs it"

    # --- the leader ------------------------------------------------------------------------------------------

    async def barrier(self) -> None:
        await trio.sleep(0.01)
        if not self.leads:
            raise FsError(Code.NOT_LEADER)

    async def propose(self, kind: CommandKind, body: msgspec.Struct) -> None:
        try:
            await super().propose(kind, body)
        finally:
            self._forget(body.blocks if isinstance(body, AdoptBlocks) else ())

    async def call(self, record: ServerRecord, request: Any, data: Sequence[Any] = (), *, timeout_s: float) -> Any:
        number = record.server
        reply = await super().call(record, request, data, timeout_s=timeout_s)
        if isinstance(request, (ListUnconfirmed, Delete)) and number not in self.processes:
            raise FsError(Code.UNREACHABLE)
        if isinstance(request, ListUnconfirmed):
            return self._unconfirmed(number, request)
        if isinstance(request, Delete):
            return await self._delete(number, request)
        if isinstance(request, Touch) and number in self.servers:
            for block in sorted(self.servers[number].blocks):
                if name_of(block) in request.blocks:
                    self.records[number].bring(block, request.touch_epoch)
        return reply

    # --- the chunk servers -----------------------------------------------------------------------------------

    async def _stop(self, fault: str, number: int, span_s: float) -> None:
        if number in self.processes and fault == "wiped" and self.random.random() < 0.5:
            return await self._run_unmounted(number, span_s)
        await super()._stop(fault, number, span_s)
        for block in sorted(self.backups.get(number, ())) if fault == "put back" else ():
            self.records[number].bring(block)  # an operator who frees that space, by removing the catalog

    async def _run_unmounted(self, number: int, span_s: float) -> None:
        """For a while a new store serves in its place, in the empty directory underneath its disk."""
        del self.processes[number]
        await self._log_takes()
        self.apply(CommandKind.SET_SERVER_STATE, SetServerState(number, "out", note="lost"))
        self.start(other := self.add(self.servers[number].address, name=self._record(number).name))
        self.tell(f"{other} serves in the place of {number}")
        await trio.sleep(span_s + 4 * GC_INTERVAL_S)
        while other in self.servers and other not in self.processes:
            await trio.sleep(1)
        if self.processes.pop(other, None) is not None:  # else it is wiped, and there is a third one for good
            self.destroyed.append(Destruction(other, self.servers.pop(other).blocks))
            await trio.sleep(self._span_s())
            self.start(number)
            self.tell(f"{number} is back")
        else:
            self.destroyed.append(Destruction(number, self.servers.pop(number).blocks))

    def status(self, number: int, process: Process) -> ServerStatus:
        records, over_s = self.records[number], trio.current_time() - self.quarantine_s
        if not self.calm:  # else it lasts: the search must find in there all that files need
            self.quarantine[number] -= {block for block, since_s in records.deleted_s.items() if since_s < over_s}
        return replace(super().status(number, process), unconfirmed_bytes=len(records.brought) - records.confirmed)

    def digests(self, server: FakeServer) -> list[GroupDigest]:
        touches = [0] * GROUPS
        for number in [number for number, one in self.servers.items() if one is server]:
            for block in server.blocks:
                touches[block[0]] += self.records[number].epochs[block] * block[1]
        return [replace(digest, touches=touches[digest.group]) for digest in super().digests(server)]

    def _unconfirmed(self, number: int, request: ListUnconfirmed) -> Unconfirmed:
        server, records = self.servers[number], self.records[number]
        at = records.confirmed = max(records.confirmed, request.confirm[1])
        found = []
        for block, epoch in records.brought[at:]:
            if block in server.blocks or block in server.damaged:
                if epoch > request.epoch:
                    break
                found.append(name_of(block))
            at += 1
        return Unconfirmed(tuple(found), (0, at), False, len(records.brought) - records.confirmed)

    async def _delete(self, number: int, request: Delete) -> DeleteReply:
        server, process, records = self.servers[number], self.processes[number], self.records[number]
        if request.pg_epoch > process.pg_epoch:
            await trio.sleep(2)
        if request.pg_epoch > process.pg_epoch or self.processes.get(number) is not process:
            raise FsError(Code.STALE_EPOCH)
        kept = []
        for block in sorted(server.blocks | server.damaged):
            if name_of(block) not in request.blocks:
                continue
            if process.groups[block[0]].changed > request.pg_epoch or records.epochs[block] > request.epoch:
                kept.append(request.blocks.index(name_of(block)))
                continue
            if block in server.blocks:
                server.blocks.remove(block)
                self.quarantine[number].add(block)
                records.deleted_s[block] = trio.current_time()
            server.damaged.discard(block)
            if block in self.committed:
                self._check_kept(block)
        return DeleteReply(0, tuple(kept))

    def _sync(self, number: int, process: Process, job: Job) -> None:
        order, server, records = job.order, self.servers[number], self.records[number]
        assert isinstance(order, SyncGroup)
        before, row = set(server.blocks), process.groups[order.group]
        super()._sync(number, process, job)
        fills = row.changed < order.pg_epoch or number in row.filling
        for block in sorted([block for block in server.blocks if block[0] == order.group]):
            holders = [one for one in order.sources if self.runs(one) and block in self.servers[one].blocks]
            epoch = max([self.records[one].epochs[block] for one in holders], default=0) if job.done else 0
            if block not in before:
                records.epochs.pop(block, None)
            if fills or block not in before or epoch > records.epochs[block]:
                records.bring(block, epoch)

    def _drop(self, number: int, process: Process, job: Job) -> None:
        before = set(self.servers[number].blocks)
        super()._drop(number, process, job)
        self.records[number].deleted_s |= dict.fromkeys(before - self.servers[number].blocks, trio.current_time())

    def excused(self, number: int, job: Job) -> set[Block]:
        return super().excused(number, job) | self.removed

    def whole(self) -> bool:
        """Also whether nothing is left that no file needs."""
        kept = set().union(*[self.quarantine[number] - one.damaged for number, one in self.servers.items()])
        return Life.whole(self) and kept & self.committed <= self.stored() <= self.committed
