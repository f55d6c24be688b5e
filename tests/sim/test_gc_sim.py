"""Hours of writers against the garbage collector, with losses of power, repeated and late deletes, and two leaders.

Production clients, state machine, collector, block stores and cleaner; only network, disk and time are simulated. Every
step of the schedule follows from the seed. After each round no referenced block may be short of copies, and in the end
nothing that is unreferenced may be left. With an ingredient of the rule taken out, that must be found out.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import trio

import metadata.server.collector as collector
import metadata.server.mover as mover
from fusefs.client.volume import Volume
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO
from storage.store import EPOCH_MAX
from tests.harness import LONG, seed
from tests.noticing import search
from tests.seeded import run_seeded, seeds
from tests.sim.gc_world import BEHIND_MAX, GcWorld, RealStore

SCHEDULES = 400 if LONG else 1
MINUTES = 4  # simulated, each of dozens of epochs
BRIEF = MINUTES if LONG else 1  # where an ingredient is taken out: that shows soon, or in what is left at the end
RDWR = 2
POOL = [random.Random(number).randbytes(size) for number in range(12) for size in (700, 9_000)]
EXPECTED = frozenset(
    {Code.UNREACHABLE, Code.TIMEOUT, Code.UNKNOWN_SESSION, Code.IO, Code.NOT_FOUND, Code.STALE, Code.EXISTS}
)


class Lost(AssertionError):
    """The checker found what must never be."""


class Schedule:
    """One simulated life of a cluster."""

    def __init__(self, number: int, log_data: bool, minutes: int) -> None:
        self.random = random.Random(number)
        self.minutes = minutes
        self.world = GcWorld(random=self.random, log_data=log_data)
        self.ended = False
        self.commits = 0
        self.moved = 0
        self.unique: list[bytes] = []

    async def run(self) -> None:
        for store in self.world.reals:
            store.before.append(self._weather)
            store.after.append(self._lose_reply)
        self.world.member.before.append(self._weather)
        async with trio.open_nursery() as nursery:
            for writer in range(3):
                nursery.start_soon(self._writer, writer)
            nursery.start_soon(self._collect)
            nursery.start_soon(self._move)
            nursery.start_soon(self._repeat_deletes)
            nursery.start_soon(self._deposed)
            nursery.start_soon(self._power)
            await trio.sleep(60 * self.minutes)
            self.ended = True
        await self._settle()

    async def _weather(self, request: Any) -> None:
        if self.ended:
            return
        await trio.sleep(self.random.choice((0.0, 0.0, 0.01, 0.3, 2.0)) * self.random.random())

    def _lose_reply(self, request: Any) -> None:
        if not self.ended and self.random.random() < 0.02:
            raise FsError(Code.UNREACHABLE, "lost")

    # --- who writes -------------------------------------------------------------------------------------------

    async def _writer(self, number: int) -> None:
        """Mount, work, and die or leave, again and again."""
        while not self.ended:
            with trio.CancelScope() as life:
                life.deadline = trio.current_time() + self.random.uniform(2, 40)  # then it is killed
                async with self.world.mount(request_timeout_s=20.0) as volume:
                    for _ in range(self.random.randrange(1, 30)):
                        if self.ended:
                            break
                        try:
                            await self._work(volume, number)
                        except FsError as error:
                            if error.code not in EXPECTED:
                                raise

    async def _work(self, volume: Volume, number: int) -> None:
        rng, name = self.random, b"%d-%d" % (number, self.random.randrange(6))
        action = rng.random()
        if action < 0.5:
            handle, attr = await volume.create(ROOT_INO, name, 0o644, RDWR, 0, 0)
            data = rng.choice(POOL)
            if rng.random() < 0.3:  # nobody else will ever write this
                data = rng.randbytes(rng.choice((500, 5000)))
                self.unique.append(data)
            await volume.write(handle, rng.choice((0, 0, 1 << 20)), data)
            if rng.random() < 0.3:
                await trio.sleep(rng.uniform(0, 6))
            await volume.fsync(handle)
            self.commits += 1
            await volume.release(handle)
        elif action < 0.8:
            await volume.unlink(ROOT_INO, name)
        else:
            await trio.sleep(rng.uniform(0, 3))

    # --- who collects -----------------------------------------------------------------------------------------

    async def _collect(self) -> None:
        while not self.ended:
            await trio.sleep(self.random.uniform(0.2, 2))
            try:
                await self.world.collector.round()
            except FsError:
                continue
            finally:
                self._check()

    async def _move(self) -> None:
        """What came with log entries goes to the servers; now and then nobody does that for long."""
        while not self.ended:
            await trio.sleep(self.random.choice((0.1, 1, 10)) * self.random.random())
            try:
                self.moved += await self.world.mover.round()
            except FsError as error:
                assert error.code is Code.STALE_EPOCH
            self._check()

    async def _repeat_deletes(self) -> None:
        """What was sent arrives once more, any time later."""
        while not self.ended:
            await trio.sleep(self.random.uniform(0.5, 3))
            late = self.world.late
            for _ in range(self.random.randrange(0, len(late) + 1)):
                late.rotate(self.random.randrange(5))
                server, request = late.popleft()
                store = self.world.stores[server]
                assert isinstance(store, RealStore)
                store.delete(request)
                if self.random.random() < 0.5:
                    late.append((server, request))
            self._check()

    async def _deposed(self) -> None:
        """Somebody who still believes to lead goes by an older state."""
        while not self.ended:
            await trio.sleep(self.random.uniform(3, 15))
            stale = self.world.deposed(self.random.randrange(0, min(BEHIND_MAX, len(self.world.log))))
            for _ in range(3):
                try:
                    await stale._delete()
                except FsError:
                    pass
                self._check()

    async def _power(self) -> None:
        while not self.ended:
            await trio.sleep(self.random.uniform(1, 20))
            store = self.random.choice(self.world.reals)
            if self.random.random() < 0.5:
                store.clean()
            else:
                store.lose_power(self.random, with_catalog=self.random.random() < 0.2)
            self._check()

    # --- what must be -----------------------------------------------------------------------------------------

    def _check(self) -> None:
        try:
            self.world.check_nothing_lost()
        except AssertionError as error:
            raise Lost(str(error)) from None

    async def _settle(self) -> None:
        self.world.random = None
        for session in list(self.world.machine.sessions()):
            self.world.expire(session.id)
        for _ in range(12):
            self.moved += await self.world.mover.round()
            await self.world.collect()
            self._check()
        self.world.check_nothing_stays()
        self.world.check()
        async with self.world.mount() as volume:
            await self._verify_all(volume)
        assert self.commits > 20, "it was too quiet to prove anything"
        assert not self.world.machine.logged_blocks
        assert (self.moved > 0) == self.world.log_data, self.moved

    async def _verify_all(self, volume: Volume) -> None:
        for number in range(3):
            for index in range(6):
                try:
                    attr = await volume.lookup(ROOT_INO, b"%d-%d" % (number, index))
                except FsError as error:
                    assert error.code == Code.NOT_FOUND
                    continue
                await self._verify(volume, attr.ino, attr.size)

    async def _verify(self, volume: Volume, ino: int, size: int) -> None:
        handle = await volume.open(ino, 0)
        for at in (0, 1 << 20):
            data = bytes(await volume.read(handle, at, max(0, min(1 << 20, size - at)))) if size > at else b""
            written = [one for one in (*POOL, *self.unique) if data.startswith(one)]
            assert written or not data.strip(b"\0"), f"inode {ino} at {at}"
        await volume.release(handle)


def simulate(number: int, minutes: int = MINUTES, *, log_data: bool | None = None) -> None:
    """Run one schedule. In every second one commits may bring data along."""
    run_seeded(number, Schedule(number, number % 2 == 1 if log_data is None else log_data, minutes).run)


@pytest.mark.timeout(7200)
def test_nothing_referenced_is_lost_and_nothing_else_stays() -> None:
    first = seed("gc")
    for number in seeds(first, SCHEDULES):
        try:
            simulate(number)
        except Exception:
            print(f"replay with SEED={number}")
            raise


@contextmanager
def weakened(what: str, patch: pytest.MonkeyPatch) -> Iterator[None]:
    """Take an ingredient of the rule out."""
    if what == "no distance":
        patch.setattr(collector, "DISTANCE", 0)
    elif what == "unconditional":
        real = RealStore.delete
        patch.setattr(RealStore, "delete", lambda store, request: real(store, any_epoch(request)))
    elif what == "no sweep":
        patch.setattr(collector.Collector, "_sweep", _no_sweep)
    elif what == "forgets early":
        patch.setattr(collector.Collector, "_delete_on", _nothing_asked)
    elif what == "moves nothing":
        patch.setattr(mover.Mover, "_put", _nothing_put)
    yield


def any_epoch(request: Any) -> Any:
    return type(request)(request.blocks, EPOCH_MAX, request.pg_epoch)


async def _no_sweep(self: Any) -> tuple[int, int]:
    await trio.lowlevel.checkpoint()
    return 0, 0


async def _nothing_asked(self: Any, record: Any, blocks: Any, epoch: int, pg_epoch: int, missing: Any) -> None:
    await trio.lowlevel.checkpoint()
    for block in blocks:
        missing[block] -= 1


async def _nothing_put(self: Any, record: Any, request: Any, frames: Any) -> list[int]:
    await trio.lowlevel.checkpoint()
    return [0] * len(request.blocks)


@pytest.mark.timeout(600)
# That stale commits have to be refused is shown by test_gc_rule: random schedules meet the need for it too seldom.
# The sweep is taken out by rule 17.
@pytest.mark.parametrize("what", ["no distance", "unconditional", "forgets early", "moves nothing"])
def test_each_ingredient_is_needed(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def play(number: int) -> None:
        simulate(number, BRIEF, log_data=True if what == "moves nothing" else None)

    with weakened(what, monkeypatch):
        _, error = search(play, 30 * MINUTES // BRIEF)
    assert "too quiet" not in str(error)
