"""Directories that another mount has given another parent, while the kernel here has them under the old one."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path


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
