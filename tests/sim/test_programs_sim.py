"""What programs are told holds, whatever happens to mounts, leaders and chunk servers (``tests/sim/programs``). Some
rules are also taken out once, and the checkers must notice."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import trio

from fusefs.client.closing import Closing
from fusefs.client.exclusive import Exclusive
from fusefs.client.fileio import FileIO
from fusefs.client.files import File
from fusefs.client.journal import Journal
from fusefs.client.locking import Locking
from fusefs.client.volume import Volume
from fusefs.client.writeback import WriteBack
from tests.harness import LONG
from tests.noticing import search
from tests.seeded import play_schedules
from tests.sim.checkers import Violation
from tests.sim.programs.closing import ClosingLockedShelf, ClosingShelf
from tests.sim.programs.contents import LockedShelf, Shelf
from tests.sim.programs.desk import Desk
from tests.sim.programs.site import Site, play
from tests.sim.programs.tree import Garden
from tests.unit.client.test_leases import nothing

SCHEDULES = 1000 if LONG else 2
DESKS = 1000 if LONG else 10
SEEDS = 200  # for a rule that is missing
DESK_SEEDS = 600  # some of its rules only one schedule in fifty needs


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("harsh", [False, True], ids=["usual", "harsh"])
@pytest.mark.parametrize("kind", [Shelf, Garden, ClosingShelf])
def test_programs_find_what_they_were_told(kind: type[Site], harsh: bool) -> None:
    assert play_schedules("programs", SCHEDULES, lambda number: play(kind, number, harsh))["changes"] > 50


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("harsh", [False, True], ids=["usual", "harsh"])
def test_each_entry_is_a_moment_of_a_program_beside_others(harsh: bool) -> None:
    counts = play_schedules("desk", DESKS, lambda number: {**play(Desk, number, harsh), "desks": 1})
    assert counts["entries judged"] > 10 * counts["entries not judged"]
    assert counts["syncs judged"] > counts["desks"]


@pytest.mark.parametrize("kind", [Shelf, Garden, Desk] if LONG else [Shelf])
def test_a_schedule_is_its_seeds(kind: type[Site]) -> None:
    assert play(kind, 1) == play(kind, 1) != play(kind, 2)


async def at_once(*_: object) -> None:
    """Instead of a sync, or another wait."""


def complete_unless_alone(closing: Closing, file: File) -> None:
    others = [other for other in closing._unwritten if other is not file and closing._sealable(other)]
    if file.private and (closing._journal.takes_data or others):
        closing._journal.complete()


WEAKENINGS: dict[str, tuple[type[Site], Callable[[pytest.MonkeyPatch], None]]] = {
    "bring bytes before the acknowledgement": (Shelf, lambda patch: patch.setattr(Exclusive, "recalled", nothing)),
    "bring names before the acknowledgement": (Garden, lambda patch: patch.setattr(Exclusive, "recalled", nothing)),
    "hand locks over": (LockedShelf, lambda patch: patch.setattr(Locking, "hand_over", lambda *_: None)),
    "write back at a close": (ClosingShelf, lambda patch: patch.setattr(FileIO, "close", at_once)),
    "write back at an unlock": (ClosingLockedShelf, lambda patch: patch.setattr(WriteBack, "conclude", at_once)),
    "ask where a file ends": (Shelf, lambda patch: patch.setattr(Closing, "size", lambda *_: 0)),
    "take open files along": (Garden, lambda patch: patch.setattr(Closing, "seal_open", lambda *_: None)),
    "wait for the journal": (Garden, lambda patch: patch.setattr(Journal, "concerns", lambda *_: False)),
    "leave later bytes alone": (Desk, lambda patch: patch.setattr(Closing, "brings", lambda *_: lambda: False)),
    "keep open files in order": (Desk, lambda patch: patch.setattr(Closing, "_seal_in_order", Closing.seal)),
    "place an append": (Desk, lambda patch: patch.setattr(Closing, "place", Closing.seal)),
    "complete for one file too": (Desk, lambda patch: patch.setattr(Closing, "complete", complete_unless_alone)),
    "sync a file": (Desk, lambda patch: patch.setattr(Volume, "fsync", at_once)),
    "sync the volume": (Desk, lambda patch: patch.setattr(Volume, "syncfs", at_once)),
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

    search(judge, DESK_SEEDS if kind is Desk else SEEDS, Violation)
