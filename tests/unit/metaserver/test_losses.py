"""The leader's search for blocks that nobody has: what it counts, what it does not, and when it rests."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from metadata.rows import Spell
from metadata.server.losses import Losses
from metadata.state.command import CommandKind, CountLosses
from metadata.state.records import Group
from node.wire.errors import Code, FsError
from node.wire.limits import LOSS_PAGE_BLOCKS, LOSS_REST_PER_PAGE_S, LOSS_TRIES
from storage.api import LIVE, QUARANTINED, FindBlocksReply, StoredBlock, Touch
from storage.entry import State

PAGES = 3
BLOCKS = [number.to_bytes(32, "big") for number in range(1, PAGES * LOSS_PAGE_BLOCKS)]


class Failing(dict[bytes, int]):
    """The store of a server that sends heartbeats, and does not tell what it has."""

    def __contains__(self, block: object) -> bool:
        raise FsError(Code.TIMEOUT, "its disk hangs")


class World:
    """State, fleet and group in one: a single row of two servers, which have everything."""

    term = pg_epoch = gc_epoch = 1
    lost_blocks = damaged = 0
    full = False  # the log
    table: tuple[tuple[int, ...], ...] = ((1, 2),)

    def __init__(self) -> None:
        self.groups = [Group((1, 2), 1)]
        self.counts = dict.fromkeys(BLOCKS, 1)
        self.stores = {server: dict.fromkeys(BLOCKS, LIVE) for server in (1, 2)}
        self.logged: set[bytes] = set()
        self.away: set[int] = set()
        self.came_s: dict[int, float] = {}
        self.asked, self.now_s = 0, 0.0
        self.meanwhile: Callable[[], object] = lambda: None
        whole: Any = self
        self.losses = Losses(
            whole, whole, lambda: whole, self.call, lambda: self.now_s, lambda: self.damaged, lambda *_: None
        )

    def servers(self) -> list[Any]:
        return [SimpleNamespace(server=server, note="") for server in self.stores]

    def alive(self, server: int) -> bool:
        return server not in self.away

    def spells(self) -> dict[int, Spell]:
        return {server: (self.came_s.get(server, 0.0), self.alive(server)) for server in self.stores}

    def blocks(self, after: bytes, limit: int) -> list[tuple[bytes, int]]:
        return [item for item in self.counts.items() if item[0] > after][:limit]

    def references(self, block: bytes) -> int:
        return self.counts[block]

    def logged_among(self, blocks: Iterable[bytes]) -> tuple[bytes, ...]:
        return tuple(self.logged.intersection(blocks))

    async def propose(self, kind: CommandKind, body: CountLosses) -> None:
        if self.full:
            raise FsError(Code.NO_SPACE, "the log's disk is full")
        self.lost_blocks = body.blocks

    async def call(self, record: Any, request: Any, *, timeout_s: float) -> Any:
        store = self.stores[record.server]
        self.asked += 1
        self.meanwhile()
        if isinstance(request, Touch):
            return store.update(dict.fromkeys(request.blocks, LIVE))
        return FindBlocksReply(tuple([StoredBlock(name, 1, store[name]) for name in request.blocks if name in store]))

    def lose(self, *blocks: bytes) -> None:
        for store in self.stores.values():
            for block in blocks:
                del store[block]

    async def count(self) -> int:
        for _ in range(PAGES):
            await self.losses.turn()
        return self.losses.count

    async def search(self) -> None:
        """Take as many turns as a pass does while one server fails."""
        for _ in range(PAGES + LOSS_TRIES):
            with suppress(FsError):
                await self.losses.turn()


async def test_what_nobody_has_counts_for_as_long_as_a_file_needs_it() -> None:
    world = World()
    del world.stores[1][BLOCKS[1]], world.stores[2][BLOCKS[2]]
    world.lose(BLOCKS[0], BLOCKS[LOSS_PAGE_BLOCKS], BLOCKS[-1], BLOCKS[5])
    world.logged.add(BLOCKS[5])
    assert await world.count() == 3 and world.losses.groups == {0}
    await world.losses.turn()
    assert world.losses.count == 3, "a pass that has only begun takes nothing back"
    world.counts = dict.fromkeys(BLOCKS, 0)
    assert [await world.count(), await world.count()][-1] == 0


async def test_it_rests_when_all_is_there_until_a_server_comes_or_goes() -> None:
    world = World()
    assert await world.count() == 0 and world.asked == PAGES, "the second server is asked only for what the first lacks"
    world.lose(BLOCKS[0])
    assert await world.count() == 0 and world.asked == PAGES
    world.away.add(2)
    assert await world.count() == 0 and world.asked == 2 * PAGES, "who is away may have it"
    world.away.clear()
    assert await world.count() == 1


@pytest.mark.parametrize("pages_before", range(PAGES + 1))
@pytest.mark.parametrize("pages_away", [1, PAGES, 3 * PAGES])
async def test_a_server_counts_as_away_until_all_was_searched_after_its_return(
    pages_before: int, pages_away: int
) -> None:
    world = World()
    for turn in range(pages_before + pages_away):
        world.away = {2} if turn >= pages_before else set()
        await world.losses.turn()
    world.away, world.came_s[2] = set(), 1.0
    world.lose(BLOCKS[0])
    for _ in range(2 * PAGES):
        assert 2 in world.losses.away or world.losses.groups == {0}
        await world.losses.turn()
    assert not world.losses.away


async def test_a_loss_holds_drops_up_before_its_pass_has_ended() -> None:
    world = World()
    assert await world.count() == 0
    world.lose(BLOCKS[0])
    world.damaged += 1  # so another pass begins
    await world.losses.turn()
    assert world.losses.search.lacking == {0} and not world.losses.search.away


async def test_who_leads_again_does_not_go_on_with_the_pass_that_he_had_begun() -> None:
    world = World()
    await world.losses.turn()
    world.lose(BLOCKS[0])
    world.term += 2
    await world.losses.turn()
    assert world.losses.groups == {0}


async def test_for_a_new_leader_all_were_away_until_it_has_searched() -> None:
    """A row may have let one go unread under the last leader. It would drop the only copies before they are missed."""
    world = World()
    assert await world.count() == 0 and not world.losses.away
    world.term += 1
    for _ in range(PAGES):
        assert world.losses.away == {1, 2} and world.losses.pg_epoch < 0
        await world.losses.turn()
    assert not world.losses.away


@pytest.mark.parametrize("absent", [1, 2])
async def test_what_an_absent_member_was_taken_to_have_is_searched_for_when_it_is_back(absent: int) -> None:
    world = World()
    world.away = {absent}
    world.lose(BLOCKS[-1])
    assert await world.count() == 0
    asked = world.asked
    assert await world.count() == 0 and world.asked == asked, "it rests all the same"
    world.away = set()
    for _ in range(PAGES):
        assert absent in world.losses.away and not world.losses.groups
        await world.losses.turn()
    assert not world.losses.away and world.losses.groups == {0}


@pytest.mark.parametrize("pages_before", range(1, PAGES + 1))
async def test_a_pass_tells_of_the_table_that_it_began_with_and_another_follows(pages_before: int) -> None:
    world = World()
    for _ in range(pages_before):
        await world.losses.turn()
    world.pg_epoch = 2
    for _ in range(2 * PAGES - pages_before):
        assert world.losses.pg_epoch < 2
        await world.losses.turn()
    assert world.losses.pg_epoch == 2


async def test_a_new_leader_doubts_nothing_for_having_heard_the_servers_a_moment_late() -> None:
    """For two passes every former member would be read, with all that was collected while it was away."""
    world = World()
    world.away = {1, 2}
    await world.losses.turn()
    world.away = set()
    for _ in range(2 * PAGES):
        assert not world.losses.groups
        await world.losses.turn()


@pytest.mark.parametrize("hindrance", ["none", "away", "failing"])
async def test_a_loss_stands_for_the_next_leader_until_he_has_asked_everybody_for_everything(hindrance: str) -> None:
    world = World()
    world.lose(BLOCKS[-2], BLOCKS[-1])
    await world.search()
    world.term += 1
    assert world.losses.count == 2
    store = world.stores[1]
    if hindrance != "none":
        world.away, world.stores[1] = ({1}, store) if hindrance == "away" else (set(), Failing())
        await world.search()
        assert world.losses.count == world.lost_blocks == 2
        world.away, world.stores[1] = set(), store
    for left, block in ((1, BLOCKS[-1]), (0, BLOCKS[-2])):
        world.counts[block] = 0
        await world.search()
        await world.search()
        assert world.losses.count == world.lost_blocks == left
        world.term += 1
        await world.losses.turn()
        assert world.losses.count == left


async def test_a_full_log_stops_no_search_and_has_the_count_later() -> None:
    world = World()
    world.lose(BLOCKS[0], BLOCKS[-1])
    world.full = True
    assert await world.count() == 2
    world.full = False
    await world.losses.turn()
    assert world.lost_blocks == 2


async def test_a_rest_ends() -> None:
    world = World()
    await world.count()
    world.lose(BLOCKS[0])
    world.now_s += PAGES * LOSS_REST_PER_PAGE_S
    assert await world.count() == 1


async def test_what_changes_while_servers_are_asked_is_not_lost() -> None:
    changes: list[Callable[[World], object]] = [
        lambda world: world.counts.update({BLOCKS[0]: 0}),
        lambda world: world.logged.add(BLOCKS[0]),
    ]
    for change in changes:
        world = World()
        world.lose(BLOCKS[0])
        world.meanwhile = lambda: change(world)  # noqa: B023  called within this turn of the loop
        assert await world.count() == 0


@pytest.mark.parametrize("brought", [False, True])
async def test_a_page_is_taken_again_where_its_row_has_changed_meanwhile(brought: bool) -> None:
    """Neither is it lost, for a newcomer may have it; nor is it found, after which the search would rest."""
    world = World()
    world.lose(BLOCKS[0])
    assert await world.count() == 1

    def join() -> None:
        world.meanwhile, world.stores[3] = lambda: None, {BLOCKS[0]: LIVE} if brought else {}
        world.groups, world.table, world.pg_epoch = [Group((1, 2, 3), 2)], ((1, 2, 3),), 2

    world.meanwhile = join
    with pytest.raises(FsError):
        await world.losses.turn()
    assert world.losses.count == 1
    assert await world.count() == (0 if brought else 1)


async def test_only_what_is_needed_and_nowhere_else_comes_out_of_quarantine() -> None:
    world = World()
    world.stores[1].update(dict.fromkeys(BLOCKS[:3], QUARANTINED))
    del world.stores[2][BLOCKS[0]], world.stores[2][BLOCKS[1]]
    world.counts[BLOCKS[1]] = 0
    assert [await world.count(), await world.count()] == [1, 0]
    assert [world.stores[1][block] for block in BLOCKS[:3]] == [LIVE, QUARANTINED, QUARANTINED]


async def test_what_a_former_member_has_in_quarantine_comes_out_too() -> None:
    """A group may move before the search has come to it."""
    world = World()
    world.lose(BLOCKS[0])
    world.stores[3] = dict.fromkeys(BLOCKS[:2], QUARANTINED)
    assert await world.count() == 1 and world.losses.groups == {0}, "until the row has read it"
    assert [world.stores[3][block] for block in BLOCKS[:2]] == [LIVE, QUARANTINED]


async def test_one_outside_the_row_who_does_not_tell_stops_nothing() -> None:
    """Such as one that was drained because its disk fails."""
    world = World()
    world.lose(BLOCKS[0], BLOCKS[1])
    world.stores[1][BLOCKS[1]] = QUARANTINED
    world.stores[3] = Failing()
    assert [await world.count(), await world.count()] == [2, 1]


async def test_a_member_who_does_not_tell_stops_nothing_where_others_have_it() -> None:
    world = World()
    world.stores[3], world.away = {}, {3}
    await world.count()
    world.stores[1], world.away = Failing(), set()
    await world.search()
    assert not world.losses.away and not world.losses.groups
    assert world.asked == 2 * PAGES + LOSS_TRIES, "he is asked last then, as each question takes its whole time"


async def test_what_only_he_may_have_is_not_counted_but_nobody_drops_it_unread() -> None:
    world = World()
    world.stores[3], world.away = {BLOCKS[0]: LIVE, BLOCKS[-1]: QUARANTINED}, {3}
    await world.count()
    del world.stores[2][BLOCKS[0]], world.stores[2][BLOCKS[-1]]
    world.stores[1], world.away = Failing(), set()
    for _ in range(3):
        await world.search()
        assert not world.losses.away and world.losses.groups == {0} and world.losses.count == 0
    assert world.stores[3][BLOCKS[-1]] == LIVE
    world.stores[1] = dict.fromkeys(BLOCKS[1:], LIVE)
    assert [await world.count(), await world.count()][-1] == 1, "there is no rest until it is known"


async def test_a_member_who_is_late_is_asked_the_same_again() -> None:
    """What a slow disk has looked up in vain is in memory then."""
    world = World()
    world.lose(BLOCKS[0])
    store, world.stores[1] = world.stores[1], Failing()
    with pytest.raises(FsError):
        await world.losses.turn()
    world.stores[1] = store
    assert await world.count() == 1


async def test_what_is_damaged_on_all_of_its_row_comes_out_of_quarantine() -> None:
    world = World()
    world.stores[3] = {}
    await world.count()  # and rests
    world.damaged = 3
    world.stores[1].update(dict.fromkeys(BLOCKS[:2], State.DAMAGED))
    world.stores[2][BLOCKS[0]] = State.DAMAGED
    world.stores[3] = dict.fromkeys(BLOCKS[:2], QUARANTINED)
    assert await world.count() == 0, "damaged copies are for the census to count"
    assert [world.stores[3][block] for block in BLOCKS[:2]] == [LIVE, QUARANTINED]


async def test_also_where_a_former_member_drops_it_just_after_it_was_asked() -> None:
    """Its order has come before the damage was known. A rest may be as long as the quarantine."""
    world = World()
    world.stores[3] = {BLOCKS[0]: LIVE}
    world.damaged = 2
    world.stores[1][BLOCKS[0]] = world.stores[2][BLOCKS[0]] = State.DAMAGED
    await world.count()
    world.stores[3][BLOCKS[0]] = QUARANTINED
    await world.count()
    assert world.stores[3][BLOCKS[0]] == LIVE
    world.stores[1][BLOCKS[0]] = LIVE
    await world.count()
    asked = world.asked
    await world.count()
    assert world.asked == asked, "it rests once the row has a good copy"
