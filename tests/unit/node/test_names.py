"""Host names: looked up beside the connections, followed when they move; and threads that cannot be had at once."""

from __future__ import annotations

import socket
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from node.rpc import names, zmqlink
from node.rpc.client import Connection
from node.rpc.context import Transport
from node.rpc.server import Server
from node.threads import in_thread
from node.wire.errors import Code, FsError
from node.wire.limits import CONNECT_TIMEOUT_S
from tests.harness import free_port
from tests.unit.node.echo_process import CATALOGUE, CLUSTER, Echo


class Hosts:
    """A name server, and a server on one address of the loopback interface."""

    def __init__(self, transport: Transport, nursery: trio.Nursery, known: dict[str, tuple[str, ...]]) -> None:
        self.known, self.port = known, free_port()
        self._transport, self._nursery = transport, nursery

    async def serve(self, host: str) -> None:
        server = Server(self._transport, f"tcp://{host}:{self.port}", cluster_id=CLUSTER)
        server.register(CATALOGUE.by_request[Echo], lambda call: call.fail(FsError(Code.EXISTS, "answered")))
        await self._nursery.start(server.run)

    async def connect(self, name: str) -> Connection:
        connection = Connection(self._transport, f"tcp://{name}:{self.port}", CATALOGUE, cluster_id=CLUSTER)
        await self._nursery.start(connection.run)
        return connection


@asynccontextmanager
async def hosts(patch: pytest.MonkeyPatch, **known: tuple[str, ...]) -> AsyncIterator[Hosts]:
    over = threading.Event()

    def look_up(name: str) -> tuple[str, ...]:
        if name == "slow":
            over.wait()
        return known.get(name, ())

    patch.setattr(names, "look_up", look_up)
    for module in names, zmqlink:
        patch.setattr(module, "NAME_AGAIN_S", 0.05)
    try:
        async with Transport(insecure_tcp=True) as transport, trio.open_nursery() as nursery:
            with trio.fail_after(20):
                yield Hosts(transport, nursery, known)
            nursery.cancel_scope.cancel()
    finally:
        over.set()


async def test_a_name_that_gets_no_answer_keeps_no_other_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    async with hosts(monkeypatch, alpha=("127.0.0.2",)) as made:
        await made.serve("127.0.0.2")
        slow, unknown, alpha = [await made.connect(name) for name in ("slow", "unknown", "alpha")]
        with pytest.raises(FsError, match="answered"):
            await alpha.call(Echo(1))
        with pytest.raises(FsError, match="host name is not known"):
            await unknown.call(Echo(1))
        assert not slow.connected


@pytest.mark.parametrize("before", [(), ("127.0.0.3",)])
async def test_a_name_is_followed_to_the_number_that_answers(
    monkeypatch: pytest.MonkeyPatch, before: tuple[str, ...]
) -> None:
    async with hosts(monkeypatch, alpha=before) as made:
        await made.serve("127.0.0.2")
        connection = await made.connect("alpha")
        await trio.sleep(0.2)
        assert not connection.connected
        made.known["alpha"] = "127.0.0.4", "127.0.0.2"
        await connection.wait_connected()


async def test_a_first_call_reaches_the_last_number_of_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    async with hosts(monkeypatch, alpha=("::1", "127.0.0.3", "127.0.0.2")) as made:
        monkeypatch.setattr(zmqlink, "NAME_AGAIN_S", 60)
        await made.serve("127.0.0.2")
        await (await made.connect("alpha")).wait_connected()


async def test_a_number_whose_packets_vanish_does_not_hold_up_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """As that of IPv6 behind a firewall. Here it is a listener whose queue is full."""
    async with hosts(monkeypatch, alpha=("127.0.0.3", "127.0.0.2")) as made:
        await made.serve("127.0.0.2")
        mute = "127.0.0.3", made.port
        with socket.create_server(mute, backlog=0), socket.create_connection(mute):
            with trio.fail_after(CONNECT_TIMEOUT_S / 2):
                await (await made.connect("alpha")).wait_connected()


async def test_the_last_number_serves_while_the_name_server_does_not(monkeypatch: pytest.MonkeyPatch) -> None:
    async with hosts(monkeypatch, alpha=("127.0.0.2",)) as made:
        connection = await made.connect("alpha")
        await trio.sleep(0.2)
        made.known.clear()
        await trio.sleep(0.2)
        await made.serve("127.0.0.2")
        await connection.wait_connected()


@pytest.mark.parametrize(
    ("address", "bound"),
    [("tcp://alpha:7", "tcp://*:7"), ("tcp://localhost:7", "tcp://127.0.0.1:7"), ("tcp://127.0.1.1:7", ""),
     ("ipc://alpha:7", "")],
)
def test_who_is_a_loopback_only_for_himself_listens_everywhere(
    monkeypatch: pytest.MonkeyPatch, address: str, bound: str
) -> None:
    def numbers(name: str, *_: Any, **__: Any) -> list[Any]:
        return [(0, 0, 0, "", ("127.0.0.1" if name == "localhost" else "127.0.1.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", numbers)
    assert names.to_listen_at(address) == (bound or address,)


async def test_a_server_listens_at_each_number_of_its_name_that_its_host_has(monkeypatch: pytest.MonkeyPatch) -> None:
    async with hosts(monkeypatch, alpha=("2001:db8::1", "127.0.0.2", "127.0.0.3")) as made:
        with pytest.raises(OSError, match="host name is not known"):
            names.to_listen_at("tcp://beta:7")
        await made.serve("alpha")
        for number in "127.0.0.2", "127.0.0.3":
            await (await made.connect(number)).wait_connected()


async def test_work_waits_for_a_thread_and_is_done_once(monkeypatch: pytest.MonkeyPatch) -> None:
    refusals, done, real = [RuntimeError("can't start new thread")] * 2, [], trio.to_thread.run_sync

    async def scarce(*arguments: Any) -> Any:
        if refusals:
            raise refusals.pop()
        return await real(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", scarce)
    await in_thread(done.append, 1)
    assert done == [1] and not refusals
    refusals.append(RuntimeError("a bug"))
    with pytest.raises(RuntimeError, match="a bug"):
        await in_thread(done.append, 2)
