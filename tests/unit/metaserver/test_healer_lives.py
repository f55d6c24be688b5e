"""No drop takes the last copy of a block in any of the ``healer_lives``, and each ends whole."""

from __future__ import annotations

import pytest

from metadata.server import fleet, losses
from tests.harness import LONG
from tests.seeded import play_schedules, run_seeded
from tests.unit.metaserver.collected_lives import CollectedLife
from tests.unit.metaserver.healer_lives import GROUPS, Life, RottingLife


def _live(seed: int, patch: pytest.MonkeyPatch, kind: type[Life] = Life) -> None:
    patch.setattr(fleet, "group_count", lambda servers: GROUPS)
    patch.setattr(losses, "LOSS_PAGE_BLOCKS", (2, 8, 16, 64)[seed % 4])
    life = kind(seed)
    try:
        run_seeded(seed, life.live)
    except BaseException:
        print(*life.story, sep="\n")
        raise


WEAKER = {
    "a row seems whole although it lacks blocks, or a member does not tell": (Life, 3),
    "a search holds for servers that were away": (Life, 426),
    "a search holds for later rows, or nobody is read instead": (Life, 254),
    "a reading outlasts the processes that took part": (Life, 552),
    "a reading holds for what leaves quarantine later": (RottingLife, 34),
    "deletion waits one epoch only": (CollectedLife, 66),
    "deletion waits for nobody who is out": (CollectedLife, 714),
}


@pytest.mark.parametrize("kind, seed", WEAKER.values(), ids=WEAKER)
def test_lives_in_which_weaker_rules_fail(kind: type[Life], seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """About one in a hundred does. They are to be found anew when the model draws its chances otherwise."""
    _live(seed, monkeypatch, kind)


@pytest.mark.timeout(1800)
def test_random_lives(monkeypatch: pytest.MonkeyPatch) -> None:
    play_schedules("last copies", 500 if LONG else 2, lambda seed: _live(seed, monkeypatch))


@pytest.mark.timeout(1800)
def test_random_lives_with_rot_and_quarantine(monkeypatch: pytest.MonkeyPatch) -> None:
    play_schedules("rotten copies", 300 if LONG else 2, lambda seed: _live(seed, monkeypatch, RottingLife))


@pytest.mark.timeout(1800)
def test_random_lives_with_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    play_schedules("collected copies", 300 if LONG else 1, lambda seed: _live(seed, monkeypatch, CollectedLife))
