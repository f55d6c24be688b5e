"""Small writes in a row, of which a mount answers most without a handler."""

from __future__ import annotations

import os
import random
import time
from pathlib import Path

import pytest

from tests.harness import LONG, Cluster, profile, requests

BURSTS = 300 if LONG else 30


def gathered(mount: Path) -> float:
    return float(profile(mount)["statistics"]["mount.quiet.write"])


@pytest.mark.parametrize("flags", [0, os.O_APPEND, os.O_DSYNC], ids=["buffered", "append", "synced"])
def test_every_burst_is_seen_at_once(flags: int, volume: Cluster, work: Path, second_mount: Path) -> None:
    """By another handle, by attributes and on another mount, also where two handles write in turns."""
    seed = random.randrange(1 << 30)
    print(f"seed {seed}")
    draw = random.Random(seed)
    path, before = work / "f", gathered(volume.mounts[0])
    bursts = BURSTS // 15 if flags & os.O_DSYNC else BURSTS
    truth = bytearray()
    writers = [os.open(path, os.O_RDWR | os.O_CREAT | flags) for _ in range(2)]
    try:
        for _ in range(bursts):
            start = draw.randrange(len(truth) + 1)
            for _ in range(draw.choice((1, 3, 20, 200))):
                data = draw.randbytes(draw.choice((1, 100, 4096, 5000)))
                if flags & os.O_APPEND:
                    start = len(truth)
                os.pwrite(writers[draw.random() < 0.05], data, start)
                truth[start : start + len(data)] = data
                start = start + len(data) if draw.random() < 0.8 else draw.randrange(len(truth))
            look = draw.randrange(5)
            if look == 0:
                assert (second_mount / work.name / "f").read_bytes() == truth
            elif look == 1:
                assert path.stat().st_size == len(truth)
            elif look == 2:
                assert (second_mount / work.name / "f").stat().st_size == len(truth)
            elif look == 3:
                os.ftruncate(writers[0], cut := draw.randrange(len(truth)))
                del truth[cut:]
            assert path.read_bytes() == truth
    finally:
        for fd in writers:
            os.close(fd)
    assert (gathered(volume.mounts[0]) > before + bursts) == (not flags & os.O_DSYNC)


def test_who_writes_and_reads_in_turns_reads_from_the_pages(volume: Cluster, work: Path, second_mount: Path) -> None:
    """As linkers and databases do. The kernel drops the pages of a file whenever it hears of a new mtime."""
    path, there = work / "f", second_mount / work.name / "f"
    truth = bytearray(os.urandom(64 * 4096))
    path.write_bytes(truth)
    with open(path, "r+b", buffering=0) as f:
        fd = f.fileno()
        assert os.pread(fd, len(truth), 0) == truth

        def turns(count: int) -> int:
            before = requests(volume.mounts[0], "read")
            for i in range(count):
                start = 4096 * (i * 37 % 63) + 1000
                truth[start : start + 100] = data = os.urandom(100)
                os.pwrite(fd, data, start)
                at = 4096 * (i * 53 % 63)
                assert os.pread(fd, 8192, at) == truth[at : at + 8192]
            return requests(volume.mounts[0], "read") - before

        assert turns(200) < 50
        changed_ns = os.fstat(fd).st_mtime_ns
        os.pwrite(fd, truth[:1], 0)
        assert os.pread(fd, 1, 0) == truth[:1]
        assert os.fstat(fd).st_mtime_ns > changed_ns, "whoever wants to know the time is told"
        with open(there, "r+b", buffering=0) as other:
            truth[5000:5100] = data = os.urandom(100)
            os.pwrite(other.fileno(), data, 5000)
        assert os.pread(fd, len(truth), 0) == truth, "what others have written is not in the pages"
        turns(20)
    assert there.read_bytes() == truth


def test_a_burst_has_the_time_of_its_last_write(volume: Cluster, work: Path) -> None:
    """Not that of when Python hears of it: what the program writes elsewhere next would seem older, to make say."""
    before = gathered(volume.mounts[0])
    with open(work / "f", "wb", buffering=0) as f:
        for _ in range(BURSTS):
            for _ in range(5):
                began_ns = time.time_ns()
                f.write(b"line")
            ended_ns = time.time_ns()
            found = os.fstat(f.fileno())
            assert began_ns <= found.st_mtime_ns <= ended_ns
    assert gathered(volume.mounts[0]) > before


def sizes_given(mount: Path) -> float:
    return sum(count for name, count in profile(mount)["statistics"].items() if name.endswith(".forgotten_sizes"))


def test_the_kernel_needs_no_word_of_an_end_that_only_its_own_programs_move(
    volume: Cluster, work: Path, second_mount: Path
) -> None:
    """It is given no time for attributes of what is being written. Each size would cost a thread and the last page."""
    truth, before = bytearray(), sizes_given(volume.mounts[0])
    with open(work / "f", "w+b", buffering=0) as file, open(work / "f", "rb", buffering=0) as reader:

        def go_on(gap: int = 0) -> None:
            new = os.urandom(300)
            os.pwrite(file.fileno(), new, len(truth) + gap)
            truth.extend(bytes(gap) + new)
            assert os.pread(reader.fileno(), 1 << 20, 0) == truth
            assert os.fstat(file.fileno()).st_size == len(truth)

        for _ in range(200):
            go_on()
        assert sizes_given(volume.mounts[0]) - before < 20
        for _ in range(BURSTS):  # but it has to hear of what another mount has put there
            with open(second_mount / work.name / "f", "ab") as there:
                there.write(b"there")
            truth += b"there"
            for gap in (1, 0, 0):
                go_on(gap)
        assert sizes_given(volume.mounts[0]) > before
