"""The house rules that tools can check: layers, types, style, and what may stand at the top level."""

from __future__ import annotations

import ast
import hashlib
import os
import re
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

from node.host.paths import replace_file

TOP = Path(__file__).parent.parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "fusefs"
CLEAN = CACHE / "async-clean"  # what flake8-async found nothing in, in any checkout
CLEAN_MAX = 5000
ENTERED = "run,_connection,serve_http,_attend,describe_when_asked"  # they say when they have started; nobody need wait
UNUSED = "ASYNC9,ASYNC300"  # those that are off by default, and one about asyncio
# Without any of these words a function has nothing that a rule of flake8-async is about
CONCERNED = re.compile(r"async|trio|yield|except|finally|nursery|cancel|scope", re.IGNORECASE)
PACKAGES = ("node", "storage", "metadata", "fusefs")
LMDB = ("metadata/store/engine_lmdb.py", "storage/catalog.py", "node/host/lmdbrows.py")
PURE = (
    "node/wire/", "metadata/raft/", "metadata/state/", "metadata/sharing/",
    "metadata/rows.py", "metadata/balance.py", "metadata/placement.py",
    "storage/table.py", "metadata/server/shares.py",
    "metadata/server/healing.py", "metadata/server/orders.py", "metadata/server/census.py",
)  # fmt: skip
ALLOWED = set(
    "setup.cfg README.md fusefs metadata storage tests systemd node pyproject.toml setup.py Makefile LICENSE "
    "CHANGELOG.md .ci .gitignore".split()
)


def tool(*command: str, cwd: Path = TOP) -> None:
    program = str(Path(sys.executable).parent / command[0])
    done = subprocess.run([program, *command[1:]], cwd=cwd, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(900)
def test_types() -> None:
    tool("mypy")


def test_style() -> None:
    tool("ruff", "check")


def excerpt(code: str) -> str:
    """A module whose functions are left out where they are not ``CONCERNED``; all lines keep their numbers. The tool
    walks each tree some twenty times."""
    lines = code.splitlines()
    for top in ast.parse(code).body:
        for node in top.body if isinstance(top, ast.ClassDef) else [top]:
            if isinstance(node, ast.FunctionDef):
                own = slice((node.decorator_list or [node])[0].lineno - 1, node.end_lineno)
                if not any(map(CONCERNED.search, lines[own])):
                    lines[own] = [" " * node.col_offset + "pass", *[""] * (len(lines[own]) - 1)]
    return "\n".join(lines) + "\n"


@pytest.mark.timeout(900)
def test_asynchronous_code(tmp_path: Path) -> None:
    """It is looked at one file at a time, so a file that was clean need not be looked at again."""
    versions = sorted(f"{known.name} {known.version}" for known in distributions())
    rules = " ".join([ENTERED, UNUSED, CONCERNED.pattern, *versions]).encode()
    clean = CLEAN.read_text().split() if CLEAN.exists() else []
    known = set(clean)
    digests = {}
    for path in sorted(path for top in PACKAGES for path in (TOP / top).rglob("*.py")):
        code = path.read_bytes()
        if b"async " in code:
            name = str(path.relative_to(TOP))
            digests[name] = hashlib.sha256(rules + name.encode() + code).hexdigest()
    fresh = [name for name, digest in digests.items() if digest not in known]
    for name in fresh:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(excerpt((TOP / name).read_text()))
    if fresh:
        tool("flake8-async", "--disable", UNUSED, "--startable-in-context-manager", ENTERED, *fresh, cwd=tmp_path)
        CACHE.mkdir(parents=True, exist_ok=True)
        replace_file(CLEAN, "\n".join([*clean, *(digests[name] for name in fresh)][-CLEAN_MAX:]).encode())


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
