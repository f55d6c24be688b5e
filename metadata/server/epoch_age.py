"""For how long a member has seen the present epoch of garbage collection, over all its processes.

Writers need an epoch to last: a commit is refused where two have begun since its touch. So only time counts that this
member has measured itself while the epoch was this one, never a wall clock, and never while it was down. A count that
is lost or damaged makes an epoch longer, so its file is not synced.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from struct import Struct
from typing import Optional

from xxhash import xxh3_64_digest

from metadata.store.disk import Disk, File
from node.wire.errors import FsError

_COUNT = Struct("<Qd")  # epoch, seconds; behind them their checksum
_CHECKSUM_BYTES = 8


@contextmanager
def kept_in(disk: Disk, path: str) -> Iterator[Optional[File]]:
    """Hold the file of an ``EpochAge`` open; None where the disk has no room for one."""
    try:
        file = disk.open(path, create=True)
    except FsError:
        file = None
    if file is None:
        yield None
        return
    with closing(file):
        yield file


class EpochAge:
    """Counts up to ``length_s``, on from what ``file`` says. ``now_s`` is of a clock that does not jump."""

    def __init__(self, file: Optional[File], length_s: float, now_s: float) -> None:
        self._file = file
        self._length_s = length_s
        self._looked_s = now_s
        self._epoch, self._age_s = 0, 0.0
        if file is not None:
            with suppress(FsError):
                kept = file.pread(_COUNT.size + _CHECKSUM_BYTES, 0)
                if xxh3_64_digest(kept[: _COUNT.size]) == kept[_COUNT.size :]:
                    self._epoch, self._age_s = _COUNT.unpack_from(kept)

    def ripe(self, epoch: int, now_s: float) -> bool:
        """Note which epoch it is now; return whether it has certainly lasted ``length_s``. Raises FatalDiskError."""
        age_s = min(self._age_s + now_s - self._looked_s, self._length_s) if epoch == self._epoch else 0.0
        if self._file is not None and (epoch, age_s) != (self._epoch, self._age_s):
            count = _COUNT.pack(epoch, age_s)
            with suppress(FsError):  # a full disk
                self._file.pwrite(count + xxh3_64_digest(count), 0)
        self._epoch, self._age_s, self._looked_s = epoch, age_s, now_s
        return age_s >= self._length_s
