"""Nobody sees what was before, while some mounts go on asking a leader that is none any more."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial

import pytest
import trio

from fusefs.client.volume import Volume
from metadata import api
from metadata.cover import Doubts
from node.wire.limits import SESSION_RENEW_S
from node.wire.types import ROOT_INO
from tests.harness import LONG, seed
from tests.noticing import search
from tests.seeded import play_schedules, replayable, seeds
from tests.sim.checkers import Violation
from tests.sim.deposed import Steady, split
from tests.sim.test_beliefs_sim import PLAYS
from tests.unit.client.test_leases import change_here, run, with_two_mounts

SCHEDULES = 3000 if LONG else 20
WHOLE_SCHEDULES = 100 if LONG else 3
SHORT = ("crowded", "two directories", "locks")


def play(number: int) -> None:
    with split():
        run(number, elections=(3, 10)[number % 2], loss=(0.0, 0.0, 0.1)[number % 3])


@pytest.mark.timeout(3600)
def test_a_deposed_leader_shows_nothing_old() -> None:
    base = seed("deposed")
    for number in seeds(base, SCHEDULES):
        with replayable(number):
            play(number)


def play_whole(kind: str, number: int) -> Counter[str]:
    with split() as counts:
        PLAYS[kind](number)
    return counts


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind", PLAYS if LONG else SHORT)
def test_all_holds_for_whole_mounts_beside_deposed_leaders(kind: str) -> None:
    """With their data, locks and kernels; some are fenced while they reach nobody else."""
    assert play_schedules("deposed", WHOLE_SCHEDULES, partial(play_whole, kind))["deposed"]


def test_a_deposed_leader_fails_no_call_by_its_old_term() -> None:
    """A mount learns of a later term while it renounces an earlier one, and names that to a leader who is behind."""

    async def scene(truth: Steady, first: Volume, second: Volume) -> None:
        session = first._session
        await change_here(first, b"a")
        session.exclusive.reclaim_after_s = 0.0  # it tells what it keeps, instead of bringing that
        truth.members.depose()
        await trio.sleep(0.2)
        behind, keep = truth.members.depose().node.term, session.keep

        async def keep_late(inos: Sequence[int], deadline: float) -> None:
            del session.keep
            session.leases.adopt(truth.node.term)
            truth.nursery.start_soon(tell_later, truth)
            await keep(inos, deadline)

        session.keep, session._leader._current = keep_late, 2
        session.leases.adopt(behind)
        await session.renew()
        assert "keep" not in vars(session) and session.leases.term == truth.node.term

    async def tell_later(truth: Steady) -> None:
        await trio.sleep(1.0)
        truth.members.tell(0)

    with_two_mounts(scene, Steady)


def test_doubt_of_an_acknowledgement_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Doubts, "add", lambda self, inos: None)
    search(partial(play_whole, "crowded"), 200, Violation)


def test_doubts_of_other_inodes_hold_nobody_up() -> None:
    """A mount that has dropped its leases and asks for nothing is covered in none of its acknowledgements."""

    async def scene(truth: Steady, first: Volume, second: Volume) -> None:
        inos = [(await second.mknod(ROOT_INO, b"%d" % number, 0o100644, 0, 0, 0)).ino for number in range(50)]
        await first._session.read(*map(api.GetAttr, inos))
        first._session.leases.drop_all()
        truth.node.silent_until_s = trio.current_time() + 1.0  # so no doubt ends
        for ino in inos:
            truth.leasing._send(*truth.leasing.table.recall(first._session.id, (ino,)))
        await trio.sleep(0.5)
        assert all(truth.leasing.doubts.about((ino,)) for ino in inos)
        with trio.fail_after(0.4):
            await second._session.read(api.GetAttr(ROOT_INO))
        await trio.sleep(SESSION_RENEW_S + 1.0)
        assert not truth.leasing.doubts.about(inos), "and they are not kept"

    with_two_mounts(scene, Steady)
