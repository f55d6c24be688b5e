"""Reads: dirty bytes over committed ones over holes.

Without leases each read asks for the extents anew, and so sees what any mount has committed before. Blocks are
immutable and may come from the cache. What is dirty is noted *before* the question is asked: bytes that are committed
meanwhile are then in the note, in the answer, or in both, never in neither. What lies between the end
that is answered and dirty bytes behind it is a hole only where no truncation has come between the note and the answer.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Optional

import trio
from msgspec.structs import replace

from fusefs.client.askers import killable
from fusefs.client.blocks import SMALL_BLOCK_BYTES, Blocks
from fusefs.client.chunking import chunk_of
from fusefs.client.codec import join
from fusefs.client.dirty import Piece
from fusefs.client.facts import NO_END, extents_in
from fusefs.client.files import File
from fusefs.client.handles import Handle
from fusefs.client.neighbours import FILE_BYTES_MAX, Neighbours
from fusefs.client.newest import keep_newest
from fusefs.client.readplan import Segment, gaps, plan
from fusefs.client.session import Session
from fusefs.client.tasks import together
from metadata.api import Attr, Extent, Extents, GetExtents
from metadata.extents import clip, mark
from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, CHUNK_EXTENTS_MAX, COMPACT_EXTENTS_MIN, PIECE_BYTES
from node.wire.types import Buffer

EXTENTS_AHEAD_CHUNKS = 256  # of which a sequential reader learns the extents at once
EXTENTS_AROUND_CHUNKS = 1024  # a window: a random reader learns them from its beginning on
EXTENTS_KNOWN_MAX = 65_536  # of one file, by learning more and more
PAGE_READS = 7  # a page of extents costs as much as so many questions for one read
AHEAD_EVERY_S, AROUND_EVERY_S = 0.1, 1.0  # at most, for one file: where others write, what was learnt is soon old
ELSEWHERE_EVERY_S = 60.0  # where much that was learnt is given up for it
EXPECT_EVERY_S = 0.25
WIDE_MAX = 256
CHUNKS_AT_ONCE = 32


class Missed(Exception):
    """A block cannot be had that a file consisted of when it was asked about: ``extents`` in the range."""

    def __init__(self, error: FsError, extents: list[Extent]) -> None:
        super().__init__(error, extents)
        self.error = error
        self.extents = extents

    def is_lost(self, extents: list[Extent]) -> bool:
        """Whether that is final, where the range consists of these now. Not where the block was said to be part of no
        file: then the same bytes were written again since."""
        return self.error.code is Code.IO and extents == self.extents


class Overtaken(Exception):
    """What was dirty when a read began may have been cut off by the time that it was told of the rest; or it has to
    look again, and what is dirty by then must be waited for."""


def _seldom(times: OrderedDict[int, float], ino: int, every_s: float) -> bool:
    """Whether something may be done for a file that is done at most so often; then it counts as done."""
    now_s = trio.current_time()
    if times.get(ino, -every_s) > now_s - every_s:
        return False
    keep_newest(times, ino, now_s, WIDE_MAX)
    return True


class Reader:
    """Reads files."""

    def __init__(self, session: Session, blocks: Blocks, neighbours: Neighbours, *, ahead_max: int) -> None:
        """``neighbours`` are told what is read."""
        self._session = session
        self._blocks = blocks
        self._ahead_max = ahead_max
        self._neighbours = neighbours
        self.fragmented: Callable[[int, int], None] = lambda ino, chunk: None  # is told chunks of many extents
        self._wide: OrderedDict[int, float] = OrderedDict()  # file -> when much was asked for last
        self._expected: OrderedDict[int, float] = OrderedDict()  # and when it was asked where its blocks lie
        self._streamed_bytes = 0  # read in order, by all
        self._beyond = 0  # random reads behind what is known of their files

    async def read(
        self, file: File, handle: Handle, offset: int, length: int, *, placed: bool = True, held: bool = False
    ) -> Buffer:
        """Return [offset, offset + length), shorter only at the end of the file. Not ``placed``: without what is dirty,
        because its place is not known. ``held``: as in Session.read. Raises Overtaken."""
        noted = self._noted(file, offset, length, placed)
        if noted[0] and sum(len(piece.data) for piece in noted[0]) == length:
            return join([piece.data for piece in noted[0]])
        self._neighbours.reading(file.ino, offset)
        if offset <= FILE_BYTES_MAX < offset + length:
            self._neighbours.reads_on(file.ino)
        ahead = handle.stream.reading(offset, length, self._ahead_max)
        ahead_bytes = ahead and self._affordable(handle, length, ahead)
        deadline = self._session.deadline()
        missed: Optional[Missed] = None
        while True:
            try:
                return await self._read(file, noted, offset, length, ahead_bytes, deadline, missed, held)
            except Missed as error:  # nothing may reference it by now, and what came with a log entry is gone then
                missed = error
                if file.placed and not file.through:  # else it was written since, and that is not to be shown yet
                    noted = self._noted(file, offset, length, placed)
                elif noted[1]:  # with nothing dirty it goes on, or beside a busy writer it would never look again
                    raise Overtaken from None

    def _noted(self, file: File, offset: int, length: int, placed: bool) -> tuple[Sequence[Piece], int]:
        """What is dirty in a range, and where what is dirty ends. The kernel keeps what it is shown of that, so it has
        to forget it before others write there: with the recall that is to come or under way, else after the commit."""
        if not placed or not file.dirty:
            return (), 0
        pieces, session = file.dirty.pieces(offset, offset + length), self._session
        if pieces and not session.recalls.passes((file.ino,)):
            file.uncovered = file.uncovered or not (file.private and session.leases.held(session.now_s()))
        return pieces, file.dirty.end

    def _affordable(self, handle: Handle, length: int, chunks: int) -> int:
        """How many bytes to fetch ahead, of so many chunks. Readers share a quarter of the cache by their speeds: what
        they have passed takes as much again, and more would be gone before they come to it."""
        if self._blocks.cache.bytes_max < 3 * BLOCK_BYTES_MAX:  # the next block would push out the one that is read
            return 0
        self._streamed_bytes += length
        room_bytes = handle.stream.share(length, self._streamed_bytes) * self._blocks.cache.bytes_max / 4
        return max(min(chunks * BLOCK_BYTES_MAX, int(room_bytes)), 1)

    async def _read(
        self,
        file: File,
        noted: tuple[Sequence[Piece], int],
        offset: int,
        length: int,
        ahead_bytes: int,
        deadline: float,
        missed: Optional[Missed],
        held: bool,
    ) -> Buffer:
        """As ``read``. Raises Missed where a block cannot be had, and what it ``missed`` before where that is still
        what the file consists of."""
        end, ahead = offset + length, -(-ahead_bytes // BLOCK_BYTES_MAX)
        (pieces, dirty_end), cleans = noted, file.dirty.cleans
        if missed is None:
            attr, extents = await self.extents(file.ino, offset, end, deadline, ahead=ahead, wide=True, held=held)
        else:
            attr, extents = await self.committed(file.ino, offset, end, deadline, held=held)
            if missed.is_lost([extent for extent in extents if extent.offset < end]):
                raise missed.error.anew()
        if len(extents) >= COMPACT_EXTENTS_MIN:
            self._tell_fragmented(file.ino, extents)
        end = min(end, max(attr.size, dirty_end))
        if end <= offset:
            return b""
        if end > attr.size and (file.changing or file.dirty.cleans != cleans):
            if any(stop > attr.size for _, stop in gaps(pieces, offset, end)):
                raise Overtaken
        near = [extent for extent in extents if extent.offset < end]
        if attr.size > BLOCK_BYTES_MAX and near and (self._unlocated(extents) or self._unlocated(near[:1])):
            self._expect(file.ino, offset, extents)
        segments = plan(pieces, near, offset, end)
        whole = ahead > 0 or (length > PIECE_BYTES and len(segments) > 2)  # or each part would be a request
        if ahead:
            later = [extent for extent in extents[len(near) :] if extent.offset < end + ahead_bytes]
            self._blocks.ahead([(extent.block, extent.block_length) for extent in later])
        file.fetching += 1
        try:
            with killable():
                return join(await self._gather(segments, whole, self._session.put_off(deadline)))
        except FsError as error:
            if error.code not in (Code.IO, Code.MISSING_BLOCK):
                raise
            raise Missed(error, near) from None
        finally:
            file.fetching -= 1

    def _unlocated(self, extents: Sequence[Extent]) -> bool:
        """Whether the last large block of these may lie on this host, and nobody has asked where."""
        for extent in reversed(extents):
            if extent.block_length > SMALL_BLOCK_BYTES:
                return self._blocks.short.hopes(extent.block)
        return False

    def _expect(self, ino: int, offset: int, extents: Sequence[Extent]) -> None:
        """A file of some size is read: its large blocks may lie on this host, those around this place as well."""
        if not _seldom(self._expected, ino, EXPECT_EVERY_S):
            return
        window = EXTENTS_AROUND_CHUNKS * BLOCK_BYTES_MAX
        start = offset - offset % window
        record = self._session.leases.facts.peek(ino)  # a guess does no harm here, so no lease is asked for
        if record is not None and record.layout is not None:
            extents = [*extents, *extents_in(record.layout.extents, start, start + window)]
        self._blocks.short.expect({one.block: None for one in extents if one.block_length > SMALL_BLOCK_BYTES})

    def _tell_fragmented(self, ino: int, extents: Sequence[Extent]) -> None:
        counts: dict[int, int] = {}
        for extent in extents:
            chunk = chunk_of(extent.offset)
            counts[chunk] = counts.get(chunk, 0) + 1
            if counts[chunk] == COMPACT_EXTENTS_MIN:
                self.fragmented(ino, chunk)

    async def extents(
        self,
        ino: int,
        offset: int,
        end: int,
        deadline: float,
        *,
        ahead: int = 0,
        wide: bool = False,
        held: bool = False,
    ) -> tuple[Attr, list[Extent]]:
        """Return attributes and the extents that meet [offset, end), perhaps some of ``ahead`` chunks beyond.

        Where they are leased, and with ``wide``, more is asked for than is needed now: all of a file that is not large,
        much of a large one. ``held``: as in Session.read.
        """
        until = end + ahead * BLOCK_BYTES_MAX
        known = self._known(ino, offset, end, until)
        if known is not None:
            return known
        wide = wide and self._session.leases.on
        if wide and ahead and _seldom(self._wide, ino, AHEAD_EVERY_S):
            until = end + EXTENTS_AHEAD_CHUNKS * BLOCK_BYTES_MAX
            self._expected.pop(ino, None)
        elif wide and not ahead and (around := self._around(ino, offset)) is not None:
            await self._session.query(GetExtents(ino, *around), Extents, deadline, held=held)
            self._expected.pop(ino, None)
            known = self._known(ino, offset, end, until)
            # What the journal has got meanwhile is in the size, but neither in extents nor in what was noted as dirty
            if known is not None and not self._session.journal.concerns((ino,)):
                return known
        return await self.committed(ino, offset, end, deadline, until=until, held=held)

    async def committed(
        self, ino: int, offset: int, end: int, deadline: float, *, until: int = 0, journal: bool = False,
        held: bool = False,
    ) -> tuple[Attr, list[Extent]]:
        """As ``extents``, as the service has it, which what leases say may be ahead of; of what lies beyond, up to
        ``until``, as much as comes by itself. ``journal``: as in Session.read.

        It may take several answers, between which others write. The data version is that of the first then: a commit
        that is based on it is refused, and does not bring back what they have replaced."""
        until = max(until, end)
        ask = partial(self._session.query, kind=Extents, deadline=deadline, journal=journal, held=held)
        page = await ask(GetExtents(ino, offset, until - offset))
        extents, version = list(page.extents), page.attr.data_version
        while page.more and page.extents and (at := page.extents[-1].offset + page.extents[-1].length) < end:
            page = await ask(GetExtents(ino, at, until - at))
            extents += clip(page.extents, at, NO_END)
        return replace(page.attr, data_version=version), extents

    async def chunks(self, ino: int, chunks: Sequence[int], deadline: float) -> dict[int, tuple[Attr, list[Extent]]]:
        """Return ``extents`` of each of these chunks, on behalf of the journal; many are asked for in one question."""
        starts = {chunk: chunk * BLOCK_BYTES_MAX for chunk in chunks}
        found: dict[int, tuple[Attr, list[Extent]]] = {}
        ahead = self._session.leases.facts.erasing(ino)  # what is known lacks extents that the service still has
        for chunk, start in () if ahead else starts.items():
            if (known := self._known(ino, start, start + BLOCK_BYTES_MAX, start + BLOCK_BYTES_MAX)) is not None:
                found[chunk] = known
        unknown = [chunk for chunk in starts if chunk not in found]
        for at in range(0, len(unknown), CHUNKS_AT_ONCE):
            queries = [GetExtents(ino, starts[chunk], BLOCK_BYTES_MAX) for chunk in unknown[at : at + CHUNKS_AT_ONCE]]
            for query, page in zip(queries, await self._session.read(*queries, deadline=deadline, journal=True)):
                start, end = query.offset, query.offset + query.length
                if isinstance(page, Extents) and not page.more:
                    found[chunk_of(start)] = page.attr, list(page.extents)
                else:  # the answer was full, or this raises what is wrong
                    found[chunk_of(start)] = await self.committed(ino, start, end, deadline, journal=True)
        return found

    def _known(self, ino: int, offset: int, end: int, until: int) -> Optional[tuple[Attr, list[Extent]]]:
        """What leases say of [offset, end), and of what follows up to ``until`` as far as it is known."""
        leases, now_s = self._session.leases, self._session.now_s()
        known = leases.layout(ino, offset, end, now_s)
        if known is None or until == end:
            return known
        while until > end and (more := leases.layout(ino, offset, until, now_s)) is None:
            until = end + (until - end) // 2  # the rest is asked for when the reader gets there
        return known if until <= end else more

    def _around(self, ino: int, offset: int) -> Optional[tuple[int, int]]:
        """What to ask for beside a random read: a page from the window on that it lies in. Where that is not all of the
        file, the next page after as many reads beyond as it costs. None: there is no sense in it."""
        leases = self._session.leases
        attr = leases.attr(ino, self._session.now_s())
        if attr is None or attr.size <= BLOCK_BYTES_MAX or offset >= attr.size:
            return None
        known = leases.facts.take(ino).layout
        start = offset - offset % (EXTENTS_AROUND_CHUNKS * BLOCK_BYTES_MAX)
        every_s = AROUND_EVERY_S
        if known is not None and len(known.extents) >= EXTENTS_KNOWN_MAX // 2:
            every_s = ELSEWHERE_EVERY_S
        if known is not None and len(known.extents) > CHUNK_EXTENTS_MAX and known.start <= offset:
            if len(known.extents) + chunk_of(offset - known.end) < EXTENTS_KNOWN_MAX:
                self._beyond += 1
                return None if self._beyond % PAGE_READS else (known.end, max(attr.size - known.end, 1))
        return (start, attr.size - start) if _seldom(self._wide, ino, every_s) else None

    async def little(self, file: File, offset: int, length: int, limit: int) -> Optional[Buffer]:
        """Return what is committed of [offset, offset + length), shorter at the end of the file; None where that is
        more than ``limit``, where there are holes in it, or where no lease says so."""
        session, leases, deadline = self._session, self._session.leases, self._session.deadline()
        attr = leases.attr(file.ino, session.now_s())
        if attr is None or min(length, attr.size - offset) > limit:
            return None
        self._neighbours.reading(file.ino, offset)
        stop = offset + min(length, limit + 1)
        known = leases.layout(file.ino, offset, stop, session.now_s())
        if known is None:
            await self.extents(file.ino, offset, stop, deadline, wide=True)
            known = leases.layout(file.ino, offset, stop, session.now_s())
        if known is None:
            return None
        attr, extents = known
        end = min(offset + length, attr.size)
        if end <= offset:
            return b""
        segments = plan((), extents, offset, end) if end - offset <= limit else []
        if not segments or any(segment.extent is None for segment in segments):
            return None
        return join(await self._gather(segments, True, session.put_off(deadline)))

    def at_hand(self, ino: int, version: int, size: int) -> Optional[Buffer]:
        """Return what is committed of a file where it is of this version and size, a lease says so, and all its blocks
        are in memory."""
        known = self._session.leases.layout(ino, 0, size, self._session.now_s())
        if known is None or (known[0].data_version, known[0].size) != (version, size):
            return None
        parts: list[Buffer] = []
        for segment in plan((), known[1], 0, size):
            if segment.extent is None:
                parts.append(bytes(segment.length))
                continue
            if segment.extent.block not in self._blocks.cache:
                return None
            plain, start = self._blocks.cache.get(segment.extent.block), segment.block_offset
            assert plain is not None
            parts.append(memoryview(plain)[start : start + segment.length])
        self._neighbours.reading(ino)
        return join(parts)

    async def assemble(
        self, pieces: Sequence[Piece], extents: Sequence[Extent], offset: int, end: int, deadline: float
    ) -> list[Buffer]:
        """Return the bytes of [offset, end) in parts, for a rewrite."""
        return await self._gather(plan(pieces, extents, offset, end), True, deadline)

    async def overlaid(
        self, ino: int, chunk: int, pieces: Sequence[Piece], deadline: float
    ) -> tuple[Attr, bytes, list[Buffer]]:
        """Return the attributes and the mark of a chunk as the service has it, and all its bytes in parts, with
        ``pieces`` over them; on behalf of the journal. What others replace meanwhile may be gone when it is fetched,
        as in ``read``."""
        start, stop = chunk * BLOCK_BYTES_MAX, (chunk + 1) * BLOCK_BYTES_MAX
        missed: Optional[list[Extent]] = None
        while True:
            attr, extents = await self.committed(ino, start, stop, deadline, journal=True)
            end = max(pieces[-1].end if pieces else start, min(attr.size, stop))
            try:
                return attr, mark(chunk, extents, attr.size), await self.assemble(pieces, extents, start, end, deadline)
            except FsError as error:
                if error.code is Code.MISSING_BLOCK:
                    continue
                if error.code is not Code.IO or extents == missed:
                    raise
                missed = extents

    async def _gather(self, segments: Sequence[Segment], whole: bool, deadline: float) -> list[Buffer]:
        """Have the bytes of each segment. Blocks that come whole do so in parallel; unless all are to, only the pieces
        of a large one come that are needed."""
        wanted = [
            (extent.block, extent.block_length)
            for segment in segments
            if (extent := segment.extent) is not None
            and (whole or extent.block_length <= max(SMALL_BLOCK_BYTES, segment.length))
        ]
        if wanted and len(segments) == 1:
            plain, start = await self._blocks.whole(*wanted[0], deadline), segments[0].block_offset
            return [memoryview(plain)[start : start + segments[0].length]]
        if wanted:
            self._blocks.want(wanted)
        elif len(segments) == 2 and segments[0].length + segments[1].length > PIECE_BYTES:  # across the end of a chunk
            parts: list[Buffer] = [b"", b""]

            async def fetch(at: int) -> None:
                parts[at] = await self._bytes(segments[at], deadline)

            await together(partial(fetch, 0), partial(fetch, 1))
            return parts
        return [await self._bytes(segment, deadline, len(segments) == 1) for segment in segments]

    async def _bytes(self, segment: Segment, deadline: float, alone: bool = False) -> Buffer:
        extent = segment.extent
        if extent is None:
            return bytes(segment.length) if segment.data is None else segment.data
        block, start = extent.block, segment.block_offset
        return await self._blocks.part(block, start, segment.length, extent.block_length, deadline, alone)

    def came(self, block: bytes, plain: bytes) -> None:
        """The bytes of a block that is written here; it may be on no chunk server yet."""
        self._blocks.cache.put(block, plain)
