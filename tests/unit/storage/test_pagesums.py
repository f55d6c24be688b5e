"""Checksums of pages: a few KiB of a large block are read without their piece, and are as sure."""

from __future__ import annotations

from pathlib import Path
from typing import Optional

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, BY_PAGES_BYTES_MAX, PIECE_BYTES, SUMMED_PAGE_BYTES
from storage import api, block, pagesums
from storage.catalog import MemoryCatalog
from storage.order import group_of
from storage.segments import segment_name
from storage.shortcircuit import SegmentReader
from storage.store import Operation
from tests.unit.storage import stores
from tests.unit.storage.faultdisk import FaultDisk
from tests.unit.storage.stores import commit, outcome, put
from tests.unit.storage.test_block import mixed, noise, text
from tests.unit.storage.test_cleaning import clean, cleaner_of
from tests.unit.storage.test_scrubbing import fill, flip, scrub
from tests.unit.storage.test_shortcircuit import open_store, place

SIZES = [2 * PIECE_BYTES + 1, 3 * PIECE_BYTES, 5 * PIECE_BYTES + 77, BLOCK_BYTES_MAX - 1, BLOCK_BYTES_MAX]
PLAIN = noise(3 * PIECE_BYTES + 77)
NAME, ENCODED = block.encode(PLAIN)
END = len(ENCODED) - pagesums.size(len(PLAIN))  # of its pieces
START = END - len(PLAIN)


def flipped(data: bytes, at: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def pages(encoded: bytes, offset: int, count: int, name: bytes = NAME) -> Optional[bytes]:
    steps = block.read_pages(name, len(PLAIN), offset, count)
    found = block.take(steps, lambda size, at: encoded[at : at + size], lambda *_: None)
    return None if found is None else bytes(found[0])


def test_pages_that_are_cut_off_do_not_pass_by_sums_that_are_known() -> None:
    steps = block.read_pages(NAME, len(PLAIN), SUMMED_PAGE_BYTES - 5, 10, ENCODED[END:])
    assert block.take(steps, lambda _, at: ENCODED[at : START + SUMMED_PAGE_BYTES], lambda *_: None) is None


@pytest.mark.parametrize("size", SIZES)
def test_with_and_without_the_extension(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    name, encoded = block.encode(noise(size))
    end = block.without_sums(len(encoded), size)
    assert len(encoded) - end == pagesums.size(size) > 0
    assert block.with_sums(encoded[:end], name, size) == block.with_sums(encoded, name, size) == encoded
    monkeypatch.setattr(block, "packing", None)
    assert block.encode(noise(size)) == (name, encoded)


@pytest.mark.parametrize(
    "plain",
    [noise(2 * PIECE_BYTES), text(BLOCK_BYTES_MAX), mixed(BLOCK_BYTES_MAX), noise(15 * PIECE_BYTES) + text(99)],
    ids=["small", "text", "mixed", "but the last"],
)
def test_which_blocks_have_none(plain: bytes) -> None:
    name, encoded = block.encode(plain)
    assert block.PieceTable(encoded, name).place(0, -(-len(plain) // PIECE_BYTES))[1] == len(encoded)
    assert block.with_sums(encoded, name, len(plain)) == encoded
    assert not api.Located.at(1, 0, len(encoded), len(plain)).summed


@given(st.integers(0, len(PLAIN) - 1), st.integers(1, BY_PAGES_BYTES_MAX), st.booleans())
@settings(max_examples=100, deadline=None)
def test_little_more_is_read_than_is_wanted(offset: int, count: int, known: bool) -> None:
    count, asked = min(count, len(PLAIN) - offset), list[int]()

    def read(size: int, at: int) -> bytes:
        asked.append(size)
        return ENCODED[at : at + size]

    steps = block.read_pages(NAME, len(PLAIN), offset, count, ENCODED[END:] if known else None)
    found = block.take(steps, read, lambda *_: None)
    assert found is not None and (bytes(found[0]), found[1]) == (PLAIN[offset : offset + count], ENCODED[END:])
    assert asked[0] < count + 2 * SUMMED_PAGE_BYTES and len(asked) == 2 - known


def test_no_page_passes_for_another() -> None:
    one, two = SUMMED_PAGE_BYTES, pagesums.SUM.size
    assert pages(ENCODED, one, 10) == PLAIN[one : one + 10]
    assert pages(flipped(ENCODED, START + 2 * one - 1), one, 10) is None
    assert pages(flipped(ENCODED, END + two), one, 10) is None
    assert pages(ENCODED, one, 10, block.name(b"another")) is None
    shifted = ENCODED[:START] + PLAIN[one:] + PLAIN[:one] + ENCODED[END + two :] + bytes(two)
    assert pages(shifted, 0, 10) is None, "not with its own checksum either"
    for cut in (START + one, START + one + 5, END, END + two, END + 2 * two - 1):
        assert pages(ENCODED[:cut], one, 10) is None


def test_a_block_is_whole_with_all_of_them_or_none() -> None:
    for whole in ENCODED, ENCODED[:END]:
        block.verify(whole, NAME, len(PLAIN))
        assert bytes(block.decode(whole, NAME)) == PLAIN
    places = range(END, len(ENCODED))
    for damaged in [ENCODED + b"\0", *[ENCODED[:at] for at in places[1:]], *[flipped(ENCODED, at) for at in places]]:
        with pytest.raises(FsError) as failure:
            block.verify(damaged, NAME, len(PLAIN))
        assert failure.value.code is Code.CORRUPT_BLOCK


def stored(path: Path, operation: Operation) -> tuple[SegmentReader, api.Located, Path]:
    store = open_store(path)
    assert commit(store, operation) == [0]
    assert store.fetch(NAME) == ENCODED[:END], "what is asked for comes as earlier releases expect it"
    where, reader = place(store, NAME), SegmentReader(str(path / "segments"), store.identity)
    reader.keep_tables(1)
    return reader, where, path / "segments" / segment_name(where.segment)


@pytest.mark.parametrize("summed", [False, True])
def test_a_neighbour_in_the_piece_is_looked_at_only_without_them(tmp_path: Path, summed: bool) -> None:
    operation = put(PLAIN)
    operation.payload = ENCODED if summed else ENCODED[:END]
    reader, where, segment = stored(tmp_path, operation)
    assert (where.stored, where.summed) == (END, summed)
    assert bytes(reader.read(where, NAME, 5, 10)) == PLAIN[5:15]
    segment.write_bytes(flipped(segment.read_bytes(), where.offset + START + SUMMED_PAGE_BYTES))
    if summed:
        assert bytes(reader.read(where, NAME, 5, 10)) == PLAIN[5:15]
    for offset in (SUMMED_PAGE_BYTES,) if summed else (5, SUMMED_PAGE_BYTES):
        with pytest.raises(FsError) as failure:
            reader.read(where, NAME, offset, 10)
        assert failure.value.code is Code.CORRUPT_BLOCK


def test_where_a_checksum_is_damaged_the_piece_decides(tmp_path: Path) -> None:
    reader, where, segment = stored(tmp_path, put(PLAIN))
    segment.write_bytes(flipped(segment.read_bytes(), where.offset + END))
    for _ in range(2):
        assert bytes(reader.read(where, NAME, 5, 10)) == PLAIN[5:15]


@pytest.mark.parametrize("at", [END - 1, END, len(ENCODED) - 1])
@pytest.mark.parametrize("finder", ["scrub", "compaction", "start"])
def test_the_only_copy_outlives_the_rot_of_its_checksums_and_of_nothing_else(finder: str, at: int) -> None:
    disk = FaultDisk()
    store = stores.open_store(disk, segment_bytes=1 << 20, quarantine_s=0)
    garbage = stores.store_all(store, [PLAIN, noise(800_000, 2)])[1]
    fill(store, 20)
    entry = store.locate(NAME)
    flip(disk, entry, at)
    if finder == "start":
        store = stores.open_store(disk, MemoryCatalog(), segment_bytes=1 << 20)
        store.revive([(name, one) for name, one in store.damaged_blocks() if store.is_whole(name, one)])
    if finder == "compaction":
        assert commit(store, stores.delete(garbage, 1)) == [0]
        clean(store, cleaner_of(store)[0])
        assert entry.segment not in store.journal.segments.numbers or at < END
    else:
        assert scrub(store).state.damaged == (at < END and finder == "scrub")
    assert outcome(store, NAME) == (Code.CORRUPT_BLOCK if at < END else PLAIN)
    if at >= END:
        now = store.locate(NAME)
        assert store.journal.segments.payload(NAME, now.segment, now.stored, now.offset) == ENCODED


def test_copies_with_and_without_them_add_up_alike() -> None:
    """Else the leader would take a full server for one that lacks blocks."""
    sums = []
    for payload in ENCODED, ENCODED[:END]:
        store, operation = stores.open_store(FaultDisk()), put(PLAIN)
        operation.payload = payload
        assert commit(store, operation) == [0]
        sums.append(store.group_sum(group_of(NAME, 4), 4))
    assert sums[0] == sums[1] and sums[0].stored_bytes == END


@pytest.mark.parametrize("finder", ["scrub", "compaction"])
def test_the_only_copy_outlives_a_sector_of_its_checksums_that_the_disk_does_not_read(finder: str) -> None:
    disk, data = FaultDisk(), noise(BLOCK_BYTES_MAX, 3)
    store = stores.open_store(disk, segment_bytes=4 << 20, quarantine_s=0)
    name, *garbage = stores.store_all(store, [data, noise(BLOCK_BYTES_MAX, 2), PLAIN])
    store.journal.segments.roll()
    entry = store.locate(name)
    disk.spoil(segment_name(entry.segment), entry.offset + entry.stored - pagesums.size(len(data)) // 2)
    if finder == "compaction":
        assert commit(store, *[stores.delete(one, 1) for one in garbage]) == [0, 0]
        clean(store, cleaner_of(store)[0])
    else:
        assert scrub(store).state.damaged == 0
    now = store.locate(name)
    assert store.corrupt_count == 0
    assert store.journal.segments.payload(name, now.segment, now.stored, now.offset) == block.encode(data)[1]


@given(st.integers(0, len(PLAIN) - 1), st.integers(1, BY_PAGES_BYTES_MAX), st.booleans())
@settings(max_examples=100, deadline=None)
def test_pages_travel_where_they_have_checksums_and_else_their_piece(offset: int, count: int, summed: bool) -> None:
    start = offset - offset % PIECE_BYTES
    piece = PLAIN[start : start + PIECE_BYTES]
    count = min(count, start + len(piece) - offset)
    store, operation = stores.open_store(FaultDisk()), put(PLAIN)
    operation.payload = ENCODED if summed else ENCODED[:END]
    assert commit(store, operation) == [0]
    frame = store.fetch(NAME, offset, count, True)
    assert api.decode_pages(frame, NAME, offset, count, len(PLAIN)) == (PLAIN[offset:][:count] if summed else piece)
    assert len(frame) < count + 2 * SUMMED_PAGE_BYTES + 100 or not summed
    assert store.fetch(NAME, offset, count) == block.partial(ENCODED, NAME, offset, count), "not unasked"


def test_pages_that_have_travelled_pass_only_as_they_were_sent() -> None:
    store, page = stores.open_store(FaultDisk()), SUMMED_PAGE_BYTES
    stores.store_all(store, [PLAIN])
    frame, head = store.fetch(NAME, page - 5, 10, True), len(block.PAGES_MAGIC) + 2 * pagesums.SUM.size
    wrong = [flipped(frame, at) for at in (*range(head + 1), head + page, len(frame) - 1)]
    wrong += [frame[:cut] for cut in (0, 4, head, head + page, 2 * page, 2 * page + 4, len(frame) - 1)]
    wrong += [frame + b"\0", store.fetch(NAME, 2 * page - 5, 10, True), store.fetch(NAME, 0, 10, True)]
    for name, one in [(block.name(b"another"), frame), *[(NAME, one) for one in wrong]]:
        with pytest.raises(FsError) as failure:
            api.decode_pages(one, name, page - 5, 10, len(PLAIN))
        assert failure.value.code is Code.CORRUPT_BLOCK


@pytest.mark.parametrize("unreadable", [False, True])
@pytest.mark.parametrize("at", [START, END], ids=["page", "checksum"])
def test_a_server_sends_no_bad_page_and_needs_no_checksum(at: int, unreadable: bool) -> None:
    disk = FaultDisk()
    store = stores.open_store(disk)
    stores.store_all(store, [PLAIN])
    entry = store.locate(NAME)
    if unreadable:
        disk.spoil(segment_name(entry.segment), entry.offset + at)
    else:
        flip(disk, entry, at)
    if at == END:
        assert store.fetch(NAME, 5, 10, True) == block.partial(ENCODED, NAME, 5, 10)
    else:
        with pytest.raises(FsError):
            store.fetch(NAME, 5, 10, True)
    assert store.bad_blocks(1) == (() if at == END else (NAME,))
