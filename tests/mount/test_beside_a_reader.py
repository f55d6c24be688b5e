"""One program looks at a file that another one of its mount is reading, just after it has grown on another mount."""

from __future__ import annotations

import mmap
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.wire.limits import MIB
from tests.harness import LONG, cluster, need_fuse

ROUNDS = 6
APPENDS = 3000 if LONG else 50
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
            os.pread(descriptor, 2 * SIZE, 0)  # so that the next recall has pages to drop
            log.write(RECORD)
            looking = other.submit(LOOKS[look], read, descriptor)
            time.sleep(0.001 * (1 + round_))
            assert os.pread(descriptor, MIB, SIZE) == RECORD * 2 * (round_ + 1)
            looking.result()


@pytest.mark.parametrize("where", ["there", "here", "anew"])
def test_readers_follow_a_file_that_grows_all_the_time(mounts: tuple[Path, Path], where: str) -> None:
    """Neither zeros nor an end that is too early, whoever else reads, looks and lists. It is appended to, or written
    by who has made it ``anew``."""
    there, here = (mount / where for mount in mounts)
    if where == "anew":
        log = open(here, "wb", buffering=0)
        log.write(b"x" * MIB)
    else:
        there.write_bytes(b"x" * MIB)
    written, end = [MIB], threading.Event()

    def follow(descriptor: int) -> None:
        while not end.is_set():
            least = written[0]
            data = os.pread(descriptor, 2 * MIB, 0)
            assert len(data) >= least and b"\0" not in data, (least, len(data), data.find(b"\0"))

    def look(how: str, descriptor: int) -> None:
        while not end.wait(0.001):
            LOOKS[how](here, descriptor)

    with open(here, "rb") as one, open(here, "rb") as two, ThreadPoolExecutor(2 + len(LOOKS)) as others:
        running = [others.submit(follow, file.fileno()) for file in (one, two)]
        running += [others.submit(look, how, one.fileno()) for how in LOOKS]
        try:
            with log if where == "anew" else open(here if where == "here" else there, "ab", buffering=0) as log:
                for _ in range(APPENDS):
                    written[0] += log.write(RECORD)
                    time.sleep(0.001)
        finally:
            end.set()
        for one_running in running:
            one_running.result()


def test_each_way_to_ask_is_told_at_once_while_pages_are_in_doubt(mounts: tuple[Path, Path]) -> None:
    """Dropping them makes answers void, which must not leave the kernel with the size or the mode of before."""
    there, here = (mount / "ways" for mount in mounts)
    there.write_bytes(b"x" * 100)
    with open(there, "r+b", buffering=0) as writer, open(here, "rb", buffering=0) as reader:
        for round_, size in enumerate((200, 5000, 150, 170, 9000, 0, 10, 4096, 4097, 1) * 2):
            os.pread(reader.fileno(), MIB, 0)
            writer.truncate(0)
            os.pwrite(writer.fileno(), b"x" * size, 0)
            if round_ % 3 == 0:
                os.listdir(here.parent)
            if round_ % 3 == 1:
                seen, true = os.fstat(reader.fileno()), os.fstat(writer.fileno())
                assert (seen.st_size, seen.st_mtime_ns) == (size, true.st_mtime_ns)
            assert reader.seek(0, os.SEEK_END) == size
            assert os.pread(reader.fileno(), MIB, 0) == b"x" * size
        for size in (500, 20, 300, 200) * 2:
            writer.truncate(size)
            assert reader.seek(0, os.SEEK_END) == size
        for mode in (0o755, 0o644) * 3:
            os.pread(reader.fileno(), MIB, 0)
            there.chmod(mode)
            os.pwrite(writer.fileno(), b"x", there.stat().st_size)
            assert os.access(f"/proc/self/fd/{reader.fileno()}", os.X_OK) == (mode == 0o755)


def sent(descriptor: int) -> bytes:
    """What sendfile(2) finds in a small file."""
    out, into = os.pipe()
    with open(out, "rb") as pipe:
        with open(into, "wb"):
            os.sendfile(into, descriptor, 0, 4 * mmap.PAGESIZE)
        return pipe.read()


@pytest.mark.parametrize("reads", [False, True], ids=["alone", "between reads"])
def test_sendfile_sends_what_another_mount_has_written_or_left(mounts: tuple[Path, Path], reads: bool) -> None:
    """As a web server that keeps files open. It takes the pages that are there, and asks for no attributes."""
    there, here = (mount / f"sent-{reads}" for mount in mounts)
    content = bytearray(b"x" * 3 * mmap.PAGESIZE)
    here.write_bytes(content)
    with open(here, "rb", buffering=0) as reader, open(there, "r+b", buffering=0) as writer:
        for number in range(4 * ROUNDS):
            assert sent(reader.fileno()) == content
            if reads:
                assert os.pread(reader.fileno(), MIB, 0) == content
            if number % 3 == 2:
                del content[-1000:]
                writer.truncate(len(content))
            else:
                content[:8] = b"%8d" % number
                os.pwrite(writer.fileno(), content[:8], 0)


def test_all_can_be_mapped_that_a_file_is_said_to_have(mounts: tuple[Path, Path], tmp_path: Path) -> None:
    """A mapping ends where the kernel lets the file end, whatever it has passed on to fstat(2): beyond is SIGBUS."""
    written, read = (mount / "mapped" for mount in mounts)
    written.write_bytes(RECORD)
    with open(written, "ab", buffering=0) as log, open(read, "rb", buffering=0) as file:
        for _ in range(ROUNDS):
            log.write(RECORD)
            os.pread(file.fileno(), MIB, 0)
            log.write(RECORD * 1000)
            with mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE) as mapped, open(tmp_path / "copy", "wb", 0) as copy:
                copy.write(mapped)  # which ends early, where a look of ours would be the end of all tests
            assert (tmp_path / "copy").read_bytes() == written.read_bytes()


def test_what_the_maker_of_a_file_writes_is_read_and_mapped_at_once(mounts: tuple[Path, Path]) -> None:
    """He writes past the pages, which another thread fills again all the time."""
    path, end = mounts[0] / "made", threading.Event()
    with open(path, "wb", buffering=0) as maker:
        maker.write(b"x" * 3 * mmap.PAGESIZE)
        with open(path, "rb", buffering=0) as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:

            def fill() -> None:
                while not end.is_set():
                    os.pread(file.fileno(), MIB, 0)

            with ThreadPoolExecutor(1) as other:
                filling = other.submit(fill)
                try:
                    for number in range(5 * APPENDS):
                        at, data = number * 1021 % (len(mapped) - 8), b"%8d" % number
                        os.pwrite(maker.fileno(), data, at)
                        assert (mapped[at : at + 8] if number % 2 else os.pread(file.fileno(), 8, at)) == data
                finally:
                    end.set()
                filling.result()


def test_the_end_is_found_where_another_mount_has_cut_what_was_made_longer_here(mounts: tuple[Path, Path]) -> None:
    """What the kernel was told for the change here is long over, and must not be taken to cross the question."""
    there, here = (mount / "longer-and-shorter" for mount in mounts)
    here.write_bytes(b"x" * 10)
    with open(here, "rb", buffering=0) as reader, open(there, "rb", buffering=0):
        for _ in range(ROUNDS):
            assert len(here.read_bytes()) == 10
            os.truncate(here, 200)
            os.truncate(there, 10)
            assert reader.seek(0, os.SEEK_END) == 10


def test_the_end_is_found_where_another_mount_has_cut_and_set_the_time_back(mounts: tuple[Path, Path]) -> None:
    """Nobody knows which of the sizes the kernel has taken, so it might find nothing new in the answer."""
    there, here = (mount / "cut-at-the-same-time" for mount in mounts)
    here.write_bytes(b"x" * 10)
    with open(here, "r+b", buffering=0) as file, open(there, "r+b", buffering=0) as theirs:
        for number in range(1, ROUNDS):
            file.truncate(10)
            assert len(os.pread(file.fileno(), MIB, 0)) == 10
            theirs.truncate(5)
            os.pwrite(file.fileno(), b"x", 300)
            os.utime(file.fileno(), (1, 1))
            theirs.truncate(0)
            os.pwrite(theirs.fileno(), bytes([number]) * 200, 0)
            os.utime(theirs.fileno(), (1, 1))
            assert file.seek(0, os.SEEK_END) == 200
            assert os.pread(file.fileno(), MIB, 0) == bytes([number]) * 200
            assert os.fstat(file.fileno()).st_mtime_ns == 10**9
