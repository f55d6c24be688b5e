"""Leadership does not go to a follower that has the whole log, and is far from having applied it; or has no room."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from unittest import mock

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


async def with_disks(made: World, patch: pytest.MonkeyPatch) -> tuple[int, set[int]]:
    """Return the leader, and whose disks are full: nobody's yet."""
    full: set[int] = set()
    patch.setattr(Node, "full", property(lambda node: node.member in full))
    await Session.open(made)
    return await made.leader(), full


@pytest.mark.parametrize("choose", [min, max])
@pytest.mark.parametrize("why", ["stops", "runs full"])
async def test_a_leader_hands_over_to_who_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object, why: str, choose: Callable[..., int]
) -> None:
    async with world(tmp_path, 3) as made:
        leader, full = await with_disks(made, monkeypatch)
        full.add(choose({1, 2, 3} - {leader}))
        [roomy] = {1, 2, 3} - {leader} - full
        node, term = made.parts(roomy).node, made.parts(leader).node.core.term
        await trio.sleep(0.5)
        if why == "stops":
            await made.running[leader].stop()
        else:
            full.add(leader)
        await made.until(lambda: node.settled, 5)
        assert node.leads(term + 1)


async def test_a_transfer_to_a_full_disk_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with world(tmp_path, 3) as made:
        leader, full = await with_disks(made, monkeypatch)
        full.add(other := leader % 3 + 1)
        request = api.ChangeMembers("transfer", f"metadata-{other}")
        await trio.sleep(0.5)
        with pytest.raises(FsError, match=f"the disk of metadata-{other} is full"):
            await made.call(leader, request)
        full.clear()
        await trio.sleep(0.5)
        await made.call(leader, request)
        assert await made.leader() == other


async def test_who_is_elected_with_a_full_disk_leads_only_while_nobody_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with world(tmp_path, 3) as made:
        leader, full = await with_disks(made, monkeypatch)
        full.update({1, 2, 3} - {leader})
        await trio.sleep(0.5)
        full.add(leader)
        elected = made.parts(leader % 3 + 1).node
        made.parts(leader).node.core.transfer_leader(elected.member)
        await made.until(lambda: elected.settled)
        await trio.sleep(5)
        assert elected.settled and elected.elections == 1
        full.remove(leader)
        await made.until(lambda: made.parts(leader).node.settled, 1)


async def test_a_leader_does_not_make_way_for_one_that_has_no_room_even_to_say_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with world(tmp_path, 3) as made:
        leader, full = await with_disks(made, monkeypatch)
        stuck = leader % 3 + 1
        [roomy] = {1, 2, 3} - {leader, stuck}
        with mock.patch.object(made.parts(stuck).node.stable, "sync", side_effect=FsError(Code.NO_SPACE)):
            await Session.open(made)
            full.add(leader)
            await made.until(lambda: made.parts(roomy).node.settled, 5)
