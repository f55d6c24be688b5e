"""``fusefs clone`` on a mount: what a user sees."""

from __future__ import annotations

import json
import mmap
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

from tests.harness import FUSEFS, Cluster, contained, refused, run, wait_for


def test_a_tree_costs_nothing_twice(volume: Cluster, work: Path) -> None:
    source = work / "source"
    subprocess.run(["cp", "-a", Path(sysconfig.get_paths()["stdlib"]) / "json", source], check=True)
    with open(source / "big", "wb", buffering=0) as file:
        file.write(os.urandom(3 << 20))
        os.fsync(file.fileno())  # or it is stored later
    (source / "link").symlink_to("big")
    before = volume.settled_bytes()
    with open(source / "open", "wb", buffering=0) as still_open:
        still_open.write(b"written before, not closed")  # and so part of it
        target = work / "target"
        assert not target.exists()
        done = json.loads(run(FUSEFS, "clone", source, target, "--json", timeout_s=120).stdout)
    subprocess.run(["diff", "-r", "--no-dereference", source, target], check=True)
    names = [path for path in source.rglob("*") if path.is_symlink() or path.is_file()]
    assert done["files"] == len(names) and done["bytes"] >= 3 << 20
    assert volume.settled_bytes() - before < 1 << 20
    for path in source.rglob("*"):
        copy = target / path.relative_to(source)
        assert copy.lstat().st_mtime_ns == path.lstat().st_mtime_ns and copy.lstat().st_mode == path.lstat().st_mode
    (target / "big").write_bytes(b"else")
    assert (source / "big").stat().st_size == 3 << 20


def test_what_no_lease_would_have_brought_is_part_of_it(volume: Cluster, work: Path, tmp_path: Path) -> None:
    mount = volume.mount(tmp_path / "own", "-o", "leases=off,writes=close")
    (work / "f").write_bytes(b"old" * 4096)
    with open(mount / work.name / "f", "r+b", buffering=0) as file, mmap.mmap(file.fileno(), 0) as pages:
        pages[-3:] = b"map"
        file.write(b"new")
        run(FUSEFS, "clone", file.name, mount / work.name / "g")
    assert "inside" in refused("clone", work, mount / work.name / "h", code=1)
    volume.umount(mount)
    assert (work / "g").read_bytes() == b"new" + b"old" * 4094 + b"map"


def test_nothing_is_cloned_into_a_read_only_mount(volume: Cluster, work: Path, tmp_path: Path) -> None:
    (work / "f").write_text("data")
    mount = volume.mount(tmp_path / "own", "-o", "ro")
    assert "read-only" in refused("clone", work / "f", mount / work.name / "g", code=1)
    run(FUSEFS, "clone", mount / work.name / "f", work / "g")
    volume.umount(mount)


def test_a_file_that_is_replaced_all_the_time(volume: Cluster, work: Path) -> None:
    """The one that the command has seen at its start is gone long before it has a session."""
    (work / "f").write_text("data\n")
    with subprocess.Popen(["sh", "-c", "while echo data > new && mv new f; do :; done"], cwd=work) as replacing:
        try:
            for name in "abc":
                run(FUSEFS, "clone", work / "f", work / name)
                assert (work / name).read_text() == "data\n"
        finally:
            replacing.kill()


def test_a_file_that_is_mounted_over_another_is_the_one(volume: Cluster, work: Path) -> None:
    (work / "above").write_text("above")
    (work / "below").write_text("below")
    script = 'mount --bind above below && "$0" clone below copy'
    run(*contained(work, "env", "-C", work, "sh", "-c", script, FUSEFS))
    assert (work / "copy").read_text() == "above"


def test_a_bind_mount_that_cannot_be_opened_is_not_in_the_way(volume: Cluster, work: Path, tmp_path: Path) -> None:
    """Here it is covered. It may be closed to this user too, or show what another mount has removed."""
    (work / "f").write_text("data")
    (tmp_path / "above" / "bound").mkdir(parents=True)
    script = 'mount --bind . "$1/bound" && mount -t tmpfs cover "$1" && "$0" clone f copy'
    run(*contained(work, "env", "-C", work, "sh", "-c", script, FUSEFS, tmp_path / "above"))
    assert (work / "copy").read_text() == "data"


def test_what_cannot_be_cloned(volume: Cluster, work: Path, tmp_path: Path) -> None:
    (work / "d").mkdir()
    (work / "f").write_text("data")
    assert "exists" in refused("clone", work / "f", work / "d", code=1)
    assert f"{work.parent} exists" in refused("clone", work / "f", work.parent, code=1), "as cp takes a mount point"
    assert "no such file" in refused("clone", work / "nothing", work / "g", code=6)
    assert "no such file" in refused("clone", work / "f", work / "nowhere" / "g", code=6)
    assert "not on a fusefs mount" in refused("clone", work / "f", tmp_path / "g", code=1)
    assert "inside" in refused("clone", work / "d", work / "d" / "e", code=1)
    (work / "out").symlink_to("/dev/shm")  # whose inode has the number of our root
    assert "not on a fusefs mount" in refused("clone", work / "f", work / "out" / "g", code=1)
    (work / "out").unlink()
    refused("clone", work / "f", code=2)
    assert sorted(os.listdir(work)) == ["d", "f"] and not os.listdir(work / "d")


def test_a_clone_that_is_overtaken_or_interrupted_says_so(volume: Cluster, work: Path) -> None:
    def clone(hook: str, target: str) -> str:
        imports = "import signal\nfrom fusefs.cli import main, cmd_clone\nfrom fusefs.client.cloning import Cloner"
        command = [sys.executable, "-c", f"{imports}\n{hook}\nmain.main()", "clone", work / "d", work / target]
        return subprocess.run(command, capture_output=True, text=True, timeout=120).stderr

    (work / "d").mkdir()
    (work / "taken").mkdir()
    assert "taken exists" in clone("cmd_clone._check = lambda *_: None", "taken")
    assert "half is not complete" in clone("Cloner._tree = lambda *_: signal.default_int_handler(2, None)", "half")
    early = "Cloner._let_go = lambda *_: signal.default_int_handler(2, None)"  # before it tells of its first batch
    assert "early is there, it is not complete" in clone(early, "early") and (work / "early").exists()
    for name in ("SIGTERM", "SIGHUP"):
        hook = f"signal.signal(signal.{name}, signal.SIG_DFL)\n"  # the tests may run under nohup(1)
        hook += f"Cloner._tree = lambda *_: signal.raise_signal(signal.{name})"
        assert clone(hook, name) == f"{work / name} is not complete: remove it before you clone again\n"


def test_a_clone_that_is_killed_leaves_no_session(volume: Cluster, work: Path) -> None:
    """Each new leader would wait for it, and have all mounts wait."""
    imports = "import os\nfrom fusefs.cli import main\nfrom fusefs.client.cloning import Cloner"
    program = f"{imports}\nCloner._tree = lambda *_: os._exit(9)\nmain.main()"
    (work / "d").mkdir()
    assert subprocess.run([sys.executable, "-c", program, "clone", work / "d", work / "e"], timeout=120).returncode == 9
    wait_for(lambda: all(one["mount"] != "fusefs clone" for one in volume.status()["sessions"]), 15, "its end")
