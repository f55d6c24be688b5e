"""One program changes something while others of its mount look at it all the time.

The kernel acts on an answer when the thread that asked runs again, and that may be after the next change.
"""

from __future__ import annotations

import os
import struct
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness import LONG

ROUNDS = 2000 if LONG else 60
IN_A_ROW = 4  # after the first one the others have to ask


@contextmanager
def looked_at(path: Path) -> Iterator[None]:
    over = threading.Event()

    def look() -> None:
        while not over.is_set():
            path.stat()

    with ThreadPoolExecutor(3) as pool:
        looking = [pool.submit(look) for _ in range(3)]
        try:
            yield
        finally:
            over.set()
        for one in looking:
            one.result()


def make(work: Path, number: int) -> int:
    (work / str(number)).mkdir()
    return number + 3


def allow(work: Path, number: int) -> int:
    entries = (0x01, 7, -1, 0x04, number >> 3 & 7, -1, 0x20, number & 7, -1)  # owner, group, others
    os.setxattr(work, "system.posix_acl_access", struct.pack("<I" + "HHi" * 3, 2, *entries))
    return 0o40700 | number & 0o77


@pytest.mark.parametrize(("change", "field"), [(make, "st_nlink"), (allow, "st_mode")])
def test_what_was_there_before_does_not_come_back(change: Callable[[Path, int], int], field: str, work: Path) -> None:
    with looked_at(work):
        for round_ in range(ROUNDS):
            *_, expected = [change(work, round_ * IN_A_ROW + step) for step in range(IN_A_ROW)]
            time.sleep(0.002)
            assert getattr(work.stat(), field) == expected


@pytest.mark.parametrize("shared", [False, True])
def test_a_file_can_be_linked_again_that_has_lost_one_of_two_names(shared: bool, work: Path, other: Path) -> None:
    """As lock files are taken and given up."""
    (work / "mine").touch()
    with looked_at(work / "mine"):
        for _ in range(ROUNDS if shared else ROUNDS * IN_A_ROW):
            assert not shared or (other / "mine").exists()
            os.link(work / "mine", work / "lock")
            os.unlink(work / "lock")
