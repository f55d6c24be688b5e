"""Programs that are killed while they wait for a mount."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness import FUSEFS, LONG, Cluster, cluster, run, stopped, wait_for

# A mount that takes so long from seeing a request to reading it that whoever asked is gone by then.
KILLS = """
import os, sys, time
if sys.argv.pop(1) == "plain":
    import pyfuse3  # before the extension could come in between
from fusefs.mount.main import main
from fusefs.mount import loop
victim = sys.argv.pop(1)
ready = loop._LowLevel._ready
def kill_who_asks(self):
    seen = ready(self)
    if seen and os.path.exists(victim):
        os.kill(int(open(victim).read()), 9)
        os.remove(victim)
        end = time.monotonic() + 1
        while ready(self) and time.monotonic() < end:
            pass
    return seen
loop._LowLevel._ready = kill_who_asks
sys.exit(main(sys.argv[1:]))
"""
ASKS = "import os, sys; print(flush=True); input(); os.stat(sys.argv[1])"


@pytest.mark.parametrize("way", ["plain", "extended"])
def test_a_mount_goes_on_when_a_request_is_gone_before_it_was_read(
    volume: Cluster, work: Path, tmp_path: Path, way: str
) -> None:
    """Else it would answer nobody, not even the servers, until somebody else asks for something."""
    mount, victim = tmp_path / "mount", tmp_path / "victim"
    mount.mkdir()
    serves = subprocess.Popen(
        [sys.executable, "-c", KILLS, way, victim, "--cluster", volume.config, "--mount", mount]
    )
    try:
        wait_for(lambda: os.path.ismount(mount), 60, "the mount")
        with open(mount / work.name / "f", "wb", buffering=0) as file:
            with subprocess.Popen(
                [sys.executable, "-c", ASKS, mount / "missing"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
            ) as asks:
                assert asks.stdin is not None and asks.stdout is not None
                asks.stdout.readline()
                (tmp_path / "pid").write_text(str(asks.pid))
                file.write(b"not sent yet")
                (tmp_path / "pid").rename(victim)
                asks.stdin.write(b"\n")
            assert asks.returncode == -9
            assert (work / "f").read_bytes() == b"not sent yet"
        run(FUSEFS, "umount", mount)
        assert serves.wait(60) == 0
    finally:
        serves.kill()
        serves.wait()
        subprocess.run(["umount", "-l", str(mount)], capture_output=True)


@pytest.mark.skipif(not LONG, reason="runs with LONG=1")
def test_behind_hundreds_of_calls_nobody_waits_for_more_than_one_deadline(tmp_path: Path) -> None:
    with cluster(tmp_path / "cluster") as made:
        mount = made.mount(tmp_path / "mount", "-o", "timeout=5")
        (mount / "f").touch()
        with open(mount / "f", "rb") as file:
            holds = subprocess.Popen(["sleep", "60"], stdin=file)
        with holds, stopped(*made.server_pids().values()), ThreadPoolExecutor(200) as pool:
            began_s = time.monotonic()
            calls = [pool.submit(os.statvfs, mount) for _ in range(200)]
            time.sleep(0.5)
            holds.kill()
            holds.wait()
            assert time.monotonic() - began_s < 4, "its close waited behind them"
            assert all(isinstance(call.exception(), TimeoutError) for call in calls)
            assert time.monotonic() - began_s < 9
