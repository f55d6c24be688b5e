"""A connection that was cut off for a while serves again as soon as packets arrive, however long that took; and one
is made where they arrive late."""

from __future__ import annotations

import contextlib
import select
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest
import trio

from node.rpc.client import Connection
from node.rpc.context import Transport
from node.wire.errors import FsError
from tests.harness import LONG, need_fuse
from tests.netns import Network, network
from tests.unit.node.echo_process import CATALOGUE, CLUSTER, Echo

pytestmark = pytest.mark.root

CUT_S = 7.0  # Linux would repeat the last packet 6 s after that
BACK_S = 3.0
EVERY_S = 0.05
BEGUN_S = 40.0
QUEUE_S = 3.0
SUDDEN_QUEUE_S = 2.8


async def call(address: str) -> None:
    """Tell when each answer came."""
    async with Transport(insecure_tcp=True) as transport, trio.open_nursery() as nursery:
        connection = Connection(transport, address, CATALOGUE, cluster_id=CLUSTER)
        await nursery.start(connection.run)
        while True:
            with contextlib.suppress(FsError):
                await connection.call(Echo(1), timeout_s=60)
                print(time.monotonic(), flush=True)
            await trio.sleep(EVERY_S)


@contextlib.contextmanager
def running(net: Network, host: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """A Python module that runs on a host, and has said something."""
    command = [*net.inside(host), sys.executable, "-m", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None and select.select([process.stdout], [], [], BEGUN_S)[0]
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


@pytest.fixture
def net() -> Iterator[Network]:
    """Host a, and b with a server."""
    need_fuse()
    with network("a", "b") as made, running(made, "b", "tests.unit.node.echo_process", address_of(made)):
        yield made


def address_of(net: Network) -> str:
    return f"tcp://{net.address['b']}:7000"


def answered(caller: subprocess.Popen[str], after_s: float) -> float:
    """When the first answer after this time came."""
    assert caller.stdout is not None
    while (answered_s := float(caller.stdout.readline())) < after_s:
        pass
    return answered_s


def test_a_connection_is_back_at_once_after_a_long_cut(net: Network) -> None:
    with running(net, "a", __name__, address_of(net)) as caller:
        net.unplug("b")
        time.sleep(CUT_S)
        net.heal()
        healed_s = time.monotonic()
        assert answered(caller, healed_s) < healed_s + BACK_S


@pytest.mark.skipif(not LONG, reason="runs with LONG=1")
def test_a_connection_is_made_behind_a_long_queue(net: Network) -> None:
    """As in a modem whose buffer somebody else's upload keeps full."""
    with running(net, "a", "tests.fault.congestion", net.address["b"], str(QUEUE_S)):
        began_s = time.monotonic()
        with running(net, "a", __name__, address_of(net)):
            assert time.monotonic() - began_s > 3 * QUEUE_S, "there was no queue"


@pytest.mark.skipif(not LONG, reason="runs with LONG=1")
def test_a_connection_outlasts_a_sudden_queue(net: Network) -> None:
    """A new one would take longer there than a mount's leases last."""
    with running(net, "a", __name__, address_of(net)) as caller:
        with running(net, "a", "tests.fault.congestion", net.address["b"], str(SUDDEN_QUEUE_S)):
            full_s = time.monotonic()
            assert answered(caller, full_s + SUDDEN_QUEUE_S / 2) < full_s + 2 * SUDDEN_QUEUE_S


if __name__ == "__main__":
    trio.run(call, sys.argv[1])
