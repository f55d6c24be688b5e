"""A chunk server is drained that sends heartbeats and takes long to be read; see ``healing_world``."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from metadata.placement import group_of
from metadata.state.command import CommandKind, SetServerState
from node.wire.limits import SYNC_CALL_S, SYNC_CALL_S_MAX, SYNC_GROUPS_MAX
from storage import api
from storage.records import Kind
from storage.store import Operation
from tests.harness import LONG
from tests.seeded import run_seeded
from tests.sim.chunk_server import Process
from tests.sim.healing_world import HealingWorld
from tests.unit.client.world import GROUPS

SLOW = 1
OTHERS = 2, 3, 4


class Drain(HealingWorld):
    """Each group has one block on all of its row; with ``sole`` some have one more, on the slow server only."""

    def _chance(self, low: float, high: float) -> float:
        return min(low, 2.0)

    def fill(self, sole: int) -> None:
        self.shared: dict[int, bytes] = {}
        self.sole: dict[int, bytes] = {}
        for number in range(20 * GROUPS):
            data = b"%d" % number
            block, frame = api.encode_block(data)
            group = group_of(block, GROUPS)
            holders: Sequence[int] = self.machine.table[group]
            if group not in self.shared:
                self.shared[group] = block
            elif SLOW in holders and group not in self.sole and len(self.sole) < sole:
                self.sole[group], holders = block, (SLOW,)
            else:
                continue
            for server in holders:
                self.chunk(server).real.commit([Operation(Kind.DATA, block, 1, len(data), memoryview(frame))])

    def on_others(self, block: bytes) -> int:
        return sum(self.chunk(server).has(block) for server in OTHERS)

    def copied(self) -> bool:
        """Whether the others have all copies of what they had one of."""
        return all(self.on_others(block) == self.replicas for block in self.shared.values())

    def drained(self) -> bool:
        """Whether the slow server is in no row. It has left none unread."""
        table = self.machine.table
        assert all(SLOW in table[group] or self.on_others(block) >= 2 for group, block in self.sole.items())
        return not any(SLOW in row for row in table)


@asynccontextmanager
async def draining(patch: pytest.MonkeyPatch, delays_s: dict[type, float], sole: int = 0) -> AsyncIterator[Drain]:
    answer = Process.answer

    async def slowly(process: Process, request: Any, *more: Any) -> Any:
        await trio.sleep(delays_s.get(type(request), 0) if process.known.server == SLOW else 0)
        return await answer(process, request, *more)

    patch.setattr(Process, "answer", slowly)
    patch.setattr("storage.server.healing.SYNC_GROUPS_MAX", SYNC_GROUPS_MAX // 2)  # as there are few groups here
    world = Drain(stormy=False)
    world.fill(sole)
    async with trio.open_nursery() as nursery:
        await nursery.start(world.run)
        world.apply(CommandKind.SET_SERVER_STATE, SetServerState(SLOW, "draining"))
        yield world
        nursery.cancel_scope.cancel()


async def time_until(condition: Callable[[], bool]) -> float:
    begun_s = trio.current_time()
    with trio.fail_after(1000):
        while not condition():  # noqa: ASYNC110  of several servers
            await trio.sleep(1)
    return trio.current_time() - begun_s


def test_what_others_have_is_not_pulled_from_one_that_was_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with draining(monkeypatch, {api.Get: 14}) as world:
            assert await time_until(world.drained) < 2 * 14, "each waits for it once"
            assert world.copied()

    run_seeded(1, main)


@pytest.mark.parametrize("kind", [api.Get, api.ListGroup] if LONG else [api.Get])
def test_one_that_times_out_keeps_nobody_waiting_and_is_read_in_the_end(
    monkeypatch: pytest.MonkeyPatch, kind: type
) -> None:
    async def main() -> None:
        delays_s: dict[type, float] = {kind: 2 * SYNC_CALL_S_MAX}
        async with draining(monkeypatch, delays_s, sole=GROUPS) as world:
            took_s = await time_until(lambda: world.copied() or world.drained())
            assert took_s < SYNC_CALL_S + SYNC_CALL_S_MAX, "the first time-out, and that of the one group that tries"
            assert not any(map(world.on_others, world.sole.values()))
            delays_s[kind] = 3
            await time_until(world.drained)

    run_seeded(1, main)
