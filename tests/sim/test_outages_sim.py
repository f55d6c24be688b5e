"""All simulations of whole mounts once more, while messages of one kind are lost (``tests/sim/outages.py``)."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from functools import partial

import pytest

from node.wire.limits import REQUEST_TIMEOUT_S
from tests.harness import LONG
from tests.seeded import play_schedules
from tests.sim import test_beliefs_sim
from tests.sim.beliefs import watched
from tests.sim.outages import NoRoom, Outages, Refusals, lossy
from tests.sim.troubles import judged
from tests.unit.client import test_locks_alone, test_locks_delegated

SCHEDULES = 100 if LONG else 1
PLAYS = test_beliefs_sim.PLAYS | {
    "locks": lambda seed: judged(seed, partial(test_locks_alone.play, elections=seed % 4, loss=0.01), seed),
    "readers": lambda seed: judged(seed, partial(test_locks_delegated.play, elections=seed % 4, loss=0.01), seed),
}
SHORT = ("crowded", "locks")
# Their programs expect no failure
TRUSTING = ("one file", "given back", "closed file", "shared log", "moves", "two directories", "access lists")
HASTY = ("mounts", "crowded", "unruly", "locks", "readers")  # the others' checkers go by their own time-outs
PATIENT = ("mounts", "crowded", "unruly", "garden", "shelf", "locked shelf")  # their programs expect a full disk
TIMEOUTS_S = (2.0, 4.0, REQUEST_TIMEOUT_S)


def play(kind: str, number: int, trouble: type[Outages] = Outages) -> Counter[str]:
    """One schedule, every tenth with a look at what mounts believe; return the outages of each kind."""
    timeout_s = TIMEOUTS_S[number % len(TIMEOUTS_S)] if kind in HASTY else 0.0
    with lossy(number, brief=kind in TRUSTING, timeout_s=timeout_s, trouble=trouble) as counts:
        with watched() if number % 10 == 7 else nullcontext():
            PLAYS[kind](number)
    return counts


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind", PLAYS if LONG else SHORT)
def test_all_holds_while_one_kind_of_message_is_lost(kind: str) -> None:
    assert play_schedules("outages", SCHEDULES, partial(play, kind))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind", PLAYS if LONG else SHORT)
def test_all_holds_while_servers_refuse_mounts(kind: str) -> None:
    assert play_schedules("refusals", SCHEDULES, partial(play, kind, trouble=Refusals))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind", PATIENT if LONG else PATIENT[-1:])
def test_all_holds_while_the_log_takes_nothing(kind: str) -> None:
    assert play_schedules("no room", SCHEDULES, partial(play, kind, trouble=NoRoom))
