"""The programs of ``contents`` on mounts with ``-o writes=close``, and on others beside them.

What they change counts from its close on, or from when the next one has the lock.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fusefs.client.handles import Handle
from node.wire.errors import FsError
from tests.sim.mounts_kernel import Wire
from tests.sim.programs.contents import Book, Desk, LockedShelf, Shelf


class ClosingDesk(Desk):
    """A mount with that option."""

    WRITES_THROUGH = False

    async def _change(self, book: Book, *change: Any) -> None:
        book.contents.early = True
        try:
            await super()._change(book, *change)
        finally:
            book.contents.early = False
            book.lingers = True  # whatever it was, bytes of earlier ones may be dirty

    @asynccontextmanager
    async def _turn(self, book: Book, *, exclusive: bool) -> AsyncIterator[Handle]:
        """Who has no lock closes a copy of his descriptor before the next one has his turn."""
        async with super()._turn(book, exclusive=exclusive) as handle:
            if book.flock is not None:
                yield handle
                return
            try:
                yield handle
                await self.wire.running()
                await self._flush(handle, 0)
            except FsError:
                book.contents.unclosed(self.number)
                raise
            book.contents.closed()


class ClosingShelf(Shelf):
    """The first mount has the option, and most others."""

    def desk(self, wire: Wire) -> Desk:
        return (ClosingDesk if wire is self.wires[0] or self.rng.random() < 0.6 else Desk)(self, wire)


class ClosingLockedShelf(ClosingShelf, LockedShelf):
    """The same round one file that all lock."""
