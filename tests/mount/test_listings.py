"""Listings that the kernel keeps: never older than what it asks for, and whole for who reads on in them."""

from __future__ import annotations

import ctypes
import mmap
import os
import stat
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness import LONG, Cluster, profile, requests, wait_for

TRIALS = 500 if LONG else 25
NAMES = [f"file {number:02}" for number in range(60)]
libc = ctypes.CDLL(None, use_errno=True)


@contextmanager
def opened(path: Path) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield fd
    finally:
        os.close(fd)


def entries(fd: int, size: int) -> list[tuple[str, int, int]]:
    """Name, number and type of the next few, as many as a buffer takes. Nothing is looked up for that."""
    buffer = ctypes.create_string_buffer(size)
    count = libc.getdents64(fd, buffer, size)
    assert count >= 0, os.strerror(ctypes.get_errno())
    found, at = [], 0
    while at < count:
        ino, _, length, kind = struct.unpack_from("<QqHB", buffer, at)
        found.append((buffer.raw[at + 19 : at + length].split(b"\0")[0].decode(), ino, kind << 12))
        at += length
    return [entry for entry in found if entry[0] not in (".", "..")] or (entries(fd, size) if count else [])


def some(fd: int) -> list[str]:
    """The next few names, as many as a small buffer takes."""
    return [name for name, _, _ in entries(fd, 200)]


def readdirs(volume: Cluster) -> int:
    return requests(volume.mounts[0], "readdir")


def fill(volume: Cluster, where: Path) -> None:
    """Make files, and have the kernel keep their names."""

    def asked() -> int:
        before = readdirs(volume)
        assert sorted(os.listdir(where)) == NAMES
        return readdirs(volume) - before

    for name in NAMES:
        (where / name).touch()
    wait_for(lambda: not asked(), 30, "the kernel to keep the listing")


def test_a_listing_that_is_kept_is_not_asked_for_again(volume: Cluster, work: Path) -> None:
    """In some round: the kernel may drop a page at any time, for reasons of its own."""

    def asked() -> int:
        fill(volume, work)
        before = readdirs(volume)
        for _ in range(20):
            assert sorted(os.listdir(work)) == NAMES
        return readdirs(volume) - before

    assert 0 in (asked() for _ in range(3))


@pytest.mark.parametrize("open_all_the_time", [False, True])
def test_a_change_elsewhere_is_seen_though_the_time_is_set_back(
    open_all_the_time: bool, work: Path, other: Path
) -> None:
    """As tar and rsync do it after they have filled a directory."""
    time_ns = work.stat().st_mtime_ns
    expected: list[str] = []
    with opened(work) as fd:
        for i in range(TRIALS):
            for _ in range(2):
                assert sorted(os.listdir(fd if open_all_the_time else work)) == expected
            (other / f"{i:04}").touch()
            os.utime(other, ns=(time_ns, time_ns))
            expected.append(f"{i:04}")


def test_so_it_is_where_nobody_has_a_lease(work: Path, other: Path) -> None:
    """Both change the directory. No recall tells the kernel of what it has read meanwhile."""
    expected: list[str] = []
    os.listdir(work)
    with opened(work) as fd:
        for i in range(TRIALS):
            where = other if i % 4 else work
            (where / f"{i:04}").mkdir()
            os.utime(where, (1000, 1000))
            expected.append(f"{i:04}")
            assert sorted(os.listdir(fd)) == expected


def test_who_is_overtaken_by_a_recall_asks_the_handler_for_the_end(volume: Cluster, work: Path, other: Path) -> None:
    """Which drops what the kernel has kept: on a busy machine it does so after the recall. In some round."""

    def asked(fd: int) -> int:
        before = readdirs(volume)
        assert not entries(fd, 1 << 16)
        return readdirs(volume) - before

    def only_then(name: str) -> bool:
        (work / name / "old").mkdir(parents=True)
        with opened(work / name) as fd:
            assert some(fd) == ["old"]
            (other / name / "new").mkdir()
            return (asked(fd), asked(fd)) == (1, 0)

    assert any(only_then(f"{attempt}") for attempt in range(5))


def test_own_changes_are_seen(work: Path) -> None:
    expected: list[str] = []
    with opened(work) as fd:
        for i in range(TRIALS):
            (work / f"{i:04}").touch()
            expected.append(f"{i:04}")
            assert sorted(os.listdir(work)) == sorted(os.listdir(fd)) == expected


@pytest.mark.parametrize("who", ["this mount", "the other"])
def test_who_reads_on_misses_nothing_that_stays(who: str, volume: Cluster, work: Path, other: Path) -> None:
    fill(volume, work)
    changed = work if who == "this mount" else other
    with opened(work) as fd:
        seen = some(fd)
        assert 0 < len(seen) < 20
        for name in seen[:3]:
            (changed / name).unlink()
        (changed / "a name before all").touch()
        (changed / "zz after all").touch()
        while names := some(fd):
            seen += names
    assert sorted(name for name in seen if name in NAMES) == NAMES, "each once"


def test_who_reads_on_is_not_misled_by_who_lists_anew(volume: Cluster, work: Path) -> None:
    """What the kernel keeps of a listing is counted from its beginning, and that is another one now."""
    fill(volume, work)
    with opened(work) as fd:
        seen = some(fd)
        for number in range(20):
            (work / f"a name before all {number}").touch()
        for name in seen[:3]:
            (work / name).unlink()
        assert len(os.listdir(work)) == len(NAMES) + 20 - 3
        while names := some(fd):
            seen += names
    assert sorted(name for name in seen if name in NAMES) == NAMES, "each once"


def test_nor_by_who_has_opened_it_at_the_same_moment(volume: Cluster, work: Path) -> None:
    """Then the extension has answered the first, of whom no handler knows."""
    fill(volume, work)
    for _ in range(TRIALS // 5):
        assert os.listdir(work) == os.listdir(work)
        with opened(work) as one, opened(work) as two:
            seen = some(one)
            (work / seen[0]).unlink()
            assert len(os.listdir(two)) == len(NAMES) - 1
            while names := some(one):
                seen += names
        assert seen == NAMES
        (work / seen[0]).touch()


def test_a_directory_that_grows_large_is_listed_whole(work: Path, other: Path) -> None:
    with opened(work) as fd:
        for i in range(600):
            (other / f"{i:04}").touch()
            if i % 30 == 0:
                assert len(os.listdir(fd)) == len(os.listdir(work)) == i + 1


def test_a_file_that_is_mapped_keeps_its_size_while_its_directory_is_listed(work: Path) -> None:
    """Else whoever touches its pages behind the old end dies of SIGBUS."""
    for name in NAMES:
        (work / name).write_bytes(b"little")
    with opened(work) as fd, (work / NAMES[-1]).open("r+b") as file:
        assert some(fd)
        file.truncate(1 << 20)
        with mmap.mmap(file.fileno(), 1 << 20) as pages:
            pages[-5:] = b"at it"
            while some(fd):
                assert os.fstat(file.fileno()).st_size == 1 << 20
            assert file.seek(-5, os.SEEK_END) and file.read() == b"at it"


def typed(where: Path) -> dict[str, tuple[int, int]]:
    """Number and type of each name, as a listing tells them."""
    found = {}
    with opened(where) as fd:
        while page := entries(fd, 1 << 16):
            found.update({name: (ino, kind) for name, ino, kind in page})
    return found


def test_who_watches_names_is_told_their_numbers_and_types(work: Path, other: Path) -> None:
    """Such entries go without attributes."""
    makers = (Path.touch, Path.mkdir, os.mkfifo, lambda path: path.symlink_to("nowhere"))
    expected: dict[str, tuple[int, int]] = {}
    for i in range(TRIALS):
        makers[i % len(makers)](other / "new")
        made, name = (other / "new").lstat(), f"{i % 7}"
        if name in expected:
            (os.rmdir if stat.S_ISDIR(expected[name][1]) else os.unlink)(other / name)
        (other / "new").rename(other / name)
        expected[name] = made.st_ino, stat.S_IFMT(made.st_mode)
        assert typed(work) == expected
    for name in expected:
        here, there = (work / name).lstat(), (other / name).lstat()
        assert (here.st_ino, here.st_mode, here.st_ctime_ns) == (there.st_ino, there.st_mode, there.st_ctime_ns)


def test_a_listing_leaves_alone_what_is_being_written(work: Path, other: Path) -> None:
    """An entry without attributes must not be taken for an empty file."""
    (work / "mapped").write_bytes(b"x" * mmap.PAGESIZE)
    with (work / "mapped").open("r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
        for i in range(TRIALS):
            pages[:4] = b"%04d" % i
            (other / f"{i:04}").touch()
            assert len(os.listdir(work)) == i + 2
            assert pages[:5] == b"%04dx" % i and os.fstat(file.fileno()).st_size == mmap.PAGESIZE


def test_after_one_change_not_all_files_are_told_again(volume: Cluster, work: Path) -> None:
    """And none has to be asked for. In some round: leases are renewed, and the kernel drops what it likes."""

    def references() -> int:
        return int(profile(volume.mounts[0])["statistics"]["mount.kernel.references"])

    def spared(new: str) -> bool:
        os.listdir(work)
        (work / new).touch()
        before, looked_up = references(), requests(volume.mounts[0], "lookup")
        assert all([stat.S_ISREG((work / name).lstat().st_mode) for name in os.listdir(work)])
        return max(references() - before, requests(volume.mounts[0], "lookup") - looked_up) < len(NAMES) // 4

    fill(volume, work)
    assert any(spared(f"new {attempt}") for attempt in range(5)) or brief(volume.mounts[0])


def test_what_was_read_is_told_again(volume: Cluster, work: Path) -> None:
    """The kernel doubts its time of access, and would ask for each."""

    def asked(new: str) -> int:
        (work / new).mkdir()
        for name in NAMES:
            (work / new / name).mkdir()
        for name in os.listdir(work / new):
            os.listdir(work / new / name)
        (work / new / "one more").touch()
        before = requests(volume.mounts[0], "getattr")
        assert all([(work / new / name).lstat() for name in os.listdir(work / new)])
        return requests(volume.mounts[0], "getattr") - before

    assert any(asked(f"{attempt}") < len(NAMES) // 4 for attempt in range(5)) or brief(volume.mounts[0])


def brief(mount: Path) -> bool:
    """Whether the kernel is told names for a moment only, as an older one is."""
    return bool(profile(mount)["statistics"]["mount.cache.brief"])
