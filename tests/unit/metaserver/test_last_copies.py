"""A former member has the only copies: it was given up and its rows let it go unread, or they have lost what they read.
The whole healer decides here, with its search for lost blocks, over the model's servers."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

import msgspec
import pytest

from metadata.api import ServerRecord
from metadata.server import losses
from metadata.server.healer import Healer
from metadata.state.command import CommandKind, SetServerState, SetTable
from node.wire.errors import Code, FsError
from node.wire.limits import HEAL_ASK_S, HEAL_DUTY_S
from node.wire.types import BLOCK_ID_BYTES
from storage.api import (
    LIVE, QUARANTINED, DropGroup, FindBlocks, FindBlocksReply, GroupDigestsReply, GroupReport, ListBlocksReply,
    ListDamaged, Order, StoredBlock, SyncGroup, Touch,
)
from storage.entry import State
from tests.harness import LONG
from tests.unit.metaserver.test_healing import NOOUT_S, SILENT_S, Block, FakeServer, World

BLOCKS, PAGES = 200, 3
ALL, OTHERS = range(1, 6), range(2, 5)


def name_of(block: Block) -> bytes:
    """In the order of names each page has blocks of all groups."""
    group, number = block
    return (number >> 12 << 16 | group).to_bytes(8, "big").ljust(BLOCK_ID_BYTES, b"\0")


def found_on(server: FakeServer, request: FindBlocks) -> FindBlocksReply:
    states = dict.fromkeys(map(name_of, server.damaged), int(State.DAMAGED))
    states |= dict.fromkeys(map(name_of, server.blocks), LIVE)
    return FindBlocksReply(tuple([StoredBlock(name, 1, states[name]) for name in request.blocks if name in states]))


def damaged_on(server: FakeServer) -> ListBlocksReply:
    names = sorted(map(name_of, server.damaged - server.blocks))
    return ListBlocksReply(tuple([StoredBlock(name, 1, State.DAMAGED) for name in names]), False)


class Referring:
    """The state of a world, in which files need all that was committed."""

    def __init__(self, world: World) -> None:
        self._world = world

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world.machine, name)

    def blocks(self, after: bytes, limit: int) -> list[tuple[bytes, int]]:
        return [(name, 1) for name in sorted(map(name_of, self._world.committed)) if name > after][:limit]

    def references(self, block: bytes) -> int:
        return 1


class Led(World):
    """Four servers, and the Raft group of their healer."""

    leads = True

    def __init__(self, life: int, replicas: int = 2) -> None:
        super().__init__(4, replicas, random.Random(life))
        self.one = self.servers[1]
        self.log_full = False
        self.searching = True  # else the search waits for some answer
        self.committing: Callable[[SetTable], Awaitable[None]] | None = None  # before a change of rows is applied
        whole: Any = self
        state: Any = Referring(self)
        self.healer = Healer(whole, state, lambda: self.fleet, self.call, now_s=lambda: self.now_s, noout_s=NOOUT_S)
        self.write(BLOCKS)
        self.rare = {number for number, _ in self.one.blocks & self.servers[2].blocks}

    async def propose(self, kind: CommandKind, body: msgspec.Struct) -> None:
        if self.log_full:
            raise FsError(Code.MEMBER_FULL)
        if isinstance(body, SetTable) and self.committing is not None:
            await self.committing(body)
        self.apply(kind, body)

    async def call(self, record: ServerRecord, request: Any, data: Sequence[Any] = (), *, timeout_s: float) -> Any:
        server = self.servers.get(record.server)
        if server is None or not server.up or not server.tells:
            raise FsError(Code.UNREACHABLE)
        if isinstance(request, FindBlocks):
            return found_on(server, request)
        if isinstance(request, ListDamaged):
            return damaged_on(server)
        return GroupDigestsReply(tuple(self.digests(server)))

    def orders_for(self, number: int) -> tuple[Order, ...]:
        return self.healer.orders_for(number)

    async def search(self, pages: int) -> None:
        for _ in range(pages):
            with suppress(FsError):
                await self.healer.losses.turn()

    async def turn(self, working: Collection[int] = ALL, after_s: float = HEAL_DUTY_S) -> None:
        """Servers work, then the leader's duties have their turns. Who is not ``working`` is slow."""
        for number in working:
            if number in self.servers and self.servers[number].up:
                self.work(number)
        assert self.committed <= set().union(*[server.blocks for server in self.servers.values()]), "blocks are gone"
        self.now_s += after_s
        self.beat()
        await self.healer.try_unreached()
        await self.healer.turn()
        self.healing = self.healer.healing
        await self.search(self.searching)

    async def until(self, condition: Callable[[], object], working: Collection[int] = ALL) -> None:
        for _ in range(200):
            if condition():
                return
            await self.turn(working)
        raise AssertionError(self.machine.groups)

    async def return_and_go(self) -> None:
        """Two are given up. The first returns with so little room that it is to leave its rows again, and is gone
        before they have read it. It is not overdue yet."""
        self.one.up = False
        del self.servers[2]
        for number in (1, 2):
            self.fleet.forget(number)
            self.apply(CommandKind.SET_SERVER_STATE, SetServerState(number, "out", note="lost"))
        await self.turn()
        await self.until(lambda: all(set(row) == {3, 4} for row in self.table))
        self.one.up, self.one.room = True, len(self.one.blocks) + 3
        await self.turn(working=())
        await self.until(lambda: not any(1 in group.filling for group in self.machine.groups), working=[1])
        await self.search(2 * PAGES)
        assert 1 not in self.healer.losses.away and not self.healer.losses.groups
        self.one.up = False
        await self.until(self.leaving)

    def leaving(self) -> set[int]:
        return {number for number in self.rare if 1 in self.machine.groups[number].leaving}

    async def let_go(self) -> None:
        await self.turn(after_s=SILENT_S)
        await self.until(lambda: any(1 not in self.table[number] for number in self.rare))

    async def drain(self, condition: Callable[[], object]) -> None:
        """The first is drained, until then. It is too slow to drop anything."""
        self.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "draining"))
        await self.until(condition, working=OTHERS)

    def in_no_row(self) -> bool:
        return not any(1 in row for row in self.table)

    def put_back_others(self) -> None:
        """They lose what the first has, and start again before they are overdue."""
        self.now_s += HEAL_DUTY_S
        for number in OTHERS:
            self.servers[number].blocks -= self.one.blocks
            self.fleet.heard(number, self.fleet.beats[number].status, self.now_s, first=True)

    async def end(self) -> None:
        """All are there. The first may drop long before the others have read, but all blocks get their copies."""
        self.searching, self.committing, self.log_full = True, None, False
        for server in self.servers.values():
            server.up = server.gives = server.tells = True
        for _ in range(3 * PAGES):
            await self.turn(working=[1])
        await self.until(self.whole)
        self.check()

    def whole(self) -> bool:
        """Whether each block is on its row, and nowhere else."""
        return not any(group.changing for group in self.machine.groups) and all(
            server.blocks == {block for block in self.committed if number in self.machine.groups[block[0]].servers}
            for number, server in self.servers.items()
        )


class Reviving(Led):
    """One copy. The first has left its rows, of which one lacks a block that it has, and is about to read it."""

    def __init__(self) -> None:
        super().__init__(0, replicas=1)
        self.kept: set[Block] = set()  # in the first one's quarantine

    async def call(self, record: ServerRecord, request: Any, data: Sequence[Any] = (), *, timeout_s: float) -> Any:
        reply = await super().call(record, request, data, timeout_s=timeout_s)
        if record.server != 1 or not isinstance(request, (FindBlocks, Touch)):
            return reply
        meant = {block for block in self.kept - self.one.blocks if name_of(block) in request.blocks}
        if isinstance(request, Touch):
            return self.one.take(meant)
        return FindBlocksReply((*reply.blocks, *[StoredBlock(name_of(block), 1, QUARANTINED) for block in meant]))

    async def begin(self) -> tuple[int, SyncGroup]:
        """Return who is to read, and his order."""
        await self.drain(self.in_no_row)
        block = min(self.one.blocks)
        (reader,) = self.table[block[0]]
        self.servers[reader].blocks.remove(block)
        self.elect()
        await self.until(lambda: self.orders_for(reader) and self.healer.losses.count, working=())
        await self.search(2 * PAGES)
        self.searching = False
        (order,) = self.orders_for(reader)
        assert isinstance(order, SyncGroup) and order.sources == (1,)
        return reader, order

    async def revive(self, group: int) -> None:
        """The search comes to a block that is only in quarantine."""
        self.kept.add((group, 0))
        self.committed |= self.kept
        await self.search(2 * PAGES)
        assert self.kept <= self.one.blocks


@pytest.fixture(autouse=True)
def short_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(losses, "LOSS_PAGE_BLOCKS", BLOCKS // PAGES + 1)


@pytest.fixture(name="world", params=range(24 if LONG else 2))
def led(request: pytest.FixtureRequest) -> Led:
    return Led(request.param)


@pytest.mark.parametrize("election", [False, True])
async def test_it_is_read_before_it_drops_them(world: Led, election: bool) -> None:
    await world.return_and_go()
    await world.let_go()
    if election:
        world.one.up = True
        world.elect()
    await world.end()


async def test_also_where_the_search_has_waited_for_an_answer_all_the_time_that_it_was_overdue(world: Led) -> None:
    await world.return_and_go()
    world.searching = False
    await world.let_go()
    await world.end()


async def test_also_where_it_is_back_and_searched_before_the_log_has_that_it_has_left(world: Led) -> None:
    async def slowly(change: SetTable) -> None:
        if any(item.group in world.rare and 1 not in item.servers for item in change.items):
            world.one.up, world.committing = True, None
            world.beat()
            await world.search(3 * PAGES)

    await world.return_and_go()
    world.committing = slowly
    await world.let_go()
    await world.end()


async def test_also_where_a_new_leader_has_searched_twice_before_it_hears_the_rows(world: Led) -> None:
    """As when all start again, one after the other. They are not overdue, and may have everything."""
    await world.return_and_go()
    await world.let_go()
    world.servers[3].up = world.servers[4].up = False
    world.elect()
    await world.turn()
    world.one.up = True
    for _ in range(3 * PAGES):
        await world.turn()
    await world.end()


async def test_also_where_a_member_that_might_have_had_them_is_replaced_and_comes_back(world: Led) -> None:
    """What was in doubt for its absence still is: it is not in the row any more."""
    await world.return_and_go()
    await world.let_go()
    left = [number for number in world.rare if 1 not in world.table[number]]
    world.servers[4].up, world.one.up = False, True
    world.one.gives, world.one.room = False, 1  # it is not read so soon, and is no substitute
    await world.turn(after_s=SILENT_S + 1)
    world.add()
    await world.turn(after_s=NOOUT_S)
    await world.until(lambda: any(set(world.table[number]) == {3, 5} for number in left))
    await world.end()


async def test_one_that_left_in_order_is_read_again_where_its_reader_was_wiped_since() -> None:
    world = Led(0, replicas=1)
    await world.drain(world.in_no_row)
    world.searching = False
    world.committed -= world.servers[2].blocks - world.one.blocks
    world.wipe(2)
    await world.until(lambda: not any(2 in row for row in world.table), working=range(3, 6))
    await world.end()


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("evidence", ["read", "searched"])
async def test_what_a_row_had_counts_no_more_when_its_servers_start_anew(replicas: int, evidence: str) -> None:
    world = Led(0, replicas)
    await world.drain(world.in_no_row)
    if evidence == "searched":
        world.elect()
    for _ in range(3 * PAGES):
        await world.turn(working=())
    world.searching = False
    world.put_back_others()
    await world.turn(working=())
    await world.end()


async def test_nor_does_a_report_of_reading_by_which_somebody_was_about_to_leave() -> None:
    """Comparing them would show that it is out of date, but a server that has just started may not answer yet."""
    world = Led(0, replicas=1)
    await world.drain(lambda: any(group.leaving for group in world.machine.groups))
    world.searching = False
    for number in OTHERS:
        world.work(number)
        world.servers[number].tells = False
    world.put_back_others()
    await world.turn(working=())
    for number in OTHERS:
        world.servers[number].tells = True
    await world.turn(working=(), after_s=HEAL_ASK_S)
    await world.end()


async def test_nor_does_a_reading_in_the_middle_of_which_its_source_has_started_anew() -> None:
    """It has run on an older copy of its disk, and gets the right one. The reader has its list by then, and pulls from
    others for a long time."""
    world = Led(0, replicas=1)
    await world.drain(world.in_no_row)
    block = min(world.one.blocks)
    (reader,) = world.table[block[0]]
    world.servers[9] = FakeServer("the right disk", {block}, up=False)
    for number in (1, reader):
        world.servers[number].blocks.remove(block)
    world.elect()
    await world.until(lambda: world.orders_for(reader), working=())
    (order,) = world.orders_for(reader)
    assert isinstance(order, SyncGroup) and order.sources == (1,)
    world.one.blocks |= world.servers.pop(9).blocks
    world.fleet.heard(1, world.fleet.beats[1].status, world.now_s + HEAL_DUTY_S, first=True)
    await world.turn(working=())
    report = GroupReport(order.order, order.group, order.groups, order.pg_epoch, True, 0, 0, 0, 0, 0, b"", 0, ())
    world.healer.reported(reader, [report])
    await world.end()


async def test_a_reading_does_not_cover_damage_that_is_found_after_it() -> None:
    """Who reads pulls nothing that it has, rotten or not."""
    world = Led(0)
    await world.drain(world.in_no_row)
    block = min(world.one.blocks)
    row = [world.servers[number] for number in world.table[block[0]]]
    world.searching, row[1].tells = False, False  # so the row reads the former member
    for _ in range(20):
        await world.turn(working=OTHERS)
    assert any(isinstance(order, DropGroup) and order.group == block[0] for order in world.orders_for(1))
    for server in row:
        server.tells = True
        server.blocks.remove(block)
        server.damaged.add(block)
    for _ in range(2):
        await world.turn(working=(), after_s=HEAL_ASK_S)
    await world.end()


async def test_nor_what_comes_out_of_quarantine_after_it() -> None:
    """If that went back there, it would be unreadable for another pass of the search, and gone where space is short."""
    world = Reviving()
    _, order = await world.begin()
    await world.until(lambda: any(one.group == order.group for one in world.orders_for(1)), working=OTHERS)
    await world.revive(order.group)
    await world.end()


async def test_nor_what_comes_out_in_the_middle_of_it() -> None:
    """The reader has its list by then. It is not disturbed: more may come with every page of the search."""
    world = Reviving()
    reader, order = await world.begin()
    world.servers[reader].take({block for block in world.one.blocks if block[0] == order.group})
    await world.revive(order.group)
    await world.turn(working=(), after_s=HEAL_ASK_S)
    assert world.orders_for(reader) == (order,)
    report = GroupReport(order.order, order.group, order.groups, order.pg_epoch, True, 0, 0, 0, 0, 0, b"", 0, ())
    world.healer.reported(reader, [report])
    await world.end()


async def test_one_that_has_only_damaged_copies_drops_them_too(world: Led) -> None:
    """Nobody repairs them, so every scrub would tell of them."""
    await world.drain(world.in_no_row)
    world.one.damaged, world.one.blocks = world.one.blocks, set()
    world.elect()
    await world.until(lambda: not world.one.damaged)
    await world.turn(after_s=HEAL_ASK_S)
    assert not any(server.damaged for server in world.healer.progress().servers)
    await world.end()


@pytest.mark.parametrize("in_row", ["lost", "damaged", "lost and not searched", "away"])
async def test_but_not_while_its_row_may_need_one(in_row: str) -> None:
    """A reading gets nothing of it, and no quarantine keeps it. But it may turn out whole, as when a file is back."""
    world = Led(0, replicas=1)
    await world.drain(world.in_no_row)
    block = min(world.one.blocks)
    (member,) = [world.servers[number] for number in world.table[block[0]]]
    world.one.damaged, world.one.blocks = world.one.blocks, set()
    world.servers[9] = FakeServer("its missing segment", {block}, up=False)
    member.blocks.remove(block)
    if in_row == "damaged":
        member.damaged.add(block)
    world.searching, member.up = in_row != "lost and not searched", in_row != "away"
    world.elect()
    for _ in range(40):
        await world.turn(after_s=1.0)
    assert block in world.one.damaged
    world.one.blocks |= world.servers.pop(9).blocks
    await world.end()


async def test_no_drop_is_handed_out_by_a_plan_from_before_the_row_fell_silent() -> None:
    """While the log takes nothing, the healer does not get as far as a new one."""
    world = Led(0, replicas=1)
    await world.drain(world.in_no_row)
    await world.turn(working=())
    assert world.orders_for(1)
    world.log_full = True
    for number in OTHERS:
        world.servers[number].up = False
    with pytest.raises(FsError):
        await world.turn(working=(), after_s=SILENT_S + 1)
    assert not world.orders_for(1)
    await world.end()


@pytest.mark.parametrize("restarting", [1, 2])
async def test_it_is_read_and_drops_where_a_server_starts_anew_in_every_pass_of_the_search(
    restarting: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(losses, "LOSS_PAGE_BLOCKS", BLOCKS // 20)
    world = Led(0)
    await world.drain(world.in_no_row)
    for number in OTHERS:
        world.servers[number].blocks.discard(min(world.one.blocks))
    world.elect()
    for _ in range(6):
        world.fleet.heard(restarting, world.fleet.beats[restarting].status, world.now_s, first=True)
        for _ in range(16):
            await world.turn()
    assert not world.one.blocks
