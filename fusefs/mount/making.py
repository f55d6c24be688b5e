"""Whether a thread that waits for us is about to make a name, as /proc tells who may trace it."""

from __future__ import annotations

import platform
from pathlib import Path

import trio

from fusefs.mount.arrival import LOOK_S
from node.threads import in_thread

PATIENCE_S = 0.25

# bind, mknod, mkdir, symlink and link, also with "at". None is the number of a rename for programs of 32 bits
_CALLS = {
    "x86_64": (49, 83, 86, 88, 133, 258, 259, 265, 266),
    "aarch64": (33, 34, 36, 37, 200),
}.get(platform.machine(), ())


async def makes_name(thread: int) -> bool:
    """False also where that cannot be seen. It is read in a thread: an execve(2) may hold it up, and wait for us."""
    read = Path(f"/proc/{thread}/syscall").read_text
    with trio.move_on_after(PATIENCE_S):
        try:
            while (call := (await in_thread(read, abandon_on_cancel=True)).split()[0]) == "running":  # noqa: ASYNC110
                await trio.sleep(LOOK_S)
            return int(call) in _CALLS
        except (OSError, ValueError, IndexError):
            pass
    return False
