"""Large writes past the page cache (O_DIRECT).

What is synced at once and seldom read soon gains nothing by the cache, and finding, clearing and writing back its pages
costs more than hashing them. Only whole pages go past it; the odd ends of a write go through it, so no page is written
both ways and the file's format knows nothing of this. Durable is nothing before fdatasync, as with any write.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import threading
from collections.abc import Sequence
from typing import Optional

from node.wire.limits import DIRECT_STEP_BYTES
from node.wire.types import Buffer

PAGE_BYTES = mmap.PAGESIZE


def split(buffers: Sequence[Buffer], at: int) -> tuple[list[Buffer], list[Buffer]]:
    """Return the first ``at`` bytes of these, and the rest. Nothing is copied."""
    for index, buffer in enumerate(buffers):
        if at < len(buffer):
            view = memoryview(buffer)
            return [*buffers[:index], view[:at]], [view[at:], *buffers[index + 1 :]]
        at -= len(buffer)
    return list(buffers), []


class DirectWriter:
    """Writes to files of one file system, from aligned memory of its own. Any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._memory: Optional[memoryview] = None
        self._refused = False

    def write(self, fd: int, buffers: Sequence[Buffer], offset: int) -> int:
        """Write whole pages from the beginning of these, at an offset where a page begins; return how many bytes.

        The rest is for the caller to write: all of it where the file system cannot do this. OSError is what the disk
        says; then any part may have been written."""
        if self._refused:
            return 0
        try:  # a descriptor of its own: others read through the caller's meanwhile
            direct = os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_DIRECT | os.O_CLOEXEC)
        except OSError as error:
            self._refused = error.errno == errno.EINVAL
            return 0
        done, total = 0, sum(map(len, buffers)) // PAGE_BYTES * PAGE_BYTES
        try:
            while done < total:
                size = min(total - done, DIRECT_STEP_BYTES)
                step, buffers = split(buffers, size)
                with self._lock:
                    written = os.pwrite(direct, self._aligned(step), offset + done)
                done += written
                if written < size:
                    break
        except OSError as error:
            if error.errno != errno.EINVAL:  # its blocks are larger than a page
                raise
            self._refused = True
        finally:
            os.close(direct)
        return done

    def _aligned(self, buffers: Sequence[Buffer]) -> memoryview:
        if self._memory is None:
            pages = mmap.mmap(-1, DIRECT_STEP_BYTES, mmap.MAP_PRIVATE)
            with contextlib.suppress(OSError):
                pages.madvise(mmap.MADV_HUGEPAGE)  # the disk is given a few stretches instead of a thousand
            self._memory = memoryview(pages)
        end = 0
        for buffer in buffers:
            self._memory[end : end + len(buffer)] = buffer
            end += len(buffer)
        return self._memory[:end]
