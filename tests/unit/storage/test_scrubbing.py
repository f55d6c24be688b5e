"""Scrubbing finds every byte that went bad, once, whatever stops it."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any
from unittest import mock

import pytest
import trio
import trio.testing

from metadata.server.orders import OrderBook
from node.wire.errors import Code
from node.wire.limits import SCRUB_BYTES_PER_S, SCRUB_INTERVAL_S
from storage import api
from storage.catalog import MemoryCatalog
from storage.cleaning import Cleaner
from storage.entry import Entry
from storage.records import RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES
from storage.scrubbing import Scrubber
from storage.segments import segment_name
from storage.server.orders import Orders
from storage.server.scrubbing import Scrubbing
from storage.store import BlockStore
from tests.unit.storage.faultdisk import FaultDisk
from tests.unit.storage.stores import commit, delete, open_store, outcome, plain, put, read, store_all, touch
from tests.unit.storage.test_cleaning import Clock, clean, cleaner_of, confirm_all

SIZE = 3000


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("storage.scrubbing.SCRUB_STEP_BYTES", 20_000)


def fill(store: BlockStore, count: int = 100) -> list[bytes]:
    """Blocks in several segments."""
    return [store_all(store, [plain(seed, SIZE)])[0] for seed in range(1, count + 1)]


def scrub(store: BlockStore, scrubber: Scrubber | None = None) -> Scrubber:
    """One pass over everything."""
    scrubber = scrubber or Scrubber(store, clock=Clock())
    scrubber.restart()
    passes = store.journal.at.scrub.passes
    for _ in range(1000):
        scrubber.step()
        if store.journal.at.scrub.passes > passes:
            return scrubber
    raise AssertionError("the pass has no end")


def flip(disk: FaultDisk, entry: Entry, at: int) -> None:
    disk.flip(segment_name(entry.segment), 8 * (entry.offset + at))


def test_a_clock_that_was_ahead_stops_no_scrubbing() -> None:
    store = open_store(FaultDisk())
    fill(store, 5)
    clock = Clock()
    clock.now_s += 1e9
    scrubber = scrub(store, Scrubber(store, clock=clock))
    assert not scrubber.step()
    clock.now_s -= 1e9
    assert scrubber.step()


def test_nothing_is_wrong() -> None:
    store = open_store(FaultDisk())
    names = fill(store)
    scrubber = scrub(store)
    assert scrubber.statistics()["verified"] == len(names)
    assert scrubber.state.damaged == 0
    assert scrubber.state.done_bytes == store.used_bytes - len(store.journal.segments.numbers) * SEGMENT_HEADER_BYTES
    assert store.bad_blocks(10) == ()


@pytest.mark.parametrize("seed", range(3))
def test_every_flipped_payload_is_found(seed: int) -> None:
    disk, chance = FaultDisk(), Random(seed)
    store = open_store(disk)
    names = fill(store)
    told: list[bytes] = []
    store.on_damage = told.append
    bad = chance.sample(names, 10)
    for name in bad:
        entry = store.locate(name)
        flip(disk, entry, chance.randrange(entry.stored))
    scrubber = scrub(store)
    assert sorted(told) == sorted(bad) == sorted(store.bad_blocks(100))
    assert scrubber.state.damaged == 10
    assert {outcome(store, name) for name in bad} == {Code.CORRUPT_BLOCK}
    for name in set(names) - set(bad):
        read(store, name)
    assert scrub(store, scrubber).state.damaged == 0, "what is known is not found again"


def test_a_block_that_hashes_to_another_name_is_found() -> None:
    """Checksums that fit do not help."""
    store = open_store(FaultDisk())
    fill(store, 2)
    operation = put(plain(7, SIZE))
    operation.block = bytes(32 * [9])  # the store trusts its caller to have verified
    assert commit(store, operation) == [0]
    scrub(store)
    assert store.bad_blocks(10) == (operation.block,)


def test_a_replaced_block_is_whole_again_and_its_old_record_garbage() -> None:
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store)
    flip(disk, store.locate(names[3]), 100)
    before = store.journal.dead(store.locate(names[3]).segment)
    number = store.locate(names[3]).segment
    scrub(store)
    assert store.journal.dead(number) > before
    assert commit(store, put(plain(4, SIZE), 2)) == [0]
    assert read(store, names[3]) == plain(4, SIZE)
    assert store.bad_blocks(10) == (), "mended before anybody was told"
    assert scrub(store).state.damaged == 0
    assert open_store(disk, MemoryCatalog()).locate(names[3]).epoch == 2


def test_damage_in_quarantine_is_forgotten() -> None:
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store, 5)
    entry = store.locate(names[2])
    assert commit(store, delete(names[2], 5)) == [0]
    flip(disk, entry, 50)
    scrub(store)
    assert outcome(store, names[2]) == Code.MISSING_BLOCK
    assert commit(store, touch(names[2], 9)) == [Code.MISSING_BLOCK], "it cannot be brought back"
    assert store.bad_blocks(10) == ()


def test_a_bad_header_has_its_block_written_anew() -> None:
    disk, catalog = FaultDisk(), MemoryCatalog()
    store = open_store(disk, catalog)
    names = fill(store)
    entry = store.locate(names[10])
    flip(disk, entry, -RECORD_HEADER_BYTES + 5)
    both = store.locate(names[51])
    flip(disk, both, -3)
    flip(disk, both, 200)
    scrubber = scrub(store)
    assert scrubber.statistics()["rewritten"] == 1
    assert store.locate(names[10])[:2] != entry[:2]
    assert store.bad_blocks(10) == (names[51],)
    again = open_store(disk, MemoryCatalog())
    assert read(again, names[10]) == plain(11, SIZE)
    assert again.locate(names[10]).epoch == store.locate(names[10]).epoch


def test_the_catalog_is_read_once_for_bad_headers_that_lie_together() -> None:
    disk, catalog = FaultDisk(), MemoryCatalog()
    store = open_store(disk, catalog)
    entries = [store.locate(name) for name in fill(store)[:5:2]]
    assert len({entry.segment for entry in entries}) == 1
    for entry in entries:
        flip(disk, entry, -RECORD_HEADER_BYTES + 5)
    with mock.patch.object(catalog, "scan", wraps=catalog.scan) as scan:
        assert scrub(store).statistics()["rewritten"] == len(entries)
    assert scan.call_count == 1


def with_bad_headers(disk: FaultDisk, catalog: MemoryCatalog) -> tuple[BlockStore, list[bytes]]:
    """A filled store, opened again after both headers of its first segment went bad; and its blocks."""
    store = open_store(disk, catalog)
    names = fill(store)
    store.checkpoint()
    for at in (20, 84):
        disk.flip(segment_name(1), 8 * at)
    return open_store(disk, catalog), names


def test_a_segment_whose_headers_are_bad_is_written_anew() -> None:
    disk, catalog = FaultDisk(), MemoryCatalog()
    store, names = with_bad_headers(disk, catalog)
    inside = [name for name in names if store.locate(name).segment == 1]
    assert inside
    scrub(store)
    assert all(store.locate(name).segment != 1 for name in inside)
    again = open_store(disk, MemoryCatalog())
    assert all(read(again, name) for name in names)


def test_a_segment_that_was_removed_and_is_still_open_is_written_anew() -> None:
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store)
    disk.remove(segment_name(1))
    scrub(store)
    confirm_all(store)
    clean(store, cleaner_of(store)[0])
    assert 1 not in store.journal.segments.numbers
    again = open_store(disk, MemoryCatalog())
    assert all(read(again, name) for name in names)


@pytest.mark.parametrize("met_by", ["cleaner", "list"])
def test_a_removed_segment_that_is_not_open_does_not_end_the_server_that_has_others(met_by: str) -> None:
    """Those would go with the process."""
    disk, catalog = FaultDisk(), MemoryCatalog()
    store = open_store(disk, catalog)
    names = fill(store)
    store.close()
    store = open_store(disk, catalog)
    kept = [name for name in names if store.locate(name).segment != 2]
    assert kept != names and all(read(store, name) for name in kept)
    disk.remove(segment_name(1))
    disk.remove(segment_name(2))
    if met_by == "cleaner":
        cleaner_of(store)[0].step()
    else:
        assert confirm_all(store) == kept
    scrub(store)
    clean(store, cleaner_of(store)[0])
    assert not {1, 2}.intersection(store.journal.segments.numbers)
    assert {*store.bad_blocks(1000)} == {*names} - {*kept}
    again = open_store(disk, MemoryCatalog())
    assert all(read(again, name) for name in kept)


@pytest.mark.parametrize("searched", [3, 1000])
@pytest.mark.parametrize("crashes", [False, True])
def test_a_segment_is_written_anew_in_steps_that_count_against_the_rate(
    monkeypatch: pytest.MonkeyPatch, searched: int, crashes: bool
) -> None:
    monkeypatch.setattr("storage.scrubbing._SEARCHED_MAX", searched)
    disk, catalog = FaultDisk(), MemoryCatalog()
    store, names = with_bad_headers(disk, catalog)
    scrubber = Scrubber(store, clock=Clock())
    while not scrubber.state.passes:
        before_bytes = store.journal.needed(1)
        counted_bytes = scrubber.step()
        moved_bytes = before_bytes - store.journal.needed(1)
        assert moved_bytes <= min(counted_bytes, 20_000 + 2 * SIZE)
        if crashes and moved_bytes:
            store.checkpoint()
            store = open_store(disk, catalog)
            scrubber = Scrubber(store, clock=Clock())
    assert not store.journal.needed(1) and not scrubber.state.damaged
    again = open_store(disk, MemoryCatalog())
    assert all(read(again, name) for name in names)


def test_a_put_does_not_rest_on_a_segment_that_was_removed() -> None:
    """Somebody notices the mistake, and copies the files in again before a scrub."""
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store)
    disk.remove(segment_name(1))
    puts = [put(plain(seed, SIZE)) for seed in range(1, len(names) + 1)]
    store.check_copies(puts)
    assert not any(commit(store, *puts))
    again = open_store(disk, MemoryCatalog())
    assert all(read(again, name) for name in names)


@pytest.mark.parametrize("replaced", [False, True])
def test_nothing_is_stored_in_a_segment_that_has_lost_its_name(replaced: bool) -> None:
    """By rm, or by rsync of a backup. What it held is saved by a scrub."""
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store)
    active = segment_name(store.journal.segments.active)
    backup = disk.contents(active)
    names += store_all(store, [plain(1000, 10)])
    disk.remove(active)
    if replaced:
        disk.open(active, create=True).pwrite([backup], 0)
    names += store_all(store, [plain(1001, 10)])
    assert segment_name(store.locate(names[-1]).segment) != active
    scrub(store)
    again = open_store(disk, MemoryCatalog())
    assert all(read(again, name) for name in names)


@pytest.mark.parametrize("active", [False, True])
def test_a_scrub_saves_a_removed_segment_behind_more_than_are_kept_open(
    monkeypatch: pytest.MonkeyPatch, active: bool
) -> None:
    monkeypatch.setattr("storage.segments.STORE_OPEN_SEGMENTS_MAX", 2)
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store)
    segments = store.journal.segments
    assert segments.active > 3
    removed = segments.active if active else segments.active - 1
    if active:  # nobody has read it for long
        assert all(read(store, name) for name in names if store.locate(name).segment != removed)
    disk.remove(segment_name(removed))
    assert not scrub(store).state.damaged
    again = open_store(disk, MemoryCatalog())
    assert all(read(again, name) for name in names)


def test_the_blocks_of_a_segment_that_is_gone_are_damaged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("storage.segments.STORE_OPEN_SEGMENTS_MAX", 1)
    disk = FaultDisk()
    store = open_store(disk)
    inside = {name for name in fill(store) if store.locate(name).segment == 1}
    confirm_all(store)
    clean(store, cleaner_of(store)[0])
    disk.remove(segment_name(1))
    assert scrub(store).state.damaged == len(inside) > 0
    assert set(store.bad_blocks(100)) == inside
    clean(store, cleaner_of(store)[0])
    assert 1 not in store.journal.segments.numbers


@pytest.mark.parametrize("left_bytes", [0, SEGMENT_HEADER_BYTES, 5000])
def test_what_was_cut_off_a_segment_is_not_searched_byte_by_byte(left_bytes: int) -> None:
    """That would be one step of many minutes, of the cleaner's too, for which writers and a stop wait."""
    disk = FaultDisk()
    store = open_store(disk)
    entries = {name: store.locate(name) for name in fill(store, 40)}
    lost = {name for name, entry in entries.items() if entry.segment == 1 and entry.offset + entry.stored > left_bytes}
    disk.open(segment_name(1)).truncate(left_bytes)
    scrub(store)
    assert set(store.bad_blocks(100)) == lost
    confirm_all(store)
    clean(store, cleaner_of(store)[0])
    assert disk.reads < 1000


def test_a_disk_that_cannot_read_a_stretch(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store)
    lost = store.locate(names[21])
    real = type(store.journal.segments).read

    def sector(segments: Any, number: int, length: int, offset: int) -> bytes:
        if number == lost.segment and offset <= lost.offset + 500 < offset + length:
            raise OSError(5, "Input/output error")
        return real(segments, number, length, offset)

    monkeypatch.setattr(type(store.journal.segments), "read", sector)
    scrub(store)
    assert store.bad_blocks(10) == (names[21],)


def test_it_goes_on_where_a_crash_stopped_it() -> None:
    """Cursor and marks come together: nothing between them is skipped, nothing that is done is done again."""
    disk, catalog = FaultDisk(), MemoryCatalog()
    store = open_store(disk, catalog)
    names = fill(store, 300)
    store.checkpoint()
    chance = Random(5)
    bad = chance.sample(names, 30)
    for name in bad:
        flip(disk, store.locate(name), 30)
    restarts = 0
    while True:
        scrubber = Scrubber(store, clock=Clock())
        for _ in range(chance.randrange(1, 5)):
            scrubber.step()
        if chance.random() < 0.7:
            assert store.checkpoint_wanted
            store.checkpoint()
        if store.journal.at.scrub.passes:
            break
        catalog.crash()
        store = open_store(disk, catalog)
        restarts += 1
    assert restarts > 5
    assert {name for name in names if outcome(store, name) == Code.CORRUPT_BLOCK} == set(bad)


def test_damage_is_reported_after_a_restart() -> None:
    disk, catalog = FaultDisk(), MemoryCatalog()
    store = open_store(disk, catalog)
    names = fill(store)
    flip(disk, store.locate(names[4]), 10)
    scrub(store)
    store.reported([names[4]])
    store.checkpoint()
    catalog.crash()
    store = open_store(disk, catalog)
    assert store.bad_blocks(10) == (names[4],)
    store.reported([names[4]])
    scrub(store)
    assert store.bad_blocks(10) == (names[4],), "and by each pass that finds it still damaged"


def test_compaction_in_the_middle_of_a_pass() -> None:
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store, 200)
    scrubber = Scrubber(store, clock=Clock())
    for _ in range(3):
        scrubber.step()
    commit(store, *[delete(name, 9) for name in names if name not in names[::7]])
    cleaner, clock = cleaner_of(store)
    assert isinstance(cleaner, Cleaner)
    clock.now_s += 1e6
    clean(store, cleaner)
    for _ in range(1000):
        scrubber.step()
        if scrubber.state.passes:
            break
    assert scrubber.state.damaged == 0
    assert {outcome(store, name) for name in names[::7]} == {plain(seed, SIZE) for seed in range(1, 201, 7)}


def test_writes_during_a_pass_do_not_prolong_it() -> None:
    store = open_store(FaultDisk())
    fill(store, 50)
    scrubber = Scrubber(store, clock=Clock())
    for seed in range(1000, 1100):
        scrubber.step()
        store_all(store, [plain(seed, SIZE)])
        if scrubber.state.passes:
            break
    assert scrubber.state.passes == 1


def test_a_pass_a_day() -> None:
    store = open_store(FaultDisk())
    fill(store)
    clock = Clock()
    scrubber = scrub(store, Scrubber(store, clock=clock))
    assert scrubber.step() == 0
    clock.now_s += SCRUB_INTERVAL_S + 1
    assert scrubber.step() > 0


async def test_rate_and_orders(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def here(work: Callable[[], int]) -> int:
        await trio.lowlevel.checkpoint()
        return work()

    monkeypatch.setattr(trio.to_thread, "run_sync", here)  # the clock does not wait for threads
    store = open_store(FaultDisk())
    fill(store, 40)
    ended: list[float] = []
    scrubber = Scrubber(store, clock=Clock())
    first = trio.Event()

    def end() -> None:
        ended.append(trio.current_time())
        first.set()

    scrubbing = Scrubbing(scrubber, finished=end)
    scrubbing.take(api.Scrub(1, bytes_per_s=10_000))
    total = store.used_bytes
    begun = trio.current_time()
    async with trio.open_nursery() as nursery:
        await nursery.start(scrubbing.run)
        with trio.fail_after(1000):
            await first.wait()
        assert ended[0] - begun >= (total - 40_000) / 10_000
        report = scrubbing.report()
        assert report is not None
        assert (report.order, report.number, report.passes, report.damaged, report.bytes_per_s) == (1, 1, 1, 0, 10_000)
        assert report.done_bytes <= report.total_bytes
        scrubbing.acknowledged(report)
        assert scrubbing.report() is None
        await trio.sleep(100)
        assert len(ended) == 1
        for _ in range(3):
            scrubbing.take(api.Scrub(2, restart=True))
            await trio.sleep(100)
        assert len(ended) == 2, "one pass for one order"
        report = scrubbing.report()
        assert report is not None
        assert (report.order, report.passes, report.bytes_per_s) == (2, 2, SCRUB_BYTES_PER_S)
        nursery.cancel_scope.cancel()


async def test_an_order_is_not_told_of_before_its_pass_has_begun(monkeypatch: pytest.MonkeyPatch) -> None:
    """A step between passes may take long, at a bad sector. ``fusefs scrub`` took the last pass for the ordered one."""
    store = open_store(FaultDisk())
    fill(store, 4)
    scrubber = Scrubber(store, clock=Clock())
    while not scrubber.state.passes:
        scrubber.step()
    read = trio.Event()

    async def slowly(work: Callable[[], int]) -> int:
        done = work()
        await read.wait()
        return done

    monkeypatch.setattr("storage.server.scrubbing.in_thread", slowly)
    scrubbing = Scrubbing(scrubber, finished=lambda: None)
    async with trio.open_nursery() as nursery:
        await nursery.start(scrubbing.run)
        await trio.testing.wait_all_tasks_blocked()
        scrubbing.take(api.Scrub(1, restart=True))
        early = scrubbing.report()
        read.set()
        await trio.testing.wait_all_tasks_blocked()
        late = scrubbing.report()
        nursery.cancel_scope.cancel()
    assert early is not None and (early.order == 0 or early.number > early.passes), early
    assert late is not None and (late.order, late.number) == (1, 2)


@pytest.mark.parametrize("bytes_per_s", [0, 2 * SCRUB_BYTES_PER_S])
async def test_an_order_has_its_own_pass_although_a_state_that_is_lost_has_given_its_number(
    bytes_per_s: int, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def here(work: Callable[[], int]) -> int:
        return work()

    monkeypatch.setattr("storage.server.scrubbing.in_thread", here)
    fill(store := open_store(FaultDisk()), 4)
    scrubbing = Scrubbing(Scrubber(store, clock=Clock()), finished=lambda: None)
    orders, told = Orders(mock.Mock(reports=lambda limit: ()), scrubbing), []
    async with trio.open_nursery() as nursery:
        for number, rate in enumerate((0, bytes_per_s)):
            book = OrderBook(2)
            book.scrub(rate)
            orders.take(book.orders_for(1, 16))
            if not number:
                await nursery.start(scrubbing.run)
            await trio.sleep(10)
            book.reported(1, reports := orders.reports())
            orders.acknowledged(reports)
            told += [(report.order == book.scrub_order, report.passes) for report in book.scrubs.values()]
            orders.forget()
        nursery.cancel_scope.cancel()
    assert told == [(True, 1), (True, 2)]


@pytest.mark.parametrize("in_a_pass", [False, True])
@pytest.mark.parametrize("first_life", ["like the others", "killed at once", "on a full disk"])
async def test_an_ordered_pass_goes_on_through_restarts_and_is_not_begun_again(
    first_life: str, in_a_pass: bool, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A pass may take weeks, and the leader keeps the order for as long as it leads. No life here is long enough.
    ``in_a_pass``: the order finds an earlier one under way, whose number it takes."""
    async def here(work: Callable[[], int]) -> int:
        return work()

    async def live(seconds: float) -> int:
        """Be one process, and commit the catalog unless it is killed; return how many blocks it has verified."""
        store = open_store(disk, catalog)
        scrubbing = Scrubbing(Scrubber(store, clock=Clock()), finished=lambda: None)
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(scrubbing.run)
                while True:
                    book.reported(1, [report] if (report := scrubbing.report()) else [])
                    for order in book.orders_for(1, 16):
                        assert isinstance(order, api.Scrub)
                        scrubbing.take(order)
                    await trio.sleep(0.3)
        if seconds > 1:
            store.checkpoint()
        catalog.crash()
        return scrubbing.statistics()["verified"]

    monkeypatch.setattr("storage.server.scrubbing.in_thread", here)
    disk, catalog, book = FaultDisk(), MemoryCatalog(), OrderBook(1)
    names = fill(store := open_store(disk, catalog), 60)
    scrub(store)
    if in_a_pass:
        clock = Clock()
        clock.now_s -= 3600
        earlier = Scrubber(store, clock=clock)
        earlier.restart()
        while earlier.statistics()["verified"] < len(names) // 2:
            earlier.step()
    store.checkpoint()
    book.scrub(20_000)
    if first_life == "killed at once":
        await live(0.5)
    elif first_life == "on a full disk":
        with mock.patch.object(catalog, "flush", side_effect=OSError("no space")):
            await live(3)
    verified = sum([await live(3) for _ in range(8)])
    assert (verified, book.scrubs[1].passes, book.scrubs[1].order) == (len(names), 2, book.scrub_order)
