"""A mount whose placement table is old: who refuses it tells it, and what it commits is on the right replicas."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Optional
from unittest import mock

import pytest
import trio
import trio.testing

from fusefs.client.groups import Group, Run
from fusefs.client.placement import Placement
from fusefs.client.reserving import _as_old
from fusefs.client.writer import TRY_TIMEOUT_S
from metadata import api
from metadata.state.command import CommandKind, SetTable, TableItem
from node.wire.limits import BLOCK_BYTES_MAX
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO
from storage import api as storage
from storage.api import GroupRow, TableDifference, place_of

from .world import GROUPS, Gate, World, contents, submits

RDWR = os.O_RDWR


def rows_of(world: World, since: int) -> tuple[GroupRow, ...]:
    return tuple([
        GroupRow(number, group.changed, group.servers, group.filling, group.leaving)
        for number, group in enumerate(world.machine.groups) if group.changed > since
    ])


def tell(world: World, servers: Sequence[int], since: int = 0) -> None:
    """Chunk servers hear of the table."""
    epoch = world.machine.pg_epoch
    for server in servers:
        world.stores[server].known.take(
            TableDifference(place_of(since), place_of(epoch), epoch, GROUPS, rows_of(world, since))
        )


def move(world: World, row: tuple[int, ...], filling: tuple[int, ...] = ()) -> None:
    """Every group gets this row."""
    items = tuple([TableItem(group, row, filling) for group in range(GROUPS)])
    world.apply(CommandKind.SET_TABLE, SetTable(world.machine.pg_epoch, items))


def asked(world: World) -> int:
    """How often the map was asked for."""
    return sum(isinstance(request, api.GetClusterMap) for request in world.member.requests)


def holders(world: World, data: bytes) -> list[int]:
    block = storage.name_block(data)
    return [ident for ident, store in world.stores.items() if block in store.blocks]


def commits(world: World) -> list[api.Commit]:
    return [op for op in world.ops(api.Commit) if op.extents]


@pytest.mark.parametrize("size", [1000, BLOCK_BYTES_MAX])
@pytest.mark.parametrize("chain", [False, True])
async def test_a_refused_put_goes_to_the_new_replicas_at_once(size: int, chain: bool, autojump_clock: object) -> None:
    world = World(servers=6, replicas=3)
    move(world, (1, 2, 3))
    tell(world, (1, 2, 3, 4, 5, 6))
    async with world.mount(chain=chain) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"first")
        await volume.fsync(handle)
        before, epoch = asked(world), world.machine.pg_epoch
        move(world, (4, 5, 6))
        tell(world, (1, 2, 3), since=epoch)
        data = os.urandom(size)
        begun = trio.current_time()
        await volume.write(handle, 0, data)
        await volume.fsync(handle)
        assert asked(world) == before, "whoever refused said all that was needed"
        assert trio.current_time() == begun, "nobody waited"
        await trio.testing.wait_all_tasks_blocked()
        assert holders(world, data) == [4, 5, 6]
        (commit,) = commits(world)[1:]
        assert commit.pg_epoch == world.machine.pg_epoch
        assert volume.statistics()["placement"]["learned"] == 1
        await volume.release(handle)
        assert await contents(volume, attr.ino) == data


async def test_what_a_server_that_is_behind_took_is_put_again(autojump_clock: object) -> None:
    """Only one of three servers knows that the row changed; the other two would be enough for the old one."""
    world = World(servers=4, replicas=3)
    move(world, (1, 2, 3))
    tell(world, (1, 2, 3, 4))
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"first")
        await volume.fsync(handle)
        epoch = world.machine.pg_epoch
        move(world, (4, 3, 2), filling=(4,))
        tell(world, (1,), since=epoch)
        slow = Gate(lambda request: isinstance(request, storage.Put))
        for late in (2, 3):
            world.stores[late].before.append(slow)
        async with trio.open_nursery() as nursery:
            await volume.write(handle, 0, b"second")
            nursery.start_soon(volume.fsync, handle)
            await slow.reached.wait()
            await trio.testing.wait_all_tasks_blocked()
            slow.opened.set()
        assert len(commits(world)) == 2, "none was refused"
        await trio.testing.wait_all_tasks_blocked()
        assert holders(world, b"second") == [2, 3, 4]
        await volume.release(handle)


async def test_a_put_by_an_old_row_does_not_wait_for_a_server_that_hangs(autojump_clock: object) -> None:
    """One refuses and one takes it, so the third would decide; but whatever it says, the block is put again."""
    world = World(servers=4, replicas=3)
    move(world, (1, 2, 3))
    tell(world, (1, 2, 3, 4))
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"old")
        await volume.fsync(handle)
        await trio.testing.wait_all_tasks_blocked()
        epoch, begun = world.machine.pg_epoch, trio.current_time()
        move(world, (1, 2, 4), filling=(4,))
        tell(world, (1,), since=epoch)
        world.stores[3].before.append(Gate(lambda request: isinstance(request, storage.Put)))
        await volume.write(handle, 0, b"data")
        await volume.fsync(handle)
        assert trio.current_time() == begun
        await trio.testing.wait_all_tasks_blocked()
        assert holders(world, b"data") == [1, 2, 4]
        await volume.release(handle)


@pytest.mark.parametrize("row", [(1,), (1, 2)])
async def test_a_put_goes_to_the_substitute_of_a_server_that_hangs(
    row: tuple[int, ...], autojump_clock: object
) -> None:
    """Nobody refuses it, and its second try would last until the deadline: so would each sync behind it."""
    world = World(servers=3, replicas=len(row))
    move(world, row)
    world.stores[1].before.append(Gate(lambda request: isinstance(request, storage.Put)))
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        data = os.urandom(BLOCK_BYTES_MAX)
        await volume.write(handle, 0, data)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await trio.sleep(TRY_TIMEOUT_S + 1)
            move(world, (*row, 3), filling=(3,))
            moved_s = trio.current_time()
        assert trio.current_time() < moved_s + 5
        assert holders(world, data) == [*row[1:], 3]
        await volume.release(handle)


async def test_a_row_that_changes_between_put_and_commit(autojump_clock: object) -> None:
    """Nobody could tell in time: the commit is refused, and the second one has copies in the new row."""
    world = World(servers=6, replicas=3)
    move(world, (1, 2, 3))
    async with world.mount() as volume:
        gate = Gate(submits(api.Commit))
        world.member.before.append(gate)
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await gate.reached.wait()
            move(world, (4, 5, 6))
            gate.opened.set()
        assert [commit.pg_epoch for commit in commits(world)] == [2, 3]
        await trio.testing.wait_all_tasks_blocked()
        assert holders(world, b"data") == [1, 2, 3, 4, 5, 6]
        await volume.release(handle)


async def test_a_difference_that_names_a_new_server_has_the_map_asked_for(autojump_clock: object) -> None:
    world = World(servers=3, replicas=3)
    tell(world, (1, 2, 3))
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"first")
        await volume.fsync(handle)
        world.add_server(4)
        epoch, before = world.machine.pg_epoch, asked(world)
        move(world, (4, 2, 3))
        tell(world, (1, 2, 3), since=epoch)
        await volume.write(handle, 0, b"second")
        await volume.fsync(handle)
        assert asked(world) == before + 1
        await trio.testing.wait_all_tasks_blocked()
        assert holders(world, b"second") == [2, 3, 4]
        await volume.release(handle)


async def test_readers_of_a_former_member_are_not_alarmed(caplog: pytest.LogCaptureFixture) -> None:
    world = World(servers=2)
    move(world, (1,))
    tell(world, (1, 2))
    async with world.mount() as writer, world.mount() as volume:
        handle, attr = await writer.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await writer.write(handle, 0, b"data")
        await writer.fsync(handle)
        await writer.release(handle)
        await volume._placement.refresh(trio.current_time() + 10)
        epoch = world.machine.pg_epoch
        move(world, (2,))
        world.stores[2].blocks, world.stores[1].blocks = world.stores[1].blocks, {}
        tell(world, (1, 2), since=epoch)
        assert await contents(volume, attr.ino) == b"data"
        assert volume.statistics()["placement"]["learned"] == 1
        assert not world.stores[1].suspects and not caplog.records


@pytest.mark.parametrize("moved", [False, True])
async def test_late_and_repeated_differences_take_nothing_back(moved: bool) -> None:
    """An answer that carries a difference arrives after newer ones."""
    world = World(servers=4)
    move(world, (1,))
    tell(world, (1, 2, 3, 4))
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"first")
        await volume.fsync(handle)
        placement = volume._placement
        told: list[Optional[TableDifference]] = []
        for row in ((2,), (3,), (4,)):
            epoch = world.machine.pg_epoch
            move(world, row)
            tell(world, (1,), since=epoch)
            told.append(world.stores[1].known.news(2))
        for difference in (told[1], told[0], told[1], told[2], told[0], None, told[2]):
            placement.learn(difference)
        assert placement.servers_of(b"x" * 32) == (4,) and placement.pg_epoch == world.machine.pg_epoch
        assert volume.statistics()["placement"]["learned"] == 2
        if moved:
            await placement.refresh(trio.current_time() + 10)
            assert placement.servers_of(b"x" * 32) == (4,)
        await volume.release(handle)


async def test_who_waits_for_the_map_that_another_asked_for_waits_no_longer_than_he_may(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def silent(request: object, deadline: float) -> None:
        await trio.sleep_until(deadline)
        raise FsError(Code.TIMEOUT, "no answer")

    async with World(servers=1).mount() as volume:
        monkeypatch.setattr(volume._session, "call", silent)
        begin = trio.current_time()
        async with trio.open_nursery() as nursery:

            async def refresh(within_s: float) -> None:
                with pytest.raises(FsError) as error:
                    await volume._placement.refresh(begin + within_s)
                assert error.value.code is Code.TIMEOUT and trio.current_time() == pytest.approx(begin + within_s)

            for within_s in (10.0, 1.0, 5.0):
                nursery.start_soon(refresh, within_s)
                await trio.testing.wait_all_tasks_blocked()
        monkeypatch.undo()
        await volume._placement.refresh(trio.current_time() + 10)


async def test_filling_members_are_asked_last() -> None:
    """However fast they are: what they lack would have to be asked for twice."""
    world = World(servers=4, replicas=3)
    move(world, (4, 1, 2, 3), filling=(4, 1))
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        await volume.fsync(handle)
        fetcher = volume._blocks._fetcher
        orders = {tuple(fetcher.order(b"b" * 32)) for _ in range(6)}
        assert orders == {(2, 3, 4, 1), (3, 2, 4, 1)}
        now = trio.current_time()
        for server in (2, 3):
            fetcher.hedging.silent(server, 1000, 100.0, now)
            fetcher.hedging.silent(server, 1000, 100.0, now)
        assert all(fetcher.order(b"b" * 32)[2:] == [4, 1] for _ in range(6))
        await volume.release(handle)


async def test_a_wrong_epoch_from_the_future_harms_nobody() -> None:
    """A table that the metadata service never made (a broken client's word) changes no acknowledged write."""
    world = World(servers=3, replicas=3)
    tell(world, (1, 2, 3))
    for store in world.stores.values():
        store.known.heard(1 << 20)
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        await volume.fsync(handle)
        await volume.release(handle)
        assert await contents(volume, attr.ino) == b"data"
    assert len(commits(world)) == 1


@pytest.mark.parametrize("changes", [0, 1, 2])
async def test_a_row_that_the_service_has_lost_is_forgotten(changes: int, autojump_clock: object) -> None:
    """Only the mount has heard of it. The member that goes on alone gives its epoch to another change."""
    world, survivor = World(servers=3), World(servers=3)
    move(world, (1,))
    move(survivor, (1,))
    async with survivor.mount():
        pass  # it has known the session, and ended it
    move(world, (2,))
    async with world.mount() as volume:
        await volume._placement.ready(volume._session.deadline())
        world.machine = survivor.machine
        items = (TableItem(0, (3,)),)
        for _ in range(changes):
            world.apply(CommandKind.SET_TABLE, SetTable(world.machine.pg_epoch, items))
        await volume._session.renew()
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        await volume.fsync(handle)
        assert holders(world, b"data") == [1]
        assert volume._session.pg_epoch == volume._placement.pg_epoch == world.machine.pg_epoch
        await volume.release(handle)


async def test_a_commit_of_several_groups_is_as_old_as_the_oldest_put(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        committer, deadline = volume._writeback._committer, volume._session.deadline()
        early, late = [Group([Run(at, at + 1, [b"x"])], 1) for at in (BLOCK_BYTES_MAX, 0)]
        await committer.put_together([early], deadline)
        world.advance_epoch()
        await volume._session.learn_epochs(deadline)
        await committer.put_together([late], deadline)
        assert committer.message(handle.file, [late, early]).touch_epoch == early.touched.epoch < late.touched.epoch


async def test_only_groups_that_were_put_and_have_their_bytes_are_put_again() -> None:
    refused, put, under_way, failed, carried, crowded, merged = groups = [
        Group([Run(0, 1, [b"x"])], 1) for _ in range(7)
    ]
    for group in set(groups) - {under_way}:
        group.done.set()
    failed.error, carried.data, crowded.crowded, merged.runs = FsError(Code.IO, ""), [b"x"], {0}, [Run(0, 1, [])]
    assert _as_old(refused, groups[1:]) == [put]
    async with World().mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        assert not await volume._session.journal.data.put_again(handle.file, merged, Code.STALE_EPOCH, ())


async def test_a_commit_that_is_refused_for_its_epoch_is_not_made_again_without_end(autojump_clock: object) -> None:
    async with World().mount() as volume:
        with pytest.raises(FsError, match="last: STALE_EPOCH"):
            await volume._writeback._committer.put_again((), Code.STALE_EPOCH, trio.current_time())


async def test_a_server_that_is_back_with_another_key_is_dialled_anew() -> None:
    session, dial = mock.AsyncMock(take_epochs=mock.Mock()), mock.AsyncMock()
    dial.return_value.close = mock.Mock()
    placement = Placement(session, dial)
    for key in ("old", "old", "new"):
        record = api.ServerRecord(1, b"", "storage-1", "ipc://s1", "", "", 1.0, 0, "serving", public_key=key)
        session.call.return_value.body = api.ClusterMap(
            pg_epoch=1, gc_epoch=1, replicas=1, servers=(record,), table=((1,),)
        )
        await placement.refresh(trio.current_time() + 10)
        await placement.call(1, None, (), 1)
    assert [call.args[0].public_key for call in dial.call_args_list] == ["old", "new"]


@pytest.mark.parametrize("told_by", ["leader", "chunk server"])
async def test_a_server_that_has_left_its_last_row_is_hung_up_on(told_by: str) -> None:
    session, callers = mock.AsyncMock(take_epochs=mock.Mock()), {n: mock.AsyncMock(close=mock.Mock()) for n in (1, 2)}
    placement = Placement(session, mock.AsyncMock(side_effect=lambda record: callers[record.server]))
    records = tuple([api.ServerRecord(n, b"", f"s{n}", f"ipc://s{n}", "", "", 1.0, 0, "serving") for n in callers])
    for epoch, table in enumerate([((1,), (1,)), ((2,), (2, 1)), ((2,), (2,))], 1):
        assert not callers[1].close.called
        if epoch == 1 or told_by == "leader":
            session.call.return_value.body = api.ClusterMap(epoch, 1, 1, records, table)
            await placement.refresh(trio.current_time() + 10)
        else:
            rows = tuple([GroupRow(group, epoch, row) for group, row in enumerate(table)])
            placement.learn(TableDifference(place_of(epoch - 1), place_of(epoch), epoch, 2, rows))
        for server in table[1]:
            await placement.call(server, None, (), 1)
    assert callers[1].close.called and not callers[2].close.called
