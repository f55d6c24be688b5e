"""Dirty bytes as they travel: runs, which become extents; packs of them, blocks; and groups, commits."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import Optional

import trio
from msgspec import Struct

from fusefs.client import chunking
from fusefs.client.codec import Encoded
from fusefs.client.dirty import Piece
from fusefs.client.writer import Touched
from metadata.api import Extent
from node.wire.errors import Code, FsError
from node.wire.limits import (
    BLOCK_BYTES_MAX, CHUNK_EXTENTS_MAX, GROUP_BYTES_MAX, PACK_BYTES_MAX, PACK_RUNS_MAX, PACK_SPAN_BYTES, PUT_BLOCKS_MAX,
)
from node.wire.types import Buffer

log = logging.getLogger(__name__)

_UNTOUCHED = Touched(0, 0)


class Run(Struct, eq=False):
    """Dirty bytes without a gap inside one chunk: they become one extent."""

    start: int
    end: int
    parts: list[Buffer]
    block_offset: int = 0

    @property
    def fills_chunk(self) -> bool:
        return self.end - self.start == BLOCK_BYTES_MAX


class Offer(Struct, frozen=True, gc=False):
    """When a group asked to travel with its commit, and how many bytes had been taken for that with it."""

    at_s: float
    taken_bytes: int  # ever
    flying_bytes: int  # and not committed yet


class Group:
    """Runs in file order that are put together and committed together; at most GROUP_BYTES_MAX."""

    def __init__(self, runs: list[Run], generation: int) -> None:
        self.runs = runs
        self.generation = generation
        self.encoded: list[Encoded] = []  # the block of each run
        self.touched = _UNTOUCHED
        self.data: list[bytes] = []  # of each block, where they travel with the commit
        self.offered: Optional[Offer] = None  # for that, taken or not
        self.unsure: Optional[list[int]] = None  # chunks where the bound of extents does not settle it
        self.crowded: set[int] = set()  # chunks that would have too many extents
        self.refused = False  # by the service, for that reason
        self.again = False  # it was put again, because its put was too old or the log had no room for it
        self.placed = False  # it goes where it lies, though the file is appended to: nobody else moves its end
        self.done = trio.Event()  # it is put, or has its error
        self.fitted = self.done  # and its chunks have room for it
        self.error: Optional[FsError] = None
        self.mtime_ns = 0  # 0: the file's, when it is committed

    @property
    def carried_bytes(self) -> int:
        return sum(map(len, self.data))

    @property
    def has_bytes(self) -> bool:
        """Whether it can be put again: of a chunk that was put together it keeps the name only."""
        return all([run.parts for run in self.runs])

    @property
    def start(self) -> int:
        return self.runs[0].start

    @property
    def end(self) -> int:
        return self.runs[-1].end

    @property
    def bytes(self) -> int:
        return sum([run.end - run.start for run in self.runs])

    def blocks(self) -> Iterator[tuple[int, list[Run], list[Encoded]]]:
        """Each chunk, with its runs and their blocks."""
        at = 0
        for chunk, runs in by_chunk(self.runs):
            yield chunk, runs, self.encoded[at : at + len(runs)]
            at += len(runs)

    def shift(self, delta: int) -> None:
        for run in self.runs:
            run.start += delta
            run.end += delta

    def extents(self) -> list[Extent]:
        extents: list[Extent] = []
        for run, encoded in zip(self.runs, self.encoded):
            extents += chunking.extents_of(run.start, run.end, encoded.block, encoded.length, run.block_offset)
        return extents

    def packs(self) -> list[list[Run]]:
        """The runs, by the blocks that they are to be put in. Small ones share one: each block costs a record, a
        catalog entry and a count, however small."""
        packs: list[list[Run]] = []
        room_bytes = 0
        for run in self.runs:
            room_bytes -= run.end - run.start
            if room_bytes >= 0 and len(packs[-1]) < PACK_RUNS_MAX and run.end - packs[-1][0].start <= PACK_SPAN_BYTES:
                packs[-1].append(run)
            else:
                packs.append([run])
                room_bytes = PACK_BYTES_MAX - (run.end - run.start)
        return packs

    def take(self, packs: Iterable[Sequence[Run]], blocks: Iterator[Encoded]) -> None:
        """Its packs have become the next of these blocks."""
        self.encoded = []
        for pack in packs:
            block, at = next(blocks), 0
            for run in pack:
                run.block_offset = at
                at += run.end - run.start
                self.encoded.append(block)


def runs_of(pieces: Iterable[Piece]) -> Iterator[Run]:
    """Join neighbouring pieces and cut them at the chunks."""
    run: Optional[Run] = None
    for piece in pieces:
        view = memoryview(piece.data)
        for start, end in chunking.spans(piece.offset, len(piece.data)):
            whole = end - start == len(piece.data)
            part: Buffer = piece.data if whole else view[start - piece.offset : end - piece.offset]
            if run is not None and run.end == start and start % BLOCK_BYTES_MAX:
                run.parts.append(part)
                run.end = end
                continue
            if run is not None:
                yield run
            run = Run(start, end, [part])
    if run is not None:
        yield run


def one_group(pieces: Sequence[Piece], generation: int) -> Optional[Group]:
    """All pieces in one group; None where there are none, or too many."""
    if len(pieces) == 1:  # as of most small files
        (piece,) = pieces
        if piece.offset % BLOCK_BYTES_MAX + len(piece.data) <= BLOCK_BYTES_MAX:
            return Group([Run(piece.offset, piece.end, [piece.data])], generation)
    if not 0 < sum([len(piece.data) for piece in pieces]) <= GROUP_BYTES_MAX:
        return None
    first = next(_grouped(runs_of(pieces), generation))
    return first if first.end == pieces[-1].end else None


def sparing_groups_of(pieces: Iterable[Piece], generation: int) -> Iterator[Group]:
    """Join runs in order into groups of at most GROUP_BYTES_MAX. A chunk in more runs than it can ever have is a group
    that is crowded from the beginning, and of which nothing is put but the whole chunk."""
    for dense, chunks in groupby(by_chunk(runs_of(pieces)), lambda one: len(one[1]) > CHUNK_EXTENTS_MAX):
        if not dense:
            yield from _grouped((run for _, runs in chunks for run in runs), generation)
            continue
        for chunk, runs in chunks:
            group = Group(runs, generation)
            group.crowded.add(chunk)
            yield group


def _grouped(all_runs: Iterable[Run], generation: int) -> Iterator[Group]:
    runs: list[Run] = []
    size = 0
    for run in all_runs:
        length = run.end - run.start
        if runs and (size + length > GROUP_BYTES_MAX or len(runs) >= PUT_BLOCKS_MAX):
            yield Group(runs, generation)
            runs, size = [], 0
        runs.append(run)
        size += length
    if runs:
        yield Group(runs, generation)


def by_chunk(runs: Iterable[Run]) -> Iterator[tuple[int, list[Run]]]:
    """Group runs by the chunk that they lie in, in order."""
    same: list[Run] = []
    for run in runs:
        if same and chunking.chunk_of(same[0].start) != chunking.chunk_of(run.start):
            yield chunking.chunk_of(same[0].start), same
            same = []
        same.append(run)
    if same:
        yield chunking.chunk_of(same[0].start), same


@contextmanager
def failing(groups: Sequence[Group]) -> Iterator[None]:
    """Whatever goes wrong in here is not raised, but is the error of these groups."""
    try:
        yield
    except FsError as error:
        for group in groups:
            group.error = error
    except Exception:  # a bug costs this attempt, not the mount
        log.exception("a put of %d groups failed unexpectedly", len(groups))
        for group in groups:
            group.error = FsError(Code.IO, "a put failed unexpectedly")
