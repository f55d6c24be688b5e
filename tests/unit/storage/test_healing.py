"""Orders about groups, carried out between chunk servers on a network and disks in memory."""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable
from random import Random
from typing import Any
from unittest import mock

import pytest
import trio
import trio.testing

from node.rpc.client import Connection
from node.wire.errors import Code, FsError
from node.wire.limits import SYNC_CALL_S, SYNC_PAUSE_S_MAX, SYNC_PAUSE_S_MIN, SYNC_UNASKED_ROUNDS_MAX
from storage import api
from storage.block import without_sums
from storage.entry import Entry, State
from storage.order import group_of
from storage.records import Kind
from storage.scrubbing import Scrubber
from storage.segments import segment_name
from storage.server.pacer import Pacer
from storage.store import Operation
from storage.syncing import GroupSync
from storage.table import GroupRow, TableDifference, place_of
from tests.unit.storage.cluster import ChunkServer, chunk_servers
from tests.unit.storage.stores import open_store, plain
from tests.unit.storage.test_service import get, send

GROUPS = 4


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110  of two servers, in steps that no event names
            await trio.sleep(0.01)


def order(group: int, sources: tuple[int, ...], number: int = 1, epoch: int = 5) -> api.SyncGroup:
    return api.SyncGroup(number, group, GROUPS, epoch, sources)


async def sync_all(server: ChunkServer, sources: tuple[int, ...], number: int = 1) -> list[api.GroupReport]:
    """Order all groups and return the reports when all are complete."""
    for group in range(GROUPS):
        server.healing.take(order(group, sources, number))
    found: dict[int, api.GroupReport] = {}

    def heard() -> bool:
        for report in server.reports():
            assert isinstance(report, api.GroupReport)
            found[report.group] = report
        return len(found) == GROUPS and all(report.complete for report in found.values())

    await until(heard)
    return [found[group] for group in range(GROUPS)]


async def fill(server: ChunkServer, datas: list[bytes], epoch: int = 1) -> None:
    for at in range(0, len(datas), 100):
        reply = await send(server.client, datas[at : at + 100], epoch)
        assert set(reply.codes) == {0}


def flip(server: ChunkServer, block: bytes) -> None:
    """Damage the last byte of a block's pieces."""
    entry = server.store.locate(block)
    file = server.disk.open(segment_name(entry.segment))
    at = entry.offset + without_sums(entry.stored, entry.plain) - 1
    file.pwrite([bytes([file.pread(1, at)[0] ^ 0x55])], at)


async def test_an_empty_server_becomes_complete() -> None:
    datas = [plain(seed, 3000) for seed in range(500)] + [plain(seed, 1 << 20) for seed in range(3, 6)]
    async with chunk_servers(3) as (one, two, three):
        await fill(one, datas, 2)
        await fill(two, datas[:300], 4)
        reports = await sync_all(three, (1, 2, 3))
        assert three.store.block_count == len(datas)
        assert sum(report.pulled for report in reports) == len(datas)
        assert {report.missing for report in reports} == {0}
        for seed, epoch in ((0, 4), (299, 4), (300, 2), (501, 2)):
            entry = three.store.locate(api.name_block(datas[seed]))
            assert entry.epoch == epoch, "the highest touch epoch among the sources"
        assert await get(three.client, *[api.BlockRange(api.name_block(data)) for data in datas[:5]]) == datas[:5]
        for report in reports:
            digest = (await one.client.call(api.GroupDigests(GROUPS, (report.group,)))).body.digests[0]
            assert (report.blocks, report.digest) == (digest.blocks, digest.digest)


async def test_orders_that_are_done_are_not_counted() -> None:
    async with chunk_servers(2) as (one, two):
        await fill(one, [plain(seed) for seed in range(20)])
        await sync_all(two, (1,))
        assert not two.healing.statistics()["orders"]
        two.healing.take(api.DropGroup(2, 0, GROUPS, 6))
        assert two.healing.statistics()["orders"] == 1
        await until(lambda: not two.healing.statistics()["orders"])


async def test_the_last_of_many_sources_is_read_too() -> None:
    """The leader takes every source that it has named for read, and lets it drop the group."""
    async with chunk_servers(20) as (first, *_, last):
        await fill(last, [plain(seed) for seed in range(20)])
        await sync_all(first, tuple(range(2, 21)))
        assert first.store.block_count == 20


async def test_what_was_pulled_is_durable() -> None:
    datas = [plain(seed) for seed in range(40)]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas, 3)
        await sync_all(two, (1,))
        disk = two.disk
        expected = {api.name_block(data): 3 for data in datas}
    disk.crash(Random(1))
    again = open_store(disk, segment_bytes=1 << 26)
    assert {name: again.locate(name).epoch for name in expected} == expected


async def test_what_was_pulled_has_the_checksums_of_its_pages() -> None:
    data = plain(1, 1 << 20)
    name, encoded = api.encode_block(data)
    async with chunk_servers(2) as (one, two):
        await fill(one, [data])
        await sync_all(two, (1,))
        entry = two.store.locate(name)
        assert two.store.journal.segments.read(entry.segment, entry.stored, entry.offset) == encoded


async def test_what_others_were_told_of_a_block_is_learnt_with_it() -> None:
    """A deletion of before that touch would otherwise take the copy here."""
    datas = [plain(seed) for seed in range(20)]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas, 6)
        await fill(two, datas, 2)
        two.store.commit([Operation(Kind.DELETE, api.name_block(datas[0]), 2)])
        await sync_all(two, (1,))
        found = [two.store.locate(api.name_block(data)) for data in datas]
        assert {(entry.epoch, entry.state) for entry in found} == {(6, State.LIVE)}
        assert two.healing.statistics()["pulled"] == 0


async def test_an_order_repeated_is_done_once_and_told_again() -> None:
    async with chunk_servers(2) as (one, two):
        await fill(one, [plain(seed) for seed in range(20)])
        await sync_all(two, (1,))
        await until(lambda: two.finished == GROUPS)
        assert two.reports() == [], "what was acknowledged is not told again"
        again = await sync_all(two, (1,))
        assert two.finished == GROUPS, "the same number: the same work"
        assert {report.complete for report in again} == {True}
        await sync_all(two, (1,), number=2)
        await until(lambda: two.finished == 2 * GROUPS)


async def test_late_and_impossible_orders() -> None:
    async with chunk_servers(2) as (one, two):
        data = plain(1)
        await fill(one, [data])
        await fill(two, [data])
        group = group_of(api.name_block(data), GROUPS)
        two.healing.take(order(group, (1,), epoch=5))
        two.healing.take(order(group, (), number=9, epoch=4))  # late
        two.healing.take(api.DropGroup(3, group, GROUPS, 4))
        two.healing.take(api.DropGroup(3, group, GROUPS, 5))  # the row of this epoch has it
        two.healing.take(api.SyncGroup(1, 7, 3, 5, (1,)))
        two.healing.take(api.DropGroup(1, 64, 64, 5))
        await until(lambda: two.finished == 1)
        (report,) = two.reports()
        assert isinstance(report, api.GroupReport)
        assert (report.order, report.pg_epoch, report.complete) == (1, 5, True)
        assert two.store.block_count == 1


async def test_a_source_with_damage_costs_a_try_elsewhere(caplog: pytest.LogCaptureFixture) -> None:
    datas = [plain(seed) for seed in range(100)]
    names = [api.name_block(data) for data in datas]
    async with chunk_servers(3) as (one, two, three):
        await fill(one, datas)
        await fill(two, datas)
        for name in names[:10]:
            flip(one, name)
        for name in names[10:20]:
            flip(two, name)
        await sync_all(three, (1, 2))
        assert await get(three.client, *map(api.BlockRange, names)) == datas
    told = [record for record in caplog.records if "as a source" in record.message]
    assert len(told) <= 2 * GROUPS, "one line for a source and group, not for each block"


async def test_a_source_that_sends_other_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """What hashes to another name is not stored, whatever its checksums say."""
    datas = [plain(seed) for seed in range(30)]
    names = [api.name_block(data) for data in datas]
    async with chunk_servers(3) as (one, two, three):
        await fill(one, datas)
        await fill(two, datas)
        real = type(one.store).fetch
        frame = one.store.fetch(names[0])

        def lie(store: Any, *arguments: Any) -> bytes:
            return frame if store is one.store else real(store, *arguments)

        monkeypatch.setattr(type(one.store), "fetch", lie)
        await sync_all(three, (1, 2))
        assert await get(three.client, *map(api.BlockRange, names)) == datas


@pytest.mark.parametrize("block, epoch", [(None, 1 << 32), (b"", 1)])
async def test_a_source_that_lists_what_cannot_be(
    monkeypatch: pytest.MonkeyPatch, block: bytes | None, epoch: int
) -> None:
    datas = [plain(seed) for seed in range(30)]
    async with chunk_servers(3) as (one, two, three):
        await fill(one, datas)
        await fill(two, datas)
        real = type(one.store).group_blocks

        def lie(store: Any, *arguments: Any) -> list[tuple[bytes, Entry]]:
            found = real(store, *arguments)
            return [(block or b, e._replace(epoch=epoch)) for b, e in found] if store is one.store else found

        monkeypatch.setattr(type(one.store), "group_blocks", lie)
        for group in range(GROUPS):
            three.healing.take(order(group, (1, 2)))
        await until(lambda: three.store.block_count == len(datas))
        assert await get(three.client, *[api.BlockRange(api.name_block(data)) for data in datas]) == datas


async def test_a_source_that_answers_with_an_error_of_a_newer_release(monkeypatch: pytest.MonkeyPatch) -> None:
    async with chunk_servers(3) as (one, two, three):
        await fill(one, [plain(1)])
        await fill(two, [plain(1)])
        real = type(one.store).fetch

        def newer(store: Any, *arguments: Any) -> bytes:
            if store is one.store:
                raise FsError(999)
            return real(store, *arguments)

        monkeypatch.setattr(type(one.store), "fetch", newer)
        await sync_all(three, (1, 2))


async def test_a_source_that_is_down_is_named_and_waited_for() -> None:
    async with chunk_servers(3) as (one, two, three):
        data = plain(1)
        await fill(one, [data])
        three.peers.update([api.ServerAddress(1, one.address), api.ServerAddress(2, "nobody-there")])
        group = group_of(api.name_block(data), GROUPS)
        three.healing.take(order(group, (1, 2)))
        found: list[api.Report] = []
        await until(lambda: bool(found.extend(three.reports()) or any(getattr(r, "failed", ()) for r in found)))
        report = next(r for r in found if isinstance(r, api.GroupReport) and r.failed)
        assert (report.complete, report.failed) == (False, (2,))
        await until(lambda: three.store.block_count == 1)
        three.peers.update([api.ServerAddress(1, one.address), api.ServerAddress(2, two.address)])
        await until(lambda: three.finished == 1)


async def test_an_order_that_fails_is_given_up_when_nobody_repeats_it(autojump_clock: object) -> None:
    async with chunk_servers(1) as (one,):
        for _ in range(2 * SYNC_UNASKED_ROUNDS_MAX):
            one.healing.take(order(0, (9,)))
            await trio.sleep(2 * SYNC_PAUSE_S_MAX)
            assert one.healing.statistics()["orders"] == 1
        with trio.fail_after(1000 * SYNC_PAUSE_S_MAX):
            while one.healing.statistics()["orders"]:
                time.sleep(0.01)  # the clock does not wait for threads
                await trio.sleep(SYNC_PAUSE_S_MAX)


async def test_pulls_get_the_time_that_a_slow_line_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    call = Connection.call

    async def slowly(connection: Connection, request: Any, *more: Any, timeout_s: float) -> Any:
        if isinstance(request, api.Get) and timeout_s < 3 * SYNC_CALL_S:
            raise FsError(Code.TIMEOUT)
        return await call(connection, request, *more, timeout_s=timeout_s)

    async with chunk_servers(2) as (one, two):
        await fill(one, [plain(1)])
        monkeypatch.setattr(Connection, "call", slowly)
        await sync_all(two, (1,))
        assert two.store.block_count == 1


async def test_damage_found_later_is_mended_from_the_sources() -> None:
    datas = [plain(seed) for seed in range(20)]
    names = [api.name_block(data) for data in datas]
    async with chunk_servers(2) as (one, two):
        token = trio.lowlevel.current_trio_token()
        two.store.on_damage = lambda block: token.run_sync_soon(two.healing.damaged, block)
        await fill(one, datas)
        await sync_all(two, (1,))
        for name in names[:5]:
            flip(two, name)
        codes = await get(two.client, *map(api.BlockRange, names))
        assert codes[:5] == [Code.CORRUPT_BLOCK] * 5 and codes[5:] == datas[5:]
        await until(lambda: all(two.store.find(name)[-1] == State.LIVE for name in names))
        assert await get(two.client, *map(api.BlockRange, names)) == datas


async def test_a_reading_that_has_passed_a_damaged_copy_is_at_no_moment_told_as_complete() -> None:
    """A heartbeat may go out between its end and the next one's beginning, and the leader takes nothing back."""
    name, digested = api.name_block(plain(1)), GroupSync.digested

    def then_damaged(*arguments: Any, **options: Any) -> None:
        digested(*arguments, **options)
        if not two.store.statistics()["corrupt"]:
            two.store.damaged(name, two.store.locate(name), "it has rotted")
            two.healing.damaged(name)

    async with chunk_servers(2) as (one, two):
        for server in (one, two):
            await fill(server, [plain(1)])
        with mock.patch.object(GroupSync, "digested", then_damaged), trio.fail_after(60):
            two.healing.take(api.SyncGroup(1, 0, 1, 5, (1,)))
            while not any(isinstance(told, api.GroupReport) and told.complete for told in two.reports()):
                await trio.lowlevel.checkpoint()
        assert two.store.statistics()["corrupt"] and two.store.intact(name)


async def test_a_full_server_says_what_it_lacks() -> None:
    datas = [plain(seed, 30_000) for seed in range(1, 30)]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas)
        two.store.options.capacity_bytes = 200_000
        for group in range(GROUPS):
            two.healing.take(order(group, (1,)))
        lacking: dict[int, int] = {}

        def heard() -> bool:
            lacking.update({report.group: report.missing for report in two.reports()})
            return sum(lacking.values()) + two.store.block_count == len(datas) and two.store.block_count > 3

        await until(heard)
        two.store.options.capacity_bytes = 0
        await until(lambda: two.store.block_count == len(datas))


async def test_a_full_server_pulls_nothing_that_it_cannot_keep() -> None:
    """Once: a whole group in each round, for as long as the disk was full."""
    datas = [plain(seed, 30_000) for seed in range(1, 30)]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas)
        two.store.options.capacity_bytes = 1
        two.healing.take(api.SyncGroup(1, 0, 1, 5, (1,)))
        await until(lambda: [report.missing for report in two.reports()] == [len(datas)])
        assert one.store.statistics()["fetched"] == 0
        two.store.options.capacity_bytes = 0
        await until(lambda: two.store.block_count == len(datas))


async def test_dropped_blocks_go_to_quarantine() -> None:
    datas = [plain(seed) for seed in range(700)]
    async with chunk_servers() as (one,):
        await fill(one, datas, 3)
        names = [api.name_block(data) for data in datas]
        mine = [name for name in names if group_of(name, 2) == 1]
        one.healing.take(api.DropGroup(1, 1, 2, 7))
        await until(lambda: one.finished == 1)
        (report,) = one.reports()
        assert report == api.DropReport(1, 1, 2, 7, 0)
        assert one.store.block_count == len(names) - len(mine)
        assert one.store.quarantined_bytes > 0
        assert one.store.locate(mine[0]).state == State.QUARANTINED, "still readable"
        assert one.store.journal.at.epoch_max == 3
        one.healing.take(api.SyncGroup(2, 1, 2, 8, ()))
        one.healing.take(api.DropGroup(3, 1, 2, 8))
        await until(lambda: one.finished == 2)
        assert isinstance(one.reports()[0], api.GroupReport)


async def test_a_group_that_comes_back_does_not_rest_on_what_rotted_in_quarantine() -> None:
    """The other server drops its good copy next."""
    datas = [plain(seed) for seed in range(8)]
    names = [api.name_block(data) for data in datas]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas)
        await fill(two, datas)
        await one.client.call(api.Delete(tuple(names), 1))
        flip(one, names[3])
        assert sum(report.pulled for report in await sync_all(one, (2,))) == 1
        assert await get(one.client, *map(api.BlockRange, names)) == datas


@pytest.mark.parametrize("shared", [8, 5], ids=["moved", "withdrawn"])
@pytest.mark.parametrize("changed", [5, 4], ids=["known", "behind"])
async def test_the_only_one_to_stay_does_not_rest_on_copies_that_have_rotted(shared: int, changed: int) -> None:
    datas = [plain(seed) for seed in range(8)]
    names = [api.name_block(data) for data in datas]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas)
        await fill(two, datas[:shared])
        flip(one, names[3])
        row = GroupRow(0, changed, (1, 2), (), (2,) if changed == 5 else ())
        one.table.take(TableDifference((0, 0), place_of(changed), changed, 1, (row,)))
        one.healing.take(api.SyncGroup(1, 0, 1, 5, (2,)))
        await _told(one, lambda report: report.complete)
        assert await get(one.client, *map(api.BlockRange, names)) == datas


async def test_a_copy_that_cannot_be_read_at_the_moment_does_not_count_as_checked() -> None:
    data = plain(1)
    name = api.name_block(data)
    async with chunk_servers(2) as (one, two):
        await fill(one, [data])
        await fill(two, [data])
        flip(one, name)
        one.table.take(TableDifference((0, 0), place_of(5), 5, 1, (GroupRow(0, 5, (1, 2), (), (2,)),)))
        with mock.patch.object(one.store.journal.segments, "read", side_effect=OSError(errno.EMFILE, "none")) as read:
            one.healing.take(api.SyncGroup(1, 0, 1, 5, (2,)))
            await until(lambda: read.called)
        await _told(one, lambda report: report.complete)
        assert await get(one.client, api.BlockRange(name)) == [data]


async def test_a_disk_that_writes_and_does_not_read_gets_a_block_ever_more_seldom(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Each new copy is found damaged, and pulled again. The one that leaves has to keep the only good one."""
    autojump_clock.autojump_threshold = 0.05  # threads work meanwhile
    data, token, found = plain(1), trio.lowlevel.current_trio_token(), trio.Semaphore(0)

    def damaged(block: bytes) -> None:
        one.healing.damaged(block)
        found.release()

    async with chunk_servers(2) as (one, two):
        one.store.on_damage = lambda block: token.run_sync_soon(damaged, block)
        await fill(one, [data])
        await fill(two, [data])
        one.table.take(TableDifference((0, 0), place_of(5), 5, 1, (GroupRow(0, 5, (1, 2), (), (2,)),)))
        with mock.patch.object(one.store.journal.segments, "read", side_effect=OSError(errno.EIO, "bad")):
            begun_s = trio.current_time()
            one.healing.take(api.SyncGroup(1, 0, 1, 5, (2,)))
            with trio.fail_after(SYNC_PAUSE_S_MAX):
                for _ in range(5):
                    await found.acquire()
            assert not one.finished and trio.current_time() - begun_s >= (1 + 2 + 4) * SYNC_PAUSE_S_MIN
            (told,) = one.reports()
            assert isinstance(told, api.GroupReport) and told.spoiled and not told.stuck
        await trio.sleep(SYNC_PAUSE_S_MAX)
        await _told(one, lambda report: report.complete and not report.spoiled)
        assert await get(one.client, api.BlockRange(api.name_block(data))) == [data]


@pytest.mark.parametrize("servers, read", [((1, 2), 3), ((1, 2, 3), 0)], ids=["alone", "with another"])
async def test_own_copies_are_read_only_where_no_other_stays_and_once(servers: tuple[int, ...], read: int) -> None:
    """Not all of a server that is back after an outage, and not in each round of an order that does not get on."""
    datas = [plain(seed) for seed in range(9)]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas[:8])
        await fill(two, datas[5:])
        one.store.options.capacity_bytes = 1
        one.table.take(TableDifference((0, 0), place_of(5), 5, 1, (GroupRow(0, 5, servers, (), (2,)),)))
        one.healing.take(api.SyncGroup(1, 0, 1, 5, (2,)))
        await _told(one, lambda report: report.stuck)
        await trio.sleep(2 * SYNC_PAUSE_S_MIN)
        assert one.store.statistics()["fetched"] == read


@pytest.mark.parametrize("size", [1000, 200_000])
@pytest.mark.parametrize("deleted", [False, True])
async def test_a_put_replaces_a_copy_that_has_rotted_unnoticed(size: int, deleted: bool) -> None:
    datas = [plain(1, size), plain(2, size)]
    names = [api.name_block(data) for data in datas]
    async with chunk_servers() as (one,):
        await fill(one, datas)
        if deleted:
            await one.client.call(api.Delete(tuple(names), 1))
        flip(one, names[0])
        await fill(one, datas + datas)
        assert await get(one.client, *map(api.BlockRange, names)) == datas
        assert one.store.statistics()["stored"] == 3, "only the bad one anew, and once"


async def test_a_group_is_dropped_when_a_full_disk_has_room_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader repeats the order that is known; nothing else begins it anew."""
    monkeypatch.setattr("storage.server.healing.DROP_PAUSE_S", 0.02)
    async with chunk_servers() as (one,):
        await fill(one, [plain(seed) for seed in range(8)])
        drop = api.DropGroup(1, 0, 1, 7)
        capacity_bytes, one.disk.capacity_bytes = one.disk.capacity_bytes, 0
        one.healing.take(drop)
        await until(lambda: one.store.statistics()["refused"] > 0)
        assert one.store.block_count == 8 and not one.finished
        one.disk.capacity_bytes = capacity_bytes
        one.healing.take(drop)
        await until(lambda: one.finished == 1)
        assert not one.store.block_count


async def test_work_is_bounded_and_others_have_their_turn() -> None:
    """Groups whose source is down do not keep the others waiting."""
    async with chunk_servers(2) as (one, two):
        await fill(one, [plain(seed) for seed in range(64)])
        two.peers.update([api.ServerAddress(1, one.address), api.ServerAddress(9, "nobody-there")])
        for group in range(32):
            two.healing.take(api.SyncGroup(1, group, 64, 1, (9,)))
        for group in range(32, 64):
            two.healing.take(api.SyncGroup(1, group, 64, 1, (1,)))
        await until(lambda: two.finished == 32)
        assert len(two.healing.reports(10)) == 10


async def test_the_rate_is_kept(autojump_clock: trio.testing.MockClock) -> None:
    pacer = Pacer(1000)
    started = trio.current_time()

    async def work(sizes: list[int]) -> None:
        for size in sizes:
            await pacer.spend(size)

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(work, [500] * 5)
    assert 9.4 <= trio.current_time() - started <= 10.1, "10,000 bytes, the last of them paid in advance"


async def _told(server: ChunkServer, condition: Callable[[api.GroupReport], bool]) -> None:
    await until(lambda: any(isinstance(one, api.GroupReport) and condition(one) for one in server.reports()))


def _read_again(server: ChunkServer) -> None:
    scrubber = Scrubber(server.store, clock=lambda: 0.0)  # no pass is due
    while scrubber.step():
        pass


@pytest.mark.parametrize("others_are_there", [False, True])
async def test_a_group_is_not_complete_without_what_its_source_cannot_read(others_are_there: bool) -> None:
    """The source would leave and drop them: a loose cable during a drain would cost the only copies."""
    datas = [plain(seed) for seed in range(20)]
    names = [api.name_block(data) for data in datas]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas)
        one.disk.broken_reads = True
        if others_are_there:  # so that the digests are the same
            await fill(two, datas[5:])
            await get(one.client, *map(api.BlockRange, names[:5]))
        two.healing.take(api.SyncGroup(1, 0, 1, 5, (1,)))
        await _told(two, lambda report: report.stuck)
        _read_again(one)
        await trio.sleep(2 * SYNC_PAUSE_S_MIN)
        assert not two.finished
        one.disk.broken_reads = False
        _read_again(one)
        await _told(two, lambda report: report.complete and not report.stuck)
        assert await get(two.client, *map(api.BlockRange, names)) == datas


async def test_what_was_read_twice_and_is_bad_holds_nothing_up() -> None:
    datas = [plain(seed) for seed in range(20)]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas)
        flip(one, api.name_block(datas[0]))
        two.healing.take(api.SyncGroup(1, 0, 1, 5, (1,)))
        await _told(two, lambda report: report.stuck)
        _read_again(one)
        await _told(two, lambda report: report.complete)
        assert two.store.block_count == len(datas) - 1


@pytest.mark.parametrize("row", [GroupRow(0, 6, (1,)), GroupRow(0, 6, (1, 2), (), (2,))], ids=["gone", "leaving"])
async def test_who_was_withdrawn_does_not_go_on_when_it_has_room_again(row: GroupRow) -> None:
    """It would run full of a group that is not its own."""
    async with chunk_servers(2) as (one, two):
        await fill(one, [plain(seed) for seed in range(5)])
        two.store.options.capacity_bytes = 1
        two.healing.take(api.SyncGroup(1, 0, 1, 5, (1,)))
        await _told(two, lambda report: report.stuck)
        two.table.take(TableDifference((0, 0), place_of(6), 6, 1, (row,)))
        two.store.options.capacity_bytes = 0
        await until(lambda: not two.healing.statistics()["orders"])
        assert not two.store.block_count


async def test_a_group_that_comes_back_does_not_rest_on_what_is_being_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deletions show only when the disk has synced them; until then the sums are those of the source."""
    monkeypatch.setattr("storage.server.committer.INLINE_BYTES_MAX", -1)
    datas = [plain(seed) for seed in range(8)]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas)
        await fill(two, datas)
        syncing, synced, sync = threading.Event(), threading.Event(), two.store.journal.segments.sync

        def slowly() -> None:
            syncing.set()
            synced.wait(10)
            sync()

        monkeypatch.setattr(two.store.journal.segments, "sync", slowly)
        two.healing.take(api.DropGroup(1, 0, 1, 7))
        await until(syncing.is_set)
        two.healing.take(api.SyncGroup(2, 0, 1, 8, (1,)))
        await trio.sleep(0.1)
        synced.set()
        await until(lambda: two.finished == 2)
        (report,) = two.reports()
        assert isinstance(report, api.GroupReport) and report.complete
        assert two.store.block_count == len(datas)


async def test_a_block_that_is_found_whole_while_its_group_is_listed_is_in_the_list(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It was damaged when the list came by, and nothing is doubtful any more when that ends."""
    datas = [plain(seed) for seed in range(20)]
    async with chunk_servers(2) as (one, two):
        await fill(one, datas)
        one.disk.broken_reads = True
        await get(one.client, api.BlockRange(api.name_block(datas[0])))
        one.disk.broken_reads = False
        group_blocks = one.store.group_blocks

        def overtaken(*arguments: Any) -> list[tuple[bytes, Entry]]:
            found = group_blocks(*arguments)
            _read_again(one)
            return found

        monkeypatch.setattr(one.store, "group_blocks", overtaken)
        two.healing.take(api.SyncGroup(1, 0, 1, 5, (1,)))
        await _told(two, lambda report: report.complete)
        assert two.store.block_count == one.store.block_count == len(datas)


async def test_an_order_that_replaces_one_just_as_that_is_begun_has_one_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of two, one may wait for ever, in one of the few places that there are."""
    async with chunk_servers(2) as (one, two):
        await fill(one, [plain(1)])
        work, make_complete, begun = two.healing._work, two.healing._make_complete, []

        async def overtaken(*arguments: Any) -> None:
            two.healing.take(api.SyncGroup(2, 0, 1, 6, (1,)))
            await work(*arguments)

        async def noted(key: Any, job: Any) -> None:
            begun.append(job.order.order)
            await make_complete(key, job)

        monkeypatch.setattr(two.healing, "_work", overtaken)
        monkeypatch.setattr(two.healing, "_make_complete", noted)
        two.healing.take(api.SyncGroup(1, 0, 1, 5, (1,)))
        await _told(two, lambda report: report.complete)
        assert begun == [2]


async def test_a_drop_ends_although_a_block_comes_behind_its_last_look(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the leader repeats the order that is known for ever, and gives no other one."""
    data = plain(1)
    async with chunk_servers() as (one,):
        await fill(one, [data])
        look = one.store.group_blocks

        def overtaken(*arguments: Any) -> list[tuple[bytes, Entry]]:
            found = look(*arguments)
            if not found:
                one.store.commit([Operation(Kind.TOUCH, api.name_block(data), 2)])
            return found

        monkeypatch.setattr(one.store, "group_blocks", overtaken)
        one.healing.take(api.DropGroup(1, 0, 1, 7))
        await until(lambda: one.finished == 1)
        assert list(one.reports()) == [api.DropReport(1, 0, 1, 7, 0)]


async def test_an_order_that_is_replaced_while_it_dials_a_source_leaves_the_connection_alive() -> None:
    for steps in [*range(16)] * 4:  # trio runs what is ready in any order
        async with chunk_servers(2) as (one, two):
            two.healing.take(order(0, (1,)))
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            two.healing.take(order(0, (1,), number=2))
            await trio.testing.wait_all_tasks_blocked()
            connection = await two.peers.connection(one.number)
            assert connection is not None
            await connection.call(api.GroupDigests(GROUPS, (0,)))
