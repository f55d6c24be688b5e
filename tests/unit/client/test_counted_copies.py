"""What a put or a touch counts as a durable copy, and what it tells the commit of their age."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import trio
import trio.testing

from fusefs.client.codec import Encoded
from fusefs.client.groups import Group, Run
from fusefs.client.volume import Volume
from fusefs.client.writer import Touched
from node.wire.errors import Code, FsError
from node.wire.limits import MIB
from storage.api import Put, PutReply, Touch, encode_block

from .test_epochs import holders, move, tell
from .test_log_data import written
from .world import Gate, World, always


@pytest.fixture
def world() -> World:
    world = World(servers=6, replicas=3)
    move(world, (1, 2, 3))
    return world


@pytest.fixture
async def volume(world: World) -> AsyncIterator[Volume]:
    async with world.mount() as volume:
        yield volume


def blocks(plain: bytes) -> list[Encoded]:
    block, frame = encode_block(plain)
    return [Encoded(block, len(plain), frame)]


async def put(volume: Volume, plain: bytes) -> Touched:
    return await volume._writer.put(blocks(plain), trio.current_time() + 5)


@pytest.mark.parametrize("others", ["lack it", "know a newer row", "fail", "hang"])
async def test_one_copy_of_three_that_is_touched_is_not_enough(
    world: World, volume: Volume, others: str, autojump_clock: object
) -> None:
    touched = await put(volume, b"data")
    await trio.testing.wait_all_tasks_blocked()
    if others == "know a newer row":
        move(world, (2, 3, 4))
        tell(world, (2, 3))
    for store in world.stores[2], world.stores[3]:
        if others == "lack it":
            store.blocks.clear()
        elif others in ("fail", "hang"):
            store.before.append(always(Touch, Code.RETRY) if others == "fail" else Gate(lambda _: True))
    assert await volume._writer.touch(blocks(b"data"), touched.pg_epoch, trio.current_time() + 2) is None


@pytest.mark.parametrize("others", ["are not in the row", "say nothing of it"])
async def test_nor_is_one_that_is_put(world: World, volume: Volume, others: str, autojump_clock: object) -> None:
    if others == "are not in the row":
        move(world, (1,))
        await volume._session.renew()
    for store in world.stores[2], world.stores[3]:
        store.put = lambda *_: (PutReply((), ()), [])
    with pytest.raises(FsError):
        await put(volume, b"data")


async def test_a_put_by_a_row_that_changes_meanwhile_is_made_again(
    world: World, volume: Volume, autojump_clock: object
) -> None:
    """No server has refused it, and the commit names the new epoch: the service would not notice."""

    async def change(_: Any) -> None:
        world.stores[1].before.clear()
        move(world, (4, 5, 6))
        await volume._placement.refresh(trio.current_time() + 1)

    world.stores[1].before.append(change)
    world.stores[3].before.append(always(Put, Code.UNREACHABLE))
    await put(volume, b"data")
    assert len({4, 5, 6}.intersection(holders(world, b"data"))) >= 2


async def test_a_put_is_as_old_as_its_oldest_copy(
    world: World, volume: Volume, nursery: trio.Nursery, autojump_clock: object
) -> None:
    """Its second copy waits behind another put while an epoch passes."""
    world.stores[2].before.append(slow := Gate(lambda _: True))
    world.stores[3].before.append(always(Put, Code.UNREACHABLE))
    epoch = world.machine.gc_epoch

    async def later() -> None:
        await trio.sleep(0.1)
        world.advance_epoch()
        await volume._session.renew()
        slow.opened.set()

    nursery.start_soon(put, volume, b"before")
    await slow.reached.wait()
    nursery.start_soon(later)
    assert (await put(volume, b"data")).epoch == epoch < world.stores[2].puts[-1].touch_epoch


async def test_a_chunk_that_is_merged_does_not_make_its_group_younger(
    world: World, volume: Volume, autojump_clock: object
) -> None:
    handle, committer = await written(volume, b"f", b""), volume._writeback._committer
    group, epoch = Group([Run(0, 3, [b"one"]), Run(MIB, MIB + 3, [b"two"])], 1), world.machine.gc_epoch
    await committer.put_together([group], trio.current_time() + 5)
    world.advance_epoch()
    await volume._session.renew()
    group.crowded.add(0)
    await committer.merge(handle.file, group, volume._session.deadline)
    assert group.touched.epoch == epoch
