"""What only a peer in another process can show: it is stopped, killed, started again."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from node.rpc.client import Connection
from node.rpc.context import Transport
from node.rpc.server import Call, Server
from node.wire.errors import Code, FsError
from node.wire.limits import HEARTBEAT_TIMEOUT_S, RECEIVING_S
from tests.harness import free_port
from tests.unit.node.echo_process import CATALOGUE, CLUSTER, Echo, EchoReply, Forget

# Says how many threads its first large message has started.
SENDING = """
import os, trio, zmq
from node.rpc.context import Transport
from node.rpc.owner import OwnedSocket, never
async def main():
    async with Transport() as transport:
        with transport.context.socket(zmq.PUB) as sock:
            before = len(os.listdir("/proc/self/task"))
            OwnedSocket(sock, 1, print, never).send([b"head"], [bytes(1 << 20)])
            print(len(os.listdir("/proc/self/task")) - before)
trio.run(main)
"""


@contextlib.asynccontextmanager
async def peer(address: str) -> AsyncIterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen(  # noqa: ASYNC220  wanted: a handle that outlives cancellation
        [sys.executable, "-m", "tests.unit.node.echo_process", address], stdout=subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        assert await trio.to_thread.run_sync(process.stdout.readline) == b"ready\n"
        yield process
    finally:
        process.kill()
        process.wait()
        if process.stdout is not None:
            process.stdout.close()


@pytest.fixture(params=["ipc", "tcp"])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "ipc":
        return f"ipc://{tmp_path}/s.sock"
    return f"tcp://127.0.0.1:{free_port()}"


@pytest.fixture
async def connection(address: str, nursery: trio.Nursery) -> AsyncIterator[Connection]:
    async with Transport(insecure_tcp=True) as transport, trio.open_nursery() as life:
        connection = Connection(transport, address, CATALOGUE, cluster_id=CLUSTER)
        await life.start(connection.run)
        yield connection
        life.cancel_scope.cancel()


async def connected(connection: Connection) -> None:
    with trio.fail_after(30):
        await connection.wait_connected()


async def test_a_stopped_peer_ends_in_a_timeout_at_the_deadline(address: str, connection: Connection) -> None:
    async with peer(address) as process:
        await connected(connection)
        await connection.call(Echo(1))
        process.send_signal(signal.SIGSTOP)
        start = trio.current_time()
        with pytest.raises(FsError) as caught:
            await connection.call(Echo(2), timeout_s=0.5)
        assert caught.value.code == Code.TIMEOUT
        assert 0.49 < trio.current_time() - start < 20
        process.send_signal(signal.SIGCONT)
        assert (await connection.call(Echo(3))).body == EchoReply(3)


async def test_a_killed_peer_fails_requests_at_once_and_its_successor_serves(
    address: str, connection: Connection
) -> None:
    caught: list[FsError] = []

    async def ask() -> None:
        try:
            await connection.call(Forget())
        except FsError as error:
            caught.append(error)

    async with trio.open_nursery() as callers:
        async with peer(address) as process:
            await connected(connection)
            await connection.call(Echo(1))
            first = connection.peer_incarnation
            callers.start_soon(ask)
            await connection.call(Echo(2))
            start = trio.current_time()
            process.kill()
    assert caught[0].code == Code.UNREACHABLE
    assert trio.current_time() - start < HEARTBEAT_TIMEOUT_S
    async with peer(address):
        await connected(connection)
        assert (await connection.call(Echo(3))).body == EchoReply(3)
        assert connection.peer_incarnation != first


async def test_other_tasks_run_between_requests_that_take_long(tmp_path: Path) -> None:
    """As when each mount tells a new leader of thousands of files: without its heartbeats it is voted out."""
    address, handled, seen = f"ipc://{tmp_path}/s.sock", [], set()

    def slow(call: Call) -> None:
        time.sleep(RECEIVING_S)
        handled.append(call)
        call.reply(EchoReply(0))

    async with Transport() as transport, trio.open_nursery() as nursery:
        server = Server(transport, address, cluster_id=CLUSTER)
        server.register(CATALOGUE.by_request[Echo], slow)
        await nursery.start(server.run)
        connection = Connection(transport, address, CATALOGUE, cluster_id=CLUSTER)
        await nursery.start(connection.run)
        await connected(connection)
        async with trio.open_nursery() as callers:
            for number in range(8):
                callers.start_soon(connection.call, Echo(number))
            while callers.child_tasks:
                seen.add(len(handled))
                await trio.lowlevel.checkpoint()
        nursery.cancel_scope.cancel()
    assert len(handled) == 8 and len(seen) > 4


def test_the_first_large_message_needs_no_new_thread() -> None:
    """It may come days after the start, when the slice has no task to spare."""
    assert subprocess.check_output([sys.executable, "-c", SENDING], timeout=60) == b"0\n"


@pytest.mark.parametrize("mode", [0o710, 0o701])
async def test_nothing_is_served_without_keys_where_others_may_enter(tmp_path: Path, mode: int) -> None:
    tmp_path.chmod(mode)
    async with Transport() as transport:
        with trio.fail_after(5), pytest.raises(PermissionError, match="must be private"):
            await Server(transport, f"ipc://{tmp_path}/s.sock", cluster_id=CLUSTER).run()
