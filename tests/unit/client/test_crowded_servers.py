"""Many mounts that stream to chunk servers faster than their disks: the real writers, before a model of the servers."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import trio

from fusefs.client.codec import Encoded
from fusefs.client.pace import BYTES_MAX, BYTES_MIN, Pace
from fusefs.client.writer import Writer
from node.wire.errors import Code, FsError
from node.wire.limits import MIB, REQUEST_TIMEOUT_S, STORE_HUNG_S, STORE_PENDING_BYTES_MAX, WINDOW_GROUPS
from storage.api import Put, PutReply, Touch, TouchReply

FRAME = bytes(MIB)


class Servers:
    """Stands for a mount's placement: each server has every block."""

    pg_epoch = 1
    name_of = staticmethod(str)

    def __init__(self, disks_mib_per_s: Sequence[float]) -> None:
        self._rates = disks_mib_per_s
        self._free_s = [0.0] * len(self._rates)
        self.pending_bytes = [0] * len(self._rates)
        self.away_until_s = [0.0] * len(self._rates)
        self.stopped_until_s = [0.0] * len(self._rates)
        self.refusals: dict[int, Code] = {}  # of the next request
        self.full_for: dict[int, bytes] = {}  # a block for which it has no space
        self.durable_min = len(self._rates) // 2 + 1
        self.blocks: Counter[str] = Counter()

    async def ready(self, deadline: float) -> None:
        await trio.lowlevel.checkpoint()

    refresh = ready

    def changed(self, block: bytes, pg_epoch: int) -> bool:
        return False

    def learn(self, difference: None) -> None:
        pass

    def writers_of(self, block: bytes) -> Sequence[int]:
        return range(len(self._rates))

    async def call(self, server: int, request: Put | Touch, data: Sequence[bytes], timeout_s: float) -> Any:
        await trio.lowlevel.checkpoint()
        if self.stopped_until_s[server] > trio.current_time() + timeout_s:
            await trio.sleep(timeout_s)
            raise FsError(Code.TIMEOUT, "it is silent")
        await trio.sleep_until(self.stopped_until_s[server])
        if trio.current_time() < self.away_until_s[server]:
            raise FsError(Code.UNREACHABLE, "it restarts")
        if server in self.refusals:
            raise FsError(self.refusals.pop(server), "not this time")
        if isinstance(request, Touch):
            return SimpleNamespace(body=TouchReply(()))
        if self.pending_bytes[server] + len(data) * MIB > STORE_PENDING_BYTES_MAX:
            self.blocks["refused"] += len(data)
            raise FsError(Code.OVERLOADED, "no room")
        self.blocks["taken"] += len(data)
        self.pending_bytes[server] += len(data) * MIB
        self._free_s[server] = max(self._free_s[server], trio.current_time()) + len(data) / self._rates[server]
        await trio.sleep_until(self._free_s[server])
        self.pending_bytes[server] -= len(data) * MIB
        codes = [Code.NO_SPACE if one.block == self.full_for.get(server) else 0 for one in request.blocks]
        return SimpleNamespace(body=PutReply(tuple(codes), (1,) * len(data)))


def writer_of(servers: Any, nursery: trio.Nursery) -> Writer:
    session: Any = SimpleNamespace(gc_epoch=1)
    return Writer(session, servers, nursery)


@pytest.mark.parametrize("disks_mib_per_s", [(30,), (29, 30, 31)])
async def test_all_mounts_get_on_and_little_is_sent_twice(disks_mib_per_s: tuple[int], autojump_clock: object) -> None:
    servers, names, stored, lasts_s = Servers(disks_mib_per_s), count(), Counter[int](), 35

    async def stream(mount: int, writer: Writer) -> None:
        while True:
            blocks = [Encoded(b"%32d" % next(names), MIB, FRAME) for _ in range(4)]
            await writer.put(blocks, trio.current_time() + REQUEST_TIMEOUT_S)
            stored[mount] += len(blocks)

    async with trio.open_nursery() as nursery:
        nursery.cancel_scope.deadline = trio.current_time() + lasts_s
        for mount in range(10):
            writer = writer_of(servers, nursery)
            for _ in range(WINDOW_GROUPS):
                nursery.start_soon(stream, mount, writer)
    assert stored.total() > 0.8 * 30 * lasts_s and len(stored) == 10
    assert servers.blocks["refused"] < servers.blocks["taken"]


async def test_a_server_that_never_has_room_is_not_waited_for_beyond_the_deadline(autojump_clock: object) -> None:
    servers, began_s = Servers([30]), trio.current_time()
    servers.pending_bytes[0] = STORE_PENDING_BYTES_MAX  # its disk hangs
    async with trio.open_nursery() as nursery:
        with pytest.raises(FsError, match="TIMEOUT"):
            await writer_of(servers, nursery).put([Encoded(bytes(32), MIB, FRAME)], began_s + REQUEST_TIMEOUT_S)
        assert trio.current_time() <= began_s + REQUEST_TIMEOUT_S
    assert trio.current_time() < began_s + 1.5 * REQUEST_TIMEOUT_S, "and is offered nothing more"


async def test_a_server_whose_disk_has_long_hung_holds_nobody_up_while_another_restarts(autojump_clock: object) -> None:
    servers, names = Servers([100] * 3), count()
    servers.pending_bytes[2] = STORE_PENDING_BYTES_MAX
    async with trio.open_nursery() as nursery:
        writer = writer_of(servers, nursery)

        async def put() -> None:
            await writer.put([Encoded(b"%32d" % next(names), MIB, FRAME)], trio.current_time() + REQUEST_TIMEOUT_S)

        for pause_s in 2 * STORE_HUNG_S, 0, 0, 0, 0, 0:
            await put()
            await trio.sleep(pause_s)
        back_s = servers.away_until_s[0] = trio.current_time() + 2
        await put()
        assert trio.current_time() < back_s + 1


@pytest.mark.parametrize("stopped", [False, True])
async def test_a_server_that_has_restarted_stands_in_for_one_that_hangs(stopped: bool, autojump_clock: object) -> None:
    servers = Servers([100] * 3)
    servers.pending_bytes[2], servers.stopped_until_s[2] = STORE_PENDING_BYTES_MAX, math.inf if stopped else 0
    async with trio.open_nursery() as nursery:
        writer = writer_of(servers, nursery)
        for number, away_s in enumerate([0, 0, 0, 2.5]):
            back_s = servers.away_until_s[0] = trio.current_time() + away_s
            await writer.put([Encoded(b"%32d" % number, MIB, FRAME)], trio.current_time() + REQUEST_TIMEOUT_S)
            assert back_s < trio.current_time() < back_s + 1.5
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("puts_before", [0, 1, 3])
@pytest.mark.parametrize("stopped_s", [12, 22])
async def test_a_server_that_has_stood_still_stands_in_for_one_that_hangs(
    stopped_s: int, puts_before: int, autojump_clock: object
) -> None:
    servers = Servers([100] * 3)
    servers.stopped_until_s[2] = math.inf
    async with trio.open_nursery() as nursery:
        writer = writer_of(servers, nursery)
        for number, still_s in enumerate([0] * puts_before + [stopped_s]):
            back_s = servers.stopped_until_s[0] = trio.current_time() + still_s
            await writer.put([Encoded(b"%32d" % number, MIB, FRAME)], trio.current_time() + REQUEST_TIMEOUT_S)
            assert back_s < trio.current_time() < back_s + 1.5
        nursery.cancel_scope.cancel()


async def test_two_servers_that_hang_and_time_out_in_turns_do_not_keep_an_attempt_open(autojump_clock: object) -> None:
    """Only the next attempt asks one that has refused for a moment, and by a map that is fetched anew."""
    servers = Servers([100] * 5)
    servers.stopped_until_s[:2] = math.inf, math.inf
    async with trio.open_nursery() as nursery:
        writer = writer_of(servers, nursery)
        with mock.patch.object(servers, "writers_of", return_value=[1, 2, 3, 4]):
            await writer.put([Encoded(b"%32d" % 0, MIB, FRAME)], trio.current_time() + REQUEST_TIMEOUT_S)
        await trio.sleep(7)
        servers.refusals[2] = Code.RETRY
        await writer.put([Encoded(b"%32d" % 1, MIB, FRAME)], trio.current_time() + REQUEST_TIMEOUT_S)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("replicas", [3, 5])
async def test_a_full_server_that_answers_others_puts_off_no_deadline(replicas: int, autojump_clock: object) -> None:
    servers, hung, began_s = Servers([100] * replicas), replicas // 2, trio.current_time()
    servers.stopped_until_s[:hung], servers.full_for[hung] = [math.inf] * hung, bytes(32)

    async def others() -> None:
        for number in count():
            await trio.sleep(1.3)
            await writer.put([Encoded(b"%32d" % number, MIB, FRAME)], math.inf)

    async with trio.open_nursery() as nursery:
        writer = writer_of(servers, nursery)
        nursery.start_soon(others)
        with trio.fail_after(2 * REQUEST_TIMEOUT_S), pytest.raises(FsError, match="TIMEOUT"):
            await trio.sleep(7)
            await writer.put([Encoded(bytes(32), MIB, FRAME)], began_s + REQUEST_TIMEOUT_S)
        assert trio.current_time() <= began_s + REQUEST_TIMEOUT_S
        nursery.cancel_scope.cancel()


async def test_a_server_that_has_restarted_is_touched_in_place_of_one_that_hangs(autojump_clock: object) -> None:
    servers, back_s = Servers([100] * 3), trio.current_time() + 2.5
    servers.away_until_s[0], servers.stopped_until_s[2] = back_s, math.inf
    async with trio.open_nursery() as nursery:
        touched = await writer_of(servers, nursery).touch([Encoded(bytes(32), MIB, FRAME)], 1, back_s + 20)
        assert trio.current_time() < back_s + 1.5 and touched is not None
        nursery.cancel_scope.cancel()


def test_what_a_refusal_has_cost_is_regained_slowly_at_first_and_within_half_a_minute() -> None:
    pace = Pace(10.0)
    pace.refused(0.0)
    for now_s, expected_bytes in (1.0, BYTES_MIN), (30.0, BYTES_MAX):
        for _ in range(10):
            pace.done(0.01, now_s, pace.bytes_max)
        assert pace.bytes_max == pytest.approx(expected_bytes, rel=0.1)
