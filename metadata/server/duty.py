"""What a leader's recurring duties work with, and how they run.

What cannot be had now comes again, and a bug costs a turn, not the member.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Optional, Protocol

import msgspec
import trio

from metadata.api import ServerRecord
from metadata.server.node import Node
from metadata.state.command import CommandKind
from node.host.logging import get_logger
from node.wire.errors import FatalDiskError, FsError
from node.wire.types import Buffer

log = get_logger(__name__)


class RaftGroup(Protocol):
    """What a duty needs of the Raft group that its member leads."""

    @property
    def leads(self) -> bool:
        """Whether this member leads, and holds what earlier leaders acknowledged."""

    @property
    def term(self) -> int:
        """Of the present leadership."""

    def check(self) -> None:
        """Raise NOT_LEADER, with a hint, unless it ``leads``."""

    async def propose(self, kind: CommandKind, body: msgspec.Struct) -> None:
        """Return when an entry is applied. Raises FsError: then it may or may not come to be."""

    async def barrier(self) -> None:
        """Return when applied state is as new as anything acknowledged before. Raises FsError: another one leads."""


class CallServer(Protocol):
    """Ask a chunk server; raises FsError."""

    async def __call__(
        self, record: ServerRecord, request: Any, data: Sequence[Buffer] = (), *, timeout_s: float
    ) -> Any: ...


async def repeat(name: str, every_s: float, due: Callable[[], bool], turn: Callable[[], Awaitable[object]]) -> None:
    """Take a ``turn`` of the duty called ``name`` every ``every_s``, where it is ``due``, until cancelled.

    What it raises is logged: FsError as a reason to wait, anything else but FatalDiskError as a bug."""
    while True:
        await trio.sleep(every_s)
        if not due():
            continue
        try:
            await turn()
        except FsError as error:
            log.info(f"{name} waits", reason=str(error))
        except Exception as error:  # a bug here must not take the metadata service along
            if ExceptionGroup("", [error]).subgroup(FatalDiskError):  # also of a task that the turn has started
                raise
            log.exception(f"{name} failed")


class NodeGroup:
    """The RaftGroup of a node."""

    def __init__(self, node: Node, encode: Callable[[CommandKind, msgspec.Struct], bytes]) -> None:
        self._node = node
        self._encode = encode

    @property
    def leads(self) -> bool:
        return self._node.settled

    @property
    def term(self) -> int:
        return self._node.core.term

    def check(self) -> None:
        if not self._node.settled:
            raise self._node.not_leader()

    async def propose(self, kind: CommandKind, body: msgspec.Struct) -> None:
        done = trio.Event()
        found: list[Optional[FsError]] = []

        def told(outcome: Any, error: Optional[FsError]) -> None:
            reply = outcome.reply if outcome is not None else error
            found.append(reply if isinstance(reply, FsError) else None)
            done.set()

        self._node.propose(self._encode(kind, body), told)
        await done.wait()
        if found[0] is not None:
            raise found[0]

    async def barrier(self) -> None:
        if self._node.readable_now:
            return
        done = trio.Event()
        found: list[Optional[FsError]] = []

        def told(error: Optional[FsError]) -> None:
            found.append(error)
            done.set()

        self._node.read(told)
        await done.wait()
        if found[0] is not None:
            raise found[0]
