"""A member behind a slow line catches up at the speed of that line."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import trio

from metadata import api
from node.rpc.memory import MemoryClientLink
from node.wire.limits import KIB, MIB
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
