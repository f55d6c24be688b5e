"""Direct writes that fail behind the end of a file.

Linux takes such a write back: it truncates the file to the size that it believes in (``fuse_do_truncate``), with the
request that ftruncate(2) makes. That size may be old, and what other mounts have appended since must not be cut off. So
the file is cut only where all behind that size is of this very write, and no other mount can come between; else parts
of the write may stay, as open(2) allows.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Optional

import trio

from fusefs.mount.arrival import LOOK_S, LOOKS_MAX
from fusefs.mount.sizes import Sizes
from node.wire.errors import Code, FsError

if TYPE_CHECKING:
    from fusefs.client.handles import Handle
    from fusefs.client.volume import Volume

# The numbers of ftruncate(2) on x86-64, on newer architectures, and on older ones. None of them writes on any.
FTRUNCATE = frozenset({"77", "46", "93", "194"})


class _Run(NamedTuple):
    """The last bytes that were written next to each other, while the file was ``Leased.alone_since`` the same time."""

    low: int = 0
    high: int = 0
    since: int = 0


class Rollbacks:
    """Of one mount. Bounded by the open files."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._failed: dict[Handle, Code] = {}
        self._runs: dict[Handle, _Run] = {}

    def wrote(self, handle: Handle, start: int, end: int) -> None:
        """A write with O_DIRECT has succeeded, or a part of one."""
        run, since = self._runs.get(handle), self._volume.leased.alone_since(handle.ino)
        if run is not None and run.since == since and (start == run.high or end == run.low):
            start, end = min(run.low, start), max(run.high, end)
        self._runs[handle] = _Run(start, end, since)

    def failed(self, handle: Handle, code: Code) -> None:
        """One past the pages has not."""
        self._failed[handle] = code

    def forget(self, handle: Handle) -> None:
        self._failed.pop(handle, None)
        self._runs.pop(handle, None)

    async def cuts(self, handle: Handle, thread: int, size: int, sizes: Sizes) -> bool:
        """The kernel asks for this size through a handle. Return whether the file is to be given it; False: it has it.
        Raises the error of the write where that cannot be taken back."""
        code, run = self._failed.get(handle), self._runs.get(handle, _Run())
        self.forget(handle)
        if code is None:
            return True
        call = await _system_call(thread)
        if call in FTRUNCATE or (call is None and not sizes.least <= size <= sizes.shown):
            return True
        end = (await self._volume.getattr(handle.ino)).size
        if end == size:
            return False  # and who appends just now is not cut
        if run.since and size < end == run.high:
            first = size if run.low <= size else await self._volume.seek(handle, size, data=True)
            if first >= run.low and run.since == self._volume.leased.alone_since(handle.ino):
                return True
        raise FsError(code, f"a failed write is not taken back: others may have written behind byte {size}")


async def _system_call(thread: int) -> Optional[str]:
    """The number of that in which a thread waits for us. None: it is hidden."""
    for _ in range(LOOKS_MAX):
        try:
            number = Path(f"/proc/{thread}/syscall").read_text().split()[0]
        except (OSError, IndexError):
            break
        if number != "running":
            return number
        await trio.sleep(LOOK_S)
    return None
