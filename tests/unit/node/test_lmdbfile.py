"""A file of LMDB is whole, or it is not: its list of free pages tells of a short one, and all pages must fit."""

from __future__ import annotations

import errno
import os
import struct
import sys
import tracemalloc
from pathlib import Path
from random import Random
from unittest import mock

import lmdb
import pytest

from node.host import lmdbfile
from node.host.exitcodes import UsageError
from node.host.lmdbfile import allocate_lock, check_machine, is_cut_off, is_deranged

PAGE_BYTES = 4096
PAGE_BYTES_AT, FREE_ROOT_AT, LAST_PAGE_AT = 40, 80, 136  # in a meta page


def grown(path: Path, seed: int) -> int:
    """Write a file in transactions that free again much of what they allocate; return how many bytes it says it has."""
    random = Random(seed)
    number = 0
    with lmdb.open(str(path), subdir=False, map_size=1 << 30, sync=False) as environment:
        while True:
            with environment.begin(write=True) as transaction:
                keys = [b"%08d" % (number + index) for index in range(random.randrange(1, 300))]
                number += len(keys)
                for key in keys:
                    transaction.put(key, bytes(random.choice((30, 1000, 9000))))
                for key in keys[random.randrange(len(keys)) :]:
                    transaction.delete(key)
            said = int(environment.info()["last_pgno"] + 1) * int(environment.stat()["psize"])
            if number > 2000 and path.stat().st_size < said:
                return said


@pytest.mark.parametrize("seed", range(5))
def test_a_short_file_is_whole_where_only_free_pages_are_missing(tmp_path: Path, seed: int) -> None:
    path = tmp_path / "data.mdb"
    said = grown(path, seed)
    length = path.stat().st_size
    assert length < said and not is_cut_off(path) and not is_deranged(path)
    os.truncate(path, said)
    assert not is_cut_off(path)
    for part in (0.5, 0.1, 0.0):
        os.truncate(path, int(length * part))
        assert is_cut_off(path)


def test_a_list_of_free_pages_that_is_a_tree_with_large_rows(tmp_path: Path) -> None:
    """A reader keeps what is freed from being used again: so it gets that long."""
    path = tmp_path / "data.mdb"
    with lmdb.open(str(path), subdir=False, map_size=1 << 30, sync=False) as environment:
        page_bytes = environment.stat()["psize"]

        def put(key: bytes, pages: int) -> None:
            with environment.begin(write=True) as transaction:
                transaction.put(key, bytes(pages * page_bytes))

        for pages in (100, 0, 0, 0):  # free pages at the beginning, for all that is written last
            put(b"low", pages)
        with environment.begin():
            for _ in range(300):
                put(b"other", 0)
            length = path.stat().st_size
            put(b"last", 2000)
        for _ in range(3):
            put(b"other", 0)
        put(b"last", 0)
        put(b"other", 0)
    os.truncate(path, length + 100 * page_bytes)
    assert not is_cut_off(path) and not is_deranged(path)
    os.truncate(path, 50 * page_bytes)
    assert is_cut_off(path)


def test_a_last_page_that_is_damaged_takes_no_memory(tmp_path: Path) -> None:
    """One bit in its number makes millions of them, or more than any machine has room for."""
    path = tmp_path / "data.mdb"
    with lmdb.open(str(path), subdir=False) as environment, environment.begin(write=True) as transaction:
        transaction.put(b"key", b"value")
        page_bytes = environment.stat()["psize"]
    data = bytearray(path.read_bytes())
    struct.pack_into("=Q", data, page_bytes + LAST_PAGE_AT, 1 << 20)
    path.write_bytes(data)
    tracemalloc.start()
    try:
        assert is_cut_off(path) and tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_a_short_file_whose_list_of_free_pages_is_damaged_is_not_whole(tmp_path: Path) -> None:
    path = tmp_path / "data.mdb"
    grown(path, 0)
    data = bytearray(path.read_bytes())
    (page_bytes,) = struct.unpack_from("=I", data, PAGE_BYTES_AT)
    for page in range(2 * page_bytes, len(data), page_bytes):
        data[page + 16 : page + 18] = b"\xff\xff"  # where its first row is
    path.write_bytes(data)
    assert is_cut_off(path)


def test_a_page_that_is_in_use_and_listed_as_free_is_noticed(tmp_path: Path) -> None:
    """As by an earlier list, which is still in the file. LMDB would write over it."""
    path = tmp_path / "data.mdb"
    with lmdb.open(str(path), subdir=False, sync=False) as environment:
        page_bytes = environment.stat()["psize"]
        for number in range(10):  # the last one writes the first meta page
            with environment.begin(write=True) as transaction:
                transaction.put(b"%d" % number, b"value")
    assert not is_deranged(path)
    data = bytearray(path.read_bytes())
    data[FREE_ROOT_AT : FREE_ROOT_AT + 8] = data[page_bytes + FREE_ROOT_AT :][:8]
    path.write_bytes(data)
    assert is_deranged(path)


def test_pages_of_no_length_are_noticed(tmp_path: Path) -> None:
    """One bit makes that, and the first meta page seems to be the second too. Older versions of LMDB divide by it."""
    path = tmp_path / "data.mdb"
    with lmdb.open(str(path), subdir=False) as environment, environment.begin(write=True) as transaction:
        transaction.put(b"key", b"value")
    data = bytearray(path.read_bytes())
    struct.pack_into("=I", data, PAGE_BYTES_AT, 0)
    path.write_bytes(data)
    assert is_deranged(path)


def test_the_length_of_a_row_is_read_right_on_a_big_endian_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """LMDB has its high half first there. Else each file with a branch or a large row would seem damaged."""
    monkeypatch.setattr(lmdbfile, "_NODE", struct.Struct(lmdbfile._NODE.format.replace("=", ">")))
    assert lmdbfile._node(bytes.fromhex("0001 0002 0001 0003"), 0) == (0x10002, 1, 11)


def test_a_python_of_32_bits_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    check_machine()
    monkeypatch.setattr(sys, "maxsize", (1 << 31) - 1)
    with pytest.raises(UsageError, match="64 bits"):
        check_machine()


def test_what_is_no_lmdb_file_is_for_lmdb_to_refuse(tmp_path: Path) -> None:
    path = tmp_path / "data.mdb"
    path.write_bytes(b"x" * 3 * PAGE_BYTES)
    assert not is_cut_off(path) and not is_deranged(path)


def test_a_filesystem_without_shared_mappings_is_named_as_the_reason(tmp_path: Path) -> None:
    allocate_lock(tmp_path / "lock")
    refusing = mock.patch("node.host.lmdbfile.mmap", side_effect=OSError(errno.ENODEV, "No such device"))
    with refusing, pytest.raises(OSError, match="has no shared mmap.*/lock"):
        allocate_lock(tmp_path / "lock")
