"""What ``up`` advises where a part of the cluster runs."""

from __future__ import annotations

from pathlib import Path

import pytest

from fusefs.cli.layout import Layout
from fusefs.cli.output import Failure
from fusefs.cli.starting import check_not_running
from node.host.lock import LivenessLock


def test_all_that_do_not_run_are_named(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    layout.data("storage-1").mkdir()
    with LivenessLock(layout.lock("storage-1")), pytest.raises(Failure) as raised:
        check_not_running(layout, ["metadata-1", "storage-1", "storage-2"])
    assert raised.value.message.endswith(f"{layout.start_command('metadata-1')}, and likewise storage-2")
