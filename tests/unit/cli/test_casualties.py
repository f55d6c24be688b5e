"""Which files fsck names for blocks that are lost, asking the real state machine in small pages."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
import trio

from fusefs.cli import casualties
from fusefs.cli.casualties import Casualty, casualties_of
from metadata import api
from metadata.state import inventory
from tests.unit.state.support import DIR, ROOT, World, block, extent, small_geometry


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    small_geometry(monkeypatch)
    for module in (inventory, casualties):
        monkeypatch.setattr(module, "INVENTORY_ROWS_MAX", 3)
    monkeypatch.setattr(inventory, "EXTENT_PAGE_MAX", 4)
    return World()


async def hit(world: World, *lost: int, then: Callable[[Any], None] = lambda request: None) -> list[Casualty]:
    async def ask(request: msgspec.Struct, timeout_s: float) -> Any:
        await trio.lowlevel.checkpoint()
        reply: Any
        if isinstance(request, api.ListExtents):
            reply = world.machine.inventory.extents(request.after)
        else:
            assert isinstance(request, api.FindNames) and len(request.inos) <= 3
            reply = api.FoundNames(world.machine.inventory.names(request.inos))
        then(request)
        return reply

    return await casualties_of([block(number) for number in lost], ask, 1.0)


@pytest.mark.parametrize("seed", range(20))
async def test_they_are_those_whose_readers_meet_the_blocks(world: World, seed: int) -> None:
    """Files are written, cut and punched; rows that wait to be reclaimed are nobody's."""
    rng = random.Random(seed)
    directories, files = {ROOT: ""}, {}
    for number in range(14):
        parent = rng.choice(list(directories))
        if number % 3:
            files[world.make(b"%d" % number, parent=parent)] = f"{directories[parent]}{number}"
        else:
            directories[world.make(b"%d" % number, DIR, parent)] = f"{directories[parent]}{number}/"
    for ino in rng.choices(list(files), k=16):
        chunks = sorted(rng.sample(range(20), rng.choice((1, 3, 15))))
        world.write(ino, *[extent(16 * chunk, rng.randint(1, 16), rng.randrange(12)) for chunk in chunks])
        if rng.random() < 0.5:
            world.do(api.PunchHole(ino, rng.choice((0, 40)), rng.choice((200, 1000))))
    wanted = []
    for ino, path in sorted(files.items(), key=lambda item: item[1]):
        if lost := [found for found in world.extents(ino) if found.block in (block(1), block(2))]:
            wanted.append(Casualty(ino, lost[0].offset, sum(found.length for found in lost), path, 1))
    assert await hit(world, 1, 2) == wanted


async def test_several_names_none_and_odd_ones(world: World) -> None:
    linked, removed, odd = [world.make(name) for name in (b"b", b"removed", b"line\nfeed \xff")]
    for ino in (linked, removed, odd):
        world.write(ino, extent(4, 8, 1))
    world.do(api.Link(linked, ROOT, b"a"))
    world.do(api.Remove(ROOT, b"removed"))
    names = [one.line().removesuffix(": 8B lost, the first at byte 4") for one in await hit(world, 1)]
    assert names == ["a (one of 2 names)", r"'line\nfeed \udcff'", f"inode {removed}"]


async def test_directories_that_change_places_meanwhile(world: World) -> None:
    upper = world.make(b"upper", DIR)
    lower = world.make(b"lower", DIR, upper)
    ino = world.make(b"file", parent=lower)
    world.write(ino, extent(0, 8, 1))

    def swap(request: Any) -> None:
        if request == api.FindNames((lower,)):
            world.do(api.Rename(upper, b"lower", ROOT, b"lower"))
            world.do(api.Rename(ROOT, b"upper", lower, b"upper"))

    assert await hit(world, 1, then=swap) == [Casualty(ino, 0, 8, None, 1)]


async def test_a_path_that_no_call_would_take_is_left_out(world: World) -> None:
    """Any user can make thousands of files whose paths have megabytes each."""
    parent = ROOT
    for _ in range(16):
        parent = world.make(b"d" * 254, DIR, parent)
    for name in (b"f" * 15, b"f" * 16):
        world.write(world.make(name, parent=parent), extent(0, 8, 1))
    assert [one.path and len(one.path) for one in await hit(world, 1)] == [4095, None]


async def test_nothing_is_asked_where_nothing_is_lost(world: World) -> None:
    asked: list[Any] = []
    assert not await hit(world, then=asked.append) and not asked
