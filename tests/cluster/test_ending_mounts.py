"""How mounts end where it is not plain: a server is dead, the process is not found, it is mounted at several places,
or below something else. Nobody is told that all is durable before it is, nor waits for what does not come."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fusefs.mount import table
from fusefs.mount.state import MountState, label_of
from tests.harness import FUSEFS, Cluster, alive, contained, need_fuse, profile, run, wait_for, without, write_synced

SOON_S = 40  # who waits in vain gives up after a minute


@pytest.fixture
def mount(cluster: Cluster, tmp_path: Path) -> Path:
    """Of a cluster of its own, with an empty photograph that is this mount's to write without asking."""
    need_fuse()
    cluster.up()
    write_synced(cluster.mount(tmp_path / "mnt") / "photograph", "")
    return cluster.mounts[0]


def take_photograph(mount: Path) -> bytes:
    """Too large for the log: it is not durable without a chunk server."""
    (mount / "photograph").write_bytes(only_copy := os.urandom(1 << 20))
    return only_copy


def found_again(cluster: Cluster, mount: Path) -> bytes:
    cluster.up("--mount", str(mount))
    return (mount / "photograph").read_bytes()


@contextmanager
def mounting(place: Path, *what: str | Path) -> Iterator[Path]:
    if table.mounted_at(str(place)) is None:
        place.mkdir()
    run("mount", *what, place)
    try:
        yield place
    finally:
        while table.mounted_at(str(place)) is not None:
            table.unmount(str(place), lazy=True)


def unmount_beside_a_stopped_server(cluster: Cluster, mount: Path) -> bytes:
    """The command must wait for that, and then succeed."""
    os.kill(server := cluster.server_pids()["storage-1"], signal.SIGSTOP)
    only_copy = take_photograph(mount)
    with subprocess.Popen([FUSEFS, "umount", mount]) as unmounting:
        try:
            with pytest.raises(subprocess.TimeoutExpired):
                unmounting.wait(2)
        finally:
            os.kill(server, signal.SIGCONT)
        assert unmounting.wait(SOON_S) == 0
    return only_copy


def test_down_says_which_server_a_mount_needs_and_stops_that_too(cluster: Cluster, mount: Path) -> None:
    cluster.kill(cluster.server_pids()["storage-1"])
    only_copy = take_photograph(mount)
    with subprocess.Popen([FUSEFS, "down", cluster.directory], stderr=subprocess.PIPE, text=True) as down:
        assert down.stderr is not None
        said, _, command = down.stderr.readline().rpartition(": fusefs ")
        assert said.startswith("storage-1 has ended")
        cluster.command(*shlex.split(command))  # which may see it stopped again
        assert down.wait(SOON_S) == 0
    assert cluster.pids() == []
    assert found_again(cluster, mount) == only_copy


def test_umount_says_which_server_the_mount_needs(cluster: Cluster, mount: Path) -> None:
    cluster.kill(cluster.server_pids()["storage-1"])
    take_photograph(mount)
    with subprocess.Popen([FUSEFS, "umount", mount], stderr=subprocess.PIPE, text=True) as unmounting:
        assert unmounting.stderr is not None
        said, _, command = unmounting.stderr.readline().rpartition(": fusefs ")
        assert said.startswith("storage-1 has ended")
        run(FUSEFS, *shlex.split(command))
        assert unmounting.wait(SOON_S) == 0


def test_up_keeps_the_mount_that_has_outlived_its_servers(cluster: Cluster, mount: Path) -> None:
    """As by ``make run`` once more. Who is told that the place is in use unmounts, and loses what was not stored."""
    process = cluster.mount_pid(mount)
    cluster.kill(cluster.server_pids()["storage-1"])
    only_copy = take_photograph(mount)
    cluster.kill(*cluster.server_pids().values())
    assert found_again(cluster, mount) == only_copy and cluster.mount_pid(mount) == process
    run(FUSEFS, "sync", mount)
    cluster.kill(*cluster.pids())
    assert found_again(cluster, mount) == only_copy


def test_a_mount_whose_state_is_gone_is_synced_before_it_ends(cluster: Cluster, mount: Path) -> None:
    """As when a user's runtime directory was cleared at his logout. Its process cannot be waited for then."""
    for path in (cluster.directory / "run").glob("mount-*"):
        path.unlink()
    only_copy = unmount_beside_a_stopped_server(cluster, mount)
    cluster.kill_all()
    assert found_again(cluster, mount) == only_copy


def test_a_mount_that_is_bound_elsewhere_serves_on_there(cluster: Cluster, mount: Path, tmp_path: Path) -> None:
    with mounting(tmp_path / "bound", "--bind", mount) as bound:
        assert profile(bound)["mount"] == str(mount)
        only_copy = unmount_beside_a_stopped_server(cluster, mount)
        assert table.mounted_at(str(mount)) is None and (bound / "photograph").read_bytes() == only_copy
        cluster.down()
        assert table.mounted_at(str(bound)) is None and cluster.pids() == []


def test_down_takes_a_bind_mount_from_who_uses_it(cluster: Cluster, mount: Path, tmp_path: Path) -> None:
    with mounting(tmp_path / "bound", "--bind", mount) as bound:
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=bound) as user:
            only_copy = take_photograph(bound)
            assert f"({user.pid})" in run(FUSEFS, "down", cluster.directory, timeout_s=SOON_S).stderr
            assert table.mounts_of(cluster.config) == [] and cluster.pids() == []
    assert found_again(cluster, mount) == only_copy


def test_down_takes_no_output_that_takes_nothing_for_a_mount_that_stays(cluster: Cluster, mount: Path) -> None:
    """As a closed terminal. The process lives on when the first of its places has gone."""
    with mounting(mount, "--bind", mount), open("/dev/full", "w") as full:
        done = subprocess.run([FUSEFS, "down", cluster.directory], stdout=full, stderr=subprocess.PIPE, timeout=SOON_S)
        assert table.mounts_of(cluster.config) == [] and cluster.pids() == []
    assert (done.returncode, done.stderr) == (0, b"")


def test_down_unmounts_nothing_else(cluster: Cluster, mount: Path) -> None:
    with mounting(mount, "-t", "tmpfs", "above"):
        (mount / "theirs").write_text("nowhere else")
        done = run(FUSEFS, "down", cluster.directory, check=False, timeout_s=SOON_S)
        assert done.returncode == 1 and "stays below another filesystem" in done.stderr
        assert (mount / "theirs").read_text() == "nowhere else" and cluster.pids() == []


def test_down_leaves_the_servers_to_a_mount_that_it_may_not_unmount(cluster: Cluster, mount: Path) -> None:
    done = run(*without("sys_admin"), FUSEFS, "down", cluster.directory, check=False, timeout_s=SOON_S)
    assert done.returncode == 1 and "the servers are left running" in done.stderr
    only_copy = take_photograph(mount)
    cluster.down()
    assert found_again(cluster, mount) == only_copy


def test_up_of_one_server_takes_down_only_that(cluster: Cluster, mount: Path) -> None:
    others = set(cluster.pids()) - {server := cluster.server_pids()["storage-1"]}
    cluster.kill(server)
    with subprocess.Popen([FUSEFS, "up", cluster.directory, "--only", "storage-1"]) as up:
        wait_for(lambda: "storage-1" in cluster.server_pids(), SOON_S, "the server to begin")
        up.terminate()
        assert up.wait(SOON_S) in (0, 130)
    assert set(cluster.pids()) == others and (mount / "photograph").exists()
    cluster.start("storage-1")


def test_down_flushes_a_mount_whose_parent_directory_is_covered(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    cluster.up()
    only_copy = take_photograph(mount := cluster.mount(tmp_path / "home" / "mnt"))
    run("mount", "-t", "tmpfs", "above", mount.parent)
    try:
        done = run(FUSEFS, "down", cluster.directory, check=False, timeout_s=SOON_S)
    finally:
        table.unmount(str(mount.parent))
    assert done.returncode == 1 and "stays below another filesystem" in done.stderr and cluster.pids() == []
    assert found_again(cluster, mount) == only_copy


def test_ctrl_c_ends_commands_that_wait_for_a_mount(cluster: Cluster, mount: Path) -> None:
    def interrupt(*commands: list[str | Path]) -> None:
        waiting = [subprocess.Popen([FUSEFS, *words], start_new_session=True) for words in commands]
        time.sleep(2)
        assert [one.poll() for one in waiting] == [None] * len(waiting)
        for one in waiting:
            os.killpg(one.pid, signal.SIGINT)
        assert {one.wait(10) for one in waiting} <= {130, -signal.SIGINT}  # the latter while Python loads

    cluster.kill(cluster.server_pids()["storage-1"])
    take_photograph(mount)
    interrupt(["sync", mount], ["clone", mount / "photograph", mount / "copy"])
    table.unmount(str(mount))
    interrupt(["mount", cluster.config, mount])  # for the one before it, which cannot flush
    cluster.start("storage-1")
    wait_for(lambda: len(cluster.pids()) == 2, SOON_S, "both mounts to end")
    assert table.mounted_at(str(mount)) is None


@pytest.mark.parametrize("killed", [False, True])
def test_umount_waits_for_the_flush_that_an_interrupted_one_has_left(
    cluster: Cluster, mount: Path, killed: bool
) -> None:
    process = cluster.mount_pid(mount)
    cluster.kill(cluster.server_pids()["storage-1"])
    only_copy = take_photograph(mount)
    with subprocess.Popen([FUSEFS, "umount", mount], stderr=subprocess.PIPE, text=True) as first:
        wait_for(lambda: table.mounted_at(str(mount)) is None, SOON_S, "it to be unmounted")
        time.sleep(1)
        first.send_signal(signal.SIGINT)
        said = first.communicate(timeout=SOON_S)[1]
    with subprocess.Popen([FUSEFS, "umount", mount]) as second:
        try:
            with pytest.raises(subprocess.TimeoutExpired):
                second.wait(3)
        finally:
            if killed:
                cluster.kill(process)
            cluster.start("storage-1")
        assert second.wait(SOON_S) == int(killed) and not alive(process)
    assert "may still be flushing" in said
    assert (cluster.mount(mount) / "photograph").read_bytes() == (b"" if killed else only_copy)


def test_umount_names_the_process_that_serves_on_after_a_lazy_one(cluster: Cluster, mount: Path) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=mount):
        table.unmount(str(mount), lazy=True)
        done = run(FUSEFS, "umount", mount, check=False, timeout_s=SOON_S)
        assert done.returncode == 1 and f"process {cluster.mount_pid(mount)} runs for it" in done.stderr


def test_a_mount_that_is_told_to_stop_does_not_wait_for_a_container(running: Cluster, mounted: Path) -> None:
    """As by systemd, at a shutdown."""
    process = running.mount_pid(mounted)
    words = contained(mounted, "sh", "-c", 'echo x > "$0/new"; echo; cat', mounted)
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as container:
        assert container.stdout is not None and container.stdout.readline() == "\n"
        os.kill(process, signal.SIGTERM)
        wait_for(lambda: not alive(process), SOON_S, "the mount to end")
    assert (running.mount(mounted) / "new").read_text() == "x\n"


def test_nothing_is_lost_when_all_are_told_to_stop_at_once(cluster: Cluster, mount: Path) -> None:
    """As at a shutdown or a logout. The servers hear it first."""
    processes = [*cluster.server_pids().values(), cluster.mount_pid(mount)]
    only_copy = take_photograph(mount)
    for process in processes:
        os.kill(process, signal.SIGTERM)
    wait_for(lambda: not any(map(alive, processes)), SOON_S, "all to end")
    assert not run(FUSEFS, "down", cluster.directory).stderr, "it warns of a mount that has ended badly"
    assert found_again(cluster, mount) == only_copy


def test_down_ends_a_mount_that_is_made_while_it_waits(cluster: Cluster, mount: Path, tmp_path: Path) -> None:
    cluster.kill(cluster.server_pids()["storage-1"])
    take_photograph(mount)
    with subprocess.Popen([FUSEFS, "down", cluster.directory]) as down:
        wait_for(lambda: table.mounted_at(str(mount)) is None, SOON_S, "the first to be unmounted")
        cluster.mount(tmp_path / "late")
        cluster.command("up", cluster.directory, "--only", "storage-1", "--detach")  # may see it stopped again
        assert down.wait(SOON_S) == 0
    assert table.mounts_of(cluster.config) == [] and cluster.pids() == []


def test_a_mount_that_was_moved_is_not_blamed_for_an_earlier_one(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    running.umount(place := running.mount(tmp_path / "now" / "mnt"))
    MountState(running.directory / "run", label_of(str(place))).leave_failure("storage-1 did not answer")
    running.mount(tmp_path / "before" / "mnt")
    place.rmdir()
    (tmp_path / "before").rename(place.parent)
    running.mounts[-1] = place
    running.umount(place)


def test_a_run_directory_that_is_read_only_fails_no_unmount(cluster: Cluster, mount: Path) -> None:
    directory = cluster.directory / "run"
    run("mount", "--bind", "-o", "ro", directory, directory)
    try:
        only_copy = unmount_beside_a_stopped_server(cluster, mount)
    finally:
        table.unmount(str(directory), lazy=True)
    assert (cluster.mount(mount) / "photograph").read_bytes() == only_copy


def test_a_mount_that_is_told_to_stop_leaves_the_place_it_was_moved_to(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    process = running.mount_pid(running.mount(tmp_path / "before" / "mnt"))
    running.mounts[-1] = place = (tmp_path / "before").rename(tmp_path / "now") / "mnt"
    os.kill(process, signal.SIGTERM)
    wait_for(lambda: not alive(process), SOON_S, "the mount to end")
    assert table.mounted_at(str(place)) is None
    running.mounts.remove(place)
