"""Many chunk servers at once go, come back or run full: what is copied for that, and how long a decision takes."""

from __future__ import annotations

import random
from unittest import mock

import pytest

from metadata import placement
from metadata.state.command import CommandKind, SetServerState
from node.wire.limits import HEAL_DRAWS_MAX
from tests.harness import LONG
from tests.unit.metaserver.test_healing import NOOUT_S, SILENT_S, World


@pytest.mark.parametrize("away_s", [SILENT_S, SILENT_S + NOOUT_S], ids=["suspect", "out"])
def test_those_who_are_back_first_do_not_copy_the_whole_volume(away_s: float) -> None:
    world = World(12, 3)
    world.write(1000)
    world.settle()
    for server in world.servers.values():
        server.up = False
    world.now_s += away_s
    world.step()
    first = world.servers[1]
    share = len(first.blocks)
    first.up = world.servers[2].up = True
    world.step(working=False)
    assert world.write(50) == 50
    for server in world.servers.values():
        server.up = True
    copied: set[object] = set()
    for _ in range(60):
        world.step()
        copied |= first.blocks
        world.check_readable()
    assert len(copied) < 1.5 * share
    world.settle()
    world.check()


def test_only_who_lacks_a_block_counts_as_missing_a_copy() -> None:
    world = World(3, 3)
    for number, server in world.servers.items():
        server.blocks = {(0, 1)} if number == 3 else {(0, 1), (0, 2)}
    for _ in range(3):
        world.step(working=False)
    assert world.healing.under_replicated(world.volume, world.view) == 1


def draws(world: World) -> int:
    """How often a server is ranked for a group in one step. The leader does nothing else meanwhile."""
    with mock.patch("metadata.server.shares.score", wraps=placement.score) as score:
        world.step(working=False)
    return score.call_count


def test_substitutes_for_half_of_a_large_fleet_are_chosen_in_several_turns() -> None:
    world = World(100, 3)
    for number, server in world.servers.items():
        server.up = number > 50
    world.now_s += SILENT_S + NOOUT_S
    assert draws(world) < 1.1 * HEAL_DRAWS_MAX
    for _ in range(5):
        world.step(working=False)
    assert all(sum(server > 50 for server in row) == 3 for row in world.table)


def test_nobody_is_ranked_for_relief_where_all_are_nearly_full() -> None:
    world = World(12, 3)
    world.write(2000)
    for server in world.servers.values():
        server.room = len(server.blocks) + 5
    assert not draws(world)


def test_nobody_is_ranked_for_spreading_where_the_third_rack_has_no_room() -> None:
    world = World(12, 3, place=lambda number: (f"h{number}", f"r{number % 2 if number <= 12 else 2}"))
    world.write(4000)
    world.settle()
    world.servers[world.add()].room = 5
    assert not draws(world)


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_move_is_not_taken_back_because_its_source_has_other_groups_to_copy(replicas: int) -> None:
    """Those take long, or never end, as here. All that time the move would begin again and again."""
    world = World(replicas + 1, replicas)
    world.write(300)
    world.settle()
    for server in world.servers.values():
        server.unreadable = {block for block in world.committed if block[0] < 16}
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "draining"))
    world.rest()
    for _ in range(6):
        world.add()
        world.rest()
    world.check_readable()


@pytest.mark.parametrize("life", range(24 if LONG else 2))
@pytest.mark.parametrize("election", [False, True])
def test_a_lost_store_that_returns_with_the_only_copies_is_not_withdrawn(election: bool, life: int) -> None:
    """A leaving one that falls silent is let go unread: a quorum of the others is taken to have all. Once it has filled
    it may have to leave like any other; ``test_last_copies`` goes on from there."""
    world = World(4, 2, random.Random(life))
    world.write(600)
    world.settle()
    one = world.servers[1]
    one.up = False
    del world.servers[2]
    for _ in range(7):
        world.step(working=False)
    for number in (1, 2):
        world.apply(CommandKind.SET_SERVER_STATE, SetServerState(number, "out", note="lost"))
    world.rest()
    one.up, one.room = True, len(one.blocks) + 3  # so the rows would rather do without it
    world.step(working=False)
    if election:
        world.step(working=False)
        world.elect()
        world.step(working=False)
    one.up = False
    for _ in range(15):
        world.step()
    world.check_readable()
    one.up = True
    world.settle()
    world.check()


@pytest.mark.parametrize("life", [11, 140, 157])
def test_a_group_that_moves_leaves_the_server_that_it_was_to_relieve(life: int) -> None:
    """Beside moves that are stuck another member went instead, and the group was copied to and fro for good."""
    world = World(2, 2, random.Random(life), 1 << 18)
    world.write(200)
    world.settle()
    unreadable = set(world.random.sample(sorted(world.committed), 10))
    for server in world.servers.values():
        server.unreadable = unreadable
    world.add()
    world.rest()
    world.check_readable()
