"""Waiting for one of a few places."""

from __future__ import annotations

import trio

from fusefs.client.askers import killable
from node.wire.errors import Code, FsError


async def take(places: trio.Semaphore, deadline: float, late: str) -> None:
    """In the order of coming; without a checkpoint where one is free. TIMEOUT, which says ``late``."""
    if places.value:
        places.acquire_nowait()
        return
    with killable(), trio.move_on_at(deadline) as scope:
        await places.acquire()
    if scope.cancelled_caught:
        raise FsError(Code.TIMEOUT, late)
