"""Which blocks are read in parts so often that they had better come whole. Pure.

A block that is fetched whole pays only if it is read again before the cache has pushed it out. So what counts is not
how many of its parts were read, but its share of all reads: among more blocks than can be kept, few have enough.
"""

from __future__ import annotations

from collections import OrderedDict

from fusefs.client.newest import keep_newest

WATCHED_TIMES = 2  # parts are counted of so many times as many blocks as the cache holds


class Parts:
    """The parts that were fetched lately, beside a cache that holds ``room`` blocks."""

    def __init__(self, room: int) -> None:
        self._room = room
        self._reads = 0
        self._blocks: OrderedDict[bytes, tuple[int, int, int]] = OrderedDict()  # count, since which read, last piece

    def kept(self) -> None:
        """A part was read of a block that is in the cache. Else the others would seem to be all that are read."""
        self._reads += 1

    def was_last(self, block: bytes, piece: int) -> bool:
        """Whether the last part of this block that was counted lay in this piece."""
        known = self._blocks.get(block)
        return known is not None and known[2] == piece

    def often(self, block: bytes, piece: int, count: int) -> bool:
        """Count a part. Return whether ``count`` parts of this block have followed each other as closely as if no more
        blocks were read than the cache holds."""
        self._reads += 1
        had, since, _ = self._blocks.get(block, (0, self._reads, piece))
        if self._reads - since > (count - 1) * self._room:
            had, since = 0, self._reads
        keep_newest(self._blocks, block, (had + 1, since, piece), WATCHED_TIMES * self._room)
        return had + 1 >= count

    def comes(self, block: bytes) -> None:
        """A block comes whole. Its count is kept until then: the line may have had no room for it when it was due."""
        self._blocks.pop(block, None)
