"""What the healer makes of chunk servers that answer some of its questions only."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from metadata.api import ChangeServer
from metadata.placement import group_of
from metadata.server.healer import Healer
from node.wire.errors import Code, FsError
from storage.api import GroupDigest, GroupDigests, GroupDigestsReply, ListBlocksReply, ListDamaged, StoredBlock
from storage.entry import State
from tests.unit.client.world import GROUPS, Moving, World
from tests.unit.metaserver import test_healing

UNUSED = bytes(32)


class Asked:
    """A healer whose only server has one damaged copy, which no file needs."""

    def __init__(self) -> None:
        world = World()
        moving: Any = Moving(world)
        self.fleet = moving.fleet()
        self.healer = Healer(
            moving, world.machine, lambda: self.fleet, self.call, now_s=lambda: 0.0, noout_s=600, ask_s=0
        )  # fmt: skip
        self.failing: set[type] = set()
        self.blocks = self.listed = self.waited = 0

    async def call(self, record: Any, request: Any, data: Any = (), *, timeout_s: float) -> Any:
        await trio.lowlevel.checkpoint()
        if type(request) in self.failing:
            self.waited += 1
            raise FsError(Code.TIMEOUT)
        if isinstance(request, GroupDigests):
            return GroupDigestsReply((GroupDigest(group_of(UNUSED, GROUPS), self.blocks, 0, b"", 0, 0, 1),))
        self.listed += 1
        return ListBlocksReply((StoredBlock(UNUSED, 1, State.DAMAGED),), False)

    async def damaged(self) -> int:
        await self.healer.turn()
        return self.healer.healing.census.damaged(1)


async def test_damage_that_is_not_named_counts_as_needed() -> None:
    asked = Asked()
    asked.failing = {ListDamaged}
    assert await asked.damaged() == 1
    asked.failing = set()
    await asked.healer.try_unreached()
    assert await asked.damaged() == 0


async def test_a_list_of_damage_that_does_not_come_holds_up_one_round() -> None:
    asked = Asked()
    asked.failing = {ListDamaged}
    assert [await asked.damaged() for _ in range(3)] == [1, 1, 1] and asked.waited == 1
    await asked.healer.try_unreached()
    assert await asked.damaged() == 1 and asked.waited == 2
    assert asked.healer.healing.census.current(1) and not asked.fleet.unreached()


async def test_a_list_of_damage_that_comes_beside_the_rounds_is_used() -> None:
    """It takes about as long as is waited for it, so that it would not come again."""
    asked = Asked()
    for blocks, damaged in ((0, 0), (1, 1)):  # but not where its group has changed since
        asked.failing = {ListDamaged}
        asked.blocks += 1
        assert await asked.damaged() == 1
        asked.failing = set()
        await asked.healer.try_unreached()
        asked.failing = {ListDamaged}
        asked.blocks += blocks
        assert await asked.damaged() == damaged


async def test_damage_is_listed_again_only_when_its_group_has_changed() -> None:
    asked = Asked()
    assert [await asked.damaged() for _ in range(3)] == [0, 0, 0] and asked.listed == 1
    asked.blocks += 1
    assert await asked.damaged() == 0 and asked.listed == 2


async def test_an_old_answer_is_not_taken_for_the_present() -> None:
    """Else former members would drop what has rotted here since."""
    asked = Asked()
    await asked.healer.turn()
    assert asked.healer.healing.census.current(1)
    asked.failing = {GroupDigests}
    await asked.healer.turn()
    assert not asked.healer.healing.census.current(1)


async def test_a_server_that_does_not_answer_holds_up_one_round_and_is_tried_until_it_does() -> None:
    asked = Asked()
    asked.failing = {GroupDigests}
    for _ in range(3):
        await asked.healer.turn()
    assert asked.waited == 1
    await asked.healer.try_unreached()
    assert asked.fleet.unreached() == [1]
    asked.failing = set()
    await asked.healer.try_unreached()
    await asked.healer.turn()
    assert not asked.fleet.unreached() and asked.healer.healing.census.current(1)


@pytest.mark.parametrize(("action", "wanted"), [("lost", ("out", "lost")), ("drain", ("draining", ""))])
async def test_what_an_operator_has_asked_for_is_not_taken_back(action: str, wanted: tuple[str, str]) -> None:
    """The server falls silent while his entry is on its way."""
    world, log, committed = test_healing.World(3, 1), trio.StrictFIFOLock(), trio.Event()
    world.servers[1].up = False
    world.now_s += test_healing.SILENT_S + 1
    world.beat()

    async def propose(kind: Any, body: Any) -> None:
        async with log:
            await committed.wait()
            world.apply(kind, body)

    group: Any = SimpleNamespace(leads=True, term=1, propose=propose)
    call: Any = SimpleNamespace(reply=lambda record: None)
    healer = Healer(group, world.machine, lambda: world.fleet, call, now_s=lambda: world.now_s, noout_s=600)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(healer._change_server, call, ChangeServer(action, "s1"))
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(healer._states)
        await trio.testing.wait_all_tasks_blocked()
        committed.set()
    record = world.machine.servers()[0]
    assert (record.state, record.note) == wanted


async def test_of_two_drains_at_once_that_leave_too_few_one_is_refused() -> None:
    world, committed, refused = test_healing.World(3, 2), trio.Event(), list[FsError]()

    async def propose(kind: Any, body: Any) -> None:
        await committed.wait()
        world.apply(kind, body)

    group: Any = SimpleNamespace(leads=True, term=1, propose=propose)
    call: Any = SimpleNamespace(reply=lambda record: None, fail=refused.append)
    healer = Healer(group, world.machine, lambda: world.fleet, call, now_s=lambda: world.now_s, noout_s=600)
    async with trio.open_nursery() as nursery:
        for name in ("s1", "s2"):
            nursery.start_soon(healer._change_server, call, ChangeServer("drain", name))
        await trio.testing.wait_all_tasks_blocked()
        committed.set()
    assert [error.code for error in refused] == [Code.NO_SPACE]
    assert [record.state for record in world.machine.servers()].count("draining") == 1


@pytest.mark.parametrize("busy", [False, True])
@pytest.mark.parametrize("how", ["silent", "restarted", "elected"])
async def test_nothing_seems_whole_until_a_server_has_what_it_has_missed(how: str, busy: bool) -> None:
    world = test_healing.World(3, 3)

    async def propose(kind: Any, body: Any) -> None:
        world.apply(kind, body)

    async def call(record: Any, request: Any, data: Any = (), *, timeout_s: float) -> Any:
        held = world.servers[record.server].blocks
        numbers = range(request.groups)
        return GroupDigestsReply(tuple([world.digest(n, [b for b in held if b[0] == n]) for n in numbers]))

    def put(*servers: int) -> None:
        for number in range(len(world.machine.groups)):
            block = number, world.random.getrandbits(60)
            for server in servers:
                world.servers[server].blocks.add(block)

    group: Any = SimpleNamespace(leads=True, term=1, propose=propose)
    healer = Healer(group, world.machine, lambda: world.fleet, call, now_s=lambda: world.now_s, noout_s=600)
    await healer.turn()
    assert not healer.uncompared() and not healer.under_replicated()
    put(1, 2)
    missed = world.servers[1].blocks.copy()
    world.now_s += 0.5
    if how == "elected":
        group.term += 1
        world.elect()
    else:
        world.fleet.beats[3].alive = how != "silent"
        world.fleet.heard(3, world.fleet.beats[3].status, world.now_s, first=how == "restarted")
    for _ in range(60):
        assert healer.uncompared() or healer.under_replicated()
        assert healer.statistics()["under_replicated_unsure"] or healer.under_replicated()
        await healer.turn()
        assert not healer.uncompared() and not healer.statistics()["under_replicated_unsure"]
        world.now_s += 0.5
        world.beat()
        put(*((1, 2, 3) if busy else ()))
    world.servers[3].blocks |= missed
    world.now_s += 2
    await healer.turn()
    assert not healer.under_replicated()


async def test_a_server_that_is_in_no_row_has_missed_nothing() -> None:
    """As one that was drained, still sends heartbeats, and cannot be called."""
    world = test_healing.World(3, 3)

    async def call(record: Any, request: Any, data: Any = (), *, timeout_s: float) -> Any:
        raise FsError(Code.UNREACHABLE, "nobody answers")

    world.fleet.heard(4, world.fleet.beats[3].status, world.now_s)
    group: Any = SimpleNamespace(leads=True, term=1)
    healer = Healer(group, world.machine, lambda: world.fleet, call, now_s=lambda: world.now_s, noout_s=600)
    assert healer.uncompared() == (1, 2, 3)
