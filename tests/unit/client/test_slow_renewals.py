"""A mount behind a slow line keeps its session: its renewals share a connection with all else for the leader."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from metadata import api
from node.wire.codec import encode
from node.wire.errors import Code, FsError
from node.wire.limits import LOG_DATA_COMMIT_BYTES, MIB

from .test_leases import Call, Truth
from .test_log_data import sync_at_once
from .test_recalls import look_after
from .test_slow_line import write
from .world import Reply

SLICE_BYTES = 16_384


class Line:
    """One direction. Connections share it evenly; each takes one message after the other, also for nobody."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.bytes_per_s = 1e9
        self._nursery = nursery
        self._turn = trio.StrictFIFOLock()
        self._last: dict[object, trio.Event] = {}

    async def carry(self, connection: object, size: int) -> None:
        before, arrived = self._last.get(connection), trio.Event()
        self._last[connection] = arrived

        async def travel() -> None:
            if before is not None:
                await before.wait()
            for at in range(0, size, SLICE_BYTES):
                async with self._turn:
                    await trio.sleep(min(SLICE_BYTES, size - at) / self.bytes_per_s)
            arrived.set()

        self._nursery.start_soon(travel)
        await arrived.wait()


class Member:
    """The far mount's connection to one member. What was sent is served, whether or not anybody still waits."""

    connected = True

    def __init__(self, far: Far, ident: int) -> None:
        self._far, self._ident = far, ident
        self._waiting: set[trio.CancelScope] = set()

    def send(self, message: Any) -> bool:
        return False

    def forgo(self, reason: str) -> None:
        for scope in self._waiting:
            scope.cancel()

    async def call(self, request: Any, *, timeout_s: float) -> Reply:
        call, back = Call(request, b"0"), trio.Event()
        self._far.truth.nursery.start_soon(self._travel, call, back)
        with trio.move_on_after(timeout_s), trio.CancelScope() as scope:
            self._waiting.add(scope)
            await back.wait()
            return self._far.truth.links[0].answer_to(call)
        raise FsError(Code.UNREACHABLE if scope.cancelled_caught else Code.TIMEOUT, "no answer")

    async def _travel(self, call: Call, back: trio.Event) -> None:
        far = self._far
        size = len(encode(call.request))
        if size > LOG_DATA_COMMIT_BYTES:
            far.large.set()
        await far.up.carry(self, size)
        if far.leader == self._ident:
            far.truth.serve(call)
        else:
            call.fail(FsError(Code.NOT_LEADER, "elsewhere", hint=far.leader))
        await call.done.wait()
        await far.down.carry(self, len(encode(call.body)))
        back.set()


class Far:
    """A mount with three members and three chunk servers at the other end of a line, and one that is near them."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.truth = truth = Truth(random.Random(1), nursery, 0.0, replicas=3)
        truth.world.log_data = True
        truth.check_journal = lambda outcome: None  # it knows of names in the root only
        truth.links[0].push = self._push
        self.up, self.down = Line(nursery), Line(nursery)
        self.leader = 1
        self.large = trio.Event()  # such a request was sent
        self.members = {ident: Member(self, ident) for ident in (1, 2, 3)}
        self.volume = Volume(
            nursery, self.members, self._dial, mount="/far", options=ClientOptions(), now_ns=truth.world.clock,
            random_bytes=truth.world.random_bytes,
        )
        nursery.start_soon(look_after, truth)

    async def _dial(self, record: api.ServerRecord) -> Any:
        store, up = await self.truth.world.dial(record), self.up

        class Server:
            connected = True

            async def call(self, request: Any, data: Any = (), *, timeout_s: float) -> Reply:
                with trio.move_on_after(timeout_s):
                    await up.carry(store, sum(map(len, data)))
                    return await store.call(request, data, timeout_s=timeout_s)
                raise FsError(Code.TIMEOUT, "no answer")

        return Server()

    async def _push(self, message: Any, *_: object) -> None:
        leader = self.leader
        await self.down.carry(self.members[leader], len(encode(message)))
        self.volume.pushed(leader, message)

    async def elect(self) -> None:
        self.leader = self.leader % 3 + 1
        self.truth.elect()
        await self._push(api.Elected(self.truth.node.term))

    async def files(self, count: int) -> list[Handle]:
        """Empty ones that the service has, and that nobody else knows."""
        await self.volume.start()
        handles = [await write(self.volume, b"%d" % number, b"") for number in range(count)]
        await self.volume.syncfs()
        return handles

    async def copy(self, handles: list[Handle]) -> None:
        for handle in handles:
            await self.volume.write(handle, 0, self.truth.rng.randbytes(MIB))
            await self.volume.flush(handle)
            await self.volume.release(handle)

    async def look(self, ino: int) -> None:
        """From the near mount, until it is answered."""
        near = await self.truth.links[1].mount(ClientOptions())
        while True:
            with suppress(FsError):
                await near.getattr(ino)
                return


@pytest.mark.parametrize("then", ["look", "election"])
async def test_who_syncs_many_small_files_beside_a_copy_is_not_fenced(
    then: str, nursery: trio.Nursery, autojump_clock: object, quick_line: None
) -> None:
    far = Far(nursery)
    handles = await far.files(68)
    far.up.bytes_per_s = 3 * 125_000
    async with trio.open_nursery() as programs:
        programs.start_soon(sync_at_once, far.volume, handles[:64])
        await far.large.wait()
        programs.start_soon(far.copy, handles[64:])
        await trio.sleep(0.1)
        await (far.look(handles[63].ino) if then == "look" else far.elect())
    await far.volume.syncfs()
    assert not far.truth.leasing.table.counts["fenced"]


async def test_small_syncs_do_not_keep_up_the_belief_in_a_line_that_was_fast(
    nursery: trio.Nursery, autojump_clock: object, quick_line: None
) -> None:
    far = Far(nursery)
    handles = await far.files(68)
    for some in 8, 16, 32:
        await sync_at_once(far.volume, handles[:some])
    far.up.bytes_per_s, far.large = 3 * 125_000, trio.Event()
    for _ in range(3):
        await trio.sleep(20)
        await far.volume.write(handles[0], 0, b"x")
        await far.volume.fsync(handles[0])
    async with trio.open_nursery() as programs:
        programs.start_soon(sync_at_once, far.volume, handles[:64])
        await far.large.wait()
        programs.start_soon(far.copy, handles[64:])
        await trio.sleep(0.1)
        await far.elect()
    await far.volume.syncfs()
    assert not far.truth.leasing.table.counts["fenced"]


async def test_large_answers_fence_nobody(nursery: trio.Nursery, autojump_clock: object) -> None:
    """They make the leader seem busy. It has to hear of the mount all the same, whose recall waits behind them."""
    far = Far(nursery)
    (handle,) = await far.files(1)
    await far.volume.write(handle, 0, b"x")
    far.down.bytes_per_s = 3 * 125_000
    nursery.start_soon(far.down.carry, far.members[far.leader], 8 * MIB)
    await far.look(handle.ino)
    assert not far.truth.leasing.table.counts["fenced"]
    await far.volume.fsync(handle)
