"""Whether a thread that waits for us is in a rename(2), as /proc tells who may trace it."""

from __future__ import annotations

import platform
from pathlib import Path

import trio

from fusefs.mount.arrival import LOOK_S
from node.threads import in_thread

PATIENCE_S = 0.25
_X32 = 1 << 30  # is set in the numbers of that ABI

# rename, renameat and renameat2, also of programs of 32 bits. To the other kind each is a call that looks nothing up
_CALLS = {
    "x86_64": (82, 264, 316, 38, 302, 353),
    "aarch64": (38, 276, 329, 382),
}.get(platform.machine())


async def renames(thread: int) -> bool | None:
    """None where that cannot be seen. It is read in a thread: an execve(2) may hold it up, and wait for us."""
    if _CALLS is None:
        return None
    read = Path(f"/proc/{thread}/syscall").read_text
    with trio.move_on_after(PATIENCE_S):
        try:
            while (said := (await in_thread(read, abandon_on_cancel=True)).split()) == ["running"]:  # noqa: ASYNC110
                await trio.sleep(LOOK_S)
            call, address = int(said[0]) & ~_X32, int(said[-1], 16)
            if address:  # else it is a thread of the kernel, as io_uring has them, whose number means nothing
                return call in _CALLS
        except (OSError, ValueError, IndexError):
            pass
    return None
