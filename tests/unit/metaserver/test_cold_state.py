"""Where the state is not in memory each block is a seek, on the loop: no duty may hold that for long."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from metadata.server.leader import next_rows
from metadata.state import keys
from metadata.store.engine_memory import MemoryEngine
from node.wire.limits import RAFT_ELECTION_TICKS, RAFT_TICK_S, RECLAIM_ROWS
from storage import api as storage
from tests.sim.gc_world import GcWorld

SEEK_S = 0.01
ELECTION_S = RAFT_ELECTION_TICKS * RAFT_TICK_S


def littered(made: GcWorld) -> GcWorld:
    for number in range(300):
        block, frame = storage.encode_block(b"%8d" % number)
        for store in made.reals:
            store.put(storage.Put((storage.BlockInfo(block, 8),), 1), [frame])
    return made


async def test_the_collector_lets_the_loop_turn(mock_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    made, get, longest_s = littered(GcWorld()), MemoryEngine.get, 0.0

    def seeking(engine: MemoryEngine, key: bytes) -> Any:
        mock_clock.jump(SEEK_S * key.startswith(keys.COUNT))
        return get(engine, key)

    async def watch() -> None:
        nonlocal longest_s
        while True:
            before_s = trio.current_time()
            await trio.lowlevel.checkpoint()
            longest_s = max(longest_s, trio.current_time() - before_s)

    monkeypatch.setattr(MemoryEngine, "get", seeking)
    mock_clock.rate = 1
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await made.collect(7)
        nursery.cancel_scope.cancel()
    assert not any(store.live() for store in made.reals) and not made.machine.blocks(b"", 1)
    assert SEEK_S < longest_s < ELECTION_S


def test_reclaiming_takes_the_steps_that_the_disk_allows() -> None:
    rows = next_rows(RECLAIM_ROWS, RECLAIM_ROWS * SEEK_S)
    assert rows * SEEK_S < ELECTION_S / 4 and next_rows(rows, 60) == 1
    for _ in range(6):
        rows = next_rows(rows, 0)
    assert rows == RECLAIM_ROWS


async def test_a_chunk_server_that_seeks_gets_short_deletes(autojump_clock: MockClock) -> None:
    class Seeking(GcWorld):
        async def call_server(self, record: Any, request: Any, data: Any = (), *, timeout_s: float) -> Any:
            await trio.sleep(SEEK_S * len(getattr(request, "blocks", ())))
            return await super().call_server(record, request, data, timeout_s=timeout_s)

    made = littered(Seeking())
    await made.collect(7)
    assert not any(store.live() for store in made.reals)
    assert max(len(delete.blocks) for store in made.reals for delete in store.deletes) * SEEK_S < 1


async def test_chunk_servers_that_seek_list_at_the_same_time(autojump_clock: MockClock) -> None:
    """They are written at the same time: one after the other, each round would find more than the one before."""

    class Seeking(GcWorld):
        async def call_server(self, record: Any, request: Any, data: Any = (), *, timeout_s: float) -> Any:
            if not isinstance(request, storage.ListUnconfirmed):
                return await super().call_server(record, request, data, timeout_s=timeout_s)
            reply = await super().call_server(record, replace(request, limit=100), timeout_s=timeout_s)
            await trio.sleep(SEEK_S * len(reply.blocks))
            return reply

    made, began_s = littered(Seeking()), trio.current_time()
    await made.collect(7)
    assert not any(store.live() for store in made.reals)
    assert trio.current_time() - began_s == pytest.approx(300 * SEEK_S)


async def test_a_chunk_server_that_syncs_slowly_gets_long_deletes(autojump_clock: MockClock) -> None:
    class Syncing(GcWorld):
        async def call_server(self, record: Any, request: Any, data: Any = (), *, timeout_s: float) -> Any:
            await trio.sleep(0.6)
            return await super().call_server(record, request, data, timeout_s=timeout_s)

    made = littered(Syncing())
    await made.collect(7)
    assert all(len(store.deletes) < 5 and not store.live() for store in made.reals)
