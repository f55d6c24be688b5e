"""Nobody sees what was before, while some mounts go on asking a leader that is none any more."""

from __future__ import annotations

import pytest

from metadata.cover import Cover
from tests.harness import LONG, seed
from tests.noticing import search
from tests.seeded import replayable
from tests.sim.deposed import Split
from tests.unit.client.test_leases import STALE, run

SCHEDULES = 3000 if LONG else 30


def play(number: int) -> None:
    run(number, elections=(3, 10)[number % 2], loss=(0.0, 0.0, 0.1)[number % 3], kind=Split)


@pytest.mark.timeout(3600)
def test_a_deposed_leader_shows_nothing_old() -> None:
    base = seed("deposed")
    for number in range(base, base + SCHEDULES):
        with replayable(number):
            play(number)


def test_doubt_of_an_acknowledgement_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cover, "doubt", lambda self: None)
    search(play, 1000, STALE)
