"""What ``up`` does and says where only a part of the cluster runs."""

from __future__ import annotations

import errno
import math
import os
import subprocess
import sys
import threading
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio
import trio.testing

from fusefs.cli import cmd_up, processes, starting
from fusefs.cli.create import Flags, create_cluster
from fusefs.cli.layout import Layout, names_of
from fusefs.cli.output import Failure
from fusefs.cli.processes import Child
from fusefs.cli.query import Answers
from fusefs.cli.starting import check_not_running
from metadata.api import MemberStatus, StatusReply
from node.host.cluster import load_cluster
from node.host.exitcodes import Exit
from node.host.lock import LivenessLock
from node.wire.errors import Code, FsError

# A server that says more when it is told to stop than a socket holds, as a dozen do together.
TALKATIVE = """
import signal
from node.host import notify
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
notify.ready()
signal.sigwait([signal.SIGTERM])
for _ in range(1000):
    notify.stopping()
"""
# The signal reaches ``up``, and one of its servers that has no handler yet.
ASKED = """
import os, signal, subprocess
from fusefs.cli.starting import asked_to_stop
with asked_to_stop() as asked:
    os.kill(os.getpid(), signal.SIGUSR1)
    subprocess.run("kill -USR1 $$", shell=True, check=True)
assert not asked.is_set()
"""


async def test_a_start_that_is_given_up_does_not_wait_for_servers_that_wait_to_be_heard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    layout = Layout(tmp_path / "d")
    create_cluster(layout, Flags())
    layout.run.mkdir(exist_ok=True)
    cluster = starting.Cluster(layout, load_cluster(layout.config_path), None)
    until_ready = cluster._until_ready

    async def failing(*arguments: Any) -> None:
        await until_ready(*arguments)
        raise Failure("another one has ended")

    monkeypatch.setattr(processes, "command_of", lambda *_: [sys.executable, "-c", TALKATIVE])
    monkeypatch.setattr(cluster, "_until_ready", failing)
    rescue = threading.Timer(20, lambda: [child.process.kill() for child in cluster.children.values()])
    rescue.start()
    with pytest.raises(Failure, match="another one"):
        await cluster.start(["storage-1"])
    rescue.cancel()
    assert not cluster.failed


@pytest.mark.parametrize("ready", [True, False])
async def test_the_time_for_which_a_start_was_suspended_does_not_count(
    ready: bool, tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As by Ctrl-Z: the wait that was under way ends for its time-out, whatever has arrived meanwhile."""
    layout = Layout(tmp_path / "d")
    create_cluster(layout, Flags())
    cluster = starting.Cluster(layout, load_cluster(layout.config_path), None)
    child = cluster.children[1] = Child("storage-1", Mock(pid=1), -1, layout.log("storage-1"), 0)
    pauses = [10 * starting.READY_S]

    async def receive(_: object) -> None:
        if pauses:
            autojump_clock.jump(pauses.pop())
        await trio.sleep(0 if ready else math.inf)
        child.ready = True

    def missing(*_: object) -> str:
        if not pauses:
            return ""
        autojump_clock.jump(pauses.pop())
        return "a leader"

    monkeypatch.setattr(starting, "time", SimpleNamespace(monotonic=trio.current_time))
    monkeypatch.setattr(starting, "_wait_ended", lambda _: trio.sleep_forever())
    with nullcontext() if ready else pytest.RaisesGroup(pytest.RaisesExc(Failure, match="has not become ready")):
        await cluster._until_ready(Mock(receive=receive), Mock())
    pauses.append(10 * starting.READY_S)
    monkeypatch.setattr(starting, "ask_all", AsyncMock())
    monkeypatch.setattr(cluster, "_missing", missing)
    await cluster.wait_serving(whole=True)


def test_who_asks_a_whole_unit_for_statistics_ends_nothing() -> None:
    subprocess.run([sys.executable, "-c", ASKED], check=True, timeout=60)


def test_all_that_do_not_run_are_named(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    layout.data("storage-1").mkdir()
    with LivenessLock(layout.lock("storage-1")), pytest.raises(Failure) as raised:
        check_not_running(layout, ["metadata-1", "storage-1", "storage-2"])
    assert raised.value.message.endswith(f"{layout.start_command('metadata-1')}, and likewise storage-2")


def test_a_server_in_another_container_is_given_no_number(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Who was told of "process 0" and killed that would hit his own group."""
    monkeypatch.setattr(Layout, "living", lambda _: {"metadata-1": 7, "storage-1": 0})
    with pytest.raises(Failure, match=r"\(metadata-1 is process 7, storage-1 is a process that cannot be seen from"):
        check_not_running(Layout(tmp_path), ["metadata-1", "storage-1"])


@pytest.mark.parametrize("wanted", [True, False])
async def test_the_end_of_a_server_that_another_command_has_started_is_reported(
    wanted: bool, tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each time, but not where ``down`` has ended it, nor a second time for a child."""
    layout, lives = Layout(tmp_path), [1, None, 2, 3]
    layout.run.mkdir()
    if wanted:
        layout.wanted.touch()
    monkeypatch.setattr(Layout, "holder", lambda *_: lives.pop(0) if lives else None)
    monkeypatch.setattr(cmd_up, "wait_gone", lambda _: trio.sleep(1))
    children = {1: SimpleNamespace(name="storage-1")}
    cluster: Any = SimpleNamespace(children=children, refused={}, watch=lambda _: trio.sleep_forever())
    output, wish = Mock(), cmd_up.Wish(None, None, start=True, detach=False, welcome=False)
    with trio.move_on_after(60):
        await cmd_up._watch(cluster, layout, Mock(), None, wish, trio.Event(), output)
    said = [call.args[0].endswith(layout.start_command("storage-1")) for call in output.warning.call_args_list]
    assert said == [True, True] * wanted


@pytest.mark.parametrize("failing", ["pidfd_open", "living"])
async def test_a_host_that_is_short_of_files_for_a_moment_does_not_end_the_watch(
    failing: str, tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That would stop everything. The servers are those of ``up --only``; this process stands for all."""
    calls: dict[str, Any] = {"pidfd_open": starting.pidfd_open, "living": lambda _: {"storage-1": os.getpid()}}
    errors = [OSError(number, os.strerror(number)) for number in (errno.ENFILE, errno.ENOMEM)]

    def short(argument: Any) -> Any:
        if errors:
            raise errors.pop()
        return calls[failing](argument)

    monkeypatch.setattr(Layout, "living", calls["living"])
    monkeypatch.setattr(Layout if failing == "living" else starting, failing, short)
    cluster: Any = SimpleNamespace(children={}, refused={}, watch=lambda _: trio.sleep(1))
    output, wish = Mock(), cmd_up.Wish("/mnt", None, start=True, detach=False, welcome=False)
    with trio.move_on_after(10) as watching:
        await cmd_up._watch(cluster, Layout(tmp_path), Mock(), os.getpid(), wish, trio.Event(), output)
    assert watching.cancelled_caught and not errors and not output.warning.called


@pytest.mark.parametrize("learner", [True, False])
async def test_a_learner_that_refuses_its_data_is_left_out(
    learner: bool, tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of two members; and then a chunk server, which the others can do without."""
    layout = Layout(tmp_path / "d")
    create_cluster(layout, Flags(members=2, servers=3, replicas=3))
    config = load_cluster(layout.config_path)
    cluster = starting.Cluster(layout, config, None)
    for pid, name in enumerate(names_of(config)):
        cluster.children[pid] = Child(name, Mock(pid=pid), -1, layout.log(name), 0)
    silent = Answers({"metadata-1": FsError(Code.UNREACHABLE, "")})
    monkeypatch.setattr(starting, "_wait_ended", AsyncMock(return_value=Exit.INTEGRITY))
    monkeypatch.setattr(starting, "ask_all", AsyncMock(return_value=Mock() if learner else silent))
    with nullcontext() if learner else pytest.raises(Failure, match="metadata-2"):
        await cluster._until_ended(cluster.children[1])
        await cluster._until_ended(cluster.children[2])
    assert list(cluster.refused) == ["metadata-2", "storage-1"] * learner


@pytest.mark.parametrize(
    ("others", "code", "waited_s"),
    [
        (["learner"], Exit.INTEGRITY, 0),
        (["learner", "learner"], Exit.INTEGRITY, 0),
        (["learner", "candidate"], Exit.UNREACHABLE, starting.READY_S),
        (["learner", "behind"], Exit.UNREACHABLE, starting.READY_S),
        (["learner", None], Exit.UNREACHABLE, starting.READY_S),
    ],
)
async def test_no_leader_is_waited_for_where_only_learners_are_left(
    others: list[str | None], code: Exit, waited_s: float, tmp_path: Path, autojump_clock: object,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The first member refuses its data. One that does not answer, or has not applied its log, may have a vote."""
    layout = Layout(tmp_path / "d")
    create_cluster(layout, Flags(members=1 + len(others)))
    config, answers = load_cluster(layout.config_path), Answers()
    cluster = starting.Cluster(layout, config, None)
    for pid, name in enumerate(names_of(config)):
        cluster.children[pid] = Child(name, Mock(pid=pid), -1, layout.log(name), 0)
    for member, role in zip(config.members, [None, *others]):
        said, applied = ("learner", 4) if role == "behind" else (role or "", 5)
        reply = StatusReply(MemberStatus(member.id, member.name, "", said, 1, 0, 5, applied, 5))
        answers.members[member.name] = reply if role else FsError(Code.UNREACHABLE, "")

    async def ended(child: Child) -> int:
        await trio.sleep(0 if child.name == "metadata-1" else math.inf)
        return Exit.INTEGRITY

    monkeypatch.setattr(starting, "_wait_ended", ended)
    monkeypatch.setattr(starting, "ask_all", AsyncMock(return_value=answers))
    began = trio.current_time()
    with pytest.RaisesGroup(pytest.RaisesExc(Failure, match="metadata-1: ", check=lambda error: error.code == code)):
        await cluster.wait_serving(whole=True)
    assert trio.current_time() - began == pytest.approx(waited_s, abs=1)
