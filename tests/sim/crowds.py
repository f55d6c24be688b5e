"""Many programs on two mounts that crowd round a few inodes, so that what they do meets within milliseconds."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any, Generic, TypeVar
from unittest import mock

import trio

from fusefs.client import codec
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from metadata import api
from metadata.state.command import CommandKind, Reclaim
from metadata.state.machine import Outcome
from node.wire.errors import Code, FsError
from node.wire.limits import DIRTY_BYTES_MAX, LEASE_CACHE_BYTES, MIB, RECLAIM_ROWS
from tests.harness import LONG
from tests.seeded import play_schedules
from tests.sim.checkers import require
from tests.sim.programs.narrow import narrowed
from tests.sim.troubles import judged
from tests.unit.client.test_leases import Truth

SCHEDULES = 5000 if LONG else 8
PERIOD = bytes(range(1, 252))
DEFAULTS = ClientOptions()

M = TypeVar("M")


def bytes_at(offset: int, length: int) -> bytes:
    """What a file has there whenever it is so long: never a zero, and wrong in any other place."""
    start = offset % len(PERIOD)
    return (PERIOD * (length // len(PERIOD) + 2))[start : start + length]


class Leader(Truth):
    """One that also removes the extents of what was cut off, at its own pace."""

    refusals: tuple[Code, ...] = Code.BUSY, Code.OVERLOADED  # after which a mount tries again

    def check_journal(self, outcome: Outcome) -> None:
        failed = [one for one in getattr(outcome.reply, "results", ()) if isinstance(one, api.Failed)]
        require(not failed or failed[0].code in self.refusals, "what is foretold happens", failed)

    async def fill(self) -> None:
        """Its disk is full about half of the time."""
        while True:
            await trio.sleep(self.rng.choice((0.1, 2.0)) * self.rng.random())
            self.node.full = not self.node.full

    def _serve(self, call: Any) -> None:
        """What a full disk refuses is asked again: programs here know what has become of each change."""
        try:
            super()._serve(call)
        except FsError as error:
            raise FsError(Code.RETRY, error.detail) if error.code is Code.NO_SPACE else error from None

    async def reclaim(self) -> None:
        while True:
            await trio.sleep(0.1 * self.rng.random())
            if self.world.machine.reclaim_pending():
                self.world.apply(CommandKind.RECLAIM, Reclaim(RECLAIM_ROWS))


class Crowd(Generic[M]):
    """Where programs run, and how fast. They end when it is ``over``."""

    def __init__(self, rng: random.Random, mounts: list[M]) -> None:
        self.rng, self.mounts = rng, mounts
        self.over = False
        self.elsewhere = rng.choice((0.0, 0.0, 0.02, 0.2))  # how much is done on the second mount
        self._pace_s = rng.choice((0.02, 0.02, 0.2))

    def somewhere(self) -> M:
        return self.mounts[self.rng.random() < self.elsewhere]

    async def pause(self, share: float = 1.0) -> None:
        await trio.sleep(self._pace_s * share * self.rng.random())

    async def run(self, truth: Leader, *programs: Callable[[], Awaitable[None]]) -> None:
        """Chunk servers take their time meanwhile, and leaders may come and go."""
        truth.world.store.before.append(lambda _: self.pause(self.rng.choice((0, 0.05, 1))))
        with truth.troubled():
            async with trio.open_nursery() as nursery:
                for program in programs:
                    nursery.start_soon(program)
                while self.rng.random() < 0.3:
                    await self.pause(20)
                    truth.elect()


Scene = Callable[[Leader, Sequence[Volume]], Awaitable[None]]


async def _play(number: int, scene: Scene, mounted: ClientOptions) -> None:
    rng = random.Random(number)
    async with trio.open_nursery() as background:
        truth = Leader(rng, background, rng.choice((0.0, 0.0, 0.05)))
        background.start_soon(truth.reclaim)
        if number % 3 == 2:
            background.start_soon(truth.fill)
        options = replace(
            mounted,
            flush_after_s=rng.choice((0.05, 1.0)),
            lease_bytes_max=rng.choice((LEASE_CACHE_BYTES, LEASE_CACHE_BYTES, 2000)),
            dirty_bytes_max=rng.choice((DIRTY_BYTES_MAX, DIRTY_BYTES_MAX, 2 * MIB)),
        )
        await scene(truth, [await link.mount(options) for link in truth.links])
        background.cancel_scope.cancel()


def play(number: int, scene: Scene, mounted: ClientOptions = DEFAULTS) -> None:
    """One schedule; every other one within narrow limits, every third with a disk that runs full. Raises Violation."""
    with mock.patch.object(codec, "THREAD_BYTES_MIN", 1 << 30):  # the clock would jump ahead of a thread
        with narrowed(number) if number % 2 else nullcontext():
            judged(number, _play, number, scene, mounted)


def play_many(name: str, scene: Scene) -> None:
    play_schedules(name, SCHEDULES, lambda number: play(number, scene))
