"""The memory of a mount does not grow with what streams through it, whatever has become of a chunk server."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from node.wire.limits import DIRTY_BYTES_MAX, MIB
from tests.harness import cluster, need_fuse

GROWTH_BYTES_MAX = 4 * DIRTY_BYTES_MAX  # dirty, encoded, waiting for a server that lags, and on the line to it
WRITTEN_MIB = 400


def peak_bytes(pid: int) -> int:
    (kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return 1024 * int(kib)


@pytest.mark.parametrize("how", [signal.SIGSTOP, signal.SIGKILL], ids=["hangs", "dead"])
def test_what_is_durable_is_not_kept_for_a_server_that_takes_nothing(tmp_path: Path, how: signal.Signals) -> None:
    need_fuse()
    block = os.urandom(MIB)  # the same again and again: it travels each time, and spares the disk
    with cluster(tmp_path / "data", servers=3, replicas=3) as made:
        mount = made.mount(tmp_path / "a")
        pid, victim = made.mount_pid(mount), made.server_pids()["storage-2"]
        before = peak_bytes(pid)
        with open(mount / "f", "wb", buffering=0) as file:
            file.write(block)
            os.fsync(file.fileno())
            os.kill(victim, how)
            try:
                for _ in range(WRITTEN_MIB):
                    file.write(block)
                os.fsync(file.fileno())
            finally:
                if how is signal.SIGSTOP:
                    os.kill(victim, signal.SIGCONT)
        assert peak_bytes(pid) - before < GROWTH_BYTES_MAX
