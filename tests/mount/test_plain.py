"""What the extension sends for a plain answer is what a handler would, and is taken back like that."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

import pytest

from tests.harness import Cluster, profile

FIELDS = ("ino", "mode", "nlink", "uid", "gid", "rdev", "size", "blksize", "blocks", "atime_ns", "mtime_ns", "ctime_ns")


def described(path: Path) -> list[object]:
    found = path.lstat()
    return [os.listxattr(path, follow_symlinks=False), *[getattr(found, f"st_{field}") for field in FIELDS]]


def plain(mount: Path) -> float:
    return profile(mount)["statistics"]["mount.quiet.plain"]


def make_all_kinds(top: Path) -> None:
    (top / "directory").mkdir()
    (top / "symlink").symlink_to("target")
    os.mknod(top / "device", stat.S_IFBLK | 0o600, os.makedev(4095, (1 << 20) - 1))
    for name in ("hole", "old", "marked", os.fsdecode(b"\xff" * 255)):
        (top / name).write_bytes(b"" if name == "hole" else b"x" * 513)
    os.truncate(top / "hole", 1 << 40)
    os.chown(top / "old", (1 << 32) - 2, (1 << 32) - 3)
    os.utime(top / "old", ns=((1 << 63) - 1, -1_500_000_001))
    os.setxattr(top / "marked", "user.a", b"1")


def test_they_are_those_of_the_handlers_and_never_old(volume: Cluster, work: Path, tmp_path: Path) -> None:
    make_all_kinds(work)
    stock, fast = volume.mount(tmp_path / "stock", "-o", "loop=stock"), volume.mount(tmp_path / "fast")
    try:
        here = fast / work.name
        names = os.listdir(here)
        Path("/proc/sys/vm/drop_caches").write_text("2")
        before = plain(fast)
        for name in names:
            assert described(here / name) == described(stock / work.name / name)
        assert plain(fast) - before >= 2 * len(names) - 1 and not plain(stock)
        assert not any([(here / "new").exists() for _ in range(5)])
        with pytest.raises(OSError, match=os.strerror(errno.ENODATA)):
            os.getxattr(here / "old", "user.a")
        os.setxattr(work / "old", "user.a", b"2")
        assert os.getxattr(here / "old", "user.a") == b"2" and described(here / "old") == described(work / "old")
        os.rename(work / "hole", work / "new")
        assert (here / "new").exists() and not (here / "hole").exists()
    finally:
        volume.umount(stock)
        volume.umount(fast)
