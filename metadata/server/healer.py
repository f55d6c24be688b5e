"""The healer, a duty of the leader: keeps what ``server.healing`` decides going.

Every HEAL_DUTY_S it puts due changes of servers and rows into the log, one at a time, and has the order book say what
every chunk server is told with its next heartbeat. Every HEAL_ASK_S it asks the chunk servers what they hold. One that
does not answer holds up that round only: it is left out of the next ones, and tried beside them until it does. So is
the question what is damaged, where only that is not answered in time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import trio
from msgspec.structs import replace

from metadata.api import ChangeServer, HealingReply, ServerRecord, SetStrategy, StartScrub
from metadata.placement import STRATEGIES, WEIGHTED, group_of
from metadata.rows import Spell
from metadata.server.duty import CallServer, RaftGroup, repeat
from metadata.server.fleet import GONE, Fleet
from metadata.server.healing import Healing, Volume
from metadata.server.losses import Losses
from metadata.state.command import CommandKind, IntroduceServer, SetServerState, SetTable
from metadata.state.machine import Machine
from metadata.state.records import Introduced
from node.host.logging import get_logger
from node.host.tasks import Tasks
from node.rpc.server import Call
from node.wire.errors import Code, FsError
from node.wire.limits import GROUP_DIGESTS_MAX, HEAL_ASK_S, HEAL_CALL_S, HEAL_DAMAGED_MAX, HEAL_DUTY_S
from storage.api import GroupDigest, GroupDigests, ListBlocksReply, ListDamaged, Order, Report

log = get_logger(__name__)


class Healer:
    """Heals while its member leads. ``fleet`` is the leader's present view of the chunk servers, ``now_s`` its time."""

    def __init__(
        self,
        group: RaftGroup,
        machine: Machine,
        fleet: Callable[[], Fleet],
        call: CallServer,
        *,
        now_s: Callable[[], float],
        noout_s: float,
        unused: Callable[[], bool] = lambda: False,
        ask_s: float = HEAL_ASK_S,
    ) -> None:
        self._group = group
        self._machine = machine
        self._fleet = fleet
        self._call = call
        self._now_s = now_s
        self._noout_s = noout_s
        self._unused = unused  # then the whole table is somebody else's to make
        self._ask_s = ask_s
        self._term = -1
        self._asked_s = 0.0
        self._asked: set[tuple[int, float]] = set()  # the arrivals when the last round began
        self._compared: set[tuple[int, float]] = set()  # those of them that have answered in some round
        self._key: object = None  # what the last decision was made of
        self._planned: Mapping[int, Spell] = {}  # the servers when orders were planned last
        self._rounds = 0
        self._reports = 0
        self._earlier: dict[str, float] = {}  # the totals when this leadership began
        self._damaged: dict[int, tuple[list[GroupDigest], list[bytes]]] = {}  # by server: of groups; blocks
        self._tardy: dict[int, list[GroupDigest]] = {}  # servers that have not said in time what is damaged in these
        self._tasks = Tasks()
        self._operator = trio.Lock()  # what one command has proposed is applied before the next is checked
        self.healing = Healing(0, 0.0, noout_s=noout_s)
        self.losses = Losses(group, machine, fleet, call, now_s, self._damaged_on_all, self._revived)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Look after things until cancelled."""
        async with self._tasks.hosting():
            self._tasks.start_soon(repeat, "looking for lost blocks", HEAL_DUTY_S, self._due, self.losses.turn)
            self._tasks.start_soon(repeat, "trying chunk servers", HEAL_DUTY_S, self._due, self.try_unreached)
            task_status.started()
            await repeat("healing", HEAL_DUTY_S, self._due, self.turn)

    def _due(self) -> bool:
        return self._group.leads and self._machine.formatted

    async def turn(self) -> None:
        """Ask, decide, and have it done. Raises FsError where this member leads no more."""
        if self._term != self._group.term:
            self._begin()
        if self._now_s() - self._asked_s >= self._ask_s or self._fleet().arrivals() - self._asked:
            await self._ask()
        await self._states()
        await self._rows()

    def _begin(self) -> None:
        self._term, self._earlier = self._group.term, self._totals()
        self.healing = Healing(self._term, self._now_s(), noout_s=self._noout_s, ask_s=self._ask_s)
        self._asked_s = self._now_s() - self._ask_s
        self._asked, self._compared = set(), set()
        self._key = None

    @property
    def volume(self) -> Volume:
        machine = self._machine
        strategy = machine.strategy or WEIGHTED
        return Volume(machine.replicas, strategy, machine.pg_epoch, machine.groups, machine.servers())

    # --- asking ----------------------------------------------------------------------------------------------

    async def _ask(self) -> None:
        """Ask every living chunk server what it holds of each group."""
        fleet, count = self._fleet(), len(self._machine.groups)
        self._asked_s = self._now_s()
        if not count:
            return
        self._asked, unreached = fleet.arrivals(), fleet.unreached()
        async with trio.open_nursery() as nursery:
            for record in self._machine.servers():
                if fleet.alive(record.server) and record.server not in unreached:
                    nursery.start_soon(self._ask_one, record, count)
                else:
                    self.healing.census.outdated(record.server)
        self._rounds += 1
        volume = self.volume
        come = {one for one in self._asked - self._compared if self.healing.census.current(one[0])}
        self._compared = self._compared & self._asked | come
        view = self.healing.view(volume, self._fleet(), self._now_s())
        self.healing.compare(volume, view, self._now_s(), {server for server, _ in come})

    async def _ask_one(self, record: ServerRecord, count: int) -> None:
        fleet = self._fleet()
        try:
            digests = await self._digests(record, count)
        except FsError as error:
            log.info("a chunk server does not say what it holds", server=record.server, reason=str(error))
            self.healing.census.unanswered(record.server)
            fleet.asked(record.server, answered=False)
            return
        damaged = await self._damaged_on(record, [digest for digest in digests if digest.damaged])
        self.healing.census.asked(record.server, digests, self._needless(damaged, count))

    async def _digests(self, record: ServerRecord, count: int) -> list[GroupDigest]:
        digests: list[GroupDigest] = []
        for low in range(0, count, GROUP_DIGESTS_MAX):
            question = GroupDigests(count, tuple(range(low, min(low + GROUP_DIGESTS_MAX, count))), record.server)
            reply: Any = await self._call(record, question, timeout_s=HEAL_CALL_S)
            digests += reply.digests
        return digests

    async def try_unreached(self) -> None:
        """Ask those again that have not answered. Who does now is in the next round."""
        fleet = self._fleet()

        async def try_one(record: ServerRecord) -> None:
            with suppress(FsError):
                await self._digests(record, len(self._machine.groups))
                log.info("a chunk server answers again", server=record.server)
                fleet.asked(record.server, answered=True)

        unreached = fleet.unreached()
        async with trio.open_nursery() as nursery:
            for record in self._machine.servers():
                if record.server in unreached:
                    nursery.start_soon(try_one, record)
                elif record.server in self._tardy and fleet.alive(record.server):
                    nursery.start_soon(self._list_damaged, record, self._tardy[record.server])

    async def _damaged_on(self, record: ServerRecord, digests: list[GroupDigest]) -> list[bytes]:
        """Damaged copies of a server, as far as it names them. A large store has to look for long, so it is asked only
        when their groups have changed."""
        if record.server in self._tardy:
            self._tardy[record.server] = digests
        elif digests and digests != self._damaged.get(record.server, ([], []))[0]:
            await self._list_damaged(record, digests)
        known, blocks = self._damaged.pop(record.server, ([], []))
        if known != digests:
            return []
        self._damaged[record.server] = known, blocks
        return blocks

    async def _list_damaged(self, record: ServerRecord, digests: list[GroupDigest]) -> None:
        """Note what the server names, if it does. That holds while its groups with damage are as ``digests`` say."""
        try:
            listed: ListBlocksReply = await self._call(record, ListDamaged(HEAL_DAMAGED_MAX), timeout_s=HEAL_CALL_S)
        except FsError as error:
            log.info("a chunk server does not say what is damaged", server=record.server, reason=str(error))
            if error.code is Code.TIMEOUT:
                self._tardy.setdefault(record.server, digests)
            return
        self._tardy.pop(record.server, None)
        self._damaged[record.server] = digests, [found.block for found in listed.blocks] if digests else []

    def _needless(self, blocks: Sequence[bytes], count: int) -> Counter[int]:
        """How many of these no file depends on, by group."""
        unused = [block for block in blocks if not self._machine.references(block)]
        return Counter([group_of(block, count) for block in (*unused, *self._machine.logged_among(blocks))])

    # --- deciding --------------------------------------------------------------------------------------------

    async def _states(self) -> None:
        for change in self.healing.transitions(self.volume, self._fleet(), self._now_s()):
            await self._change(change)

    async def _change(self, change: SetServerState) -> None:
        log.warning("chunk server changes its state", server=change.server, state=change.state, note=change.note)
        await self._group.propose(CommandKind.SET_SERVER_STATE, change)

    async def _rows(self) -> None:
        volume = self.volume
        if not volume.groups or self._unused():
            return
        fleet = self._fleet()
        view = self.healing.view(volume, fleet, self._now_s())
        candidates = self.healing.candidates(volume, fleet)
        servers = volume.servers, sorted(view.silent), view.spells, candidates
        key = (volume.pg_epoch, servers, self._reports, self._rounds)
        if key == self._key:
            return
        change = self.healing.table_change(volume, view, candidates)
        if change is not None:
            await self._propose(change)
            volume = self.volume
        else:
            self._key = key
        self.healing.plan_orders(volume, view, self.losses.search)
        self._planned = view.spells

    def _revived(self, server: int, number: int) -> None:
        self.healing.revived(server, number, self._machine.groups[number])

    async def _propose(self, change: SetTable) -> None:
        if change.beyond:
            log.warning("chunk servers have known a later placement table: the state is of a backup", was=change.beyond)
        log.info("rows change", groups=len(change.items), epoch=change.base_epoch + 1)
        await self._group.propose(CommandKind.SET_TABLE, change)

    # --- heartbeats ------------------------------------------------------------------------------------------

    def reported(self, server: int, reports: Sequence[Report]) -> None:
        """Take the reports of a heartbeat."""
        if reports and self._term == self._group.term:
            self._reports += 1
            self.healing.orders.reported(server, reports)

    def orders_for(self, server: int) -> tuple[Order, ...]:
        """What a server is told with the answer to its heartbeat."""
        if self._term != self._group.term:
            return ()
        if self._fleet().spells() != self._planned:  # the next plan may be long in coming, as while the log is full
            self.healing.orders.drop({}, len(self._machine.groups), self._machine.pg_epoch)
        return self.healing.orders.orders_for(server, len(self._machine.groups))

    # --- commands --------------------------------------------------------------------------------------------

    def handle(self, call: Call) -> None:
        """Answer GetHealing, StartScrub, ChangeServer and SetStrategy."""
        self._group.check()
        if not self._tasks.hosted or self._term != self._group.term or not self._machine.formatted:
            raise FsError(Code.RETRY, "the leader has only just begun")
        if isinstance(call.request, ChangeServer):
            self._tasks.start_soon(self._change_server, call, call.request)
            return
        if isinstance(call.request, SetStrategy):
            self._tasks.start_soon(self._set_strategy, call, call.request.strategy)
            return
        if isinstance(call.request, StartScrub):
            self.healing.orders.scrub(call.request.bytes_per_s)
        call.reply(self.progress())

    async def _change_server(self, call: Call, request: ChangeServer) -> None:
        try:
            async with self._operator:
                introducing = request.action == "introduce"
                call.reply(await (self._introduce(request) if introducing else self._carry_out(request)))
        except FsError as error:
            call.fail(error)

    async def _carry_out(self, request: ChangeServer) -> ServerRecord:
        name, ending = request.name, request.action in ("remove", "lost")
        if ending and (awaited := self._awaited(name)):
            record = ServerRecord(0, b"", name, awaited.address, "", "", 1.0, 0, "out")
        else:
            if request.action == "lost":
                self._check_heard([self.healing.named(name, self.volume)])
            elif request.action == "drain":  # it takes what this one stores, and the room of the others
                self._check_heard([known for known in self.volume.servers if known.state not in GONE])
            change = self.healing.asked_for(request.action, name, self.volume, self._fleet())
            if change is not None:
                await self._change(change)
            record = self.healing.named(name, self.volume)
        if ending and any(known.name == name for known in self._machine.introduced):
            await self._group.propose(CommandKind.INTRODUCE_SERVER, IntroduceServer(name, record.address))
        return record

    def _awaited(self, name: str) -> Introduced | None:
        """The chunk server of this name, if it was introduced and has never come."""
        if any(known.name == name for known in self._machine.servers()):
            return None
        return next((known for known in self._machine.introduced if known.name == name), None)

    def _check_heard(self, records: list[ServerRecord]) -> None:
        """RETRY until each of these was heard by this leader, or has had its time."""
        for record in records:
            if self._fleet().unknown(record.server, self._now_s()):
                raise FsError(Code.RETRY, f"the leader is new, and does not know yet whether {record.name} answers")

    async def _set_strategy(self, call: Call, strategy: str) -> None:
        try:
            if strategy not in STRATEGIES:
                raise FsError(Code.INVALID, f"{strategy[:64]!r} is no placement strategy")
            while self._machine.strategy != strategy:
                change = SetTable(self._machine.pg_epoch, (), strategy=strategy)
                try:
                    await self._group.propose(CommandKind.SET_TABLE, change)
                except FsError as error:
                    if error.code is not Code.STALE_EPOCH:  # rows changed meanwhile
                        raise
            log.info("placement strategy", strategy=strategy)
            call.reply(self.progress())
        except FsError as error:
            call.fail(error)

    async def _introduce(self, request: ChangeServer) -> ServerRecord:
        """Have a chunk server let in that is about to come."""
        if not request.public_key or not request.address:
            raise FsError(Code.INVALID, "a chunk server is introduced with its address and its key")
        there = {known.name: known.address for known in self._machine.introduced}
        there |= {known.name: known.address for known in self._machine.servers() if known.state != "out"}
        for name, address in there.items():
            if address == request.address and name != request.name:
                raise FsError(Code.EXISTS, f"{name} answers at {address} already")
        namesakes = [known for known in self._machine.servers() if known.name == request.name]
        elsewhere = [known for known in namesakes if known.address != request.address]
        self._check_heard(elsewhere)
        for known in elsewhere:
            if self._fleet().alive(known.server):
                raise FsError(Code.EXISTS, f"there is a chunk server {known.name} already, at {known.address}")
        if (awaited := self._awaited(request.name)) and awaited.public_key != request.public_key:
            raise FsError(
                Code.EXISTS, f"{awaited.name} was added with another key, at {awaited.address}: remove it first"
            )
        told = IntroduceServer(request.name, request.address, request.public_key)
        await self._group.propose(CommandKind.INTRODUCE_SERVER, told)
        log.info("chunk server introduced", name=request.name, address=request.address)
        return ServerRecord(
            0, b"", request.name, request.address, "", "", 1.0, 0, "joining", public_key=request.public_key
        )

    def progress(self) -> HealingReply:
        """How far everything is."""
        volume, fleet, now_s = self.volume, self._fleet(), self._now_s()
        view = self.healing.view(volume, fleet, now_s)
        records = fleet.records(volume.servers)
        reply = self.healing.progress(volume, view, self.healing.candidates(volume, fleet), records)
        missing = self._with_losses(reply.under_replicated_blocks)
        return replace(reply, under_replicated_blocks=missing, unsure=self._unsure())

    # --- for people ------------------------------------------------------------------------------------------

    def under_replicated(self) -> int:
        """Copies of blocks that are missing, as far as is known."""
        volume = self.volume
        view = self.healing.view(volume, self._fleet(), self._now_s())
        return self._with_losses(self.healing.under_replicated(volume, view))

    def uncompared(self) -> tuple[int, ...]:
        """The living members of rows of which that tells nothing yet: they have come, or this leader has."""
        compared = self._compared if self._term == self._group.term else set()
        waiting, groups = self._fleet().arrivals() - compared, self._machine.groups
        return tuple(sorted([server for server, _ in waiting if any(server in group.servers for group in groups)]))

    def _unsure(self) -> bool:
        """Whether more may be missing: a member of a row, living or not, was not compared since it or we came."""
        compared = {server for server, _ in self._compared} if self._term == self._group.term else set()
        compared.difference_update(self.uncompared())
        return not all([compared.issuperset(group.servers) for group in self._machine.groups])

    def _damaged_on_all(self) -> int:
        """How many copies are damaged, where so many servers have some that a block may have no good one."""
        counts = list(filter(None, [self.healing.census.damaged(record.server) for record in self._machine.servers()]))
        return sum(counts) if len(counts) >= self._machine.replicas else 0

    def _with_losses(self, missing: int) -> int:
        return missing + self.losses.count * self._machine.replicas

    def _totals(self) -> dict[str, float]:
        counts = {**self.healing.counts, "pulled": self.healing.orders.pulled}
        return {f"heal_{name}": self._earlier.get(f"heal_{name}", 0) + value for name, value in counts.items()}

    def statistics(self) -> dict[str, float]:
        """Totals of all this member's leaderships, and how it stands in the last."""
        return {
            **self._totals(), "heal_under_way": self.healing.orders.under_way(), "lost_blocks": self.losses.count,
            "under_replicated_unsure": int(self._unsure()),
        }
