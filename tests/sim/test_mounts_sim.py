"""Mounts that change things by themselves are stopped and go on, under one leader after another, and nobody sees what
was before (``tests/sim/mounts_world.py``). Each rule is also taken out once, and the checker must notice."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from types import SimpleNamespace

import pytest
import trio

from fusefs.client.closing import Closing
from fusefs.client.exclusive import Exclusive
from fusefs.client.leases import Leases
from fusefs.client.reader import Reader
from fusefs.client.recalls import Recalls
from fusefs.client.session import Session
from fusefs.client.writeback import WriteBack
from metadata.debts import Debts
from metadata.leases import LeaseTable
from metadata.server.leasing import Leasing
from tests.harness import LONG, seed
from tests.noticing import search
from tests.seeded import replayable, seeds
from tests.sim.checkers import Violation
from tests.sim.mounts_kernel import Kernel
from tests.sim.mounts_world import play
from tests.unit.client.test_leases import nothing

SCHEDULES = 2000 if LONG else 12
SEEDS = 800 if LONG else 200  # for a rule that is missing; most need less than SCHEDULES


def play_all(numbers: Iterable[int], **how: bool) -> Counter[str]:
    counts: Counter[str] = Counter()
    for number in numbers:
        with replayable(number):
            counts.update(play(number, **how))
    return counts


@pytest.mark.timeout(7200)
def test_nothing_stale_is_read_where_mounts_change_things_by_themselves() -> None:
    base = seed("mounts")
    counts = play_all(seeds(base, SCHEDULES))
    print(dict(counts))
    assert counts["local"] > 100 and counts["crossed"] > 0, counts


def test_what_a_mount_has_removed_is_recalled_where_another_one_changes_it() -> None:
    play(567106255)


CROWDED = (1492, 30180, 30236, 43756, 43873, 2820375889)  # each has shown something stale once


@pytest.mark.timeout(7200)
def test_nothing_stale_is_read_where_all_want_the_same_files() -> None:
    base = seed("crowded")
    play_all(CROWDED, crowded=True)
    play_all(seeds(base, SCHEDULES if LONG else 0), crowded=True)


@pytest.mark.timeout(7200)
def test_nothing_stale_is_read_where_leaders_come_and_go_all_the_time() -> None:
    base = seed("unruly")
    play_all(seeds(base, SCHEDULES // 4), unruly=True)


@pytest.mark.timeout(7200)
def test_nothing_stale_is_mapped_where_all_look_at_one_page() -> None:
    base = seed("mapped")
    play_all(seeds(base, SCHEDULES // 2), mapped=True)


def test_a_schedule_is_its_seeds() -> None:
    assert play(1) == play(1) != play(2)


async def test_a_kernel_that_believes_a_name_to_be_missing_shows_that() -> None:
    """As long as the name is being made, so who looks next has it recalled."""

    volume = SimpleNamespace(leased=SimpleNamespace(name_left_s=lambda *_: 0.1))
    kernel = Kernel(None, volume)
    assert kernel.expire((), [(1, b"n")])
    kernel.named(1, b"n", 0)
    assert not kernel.expire((), [(1, b"n")])
    await trio.sleep(0.1)
    assert kernel.expire((), [(1, b"n")])


def without_grace(begin: Callable[[LeaseTable, int, Iterable[int], float], None]) -> Callable[..., None]:
    def begin_at_once(self: LeaseTable, term: int, _sessions: Iterable[int], now_s: float) -> None:
        begin(self, term, [], now_s)

    return begin_at_once


def without_a_look(expire: Callable[..., bool]) -> Callable[..., bool]:
    def shows_nothing(self: Kernel, inos: Collection[int], names: Collection[tuple[int, bytes]] = ()) -> bool:
        expire(self, inos, names)
        return True

    return shows_nothing


def without_a_cover(learn: Callable[..., bool]) -> Callable[..., bool]:
    def learn_any(self: Session, ticket: object, queries: object, reply: object, _held: bool) -> bool:
        return learn(self, ticket, queries, reply, False)

    return learn_any


def without_a_lease_on_each(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leasing, "_grant_each", Leasing.grant)
    patch.setattr(Leasing, "_keep", lambda *_: None)
    patch.setattr("tests.sim.troubles.check_made", lambda *_: None)  # programs are to notice it


def without_waiting_for_writes(patch: pytest.MonkeyPatch) -> None:
    """A read neither waits for writes that are being committed, nor leaves their bytes out."""
    read = Reader.read
    patch.setattr(WriteBack, "written_through", nothing)
    patch.setattr(Reader, "read", lambda self, file, *at, **how: read(self, file, *at, **how | {"placed": file.placed}))


WEAKENINGS: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "lease what a journal has made": without_a_lease_on_each,
    "bring before the acknowledgement": lambda patch: patch.setattr(Exclusive, "recalled", nothing),
    "forget before the acknowledgement": lambda patch: patch.setattr(Kernel, "forget", nothing),
    "recall before showing": lambda patch: patch.setattr(LeaseTable, "seize", lambda *_, **__: []),
    "wait before proposing": lambda patch: patch.setattr(Debts, "unsaid", lambda *_: set()),
    "grace": lambda patch: patch.setattr(LeaseTable, "begin", without_grace(LeaseTable.begin)),
    "tell a new leader what is kept": lambda patch: patch.setattr(LeaseTable, "reclaim", lambda *_: True),
    "show what is written when it is committed": without_waiting_for_writes,
    "late answers": lambda patch: patch.setattr(Leases, "fresh", lambda self, ticket, ino: True),
    "forget once more what was read meanwhile": lambda patch: patch.setattr(
        Recalls, "passes", lambda self, held: any(map(self._claimed, held))
    ),
    "wait for others behind late pages": lambda patch: patch.setattr(Closing, "show", nothing),
    "cover what is mapped": lambda patch: patch.setattr(Session, "_learn", without_a_cover(Session._learn)),
}
RARE: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "forget before the term is named": lambda patch: patch.setattr(Recalls, "forgotten", nothing),
    "look what the kernel shows": lambda patch: patch.setattr(Kernel, "expire", without_a_look(Kernel.expire)),
    "end by a fence": lambda patch: patch.setattr(LeaseTable, "_silence", LeaseTable.drop),
}


# Schedules in which these matter far more often. Seeds that are known to do go stale with each change of the code
AIMED = {
    "grace": {"unruly": True},
    "tell a new leader what is kept": {"unruly": True},
    "show what is written when it is committed": {"crowded": True},
    "forget once more what was read meanwhile": {"mapped": True},
    "wait for others behind late pages": {"mapped": True},
    "cover what is mapped": {"mapped": True},
}


@pytest.mark.timeout(600)
@pytest.mark.parametrize("without", [*WEAKENINGS, *(RARE if LONG else ())])
def test_each_rule_is_needed(without: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (WEAKENINGS | RARE)[without](monkeypatch)
    how = AIMED.get(without, {})
    number, _ = search(lambda number: play(number, **how), SEEDS, Violation)
    monkeypatch.undo()
    play(number, **how)
