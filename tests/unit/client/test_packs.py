"""Small writes to many places share blocks."""

from __future__ import annotations

import os
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from fusefs.client.groups import Group, Run
from fusefs.client.volume import Volume
from node.wire.limits import KIB, MIB, PACK_BYTES_MAX, PACK_RUNS_MAX, PACK_SPAN_BYTES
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
        requests: list[object] = []
        world.store.before.append(requests.append)
        ino, expected = await scattered(volume, 2 * PACK_RUNS_MAX + 1)
        assert sum(len(request.blocks) for request in requests if isinstance(request, storage.Put)) == 3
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
