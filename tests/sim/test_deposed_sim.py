"""Nobody sees what was before, while some mounts go on asking a leader that is none any more."""

from __future__ import annotations

import pytest
import trio

from fusefs.client.volume import Volume
from metadata import api
from metadata.cover import Doubts
from node.wire.limits import SESSION_RENEW_S
from node.wire.types import ROOT_INO
from tests.harness import LONG, seed
from tests.noticing import search
from tests.seeded import replayable
from tests.sim.deposed import Split, Steady
from tests.unit.client.test_leases import STALE, run, with_two_mounts

SCHEDULES = 3000 if LONG else 20


def play(number: int) -> None:
    run(number, elections=(3, 10)[number % 2], loss=(0.0, 0.0, 0.1)[number % 3], kind=Split)


@pytest.mark.timeout(3600)
def test_a_deposed_leader_shows_nothing_old() -> None:
    base = seed("deposed")
    for number in range(base, base + SCHEDULES):
        with replayable(number):
            play(number)


def test_a_deposed_leader_fails_no_call_by_its_old_term() -> None:
    """A mount learns of a later term while it renounces an earlier one, and names that to a leader who is behind."""
    play(526)


def test_doubt_of_an_acknowledgement_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Doubts, "add", lambda self, inos: None)
    search(play, 1000, STALE)


def test_doubts_of_other_inodes_hold_nobody_up() -> None:
    """A mount that has dropped its leases and asks for nothing is covered in none of its acknowledgements."""

    async def scene(truth: Split, first: Volume, second: Volume) -> None:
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
