"""The leader's own way to the chunk servers: a connection to each, made when it is needed and closed when it is not."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec
import trio

from metadata.api import ServerRecord
from node.host.tasks import Tasks
from node.wire.limits import LEADER_IDLE_S
from node.wire.types import Buffer


class Connection(Protocol):
    """What this module needs of node.rpc.client.Connection."""

    peer_incarnation: bytes

    @property
    def connected(self) -> bool: ...

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None: ...

    async def call(self, request: Any, data: Any = (), *, timeout_s: float = ...) -> Any: ...

    def close(self) -> None: ...


class ChunkServers:
    """Calls to chunk servers. ``connect`` makes a connection to where a record says; ``run`` must be running."""

    def __init__(self, connect: Callable[[ServerRecord], Connection]) -> None:
        self._connect = connect
        self._known: dict[int, tuple[tuple[str, str], Connection]] = {}
        self._used: set[int] = set()  # since the last look for idle ones
        self._starting = trio.Lock()
        self._tasks = Tasks()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the connections until cancelled."""
        async with self._tasks.hosting():
            task_status.started()
            while True:
                await trio.sleep(LEADER_IDLE_S)
                for server in self._known.keys() - self._used:
                    self._known.pop(server)[1].close()
                self._used.clear()

    async def call(
        self, record: ServerRecord, request: msgspec.Struct, data: Sequence[Buffer] = (), *, timeout_s: float
    ) -> Any:
        """Ask a chunk server; return the reply's body. Raises FsError."""
        async with self._starting:
            self._used.add(record.server)
            known, place = self._known.get(record.server), (record.address, record.public_key)
            if known is None or known[0] != place:
                if known is not None:
                    self._known.pop(record.server)[1].close()
                known = place, self._connect(record)
                await self._tasks.start(known[1].run)
                self._known[record.server] = known  # only now: until it runs, it is cancelled with its caller
        return (await known[1].call(request, data, timeout_s=timeout_s)).body

    def process_at(self, record: ServerRecord) -> bytes:
        """The incarnation of the process at a server's address; empty unless a connection to there stands."""
        known = self._known.get(record.server)
        if known is None or known[0] != (record.address, record.public_key) or not known[1].connected:
            return b""
        return known[1].peer_incarnation

    def forget(self) -> None:
        """Close all connections: this member does not lead any more."""
        for _, connection in self._known.values():
            connection.close()
        self._known.clear()
