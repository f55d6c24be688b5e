"""From the death of a mount until the next one serves, programs get errors: never the directory below."""

from __future__ import annotations

import mmap
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from fusefs.mount import replacing, table
from node.host.libc import LIBC, checked
from tests.harness import KERNEL, Cluster, alive, children, cluster, need_fuse, run, stopped, wait_for, write_synced

# Ends with 0 when it has found the file, and with a traceback when it is told that there is none.
INSISTING = """
import errno, os, sys
print(flush=True)
while True:
    try:
        os.close(os.open(sys.argv[1], os.O_RDWR))
        break
    except OSError as error:
        if error.errno not in (errno.ENOTCONN, errno.ECONNABORTED):
            raise
"""
# A mount with a bug, which SIGUSR1 brings out.
FAULTY = """
from fusefs.mount import main, run
run._Kernel._statistics = lambda self: 1 / 0
raise SystemExit(main.main())
"""
# Closing its volume leaves it no time to store anything, as where servers are slow.
HASTY = """
from fusefs.mount import run
run.CLOSE_S = 0.001
"""
# The same bug in a task of the client's, which the kernel's side knows of only by being cancelled.
FAULTY_CLIENT = """
from fusefs.client.volume import Volume
from fusefs.mount import main, run
async def bug(): 1 / 0
def remember(self, nursery, *rest, made=Volume.__init__, **named):
    run._Kernel._statistics = lambda self: nursery.start_soon(bug) or {}
    made(self, nursery, *rest, **named)
Volume.__init__ = remember
raise SystemExit(main.main())
"""
# Somebody says umount -l while the mount, which was told to stop, looks who uses it.
OVERTAKEN = """
from fusefs.mount import main, table
table.users_of = lambda path: table.unmount(path, lazy=True) or []
raise SystemExit(main.main())
"""
# Once it serves, a call fails as on a host without a process for fusermount3, or without descriptors.
SHORT = """
import sys
from fusefs.mount import launch, main, table
def fail(*_, **__): raise BlockingIOError(11, "not now")
failing = sys.argv.pop()
launch.Announcer.serving = lambda *_: setattr(table, failing, fail)
raise SystemExit(main.main())
"""
# Its read of the device takes a request just as the connection ends.
CROSSED = """
from fusefs.mount import main, run
async def serve(real=run.pyfuse3.main, **named):
    await real(**named)
    raise ExceptionGroup("workers", [ConnectionAbortedError(103, "fuse_session_receive_buf failed")])
run.pyfuse3.main = serve
raise SystemExit(main.main())
"""
# It looks often after the processes beside it, and at first none is to be had in their place.
WATCHFUL = """
import subprocess
from fusefs.mount import main, run
def start(*words, starts=[], real=subprocess.Popen, **named):
    starts.append(words)
    if len(starts) in (3, 4):
        raise BlockingIOError(11, "no process")
    return real(*words, **named)
run.HELPER_AGAIN_S, subprocess.Popen = 0.05, start
raise SystemExit(main.main())
"""


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    need_fuse()
    with cluster(tmp_path_factory.mktemp("replaced")) as running:
        yield running


@contextmanager
def serving(program: str, made: Cluster, path: Path, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """The process of a mount that this program makes, from when it serves. It is killed afterwards."""
    command = [sys.executable, "-c", program, "--cluster", str(made.config), "--mount", str(path), *arguments]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None and any("mount serves" in line for line in process.stderr)
            yield process
        finally:
            process.kill()


def layers(path: Path) -> list[str]:
    return [mount.type for mount in table.read_table() if mount.path == str(path)]


def test_who_insists_never_meets_the_directory_below(made: Cluster, tmp_path: Path) -> None:
    if KERNEL < (6, 5):
        pytest.skip("needs Linux 6.5")
    mount = made.mount(tmp_path / "mnt")
    write_synced(mount / "file", "kept")
    for _ in range(3):
        made.kill(made.mount_pid(mount))
        with subprocess.Popen([sys.executable, "-c", INSISTING, mount / "file"], stdout=subprocess.PIPE) as program:
            try:
                assert program.stdout is not None and program.stdout.readline()
                made.mount(mount, "-o", "noexec")
                assert program.wait(30) == 0
            finally:
                program.kill()
        assert [one.path for one in table.mounts_of(made.config)] == [str(mount)]
    assert os.statvfs(mount).f_flag & os.ST_NOEXEC
    made.umount(mount)
    assert not layers(mount)


@pytest.mark.parametrize("program", [FAULTY, FAULTY_CLIENT], ids=["mount", "client"])
def test_a_mount_that_crashes_stays_like_one_that_was_killed(made: Cluster, tmp_path: Path, program: str) -> None:
    made.mounts.append(tmp_path)
    with serving(program, made, tmp_path) as process:
        process.send_signal(signal.SIGUSR1)
        assert "ZeroDivisionError" in process.communicate(timeout=30)[1] and process.returncode
    with pytest.raises(OSError, match="not connected"):
        (tmp_path / "below").touch()
    made.umount(made.mount(tmp_path))
    assert not layers(tmp_path)


def test_a_mount_that_crashes_in_serving_stores_what_it_has(made: Cluster, tmp_path: Path) -> None:
    made.mounts.append(tmp_path)
    data = os.urandom(1 << 20)
    with serving(HASTY + FAULTY, made, tmp_path) as process:
        (tmp_path / "first").write_bytes(data)  # from now on a close does not wait
        with stopped(made.server_pids()["storage-1"]):
            (tmp_path / "closed").write_bytes(data)
            process.send_signal(signal.SIGUSR1)
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.5)
        assert "ZeroDivisionError" in process.communicate(timeout=30)[1] and process.returncode
    assert (made.mount(tmp_path) / "closed").read_bytes() == data
    made.umount(tmp_path)


def test_a_stop_that_an_unmount_overtakes_takes_mapped_pages_along(made: Cluster, tmp_path: Path) -> None:
    made.mounts.append(tmp_path)
    with serving(OVERTAKEN, made, tmp_path) as process:
        write_synced(tmp_path / "mapped", "old")
        with suppress(OSError), (tmp_path / "mapped").open("r+b") as file, mmap.mmap(file.fileno(), 3) as pages:
            pages[:] = b"new"
            process.terminate()
            process.communicate(timeout=30)
    assert (made.mount(tmp_path) / "mapped").read_text() == "new" and process.returncode == 0
    made.umount(tmp_path)


@pytest.mark.parametrize("failing", ["unmount", "read_table"])
def test_a_mount_that_cannot_unmount_flushes_all_the_same(made: Cluster, tmp_path: Path, failing: str) -> None:
    try:
        with serving(SHORT, made, tmp_path, failing) as process:
            process.terminate()
            assert "everything is durable" in process.communicate(timeout=30)[1] and process.returncode == 0
    finally:
        run("umount", "-l", tmp_path, check=False)


def test_the_stock_loop_takes_a_read_that_crosses_the_end_for_the_end(made: Cluster, tmp_path: Path) -> None:
    with serving(CROSSED, made, tmp_path, "-o", "loop=stock") as process:
        table.unmount(str(tmp_path))
        assert "everything is durable" in process.communicate(timeout=30)[1] and process.returncode == 0


def test_the_processes_beside_a_mount_are_replaced_when_they_are_killed(made: Cluster, tmp_path: Path) -> None:
    made.mounts.append(tmp_path)
    with serving(WATCHFUL, made, tmp_path) as process:
        assert len(first := children(process.pid)) == 2
        made.kill(*first)
        wait_for(lambda: len(set(children(process.pid)) - set(first)) == 2, 20, "two new processes")
        second = children(process.pid)
        write_synced(tmp_path / "served", "still")
        assert children(process.pid) == second and all(map(alive, second))
        process.terminate()
        process.communicate(timeout=30)
    assert process.returncode == 0 and not any(map(alive, second))


def test_processes_that_were_not_to_be_had_at_the_start_come_later(made: Cluster, tmp_path: Path) -> None:
    made.mounts.append(tmp_path)
    with serving(WATCHFUL.replace("(3, 4)", "(1, 2, 3, 4)"), made, tmp_path) as process:
        wait_for(lambda: len(children(process.pid)) == 2, 10, "both processes")
        process.terminate()
        process.communicate(timeout=30)


@pytest.mark.parametrize("kernel", ["new", "old", "refusing"])
@pytest.mark.parametrize("dead", [1, 2])
def test_nothing_dead_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kernel: str, dead: int) -> None:
    """Two are there when a mount was killed while it took the place of another."""
    need_fuse()
    if kernel != "new":
        monkeypatch.setattr(replacing, "_can_mount_beneath", lambda: kernel == "refusing")
        monkeypatch.setattr(replacing, "_MOVE_MOUNT_BENEATH", 1 << 30)
    places: list[str] = []

    def mount(place: str) -> None:
        places.append(place)
        run("mount", "-t", "tmpfs", "new", place)

    try:
        for _ in range(dead):
            with open("/dev/fuse", "r+b", buffering=0) as device:
                options = b"fd=%d,rootmode=40000,user_id=0,group_id=0" % device.fileno()
                checked(LIBC.mount(b"dead", bytes(tmp_path), b"fuse", 0, options))
        replacing.mount_at(str(tmp_path), mount)
        assert layers(tmp_path) == ["tmpfs"]
        assert places == [str(tmp_path)] or not os.path.exists(places[0])
    finally:
        for _ in layers(tmp_path):
            table.unmount(str(tmp_path), lazy=True)
