"""Exclusive leases in the leader's table: who gets one, what it takes to end one, who waits for that."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from metadata import api
from metadata.leases import LeaseTable
from metadata.server.leasing import NOTHING, Concerned, Leasing, concerned
from metadata.sharing.turns import LONG
from metadata.state.machine import Outcome
from node.wire.errors import Code, FsError
from node.wire.limits import RECALLS_BITS

A, B, C = 1, 2, 3
INO = 7
ATTR = api.Attr(INO, 0o100644, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1)


@pytest.fixture
def table() -> LeaseTable:
    made = LeaseTable(10.0, 0.5, 100, cool_s=1.0, contend_s=0.3)
    made.begin(1, [], 0.0)
    return made


def give(table: LeaseTable, session: int, now_s: float = 0.0) -> bool:
    """Grant INO; return whether exclusively."""
    assert table.grant(session, [INO], now_s)
    return table.own(session, [INO], now_s) == ()


def test_only_who_is_alone_has_it_exclusively(table: LeaseTable) -> None:
    assert give(table, A)
    assert not table.grant(B, [INO], 0.0), "whoever asks has it recalled first"
    ((session, number, inos),) = table.seize([INO], B, 0.0)
    assert (session, inos) == (A, (INO,))
    assert table.debts.unsaid([INO], B) == {(A, number)} and not table.debts.unsaid([INO], A)
    assert not table.grant(B, [INO], 0.0)
    table.debts.acknowledge(A, number)
    assert not table.debts.unsaid([INO], B)
    assert not give(table, B), "an inode that two want cools down"
    assert give(table, B, 1.5)


def test_what_is_given_back_is_recalled_until_it_was_brought(table: LeaseTable) -> None:
    assert give(table, A)
    (_, before, _) = table.recall(A, (INO,))  # on its way when A gave it back by itself
    (_, other, _) = table.recall(A, (INO, 8))
    fired: list[int] = []
    session, number, inos = table.give(A, (INO,), 0.0)
    table.debts.wait(table.debts.on([INO], B), lambda: fired.append(1))
    assert not table.grant(B, [INO], 0.0) and not table.grant(A, [INO], 0.0)
    table.given(session, number, inos)
    assert not fired and table.debts.outstanding(A) == [(A, other, (INO, 8))], "of 8 nothing was said"
    table.debts.acknowledge(A, other)
    assert fired and before != number


def test_an_acknowledgement_of_an_earlier_leaders_recall_is_none_of_a_later_one(table: LeaseTable) -> None:
    assert give(table, A)
    _, late, _ = table.recall(A, (INO,))
    table.end()
    table.begin(2, [], 0.0)
    assert give(table, A)
    table.recall(A, (INO,))
    table.debts.acknowledge(A, late)
    assert table.debts.unsaid([INO], B)


def test_what_is_given_back_twice_at_a_time_is_owed_once(table: LeaseTable) -> None:
    assert give(table, A)
    session, number, inos = table.give(A, (INO, 8, INO), 0.0)
    assert inos == (INO, 8)
    table.debts.acknowledge(session, number)
    assert not table.debts.on([INO, 8], B) and give(table, A)


def test_who_owes_what_it_gave_back_does_not_owe_it_for_ever(table: LeaseTable) -> None:
    assert not table.may_hold(A)
    assert give(table, A)
    assert table.may_hold(A)
    table.give(A, (INO,), 0.0)
    assert table.lapse(100.0) == [A] and table.unfenced() == [A] and table.may_hold(A)
    table.fenced(A)
    assert not table.debts.on([INO], B) and not table.may_hold(A)


def test_who_gave_it_back_may_have_it_again_and_others_share_it(table: LeaseTable) -> None:
    assert give(table, A)
    table.given(*table.give(A, (INO,), 0.0))
    assert not give(table, B, 0.01)
    table.drop(B)
    assert give(table, A, 0.02)
    (recall,) = table.seize([INO], B, 0.03)
    table.debts.acknowledge(*recall[:2])
    assert not give(table, A, 0.04), "by now two want it"


def test_a_shared_lease_becomes_exclusive_when_the_others_are_gone(table: LeaseTable) -> None:
    assert table.grant(A, [INO], 0.0) and table.grant(B, [INO], 0.0)
    assert table.own(A, [INO], 0.0) == (INO,)
    table.drop(B)
    assert table.own(A, [INO], 0.0) == ()


def test_what_another_has_changed_and_may_not_know_yet_is_shared(table: LeaseTable) -> None:
    """Its answer would be old when it arrives, if somebody changed the inode alone meanwhile."""
    assert table.grant(A, [8], 0.0)
    assert not table.change((INO,), A, 5, settled=[INO]) and not table.demand([INO], B)
    assert not give(table, B)
    table.settle(A, 6)
    assert give(table, B)


def test_who_may_not_know_yet_what_he_changed_is_told_of_the_next_change(table: LeaseTable) -> None:
    """Whatever he holds: the answer that is on its way to him is old by now."""
    assert table.grant(A, [8], 0.0)
    assert not table.change((INO,), A, 5, settled=[INO])
    ((session, _, inos),) = table.change((INO,), B, 3)
    assert (session, inos) == (A, (INO,))
    assert not table.change((INO,), B, 4), "once"


def test_who_is_given_it_twice_has_it_once(table: LeaseTable) -> None:
    assert give(table, A) and give(table, A)
    table.debts.acknowledge(*table.recall(A, (INO,))[:2])
    assert not table.others_own(B)


def test_nothing_is_given_while_a_mutation_is_under_way(table: LeaseTable) -> None:
    table.pend(B, [INO])
    assert not give(table, A)
    table.unpend(B, [INO])
    assert give(table, A)
    table.pend(A, [INO])
    assert give(table, A), "its own does not matter"


def test_who_waits_for_a_mutation_is_called_when_it_is_applied(table: LeaseTable) -> None:
    fired: list[int] = []
    table.pend(A, [INO])
    table.pend(B, [INO])
    assert table.applying([5, INO]) == INO
    table.wait_applied(INO, lambda: fired.append(1))
    table.unpend(A, [INO])
    assert not fired
    table.unpend(B, [INO])
    assert fired and not table.applying([INO])


def test_the_end_of_a_mutation_of_an_earlier_leadership_ends_no_other(table: LeaseTable) -> None:
    table.pend(A, [INO])
    table.end()
    table.begin(2, [], 0.0)
    table.pend(B, [INO])
    table.unpend(A, [INO, 8])
    assert table.applying([INO]) == INO
    table.unpend(B, [INO])
    assert not table.applying([INO])


def test_time_alone_does_not_end_it(table: LeaseTable) -> None:
    give(table, A)
    table.grant(A, [8], 0.0)
    assert table.lapse(11.0) == [] and table.unfenced() == []
    ((_, number, _),) = table.seize([INO], B, 11.0)
    table.debts.wait({(A, number)}, lambda: fired.append(1))
    fired: list[int] = []
    assert table.unfenced() == [A], "somebody wants it: it has to be fenced"
    table.lapse(12.0)
    assert not fired and table.debts.unsaid([INO], B)
    table.fenced(A)
    assert fired and not table.debts.unsaid([INO], B) and table.unfenced() == []


def test_an_exclusive_lease_stands_while_others_of_the_session_end(table: LeaseTable) -> None:
    """Who waited for one of those is answered at that very moment, and may look at the other inode too."""
    give(table, A)
    table.grant(A, [8], 0.0)
    _, number, _ = table.recall(A, (8,))
    granted: list[bool] = []
    table.debts.wait({(A, number)}, lambda: granted.append(table.grant(B, [INO], 11.0)))
    assert table.lapse(11.0) == [A] and granted == [False]
    assert table.held(A) == 1 and [recall[0] for recall in table.seize([INO], B, 11.0)] == [A]


def test_what_somebody_silent_has_is_free_when_its_session_ends(table: LeaseTable) -> None:
    give(table, A)
    table.lapse(11.0)
    assert not table.grant(B, [INO], 11.0)
    table.ended(A)
    assert give(table, B, 11.0)


def test_who_comes_back_while_a_fence_is_on_its_way_is_granted_nothing(table: LeaseTable) -> None:
    give(table, A)
    ((_, number, _),) = table.seize([INO], B, 1.0)
    table.lapse(11.0)
    assert table.unfenced() == [A]
    table.prolong(A, 12.0)
    table.debts.acknowledge(A, number)
    assert not table.grant(A, [8], 12.0) and table.unfenced() == [A]
    table.fenced(A)
    assert table.grant(A, [8], 12.0) and table.unfenced() == []


def test_who_comes_back_in_time_is_not_fenced(table: LeaseTable) -> None:
    give(table, A)
    table.lapse(11.0)
    table.prolong(A, 12.0)
    ((_, number, _),) = table.seize([INO], B, 12.0)
    table.lapse(13.0)
    assert table.unfenced() == []
    table.debts.acknowledge(A, number)
    assert not table.debts.unsaid([INO], B)


def test_a_debt_that_outlives_the_lease_leads_to_a_fence(table: LeaseTable) -> None:
    give(table, A)
    table.seize([INO], B, 1.0)
    table.lapse(11.0)
    assert table.unfenced() == [A] and table.debts.unsaid([INO], B)


def test_who_does_not_answer_is_waited_for_by_the_margin_longer(table: LeaseTable) -> None:
    assert table.grant(A, [INO], 0.0)
    table.change((INO,), B, 1)
    assert not table.lapse(10.4) and table.debts.on([INO], B)
    assert table.lapse(10.5) == [A] and not table.debts.on([INO], B)


def test_grace_ends_with_a_fence_for_who_did_not_come(table: LeaseTable) -> None:
    table.end()
    table.begin(2, [A, B], 100.0)
    fired: list[int] = []
    table.grace.wait(lambda: fired.append(1))
    table.grace.clear(B)
    table.lapse(110.0)
    assert table.in_grace and table.unfenced() == [] and not fired
    assert not table.grant(B, [INO], 110.0), "A may still have it"
    table.lapse(110.6)
    assert table.in_grace and table.unfenced() == [A]
    table.fenced(A)
    assert not table.in_grace and fired
    table.end()
    table.begin(3, [A, B], 200.0)
    assert table.in_grace and table.unfenced() == [], "each leadership waits anew"


def test_others_own(table: LeaseTable) -> None:
    assert not table.others_own(A)
    give(table, A)
    assert not table.others_own(A) and table.others_own(B)
    table.seize([INO], B, 0.0)
    assert table.others_own(B), "it has not said yet what it changed"


def test_what_a_mutation_is_about() -> None:
    names = {(1, b"a"): 10, (1, b"b"): 11}

    def child(parent: int, name: bytes) -> int:
        return names.get((parent, name), 0)

    assert concerned([api.Make(1, b"a", 0o100644, 0, 0)], child) == Concerned((1,), (), (), (1,))
    assert concerned([api.Make(1, b"a", 0o100644, 0, 0, exclusive=False)], child) == Concerned((1, 10), (1,), (), (1,))
    assert concerned([api.Remove(1, b"b")], child) == Concerned((1, 11), (1,), (), (1,))
    assert concerned([api.Rename(1, b"a", 2, b"c")], child) == Concerned((1, 10, 2), (1, 2), (), (1, 2))
    moved = [api.Rename(1, b"a", 2, b"c"), api.Remove(2, b"c")]
    about = concerned(moved, child)
    assert about == Concerned((1, 10, 2), (1, 2), (), (1, 2)), "names are as the operation before left them"
    assert concerned([api.Link(12, 1, b"z"), api.SetAttr(13, mode=0)], child) == Concerned((12, 1, 13), (), (), (1,))
    assert concerned([api.CloneRange(1, 0, 2, 0, 5)], child) == Concerned((1, 2), (), (1, 2))
    written = [api.Commit(1, (), 0, 0, 0), api.PunchHole(2, 0, 1), api.SetAttr(3, size=0), api.SetAttr(4, mtime_ns=1)]
    assert concerned(written, child) == Concerned((1, 2, 3, 4), (), (1, 2, 3, 4))


def test_who_changes_bytes_waits_for_those_that_others_are_giving_back() -> None:
    """Once: what they are asked for meanwhile is of the same time."""
    node: Any = SimpleNamespace(core=SimpleNamespace(term=1), running_s=0.0, full=False)
    leasing = Leasing(node, SimpleNamespace(sessions=list), lambda *_: True)
    leasing.begin()
    table = leasing.table
    calls: list[tuple[Any, bool]] = []

    def again(call: Any, *, told: bool = False) -> None:
        calls.append((call, told))

    def withheld(op: api.Op, session: int) -> bool:
        call: Any = SimpleNamespace(expired=False)
        return leasing.withholds(call, concerned([op], lambda *_: 0), session, again)

    for session in (A, B, C):
        assert table.grant(session, [INO], 0.0)
    recall = table.recall(A, (INO,))
    assert not withheld(api.SetAttr(INO, mode=0), B), "bytes have nothing to do with it"
    assert not withheld(api.SetAttr(INO, size=0), A), "its own come in order"
    assert withheld(api.SetAttr(INO, size=0), B)
    table.recall(C, (INO,))
    assert not calls
    table.debts.acknowledge(*recall[:2])
    assert [told for _, told in calls] == [True]


def test_a_change_that_waited_for_longer_than_its_client_is_not_made() -> None:
    """Its program was told that it failed, and may have gone on in another way."""
    node: Any = SimpleNamespace(core=SimpleNamespace(term=1), running_s=0.0, full=False)
    leasing = Leasing(node, SimpleNamespace(sessions=list), lambda *_: True)
    leasing.begin()
    made: list[Any] = []
    failed: list[FsError] = []
    assert leasing.table.grant(A, [INO], 0.0)
    recall = leasing.table.recall(A, (INO,))
    late: Any = SimpleNamespace(expired=True, fail=failed.append)
    early: Any = SimpleNamespace(expired=False)
    about = concerned([api.SetAttr(INO, size=0)], lambda *_: 0)
    for call in (late, early):
        assert leasing.withholds(call, about, B, lambda call, **_: made.append(call))
    leasing.table.debts.acknowledge(*recall[:2])
    assert made == [early]
    assert [error.code for error in failed] == [Code.TIMEOUT]


def leading(*sessions: int) -> Leasing:
    """In term 2, and in grace for these. INO is as ATTR says."""
    node: Any = SimpleNamespace(core=SimpleNamespace(term=2), running_s=0.0, full=False)
    machine: Any = SimpleNamespace(
        sessions=lambda: [SimpleNamespace(id=session) for session in sessions],
        session=lambda ident: ident,
        locked=lambda inos: (),
        query=lambda queries: (api.AttrResult(ATTR),),
    )
    leasing = Leasing(node, machine, lambda *_: True)
    leasing.begin()
    leasing._peers[A] = b"A"
    return leasing


def test_who_waits_in_a_directory_keeps_his_place_at_what_he_moves() -> None:
    """Else others would queue for that or get it alone; and while he waits for them, queue in the directory."""
    leasing, directory, tried = leading(), INO + 1, list[int]()
    table = leasing.table

    def withheld(op: api.Op, session: int) -> bool:
        call: Any = SimpleNamespace(expired=False)
        return leasing.withholds(call, concerned([op], lambda *_: INO), session, lambda call: tried.append(session))

    table.pend(C, [directory])
    assert withheld(api.Rename(directory, b"old", directory, b"new", 0), A)
    assert not give(table, B), "it is nobody's alone meanwhile"
    assert withheld(api.SetAttr(INO, mode=0), B)
    table.unpend(C, [directory])
    assert tried == [A, B] and give(table, B)


def test_who_waits_for_two_owners_does_not_take_from_them_in_turns() -> None:
    """Each is busy in a directory, and would have it again before the other one has brought his journal."""
    leasing, other = leading(), INO + 1
    table, proposed = leasing.table, list[int]()
    about = Concerned((INO, other), ())

    def submit(call: Any, told: bool = False) -> None:
        if not leasing.withholds(call, about, C, submit):
            proposed.append(C)

    assert give(table, A) and table.grant(B, [other], 0.0) and table.own(B, [other], 0.0) == ()
    submit(SimpleNamespace(expired=False))
    table.debts.acknowledge(*table.debts.outstanding(A)[0][:2])
    for _ in range(LONG):
        table.come([INO], A, 0.0)
    assert not table.cooling.bars(INO, A, 0.0)
    assert not give(table, A), "it is nobody's alone meanwhile"
    table.debts.acknowledge(*table.debts.outstanding(B)[0][:2])
    assert proposed == [C] and give(table, A)


def test_what_is_kept_is_told_to_this_leader_and_before_its_term_is_named() -> None:
    """Later others may have been shown it: a copy of the request that comes late must not make it anybody's alone."""
    leasing = leading(A)
    leasing.reclaimed(A, 1, [INO])
    assert not leasing.table.holds(A, INO)
    leasing.table.grace.clear(A)
    assert leasing.table.grant(B, [INO], 0.0)
    leasing.reclaimed(A, 2, [INO])
    assert not leasing.table.holds(A, INO)


@pytest.mark.parametrize("changed", [False, True])
def test_an_answer_that_has_waited_leases_only_what_is_still_so(changed: bool) -> None:
    result = api.AttrResult(replace(ATTR, version=0) if changed else ATTR)
    request = api.Submit(A, 1, 1, (api.SetAttr(INO, mode=0o644),), lease=True, lease_term=2)
    assert leading().submitted(request, (result,), (INO,), late=True).lease_term == (0 if changed else 2)


@pytest.mark.parametrize("repeated", [False, True])
def test_a_batch_that_is_repeated_gives_nothing_back(repeated: bool) -> None:
    """The session may have got it again since, and has to be asked."""
    leasing = leading()
    leasing.grant(A, [INO])
    request = api.Submit(A, 1, 1, (api.SetAttr(INO, mode=0o644),), journal=True, gives=(INO,))
    call: Any = SimpleNamespace(request=request)
    became = leasing.given(call, lambda *_: None)
    became(call, Outcome(api.SubmitReply((api.AttrResult(ATTR),)), touched=() if repeated else (INO,)), None)
    assert bool(leasing.table.debts.on([INO], B)) == repeated


@pytest.mark.parametrize("existed", [False, True])
def test_who_makes_a_file_is_asked_only_if_it_was_there_before(existed: bool) -> None:
    leasing = leading()
    leasing.grant(A, [INO + 1])
    leasing.applied(Outcome(api.SubmitReply((api.Made(ATTR, existed),)), touched=(INO,), session=A, sequence=1))
    assert bool(leasing.table.demand([INO], B)) == existed


def test_what_a_journal_has_made_is_leased_while_its_directory_is_recalled() -> None:
    """A has made 8 in 7, and its kernel believes in 8: nobody may change that before A was asked."""
    node: Any = SimpleNamespace(core=SimpleNamespace(term=1), running_s=0.0, full=False)
    machine: Any = SimpleNamespace(sessions=list, session=lambda ident: ident, locked=lambda inos: ())
    leasing = Leasing(node, machine, lambda *_: True)
    leasing.begin()
    leasing._peers[A] = b"A"
    table = leasing.table
    assert leasing.grant(A, [7, 9]).shared == ()
    _, number, _ = table.recall(A, (7,))
    assert leasing.grant(A, [7, 8, 9]) == NOTHING and not table.holds(A, 8), "what is only read need not be believed"
    assert leasing._grant_each(A, [7, 8, 9]) == (1, (7,), ())
    assert not table.holds(A, 7) and table.debts.on([7, 8, 9], B) == {(A, number)}
    assert [inos for _, _, inos in table.seize([7, 8, 9], B, 0.0)] == [(8, 9)]


def test_nobody_has_a_lease_where_several_change_names_in_turns(table: LeaseTable) -> None:
    """Each would only wait for the others to forget what they have just looked at."""
    for session in (A, B):
        assert table.grant(session, [INO], 0.0)
    table.contend([INO], A, 0.0)
    assert table.grant(B, [INO], 0.0), "one that changes it and others who look"
    table.contend([INO], A, 0.1)
    ((_, number, _),) = table.change((INO,), A, 1)
    table.debts.acknowledge(B, number)
    table.contend([INO], B, 0.2)
    ((_, number, _),) = table.change((INO,), B, 1)
    table.debts.acknowledge(A, number)
    assert not table.grant(A, [INO], 0.2) and not table.grant(C, [INO], 0.2)
    assert table.grant(A, [INO + 1], 0.2), "what is in it is another matter"
    for turn in range(10):
        now_s = 0.3 + turn / 10
        table.contend([INO], (A, B)[turn % 2], now_s)
        assert not table.change((INO,), (A, B)[turn % 2], 2 + turn), "there is nobody to wait for"
        assert not table.demand([INO], C), "who has no lease shows nothing old"
    assert table.grant(B, [INO], now_s + 0.3)
    table.lapse(now_s + 0.3)
    table.contend([INO], B, now_s + 0.3)
    assert table.grant(B, [INO], now_s + 0.3), "it is over"


def test_whose_lease_is_being_recalled_may_show_something_old_in_a_contended_directory(table: LeaseTable) -> None:
    for session in (A, B):
        assert table.grant(session, [INO], 0.0)
    table.contend([INO], A, 0.0)
    table.contend([INO], B, 0.0)
    assert [recall[0] for recall in table.change((INO,), B, 1)] == [A]
    assert [recall[0] for recall in table.demand([INO], C)] == [B], "it has a lease until its answer arrives"
    assert {debt[0] for debt in table.debts.on([INO], C)} == {A, B}


def test_numbers_of_recalls_tell_the_term_however_many_there_have_been(table: LeaseTable) -> None:
    """By that a mount knows the recall of a deposed leader, which gives it no right to keep what it writes."""
    table._number += (1 << RECALLS_BITS) - 2
    numbers = [table.recall(A, (INO,))[1] for _ in range(3)]
    assert len(set(numbers)) == 3 and {number >> RECALLS_BITS for number in numbers} == {table.term}


def test_a_renewal_that_waits_for_a_quorum_leaves_nothing_of_a_session_that_has_ended() -> None:
    node: Any = SimpleNamespace(core=SimpleNamespace(term=1), running_s=0.0)
    leasing = Leasing(node, SimpleNamespace(sessions=list, session=lambda _: None), lambda *_: True)
    leasing.begin()
    call: Any = SimpleNamespace(request=SimpleNamespace(session=A, lease_term=1), answered=False)
    leasing.renewing(call)
    leasing.look_after()
    assert not leasing.table.may_hold(A), "others would wait for what its journal gives back"
    call.answered, node.running_s = True, 100.0
    leasing.look_after()
    assert not leasing.table.lapsed
