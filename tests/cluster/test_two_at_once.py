"""Something else happens to a mount while a command ends it. Who ends with 0 has kept his promise."""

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

from fusefs.cli.output import Failure
from fusefs.cli.unmounting import mounts_here, unmount
from fusefs.mount import table
from fusefs.mount.state import MountState, label_of
from tests.harness import FUSEFS, Cluster, alive, need_fuse, run, wait_for, write_synced

SOON_S = 20
# Somebody says umount -l while down looks who uses the mount.
OVERTAKEN = """
from fusefs.cli import entry
from fusefs.mount import table
table.users_of = lambda path: table.mounted_at(path) and table.unmount(path, lazy=True) or []
raise SystemExit(entry.main())
"""


@pytest.fixture
def mount(cluster: Cluster, tmp_path: Path) -> Path:
    need_fuse()
    cluster.up()
    write_synced(cluster.mount(tmp_path / "mnt") / "file", "old")
    return cluster.mounts[0]


def state_of(cluster: Cluster, mount: Path) -> MountState:
    return MountState(cluster.directory / "run", label_of(str(mount)))


@contextmanager
def flushing(cluster: Cluster, mount: Path) -> Iterator[tuple[subprocess.Popen[bytes], int, int]]:
    """An umount that waits for the mount's process, which waits for a chunk server."""
    process = state_of(cluster, mount).holder()
    assert process
    os.kill(server := cluster.server_pids()["storage-1"], signal.SIGSTOP)
    (mount / "file").write_bytes(os.urandom(1 << 20))
    with subprocess.Popen([FUSEFS, "umount", mount]) as unmounting:
        try:
            wait_for(lambda: table.mounted_at(str(mount)) is None, SOON_S, "the unmount")
            yield unmounting, process, server
        finally:
            os.kill(server, signal.SIGCONT)
            unmounting.kill()


@contextmanager
def mapped(path: Path) -> Iterator[None]:
    with suppress(OSError), path.open("r+b") as file, mmap.mmap(file.fileno(), 3) as pages:
        pages[:] = b"new"
        yield


def test_umount_fails_where_the_mount_is_killed_while_it_flushes(cluster: Cluster, mount: Path) -> None:
    with flushing(cluster, mount) as (unmounting, process, _):
        os.kill(process, signal.SIGKILL)
        assert unmounting.wait(SOON_S) == 1


def test_both_who_wait_hear_that_the_flush_has_failed(cluster: Cluster, mount: Path) -> None:
    with flushing(cluster, mount) as (unmounting, process, _):
        unmounting.send_signal(signal.SIGSTOP)
        os.kill(process, signal.SIGTERM)
        (log,) = cluster.directory.glob("log/mount-*")
        wait_for(lambda: "SIGTERM" in log.read_text(), SOON_S, "the stop")
        os.kill(process, signal.SIGINT)  # at once
        wait_for(lambda: not alive(process), SOON_S, "the end")
        assert state_of(cluster, mount).take_failure()  # as a down does that is faster
        unmounting.send_signal(signal.SIGCONT)
        assert unmounting.wait(SOON_S) == 1


def test_umount_does_not_wait_for_the_next_mount(cluster: Cluster, mount: Path) -> None:
    with flushing(cluster, mount) as (unmounting, process, server):
        unmounting.send_signal(signal.SIGSTOP)
        os.kill(server, signal.SIGCONT)
        cluster.mount(mount)
        unmounting.send_signal(signal.SIGCONT)
        assert unmounting.wait(SOON_S) == 0
    assert not alive(process) and state_of(cluster, mount).info() is not None


def test_the_next_mount_is_not_taken_for_it(cluster: Cluster, mount: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux may give it the same number."""

    def overtaken(path: str) -> None:
        monkeypatch.undo()
        table.unmount(path)
        cluster.mount(mount)
        monkeypatch.setattr(table, "places_of", lambda device, source: [path])

    (found,) = mounts_here(cluster.config)
    monkeypatch.setattr(table, "unmount", overtaken)
    unmount(found)
    assert (mount / "file").read_text() == "old"


def test_down_keeps_the_servers_for_a_busy_mount_that_another_detaches(cluster: Cluster, mount: Path) -> None:
    process = state_of(cluster, mount).holder()
    with mapped(mount / "file"):
        down = subprocess.run([sys.executable, "-c", OVERTAKEN, "down", cluster.directory], timeout=3 * SOON_S)
        left = process and alive(process)
    assert down.returncode == 0 and not left
    cluster.up("--mount", str(mount))
    assert (mount / "file").read_text() == "new"


def test_mapped_pages_that_an_abort_takes_are_told_of(cluster: Cluster, mount: Path) -> None:
    state, entry = state_of(cluster, mount), table.mounted_at(str(mount))
    assert entry is not None
    with mapped(mount / "file"):
        table.abort(entry.device)  # as umount -f does, also where it says that the mount is busy
        wait_for(lambda: state.holder() is None, SOON_S, "the end")
    assert "mapped pages" in cluster.command("down", cluster.directory).stderr


def test_what_is_mounted_over_it_meanwhile_stays(cluster: Cluster, mount: Path) -> None:
    (found,) = mounts_here(cluster.config)
    run("mount", "-t", "tmpfs", "above", mount)
    try:
        with pytest.raises(Failure, match="still mounted"):
            unmount(found)
        assert not found.on_top
    finally:
        if not found.on_top:
            table.unmount(str(mount))


def test_down_believes_a_mount_whose_cluster_directory_was_renamed(cluster: Cluster, mount: Path) -> None:
    assert cluster.command("sync", mount).returncode == 0
    moved = cluster.directory.rename(cluster.directory.with_name("moved"))
    try:
        down = cluster.command("down", moved)
    finally:
        moved.rename(cluster.directory)
    assert down.returncode == 0, down.stderr
    assert "Traceback" not in cluster.log("metadata-1") + cluster.log("storage-1")


def test_down_finds_the_mount_of_a_renamed_directory_whose_name_is_taken(cluster: Cluster, mount: Path) -> None:
    assert cluster.command("sync", mount).returncode == 0
    process = cluster.mount_pid(mount)
    moved = cluster.directory.rename(cluster.directory.with_name("moved"))
    cluster.directory.mkdir()
    try:
        down = cluster.command("down", moved)
    finally:
        moved.rename(cluster.directory)
    assert down.returncode == 0, down.stderr
    assert not alive(process) and table.mounted_at(str(mount)) is None
