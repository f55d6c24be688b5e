"""What programs are told holds, whatever happens to mounts, leaders and chunk servers (``tests/sim/programs``). Some
rules are also taken out once, and the checkers must notice."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from fusefs.client.closing import Closing
from fusefs.client.exclusive import Exclusive
from fusefs.client.journal import Journal
from fusefs.client.locking import Locking
from tests.harness import LONG
from tests.noticing import search
from tests.seeded import play_schedules
from tests.sim.checkers import Violation
from tests.sim.programs.contents import LockedShelf, Shelf
from tests.sim.programs.site import Site, play
from tests.sim.programs.tree import Garden
from tests.unit.client.test_leases import nothing

SCHEDULES = 1000 if LONG else 2
SEEDS = 200  # for a rule that is missing


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("harsh", [False, True], ids=["usual", "harsh"])
@pytest.mark.parametrize("kind", [Shelf, Garden])
def test_programs_find_what_they_were_told(kind: type[Site], harsh: bool) -> None:
    assert play_schedules("programs", SCHEDULES, lambda number: play(kind, number, harsh))["changes"] > 50


@pytest.mark.parametrize("kind", [Shelf, Garden] if LONG else [Shelf])
def test_a_schedule_is_its_seeds(kind: type[Site]) -> None:
    assert play(kind, 1) == play(kind, 1) != play(kind, 2)


WEAKENINGS: dict[str, tuple[type[Site], Callable[[pytest.MonkeyPatch], None]]] = {
    "bring bytes before the acknowledgement": (Shelf, lambda patch: patch.setattr(Exclusive, "recalled", nothing)),
    "bring names before the acknowledgement": (Garden, lambda patch: patch.setattr(Exclusive, "recalled", nothing)),
    "hand locks over": (LockedShelf, lambda patch: patch.setattr(Locking, "hand_over", lambda *_: None)),
    "ask where a file ends": (Shelf, lambda patch: patch.setattr(Closing, "size", lambda *_: 0)),
    "take open files along": (Garden, lambda patch: patch.setattr(Closing, "seal_open", lambda *_: None)),
    "wait for the journal": (Garden, lambda patch: patch.setattr(Journal, "concerns", lambda *_: False)),
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("without", WEAKENINGS)
def test_each_rule_is_needed(without: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kind, weaken = WEAKENINGS[without]
    weaken(monkeypatch)

    def judge(number: int) -> None:
        try:
            play(kind, number)
        except* trio.TooSlowError:
            print(f"seed {number}: a program waits for ever, which is no word of the checkers")

    search(judge, SEEDS, Violation)
