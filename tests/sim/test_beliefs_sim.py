"""In all simulations of whole mounts, each believes only what the leader's records allow (``tests/sim/beliefs.py``)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from metadata.server.leasing import Leasing
from tests.harness import LONG, seed
from tests.noticing import search
from tests.seeded import replayable
from tests.sim import crowds, mounts_world, test_moves_sim, test_one_file_sim, test_two_directories_sim
from tests.sim.beliefs import watched
from tests.sim.checkers import Violation
from tests.sim.programs import site
from tests.sim.programs.contents import LockedShelf, Shelf
from tests.sim.programs.tree import Garden
from tests.sim.troubles import judged
from tests.unit.client import test_locks_alone

pytestmark = pytest.mark.skipif(not LONG, reason="looking so often takes too long for a short run")

SCHEDULES = 100

PLAYS: dict[str, Callable[[int], object]] = {
    "mounts": mounts_world.play,
    "crowded": partial(mounts_world.play, crowded=True),
    "unruly": partial(mounts_world.play, unruly=True),
    "one file": partial(crowds.play, scene=test_one_file_sim.scene),
    "moves": partial(crowds.play, scene=test_moves_sim.scene),
    "two directories": partial(crowds.play, scene=test_two_directories_sim.scene),
    "shelf": lambda number: site.play(Shelf, number, bool(number % 2)),
    "locked shelf": lambda number: site.play(LockedShelf, number, bool(number % 2)),
    "garden": lambda number: site.play(Garden, number, bool(number % 2)),
    "locks": lambda seed: judged(seed, partial(test_locks_alone.play, elections=seed % 4, cuts=seed % 3), seed),
}


def play(kind: str, number: int) -> None:
    with watched():
        PLAYS[kind](number)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind", PLAYS)
def test_mounts_believe_only_what_the_leader_records(kind: str) -> None:
    base = seed("beliefs")
    for number in range(base, base + SCHEDULES):
        with replayable(number):
            play(kind, number)


@pytest.mark.timeout(600)
def test_it_is_noticed_where_a_full_leader_only_shares_what_was_made(monkeypatch: pytest.MonkeyPatch) -> None:
    keep = Leasing._keep
    monkeypatch.setattr(Leasing, "_keep", lambda self, session, made: self._node.full or keep(self, session, made))
    monkeypatch.setattr("tests.sim.troubles.check_made", lambda *_: None)
    _, error = search(partial(play, "one file"), SCHEDULES, Violation)
    assert "recalled before others see it" in str(error)
