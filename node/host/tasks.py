"""A nursery in which tasks from outside of it begin tasks.

The parts of a server are cancelled together and end in any order, and a task that was about to run still takes its
step. With a bare nursery that has closed by then, that step turns a clean stop into a RuntimeError.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Optional

import trio

from node.wire.errors import Code, FsError


class Tasks:
    """The tasks of one part of a server, whose ``run`` holds ``hosting``."""

    def __init__(self) -> None:
        self._nursery: Optional[trio.Nursery] = None
        self._ended = False

    @property
    def hosted(self) -> bool:
        """Whether a task would be begun now."""
        return self._nursery is not None

    @asynccontextmanager
    async def hosting(self) -> AsyncIterator[None]:
        """Tasks may be begun while this block lasts, and are cancelled at its end."""
        async with trio.open_nursery() as self._nursery:
            try:
                yield
            finally:
                self._nursery.cancel_scope.cancel()
                self._nursery, self._ended = None, True

    def start_soon(self, work: Callable[..., Awaitable[object]], *args: Any) -> None:
        """As of a nursery. After the end nothing is begun, as if it had been cancelled with the others."""
        assert self.hosted or self._ended, "not running"
        if self._nursery is not None:
            self._nursery.start_soon(work, *args)

    async def start(self, work: Callable[..., Awaitable[object]], *args: Any) -> None:
        """As of a nursery. After the end: Cancelled where the caller is, else FsError (UNREACHABLE)."""
        assert self.hosted or self._ended, "not running"
        if self._nursery is None:
            await trio.lowlevel.checkpoint()
            raise FsError(Code.UNREACHABLE, "this server is stopping")
        await self._nursery.start(work, *args)
