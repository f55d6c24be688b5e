"""Every way to change a file and to look at it, in random order, against bytes in memory.

Mappings, descriptors that append or bypass the page cache, copies, holes and truncations meet on one file. On one mount
nobody syncs anything; on two each step goes through either, and what has returned must be seen by the next.
"""

from __future__ import annotations

import mmap
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.fallocate import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE, fallocate
from tests.harness import LONG, seed

STEPS = 5000 if LONG else 50
SIZES = (9_000, 150_000, 3 << 20)  # some pages, some pieces of a block, some blocks
WAYS = (0, 0, os.O_APPEND, os.O_DIRECT)
PAGE = mmap.PAGESIZE


class File:
    """One file, open in every way on each mount, and what it must hold."""

    def __init__(self, paths: list[Path], rng: random.Random, size_max: int) -> None:
        self.rng, self.size_max, self.paths = rng, size_max, paths
        self.open = [(os.open(path, os.O_RDWR | os.O_CREAT | way), way) for path in paths for way in WAYS]
        self.bytes = bytearray()
        self.kept: mmap.mmap | None = None  # on one mount
        self.steps: list[Callable[[], None]] = [
            self.write, self.write, self.store, self.copy, self.cut, self.allocate, self.read, self.load, self.holes
        ]  # fmt: skip

    def close(self) -> None:
        if self.kept is not None:
            self.kept.close()
        for fd, _ in self.open:
            os.close(fd)

    def place(self, top: int) -> int:
        """Below ``top``, mostly where something begins, or nearly."""
        unit = self.rng.choice((1, 512, PAGE, PAGE, 1 << 16, 1 << 20))
        return min(max(self.rng.randrange(top) // unit * unit + self.rng.choice((0, 0, -1, 1)), 0), top - 1)

    def plain(self) -> int:
        return self.rng.choice([fd for fd, way in self.open if not way])

    def put(self, at: int, data: bytes) -> None:
        self.bytes.extend(bytes(max(0, at - len(self.bytes))))
        self.bytes[at : at + len(data)] = data

    # --- changes ----------------------------------------------------------------------------------------------------

    def write(self) -> None:
        fd, way = self.rng.choice(self.open)
        at, data = self.place(self.size_max), self.rng.randbytes(self.place(self.size_max // 4) + 1)
        if way == os.O_DIRECT:
            at, data = at // PAGE * PAGE, data + bytes(-len(data) % PAGE)
        with mmap.mmap(-1, len(data)) as aligned:
            aligned[:] = data
            assert os.pwritev(fd, [aligned], at) == len(data)
        self.put(len(self.bytes) if way == os.O_APPEND else at, data)

    def store(self) -> None:
        """Through a mapping: one that stays, or one that is synced before others look."""
        if not self.bytes:
            return
        at = self.place(len(self.bytes))
        data = self.rng.randbytes(self.place(len(self.bytes) - at) + 1)
        if len(self.paths) > 1:
            with open(self.rng.choice(self.paths), "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
                mapped[at : at + len(data)] = data
                mapped.flush()
        else:
            if self.kept is None or len(self.kept) < at + len(data):
                self.kept = mmap.mmap(self.plain(), len(self.bytes))
            self.kept[at : at + len(data)] = data
        self.put(at, data)

    def copy(self) -> None:
        length = self.place(self.size_max // 4) + 1
        source, target = self.place(self.size_max), self.place(self.size_max)
        data = bytes(self.bytes[source : source + length])
        if abs(source - target) < length or not data:
            return
        fd = self.plain()
        os.fstat(fd)  # the kernel believes the size that it was told last
        assert os.copy_file_range(fd, fd, length, source, target) == len(data)
        self.put(target, data)

    def cut(self) -> None:
        size = self.place(self.size_max)
        os.ftruncate(self.rng.choice(self.open)[0], size)
        self.put(size, b"")
        del self.bytes[size:]

    def allocate(self) -> None:
        at, length = self.place(self.size_max), self.place(self.size_max // 2) + 1
        mode = self.rng.choice((0, KEEP_SIZE, ZERO_RANGE, PUNCH_HOLE | KEEP_SIZE))
        assert fallocate(self.rng.choice(self.open)[0], mode, at, length) == 0
        if not mode & KEEP_SIZE:
            self.put(at + length, b"")
        if mode & (ZERO_RANGE | PUNCH_HOLE) and at < len(self.bytes):
            self.put(at, bytes(min(length, len(self.bytes) - at)))

    # --- looks ------------------------------------------------------------------------------------------------------

    def read(self) -> None:
        at = self.place(self.size_max) // PAGE * PAGE
        with mmap.mmap(-1, 1 << 20) as aligned:
            length = os.preadv(self.rng.choice(self.open)[0], [aligned], at)
            assert aligned[:length] == self.bytes[at : at + (1 << 20)]

    def load(self) -> None:
        if self.bytes:
            with open(self.rng.choice(self.paths), "rb") as file:
                with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
                    assert mapped[:] == self.bytes

    def holes(self) -> None:
        """What is said to be a hole has nothing but zeros."""
        fd, at = self.rng.choice(self.open)[0], 0
        assert os.fstat(fd).st_size == len(self.bytes)
        while at < len(self.bytes):
            try:
                data = os.lseek(fd, at, os.SEEK_DATA)
            except OSError:
                data = len(self.bytes)
            assert not any(self.bytes[at:data])
            at = os.lseek(fd, data, os.SEEK_HOLE) if data < len(self.bytes) else data


@pytest.fixture(params=["one mount", "two mounts"])
def paths(request: pytest.FixtureRequest, work: Path, second_mount: Path) -> Iterator[list[Path]]:
    yield [work / "f", second_mount / work.name / "f"][: 1 + (request.param == "two mounts")]


@pytest.mark.parametrize("size_max", SIZES)
def test_they_agree(paths: list[Path], size_max: int) -> None:
    rng = random.Random(seed("every way"))
    file = File(paths, rng, size_max)
    try:
        for number in range(STEPS):
            step = rng.choice(file.steps)
            try:
                step()
            except (AssertionError, OSError) as error:
                raise AssertionError(f"step {number}: {step.__name__}") from error
    finally:
        file.close()
    for path in paths:
        assert path.read_bytes() == file.bytes
