"""Real file systems on loop devices, which lose power or rot below the kernel's caches."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import need_fuse, rot, run, wait_for

_SHUTDOWN, _WITHOUT_FLUSH = 0x8004587D, 2  # ioctl_xfs_goingdown(2); ext4 has it too


class LoopDisk:
    """Mounted at ``path``."""

    def __init__(self, path: Path) -> None:
        self.path, self.image = path, path.with_suffix(".img")

    def cut_power(self) -> None:
        """Nothing reaches the device any more, and every call fails. What it has been sent it keeps, flushed or not."""
        fd = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, _SHUTDOWN, struct.pack("I", _WITHOUT_FLUSH))
        finally:
            os.close(fd)

    def boot(self) -> None:
        """Have the kernel know only what is on the device."""
        wait_for(lambda: run("umount", self.path, check=False).returncode == 0, 30, "the disk to be unused")
        run("mount", "-o", "loop", self.image, self.path)

    def rot(self, part: bytes) -> None:
        """Flip a bit wherever these bytes are on the device. btrfs answers EIO there, others hand it out."""
        run("sync", "-f", self.path)
        rot(self.image, part)


@contextlib.contextmanager
def loop_disk(path: Path, kind: str, size: str) -> Iterator[LoopDisk]:
    """Make one; skip the test where this machine cannot."""
    need_fuse()
    if not os.path.exists("/dev/loop-control") or not shutil.which(f"mkfs.{kind}"):
        pytest.skip(f"needs loop devices and mkfs.{kind}")
    disk = LoopDisk(path)
    path.mkdir()
    run("truncate", "-s", size, disk.image)
    try:
        run(f"mkfs.{kind}", "-q", disk.image)
        if (mounted := run("mount", "-o", "loop", disk.image, path, check=False)).returncode:
            pytest.skip(mounted.stderr)
        yield disk
    finally:
        run("umount", "-l", path, check=False)
        disk.image.unlink()
