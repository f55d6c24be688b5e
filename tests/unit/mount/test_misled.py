"""Programs that held locks when the session ended change nothing by name until they have closed what was locked."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from fusefs.mount.misled import Misled, process_of
from node.wire.errors import Code, FsError
from tests.shortage import no_descriptors

PROCESSES = {10: (10, 1), 11: (10, 1), 20: (20, 11), 30: (30, 1), 1: (1, 0)}  # 11 is a thread of 10


class Opened:
    """A handle, as far as it matters."""

    def __init__(self) -> None:
        self.closed = False
        self.thread = 10


def handle() -> Any:
    return Opened()


@pytest.fixture
def misled() -> Misled:
    return Misled(lambda thread: PROCESSES.get(thread, (0, 0)))


def refused(misled: Misled, thread: int) -> bool:
    try:
        misled.changes(thread)
    except FsError as error:
        assert error.code is Code.IO
        return True
    return False


@pytest.mark.parametrize("thread", [10, 11, 20])
def test_changes_are_refused_until_all_is_closed(misled: Misled, thread: int) -> None:
    """Also one of another thread, or of a process below."""
    assert not refused(misled, thread)
    one, two = handle(), handle()
    misled.lost([11], [one, two])
    assert not refused(misled, 30) and not refused(misled, 99)
    one.closed = True
    assert refused(misled, thread) and refused(misled, thread) and refused(misled, 10)
    two.closed = True
    assert not refused(misled, thread) and not refused(misled, 10)


def test_who_has_closed_one_of_two_files_is_told(misled: Misled) -> None:
    one, two = handle(), handle()
    misled.lost([10], [one])
    misled.lost([10], [two])
    one.closed = True
    assert refused(misled, 10)


def test_who_has_opened_the_file_stands_for_a_locker_that_has_gone(misled: Misled) -> None:
    """As in `exec 9>lock; flock 9`."""
    misled.lost([99], [handle()])
    assert refused(misled, 10) and refused(misled, 20) and not refused(misled, 30)


def test_processes_are_known() -> None:
    assert process_of(os.getpid()) == (os.getpid(), os.getppid())
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert process_of(child.pid) == (child.pid, os.getpid())
        assert child.stdin is not None
        child.stdin.close()
    assert process_of(child.pid) == (0, 0)


def test_a_process_is_known_whose_name_was_cut_within_a_letter() -> None:
    name = Path("/proc/self/comm")
    before = name.read_bytes()
    name.write_bytes("eins_zwei_dreiß".encode())  # the kernel keeps 15 bytes
    try:
        assert not name.read_bytes().isascii()
        assert process_of(os.getpid()) == (os.getpid(), os.getppid())
    finally:
        name.write_bytes(before)


@pytest.mark.parametrize("when", ["loss", "change"])
def test_a_lack_of_descriptors_lets_nobody_through(when: str) -> None:
    misled, locked = Misled(), handle()
    locked.thread = os.getpid()
    with no_descriptors() if when == "loss" else nullcontext():
        misled.lost([os.getpid()], [locked])
    with pytest.raises(FsError), no_descriptors() if when == "change" else nullcontext():
        misled.changes(os.getpid())
    assert refused(misled, os.getpid()) and not refused(misled, os.getppid())
    locked.closed = True
    with no_descriptors():
        assert not refused(misled, os.getpid())
