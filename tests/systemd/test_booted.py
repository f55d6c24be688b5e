"""The units at work, in a systemd that is booted for them in namespaces of its own."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.harness import LONG, children, need_fuse, wait_for

CHECKOUT = Path(__file__).parents[2]
CGROUPS = "/sys/fs/cgroup/unified/cgroup.procs", "/sys/fs/cgroup/cgroup.procs"
BOOT_S = 90.0
UNSHARE = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--uts", "--ipc", "--net", "--cgroup"]
Inside = Callable[[str], str]


@pytest.fixture
def inside(tmp_path: Path) -> Iterator[Inside]:
    """Run a shell script where systemd is process 1. Not every machine lets one boot."""
    need_fuse()
    python = Path(sys.executable).resolve()
    groups = [path.parent for path in map(Path, CGROUPS) if path.exists()]
    if not groups or not Path("/lib/systemd/systemd").exists() or not python.is_relative_to("/usr"):
        pytest.skip("needs systemd, control groups of version 2, and a Python that every user may run")
    group = groups[0] / f"fusefs-test-{os.getpid()}"
    group.mkdir()
    script = f'echo $$ > "{group}/cgroup.procs" && exec "$@"'
    boot = [CHECKOUT / "tests/systemd/boot.sh", tmp_path, CHECKOUT, python, sysconfig.get_path("purelib")]
    machine = subprocess.Popen(["sh", "-c", script, "sh", *UNSHARE, *map(str, boot)], stdin=subprocess.DEVNULL)
    try:
        yield _booted(machine)
    finally:
        machine.kill()
        machine.wait()
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline and _occupied(group):
            time.sleep(0.1)
        for path in sorted(group.rglob("*"), reverse=True):
            if path.is_dir():
                path.rmdir()
        group.rmdir()


def _occupied(group: Path) -> bool:
    return "populated 1" in (group / "cgroup.events").read_text()


def _booted(machine: subprocess.Popen[bytes]) -> Inside:
    def run(script: str) -> str:
        first = str(children(machine.pid)[0])
        enter = ["nsenter", "-t", first, "-m", "-p", "-u", "-i", "-n", "-C", "-r", "-w"]
        clean = ["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "sh", "-ec", script]
        done = subprocess.run([*enter, *clean], capture_output=True, text=True, timeout=400)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    deadline = time.monotonic() + BOOT_S
    while time.monotonic() < deadline and machine.poll() is None:
        try:
            run("systemctl is-active --quiet basic.target")
            return run
        except (AssertionError, IndexError):
            time.sleep(0.5)
    pytest.skip("no systemd boots here")


def test_a_host_serves_and_mounts(inside: Inside) -> None:
    inside("""
        cd /root
        fusefs up new --no-start --transport tcp --capacity 100MiB
        install -D -m 644 new/cluster.toml /etc/fusefs/cluster.toml
        install -D -m 600 -t /etc/fusefs/keys new/keys/*.key
        systemctl start --no-block fusefs@srv-data
        timeout 60 sh -c 'until systemctl status fusefs@srv-data | grep "Status:.*does not exist"; do sleep 0.1; done'
        systemctl stop fusefs@srv-data
        mkdir /srv/data
        systemctl start fusefs-meta@metadata-1 fusefs-chunk@storage-1 || { journalctl -b -u 'fusefs*'; exit 1; }
        systemctl start fusefs@srv-data || { journalctl -b -u 'fusefs*'; exit 1; }
        mkdir /srv/data/many && (cd /srv/data/many && touch $(seq 400))
        echo kept > /srv/data/file
        sync /srv/data/file /srv/data/many
    """)
    assert inside("stat -c %u /srv/data").strip() == "0", "the user whom systemd made for the member is nobody"
    inside("kill -9 $(systemctl show -p MainPID --value fusefs@srv-data)")

    def back() -> bool:
        return "back" in inside("echo x 2>/dev/null > /srv/data/other && echo back || :")

    wait_for(back, 120, "the mount to be started again, with nothing written below it")
    assert inside("cat /srv/data/file") == "kept\n"

    def listed() -> bool:
        return "readdir" in json.loads(inside("fusefs profile /srv/data --json"))["operations"]

    inside("cd /srv/data/many; stat $(seq 200); sleep 0.3; stat $(seq 201 400)")
    wait_for(listed, 10, "the unit to let it list ahead of look-ups")
    assert inside("systemctl stop fusefs@srv-data; ls -A /srv/data") == ""

    (line,) = re.findall(r"^/etc/fusefs/cluster.toml .*", (CHECKOUT / "README.md").read_text(), re.MULTILINE)
    inside(f"echo '{line}' > /etc/fstab; systemctl daemon-reload; systemctl start srv-data.mount")
    after = inside("systemctl show -p After --value srv-data.mount").split()
    assert {"network-online.target", "fusefs-servers.target"} <= set(after), "it has flushed before these stop"

    inside("systemctl stop srv-data.mount; systemctl enable --now fusefs.target fusefs@srv-data")
    inside("""
        head -c 300K /dev/urandom > /root/photograph
        cp /root/photograph /srv/data
        systemctl stop fusefs-chunk@storage-1 fusefs-meta@metadata-1 fusefs@srv-data  # in no order, as by 'fusefs*'
        test -z "$(systemctl list-units --no-legend --state=failed 'fusefs*')"
        systemctl start fusefs.target fusefs-meta@metadata-1 fusefs-chunk@storage-1 fusefs@srv-data
        cmp /root/photograph /srv/data/photograph
    """)
    inside("systemctl stop fusefs.target")
    wait_for(lambda: not inside("systemctl list-jobs --no-legend"), 30, "the units to stop")
    assert not inside("systemctl list-units --no-legend --state=active,failed 'fusefs-*' 'fusefs@*'")


@pytest.mark.skipif(not LONG, reason="it waits for longer than systemd goes on with what fails at once")
def test_servers_come_up_however_late_their_name_is_known(inside: Inside) -> None:
    inside("""
        cd /root
        fusefs up new --no-start --capacity 100MiB --address metadata-1=late:7000 --address storage-1=late:7100
        install -D -m 644 new/cluster.toml /etc/fusefs/cluster.toml
        install -D -m 600 -t /etc/fusefs/keys new/keys/*.key
        systemctl start --no-block fusefs-meta@metadata-1 fusefs-chunk@storage-1
        sleep 70
        echo 127.0.0.7 late >> /etc/hosts
    """)

    def active() -> bool:
        return inside("systemctl is-active fusefs-meta@metadata-1 fusefs-chunk@storage-1 || :") == "active\n" * 2

    wait_for(active, 60, "the servers to be started once more")
