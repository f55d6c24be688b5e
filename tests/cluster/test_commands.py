"""up, down, mount, umount and status against real processes: what they do, what they print, how they end."""

from __future__ import annotations

import itertools
import json
import os
import pty
import re
import shutil
import signal
import socket
import stat
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import pytest
from prometheus_client.parser import text_string_to_metric_families

from fusefs.mount import table
from fusefs.mount.metrics import COUNTERS as MOUNT_COUNTERS
from fusefs.mount.state import label_of, states_of
from metadata.server.main import COUNTERS as MEMBER_COUNTERS
from node.host.cluster import load_cluster
from node.host.lock import lock_holder
from storage.server.main import COUNTERS as CHUNK_COUNTERS
from tests.harness import (
    FUSEFS, Cluster, contained, free_port, need_fuse, refused, run, stopped, wait_for, without, write_synced,
)

STATUS_S_MAX = 20  # it gives up on silent processes after 5 s; the rest is for a busy machine to start Python
MOUNT_HELPER = str(Path(FUSEFS).with_name("mount.fusefs"))
UMOUNT_HELPER = str(Path(FUSEFS).with_name("umount.fusefs"))


def is_mounted(path: Path) -> bool:
    return table.mounted_at(str(path)) is not None


def alive(pid: int) -> bool:
    """Whether a process runs; one that has ended may still wait to be reaped."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


def read_until(stream: IO[str], line: str) -> list[str]:
    """Read lines up to one that is exactly ``line``; return those before it."""
    lines: list[str] = []
    for got in stream:
        if got.rstrip("\n") == line:
            return lines
        lines.append(got.rstrip("\n"))
    raise AssertionError(f"{line!r} never came: {lines}")


def in_terminal(*words: str | Path) -> tuple[int, int]:
    """Run a command in a terminal of its own; return its pid, and what closes the terminal when it is closed."""
    pid, terminal = pty.fork()
    if not pid:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup(1)
        os.execv(FUSEFS, [FUSEFS, *map(str, words)])
    return pid, terminal


# --- up and down ------------------------------------------------------------------------------------------------------


def test_the_files_of_a_cluster(running: Cluster) -> None:
    top = running.directory
    assert {"cluster.toml", "keys", "metadata-1", "storage-1", "log", "run"} <= set(os.listdir(top))
    assert (top / "storage-1" / "segments").is_dir()
    assert stat.S_IMODE((top / "keys").stat().st_mode) == 0o700
    assert stat.S_IMODE((top / "run").stat().st_mode) == 0o700
    for name in ("metadata-1", "storage-1"):
        pid = int((top / "run" / f"{name}.pid").read_text())
        assert lock_holder(top / name / "lock") == pid, "liveness is a lock"
        assert (top / "log" / f"{name}.log").stat().st_size > 0


@pytest.mark.root
def test_a_python_that_was_built_for_an_old_linux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    need_fuse()
    (tmp_path / "sitecustomize.py").write_text(
        "import os, signal\n"
        "for name in 'pidfd_open', 'pidfd_send_signal', 'memfd_create':\n"
        "    vars(os).pop(name, None), vars(signal).pop(name, None)\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    data, path = tmp_path / "d", tmp_path / "m"
    path.mkdir()
    try:  # not by ``run``, which forks from a Python that has begun already
        subprocess.run([FUSEFS, "up", data, "--mount", path, "--detach"], check=True, timeout=120)
        write_synced(path / "f", "x")
        subprocess.run([FUSEFS, "down", data], check=True, timeout=120)
        assert not is_mounted(path)
    finally:
        monkeypatch.undo()
        run(FUSEFS, "down", data, check=False)


def test_a_second_up_says_who_is_there(running: Cluster) -> None:
    line = refused("up", running.directory, "--detach", code=1)
    assert "is up already" in line and "fusefs down" in line
    assert "is up already" in refused("up", running.directory, "--only", "storage-1", "--detach", code=1)


def test_flags_that_differ_are_refused(running: Cluster) -> None:
    assert "--members 3" in refused("up", running.directory, "--members", "3", code=2)
    assert "--transport tcp" in refused("up", running.directory, "--transport", "tcp", code=2)
    assert "--only metadata-7" in refused("up", running.directory, "--only", "metadata-7", code=2)


def test_foreground_prints_ready_and_ctrl_c_is_down(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    with subprocess.Popen(
        [FUSEFS, "up", str(cluster.directory), "--mount", str(mount)], stdout=subprocess.PIPE, text=True,
        start_new_session=True,
    ) as process:
        assert process.stdout is not None
        lines = read_until(process.stdout, "ready")
        assert any("metadata-1" in line for line in lines) and any(str(mount) in line for line in lines)
        (mount / "file").write_text("kept")
        os.killpg(process.pid, signal.SIGINT)  # as a terminal does
        process.stdout.read()
        assert process.wait(60) == 0
    assert not is_mounted(mount)
    assert cluster.pids() == []
    assert list((cluster.directory / "run").glob("*.pid")) == []
    cluster.up("--mount", str(mount))
    assert (mount / "file").read_text() == "kept"


def test_a_second_ctrl_c_says_what_it_leaves(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    with subprocess.Popen(
        [FUSEFS, "up", str(cluster.directory), "--mount", str(mount)], stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        text=True, start_new_session=True,
    ) as process:
        assert process.stdout is not None
        read_until(process.stdout, "ready")
        cluster.kill(cluster.server_pids()["storage-1"])  # so there is something that cannot be flushed
        (mount / "file").write_bytes(os.urandom(1 << 20))
        os.killpg(process.pid, signal.SIGINT)
        wait_for(lambda: not is_mounted(mount), 30, "the unmounting")
        os.killpg(process.pid, signal.SIGINT)
        assert f"fusefs down {cluster.directory}" in process.communicate(timeout=30)[1] and process.returncode == 130
    cluster.start("storage-1")
    cluster.down()
    assert cluster.pids() == []


def test_more_signals_to_end_do_not_cut_the_stop_short(cluster: Cluster) -> None:
    """timeout(1) sends one to its child and one to the group, and make(1) passes its own on."""
    with subprocess.Popen([FUSEFS, "up", str(cluster.directory)], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        read_until(process.stdout, "ready")
        for number in itertools.cycle([signal.SIGTERM, signal.SIGHUP]):
            process.send_signal(number)
            if process.poll() is not None:
                break
            time.sleep(0.002)
    assert cluster.pids() == []


def test_a_stop_while_it_mounts_leaves_nothing(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    with subprocess.Popen([FUSEFS, "up", str(cluster.directory), "--mount", str(mount)]) as process:
        try:
            wait_for((cluster.directory / "log" / f"{label_of(str(mount))}.log").exists, 60, "the mount to begin")
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) in (0, 130)
        finally:
            process.kill()  # else a failure would wait for it
    assert not is_mounted(mount) and cluster.pids() == []


def test_a_stop_during_the_start_leaves_nothing(cluster: Cluster) -> None:
    with subprocess.Popen([FUSEFS, "up", str(cluster.directory)], stdout=subprocess.PIPE, text=True) as process:
        wait_for((cluster.directory / "run" / "metadata-1.pid").exists, 30, "the first server")
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) in (0, 130)
    assert cluster.pids() == []


def test_a_foreground_cluster_does_not_outlive_its_reader(cluster: Cluster) -> None:
    with subprocess.Popen([FUSEFS, "up", str(cluster.directory)], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.wait(60) == 1
    assert cluster.pids() == []


def test_closing_the_terminal_is_down(cluster: Cluster, tmp_path: Path) -> None:
    """Also where somebody uses the mount, which cannot be told to anybody any more."""
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    pid, terminal = in_terminal("up", cluster.directory, "--mount", mount)
    with open(terminal, "rb", buffering=0) as screen:
        shown = b""
        while b"ready" not in shown:
            shown += screen.read(1024)
        user = open(mount / "file", "w")
        user.write("kept")
        user.flush()
    os.waitpid(pid, 0)
    assert not is_mounted(mount) and cluster.pids() == []
    os.dup2(os.open(os.devnull, os.O_WRONLY), user.fileno())  # so that its close has nothing to say
    user.close()
    cluster.up("--mount", str(mount))
    assert (mount / "file").read_text() == "kept"


def test_standard_streams_may_be_closed(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    script = '"$0" up "$1" --detach <&- >&- 2>&- && "$0" mount "$1" "$2" <&- >&- 2>&-'
    run("sh", "-c", script, FUSEFS, cluster.directory, mount)
    (mount / "file").write_text("x")
    assert cluster.status()["health"] == "healthy"


def test_a_mount_point_may_be_a_symlink(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    (tmp_path / "mnt").mkdir()
    (tmp_path / "link").symlink_to("mnt")
    run(FUSEFS, "mount", running.config, tmp_path / "link")
    assert is_mounted(tmp_path / "mnt")
    run(FUSEFS, "umount", tmp_path / "link")
    assert not is_mounted(tmp_path / "mnt")


def test_a_mount_that_does_not_answer_is_in_use(running: Cluster, mounted: Path) -> None:
    """Nobody waits for it to find that out."""
    (pid,) = [state.holder() for state, info in states_of(running.config) if info.mount == str(mounted)]
    assert pid
    with stopped(pid):
        assert "is in use" in refused("mount", running.config, mounted, code=1, timeout_s=20)


def test_welcome_prints_where_it_is_ready(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    with subprocess.Popen(
        [FUSEFS, "up", str(cluster.directory), "--mount", str(mount), "--welcome"], stdout=subprocess.PIPE, text=True,
    ) as process:
        assert process.stdout is not None
        lines = read_until(process.stdout, f"ready {mount}")
        assert len(lines) < 24, "one screen"
        assert any(line.strip().startswith("cp ") for line in lines)
        process.send_signal(signal.SIGTERM)
        process.stdout.read()
        assert process.wait(60) == 0
    assert cluster.pids() == []


def test_down_is_idempotent_and_ends_a_foreground_up(cluster: Cluster) -> None:
    with subprocess.Popen(
        [FUSEFS, "up", str(cluster.directory)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None and process.stderr is not None
        read_until(process.stdout, "ready")
        cluster.down()
        assert process.wait(30) == 0
        assert process.stderr.read() == "", "an orderly stop is no failure"
    cluster.down()
    assert cluster.pids() == []


def test_a_server_that_dies_is_reported_and_can_be_started_again(cluster: Cluster) -> None:
    with subprocess.Popen(
        [FUSEFS, "up", str(cluster.directory)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None and process.stderr is not None
        read_until(process.stdout, "ready")
        old = cluster.server_pids()["storage-1"]
        os.kill(old, signal.SIGKILL)
        line = process.stderr.readline()
        assert "storage-1 was killed by signal 9" in line and "--only storage-1" in line
        run(FUSEFS, "up", cluster.directory, "--only", "storage-1", "--detach")
        assert cluster.server_pids()["storage-1"] != old
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0
    assert cluster.pids() == [], "what was started again is stopped too"


def test_down_clears_what_kill_9_left(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    cluster.up()
    cluster.mount(mount)
    cluster.kill(*cluster.pids())
    assert table.is_dead(str(mount))
    table.check_mount_point(str(mount))
    with pytest.raises(OSError):  # noqa: PT011  nobody writes into the directory below before it is mounted again
        (mount / "below").touch()
    cluster.down()
    assert not is_mounted(mount)
    assert list((cluster.directory / "run").glob("*.pid")) == []
    cluster.up("--mount", str(mount))
    assert os.listdir(mount) == []


def test_an_interrupt_waits_until_a_mount_can_stop(running: Cluster, tmp_path: Path) -> None:
    """Ctrl-C reaches its process as well, while Python loads there."""
    need_fuse()
    (tmp_path / "mnt").mkdir()
    words = [FUSEFS, "mount", running.config, tmp_path / "mnt", "-f"]
    with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as mounting:
        command = Path(f"/proc/{mounting.pid}/cmdline")
        wait_for(lambda: b"fusefs.mount\0" in command.read_bytes(), 60, "the command to become the mount")
        mounting.send_signal(signal.SIGINT)
        said = mounting.communicate(timeout=60)[1]
    assert mounting.returncode == 1 and "Traceback" not in said and "told to stop before" in said


def test_a_mount_that_a_container_keeps(cluster: Cluster, tmp_path: Path) -> None:
    """Nobody waits for the container, and down flushes what it has written."""
    need_fuse()
    cluster.up()
    mount = cluster.mount(tmp_path / "mnt")
    words = contained(mount, "sh", "-c", 'echo x > "$0/new"; echo; read what', mount)
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as container:
        assert container.stdout is not None and container.stdout.readline() == "\n"
        assert f"({container.pid}) has it still" in refused("umount", mount, code=1)
        assert not is_mounted(mount)
        cluster.down()
        assert cluster.pids() == []
        container.communicate("\n")
    cluster.up("--mount", str(mount))
    assert (mount / "new").read_text() == "x\n"


def test_a_mount_namespace_that_is_about_to_end_is_no_container(cluster: Cluster, tmp_path: Path) -> None:
    """As that of ip(8), which has all mounts while it runs."""
    need_fuse()
    cluster.up()
    mount = cluster.mount(tmp_path / "mnt")
    words = contained(mount, "sh", "-c", "echo; read what; sleep 0.2")
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as passing:
        assert passing.stdout is not None and passing.stdout.readline() == "\n"
        with subprocess.Popen([FUSEFS, "umount", mount], stderr=subprocess.PIPE, text=True) as unmounting:
            wait_for(lambda: not is_mounted(mount), 60, "the mount to be gone here")
            passing.communicate("\n")
            said = unmounting.communicate(timeout=60)[1]
    assert unmounting.returncode == 0, said


def test_down_wakes_what_is_suspended(cluster: Cluster, tmp_path: Path) -> None:
    """Nothing of it would end, and what the mount has not brought yet would be lost."""
    need_fuse()
    cluster.up()
    mount = cluster.mount(tmp_path / "mnt")
    (mount / "file").write_text("kept")
    for pid in cluster.pids():
        os.kill(pid, signal.SIGSTOP)
    run(FUSEFS, "down", cluster.directory, timeout_s=50)
    assert not is_mounted(mount) and cluster.pids() == []
    cluster.up("--mount", str(mount))
    assert (mount / "file").read_text() == "kept"


def test_down_of_nothing(tmp_path: Path) -> None:
    assert "no such cluster" in refused("down", tmp_path / "nothing", code=6)


def test_no_start_only_writes(cluster: Cluster) -> None:
    cluster.up("--no-start")
    assert cluster.config.exists() and cluster.pids() == []
    assert run(FUSEFS, "down", cluster.directory).returncode == 0


def test_servers_and_mounts_serve_metrics(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    caches = {
        "dirty_bytes": "volume_write_back_dirty_bytes", "block_cache_bytes": "volume_blocks_cache_bytes",
        "lease_cache_bytes": "volume_leases_bytes", "kernel_names_bytes": "mount_cache_names_bytes",
        "kernel_inodes_bytes": "pruner_bytes", "short_circuit_bytes": "volume_blocks_places_bytes",
    }  # fmt: skip
    budgets = "".join(f'{key} = "{number}MiB"\n' for number, key in enumerate(caches, 10))
    member, first, second, mount = (f"127.0.0.1:{free_port()}" for _ in range(4))
    run(FUSEFS, "up", cluster.directory, "--no-start", "--servers", "2")
    text = cluster.config.read_text()
    for own in (member, first):
        text = text.replace('http = ""', f'http = "{own}"', 1)
    cluster.config.write_text(f'{text}\n[storage]\nhttp = "{second}"\n[client]\n{budgets}')
    cluster.configure({"metadata": {"log_cache_bytes": "1MiB", "inode_cache_bytes": "2MiB"}})
    cluster.up()
    (cluster.mount(tmp_path / "mnt", "-o", f"http={mount}") / "d").mkdir()
    lines = dict.fromkeys((first, second), b"fusefs_chunk_store_blocks 0.0")
    lines |= {member: b"fusefs_meta_member_", mount: b'_count{operation="mkdir"} 1.0'}
    told: dict[str, float] = {}
    for address, line in lines.items():
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=60) as answer:
            assert line in (page := answer.read())
        told |= {one.name: one.value for kind in text_string_to_metric_families(page.decode()) for one in kind.samples}
    for number, name in enumerate(caches.values(), 10):
        assert told[f"fusefs_mount_client_{name}"] < told[f"fusefs_mount_client_{name}_max"]
        assert told[f"fusefs_mount_client_{name}_max"] == pytest.approx(number << 20, rel=0.001)
    for number, name in enumerate(("log_cached_bytes", "inode_cache_bytes"), 1):
        assert 0 < told[f"fusefs_meta_member_{name}"] < told[f"fusefs_meta_member_{name}_max"] == number << 20
    assert told["fusefs_chunk_store_capacity_bytes"] > 0
    counters = [f"mount_client_{name}" for name in MOUNT_COUNTERS]
    counters += [f"meta_member_{name}" for name in MEMBER_COUNTERS if name != "lost_s"] + ["meta_member_lost_seconds"]
    counters += [f"chunk_{part}_{name}" for part, names in CHUNK_COUNTERS.items() for name in names.split()]
    assert not [name for name in counters if f"fusefs_{name}_total" not in told]


def test_copies_are_chosen_when_a_volume_is_made(cluster: Cluster) -> None:
    cluster.up()
    cluster.down()
    http = free_port()
    text = re.sub(r"(?m)^replicas = .*", "replicas = 3", cluster.config.read_text())
    cluster.config.write_text(f'{text}\n[metadata]\nhttp = "127.0.0.1:{http}"\n')
    done = run(FUSEFS, "up", cluster.directory, "--detach")
    assert "replicas = 3 in cluster.toml changes nothing: the volume was made with 1" in done.stderr
    assert cluster.status()["volume"]["replicas"] == 1
    with urllib.request.urlopen(f"http://127.0.0.1:{http}/metrics", timeout=60) as answer:
        assert b"\nfusefs_meta_member_under_replicated_blocks 0.0\n" in answer.read()
    with socket.socket() as taken:
        cluster.down()
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        taken.bind(("127.0.0.1", http))
        taken.listen()
        assert f"http 127.0.0.1:{http}: Address already in use" in refused("up", cluster.directory, "--detach", code=1)


def test_a_wiped_chunk_server_comes_back_empty(cluster: Cluster) -> None:
    cluster.up()
    cluster.down()
    run("rm", "-rf", cluster.directory / "storage-1")
    cluster.up()
    assert cluster.status()["servers"][0]["blocks"] == 0


def test_a_cluster_goes_on_without_a_member_that_refuses_its_data(tmp_path: Path) -> None:
    made = Cluster(tmp_path / "d", members=3)
    try:
        made.up()
        made.down()
        identity = made.directory / "metadata-2" / "IDENTITY"
        content = identity.read_bytes()
        identity.write_bytes(content[:50])
        done = run(FUSEFS, "up", made.directory, "--detach", check=False)
        assert done.returncode == 3 and done.stderr.count("\n") == 1, done.stderr
        assert "metadata-2: " in done.stderr and "IDENTITY: damaged" in done.stderr
        assert [row["role"] for row in made.status()["members"]].count("down") == 1
        refused("up", made.directory, "--only", "metadata-2", "--detach", code=7)
        identity.write_bytes(content)
        made.start("metadata-2")
    finally:
        made.clean()


def test_a_chunk_server_waits_for_its_disk(cluster: Cluster) -> None:
    need_fuse()
    cluster.up("--no-start")
    data = cluster.directory / "storage-1"
    data.mkdir(mode=0o700, exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", "mode=0700", "tmpfs", data)
    try:
        cluster.up()
        cluster.down()
    finally:
        run("umount", "-l", data)
    for _ in range(2):  # what the first start has left there is not what is meant either
        assert "is its disk not mounted?" in refused("up", cluster.directory, "--detach", code=7)
    (cluster.directory / "run" / "storage-1.disk").unlink()
    cluster.up()


def test_long_paths_move_the_sockets(tmp_path: Path) -> None:
    made = Cluster(tmp_path / ("long-" * 20) / "d")
    try:
        made.up()
        status = made.status()
        assert status["health"] == "healthy"
        socket_path = Path(status["members"][0]["address"].removeprefix("ipc://"))
        assert stat.S_IMODE(socket_path.parent.stat().st_mode) == 0o700
    finally:
        made.clean()
    run("rm", "-rf", socket_path.parent)


# --- mount and umount -------------------------------------------------------------------------------------------------


def test_a_mount_serves_and_is_named(running: Cluster, mounted: Path) -> None:
    entry = table.mounted_at(str(mounted))
    assert entry is not None and (entry.type, entry.source) == ("fuse.fusefs", str(running.config))
    assert run("findmnt", "-n", "-o", "FSTYPE", mounted).stdout.strip() == "fuse.fusefs"
    options = run("findmnt", "-n", "-o", "OPTIONS", mounted).stdout
    assert "allow_other" in options and "default_permissions" in options
    read_ahead = Path(f"/sys/class/bdi/{entry.device}/read_ahead_kb")
    assert read_ahead.read_text().strip() == "1024"
    sessions = [session["mount"] for session in running.status()["sessions"]]
    assert str(mounted) in sessions


def test_a_mount_outlives_its_terminal(running: Cluster, tmp_path: Path) -> None:
    """The process that serves has a session of its own, and holds no pipe of whoever mounted."""
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    done = subprocess.run(  # returns only when nobody holds its pipes any more
        [FUSEFS, "mount", str(running.config), str(mount), "--json"], capture_output=True, text=True, timeout=60
    )
    pid = json.loads(done.stdout)["pid"]
    assert os.getsid(pid) == pid
    assert os.readlink(f"/proc/{pid}/cwd") == "/"
    run(FUSEFS, "umount", mount)
    assert not alive(pid), "umount returns when the client has ended"


def test_mount_points_that_are_refused(running: Cluster, mounted: Path, tmp_path: Path) -> None:
    assert "does not exist" in refused("mount", running.config, tmp_path / "missing", code=1)
    assert "not empty" in refused("mount", running.config, tmp_path, code=1)
    assert "is in use" in refused("mount", running.config, mounted, code=1)
    (tmp_path / "file").touch()
    assert "not a directory" in refused("mount", running.config, tmp_path / "file", code=1)


def test_no_cluster_is_made_for_a_mount_point_that_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    assert "does not exist" in refused("up", cluster.directory, "--mount", tmp_path / "missing", code=1)
    assert not cluster.directory.exists()


def test_a_mount_that_the_kernel_refuses_says_why(running: Cluster, tmp_path: Path) -> None:
    """As in a container; the reason is known to fusermount3 only."""
    need_fuse()
    (tmp_path / "mnt").mkdir()
    words = without("sys_admin")
    done = run(*words, FUSEFS, "mount", running.config, tmp_path / "mnt", check=False)
    assert done.returncode == 1
    assert "mount failed: Operation not permitted; a container needs" in done.stderr


def test_a_dead_mount_point_is_replaced(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = running.mount(tmp_path / "mnt")
    write_synced(mount / "dead", "x")
    (state,) = (running.directory / "run").glob("mount-*.pid")
    mount.stat()  # so the kernel has the attributes of the root, and goes on telling them
    running.kill(int(state.read_text()))
    assert table.is_dead(str(mount))
    run(FUSEFS, "mount", running.config, mount)
    assert (mount / "dead").read_text() == "x"
    (mount / "dead").unlink()
    running.umount(mount)
    assert not is_mounted(mount), "nothing is left underneath"


def test_umount_clears_a_dead_mount_away_and_does_not_call_it_flushed(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = running.mount(tmp_path / "mnt")
    (state,) = (running.directory / "run").glob("mount-*.pid")
    running.kill(int(state.read_text()))
    assert "was dead" in refused("umount", mount, code=1)
    assert not is_mounted(mount)


def test_umount_of_what_is_none_of_ours(tmp_path: Path) -> None:
    assert "not a fusefs mount" in refused("umount", tmp_path, code=1)
    assert "not a fusefs mount" in refused("umount", "/proc", code=1)


def test_a_busy_mount_is_not_unmounted_and_down_detaches_it(cluster: Cluster, tmp_path: Path) -> None:
    need_fuse()
    cluster.up()
    mount = cluster.mount(tmp_path / "mnt")
    with open(mount / "file", "w") as file:
        file.write("written before")
        file.flush()
        line = refused("umount", mount, code=1)
        assert "busy" in line and f"({os.getpid()})" in line
        assert is_mounted(mount)
        done = run(FUSEFS, "down", cluster.directory)
        assert "busy" in done.stderr
        assert not is_mounted(mount) and cluster.pids() == []
        with pytest.raises(OSError):
            os.fstat(file.fileno())
        with pytest.raises(OSError):
            os.write(file.fileno(), b"lost")
        os.dup2(os.open(os.devnull, os.O_WRONLY), file.fileno())  # so that its close has nothing to say
    cluster.up("--mount", str(mount))
    assert (mount / "file").read_text() == "written before", "flushed before it was detached"


def test_plain_umount_flushes_too(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = running.mount(tmp_path / "mnt")
    data = os.urandom(3_000_000)
    (mount / "plain").write_bytes(data)
    run("umount", mount)
    state = running.directory / "run"
    wait_for(lambda: not list(state.glob("mount-*.pid")), 30, "the client ends by itself")
    running.mount(mount)
    assert (mount / "plain").read_bytes() == data
    (mount / "plain").unlink()
    running.umount(mount)


def test_sigterm_unmounts_and_flushes(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = running.mount(tmp_path / "mnt")
    (mount / "term").write_bytes(b"x" * 100_000)
    (state,) = (running.directory / "run").glob("mount-*.pid")
    os.kill(int(state.read_text()), signal.SIGTERM)
    wait_for(lambda: not is_mounted(mount) and not state.exists(), 30, "the mount ends")
    running.mount(mount)
    assert (mount / "term").read_bytes() == b"x" * 100_000
    (mount / "term").unlink()
    running.umount(mount)


def test_a_mount_that_was_told_not_to_flush_says_so(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = running.mount(tmp_path / "mnt")
    pid, server = running.mount_pid(mount), running.server_pids()["storage-1"]
    os.kill(server, signal.SIGSTOP)
    try:
        (mount / "lost").write_bytes(os.urandom(1 << 20))
        with subprocess.Popen([FUSEFS, "umount", str(mount)], stderr=subprocess.PIPE, text=True) as process:
            wait_for(lambda: not is_mounted(mount), 30, "the unmounting")
            os.kill(pid, signal.SIGINT)
            wait_for(lambda: "stopping: SIGINT" in running.log(label_of(str(mount))), 30, "two at once would be one")
            os.kill(pid, signal.SIGINT)
            assert "not everything was flushed" in process.communicate(timeout=60)[1] and process.returncode == 1
    finally:
        os.kill(server, signal.SIGCONT)
        running.mounts.remove(mount)


def test_a_mount_in_the_foreground(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    with subprocess.Popen(
        [FUSEFS, "mount", str(running.config), str(mount), "-f"], stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stderr is not None
        try:
            assert any("mount serves" in line for line in process.stderr), "until then a stop is a failed start"
            assert is_mounted(mount) and mount.stat().st_ino == 1
            command = Path(f"/proc/{process.pid}/cmdline").read_bytes()
            assert os.fsencode(running.config) in command, "found by its cluster.toml, and the process that we started"
        finally:
            process.send_signal(signal.SIGTERM)
        assert process.wait(60) == 0
    assert not is_mounted(mount)


def test_a_mount_in_the_foreground_flushes_when_its_terminal_is_closed(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    mount.mkdir()
    pid, terminal = in_terminal("mount", running.config, mount, "-f")
    with open(terminal, "rb", buffering=0) as screen:
        shown = b""
        while b"mount serves" not in shown:
            shown += screen.read(1024)
        (mount / "closed").write_text("kept")
    os.kill(pid, signal.SIGHUP)  # a shell sends it as well
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert not is_mounted(mount)
    running.mount(mount)
    assert (mount / "closed").read_text() == "kept"
    (mount / "closed").unlink()
    running.umount(mount)


def test_changed_data_is_seen_although_mtime_was_set_back(running: Cluster, mounted: Path, tmp_path: Path) -> None:
    """The kernel drops pages when size or mtime change; we have to, when neither did."""
    other = running.mount(tmp_path / "other")
    (mounted / "file").write_bytes(b"1" * 8192)
    times = os.stat(mounted / "file")
    with open(other / "file", "rb", buffering=0) as reader:
        assert reader.read() == b"1" * 8192
        with open(mounted / "file", "r+b") as writer:
            writer.write(b"2" * 8192)
        os.utime(mounted / "file", ns=(times.st_atime_ns, times.st_mtime_ns))
        reader.seek(0)
        assert reader.read() == b"2" * 8192, "a descriptor that was open all the time sees it"
        assert (other / "file").read_bytes() == b"2" * 8192
        with open(mounted / "file", "r+b") as writer:
            writer.write(b"3" * 8192)
        (other / "file").chmod(0o600)  # whose reply tells the new mtime without the kernel noticing
        wait_for(lambda: reader.seek(0) == 0 and reader.read() == b"3" * 8192, 30, "the pages are dropped all the same")
    running.umount(other)
    (mounted / "file").unlink()


def test_a_mount_tells_what_it_does(running: Cluster, mounted: Path) -> None:
    (state,) = (running.directory / "run").glob("mount-*.pid")
    (log,) = (p for p in (running.directory / "log").glob("mount-*.log") if p.stem == state.stem)
    os.kill(int(state.read_text()), signal.SIGUSR1)
    wait_for(lambda: "statistics" in log.read_text(), 30, "a line in the log")


def test_a_member_tells_what_it_does(running: Cluster) -> None:
    os.kill(running.server_pids()["metadata-1"], signal.SIGUSR1)
    wait_for(lambda: "statistics" in running.log("metadata-1"), 30, "a line in the log")


def test_read_only_and_unknown_options(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = running.mount(tmp_path / "mnt", "-o", "ro,noatime,_netdev")
    with pytest.raises(OSError, match="Read-only"):
        (mount / "x").touch()
    if os.geteuid() == 0:
        run("env", "LIBMOUNT_FORCE_MOUNT2=always", "mount", "-i", "-o", "remount,rw", mount)
        (mount / "x").touch()
    running.umount(mount)
    assert "unknown mount option: frob" in refused("mount", running.config, mount, "-o", "frob", code=2)


def test_the_mount_helper(running: Cluster, tmp_path: Path) -> None:
    need_fuse()
    mount = tmp_path / "mnt"
    done = run(MOUNT_HELPER, running.config, mount, "-o", "rw", check=False)
    assert done.returncode == 32 and "does not exist" in done.stderr
    mount.mkdir()
    assert run(MOUNT_HELPER, running.config, mount, "-f").stdout == ""
    assert not is_mounted(mount)
    run(MOUNT_HELPER, running.config, mount, "-o", "rw,_netdev,x-systemd.automount,timeout=5s")
    assert is_mounted(mount)
    run(FUSEFS, "umount", mount)


def test_the_mount_helper_tells_how_to_remount(running: Cluster, tmp_path: Path) -> None:
    """mount(8) calls it for that where fstab names the type."""
    done = run(MOUNT_HELPER, running.config, tmp_path, "-o", "rw,remount,ro", check=False)
    assert done.returncode == 32 and f"LIBMOUNT_FORCE_MOUNT2=always mount -i -o remount,ro {tmp_path}" in done.stderr


def test_the_umount_helper(running: Cluster, tmp_path: Path) -> None:
    """umount(8) is told of it, and it returns when everything has arrived."""
    need_fuse()
    mount = running.mount(tmp_path / "mnt")
    assert f"TARGET={mount} ROOT=/ OPTS=helper=fusefs" in Path("/run/mount/utab").read_text()
    (mount / "file").write_text("not synced")
    ours = [session["id"] for session in running.status()["sessions"] if session["mount"] == str(mount)]
    assert run(UMOUNT_HELPER, mount, "-N", "1", check=False).returncode == 32
    run(UMOUNT_HELPER, mount, "-t", "fuse.fusefs")
    assert not is_mounted(mount)
    assert not set(ours) & {session["id"] for session in running.status()["sessions"]}, "it has flushed and ended"
    assert str(mount) not in Path("/run/mount/utab").read_text()
    done = run(UMOUNT_HELPER, mount, check=False)
    assert done.returncode == 32 and "is not a fusefs mount" in done.stderr
    running.mounts.clear()


def test_after_a_crash_nobody_waits_for_the_dead(cluster: Cluster, tmp_path: Path) -> None:
    """The members see that the processes of the sessions they know are gone, and end those."""
    need_fuse()
    mount = tmp_path / "mnt"
    cluster.up()
    write_synced(cluster.mount(mount) / "file", "x")
    (old,) = cluster.status()["sessions"]
    cluster.kill_all()
    cluster.mounts.clear()
    cluster.up()
    began = time.monotonic()
    assert (cluster.mount(mount) / "file").read_text() == "x"
    print(f"mounted and read {time.monotonic() - began:.1f} s after the start")
    assert old["id"] not in [session["id"] for session in cluster.status()["sessions"]]
    assert "its process is gone" in cluster.log("metadata-1")


def test_a_mount_ends_the_sessions_of_its_host_that_died(tmp_path: Path) -> None:
    """Where the members do not see the processes of the mounts, here by a time namespace, the next mount does."""
    need_fuse()
    made = Cluster(tmp_path / "d")
    try:
        run("unshare", "--time", "--boottime", "1000", FUSEFS, "up", made.directory, "--detach")
        first, second = made.mount(tmp_path / "a"), tmp_path / "b"
        write_synced(first / "file", "x")
        (old,) = made.status()["sessions"]
        (state,) = (made.directory / "run").glob("mount-*.pid")
        made.kill(int(state.read_text()))
        assert (made.mount(second) / "file").read_text() == "x"
        wait_for(lambda: [s["mount"] for s in made.status()["sessions"]] == [str(second)], 30, "the dead to be ended")
        assert f"session {old['id']} of {first} is ended" in made.log(label_of(str(second)))
        assert "its process is gone" not in made.log("metadata-1")
    finally:
        made.clean()


# --- status -----------------------------------------------------------------------------------------------------------


def test_status_for_people_and_scripts(running: Cluster) -> None:
    done = run(FUSEFS, "status", running.directory)
    assert done.stdout.startswith("healthy\n") and "metadata-1  leader" in done.stdout
    status = running.status()
    assert set(status) == {"health", "members", "servers", "volume", "sessions"}
    assert status["health"] == "healthy"
    (member,) = status["members"]
    named = {"name", "address", "role", "term", "commit", "applied", "lag"}
    assert set(member) == named and member["role"] == "leader"
    (server,) = status["servers"]
    assert set(server) == {"name", "address", "state", "used_bytes", "capacity_bytes", "blocks"}
    assert set(status["volume"]) == {"files", "bytes", "stored_bytes", "replicas", "under_replicated_blocks"}


def test_status_degraded_and_down(cluster: Cluster) -> None:
    cluster.up()
    cluster.kill(cluster.server_pids()["storage-1"])
    done = run(FUSEFS, "status", cluster.config, "--json", check=False)
    assert done.returncode == 3
    assert json.loads(done.stdout)["servers"][0]["state"] == "down"
    cluster.kill(cluster.server_pids()["metadata-1"])
    start = time.monotonic()
    done = run(FUSEFS, "status", cluster.config, "--json", check=False)
    assert time.monotonic() - start < STATUS_S_MAX
    assert done.returncode == 4
    status = json.loads(done.stdout)
    assert status["health"] == "down" and status["members"][0]["role"] == "down"


def test_a_minority_of_members_may_be_down(tmp_path: Path) -> None:
    made = Cluster(tmp_path / "d", members=3)
    try:
        made.up()
        leader = made.elected()
        made.kill(made.server_pids()[leader])
        wait_for(lambda: made.status()["health"] == "degraded", 60, "another leader")
        roles = {member["name"]: member["role"] for member in made.status()["members"]}
        assert roles.pop(leader) == "down"
        assert sorted(roles.values()) == ["follower", "leader"]
        run(FUSEFS, "up", made.directory, "--only", leader, "--detach")
        wait_for(lambda: made.status()["health"] == "healthy", 60, "it is back")
    finally:
        made.clean()


def test_status_of_stopped_processes_is_bounded(cluster: Cluster) -> None:
    cluster.up()
    pids = cluster.server_pids()
    for pid in pids.values():
        os.kill(pid, signal.SIGSTOP)
    start = time.monotonic()
    done = run(FUSEFS, "status", cluster.config, "--json", check=False)
    assert time.monotonic() - start < STATUS_S_MAX
    assert done.returncode == 4
    for pid in pids.values():
        os.kill(pid, signal.SIGCONT)


# --- tcp, keys, identity ----------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def encrypted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("tcp") / "d", transport="tcp")
    try:
        made.up()
        yield made
    finally:
        made.clean()


def test_tcp_works_and_secrets_are_nowhere(encrypted: Cluster, tmp_path: Path) -> None:
    assert encrypted.status()["members"][0]["address"].startswith("tcp://127.0.0.1:")
    if os.geteuid() == 0:
        mount = encrypted.mount(tmp_path / "mnt")
        (mount / "f").write_bytes(b"secret" * 50_000)
        assert (mount / "f").read_bytes() == b"secret" * 50_000
        encrypted.umount(mount)
    secrets = [path.read_bytes().strip() for path in (encrypted.directory / "keys").glob("*.key")]
    assert len(secrets) == 3
    shown = encrypted.config.read_bytes() + b"".join(p.read_bytes() for p in (encrypted.directory / "log").iterdir())
    assert not any(secret in shown for secret in secrets)


def copy_of(made: Cluster, directory: Path) -> Path:
    """Another host's copy of a cluster.toml and the client's key."""
    run("mkdir", "-p", directory / "keys")
    run("cp", "-p", made.config, directory)
    run("cp", "-p", made.directory / "keys" / "client.key", directory / "keys")
    return directory / "cluster.toml"


def test_a_wrong_key(encrypted: Cluster, tmp_path: Path) -> None:
    config = copy_of(encrypted, tmp_path / "copy")
    assert run(FUSEFS, "status", config).returncode == 0
    run(FUSEFS, "up", tmp_path / "other", "--transport", "tcp", "--no-start")
    key = tmp_path / "other" / "keys" / "client.key"
    assert refused("status", config, "--key", key, code=5)
    (tmp_path / "mnt").mkdir()
    assert refused("mount", config, tmp_path / "mnt", "-o", f"key={key}", code=5)
    assert not is_mounted(tmp_path / "mnt")
    assert "no such key" in refused("mount", config, tmp_path / "mnt", "-o", f"key={tmp_path}/none", code=6)
    key.chmod(0o644)
    assert "chmod 600" in refused("status", config, "--key", key, code=5)


def test_a_foreign_cluster(running: Cluster, tmp_path: Path) -> None:
    """The addresses lead to a cluster with another id."""
    text = running.config.read_text().replace("ipc://run/", f"ipc://{running.directory}/run/")
    identity = re.search(r'cluster_id = "([0-9a-f]+)"', text)
    assert identity is not None
    config = tmp_path / "cluster.toml"
    config.write_text(text.replace(identity[1], "0" * 32))
    assert f"belongs to cluster {identity[1]}, not to {'0' * 32}" in refused("status", config, code=7)
    (tmp_path / "mnt").mkdir()
    assert refused("mount", config, tmp_path / "mnt", code=7)


def test_data_of_another_cluster(cluster: Cluster) -> None:
    cluster.up()
    cluster.down()
    text = cluster.config.read_text()
    identity = re.search(r'cluster_id = "([0-9a-f]+)"', text)
    assert identity is not None
    cluster.config.write_text(text.replace(identity[1], "0" * 32))
    assert refused("up", cluster.directory, "--detach", code=7)
    assert cluster.pids() == []


def test_configurations_that_cannot_be_read(cluster: Cluster, tmp_path: Path) -> None:
    cluster.up("--no-start")
    good = cluster.config.read_text()
    cluster.config.write_text(good + "\n[client]\ndirty_bites = 3\n")
    line = refused("up", cluster.directory, "--detach", code=2)
    assert line == "cluster.toml: client.dirty_bites: unknown key"
    assert refused("status", cluster.config, code=2) == line
    for name, kind in (("metadata-1", "member"), ("storage-1", "chunk server")):
        cluster.config.write_text(good.replace(f'"{name}"', '"alpha"'))
        assert refused("up", cluster.directory, "--detach", code=2).startswith(f"alpha: the name of a {kind} is ")
    cluster.config.write_text(good.replace("format = 1", "format = 2"))
    assert "newer" in refused("up", cluster.directory, "--detach", code=7)
    assert "no such cluster" in refused("status", tmp_path / "none.toml", code=6)
    assert "no such cluster" in refused("mount", tmp_path / "none.toml", tmp_path, code=6)


def test_a_configuration_that_is_closed_to_who_asks(cluster: Cluster) -> None:
    cluster.up("--no-start")
    cluster.config.chmod(0)
    stranger = without("dac_override", "dac_read_search") if os.geteuid() == 0 else []
    done = run(*stranger, FUSEFS, "status", cluster.config, check=False)
    assert done.returncode == 5 and "Permission denied" in done.stderr and len(done.stderr.splitlines()) == 1


@pytest.mark.parametrize(("verb", "closed"), [("up", "."), ("down", "."), ("status", ".."), ("mount", "run")])
def test_a_cluster_that_is_closed_to_who_asks(tmp_path: Path, verb: str, closed: str) -> None:
    """As ``up`` makes it, in a private home, or with only its sockets closed, where it would seem down."""
    directory, mount = tmp_path / "home" / "cluster", tmp_path / "mnt"
    run(FUSEFS, "up", directory, "--no-start")
    mount.mkdir()
    stranger = without("dac_override", "dac_read_search") if os.geteuid() == 0 else []
    more: list[str | Path] = [mount] if verb == "mount" else []
    barrier = (directory / closed).resolve()
    barrier.chmod(0)
    try:
        done = run(*stranger, FUSEFS, verb, directory, *more, check=False)
    finally:
        barrier.chmod(0o700)
    assert done.returncode == 5 and len(done.stderr.splitlines()) == 1, done.stderr


def test_a_port_in_use(tmp_path: Path) -> None:
    made = Cluster(tmp_path / "d")
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        try:
            line = refused("up", made.directory, "--address", f"metadata-1={address}", "--detach", code=1)
            assert "metadata-1" in line and address in line and "in use" in line
            assert made.pids() == []
        finally:
            made.clean()


def test_sockets_that_lie_in_a_runtime_directory_are_made_again_after_a_reboot(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / ("deep" * 25))
    try:
        run(FUSEFS, "up", cluster.directory, "--no-start")
        sockets = Path(load_cluster(cluster.config).members[0].address.removeprefix("ipc://")).parent
        assert not sockets.is_relative_to(tmp_path)
        sockets.rmdir()
        cluster.up()
    finally:
        cluster.clean()
    shutil.rmtree(sockets)
