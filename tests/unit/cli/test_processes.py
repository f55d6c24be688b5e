"""What a command sees of the processes it starts and stops."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from fusefs.cli import processes, rewriting
from fusefs.cli.layout import Layout, layout_of
from fusefs.cli.notifications import Notifications
from fusefs.cli.output import Failure
from fusefs.cli.processes import Child, Ending, command_of
from fusefs.cli.starting import ROOM_BYTES, look_at
from node.host.libc import pidfd_open


def child(tmp_path: Path, text: str = "", before: str = "") -> Child:
    log = tmp_path / "x.log"
    log.write_text(before + text)
    process = subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE)
    return Child("x", process, pidfd_open(process.pid), log, len(before))


def end(one: Child) -> None:
    one.process.kill()
    one.process.communicate()
    os.close(one.pidfd)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", ""),
        ("info: starting\nfusefs-chunk: disk on fire\n\n", "fusefs-chunk: disk on fire"),
        ("  | Traceback\n    | ValueError: no\n    +------------------------------------\n", "ValueError: no"),
    ],
)
def test_the_last_words_are_of_this_start(text: str, words: str, tmp_path: Path) -> None:
    one = child(tmp_path, text, before="an earlier life\n")
    assert one.last_words() == words
    end(one)


SENDER = """
import socket, sys
with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as s:
    s.connect("\\0" + sys.argv[1][1:])
    s.send(b"STATUS=replaying\\nEXTEND_TIMEOUT_USEC=5000000")
    s.send(b"READY=1")
"""


def send_from_process(address: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", SENDER, address])


async def test_notifications_count_only_from_children(tmp_path: Path) -> None:
    notifications = Notifications()
    mine, stranger = child(tmp_path), os.getpid()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other:
        other.connect("\0" + notifications.address[1:])
        other.send(b"READY=1")  # from this process, which is not a child
        sender = send_from_process(notifications.address)
        mine.process, started = sender, mine.process
        children = {sender.pid: mine}
        with trio.fail_after(20):
            assert await notifications.receive(children) is mine
            assert (mine.ready, mine.status) == (False, "replaying")
            assert mine.extended_until > time.monotonic() + 1
            await notifications.receive(children)
        assert mine.ready and stranger not in children
        sender.wait()
        mine.process = started
    notifications.close()
    end(mine)


def test_an_ending_is_seen_by_process_and_lock(tmp_path: Path) -> None:
    one = child(tmp_path)
    held: list[int | None] = [one.process.pid]
    ending = Ending(lambda: held[0])
    assert ending.pid == one.process.pid
    assert not ending.wait(0.01), "it lives"
    held[0] = None
    assert not ending.wait(0.01), "it has let go of its lock, but lives"
    ending.terminate()
    assert one.process.wait(20) == -signal.SIGTERM
    assert ending.wait(20)
    ending.terminate()
    end(one)


def test_nobody_is_waited_for_when_nobody_is_there() -> None:
    nobody = Ending(lambda: None)
    nobody.terminate()
    assert nobody.wait(0)


def test_a_removed_server_that_cannot_be_told_to_stop_is_not_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Layout, "living", lambda _: {"storage-1": 0})
    monkeypatch.setattr(Layout, "holder", lambda *_: 0)
    monkeypatch.setattr(processes, "_UNSEEN_S", 0.0)
    monkeypatch.setattr(rewriting, "STOP_FLUSH_S", 1.0)
    with pytest.raises(Failure, match="storage-1 is removed, but .* stop it there"):
        rewriting.stop(layout_of(tmp_path), "storage-1")


def test_the_command_line_of_a_server_names_its_cluster(tmp_path: Path) -> None:
    layout = layout_of(tmp_path)
    for name, module in (("metadata-2", "metadata.server"), ("storage-1", "storage.server")):
        command = command_of(layout, name)
        assert module in command and str(tmp_path / "cluster.toml") in command and command[-1] == name


def test_nobody_is_sent_to_a_log_that_had_no_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert look_at(tmp_path) == f"see {tmp_path}/log"
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=ROOM_BYTES - 1))
    assert look_at(tmp_path) == f"the disk of {tmp_path} is full"


def test_a_server_whose_pid_cannot_be_written_is_not_left_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[subprocess.Popen[bytes]] = []

    class Started(subprocess.Popen[bytes]):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            started.append(self)

    monkeypatch.setattr(subprocess, "Popen", Started)
    monkeypatch.setattr(processes, "command_of", lambda layout, name: ["sleep", "60"])
    with pytest.raises(OSError):
        processes.start(layout_of(str(tmp_path)), "metadata-1", "@nobody")  # there is no directory for it
    assert started[0].returncode == -signal.SIGKILL


@pytest.fixture(params=[errno.ENOSYS, errno.EPERM], ids=["old Linux", "filter of a container"])
def without_pidfd(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(processes, "pidfd_open", Mock(side_effect=OSError(request.param, os.strerror(request.param))))


def test_a_server_that_cannot_be_watched_is_not_left_alone(
    tmp_path: Path, without_pidfd: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    layout, one = layout_of(tmp_path), child(tmp_path)
    layout.run.mkdir()
    monkeypatch.setattr(subprocess, "Popen", lambda *_, **__: one.process)
    try:
        with pytest.raises(Failure, match=r"pidfd_open\(2\).*Linux 5.3"):
            processes.start(layout, "metadata-1", "@nobody")
        assert one.process.returncode == -signal.SIGKILL and not layout.pid("metadata-1").exists()
    finally:
        end(one)


def test_without_pidfd_a_process_is_stopped_by_its_number_while_it_holds_the_lock(
    tmp_path: Path, without_pidfd: None
) -> None:
    one = child(tmp_path)
    held: list[int | None] = [one.process.pid]
    try:
        one.process.send_signal(signal.SIGSTOP)
        ending = Ending(lambda: held[0])
        held[0] = None
        ending.terminate()
        with pytest.raises(subprocess.TimeoutExpired):  # the number may be another's by now
            one.process.wait(0.05)
        held[0] = one.process.pid
        ending.terminate()
        assert one.process.wait(5) == -signal.SIGTERM
    finally:
        end(one)
