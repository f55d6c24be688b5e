"""Who wants an inode in turns: short ones are served without leases, long ones with them."""

from __future__ import annotations

import pytest

from metadata.leases import LeaseTable
from metadata.sharing import turns
from metadata.sharing.turns import LONG, LONG_S

A, B, C = 1, 2, 3
INO = 7
COOL_S, CONTEND_S = 1.0, 0.3


@pytest.fixture
def table() -> LeaseTable:
    made = LeaseTable(10.0, 0.5, 100, cool_s=COOL_S, contend_s=CONTEND_S)
    made.begin(1, [], 0.0)
    return made


def owns(table: LeaseTable, session: int, now_s: float = 0.0) -> bool:
    """Have INO granted; return whether exclusively."""
    return table.grant(session, [INO], now_s) and not table.own(session, [INO], now_s)


def seize(table: LeaseTable, session: int, now_s: float = 0.0) -> None:
    """What others have exclusively is recalled for a change, and acknowledged."""
    for owner, number, _ in table.seize([INO], session, now_s):
        table.debts.acknowledge(owner, number)


def claim(table: LeaseTable, session: int, now_s: float = 0.0) -> None:
    """The same by who wants to have all of it."""
    for owner, number, _ in table.claim([INO], session, now_s):
        table.debts.acknowledge(owner, number)


def let_a_turn_be_long(table: LeaseTable) -> None:
    """B has wanted what A has, and goes on with it alone."""
    assert owns(table, A)
    seize(table, B)
    for _ in range(LONG - 1):
        table.come([INO], B, 0.0)
        assert not owns(table, B)
    table.come([INO], B, 0.0)
    assert owns(table, B)


def test_who_asks_and_asks_has_it_exclusively_before_it_has_cooled_down(table: LeaseTable) -> None:
    let_a_turn_be_long(table)


def test_short_turns_end_nothing(table: LeaseTable) -> None:
    assert owns(table, A)
    seize(table, B)
    for turn in range(4 * LONG):
        for _ in range(LONG // 2):
            table.come([INO], (A, B)[turn % 2], 0.0)
        assert not owns(table, C)
        table.drop(C)


def test_what_is_counted_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "ROWS_MAX", 10)
    known = turns.Turns()
    for ino in range(100):
        known.come(ino, A, 0.0)
    assert 0 < len(known._row) <= 10


def test_where_turns_are_long_the_next_one_has_it_at_once(table: LeaseTable) -> None:
    let_a_turn_be_long(table)
    now_s = 0.0
    for turn in range(9):
        now_s += 0.9 * LONG_S
        claim(table, (A, B)[turn % 2], now_s)
        assert owns(table, (A, B)[turn % 2], now_s), "each turn shows that they are long still"
    now_s += 1.1 * LONG_S
    seize(table, B, now_s)
    assert not owns(table, B, now_s), "nobody knows whether they are by now"


def test_who_comes_in_the_middle_of_a_long_turn_does_not_get_it(table: LeaseTable) -> None:
    let_a_turn_be_long(table)
    claim(table, A)
    table.interrupted([INO], 0.0)  # B has locks on it
    assert not owns(table, A) and owns(table, A, COOL_S)


def test_who_only_looks_does_not_keep_a_writer_from_it_for_long(table: LeaseTable) -> None:
    let_a_turn_be_long(table)
    for owner, number, _ in table.seize([INO], C, 0.0, reading=True):
        table.debts.acknowledge(owner, number)
    assert not owns(table, C)


def test_a_directory_is_leased_to_who_asks_and_asks(table: LeaseTable) -> None:
    for session in (A, B):
        assert table.grant(session, [INO], 0.0)
    table.contend([INO], A, 0.0)
    table.contend([INO], B, 0.0)
    for _ in range(LONG - 1):
        table.come([INO], B, 0.0)
        assert not table.grant(B, [INO], 0.0)
    table.come([INO], B, 0.0)
    assert table.grant(B, [INO], 0.0)
    table.contend([INO], A, 0.0)
    assert table.grant(B, [INO], 0.0), "where turns are long they are worth a recall"
    table.contend([INO], B, LONG_S)
    table.contend([INO], A, LONG_S)
    assert not table.grant(B, [INO], LONG_S)


def test_one_request_counts_once_however_often_it_names_an_inode(table: LeaseTable) -> None:
    assert owns(table, A)
    seize(table, B)
    table.come([INO] * LONG, B, 0.0)
    assert not owns(table, B)


def test_who_is_the_first_to_take_an_inode_may_claim_it(table: LeaseTable) -> None:
    assert owns(table, A)
    seize(table, B)
    claim(table, C)
    assert not owns(table, C)
    claim(table, B)
    assert owns(table, B)
    seize(table, A)
    claim(table, A)
    assert not owns(table, A), "now it goes to and fro"


def contest(table: LeaseTable, changes: int, requests: dict[int, int]) -> bool:
    """A and B change a directory in turns; before each change the sessions come with so many requests, never in a row.
    Return whether it is leased to anybody meanwhile."""
    assert table.grant(C, [INO], 0.0)
    table.contend([INO], B, 0.0)
    for change in range(changes):
        table.contend([INO], (A, B)[change % 2], 0.0)
        for request in range(max(requests.values())):
            for session in [session for session, count in requests.items() if request < count]:
                table.come([INO], session, 0.0)
        if table.grant(C, [INO], 0.0):
            return True
    return False


def test_who_work_below_a_contended_directory_get_leases_on_it(table: LeaseTable) -> None:
    assert contest(table, turns.PASSING, {C: turns.RECALL_COST + 1, C + 1: turns.RECALL_COST + 1})


def test_not_where_each_lease_would_be_recalled_before_it_pays(table: LeaseTable) -> None:
    assert not contest(table, 200, {C: turns.RECALL_COST, C + 1: turns.RECALL_COST})


def test_nor_for_what_the_changes_themselves_ask(table: LeaseTable) -> None:
    assert not contest(table, 200, {A: LONG, B: LONG})
    table.lapse(2 * CONTEND_S)
    assert not table._turns._passing
