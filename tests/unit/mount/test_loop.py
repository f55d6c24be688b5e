"""The serving loop, under workers that do what those of pyfuse3 do."""

from __future__ import annotations

import errno
import os
import socket
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pyfuse3
import pytest
import trio
import trio.testing

from fusefs.mount.loop import Loop, noticing
from fusefs.mount.operations import Operations
from fusefs.mount.profile import OPERATIONS
from fusefs.mount.run import _Kernel
from node.wire.limits import REQUEST_TIMEOUT_S
from node.wire.types import ROOT_INO
from storage.api import Put
from tests.unit.client.world import Gate, World

from .attrs import until
from .test_operations import CTX, FakeDropper

WORKERS = 4


class Session:
    """A descriptor that requests come from, a byte each, and workers that take them as pyfuse3's do."""

    def __init__(
        self, loop: Loop, handler: Callable[[int], Coroutine[Any, Any, None]], idle_max: int = WORKERS
    ) -> None:
        self.loop = loop
        self.ours, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.ours.setblocking(False)
        self.exited = False
        self._handler = handler
        self._idle_max = idle_max
        self._waiting = 0

    async def worker(self) -> None:
        lock = self.loop.Lock()
        while not self.exited and self._waiting <= self._idle_max:
            self._waiting += 1
            try:
                async with lock:
                    if self.exited:
                        return
                    await self.loop.lowlevel.wait_readable(self.ours.fileno())
            except trio.ClosedResourceError:
                return
            finally:
                self._waiting -= 1
            try:
                request = self.ours.recv(1)
            except BlockingIOError:
                continue
            if not request:
                self.exited = True
                return
            if not self._waiting and self.loop.Lock().workers < WORKERS:
                self.loop.start_soon(self.worker)
            await self._handler(request[0])

    async def run(self) -> None:
        with self.ours, self.theirs:
            async with self.loop.open_nursery() as workers:
                for _ in range(WORKERS):
                    workers.start_soon(self.worker)


@pytest.fixture
def loop() -> Iterator[Loop]:
    yield Loop(WORKERS, budget=8)


@asynccontextmanager
async def held_up(loop: Loop, requests: int) -> AsyncIterator[tuple[trio.Nursery, list[int], trio.Event]]:
    """So many requests come, whose handlers wait for an event. Yields those that have begun, and that event."""
    begun, over = list[int](), trio.Event()

    async def handler(request: int) -> None:
        begun.append(request)
        await over.wait()

    session = Session(loop, handler)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        for request in range(requests):
            session.theirs.send(bytes([request]))
        yield nursery, begun, over
        nursery.cancel_scope.cancel()


async def test_more_requests_are_read_only_while_they_are_admitted() -> None:
    loop = Loop(2)
    async with held_up(loop, 6) as (_, begun, over):
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert len(begun) == 2
        with loop.admitting():
            await until(lambda: len(begun) == WORKERS)
        over.set()
        await until(lambda: len(begun) == 6)


async def test_more_are_read_while_all_workers_are_stuck_and_there_is_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fusefs.mount.loop.STUCK_S", 0.01)
    loop = Loop(2)
    async with held_up(loop, 6) as (nursery, begun, over):
        nursery.start_soon(loop.relieve, lambda: len(begun) != 3, lambda: 0, 0.02)
        await until(lambda: len(begun) >= 3)
        await trio.sleep(0.05)
        assert len(begun) == 3
        over.set()
        await until(lambda: len(begun) == 6 and not loop.Lock().roomy())


async def test_no_more_are_read_while_some_are_served(monkeypatch: pytest.MonkeyPatch) -> None:
    """Side by side all would miss their deadlines. That holds again as soon as an outage is over."""
    monkeypatch.setattr("fusefs.mount.loop.STUCK_S", 0.01)
    loop, looks, away = Loop(2), list[int](), False

    def served() -> int:
        looks.append(0)
        return 0 if away else len(looks) // 4  # in bursts, further apart than ``STUCK_SHARE``

    async with held_up(loop, 3) as (nursery, begun, _):
        nursery.start_soon(loop.relieve, lambda: True, served, 0.06)
        await until(lambda: len(looks) > 20)
        assert len(begun) == 2
        away = True
        await until(lambda: len(begun) == 3)
        away = False
        await until(lambda: not loop.Lock().roomy())


async def test_a_release_that_has_waited_in_vain_is_not_taken_for_served(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It never fails. While writers end one after the other in an outage, no more requests would be read."""
    monkeypatch.setattr("fusefs.mount.errors.perf_counter_ns", lambda: int(trio.current_time() * 1e9))
    world, away = World(), Gate(lambda request: isinstance(request, Put))
    world.store.before.append(away)
    async with world.mount() as volume:
        operations = Operations(volume, FakeDropper())
        kernel: Any = SimpleNamespace(_operations=operations)
        info, _ = await operations.create(ROOT_INO, b"f", 0o600, os.O_WRONLY, CTX)
        await operations.write(info.fh, 0, b"data")
        served, began_s = _Kernel._served(kernel), trio.current_time()
        await operations.release(info.fh)
        assert trio.current_time() - began_s >= REQUEST_TIMEOUT_S
        assert _Kernel._served(kernel) == served
        away.opened.set()


async def test_all_are_answered_and_slow_ones_overlap(loop: Loop) -> None:
    """Requests that wait for one another: served one by one they would wait for ever."""
    answered: list[int] = []
    gate = trio.Event()

    async def handler(request: int) -> None:
        if request == 1:
            await gate.wait()
        elif request == 2:
            gate.set()
            await trio.lowlevel.checkpoint()
        answered.append(request)

    session = Session(loop, handler)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.run)
            for request in (0, 1, 3, 1, 0, 2, *[0] * 50):
                session.theirs.send(bytes([request]))
            await until(lambda: len(answered) == 56)
            session.theirs.close()
    assert answered.count(0) == 52 and answered.count(1) == 2


async def test_all_workers_end_when_one_reads_the_end(loop: Loop) -> None:
    """The connection was aborted after a request had been seen."""

    async def handler(request: int) -> None:
        raise AssertionError

    session = Session(loop, handler)
    with session.ours, session.theirs, trio.fail_after(5):
        async with loop.open_nursery() as workers:
            for _ in range(WORKERS):
                workers.start_soon(session.worker)
            await trio.testing.wait_all_tasks_blocked()
            session.theirs.send(b"")  # which can be read, and reads as the end does


async def test_a_read_that_crosses_the_end_of_the_connection_is_no_failure(loop: Loop) -> None:
    """The mount would skip its flush. What is being answered goes on, as at any other end."""
    answered, aborted = list[int](), trio.Event()

    async def handler(request: int) -> None:
        if request:
            aborted.set()
            raise OSError(errno.ECONNABORTED, "fuse_session_receive_buf failed")  # as pyfuse3's worker does
        await aborted.wait()
        answered.append(request)

    session = Session(loop, handler)
    for request in (b"\0", b"\1", b""):
        session.theirs.send(request)
    with trio.fail_after(5):
        await session.run()
    assert answered == [0]


async def test_it_tells_when_there_was_no_request(loop: Loop) -> None:
    idle: list[tuple[float, float]] = []

    async def handler(number: int) -> None:
        idle.append((loop.idle_s(), time.monotonic()))
        await trio.lowlevel.checkpoint()

    session = Session(loop, handler)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        await trio.sleep(0.05)
        sent_s = time.monotonic()
        for number in (1, 2):
            session.theirs.send(bytes([number]))
        await until(lambda: len(idle) == 2)
        nursery.cancel_scope.cancel()
    (first_s, _), (second_s, _) = idle
    assert 0 < first_s == second_s <= sent_s, "both were there before it looked"


async def test_others_get_their_turn(loop: Loop) -> None:
    """A flood of requests that are answered at once leaves time for other tasks."""
    turns = 0
    served = 0

    async def handler(_: int) -> None:  # noqa: ASYNC124
        nonlocal served
        served += 1
        if served < 400:
            session.theirs.send(b"x")

    async def other() -> None:
        nonlocal turns
        while served < 400:
            turns += 1
            await trio.lowlevel.checkpoint()

    session = Session(loop, handler)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.run)
            nursery.start_soon(other)
            session.theirs.send(b"x")
            await until(lambda: served == 400)
            session.theirs.close()
    assert turns >= 400 // 8


async def test_nothing_else_runs_before_what_was_gathered_is_handed_over() -> None:
    """Whatever ends a turn of the loop: no request, too many, one that waits, or a worker that is not needed."""
    loop = Loop(WORKERS, budget=8)
    gathered = served = looks = 0

    def hand_over() -> None:
        nonlocal gathered
        gathered = 0

    async def handler(request: int) -> None:
        nonlocal gathered, served
        if request:
            hand_over()  # as the extension does before all that it does not gather
            await trio.sleep(0.001)
        gathered += 1
        served += 1

    async def other() -> None:
        nonlocal looks
        while served < 600:
            assert not gathered
            looks += 1
            await trio.lowlevel.checkpoint()

    loop.gather(hand_over)
    session = Session(loop, handler, idle_max=1)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.run)
            nursery.start_soon(other)
            for sent in range(50, 601, 50):
                for number in range(50):
                    session.theirs.send(bytes([number % 6 == 0]))
                await until(lambda expected=sent: served == expected)
            nursery.cancel_scope.cancel()
    assert looks


async def test_the_loop_ends_when_told(loop: Loop) -> None:
    async def handler(_: int) -> None:
        await trio.lowlevel.checkpoint()

    session = Session(loop, handler)
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.run)
            await trio.testing.wait_all_tasks_blocked()
            session.exited = True
            loop.lowlevel.notify_closing(session.ours.fileno())


async def test_it_spins_only_while_no_handler_waits(loop: Loop, monkeypatch: pytest.MonkeyPatch) -> None:
    spins: list[int] = []
    served: list[int] = []
    gate = trio.Event()
    monkeypatch.setattr(loop.lowlevel, "_soon", lambda: spins.append(served[-1]))

    async def handler(request: int) -> None:
        served.append(request)
        if request == 2:
            await gate.wait()

    session = Session(loop, handler)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session.run)
        for request in (1, 2, 3, 4):
            if request == 4:
                gate.set()
            await trio.testing.wait_all_tasks_blocked()
            session.theirs.send(bytes([request]))
            await until(lambda sent=request: sent in served)
        nursery.cancel_scope.cancel()
    assert spins == [1, 4]


async def test_noticing_passes_everything_through() -> None:
    seen: list[str] = []

    async def quick() -> int:  # noqa: ASYNC124
        return 3

    async def slow() -> int:
        await trio.lowlevel.checkpoint()
        with trio.move_on_after(0.001):
            await trio.sleep_forever()
        return 4

    async def forever() -> None:
        await trio.sleep_forever()

    async def wrong() -> None:
        await trio.lowlevel.checkpoint()
        raise ValueError("as it was")

    def watched(coroutine: Coroutine[Any, Any, Any], name: str) -> Any:
        return noticing(lambda: seen.append(name), coroutine)

    assert await watched(quick(), "quick") == 3 and seen == ["quick"]
    assert await watched(slow(), "slow") == 4 and seen.count("slow") == 3
    with pytest.raises(ValueError, match="as it was"):
        await watched(wrong(), "wrong")
    with trio.move_on_after(0.001) as scope:
        await watched(forever(), "forever")
    assert scope.cancelled_caught
    assert seen[4:] == ["wrong", "wrong", "forever", "forever"]
    left = watched(forever(), "left")
    left.send(None)
    left.close()
    left.close()
    assert seen[8:] == ["left", "left"], "it suspends once, and ends once"


def test_every_handler_is_wrapped() -> None:
    ours = Operations.__mro__[: Operations.__mro__.index(pyfuse3.Operations)]
    own: dict[str, Any] = {name: value for kind in ours for name, value in vars(kind).items() if name[0] != "_"}
    handlers = {name for name in own if callable(getattr(pyfuse3.Operations, name, None))} - {"init", "stacktrace"}
    assert handlers == set(OPERATIONS)
