"""Commands that add, remove, start and stop overtake each other, or are killed."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from node.host.cluster import load_cluster
from tests.harness import FUSEFS, LONG, Cluster, need_fuse, run, wait_for

SOON_S = 30


def hooked(hook: str, *words: str | Path) -> subprocess.Popen[bytes]:
    """A command with something put in its way."""
    imports = "import os, sys\nfrom fusefs.cli import main, cmd_down, cmd_member, cmd_server, starting"
    program = f"{imports}\n{hook}\nsys.exit(main.main())"
    return subprocess.Popen([sys.executable, "-c", program, *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def test_down_stops_what_has_only_just_been_started(cluster: Cluster) -> None:
    cluster.up("--no-start")
    hook = "starting.Cluster._until_ready = lambda *_: os._exit(main.main(['down', sys.argv[2]]))"
    with hooked(hook, "up", cluster.directory, "--detach") as command:
        assert command.wait(SOON_S) == 0
    assert not cluster.pids()


def test_down_ends_a_mount_process_that_up_has_only_just_started(cluster: Cluster, tmp_path: Path) -> None:
    """Python still loads there, so ``down`` cannot find it. It would wait for the servers, and ``up`` for it."""
    need_fuse()
    (tmp_path / "mnt").mkdir()
    loading = "import sys, time; print('loading', flush=True); time.sleep(20)"
    hook = "from fusefs.mount.launch import MountRequest\n"
    hook += f"MountRequest.command = lambda it: [sys.executable, '-c', {loading!r}, it.cluster_path]"
    with hooked(hook, "up", cluster.directory, "--mount", tmp_path / "mnt", "--detach") as command:
        assert command.stdout and b"loading\n" in command.stdout
        cluster.down()
        assert command.wait(10) == 1
    assert not cluster.pids()


def test_a_mount_process_that_down_could_not_find_does_not_outlast_a_killed_up(
    cluster: Cluster, tmp_path: Path
) -> None:
    """It would wait for the servers, and mount unasked where they are started again."""
    need_fuse()
    (mount := tmp_path / "mnt").mkdir()
    hook = "spawn = starting.spawn\n"
    hook += "starting.spawn = lambda it: (os.kill(spawn(it)[0].pid, signal.SIGSTOP), os._exit(9))"
    with hooked(f"import signal\n{hook}", "up", cluster.directory, "--mount", mount, "--detach") as command:
        assert command.wait(SOON_S) == 9
    process = cluster.mount_pid(mount)
    cluster.down()
    os.kill(process, signal.SIGCONT)
    wait_for(lambda: not cluster.pids(), 10, "its end")


def test_nothing_is_mounted_after_the_command_that_waited_for_it_was_ended(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    (mount := tmp_path / "mnt").mkdir()
    cluster.up("--no-start")
    with hooked("", "mount", cluster.config, mount) as command:
        wait_for(lambda: any(cluster.directory.glob("run/mount-*.pid")), SOON_S, "the mount to wait for a leader")
        command.terminate()
    wait_for(lambda: not cluster.pids(), 10, "its end")


@pytest.mark.skipif(not LONG, reason="the process waits in vain to close its session")
def test_no_dead_mount_is_left_where_the_command_ends_at_the_last_moment(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    (mount := tmp_path / "mnt").mkdir()
    cluster.up()
    late = "import os, time; from fusefs.mount import main, utab\n"
    late += "utab.note = lambda *_: (os.kill(os.getppid(), 9), time.sleep(0.3)); main.main()"
    hook = "from fusefs.mount.launch import MountRequest\ncommand = MountRequest.command\n"
    hook += f"MountRequest.command = lambda it: [sys.executable, '-c', {late!r}, *command(it)[4:]]"
    servers = set(cluster.pids())
    with hooked(hook, "mount", cluster.config, mount) as command:
        assert command.wait(SOON_S) == -signal.SIGKILL
    wait_for(lambda: set(cluster.pids()) == servers, 10, "its end")
    assert not os.listdir(mount)


def test_a_server_that_is_added_while_it_is_removed_is_in_the_file_if_it_serves(cluster: Cluster) -> None:
    cluster.up("--servers", "2")
    assert cluster.command("server", "drain", cluster.config, "storage-2").returncode == 0
    hook = "edit = cmd_server.remove_process\ncmd_server.remove_process = lambda *a: (input('?'), edit(*a))"
    with hooked(hook, "server", "remove", cluster.config, "storage-2") as removing:
        assert removing.stdout and removing.stdout.read(1) == b"?"
        with hooked("", "server", "add", cluster.config, "storage-2") as adding:
            with contextlib.suppress(subprocess.TimeoutExpired):
                adding.wait(3)
            removing.communicate(b"\n", SOON_S)
            assert adding.wait(SOON_S) == removing.returncode == 0
    rows = json.loads(cluster.command("server", "list", cluster.config, "--json").stdout)["servers"]
    serving = {row["name"] for row in rows if row["state"] != "out"}
    assert serving == {entry.name for entry in load_cluster(cluster.config).servers}


def test_a_member_remove_that_was_killed_is_finished_by_the_next(cluster: Cluster) -> None:
    cluster.up()
    assert cluster.command("member", "add", cluster.config, "metadata-2").returncode == 0
    cluster.start("metadata-2")
    with hooked("cmd_member.stop = lambda *_: os._exit(9)", "member", "remove", cluster.config, "metadata-2") as killed:
        assert killed.wait(SOON_S) == 9
    assert cluster.command("member", "remove", cluster.config, "metadata-2").returncode == 0
    wait_for(lambda: "metadata-2" not in cluster.server_pids(), SOON_S, "its end")
    assert cluster.command("member", "remove", cluster.config, "storage-1").returncode == 6
    assert "storage-1" in cluster.server_pids()


def test_down_stops_a_server_whose_lock_has_gone(cluster: Cluster) -> None:
    """As with its directory. It will never hold that lock again."""
    cluster.up()
    (cluster.directory / "metadata-1" / "lock").unlink()
    with hooked("cmd_down.WAIT_S = 10", "down", cluster.directory) as command:
        assert command.wait(SOON_S) == 0
    assert not cluster.pids()


def test_a_foreground_up_stays_with_servers_that_were_started_again(cluster: Cluster) -> None:
    """One after the other, so that none is left of those that it has started itself."""
    with hooked("", "up", cluster.directory) as command:
        try:
            assert command.stdout and b"ready\n" in command.stdout
            for name, pid in cluster.server_pids().items():
                cluster.kill(pid)
                cluster.start(name)
            assert command.poll() is None and len(cluster.server_pids()) == 2
            cluster.down()
            assert command.wait(SOON_S) == 0, "it was asked for, whatever had happened before"
        finally:
            command.kill()  # else a failure would wait for it


def test_a_foreground_up_fails_when_all_servers_are_killed(cluster: Cluster) -> None:
    with hooked("", "up", cluster.directory) as command:
        assert command.stdout and b"ready\n" in command.stdout
        cluster.kill(*cluster.server_pids().values())
        assert command.wait(SOON_S) == 1
    assert not list(cluster.directory.glob("run/*.pid"))


def test_a_foreground_up_keeps_the_mount_for_servers_to_come_back(cluster: Cluster, tmp_path: Path) -> None:
    """To unmount would be to give up what they have not stored yet."""
    need_fuse()
    mount, content = tmp_path / "mnt", os.urandom(1 << 20)
    mount.mkdir()
    words = [FUSEFS, "up", cluster.directory, "--mount", mount]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as command:
        try:
            assert command.stdout and "ready\n" in command.stdout
            pids = cluster.server_pids()
            cluster.kill(pids["storage-1"])
            (mount / "file").write_bytes(content)
            cluster.kill(pids["metadata-1"])
            assert f"fusefs up {cluster.directory} --detach" in [command.stdout.readline() for _ in range(3)][-1]
            cluster.up()
            run(FUSEFS, "sync", mount)
            assert (mount / "file").read_bytes() == content and command.poll() is None
            cluster.kill(*cluster.server_pids().values())
            cluster.kill(*cluster.pids())
            assert command.wait(SOON_S) == 1, "nothing is left to wait for"
        finally:
            command.kill()  # else a failure would wait for it


def test_a_foreground_up_of_one_server_keeps_its_mount_when_that_dies(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    cluster.up("--no-start")
    cluster.start("metadata-1")
    with hooked("", "up", cluster.directory, "--only", "storage-1", "--mount", mount) as command:
        try:
            assert command.stdout and b"ready\n" in command.stdout
            cluster.kill(cluster.server_pids()["storage-1"])
            cluster.start("storage-1")
            assert command.poll() is None and mount.is_mount()
            command.terminate()
            assert command.wait(SOON_S) == 0 and not mount.is_mount()
        finally:
            command.kill()  # else a failure would wait for it
