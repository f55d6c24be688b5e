"""Single conditions under which an answer is not remembered, and what is remembered is not believed."""

from __future__ import annotations

from collections.abc import Callable
from unittest import mock

import pytest
from msgspec.structs import replace

from fusefs.client.facts import ABSENT, NO_END, Layout
from fusefs.client.learning import Lesson, learn, touched
from fusefs.client.leases import Leases
from fusefs.client.volume import Volume
from fusefs.client.window import Window
from metadata import api
from node.wire.errors import Code
from node.wire.types import ROOT_INO

from .test_leases import Truth, attr_of, own, with_two_mounts

DIR, INO, OTHER = 5, 6, 7
ATTR = attr_of(INO)
LATER = replace(ATTR, version=2, data_version=2)
LAYOUT = Layout(1, 0, NO_END, ())
RENAME = api.Rename(DIR, b"a", DIR, b"b")

BETWEEN: dict[str, Callable[[Leases, int], object]] = {
    "a recall": lambda leases, ino: leases.recall([ino], 0.0),
    "the loss of all": lambda leases, ino: leases.drop_all(),
    "a change under way": lambda leases, ino: leases.begin([ino], (), 0.0),
    "a change": lambda leases, ino: leases.end(leases.begin([ino], (), 0.0), [ino]),
    "a change made here": lambda leases, ino: leases.changed([ino]),
}


@pytest.fixture
def leases() -> Leases:
    """DIR has one name, for INO; both are leased exclusively."""
    made = Leases(on=True, lease_s=9.5, bytes_max=1 << 20)
    made.adopt(1)
    for ino in (DIR, INO):
        own(made, ino)
    made.facts.add_names(DIR, [(b"a", INO)])
    made.facts.listed(DIR, b"", b"a", end=True)
    return made


def execute(
    leases: Leases, op: api.Op, result: api.Result, changed: tuple[int, ...], *, granted: bool = True,
    guessed: int = 0, meanwhile: Callable[[], object] = lambda: None,
) -> Lesson:
    change = leases.begin(*touched([op], lambda parent, name: guessed), 0.0)
    meanwhile()
    return Lesson(leases, change, [op], api.SubmitReply((result,), touched=changed), granted=granted)


# --- questions ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("between", BETWEEN)
def test_an_answer_teaches_nothing_where_something_came_between(between: str, leases: Leases) -> None:
    ticket = leases.ask(0.0)
    BETWEEN[between](leases, OTHER)
    attr = attr_of(OTHER)
    answers: dict[api.Query, api.Result] = {
        api.GetAttr(OTHER): api.AttrResult(attr),
        api.Lookup(OTHER, b"n"): api.Failed(Code.NOT_FOUND),
        api.ReadDir(DIR, b"", 1): api.Entries((api.DirEntry(b"n", OTHER, attr.mode, attr),), False),
        api.ReadLink(OTHER): api.Target(b"t"),
        api.GetXattr(OTHER, b"user.x"): api.Value(b"v"),
        api.GetExtents(OTHER, 0, 1): api.Extents(attr, (), False),
    }
    learn(leases, ticket, list(answers), list(answers.values()))
    assert OTHER not in leases.facts


@pytest.mark.parametrize("between", ["a change under way", "a change", "a change made here"])
def test_names_are_merged_only_with_those_that_were_changed_here(between: str, leases: Leases) -> None:
    ticket = leases.ask(0.0)
    BETWEEN[between](leases, DIR)
    assert leases.merges(ticket, DIR) == (between == "a change made here")


def test_extents_of_an_older_version_do_not_replace_those_that_are_known(leases: Leases) -> None:
    for attr in (LATER, ATTR):
        learn(leases, leases.ask(0.0), [api.GetExtents(INO, 0, 1)], [api.Extents(attr, (), False)])
    assert leases.layout(INO, 0, 1, 0.0) == (LATER, [])


def test_extents_of_another_version_than_the_attributes_are_not_served(leases: Leases) -> None:
    leases.facts.put_layout(INO, replace(LAYOUT, data_version=2))
    assert leases.layout(INO, 0, 1, 0.0) is None


def test_shelved_names_are_not_set_back_by_a_late_answer(leases: Leases) -> None:
    leases.recall([DIR], 0.0)
    for version, ino in ((3, OTHER), (2, ABSENT)):
        changes = api.Changes(replace(attr_of(DIR), data_version=version), ((b"a", ino),))
        leases.facts.revise(DIR, 1, changes, leased=False)
    assert leases.facts.shelved(DIR) == 3


def test_shelved_names_go_where_their_changes_cannot_be_told_or_are_in_doubt(leases: Leases) -> None:
    leases.facts.put_name(INO, b"n", OTHER)
    leases.recall([DIR, INO], 0.0)
    assert leases.facts.shelved(DIR) and leases.facts.shelved(INO)
    leases.facts.revise(DIR, 1, api.Failed(Code.STALE), leased=True)
    leases.doubt(leases.begin([INO], (), 0.0), 1)
    assert not leases.facts.shelved(DIR) and not leases.facts.shelved(INO)


def test_a_listing_does_not_go_on_where_one_of_its_names_is_known_no_more(leases: Leases) -> None:
    leases.facts.listed(INO, b"", b"c", end=False)
    leases.facts.drop_name(INO, b"b")
    leases.facts.listed(INO, b"c", b"f", end=True)
    assert leases.name(INO, b"b", 0.0) is None


# --- what the kernel may believe ------------------------------------------------------------------------------------


def test_the_kernel_keeps_only_what_is_known_here_in_that_version(leases: Leases) -> None:
    _, known = leases.entries(DIR, 0.0)
    assert leases.attr_left_s(INO, ATTR.version, 0.0) and known(b"a", ATTR)
    assert not leases.attr_left_s(INO, LATER.version, 0.0) and not known(b"a", LATER)
    assert not known(b"b", ATTR)


def test_nothing_is_served_or_decided_here_of_a_file_while_the_service_changes_it(leases: Leases) -> None:
    """Whoever puts attributes there meanwhile."""
    assert leases.listing(DIR, b"", 9, 0.0) and leases.owned(INO, 0.0)
    leases.begin([INO], (), 0.0)
    leases.facts.put_attr(ATTR)
    assert not leases.listing(DIR, b"", 9, 0.0) and not leases.owned(INO, 0.0)
    assert not leases.entries(DIR, 0.0)[1](b"a", ATTR)


# --- exclusive leases and locks -------------------------------------------------------------------------------------


def test_what_an_answer_calls_shared_is_ours_alone_no_more(leases: Leases) -> None:
    leases.own(leases.ask(0.0), [DIR], [DIR], (), 0.0)
    leases.confirmed(leases.ask(0.0), [INO], [INO])
    assert not leases.alone(DIR, 0.0) and not leases.alone(INO, 0.0)
    assert not leases.merges(leases.ask(0.0), DIR)


@pytest.mark.parametrize("answered", ["before", "after"])
def test_that_there_are_no_locks_is_not_believed_of_an_answer_that_crossed_one(answered: str, leases: Leases) -> None:
    ticket = leases.ask(0.0)
    leases.locks_sent(INO)
    if answered == "before":
        leases.locks_answered(INO)
    leases.own(ticket, [INO], (), (), 0.0)
    if answered == "after":
        leases.locks_answered(INO)
    assert not leases.unlocked(INO)


def test_locks_that_an_ended_session_had_to_bring_are_on_their_way_no_more(leases: Leases) -> None:
    leases.bringing_locks(INO)
    leases.renounce()
    assert not leases.locking(INO)


@pytest.mark.parametrize("op", [api.SetAttr(INO, mode=0o600), api.Commit(INO, (), 9, 1, 0, append=True)])
def test_what_was_not_foretold_of_a_journal_is_forgotten(op: api.Op, leases: Leases) -> None:
    """A mode changes the access list, and bytes that were appended elsewhere are not where the commit says."""
    leases.facts.put_layout(INO, LAYOUT)
    leases.facts.put_xattr(INO, b"list", b"old")
    if isinstance(op, api.Commit):
        op = replace(op, extents=(api.Extent(0, 1, bytes(32), 0, 1),))
    leases.facts.brought(op, api.Committed(ATTR, 8), foretold=False)
    assert leases.layout(INO, 0, 1, 0.0) is None
    assert isinstance(op, api.Commit) or leases.xattr(INO, b"list", 0.0) is None


# --- mutations ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("op", [api.Make(DIR, b"b", 0o100644, 0, 0), api.Remove(DIR, b"a"), RENAME])
def test_names_for_which_a_change_was_refused_are_asked_for_again(op: api.Op, leases: Leases) -> None:
    """The refusal may tell of a change whose recall has not come yet."""
    leases.facts.put_name(DIR, b"b", OTHER)
    execute(leases, op, api.Failed(Code.EXISTS), ())
    assert all(leases.name(*name, 0.0) is None for name in touched([op], lambda *_: 0)[1])


@pytest.mark.parametrize("target", ["unknown", "the same inode", "absent"])
def test_a_renamed_name_is_gone_only_where_the_new_one_meant_something_else(target: str, leases: Leases) -> None:
    if target == "unknown":
        leases.facts.drop_name(DIR, b"b")
    elif target == "the same inode":
        leases.facts.put_name(DIR, b"b", INO)
    execute(leases, RENAME, api.Renamed(INO), (DIR,))
    assert leases.name(DIR, b"a", 0.0) == (ABSENT if target == "absent" else None)
    assert leases.attr(INO, 0.0) is None


def test_what_a_change_has_touched_unforeseen_is_forgotten(leases: Leases) -> None:
    execute(leases, api.Remove(DIR, b"a"), api.Removed(OTHER, 0, False), (DIR, INO, OTHER))
    assert leases.attr(INO, 0.0) is None


def test_nothing_stays_of_a_file_that_has_lost_a_name(leases: Leases) -> None:
    execute(leases, api.Remove(DIR, b"a"), api.Removed(INO, 0, False), (DIR, INO), guessed=INO)
    assert INO not in leases.facts


def test_an_access_list_is_asked_for_again_after_a_change_of_the_mode(leases: Leases) -> None:
    leases.facts.put_xattr(INO, b"list", b"old")
    execute(leases, api.SetAttr(INO, mode=0o600), api.AttrResult(replace(LATER, flags=api.ATTR_ACCESS_ACL)), (INO,))
    assert leases.xattr(INO, b"list", 0.0) is None


@pytest.mark.parametrize("why", ["repeated", "not granted", "recalled"])
def test_an_answer_without_a_lease_that_counts_teaches_nothing_of_what_is_unknown(why: str, leases: Leases) -> None:
    leases.drop_all()
    made = api.Made(attr_of(OTHER), False, attr_of(DIR))
    execute(
        leases, api.Make(DIR, b"b", 0o100644, 0, 0), made, () if why == "repeated" else (DIR, OTHER),
        granted=why != "not granted", meanwhile=lambda: leases.recall([DIR, OTHER] if why == "recalled" else [], 0.0),
    )
    assert not leases.facts


def test_the_answer_to_a_repetition_is_not_the_newest_word(leases: Leases) -> None:
    execute(leases, api.SetAttr(INO, mode=0o600), api.AttrResult(LATER), ())
    assert leases.attr(INO, 0.0) is None


@pytest.mark.parametrize("between", ["a recall", "the loss of all", "a change under way"])
def test_what_was_known_before_a_removal_is_not_the_last_of_a_file_that_may_have_changed(
    between: str, leases: Leases
) -> None:
    ticket = leases.ask(0.0)
    leases.begin([DIR, INO], [(DIR, b"a")], 0.0)
    assert not leases.altered_since(ticket, INO)
    BETWEEN[between](leases, INO)
    assert leases.altered_since(ticket, INO)


def test_the_kernel_is_told_before_a_size_is_changed_at_the_service() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = (await second.mknod(ROOT_INO, b"f", 0o100600, 0, 0, 0)).ino
        await second.syncfs()
        with mock.patch.object(first._session.recalls, "changing") as changing:
            await first._session.submit(api.SetAttr(ino, size=1))
        changing.assert_called_once_with({ino}, set())

    with_two_mounts(scene)


def test_where_numbers_have_run_out_the_end_of_one_doubt_ends_no_other() -> None:
    """Each is shut out under its own number, which says nothing of higher ones."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        session, doubted = first._session, list[set[int]]()
        for ino in (INO, OTHER):
            mutation = await session.begin(api.SetXattr(ino, b"user.x", b""), deadline=session.deadline())
            session._begin_change(mutation)
            mutation.sequence = session._window.next()
            session.abandon(mutation)
        outcome = mock.AsyncMock(side_effect=lambda *_: doubted.append(set(session.leases.changing)))
        with mock.patch.object(Window, "full", True), mock.patch.object(session, "outcome", outcome):
            await session.shut_out(session.deadline())
        assert doubted == [{INO, OTHER}, {OTHER}] and not session.leases.changing

    with_two_mounts(scene)
