"""Appends that Linux sends side by side: the parts of a large asynchronous one (io_uring(7), io_submit(2)).

Their offsets say nothing where other mounts append too, so only the order in which they came keeps them in theirs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Optional

import trio

from node.wire.errors import Code, FsError

if TYPE_CHECKING:
    from fusefs.client.handles import Handle


class _Part:
    __slots__ = ("over", "failure")

    def __init__(self) -> None:
        self.over = trio.Event()
        self.failure: Optional[Code] = Code.INTERRUPTED  # until it has returned


class Appends:
    """Of one mount. Bounded by the requests under way."""

    def __init__(self) -> None:
        self._last: dict[Handle, _Part] = {}

    def __contains__(self, handle: Handle) -> bool:
        """Whether an append through it is under way."""
        return handle in self._last

    async def in_turn(self, handle: Handle, append: Callable[[], Awaitable[int]]) -> int:
        """Append when those that came before have. Where one of them fails so does this, or the file would have a
        record without its middle. The place is taken before anything is awaited."""
        before = self._last.get(handle)
        part = self._last[handle] = _Part()
        try:
            if before is not None:
                await before.over.wait()
                if before.failure is not None:
                    raise FsError(before.failure, "the part before it has failed")
            written, part.failure = await append(), None
            return written
        except FsError as error:
            part.failure = error.code
            raise
        finally:
            part.over.set()
            if self._last.get(handle) is part:
                del self._last[handle]
