"""Leadership does not go to a follower that has the whole log, and is far from having applied it."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from metadata import api
from metadata.server.node import Node
from node.wire.errors import Code, FsError
from node.wire.limits import HEIR_UNAPPLIED_MAX
from tests.unit.metaserver.test_group import cut_off, keep_asking
from tests.unit.metaserver.world import Session, World, make, world


async def one_behind(made: World, patch: pytest.MonkeyPatch, *, following: bool = False) -> tuple[int, int, int]:
    """Return the leader, a follower that keeps up, and one that does not apply, and would be the heir by its number:
    the highest, or that ``following`` the leader's."""
    session, leader = await Session.open(made), await made.leader()
    slow = leader % 3 + 1 if following else max({1, 2, 3} - {leader})
    [quick] = {1, 2, 3} - {leader, slow}
    patch.setattr(made.parts(slow).node, "_catch_up", lambda: None)
    for number in range(2 * HEIR_UNAPPLIED_MAX):
        await session.do(make(b"%d" % number))
    await made.caught_up(slow)
    await trio.sleep(0.5)
    return leader, quick, slow


async def test_a_leader_that_stops_hands_over_to_who_can_serve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with world(tmp_path, 3) as made:
        leader, quick, _ = await one_behind(made, monkeypatch)
        await made.running[leader].stop()
        await made.until(lambda: made.parts(quick).node.settled, 0.3)


async def test_a_transfer_waits_until_the_heir_has_applied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with world(tmp_path, 3) as made:
        with monkeypatch.context() as patch:
            leader, _, slow = await one_behind(made, patch)
            request = api.ChangeMembers("transfer", f"metadata-{slow}")
            with pytest.raises(FsError) as refused:
                await made.call(leader, request)
            assert refused.value.code is Code.RETRY and made.parts(leader).node.settled
        await made.ask(request)
        assert await made.leader() == slow


async def test_a_leader_whose_disk_is_full_makes_way_for_who_can_serve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with world(tmp_path, 3) as made:
        leader, quick, _ = await one_behind(made, monkeypatch, following=True)
        monkeypatch.setattr(Node, "full", property(lambda node: node.member == leader))
        await made.until(lambda: made.parts(leader).node.leader not in (0, leader))
        assert made.parts(leader).node.leader == quick


async def test_who_has_much_to_apply_does_not_ask_to_lead_across_a_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with world(tmp_path, 3) as made:
        leader, apart, between = await one_behind(made, monkeypatch)
        term = made.parts(leader).node.core.term
        cut_off(made, [leader], apart)
        cut_off(made, [apart], leader)
        await keep_asking(made, [apart, between], 15)
        assert made.parts(leader).node.leads(term)


async def test_who_has_much_to_apply_leaves_an_election_to_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with world(tmp_path, 3) as made:
        leader, quick, slow = await one_behind(made, monkeypatch)
        cut_off(made, [leader], slow)
        cut_off(made, [leader], quick)
        made.parts(quick).node._abstains_until = made.parts(quick).node.core.ticks + 40  # or it may just be the first
        await made.until(lambda: made.parts(quick).node.leader not in (0, leader))
        assert made.parts(quick).node.leader == quick
