"""What a client makes of a welcome: the server may be of another release, or of another cluster."""

from __future__ import annotations

from unittest import mock

import msgspec
import pytest

from node.rpc.client import Connection
from node.wire import frames, hello
from node.wire.errors import Code
from node.wire.frames import Kind
from tests.unit.node.echo_process import CATALOGUE, CLUSTER


class Client:
    """A connection without a link. ``sent``: the headers of what it has sent."""

    def __init__(self) -> None:
        self.sent: list[frames.Header] = []
        transport = mock.Mock()
        transport.client_link().send = lambda head, data: not self.sent.append(frames.unpack(head))
        self.connection = Connection(transport, "x", CATALOGUE, cluster_id=CLUSTER)
        self.connection.link_up()

    def welcome(self, low: int = 1, high: int = 1, *, cluster: bytes = CLUSTER, answers: int = -1) -> None:
        body = msgspec.msgpack.encode(hello.Hello(low, high, b"i" * 16))
        self.connection.link_message(frames.pack(Kind.WELCOME, cluster, body, request=self.sent[answers].request), [])


async def test_an_older_server_is_spoken_to_in_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (frames, hello):
        monkeypatch.setattr(module, "VERSION_MAX", 3)
    client = Client()
    client.welcome(1, 2)
    client.connection._put(Kind.PING, b"")
    client.connection.link_down("it is upgraded")
    client.connection.link_up()
    assert [header.version for header in client.sent] == [3, 2, 3]


@pytest.mark.parametrize(
    ("version", "cluster", "code"),
    [(frames.VERSION_MAX + 1, CLUSTER, Code.UNSUPPORTED_VERSION), (1, b"f" * 16, Code.FOREIGN_CLUSTER)],
)
async def test_a_server_that_should_have_refused_is_refused(version: int, cluster: bytes, code: Code) -> None:
    client = Client()
    client.welcome(version, version, cluster=cluster)
    assert not client.connection.connected and client.connection.failure.code is code


async def test_the_welcome_of_an_earlier_connection_counts_for_nothing() -> None:
    client = Client()
    client.connection.link_down("broken")
    client.connection.link_up()
    client.welcome(answers=0)
    assert not client.connection.connected
    client.welcome()
    assert client.connection.connected
