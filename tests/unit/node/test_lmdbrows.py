"""Whatever is wrong with a row, no answer is."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any

import lmdb
import pytest

from node.host import lmdbrows

ROWS = {b"key%03d" % number: b"value%03d" % number * 10 for number in range(0, 240, 2)}
KEYS = list(ROWS)


@contextmanager
def cursor_on(path: Path, *, write: bool = False) -> Iterator[Any]:
    with lmdb.open(str(path), subdir=False, sync=False) as environment, environment.begin(write=write) as transaction:
        yield transaction.cursor()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    with cursor_on(tmp_path / "rows", write=True) as cursor:
        for key, value in ROWS.items():
            lmdbrows.put(cursor, key, value)
    return tmp_path / "rows"


def right_answers(cursor: Any) -> int:
    """Ask three questions about each row; none is answered wrongly."""
    right = 0
    for key in KEYS:
        with suppress(lmdb.CorruptedError):
            assert lmdbrows.get(cursor, key) == ROWS[key]
            right += 1
        for walk in (lmdbrows.rising, lmdbrows.falling):
            with suppress(lmdb.CorruptedError):
                assert list(walk(cursor, key, key + b"\0")) == [(key, ROWS[key])]
                right += 1
    return right


def test_a_flipped_bit_in_a_key_or_a_value_is_no_wrong_answer(path: Path) -> None:
    """Some keys are there twice: those in a branch have no checksum."""
    content, random, noticed = path.read_bytes(), Random(1), 0
    places = [at for at in range(len(content)) if content.startswith(b"key", at)]
    assert len(places) > len(ROWS)
    with cursor_on(path) as cursor, open(path, "r+b") as file:
        assert right_answers(cursor) == 3 * len(ROWS)
        for place in places:
            in_leaf = content.startswith(b"value", place + 6)
            for at in (place + random.randrange(6), place + 9) if in_leaf else range(place, place + 6):
                os.pwrite(file.fileno(), bytes([content[at] ^ 1 << random.randrange(8)]), at)
                noticed += right_answers(cursor) < 3 * len(ROWS)
                os.pwrite(file.fileno(), content[at : at + 1], at)
    assert noticed > 2 * len(ROWS)


def test_rows_that_a_page_hides_are_missed_by_who_counts(path: Path) -> None:
    content = bytearray(path.read_bytes())
    page_bytes = os.sysconf("SC_PAGESIZE")
    content[content.index(b"value000") // page_bytes * page_bytes + 12] -= 2  # where its list of rows ends
    path.write_bytes(content)
    with cursor_on(path) as cursor, pytest.raises(lmdb.CorruptedError, match="too few"):
        list(lmdbrows.every(cursor, len(ROWS)))


VICTIM = """
import lmdb, os, pathlib, resource, sys
from node.host import lmdbrows
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
path = pathlib.Path(sys.argv[1])
with lmdbrows.deaths_noted(path.parent, print):
    if sys.argv[2] == "reading":
        cursor = lmdb.open(str(path), subdir=False).begin().cursor()
        os.truncate(path, 0)
        lmdbrows.get(cursor, b"key000")
    elif sys.argv[2] == "elsewhere":
        os.abort()
"""


def test_a_database_is_given_up_once_and_only_where_reading_it_has_killed(path: Path) -> None:
    lives = [
        subprocess.run([sys.executable, "-uc", VICTIM, path, how], capture_output=True, text=True, timeout=60)
        for how in ("elsewhere", "reading", "not", "not")
    ]
    assert [life.returncode for life in lives] == [-signal.SIGABRT, -signal.SIGBUS, 0, 0]
    assert [life.stdout for life in lives] == ["", "", "reading it has killed the last process (Bus error)\n", ""]
