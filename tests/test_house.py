"""The house rules that tools can check: layers, types, style, and what may stand at the top level."""

from __future__ import annotations

import ast
import subprocess
import sys
from argparse import ArgumentParser
from pathlib import Path

import pytest
from flake8_async import Plugin
from flake8_async.runner import Flake8AsyncRunner

TOP = Path(__file__).parent.parent
ENTERED = "run,_connection,serve_http,_attend,describe_when_asked"  # they say when they have started; nobody need wait
PACKAGES = ("node", "storage", "metadata", "fusefs")
LMDB = ("metadata/store/engine_lmdb.py", "storage/catalog.py", "node/host/lmdbrows.py")
PURE = (
    "node/wire/", "metadata/raft/", "metadata/state/", "metadata/sharing/",
    "metadata/rows.py", "metadata/balance.py", "metadata/placement.py",
    "storage/table.py", "metadata/server/shares.py", "metadata/server/drops.py",
    "metadata/server/healing.py", "metadata/server/orders.py", "metadata/server/census.py",
)  # fmt: skip
ALLOWED = set(
    "setup.cfg README.md fusefs metadata storage tests systemd node pyproject.toml setup.py Makefile LICENSE "
    "CHANGELOG.md .ci .gitignore".split()
)


def tool(*command: str) -> None:
    program = str(Path(sys.executable).parent / command[0])
    done = subprocess.run([program, *command[1:]], cwd=TOP, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(900)
def test_types() -> None:
    tool("mypy")


def test_style() -> None:
    tool("ruff", "check")


def asynchronous_faults(code: str) -> list[str]:
    """By the rules of flake8-async that need only the syntax tree. Its command spends ten times as long on three
    more, which ruff has too."""
    parser = ArgumentParser()
    Plugin.add_options(parser)
    Plugin.parse_options(parser.parse_args(["--startable-in-context-manager", ENTERED]))
    assert Plugin._options is not None
    lines = code.splitlines()
    found = sorted(Flake8AsyncRunner.run(ast.parse(code), Plugin._options))
    return [str(error) for error in found if error.code not in lines[error.line - 1].partition("# noqa:")[2]]


def test_asynchronous_code() -> None:
    assert asynchronous_faults("import time\nasync def sleep():\n    time.sleep(1)"), "it finds nothing"
    codes = {path.relative_to(TOP): path.read_text() for top in PACKAGES for path in (TOP / top).rglob("*.py")}
    found = [f"{path}:{one}" for path, code in codes.items() if "async " in code for one in asynchronous_faults(code)]
    assert not found, "\n".join(found)


def test_layers() -> None:
    tool("lint-imports", "--no-cache")


def test_top_level() -> None:
    listed = subprocess.run(["git", "ls-files"], cwd=TOP, capture_output=True, text=True, check=True).stdout
    assert {path.split("/")[0] for path in listed.splitlines()} <= ALLOWED


def test_only_one_file_owns_each_engine() -> None:
    """zmq, pyfuse3 and lmdb are each known to one place only, and pure cores know no clock, disk or network."""
    for package in PACKAGES:
        for path in (TOP / package).rglob("*.py"):
            name = str(path.relative_to(TOP))
            text = path.read_text()
            lines = [line for line in text.splitlines() if line.startswith(("import ", "from "))]
            imports = {line.split()[1].split(".")[0] for line in lines}
            assert "zmq" not in imports or name.startswith("node/rpc/"), name
            assert "pyfuse3" not in imports or name.startswith("fusefs/mount/"), name
            assert "lmdb" not in imports or name in LMDB, name
            assert "trio.to_thread" not in text or name.startswith(("node/threads", "fusefs/cli/")), name
            if name.startswith(PURE):
                assert not imports & {"trio", "zmq", "lmdb", "os", "time", "random", "socket"}, name


def test_modules_stay_small() -> None:
    long = {}
    for package in PACKAGES:
        for path in (TOP / package).rglob("*.py"):
            lines = path.read_text().count("\n")
            if lines > 600:
                long[str(path.relative_to(TOP))] = lines
    assert not long, f"cut these by responsibility: {long}"
