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
