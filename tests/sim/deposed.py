"""Three members, of which some go on believing that they lead: with their leases, and with the state as it was.

Any world of mounts has them within ``split``.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Optional
from unittest import mock

import trio

from fusefs.client.caller import Caller
from metadata import api
from metadata.server.service import Service
from node.wire.errors import Code, FsError
from tests.sim.mounts_kernel import Calls
from tests.sim.quorum import Quorum
from tests.unit.client.test_leases import OF_SESSIONS, Call, Link, Members, Reply, Truth

MEMBERS = (1, 2, 3)
ELECTIONS = (1, 3, 8)
UNAWARE_S = (0.0, 2.0, 4.0, 4.0)  # so that no mount is fenced
LONG_UNAWARE_S = (*UNAWARE_S, 12.0, 25.0)  # where that may happen


class Deposable(Quorum):
    """Once it is deposed nobody confirms anything; but what was confirmed before may still be on its way."""

    _own: Optional[Service] = None  # once it is deposed
    _committed = 0  # of its proposals, which it may yet hear of

    def depose(self, own: Service) -> list[bytes]:
        """Its service goes on with a copy of the state. Returns what the next leader has in its log."""
        leasing, self._own = own.leasing, own
        own.machine = leasing._machine = leasing.table.slices.handover._machine = copy.deepcopy(own.machine)
        leasing.fences(lambda session: None)
        self.steady()
        kept = self._kept()
        self._committed = self._rng.randint(0, len(kept))
        return kept

    async def _heard(self) -> None:
        if self._own is not None:
            await trio.sleep_forever()
        await super()._heard()

    def _apply_oldest(self) -> None:
        if self._own is None:
            super()._apply_oldest()
        elif self._committed:
            self._committed -= 1
            (data, done), machine = self.proposals.popleft(), self._own.machine
            outcome = machine.apply(machine.applied + 1, 1, data)
            self._own.leasing.applied(outcome)
            done(outcome, None)

    def _begin(self) -> None:
        if self._own is None:
            super()._begin()


class Line:
    """From one mount to one member. ``cuts``: by how many partitions it is down."""

    def __init__(self, link: Link, member: int) -> None:
        self._link, self._member = link, member
        self._calls = Calls()
        self.cuts = 0

    @property
    def connected(self) -> bool:
        return self._link.connected and not self.cuts

    async def call(self, request: Any, data: Sequence[Any] = (), *, timeout_s: float) -> Reply:
        if self.cuts:
            await trio.sleep(min(timeout_s, 0.05))
        else:
            with self._calls.one():
                return await self._link.call(request, data, timeout_s=timeout_s, member=self._member)
        raise FsError(Code.UNREACHABLE, "cut off, or forgone")

    def send(self, message: Any) -> bool:
        return not self.cuts and self._link.send(message, member=self._member)

    def forgo(self, reason: str) -> None:
        self._calls.cancel()

    def close(self) -> None:
        pass


class Split(Members):
    """Each election has the next member lead. ``counts``: how many there were, and what deposed leaders answered."""

    def __init__(self, truth: Truth, counts: Optional[Counter[str]] = None) -> None:
        super().__init__(truth)
        self.counts = Counter() if counts is None else counts
        self._lines: dict[tuple[Link, int], Line] = {}
        self._unaware: dict[int, Service] = {}
        self._elections = Calls()

    def node(self) -> Deposable:
        return Deposable(self.truth)

    def line(self, mount: int, member: int) -> Line:
        return self._line(self.truth.links[mount % len(self.truth.links)], member)

    def _line(self, link: Link, member: int) -> Line:
        return self._lines.setdefault((link, member), Line(link, member))

    def callers(self, link: Link) -> dict[int, Caller]:
        return {member: self._line(link, member) for member in MEMBERS}

    def service(self, call: Call) -> Service:
        if call.member == self.leader:
            return self.truth.service
        if call.member in self._unaware and isinstance(call.request, OF_SESSIONS):
            return self._unaware[call.member]
        raise FsError(Code.NOT_LEADER, f"member {call.member} does not lead", hint=self.leader)

    def notify(self, member: int, peer: bytes, message: Any) -> bool:
        return not self.line(int(peer), member).cuts and super().notify(member, peer, message)

    def depose(self) -> Service:
        """The next member leads, and nobody is told. Returns the one that did."""
        truth, old = self.truth, self.truth.service
        kept = old.node.depose(old)
        self._unaware[self.leader] = old
        self.leader = self.leader % len(MEMBERS) + 1
        self._step_down(self.leader, self._unaware.get(self.leader))
        truth.fencing.clear()
        truth.lead(node := self.node())
        for setting in ("_max", "_cool_s", "_contend_s"):
            setattr(truth.leasing.table, setting, getattr(old.leasing.table, setting))
        node.succeed(old.node.term, kept)
        self.counts["deposed"] += 1
        return old

    def tell(self, mount: int) -> None:
        """A mount hears who leads."""
        self.notify(self.leader, self.truth.links[mount].peer, api.Elected(self.truth.node.term))

    def elect(self) -> None:
        self.truth.nursery.start_soon(self._elect)

    @contextmanager
    def troubled(self) -> Iterator[None]:
        """Within this there are some more elections than the world asks for. Afterwards all know who leads."""
        self.truth.nursery.start_soon(self._elect, self.truth.rng.choice(ELECTIONS))
        yield
        self._elections.cancel()

    async def _elect(self, times: int = 1) -> None:
        """At once, or at the worst moment if that comes soon: a mount has a journal."""
        rng = self.truth.rng
        with self._elections.one():
            for _ in range(times):
                with trio.move_on_after(rng.choice((0.0, 1.0, 1.0))):
                    while not any(self._journals()):
                        await trio.sleep(0.01)
                await self._split_for(rng.choice(LONG_UNAWARE_S if self.truth.FENCES else UNAWARE_S) * rng.random())
                await trio.sleep(2 * rng.random())

    async def _split_for(self, unaware_s: float) -> None:
        """Mostly only mounts with a journal are told. Some of the others reach nobody but the old leader."""
        rng, cut = self.truth.rng, list[Line]()
        member, old = self.leader, self.depose()
        covered = old.statistics()["reads_covered"]
        for mount, journal in enumerate(self._journals()):
            if rng.random() < (0.8 if journal else 0.2):
                self.tell(mount)
            elif self.truth.FENCES and rng.random() < 0.5:
                cut += [self.line(mount, other) for other in MEMBERS if other != member]
        for line in cut:
            line.cuts += 1
        try:
            await trio.sleep(unaware_s)
        finally:
            for line in cut:
                line.cuts -= 1
            self._step_down(member, old)
            self.counts["answered"] += int(old.statistics()["reads_covered"] - covered)

    def _journals(self) -> list[bool]:
        return [bool(link.volume and link.volume._session.journal) for link in self.truth.links]

    def _step_down(self, member: int, service: Optional[Service]) -> None:
        if service is not None and self._unaware.get(member) is service:
            del self._unaware[member]
            service.node.step_down()
            service.leasing.end()


@contextmanager
def split() -> Iterator[Counter[str]]:
    """The schedule that is played in here has three members; yields ``Split.counts``."""
    counts: Counter[str] = Counter()
    with mock.patch.object(Truth, "MEMBERS", staticmethod(partial(Split, counts=counts))):
        yield counts


class Steady(Truth):
    """For scenes that are played step by step."""

    MEMBERS = Split
    members: Split

    def lead(self, node: Any) -> None:
        node.steady()
        super().lead(node)
