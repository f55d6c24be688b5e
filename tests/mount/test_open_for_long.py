"""Programs on two mounts that had a file open before it began to change, and so read it through the kernel's pages.

One change follows the other, on either mount. Whatever is read meanwhile must be of the contents from the last change
that had ended before to the last that had begun after; at the end nothing may be lost.
"""

from __future__ import annotations

import mmap
import os
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from fusefs.mount.caching import CONTENDED_S
from node.wire.limits import MIB
from tests.harness import LONG, Cluster, seed
from tests.mount.looking import looking

FILES = 200 if LONG else 3
CHANGES = 300
TURNS = 3000 if LONG else 100
FILE_S = 4.0 if LONG else 1.5
BYTES_MAX = 60_000
KINDS = ("append", "write", "direct", "anew", "beyond", "allocate", "copy", "chmod", "utime")

pytestmark = pytest.mark.timeout(3600 if LONG else 300)


def open_in(stack: ExitStack, path: Path, flags: int) -> int:
    descriptor = os.open(path, flags)
    stack.callback(os.close, descriptor)
    return descriptor


class History:
    """``contents``: after each change that has begun. ``ended``: how many of these have."""

    def __init__(self, first: bytes) -> None:
        self.contents = [first]
        self.ended = 0
        self.over = threading.Event()

    def check(self, look: Callable[[], bytes | int]) -> None:
        """What is seen, bytes or a size, must have been so meanwhile; a read may mix what it overlaps."""
        since = self.ended
        seen = look()
        possible = self.contents[since:]
        size = seen if isinstance(seen, int) else len(seen)
        assert min(map(len, possible)) <= size <= max(map(len, possible)), f"{size} bytes after change {since}"
        if isinstance(seen, bytes) and not any(one[:size] == seen for one in possible):
            wrong = [at for at in range(size) if not any(one[at : at + 1] == seen[at : at + 1] for one in possible)]
            assert not wrong, f"{seen[wrong[0]]} at {wrong[0]} of {size} after change {since}"


class Writer:
    """What one mount changes the file with."""

    def __init__(self, path: Path, flags: int, opened: Callable[[Path, int], int]) -> None:
        self._path = path
        self._plain = opened(path, flags)
        self._appending = opened(path, os.O_WRONLY | os.O_APPEND)
        self._direct = opened(path, os.O_WRONLY | os.O_DIRECT)
        self._source = opened(path.with_name(f"source-{id(self)}"), os.O_RDWR | os.O_CREAT)

    def change(self, kind: str, history: History, rng: random.Random) -> None:
        old = history.contents[-1]
        length = rng.choice((1, 60, 700, 5000)) if len(old) < BYTES_MAX else 1
        data = bytes([len(history.contents) % 251 + 1]) * length
        at = len(old) if kind in ("append", "beyond", "allocate", "lengthen") else rng.randrange(len(old))
        put = {"allocate": bytes(length), "lengthen": bytes(length), "chmod": b"", "utime": b""}.get(kind, data)
        os.pwrite(self._source, data, 0)
        history.contents.append(old[: at + 1] if kind == "cut" else old[:at] + put + old[at + len(put) :])
        if kind == "cut":
            os.ftruncate(self._plain, at + 1)
        elif kind == "lengthen":
            os.ftruncate(self._plain, at + length)
        elif kind == "append":
            os.write(self._appending, data)
        elif kind == "anew":
            with open(self._path, "r+b", buffering=0) as file:
                os.pwrite(file.fileno(), data, at)
        elif kind == "allocate":
            os.posix_fallocate(self._plain, 0, at + length)
        elif kind == "copy":
            assert os.copy_file_range(self._source, self._plain, length, 0, at) == length
        elif kind == "chmod":
            os.fchmod(self._plain, 0o600 + rng.randrange(8))
        elif kind == "utime":
            os.utime(self._plain, (1, 1))
        else:
            os.pwrite(self._direct if kind == "direct" else self._plain, data, at)
        history.ended += 1


def watch(path: Path, descriptor: int, how: str, history: History) -> None:
    looks: dict[str, Callable[[], bytes | int]] = {
        "read": lambda: os.pread(descriptor, MIB, 0),
        "seek": lambda: os.lseek(descriptor, 0, os.SEEK_END),
        "fstat": lambda: os.fstat(descriptor).st_size,
        "list": lambda: os.listdir(path.parent) and path.stat().st_size or 0,
    }
    while not history.over.wait(random.choice((0, 0, 0.001, 0.01))):
        history.check(looks[how])


def live(paths: tuple[Path, Path], rng: random.Random, *, cuts: bool = False) -> None:
    """With ``cuts`` only reads are judged: Linux may keep the size of before."""
    history = History(paths[0].read_bytes())
    with ExitStack() as stack:
        opened = partial(open_in, stack)
        looks = ("read",) if cuts else ("read", "seek", "fstat", "list")
        watchers = [(rng.choice(paths), how) for how in ("read", *rng.choices(looks, k=3))]
        descriptors = [opened(path, rng.choice((os.O_RDONLY, os.O_RDWR))) for path, _ in watchers]
        where = rng.choice((paths[:1], paths, paths))
        writers = [Writer(path, rng.choice((os.O_WRONLY, os.O_RDWR)), opened) for path in where]
        kinds = [*rng.sample(KINDS, rng.randint(1, 3)), rng.choice(("append", "beyond"))]
        kinds = ["cut", "append", *kinds[-2:]] if cuts else kinds
        pool = stack.enter_context(ThreadPoolExecutor(len(watchers)))
        stack.callback(history.over.set)
        watching = [pool.submit(watch, path, fd, how, history) for (path, how), fd in zip(watchers, descriptors)]
        end = time.monotonic() + FILE_S
        while history.ended < CHANGES and time.monotonic() < end:
            rng.choice(writers).change(rng.choice(kinds), history, rng)
            time.sleep(rng.choice((0, 0, 0.003)))
        history.over.set()
        for one in watching:
            one.result()
    assert paths[0].read_bytes() == paths[1].read_bytes() == history.contents[-1]


def test_what_is_read_was_there_meanwhile(work: Path, other: Path) -> None:
    rng = random.Random(seed("open for long"))
    for number in range(FILES):
        (work / str(number)).write_bytes(b"\xff" * 100)
        assert (other / str(number)).exists()
    time.sleep(CONTENDED_S)  # what is opened sooner bypasses the pages
    for number in range(FILES):
        live((work / str(number), other / str(number)), rng)


def test_two_mounts_make_a_file_longer_in_turns(work: Path, other: Path) -> None:
    """Neither asks for the size: what the one has written is a hole to the kernel of the other."""
    rng = random.Random(seed("in turns"))
    for number in range(120 if LONG else 2):
        (work / str(number)).write_bytes(b"\xff" * 100)
        history = History(b"\xff" * 100)
        with ExitStack() as stack:
            opened = partial(open_in, stack)
            reading = opened(work / str(number), os.O_RDONLY)
            here, there = [Writer(top / str(number), os.O_RDWR, opened) for top in (work, other)]
            stack.enter_context(looking(partial(history.check, partial(os.pread, reading, MIB, 0))))
            for _ in range(25):
                there.change("beyond", history, rng)
                here.change(rng.choice(("beyond", "beyond", "allocate", "lengthen")), history, rng)


def test_a_copy_that_makes_a_file_longer_shows_no_zeros_behind_its_old_end(work: Path) -> None:
    def look(descriptor: int) -> None:
        assert 0 not in os.pread(descriptor, MIB, 0)

    (work / "source").write_bytes(b"n" * 5000)
    path, end = work / "file", time.monotonic() + 2 * FILE_S
    with open(work / "source", "rb") as source:
        while time.monotonic() < end:
            path.write_bytes(b"o" * 999)
            with open(path, "r+b") as target, open(path, "rb") as read, looking(partial(look, read.fileno())):
                for at in range(25, 80_000, 4026):
                    assert os.copy_file_range(source.fileno(), target.fileno(), 5000, 0, at) == 5000
            path.unlink()


@pytest.mark.parametrize(("grows", "cutter"), [("write", "here"), ("write", "there"), ("append", "there")])
def test_a_file_that_is_cut_and_grows_in_turns(grows: str, cutter: str, work: Path, other: Path) -> None:
    """Nothing is stored but what was written. Readers may meet what README says of truncations, but seldom."""
    short, long = b"x" * 950, b"x" * 5950
    wrong: set[int] = set()  # turns in which somebody has seen something else
    turn = 0

    def look(descriptor: int) -> None:
        if not long.startswith(os.pread(descriptor, MIB, 0)):
            wrong.add(turn)

    (work / "file").write_bytes(short)
    with ExitStack() as stack:
        opened = partial(open_in, stack, work / "file")
        reading, checking = opened(os.O_RDONLY), opened(os.O_RDONLY | os.O_DIRECT)
        writing = opened(os.O_WRONLY | (os.O_APPEND if grows == "append" else 0))
        cutting = open_in(stack, (work if cutter == "here" else other) / "file", os.O_WRONLY)
        stack.enter_context(looking(partial(look, reading)))
        for turn in range(TURNS):
            start = len(short) if grows == "append" else 50
            assert os.pwrite(writing, long[start:], start) == len(long) - start
            assert os.pread(checking, len(long), 0) == long, f"turn {turn}"
            os.ftruncate(cutting, len(short))
    assert len(wrong) <= TURNS // 25, sorted(wrong)


@pytest.mark.parametrize("grows", ["fallocate", "write"])
def test_a_mapping_of_a_direct_descriptor_keeps_what_others_have_appended(grows: str, work: Path, other: Path) -> None:
    (other / "f").write_bytes(b"a" * 100)
    with open(os.open(work / "f", os.O_WRONLY), "wb", buffering=0) as writer:
        (work / "f").read_bytes()
        with open(other / "f", "r+b") as theirs:
            theirs.write(b"a")  # so what is opened next bypasses the pages
        with open(work / "f", "r+b") as file, mmap.mmap(file.fileno(), 100) as mapped:
            with open(other / "f", "ab") as theirs:
                theirs.write(b"b" * 100)
            assert mapped[0] == ord("a")
            if grows == "fallocate":
                os.posix_fallocate(file.fileno(), 0, 9000)
            else:
                os.pwrite(writer.fileno(), b"w", 9000)
            mapped[0] = ord("x")
            mapped.flush()
    assert (other / "f").read_bytes()[:200] == b"x" + b"a" * 99 + b"b" * 100


def test_fallocate_does_not_bring_back_the_end_that_another_mount_has_cut_off(work: Path, other: Path) -> None:
    """While it runs the kernel takes no size from anybody. A read that has just begun then may still be wrong."""
    wrong: list[int] = []
    cut = 0  # the turn, from when the file is cut until it is written again

    def look(descriptor: int) -> None:
        before = cut
        if len(os.pread(descriptor, MIB, 0)) > 1650 and before and before == cut:
            wrong.append(before)

    (other / "file").write_bytes(b"x" * 950)
    with ExitStack() as stack:
        reading = open_in(stack, work / "file", os.O_RDONLY)
        there, here = [open_in(stack, top / "file", os.O_RDWR) for top in (other, work)]
        stack.enter_context(looking(partial(look, reading)))
        for turn in range(1, TURNS + 1):
            cut = 0
            os.pwrite(there, b"x" * 5000, 950)
            assert len(os.pread(reading, MIB, 0)) == 5950
            os.ftruncate(there, 950)
            cut = turn
            os.posix_fallocate(here, 0, 1650)
    print(f"{len(wrong)} wrong looks in {TURNS} turns")
    assert len(wrong) < TURNS // 4, wrong  # else all are wrong until it has returned: several in each turn


def test_without_pages_also_where_it_is_truncated(volume: Cluster, work: Path, tmp_path: Path) -> None:
    rng = random.Random(seed("without pages"))
    with ExitStack() as stack:
        for name in "cd":
            stack.callback(volume.umount, volume.mount(tmp_path / name, "-o", "pages=off"))
        for number in range(FILES // 2):
            one, other = [tmp_path / name / work.name / str(number) for name in "cd"]
            one.write_bytes(b"\xff" * 100)
            live((one, other), rng, cuts=True)
