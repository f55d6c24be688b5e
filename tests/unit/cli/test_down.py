"""Of which dead servers ``down`` warns."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from fusefs.cli import cmd_down
from fusefs.cli.create import Flags, create_cluster
from fusefs.cli.layout import Layout, layout_of
from fusefs.cli.query import Answers
from metadata.api import MemberStatus, StatusReply


@pytest.mark.parametrize(
    ("roles", "dead", "warned"),
    [
        (["leader", "learner"], [2], []),
        (["leader", "follower", "follower", "learner"], [3, 4], []),
        (["leader", "follower", "follower"], [1], []),
        (["leader", "follower", "follower"], [1, 2], [1, 2]),
        (["leader", "learner", "learner"], [1], [1]),
    ],
)
async def test_learners_are_neither_missed_nor_counted_on(
    roles: list[str], dead: list[int], warned: list[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Inside a running loop, as when ``up`` is stopped."""
    layout = layout_of(tmp_path / "d")
    create_cluster(layout, Flags(members=len(roles)))
    layout.run.mkdir(exist_ok=True)
    members = tuple(MemberStatus(at, f"metadata-{at}", "", role, 1, 0, 0, 0, 0) for at, role in enumerate(roles, 1))
    replies = {
        one.name: StatusReply(one, members if one.role == "leader" else ()) for one in members if one.member not in dead
    }
    for one in members:
        layout.pid(one.name).touch()

    async def ask_all(*_: object) -> Answers:
        return Answers(dict(replies))

    monkeypatch.setattr("fusefs.cli.query.ask_all", ask_all)
    monkeypatch.setattr(Layout, "living", lambda _: dict.fromkeys(replies, 0))
    said: list[str] = []
    output: Any = SimpleNamespace(warning=said.append)
    cmd_down.warn_of_dead_servers(layout, output)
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
    cmd_down.warn_of_dead_servers(layout, output)
    assert [line.split()[0] for line in said] == ["storage-1"]
