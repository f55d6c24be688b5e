"""A member behind a slow line catches up at the speed of that line, and full lines depose no leader."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import trio

from metadata import api
from metadata.server.distance import Distance
from node.rpc.memory import MemoryClientLink
from node.wire.limits import KIB, MIB, RAFT_ELECTION_TICKS, RAFT_TICK_S
from tests.unit.metaserver.world import Session, world


async def test_a_probe_that_is_late_is_not_all_that_travels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    size_bytes, bytes_per_s = 24 * MIB, 2.5e6
    deliver = MemoryClientLink.send
    queues: dict[MemoryClientLink, trio.MemorySendChannel[Any]] = {}

    async def carry(link: MemoryClientLink, queue: trio.MemoryReceiveChannel[Any]) -> None:
        pause_s = 3.0  # once, with the first entries
        async for head, data in queue:
            length = len(head) + sum(map(len, data))
            if length > 100 * KIB:
                await trio.sleep(pause_s)
                pause_s = 0.0
            await trio.sleep(length / bytes_per_s)
            deliver(link, head, data)

    def send(link: MemoryClientLink, head: bytes, data: Sequence[Any]) -> bool:
        if link._address != f"ipc://p{away}" or link._server is None:
            return deliver(link, head, data)
        if link not in queues:
            queues[link], queue = trio.open_memory_channel[Any](math.inf)
            made.nursery.start_soon(carry, link, queue)
        queues[link].send_nowait((head, data))
        return True

    async with world(tmp_path, 3) as made:
        leader = await made.leader()
        away, session = leader % 3 + 1, await Session.open(made)
        await made.running[away].stop()
        for _ in range(size_bytes // (256 * KIB)):
            await session.do(*[api.SetXattr(1, b"user.a", os.urandom(32 * KIB)) for _ in range(8)])
        monkeypatch.setattr(MemoryClientLink, "send", send)
        await made.start(away)
        node = made[leader].node
        assert node is not None
        await made.until(lambda: not node.lag(away), 3.0 + 2 * size_bytes / bytes_per_s)


async def test_members_behind_full_buffers_keep_a_leader_and_find_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Each way takes as long as the longest election time-out of members that are near, and packets are lost."""
    deliver = MemoryClientLink.send
    queues: dict[MemoryClientLink, trio.MemorySendChannel[Any]] = {}
    filling_s = math.inf

    async def carry(link: MemoryClientLink, queue: trio.MemoryReceiveChannel[Any]) -> None:
        async for due_s, head, data in queue:
            await trio.sleep_until(due_s)
            deliver(link, head, data)

    def send(link: MemoryClientLink, head: bytes, data: Sequence[Any]) -> bool:
        now_s = trio.current_time()
        if not link._address.startswith("ipc://p") or link._server is None or now_s < filling_s:
            return deliver(link, head, data)
        if link not in queues:
            queues[link], queue = trio.open_memory_channel[Any](math.inf)
            made.nursery.start_soon(carry, link, queue)
        full_s = now_s - filling_s
        repeated_s = 1.5 if full_s % 6 > 5.8 else 0.0
        queues[link].send_nowait((now_s + min(full_s / 4, 1.0) + repeated_s, head, data))
        return True

    async with world(tmp_path, 3) as made:
        leader = await made.leader()
        node = made.parts(leader).node
        term, filling_s = node.core.term, trio.current_time()
        monkeypatch.setattr(MemoryClientLink, "send", send)
        await trio.sleep(12.5)
        assert node.leads(term)
        await made.running[leader].crash()
        with trio.fail_after(20):
            await made.leader()


def test_neither_a_process_that_stood_still_nor_a_line_that_was_full_long_ago_delays_an_election() -> None:
    distance = Distance()
    for number in range(71):  # it goes on at 8 s, and takes a moment for what has waited
        distance.heard(2, 1000.0, 3 + number / 10, max(3 + number / 10, 8 + number / 500))
        assert not distance.look()
    assert (distance.echo_s(2, 11.0), distance.echo_s(2, 60.0), distance.echo_s(3, 11.0)) == (1001.0, None, None)
    for number in range(8):
        distance.heard(2, 1000.0, 10 + number / 10, 11 + number / 10)
    assert distance.look() > RAFT_ELECTION_TICKS
    assert not [distance.look() for _ in range(round(90 / RAFT_TICK_S))][-1]
