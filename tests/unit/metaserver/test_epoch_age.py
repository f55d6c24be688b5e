"""Space comes back however often members start anew or take turns at leading, and no epoch is shorter for it."""

from __future__ import annotations

from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from metadata.server.collector import Collector
from metadata.server.epoch_age import EpochAge, kept_in
from metadata.server.fleet import Fleet
from metadata.state.command import AdoptBlocks, AdvanceEpoch, CommandKind
from node.host.cluster import MetadataOptions
from node.wire.errors import Code, FsError
from node.wire.limits import GC_CALL_S, GC_INTERVAL_S
from storage import api as storage
from storage.store import EPOCH_MAX
from tests.sim.disk import FaultDisk
from tests.sim.gc_world import Deposed, GcWorld, Leading
from tests.unit.metaserver.world import Session, world

DATA = b"of a writer that died"


class Littered(GcWorld):
    """Its servers have a block that nobody knows of. ``advances``: when epochs began."""

    def __post_init__(self) -> None:
        self.advances: list[float] = []
        super().__post_init__()
        block, frame = storage.encode_block(DATA)
        for store in self.reals:
            store.put(storage.Put((storage.BlockInfo(block, len(DATA)),), 1), [frame])

    def apply(self, kind: CommandKind, body: msgspec.Struct) -> Any:
        if kind is CommandKind.ADVANCE_EPOCH:
            self.advances.append(trio.current_time())
        return super().apply(kind, body)

    async def member(self, disk: FaultDisk, group: Leading, *, deaf_s: float = 0, away: int = 0) -> None:
        """Be one process of a member. It hears no chunk server for ``deaf_s``, and the one that is ``away`` never."""
        heard_s = trio.current_time() + deaf_s

        def fleet() -> Fleet:
            made = self.fleet()
            for server in list(made.beats):
                if server == away or trio.current_time() < heard_s:
                    made.forget(server)
            return made

        with kept_in(disk, "/AGE") as file:
            await Collector(group, self.machine, fleet, self.call_server, interval_s=GC_INTERVAL_S).run(file)

    def shortest_epoch_s(self) -> float:
        return min(later - earlier for earlier, later in pairwise(self.advances))


@pytest.mark.parametrize("life_s", [13, 59])
async def test_a_member_that_always_restarts_collects(autojump_clock: MockClock, life_s: int) -> None:
    made, disk = Littered(), FaultDisk()
    while trio.current_time() < 10 * GC_INTERVAL_S:
        with trio.move_on_after(life_s):
            await made.member(disk, made.leading, deaf_s=7)
    assert not any(store.live() for store in made.reals)
    assert made.shortest_epoch_s() >= GC_INTERVAL_S


async def test_what_a_full_log_has_not_taken_is_listed_again(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = Littered()
    collector = Collector(made.leading, made.machine, made.fleet, made.call_server, interval_s=GC_INTERVAL_S)
    propose = made.leading.propose

    async def full(kind: CommandKind, body: msgspec.Struct) -> None:
        if kind is CommandKind.ADOPT_BLOCKS:
            raise FsError(Code.MEMBER_FULL)
        await propose(kind, body)

    for proposing, left in (full, 1), (propose, 0):
        monkeypatch.setattr(made.leading, "propose", proposing)
        for _ in range(6):
            await collector.round()
        assert [len(store.live()) for store in made.reals] == [left] * 3


async def test_a_deposed_leader_confirms_nothing_that_its_old_state_knows(autojump_clock: MockClock) -> None:
    """The next one has collected the block meanwhile, and a writer that died has brought it back."""
    made, old = Littered(), Littered()
    old.apply(CommandKind.ADOPT_BLOCKS, AdoptBlocks((storage.name_block(DATA),)))
    for each in (made, old):
        for _ in range(2):
            each.apply(CommandKind.ADVANCE_EPOCH, AdvanceEpoch(each.machine.gc_epoch))

    async def only_listing(record: Any, request: Any, data: Any = (), *, timeout_s: float) -> Any:
        if isinstance(request, storage.Delete):
            raise FsError(Code.UNREACHABLE)
        return await made.call_server(record, request, timeout_s=timeout_s)

    with suppress(FsError):
        await Collector(Deposed(old), old.machine, made.fleet, only_listing, interval_s=GC_INTERVAL_S).round()
    collector = Collector(made.leading, made.machine, made.fleet, made.call_server, interval_s=GC_INTERVAL_S)
    assert (await collector.round()).adopted


async def test_a_server_that_is_away_does_not_hold_up_the_others(autojump_clock: MockClock) -> None:
    made, disk = Littered(), FaultDisk()
    while trio.current_time() < 12 * GC_INTERVAL_S:
        with trio.move_on_after(40):
            await made.member(disk, made.leading, away=3)
    assert [len(store.live()) for store in made.reals] == [0, 0, 1]


async def test_what_a_slow_server_has_deleted_is_not_begun_anew_by_each_leader(autojump_clock: MockClock) -> None:
    """Nobody leads for as long as that server takes for a page of candidates."""
    async def slowly(request: object) -> None:
        if isinstance(request, storage.Delete):
            await trio.sleep(GC_CALL_S / 2)

    made, disk = Littered(), FaultDisk()
    for number in range(200):
        block, frame = storage.encode_block(data := b"%d" % number)
        made.reals[2].put(storage.Put((storage.BlockInfo(block, len(data)),), 1), [frame])
    made.reals[2].before.append(slowly)
    while trio.current_time() < 10 * GC_INTERVAL_S:
        with trio.move_on_after(19):
            await made.member(disk, made.leading)
    assert [len(store.live()) for store in made.reals] == [0, 0, 0]
    assert not made.machine.candidates(1 << 30)


@pytest.mark.parametrize("first", [0, 1])
async def test_members_that_take_turns_collect_at_the_pace_of_one(autojump_clock: MockClock, first: int) -> None:
    """Each leads just when its own minute is over; or just not."""
    made = Littered()
    groups = Leading(made), Leading(made)
    async with trio.open_nursery() as nursery:
        for turn in range(14):
            for at, group in enumerate(groups):
                group.leads = (turn + first) % 2 == at
            if turn < 2:
                nursery.start_soon(made.member, FaultDisk(), groups[turn])
            await trio.sleep(GC_INTERVAL_S / 2 + (0.25 if turn < 2 else 0))  # never at the moment of a look
        nursery.cancel_scope.cancel()
    assert not any(store.live() for store in made.reals)
    assert made.shortest_epoch_s() >= GC_INTERVAL_S


async def test_a_round_that_another_leader_overtook_ends_no_epoch() -> None:
    made = Littered()

    async def slow(*args: Any, **options: Any) -> Any:
        made.apply(CommandKind.ADVANCE_EPOCH, AdvanceEpoch(1))
        return await made.call_server(*args, **options)

    await Collector(made.leading, made.machine, made.fleet, slow, interval_s=GC_INTERVAL_S).round()
    assert made.machine.gc_epoch == 2


@pytest.mark.parametrize("touched", [10_000, EPOCH_MAX])
async def test_a_state_from_a_backup_catches_up_with_the_epochs_of_chunk_servers(touched: int) -> None:
    """They list nothing behind a younger record, and compact nothing that was not listed. But epochs must not end."""
    made = Littered()
    for store in made.reals:
        store.touch(storage.Touch((storage.name_block(DATA),), touched))
    await made.collect(6)
    if touched == EPOCH_MAX:
        assert made.machine.gc_epoch < 10
    else:
        made.check_nothing_stays()
        assert not any(store.real.unconfirmed_bytes for store in made.reals)


def test_only_what_was_seen_of_this_epoch_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise FsError(Code.NO_SPACE)

    def after_a_start(epoch: int) -> bool:
        with kept_in(disk, "/AGE") as file:
            return EpochAge(file, 60, 1e9).ripe(epoch, 1e9 + 20)

    disk = FaultDisk()
    with kept_in(disk, "/AGE") as file:
        age = EpochAge(file, 60, 0)
        assert not age.ripe(7, 100) and not age.ripe(7, 140)
        content = disk.read("/AGE")
        with monkeypatch.context() as patch:
            patch.setattr(type(file), "pwrite", full)
            assert age.ripe(7, 160), "a full disk needs its garbage collected most of all"
    assert after_a_start(7) and not after_a_start(8)
    for bit in range(8 * len(content)):
        disk.write("/AGE", content)
        disk.flip("/AGE", *divmod(bit, 8))
        assert not after_a_start(7)


async def test_a_whole_member_counts_on_after_a_crash(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with world(tmp_path, start=False) as made:
        made.config = msgspec.structs.replace(made.config, metadata=MetadataOptions(gc_interval=6))
        await made.start(1)
        await Session.open(made)
        collector = made.parts(1).collector
        await collector._group.propose(CommandKind.ADOPT_BLOCKS, AdoptBlocks((bytes(32),)))
        for life in count():
            node = made[1].node
            assert node is not None and life < 4
            await trio.sleep(4)
            if node.machine.gc_epoch > 1:
                break
            await made.running[1].crash()
            await made.start(1)
