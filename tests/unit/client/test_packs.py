"""Small writes to many places share blocks; and how what they leave is read."""

from __future__ import annotations

import os
from random import Random

import trio
from hypothesis import given
from hypothesis import strategies as st

from fusefs.client.groups import Group, Run
from fusefs.client.volume import Volume
from node.wire.limits import KIB, MIB, PACK_BYTES_MAX, PACK_RUNS_MAX, PACK_SPAN_BYTES, PIECE_BYTES
from node.wire.types import ROOT_INO
from storage import api as storage
from tests.sim.gc_world import GcWorld

from .world import World, contents

PAGE = 4 * KIB
STEP = 300 * KIB


async def scattered(volume: Volume, pages: int) -> tuple[int, bytes]:
    """Sync so many pages at once, with holes between them; return the inode and what it holds."""
    handle, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
    data = [Random(number).randbytes(PAGE) for number in range(pages)]
    for number, page in enumerate(data):
        await volume.write(handle, number * STEP, page)
    await volume.fsync(handle)
    await volume.release(handle)
    return attr.ino, bytes(STEP - PAGE).join(data)


@given(st.lists(st.tuples(st.sampled_from([1, 1, MIB, 17 * MIB]), st.sampled_from([1, 1, PAGE, 5 * PAGE, MIB]))))
def test_packs_have_all_runs_in_order_and_keep_their_limits(steps: list[tuple[int, int]]) -> None:
    runs: list[Run] = []
    for gap, length in [*steps, *[(1, 1)] * (PACK_RUNS_MAX + 1)]:
        start = gap + (runs[-1].end if runs else 0)
        runs.append(Run(start, start + length, []))
    packs = Group(runs, 0).packs()
    assert [run for pack in packs for run in pack] == runs
    for pack in packs:
        assert len(pack) <= PACK_RUNS_MAX
        assert pack[-1].end - pack[0].start <= PACK_SPAN_BYTES
        assert len(pack) == 1 or sum(run.end - run.start for run in pack) <= PACK_BYTES_MAX


async def test_pages_travel_in_few_blocks_and_are_read_from_their_places() -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        ino, expected = await scattered(volume, 2 * PACK_RUNS_MAX + 1)
        assert sum(len(put.blocks) for put in world.store.puts) == 3
        assert await contents(volume, ino) == expected, "by who keeps the beginnings of what he writes"
        assert await contents(other, ino) == expected
    world.check()


async def test_a_block_stays_for_its_last_page_and_goes_with_it() -> None:
    world = GcWorld()
    async with world.mount() as volume, world.mount() as other:
        ino, expected = await scattered(volume, PACK_RUNS_MAX)
        await volume.setattr(ino, size=PAGE)
        await volume.syncfs()
        await world.collect(5)
        assert await contents(other, ino) == expected[:PAGE]
        await volume.setattr(ino, size=0)
        await volume.syncfs()
        await world.collect(5)
        assert not any(store.live() for store in world.reals)


async def test_a_small_read_around_a_new_page_fetches_one_piece_of_the_old_block() -> None:
    world = World()
    old, page, at = Random(0).randbytes(MIB), b"n" * PAGE, 5 * PIECE_BYTES
    async with world.mount() as volume, world.mount() as other:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        for offset, data in (0, old), (at + PAGE, page):
            await volume.write(handle, offset, data)
            await volume.fsync(handle)
        await volume.release(handle)
        handle = await other.open(attr.ino, os.O_RDONLY)
        found = await other.read(handle, at, 3 * PAGE)
        await other.release(handle)
    assert found == old[at : at + PAGE] + page + old[at + 2 * PAGE : at + 3 * PAGE]
    block = storage.name_block(old)
    asked = [one for get in world.store.gets for one in get.ranges if one.block == block]
    assert asked == [storage.BlockRange(block, at, PIECE_BYTES)]


async def test_a_large_read_across_two_blocks_fetches_its_parts_side_by_side(autojump_clock: object) -> None:
    """As the kernel's around a page fault."""
    world, data, at = World(), Random(0).randbytes(2 * MIB), 13 * PIECE_BYTES
    async with world.mount() as volume, world.mount() as other:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, data)
        await volume.fsync(handle)
        await volume.release(handle)
        handle = await other.open(attr.ino, os.O_RDONLY)
        world.store.before.append(lambda request: trio.sleep(1))
        began_s = trio.current_time()
        assert await other.read(handle, at, 6 * PIECE_BYTES) == data[at : at + 6 * PIECE_BYTES]
        assert trio.current_time() - began_s < 2
        await other.release(handle)
    asked = [(one.offset, one.length) for get in world.store.gets for one in get.ranges]
    assert sorted(asked) == [(0, 3 * PIECE_BYTES), (at, 3 * PIECE_BYTES)]
