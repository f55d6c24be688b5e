"""Which leases go first."""

from __future__ import annotations

from metadata.holdings import Holdings


def test_what_is_unused_goes_first_until_it_is_granted_again() -> None:
    holdings = Holdings()
    holdings.add(1, (1, 2, 3, 4, 5))
    holdings.unused(1, (5, 4, 3))
    assert holdings.oldest(1, 4) == (5, 4, 3, 1)
    holdings.add(1, (4,))
    holdings.discard(1, 5)
    assert holdings.oldest(1, 9) == (3, 1, 2, 4)


def test_a_word_about_leases_that_are_not_held_leaves_nothing() -> None:
    holdings = Holdings()
    holdings.add(1, (7, 8))
    holdings.add(2, (7,))
    holdings.unused(2, (8, 9))
    holdings.unused(3, (7,))
    assert [holdings.oldest(session, 9) for session in (1, 2, 3)] == [(7, 8), (7,), ()]
    holdings.discard(2, 7)
    holdings.discard(2, 8)
    holdings.add(2, ())
    assert (holdings.holders(7), holdings.holders(8), len(holdings)) == ((1,), (1,), 2)
    assert 2 not in holdings._held and 2 not in holdings._unused, "sessions come and go"


def test_hundreds_of_holders_come_and_go_without_being_copied() -> None:
    holdings = Holdings()
    sessions = [number * 37 % 301 for number in range(1, 301)]
    for session in sessions:
        holdings.add(session, (7,))
    before = holdings.holders(7)
    holdings.discard(sessions[0], 7)
    holdings.add(sessions[0], (7,))
    assert holdings.holders(7) is before
    while sessions:
        assert sorted(holdings.holders(7)) == sorted(sessions)
        holdings.discard(sessions.pop(), 7)
    assert not holdings._holders
