"""Peers that accept a connection and then do not play: which of them is unreachable, which will not have us."""

from __future__ import annotations

import socket
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio
import zmq

from node.rpc import client, zmqlink
from node.rpc.client import Connection
from node.rpc.context import Transport
from node.rpc.security import CurveKeys, Security
from node.rpc.server import Server
from node.wire.errors import Code, FsError
from tests.unit.node.echo_process import CATALOGUE, CLUSTER, Echo, EchoReply


async def outcome_of(port: int, security: Security | None = None) -> FsError:
    security = security or Security.curve_client(CurveKeys.generate(), CurveKeys.generate().public)
    async with Transport(insecure_tcp=True) as transport, trio.open_nursery() as nursery:
        connection = Connection(
            transport, f"tcp://127.0.0.1:{port}", CATALOGUE, cluster_id=CLUSTER, security=security
        )
        await nursery.start(connection.run)
        with trio.fail_after(20), pytest.raises(FsError) as caught:
            await connection.call(Echo(1))
        nursery.cancel_scope.cancel()
    return caught.value


async def test_an_address_that_is_none_is_unreachable() -> None:
    """Whoever runs the connection goes on: one wrong address must not end a server."""
    async with Transport(insecure_tcp=True) as transport, trio.open_nursery() as nursery:
        for address in ("tcp://*:7000", "tcp://host", "nonsense"):
            connection = Connection(transport, address, CATALOGUE, cluster_id=CLUSTER)
            await nursery.start(connection.run)
            with trio.fail_after(20), pytest.raises(FsError, match="Invalid argument") as caught:
                await connection.call(Echo(1))
            assert caught.value.code is Code.UNREACHABLE
        nursery.cancel_scope.cancel()


async def test_a_peer_that_says_nothing_is_unreachable(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(zmqlink, "HANDSHAKE_TIMEOUT_S", 0.05)
    accepted = 0

    async def silent(stream: trio.SocketStream) -> None:
        nonlocal accepted
        accepted += 1
        while await stream.receive_some():
            pass

    listeners = await nursery.start(partial(trio.serve_tcp, silent, 0, host="127.0.0.1"))
    assert (await outcome_of(listeners[0].socket.getsockname()[1])).code == Code.UNREACHABLE
    assert accepted >= 3
    nursery.cancel_scope.cancel()


KEYED = Security.curve_client(CurveKeys.generate(), CurveKeys.generate().public)


@pytest.mark.parametrize(("security", "said"), [(KEYED, "expected key"), (Security.plain(), "wants a key")])
async def test_a_peer_that_hangs_up_each_time_will_not_have_us(
    nursery: trio.Nursery, security: Security, said: str
) -> None:
    async def rude(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.aclose()

    listeners = await nursery.start(partial(trio.serve_tcp, rude, 0, host="127.0.0.1"))
    error = await outcome_of(listeners[0].socket.getsockname()[1], security)
    assert error.code == Code.UNAUTHORIZED
    assert said in error.detail
    nursery.cancel_scope.cancel()


async def test_a_peer_that_is_slow_to_refuse_is_not_unreachable(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It accepts, and then takes longer for its answer than a peer that is not there at all is waited for."""
    monkeypatch.setattr(client, "RECONNECT_GRACE_S", 0.1)

    async def slow(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await trio.sleep(0.3)
        await stream.aclose()

    listeners = await nursery.start(partial(trio.serve_tcp, slow, 0, host="127.0.0.1"))
    assert (await outcome_of(listeners[0].socket.getsockname()[1])).code == Code.UNAUTHORIZED
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize("cluster", [CLUSTER, b"another cluster!"])
async def test_a_peer_whose_answer_to_the_hello_takes_long_is_not_unreachable(
    monkeypatch: pytest.MonkeyPatch, cluster: bytes
) -> None:
    """As behind a long line, where the handshake alone has used up the time of a peer that is not there."""
    monkeypatch.setattr(client, "RECONNECT_GRACE_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as vacant:
        address = f"tcp://127.0.0.1:{vacant.getsockname()[1]}"
    async with Transport(insecure_tcp=True) as transport, trio.open_nursery() as nursery:
        server = Server(transport, address, cluster_id=cluster)
        server.register(CATALOGUE.by_request[Echo], lambda call: call.reply(EchoReply(call.request.value)))
        connection = Connection(transport, address, CATALOGUE, cluster_id=CLUSTER)
        on_hello = server._on_hello

        async def later(*hello: Any) -> None:
            await trio.sleep(0.2)
            assert connection.reached
            on_hello(*hello)

        monkeypatch.setattr(server, "_on_hello", lambda *hello: nursery.start_soon(later, *hello))
        await nursery.start(server.run)
        await nursery.start(connection.run)
        with trio.fail_after(20):
            while not connection.reached:  # noqa: ASYNC110  nobody announces it
                await trio.sleep(0.001)
        if cluster == CLUSTER:
            assert (await connection.call(Echo(1))).body == EchoReply(1)
        else:
            with pytest.raises(FsError) as caught:
                await connection.call(Echo(1))
            assert caught.value.code is Code.FOREIGN_CLUSTER
        nursery.cancel_scope.cancel()


async def test_a_connection_ends_after_its_loop_stood_still_for_many_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    """As at a disk that hangs for some minutes, while a peer is down."""
    monkeypatch.setattr(zmqlink, "RECONNECT_MIN_S", 0.001)
    monkeypatch.setattr(zmqlink, "RECONNECT_MAX_S", 0.001)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(0.2)
        async with Transport(insecure_tcp=True) as transport, trio.open_nursery() as nursery:
            transport.context.setsockopt(zmq.RCVHWM, 1)  # half as many attempts will do
            address = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
            await nursery.start(Connection(transport, address, CATALOGUE, cluster_id=CLUSTER).run)
            with suppress(TimeoutError):  # ZeroMQ waits until its events are taken
                for _ in range(1000):
                    listener.accept()[0].close()
            nursery.cancel_scope.cancel()


async def test_tcp_without_keys_is_refused_here() -> None:
    async with Transport() as transport:
        with pytest.raises(FsError) as caught:
            Connection(transport, "tcp://127.0.0.1:1", CATALOGUE, cluster_id=CLUSTER)
    assert caught.value.code == Code.UNAUTHORIZED
