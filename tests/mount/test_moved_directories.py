"""Directories that another mount has given another parent, while the kernel here has them under the old one."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from fusefs.mount.wanted import WANTED_S


def test_threads_find_those_that_have_changed_places(work: Path, other: Path) -> None:
    """To move one, the kernel only tries the lock of its old parent: the mount must not be waiting for that."""
    moves = [(f"{old}/{number}", f"{new}/{number}") for number, (old, new) in enumerate(["ab", "ba"] * 16)]
    with ExitStack() as held, ThreadPoolExecutor(8) as threads:
        for old, _ in moves:
            (work / old).mkdir(parents=True)
        for old, _ in moves:
            held.callback(os.close, os.open(other / old, os.O_PATH))
        for old, new in moves:
            (work / old).rename(work / new)
        list(threads.map(os.stat, [other / new for _, new in moves]))


@pytest.mark.parametrize("by_path", [True, False])
def test_one_is_moved_on_before_anybody_has_looked_at_it(work: Path, other: Path, by_path: bool) -> None:
    """Without a path the kernel asks for no name before it locks, and for no attributes that it believes."""
    for name in ("a/moved", "b", "c"):
        (work / name).mkdir(parents=True)
    with ExitStack() as held:
        moved, b, c = (os.open(other / name, os.O_PATH) for name in ("a/moved", "b", "c"))
        for descriptor in (moved, b, c):
            held.callback(os.close, descriptor)
        (work / "a/moved").rename(work / "b/moved")
        time.sleep(WANTED_S)
        os.fstat(b)
        if by_path:
            (other / "b/moved").rename(other / "c/moved")
        else:
            os.rename("moved", "moved", src_dir_fd=b, dst_dir_fd=c)
        assert Path(f"/proc/self/fd/{moved}").readlink() == other / "c/moved"
        assert os.listdir(work / "c") == ["moved"]
