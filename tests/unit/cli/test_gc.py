"""What ``gc`` says of the space."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from fusefs.cli import cmd_gc
from fusefs.cli.main import main
from fusefs.cli.query import Answers
from metadata.api import CollectGarbage, GarbageReply
from node.host.cluster import save_cluster
from node.wire.errors import Code, FsError
from storage.api import ServerStatus
from tests.unit.cli.test_status import CONFIG, GONE


def pretend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ask_all: object, ask: object) -> None:
    """Make a cluster there whose servers answer by ``ask_all``, and its leader by ``ask``."""

    @asynccontextmanager
    async def asking_leader(*_: object) -> AsyncIterator[Any]:
        yield ask

    monkeypatch.setattr(cmd_gc, "ask_all", ask_all)
    monkeypatch.setattr(cmd_gc, "asking_leader", asking_leader)
    save_cluster(tmp_path / "cluster.toml", CONFIG)


@pytest.mark.parametrize(("before", "after", "freed_bytes"), [(500, 400, 110), (500, None, 10), (None, 500, 10)])
def test_what_a_silent_server_stores_is_not_called_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], before: int | None,
    after: int | None, freed_bytes: int,
) -> None:
    looks = iter([{"storage-1": 100, "storage-2": before}, {"storage-1": 90, "storage-2": after}])

    async def ask_all(*_: object) -> Answers:
        return Answers(servers={
            name: GONE if used is None else ServerStatus(1, b"", "", used, 1000, 1)
            for name, used in next(looks).items()
        })

    async def ask(*_: object) -> GarbageReply:
        return GarbageReply(
            gc_epoch=3, candidates=0, due=0, more_candidates=False, quarantined_bytes=0, unconfirmed_bytes=0, deleted=1
        )

    pretend(tmp_path, monkeypatch, ask_all, ask)
    assert main(["gc", str(tmp_path), "--json"]) == 0
    said = capsys.readouterr()
    assert json.loads(said.out)["freed_bytes"] == freed_bytes
    assert ("storage-2 does not answer" in said.err) == (after is None)


@pytest.mark.parametrize("answers", [True, False])
def test_a_round_that_takes_long_is_no_failure_while_the_leader_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], answers: bool
) -> None:
    """One deletes up to a million blocks."""
    rounds: list[CollectGarbage] = []

    async def ask_all(*_: object) -> Answers:
        return Answers()

    async def ask(request: CollectGarbage, timeout_s: float) -> GarbageReply:
        if request.advance:
            rounds.append(request)
        if request.advance or (rounds and not answers):
            raise FsError(Code.TIMEOUT, "no answer")
        return GarbageReply(
            gc_epoch=3, candidates=9, due=9 - len(rounds), more_candidates=False, quarantined_bytes=0,
            unconfirmed_bytes=0, waiting=True,
        )

    pretend(tmp_path, monkeypatch, ask_all, ask)
    assert (main(["gc", str(tmp_path)]) == 0) == answers and len(rounds) == 1
    said = capsys.readouterr()
    assert ("8 due" in said.out) == ("still collecting" in said.err) == answers
