"""One suite for every transport: memory, ipc, tcp and tcp with CURVE."""

from __future__ import annotations

import contextlib
import errno
import math
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from node.rpc import client as client_module
from node.rpc import server as server_module
from node.rpc.client import Connection, Reply
from node.rpc.context import Transport
from node.rpc.link import AnyTransport
from node.rpc.memory import MemoryTransport
from node.rpc.security import CurveKeys, Security
from node.rpc.server import Call, Server
from node.wire import frames, hello
from node.wire.catalogue import Catalogue, Method
from node.wire.errors import Code, FsError
from node.wire.frames import Kind
from node.wire.limits import (
    BODY_BYTES_MAX,
    CREDIT_BYTES,
    HEARTBEAT_TIMEOUT_S,
    MESSAGE_BYTES_MAX,
    MIB,
    RECONNECT_GRACE_S,
    REQUEST_TIMEOUT_S,
)
from tests.harness import free_port

CLUSTER = b"0123456789abcdef"
REFUSAL_S_MAX = REQUEST_TIMEOUT_S / 2  # told by the refusal, not by the deadline


class Echo(msgspec.Struct, frozen=True, array_like=True):
    value: int
    text: bytes = b""


class EchoReply(msgspec.Struct, frozen=True, array_like=True):
    value: int
    text: bytes = b""


class Hold(msgspec.Struct, frozen=True, array_like=True):
    """Answered when the test says so."""

    value: int


class Note(msgspec.Struct, frozen=True, array_like=True):
    """One-way, in both directions."""

    value: int
    text: bytes = b""


class Nobody(msgspec.Struct, frozen=True, array_like=True):
    """No server has it."""


CATALOGUE = Catalogue(
    "test",
    [
        Method(1, Echo, EchoReply),
        Method(2, Hold, EchoReply),
        Method(3, Note, None),
        Method(4, Nobody, EchoReply),
    ],
)
ECHO, HOLD, NOTE = (CATALOGUE.by_number[number] for number in (1, 2, 3))


class Rig:
    """A transport with an address on it, and what a test needs to play both ends."""

    def __init__(self, kind: str, transport: AnyTransport, address: str) -> None:
        self.kind = kind
        self.transport = transport
        self.address = address
        self.server_keys = CurveKeys.generate()
        self.client_keys = CurveKeys.generate()
        self.held: dict[int, Call] = {}
        self.arrivals: list[int] = []
        self.arrived = trio.Condition()
        self.notes: list[int] = []

    @property
    def has_keys(self) -> bool:
        return self.kind in ("curve", "memory")

    def server_security(self) -> Security:
        if not self.has_keys:
            return Security.plain()
        return Security.curve_server(self.server_keys, {self.client_keys.public})

    def client_security(self, keys: CurveKeys | None = None, server_public: bytes | None = None) -> Security:
        if not self.has_keys:
            return Security.plain()
        return Security.curve_client(keys or self.client_keys, server_public or self.server_keys.public)

    def connection(self, **options: Any) -> Connection:
        options = {"cluster_id": CLUSTER, "security": self.client_security(), **options}
        return Connection(self.transport, self.address, CATALOGUE, **options)

    def server(self, **options: Any) -> Server:
        server = Server(
            self.transport, self.address, **{"cluster_id": CLUSTER, "security": self.server_security(), **options}
        )
        server.register(ECHO, lambda call: call.reply(EchoReply(call.request.value, call.request.text), call.data))
        server.register(HOLD, self._hold)
        server.register(NOTE, lambda call: self.notes.append(call.request.value))
        return server

    async def _hold(self, call: Call) -> None:
        self.held[call.request.value] = call
        self.arrivals.append(call.request.value)
        async with self.arrived:
            self.arrived.notify_all()

    async def holding(self, count: int) -> None:
        """Wait until the server holds ``count`` requests."""
        async with self.arrived:
            while len(self.held) < count:
                await self.arrived.wait()

    def answer(self, value: int) -> None:
        self.held.pop(value).reply(EchoReply(value))


@pytest.fixture(params=["memory", "ipc", "tcp", "curve"])
async def rig(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Rig]:
    kind: str = request.param
    address = f"ipc://{tmp_path}/s.sock" if kind == "ipc" else f"tcp://127.0.0.1:{free_port()}"
    made: AnyTransport = MemoryTransport() if kind == "memory" else Transport(insecure_tcp=kind == "tcp")
    with trio.fail_after(60):
        async with made as transport:
            yield Rig(kind, transport, address)


@pytest.fixture
async def server(rig: Rig, nursery: trio.Nursery) -> Server:
    server = rig.server()
    await nursery.start(server.run)
    return server


@pytest.fixture
async def connection(rig: Rig, server: Server, nursery: trio.Nursery) -> Connection:
    connection = rig.connection()
    await nursery.start(connection.run)
    return connection


@contextlib.asynccontextmanager
async def serving(server: Server) -> AsyncIterator[None]:
    """A server for a while; leaving stops it as the end of its process would."""
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        yield
        nursery.cancel_scope.cancel()


async def failure(call: Callable[[], Any]) -> FsError:
    with pytest.raises(FsError) as caught:
        await call()
    return caught.value


# --- requests and replies -------------------------------------------------------------------------------------


async def test_a_request_is_answered_with_its_payload(connection: Connection) -> None:
    reply = await connection.call(Echo(7, b"hello"), [b"one", bytearray(b"two"), memoryview(b"three"), b""])
    assert reply.body == EchoReply(7, b"hello")
    assert [bytes(part) for part in reply.data] == [b"one", b"two", b"three", b""]
    assert connection.connected


async def test_big_payloads_arrive_whole(connection: Connection) -> None:
    parts = [bytes([number]) * MIB for number in range(4)]
    reply = await connection.call(Echo(1, b"x" * (BODY_BYTES_MAX - 100)), parts)
    assert [bytes(part) for part in reply.data] == parts
    assert len(reply.body.text) == BODY_BYTES_MAX - 100


async def test_what_is_too_big_is_not_sent(connection: Connection) -> None:
    assert (await failure(lambda: connection.call(Echo(1, b"x" * BODY_BYTES_MAX)))).code == Code.TOO_BIG
    assert (await failure(lambda: connection.call(Echo(1), [b"x" * MESSAGE_BYTES_MAX]))).code == Code.TOO_BIG
    assert (await connection.call(Echo(2))).body.value == 2


async def test_a_reply_that_is_too_big_is_an_error(rig: Rig, nursery: trio.Nursery) -> None:
    server = Server(rig.transport, rig.address, cluster_id=CLUSTER, security=rig.server_security())
    server.register(ECHO, lambda call: call.reply(EchoReply(1, b"x" * BODY_BYTES_MAX)))
    await nursery.start(server.run)
    connection = rig.connection()
    await nursery.start(connection.run)
    assert (await failure(lambda: connection.call(Echo(1)))).code == Code.TOO_BIG


async def test_answers_come_in_any_order(rig: Rig, connection: Connection, nursery: trio.Nursery) -> None:
    ended: list[int] = []

    async def ask(value: int) -> None:
        assert (await connection.call(Hold(value))).body.value == value
        ended.append(value)

    async with trio.open_nursery() as callers:
        for value in range(3):
            callers.start_soon(ask, value)
        await rig.holding(3)
        for value in (2, 0, 1):
            rig.answer(value)
            while value not in ended:
                await trio.testing.wait_all_tasks_blocked(0.001)
    assert ended == [2, 0, 1]


async def test_many_requests_at_once(connection: Connection) -> None:
    async def ask(first: int) -> None:
        for value in range(first, first + 20):
            assert (await connection.call(Echo(value))).body.value == value

    async with trio.open_nursery() as callers:
        for number in range(40):
            callers.start_soon(ask, number * 20)
    statistics = connection.statistics()
    assert statistics["calls"] == 800
    assert statistics["in_flight"] == statistics["in_flight_bytes"] == statistics["waiting"] == 0


async def test_the_group_and_the_time_left_arrive(rig: Rig, connection: Connection) -> None:
    async with trio.open_nursery() as callers:
        callers.start_soon(lambda: connection.call(Hold(1), timeout_s=60, group=9))
        await rig.holding(1)
        call = rig.held[1]
        assert call.group == 9
        assert 30 < call.deadline - trio.current_time() <= 60.01
        rig.answer(1)


# --- errors ---------------------------------------------------------------------------------------------------


async def test_errors_travel(rig: Rig, connection: Connection) -> None:
    async with trio.open_nursery() as callers:
        caught: list[FsError] = []

        async def ask() -> None:
            caught.append(await failure(lambda: connection.call(Hold(1))))

        callers.start_soon(ask)
        await rig.holding(1)
        rig.held.pop(1).fail(FsError(Code.NOT_LEADER, "ask the other", hint=3))
    assert (caught[0].code, caught[0].detail, caught[0].hint) == (Code.NOT_LEADER, "ask the other", 3)


@pytest.mark.parametrize("wait", [False, True])
@pytest.mark.logs_exceptions
async def test_a_handler_that_fails_answers(
    rig: Rig, nursery: trio.Nursery, caplog: pytest.LogCaptureFixture, wait: bool
) -> None:
    def now(call: Call) -> None:
        if call.request.value:
            raise FsError(Code.NO_SPACE, "full")
        raise ZeroDivisionError("a bug")

    async def later(call: Call) -> None:
        await trio.lowlevel.checkpoint()
        now(call)

    server = Server(rig.transport, rig.address, cluster_id=CLUSTER, security=rig.server_security())
    server.register(ECHO, later if wait else now)
    await nursery.start(server.run)
    connection = rig.connection()
    await nursery.start(connection.run)
    assert (await failure(lambda: connection.call(Echo(1)))).code == Code.NO_SPACE
    assert (await failure(lambda: connection.call(Echo(0)))).code == Code.IO
    assert "ZeroDivisionError: a bug" in caplog.text
    assert server.in_flight == 0


async def test_an_unknown_method_is_refused(connection: Connection) -> None:
    assert (await failure(lambda: connection.call(Nobody()))).code == Code.NOT_SUPPORTED
    assert (await connection.call(Echo(1))).body.value == 1


# --- deadlines and cancellation -------------------------------------------------------------------------------


async def test_a_deadline_ends_a_request(rig: Rig, connection: Connection) -> None:
    await connection.call(Echo(0))
    start = trio.current_time()
    error = await failure(lambda: connection.call(Hold(1), timeout_s=0.1))
    assert error.code == Code.TIMEOUT
    assert "Hold" in error.detail
    assert 0.09 < trio.current_time() - start < 20
    await trio.sleep_until(rig.held[1].deadline)
    assert rig.held[1].expired
    rig.answer(1)  # too late: this reaches nobody
    assert (await connection.call(Echo(2))).body.value == 2
    assert connection.statistics()["in_flight"] == 0


async def test_deadlines_of_many_requests_end_each_at_its_time(rig: Rig, connection: Connection) -> None:
    await connection.call(Echo(0))
    ends: list[int] = []

    async def ask(value: int) -> None:
        await failure(lambda: connection.call(Hold(value), timeout_s=0.2 * value))
        ends.append(value)

    async with trio.open_nursery() as callers:
        for value in (5, 1, 3):
            callers.start_soon(ask, value)
    assert ends == [1, 3, 5]


async def test_a_cancelled_request_leaves_nothing_behind(rig: Rig, connection: Connection) -> None:
    async with trio.open_nursery() as callers:
        callers.start_soon(lambda: connection.call(Hold(1)))
        await rig.holding(1)
        callers.cancel_scope.cancel()
    rig.answer(1)
    assert (await connection.call(Echo(2))).body.value == 2
    assert connection.statistics()["in_flight_bytes"] == 0
    assert connection.statistics()["late"] == 1


async def test_a_request_is_cancelled_before_it_is_sent(rig: Rig, connection: Connection) -> None:
    await connection.call(Echo(0))
    with trio.CancelScope() as scope:
        scope.cancel()
        await connection.call(Hold(1))
    assert scope.cancelled_caught
    await connection.call(Echo(1))
    assert rig.arrivals == []


# --- bounds ---------------------------------------------------------------------------------------------------


async def test_credit_bounds_the_bytes_in_flight(rig: Rig, server: Server, nursery: trio.Nursery) -> None:
    connection = rig.connection(credit_bytes=MIB)
    await nursery.start(connection.run)
    answered: list[int] = []

    async def ask(value: int) -> None:
        reply: Reply = await connection.call(Hold(value), [b"x" * 400_000])
        answered.append(reply.body.value)

    async with trio.open_nursery() as callers:
        for value in range(6):
            callers.start_soon(ask, value)
        await rig.holding(2)
        assert connection.statistics()["in_flight_bytes"] <= MIB
        assert connection.statistics()["waiting"] == 4
        for served in range(6):
            await rig.holding(min(2, 6 - served))
            assert len(rig.held) <= 2
            rig.answer(rig.arrivals[served])
    assert sorted(answered) == list(range(6))


async def test_a_request_larger_than_the_credit_travels_alone(rig: Rig, server: Server, nursery: trio.Nursery) -> None:
    connection = rig.connection(credit_bytes=1000)
    await nursery.start(connection.run)
    async with trio.open_nursery() as callers:
        for _ in range(3):
            callers.start_soon(lambda: connection.call(Echo(1), [b"x" * 5000]))
    assert connection.statistics()["in_flight_bytes"] == 0


async def test_a_timeout_ends_waiting_for_credit(rig: Rig, server: Server, nursery: trio.Nursery) -> None:
    connection = rig.connection(credit_bytes=1000)
    await nursery.start(connection.run)
    async with trio.open_nursery() as callers:
        callers.start_soon(lambda: connection.call(Hold(1), [b"x" * 2000]))
        await rig.holding(1)
        error = await failure(lambda: connection.call(Hold(2), [b"x" * 2000], timeout_s=0.05))
        assert error.code == Code.TIMEOUT
        rig.answer(1)
    assert (await connection.call(Echo(3))).body.value == 3
    assert rig.arrivals == [1]  # what timed out unsent was never sent


async def test_requests_of_one_peer_are_bounded(rig: Rig, nursery: trio.Nursery) -> None:
    await nursery.start(rig.server(in_flight_max=2).run)
    connection = rig.connection()
    await nursery.start(connection.run)
    async with trio.open_nursery() as callers:
        for value in (1, 2):
            callers.start_soon(connection.call, Hold(value))
        await rig.holding(2)
        assert (await failure(lambda: connection.call(Hold(3)))).code == Code.OVERLOADED
        rig.answer(1)
        assert (await connection.call(Echo(4))).body.value == 4
        rig.answer(2)


async def test_expired_requests_do_not_count_against_the_bound(rig: Rig, nursery: trio.Nursery) -> None:
    await nursery.start(rig.server(in_flight_max=1).run)
    connection = rig.connection()
    await nursery.start(connection.run)
    await connection.call(Echo(0))
    assert (await failure(lambda: connection.call(Hold(1), timeout_s=0.3))).code == Code.TIMEOUT
    await trio.sleep_until(rig.held[1].deadline)
    assert (await connection.call(Echo(2))).body.value == 2


# --- one-way and notifications --------------------------------------------------------------------------------


async def test_one_way_messages_arrive_in_order(rig: Rig, connection: Connection) -> None:
    await connection.wait_connected()
    for value in range(100):
        assert connection.send(Note(value))
    await connection.call(Echo(0))
    assert rig.notes == list(range(100))


async def test_one_way_messages_are_dropped_without_a_connection(rig: Rig, nursery: trio.Nursery) -> None:
    connection = rig.connection()
    await nursery.start(connection.run)
    assert not connection.send(Note(1))
    assert connection.statistics()["oneway_dropped"] == 1


async def test_one_way_messages_stop_at_a_peer_that_does_not_keep_up(rig: Rig, nursery: trio.Nursery) -> None:
    gate = trio.Event()

    async def slow(call: Call) -> None:
        await gate.wait()

    server = Server(rig.transport, rig.address, cluster_id=CLUSTER, security=rig.server_security())
    server.register(NOTE, slow)
    server.register(ECHO, lambda call: call.reply(EchoReply(1)))
    await nursery.start(server.run)
    connection = rig.connection()
    await nursery.start(connection.run)
    await connection.wait_connected()
    note = Note(1, b"x" * MIB)
    sent = 0
    while connection.send(note):
        sent += 1
    assert sent == CREDIT_BYTES // MIB - 1  # the envelope counts too
    gate.set()
    await connection.call(Echo(1))
    while connection.statistics()["oneway_bytes"] > CREDIT_BYTES // 2:
        await connection.call(Echo(1))
    assert connection.send(note)


async def test_what_a_lost_peer_has_not_consumed_does_not_count_for_the_next(rig: Rig, nursery: trio.Nursery) -> None:
    connection = rig.connection()
    await nursery.start(connection.run)
    for _ in range(2):
        async with serving(rig.server()):
            await connection.wait_connected()
            assert connection.statistics()["oneway_bytes"] == 0 and connection.send(Note(1))
        await failure(lambda: connection.call(Echo(1)))


@pytest.mark.logs_exceptions
async def test_a_server_pushes_to_its_clients(rig: Rig, server: Server, nursery: trio.Nursery) -> None:
    got: list[Any] = []
    arrived = trio.Event()

    def on_notify(message: Any) -> None:
        got.append(message)
        if len(got) == 1:
            raise ValueError("a bug in the client")  # costs nothing but a log line
        arrived.set()

    connection = rig.connection(on_notify=on_notify)
    await nursery.start(connection.run)
    async with trio.open_nursery() as callers:
        callers.start_soon(lambda: connection.call(Hold(1)))
        await rig.holding(1)
        peer = rig.held[1].peer
        assert rig.held[1].connected
        assert server.notify(peer, Note(1), CATALOGUE)
        assert server.notify(peer, Note(2), CATALOGUE)
        await arrived.wait()
        rig.answer(1)
    assert got == [Note(1), Note(2)]
    assert not server.notify(b"nobody", Note(3), CATALOGUE)


async def test_a_push_to_a_client_that_is_gone_says_so(rig: Rig, server: Server, nursery: trio.Nursery) -> None:
    connection = rig.connection()
    async with trio.open_nursery() as life:
        await life.start(connection.run)
        life.start_soon(lambda: _swallow(connection.call(Hold(1))))
        await rig.holding(1)
        life.cancel_scope.cancel()
    call = rig.held.pop(1)
    with trio.fail_after(30):
        while server.notify(call.peer, Note(1), CATALOGUE):  # noqa: ASYNC110  nothing tells when libzmq notices
            await trio.sleep(0.01)
    assert not call.connected
    call.reply(EchoReply(1))  # goes nowhere, harms nobody
    assert server.statistics()["peers"] == 0


async def test_nothing_follows_a_push_that_was_not_sent(
    rig: Rig, server: Server, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A client that does not say that it takes what is pushed loses its connection, and makes another."""
    got: list[Any] = []
    connection = rig.connection(on_notify=got.append)
    await nursery.start(connection.run)
    caught: list[FsError] = []

    async def ask() -> None:
        caught.append(await failure(lambda: connection.call(Hold(1))))

    async with trio.open_nursery() as callers:
        callers.start_soon(ask)
        await rig.holding(1)
        call = rig.held.pop(1)
        assert server.notify(call.peer, Note(1), CATALOGUE)
        monkeypatch.setattr(server_module, "CREDIT_BYTES", 1)
        assert not server.notify(call.peer, Note(2), CATALOGUE) and not call.connected
        call.reply(EchoReply(1))
    assert caught[0].code is Code.UNREACHABLE and got == [Note(1)]
    assert (await connection.call(Echo(7))).body == EchoReply(7)
    assert connection.statistics()["connects"] == 2


async def test_more_is_pushed_to_a_client_that_takes_it_than_may_be_under_way(
    rig: Rig, server: Server, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module, "CREDIT_BYTES", 8 * frames.MESSAGE_WEIGHT_MIN)
    monkeypatch.setattr(client_module, "CREDIT_ACK_BYTES", 2 * frames.MESSAGE_WEIGHT_MIN)
    got: list[Any] = []
    connection = rig.connection(on_notify=got.append)
    await nursery.start(connection.run)
    async with trio.open_nursery() as callers:
        callers.start_soon(lambda: connection.call(Hold(1)))
        await rig.holding(1)
        for number in range(40):
            assert server.notify(rig.held[1].peer, Note(number), CATALOGUE)
            await connection.call(Echo(1))  # so what it has said of that has arrived
        rig.answer(1)
    assert got == [Note(number) for number in range(40)]


async def _swallow(pending: Any) -> None:
    with contextlib.suppress(FsError):
        await pending


# --- peers that come and go -----------------------------------------------------------------------------------


async def test_a_lost_peer_fails_what_was_in_flight_at_once_and_comes_back(rig: Rig, nursery: trio.Nursery) -> None:
    connection = rig.connection()
    await nursery.start(connection.run)
    caught: list[FsError] = []

    async def ask() -> None:
        caught.append(await failure(lambda: connection.call(Hold(1))))

    async with trio.open_nursery() as callers:
        async with serving(rig.server()):
            callers.start_soon(ask)
            await rig.holding(1)
        start = trio.current_time()
    assert caught[0].code == Code.UNREACHABLE
    assert trio.current_time() - start < HEARTBEAT_TIMEOUT_S
    assert not connection.connected
    async with serving(rig.server()):
        with trio.fail_after(30):
            await connection.wait_connected()
        assert (await connection.call(Echo(2))).body.value == 2
    assert connection.statistics()["connects"] == 2


async def test_an_address_is_served_again_at_once(rig: Rig, nursery: trio.Nursery) -> None:
    connection = rig.connection()
    await nursery.start(connection.run)
    for value in range(8):
        async with serving(rig.server()):
            with trio.fail_after(30):
                await connection.wait_connected()
            assert (await connection.call(Echo(value))).body.value == value
        while connection.connected:
            await trio.testing.wait_all_tasks_blocked(0.001)


async def test_a_peer_that_is_down_fails_requests_at_once(rig: Rig, nursery: trio.Nursery) -> None:
    connection = rig.connection()
    await nursery.start(connection.run)
    start = trio.current_time()
    first = await failure(lambda: connection.call(Echo(1)))
    assert first.code == Code.UNREACHABLE
    assert rig.address in first.detail
    assert 0.5 < trio.current_time() - start < 20
    took_s = []
    for _ in range(5):
        start = trio.current_time()
        assert (await failure(lambda: connection.call(Echo(1)))).code == Code.UNREACHABLE
        took_s.append(trio.current_time() - start)
    assert min(took_s) < RECONNECT_GRACE_S / 2, "it waited again"
    async with serving(rig.server()):
        with trio.fail_after(30):
            await connection.wait_connected()
        assert (await connection.call(Echo(2))).body.value == 2


async def test_a_closed_connection_fails_its_requests(rig: Rig, server: Server, nursery: trio.Nursery) -> None:
    connection = rig.connection()
    await nursery.start(connection.run)
    async with trio.open_nursery() as callers:
        callers.start_soon(lambda: _swallow(connection.call(Hold(1))))
        await rig.holding(1)
        connection.close()
    assert (await failure(lambda: connection.call(Echo(1)))).code == Code.UNREACHABLE


async def test_a_connection_that_does_not_run_never_hangs(rig: Rig) -> None:
    assert (await failure(lambda: rig.connection().call(Echo(1)))).code == Code.UNREACHABLE


async def test_an_address_serves_once(rig: Rig, server: Server, nursery: trio.Nursery) -> None:
    with pytest.raises(OSError) as caught:
        await rig.server().run()
    assert caught.value.errno == errno.EADDRINUSE


async def test_a_draining_server_takes_nothing_new(
    rig: Rig, server: Server, connection: Connection, nursery: trio.Nursery
) -> None:
    async with trio.open_nursery() as callers:
        callers.start_soon(lambda: connection.call(Hold(1)))
        await rig.holding(1)
        server.drain()
        assert (await failure(lambda: connection.call(Echo(2)))).code == Code.SHUTTING_DOWN
        rig.answer(1)
    assert server.in_flight == 0


# --- strangers ------------------------------------------------------------------------------------------------


class Raw:
    """A peer that sends what it likes."""

    def __init__(self, rig: Rig) -> None:
        self.link = rig.transport.client_link(rig.address, rig.client_security(), self)
        self.send_messages, self._messages = trio.open_memory_channel[tuple[bytes, list[memoryview]]](math.inf)
        self.up = trio.Event()

    def link_up(self) -> None:
        self.up.set()

    def link_down(self, reason: str) -> None:
        pass

    def link_refused(self, error: FsError) -> None:
        raise error

    def link_message(self, head: bytes, data: list[memoryview]) -> None:
        self.send_messages.send_nowait((head, data))

    def link_turn(self) -> float:
        return math.inf

    async def receive(self) -> tuple[frames.Header, FsError | None]:
        with trio.fail_after(30):
            head, _data = await self._messages.receive()
        header = frames.unpack(head)
        return header, hello.decode_refusal(frames.body(head)) if header.kind == Kind.ERROR else None

    async def greet(self) -> None:
        assert self.link.send(frames.pack(Kind.HELLO, CLUSTER, hello.encode_hello(b"i" * 16), request=1), ())
        header, _error = await self.receive()
        assert header.kind == Kind.WELCOME


@pytest.fixture
async def raw(rig: Rig, server: Server, nursery: trio.Nursery) -> Raw:
    raw = Raw(rig)
    await nursery.start(raw.link.run)
    await raw.up.wait()
    return raw


ECHO_BODY = msgspec.msgpack.encode([1, b""])


def request_frame(number: int = 5, body: bytes = ECHO_BODY, **fields: Any) -> bytes:
    fields = {"method": 1, "request": number, "remaining_ms": 5000, **fields}
    return frames.pack(Kind.REQUEST, CLUSTER, body, **fields)


async def test_a_raw_peer_that_keeps_the_rules_is_served(raw: Raw) -> None:
    await raw.greet()
    raw.link.send(request_frame(5), ())
    header, _error = await raw.receive()
    assert (header.kind, header.request) == (Kind.REPLY, 5)


MALFORMED = {
    "empty": (b"", []),
    "noise": (b"\xff" * 300, []),
    "short": (request_frame()[:20], []),
    "unknown kind": (frames.pack(99, CLUSTER), []),
    "a server's kind": (frames.pack(Kind.WELCOME, CLUSTER), []),
    "missing parts": (request_frame(parts=2), [b"one"]),
    "surplus parts": (request_frame(), [b"one"]),
    "too many parts": (request_frame(parts=2000), [b""] * 2000),
    "wrong type": (request_frame(body=msgspec.msgpack.encode(["text", 1])), []),
    "truncated body": (request_frame(body=b"\x92\x01"), []),
    "deep nesting": (request_frame(body=b"\x91" * 100_000), []),
    "one-way as a request": (request_frame(method=3), []),
    "foreign frame": (frames.pack(Kind.REQUEST, b"x" * 16, method=1, request=5, remaining_ms=1), []),
    "other version": (request_frame(version=9), []),
    "bad hello": (frames.pack(Kind.HELLO, CLUSTER, b"\x01", request=3), []),
}


@pytest.mark.parametrize("what", MALFORMED)
async def test_malformed_messages_cost_the_sender_its_connection_only(
    connection: Connection, server: Server, raw: Raw, what: str
) -> None:
    await connection.call(Echo(1))
    await raw.greet()
    head, data = MALFORMED[what]
    raw.link.send(head, data)
    header, error = await raw.receive()
    assert error is not None
    assert (error.code, header.request) == (Code.PROTOCOL, 0)
    raw.link.send(request_frame(6), ())
    header, error = await raw.receive()  # forgotten: a hello is needed again
    assert error is not None
    assert (error.code, header.request) == (Code.UNREACHABLE, 6)
    assert (await connection.call(Echo(2))).body.value == 2
    assert server.statistics()["malformed"] == 1
    await raw.greet()


async def test_a_request_id_in_use_is_a_breach(raw: Raw, rig: Rig) -> None:
    await raw.greet()
    hold = frames.pack(
        Kind.REQUEST, CLUSTER, msgspec.msgpack.encode([1]), method=2, request=5, remaining_ms=5000
    )
    raw.link.send(hold, ())
    await rig.holding(1)
    raw.link.send(hold, ())
    _header, error = await raw.receive()
    assert error is not None
    assert error.code == Code.PROTOCOL
    assert not rig.held[1].connected


@pytest.mark.parametrize("rig", ["memory"], indirect=True)
async def test_what_was_asked_before_another_hello_has_lost_its_peer(raw: Raw, rig: Rig) -> None:
    await raw.greet()
    raw.link.send(request_frame(5, msgspec.msgpack.encode([1]), method=2), ())
    await rig.holding(1)
    await raw.greet()
    assert not rig.held[1].connected


async def test_a_request_past_its_deadline_is_not_executed(raw: Raw, rig: Rig) -> None:
    await raw.greet()
    raw.link.send(request_frame(5, msgspec.msgpack.encode([1]), method=2, remaining_ms=0), ())
    _header, error = await raw.receive()
    assert error is not None
    assert error.code == Code.TIMEOUT
    assert rig.arrivals == []


async def test_other_protocol_versions_are_told(raw: Raw) -> None:
    for low, high, word in ((2, 3, "the older end"), (0, 0, "the newer end")):
        body = msgspec.msgpack.encode([low, high, b"i" * 16])
        raw.link.send(frames.pack(Kind.HELLO, CLUSTER, body, request=3, version=7), ())
        header, error = await raw.receive()
        assert error is not None
        assert (error.code, header.request) == (Code.UNSUPPORTED_VERSION, 3)
        assert word in error.detail


async def test_a_foreign_cluster_is_refused(rig: Rig, server: Server, nursery: trio.Nursery) -> None:
    connection = rig.connection(cluster_id=b"f" * 16)
    await nursery.start(connection.run)
    error = await failure(lambda: connection.call(Echo(1)))
    assert error.code == Code.FOREIGN_CLUSTER
    assert (b"f" * 16).hex() in error.detail
    assert CLUSTER.hex() in error.detail
    assert (await failure(connection.wait_connected)).code == Code.FOREIGN_CLUSTER
    assert (await failure(lambda: connection.call(Echo(1)))).code == Code.FOREIGN_CLUSTER


with_keys = pytest.mark.parametrize("rig", ["memory", "curve"], indirect=True)


@with_keys
async def test_a_wrong_client_key_is_told_from_an_unreachable_peer(
    rig: Rig, server: Server, nursery: trio.Nursery
) -> None:
    connection = rig.connection(security=rig.client_security(keys=CurveKeys.generate()))
    await nursery.start(connection.run)
    start = trio.current_time()
    assert (await failure(lambda: connection.call(Echo(1)))).code == Code.UNAUTHORIZED
    assert trio.current_time() - start < REFUSAL_S_MAX
    assert (await failure(connection.wait_connected)).code == Code.UNAUTHORIZED
    good = rig.connection()
    await nursery.start(good.run)
    assert (await good.call(Echo(2))).body.value == 2


@with_keys
async def test_a_wrong_server_key_is_told_from_an_unreachable_peer(
    rig: Rig, server: Server, nursery: trio.Nursery
) -> None:
    connection = rig.connection(security=rig.client_security(server_public=CurveKeys.generate().public))
    await nursery.start(connection.run)
    assert (await failure(lambda: connection.call(Echo(1)))).code == Code.UNAUTHORIZED


@pytest.mark.parametrize("rig", ["curve"], indirect=True)
async def test_no_key_at_all_is_told_from_an_unreachable_peer(
    rig: Rig, server: Server, nursery: trio.Nursery
) -> None:
    async with Transport(insecure_tcp=True) as other, trio.open_nursery() as life:
        connection = Connection(other, rig.address, CATALOGUE, cluster_id=CLUSTER)
        await life.start(connection.run)
        assert (await failure(lambda: connection.call(Echo(1)))).code == Code.UNAUTHORIZED
        life.cancel_scope.cancel()
