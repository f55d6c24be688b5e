"""Waiting for the service to catch up with large ranges that were erased (``metadata.state.data``).

It removes their rows bit by bit, and refuses one more range of a file that has too many waiting: BUSY, without a trace.
Programs know no such answer to fallocate(2) or truncate(2), and fstrim asks for many in a row.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from node.wire.errors import Code, FsError

PAUSE_S = 0.05  # the service removes some GiB meanwhile

R = TypeVar("R")


async def between_purges(erase: Callable[[], Awaitable[R]], deadline: float) -> R:
    """Try for as long as the service says so. TIMEOUT where it still does at the deadline; nothing is erased then."""
    while True:
        try:
            return await erase()
        except FsError as error:
            if error.code is not Code.BUSY:
                raise
            if trio.current_time() + PAUSE_S >= deadline:
                raise FsError(Code.TIMEOUT, error.detail) from None
        await trio.sleep(PAUSE_S)
