"""What a leader keeps of several sessions at once: what one of them does changes nothing for the others."""

from __future__ import annotations

from functools import partial

import pytest

from metadata.cover import Doubts
from metadata.debts import CROWD, Debts
from metadata.delegations import Delegations

INO = 5


def owing(sessions: int, *, exclusive: bool = False) -> Debts:
    """Each session owes the answer to recall 1, of the same inode."""
    debts = Debts()
    for session in range(1, sessions + 1):
        debts.incur((session, 1), (INO,), (INO,) * exclusive)
    return debts


def test_a_change_waits_for_the_last_who_may_bring_locks() -> None:
    debts = owing(2, exclusive=True)
    assert debts.outstanding(1) == [(1, 1, (INO,))]
    debts.acknowledge(1, 1)
    assert debts.unsaid((INO,), 3) == {(2, 1)}
    debts.acknowledge(2, 1)
    assert not debts.unsaid((INO,), 3)


def test_and_for_who_turns_out_to_have_changes_but_not_for_who_is_recalled_later() -> None:
    debts = owing(1)
    debts.harden(INO)
    debts.incur((2, 1), (INO,), ())
    assert debts.unsaid((INO,), 3) == {(1, 1)}


def test_none_waits_for_what_was_owed_to_an_earlier_leadership() -> None:
    debts = owing(1, exclusive=True)
    debts.wait(debts.on((INO,)), lambda: pytest.fail("it was told that the leadership has ended"))
    debts.clear()
    assert not debts.on((INO,)) and not debts.unsaid((INO,), 3)
    debts.acknowledge(1, 1)


@pytest.mark.parametrize("more_first", [False, True])
def test_who_waits_for_a_crowd_is_called_when_his_own_have_answered(more_first: bool) -> None:
    sessions = CROWD + 2
    for last in range(1, sessions + 1):
        debts, called = owing(sessions), list[int]()
        for asking in (0, last) if more_first else (last, 0):  # who asks does not wait for himself
            debts.wait(debts.on((INO,), asking), partial(called.append, asking))
        for session in set(range(1, sessions + 1)) - {last}:
            debts.acknowledge(session, 1)
        assert called == [last]
        debts.acknowledge(last, 1)
        assert called == [last, 0]


def test_a_delegation_outlasts_that_of_another_session() -> None:
    delegations = Delegations()
    assert delegations.grant(1, INO) and delegations.grant(2, INO)
    assert delegations.release(1, INO)
    assert set(delegations.holders(INO)) == {2}


def test_none_is_granted_before_the_last_exclusive_lock_on_its_way_has_arrived() -> None:
    delegations = Delegations()
    for _ in range(2):
        delegations.pend((INO,))
    for granted in (False, True):
        delegations.unpend((INO,))
        assert delegations.grant(1, INO) is granted


def test_a_round_ends_the_doubts_of_before_it_began_and_no_others() -> None:
    doubts = Doubts()
    doubts.add((INO, INO + 1))
    began = doubts.count
    doubts.add((INO,))
    doubts.end(began)
    assert doubts.about((INO,)) and not doubts.about((INO + 1,))
    doubts.end(doubts.count)
    assert not doubts.about((INO,))
