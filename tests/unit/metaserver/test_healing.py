"""Healing against chunk servers in a dict: whoever is lost, silent, drained or added, every block gets its copies.

The leader's core and the replicated state are the production code; the servers do what they are told, in any order.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from metadata.placement import STRATEGIES, WEIGHTED, Table, choose, crowding_of
from metadata.rows import View
from metadata.server.drops import Search
from metadata.server.fleet import Fleet, candidate_of
from metadata.server.healing import Healing, Volume
from metadata.state.check import check
from metadata.state.command import (
    CommandKind, Format, RegisterServer, SetServerState, SetTable, TableItem, encode_command,
)
from metadata.state.machine import Machine
from metadata.store.engine_memory import MemoryEngine
from node.wire.errors import FsError
from node.wire.limits import HEAL_MOVES_MAX, REPLICAS_MAX, ROW_SERVERS_MAX
from storage.api import DropGroup, GroupDigest, GroupReport, Order, ServerStatus, SyncGroup
from tests.harness import LONG, seed

GIB = 1 << 30
SILENT_S, NOOUT_S = 10.0, 100.0
Block = tuple[int, int]  # group, number


@dataclass
class FakeServer:
    """What a server holds, and whether it runs. ``room``: for so many blocks, whatever it has registered with."""

    address: str
    blocks: set[Block] = field(default_factory=set)
    up: bool = True
    tells: bool = True  # the leader reaches it
    gives: bool = True  # the other servers do
    reads: bool = True  # its own copies, which it tries before another one leaves
    room: int = 1 << 20
    unreadable: set[Block] = field(default_factory=set)
    damaged: set[Block] = field(default_factory=set)  # and known to be, unless they are among ``blocks`` again
    pg_epoch: int = 0

    @property
    def full(self) -> bool:
        return len(self.blocks) >= self.room

    def take(self, blocks: set[Block]) -> None:
        """As many as fit."""
        self.blocks.update(sorted(blocks - self.blocks)[: max(self.room - len(self.blocks), 0)])


class World:
    """One leader and its servers. ``step`` lets two seconds pass."""

    def __init__(
        self, servers: int, replicas: int, random_: random.Random | None = None, block_bytes: int = 1,
        place: Callable[[int], tuple[str, str]] = lambda number: (f"h{number}", ""),
    ) -> None:
        """``place``: the host and the rack of a server."""
        self.block_bytes, self.place = block_bytes, place
        self.random = random_ or random.Random(1)
        self.engine = MemoryEngine()
        self.machine = Machine(self.engine)
        self.now_s = 0.0
        self.replicas = replicas
        self.servers: dict[int, FakeServer] = {}
        self.committed: set[Block] = set()
        self.lacking: set[int] = set()  # groups, as the search for lost blocks tells
        self.unsearched: set[int] = set()
        self.apart: set[int] = set()  # servers that do not reach each other
        self.log: list[tuple[CommandKind, msgspec.Struct]] = []
        self.apply(CommandKind.FORMAT, Format(b"c" * 16, replicas))
        self.fleet = Fleet(0.0, replicas=replicas, expected=servers, silent_after_s=SILENT_S)
        for _ in range(servers):
            self.add()
        change = self.fleet.table_change(self.machine.servers(), (), 0, 0.0)
        assert change is not None
        self.apply(CommandKind.SET_TABLE, change)
        self.elect()

    def apply(self, kind: CommandKind, body: msgspec.Struct) -> Any:
        outcome = self.machine.apply(self.machine.applied + 1, 1, encode_command(kind, 1, body))
        assert not isinstance(outcome.reply, FsError), outcome.reply
        self.log.append((kind, body))
        return outcome.reply

    def put_back(self, entries: int) -> None:
        """The only member starts from a backup, which has so many of the entries."""
        kept, self.log, self.engine = self.log[:entries], [], MemoryEngine()
        self.machine = Machine(self.engine)
        for kind, body in kept:
            self.apply(kind, body)
        self.elect()

    def elect(self) -> None:
        """A new leader, which knows nothing."""
        self.term = getattr(self, "term", 0) + 1
        self.fleet = Fleet(self.now_s, replicas=self.replicas, expected=0, silent_after_s=SILENT_S)
        self.healing = Healing(self.term, self.now_s, noout_s=NOOUT_S)
        self.beat()

    def add(self, address: str = "", capacity_bytes: int = GIB, name: str = "") -> int:
        number = len(self.machine.servers()) + 1
        address = address or f"mem:{number}"
        state = "joining" if self.machine.table else "serving"
        uuid = bytes([number]) * 16
        body = RegisterServer(uuid, name or f"s{number}", address, *self.place(number), 1.0, capacity_bytes, state)
        assert self.apply(CommandKind.REGISTER_SERVER, body).server == number
        self.servers[number] = FakeServer(address)
        self.beat()
        return number

    def choose(self, strategy: str) -> None:
        self.apply(CommandKind.SET_TABLE, SetTable(self.machine.pg_epoch, (), strategy=strategy))

    def wipe(self, number: int) -> int:
        """The disk of a server is gone; the process comes back with a new one."""
        address = self.servers.pop(number).address
        fresh = self.add(address)
        self.apply(CommandKind.SET_SERVER_STATE, SetServerState(number, "out", note="lost"))
        return fresh

    def beat(self) -> None:
        for number, server in self.servers.items():
            if server.up:
                uuid = bytes([number]) * 16
                state = "full" if server.full else "serving"
                sizes = len(server.blocks) * self.block_bytes, server.room * self.block_bytes, len(server.blocks)
                server.pg_epoch = max(server.pg_epoch, self.machine.pg_epoch)
                status = ServerStatus(number, uuid, server.address, *sizes, state, pg_epoch=server.pg_epoch)
                self.fleet.heard(number, status, self.now_s)
        self.fleet.lapse(self.now_s)

    @property
    def volume(self) -> Volume:
        machine = self.machine
        return Volume(self.replicas, machine.strategy or WEIGHTED, machine.pg_epoch, machine.groups, machine.servers())

    @property
    def view(self) -> View:
        return self.healing.view(self.volume, self.fleet, self.now_s)

    def takers(self, number: int) -> list[int]:
        """Who would take a block of this group."""
        group = self.machine.groups[number]
        members = [s for s in group.servers if s not in group.leaving and s in self.servers]
        return [s for s in members if self.servers[s].up and not self.servers[s].full]

    def write(self, count: int) -> int:
        """Put blocks as clients do, each on those of the row that run, or on as few as count; return how many took."""
        taken = 0
        for _ in range(count):
            block = self.random.randrange(len(self.machine.groups)), self.random.getrandbits(60)
            able = self.takers(block[0])
            if len(able) < self.replicas // 2 + 1:
                continue
            for server in self.random.sample(able, self.random.randint(self.replicas // 2 + 1, len(able))):
                self.servers[server].blocks.add(block)
            self.committed.add(block)
            taken += 1
        return taken

    def step(self, *, asking: bool = True, working: bool = True) -> None:
        """Heartbeats, questions, decisions, and the work of the servers, or of some of them."""
        self.now_s += 2.0
        self.beat()
        volume = self.volume
        for number, server in self.servers.items():
            if server.up and not server.tells:
                self.healing.census.unanswered(number)
            elif server.up and asking:
                self.healing.census.asked(number, self.digests(server))
        self.healing.compare(volume, self.view, self.now_s)
        for change in self.healing.transitions(volume, self.fleet, self.now_s):
            self.apply(CommandKind.SET_SERVER_STATE, change)
        rows: SetTable | None = self.healing.table_change(
            self.volume, self.view, self.healing.candidates(self.volume, self.fleet)
        )
        if rows is not None:
            self.apply(CommandKind.SET_TABLE, rows)
        self.healing.plan_orders(self.volume, self.view, Search(self.machine.pg_epoch, self.unsearched, self.lacking))
        for number in self.random.sample(list(self.servers), len(self.servers)):
            if self.servers[number].up and working and self.servers[number].pg_epoch <= self.machine.pg_epoch:
                self.work(number)

    def digests(self, server: FakeServer) -> list[GroupDigest]:
        held: list[list[Block]] = [[] for _ in self.machine.groups]
        for block in server.blocks:
            held[block[0]].append(block)
        damaged = Counter([group for group, _ in server.damaged - server.blocks])
        return [replace(self.digest(group, blocks), damaged=damaged[group]) for group, blocks in enumerate(held)]

    def digest(self, group: int, blocks: list[Block]) -> GroupDigest:
        return GroupDigest(group, len(blocks), len(blocks) * self.block_bytes, b"%d" % hash(frozenset(blocks)), 0)

    def orders_for(self, number: int) -> tuple[Order, ...]:
        return self.healing.orders.orders_for(number, len(self.machine.groups))

    def work(self, number: int) -> None:
        server = self.servers[number]
        reports = []
        for order in self.orders_for(number):
            if isinstance(order, DropGroup):
                assert number not in self.machine.groups[order.group].servers
                server.blocks = {block for block in server.blocks if block[0] != order.group}
                server.damaged = {block for block in server.damaged if block[0] != order.group}
            elif isinstance(order, SyncGroup) and self.random.random() < 0.8:
                running = [one for one in order.sources if one in self.servers and self.servers[one].up]
                giving = [one for one in running if self.servers[one].gives]
                failed = tuple([one for one in order.sources if one not in giving or {one, number} <= self.apart])
                living = [self.servers[one] for one in order.sources if one not in failed]
                listed = [{block for block in source.blocks if block[0] == order.group} for source in living]
                for source, blocks in zip(living, listed):
                    server.take(blocks - source.unreadable)
                answered, whole = not failed, all(map(server.blocks.issuperset, listed))
                spoiled = not server.reads and any(listed) and bool(self.machine.groups[order.group].leaving)
                reports.append(GroupReport(
                    order.order, order.group, order.groups, order.pg_epoch, answered and whole and not spoiled, 0, 0, 0,
                    0, 0, b"", 0, failed, stuck=answered and not whole, spoiled=spoiled,
                ))
        self.healing.orders.reported(number, reports)

    def settle(self, steps: int = 200) -> None:
        """Let time pass until everything has its copies and nothing changes any more."""
        calm = 0
        for _ in range(steps):
            before = self.machine.pg_epoch
            self.step()
            short = self.healing.under_replicated(self.volume, self.view)
            changing = any(group.changing for group in self.machine.groups)
            calm = calm + 1 if before == self.machine.pg_epoch and not short and not changing else 0
            if calm > 4:
                return
        raise AssertionError(f"{short} blocks short, {self.machine.groups}, {self.machine.servers()}")

    def rest(self) -> None:
        """Let time pass until no row changes any more, whatever is amiss."""
        epochs = [self.machine.pg_epoch]
        while len(epochs) < 10 or epochs[-10] != epochs[-1]:
            assert len(epochs) < 300, "groups go to and fro"
            self.step()
            epochs.append(self.machine.pg_epoch)

    def check(self) -> None:
        """Every committed block is on as many members of its row as there shall be copies."""
        assert not check(self.engine)
        for block in self.committed:
            row = self.machine.groups[block[0]].servers
            holders = [s for s in row if s in self.servers and block in self.servers[s].blocks]
            assert len(holders) == len(row) == self.replicas, (block, row, holders)

    def check_spread(self) -> None:
        """No row has more copies in one failure domain than it must."""
        by_id = {record.server: candidate_of(record) for record in self.machine.servers() if record.state == "serving"}
        least = crowding_of([by_id[server] for server in choose(0, list(by_id.values()), self.replicas)])
        assert {crowding_of([by_id[server] for server in row]) for row in self.table} == {least}

    def check_readable(self) -> None:
        for block in self.committed:
            row = self.machine.groups[block[0]].servers
            assert any(s in self.servers and block in self.servers[s].blocks for s in row), (block, row)

    def state(self, number: int) -> str:
        return next(record.state for record in self.machine.servers() if record.server == number)

    @property
    def table(self) -> Table:
        return self.machine.table


def _lives(live: Callable[[random.Random], None], name: str, count: int) -> None:
    first = seed(name)
    for number in range(first, first + count):
        print(f"SEED={number}")
        live(random.Random(number))


def test_a_silent_server_is_suspect_and_comes_back_without_a_refill() -> None:
    world = World(4, 3)
    world.write(200)
    world.settle()
    before = world.table
    world.servers[2].up = False
    for _ in range(20):
        world.step()
    assert world.state(2) == "suspect" and world.table == before
    assert world.healing.under_replicated(world.volume, world.view) > 0
    world.write(50)
    world.servers[2].up = True
    world.settle()
    assert world.state(2) == "serving" and world.table == before
    world.check()


def test_no_row_gets_more_members_than_chunk_servers_and_mounts_take() -> None:
    """They would refuse the whole table."""
    world = World(ROW_SERVERS_MAX + 2, REPLICAS_MAX)
    row = tuple(range(1, ROW_SERVERS_MAX))
    world.apply(CommandKind.SET_TABLE, SetTable(world.machine.pg_epoch, (TableItem(0, row, row[REPLICAS_MAX:]),)))
    for number in row:
        world.servers[number].up = False
    for _ in range(8):
        world.step(working=False)
    assert len(world.table[0]) == ROW_SERVERS_MAX


@pytest.mark.parametrize("silent", [4, 5])
def test_a_host_that_was_drained_has_no_claim_to_its_name(silent: int) -> None:
    """Nor is it given up, after which it would take data again when it is switched on."""
    world = World(4, 3)
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(4, "draining"))
    world.settle()
    world.add(name="s4")
    world.settle()
    world.servers[silent].up = False
    for _ in range(20):
        world.step()
    assert [record.note for record in world.machine.servers()[3:]] == ["drained", ""]


def test_a_drain_ends_although_two_others_do_not_reach_each_other() -> None:
    world = World(4, 3)
    world.write(400)
    world.apart = {2, 3}
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(4, "draining"))
    world.settle()
    assert world.state(4) == "out"
    world.check()


def test_a_source_that_was_left_out_is_asked_again_where_the_others_are_not_enough() -> None:
    world = World(4, 3)
    world.write(400)
    world.apart = {2, 3}
    del world.servers[4]
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(4, "out", note="lost"))
    world.fleet.forget(4)
    for _ in range(40):
        world.step()
    world.apart = set()
    world.settle()
    world.check()


def test_a_source_that_was_left_out_is_asked_again_where_the_others_cannot_give_all() -> None:
    world = World(4, 2)
    world.write(400)
    world.servers[1].unreadable = set(sorted(world.servers[1].blocks)[::3])
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "draining"))
    world.apart = {2, 3, 4}
    for _ in range(2):
        world.step()
    world.apart = set()
    world.settle()
    world.check()


def test_a_server_that_was_away_drops_what_it_has_given_to_others_since() -> None:
    world = World(4, 2, block_bytes=1 << 20)
    world.write(1600)
    one, world.unsearched = world.servers[1], {1}
    one.room, rows = int(len(one.blocks) / 0.97), sum(1 in row for row in world.table)
    world.rest()
    assert len(one.blocks) < 0.95 * one.room and sum(1 in row for row in world.table) > rows / 2


def test_a_server_that_sends_heartbeats_and_cannot_be_asked_is_not_taken_for_whole() -> None:
    world = World(3, 3)
    world.write(400)
    world.servers[3].tells = False
    for _ in range(30):
        world.step()
    assert world.healing.under_replicated(world.volume, world.view) > 0
    assert world.committed <= world.servers[3].blocks


def test_a_server_that_sends_heartbeats_and_cannot_be_read_keeps_no_other_copies_from_being_made() -> None:
    world = World(3, 2)
    world.write(400)
    world.servers[1].tells = world.servers[1].gives = False
    world.elect()
    world.rest()
    others = {block for block in world.committed if 1 not in world.table[block[0]]}
    world.wipe(2)
    world.rest()
    assert all(sum(block in server.blocks for server in world.servers.values()) >= 2 for block in others)


@pytest.mark.parametrize("replicas", [1, 3])
def test_rows_that_wait_for_a_server_that_cannot_be_read_keep_no_others_from_moving(replicas: int) -> None:
    world = World(replicas + 2, replicas)
    world.write(400)
    world.settle()
    world.servers[1].gives = False
    _ask_for(world, "drain", 1)
    world.rest()
    _ask_for(world, "drain", 2)
    world.rest()
    assert not [row for row in world.table if 2 in row and 1 not in row]
    world.servers[1].gives = True
    world.settle()
    world.check()


def test_groups_that_differ_for_good_do_not_take_every_turn() -> None:
    """They are read again and again, and there are more of them than a server is given at a time."""
    world = World(4, 3)
    world.write(1500)
    world.servers[1].tells = world.servers[1].gives = False
    world.elect()
    world.rest()
    _ask_for(world, "drain", 2)
    for _ in range(100):
        world.step()
    assert world.state(2) == "out"


def test_orders_whose_sources_answer_again_get_on_beside_groups_that_differ_for_good() -> None:
    world = World(4, 3)
    world.write(1500)
    world.servers[1].tells = world.servers[1].gives = False
    world.elect()
    world.rest()
    _ask_for(world, "drain", 2)
    for step in range(150):
        for number in (2, 3, 4):
            world.servers[number].gives = step >= 10
        world.step()
    assert world.state(2) == "out"


def test_orders_that_were_stuck_get_on_beside_groups_that_differ_for_good() -> None:
    """The servers are so slow that those groups never leave a place free."""
    world = World(4, 3)
    world.write(1500)
    world.servers[1].tells = world.servers[1].gives = False
    world.elect()
    world.rest()
    _ask_for(world, "drain", 2)
    for step in range(200):
        for number in (2, 3, 4):
            world.servers[number].unreadable = world.committed if step < 10 else set()
        world.step(working=step % 2 == 0)
    assert world.state(2) == "out"


def test_groups_that_are_short_and_differ_for_good_do_not_take_every_turn() -> None:
    """They are more urgent, and the servers so slow that they never leave a place free."""
    world = World(4, 3)
    world.write(1000)
    world.servers[1].tells = world.servers[1].gives = False
    world.elect()
    world.rest()
    world.servers[2].up = False
    for _ in range(70):
        world.step()
    lost = {block for block in world.servers[4].blocks if 2 not in world.table[block[0]]}
    world.servers[3].blocks -= lost
    for step in range(150):
        world.step(working=step % 3 == 0)
    assert lost and lost <= world.servers[3].blocks


@pytest.mark.parametrize("why", ["no room", "only copies"])
def test_a_drain_stays_stuck_while_a_source_that_was_left_out_is_asked_again(why: str) -> None:
    """Who watches it gives up only when it has been so for half a minute without a break."""
    world = World(3, 2)
    world.write(100)
    world.settle()
    world.servers[1].gives = False
    if why == "no room":
        _ask_for(world, "drain", 2)
        world.step(working=False)
        world.servers[3].room = len(world.servers[3].blocks)
    else:
        world.servers[1].blocks |= {(number, 0) for number, row in enumerate(world.table) if 1 in row}
        _ask_for(world, "drain", 1)
    for _ in range(100):
        world.step()
    for _ in range(30):
        world.step()
        reply = world.healing.progress(world.volume, world.view, [], [])
        assert reply.stuck == reply.changing > 0


@pytest.mark.parametrize("draining", [False, True])
def test_moves_to_a_disk_that_does_not_read_are_stuck_and_no_more_follow(draining: bool) -> None:
    """Each group that followed would have its new blocks there alone."""
    world = World(1, 1)
    world.write(400)
    world.settle()
    bad = world.servers[world.add()]
    bad.reads = False
    if draining:
        _ask_for(world, "drain", 1)
    world.rest()
    reply = world.healing.progress(world.volume, world.view, [], [])
    assert reply.stuck == reply.changing == HEAL_MOVES_MAX
    bad.reads = True
    world.settle()
    world.check()


def test_what_a_group_lacks_that_never_rests_is_known_and_comes() -> None:
    world = World(3, 3)
    world.write(200)
    world.servers[2].up = False
    before = set(world.committed)
    for _ in range(8):
        world.write(100)
        world.step()
    missed = world.committed - before
    world.servers[2].up = True
    told = 0
    for _ in range(30):
        world.write(400)  # to nearly every group
        world.step()
        told = max(told, world.healing.under_replicated(world.volume, world.view))
    assert told > len(missed) // 2, "what is missing has to be told"
    assert missed <= world.servers[2].blocks


def test_a_server_that_stays_away_is_replaced_for_good_and_empties_when_it_returns() -> None:
    world = World(4, 3)
    world.write(200)
    world.servers[2].up = False
    for _ in range(int((SILENT_S + NOOUT_S) / 2) + 2):
        world.step()
    assert world.state(2) == "out"
    world.settle()
    world.check()
    assert all(2 not in row for row in world.table)
    world.servers[2].up = True
    world.settle()
    assert world.state(2) == "serving"
    world.check()
    assert {block[0] for block in world.servers[2].blocks} <= {g for g, row in enumerate(world.table) if 2 in row}


@pytest.mark.parametrize(("servers", "replicas"), [(2, 1), (4, 1), (4, 3)])
@pytest.mark.parametrize("late", [False, True])
def test_groups_that_have_moved_since_a_backup_of_the_state_are_found(servers: int, replicas: int, late: bool) -> None:
    world = World(servers, replicas)
    world.write(200)
    world.settle()
    backup = len(world.log)
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "draining"))
    world.settle()
    assert not world.servers[1].blocks
    known_epoch = world.machine.pg_epoch
    world.servers[2].up = not late
    world.put_back(backup)
    for _ in range(int(SILENT_S)):
        world.step()
    world.servers[2].up = True
    world.settle()
    world.check()
    assert min(group.changed for group in world.machine.groups) > known_epoch, "or running servers would keep old rows"


@pytest.mark.parametrize("late", [False, True])
def test_a_server_that_is_drained_only_in_a_backup_brings_what_it_has_got_since(late: bool) -> None:
    world = World(3, 1)
    world.write(200)
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "draining"))
    world.settle()
    backup = len(world.log)
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "serving"))
    world.settle()
    assert world.servers[1].blocks
    world.servers[1].up = not late
    world.put_back(backup)
    world.rest()
    world.servers[1].up = True
    world.settle()
    world.check()


def test_after_a_backup_who_is_there_is_found_at_once_and_who_falls_silent_is_waited_for() -> None:
    world = World(3, 1)
    world.write(200)
    backup = len(world.log)
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "draining"))
    world.settle()
    world.servers[1].up = False
    world.put_back(backup)
    world.step()
    world.check_readable()
    known_epoch, world.servers[2].up = world.servers[2].pg_epoch, False
    for _ in range(int(SILENT_S)):
        world.step()
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "out", note="lost"))
    world.step()
    assert world.machine.pg_epoch < known_epoch
    world.servers[2].up = True
    world.settle()
    world.check()


@pytest.mark.parametrize("how", ["given up", "drained while away", "another leader", "both away", "copy gone"])
def test_a_server_that_left_unread_brings_back_what_has_rotted_elsewhere(how: str) -> None:
    world = World(3, 2)
    world.write(200)
    one, other = world.servers[1], world.servers[2]
    one.up, rotten = False, set(sorted(one.blocks & other.blocks)[:5])
    other.blocks -= rotten
    if how == "copy gone":
        world.unsearched = {1}
    else:
        other.damaged = rotten
    whole = max({group for group, _ in one.blocks})
    one.blocks.add(garbage := (whole, 0))
    if how == "drained while away":
        world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "draining"))
    while any(1 in row for row in world.table):
        world.step()
    one.up, other.up = True, how != "both away"
    if how in ("another leader", "both away"):
        world.elect()
    for _ in range(3):
        world.step()
    other.up = True
    if how == "copy gone":
        world.lacking, world.unsearched = {group for group, _ in rotten}, set()
    world.rest()
    world.settle()
    world.check()
    spread = any(garbage in server.blocks for server in world.servers.values())
    assert how == "both away" or not spread, "it is read only where that may be needed"


def test_what_is_lost_for_good_keeps_no_former_member_from_dropping() -> None:
    world = World(3, 1)
    world.write(200)
    world.lacking = set(range(len(world.table)))
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "draining"))
    world.settle()
    world.rest()
    assert not world.servers[1].blocks


@pytest.mark.parametrize("given_up", [False, True])
def test_a_member_that_never_comes_back_keeps_no_former_one_from_making_room(given_up: bool) -> None:
    """The only one who could take its place is full of what it has from before."""
    world = World(4, 3)
    world.write(200)
    former = world.servers[1]
    former.up, former.room = False, len(former.blocks)
    while any(1 in row for row in world.table):
        world.step()
    world.servers[2].up, world.unsearched = False, {1, 2}
    for _ in range(int(NOOUT_S)):
        world.step()
    if given_up:
        _ask_for(world, "lost", 2)
    former.up, world.unsearched = True, {2}
    world.rest()
    assert any(1 in row for row in world.table)


def test_a_former_member_is_read_again_where_its_reader_is_lost() -> None:
    """It waits for the search before it drops, and that may take hours."""
    world = World(3, 1)
    (reader,) = world.table[0]
    number = max(world.servers.keys() - {reader})
    former = world.servers[number]
    former.blocks.add(block := (0, 1))
    former.room = 1  # so it is no substitute
    world.lacking, world.unsearched = {0}, {number}
    world.rest()
    assert block in world.servers[reader].blocks
    world.wipe(reader)
    world.rest()
    world.unsearched = set()
    world.rest()
    assert block in world.servers[world.table[0][0]].blocks


@pytest.mark.parametrize("plans", [0, 1], ids=["before the leader looks", "after"])
@pytest.mark.parametrize("since", [None, "reader silent", "reader restarted", "former restarted", "damage"])
def test_a_former_member_drops_only_while_the_reading_of_it_holds(since: str | None, plans: int) -> None:
    world = World(2, 1)
    (reader,) = world.table[0]
    (former,) = world.servers.keys() - {reader}
    world.servers[former].blocks.add(block := (0, 1))
    world.lacking = {0}
    while block not in world.servers[reader].blocks:
        world.step()

    def drops() -> bool:
        world.healing.plan_orders(world.volume, world.view, Search(world.machine.pg_epoch, (), {0}))
        return any(isinstance(order, DropGroup) for order in world.orders_for(former))

    assert not any(drops() for _ in range(plans))
    if since == "damage":
        world.healing.census.asked(reader, [replace(world.digest(0, []), damaged=1)])
    elif since == "reader silent":
        world.servers[reader].up, world.now_s = False, world.now_s + SILENT_S + 1
        world.beat()
    elif since:
        restarted = reader if since == "reader restarted" else former
        world.fleet.heard(restarted, world.fleet.beats[restarted].status, world.now_s, first=True)
    assert any(drops() for _ in range(3)) == (since is None)


@pytest.mark.parametrize("silent", [False, True], ids=["does not answer", "silent"])
def test_a_row_does_not_seem_whole_by_what_a_member_told_earlier(silent: bool) -> None:
    world = World(2, 1)
    (member,) = world.table[0]
    (former,) = world.servers.keys() - {member}
    world.servers[former].blocks.add((0, 1))
    world.step(working=False)
    if silent:
        world.servers[member].up, world.now_s = False, world.now_s + SILENT_S + 1
        world.beat()
    else:
        world.healing.census.unanswered(member)
    world.healing.plan_orders(world.volume, world.view, Search(world.machine.pg_epoch))
    assert not world.orders_for(former)


def test_a_member_is_not_told_to_drop_a_group_of_which_it_has_only_needless_damaged_copies() -> None:
    world = World(1, 1)
    world.healing.census.asked(1, [replace(world.digest(0, []), damaged=1)], needless={0: 1})
    world.step(asking=False, working=False)
    assert not world.orders_for(1)


def test_a_wiped_server_fills_up_under_a_new_identity() -> None:
    world = World(3, 3)
    world.write(200)
    fresh = world.wipe(1)
    world.write(50)
    world.settle()
    world.check()
    assert all(set(row) == {2, 3, fresh} for row in world.table)


@pytest.mark.parametrize(("servers", "replicas", "unmounted"), [(2, 1, 1), (1, 1, 1), (3, 2, 2), (4, 3, 3)])
@pytest.mark.parametrize("steps", [0, 1, 100])
def test_a_disk_that_was_not_mounted_for_a_while_brings_its_data_back(
    servers: int, replicas: int, unmounted: int, steps: int
) -> None:
    world = World(servers, replicas)
    world.write(100)
    away = {number: world.servers[number] for number in range(1, unmounted + 1)}
    standing_in = [world.wipe(number) for number in away]
    for _ in range(steps):
        world.step()
    world.elect()
    for number, fresh in zip(away, standing_in):
        del world.servers[fresh]
        world.servers[number] = away[number]
        world.apply(CommandKind.SET_SERVER_STATE, SetServerState(fresh, "out", note="lost"))
    world.committed &= set().union(*[server.blocks for server in world.servers.values()])  # a lone copy may have moved
    assert len(world.committed) > 50
    world.settle()
    assert {world.state(number) for number in away} == {"serving"}
    world.check()


@pytest.mark.parametrize(("servers", "replicas"), [(1, 1), (2, 1), (3, 3)])
def test_a_store_that_was_heard_a_moment_ago_is_lost_all_the_same(servers: int, replicas: int) -> None:
    world = World(servers, replicas)
    world.write(50)
    for _ in range(3):
        world.step()
    if replicas == 1:
        world.committed -= world.servers[1].blocks
    world.wipe(1)
    for _ in range(10):
        world.step()
        assert (world.state(1), world.machine.servers()[0].note) == ("out", "lost")
    world.settle()
    world.check()


def test_writers_find_a_substitute_before_anybody_is_given_up() -> None:
    world = World(5, 3)
    world.write(100)
    world.settle()
    for number in (1, 2):
        world.servers[number].up = False
    for _ in range(8):
        world.step()
    assert world.state(1) == "suspect"
    assert world.write(200) == 200
    for number in (1, 2):
        world.servers[number].up = True
    world.settle()
    world.check()


def test_writers_find_a_substitute_where_one_member_is_full_and_another_silent() -> None:
    world = World(5, 3)
    world.write(100)
    world.settle()
    world.servers[1].room = 0
    world.servers[2].up = False
    for _ in range(8):
        world.step()
    assert world.state(2) == "suspect"
    assert world.write(200) == 200
    world.servers[1].room = FakeServer.room
    world.servers[2].up = True
    world.settle()
    world.check()


@pytest.mark.parametrize(("replicas", "action"), [(1, "drain"), (2, "drain"), (3, "drain"), (2, "lost"), (3, "lost")])
def test_a_substitute_that_runs_full_is_replaced(replicas: int, action: str) -> None:
    """Something else takes its disk while it fills."""
    world = World(replicas + 2, replicas)
    world.write(600)
    world.settle()
    if action == "lost":
        del world.servers[1]
        world.elect()  # who has not heard of it
    _ask_for(world, action, 1)
    while not any(2 in group.filling for group in world.machine.groups):
        world.step(working=False)
    world.servers[2].room = len(world.servers[2].blocks) + 3
    world.settle()
    world.check()
    assert world.state(1) == "out"


@pytest.mark.parametrize(("replicas", "action"), [(1, "drain"), (3, "lost")])
def test_a_full_substitute_is_replaced_although_it_stores_more_than_the_others(replicas: int, action: str) -> None:
    """It has taken writes that they missed, or has kept what they have deleted: sizes do not tell that it lacks any."""
    world = World(replicas + 2, replicas)
    world.write(100)
    world.settle()
    if action == "lost":
        del world.servers[1]
        world.elect()
    _ask_for(world, action, 1)
    while not (filling := [number for number, group in enumerate(world.machine.groups) if 2 in group.filling]):
        world.step(working=False)
    world.servers[2].blocks |= {(number, block) for number in filling for block in range(10)}
    world.servers[2].room = 0
    world.settle()
    world.check()
    assert world.state(1) == "out"


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_substitute_that_has_run_full_can_be_drained(replicas: int) -> None:
    world = World(replicas + 1, replicas)
    world.write(300)
    world.settle()
    small = world.add()
    while not any(small in group.filling for group in world.machine.groups):
        world.step(working=False)
    world.write(30)
    world.servers[small].room = 0
    _ask_for(world, "drain", small)
    world.settle()
    world.check()
    assert world.state(small) == "out"


@pytest.mark.parametrize("trouble", ["full", "drain"])
def test_rows_that_wait_for_an_absent_server_keep_no_others_waiting(trouble: str) -> None:
    world = World(2, 1)
    world.write(300)
    world.settle()
    world.servers[1].up = False
    world.rest()
    assert sum(group.changing for group in world.machine.groups) > HEAL_MOVES_MAX
    own = [number for number, row in enumerate(world.table) if row == (2,)]
    roomy = world.add()
    if trouble == "full":
        world.servers[2].room = 0
    else:
        world.step()
        _ask_for(world, "drain", 2)
    world.rest()
    assert {world.table[number] for number in own} == {(roomy,)}


def test_groups_come_to_rest_where_a_server_has_less_room_than_its_share() -> None:
    world = World(3, 2)
    world.write(600)
    small = world.add()
    world.servers[small].room = 60
    world.settle()
    world.check()
    assert 20 < len(world.servers[small].blocks) < 60


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_a_server_whose_disk_is_taken_gives_up_what_it_must(replicas: int) -> None:
    world = World(4, replicas)
    world.write(1000)
    world.settle()
    cramped = world.servers[1]
    cramped.room = len(cramped.blocks)
    world.settle()
    assert 0.7 * cramped.room < len(cramped.blocks) <= 0.95 * cramped.room
    assert world.write(50) == 50


def test_a_server_that_fills_slowly_never_refuses_a_write() -> None:
    world = World(3, 1)
    world.servers[1].room = 200
    for _ in range(300):
        assert world.write(3) == 3
        world.step()
    assert len(world.servers[1].blocks) > 150


@pytest.mark.parametrize(("servers", "replicas"), [(3, 3), (6, 3), (6, 2), (4, 1)])
def test_full_servers_get_room_when_others_come(servers: int, replicas: int) -> None:
    """What they have missed they cannot take, and orders to do so must not keep the new ones waiting."""
    world = World(servers, replicas)
    for server in world.servers.values():
        server.room = world.random.randint(150, 200)
    while world.write(100):
        world.step()
    for _ in range(servers):
        world.add()
    world.settle()
    world.check()
    assert world.write(50) == 50


@pytest.mark.timeout(3600)
def test_lives_in_which_disks_run_full() -> None:
    _lives(_live_cramped, "full", 500 if LONG else 2)


def _live_cramped(rng: random.Random) -> None:
    """No last copy is dropped; rows come to rest; and once there are servers with room, all has its copies."""
    replicas = rng.choice((1, 2, 3, 3))
    world = World(replicas + rng.randrange(4), replicas, rng, rng.choice((1, GIB >> 10)), _places(rng))
    world.choose(rng.choice(sorted(STRATEGIES)))
    for server in world.servers.values():
        server.room = rng.randint(100, 400)
    for _ in range(12):
        number, action = rng.choice(list(world.servers)), rng.choice(("cramp", "add", "drain", "elect", "", ""))
        if action == "cramp":
            world.servers[number].room = len(world.servers[number].blocks) + rng.randrange(20)
        elif action == "add":
            world.servers[world.add()].room = rng.randint(10, 400)
        elif action == "elect":
            world.elect()
        elif action:
            _ask_for(world, action, number)
        for _ in range(rng.choice((0, 2, 7))):
            world.step(asking=rng.random() < 0.7)
            world.write(rng.choice((0, 5, 60)))
        world.check_readable()
    world.rest()
    for _ in range(replicas):
        world.add()
    world.settle(400)
    world.check()


def test_a_drained_server_empties_while_writes_go_on() -> None:
    world = World(4, 3)
    world.write(300)
    world.settle()
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(3, "draining"))
    for _ in range(60):
        world.step()
        world.write(5)
        world.check_readable()
        for group in world.machine.groups:
            assert len(group.servers) - len(group.filling) >= 3
    world.settle()
    world.check()
    assert world.state(3) == "out" and not world.servers[3].blocks
    world.step()
    assert world.state(3) == "out"


def test_a_full_server_is_told_as_such() -> None:
    world = World(2, 1)
    world.servers[2].room = 0
    world.beat()
    told = world.healing.progress(world.volume, world.view, [], world.machine.servers())
    assert [found.full for found in told.servers] == [False, True]


@pytest.mark.parametrize("away", [1, 4], ids=["giver", "taker"])
@pytest.mark.parametrize("even", [False, True])
def test_moves_that_wait_for_a_server_that_is_away_are_told(away: int, even: bool) -> None:
    """Or ``rebalance`` would end as if all were spread."""

    def told() -> tuple[int, bool]:
        reply = world.healing.progress(world.volume, world.view, Healing.candidates(world.volume, world.fleet), [])
        return reply.changing, reply.waiting > 0

    world = World(3, 3)
    world.write(600)
    world.add()
    if even:
        world.settle()
    world.servers[away].up = False
    world.now_s += SILENT_S
    for _ in range(10):
        world.step()
    assert world.state(away) == "suspect" and told() == (0, not even)
    world.servers[away].up = True
    world.settle()
    assert told() == (0, False)


def test_a_drain_saves_all_that_a_bad_disk_still_reads() -> None:
    world = World(2, 1)
    world.write(600)
    bad, good = world.servers.values()
    bad.unreadable = set({block[0]: block for block in bad.blocks}.values())  # one of each group
    _ask_for(world, "drain", 1)
    for _ in range(40):
        world.step()
    assert world.committed - good.blocks == bad.unreadable <= bad.blocks
    told = world.healing.progress(world.volume, world.view, [], world.machine.servers())
    assert told.stuck == told.changing == len(bad.unreadable) > HEAL_MOVES_MAX
    bad.unreadable.clear()
    world.settle()
    world.check()
    assert world.state(1) == "out"


def test_nobody_is_drained_whose_data_find_no_room() -> None:
    world = World(3, 1)
    volume, fleet = world.volume, world.fleet
    for number, used_bytes in ((1, 600), (2, GIB - 300), (3, GIB - 299)):
        uuid = bytes([number]) * 16
        fleet.heard(number, ServerStatus(number, uuid, f"mem:{number}", used_bytes, GIB, 1), world.now_s)
    with pytest.raises(FsError, match="s1 cannot be drained: it stores 600B, and the others have room for 599B"):
        world.healing.asked_for("drain", "s1", volume, fleet)
    world.servers[1].blocks.clear()
    world.beat()
    assert world.healing.asked_for("drain", "s1", volume, fleet) == SetServerState(1, "draining")


@pytest.mark.parametrize(
    ("action", "name", "refusal"),
    [
        ("remove", "s1", "still being drained"),
        ("remove", "s2", "drain it first"),
        ("lost", "s1", "stop it first"),
    ],
)
def test_no_command_takes_a_server_away_that_is_needed(action: str, name: str, refusal: str) -> None:
    world = World(3, 2)
    _ask_for(world, "drain", 1)
    with pytest.raises(FsError, match=refusal):
        world.healing.asked_for(action, name, world.volume, world.fleet)


@pytest.mark.parametrize("doubt", [None, "unsearched", "row unsearched", "row newer", "lost", "changing", "backup"])
def test_what_is_outside_its_row_is_dropped_only_beyond_doubt(doubt: str | None) -> None:
    world = World(4, 2)
    row = world.table[0]
    stranger, other = world.servers.keys() - set(row)
    world.servers[stranger].blocks.add((0, 1))
    world.step(working=False)
    if doubt == "lost":
        world.servers[stranger].up = False
        world.fleet.forget(stranger)
        _ask_for(world, "lost", stranger)
    if doubt == "changing":
        item = TableItem(0, (*row, other), (other,))
        world.apply(CommandKind.SET_TABLE, SetTable(world.machine.pg_epoch, (item,), keep=True))
    if doubt == "backup":
        world.servers[other].pg_epoch += 1
        world.beat()
    away = [stranger] if doubt == "unsearched" else row[:1] if doubt == "row unsearched" else []
    searched_epoch = world.machine.pg_epoch - (doubt == "row newer")
    world.healing.plan_orders(world.volume, world.view, Search(searched_epoch, away))
    orders = world.healing.orders.orders_for(stranger, len(world.table))
    assert any(isinstance(order, DropGroup) for order in orders) == (doubt is None)


def test_a_new_server_gets_its_share_while_writes_go_on() -> None:
    world = World(3, 3)
    world.write(300)
    fresh = world.add()
    for _ in range(40):
        world.step()
        world.write(5)
        world.check_readable()
    world.settle()
    world.check()
    counts = {number: sum(number in row for row in world.table) for number in world.servers}
    assert all(44 <= count <= 52 for count in counts.values()), counts
    assert fresh in counts


@pytest.mark.parametrize("strategy", sorted(STRATEGIES))
def test_copies_come_apart_again_when_a_host_is_back(strategy: str) -> None:
    world = World(6, 3, place=lambda number: (f"h{number % 3}", ""))
    world.choose(strategy)
    world.write(300)
    world.settle()
    for up in (False, True):
        world.servers[3].up = world.servers[6].up = up
        for _ in range(60):
            world.step()
        world.settle()
        world.check()
    assert all(len({server % 3 for server in row}) == 3 for row in world.table)


def test_another_disk_of_a_host_takes_only_from_that_host() -> None:
    world = World(3, 3, place=lambda number: (f"h{number % 3}", ""))
    world.write(300)
    fresh = world.add()
    world.settle()
    assert all(len({server % 3 for server in row}) == 3 for row in world.table)
    assert 28 <= sum(fresh in row for row in world.table) <= 36


@pytest.mark.timeout(3600)
def test_lives_in_racks_and_hosts_of_any_size() -> None:
    _lives(_live_in_domains, "domains", 300 if LONG else 2)


def _places(rng: random.Random) -> Callable[[int], tuple[str, str]]:
    hosts, racks = rng.randint(2, 5), rng.randint(1, 3)
    return [(f"h{host}", f"r{host % racks}") for host in rng.choices(range(hosts), k=30)].__getitem__


def _live_in_domains(rng: random.Random) -> None:
    replicas = rng.choice((2, 3, 3, 4))
    world = World(replicas + rng.randrange(4), replicas, rng, rng.choice((1, GIB >> 12)), _places(rng))
    world.write(200)
    for _ in range(4):
        world.choose(rng.choice((world.volume.strategy, *sorted(STRATEGIES))))
        if rng.random() < 0.5:
            world.add(capacity_bytes=rng.choice((GIB, 5 * GIB)))
        else:
            _ask_for(world, rng.choice(("drain", "serve")), rng.choice(list(world.servers)))
        world.settle(400)
        world.check()
        world.check_spread()


def test_who_has_more_room_gets_more() -> None:
    world = World(2, 1)
    world.write(300)
    large = world.add(capacity_bytes=6 * GIB)
    world.settle()
    world.check()
    assert 44 <= sum(row == (large,) for row in world.table) <= 52, "6 of 8"


def test_a_new_leader_goes_on_where_the_old_one_was() -> None:
    world = World(4, 3)
    world.write(300)
    world.wipe(2)
    for turn in range(60):
        world.step()
        world.write(3)
        if turn % 5 == 4:
            world.elect()
    world.settle()
    world.check()


def test_a_lone_copy_is_never_given_up() -> None:
    world = World(2, 1)
    world.write(100)
    world.servers[1].up = False
    for _ in range(200):
        world.step()
    world.servers[1].up = True
    world.settle()
    world.check()


def test_any_order_of_losses_drains_and_returns() -> None:
    rng = random.Random(seed("healing"))
    for _ in range(60 if LONG else 2):
        world = World(5, 3, rng)
        world.write(100)
        for _ in range(8):
            _disturb(world, rng)
            for _ in range(rng.randrange(30)):
                world.step()
                world.write(rng.randrange(4))
                if rng.random() < 0.05:
                    world.elect()
            for server in world.servers.values():
                server.up = True
            world.settle(600)
            world.check()


def _disturb(world: World, rng: random.Random) -> None:
    able = [number for number in world.servers if world.state(number) == "serving"]
    number = rng.choice(able)
    action = rng.choice(("down", "wipe", "drain", "add")) if len(able) > 3 else "add"
    if action == "down":
        world.servers[number].up = False
    elif action == "wipe":
        world.wipe(number)
    elif action == "drain":
        world.apply(CommandKind.SET_SERVER_STATE, SetServerState(number, "draining"))
    else:
        world.add()


def test_the_only_server_comes_back_empty() -> None:
    world = World(1, 1)
    world.write(20)
    world.committed.clear()  # they are lost, and nothing can be done about it
    fresh = world.wipe(1)
    world.settle()
    assert set(world.table) == {(fresh,)}


@pytest.mark.parametrize("servers", [2, 3])
def test_what_a_store_that_returns_has_is_asked_anew(servers: int) -> None:
    """It took the only copies of some groups after it was last asked: they are not to be dropped as a stranger's."""
    world = World(servers, 1)
    world.settle()
    world.write(100)
    world.servers[1].up = False
    for _ in range(10):
        world.step()
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "out", note="lost"))
    world.settle()
    assert all(1 not in row for row in world.table)
    world.servers[1].up = True
    world.step(asking=False)
    world.settle()
    world.check()
    assert world.state(1) == "serving"


@pytest.mark.parametrize(("replicas", "lost"), [(1, True), (2, True), (2, False)])
def test_who_was_to_leave_stays_where_there_is_nobody_else(replicas: int, lost: bool) -> None:
    """A member dies while a group moves. Without it not enough others can read from the leaving one for that to go and
    join again; and no put counts on it."""
    world = World(replicas, replicas)
    world.write(200)
    new = world.add()
    while not any(group.leaving for group in world.machine.groups):
        world.step()
    world.servers[new].up = False
    for _ in range(10):
        world.step()
    if lost:
        world.committed &= set().union(*[server.blocks for server in world.servers.values() if server.up])
        _ask_for(world, "lost", new)
        world.settle()
        world.check()
    assert world.write(500) == 500


@pytest.mark.timeout(3600)
def test_lives_in_which_any_number_are_away_drained_given_up_or_dead() -> None:
    _lives(_live, "lives", 1000 if LONG else 3)


def _live(rng: random.Random) -> None:
    """No last copy is dropped; who is left takes writes; and once the dead are given up, all has its copies."""
    replicas = rng.choice((1, 2, 2, 3))
    world = World(replicas + rng.randrange(3), replicas, rng)
    actions = ["down", "up", *rng.sample(["down", "up", "lost", "lost", "die", "drain", "serve", "add", "elect"], 4)]
    for _ in range(30):
        _befall(world, rng.choice(actions), writes=3)
    for _ in range(15):
        world.step()
    if sum(world.state(number) == "serving" for number in world.servers) > replicas // 2:
        assert world.write(200) == 200
    _mend(world)


@pytest.mark.timeout(3600)
def test_lives_in_which_disks_run_full_meanwhile() -> None:
    _lives(_live_cramped_and_away, "full and away", 500 if LONG else 2)


def _live_cramped_and_away(rng: random.Random) -> None:
    """No last copy is dropped; rows come to rest; servers with room take the writes; and once the dead are given up,
    all has its copies."""
    replicas = rng.choice((1, 2, 3, 3))
    world = World(replicas + rng.randrange(3), replicas, rng, rng.choice((1, GIB >> 10)), _places(rng))
    world.choose(rng.choice(sorted(STRATEGIES)))
    world.write(100)
    others = ["cramp", "make room", "down", "up", "lost", "die", "drain", "serve", "elect", "misread", "strategy"]
    actions = ["cramp", "add", *rng.sample(others, 6)]
    for _ in range(20):
        _befall(world, rng.choice(actions), writes=20)
    world.rest()
    for _ in range(replicas):
        world.add()
    world.rest()
    assert all(len(world.takers(number)) > replicas // 2 for number in range(len(world.table)))
    _mend(world)


def _befall(world: World, action: str, writes: int) -> None:
    """Something happens to any server, and some time passes. No last copy is dropped."""
    rng = world.random
    number = rng.choice(list(world.servers))
    if action in ("down", "up"):
        world.servers[number].up = action == "up"
    elif action == "cramp":
        world.servers[number].room = len(world.servers[number].blocks) + rng.choice((0, 3, 20))
    elif action == "make room":
        world.servers[number].room += 200
    elif action == "misread":
        world.servers[number].unreadable = {block for block in world.servers[number].blocks if rng.random() < 0.3}
    elif action == "strategy":
        world.choose(rng.choice(sorted(STRATEGIES)))
    elif action == "die":
        _die(world, number)
    elif action == "elect":
        world.elect()
    elif action == "add":
        if len(world.machine.servers()) < 6:
            world.add()
    else:
        _ask_for(world, action, number)
    for _ in range(rng.choice((0, 1, 2, 7))):
        world.step(asking=rng.random() < 0.5)
        world.write(rng.choice((0, 0, writes)))
    assert world.committed <= set().union(*[server.blocks for server in world.servers.values()])


def _mend(world: World) -> None:
    """All that can come back does, the dead are given up, and everything gets its copies."""
    for server in world.servers.values():
        server.up, server.unreadable = True, set()
    world.step()
    for record in world.machine.servers():
        _ask_for(world, "serve" if record.server in world.servers else "lost", record.server)
    world.settle(600)
    world.check()


def _die(world: World, number: int) -> None:
    """With what only it had, beside copies that are about to be dropped."""
    if len(world.servers) > world.replicas:
        del world.servers[number]
        rows = [{*group.servers} - {*group.leaving} for group in world.machine.groups]
        world.committed &= {
            block for other, server in world.servers.items() for block in server.blocks if other in rows[block[0]]
        }


def _ask_for(world: World, action: str, number: int) -> None:
    with suppress(FsError):  # refused
        if (change := world.healing.asked_for(action, f"s{number}", world.volume, world.fleet)) is not None:
            world.apply(CommandKind.SET_SERVER_STATE, change)


@pytest.mark.parametrize("replicas", [1, 2])
def test_who_is_being_drained_stands_in_where_nobody_else_is_left_to_write_to(replicas: int) -> None:
    world = World(replicas + 1, replicas)
    _ask_for(world, "drain", 1)
    world.step()
    world.servers[2].up = False
    world.rest()
    assert world.write(200) == 200
    world.servers[2].up = True
    world.settle()
    world.check()
    assert world.state(1) == "out" and not world.servers[1].blocks


@pytest.mark.parametrize("busy", [False, True], ids=["idle", "busy"])
@pytest.mark.parametrize("loser", [1, 4], ids=["member", "substitute"])
def test_a_lost_copy_is_made_again_while_substitutes_wait_for_those_who_are_out(loser: int, busy: bool) -> None:
    world = World(3, 3)
    for server in world.servers.values():
        server.blocks = {(number, 0) for number in range(len(world.table))}
    world.step()
    world.servers[2].up = world.servers[3].up = False
    living = [world.servers[number] for number in (1, world.add(), world.add())]
    for _ in range(int(NOOUT_S)):
        world.step()
    before = world.machine.groups
    assert all(set(group.filling) == {4, 5} for group in before)
    missing = world.healing.under_replicated(world.volume, world.view) + (loser == 1)  # substitutes count as empty
    world.servers[loser].blocks.remove((0, 0))
    for number in range(1, 60):
        for server in living if busy else ():
            server.blocks.add((0, number))
        world.step()
        assert busy or world.healing.under_replicated(world.volume, world.view) <= missing
    assert all((0, 0) in server.blocks for server in living)
    assert world.machine.groups == before and not world.healing.census.differing
