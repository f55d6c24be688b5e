"""Many programs on four mounts work in one directory, mostly on files of their own: no call takes long, or fails.

Who waits in a circle, or is overtaken for ever, is let go by a deadline, and tests with faults put up with that.
"""

from __future__ import annotations

import errno
import fcntl
import os
import random
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from tests.harness import LONG, Cluster, seed

ROUNDS = 60 if LONG else 0  # with other calls each time, after the first one
ROUND_S = 3.0
PROGRAMS = 6  # on each mount
PATIENCE_S = 15.0  # half a deadline
# Where others have been at the same names; and threads are one owner of locks, who may hold one and wait for another
EXPECTED = {errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY, errno.EDEADLK}

Call = Callable[[Path, Path], object]  # his file, and that of another program


def put(path: Path, other: Path) -> None:
    path.write_bytes(os.urandom(2000))


def opened(mode: str, *steps: Callable[[int], object]) -> Call:
    def call(path: Path, other: Path) -> None:
        with open(path, mode, buffering=0) as file:
            for step in steps:
                step(file.fileno())

    return call


def write(descriptor: int) -> None:
    os.write(descriptor, b"line\n")


def replace(path: Path, other: Path) -> None:
    put(new := path.with_suffix(f".{random.getrandbits(32)}"), other)
    new.rename(path)


def tree(path: Path, other: Path) -> None:
    top = path.with_suffix(".d")
    os.makedirs(top / "a" / "b", exist_ok=True)
    put(top / "a" / "f", other)
    (top / "a").rename(top / "c")
    shutil.rmtree(top)


def list_long(path: Path, other: Path) -> None:
    with os.scandir(path.parent) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                entry.stat()


CHANGES: dict[str, Call] = {
    "put": put,
    "replace": replace,
    "tree": tree,
    "append": opened("ab", write, write, write),
    "sync": opened("wb", write, os.fsync),
    "cut": opened("w+b", write, lambda descriptor: os.ftruncate(descriptor, 2), write),
    "allocate": opened("wb", write, lambda descriptor: os.posix_fallocate(descriptor, 0, 20_000)),
    "flock": opened("ab", lambda descriptor: fcntl.flock(descriptor, fcntl.LOCK_EX), write),
    "lockf": opened("ab", lambda descriptor: fcntl.lockf(descriptor, fcntl.LOCK_EX), write),
    "large": lambda path, other: path.write_bytes(os.urandom(5 << 20)),
    "copy": lambda path, other: path == other or shutil.copyfile(other, path.with_suffix(".copy")),
    "chmod": lambda path, other: path.chmod(0o600),
    "touch": lambda path, other: path.touch(),
    "xattr": lambda path, other: os.setxattr(path, "user.a", b"b"),
    "unlink": lambda path, other: path.unlink(),
    "rename": lambda path, other: path.rename(other),
}
LOOKS: dict[str, Call] = {
    "ls -l": list_long,
    "ls": lambda path, other: os.listdir(path.parent),
    "stat": lambda path, other: other.stat(),
    "cat": lambda path, other: other.read_bytes(),
}


@pytest.fixture(scope="module")
def mounts(volume: Cluster, second_mount: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    more = [volume.mount(tmp_path_factory.mktemp("swarm") / name) for name in "cd"]
    yield [volume.mounts[0], second_mount, *more]
    for top in more:
        volume.umount(top)


def work(rng: random.Random, own: Path, names: Sequence[str], calls: Sequence[str], foreign: float) -> int:
    """Return how many calls were made. ``foreign``: the share of them that are about the files of others."""
    end_s, count = time.monotonic() + ROUND_S, 0
    with own.open("ab"):  # as a log is, all the time
        while (begin_s := time.monotonic()) < end_s:
            time.sleep(1.0 if calls[0] in LOOKS else 0.01 * rng.random())  # the others get their files back meanwhile
            call, (one, other) = rng.choice(calls), map(own.with_name, rng.choices(names, k=2))
            try:
                (CHANGES | LOOKS)[call](one if rng.random() < foreign else own, other)
            except OSError as error:
                assert error.errno in EXPECTED, (call, error)
            assert time.monotonic() - begin_s < PATIENCE_S, call
            count += 1
    return count


def swarm(rng: random.Random, places: Sequence[Path], changes: list[str], look: str, foreign: float) -> None:
    """One program looks, the others change."""
    places[0].mkdir()
    files = [place / f"f{host}-{number}" for host, place in enumerate(places) for number in range(PROGRAMS)]
    names = [file.name for file in files]
    with ThreadPoolExecutor(len(files)) as threads:
        counts = [
            threads.submit(work, random.Random(rng.random()), file, names, changes if at else [look], foreign)
            for at, file in enumerate(files)
        ]
    print(changes, look, foreign, sum(count.result() for count in counts), "calls")


@pytest.mark.timeout(1200)
def test_nobody_is_kept_waiting(mounts: list[Path]) -> None:
    rng = random.Random(seed("swarm"))
    swarm(rng, [top / "swarm" for top in mounts], ["put"], "ls -l", 0.0)
    for number in range(ROUNDS):
        changes = [rng.choice(("put", "replace")), *rng.sample(sorted(CHANGES), rng.choice((1, 2, 4)))]
        places = [top / f"swarm-{number}" for top in mounts]
        swarm(rng, places, changes, rng.choice(sorted(LOOKS)), rng.choice((0.0, 0.0, 0.2, 1.0)))
