"""Programs that wait for servers can be killed, and nobody else notices."""

from __future__ import annotations

import fcntl
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from fusefs.mount import table
from tests.fault.test_data_path import configure
from tests.harness import FUSEFS, Cluster, cluster, need_fuse, wait_for, write_synced

pytestmark = pytest.mark.root

ENDS_S = 10.0  # a third of a deadline; it takes half a second where a CPU is free
DATA = b"0123456789abcdef" * 10_000  # too much to travel in the log

# Each prepares in a directory of its own, and makes its call when it is told to
PROGRAM = """
import fcntl, os, signal, sys
signal.signal(signal.SIGUSR1, lambda *_: None)
DATA = b"0123456789abcdef" * 10_000
os.chdir(sys.argv[1])
exec(sys.argv[2])
print(flush=True)
input()
exec(sys.argv[3])
"""
OWN = "file = os.open('new', os.O_CREAT | os.O_RDWR); os.write(file, b'x'); os.fsync(file)"
WRITE = "os.pwrite(file, DATA, 0); "

WITHOUT_MEMBER = {
    "stat": ("", "os.stat('old')"),
    "list": ("directory = os.open('.', os.O_RDONLY)", "os.listdir(directory)"),
    "df": ("", "os.statvfs('.')"),
    "mkdir": ("", "os.mkdir('new')"),
}
WITHOUT_CHUNK_SERVER = {
    "read": ("file = os.open('old', os.O_RDONLY | os.O_DIRECT)", "assert os.read(file, 1 << 20) == DATA"),
    "fsync": (OWN, WRITE + "os.fsync(file)"),
    "fsyncdir": (OWN, WRITE + "os.close(file); os.fsync(os.open('.', os.O_RDONLY))"),
    "no room": (OWN, "while True: os.write(file, DATA)"),
}


@pytest.fixture(name="volume")
def running(tmp_path: Path) -> Iterator[Cluster]:
    need_fuse()
    with cluster(tmp_path / "data") as made:
        configure(made, block_cache_bytes='"0"', short_circuit="false", dirty_bytes='"4MiB"')
        yield made


@contextmanager
def program(directory: Path, prepare: str, call: str) -> Iterator[subprocess.Popen[bytes]]:
    """One that has prepared."""
    directory.mkdir()
    write_synced(directory / "old", DATA.decode())
    words = [sys.executable, "-I", "-S", "-c", PROGRAM, str(directory), prepare, call]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as made:
        try:
            assert made.stdout is not None and made.stdout.readline() == b"\n"
            yield made
        finally:
            made.kill()


def call(*programs: subprocess.Popen[bytes]) -> None:
    """Have them make their calls, one after the other."""
    for one in programs:
        assert one.stdin is not None
        one.stdin.write(b"\n")
        time.sleep(0.2)
    time.sleep(1.0)
    assert [one.poll() for one in programs] == [None] * len(programs), "they are to wait"


@contextmanager
def away(volume: Cluster, server: str) -> Iterator[None]:
    volume.kill(volume.server_pids()[server])
    try:
        time.sleep(0.5)  # until mounts have noticed: without a member they believe nothing then
        yield
    finally:
        volume.start(server)


@pytest.mark.parametrize("server", ["metadata-1", "storage-1"])
def test_who_waits_can_be_killed_and_the_others_go_on(volume: Cluster, tmp_path: Path, server: str) -> None:
    mount, calls = volume.mount(tmp_path / "a"), WITHOUT_MEMBER if server == "metadata-1" else WITHOUT_CHUNK_SERVER
    with ExitStack() as stack:
        killed = {name: stack.enter_context(program(mount / name, *calls[name])) for name in calls}
        others = [stack.enter_context(program(mount / f"{name} too", *calls[name])) for name in list(calls)[:-1]]
        with away(volume, server):
            call(*others, *killed.values())
            for one in others:
                one.send_signal(signal.SIGUSR1)  # which they handle
            for one in killed.values():
                one.terminate()
            for name, one in killed.items():
                wait_for(one.poll, ENDS_S, f"{name} to end")
            assert [one.poll() for one in others] == [None] * len(others)
        assert [one.wait(60) for one in others] == [0] * len(others)
    volume.umount(mount)
    volume.mount(mount)
    assert not (mount / "mkdir" / "new").exists(), "what was not begun is never done"
    assert "fsync" not in calls or (mount / "fsync" / "new").read_bytes() == DATA, "what has returned goes on"


def test_nobody_waits_for_a_log_that_is_not_read(volume: Cluster, tmp_path: Path) -> None:
    """As behind a pager, or on a disk that hangs."""
    (mount := tmp_path / "a").mkdir()
    with subprocess.Popen([FUSEFS, "mount", volume.config, mount, "-f"], stderr=subprocess.PIPE) as process:
        try:
            assert process.stderr is not None
            fcntl.fcntl(process.stderr, fcntl.F_SETPIPE_SZ, 4096)
            wait_for(lambda: table.mounted_at(str(mount)), 60, "the mount")
            write_synced(mount / "file", "x")
            for _ in range(10):
                process.send_signal(signal.SIGUSR1)  # a long line each
                time.sleep(0.05)
            with subprocess.Popen(["mkdir", mount / "directory"]) as making:
                try:
                    assert making.wait(ENDS_S) == 0
                finally:
                    process.kill()
        finally:
            process.kill()
            table.unmount(str(mount), lazy=True)


def test_a_change_that_is_on_its_way_does_not_outlive_its_program(volume: Cluster, tmp_path: Path) -> None:
    """Who has killed it may start the next one, on any host."""
    mount = volume.mount(tmp_path / "a", "-o", "leases=off")
    with program(mount / "d", OWN, "os.ftruncate(file, 7)") as one:
        with away(volume, "metadata-1"):
            call(one)
            one.kill()
            time.sleep(1.0)
            assert one.poll() is None
        one.wait(60)
    assert (mount / "d" / "new").stat().st_size == 7


@pytest.mark.parametrize("is_killed", [True, False])
def test_what_is_closed_at_the_end_is_waited_for_unless_the_program_was_killed(
    volume: Cluster, tmp_path: Path, is_killed: bool
) -> None:
    """Linux ends the other threads of a program that exits as if they were killed, and one may close its files.
    Either way its lock goes, and not before its bytes have come."""
    mount, other = volume.mount(tmp_path / "a", "-o", "leases=off,writes=close"), volume.mount(tmp_path / "b")
    prepare = (
        "files = [os.open(str(number), os.O_CREAT | os.O_RDWR) for number in range(50)]; file = files[0];"
        "fcntl.lockf(file, fcntl.LOCK_EX); import _thread; _thread.start_new_thread(signal.pause, ())"
    )
    ends = "os.kill(os.getpid(), signal.SIGKILL)" if is_killed else "os._exit(0)"
    with program(mount / "d", prepare, f"[os.write(file, DATA[:70_000]) for file in files]; {ends}") as one:
        with away(volume, "storage-1"):
            if is_killed:
                one.communicate(b"\n", timeout=ENDS_S / 2)
            else:
                call(one)
        with open(other / "d" / "0", "r+b") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            assert file.read() == DATA[:70_000]
