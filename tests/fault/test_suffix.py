"""A mount is killed while a program works that syncs nothing: what is lost is a suffix of its work, in its order."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from bisect import bisect_left
from pathlib import Path

import blake3
import pytest

from node.host.paths import fsync_directory
from tests.fault.suffix_worker import File, Step, Work
from tests.harness import LONG, cluster, need_fuse, seed, wait_for

ROUNDS = 100 if LONG else 2
SPARE_ROUNDS = 6  # until something was lost: a kill may come when all has arrived
STEPS_MIN = 100  # before a kill, however busy the machine is

State = dict[str, bytes | str | None]  # path -> digest of a file, target of a symbolic link, None for a directory


def digest(data: bytes | bytearray) -> bytes:
    return blake3.blake3(data).digest()


def found_in(top: Path) -> State:
    state: State = {}
    for path in top.rglob("*"):
        name = str(path.relative_to(top))
        state[name] = os.readlink(path) if path.is_symlink() else None if path.is_dir() else digest(path.read_bytes())
    return state


def is_torn(work: Work, step: Step, top: Path, found: State, wrong: set[str]) -> bool:
    """Whether all that is wrong after a write is that only a beginning of it was made. Linux hands a write over in
    parts (the first ends with its page, where that is not cached), and the moment that is left may lie between two."""
    opened = work.model.opened.get(step.handle)
    if opened is None or step.call not in ("write", "append"):
        return False
    for path in wrong:
        if work.model.names.get(path) is not opened or not isinstance(found.get(path), bytes):
            return False
        data = (top / path).read_bytes()
        cut, end = agree(data, opened.data), step.offset + len(step.data)
        rest = work.model.overwritten[cut - step.offset :] + opened.data[end:]
        if not (step.offset <= cut < end and data[cut:] == rest):
            return False
    return True


def agree(one: bytes, other: bytes | bytearray) -> int:
    """How long the beginning is that two have in common."""
    lengths = range(1, min(len(one), len(other)) + 1)
    return bisect_left(lengths, True, key=lambda length: not one.startswith(other[:length]))


def kept(seed_: int, steps: int, top: Path) -> int:
    """After how many steps the directory was what is found now; AssertionError: it never was."""
    work, found = Work(seed_), found_in(top)
    sizes = {path: (top / path).stat().st_size for path, what in found.items() if isinstance(what, bytes)}
    state: State = {}
    step = Step("")
    best: tuple[int, int, set[str]] = len(found) + 1, 0, set()
    for done in range(steps + 2):  # the last one may have happened, and not been marked
        wrong = {path for path in state.keys() | found.keys() if state.get(path, "") != found.get(path, "")}
        if not wrong or is_torn(work, step, top, found, wrong):
            return done
        best = min(best, (len(wrong), done, wrong))
        step = work.next()
        model = work.model
        changed = {model.opened.get(step.handle), model.names.get(step.path), model.names.get(step.other)}
        for path in state.keys() - model.names.keys():
            del state[path]
        for path, what in model.names.items():
            if isinstance(what, File):
                if path not in state or what in changed:  # one of another size differs without a digest
                    state[path] = digest(what.data) if len(what.data) == sizes.get(path) else b""
            else:
                state[path] = what
    differing = {path: sizes.get(path) for path in sorted(best[2])[:5]}
    raise AssertionError(f"SEED={seed_}: after no step it was so; nearest: {best[1]} of {steps}, but for {differing}")


@pytest.mark.parametrize(
    ("before", "left", "torn"),
    [
        (b"oo", b"oonn", True),
        (b"oooo", b"oono", True),
        (b"oooooooo", b"oonnoooo", True),
        (b"oooooooo", b"oooonnoo", False),  # its end without its beginning
        (b"oooooooo", b"oonnonoo", False),
        (b"oooooooo", b"oonn", False),  # what was there is gone
        (b"oooo", b"oono\0\0", False),  # the size without the bytes
        (b"oooo", b"xonn", False),
    ],
)
def test_only_a_beginning_of_a_write_counts_as_a_moment(before: bytes, left: bytes, torn: bool, tmp_path: Path) -> None:
    work, write = Work(0), Step("write", offset=2, data=b"nnnn", handle="1")
    for step in (Step("create", "file", handle="1"), Step("write", data=before, handle="1"), write):
        work.model.execute(step)
    (tmp_path / "file").write_bytes(left)
    assert is_torn(work, write, tmp_path, found_in(tmp_path), {"file"}) == torn


@pytest.mark.timeout(3600 if LONG else 600)
def test_what_a_killed_mount_loses_is_a_suffix(tmp_path: Path) -> None:
    need_fuse()
    rng = random.Random(seed("suffix"))
    lost = 0
    with cluster(tmp_path / "data") as made:
        for number in range(ROUNDS + SPARE_ROUNDS):
            if number >= ROUNDS and lost:
                break
            mount = made.mount(tmp_path / "mnt")
            top, done = mount / str(number), tmp_path / f"done-{number}"
            top.mkdir()
            done.touch()
            fsync_directory(mount)
            seed_ = rng.randrange(1 << 30)
            command = [sys.executable, "-m", "tests.fault.suffix_worker", str(seed_), str(top), str(done)]
            worker = subprocess.Popen(command, stderr=subprocess.DEVNULL)
            try:
                wait_for(lambda done=done: done.stat().st_size > STEPS_MIN, 60, "the program to get going")
                time.sleep(rng.uniform(0.0, 1.7))
                if rng.random() < 0.5:
                    made.kill_all()
                    made.up()
                else:
                    made.kill(made.mount_pid(mount))
            finally:
                worker.kill()
                worker.wait(20)
            made.mount(mount)
            steps = done.stat().st_size
            left = kept(seed_, steps, top)
            print(f"SEED={seed_}: {left} of {steps} steps are left")
            lost += max(steps - left, 0)
            made.umount(mount)
    assert lost, "no power"
