"""Direct writes that fail behind the end of a file.

Linux takes such a write back: it truncates the file to the size that it believes in (``fuse_do_truncate``), with the
request that ftruncate(2) makes. That size may be old, and what other mounts have appended since must not be cut off. So
the file is cut only where all behind that size is of this very write; else parts of it may stay, as open(2) allows.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Optional

import trio

from fusefs.mount.arrival import LOOK_S, LOOKS_MAX
from fusefs.mount.sizes import Sizes
from node.wire.errors import Code, FsError

if TYPE_CHECKING:
    from fusefs.client.handles import Handle
    from fusefs.client.volume import Volume


class Rollbacks:
    """Of one mount. Bounded by the open files."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._failed: dict[Handle, Code] = {}
        self._runs: dict[Handle, tuple[int, int]] = {}  # the last bytes that were written next to each other

    def wrote(self, handle: Handle, start: int, end: int) -> None:
        """A write with O_DIRECT has succeeded, or a part of one."""
        low, high = self._runs.get(handle, (start, end))
        self._runs[handle] = (min(low, start), max(high, end)) if start == high or end == low else (start, end)

    def failed(self, handle: Handle, code: Code) -> None:
        """One past the pages has not."""
        self._failed[handle] = code

    def forget(self, handle: Handle) -> None:
        self._failed.pop(handle, None)
        self._runs.pop(handle, None)

    async def cuts(self, handle: Handle, thread: int, size: int, sizes: Sizes) -> bool:
        """The kernel asks for this size through a handle. Return whether the file is to be given it; False: it has it.
        Raises the error of the write where that cannot be taken back."""
        code, (low, high) = self._failed.get(handle), self._runs.get(handle, (0, 0))
        self.forget(handle)
        if code is None:
            return True
        wanted = await _second_argument(thread)
        if wanted == size or (wanted is None and not sizes.least <= size <= sizes.shown):
            return True  # ftruncate(2)
        end = (await self._volume.getattr(handle.ino)).size
        if end == size:
            return False  # and who appends just now is not cut
        if size < end == high and (low <= size or await self._volume.seek(handle, size, data=True) >= low):
            return True
        raise FsError(code, f"a failed write is not taken back: others may have written behind byte {size}")


async def _second_argument(thread: int) -> Optional[int]:
    """Of the system call in which a thread waits for us: an address or a count where it writes. None: it is hidden."""
    for _ in range(LOOKS_MAX):
        try:
            words = Path(f"/proc/{thread}/syscall").read_text().split()
        except OSError:
            break
        if words != ["running"]:
            return int(words[2], 16) if len(words) > 3 else None
        await trio.sleep(LOOK_S)
    return None
