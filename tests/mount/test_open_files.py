"""A few files that are open and mapped on two mounts, changed and looked at in every way, one call after the other.
So each look has only one right answer. Pauses let the kernels believe things again. Each round takes only some kinds
of steps: most kinds put right what a kernel believes, before anybody could see that it was wrong."""

from __future__ import annotations

import mmap
import os
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Optional

import pytest

from tests.harness import LONG, MAPS_APPENDED, seed

ROUNDS, STEPS = 600 if LONG else 10, 60
OPEN_MAX = 6
ALL_BYTES = 1 << 20
FLAGS = (os.O_RDONLY, os.O_RDONLY, os.O_RDONLY, os.O_RDWR, os.O_RDWR, os.O_RDWR | os.O_APPEND)
PAUSES_S = (0.01,) * 6 + ((0.3, 0.3, 0.3, 1.1, 3.2) if LONG else (0.3,))


@dataclass(eq=False)
class Opened:
    fd: int
    flags: int
    content: bytearray  # as it has to be; the same object for all who have this file
    mapping: Optional[mmap.mmap] = None


class Files:
    """What programs do by name, and with what they have open."""

    def __init__(self, rng: Random, tops: tuple[Path, Path]) -> None:
        self.rng, self.tops = rng, tops
        self.contents: dict[str, bytearray] = {}
        self.opened: list[Opened] = []
        for name in "abcd"[: rng.choice((1, 1, 2, 4))]:
            self.replace(rng.choice(tops) / name)
        for top in tops:  # now, since what is opened after a recall bypasses the pages
            self.open(top / "a")
        often = self.read, self.open, self.write, self.append, self.cut, self.cut, self.link, self.set_time
        of_open = self.map, self.pread, self.size, self.seek, self.seek, self.pwrite, self.store, self.close
        self.by_name = rng.sample(often, rng.randint(2, 6)) * 3 + rng.sample((self.replace, self.list, self.pause), 1)
        self.of_open = rng.sample(of_open, rng.randint(2, 6))

    def step(self) -> None:
        if self.opened and self.rng.random() < 0.4:
            self.rng.choice(self.of_open)(self.rng.choice(self.opened))
        else:
            self.rng.choice(self.by_name)(self.rng.choice(self.tops) / self.rng.choice(list(self.contents)))

    # --- by name --------------------------------------------------------------------------------------------------

    def replace(self, path: Path) -> None:
        content = self.contents[path.name] = bytearray(self.rng.randbytes(self.rng.choice((10, 5000, 70_000))))
        path.with_name("new").write_bytes(content)
        path.with_name("new").rename(path)

    def read(self, path: Path) -> None:
        assert path.read_bytes() == self.contents[path.name]

    def open(self, path: Path) -> None:
        if len(self.opened) < OPEN_MAX:
            flags = self.rng.choice(FLAGS)
            self.opened.append(Opened(os.open(path, flags), flags, self.contents[path.name]))

    def write(self, path: Path) -> None:
        before = path.stat()
        with path.open("r+b") as file:
            self.pwrite(Opened(file.fileno(), os.O_RDWR, self.contents[path.name]))
        if self.rng.random() < 0.3:
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    def append(self, path: Path) -> None:
        with path.open("ab") as file:
            self.pwrite(Opened(file.fileno(), os.O_WRONLY | os.O_APPEND, self.contents[path.name]))

    def cut(self, path: Path) -> None:
        content = self.contents[path.name]
        if not any(one.content is content and one.mapping for one in self.opened):  # or a look would be SIGBUS
            size = self.rng.randint(1, len(content) + 100)
            os.truncate(path, size)
            content[:] = content[:size].ljust(size, b"\0")

    def link(self, path: Path) -> None:
        os.link(path, path.with_name("second"))
        (self.rng.choice(self.tops) / "second").unlink()

    def set_time(self, path: Path) -> None:
        os.utime(path, (1, 1))

    def list(self, path: Path) -> None:
        sizes = {entry.name: entry.stat().st_size for entry in os.scandir(path.parent)}
        assert sizes == {name: len(content) for name, content in self.contents.items()}

    def pause(self, path: Path) -> None:
        time.sleep(self.rng.choice(PAUSES_S))

    # --- with what is open ----------------------------------------------------------------------------------------

    def map(self, one: Opened) -> None:
        if one.mapping is None and (MAPS_APPENDED or not one.flags & os.O_APPEND):
            one.mapping = mmap.mmap(one.fd, 0, access=mmap.ACCESS_WRITE if one.flags else mmap.ACCESS_READ)
        if one.mapping is not None:
            assert one.mapping[:] == one.content[: len(one.mapping)]

    def pread(self, one: Opened) -> None:
        assert os.pread(one.fd, ALL_BYTES, 0) == one.content

    def size(self, one: Opened) -> None:
        assert os.fstat(one.fd).st_size == len(one.content)

    def seek(self, one: Opened) -> None:
        assert os.lseek(one.fd, 0, os.SEEK_END) == len(one.content)

    def pwrite(self, one: Opened) -> None:
        if one.flags:
            data = self.rng.randbytes(self.rng.choice((8, 8, 3000)))
            at = len(one.content) if one.flags & os.O_APPEND else self.rng.randrange(len(one.content))
            os.pwrite(one.fd, data, at)
            one.content[at : at + len(data)] = data

    def store(self, one: Opened) -> None:
        self.map(one)
        if one.flags and one.mapping is not None:
            at = self.rng.randrange(len(one.mapping))
            one.mapping[at] = one.content[at] = self.rng.randrange(256)
            one.mapping.flush()

    def close(self, one: Opened) -> None:
        self.opened.remove(one)
        if one.mapping is not None:
            one.mapping.close()
        os.close(one.fd)


@pytest.mark.timeout(3600 if LONG else 300)
def test_each_look_shows_what_was_done_last(work: Path, second_mount: Path) -> None:
    base = seed("open files")
    for number in range(base, base + ROUNDS):
        (work / str(number)).mkdir()
        files = Files(Random(number), (work / str(number), second_mount / work.name / str(number)))
        try:
            for _ in range(STEPS):
                files.step()
        except (AssertionError, OSError):
            print(f"this round alone: SEED={number}")
            raise
        finally:
            while files.opened:
                files.close(files.opened[0])
