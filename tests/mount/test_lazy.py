"""What is opened for reading has no handle at first (``fusefs/mount/_lazy.h``), and is open all the same.

The second call of each trial follows the first at once, so that it mostly finds the opening in the extension still."""

from __future__ import annotations

import fcntl
import mmap
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness import Cluster, profile, wait_for

TRIALS = 60


def told(mount: Path, name: str) -> int:
    return int(profile(mount)["statistics"][f"mount.{name}"])


@pytest.fixture(scope="module")
def mount(volume: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """One that opens nothing by itself, so that openings can be counted."""
    made = volume.mount(tmp_path_factory.mktemp("lazy") / "c", "-o", "statahead=off")
    yield made
    volume.umount(made)


@pytest.fixture
def work(mount: Path) -> Path:
    return Path(tempfile.mkdtemp(dir=mount))


@pytest.fixture
def files(mount: Path, work: Path) -> Iterator[list[str]]:
    """Files that have been read, each with its path in it. In the end nothing is open."""
    paths = [work / str(number) for number in range(TRIALS)]
    for path in paths:
        path.write_text(str(path))
        assert path.read_text() == str(path)
    yield [str(path) for path in paths]
    wait_for(lambda: not told(mount, "files") and not told(mount, "directories"), 10, "all to be closed")


def test_what_is_read_again_needs_no_handler_and_is_counted(mount: Path, work: Path, files: list[str]) -> None:
    def counts() -> list[int]:
        operations = profile(mount)["operations"]
        return [operations[name]["count"] for name in ("open", "release", "opendir", "releasedir")]

    os.listdir(work)
    before, lazy = counts(), told(mount, "quiet.lazy")
    for path in files:
        os.close(os.open(path, os.O_RDONLY))
        assert len(os.listdir(work)) == TRIALS
    wait_for(lambda: counts() == [count + TRIALS for count in before], 10, "each to be counted once")
    assert told(mount, "quiet.lazy") - lazy > TRIALS


def test_what_is_removed_at_once_is_read_on(files: list[str]) -> None:
    with ExitStack() as stack:
        fds = []
        for path in files:
            fds.append(os.open(path, os.O_RDONLY))
            os.unlink(path)
            stack.callback(os.close, fds[-1])
        for path, fd in zip(files, fds):
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            assert os.read(fd, 1000) == path.encode()


def test_what_is_removed_outlives_an_older_descriptor_that_is_closed_at_once(files: list[str]) -> None:
    for path in files:
        old = os.open(path, os.O_RDONLY)
        os.unlink(path)
        new = os.open(f"/proc/self/fd/{old}", os.O_RDONLY)
        os.close(old)
        try:
            os.posix_fadvise(new, 0, 0, os.POSIX_FADV_DONTNEED)
            assert os.read(new, 1000) == path.encode()
            os.close(os.open(f"/proc/self/fd/{new}", os.O_RDONLY))
        finally:
            os.close(new)


def test_what_is_locked_at_once_is_locked_until_it_is_closed(files: list[str]) -> None:
    for path in files:
        first = os.open(path, os.O_RDONLY)
        fcntl.flock(first, fcntl.LOCK_EX)
        with open(path) as second:
            with pytest.raises(BlockingIOError):
                fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.close(first)
            fcntl.flock(second, fcntl.LOCK_EX)


def test_many_are_open_at_a_time(mount: Path, files: list[str]) -> None:
    fds = [os.open(path, os.O_RDONLY) for path in files]
    for fd in fds[::2]:
        os.close(fd)
    try:
        wait_for(lambda: told(mount, "files") == TRIALS // 2, 10, "the others to have their handles")
    finally:
        for fd in fds[1::2]:
            os.close(fd)


def test_a_mapping_shows_what_another_mount_writes(work: Path, second_mount: Path, files: list[str]) -> None:
    """Between the opening and the recall this mount is asked nothing."""
    for path in files[:10]:
        with open(second_mount / work.name / Path(path).name, "r+b", buffering=0) as theirs:
            os.stat(path)
            fd = os.open(path, os.O_RDONLY)
            try:
                with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as mapped:
                    assert mapped[:1] == b"/"
                    theirs.write(b"new")
                    assert mapped[:3] == b"new"
            finally:
                os.close(fd)
