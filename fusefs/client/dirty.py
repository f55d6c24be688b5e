"""Bytes written and not yet committed: a map of disjoint pieces of one file. Pure.

A write keeps the object it was given; overlapping older bytes are trimmed away, never the other way round. Small
writes that continue one another share a slab, because a copy of them costs less than an object for each.

Generations say what a write-back may forget: ``seal`` ends the current one, and after a commit of bytes that were
read at generation g, ``clean`` drops only bytes of generation g and older. What was written meanwhile stays. Who asks
for what was written up to g is also given what has replaced such bytes since: they are gone, and without it there would
be a hole where g had bytes that somebody was promised, or that come before what is committed next.

Invariants: pieces are disjoint, in order and not empty; ``bytes`` is the sum of their lengths; memory kept alive is
at most twice ``bytes`` plus the slabs.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Optional

from msgspec import Struct

from node.wire.limits import BLOCK_BYTES_MAX
from node.wire.types import Buffer

SLAB_BYTES = 64 * 1024  # at most
SLAB_BYTES_MIN, SLAB_GROWTH = 512, 8  # each is so many times as long as the one before
SLAB_WRITE_BYTES_MAX = 16 * 1024  # larger writes keep their own object
PIECE_COST = 200  # bytes of bookkeeping for each piece, counted against the dirty bound


class Piece(Struct, eq=False, gc=False):
    """Dirty bytes at ``offset``. ``data`` never changes its content (a slab only grows behind it)."""

    offset: int
    data: Buffer
    generation: int
    since: int  # the oldest generation of what it has replaced, or its own

    @property
    def end(self) -> int:
        return self.offset + len(self.data)


class Dirty:
    """The dirty bytes of one file."""

    __slots__ = ("_starts", "_pieces", "_generation", "_slab", "_slab_used", "_slab_piece", "_next", "bytes", "cleans")

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._pieces: list[Piece] = []
        self._generation = 1
        self._slab = bytearray()
        self._slab_used = 0
        self._slab_piece: Optional[Piece] = None  # the piece that ends where the slab is filled to
        self._next = -1  # where the last write ended
        self.bytes = 0
        self.cleans = 0  # how often bytes may have been forgotten

    def __bool__(self) -> bool:
        return bool(self._pieces)

    def __len__(self) -> int:
        return len(self._pieces)

    @property
    def cost(self) -> int:
        """What this holds of the dirty bound."""
        return self.bytes + PIECE_COST * len(self._pieces)

    @property
    def start(self) -> int:
        """Offset of the first dirty byte; 0 when there is none."""
        return self._starts[0] if self._starts else 0

    @property
    def end(self) -> int:
        """Offset after the last dirty byte; 0 when there is none."""
        return self._pieces[-1].end if self._pieces else 0

    def write(self, offset: int, data: bytes) -> None:
        """Overlay bytes. ``data`` must not change afterwards."""
        length = len(data)
        if not length:
            return
        end = offset + length
        continues = offset == self._next and length <= SLAB_WRITE_BYTES_MAX
        self._next = end
        if continues and self._extend(offset, data):
            return
        since = self._generation
        if self._starts and offset < self.end:
            since = self._remove(offset, end, self._generation)
        buffer: Buffer = data
        if continues:
            buffer = self._into_slab(data)
        piece = Piece(offset, buffer, self._generation, since)
        if continues:
            self._slab_piece = piece
        index = bisect_right(self._starts, offset)
        self._starts.insert(index, offset)
        self._pieces.insert(index, piece)
        self.bytes += length

    def seal(self) -> int:
        """End the current generation and return it: all that was written so far is of it or older."""
        self._generation += 1
        self._slab_piece = None
        return self._generation - 1

    def pieces(self, start: int = 0, end: Optional[int] = None, generation: Optional[int] = None) -> list[Piece]:
        """Return the pieces in [start, end), clipped, in order; with ``generation`` only those of it or older, and
        those that have replaced such."""
        found: list[Piece] = []
        if end is not None and end <= start:
            return found
        for index in range(self._first(start), len(self._pieces)):
            piece = self._pieces[index]
            if end is not None and piece.offset >= end:
                break
            if generation is not None and piece.since > generation:
                continue
            found.append(_clip(piece, start, piece.end if end is None else end))
        return found

    def between(self, after: int, generation: int) -> list[Piece]:
        """Return ``pieces`` up to a generation, without those of generation ``after`` and older."""
        return [
            Piece(one.offset, one.data, one.generation, one.since)
            for one in self._pieces if one.generation > after and one.since <= generation
        ]

    def spans(self) -> list[tuple[int, int]]:
        """Return where the dirty bytes are: from, to, in order."""
        if len(self._pieces) > 1 and self.end - self.start == self.bytes:
            return [(self.start, self.end)]
        return [(piece.offset, piece.offset + len(piece.data)) for piece in self._pieces]

    def run(self, start: int) -> tuple[int, int]:
        """Return where the first dirty bytes at or after ``start`` begin, and where they end: at a gap or a chunk's
        end. (start, start) when there are none."""
        index = self._first(start)
        if index == len(self._pieces):
            return start, start
        begin = end = max(start, self._starts[index])
        stop = (begin // BLOCK_BYTES_MAX + 1) * BLOCK_BYTES_MAX
        while index < len(self._pieces) and self._starts[index] <= end < stop:
            end = self._pieces[index].end
            index += 1
        return begin, min(end, stop)

    def clean(self, start: int, end: Optional[int], generation: int) -> None:
        """Forget bytes in [start, end) of this generation and older; ``end`` None: to the last."""
        self.cleans += 1
        self._remove(start, max(self.end, start) if end is None else end, generation)

    def take_back(self, generation: int, *, appended: bool) -> None:
        """Forget what was written in one generation, but for what had replaced older bytes: those would be missing.
        What was ``appended`` behind it moves up."""
        self.cleans += 1
        kept, gone = [], 0
        for piece in self._pieces:
            if piece.generation == piece.since == generation:
                gone += len(piece.data)
                continue
            piece.offset -= gone if appended else 0
            kept.append(piece)
        self._pieces, self._starts = kept, [piece.offset for piece in kept]
        self._slab_piece = None
        self.bytes -= gone

    def shift(self, delta: int) -> None:
        """Move everything: the file's end, which it counts from, is elsewhere."""
        for piece in self._pieces:
            piece.offset += delta
        self._starts = [piece.offset for piece in self._pieces]

    def _first(self, start: int) -> int:
        """Index of the first piece that ends after ``start``."""
        index = bisect_right(self._starts, start) - 1
        if index >= 0 and self._pieces[index].end > start:
            return index
        return index + 1

    def _remove(self, start: int, end: int, generation: int) -> int:
        """Take what lies in [start, end) away; return the oldest generation that was replaced there."""
        since = generation
        first = last = self._first(start)
        kept: list[Piece] = []
        removed = 0
        while last < len(self._pieces) and self._pieces[last].offset < end:
            piece = self._pieces[last]
            last += 1
            if piece.generation > generation:
                kept.append(piece)
                continue
            since = min(since, piece.since)
            if piece is self._slab_piece:
                self._slab_piece = None
            removed += len(piece.data)
            if piece.offset < start:
                kept.append(_trim(piece, piece.offset, start))
                removed -= start - piece.offset
            if piece.end > end:
                kept.append(_trim(piece, end, piece.end))
                removed -= piece.end - end
        if last > first:
            self._pieces[first:last] = kept
            self._starts[first:last] = [piece.offset for piece in kept]
            self.bytes -= removed
        if not self._pieces:  # many files may be open that somebody writes a line to now and then
            self._slab, self._slab_used = bytearray(), 0
        return since

    def _extend(self, offset: int, data: bytes) -> bool:
        """Continue the piece that was written last, where nothing lies behind it and its slab has room."""
        piece = self._slab_piece
        used = self._slab_used + len(data)
        if piece is None or piece.end != offset or piece is not self._pieces[-1] or used > len(self._slab):
            return False
        self._slab[self._slab_used : used] = data
        piece.data = memoryview(self._slab)[self._slab_used - len(piece.data) : used].toreadonly()
        self._slab_used = used
        self.bytes += len(data)
        return True

    def _into_slab(self, data: bytes) -> memoryview:
        if self._slab_used + len(data) > len(self._slab):
            wanted = max(SLAB_GROWTH * max(len(self._slab), len(data)), SLAB_BYTES_MIN)
            self._slab = bytearray(min(wanted, SLAB_BYTES))
            self._slab_used = 0
        start, self._slab_used = self._slab_used, self._slab_used + len(data)
        self._slab[start : self._slab_used] = data
        return memoryview(self._slab)[start : self._slab_used].toreadonly()


def _clip(piece: Piece, start: int, end: int) -> Piece:
    """A copy of the piece, cut to [start, end), that later changes of the buffer do not touch."""
    if start <= piece.offset and piece.end <= end:
        return Piece(piece.offset, piece.data, piece.generation, piece.since)
    start, end = max(start, piece.offset), min(end, piece.end)
    view = memoryview(piece.data)[start - piece.offset : end - piece.offset]
    return Piece(start, view, piece.generation, piece.since)


def _trim(piece: Piece, start: int, end: int) -> Piece:
    """What is kept of a piece; copied where it would keep much more than itself alive."""
    view = memoryview(piece.data)[start - piece.offset : end - piece.offset]
    whole = memoryview(view.obj).nbytes
    return Piece(start, bytes(view) if 2 * len(view) < whole else view, piece.generation, piece.since)
