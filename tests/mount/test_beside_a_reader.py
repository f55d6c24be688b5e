"""One program looks at a file that another one of its mount is reading, just after it has grown on another mount."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.wire.limits import MIB
from tests.harness import cluster, need_fuse

ROUNDS = 6
SIZE = 32 * MIB + 100  # so many pages that the kernel takes milliseconds to drop them, the last one last
RECORD = b"record\n"

LOOKS: dict[str, Callable[[Path, int], object]] = {
    "fstat": lambda path, descriptor: os.fstat(descriptor),
    "stat": lambda path, descriptor: os.stat(path),
    "listing": lambda path, descriptor: os.listdir(path.parent),
}


@pytest.fixture(scope="module")
def mounts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, Path]]:
    need_fuse()
    top = tmp_path_factory.mktemp("beside")
    with cluster(top / "data") as made:
        yield made.mount(top / "a"), made.mount(top / "b")


@pytest.mark.parametrize("look", LOOKS)
def test_the_reader_sees_no_zeros_where_the_file_has_grown(mounts: tuple[Path, Path], look: str) -> None:
    written, read = (mount / look for mount in mounts)
    written.write_bytes(b"x" * SIZE)
    with open(written, "ab", buffering=0) as log, open(read, "rb", buffering=0) as file, ThreadPoolExecutor(1) as other:
        descriptor = file.fileno()
        for round_ in range(ROUNDS):
            log.write(RECORD)
            os.pread(descriptor, 2 * SIZE, 0)  # the size is not believed, so the next recall leaves these pages
            log.write(RECORD)
            looking = other.submit(LOOKS[look], read, descriptor)
            time.sleep(0.001 * (1 + round_))
            assert os.pread(descriptor, MIB, SIZE) == RECORD * 2 * (round_ + 1)
            looking.result()
