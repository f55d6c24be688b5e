"""Two mounts make the same call at nearly the same time: one succeeds, and the other is told why it does not."""

from __future__ import annotations

import errno
import os
import random
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from fusefs.mount.wanted import WANTED_S
from tests.harness import LONG, seed

from .test_system_calls import EXCHANGE, NOREPLACE, rename

ROUNDS = 500 if LONG else 30

Call = Callable[[Path, Path], object]


def linked(path: Path) -> None:
    os.mknod(path)
    os.link(path, f"{path}-too")


def race(threads: ThreadPoolExecutor, rng: random.Random, call: Call, paths: list[tuple[Path, Path]]) -> list[int]:
    """The errnos, in order."""

    def one(both: tuple[Path, Path], late_s: float) -> int:
        time.sleep(late_s)
        try:
            call(*both)
        except OSError as error:
            return error.errno or -1
        return 0

    return sorted(threads.map(one, paths, [rng.uniform(0, 0.003) for _ in paths]))


CALLS: dict[str, tuple[Callable[[Path], object], Call, int]] = {
    "rename": (os.mknod, os.rename, errno.ENOENT),
    "rename a directory": (os.mkdir, os.rename, errno.ENOENT),
    "rename a link": (linked, os.rename, errno.ENOENT),
    "noreplace": (os.mknod, lambda old, new: rename(str(old), str(new), NOREPLACE), errno.ENOENT),
    "link": (os.mknod, os.link, errno.EEXIST),
    "unlink": (os.mknod, lambda old, new: os.unlink(old), errno.ENOENT),
    "rmdir": (os.mkdir, lambda old, new: os.rmdir(old), errno.ENOENT),
    "mkdir": (str, lambda old, new: os.mkdir(new), errno.EEXIST),
    "create": (str, lambda old, new: new.touch(exist_ok=False), errno.EEXIST),
}
CASES = [(kind, False) for kind in CALLS] + [(kind, True) for kind in (CALLS if LONG else ["rename"])]


@pytest.mark.parametrize(("kind", "cached"), CASES)
def test_only_one_succeeds(work: Path, other: Path, kind: str, cached: bool) -> None:
    """``cached``: each round has a directory of its own, in which the kernels believe names."""
    make, call, refusal = CALLS[kind]
    rng, outcomes = random.Random(seed("one winner")), Counter[tuple[int, ...]]()
    names = [(f"{n * cached}/{n}", f"{n * cached}/{rng.choice(('taken/', 'taken-'))}{n}") for n in range(ROUNDS)]
    for old, new in names:
        (work / new).parent.mkdir(parents=True, exist_ok=True)
        make(work / old)
    if cached:
        for old, _ in names:
            (other / old).exists()
        time.sleep(WANTED_S)
    with ThreadPoolExecutor(2) as threads:
        for old, new in names:
            for top in (work, other) * cached:
                (top / old).exists()
            outcomes[tuple(race(threads, rng, call, [(top / old, top / new) for top in (work, other)]))] += 1
    assert outcomes == {(0, refusal): ROUNDS}


def test_no_exchange_is_lost(work: Path, other: Path) -> None:
    rng = random.Random(seed("exchanges"))
    for name in "ab":
        (work / name).symlink_to(name.upper())
    paths = [(top / "a", top / "b") for top in (work, other)]
    with ThreadPoolExecutor(2) as threads:
        for _ in range(ROUNDS):
            assert race(threads, rng, lambda one, two: rename(str(one), str(two), EXCHANGE), paths) == [0, 0]
            assert os.readlink(work / "a") == "A"


@pytest.mark.parametrize(("by_path", "makes"), [(True, False), (False, False), (False, True)])
def test_who_follows_a_file_to_its_new_name_finds_it(work: Path, other: Path, by_path: bool, makes: bool) -> None:
    """His look-ups are those of a rename that has lost. In later rounds the kernel has old entries of both names."""
    os.mknod(work / "a")
    top, prefix = os.open(other, os.O_PATH), f"{other}/" * by_path
    try:
        for old, new in ("ab", "ba", "ab"):
            os.utime(work)  # so the kernel keeps no name there
            os.close(os.open(prefix + old, os.O_PATH, dir_fd=top))
            (work / old).rename(work / new)
            time.sleep(WANTED_S)
            with ThreadPoolExecutor(1) as another:  # so he need not ask for the directory
                another.submit(os.stat, other).result()
            if makes:  # Linux would pass an ESTALE on to him
                with pytest.raises(FileExistsError):
                    os.mkdir(new, dir_fd=top)
            os.close(os.open(prefix + new, os.O_RDONLY, dir_fd=top))
    finally:
        os.close(top)


def test_who_follows_a_file_takes_its_name_from_nobody(work: Path, other: Path) -> None:
    """Were he refused, the kernel would drop the entry that another holds it by, and what is mounted on that."""
    os.mknod(work / "a")
    with ExitStack() as held, ThreadPoolExecutor(1) as another:
        held.callback(os.close, top := os.open(other, os.O_PATH))
        os.utime(work)  # so the kernel keeps no name there
        os.stat("a", dir_fd=top)
        (work / "a").rename(work / "b")
        held.callback(os.close, file := another.submit(os.open, other / "b", os.O_RDONLY).result())
        time.sleep(WANTED_S)
        another.submit(os.stat, other).result()  # so he need not ask for the directory
        os.stat("b", dir_fd=top)
        assert os.readlink(f"/proc/self/fd/{file}") == str(other / "b")
