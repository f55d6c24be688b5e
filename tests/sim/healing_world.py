"""The collector's world, in which chunk servers also come, go, lose their disks and heal.

Four places for chunk servers, three copies. The leader's healer, the servers (``chunk_server``) and everything of
``gc_world`` are production code; what is made up here is what carries heartbeats and orders, and who is cut off from
whom. Time is trio's.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from metadata import api
from metadata.placement import group_of
from metadata.rows import View
from metadata.server.fleet import Fleet
from metadata.server.healer import Healer
from metadata.server.tables import Tables
from metadata.state.command import CommandKind, RegisterServer, SetServerState
from node.wire.errors import FsError
from node.wire.limits import REPORTS_MAX
from storage import api as storage
from tests.sim.chunk_server import FULL, Chunk, Line, Process
from tests.sim.gc_world import GcWorld
from tests.unit.client.world import GROUPS

PLACES = 4
SILENT_S, NOOUT_S, ASK_S = 40.0, 400.0, 60.0
LATE_S = 15.0  # an answer that takes longer is taken for none
SCRUB_SHARE = 0.05  # of looks at what is damaged: all is read, about every ten minutes
SCRUB_LOOKS_MAX = 40  # and surely before a schedule loses its patience
LOST_SHARE = {"mounts": 0.3, "peers": 0.03, "leader": 0.03}


@dataclass
class HealingWorld(GcWorld):
    """``run`` must be running."""

    servers: int = PLACES
    quarantine_s: float = 600.0
    stormy: bool = True
    chunks: dict[int, Chunk] = field(default_factory=dict)  # by place: who is there now
    stale: deque[tuple[float, Chunk, Process, int, tuple[storage.Order, ...]]] = field(default_factory=deque)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.rotted: set[bytes] = set()  # blocks of which a copy has, and that were not whole again since
        self.bare: set[int] = set()  # groups in which only a former member had a good copy of some block, once
        self.tables = Tables(self.machine)
        self.watch = self._new_fleet()
        self.healer = Healer(
            self.leading, self.machine, lambda: self.watch, self.call_server, now_s=trio.current_time,
            noout_s=NOOUT_S, ask_s=ASK_S,
        )  # fmt: skip
        for store in self.reals:
            self.watch.heard(store.ident, store.status(), 0.0)

    def _new_fleet(self) -> Fleet:
        return Fleet(trio.current_time(), replicas=self.replicas, expected=0, silent_after_s=SILENT_S)

    def fleet(self) -> Fleet:
        return self.watch

    def new_store(self, ident: int) -> Chunk:
        return self._put_in(ident, ident)

    def _put_in(self, ident: int, place: int) -> Chunk:
        self.stores[ident] = self.chunks[place] = chunk = Chunk(ident, place, self.quarantine_s)
        return chunk

    async def dial(self, record: api.ServerRecord) -> Any:
        await trio.lowlevel.checkpoint()
        return Line(self, record.address, "mounts")

    def serve(self, request: Any) -> Any:
        answer = super().serve(request)
        if isinstance(request, api.GetClusterMap):
            rows = [
                api.TableRow(number, group.servers, group.filling, group.leaving)
                for number, group in enumerate(self.machine.groups) if group.changing
            ]  # fmt: skip
            machine = self.machine
            return api.ClusterMap(
                machine.pg_epoch, machine.gc_epoch, self.replicas, machine.servers(), machine.table, 0, tuple(rows)
            )
        return answer

    async def call_server(self, record: Any, request: Any, data: Sequence[Any] = (), *, timeout_s: float) -> Any:
        await self.pause()
        if isinstance(request, storage.Delete) and self.random is not None and self.random.random() < 0.3:
            self.late.append((record.server, request))
        return (await Line(self, record.address, "leader").call(request, data, timeout_s=timeout_s)).body

    # --- what runs --------------------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Leader and chunk servers, until cancelled."""
        async with trio.open_nursery() as nursery:
            for place in list(self.chunks):
                nursery.start_soon(self._live, place)
            nursery.start_soon(self._lead)
            nursery.start_soon(self._look_for_losses)
            nursery.start_soon(self._try_unreached)
            task_status.started()

    async def _live(self, place: int) -> None:
        """The lives of one place's processes, one after the other."""
        while True:
            store = self.chunks[place]
            process = Process(self, store)
            with process.life:
                async with trio.open_nursery() as nursery:
                    await process.start(nursery)
                    store.process = process
                    nursery.start_soon(self._scrub, process)
                    await self._beats(store, process)
            await trio.sleep(self._chance(1, 20) if store.exists else self._chance(10, 60))
            if not store.exists:
                self._put_in(len(self.stores) + 1, place)

    async def _scrub(self, process: Process) -> None:
        for look in itertools.count(1):
            await trio.sleep(self._chance(1, 60))
            if self._chance(0, 1) < SCRUB_SHARE or not look % SCRUB_LOOKS_MAX:
                process.scrubber.restart()
            while process.scrubber.step() and process.scrubber.state.place != (0, 0):
                pass

    def _register(self, store: Chunk) -> None:
        """A new store says who it is; what was at its place before is lost."""
        address = f"mem:{store.place}"
        uuid, name, host = store.real.identity, f"storage-{store.place}", f"host{store.place}"
        body = RegisterServer(uuid, name, address, host, "", 1.0, 1 << 40, "joining")
        assert self.apply(CommandKind.REGISTER_SERVER, body).server == store.ident  # one disk is lost at a time
        for other in self.machine.servers():
            if other.server != store.ident and other.address == address and other.note != "lost":
                self.apply(CommandKind.SET_SERVER_STATE, SetServerState(other.server, "out", note="lost"))

    async def _beats(self, store: Chunk, process: Process) -> None:
        healing, known = process.healing, process.known
        while True:
            if store.cut not in (FULL, "leader"):
                reports = tuple(healing.reports(REPORTS_MAX))
                await self.pause()
                if self.machine.server_of(store.real.identity) is None:
                    self._register(store)
                self.watch.heard(store.ident, store.status(), trio.current_time())
                self.healer.reported(store.ident, reports)
                orders, pg_epoch = self.healer.orders_for(store.ident), self.machine.pg_epoch
                known_ones = [record for record in self.machine.servers() if record.note != "lost"]
                others = [storage.ServerAddress(record.server, record.address) for record in known_ones]
                await self.pause()
                if self.random is None or self.random.random() > 0.05:
                    for report in reports:
                        healing.acknowledged(report)
                    known.server = store.ident
                    while known.take(self.tables.behind(known.table.reached)):
                        pass
                    process.peers.update(others)
                    self.obey(store, process, pg_epoch, orders)
                self.stale.append((trio.current_time(), store, process, pg_epoch, orders))
            await trio.sleep(self._chance(6, 14))

    @staticmethod
    def obey(store: Chunk, process: Process, pg_epoch: int, orders: Sequence[storage.Order]) -> None:
        """What a heartbeat's answer does, if who has sent that lives."""
        if store.process is process and process.known.server and store.real.current(pg_epoch):
            for order in orders:
                assert not isinstance(order, storage.Scrub)
                process.healing.take(order)

    async def _lead(self) -> None:
        while True:
            await trio.sleep(self._chance(0.5, 3))
            self.watch.lapse(trio.current_time())
            try:
                await self.healer.turn()
            except FsError:
                continue

    async def _try_unreached(self) -> None:
        while True:
            await trio.sleep(ASK_S)
            await self.healer.try_unreached()

    async def _look_for_losses(self) -> None:
        """No schedule loses all copies of anything, so whatever is found is a false alarm, or on a former member."""
        while True:
            await trio.sleep(self._chance(1, 10))
            with contextlib.suppress(FsError):
                await self.healer.losses.turn()
            self.check_nothing_lost()
            losses = self.healer.losses
            counted = losses._last.found | losses._this.found  # without what is only in doubt
            assert self.bare >= set(counted), "blocks are said to be lost"

    def elect(self) -> None:
        """Another one leads, and knows only what is in the log."""
        self.leading.term += 1
        self.watch = self._new_fleet()

    def loses(self, who: str) -> bool:
        """Whether a message to or from a chunk server is lost now."""
        share = LOST_SHARE[who]
        return self.random is not None and self.stormy and self.random.random() < share

    def _chance(self, low: float, high: float) -> float:
        return low if self.random is None else self.random.uniform(low, high)

    # --- what is ----------------------------------------------------------------------------------------------

    @property
    def view(self) -> View:
        return self.healer.healing.view(self.healer.volume, self.watch, trio.current_time())

    def lost(self, row: Sequence[int]) -> list[int]:
        """The members of a row whose disks are gone."""
        return [server for server in row if not self.chunk(server).exists]

    def chunk(self, server: int) -> Chunk:
        found = self.stores[server]
        assert isinstance(found, Chunk)
        return found

    def calm(self) -> bool:
        """Whether everything is as it shall be, as the leader sees it."""
        groups, healing = self.machine.groups, self.healer.healing
        changing = any(group.changing or self.lost(group.servers) for group in groups)
        short = healing.under_replicated(self.healer.volume, self.view)
        return not changing and not short and not healing.orders.under_way()

    def all_whole(self) -> bool:
        """Whether every referenced block lives on all of its row."""
        return all(copies >= self.replicas for _, copies in self.copies())

    def copies(self) -> list[tuple[bytes, int]]:
        """How many members of its row have a good copy of each referenced block."""
        found = []
        table = self.machine.table
        for block, references in self.machine.blocks(b"", 1 << 20):
            if references:
                row = table[group_of(block, GROUPS)]
                found.append((block, sum(self.chunk(server).has(block) for server in row)))
        return found

    def check_nothing_lost(self) -> None:
        """Every referenced block lives on a member of its row, and where none lost a copy with its disk, on as many as
        a commit asked for. One that has rotted is good somewhere."""
        for block, copies in self.copies():
            group = self.machine.groups[group_of(block, GROUPS)]
            if block in self.rotted:
                assert any(store.has(block) for store in self.chunks.values()), f"{block.hex()} is nowhere: {group}"
                if not copies:
                    self.bare.add(group_of(block, GROUPS))
                elif all(self.chunk(server).has(block) for server in group.servers) and not group.changing:
                    self.rotted.remove(block)
                continue
            gone = any(self.chunk(server).catalog.get(block) for server in self.lost(group.servers))
            least = 1 if gone else self.replicas // 2 + 1
            assert copies >= least, f"block {block.hex()} has {copies} copies on {group}"

    def check_nothing_stays(self) -> None:
        """No server keeps a block that nothing references, or of a group that it is no member of."""
        used = {block for block, references in self.machine.blocks(b"", 1 << 20) if references}
        for store in self.chunks.values():
            extra = store.live() - used
            assert not extra, f"server {store.ident} keeps {len(extra)} blocks: {sorted(extra)[0].hex()}"
            strange = [b for b in store.live() if store.ident not in self.machine.table[group_of(b, GROUPS)]]
            assert not strange, f"server {store.ident} keeps {len(strange)} blocks of others"
