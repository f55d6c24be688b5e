"""Syncing a whole mount: by ``fusefs sync``, by the kernel's syncfs(2), and when it is stopped while in use."""

from __future__ import annotations

import contextlib
import json
import mmap
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import FUSEFS, KERNEL, Cluster, alive, cluster, need_fuse, run, stopped, wait_for

# Linux sends the mounts of a block device what it sends to ours from protocol 7.47 on.
OF_A_DEVICE = """
import sys
from fusefs.mount.main import main
from fusefs.mount import run
run.kernel_options = lambda *_, **__: {"blkdev", "blksize=4096", "fsname=" + sys.argv[1], "default_permissions"}
sys.exit(main(sys.argv[2:]))
"""
WITH_SIGNALS = """
import ctypes, os, signal, sys
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
os._exit(ctypes.CDLL(None).syncfs(int(sys.argv[1])))
"""


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    need_fuse()
    with cluster(tmp_path_factory.mktemp("sync") / "data") as made:
        made.mount(made.directory.parent / "witness")
        yield made


@pytest.fixture
def told(made: Cluster, tmp_path: Path) -> Iterator[Path]:
    """A mount to which the kernel passes syncfs(2) on."""
    if KERNEL < (6, 18) or not os.path.exists("/dev/loop-control"):
        pytest.skip("needs Linux 6.18 and loop devices")
    path = tmp_path / "told"
    path.mkdir()
    run("truncate", "-s", "1M", tmp_path / "image")
    with contextlib.ExitStack() as stack:
        device = run("losetup", "--find", "--show", tmp_path / "image").stdout.strip()
        stack.callback(run, "losetup", "--detach", device)
        stack.callback(run, "umount", "-l", path, check=False)
        command = [sys.executable, "-c", OF_A_DEVICE, device, "--cluster", made.config, "--mount", path]
        stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        wait_for(lambda: os.path.ismount(path), 60, "the mount")
        yield path


@contextlib.contextmanager
def unsynced(top: Path) -> Iterator[dict[str, bytes]]:
    """Files by their names: closed, still open and still mapped. The mount may be gone when this ends."""
    pair = os.urandom(mmap.PAGESIZE) + bytes(mmap.PAGESIZE)  # so each page is a request of its own
    files = {"mapped": pair * 2048, "open": os.urandom(100_000), "closed": os.urandom(100_000)}
    top.mkdir()
    mapped, opened = (os.open(top / name, os.O_RDWR | os.O_CREAT) for name in ("mapped", "open"))
    try:
        os.ftruncate(mapped, len(files["mapped"]))
        with mmap.mmap(mapped, 0) as pages:
            (top / "closed").write_bytes(files["closed"])
            os.write(opened, files["open"])
            for at in range(0, len(pages), len(pair)):
                pages[at : at + mmap.PAGESIZE] = pair[: mmap.PAGESIZE]
            yield files
    finally:
        for fd in (mapped, opened):
            with contextlib.suppress(OSError):
                os.close(fd)


def differing(top: Path, files: dict[str, bytes]) -> list[str]:
    return [name for name, data in files.items() if (top / name).read_bytes() != data]


@contextlib.contextmanager
def stuck(made: Cluster, path: Path) -> Iterator[bytes]:
    """A file that is written and closed, and whose chunk server is stopped."""
    server, data = made.server_pids()["storage-1"], os.urandom(100_000)
    path.parent.mkdir()
    run("sync", path.parent)
    with stopped(server):
        path.write_bytes(data)
        yield data


@contextlib.contextmanager
def waiting_in_syncfs(mount: Path) -> Iterator[subprocess.Popen[bytes]]:
    fd = os.open(mount, os.O_RDONLY)
    with subprocess.Popen([sys.executable, "-S", "-c", WITH_SIGNALS, str(fd)], pass_fds=[fd]) as program:
        os.close(fd)
        try:
            time.sleep(1)
            assert program.poll() is None
            yield program
        finally:
            program.kill()


@pytest.mark.parametrize("options", ["defaults", "leases=off,writes=close"])
def test_what_was_synced_outlives_the_mount(made: Cluster, tmp_path: Path, options: str) -> None:
    mount = made.mount(tmp_path / "m", "-o", options)
    pid = made.mount_pid(mount)
    with unsynced(mount / tmp_path.name) as files:
        assert json.loads(run(FUSEFS, "sync", mount, "--json").stdout) == {"path": str(mount), "synced": True}
        made.kill(pid)
    assert not differing(made.mounts[0] / tmp_path.name, files)


def test_a_mount_that_is_stopped_takes_mapped_pages_along(made: Cluster, tmp_path: Path) -> None:
    mount = made.mount(tmp_path / "m")
    pid = made.mount_pid(mount)
    with unsynced(mount / tmp_path.name) as files:
        os.kill(pid, signal.SIGTERM)
        wait_for(lambda: not alive(pid), 60, "the mount to end")
    assert not differing(made.mounts[0] / tmp_path.name, files)


def test_it_fails_while_a_server_is_away_and_nothing_is_lost_by_that(made: Cluster, tmp_path: Path) -> None:
    mount = made.mount(tmp_path / "m", "-o", "timeout=2s")
    with stuck(made, mount / "away" / "f") as data:
        done = made.command("sync", mount)
        assert done.returncode == 4 and done.stderr.count("\n") == 1 and "not everything is durable" in done.stderr
    wait_for(lambda: made.command("sync", mount / "away" / "f").returncode == 0, 30, "a sync to succeed")
    made.kill(made.mount_pid(mount))
    assert (made.mounts[0] / "away" / "f").read_bytes() == data


def test_an_earlier_loss_is_told_once(made: Cluster, tmp_path: Path) -> None:
    mount = made.mount(tmp_path / "m")
    pid = made.mount_pid(mount)
    with stuck(made, mount / "fenced" / "f"):
        os.kill(pid, signal.SIGSTOP)
    try:
        assert not any(path.stat().st_size for path in (made.mounts[0] / "fenced").glob("*"))
    finally:
        os.kill(pid, signal.SIGCONT)
    done = made.command("sync", mount)
    assert done.returncode == 1 and "is lost" in done.stderr
    run(FUSEFS, "sync", mount)
    made.umount(mount)


def test_what_cannot_be_synced(made: Cluster, tmp_path: Path) -> None:
    mount = made.mounts[0]
    os.mkfifo(mount / "pipe")
    for path, code, text in ((tmp_path, 1, "not on a"), (mount / "none", 6, "no such"), (mount / "pipe", 1, "neither")):
        done = made.command("sync", path)
        assert done.returncode == code and text in done.stderr and done.stderr.count("\n") == 1


def test_syncfs_waits_whatever_signals_come_but_can_be_killed(made: Cluster, told: Path) -> None:
    with contextlib.ExitStack() as stack:
        with stuck(made, told / "signals" / "f") as data:
            with waiting_in_syncfs(told) as program:
                program.kill()
                assert program.wait(10) == -signal.SIGKILL
            program = stack.enter_context(waiting_in_syncfs(told))
        assert program.wait(30) == 0
    made.kill(made.mount_pid(told))
    assert (made.mounts[0] / "signals" / "f").read_bytes() == data
