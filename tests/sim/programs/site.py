"""The leader, chunk servers and mounts that programs work on, and one schedule of that."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Any, Protocol, TypeVar
from unittest import mock

import trio

from fusefs.client import codec
from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from metadata.api import Failed
from metadata.server.locking import LockNotices
from metadata.state.command import CommandKind, ExpireSession, Reclaim, encode_command
from metadata.state.machine import Outcome
from node.wire.errors import Code, FsError
from node.wire.limits import (
    DIRTY_BYTES_MAX, KIB, LEADER_DUTY_S, LEASE_CACHE_BYTES, LEASES_PER_SESSION_MAX, MIB, RECLAIM_AFTER_S, RECLAIM_ROWS,
    REQUEST_TIMEOUT_S, SESSION_LEASE_S,
)  # fmt: skip
from node.wire.types import ROOT_INO
from tests.sim.checkers import require
from tests.sim.mounts_kernel import MappingKernel, Wire
from tests.sim.programs.narrow import narrowed
from tests.sim.programs.states import States
from tests.sim.troubles import Troubled, judged
from tests.unit.client.test_leases import Call, Node
from tests.unit.client.world import Store

PROGRAMS = 2  # of each mount
ROUNDS = 10  # of each program
WORK_S, SETTLE_S = 10_000.0, 300.0  # nobody waits for ever
RETRIED_S = 60.0  # by then what could not be written back was tried again
ALL_BYTES = 16 * MIB  # no file gets as long
ENDED = frozenset({Code.IO, Code.UNKNOWN_SESSION, Code.FENCED})  # what a fence leads to
MAY_HAPPEN = frozenset({Code.TIMEOUT, Code.NO_SPACE, Code.MEMBER_FULL, Code.STALE, Code.NOT_FOUND})

T = TypeVar("T")


class Model(Protocol):
    """A checker, as far as a site needs it."""

    def fenced(self, mount: int) -> None: ...


class Machine(ABC):
    """A mount and its kernel."""

    WRITES_THROUGH = True

    def __init__(self, site: Site, wire: Wire) -> None:
        self.site, self.wire, self.rng = site, wire, site.rng
        self.number = int(wire.peer)
        self.fences = 0
        self._refused = False  # a put was, since the last batch of the journal
        self._overtaken = 0  # the last entry of the journal that was there then
        options = ClientOptions(
            request_timeout_s=site.timeout_s,
            leases=self.rng.random() < 0.9,
            lease_bytes_max=self.rng.choice((LEASE_CACHE_BYTES, LEASE_CACHE_BYTES, 5000)),
            dirty_bytes_max=self.rng.choice((DIRTY_BYTES_MAX, DIRTY_BYTES_MAX, 200 * KIB)),
            cache_bytes_max=self.rng.choice((64 * MIB, 100 * KIB)),
            write_through=self.WRITES_THROUGH,
        )
        self.volume = wire.make_volume(options)
        self.kernel = MappingKernel(wire, self.volume)
        self.volume.caches(self.kernel)
        self.volume.on_data_lost(partial(site.lost, self))
        self.volume._writeback.losses._note = _ignore  # programs know what was lost, and expect no error for that later
        self.session = self.volume._session
        self.session.journal.delay_s = self.rng.choice((0.01, 0.1, 1.0, 5.0))
        self.session.exclusive.reclaim_after_s = self.rng.choice((0.0, 0.0, RECLAIM_AFTER_S))
        self.volume._writer.put = partial(self._put_counted, self.volume._writer.put)

    async def _put_counted(self, put: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        try:
            return await put(*arguments)
        except FsError:
            self.site.refusals += 1
            self._refused = True
            raise

    def overtaken(self) -> bool:
        """A part of its journal is executed; return whether later bytes may have come before it. They go with the
        second attempt at what was refused, also where that makes the file look as if all had arrived."""
        journal = self.session.journal
        if self._refused:
            self._refused, self._overtaken = False, journal.newest
        return journal._done < self._overtaken

    @abstractmethod
    def acts(self) -> Sequence[Callable[[], Awaitable[None]]]:
        """What its programs do, each as often as it is named."""

    @property
    def sound(self) -> bool:
        """Whether it knows of every fence against it."""
        known = self.site.world.machine.session(self.session.standing)
        return known is not None and known.fence == self.session._fence

    def since(self) -> Callable[[], bool]:
        """Return what tells whether it has been sound from now until then."""
        sound, fences = self.sound, self.fences
        return lambda: sound and fences == self.fences

    def at(self, what: str) -> str:
        return f"{trio.current_time():.4f} s, mount {self.number}, {what}"

    async def work(self) -> None:
        """One program."""
        for _ in range(ROUNDS):
            await trio.sleep(self.rng.choice(self.site.pauses_s) * self.rng.random())
            await self.attempt(self.rng.choice(self.acts()))

    async def attempt(self, act: Callable[[], Awaitable[None]]) -> None:
        await self.wire.running()
        fences = self.fences if self.sound else -1
        try:
            await act()
        except FsError as error:
            self.site.counts[error.code.name] += 1
            expected = error.code in MAY_HAPPEN or (error.code in ENDED and fences != self.fences)
            require(expected, "no error without a reason", self.at(act.__name__), error)

    @asynccontextmanager
    async def opened(self, ino: int, flags: int, owner: int = 0) -> AsyncIterator[Handle]:
        await self.wire.running()
        handle = await self.volume.open(ino, flags)
        try:
            yield handle
            await self.wire.running()
            await self._flush(handle, owner)
        finally:
            await self.volume.release(handle)  # noqa: ASYNC102  nobody cancels a program here

    async def _flush(self, handle: Handle, owner: int) -> None:
        """What is refused for good of a removed file is not reported again once its close has failed."""
        try:
            await self.volume.flush(handle, owner)
        except FsError:
            if handle.file.removed and handle.file.dirty:
                self.site.lost(self, handle.ino)
            raise

    async def copy(self, source: Handle, offset: int, target: Handle, to: int, length: int, data: bytes) -> None:
        """``data``: what a read of that range would give."""
        try:
            await self.volume.copy(source, offset, target, to, length)
        except FsError as error:
            if error.code is not Code.NOT_SUPPORTED:
                raise
            await self.volume.write(target, to, data)  # as the kernel does then

    async def breathe(self) -> None:
        if self.rng.random() < 0.3:
            await trio.sleep(self.rng.choice((0.001, 0.05, 0.5)) * self.rng.random())
        await self.wire.running()

    async def change(
        self, model: States[T], story: str, foretell: Callable[[T], T], change: Callable[[], Awaitable[object]]
    ) -> None:
        """Make a change whose turn it is, where it is known what it is made to."""
        await self.wire.running()
        if model.unsure or model.spoiled:
            return
        sound, number = self.since(), model.begin(self.number, foretell, self.at(story))
        self.site.counts["changes"] += 1
        try:
            await change()
        except FsError as error:
            model.failed(self.number, ended=error.code in ENDED and not sound())
            raise
        if sound():
            (model.made if self.WRITES_THROUGH else model.kept)(number)
        else:
            model.failed(self.number, ended=True)


class Site(Troubled, ABC):
    """The leader, chunk servers, and all mounts. ``harsh``: troubles are more and shorter, and so is patience."""

    machines: Sequence[Machine]

    def __init__(self, rng: random.Random, nursery: trio.Nursery, harsh: bool) -> None:
        super().__init__(rng, nursery, rng.choice((0.0, 0.0, 0.05)), rng.choice((2, 2, 3)), rng.choice((1, 1, 3)))
        self.leasing.table._contend_s = rng.choice((0.0, 0.05, 0.3))
        self.leasing.table._max = rng.choice((LEASES_PER_SESSION_MAX, LEASES_PER_SESSION_MAX, 10))
        self.timeout_s = rng.choice((REQUEST_TIMEOUT_S, 2.0 if harsh else REQUEST_TIMEOUT_S, 4.0))
        self.pauses_s = rng.choice(((0.0, 0.01, 0.1), (0.01, 0.1, 1.0), (0.1, 1.0, 12.0)))
        often = self.stop_some, self.cut_some, self.take_servers_away, self.stop_servers
        seldom = self.expire_some, self.pass_epochs, self.fill_some, self.fill_servers
        self.troubles = [one for one in often if rng.random() < 0.4]
        self.troubles += [one for one in seldom if rng.random() < (0.6 if harsh else 0.2)]
        self._haste = 6.0 if harsh else 1.0  # how much sooner the troubles of chunk servers come and go
        self.home = 0  # the directory that all work in
        self.full_servers = False  # there have been some
        self.refusals = 0  # of puts and commits: what was done later may overtake them
        self._away: list[Store] = []
        self._heard_s = [0.0] * len(self.wires)

    def lead(self, node: Node) -> None:
        super().lead(node)
        self._notices = LockNotices(self.leasing.push)

    @abstractmethod
    def models(self) -> Iterable[Model]:
        """The checkers that must hear of a fence."""

    @abstractmethod
    def given_up(self, machine: Machine, ino: int) -> None:
        """A sound mount has given up bytes that it had taken."""

    @abstractmethod
    def changed(self, inos: Sequence[int], where: str) -> None:
        """An entry of the log has changed these."""

    async def prepare(self) -> None:
        for machine in self.machines:
            await machine.volume.start()
        self.home = (await self.machines[0].volume.mkdir(ROOT_INO, b"home", 0o755, 0, 0)).ino

    def apply(self, data: bytes) -> Outcome:
        state = self.world.machine
        outcome = state.apply(state.applied + 1, 1, data)
        self.leasing.applied(outcome)
        self._notices.applied(outcome)
        for machine in self.machines:
            if machine.session.id in outcome.fenced or machine.session.standing in outcome.ended:
                self.fenced(machine)
            if outcome.journal and outcome.session == machine.session.id and machine.overtaken():
                self.refusals += 1
        if outcome.journal and any(isinstance(one, Failed) for one in getattr(outcome.reply, "results", ())):
            self.refusals += 1
        if outcome.touched and self.home:
            self.changed(outcome.touched, f"{trio.current_time():.4f} s, {outcome.session}/{outcome.sequence}")
        return outcome

    def fenced(self, machine: Machine) -> None:
        self.counts["fenced"] += 1
        machine.fences += 1
        for model in self.models():
            model.fenced(machine.number)

    @property
    def losses(self) -> int:
        """The same number for as long as nothing is lost."""
        return self.counts["fenced"] + self.counts["given up"]

    async def outwait(self, ino: int = 0) -> None:
        """Return when a change that has failed, of this inode or any, is made or never will be, but for appends and
        mapped pages. Its mount has one more time-out to send it; what is "in flight" (README) then may still arrive."""
        await trio.sleep(2 * self.timeout_s + 2.0)
        arrivals_s = [at_s for late, at_s in self.late_s.items() if ino in (0, late)]
        if arrivals_s and (end_s := max(arrivals_s) + self.timeout_s + 2.0) > trio.current_time():
            await trio.sleep_until(end_s)

    def lost(self, machine: Machine, ino: int) -> None:
        """Files that were open in a session that is lost "answer EIO from then on" (README), also for mapped pages.
        And stores to a mapping are lost, and that is told, where they wait for room or appends until the deadline.
        Such pages were never taken, so the checkers go on as before."""
        if machine.sound and not machine.kernel.writes_in_vain(ino, self.timeout_s):
            self.counts["given up"] += 1
            self.given_up(machine, ino)

    def serve(self, call: Call) -> None:
        self._heard_s[int(call.peer)] = trio.current_time()
        super().serve(call)

    async def reclaim(self) -> None:
        """The leader removes what is left of large ranges and ended sessions."""
        while True:
            await trio.sleep(LEADER_DUTY_S * self.rng.random())
            if self.world.machine.reclaim_pending():
                self.counts["reclaims"] += 1
                rows = self.rng.choice((1, RECLAIM_ROWS))
                self.node.propose(encode_command(CommandKind.RECLAIM, self.world.clock(), Reclaim(rows)), _ignore)

    # --- troubles of mounts -------------------------------------------------------------------------------------

    async def cut_some(self) -> None:
        """Mounts run on without a way to the leader, and are told so or not."""
        while True:
            await trio.sleep(self.rng.expovariate(0.3))
            wire, for_s = self.rng.choice(self.wires), self.rng.choice((0.1, 2.0, 25.0)) * self.rng.random()
            if self.rng.random() < 0.5:
                wire.silent_until_s = max(wire.silent_until_s, trio.current_time() + for_s)
                continue
            wire.cut()
            try:
                await trio.sleep(for_s)
            finally:
                wire.connected = True

    async def expire_some(self) -> None:
        """Sessions that are not heard of end as soon as their leases have."""
        while True:
            await trio.sleep(1.0)
            for machine in self.machines:
                if self._heard_s[machine.number] < trio.current_time() - SESSION_LEASE_S - 1.0:
                    command = ExpireSession(machine.session.id)
                    self.node.propose(encode_command(CommandKind.EXPIRE_SESSION, self.world.clock(), command), _ignore)

    # --- troubles of chunk servers ------------------------------------------------------------------------------

    def slow_servers(self) -> None:
        """They take their time."""
        lags_s = self.rng.choice(((0.0,), (0.0, 0.001, 0.01), (0.001, 0.05, 0.5)))

        async def lag(store: Store, request: Any) -> None:
            await trio.sleep(self.rng.choice(lags_s) * self.rng.random())
            if store in self._away:
                raise FsError(Code.UNREACHABLE, "away")

        for store in self.world.stores.values():
            store.before[:] = store.after[:] = [partial(lag, store)]

    def _some_servers(self) -> list[Store]:
        stores = list(self.world.stores.values())
        return self.rng.sample(stores, self.rng.randint(1, len(stores)))

    async def stop_servers(self) -> None:
        """Now and then some are away, also for longer than anybody waits."""
        while True:
            await trio.sleep(self.rng.expovariate(0.2) / self._haste)
            self._away = self._some_servers()
            self.counts["away"] += 1
            await trio.sleep(self.rng.choice((0.5, 5.0, 50.0)) * self.rng.random() / self._haste)
            self._away = []

    async def fill_servers(self) -> None:
        """Now and then some are full, of which mounts were not warned."""
        while True:
            await trio.sleep(self.rng.expovariate(0.2) / self._haste)
            full = self._some_servers()
            self.full_servers = True
            self.counts["full"] += 1
            for store in full:
                store.full = True
            await trio.sleep(self.rng.choice((0.5, 5.0)) * self.rng.random() / self._haste)
            for store in full:
                store.full = False

    async def pass_epochs(self) -> None:
        """What was put long ago has to be touched again before it is committed; what nothing references goes as soon
        as no commit can come for it."""
        state = self.world.machine
        while True:
            await trio.sleep(self.rng.expovariate(0.5))
            self.world.advance_epoch()
            self.counts["epochs"] += 1
            for store in self.world.stores.values():
                old = [block for block, (_, touched) in store.blocks.items() if touched < state.gc_epoch - 1]
                for block in set(old).difference([block for block, _ in state.blocks_among(old)]):
                    del store.blocks[block]

    # --- one schedule -------------------------------------------------------------------------------------------

    async def work(self) -> None:
        self.slow_servers()
        async with trio.open_nursery() as disturbing:
            for trouble in self.troubles:
                disturbing.start_soon(trouble)
            disturbing.start_soon(self.fail_over, self.rng.choice((0, 1, 3, 8)))
            async with trio.open_nursery() as programs:
                for machine in [*self.machines] * PROGRAMS:
                    programs.start_soon(machine.work)
            disturbing.cancel_scope.cancel()
        for store in self.world.stores.values():
            store.before[:] = store.after[:] = []
            store.full = False

    async def settle(self) -> None:
        """At last everything has arrived."""
        await trio.sleep(RETRIED_S)
        for machine in self.machines:
            require(machine.sound, "a mount comes back", machine.at("at the end"))
            await machine.volume.syncfs()
        self.world.check()


def _ignore(*_: object) -> None:
    """Nobody waits for this."""


async def _play(kind: type[Site], number: int, harsh: bool) -> Counter[str]:
    async with trio.open_nursery() as nursery:
        site = kind(random.Random(number), nursery, harsh)
        loss, site.loss = site.loss, 0.0
        await site.prepare()
        site.loss = loss
        nursery.start_soon(site.tick)
        nursery.start_soon(site.reclaim)
        with trio.fail_after(WORK_S), site.troubled():
            await site.work()
        with trio.fail_after(SETTLE_S):
            await site.settle()
        nursery.cancel_scope.cancel()
    return site.counts


def play(kind: type[Site], number: int, harsh: bool = False) -> Counter[str]:
    """Play one schedule, a harsh one within narrow limits; return how often things happened. Raises Violation."""
    with mock.patch.object(codec, "THREAD_BYTES_MIN", 1 << 30):  # the clock would jump ahead of a thread
        with narrowed(number) if harsh else nullcontext():
            return judged(number, _play, kind, number, harsh)
