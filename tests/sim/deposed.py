"""Three members, of which one may go on believing that it leads: with its leases, and with the state as it was."""

from __future__ import annotations

import copy
import random
from collections.abc import Sequence
from typing import Any

import trio

from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from metadata import api
from metadata.server.service import Service
from node.wire.errors import Code, FsError
from tests.sim.quorum import Quorum
from tests.unit.client.test_leases import OF_SESSIONS, Call, Link, Reply, Truth

MEMBERS = (1, 2, 3)
UNAWARE_S = (0.0, 2.0, 4.0, 4.0)  # so that no mount is fenced, which ``Truth`` has no account of


class Deposable(Quorum):
    """Once it is deposed nobody confirms anything; but what was confirmed before may still be on its way."""

    deposed = False

    async def _heard(self) -> None:
        if self.deposed:
            await trio.sleep_forever()
        await super()._heard()

    def _apply_oldest(self) -> None:
        if not self.deposed:
            super()._apply_oldest()


class Line(Link):
    """From one mount to one member."""

    def __init__(self, truth: Truth, mount: int, member: int) -> None:
        super().__init__(truth, mount)
        self.member, self.peer = member, b"%d %d" % (mount, member)
        self._calls: set[trio.CancelScope] = set()

    async def call(self, request: Any, data: Sequence[Any] = (), *, timeout_s: float) -> Reply:
        with trio.CancelScope() as scope:
            self._calls.add(scope)
            try:
                return await super().call(request, data, timeout_s=timeout_s)
            finally:
                self._calls.remove(scope)
        raise FsError(Code.UNREACHABLE, "forgone")

    def forgo(self, reason: str) -> None:
        for scope in self._calls:
            scope.cancel()


class Split(Truth):
    """``links`` lead to the first leader."""

    NODE = Deposable
    node: Deposable

    def __init__(self, rng: random.Random, nursery: trio.Nursery, loss: float) -> None:
        super().__init__(rng, nursery, loss)
        self.lines = {(mount, member): Line(self, mount, member) for mount in (0, 1) for member in MEMBERS}
        self.links = [self.lines[mount, 1] for mount in (0, 1)]
        self.leader = 1
        self.unaware: dict[int, Service] = {}

    async def mount(self, link: Link, options: ClientOptions) -> Volume:
        number = self.links.index(link)
        return await link.mount(options, [self.lines[number, member] for member in MEMBERS[1:]])

    def depose(self) -> Service:
        """The next member leads, and nobody is told. Returns the one that did."""
        old, member = self.service, self.leader
        self.unaware[member], self.node.deposed = old, True
        old.machine = old.leasing._machine = copy.deepcopy(old.machine)
        self.leader = member % len(MEMBERS) + 1
        self._step_down(self.leader, self.unaware.get(self.leader))
        machine, node = self.world.machine, Deposable(self)
        for data, _ in list(self.node.proposals)[: self.rng.randint(0, len(self.node.proposals))]:
            self.judge(machine.apply(machine.applied + 1, 1, data))
        node.term = self.node.term + 1
        self.fencing.clear()
        self.lead(node)
        return old

    def tell(self, mount: int) -> None:
        """A mount hears who leads."""
        line = self.lines[mount, self.leader]
        self.nursery.start_soon(line.push, api.Elected(self.node.term), line.arrival_s())

    def elect(self) -> None:
        self.nursery.start_soon(self._elect)

    async def _elect(self) -> None:
        """At the worst moment, if that comes soon: a mount has a journal, and mostly only that one is told."""
        with trio.move_on_after(1.0):
            while not any(self._journals()):
                await trio.sleep(0.01)
        member, old = self.leader, self.depose()
        for mount, journal in enumerate(self._journals()):
            if self.rng.random() < (0.8 if journal else 0.2):
                self.tell(mount)
        await trio.sleep(self.rng.choice(UNAWARE_S) * self.rng.random())
        self._step_down(member, old)

    def _journals(self) -> list[bool]:
        return [bool(link.volume and link.volume._session.journal) for link in self.links]

    def _step_down(self, member: int, service: Service | None) -> None:
        if service is not None and self.unaware.get(member) is service:
            del self.unaware[member]
            service.node.step_down()
            service.leasing.end()

    def _line(self, peer: bytes) -> Line:
        mount, member = map(int, peer.split())
        return self.lines[mount, member]

    def _notify(self, peer: bytes, recall: api.Recall) -> bool:
        line = self._line(peer)
        self.nursery.start_soon(line.push, recall, line.arrival_s())
        return True

    def _serve(self, call: Call) -> None:
        member = self._line(call.peer).member
        if member == self.leader:
            super()._serve(call)
        elif member in self.unaware and isinstance(call.request, OF_SESSIONS):
            self.unaware[member].handle(call)
        else:
            raise FsError(Code.NOT_LEADER, f"member {member} does not lead", hint=self.leader)


class Steady(Split):
    """For scenes that are played step by step."""

    def lead(self, node: Any) -> None:
        node.steady()
        super().lead(node)
