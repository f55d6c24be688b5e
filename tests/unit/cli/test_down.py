"""Of which dead servers ``down`` and ``umount`` warn, and what ``down`` says of processes out of its reach."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from fusefs.cli import cmd_down, umount_helper, unmounting
from fusefs.cli.create import Flags, create_cluster
from fusefs.cli.layout import Layout, layout_of
from fusefs.cli.mounted import interruptibly
from fusefs.cli.output import Failure, Output
from fusefs.cli.processes import Ending
from fusefs.cli.query import Answers
from fusefs.cli.remains import why_unfit
from fusefs.mount import table
from fusefs.mount.state import claim
from metadata.api import MemberStatus, StatusReply
from metadata.store import layout as directories
from metadata.store.disk import RealDisk
from node.host.lock import LivenessLock


@pytest.mark.parametrize(
    ("roles", "dead", "warned"),
    [
        (["leader", "learner"], [2], []),
        (["leader", "follower", "follower", "learner"], [3, 4], []),
        (["leader", "follower", "follower"], [1], []),
        (["leader", "follower", "follower"], [1, 2], [1, 2]),
        (["leader", "learner", "learner"], [1], [1]),
        (["leader", "given up", "given up"], [2, 3], []),
    ],
)
async def test_who_does_not_vote_is_neither_missed_nor_counted_on(
    roles: list[str], dead: list[int], warned: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Inside a running loop, as when ``up`` is stopped."""
    layout = layout_of(tmp_path / "d")
    create_cluster(layout, Flags(members=len(roles)))
    layout.run.mkdir(exist_ok=True)
    members = tuple(MemberStatus(at, f"metadata-{at}", "", role, 1, 0, 0, 0, 0) for at, role in enumerate(roles, 1))
    known = tuple(one for one in members if one.role != "given up")
    replies = {
        one.name: StatusReply(one, known if one.role == "leader" else ()) for one in members if one.member not in dead
    }
    for one in members:
        layout.pid(one.name).touch()

    async def ask_all(*_: object) -> Answers:
        return Answers(dict(replies))

    monkeypatch.setattr("fusefs.cli.query.ask_all", ask_all)
    monkeypatch.setattr(Layout, "living", lambda _: dict.fromkeys(replies, 0))
    said: list[str] = []
    output: Any = SimpleNamespace(warning=said.append)
    unmounting.warn_of_dead_servers(layout, output)
    assert [line.split()[0] for line in said] == [f"metadata-{at}" for at in warned]


def test_a_server_is_missed_also_after_a_start_that_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That leaves its log, and no pid file. The other one has never run here."""
    layout = layout_of(tmp_path / "d")
    create_cluster(layout, Flags(servers=2))
    layout.log("storage-1").parent.mkdir(exist_ok=True)
    layout.log("storage-1").touch()
    monkeypatch.setattr(Layout, "living", lambda _: {"metadata-1": 0})
    said: list[str] = []
    output: Any = SimpleNamespace(warning=said.append)
    unmounting.warn_of_dead_servers(layout, output)
    assert [line.split()[0] for line in said] == ["storage-1"]


@pytest.mark.parametrize(("members", "lost", "hinted"), [(1, 0, [1]), (1, 1, []), (3, 1, [2, 3]), (3, 2, [])])
def test_no_start_is_advised_that_saves_nothing(members: int, lost: int, hinted: list[int], tmp_path: Path) -> None:
    """All members have ended, and the first ones have lost their logs."""
    layout = layout_of(tmp_path / "d")
    create_cluster(layout, Flags(members=members))
    for at in range(1, members + 1):
        data = layout.data(f"metadata-{at}")
        directories.create(RealDisk(), str(data), cluster_id=bytes(16), member=at, incarnation=bytes(16))
        layout.pid(data.name).touch()
        for segment in data.glob("log/*.log") if at <= lost else ():
            segment.unlink()
    said: list[str] = []
    output: Any = SimpleNamespace(warning=said.append)
    unmounting.warn_of_dead_servers(layout, output)
    assert [line.split()[0] for line in said if "unless it is started" in line] == [f"metadata-{at}" for at in hinted]
    assert sum("its log is gone" in line for line in said) == lost
    assert ("will be lost" in said[-1]) == (not hinted)


def test_a_log_that_is_a_link_to_nothing_is_gone(tmp_path: Path) -> None:
    """As where it lies on another disk, which is not mounted."""
    data = tmp_path / "metadata-1"
    directories.create(RealDisk(), str(data), cluster_id=bytes(16), member=1, incarnation=bytes(16))
    elsewhere = (data / "log").rename(tmp_path / "elsewhere")
    (data / "log").symlink_to(elsewhere)
    assert why_unfit(data) == ""
    elsewhere.rename(tmp_path / "away")
    assert "its log is gone" in why_unfit(data)


@pytest.mark.parametrize("own", [True, False])
def test_the_helper_of_umount_warns_too_but_reads_no_file_that_another_user_names(
    own: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    layout = layout_of(tmp_path / "d")
    create_cluster(layout, Flags())
    layout.run.mkdir(exist_ok=True)
    layout.pid("storage-1").touch()
    source, owner = table.source_of(layout.config_path), os.geteuid() + (not own)
    entry = SimpleNamespace(type=table.FUSE_TYPE, path=str(tmp_path), device="0:0", source=source, owner=owner)
    monkeypatch.setattr(table, "mounted_at", lambda _: entry)
    monkeypatch.setattr(table, "is_dead", lambda _: False)
    monkeypatch.setattr(unmounting, "interruptibly", lambda *_: None)
    monkeypatch.setattr(unmounting, "unmount", lambda _: None)
    umount_helper.run([str(tmp_path)])
    assert (layout.start_command("storage-1") in capsys.readouterr().err) == own


@pytest.mark.parametrize("failure", [None, Failure("it is busy")])
def test_a_mount_whose_process_is_not_found_is_not_called_flushed_where_its_sync_fails(
    failure: Failure | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fusefs.mount.syncing.sync", Mock(side_effect=OSError(errno.EIO, "it was lost")))
    said = f"{failure.message if failure else 'is unmounted'}.* cannot be said that everything was flushed.*was lost"
    with pytest.raises(Failure, match=said), unmounting.synced(unmounting.LocalMount("/there", "0:0", "", None)):
        if failure:
            raise failure


def test_a_server_in_another_container_is_not_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody has told it to stop."""
    layout, waits = layout_of(tmp_path), list[float]()
    layout.data("storage-1").mkdir()
    monkeypatch.setattr(Ending, "wait", lambda _, timeout_s: waits.append(timeout_s))
    with LivenessLock(layout.lock("storage-1")), pytest.raises(Failure, match="storage-1 .* container: stop it there"):
        monkeypatch.setattr("node.host.lock._pid_namespace", lambda: b"pid:[1]")
        cmd_down.bring_down(layout, Output())
    assert sum(waits) < 5


def test_who_waits_for_a_mount_in_another_container_is_told_to_end_it_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """It is waited for all the same: it may have been told there, and needs the servers to flush."""
    layout = layout_of(tmp_path)
    layout.run.mkdir()
    state, lock = claim(layout.config_path, "/there", "")
    monkeypatch.setattr("node.host.lock._pid_namespace", lambda: b"pid:[1]")

    def wait(_: Ending, timeout_s: float) -> bool:
        if timeout_s < 5:
            return False
        assert "container: stop it there" in capsys.readouterr().err
        state.own_receipt().sign()
        lock.release()
        return True

    monkeypatch.setattr(Ending, "wait", wait)
    assert cmd_down.bring_down(layout, Output())["unmounted"] == ["/there"]


@pytest.mark.parametrize("spare", [0, 3])
def test_a_lack_of_threads_keeps_nothing_from_being_stopped(
    spare: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Members must not be asked then: libzmq aborts the process where it gets none."""
    layout, threads, real = layout_of(tmp_path / "d"), list[threading.Thread](), threading.Thread.start
    create_cluster(layout, Flags())
    layout.run.mkdir(exist_ok=True)
    layout.pid("metadata-1").touch()

    def start(thread: threading.Thread) -> None:
        if sum(one.is_alive() for one in threads) >= spare:
            raise RuntimeError("can't start new thread")
        threads.append(thread)
        real(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    monkeypatch.setattr("fusefs.cli.query.ask_all", Mock(side_effect=AssertionError("aborted")))
    unmounting.warn_of_dead_servers(layout, Output())
    assert "metadata-1" in capsys.readouterr().err
    assert interruptibly(int, "3") == 3
