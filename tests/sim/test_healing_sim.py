"""Hours of writers against the garbage collector while rows change, disks are lost, copies rot, catalogs are
forgotten, servers are cut off and leaders change; see ``healing_world``.

At every moment a referenced block has a good copy, and as many on its row as a commit asked for where no disk was lost
and none has rotted; in the end everything has all its copies and nothing else is left. With an ingredient taken out,
that must be found out.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from unittest import mock

import pytest
import structlog
import trio

import metadata.rows as rows
import storage.recover as recover
from metadata.placement import group_of
from metadata.server.healing import Healing
from metadata.state.command import CommandKind, SetServerState
from node.wire.errors import FsError
from storage.records import Kind
from storage.server.service import Service
from tests.harness import LONG, seed
from tests.noticing import search
from tests.seeded import run_seeded, seeds
from tests.sim.chunk_server import FULL, Chunk, Line
from tests.sim.gc_world import BEHIND_MAX
from tests.sim.healing_world import LATE_S, NOOUT_S, SILENT_S, HealingWorld
from tests.sim.test_gc_sim import EXPECTED, Lost, Schedule, any_epoch
from tests.unit.client.world import GROUPS

SCHEDULES = 40 if LONG else 1
HOURS = 3 if LONG else 0.5
SESSION_S = 60.0  # a dead mount's session ends after this


class Hours(Schedule):
    """One simulated life of a cluster whose rows change."""

    def __init__(self, number: int, hours: float = HOURS) -> None:
        self.random = random.Random(number)
        self.hours = hours
        self.ended = False
        self.commits = 0
        self.unique: list[bytes] = []
        self.happened: dict[str, int] = {}

    async def run(self) -> None:
        self.world: HealingWorld = HealingWorld(random=self.random)
        self.world.member.before.append(self._weather)
        async with trio.open_nursery() as nursery:
            await nursery.start(self.world.run)
            async with trio.open_nursery() as noise:
                for writer in range(2):
                    noise.start_soon(self._writer, writer)
                noise.start_soon(self._weather_report)
                for task in (self._collect, self._repeat, self._deposed, self._power, self._fate, self._rot):
                    noise.start_soon(task)
                await trio.sleep(3600 * self.hours)
                self.ended = True
                noise.cancel_scope.cancel()
            await self._settle()
            nursery.cancel_scope.cancel()

    async def _weather_report(self) -> None:
        """Look, all the time."""
        while True:
            await trio.sleep(self.random.uniform(1, 10))
            self._check()

    def _note(self, what: str) -> None:
        self.happened[what] = self.happened.get(what, 0) + 1

    # --- who writes -------------------------------------------------------------------------------------------

    async def _writer(self, number: int) -> None:
        while True:
            known = {session.id for session in self.world.machine.sessions()}
            with trio.CancelScope() as life:
                life.deadline = trio.current_time() + self.random.choice((5, 60, 600)) * self.random.random()
                async with self.world.mount(request_timeout_s=20.0) as volume:
                    while True:
                        try:
                            await self._work(volume, number)
                        except FsError as error:
                            if error.code not in EXPECTED:
                                raise
                        await trio.sleep(self.random.choice((0, 0, 5, 40)) * self.random.random())
            self.world.member.leads = True
            mine = {session.id for session in self.world.machine.sessions()} - known
            await trio.sleep(SESSION_S)
            for ident in mine & {session.id for session in self.world.machine.sessions()}:
                self.world.expire(ident)

    # --- who collects, and what goes wrong -----------------------------------------------------------------------

    async def _collect(self) -> None:
        while True:
            await trio.sleep(self.random.choice((2, 30, 60)) * self.random.random())
            try:
                await self.world.collector.round()
            except FsError:
                continue

    async def _repeat(self) -> None:
        """Deletes arrive once more, any time later; answers to heartbeats within what is waited for them."""
        while True:
            await trio.sleep(self.random.uniform(2, 60))
            late = self.world.late
            for _ in range(self.random.randrange(0, min(20, len(late)) + 1)):
                late.rotate(self.random.randrange(5))
                server, request = late.popleft()
                with suppress(FsError):
                    await Line(self.world, f"mem:{self.world.chunk(server).place}", "leader").call(request)
                if self.random.random() < 0.5:
                    late.append((server, request))
            self._check()
            stale = self.world.stale
            while stale and stale[0][0] < trio.current_time() - LATE_S:
                stale.popleft()
            if stale:
                self.world.obey(*self.random.choice(stale)[1:])

    async def _deposed(self) -> None:
        while True:
            await trio.sleep(self.random.uniform(30, 300))
            stale = self.world.deposed(self.random.randrange(0, min(BEHIND_MAX, len(self.world.log))))
            for _ in range(3):
                try:
                    await stale._delete()
                except FsError:
                    pass
                self._check()

    async def _power(self) -> None:
        """Crashes, with and without the catalog, and cleaning."""
        while True:
            await trio.sleep(self.random.uniform(5, 120))
            store = self.random.choice(list(self.world.chunks.values()))
            if self.random.random() < 0.6:
                for one in self.world.chunks.values():
                    one.clean()
            elif store.process is not None:
                forgotten = self.random.random() < 0.4
                self._note("catalogs forgotten" if forgotten else "crashes")
                store.stop()
                store.lose_power(self.random, with_catalog=forgotten)
            self._check()

    async def _fate(self) -> None:
        """One larger misfortune, or change of the operator's mind, after the other."""
        world, rng = self.world, self.random
        while True:
            await trio.sleep(rng.uniform(10, 150))
            store = rng.choice(list(world.chunks.values()))
            what = rng.choice(("lose", "lose", "drain", "serve", "elect", "cut", "cut", "cut", "long cut"))
            record = world.machine.server_of(store.real.identity)
            rest = [c for c in world.chunks.values() if c is not store]
            if what == "lose" and record is not None and self._dispensable(store):
                self._note("disks lost")
                store.lose_disk()
            elif what == "drain" and record is not None and record.state == "serving":
                states = [r.state for r in world.machine.servers() if r.server in {c.ident for c in rest}]
                if states.count("serving") == 3:
                    self._note("drains")
                    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(store.ident, "draining"))
            elif what == "serve":
                self._serve_again()
            elif what == "elect":
                self._note("elections")
                world.elect()
            elif what in ("cut", "long cut"):
                self._note(what)
                store.cut = rng.choice((FULL, "mounts", "peers", "leader"))
                longest_s = SILENT_S * 2 if what == "cut" else 1.5 * NOOUT_S
                await trio.sleep(rng.uniform(1, longest_s))
                store.cut = ""

    def _dispensable(self, store: Chunk) -> bool:
        """Whether the loss of this disk is one that the cluster promises to outlive. A copy outside its row does not
        count: the order to drop it may be on its way."""
        world = self.world

        def elsewhere(block: bytes) -> bool:
            row = map(world.chunk, world.machine.table[group_of(block, GROUPS)])
            return any(other.has(block) for other in row if other is not store)

        needed = world.rotted & world.referenced()
        return all(map(elsewhere, needed)) and not any(world.lost(row) for row in world.machine.table)

    async def _rot(self) -> None:
        """Of some blocks one copy does, or all but one where the row is as it should be."""
        world, rng = self.world, self.random
        while True:
            await trio.sleep(rng.uniform(10, 200))
            for block, copies in world.copies():
                group = world.machine.groups[group_of(block, GROUPS)]
                if copies > 1 and block not in world.rotted and not world.lost(group.servers) and rng.random() < 0.2:
                    holders = [world.chunk(server) for server in group.servers if world.chunk(server).has(block)]
                    # A copy that has missed the last touch is none of the quorum: a late delete may still take it
                    touches = {entry.epoch for store in holders if (entry := store.catalog.get(block))}
                    # Of a row with a member too many, as after a drain that was called off, the good one may go next
                    whole = copies == len(group.servers) == world.replicas and not group.changing and len(touches) == 1
                    # Nor is one read that a former member brings back: with it, all of a row could have rotted unseen
                    whole = whole and not any(store.has_rotten(block) for store in world.chunks.values())
                    for store in rng.sample(holders, rng.randrange(1, copies) if whole else 1):
                        self._note("copies rotted")
                        store.rot(block, rng)
                    world.rotted.add(block)

    def _serve_again(self) -> None:
        for record in self.world.machine.servers():
            if record.state == "draining" or record.note == "drained":
                self.world.apply(CommandKind.SET_SERVER_STATE, SetServerState(record.server, "serving"))

    # --- what must be -----------------------------------------------------------------------------------------

    async def _settle(self) -> None:
        """All is well from now on."""
        self.world.member.before.clear()
        self.world.stormy = False
        self._serve_again()
        for store in self.world.chunks.values():
            store.cut = ""
        await self._until(lambda: self.world.calm() and self.world.all_whole(), "does not heal")
        for session in list(self.world.machine.sessions()):
            self.world.expire(session.id)
        for _ in range(12):
            await self.world.collector.round()
            self._check()
            await trio.sleep(5)
        await self._until(self._nothing_stays, "")
        self.world.check_nothing_stays()
        self.world.check()
        await trio.sleep(self.world.quarantine_s + 60)
        for store in self.world.chunks.values():
            store.clean()
            assert not store.real.quarantined_bytes, f"server {store.ident} keeps its quarantine"
        async with self.world.mount() as volume:
            await self._verify_all(volume)
        assert self.commits > 20 * self.hours, "it was too quiet to prove anything"

    def _nothing_stays(self) -> bool:
        try:
            self.world.check_nothing_stays()
        except AssertionError:
            return False
        return True

    async def _until(self, condition: Any, otherwise: str) -> None:
        for _ in range(400):
            self._check()
            if condition():
                return
            await trio.sleep(10)
            if not otherwise:
                await self.world.collector.round()
        if otherwise:
            raise Lost(f"{otherwise}: {self.world.machine.groups} {self.world.machine.servers()}")


def simulate(number: int, hours: float = HOURS) -> Hours:
    """Run one schedule."""
    schedule = Hours(number, hours)
    with mock.patch("storage.server.service._INLINE_GET_BYTES", 0):  # else the real clock would have a say
        run_seeded(number, schedule.run)
    return schedule


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """What happens is what the schedule says; thousands of log lines say it no better."""
    before = structlog.get_config()
    wrapper = structlog.make_filtering_bound_logger(logging.CRITICAL)
    structlog.configure(wrapper_class=wrapper, cache_logger_on_first_use=False)
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)
    structlog.configure(**before)


@pytest.mark.timeout(3600)
def test_nothing_referenced_is_lost_and_nothing_else_stays_for_hours() -> None:
    first = seed("healing sim")
    for number in seeds(first, SCHEDULES):
        try:
            done = simulate(number)
        except Exception:
            print(f"replay with SEED={number}")
            raise
        print(f"{number}: {done.commits} commits, {done.world.machine.gc_epoch} epochs, "
              f"{done.world.machine.pg_epoch} changes of rows, {done.happened}")


@contextmanager
def weakened(what: str, patch: pytest.MonkeyPatch) -> Iterator[None]:
    """Take an ingredient out."""
    if what == "nobody reads":
        patch.setattr(rows, "_filled", lambda group, server, view, read: True)
        patch.setattr(rows, "_may_go", lambda group, leaver, view, read: True)
    elif what == "touches not in segments":
        transition = recover.transition
        patch.setattr(recover, "transition", lambda entry, record, *place: _forgetful(transition, entry, record, place))
    elif what == "nothing is dropped":
        orders = Healing.plan_orders
        patch.setattr(Healing, "plan_orders", lambda healing, *args: _no_drops(healing, orders, args))
    elif what == "differences are not looked for":
        patch.setattr(Healing, "compare", lambda *_: None)
    elif what == "unconditional":
        real = Service.delete
        patch.setattr(Service, "delete", lambda service, call: real(service, _asking(call, any_epoch(call.request))))
    yield


def _asking(call: Any, request: Any) -> Any:
    call.request = request
    return call


def _forgetful(transition: Any, entry: Any, record: Any, place: Any) -> Any:
    return entry if record.kind == Kind.TOUCH else transition(entry, record, *place)


def _no_drops(healing: Any, plan: Any, args: Any) -> None:
    plan(healing, *args)
    healing.orders.drop({}, 16, 0)


@pytest.mark.timeout(1800)
# What else healing is made of stands in for one another here, and is shown to be needed by test_repair_rule: random
# schedules meet the need for it too seldom.
# One schedule in ten or so misses the touches, another one after each change: a short run leaves them to rule 15.
@pytest.mark.parametrize(
    "what",
    [
        "unconditional", "nobody reads",
        *(["touches not in segments", "nothing is dropped", "differences are not looked for"] if LONG else []),
    ],
)  # fmt: skip
def test_each_ingredient_is_needed(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with weakened(what, monkeypatch):
        search(lambda number: simulate(number, 0.5), 30)
