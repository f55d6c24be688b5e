"""A leader that answers nobody any more, though its connections stand, is left for the next one at once."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from fusefs.client.leader import TRY_TIMEOUT_S
from tests.harness import cluster, need_fuse, stopped

pytestmark = pytest.mark.root


def test_a_mount_does_not_wait_for_a_stopped_leader(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "data", members=3) as made:
        busy, idle = made.mount(tmp_path / "a"), made.mount(tmp_path / "b")
        (idle / "before").mkdir()  # a new leader waits until it has heard from this one, too
        with stopped(made.server_pids()[made.elected()]):
            began_s = time.monotonic()
            (busy / "d").mkdir()
            directory = os.open(busy, os.O_RDONLY)
            os.fsync(directory)
            os.close(directory)
            assert time.monotonic() - began_s < TRY_TIMEOUT_S - 1
        assert (idle / "d").is_dir()
