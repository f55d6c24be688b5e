"""Programs load what they need, and no more."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from fusefs.cli.main import COMMANDS
from tests.harness import need_fuse, run

# Each in a Python of its own: most tests fork commands from one that has loaded them all.
PROGRAMS = [
    "metadata.server.main", "storage.server.main", "fusefs.mount.main",
    *sorted({f"fusefs.cli.{module}" for module in COMMANDS.values()}),
]  # fmt: skip


def printed(script: str) -> str:
    return run(sys.executable, "-c", script).stdout.strip()


@pytest.mark.parametrize("module", PROGRAMS)
def test_what_draws_on_terminals_or_serves_metrics_is_loaded_only_for_that(module: str) -> None:
    optional = {"rich", "prometheus_client", "h11"}
    assert printed(f"import sys, {module}; print(*{optional} & set(sys.modules)); import rich.table") == ""


@pytest.mark.parametrize("module", ["main", "cmd_mount", "cmd_umount", "cmd_down", "cmd_profile", "umount_helper"])
def test_commands_that_ask_no_server_load_nothing_for_it(module: str) -> None:
    heavy = {"trio", "asyncio", "structlog", "rich", "prometheus_client"}
    assert printed(f"import sys, fusefs.cli.{module}; print(*{heavy} & set(sys.modules))") == ""


def test_the_collector_runs_again_after_loading_even_where_that_failed() -> None:
    script = """
import gc
from node.host.loading import load
try:
    load("no.such.module")
except ImportError:
    print(gc.isenabled(), gc.get_freeze_count() > 0)
"""
    assert printed(script) == "True True"


@pytest.mark.root
def test_sigterm_ends_the_first_process_of_a_container_while_it_loads(tmp_path: Path) -> None:
    """Else it would go on to serve, and be killed for not stopping, with what it has not stored."""
    need_fuse()
    (tmp_path / "slow.py").write_text("import os, signal; os.kill(os.getpid(), signal.SIGTERM); print('goes on')")
    script = f"import sys; from node.host.loading import load; sys.path.append({str(tmp_path)!r}); load('slow')"
    done = run("unshare", "--pid", "--fork", sys.executable, "-c", script, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (128 + signal.SIGTERM, "", "")
