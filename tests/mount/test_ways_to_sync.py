"""Linux has many ways to ask that something be durable, and does not make fsync(2) of all for a FUSE filesystem.

Each is tried where the mount could answer by itself: it must not return while the metadata service is stopped."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import NamedTuple

import pytest

from fusefs.mount import syncing
from node.host.libc import LIBC
from tests.harness import Cluster, stopped

MS_SYNC = 4
WAITS_S = 0.1  # what asks nobody takes a hundredth of that
PAGE = mmap.mmap(-1, mmap.PAGESIZE)  # aligned, for O_DIRECT


class Scene(NamedTuple):
    """A file that is open as ``fd``; the same for reading; another one beside it."""

    path: Path
    fd: int
    reader: int
    source: int


def synced_by_a_reader(at: Scene) -> None:
    os.write(at.fd, PAGE)
    os.fdatasync(at.reader)


def msync(at: Scene) -> None:
    with mmap.mmap(at.fd, 0) as pages:
        pages[:3] = b"new"
        start = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(pages)))
        assert not LIBC.msync(start, ctypes.c_size_t(3), MS_SYNC)  # mmap.flush would keep other threads from running


Ways = dict[str, Callable[[Scene], object]]
WRITES: Ways = {
    "write": lambda at: os.write(at.fd, PAGE),
    "sendfile": lambda at: os.sendfile(at.fd, at.source, 0, 100),
    "copy_file_range": lambda at: os.copy_file_range(at.source, at.fd, 100),
    "fallocate": lambda at: os.posix_fallocate(at.fd, 0, 100_000),
}
NAMES: Ways = {
    "create": lambda at: os.close(os.open(at.path.with_name("new"), os.O_CREAT)),
    "mkdir": lambda at: at.path.with_name("new").mkdir(),
    "symlink": lambda at: at.path.with_name("new").symlink_to("f"),
    "link": lambda at: at.path.with_name("new").hardlink_to(at.path),
    "rename": lambda at: at.path.rename(at.path.with_name("new")),
    "unlink": lambda at: at.path.unlink(),
    "rmdir": lambda at: at.path.with_name("empty").rmdir(),
}
ATTRIBUTES: Ways = {
    "truncate": lambda at: os.ftruncate(at.fd, 1),
    "chmod": lambda at: os.fchmod(at.fd, 0o600),
    "setxattr": lambda at: os.setxattr(at.fd, "user.a", b"b"),
}
ONCE: Ways = {
    "RWF_DSYNC": lambda at: os.write(at.fd, PAGE) and os.pwritev(at.fd, [PAGE], 0, os.RWF_DSYNC),
    "by a reader": synced_by_a_reader,
}


@contextlib.contextmanager
def scene(top: Path, flags: int) -> Iterator[Scene]:
    (top / "empty").mkdir(parents=True)
    for name in ("f", "source"):
        (top / name).write_bytes(b"old" * 100)
    syncing.flush(str(top))
    with contextlib.ExitStack() as stack:
        fds = [os.open(top / name, how) for name, how in (("f", os.O_RDWR | flags), ("f", 0), ("source", 0))]
        for fd in fds:
            stack.callback(os.close, fd)
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            os.pread(fd, 300, 0)  # so the mount knows the content
        yield Scene(top / "f", *fds)


def hasty(volume: Cluster, top: Path, ways: Ways, flags: int = 0) -> set[str]:
    """Those that return without the service."""
    found, member = set(), volume.server_pids()["metadata-1"]
    for name, way in ways.items():
        with scene(top / f"{name}-{flags}", flags) as at, ThreadPoolExecutor(1) as pool:
            with stopped(member):
                call = pool.submit(way, at)
                if wait([call], WAITS_S).done:
                    found.add(name)
            call.result()
    return found


def waiting(volume: Cluster, top: Path, ways: Ways) -> set[str]:
    """The others. On a busy machine it takes some tries to see that."""
    for attempt in range(20):
        found = hasty(volume, top / str(attempt), ways)
        ways = {name: way for name, way in ways.items() if name not in found}
    return set(ways)


def test_nothing_waits_unasked(volume: Cluster, work: Path) -> None:
    """Else the others here would show nothing."""
    assert not waiting(volume, work, WRITES | NAMES | ATTRIBUTES)


def test_what_programs_ask_for(volume: Cluster, work: Path) -> None:
    assert not hasty(volume, work, WRITES, os.O_DSYNC)
    assert not hasty(volume, work, {"msync": msync})
    for flags in (0, os.O_APPEND, os.O_DIRECT):
        assert not hasty(volume, work, ONCE, flags)
        assert not hasty(volume, work, {"write": WRITES["write"]}, flags | os.O_SYNC)


@pytest.mark.parametrize("options", ["dirsync", "sync,writes=close"])
def test_what_a_mount_is_asked_for(volume: Cluster, tmp_path: Path, options: str) -> None:
    mount = volume.mount(tmp_path / "m", "-o", options)
    assert not hasty(volume, mount / options, NAMES if options == "dirsync" else NAMES | WRITES | ATTRIBUTES)
    if options == "dirsync":
        assert not waiting(volume, mount / options, {"write": WRITES["write"]})
    volume.umount(mount)
