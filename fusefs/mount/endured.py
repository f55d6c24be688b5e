"""Waits of a whole deadline that have just ended in vain.

For one call of a program the kernel may ask twice: for the capabilities of a file before it is changed, and again for a
page that could not be read ahead. Nobody should wait twice for that. Nor should those who have waited for the same
pages meanwhile, and ask for them one after the other.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable

from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX

LONG_S = 1.0
AGAIN_S = 0.1  # the kernel asks again at once
ENDURED_MAX = 1024


def place(ino: int, offset: int) -> tuple[int, int]:
    """The subject of a page: those of one block come together, or not at all."""
    return ino, offset // BLOCK_BYTES_MAX


class Endured:
    """``subject``: an inode, an open file as a negative number, or a ``place``."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._ended: dict[Hashable, tuple[float, FsError]] = {}

    def note(self, subject: Hashable, took_s: float, error: Exception) -> None:
        """A request that may come again has failed after so long."""
        if took_s < LONG_S or not isinstance(error, FsError) or error.code < Code.IO:
            return
        if len(self._ended) >= ENDURED_MAX:
            self._ended.clear()
        self._ended[subject] = self._now_s(), error.anew()

    def again(self, subject: Hashable) -> None:
        """Raise what a request about this has just ended with."""
        ended_s, error = self._ended.get(subject, (0.0, None))
        if error is not None and self._now_s() - ended_s < AGAIN_S:
            raise FsError(error.code, f"{error.detail} (asked again)")
