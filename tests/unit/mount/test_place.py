"""What a mount that is told to stop takes away: itself, wherever it is by now, and never another."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from fusefs.mount import run, table

ELSEWHERE = "90 22 0:57 / /mnt/elsewhere rw - fuse.fusefs /c/cluster.toml rw\n"


@pytest.mark.parametrize(("connected", "place"), [(True, "/mnt/elsewhere"), (False, "")])
def test_it_is_followed_by_its_numbers_only_while_it_is_connected(
    connected: bool, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After that Linux gives both of them to the next mount."""
    mounts = table.read_table(ELSEWHERE)
    monkeypatch.setattr(table, "read_table", lambda: mounts)
    monkeypatch.setattr(run, "connected", lambda: connected)
    kernel = Mock(_number="90", _device="0:57", _plan=Mock(mount="/mnt/first"))
    assert run._Kernel._place(kernel) == place
