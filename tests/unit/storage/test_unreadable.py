"""A sector that the disk cannot read costs what is in it: the server goes on, and finds everything else."""

from __future__ import annotations

import errno
import os
from random import Random
from typing import Any

import pytest

from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.limits import COMPACTION_AGAIN_S, RECHECK_S_MIN, SCRUB_INTERVAL_S
from storage.catalog import MemoryCatalog
from storage.cleaning import Cleaner
from storage.records import RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES
from storage.scrubbing import Scrubber
from storage.segments import segment_name
from storage.store import BlockStore
from tests.unit.storage.faultdisk import FaultDisk
from tests.unit.storage.stores import commit, delete, open_store, outcome, plain, put, read, store_all, touch
from tests.unit.storage.test_cleaning import SIZE, Clock, clean, cleaner_of, confirm_all, fill
from tests.unit.storage.test_scrubbing import scrub


def spoil_header(disk: FaultDisk, store: BlockStore, name: bytes) -> None:
    """Have the disk not read the header of a block's record any more."""
    entry = store.locate(name)
    disk.spoil(segment_name(entry.segment), entry.offset - RECORD_HEADER_BYTES)


@pytest.mark.parametrize("header", [True, False])
def test_a_start_reads_what_there_is(header: bool) -> None:
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store, 60)
    if header:
        spoil_header(disk, store, names[30])
    else:
        disk.spoil(segment_name(store.locate(names[30]).segment), store.locate(names[30]).offset + 100)
    again = open_store(disk, MemoryCatalog())
    assert len(again.recovery.damaged) == 1
    found = [outcome(again, name) for name in names]
    assert found[30] in (Code.MISSING_BLOCK, Code.CORRUPT_BLOCK)
    assert sum(isinstance(data, bytes) for data in found) >= 58  # the sector may reach into a neighbour


@pytest.mark.parametrize("header", [True, False])
@pytest.mark.parametrize("which", [30, -1], ids=["middle", "last"])
def test_what_a_start_could_not_read_is_back_when_the_disk_reads_it(header: bool, which: int) -> None:
    """Meanwhile all else is deleted and compacted away, the server starts again, and its disk is full."""
    disk, catalog = FaultDisk(), MemoryCatalog()
    store = open_store(disk, catalog)
    names = fill(store, 59)
    only = names.pop(which)
    data, entry = read(store, only), store.locate(only)
    segment = segment_name(entry.segment)
    before = disk.contents(segment)
    disk.spoil(segment, entry.offset - RECORD_HEADER_BYTES if header else entry.offset + entry.stored - 1)
    for _ in range(2):
        catalog.crash()
        store = open_store(disk, catalog, quarantine_s=0)
        commit(store, *[delete(name, 9) for name in names])
        clean(store, cleaner_of(store)[0])
        Scrubber(store, clock=Clock()).step()
    assert disk.contents(segment) == before, "nothing is cut off, nor written behind a sector that may be bad"
    disk.mend(segment)
    for room_bytes in (0, 1 << 30):
        disk.capacity_bytes = room_bytes
        Scrubber(store, clock=Clock()).step()
    clean(store, cleaner_of(store)[0])
    assert read(store, only) == data and segment not in disk.list()


@pytest.mark.parametrize("how", ["unreadable", "damaged"])
def test_a_block_is_not_purged_whose_touch_a_start_has_missed(how: str) -> None:
    disk, catalog = FaultDisk(), MemoryCatalog()
    store = open_store(disk, catalog)
    needed, garbage = fill(store, 2)
    confirm_all(store)
    assert commit(store, delete(needed, 1), delete(garbage, 1)) == [0, 0]
    store.checkpoint()
    _, at = store.journal.end()
    assert commit(store, touch(needed, 3)) == commit(store, put(plain(7))) == [0]
    if how == "unreadable":
        disk.spoil(segment_name(1), at)
    else:
        disk.flip(segment_name(1), 8 * at)
    catalog.crash()
    store = open_store(disk, catalog, quarantine_s=0)
    listed = confirm_all(store)
    clean(store, cleaner_of(store)[0])
    assert read(store, needed)
    assert garbage in listed, "so it is collected again"


def test_what_a_failed_sync_left_is_made_durable_beside_a_bad_sector() -> None:
    """Else who puts it again is told that it is there, and it is in the kernel's memory only."""
    disk = FaultDisk()
    store = open_store(disk)
    spoil_header(disk, store, fill(store, 5)[2])
    disk.broken_syncs = True
    with pytest.raises(FatalDiskError):
        commit(store, put(plain(7)))
    disk.broken_syncs = False
    again = put(plain(7))
    assert commit(open_store(disk), again) == [0]
    for number in range(3):
        disk.crash(Random(number))
    assert outcome(open_store(disk), again.block) == plain(7)


def test_nothing_is_written_behind_a_sync_that_failed() -> None:
    """Other threads run before the process has ended. A start renews the last group only: it would believe the copies
    that the disk never got, and the originals would be compacted away."""
    disk = FaultDisk()
    store = open_store(disk)
    disk.broken_syncs = True
    with pytest.raises(FatalDiskError):
        commit(store, put(plain(7)))
    disk.broken_syncs = False
    for write in store.journal.roll, lambda: commit(store, put(plain(100))):
        with pytest.raises(FatalDiskError, match="fdatasync"):
            write()


@pytest.mark.parametrize("how", ["unreadable", "zeroed"])
@pytest.mark.parametrize("last", [False, True])
@pytest.mark.parametrize("met_by", ["a start", "a scrub"])
def test_the_header_of_a_segment_costs_neither_blocks_nor_space(how: str, last: bool, met_by: str) -> None:
    """Its two copies lie in one sector."""
    disk, catalog = FaultDisk(), MemoryCatalog()
    store = open_store(disk, catalog)
    names = fill(store, 50)
    store.checkpoint()
    names += store_all(store, [plain(7)])
    segment = disk.list()[-1 if last else 0]
    if how == "unreadable":
        disk.spoil(segment, 0)
    else:
        disk.overwrite(segment, bytes(SEGMENT_HEADER_BYTES) + disk.contents(segment)[SEGMENT_HEADER_BYTES:])
    if met_by == "a start":
        catalog.crash()
        store = open_store(disk, catalog)
    scrub(store)
    clean(store, cleaner_of(store)[0])
    assert segment not in disk.list()
    without_catalog = open_store(disk)
    assert all(read(without_catalog, name) for name in names)


@pytest.mark.parametrize("catalog_of", ["nobody", "another store"])
def test_no_segment_is_given_up_whose_header_may_be_read_later(catalog_of: str) -> None:
    disk, catalog = FaultDisk(), MemoryCatalog()
    fill(open_store(disk), 50)
    if catalog_of == "another store":
        open_store(FaultDisk(), catalog, seed=2).checkpoint()
    disk.spoil(segment_name(1), 0)
    with pytest.raises(OSError, match=segment_name(1)):
        open_store(disk, catalog)


def test_a_disk_that_is_gone_is_not_taken_for_damage() -> None:
    disk = FaultDisk()
    names = fill(open_store(disk, segment_bytes=1 << 20), 60)
    for at in range(4096, 4096 + 512 * 200, 512):
        disk.spoil(segment_name(1), at)
    with pytest.raises(OSError, match="Input/output error"):
        open_store(disk, MemoryCatalog())
    disk.mend(segment_name(1))
    store = open_store(disk, MemoryCatalog())
    assert all(read(store, name) for name in names)


@pytest.mark.parametrize("header", [True, False])
def test_cleaning_goes_round_it(header: bool) -> None:
    disk = FaultDisk()
    store = open_store(disk, quarantine_s=0)
    names = fill(store, 100)
    kept = [name for number, name in enumerate(names) if number % 5 == 0]
    bad = kept[3]
    if header:
        spoil_header(disk, store, bad)
    else:
        disk.spoil(segment_name(store.locate(bad).segment), store.locate(bad).offset + 100)
    cleaner, clock = cleaner_of(store)
    clock.now_s += 1e6
    confirm_all(store)
    assert not any(commit(store, *[delete(name, 1) for name in names if name not in kept]))
    clean(store, cleaner)
    assert cleaner.statistics()["compacted"]
    for name in kept:
        assert name == bad or read(store, name)


def test_a_long_scratch_does_not_end_the_server_that_compacts_beside_it() -> None:
    """It would after each start, and nothing else on that disk could be read either."""
    disk = FaultDisk()
    store = open_store(disk, quarantine_s=0, segment_bytes=1 << 20)
    hit, kept, *others = store_all(store, [plain(3 * seed + 1, 200_000) for seed in range(5)])
    for at in range(4096, 190_000, 512):
        disk.spoil(segment_name(1), at)
    assert not any(commit(store, *[delete(name, 1) for name in others]))
    clean(store, cleaner_of(store)[0])
    assert store.bad_blocks(10) == (hit,) and read(store, kept) and segment_name(1) in disk.list()


@pytest.mark.parametrize("pressed", [False, True])
def test_space_returns_although_deletions_could_not_be_read(monkeypatch: pytest.MonkeyPatch, pressed: bool) -> None:
    monkeypatch.setattr("storage.cleaning._PURGE_MAX", 7)
    monkeypatch.setattr("storage.cleaning._WALK_RECORDS_MAX", 9)
    disk, clock = FaultDisk(), Clock()
    store = open_store(disk, quarantine_s=100, now_s=clock)
    cleaner = Cleaner(store, clock=clock)
    kept, back, *others = fill(store, 100)
    assert not any(commit(store, *[delete(name, 1) for name in (back, *others)]))
    clean(store, cleaner)
    disk.broken_reads = True
    cleaner.step()
    disk.broken_reads = False
    clean(store, cleaner)
    assert all(map(store.find, others)), "their time is not over"
    assert commit(store, touch(back, 2)) == [0]
    if pressed:
        store.options.capacity_bytes = store.used_bytes
    else:
        clock.now_s += 100
    clean(store, cleaner)
    assert store.room_bytes > 5 * SIZE and bool(store.quarantined_bytes) == pressed
    assert read(store, kept) and read(store, back)


@pytest.mark.parametrize("mended_by", ["the disk", "a scrub"])
def test_a_segment_goes_once_its_last_record_is_found(mended_by: str) -> None:
    disk = FaultDisk()
    store = open_store(disk, quarantine_s=0)
    cleaner, clock = cleaner_of(store)
    names = fill(store, 60)
    only = names.pop(3)
    if mended_by == "the disk":
        spoil_header(disk, store, only)
    else:
        disk.flip(segment_name(1), 8 * (store.locate(only).offset - 20))
    assert not any(commit(store, *[delete(name, 1) for name in names]))
    clean(store, cleaner)
    assert segment_name(1) in disk.list()
    disk.mend(segment_name(1))
    scrubber = Scrubber(store, clock=clock)
    while mended_by == "a scrub" and scrubber.step():
        pass
    clock.now_s += COMPACTION_AGAIN_S
    clean(store, cleaner)
    assert segment_name(1) not in disk.list() and read(store, only)


def test_blocks_are_whole_again_soon_after_the_disk_is_back() -> None:
    disk, clock = FaultDisk(), Clock()
    store = open_store(disk)
    names = fill(store, 60)
    scrubber = Scrubber(store, clock=clock)
    disk.broken_reads = True
    for _ in range(60):
        clock.now_s += 1
        while scrubber.step():
            pass
    assert {outcome(store, name) for name in names} == {Code.CORRUPT_BLOCK}
    assert disk.reads < 8 * len(names), "a disk that fails is not asked all the time"
    disk.broken_reads = False
    clock.now_s += 60
    while scrubber.step():
        pass
    assert all(read(store, name) for name in names) and not store.bad_blocks(10)


@pytest.mark.parametrize("then", ["read", "stored anew", "deleted"])
def test_a_segment_stays_while_a_block_in_it_cannot_be_read(then: str) -> None:
    disk = FaultDisk()
    store = open_store(disk, quarantine_s=0)
    cleaner, _ = cleaner_of(store)
    only, *others = fill(store, 60)
    disk.spoil(segment_name(1), store.locate(only).offset + 1000)
    assert not any(commit(store, *[delete(name, 1) for name in others]))
    clean(store, cleaner)
    assert outcome(store, only) == Code.CORRUPT_BLOCK and segment_name(1) in disk.list()
    if then == "read":
        disk.mend(segment_name(1))
        Scrubber(store, clock=Clock()).step()
    else:
        assert commit(store, delete(only, 1) if then == "deleted" else put(plain(1, SIZE))) == [0]
    clean(store, cleaner)
    assert segment_name(1) not in disk.list()
    assert outcome(store, only) == (Code.MISSING_BLOCK if then == "deleted" else plain(1, SIZE))


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENOMEM])
def test_a_process_that_lacks_something_condemns_no_block(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    store = open_store(FaultDisk(), quarantine_s=0)
    names = fill(store, 60)
    cleaner, _ = cleaner_of(store)
    confirm_all(store)
    assert not any(commit(store, *[delete(name, 1) for name in names[20:]]))
    scrubber = Scrubber(store, clock=Clock())

    def short(segments: Any, *arguments: Any) -> bytes:
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(type(store.journal.segments), "read", short)
        with pytest.raises(FsError) as refused:
            store.fetch(names[0])
        assert refused.value.code is Code.OVERLOADED
        assert store.intact(names[0])
        assert not scrubber.step() and not cleaner.step()
    assert not store.bad_blocks(10)
    assert all(read(store, name) for name in names[:20])
    assert scrubber.step()


@pytest.mark.parametrize("met_by", ["scrub", "compaction"])
def test_nor_one_whose_record_is_bad(monkeypatch: pytest.MonkeyPatch, met_by: str) -> None:
    """It is read a second time then, without that."""
    disk = FaultDisk()
    store = open_store(disk, quarantine_s=0)
    only, *others = fill(store, 60)
    data, segments = read(store, only), store.journal.segments
    verified, refused = segments.verified, []

    def short_once(*arguments: Any) -> Any:
        if not refused:
            refused.append(arguments)
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return verified(*arguments)

    monkeypatch.setattr(segments, "verified", short_once)
    if met_by == "scrub":
        disk.flip(segment_name(1), 8 * (store.locate(only).offset - 20))
        scrub(store)
    else:
        monkeypatch.setattr(segments, "payload", lambda *_: None)
        assert not any(commit(store, *[delete(name, 1) for name in others]))
        cleaner, _ = cleaner_of(store)
        for _ in range(2):
            clean(store, cleaner)
    assert refused and not store.corrupt_count and store.locate(only).segment > 1 and read(store, only) == data


def test_a_full_disk_does_not_end_a_scrub_that_mends() -> None:
    disk = FaultDisk()
    store = open_store(disk)
    names = fill(store, 30)
    entry = store.locate(names[10])
    disk.flip(segment_name(entry.segment), 8 * (entry.offset - 20))
    disk.capacity_bytes = 0
    scrubber = Scrubber(store, clock=Clock())
    while scrubber.step():
        pass
    assert scrubber.state.passes == 1 and not scrubber.statistics()["rewritten"]
    assert all(read(store, name) for name in names)


@pytest.mark.parametrize("deleted", [False, True])
def test_a_start_believes_what_it_reads_rather_than_that_a_block_was_whole_once(deleted: bool) -> None:
    """Else a touch vouches for it, and others are told that this copy is there."""
    disk = FaultDisk()
    store = open_store(disk)
    [name] = store_all(store, [plain(1)])
    entry = store.locate(name)
    store.damaged(name, entry, "the disk was away")
    store.revive([(name, entry)])
    if deleted:
        assert commit(store, delete(name, 1)) == [0]
    disk.flip(segment_name(entry.segment), 8 * (entry.offset + 100))
    store = open_store(disk, MemoryCatalog())
    assert commit(store, touch(name, 9)) == [Code.MISSING_BLOCK]
    assert store.bad_blocks(9) == (name,)
    assert commit(store, put(plain(1), 9)) == [0] and read(store, name) == plain(1)


def test_a_segment_stays_whose_last_block_a_reader_fails_at_just_then(monkeypatch: pytest.MonkeyPatch) -> None:
    """It lived when damaged blocks were searched for, and is damaged when living ones are counted."""
    disk = FaultDisk()
    store = open_store(disk, quarantine_s=0)
    cleaner, _ = cleaner_of(store)
    rotten, only, *others = fill(store, 60)
    disk.flip(segment_name(1), 8 * (store.locate(rotten).offset + 1000))
    spoil_header(disk, store, only)
    disk.spoil(segment_name(1), store.locate(only).offset)
    assert not any(commit(store, *[delete(name, 1) for name in others]))
    is_whole = store.is_whole

    def beside_a_reader(*arguments: Any) -> bool:
        assert outcome(store, only) == Code.CORRUPT_BLOCK
        return is_whole(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(store, "is_whole", beside_a_reader)
        clean(store, cleaner)
    assert segment_name(1) in disk.list()
    disk.mend(segment_name(1))
    scrubber = Scrubber(store, clock=lambda: 0.0)
    while scrubber.step():
        pass
    assert outcome(store, only) == plain(2, SIZE)


def test_a_whole_block_stays_doubtful_while_that_cannot_be_written(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = FaultDisk()
    store = open_store(disk)
    (name,) = fill(store, 1)
    disk.broken_reads = True
    assert outcome(store, name) == Code.CORRUPT_BLOCK
    disk.broken_reads = False

    def short(*arguments: Any) -> None:
        raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))

    monkeypatch.setattr(store.journal.segments, "append", short)
    scrubber = Scrubber(store, clock=lambda: 0.0)  # no pass is due
    for _ in range(3):
        scrubber.step()
    assert [block for block, _ in store.group_listed(0, 1, b"", 10)] == [name]


def test_damage_is_not_doubtful_for_a_day_because_a_descriptor_lacked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its group would not move meanwhile."""
    disk, clock = FaultDisk(), Clock()
    store = open_store(disk)
    (name,) = fill(store, 1)
    entry = store.locate(name)
    disk.flip(segment_name(entry.segment), 8 * (entry.offset + entry.stored // 2))
    scrubber = Scrubber(store, clock=clock)
    for _ in range(20):  # rounds become rare
        clock.now_s += SCRUB_INTERVAL_S / 4
        while scrubber.step():
            pass
    assert outcome(store, name) == Code.CORRUPT_BLOCK
    clock.now_s += SCRUB_INTERVAL_S

    def short(*arguments: Any) -> None:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patch:
        patch.setattr(store.journal.segments, "verified", short)
        scrubber.step()
    while scrubber.step():
        pass
    assert not store.doubtful


def test_blocks_that_are_asked_for_are_back_soon_after_a_long_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Until then those who ask cost the disk one read now and then, however many they are."""
    disk, clock = FaultDisk(), Clock()
    store = open_store(disk)
    names = fill(store, 10)
    scrubber, reads, is_whole = Scrubber(store, clock=clock), list[bytes](), store.is_whole

    def pass_time(seconds: float, asked: list[bytes]) -> None:
        clock.now_s += seconds
        assert all(outcome(store, name) == Code.CORRUPT_BLOCK for name in asked)
        while scrubber.step():
            pass

    pass_time(0, [])
    disk.broken_reads = True
    pass_time(0, names)
    for turn in range(10):  # rounds become rare
        pass_time(RECHECK_S_MIN * 2**turn, [])
    monkeypatch.setattr(store, "is_whole", lambda block, entry: reads.append(block) or is_whole(block, entry))
    pass_time(60, [])
    assert not reads
    for _ in range(20):
        pass_time(RECHECK_S_MIN / 5, names)
    assert 0 < len(reads) <= 4
    disk.broken_reads = False
    pass_time(RECHECK_S_MIN, names[:1])
    assert all(isinstance(outcome(store, name), bytes) for name in names)


def test_a_scrub_that_mends_leaves_room_for_deletions() -> None:
    """A bad sector has the rest of its segment written anew, and the segment stays."""
    disk = FaultDisk(capacity_bytes=1_000_000)
    store = open_store(disk, quarantine_s=0, reserve_bytes=20_000, segment_bytes=100_000, compaction_bytes=100_000)
    cleaner, _ = cleaner_of(store)
    random, names = Random(1), []
    while commit(store, new := put(random.randbytes(random.choice((20, 300, 6000))))) == [0]:
        names.append(new.block)
    for number in (2, 5):
        entry = next(e for e in map(store.locate, names) if e.segment == number and e.stored > 5000)
        disk.spoil(segment_name(number), entry.offset + 3000)
    scrubber = Scrubber(store, clock=Clock())
    while not scrubber.state.passes:
        scrubber.step()
        clean(store, cleaner)
    for name in names:
        assert commit(store, delete(name, 1)) == [0], disk.free_bytes()
        clean(store, cleaner)
    assert store.used_bytes < 200_000


@pytest.mark.parametrize("met_by", ["a scrub", "compaction", "a touch"])
@pytest.mark.parametrize("passes", [True, False])
def test_a_block_stays_in_quarantine_that_the_disk_does_not_read(met_by: str, passes: bool) -> None:
    """Files may need it after the metadata were put back. It goes at its time all the same."""
    disk, clock = FaultDisk(), Clock()
    store = open_store(disk, quarantine_s=3600, now_s=clock)
    cleaner = Cleaner(store, clock=clock)
    only, *others = fill(store, 60)
    assert not any(commit(store, *[delete(name, 1) for name in others]))
    store_all(store, [plain(1000, 65_000)])
    clock.now_s += 3600
    assert commit(store, delete(only, 1)) == [0]
    disk.spoil(segment_name(1), store.locate(only).offset + 1000)
    if met_by == "a scrub":
        scrub(store)
    elif met_by == "compaction":
        clean(store, cleaner)
    else:
        store.check_copies([early := touch(only, 2)])
        assert commit(store, early) == [Code.MISSING_BLOCK]
    assert store.find(only) is not None
    if passes:
        disk.mend(segment_name(1))
        store.check_copies([late := touch(only, 2)])
        assert commit(store, late) == [0]
    clock.now_s += 3600
    clean(store, cleaner)
    assert segment_name(1) not in disk.list()
    assert outcome(store, only) == (plain(1, SIZE) if passes else Code.MISSING_BLOCK)


def test_compaction_saves_a_block_that_only_seemed_damaged() -> None:
    disk = FaultDisk()
    store = open_store(disk, quarantine_s=0)
    only, *others = fill(store, 60)
    store.damaged(only, store.locate(only), "for a moment")
    assert not any(commit(store, *[delete(name, 1) for name in others]))
    clean(store, cleaner_of(store)[0])
    assert segment_name(1) not in disk.list() and read(store, only) == plain(1, SIZE)


@pytest.mark.parametrize("late", [False, True], ids=["before the catalog says so", "after"])
def test_no_block_is_revived_in_a_segment_that_then_goes(monkeypatch: pytest.MonkeyPatch, late: bool) -> None:
    """A scrub has found it whole after compaction has given it up."""
    store = open_store(FaultDisk())
    (only,), journal = fill(store, 1), store.journal
    entry, checkpoint = store.locate(only), journal.checkpoint
    store.damaged(only, entry, "for a moment")
    journal.roll()
    if late:
        monkeypatch.setattr(journal, "checkpoint", lambda: store.revive([(only, entry)]) or checkpoint())
    else:
        store.revive([(only, entry)])
    assert journal.remove(1) == late
    assert store.group_sum(0, 1).blocks == (not late), "it counts as a copy only where it is one"


def test_a_block_stays_in_quarantine_that_is_whole_when_it_is_read_again() -> None:
    store = open_store(FaultDisk())
    (only,) = fill(store, 1)
    assert commit(store, delete(only, 1)) == [0]
    store.condemn(only, store.locate(only), "for a moment")
    assert commit(store, touch(only, 2)) == [0]


def test_a_later_deletion_that_could_not_be_read_has_its_own_quarantine() -> None:
    disk, clock = FaultDisk(), Clock()
    store = open_store(disk, quarantine_s=100, now_s=clock)
    cleaner, names = Cleaner(store, clock=clock), fill(store, 2)
    for name in names:
        assert commit(store, delete(name, 1)) == [0]
        disk.broken_reads = True
        cleaner.step()
        disk.broken_reads = False
        clock.now_s += 60
    clean(store, cleaner)
    assert [store.find(name) is not None for name in names] == [False, True]


def test_a_touch_of_a_block_that_only_a_start_has_brought_back_is_written() -> None:
    """The next start may read what this one could not, and believe the deletion."""
    disk = FaultDisk()
    store = open_store(disk)
    other, only = fill(store, 2)
    assert commit(store, delete(only, 1)) == [0]
    disk.flip(segment_name(1), bit := 8 * (store.locate(other).offset - 20))
    assert commit(open_store(disk), touch(only, 1)) == [0]
    disk.flip(segment_name(1), bit)
    assert not open_store(disk).quarantined_bytes
