"""A leader among three members, as the service sees it (``metadata.server.node``)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Optional

import trio

from metadata.raft.core import Role
from metadata.server.waiting import Reads
from node.wire.errors import FsError
from node.wire.limits import METADATA_WAITING_MAX, READ_ROUND_PATIENCE_S, READ_ROUNDS_MAX
from tests.unit.client.test_leases import SHORT_S, Node, Truth

SILENT_S = 0.5  # now and then the others are late: by more than a round's patience, and less than a program's


class Quorum(Node):
    """Renewals and some queries wait for a round, while entries are applied and leaders change. A new leader takes
    requests before it knows what the last one has acknowledged. Some requests find too many others waiting."""

    def __init__(self, truth: Truth) -> None:
        super().__init__(truth)
        self.readable_now = False
        self._rng = truth.rng
        self._reads = Reads(READ_ROUND_PATIENCE_S, READ_ROUNDS_MAX)
        self._refusing = self._rng.choice((0.0, 0.02, 0.1))
        self._busy = self._rng.choice((0.0, 0.2, 1.0))
        self._silences = self._rng.choice((0.0, 0.0, 0.01))
        self.silent_until_s = 0.0
        self._settled = trio.Event()
        self._settled.set()

    def steady(self) -> None:
        """Neither busy nor kept waiting from now on."""
        self._refusing = self._busy = self._silences = 0.0

    @property
    def waiting(self) -> int:
        return METADATA_WAITING_MAX if self._rng.random() < self._refusing else 0

    @property
    def has_time(self) -> bool:
        return self._rng.random() >= self._busy

    async def _heard(self) -> None:
        """Return when a majority has answered."""
        if self._rng.random() < self._silences:
            self.silent_until_s = trio.current_time() + SILENT_S * self._rng.random()
        await trio.sleep_until(self.silent_until_s)
        await trio.sleep(self._rng.choice(SHORT_S) * self._rng.random())

    def read(self, done: Callable[[Optional[FsError]], None]) -> None:
        self._reads.add(done)
        self.truth.nursery.start_soon(self._ask)

    async def _ask(self) -> None:
        """What is committed is applied at once here, so no read waits for its index."""
        while (context := self._reads.begin(trio.current_time())) is not None:
            await self._settled.wait()
            await self._heard()
            self._reads.confirmed(context, 0)
            while self._reads.applied(0, lambda: self._rng.random() < 0.2):
                await trio.lowlevel.checkpoint()

    async def apply_one(self, term: int) -> None:
        await self._settled.wait()
        await self._heard()
        if term == self.term and self.proposals:
            self._apply_oldest()

    def _apply_oldest(self) -> None:
        data, done = self.proposals.popleft()
        done(self.truth.apply(data), None)

    def step_down(self) -> list[bytes]:
        """Tell all who wait. Returns as ``fail_proposals``."""
        self.role = Role.FOLLOWER
        kept = self.fail_proposals()
        self._reads.fail(self.not_leader())
        return kept

    def elect(self) -> None:
        """Who waits is told while the leases still stand."""
        kept = self.step_down()
        self.succeed(self.term, kept)

    def succeed(self, term: int, kept: Iterable[bytes]) -> None:
        """Lead after that term, of which these entries are in the log."""
        self.truth.leasing.end()
        for data in kept:
            self.truth.apply(data)
        self.role, self.term, self._settled = Role.LEADER, term + 1, trio.Event()
        self.truth.nursery.start_soon(self._settle, self.term, self._settled)

    async def _settle(self, term: int, settled: trio.Event) -> None:
        """The first entry of the term is applied, and with it perhaps some that were proposed since."""
        await self._heard()
        if term == self.term:
            self._begin()
        settled.set()

    def _begin(self) -> None:
        for _ in range(self._rng.randint(0, len(self.proposals))):
            self._apply_oldest()
        self.truth.leasing.begin()
