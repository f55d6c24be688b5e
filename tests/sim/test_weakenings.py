"""The simulator notices what it is for: each weakening is caught, and only by being there."""

from __future__ import annotations

import pytest

from tests.noticing import search
from tests.sim.checkers import Violation
from tests.sim.profile import draw
from tests.sim.run import simulate
from tests.sim.weakenings import WEAKENINGS, Weakening

SEEDS = 150  # most need a few, the rarest about eighty


@pytest.mark.parametrize("weakening", WEAKENINGS, ids=lambda weakening: weakening.name)
def test_a_weakening_is_caught(weakening: Weakening) -> None:
    def weakened(seed: int) -> None:
        profile = weakening.tune(draw(seed))
        with weakening.applied():
            simulate(seed, profile=profile)

    seed, _ = search(weakened, SEEDS, Violation)
    simulate(seed, profile=weakening.tune(draw(seed)))
