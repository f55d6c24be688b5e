"""Real files for whole members, whose LMDB needs them, with the faults of a disk and of the process above it."""

from __future__ import annotations

import math
import os
from pathlib import Path
from random import Random

from metadata.store.disk import File, RealDisk
from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.types import Buffer
from tests.sim.disk import SECTOR_BYTES

INJECTED = "injected"


class MoodyDisk(RealDisk):
    """Nothing is really synced; what the fields say fails.

    ``changes_left``: after so many the process is as good as killed, for it changes nothing more. ``unsynced``: by
    inode and offset, what sectors held at the last sync. Names, sizes and what LMDB writes are durable at once."""

    def __init__(self) -> None:
        self.unsynced: dict[int, dict[int, bytes]] = {}
        self.mend()

    def mend(self) -> None:
        self.full = self.blind = self.broken = False
        self.changes_left = math.inf

    def open(self, path: str, *, create: bool = False) -> File:
        new = create and not self.exists(path)
        if new:
            self.change()
        file = super().open(path, create=create)
        unsynced = self.unsynced.setdefault(os.stat(path).st_ino, {})
        if new:
            unsynced.clear()
        return MoodyFile(self, file, unsynced)

    def rename(self, source: str, target: str) -> None:
        self.change()
        self._forget(target)
        super().rename(source, target)

    def remove(self, path: str) -> None:
        self.change()
        self._forget(path)
        super().remove(path)

    def _forget(self, path: str) -> None:
        """Its inode may come to be that of a file of LMDB."""
        if self.exists(path):
            self.unsynced.pop(os.stat(path).st_ino, None)

    def sync_directory(self, path: str) -> None:
        self.sync()

    def free_bytes(self, path: str) -> int:
        return 0 if self.full else 1 << 40

    def change(self) -> None:
        self.changes_left -= 1
        if self.changes_left < 0:
            raise FatalDiskError(INJECTED)

    def sync(self) -> None:
        self.change()
        if self.broken:
            raise FatalDiskError(INJECTED)

    def refuse(self, when: bool, code: Code) -> None:
        if when:
            raise FsError(code, INJECTED)

    def lose_power(self, directory: Path, rng: Random) -> None:
        """All sectors that were not synced, or some, are what they were before."""
        share = rng.choice((0.5, 1))
        for path in sorted(directory.rglob("*")):
            for offset, before in self.unsynced.pop(path.stat().st_ino, {}).items():
                if rng.random() < share:
                    with path.open("r+b") as file:
                        os.pwrite(file.fileno(), before[: max(0, path.stat().st_size - offset)], offset)


class MoodyFile:
    def __init__(self, disk: MoodyDisk, file: File, unsynced: dict[int, bytes]) -> None:
        self._disk, self._file, self._unsynced = disk, file, unsynced
        self.size, self.close = file.size, file.close

    def pread(self, length: int, offset: int) -> bytes:
        self._disk.refuse(self._disk.blind, Code.IO)
        return self._file.pread(length, offset)

    def pwrite(self, data: Buffer, offset: int) -> None:
        self._disk.change()
        self._disk.refuse(self._disk.full and offset + len(data) > self.size(), Code.NO_SPACE)
        for at in range(offset - offset % SECTOR_BYTES, offset + len(data), SECTOR_BYTES):
            self._unsynced.setdefault(at, self._file.pread(SECTOR_BYTES, at).ljust(SECTOR_BYTES, b"\0"))
        self._file.pwrite(data, offset)

    def truncate(self, size: int) -> None:
        self._disk.change()
        self._file.truncate(size)

    def allocate(self, size: int) -> None:
        self._disk.refuse(self._disk.full and size > self.size(), Code.NO_SPACE)
        self.truncate(max(size, self.size()))

    def datasync(self) -> None:
        self._disk.sync()
        self._unsynced.clear()
