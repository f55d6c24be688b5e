"""Members that only a snapshot can bring up, as real processes with a short log, while a program writes.

Each is then made the leader, and a new mount must find the whole tree. In the long mode something happens to sender or
receiver while the snapshot is on its way, is loaded, or is installed.
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from node.host.cluster import load_cluster
from node.wire.limits import KIB, MIB
from tests.cluster.test_member_commands import Writer, follower, member, rows
from tests.fault.hosts import CLOCKWORK, DISK
from tests.harness import FUSEFS, LONG, Cluster, free_port, need_fuse, run, seed, stopped, wait_for, write_synced

pytestmark = pytest.mark.root

CHUNK_BYTES = 32 * KIB
LIMITS = {"LOG_TRAILING_ENTRIES": 10, "SNAPSHOT_CHUNK_BYTES": CHUNK_BYTES}
SLOW = {"SNAPSHOT_BYTES_PER_S": 512 * KIB, "STATE_LOAD_ITEMS": 1}  # so that there is a middle to hit
FILES, NOTE_BYTES = 200, 3000  # their attributes alone are some twenty chunks
PATIENCE_S = 120
INSTALLING = "installing a snapshot"


def described(top: Path) -> dict[str, object]:
    """All that a tree holds, by paths."""
    found: dict[str, object] = {}
    for path in top.rglob("*"):
        stat = path.lstat()
        notes = {name: os.getxattr(path, name) for name in os.listxattr(path, follow_symlinks=False)}
        content = os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else None
        found[str(path.relative_to(top))] = stat.st_ino, stat.st_mode, stat.st_nlink, stat.st_mtime_ns, notes, content
    return found


class Scene:
    """Three members, a tree, and a writer beside it. One member at a time is the ``receiver``."""

    def __init__(self, path: Path, rng: random.Random, ending: contextlib.ExitStack, *, small_disks: bool) -> None:
        self.cluster, self.rng = Cluster(path / "data", members=3), rng
        self.receiver = self.sender = ""
        self._path, self._small_disks = path, small_disks
        self._disks = ending.enter_context(contextlib.ExitStack())  # they outlast the cluster
        self._highest, self._changes, self._log_from = 3, 0, 0
        self._expected: dict[str, object] = {}
        ending.callback(self.cluster.clean)
        run(FUSEFS, "up", self.cluster.directory, *self.cluster.flags, "--no-start")
        for number in (1, 2, 3):
            self._equip(f"metadata-{number}")
        self.cluster.up()
        self._mount = self.cluster.mount(path / "mnt")
        self._plant()
        self.writer = Writer(self._mount / "written")
        self.writer.top.mkdir()
        self.writer.start()
        ending.callback(self.writer.over.set)

    def _equip(self, name: str) -> None:
        """Give a member a port for its metrics, and maybe a disk."""
        config = self.cluster.config
        entry = rf'(name = "{name}"\n(?:.+\n)*?)http = ""'
        config.write_text(re.sub(entry, rf'\1http = "127.0.0.1:{free_port()}"', config.read_text()))
        if self._small_disks:
            (disk := self.cluster.directory / name).mkdir()
            run("mount", "-t", "tmpfs", "-o", f"{DISK},mode=0700", "tmpfs", disk)
            self._disks.callback(run, "umount", "-l", disk)

    def _plant(self) -> None:
        for number in range(FILES):
            path = self._mount / "tree" / f"d{number % 7}" / f"f{number}"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(self.rng.randbytes(self.rng.choice((0, 100, 5000, 50_000)) if number else 3 * MIB))
            os.setxattr(path, "user.note", self.rng.randbytes(NOTE_BYTES))

    def _change(self) -> None:
        """Also so that an old state has rows which the snapshot has not."""
        tree = self._mount / "tree"
        self._changes += 1
        gone, moved, linked, written = self.rng.sample(sorted(tree.glob("d*/f*")), 4)
        gone.unlink()
        moved.rename(tree / f"moved{self._changes}")
        os.link(linked, tree / f"link{self._changes}")
        os.symlink(gone.name, tree / f"symlink{self._changes}")
        write_synced(written, self.rng.randbytes(40_000).hex())
        self._expected = described(tree)
        run(FUSEFS, "sync", tree)

    @property
    def home(self) -> Path:
        """The receiver's directory."""
        return self.cluster.directory / self.receiver

    def pid(self, name: str) -> int:
        return self.cluster.server_pids()[name]

    def page(self, name: str, path: str) -> str:
        """What a member answers by HTTP; nothing where that is an error."""
        address = load_cluster(self.cluster.config).member(name).http
        with contextlib.suppress(HTTPError), urlopen(f"http://{address}/{path}", timeout=60) as answer:
            return str(answer.read().decode())
        return ""

    def _log_index(self, name: str, end: str) -> int:
        """Of the "first" or "last" entry that a member has."""
        (index,) = re.findall(rf"^fusefs_meta_member_log_{end} (.*)", self.page(name, "metrics"), re.MULTILINE)
        return int(float(index))

    def said(self, words: str) -> bool:
        """Whether the receiver has logged this since it was left behind."""
        return words in self.cluster.log(self.receiver)[self._log_from :]

    def leave_behind(self, how: str) -> None:
        """Have a receiver that does not run and lacks more than any log has: "away", "new", or "stateless"."""
        if how == "new":
            self._highest += 1
            self.receiver, self._log_from = f"metadata-{self._highest}", 0
            member(self.cluster, "add", self.receiver)
            self._equip(self.receiver)
        else:
            self.receiver = follower(self.cluster)
            self.cluster.kill(self.pid(self.receiver))
            self._log_from = len(self.cluster.log(self.receiver))
        if how == "stateless":
            shutil.rmtree(self.home / "state")
        self._change()
        others = [name for name in rows(self.cluster) if name != self.receiver]
        last = max(self._log_index(name, "last") for name in others)
        wait_for(lambda: all(self._log_index(name, "first") > last for name in others), PATIENCE_S, "logs to be cut")
        self.sender = self.cluster.elected()

    def start_until(self, moment: str) -> None:
        """Start the receiver, and stop it while its snapshot is "sent", "loaded" or "installed"."""
        spool, least_bytes = self.home / "incoming", self.rng.randrange(2, 12) * CHUNK_BYTES
        reached: Callable[[], bool] = {
            "sent": lambda: spool.stat().st_size > least_bytes,
            "loaded": lambda: len(list(self.home.glob("state/*.mdb"))) > 1,
            "installed": lambda: self.said(INSTALLING),
        }[moment]
        self.cluster.start(self.receiver)
        pid, until_s = self.pid(self.receiver), time.monotonic() + PATIENCE_S
        while time.monotonic() < until_s:
            with contextlib.suppress(FileNotFoundError):
                if reached():
                    return os.kill(pid, signal.SIGSTOP)
            time.sleep(0.001)
        raise AssertionError(f"no snapshot is {moment}")

    def resume(self) -> None:
        os.kill(self.pid(self.receiver), signal.SIGCONT)

    def caught_up(self) -> None:
        """Wait until the receiver has installed a snapshot, and the writer is served."""
        wait_for(lambda: self.said(INSTALLING), PATIENCE_S, f"{self.receiver} to install a snapshot")
        self.writer.progress()

    def prove(self) -> None:
        """The receiver leads, and has everything. A new one takes the place of the sender."""
        cluster, receiver = self.cluster, self.receiver
        self.caught_up()
        if len(rows(cluster)) > 3:
            self._order("promote", receiver)
            self._order("remove", self.sender)
        wait_for(lambda: self._read_from(receiver), PATIENCE_S, f"{receiver} to stay the leader")
        assert len(list(self.home.glob("state/*.mdb"))) == 1
        assert not self.writer.errors, self.writer.errors[:3]

    def _order(self, verb: str, name: str) -> None:
        """Until it is done: members refuse while one that they would need is behind."""
        wait_for(lambda: not self.cluster.command("member", verb, self.cluster.config, name).returncode, 60, verb)

    def _read_from(self, name: str) -> bool:
        """Compare what a mount without caches finds; return whether it was this member that told it."""
        self._order("transfer-leader", name)
        wait_for(lambda: self.cluster.leader() == name, 60, f"{name} to lead")
        elections = self.cluster.log(name).count("role=")
        fresh = self.cluster.mount(self._path / "fresh")
        assert described(fresh / "tree") == self._expected
        assert set(self.writer.acknowledged) <= set(os.listdir(fresh / "written"))
        self.cluster.umount(fresh)
        return self.cluster.elected() == name and self.cluster.log(name).count("role=") == elections

    def finish(self) -> None:
        self.writer.finish()
        self.writer.verify(self.cluster.mount(self._path / "fresh") / "written")
        for path in self.cluster.directory.glob("log/metadata-*.log"):
            log = self.cluster.log(path.stem)
            assert "different states" not in log and "Traceback" not in log, log[-3000:]


@contextlib.contextmanager
def staged(path: Path, limits: dict[str, int], *, small_disks: bool = False) -> Iterator[Scene]:
    need_fuse()
    with pytest.MonkeyPatch.context() as patch, contextlib.ExitStack() as ending:
        patch.setenv("PYTHONPATH", str(CLOCKWORK))
        patch.setenv("FUSEFS_TEST_LIMITS", " ".join(f"{name}={number}" for name, number in limits.items()))
        scene = Scene(path, random.Random(seed("snapshots")), ending, small_disks=small_disks)
        yield scene
        scene.finish()


def test_one_that_was_away_and_a_new_one_get_the_whole_tree(tmp_path: Path) -> None:
    """The second gets it from the first."""
    with staged(tmp_path, LIMITS) as scene:
        for how in ("away", "new"):
            scene.leave_behind(how)
            scene.cluster.start(scene.receiver)
            scene.prove()
            assert not (scene.home / "incoming").exists()


# --- what befalls a snapshot: each finds the receiver stopped ---------------------------------------------------------


def receiver_killed(scene: Scene) -> None:
    scene.cluster.kill(scene.pid(scene.receiver))
    scene.cluster.start(scene.receiver)


def sender_killed(scene: Scene) -> None:
    """Unless the receiver is new, nothing is committed before the third member has brought it up."""
    scene.cluster.kill(scene.pid(scene.sender))
    scene.resume()
    scene.caught_up()
    scene.cluster.start(scene.sender)


def all_killed(scene: Scene) -> None:
    names = [name for name in scene.cluster.server_pids() if name.startswith("metadata-")]
    scene.cluster.kill(*map(scene.pid, names))
    for name in scene.rng.sample(names, len(names)):
        scene.cluster.start(name)


def receiver_stopped(scene: Scene) -> None:
    time.sleep(scene.rng.choice((12, 35)))  # the sender asks again, or gives up
    scene.resume()


def sender_stopped(scene: Scene) -> None:
    """It wakes while its successor sends, or afterwards."""
    with stopped(scene.pid(scene.sender)):
        scene.resume()
        if scene.rng.random() < 0.5:
            time.sleep(scene.rng.uniform(0.5, 3))
        else:
            scene.caught_up()


def disk_full(scene: Scene) -> None:
    filler, disk = scene.home / "filler", os.statvfs(scene.home)
    with open(filler, "wb") as file:
        room_bytes = scene.rng.choice((0, scene.rng.randrange(MIB)))
        os.posix_fallocate(file.fileno(), 0, disk.f_bavail * disk.f_frsize - room_bytes)
    scene.resume()
    time.sleep(4)
    scene.writer.progress()
    filler.unlink()
    # It notices at its next commit; as the leader it would refuse the writer until then
    wait_for(lambda: scene.page(scene.receiver, "readyz"), PATIENCE_S, "the receiver to find room")


def bytes_damaged(scene: Scene) -> None:
    with contextlib.suppress(FileNotFoundError), open(scene.home / "incoming", "r+b") as file:  # gone once installed
        content = file.read()
        at = scene.rng.randrange(len(content))
        os.pwrite(file.fileno(), bytes([content[at] ^ 1 << scene.rng.randrange(8)]), at)
    unread = not scene.said("loading a snapshot")
    scene.resume()
    scene.caught_up()
    assert scene.said("could not be loaded") or not unread


FAULTS = [receiver_killed, sender_killed, all_killed, receiver_stopped, sender_stopped, disk_full, bytes_damaged]


@pytest.mark.skipif(not LONG, reason="runs with LONG=1")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_in_the_middle_of_a_snapshot(tmp_path: Path, fault: Callable[[Scene], None]) -> None:
    with staged(tmp_path, LIMITS | SLOW, small_disks=fault is disk_full) as scene:
        for moment, how in zip(("sent", "loaded", "installed"), scene.rng.sample(("away", "new", "stateless"), 3)):
            scene.leave_behind(how)
            scene.start_until(moment)
            print(f"{scene.receiver} ({how}), from {scene.sender}, {moment}; installing: {scene.said(INSTALLING)}")
            fault(scene)
            scene.prove()
