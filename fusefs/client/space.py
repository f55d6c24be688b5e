"""Where a file has bytes and where it has holes: fallocate(2), lseek(2) with SEEK_DATA and SEEK_HOLE,
copy_file_range(2). See Volume for the contracts.

All work on what is committed: bytes written before are committed in the same step, or counted as data.
"""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Optional

import trio

from fusefs.client.blocks import SMALL_BLOCK_BYTES
from fusefs.client.chunking import chunk_of
from fusefs.client.closing import Closing
from fusefs.client.commit import Committer
from fusefs.client.dirty import Piece
from fusefs.client.files import File
from fusefs.client.handles import Handle
from fusefs.client.local import CLONED_MAX, ERASED_MAX, Local
from fusefs.client.purges import between_purges
from fusefs.client.reader import Reader
from fusefs.client.results import expect, raise_failed
from fusefs.client.session import Session
from fusefs.client.writeback import WriteBack
from metadata.api import (
    TIME_NOW,
    Attr,
    AttrResult,
    CloneRange,
    Commit,
    Committed,
    Extent,
    Extents,
    Failed,
    GetAttr,
    GetExtents,
    Op,
    PunchHole,
    Result,
    SetAttr,
    StatVolume,
    VolumeStat,
)
from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, CHUNK_EXTENTS_MAX, COMMIT_EXTENTS_MAX, FILE_BYTES_MAX, GIB

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 0x01, 0x02, 0x10  # as in linux/falloc.h
COPY_HERE_BYTES_MAX = SMALL_BLOCK_BYTES
CLONE_HERE_BYTES_MAX = CLONED_MAX * BLOCK_BYTES_MAX  # a larger file has more extents than that
CLONE_BYTES = 1 * GIB  # of one entry, where the extents are not too many for one
CLONE_BYTES_SURE = COMMIT_EXTENTS_MAX // CHUNK_EXTENTS_MAX * BLOCK_BYTES_MAX - BLOCK_BYTES_MAX


class Space:
    """Ranges of open files."""

    def __init__(
        self,
        session: Session,
        writeback: WriteBack,
        reader: Reader,
        local: Local,
        closing: Closing,
        committer: Committer,
        now_ns: Callable[[], int],
    ) -> None:
        self._closing = closing
        self._committer = committer
        self._session = session
        self._writeback = writeback
        self._reader = reader
        self._local = local
        self._now_ns = now_ns

    # --- fallocate ------------------------------------------------------------------------------------------------

    async def allocate(self, handle: Handle, mode: int, offset: int, length: int) -> None:
        end = offset + length
        if mode & ~(KEEP_SIZE | PUNCH_HOLE | ZERO_RANGE) or mode & (PUNCH_HOLE | KEEP_SIZE) == PUNCH_HOLE:
            raise FsError(Code.NOT_SUPPORTED, f"fallocate mode {mode:#x}")
        if offset < 0 or length <= 0 or mode & (PUNCH_HOLE | ZERO_RANGE) == PUNCH_HOLE | ZERO_RANGE:
            raise FsError(Code.INVALID, f"fallocate of {length} bytes at {offset}")
        if end > FILE_BYTES_MAX:
            raise FsError(Code.FILE_TOO_BIG, f"fallocate up to byte {end}")
        if await self._allocate_here(handle, mode, offset, length):
            return
        ops: list[Op] = []
        if mode & (PUNCH_HOLE | ZERO_RANGE):
            ops.append(PunchHole(handle.ino, offset, length))
        else:
            await self._check_room(handle, offset, end)
        if not mode & KEEP_SIZE and (ops or (await self._attr(handle.file)).size < end):
            ops.append(Commit(handle.ino, (), end, self._now_ns(), 0))  # which never makes it smaller
        try:
            await self._change(handle.file, *(ops or [SetAttr(handle.ino, mtime_ns=TIME_NOW)]))
        except FsError as error:
            if error.code is not Code.TOO_BIG or not mode & (PUNCH_HOLE | ZERO_RANGE) or length >= BLOCK_BYTES_MAX:
                raise
            await self._punch_crowded(handle.file, chunk_of(offset), ops)

    async def _punch_crowded(self, file: File, chunk: int, ops: list[Op]) -> None:
        """A hole would split an extent of a chunk that has all it may: make one block of that in the same step. To
        write zeros instead would make the file longer again where another mount has just cut it."""
        deadline = self._session.deadline()
        while trio.current_time() < deadline:
            whole = await self._committer.as_one_block(file, chunk, deadline)
            # Who has changed the chunk meanwhile may have made room, and may never leave it alone for long enough
            for attempt in [ops] if whole is None else [[whole, *ops], ops]:
                try:
                    await self._change(file, *attempt)
                    return
                except FsError as error:
                    if (code := error.code) not in (Code.VERSION_MISMATCH, Code.TOO_BIG, Code.STALE_EPOCH):
                        raise
                if code is Code.STALE_EPOCH:
                    await self._session.learn_epochs(deadline)
        raise FsError(Code.TIMEOUT, "the file was changed again and again while a hole was made")

    async def _allocate_here(self, handle: Handle, mode: int, offset: int, length: int) -> bool:
        """The same, where nobody needs to be asked."""
        file, session = handle.file, self._session
        file.check()
        attr = session.leases.attr(file.ino, session.now_s())
        if attr is None or handle.flags & os.O_DSYNC:
            return False
        erases = bool(mode & (PUNCH_HOLE | ZERO_RANGE))
        if erases and attr.size <= CLONE_HERE_BYTES_MAX:
            await self._reader.extents(file.ino, 0, attr.size, session.deadline())
            file.check()  # or the leases are those of the next session
        attr = session.leases.attr(file.ino, session.now_s())
        if attr is None or (not erases and length > session.room_bytes):
            return False
        end, size = offset + length, max(attr.size, file.dirty.end)
        grows = not mode & KEEP_SIZE and size < end
        if erases and grows and offset < size:
            return False  # here that would be two steps, of which the first stays where the second fails
        if erases and not grows:
            if not self._has_room_for_hole(file, offset):
                return False
            hole = PunchHole(file.ino, offset, length)
            result = self._closing.erase(file, offset, end, lambda gone: self._local.punch(hole, gone))
        else:
            wanted = SetAttr(file.ino, size=end) if grows else SetAttr(file.ino, mtime_ns=TIME_NOW)
            result = self._closing.erase(file, end, end, lambda gone: self._local.set_attr(wanted))
        if result is not None:
            self._changed(file, result.attr)
        return result is not None

    def _has_room_for_hole(self, file: File, offset: int) -> bool:
        """Whether a chunk may have one more extent behind what is still to be committed, which is in no layout. Each
        dirty piece may add two, and each earlier hole one where a commit makes one block of the chunk."""
        if not (file.dirty or file.journaled):
            return True
        start = offset - offset % BLOCK_BYTES_MAX
        coming = 2 * len(file.dirty.pieces(start, start + BLOCK_BYTES_MAX))
        return ERASED_MAX + coming + self._session.leases.facts.erasures(file.ino) < CHUNK_EXTENTS_MAX

    async def _check_room(self, handle: Handle, offset: int, end: int) -> None:
        """Raise NO_SPACE where what is not there yet of a range would not fit now. Nothing is set aside."""
        volume = await self._session.query(StatVolume(), VolumeStat)
        if end - offset <= volume.free_bytes:
            return
        missing = end - offset
        async for extent in self._walk(handle.file, offset, end):
            missing -= min(end, extent.offset + extent.length) - max(offset, extent.offset)
        if missing > volume.free_bytes:
            raise FsError(Code.NO_SPACE, f"{missing} bytes asked for, {volume.free_bytes} are free")

    # --- data and holes -------------------------------------------------------------------------------------------

    async def seek(self, handle: Handle, offset: int, *, data: bool, unit: int) -> int:
        file = handle.file
        file.check()
        try:
            found = await self._seek(file, offset, data=data, unit=unit)
        except FsError:
            file.check()  # or who copies it would take that for its end
            raise
        file.check()  # since then: what was dirty may be lost, and others may have changed what was locked here
        return found

    async def _seek(self, file: File, offset: int, *, data: bool, unit: int) -> int:
        await self._closing.given(file)
        if not file.placed:
            await self._writeback.flush(file)
        if file.through:  # it may be taken back
            await self._writeback.written_through(file)
        pieces = file.dirty.pieces(0, None)  # before asking: what is committed meanwhile is here or there
        size = max((await self._attr(file)).size, pieces[-1].end if pieces else 0)
        if not 0 <= offset < size:
            raise FsError(Code.BEYOND_END, f"offset {offset} of {size} bytes")
        at = offset
        async with aclosing(self._walk(file, offset - offset % unit, size, pieces)) as extents:
            async for extent in extents:
                start, end = extent.offset - extent.offset % unit, extent.offset + extent.length
                if data:
                    return max(offset, start)
                if start > at:
                    break
                at = max(at, end + -end % unit)
        if data:
            raise FsError(Code.BEYOND_END, f"no data from {offset} on")
        return min(at, size)

    async def _walk(
        self, file: File, offset: int, end: int, pieces: list[Piece] | None = None
    ) -> AsyncGenerator[Extent, None]:
        """Yield what has bytes in [offset, end) in order, dirty ones included."""
        left = [piece for piece in pieces or () if piece.end > offset]
        left.reverse()
        at = offset
        while at < end:
            known = self._session.leases.steps(file.ino, at, end, self._session.now_s())
            if known is None:
                page = await self._session.query(GetExtents(file.ino, at, end - at), Extents)
                last = page.extents[-1] if page.more and page.extents else None
                known = list(page.extents), end if last is None else last.offset + last.length
            extents, at = known
            for extent in extents:
                while left and left[-1].offset <= extent.offset:
                    yield _as_extent(left.pop())
                yield extent
        while left:
            yield _as_extent(left.pop())

    # --- copying --------------------------------------------------------------------------------------------------

    async def copy(self, source: Handle, offset: int, target: Handle, target_offset: int, length: int) -> int:
        source.file.check()
        unwritten = self._unwritten_part(source.file, offset, length, target)
        if unwritten is not None:
            await self._writeback.write(target, target_offset, unwritten)
            return len(unwritten)
        copied = await self._copy_here(source, offset, target, target_offset, length)
        if copied is None and not offset and not target_offset:
            copied = await self._clone_here(source.file, target, length)
        return await self._clone(source, offset, target, target_offset, length) if copied is None else copied

    def copy_at_once(self, source: Handle, offset: int, target: Handle, target_offset: int, length: int) -> int | None:
        attr = self._session.leases.attr(source.ino, self._session.now_s())
        if attr is None or not offset < attr.size == attr.stored <= COPY_HERE_BYTES_MAX or source.file.dead is not None:
            return None
        if not self._copies_here(source.file, target) or not self._writeback.takes(target):
            return None
        whole = self._reader.at_hand(source.ino, attr.data_version, attr.size)
        if whole is None:
            return None
        data = bytes(whole[offset : offset + length])
        self._writeback.take(target.file, ((target_offset, data),))
        return len(data)

    def _unwritten_part(self, source: File, offset: int, length: int, target: Handle) -> Optional[bytes]:
        """What is to be copied of a file that has just been written, where that is little and all of it is dirty: it
        need not be committed first. None: that is not so."""
        size = self._closing.end(source) if source.dirty else None
        if size is None or not 0 < (length := min(length, size - offset)) <= COPY_HERE_BYTES_MAX:
            return None
        data = b"".join([piece.data for piece in source.dirty.pieces(offset, offset + length)])
        whole = len(data) == length and _plain_target(source, target) and self._writeback.stays(target.file)
        return data if whole else None

    def _copies_here(self, source: File, target: Handle) -> bool:
        """Whether what is committed of a file is all of it, and may be written to another without asking anybody."""
        return _plain_target(source, target) and source.idle_data and self._writeback.stays(target.file)

    async def _clone_here(self, source: File, target: Handle, length: int) -> Optional[int]:
        """Share the blocks of a whole file with an empty one, where nobody needs to be asked for either. None: that is
        not so."""
        file = target.file
        attr = self._session.leases.attr(source.ino, self._session.now_s())
        if not _plain_target(source, target):
            return None
        if attr is None or not 0 < attr.size <= min(length, CLONE_HERE_BYTES_MAX):
            return None
        await self._reader.extents(source.ino, 0, attr.size, self._session.deadline())
        source.check()
        file.check()  # a dead file is idle too, whatever is written to it under the next session
        if not (source.idle_data and file.idle_data):
            return None
        result = self._local.clone(CloneRange(source.ino, 0, file.ino, 0, length))
        if result is None:
            return None
        self._changed(file, result.attr)
        return result.attr.size

    async def _copy_here(
        self, source: Handle, offset: int, target: Handle, target_offset: int, length: int
    ) -> Optional[int]:
        """Copy little by reading and writing, where nobody needs to be asked for either: what is equal is stored once
        all the same. None: that is not so."""
        file = source.file
        if not self._copies_here(file, target):
            return None
        try:
            data = await self._reader.little(file, offset, length, COPY_HERE_BYTES_MAX)
        except FsError:
            return None  # the service may know better
        file.check()
        if data:
            await self._writeback.write(target, target_offset, bytes(data))
        return None if data is None else len(data)

    async def _clone(self, source: Handle, offset: int, target: Handle, target_offset: int, length: int) -> int:
        if not source.file.idle_data:
            await self._writeback.flush(source.file)
        copied = 0
        part = CLONE_BYTES
        while copied < length:
            wanted = min(part, length - copied)
            op = CloneRange(source.ino, offset + copied, target.ino, target_offset + copied, wanted)
            try:
                (result,) = await self._change(target.file, op)
            except FsError as error:
                if error.code is Code.TOO_BIG and part > CLONE_BYTES_SURE:
                    part = CLONE_BYTES_SURE
                    continue
                if copied:
                    break
                if error.code is Code.TOO_BIG:  # a chunk would be in too many pieces: better copied byte by byte
                    raise FsError(Code.NOT_SUPPORTED, error.detail) from None
                raise
            moved = expect(result, Committed).offset - target_offset - copied
            copied += moved
            if moved < wanted:
                break
        return copied

    # --- how ------------------------------------------------------------------------------------------------------

    async def _attr(self, file: File) -> Attr:
        known = self._session.leases.attr(file.ino, self._session.now_s())
        return known or (await self._session.query(GetAttr(file.ino), AttrResult)).attr

    async def _change(self, file: File, *ops: Op) -> tuple[Result, ...]:
        """Have what is dirty committed and then ops executed, in one step; raises the first failure."""
        return await between_purges(lambda: self._try(file, ops), self._session.deadline())

    async def _try(self, file: File, ops: tuple[Op, ...]) -> tuple[Result, ...]:
        file.check()
        if file.idle_data:
            results = await self._session.submit(*ops, stop_on_error=True, incarnation=file.incarnation)
        else:
            results = await self._writeback.flush(file, *ops)
        for result in results:
            if isinstance(result, Failed):
                raise_failed(result)
            if isinstance(result, (AttrResult, Committed)):
                self._changed(file, result.attr)
        return results

    @staticmethod
    def _changed(file: File, attr: Attr) -> None:
        """Its extents are others, which were not written here."""
        file.forget_bounds()  # chunks may have more pieces now than was known
        file.note(attr)
        file.expect_end(attr.size)


def _plain_target(source: File, target: Handle) -> bool:
    """Whether a copy goes to another file, to the place that is named, and need not be durable when it returns."""
    return source is not target.file and not target.append and not target.flags & os.O_DSYNC


def _as_extent(piece: Piece) -> Extent:
    return Extent(piece.offset, len(piece.data), b"", 0, len(piece.data))
