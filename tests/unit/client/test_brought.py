"""What the service says of a part of the journal replaces what was foretold; where it says nothing, nothing stays."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fusefs.client.brought import Brought
from fusefs.client.facts import NO_END, Layout
from fusefs.client.leases import Leases
from metadata import api
from node.wire.errors import Code

from .test_leases import attr_of

INO = 5
FORETOLD = replace(attr_of(INO), version=3, data_version=2)
CHMOD = (api.SetAttr(INO, mode=0o600),)


def foretelling(layout_version: int = FORETOLD.data_version) -> tuple[Leases, Brought, list[int]]:
    """Of one file; and the inodes of which the kernel is told that they are other than that."""
    leases, differ = Leases(on=True, lease_s=10.0, bytes_max=1 << 20), list[int]()
    leases.facts.take(INO).attr = FORETOLD
    leases.facts.put_layout(INO, Layout(layout_version, 0, NO_END, ()))
    return leases, Brought(leases, differ.append), differ


@pytest.mark.parametrize("foretold", [False, True])
def test_what_was_asked_while_it_was_under_way_is_not_remembered(foretold: bool) -> None:
    leases, brought, _ = foretelling()
    sent, asked = brought.sending(CHMOD, foretold=foretold), leases.ask(0.0)
    assert leases.fresh(asked, INO)
    brought.take(CHMOD, (api.AttrResult(FORETOLD),), sent, foretold=foretold)
    assert not leases.fresh(asked, INO)


@pytest.mark.parametrize("current", [False, True])
def test_a_layout_follows_the_version_that_is_told_only_where_it_was_the_current_one(current: bool) -> None:
    leases, brought, differ = foretelling(FORETOLD.data_version - (not current))
    told = replace(FORETOLD, version=4, data_version=3)
    brought.take(CHMOD, (api.AttrResult(told),), brought.sending(CHMOD, foretold=True), foretold=True)
    brought.settled(INO)
    record = leases.facts.take(INO)
    assert (record.attr, record.layout, differ) == (told, Layout(3, 0, NO_END, ()) if current else None, [INO])


def test_nothing_stays_that_was_foretold_of_a_commit_which_has_failed() -> None:
    leases, brought, _ = foretelling()
    ops = (api.Commit(INO, (), 9, 1, 0),)
    brought.take(ops, (api.Failed(Code.TOO_BIG, ""),), brought.sending(ops, foretold=False), foretold=False)
    brought.settled(INO)
    record = leases.facts.take(INO)
    assert record.attr is None and record.layout is None


def test_nothing_that_was_said_to_a_session_counts_in_the_next() -> None:
    """A service that has lost entries gives versions again."""
    leases, brought, _ = foretelling()
    ops, told = (api.Commit(INO, (), 9, 1, 0),), replace(FORETOLD, version=9)
    brought.take(ops, (api.Committed(told, 0),), brought.sending(ops, foretold=True), foretold=True)
    brought.clear()
    brought.settled(INO)
    assert leases.facts.take(INO).attr == brought.committed(FORETOLD) == FORETOLD


@pytest.mark.parametrize("then", ["locks", "a change", "a crossing"])
def test_what_is_said_is_the_newest_word_only_where_no_other_has_come_between(then: str) -> None:
    leases, brought, _ = foretelling()
    told, locks = replace(FORETOLD, version=4), (api.PutLocks(INO, (), False),)
    brought.sending(CHMOD, foretold=False)
    sent = brought.sending(CHMOD, foretold=True)
    if then == "a crossing":
        brought.crossed((INO,))
    brought.take(CHMOD, (api.AttrResult(told),), sent, foretold=True)
    if then == "locks":
        brought.take(locks, (api.Done(),), brought.sending(locks, foretold=True), foretold=True)
    elif then == "a change":
        leases.disown(leases.begin((INO,), (), 0.0))
    brought.settled(INO)
    assert leases.facts.take(INO).attr == (told if then == "locks" else None)
