"""The process beside a mount ends the connection when that has ended, and only then. A pipe stands for the kernel."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from node.host.identity import state_of
from tests.harness import wait_for

MOUNT = """
import os, sys
from fusefs.mount import guard, table
table.open_abort = lambda _: os.dup(1)
made = guard.Guard("0:0")
print(made.pid, flush=True)
sys.stdin.read()
"""


@pytest.fixture
def mount() -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-c", MOUNT]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as process:
        yield process


def waiting_guard(mount: subprocess.Popen[bytes]) -> int:
    assert mount.stdout is not None
    pid = int(mount.stdout.readline())
    wait_for(lambda: state_of(pid) == "S", 20, "the guard to wait")
    return pid


def aborts(mount: subprocess.Popen[bytes], within_s: float) -> bool:
    assert mount.stdout is not None
    return bool(select.select([mount.stdout], [], [], within_s)[0]) and mount.stdout.read(1) == b"1"


def test_who_asks_a_whole_unit_for_statistics_aborts_nothing(mount: subprocess.Popen[bytes]) -> None:
    os.kill(waiting_guard(mount), signal.SIGUSR1)
    assert not aborts(mount, 0.2)
    mount.kill()
    assert aborts(mount, 20)


def test_it_is_not_killed_with_the_group_of_the_mount(mount: subprocess.Popen[bytes]) -> None:
    """As by ``kill -9 %1`` in a shell."""
    waiting_guard(mount)
    os.killpg(mount.pid, signal.SIGKILL)
    assert aborts(mount, 20)
