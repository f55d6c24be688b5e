"""A leader whose placement table is older than a chunk server's: it was put back from a copy, or it was deposed."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
import trio.testing

from node.wire.errors import FsError
from storage.api import Heartbeat, place_of
from tests.unit.metaserver.test_member import beat
from tests.unit.metaserver.world import World, world


def knowing(pg_epoch: int) -> Heartbeat:
    return msgspec.structs.replace(beat(1), reached=place_of(pg_epoch))


async def first_table(made: World) -> int:
    await made.ask(knowing(0))
    node = made[await made.leader()].node
    assert node is not None
    await made.until(lambda: node.machine.table)
    return node.machine.pg_epoch


async def test_only_who_knows_a_later_table_is_told_that_it_is_lost(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with world(tmp_path, servers=1) as made:
        epoch = await first_table(made)
        told = [(await made.ask(knowing(known))).went_back for known in (0, epoch, epoch + 1)]
        assert told == [False, False, True]


async def test_a_leader_that_may_be_deposed_does_not_say_so(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with world(tmp_path, 3, servers=1) as made:
        epoch, leader = await first_table(made), await made.leader()
        for other in {1, 2, 3} - {leader}:
            await made.running[other].crash()
        assert not (await made.call(leader, knowing(epoch))).went_back, "it still takes itself for the leader"
        with pytest.raises(FsError):
            await made.call(leader, knowing(epoch + 1))


async def test_no_epoch_is_believed_that_would_leave_few(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """The table would get a higher one, which no chunk server takes and no member can store."""
    async with world(tmp_path, servers=1) as made:
        await first_table(made)
        for epoch in (1 << 32, (1 << 64) - 1):
            with pytest.raises(FsError, match="INVALID"):
                await made.ask(Heartbeat(msgspec.structs.replace(beat(1).status, pg_epoch=epoch)))
