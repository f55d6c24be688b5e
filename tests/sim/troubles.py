"""What simulated mounts have to live with: leaders come and go, mounts are stopped, servers are away or full."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, TypeVar
from unittest import mock

import trio

from metadata import api
from metadata.leases import LeaseTable
from metadata.server.leasing import Leasing
from tests.seeded import run_seeded
from tests.sim.checkers import Violation, require
from tests.sim.mounts_kernel import Wire
from tests.sim.quorum import Quorum
from tests.unit.client.test_leases import Truth

TICK_S = 0.25
QUORUM = (1, 5)  # of seven seeds
_SUBMITTED = Leasing.submitted

T = TypeVar("T")


class Troubled(Truth):
    """The leader, its successors, and the wires of so many mounts."""

    FENCES = True

    def __init__(self, rng: random.Random, nursery: trio.Nursery, loss: float, mounts: int, replicas: int = 1) -> None:
        super().__init__(rng, nursery, loss, replicas)
        self.links = self.wires = [Wire(self, number) for number in range(mounts)]
        self.counts: Counter[str] = Counter()

    def fence_of(self, session: int) -> int:
        """How often a session was fenced, which its mount may not know yet."""
        known = self.world.machine.session(session)
        return 0 if known is None else known.fence

    async def tick(self) -> None:
        while True:
            await trio.sleep(TICK_S)
            self.leasing.look_after()

    async def stop_some(self) -> None:
        """Mounts are stopped now and then, mostly for less than a lease."""
        while True:
            await trio.sleep(self.rng.expovariate(0.3))
            wire = self.rng.choice(self.wires)
            for_s = self.rng.choice((0.1, 0.5, 2.0, 8.0, 20.0)) * self.rng.random()
            wire.stopped_until_s = max(wire.stopped_until_s, trio.current_time() + for_s)
            self.counts["stopped"] += 1

    async def fill_some(self) -> None:
        """The leader's disk is full now and then: then it takes what a journal brings, and promises nothing more."""
        while True:
            await trio.sleep(self.rng.expovariate(0.3))
            self.node.full = True
            self.counts["full"] += 1
            try:
                await trio.sleep(self.rng.choice((0.1, 2.0)) * self.rng.random())
            finally:
                self.node.full = False

    async def take_servers_away(self) -> None:
        """What mounts have changed by themselves cannot be brought for a while, also for more than a lease."""
        while True:
            await trio.sleep(self.rng.expovariate(0.2))
            wire = self.rng.choice(self.wires)
            for_s = self.rng.choice((1.0, 5.0, 20.0)) * self.rng.random()
            wire.away_until_s = max(wire.away_until_s, trio.current_time() + for_s)

    async def fail_over(self, elections: int) -> None:
        for _ in range(elections):
            await trio.sleep(self.rng.uniform(0.2, 6.0))
            self.elect()


@contextmanager
def _time_sliced() -> Iterator[None]:
    """Slices begin at once, and suit the slow lines of a simulation."""
    eager = {"CHANGES": 1, "QUIET_S": 2.0, "SLICE_S": 0.1, "HANDOVER_S": 0.4, "LINGER_S": 0.04, "PAUSE_S_MAX": 1.0}
    with mock.patch.object(Truth, "TIME_SLICES", True), mock.patch.multiple("metadata.sharing.timeslices", **eager):
        yield


def check_made(table: LeaseTable, request: api.Submit, results: Sequence[api.Result]) -> None:
    """A mount may have bytes and locks of what it has made. Programs seldom meet that, for its next batch mends it."""
    session = request.session
    if not table.term or table.grace.awaits(session):
        return  # nobody is answered before it has brought all
    for ino in [one.attr.ino for one in results if type(one) is api.Made]:
        recalled = table._exclusive.get(ino) == session or ino in table.debts.exclusive
        require(recalled, "what a journal has made is recalled before others see it", session, ino)


def _submitted(
    leasing: Leasing, request: api.Submit, results: tuple[api.Result, ...], touched: tuple[int, ...], *, late: bool
) -> api.SubmitReply:
    reply = _SUBMITTED(leasing, request, results, touched, late=late)
    if request.journal and touched:  # else it was executed before
        check_made(leasing.table, request, results)
    return reply


def judged(seed: int, main: Callable[..., Awaitable[T]], *arguments: Any) -> T:
    """Run on simulated time, every fifth seed with time slices, and two of seven with three members. Raises the first
    Violation, in whichever task it was found."""
    node = Quorum if seed % 7 in QUORUM else Truth.NODE
    violations: list[Violation] = []
    try:
        with _time_sliced() if seed % 5 == 4 else nullcontext():
            with mock.patch.object(Leasing, "submitted", _submitted), mock.patch.object(Truth, "NODE", node):
                return run_seeded(seed, main, *arguments)
    except* Violation as group:
        found: BaseException = group
        while isinstance(found, BaseExceptionGroup):
            found = found.exceptions[0]
        assert isinstance(found, Violation)
        violations.append(found)
    raise violations[0]
