"""What a comparison with ext4 has shown, with leases and without."""

from __future__ import annotations

import fcntl
import mmap
import os
import struct
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from fusefs.client.fileio import CAPABILITY
from node.wire.limits import MIB
from tests.harness import Cluster

CAPABLE = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)  # cap_net_raw, as in linux/capability.h
WHOLE = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)


@pytest.fixture(scope="module", params=[False, True], ids=["leases", "no leases"])
def mount(request: pytest.FixtureRequest, volume: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    if not request.param:
        yield volume.mounts[0]
        return
    unleased = volume.mount(tmp_path_factory.mktemp("unleased") / "c", "-o", "leases=off")
    yield unleased
    volume.umount(unleased)


@pytest.fixture
def path(mount: Path) -> Path:
    return Path(tempfile.mkdtemp(dir=mount)) / "f"


@pytest.fixture
def fd(path: Path) -> Iterator[int]:
    opened = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    yield opened
    os.close(opened)


@pytest.mark.parametrize("elsewhere", [False, True], ids=["given here", "given elsewhere"])
def test_an_append_takes_capabilities_from_what_is_not_executable_just_now(
    elsewhere: bool, path: Path, mount: Path, second_mount: Path
) -> None:
    """Else its owner could run what he likes with them: chmod -x, write, chmod +x."""
    giver = second_mount / path.relative_to(mount) if elsewhere else path
    with path.open("ab", buffering=0) as file:
        for _ in range(5):
            file.write(b"x")
            path.chmod(0o755)
            os.setxattr(giver, CAPABILITY, CAPABLE)
            path.chmod(0o644)
            file.write(b"x")
            assert os.listxattr(path) == []


def test_what_is_stored_in_a_mapping_is_no_hole(fd: int) -> None:
    os.ftruncate(fd, 8 * MIB)
    with mmap.mmap(fd, 0) as mapped:
        mapped[5 * MIB] = 1
        assert os.lseek(fd, 0, os.SEEK_DATA) <= 5 * MIB


def test_a_time_that_is_set_stays_when_a_mapping_is_written_back(fd: int, path: Path) -> None:
    os.ftruncate(fd, mmap.PAGESIZE)
    with mmap.mmap(fd, 0) as mapped:
        mapped[0] = 1
        os.utime(fd, (5, 5))
    os.fsync(fd)
    assert (path.stat().st_mtime, path.read_bytes()[0]) == (5, 1)


def test_nobody_is_told_of_the_lock_of_a_closed_file(fd: int, path: Path) -> None:
    for _ in range(20):
        with path.open("r+b") as file:
            fcntl.fcntl(file, fcntl.F_OFD_SETLKW, WHOLE)
        assert struct.unpack_from("h", fcntl.fcntl(fd, fcntl.F_OFD_GETLK, WHOLE)) == (fcntl.F_UNLCK,)


@pytest.mark.parametrize("by_open", [False, True], ids=["truncate", "O_TRUNC"])
def test_cutting_takes_capabilities_given_elsewhere(
    by_open: bool, fd: int, path: Path, mount: Path, second_mount: Path
) -> None:
    os.write(fd, b"xx")  # the kernel finds that there are none
    os.setxattr(second_mount / path.relative_to(mount), CAPABILITY, CAPABLE)
    if by_open:
        os.close(os.open(path, os.O_WRONLY | os.O_TRUNC))
    else:
        os.truncate(path, 1)
    assert os.listxattr(path) == []


def test_the_end_is_found_of_what_another_mount_has_cut_and_set_back(
    fd: int, path: Path, mount: Path, second_mount: Path
) -> None:
    there = second_mount / path.relative_to(mount)
    for _ in range(4):
        os.posix_fallocate(fd, 100, 5000)
        os.utime(path, (1, 1))
        there.write_bytes(bytes(4096))
        os.utime(there, (1, 1))
        assert os.lseek(fd, 0, os.SEEK_END) == 4096
