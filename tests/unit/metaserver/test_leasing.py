"""Single conditions of the leader's leases, without which a mount would show what is old, or be fenced for nothing."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from metadata import api
from metadata.grace import Grace
from metadata.server.leasing import NOTHING, Leasing, concerned
from metadata.state.machine import Outcome
from node.wire.errors import Code
from node.wire.limits import GRACE_LONGER_S, GRACE_REPEATED_S

from .test_exclusive import ATTR, INO, A, B, C, give, leading

CHMOD = api.Submit(A, 1, 1, (api.SetAttr(INO, mode=0o644),), lease=True, lease_term=2)
GIVING: Any = SimpleNamespace(request=replace(CHMOD, journal=True, gives=(INO,)))
FAILED = Outcome(api.SubmitReply((api.Failed(Code.NO_SPACE),)))


def sent_by(leasing: Leasing) -> list[tuple[bytes, tuple[int, ...]]]:
    """Where recalls go from now on, and of what."""
    sent: list[tuple[bytes, tuple[int, ...]]] = []

    def notify(peer: bytes, recall: Any) -> bool:
        sent.append((peer, recall.inos))
        return True

    leasing._notify = notify
    return sent


def answered(leasing: Leasing, result: api.Result) -> api.ReadReply:
    """A question of A's about INO, which wants a lease and a delegation."""
    replies: list[api.ReadReply] = []
    call: Any = type("Call", (), {"reply": staticmethod(replies.append)})()
    call.request = api.Read(A, (api.GetAttr(INO),), lease=True, delegate=True)
    leasing._machine.sharable = lambda ino, session: True
    leasing.answer(call, (result,), [INO], confirmed=True)
    return replies[0]


def test_nothing_of_one_leadership_counts_in_the_next() -> None:
    table, fired = leading().table, list[int]()
    assert give(table, A) and table.grant(B, [8], 5.0)
    table.change((8, 9), B, 1)
    table.wait_paid({table.seize([INO], C, 5.0)[0][:2]}, lambda: fired.append(1), [INO])
    table.pend(C, [10])
    table.wait_applied(10, lambda: fired.append(2), [11])
    table.lapse(11.0)
    assert table.unfenced() == [A]
    table.end()
    assert not table.grant(C, [INO], 11.0), "who does not lead recalls nothing"
    table.begin(3, [], 11.0)
    assert not table.unfenced() and not table.lapsed and not any(map(table.may_hold, (A, B)))
    assert table.grant(A, range(INO, 12), 11.0) and not table.own(A, range(INO, 12), 11.0)
    table.pend(A, [10])
    table.unpend(A, [10])
    assert not fired


@pytest.mark.parametrize("lowest_unacked", [5, 6])
def test_a_change_is_known_to_its_maker_when_it_is_below_his_lowest(lowest_unacked: int) -> None:
    table = leading().table
    assert table.grant(A, [INO], 0.0)
    table.change((INO,), A, 5)
    table.settle(A, lowest_unacked)
    assert bool(table.demand([INO], B)) == (lowest_unacked == 5)


def test_who_shows_no_old_view_after_one_change_may_after_the_next() -> None:
    table = leading().table
    assert table.grant(A, [INO], 0.0)
    table.change((INO,), A, 1, settled=[INO])
    table.change((INO,), A, 2)
    assert table.demand([INO], B)


def test_a_recall_from_one_says_nothing_of_what_another_has_changed() -> None:
    table = leading().table
    assert table.grant(A, [INO], 0.0)
    table.change((INO,), A, 1)
    table.recall(B, (INO,))
    assert [recall[0] for recall in table.demand([INO], C)] == [A]


def test_who_has_a_lease_is_told_that_its_inode_has_gone() -> None:
    table = leading().table
    assert table.grant(A, [INO], 0.0)
    table.freed([INO], B)
    assert [recall[0] for recall in table.change((INO,), B, 1)] == [A]


def test_what_is_kept_is_owed_for_as_long_as_any_lease() -> None:
    """Not for ever, although its mount was granted nothing."""
    table = leading(A).table
    assert table.reclaim(A, [INO], 0.0)
    table.grace.clear(A)
    table.seize([INO], B, 1.0)
    assert table.lapse(100.0) == [A] and table.unfenced() == [A]


def test_who_brings_something_early_does_not_shorten_grace() -> None:
    grace = Grace()
    grace.begin([A, B], 2 * GRACE_LONGER_S)
    assert grace.taking_over(A, 0.0)
    grace.lapse(GRACE_LONGER_S)
    assert not grace.overdue(), "the leases of B still stand"


def test_grace_lasts_for_locks_that_are_new_and_for_none_of_who_has_named_the_term() -> None:
    grace = Grace()
    grace.begin([A], 1.0)
    for now_s in (0.0, GRACE_REPEATED_S, 2 * GRACE_REPEATED_S):
        assert grace.locks_came(A, now_s)
        grace.locks_answered(A, now_s, new=True, slowly=False)
    assert grace.locks_came(B, now_s)
    grace.lapse(now_s + GRACE_LONGER_S)
    assert list(grace.overdue()) == [A]


def test_nothing_is_granted_that_could_not_be_taken_back() -> None:
    leasing = leading()
    assert leasing.grant(B, [INO]) == NOTHING, "there is no way to it"
    leasing._machine.session = lambda ident: None
    assert leasing.grant(A, [INO]) == NOTHING, "it has ended"


def test_a_full_member_grants_nothing_exclusively() -> None:
    leasing = leading()
    leasing._node.full = True
    reply = answered(leasing, api.AttrResult(ATTR))
    assert (reply.lease_term, reply.shared, reply.delegated) == (2, None, ())
    assert not leasing.table.others_own(B) and not leasing.table.delegations.holders(INO)


def test_there_is_no_lease_on_a_number_that_is_no_inodes() -> None:
    assert not answered(leading(), api.Failed(Code.STALE)).lease_term


def test_only_leases_of_this_leader_cover_a_question_or_are_renewed() -> None:
    leasing = leading()
    for term in (1, 2):
        assert leasing.covers(api.Read(A, (api.GetAttr(INO),), lease_term=term, covered=True)) == (term == 2)
        leasing.renewed(A, term)
        assert leasing.table.may_hold(A) == (term == 2)


def test_a_recall_follows_its_session_to_another_connection() -> None:
    leasing = leading()
    sent = sent_by(leasing)
    leasing.table.recall(A, (INO,))
    leasing.hear(SimpleNamespace(peer=b"new"), A, 2)
    assert sent == [(b"new", (INO,))]


def test_what_a_journal_has_made_is_its_mounts_alone_whatever_it_is_answered() -> None:
    leasing = leading()
    leasing.applied(Outcome(api.SubmitReply((api.Made(ATTR, False),)), touched=(INO,), session=A, journal=True))
    assert [recall[0] for recall in leasing.table.seize([INO], B, 0.0)] == [A]


def test_a_file_that_was_made_is_leased_although_its_directory_has_changed_since() -> None:
    made = api.Made(ATTR, False, replace(ATTR, ino=INO + 1))
    reply = leading().submitted(CHMOD, (made,), (INO, INO + 1), late=True)
    assert reply.lease_term == 2 and reply.results == (api.Made(ATTR, False),)


def test_what_was_to_be_given_back_with_a_batch_that_fails_is_recalled() -> None:
    leasing = leading()
    sent = sent_by(leasing)
    leasing.grant(A, [INO])
    leasing.given(GIVING, lambda *_: None)(GIVING, FAILED, None)
    assert sent == [(b"A", (INO,))]


def test_who_holds_nothing_owes_nothing_for_what_he_gives_back() -> None:
    leasing = leading()
    leasing.given(GIVING, lambda *_: None)(GIVING, FAILED, None)
    assert not leasing.table.debts.recalls


def test_an_exclusive_lock_waits_for_the_shared_ones_that_others_have_granted() -> None:
    leasing = leading()
    assert leasing.table.grant(A, [INO], 0.0) and leasing.table.delegate(A, INO)
    about = concerned([api.Lock(INO, 1, True, 0, 0, True)], lambda *_: 0)
    assert leasing.withholds(SimpleNamespace(), about, B, lambda *_: None)
