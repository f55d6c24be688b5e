"""A chunk server for the healing simulator: the production service, pipeline, healing and scrubber on a disk in memory.

Requests go to a place, as they go to an address, and are answered by whichever store is there when they arrive. What is
made up here is the line, and that commits take no time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

import trio

from node.wire.errors import Code, FsError
from storage import api
from storage.entry import State
from storage.scrubbing import Scrubber
from storage.segments import segment_name
from storage.server.forward import Peers
from storage.server.healing import Healing
from storage.server.service import Service
from storage.server.tables import KnownTable
from storage.store import BlockStore, Operation
from tests.sim.gc_world import RealStore
from tests.unit.client.world import Reply

FULL = "all"
EPOCH_S = 1.7e9  # when the simulated world begins


class Network(Protocol):
    """What lines need of the world."""

    chunks: dict[int, Chunk]

    async def pause(self) -> None: ...

    def loses(self, who: str) -> bool: ...


async def here(work: Callable[..., Any], *arguments: Any, limiter: Any = None) -> Any:
    """In place of a thread."""
    await trio.lowlevel.checkpoint()
    return work(*arguments)


def _now_s() -> float:
    return EPOCH_S + trio.current_time()


class Chunk(RealStore):
    """A disk, and the process that serves it, if any. ``cut``: who does not reach it: "mounts", "peers", "leader", all
    of them, or (empty) nobody."""

    def __init__(self, ident: int, place: int, quarantine_s: float) -> None:
        self.place = place
        self.exists = True
        self.cut = ""
        self.process: Process | None = None
        self._rotten: dict[bytes, bytes] = {}  # what is on the disk in a block's place, wherever that is moved
        super().__init__(ident, quarantine_s, _now_s)

    def stop(self) -> None:
        """The process is no more; another life of the place begins with whatever store it has then."""
        if self.process is not None:
            self.process.life.cancel()
            self.process = None

    def lose_disk(self) -> None:
        self.exists = False
        self.stop()

    def rot(self, block: bytes, random: Random) -> None:
        """Flip a bit of a living block's bytes, and tell nobody."""
        entry = self.real.locate(block)
        self.disk.flip(segment_name(entry.segment), 8 * (entry.offset + entry.stored - 1) + random.randrange(8))
        self._rotten[block] = self._bytes_of(block)

    def has(self, block: bytes) -> bool:
        """Whether a good copy lives here."""
        return self._lives(block) and not self.has_rotten(block)

    def has_rotten(self, block: bytes) -> bool:
        """Whether a bad one does, of which nobody knows yet."""
        return block in self._rotten and self._lives(block) and self._bytes_of(block) == self._rotten[block]

    def _lives(self, block: bytes) -> bool:
        entry = self.catalog.get(block) if self.exists else None
        return entry is not None and entry.state == State.LIVE

    def _bytes_of(self, block: bytes) -> bytes:
        entry = self.real.locate(block)
        return self.disk.open(segment_name(entry.segment)).pread(entry.stored, entry.offset)


class _Committer:
    """What a process had under way when it ended does not come to be."""

    def __init__(self, store: BlockStore, life: trio.CancelScope) -> None:
        self._store, self._life = store, life

    def submit(self, operations: Sequence[Operation], done: Callable[[], None]) -> None:
        if not self._life.cancel_called:
            self._store.commit(operations)
            done()

    async def watched(self, work: Callable[[], Any], limiter: Any = None) -> Any:
        return await here(work)


class Process:
    """One life of a chunk server. It does not know who it is until the leader has answered a heartbeat."""

    def __init__(self, network: Network, chunk: Chunk) -> None:
        self.life = trio.CancelScope()
        self.known = KnownTable()
        store = chunk.real
        committer: Any = _Committer(store, self.life)
        self.peers = Peers(lambda other: Line(network, other.address, "peers", chunk))
        self.healing = Healing(
            store, committer, self.peers.connection, own=lambda: self.known.server, finished=lambda: None,
            table=self.known, in_thread=here,
        )  # fmt: skip
        self.scrubber = Scrubber(store, clock=_now_s)
        self._service = Service(store, committer, chunk.status, self.peers.forward, self.known, in_thread=here)
        self._handlers = self._service.handlers()
        store.on_damage = self.healing.damaged

    async def start(self, nursery: trio.Nursery) -> None:
        for part in (self._service.run, self.peers.run, self.healing.run):
            await nursery.start(part)

    async def answer(self, request: Any, data: Sequence[Any], deadline: float) -> Reply:
        """Raises FsError. Never returns where the process ends meanwhile."""
        call = _Call(request, [memoryview(frame) for frame in data], deadline)
        self._handlers[api.CATALOGUE.by_request[type(request)].number](call)
        await call.answered.wait()
        if isinstance(call.outcome, FsError):
            raise call.outcome
        assert call.outcome is not None
        return call.outcome


@dataclass
class _Call:
    request: Any
    data: list[memoryview]
    deadline: float
    outcome: Reply | FsError | None = None
    answered: trio.Event = field(default_factory=trio.Event)

    def reply(self, body: Any, data: Sequence[Any] = ()) -> None:
        self.outcome = Reply(body, [memoryview(frame) for frame in data])
        self.answered.set()

    def fail(self, error: FsError) -> None:
        self.outcome = error
        self.answered.set()


class Line:
    """A connection to an address. Requests and answers take their time, and get lost; so many blocks are only where a
    commit needed them."""

    connected = True

    def __init__(self, network: Network, address: str, who: str, origin: Chunk | None = None) -> None:
        self._network, self._who, self._origin = network, who, origin
        self._place = int(address.removeprefix("mem:"))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()

    def close(self) -> None:
        pass

    async def call(self, request: Any, data: Sequence[Any] = (), *, timeout_s: float = 5.0) -> Reply:
        with trio.move_on_after(timeout_s) as waiting:
            await self._network.pause()
            process = self._reached()
            reply = await process.answer(request, data, waiting.deadline)
            await self._network.pause()
            if self._reached() is not process:
                raise FsError(Code.UNREACHABLE, "the server restarted")
            return reply
        raise FsError(Code.TIMEOUT, f"place {self._place}")

    def _reached(self) -> Process:
        there = self._network.chunks[self._place]
        ends = [there] if self._origin is None else [there, self._origin]
        if there.process is None or any(end.cut in (FULL, self._who) for end in ends) or self._network.loses(self._who):
            raise FsError(Code.UNREACHABLE, f"place {self._place}")
        return there.process
