"""In an outage, programs that Linux lets in one after the other do not each wait for a deadline."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from node.wire.limits import SESSION_LEASE_S
from tests.fault.test_data_path import configure
from tests.harness import LONG, cluster, need_fuse, stopped, write_synced

pytestmark = pytest.mark.root

TIMEOUT_S, CALLERS = 2, 6  # of each kind: all of them are fewer than the mount reads at a time
SIZE = 100_000  # too much to travel in the log

Call = Callable[[Path, int], object]  # is given a directory of its own, and a descriptor of a file that all have open

WITHOUT_MEMBER: dict[str, Call] = {
    "seek the end": lambda own, file: os.lseek(file, 0, os.SEEK_END),
    "setxattr": lambda own, file: os.setxattr(file, "user.a", b""),
}
WITHOUT_CHUNK_SERVER: dict[str, Call] = {
    "read": lambda own, file: os.pread(file, 1, 0),
    "move": lambda own, file: (own / "old").rename(own / "below" / "new"),
}


@pytest.mark.parametrize("server", ["storage-1", *(["metadata-1"] if LONG else [])])
def test_they_fail_together(tmp_path: Path, server: str) -> None:
    need_fuse()
    calls = WITHOUT_MEMBER if server == "metadata-1" else WITHOUT_CHUNK_SERVER
    with cluster(tmp_path / "data") as made, ExitStack() as stack:
        configure(made, block_cache_bytes='"0"', short_circuit="false")
        other, mount = made.mount(tmp_path / "other"), made.mount(tmp_path / "mnt", "-o", f"timeout={TIMEOUT_S}")
        callers = []
        for kind in calls:
            write_synced(other / kind, os.urandom(SIZE).hex())
            for number in range(CALLERS):
                (other / (own := f"{kind} {number}") / "below").mkdir(parents=True)
                (other / own / "old").touch()
                callers.append((kind, mount / own, stack.enter_context(open(mount / kind, "rb")).fileno()))
                os.stat(mount / own / "old"), os.stat(mount / own / "below")
        (mount / "mine").mkdir()
        write_synced(mount / "mine" / "first", "")

        def wait(kind: str, own: Path, file: int) -> tuple[float, str]:
            began_s = time.monotonic()
            with pytest.raises(TimeoutError):
                calls[kind](own, file)
            return time.monotonic() - began_s, kind

        with ThreadPoolExecutor(len(callers)) as pool, stopped(made.server_pids()[server]):
            list(pool.map(time.sleep, [0.1] * len(callers)))  # so that all threads are there before the first call
            if server == "metadata-1":
                time.sleep(SESSION_LEASE_S)
            else:
                (mount / "mine" / "unstored").write_bytes(os.urandom(SIZE))  # other changes have to follow it
            longest = max(pool.map(wait, *zip(*callers)))
        assert longest[0] < (CALLERS - 1.5) * TIMEOUT_S, longest
