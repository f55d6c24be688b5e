"""One line and one exit code for every failure."""

from __future__ import annotations

import errno
import io
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import click
import pytest

from fusefs.cli import main as cli_main
from fusefs.cli.main import cli, main
from fusefs.cli.output import Failure, Progress, count
from node.host.exitcodes import ConfigError, Exit, StartFailed
from node.wire.errors import Code, FsError


@pytest.fixture
def failing(monkeypatch: pytest.MonkeyPatch) -> Callable[[BaseException], None]:
    """Let ``fusefs fail`` raise what a test wants."""

    def arrange(error: BaseException) -> None:
        @click.command()
        def fail() -> None:
            raise error

        monkeypatch.setitem(cli.commands, "fail", fail)

    return arrange


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (FsError(Code.UNAUTHORIZED, "wrong key"), 5, "wrong key"),
        (FsError(Code.FOREIGN_CLUSTER, "another cluster"), 7, "another cluster"),
        (FsError(Code.UNSUPPORTED_VERSION, "newer"), 7, "newer"),
        (FsError(Code.NOT_FOUND, "nothing there"), 6, "nothing there"),
        (FsError(Code.UNREACHABLE, "no leader"), 4, "no leader"),
        (FsError(Code.BUSY, "in use"), 1, "in use"),
        (ConfigError("cluster.toml: client.x: unknown key"), 2, "cluster.toml: client.x: unknown key"),
        (Failure("busy", Exit.FAILED), 1, "busy"),
        (Failure("no", Exit.INTEGRITY), 7, "no"),
        (ExceptionGroup("", [StartFailed(Exit.UNAUTHORIZED, "wrong key")]), 5, "wrong key"),
        (StartFailed(-9, "it was killed"), 1, "it was killed"),
        (StartFailed(0, "it said nothing"), 1, "it said nothing"),
        (PermissionError(13, "Permission denied", "/x"), 1, "/x: Permission denied"),
        (ExceptionGroup("", [FsError(Code.UNAUTHORIZED, "wrong key")]), 5, "wrong key"),
        (click.UsageError("no such option"), 2, "no such option"),
    ],
)
def test_failures(
    error: Exception, code: int, line: str, failing: Callable[[Exception], None], capsys: pytest.CaptureFixture[str]
) -> None:
    failing(error)
    assert main(["fail"]) == code
    captured = capsys.readouterr()
    assert captured.err == f"fusefs: {line}\n"
    assert captured.out == ""


def test_a_bug_is_one_line_with_a_hint(
    failing: Callable[[Exception], None], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    failing(KeyError("surprise"))
    assert main(["fail"]) == 1
    error = capsys.readouterr().err
    assert error.count("\n") == 1 and "surprise" in error and "FUSEFS_DEBUG=1" in error
    monkeypatch.setenv(cli_main.DEBUG_VARIABLE, "1")
    main(["fail"])
    assert "Traceback" in capsys.readouterr().err


def test_interrupts(failing: Callable[[BaseException], None]) -> None:
    for error in (KeyboardInterrupt(), click.Abort(), BaseExceptionGroup("", [KeyboardInterrupt(), ValueError()])):
        failing(error)
        assert main(["fail"]) == 130


def test_an_interrupt_while_python_loads_says_nothing() -> None:
    program = """
import os, signal, sys
sys.meta_path.insert(0, type("Finder", (), {"find_spec": lambda *_: os.kill(os.getpid(), signal.SIGINT)}))
"""
    words = [sys.executable, "-c", f"from fusefs.cli.entry import main{program}main()"]
    done = subprocess.run(words, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (-signal.SIGINT, "", "")


def test_a_failure_in_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status", str(tmp_path / "none"), "--json"]) == 6
    captured = capsys.readouterr()
    assert json.loads(captured.out) == {"error": f"{tmp_path}/none: no such cluster", "exit": 6}
    assert captured.err.startswith("fusefs: ")


def test_an_output_that_takes_nothing_is_one_line() -> None:
    with open("/dev/full", "w") as full:
        words = [sys.executable, "-m", "fusefs.cli.main", "status", "/none", "--json"]
        done = subprocess.run(words, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (6, "fusefs: /none: no such cluster\n")


@pytest.mark.parametrize("words", [["up"], ["bogus"], ["up", "d", "--transport", "pigeon"], ["mount", "x"], []])
def test_usage(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(words) == 2
    assert capsys.readouterr().err


@pytest.mark.parametrize("words", [["up", "", "--no-start"], ["down", ""], ["status", ""]])
def test_an_empty_path_is_not_the_directory_here(
    words: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(words) == 2
    assert "is empty" in capsys.readouterr().err and not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "words", ["server drain c \udcff", "server add c storage-2 --rack \udcff", "up c --address storage-1=\udcff:70"]
)
def test_a_word_that_is_not_utf_8_is_wrong_usage(words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(words.split()) == Exit.USAGE and not list(tmp_path.iterdir())


def test_help_and_version_are_no_failure(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert main(["up", "--help"]) == 0
    assert "--replicas" in capsys.readouterr().out


def test_json_is_understood_before_and_after_the_verb(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    a, b = str(tmp_path / "a"), str(tmp_path / "b")
    for words in (["--json", "up", a, "--no-start"], ["up", b, "--no-start", "--json"]):
        assert main(words) == 0
        document = json.loads(capsys.readouterr().out)
        assert [member["name"] for member in document["members"]] == ["metadata-1"]


def test_progress_is_silent_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    with Progress("waiting") as progress:
        progress.update("still")
    assert capsys.readouterr().err == ""


def test_progress_shows_paths_as_they_are(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("FORCE_COLOR", "1"), ("TERM", "xterm")):
        monkeypatch.setenv(name, value)
    with Progress("mounting /a[data]") as progress:
        progress._show()
    with Progress("unmounting") as progress:
        progress._show()
        progress.update("flushing /b[/c]")
    shown = capsys.readouterr().err
    assert "/a[data]" in shown and "/b[/c]" in shown


def test_progress_whose_terminal_is_closed_fails_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    screen, terminal = os.openpty()
    monkeypatch.setenv("TERM", "xterm")
    with io.TextIOWrapper(io.FileIO(terminal, "w"), write_through=True) as stream, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        with pytest.raises(Failure, match="what it is about"), Progress("flushing") as progress:
            progress._show()
            os.close(screen)
            progress.update("still")
            raise Failure("what it is about")
        assert sys.stderr is stream


def test_progress_without_a_thread_to_spare_fails_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", Mock())
    monkeypatch.setattr(threading.Timer, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    with Progress("stopping") as progress:
        progress.update("still")


def test_count() -> None:
    assert (count(1, "member"), count(3, "member")) == ("1 member", "3 members")


def test_what_this_user_may_not_read_is_no_wrong_usage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.access", lambda *_, **__: False)
    assert main(["status", str(tmp_path)]) == 6, "whoever reads it finds out"


def test_a_name_does_not_steer_the_terminal(
    failing: Callable[[BaseException], None], capsys: pytest.CaptureFixture[str]
) -> None:
    failing(Failure("\x1bc (7) uses it"))
    main(["fail"])
    assert capsys.readouterr().err == "fusefs: \\x1bc (7) uses it\n"


def test_down_removes_no_pid_files_of_other_programs(tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").touch()
    (tmp_path / "run").mkdir()
    (other := tmp_path / "run" / "sshd.pid").write_text("1\n")
    assert main(["down", str(tmp_path)]) == 0 and other.exists()


def test_sync_says_unreachable_where_the_path_cannot_be_looked_at(monkeypatch: pytest.MonkeyPatch) -> None:
    def timed_out(*_: str) -> None:
        raise OSError(errno.ETIMEDOUT, "Connection timed out")

    monkeypatch.setattr("fusefs.cli.cmd_sync.mount_of", timed_out)
    assert main(["sync", "/"]) == 4


def test_a_command_learns_how_its_children_end_whoever_has_started_it() -> None:
    program = """
import signal, subprocess, sys, types
from fusefs.cli import entry
entry.load = lambda _: types.SimpleNamespace(main=lambda: subprocess.call(["sh", "-c", "exit 7"]))
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
sys.exit(entry.main())
"""
    assert subprocess.run([sys.executable, "-c", program], timeout=60).returncode == 7
