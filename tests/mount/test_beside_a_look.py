"""One program changes something while others of its mount look at it all the time.

The kernel acts on an answer when the thread that asked runs again, and that may be after the next change.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from metadata import acl
from tests.fallocate import KEEP_SIZE, PUNCH_HOLE, fallocate
from tests.harness import LONG
from tests.mount.looking import looking

ROUNDS = 2000 if LONG else 30
IN_A_ROW = 4  # after the first one the others have to ask


def make(work: Path, number: int) -> int:
    (work / str(number)).mkdir()
    return number + 3


def allow(work: Path, number: int) -> int:
    perms = {acl.USER_OBJ: 7, acl.GROUP_OBJ: number >> 3 & 7, acl.OTHER: number & 7}
    os.setxattr(work, acl.ACCESS, acl.encode([acl.Entry(tag, perm, 0) for tag, perm in perms.items()]))
    return 0o40700 | number & 0o77


@pytest.mark.parametrize(("change", "field"), [(make, "st_nlink"), (allow, "st_mode")])
def test_what_was_there_before_does_not_come_back(change: Callable[[Path, int], int], field: str, work: Path) -> None:
    with looking(work.stat):
        for round_ in range(ROUNDS):
            *_, expected = [change(work, round_ * IN_A_ROW + step) for step in range(IN_A_ROW)]
            time.sleep(0.002)
            assert getattr(work.stat(), field) == expected


def rename(work: Path, _descriptor: int, number: int) -> None:
    (work / str(number)).rename(work / str(number + 1))


def punch(_work: Path, descriptor: int, number: int) -> None:
    assert not fallocate(descriptor, PUNCH_HOLE | KEEP_SIZE, number % 4000, 1)


@pytest.mark.parametrize(("change", "field"), [(rename, "st_ctime_ns"), (punch, "st_mtime_ns")])
def test_old_times_do_not_come_back(change: Callable[[Path, int, int], None], field: str, work: Path) -> None:
    with open(work / "0", "wb", buffering=0) as file, looking(partial(os.fstat, file.fileno())):
        file.write(b"x" * 5000)
        for number in range(ROUNDS * IN_A_ROW):
            before_ns = time.time_ns()
            change(work, file.fileno(), number)
            if not (number + 1) % IN_A_ROW:
                time.sleep(0.002)
                assert getattr(os.fstat(file.fileno()), field) >= before_ns


@pytest.mark.parametrize("shared", [False, True])
def test_a_file_can_be_linked_again_that_has_lost_one_of_two_names(shared: bool, work: Path, other: Path) -> None:
    """As lock files are taken and given up."""
    (work / "mine").touch()
    with looking((work / "mine").stat):
        for _ in range(ROUNDS if shared else ROUNDS * IN_A_ROW):
            assert not shared or (other / "mine").exists()
            os.link(work / "mine", work / "lock")
            os.unlink(work / "lock")


@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_RDWR], ids=["written", "read and written"])
@pytest.mark.parametrize("look", [os.stat, str, lambda path: os.listdir(path.parent)], ids=["stat", "none", "listing"])
def test_a_file_can_be_linked_again_whose_second_name_another_mount_had_made(
    flags: int, look: Callable[[Path], object], work: Path, other: Path
) -> None:
    """It is open here and grows there, so answers about it are made void: the kernel would count from one to none."""
    (work / "f").write_bytes(b"x")
    with open(os.open(work / "f", flags)), open(other / "f", "ab", buffering=0) as there:
        for _ in range(IN_A_ROW):
            there.write(b"x")
            os.link(other / "f", other / "second")
            look(work / "second")
            there.write(b"x")
            os.unlink(work / "second")
            there.write(b"x")
            os.link(work / "f", work / "third")
            os.unlink(work / "third")


def test_also_where_it_was_overwritten_there_and_its_time_set_back(work: Path, other: Path) -> None:
    (work / "f").write_bytes(b"x")
    with open(work / "f", "rb", buffering=0) as here, open(other / "f", "r+b", buffering=0) as there:
        for number in range(IN_A_ROW):
            os.pwrite(there.fileno(), content := b"%08d" % number, 0)
            os.utime(other / "f", (1, 1))
            os.link(other / "f", other / "second")
            os.unlink(work / "second")
            assert os.pread(here.fileno(), 8, 0) == content
            os.link(work / "f", work / "third")
            os.unlink(work / "third")
            os.stat(work / "f")


def test_also_where_the_second_name_has_meant_another_file(work: Path, other: Path) -> None:
    """The kernel throws away the answer that tells it so, and asks again."""
    for name in "fg":
        (work / name).touch()
    for _ in range(IN_A_ROW):
        for name, removed_in in (("f", work), ("g", other)):
            os.link(work / name, work / "second")
            os.unlink(removed_in / "second")
        os.link(other / "f", other / "second")
        os.unlink(work / "second")


def test_after_fstat_sendfile_sends_what_was_overwritten_set_back_and_linked(work: Path, other: Path) -> None:
    """It asks for no attributes before it takes the pages."""
    (work / "f").write_bytes(bytes(8))
    os.utime(work / "f", (1, 1))
    out, into = os.pipe()
    with open(work / "f", "rb", buffering=0) as here, open(other / "f", "r+b", buffering=0) as there:
        for number in range(1, 6):
            for _ in range(2):
                os.pread(here.fileno(), 8, 0)
            os.pwrite(there.fileno(), content := b"%08d" % number, 0)
            os.utime(other / "f", (1, 1))
            os.link(other / "f", other / str(number))
            os.fstat(here.fileno())
            os.sendfile(into, here.fileno(), 0, 8)
            assert os.read(out, 8) == content
    os.close(out)
    os.close(into)
