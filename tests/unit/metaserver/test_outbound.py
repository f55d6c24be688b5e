"""The leader's connections to chunk servers, where a call meets a cancellation at any of its steps."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio

from metadata.server.outbound import ChunkServers
from node.wire.limits import LEADER_IDLE_S

RECORD: Any = SimpleNamespace(server=1, address="ipc://s1", public_key="")
ORDERS = 50  # trio runs the tasks of one turn in any order


class Connection:
    """Answers whether it runs."""

    running = connected = False
    peer_incarnation = b""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        self.running = True
        try:
            task_status.started()
            await trio.sleep_forever()
        finally:
            self.running = False

    async def call(self, request: Any, data: Any = (), *, timeout_s: float = 0) -> Any:
        await trio.lowlevel.checkpoint()
        return SimpleNamespace(body=self.running)

    def close(self) -> None:
        self.running = False


async def ask(servers: ChunkServers) -> Any:
    return await servers.call(RECORD, RECORD, timeout_s=1)


async def ask_and_cancel(servers: ChunkServers, nursery: trio.Nursery, turns: int) -> None:
    nursery.start_soon(ask, servers)
    for _ in range(turns):
        await trio.lowlevel.checkpoint()
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize("turns", range(5))
async def test_a_member_ends_quietly_during_a_first_call(turns: int) -> None:
    for _ in range(ORDERS):
        servers = ChunkServers(lambda record: Connection())
        async with trio.open_nursery() as nursery:
            await nursery.start(servers.run)
            await ask_and_cancel(servers, nursery, turns)


@pytest.mark.parametrize("turns", range(5))
async def test_a_first_call_that_is_cancelled_leaves_no_dead_connection(nursery: trio.Nursery, turns: int) -> None:
    for _ in range(ORDERS):
        servers = ChunkServers(lambda record: Connection())
        await nursery.start(servers.run)
        async with trio.open_nursery() as caller:
            await ask_and_cancel(servers, caller, turns)
        assert await ask(servers)


async def test_a_server_that_is_asked_no_more_is_dialled_no_more(nursery: trio.Nursery, autojump_clock: object) -> None:
    made = [Connection(), Connection()]
    unused = iter(made)
    servers = ChunkServers(lambda record: next(unused))
    await nursery.start(servers.run)
    for _ in range(5):
        assert await ask(servers) and not made[1].running
        await trio.sleep(0.9 * LEADER_IDLE_S)
    await trio.sleep(2 * LEADER_IDLE_S)
    assert not made[0].running and await ask(servers)


async def test_a_server_that_is_back_with_another_key_is_dialled_anew(nursery: trio.Nursery) -> None:
    made = {"": Connection(), "new": Connection()}
    servers = ChunkServers(lambda record: made[record.public_key])
    await nursery.start(servers.run)
    await ask(servers)
    back: Any = SimpleNamespace(**vars(RECORD) | {"public_key": "new"})
    assert await servers.call(back, back, timeout_s=1) and not made[""].running
