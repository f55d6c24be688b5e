"""Commands that wait for the leader's healing end, whatever becomes of leader and servers meanwhile."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from fusefs.cli import watching
from fusefs.cli.main import main
from fusefs.cli.query import Answers
from metadata.api import GetHealing, HealingReply, ServerHealing
from node.host.cluster import save_cluster
from node.wire.errors import Code, FsError
from tests.unit.cli.test_status import CONFIG, member, record


def told(
    groups: int = 0, *, changing: int = 0, stuck: int = 0, order: int = 0, at: int = 1, passes: int = 0,
    damaged: int = 0, **state: Any,
) -> Any:
    found = ServerHealing(
        record(1, **state), groups, 0.0, 0, scrub_order=order, scrub_pass=at, scrub_passes=passes, scrub_damaged=damaged
    )
    return HealingReply((found,), 0, changing, 0, 0, 0, 0, scrub_order=order, stuck=stuck)


AWAY = {"state": "out", "alive": False}
DRAINED = told(state="out", note="drained")
DRAIN = "server drain {} storage-1"


@pytest.mark.parametrize(
    ("command", "looks", "code", "asked"),
    [
        (DRAIN, [told(5, changing=5, state="draining"), DRAINED], 0, 1),
        (DRAIN, [told(5, changing=5, **AWAY), told(0, **AWAY), DRAINED], 0, 2),  # the others had copies
        (DRAIN, [told(5, changing=5, **AWAY), told(5), told(5, changing=5, state="draining"), DRAINED], 0, 2),
        (DRAIN, [told(5, changing=5, stuck=5, **AWAY)], 3, 1),
        (DRAIN, [told(5, state="draining")], 3, 1),  # nobody is there to take them
        (DRAIN, [told(5, changing=5, state="draining"), told(5)], 1, 1),
        ("scrub {}", [told(5, order=1), told(5), told(5, order=9, alive=False), told(5, order=9, passes=1)], 0, 2),
        ("scrub {}", [told(5, order=1, at=2, passes=1), told(5, order=1), told(5, order=1, passes=1)], 0, 1),
        ("scrub {}", [told(5, order=1, state="suspect", alive=False)], 3, 1),
        # What was found is repaired, and another pass counts from nothing: that of a new leader, or the daily one
        ("scrub {}", [told(5, order=1, damaged=2), told(5), told(5, order=9, passes=1)], 3, 2),
        ("scrub {}", [told(5, order=1, damaged=2), told(5, order=1, at=2, passes=1)], 3, 1),
        # A new leader knows of no move to a server that it has not heard yet
        ("rebalance {}", [*[told(5, alive=False)] * 10, told(5, changing=1, stuck=1)], 3, 0),
        ("rebalance {}", [*[told(5, alive=False)] * 10, told(5)], 0, 0),
        ("rebalance {}", [told(5, alive=False), told(5, state="suspect", alive=False)], 0, 0),
        ("rebalance {}", [replace(told(5, state="suspect", alive=False), waiting=2)], 3, 0),
    ],
)
def test_it_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, looks: list[HealingReply], code: int, asked: int
) -> None:
    """The last of ``looks`` stays. ``asked``: how often the leader is told to begin."""
    requests: list[object] = []

    async def ask(request: object, timeout_s: float) -> Any:
        requests.append(request)
        assert len(requests) < 2 * watching.STUCK_LOOKS, "it waits for ever"
        return looks[min(requests.count(GetHealing()), len(looks)) - 1]

    @asynccontextmanager
    async def asking_leader(*_: object) -> AsyncIterator[Any]:
        yield ask

    monkeypatch.setattr(watching, "asking_leader", asking_leader)
    monkeypatch.setattr(watching, "LOOK_S", 0)
    save_cluster(tmp_path / "cluster.toml", CONFIG)
    assert main(command.format(tmp_path).split()) == code
    assert len(requests) - requests.count(GetHealing()) == asked


@pytest.mark.parametrize("unsure", [False, True])
def test_a_list_says_when_the_leader_does_not_know_what_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], unsure: bool
) -> None:
    monkeypatch.setattr("fusefs.cli.cmd_server.ask_leader", lambda *_: replace(told(5), unsure=unsure))
    save_cluster(tmp_path / "cluster.toml", CONFIG)
    assert main(["server", "list", str(tmp_path)]) == 0
    assert ("may be missing" in capsys.readouterr().out) == unsure
    assert main(["server", "list", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["under_replicated_unsure"] is unsure


def test_a_list_has_a_drained_server_until_it_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """One that serves is there even if this copy of cluster.toml does not have it."""
    records = record(1, state="out", note="drained"), record(3, state="out", note="drained"), record(4)
    reply = replace(told(), servers=tuple(ServerHealing(one, 0, 0.0, 0) for one in records))
    monkeypatch.setattr("fusefs.cli.cmd_server.ask_leader", lambda *_: reply)
    save_cluster(tmp_path / "cluster.toml", CONFIG)
    assert main(["server", "list", str(tmp_path), "--json"]) == 0
    assert [row["name"] for row in json.loads(capsys.readouterr().out)["servers"]] == ["storage-1", "storage-4"]


def test_a_list_of_members_says_that_none_leads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    refusal = FsError(Code.FOREIGN_CLUSTER, "it is of another cluster")
    answers = Answers({"metadata-1": member(1, "candidate"), "metadata-2": refusal})
    monkeypatch.setattr("fusefs.cli.cmd_member.ask_all", mock.AsyncMock(return_value=answers))
    save_cluster(tmp_path / "cluster.toml", CONFIG)
    assert main(["member", "list", str(tmp_path), "--json"]) == 4
    said = capsys.readouterr()
    assert len(json.loads(said.out)["members"]) == 2
    assert "no leader was found: 1 of 2 members answered" in said.err and refusal.detail in said.err
