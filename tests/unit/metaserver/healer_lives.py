"""Random lives of chunk servers under the whole healer, whose duties run beside each other on a fake clock.

No drop may take the last copy of a committed block. One thing is excused: another copy was destroyed, and the leader
had no sign of that when it handed the order out. Signs are that the server is overdue, that a new process or store is
heard in its place, and that a new leader has not heard it at all.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec
import trio

from metadata.api import ServerRecord
from metadata.server.healer import Healer
from metadata.state.command import CommandKind, SetServerState, SetTable, encode_command
from metadata.state.records import Group
from node.wire.errors import Code, FsError
from storage.api import (
    LIVE, QUARANTINED, DropGroup, DropReport, FindBlocks, FindBlocksReply, GroupDigestsReply, GroupReport, ListDamaged,
    Report, ServerStatus, StoredBlock, SyncGroup, Touch,
)
from tests.unit.metaserver.test_healing import Block, FakeServer, World
from tests.unit.metaserver.test_last_copies import Referring, damaged_on, found_on, name_of

GROUPS, BLOCKS = 4, 24
NOOUT_S = 8.0
FAULTS_S, HEALING_S = 80.0, 600.0
PLANNED_S = 20.0  # from an answer to the plan that goes by it: the rest of the round, and a slow log
SPANS_S = ((0, 3), (3, 10), (3, 10), (10, 18), (18, 35))  # overdue after 10 s, out after 18


@dataclass
class Job:
    """An order at a server. ``listed``: what its sources had, of those that answered."""

    order: SyncGroup | DropGroup
    given_s: float
    due_s: float
    listed: dict[int, set[Block]] | None = None
    done: bool = False


@dataclass
class Process:
    """What a chunk server forgets when it ends."""

    first: bool = True
    jobs: dict[int, Job] = field(default_factory=dict)
    reports: list[Report] = field(default_factory=list)
    groups: Sequence[Group] = ()
    pg_epoch: int = 0
    told: int = 0  # the latest table by which somebody has put


@dataclass
class Destruction:
    """Copies that are gone, and since when the leader has had a sign of it."""

    server: int
    blocks: set[Block]
    noticed_s: float = math.inf


class Life(World):
    """The servers, the log and the faults of one seed."""

    leads = True
    referring = Referring
    nursery: trio.Nursery

    def __init__(self, seed: int) -> None:
        chance = random.Random(seed)
        replicas = chance.choice([1, 1, 2, 2, 3])
        super().__init__(chance.randint(max(replicas, 2), 5), replicas, chance)
        whole: Any = self
        self.state: Any = self.referring(self)
        self.healer = Healer(whole, self.state, lambda: self.fleet, self.call, now_s=trio.current_time, noout_s=NOOUT_S)
        self.processes: dict[int, Process] = {}
        self.destroyed: list[Destruction] = []
        self.backups: dict[int, set[Block]] = {}
        self.amiss: list[tuple[str, int]] = []  # what is wrong now, and with which server; 0: with the log
        self.story: list[str] = []
        self.calm = False
        self.finding_s = chance.choice([0, 0.5, 2])  # at most, for a healthy server to look up a page
        self.changed = trio.Event()
        self.write(BLOCKS)

    def beat(self) -> None:
        """Once there is a table, each server sends its own."""
        if not self.table:
            super().beat()

    def tell(self, what: str) -> None:
        self.story.append(f"{trio.current_time():6.1f} {what}")

    def ails(self, what: str, number: int = 0) -> bool:
        return (what, number) in self.amiss and not self.calm

    def runs(self, number: int) -> bool:
        return number in self.processes and not self.ails("cut off", number)

    # --- the leader ------------------------------------------------------------------------------------------

    async def propose(self, kind: CommandKind, body: msgspec.Struct) -> None:
        term = self.term
        if not self.leads or self.ails("log full"):
            raise FsError(Code.MEMBER_FULL if self.leads else Code.NOT_LEADER)
        await trio.sleep(self.random.uniform(0, 12 if self.ails("log slow") else 0.05))
        if term != self.term:
            raise FsError(Code.NOT_LEADER)
        reply = self.machine.apply(self.machine.applied + 1, 1, encode_command(kind, 1, body)).reply
        if isinstance(reply, FsError):
            raise reply
        self.tell(str(body))
        if isinstance(body, SetTable):
            self.changed.set()
        if not self.leads:  # the next leader has the entry
            raise FsError(Code.NOT_LEADER)

    async def call(self, record: ServerRecord, request: Any, data: Sequence[Any] = (), *, timeout_s: float) -> Any:
        number, finding = record.server, isinstance(request, FindBlocks)
        what = "finds" if finding else "digests"
        if number not in self.processes:
            raise FsError(Code.UNREACHABLE)
        if not self.runs(number) or self.ails("unreached", number) or self.ails(f"{what} nothing", number):
            await trio.sleep(timeout_s)
            raise FsError(Code.TIMEOUT)
        server = self.servers[number]
        if finding:
            found = sorted(set(map(name_of, server.blocks)).intersection(request.blocks))
            reply: Any = FindBlocksReply(tuple([StoredBlock(name, 1, LIVE) for name in found]))
        else:
            reply = GroupDigestsReply(tuple(self.digests(server)))
        if self.ails(f"{what} slowly", number):
            await trio.sleep(self.random.uniform(0, timeout_s))
        elif finding and self.finding_s:
            await trio.sleep(self.random.uniform(0, self.finding_s))
        return reply

    def notice(self, condition: Callable[[int], bool]) -> None:
        for one in self.destroyed:
            if one.noticed_s == math.inf and condition(one.server):
                one.noticed_s = trio.current_time()

    def watch(self) -> None:
        self.fleet.lapse(trio.current_time())
        self.notice(lambda number: not self.fleet.alive(number))

    async def ask_for(self, action: str, number: int) -> None:
        with suppress(FsError):
            if change := self.healer.healing.asked_for(action, self._record(number).name, self.volume, self.fleet):
                await self.propose(CommandKind.SET_SERVER_STATE, change)

    # --- the chunk servers -----------------------------------------------------------------------------------

    def start(self, number: int) -> None:
        self.processes[number] = Process()
        self.nursery.start_soon(self._serve, number, self.processes[number])

    async def _serve(self, number: int, process: Process) -> None:
        while self.processes.get(number) is process:
            for job in list(process.jobs.values()):
                if not job.done and job.due_s <= trio.current_time():
                    (self._drop if isinstance(job.order, DropGroup) else self._sync)(number, process, job)
            if self.leads and self.runs(number):
                await self._heartbeat(number, process)
            await trio.sleep(self.random.uniform(0.5, 2.0))

    def status(self, number: int, process: Process) -> ServerStatus:
        server = self.servers[number]
        sizes, state = (len(server.blocks), server.room, len(server.blocks)), "full" if server.full else "serving"
        return ServerStatus(number, bytes([number]) * 16, server.address, *sizes, state, pg_epoch=process.pg_epoch)

    async def _heartbeat(self, number: int, process: Process) -> None:
        server, now_s = self.servers[number], trio.current_time()
        self.watch()
        self.fleet.heard(number, self.status(number, process), now_s, first=process.first)
        self.notice(lambda other: other == number or self._record(other).address == server.address)
        self.healer.reported(number, process.reports)
        process.first, process.reports = False, []
        orders, table = self.healer.orders_for(number), (tuple(self.machine.groups), self.machine.pg_epoch)
        if self.ails("works slowly", number):
            await trio.sleep(self.random.uniform(0, 2))
        process.groups, process.pg_epoch = table
        for order in orders:
            assert isinstance(order, (SyncGroup, DropGroup))
            job = process.jobs.get(order.group)
            if job is not None and job.order == order:
                job.done = False  # it is told of again
            elif job is None or _replaces(order, job.order):
                process.jobs[order.group] = Job(order, now_s, self._due_s(number))
                self.tell(f"{number} gets {order}")

    def _record(self, number: int) -> ServerRecord:
        return self.machine.servers()[number - 1]

    def _due_s(self, number: int) -> float:
        return trio.current_time() + self.random.uniform(0, 20 if self.ails("works slowly", number) else 0.6)

    def _sync(self, number: int, process: Process, job: Job) -> None:
        order, server = job.order, self.servers[number]
        assert isinstance(order, SyncGroup)
        giving = [one for one in order.sources if self.runs(one) and not self.ails("gives nothing", one)]
        there = {one: _of(self.servers[one], order.group) for one in giving if self.runs(number)}
        if job.listed is None:
            job.listed = there
            if self.ails("works slowly", number):
                job.due_s = self._due_s(number)
                return
        wanted = {one: blocks & there[one] for one, blocks in job.listed.items() if one in there}
        for blocks in wanted.values():
            server.take(blocks)
        failed = tuple([one for one in order.sources if one not in wanted])
        whole = all(map(server.blocks.issuperset, wanted.values()))
        job.listed, job.done = None, True
        process.reports.append(GroupReport(
            order.order, order.group, order.groups, order.pg_epoch, whole and not failed, 0, 0, 0, 0, 0, b"", 0, failed,
            stuck=not whole and not failed,
        ))

    def _drop(self, number: int, process: Process, job: Job) -> None:
        """By the table that the server knows, as ``KnownTable.may_drop`` has it."""
        order, server = job.order, self.servers[number]
        row = process.groups[order.group]
        if process.told > process.pg_epoch or row.changed > order.pg_epoch or number in row.servers:
            return
        dropped = _of(server, order.group)
        server.blocks -= dropped
        server.damaged = {block for block in server.damaged if block[0] != order.group}
        job.done = True
        process.reports.append(DropReport(order.order, order.group, order.groups, order.pg_epoch, 0))
        self.tell(f"{number} drops group {order.group}")
        last = dropped - self.stored() - self.excused(number, job)
        assert not last, f"server {number} has dropped the last copies of {len(last)} blocks of group {order.group}"

    def excused(self, number: int, job: Job) -> set[Block]:
        """The blocks of which this drop may take the last copies."""
        return set().union(*[one.blocks for one in self.destroyed if one.noticed_s > job.given_s])

    def stored(self) -> set[Block]:
        return set().union(*[server.blocks for server in self.servers.values()])

    def takers(self, number: int) -> list[int]:
        if not self.processes:  # before the life begins
            return super().takers(number) if not self.story else []
        takers = list(filter(self.runs, super().takers(number)))
        for one in takers:
            self.processes[one].told = self.machine.pg_epoch
        return takers

    # --- what befalls them -----------------------------------------------------------------------------------

    async def befall(self, fault: str, number: int, span_s: float) -> None:
        """One fault from its beginning to its end."""
        if number not in self.servers:
            return
        self.tell(f"{fault}: {number}, for {span_s:.1f} s")
        if fault in ("stopped", "given up", "put back", "wiped"):
            await self._stop(fault, number, span_s)
        elif fault == "election":
            await self._elect(span_s / 10)
        elif fault == "added":
            if len(self.servers) < 6:
                self.start(self.add())
        elif fault == "drained":
            await self.ask_for("drain", number)
        elif fault == "full":
            self.servers[number].room = len(self.servers[number].blocks) + self.random.randint(0, 2) or 1
        else:
            self.amiss.append(ailment := (fault, 0 if fault.startswith("log") else number))
            await trio.sleep(span_s)
            self.amiss.remove(ailment)

    async def _stop(self, fault: str, number: int, span_s: float) -> None:
        if self.processes.pop(number, None) is None:
            return
        server = self.servers[number]
        if fault in ("put back", "wiped"):
            kept = self.backups.get(number, set()) if fault == "put back" else set()
            self.destroyed.append(Destruction(number, server.blocks - kept))
            server.blocks = set(kept)
        if fault == "given up":
            await trio.sleep(11)
            await self.ask_for("lost", number)
        await trio.sleep(span_s)
        if fault == "wiped":
            await self._log_takes()
            del self.servers[number]
            self.apply(CommandKind.SET_SERVER_STATE, SetServerState(number, "out", note="lost"))
            number = self.add(server.address, name=self._record(number).name)
        self.start(number)
        self.tell(f"{number} is back")

    async def _log_takes(self) -> None:
        while not self.leads or self.ails("log full"):
            await trio.sleep(1)

    async def _elect(self, span_s: float) -> None:
        if self.leads:
            self.leads = False
            await trio.sleep(span_s)
            self.now_s, self.leads = trio.current_time(), True
            self.elect()

    def _begin_stranded(self, befalling: trio.Nursery) -> None:
        """Where chance leads too seldom: rows have gone on without the only copies of some blocks, as in
        ``test_last_copies``, and the leader has not heard everybody yet."""
        for number, row in enumerate(self.table):
            if outside := [server for one, server in self.servers.items() if one not in row]:
                block = number, self.random.getrandbits(60)
                self.committed.add(block)
                self.random.choice(outside).blocks.add(block)
        self.elect()
        for number in self.random.sample(list(self.servers), self.random.randrange(len(self.servers))):
            del self.processes[number]
            befalling.start_soon(self._start_after, number, self._span_s())

    async def _start_after(self, number: int, span_s: float) -> None:
        await trio.sleep(span_s)
        self.start(number)

    def _span_s(self) -> float:
        return self.random.uniform(*self.random.choice(SPANS_S))

    def _victims(self) -> list[int]:
        """Anybody; or, of a group that moves or has moved, those who come or go, or those who stay."""
        choices = [[self.random.choice(list(self.servers))], list(self.random.choice(self.table))]
        for number, group in enumerate(self.machine.groups):
            strangers = [one for one in self.servers if one not in group.servers and _of(self.servers[one], number)]
            if moving := [*strangers, *group.leaving]:
                choices += [moving, [one for one in group.servers if one not in moving]]
        return [one for one in self.random.choice(choices) if one in self.servers and self.random.random() < 0.9]

    # --- the whole -------------------------------------------------------------------------------------------

    async def begin(self) -> None:
        """Start the leader's duties."""
        await self.nursery.start(self.healer.run)

    async def live(self) -> None:
        """Faults of a few kinds, many of them just when rows change; then none, until all is whole."""
        chance = self.random
        faults = [*chance.sample(ABSENCES, 3), *chance.sample(MOVES, 2), *chance.sample(TROUBLES, chance.randint(1, 4))]
        pause_s = chance.choice([3, 6, 12])
        async with trio.open_nursery() as self.nursery:
            self.tell(f"{self.replicas} copies on {self.table}")
            for number in self.servers:
                self.start(number)
            await self.begin()
            async with trio.open_nursery() as befalling:
                if chance.random() < 0.5:
                    self._begin_stranded(befalling)
                while trio.current_time() < FAULTS_S:
                    self.changed = trio.Event()
                    with trio.move_on_after(chance.uniform(0, pause_s)):
                        await self.changed.wait()
                    self.watch()
                    self.write(chance.randint(0, 1) if self.leads else 0)
                    fault = chance.choice(faults)
                    for number in self._victims():
                        if chance.random() < 0.1:
                            self.backups[number] = set(self.servers[number].blocks)
                        befalling.start_soon(self.befall, fault, number, self._span_s())
            await self._heal()
            self.nursery.cancel_scope.cancel()

    async def _heal(self) -> None:
        self.calm = True
        self.tell("all are healthy")
        for number, server in self.servers.items():
            server.room = FakeServer.room
            await self.ask_for("serve", number)
        until_s = trio.current_time() + HEALING_S
        while not self.whole():
            assert trio.current_time() < until_s, f"it does not heal: {self.machine.groups}, {self.machine.servers()}"
            await trio.sleep(2)

    def whole(self) -> bool:
        """Whether each block that is left is on all of its row, and nowhere else."""
        stored, groups = self.stored(), self.machine.groups
        return all(
            not group.changing and len(self.servers.keys() & group.servers) == self.replicas for group in groups
        ) and all(
            server.blocks == {block for block in stored if number in groups[block[0]].servers}
            for number, server in self.servers.items()
        )


class RottingLife(Life):
    """Copies also turn out damaged, and what is dropped goes into quarantine. From there it must come back if its row
    has no good copy: so the drops that are excused lose nothing either."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.quarantine: defaultdict[int, set[Block]] = defaultdict(set)
        self.told_s: dict[tuple[int, Block], float] = {}  # when the leader has learned of a damaged copy
        self.back_s: dict[tuple[int, Block], float] = {}  # when it has brought one out of quarantine

    async def befall(self, fault: str, number: int, span_s: float) -> None:
        strays = [b for one, server in self.servers.items() for b in server.blocks if one not in self.table[b[0]]]
        block = self.random.choice(sorted(strays or self.committed))
        for one in self.table[block[0]] if self.random.random() < 0.3 else ():
            if one in self.servers and block in self.servers[one].blocks and self.random.random() < 0.9:
                self.tell(f"a block of group {block[0]} is damaged on {one}")
                self.servers[one].blocks.remove(block)
                self.servers[one].damaged.add(block)
                self.quarantine[one].discard(block)  # it had come back from there
                self.told_s[one, block] = math.inf
        await super().befall(fault, number, span_s)

    async def call(self, record: ServerRecord, request: Any, data: Sequence[Any] = (), *, timeout_s: float) -> Any:
        server, kept = self.servers.get(record.server, FakeServer("")), self.quarantine[record.server]
        reply: Any = None
        if isinstance(request, FindBlocks):
            names = set(map(name_of, kept - server.blocks - server.damaged)).intersection(request.blocks)
            found = found_on(server, request).blocks
            reply = FindBlocksReply((*found, *[StoredBlock(name, 1, QUARANTINED) for name in sorted(names)]))
        answer = await super().call(record, request, data, timeout_s=timeout_s)
        if isinstance(request, ListDamaged):
            for key in [(record.server, block) for block in server.damaged]:
                self.told_s[key] = min(self.told_s[key], trio.current_time())
            return damaged_on(server)
        if isinstance(request, Touch):
            for block in [block for block in kept - server.blocks if name_of(block) in request.blocks]:
                self.tell(f"a block of group {block[0]} comes out of quarantine on {record.server}")
                server.blocks.add(block)
                self.back_s[record.server, block] = trio.current_time()
        return reply or answer

    def _drop(self, number: int, process: Process, job: Job) -> None:
        server = self.servers[number]
        before = set(server.blocks)
        super()._drop(number, process, job)
        self.quarantine[number] |= before - server.blocks

    def excused(self, number: int, job: Job) -> set[Block]:
        """Also what has come out of quarantine when the order was on its way: it comes out once more."""
        unknown = {block for (_, block), told_s in self.told_s.items() if told_s + PLANNED_S > job.given_s}
        late = {block for (one, block), back_s in self.back_s.items() if one == number and back_s >= job.given_s}
        return super().excused(number, job) | unknown | late

    def whole(self) -> bool:
        stored = self.stored()
        return super().whole() and all(self.quarantine[n] - self.servers[n].damaged <= stored for n in self.servers)


ABSENCES = ("stopped", "cut off", "given up", "put back", "wiped")
MOVES = ("added", "drained", "full")
TROUBLES = (
    "election", "unreached", "finds nothing", "finds slowly", "digests nothing",
    "digests slowly", "gives nothing", "works slowly", "log slow", "log full",
)


def _of(server: FakeServer, group: int) -> set[Block]:
    return {block for block in server.blocks if block[0] == group}


def _replaces(order: SyncGroup | DropGroup, known: SyncGroup | DropGroup) -> bool:
    """As ``storage.server.healing`` takes orders."""
    if isinstance(order, DropGroup) and isinstance(known, SyncGroup):
        return order.pg_epoch > known.pg_epoch
    return order.pg_epoch >= known.pg_epoch
