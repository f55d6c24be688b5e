"""When dirty bytes go out, and who waits for them.

Where others can see a file, a write is committed before it returns. Under an exclusive lease bytes stay here until
somebody asks for them: close, fsync, setattr, a recall, a timer, or another write when there are too many; above that
bound writers wait. ``flushing`` does the work.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any, Optional

import trio

from fusefs.client import chunking
from fusefs.client.askers import see_through
from fusefs.client.closing import Closing
from fusefs.client.commit import Committer
from fusefs.client.files import File, Files
from fusefs.client.flushing import Flushing
from fusefs.client.handles import Handle
from fusefs.client.ledger import PASSING
from fusefs.client.options import ClientOptions
from fusefs.client.served import Credit
from fusefs.client.streaming import EAGER_BYTES
from fusefs.client.turns import Turns
from fusefs.client.unwritten import Unwritten
from metadata.api import Commit, Op, PunchHole, Result, SetAttr
from node.wire.errors import Code, FsError
from node.wire.limits import FILE_BYTES_MAX, GROUP_BYTES_MAX, MIB

log = logging.getLogger(__name__)

THROUGH_WAIT_S = 0.5  # for writes from before a file became ours again: beside those nothing may stay here
TICK_S = 0.25
MIXED_APPENDS_MAX = 128  # in a row. They are not gathered, which by then has cost as much as one wait for a commit
FOLLOWED_END_MAX = FILE_BYTES_MAX - 64 * MIB  # more is never gathered behind one append

OWN_OPS = (Commit, SetAttr, PunchHole)  # operations on nothing but the file itself


class WriteBack:
    """Writes to files, and waits until what was written is committed."""

    def __init__(
        self, files: Files, committer: Committer, unwritten: Unwritten, flushing: Flushing, closing: Closing,
        turns: Turns, nursery: trio.Nursery, options: ClientOptions,
    ) -> None:
        self._files = files
        self._committer = committer
        self._unwritten = unwritten
        self.losses = unwritten.losses
        self._flushing = flushing
        self._closing = closing
        self._turns = turns
        self._nursery = nursery
        self._options = options
        self._waits = 0

    # --- writing ------------------------------------------------------------------------------------------------

    async def write(
        self, handle: Handle, offset: int, data: bytes, *, append: bool = False, paged: Optional[bool] = False
    ) -> None:
        """Buffer bytes; wait while there are too many. Raises what this handle must still be told. ``paged``: they are
        of mapped pages, which the kernel writes back, maybe because it was told to forget them. None: they may be.

        Where others can see the file they see these bytes when this returns: it has committed them. Only an exclusive
        lease lets them stay here, because then others are not shown the file before it was asked back. Those of mapped
        pages others see after the next fsync.
        """
        file = handle.file
        if paged is False and self._closing.ahead(file):
            await self._closing.keep_pace(file)
        try:
            self.check(handle, paged)
            if self._unwritten.full:
                await self._wait_for_room(handle, paged)
            offset = await self._turn(handle, append, offset, len(data), paged)
        except FsError as error:
            if paged:
                self._unwritten.turned_away(file, len(data), error)
            raise
        if file.append_base is not None and not self._find_end(file) and file.private:
            await self._ask_end(handle)
            offset = await self._turn(handle, append, offset, len(data), paged)
            self._find_end(file)
        if file.append_base is not None:
            offset = file.dirty.end or file.append_base
        if offset + len(data) > FILE_BYTES_MAX:
            raise FsError(Code.FILE_TOO_BIG, f"a write up to byte {offset + len(data)}")
        see_through()
        self._buffer(file, ((offset, data),), paged is not False)
        file.appended |= append
        if not file.exclusive and self._options.write_through:
            written = file.dirty.seal()  # a generation of its own
            if paged:
                file.paging += 1
                if file.paging == 1:
                    self._nursery.start_soon(self._page, file)
            else:
                await self._through(handle, written if paged is False else 0)
            return
        if append and file.private and not file.placed:
            self._closing.place(file)
        self._stream(file, offset, offset + len(data))

    def _find_end(self, file: File) -> bool:
        """Where appended bytes land, as far as a lease says so: others may have appended or truncated since we did.
        While something of the file is on its way the lease may lag behind, and only what was counted here holds. Return
        whether it is known."""
        believed = file.append_base
        file.end_known = file.end_known and file.private  # before a write makes it ours again, with what is dirty
        if file.dirty or believed is None:
            return file.end_known
        size, under_way = self._closing.size(file.ino), file.running or file.journaled
        if size is not None and (file.end_known or not under_way):
            file.append_base, file.end_known = max(size, believed) if under_way else size, True
        return file.end_known

    async def _ask_end(self, handle: Handle) -> None:
        """The file is ours, but nothing is remembered of it: else each append would be an entry of the log."""
        await self.flush(handle.file)
        await self._closing.remember(handle.ino)
        self.check(handle)

    def follows(self, handle: Handle, flags: int) -> bool:
        """Whether another write with these flags would neither wait nor be refused now, so that ``take`` may have it,
        as long as nothing else happens here."""
        file, append = handle.file, bool(flags & os.O_APPEND)
        if flags & os.O_DSYNC or (append and not handle.direct) or append != (file.append_base is not None):
            return False  # without direct I/O the kernel may have put it elsewhere in its pages
        if append and not file.dirty:  # the last one is committed already, and only ``write`` finds the end
            return False
        if append and file.dirty.end > FOLLOWED_END_MAX:  # the kernel goes by the end that it saw last
            return False
        return file.exclusive and self._unhindered(file)

    def takes(self, handle: Handle) -> bool:
        """As ``follows``, for a first write that is no append, to a file of which it is known that it ``stays``."""
        file = handle.file
        return file.append_base is None and not file.ledger.pending(handle.seen_writing) and self._unhindered(file)

    def _unhindered(self, file: File) -> bool:
        waits = file.late or file.recalls or self._unwritten.full or self._closing.ahead(file) or not file.placed
        return file.dead is None and not waits and not file.barriers

    def take(self, file: File, pieces: Sequence[tuple[int, bytes]], writes: int = 1, time_ns: int = 0) -> None:
        """Sync: the same as a ``write`` that ``follows``, or that it ``takes``. ``time_ns``: when it was; 0: now."""
        if file.append_base is not None:
            pieces = ((file.dirty.end or file.append_base, b"".join([data for _, data in pieces])),)
        self._buffer(file, pieces, False, writes, time_ns)
        for offset, data in pieces:
            self._stream(file, offset, offset + len(data))

    def _buffer(
        self, file: File, pieces: Sequence[tuple[int, bytes]], paged: bool, writes: int = 1, time_ns: int = 0
    ) -> None:
        if not file.dirty:
            self._unwritten.begin(file)
        self._closing.written(file, sum([len(data) for _, data in pieces]), writes)
        for offset, data in pieces:
            file.dirty.write(offset, data)
            file.behind = file.behind or offset < file.position
        file.exclusive = self.stays(file, paged)
        file.ledger.heard = False  # who writes on may have been given a short count instead
        self._unwritten.account(file)
        self._closing.stamp(file, time_ns)

    def _stream(self, file: File, offset: int, end: int) -> None:
        """Have whole chunks go out while more is written."""
        if file.dirty.bytes > GROUP_BYTES_MAX and not file.running and (
            chunking.chunk_of(offset) != chunking.chunk_of(end) or file.dirty.bytes > EAGER_BYTES
        ):
            if file.retry_at <= trio.current_time() and not self._closing.behind(file):
                self._flushing.start(file)

    async def _turn(self, handle: Handle, append: bool, offset: int, length: int, paged: Optional[bool]) -> int:
        """Return when a write may go into the buffer: no recall waits for the file, and the buffer holds its kind.
        The result is ``offset``; but for an append that joins other writes, the end of the file."""
        file, program, waited = handle.file, paged is False, False
        if program and file.through and self._closing.size(file.ino) is not None:
            with trio.move_on_after(THROUGH_WAIT_S):
                await self._turns.until_written_through(file)
            self.check(handle)
        while True:
            if file.recalls:  # else who writes on and on could never give it back
                await self._turns.until_given_back(file)
            elif program and file.barriers:
                await self._turns.until_no_barrier(file, self._flushing.moves)
            elif program and self._closing.takes_pages(file):
                await self._closing.pages_taken(file)
            elif program and file.late:
                await self._bring_late(file)
            elif program and file.journaled and not file.exclusive and self._options.write_through:
                await self._closing.given(file)  # among the bytes of that batch it could not be taken back
            elif program and self._goes_through(file) and self._closing.behind(file):
                await self._closing.settle(file, self._flushing.deadline())  # meanwhile another wish might commit it
            elif program and not append and (file.replaces(offset, length) or (file.line and not waited)):
                await self._turns.until_free(file, offset, length, self._flushing.moves)  # nor over dirty ones
                waited = True
            elif not paged and append and self._overflows(file, length):
                await self._clear(file)
            elif (file.append_base is not None) == append:
                file.mixed = 0
                return offset
            elif file.dirty or file.running or file.requests:
                if (place := self._join(file, append, offset)) is not None:
                    return place
                await self._clear(file)  # appends and other writes are not mixed in one buffer
            else:
                file.append_base, file.end_known = None, False
                if append:
                    file.append_base = offset if file.known is None else max(offset, file.known.size)
                continue
            self.check(handle, paged)

    async def _clear(self, file: File) -> None:
        """Commit what is dirty while programs write no more, or they would pass the one who waits for ever."""
        with self._turns.barrier(file):
            await self.flush(file)

    def _join(self, file: File, append: bool, offset: int) -> Optional[int]:
        """Where a write goes that joins those of the other kind, as in ``echo > f; echo >> f``: while nobody else moves
        the end of a file, an append is a write there. None: they have to be committed first."""
        if not append:
            return offset if self._unwritten.pin(file) else None
        file.mixed += 1
        return self._closing.end(file) if file.mixed <= MIXED_APPENDS_MAX else None

    def _overflows(self, file: File, length: int) -> bool:
        """Whether an append would leave more dirty than one commit takes. Commits end where chunks do, and between two
        of them others may append to a file that is not ours: in the middle of what one write has brought."""
        waits = bool(file.dirty) and not (file.exclusive or self._options.write_through)
        return waits and file.dirty.bytes + length > GROUP_BYTES_MAX

    def _goes_through(self, file: File) -> bool:
        """Whether a write(2) would be committed before it returns. Unlike ``stays`` this decides nothing."""
        if file.exclusive or not self._options.write_through:
            return False
        return bool(file.through or file.submitting) or self._closing.size(file.ino) is None

    def stays(self, file: File, paged: bool = False) -> bool:
        """Whether bytes that are written to a file now may stay here until they are asked for. Not beside others that
        are being committed before they return: until then nobody here is shown anything new. Nor while anything of it
        is submitted past the journal: that waits for the journal and for recalls, which would wait for these bytes."""
        if file.exclusive or (not (file.through or file.submitting) and self._closing.owned(file)):
            return True
        file.late = paged and self._closing.late(file)
        return file.late

    async def _bring_late(self, file: File) -> None:
        """What came from mapped pages when the lease was gone goes first, as part of the journal."""
        await self.flush(file)
        if not file.dirty and not file.journaled:
            file.exclusive = file.late = False

    async def _through(self, handle: Handle, written: int) -> None:
        """Commit what was written; an error is told to who wrote it, now. Until then nobody here sees it either: what
        was seen once must be seen by everybody from then on."""
        file = handle.file
        with self._turns.writing_through(file):
            try:
                await self.flush(file, carry=True, written=written)
            except FsError:
                if written and not file.running:  # it has not come to the file's task
                    self._unwritten.refused(file, written)
                self._told_writing(handle)
                raise

    async def _page(self, file: File) -> None:
        """Commit what the kernel has written back of mapped pages: it keeps them locked until it is answered, and a
        recall waits for such. Programs have been shown those bytes before, and are told of an error by fsync.

        All that have come meanwhile go together: they come faster than commits end, and a write(2) waits behind."""
        try:
            while count := file.paging:
                try:
                    await self.flush(file)
                except FsError as error:
                    log.info("pages of inode %d are not written back yet: %s", file.ino, error)
                file.paging -= count
        finally:
            file.paging = 0

    async def written_through(self, file: File) -> None:
        """Wait for writes that are committing now, whatever becomes of them. TIMEOUT: they still do."""
        await self._turns.until_written_through(file)

    async def changed(self, file: File, deadline: float) -> None:
        """Return when no wish that changes the file is under way. TIMEOUT at the deadline."""
        await self._turns.until_changed((file,), deadline)

    def check(self, handle: Handle, paged: Optional[bool] = False) -> None:
        """Raise an error of write-back that no write of this handle has been told of. Not instead of taking mapped
        pages: no program would hear of it, and the kernel does not bring them again."""
        if paged:
            handle.file.check()
        else:
            self._check(handle, handle.seen_writing, self._told_writing)

    def check_closing(self, handle: Handle) -> None:
        """The same for a close."""
        self._check(handle, handle.seen_closing, self.told_closing)

    def check_syncing(self, handle: Handle) -> None:
        """And for a sync."""
        self._check(handle, handle.seen, self.told)

    @staticmethod
    def _check(handle: Handle, seen: int, told: Callable[[Handle], None]) -> None:
        error = handle.file.dead or handle.file.ledger.pending(seen)
        if error is not None:
            told(handle)
            raise error.anew()

    def _told_writing(self, handle: Handle) -> None:
        """A write fails now, which the program may never hear of: no loss counts as told."""
        ledger = handle.file.ledger
        if handle.file.dead is not None:  # its next one fails too
            self.told(handle)
        elif ledger.lost_since(handle.seen):
            handle.seen_writing = ledger.mark()
            self.losses.offer(handle.ino)
        else:
            handle.see_all()
            ledger.heard = ledger.offered = True

    def told_closing(self, handle: Handle) -> None:
        """A close fails now. That of a reader tells no writer anything."""
        handle.seen_closing = handle.file.ledger.mark()
        if handle.flags & os.O_ACCMODE:
            handle.file.ledger.offered = True
            self.losses.offer(handle.ino)

    def told(self, handle: Handle) -> None:
        """A handle is told of an error of write-back now, and so of all before."""
        handle.see_all()
        handle.file.ledger.heard = True
        self.losses.forget(handle.ino)
        self.losses.told()

    def orphaned(self, file: File) -> None:
        """Sync: the last handle is closed and bytes are dirty still."""
        self._unwritten.orphaned(file)
        self._files.settle(file)

    # --- room ---------------------------------------------------------------------------------------------------

    async def _wait_for_room(self, handle: Handle, paged: Optional[bool]) -> None:
        """Wait below the bound, having others flushed; a full disk is told at once, silence at the deadline. The time
        does not count in which a slow leader takes what the journal has before the bytes that would make room.

        Mapped pages get the reserve instead of that error, by which they would be lost. Not sooner: who stores on and
        on would keep the buffer above the bound, and other writers out. Nor may they wait longer: who waits for such a
        page in the kernel cannot be killed."""
        self._waits += 1
        began_s, deadline = trio.current_time(), self._flushing.deadline()
        credit: Optional[Credit] = None
        while self._unwritten.full:
            failed = self._press()
            credit = credit or self._closing.credit()  # now those bytes are in the journal
            if failed is not None:
                if paged and self._fits_reserve(handle.file):
                    return
                handle.file.ledger.offered |= not paged
                raise failed.anew()
            in_time = await self._unwritten.wait(deadline, began_s)
            self.check(handle, paged)
            if not (in_time or paged) and (more_s := credit(trio.current_time())):
                deadline = trio.current_time() + more_s
            elif not in_time:
                if paged and self._fits_reserve(handle.file):
                    return
                raise FsError(Code.TIMEOUT, "too much unwritten data, and no room in time")

    def _fits_reserve(self, file: File) -> bool:
        """Whether mapped pages can go into the reserve now, without a second wait in ``_turn``."""
        return self._unwritten.has_reserve and not file.recalls and (file.append_base is None or file.idle_data)

    def _press(self) -> Optional[FsError]:
        """Have the longest dirty files written back; when none can be, return why."""
        coming = 0
        failed: Optional[FsError] = None
        now = trio.current_time()
        for file in self._unwritten:
            if 2 * coming >= self._options.dirty_bytes_max:
                break
            if not file.running:
                if file.retry_at > now:
                    failed = failed or file.ledger.last
                    continue
                if not self._closing.take(file):
                    self._flushing.request(file)
            coming += file.cost
        return failed if not coming else None

    async def run(self) -> None:
        """Write back what has been dirty for long; until cancelled."""
        while True:
            await trio.sleep(TICK_S)
            now = trio.current_time()
            for file in self._unwritten:
                if self._committer.doubts(file) and not file.running and self._closing.out_of_numbers:
                    self._flushing.settle(file)  # left to the journal it would be behind what waits for its number
                if now >= max(file.dirtied_at + self._options.flush_after_s, file.retry_at) and not file.requests:
                    file.dirtied_at = now
                    if not self._closing.take(file):
                        self._flushing.request(file)

    # --- having it committed ------------------------------------------------------------------------------------

    @property
    def dirty(self) -> bool:
        """Whether any file has bytes to write back."""
        return bool(self._unwritten)

    async def flush(
        self, file: File, *ops: Op, cut: Optional[int] = None, carry: bool = False, written: int = 0
    ) -> tuple[Result, ...]:
        """Commit everything written before, then execute ``ops`` in the same step, or the next one after an append;
        return their results.

        ``carry``: little data may travel with its commit.
        ``cut``: ops truncate to there; bytes beyond need not be written, and are forgotten when the ops succeed.
        Raises the error of the commit; results of ops may be Failed. The bytes of a failed commit stay dirty, but for
        those of a write that returns with this error (``written``, its generation).
        When cancelled or timed out the commit goes on, and ops may or may not be executed.
        """
        own = all(isinstance(op, OWN_OPS) for op in ops)
        with self._wishing(file):
            self._closing.complete(file)
            brought = self._closing.brings(file)
            with self._turns.changing(file) if own and ops else nullcontext():
                await self._closing.settle(file, self._flushing.deadline())
                if ops:
                    see_through()  # or the file's task would execute them long after the kernel was told of an error
                elif brought() and (file.dirty or not (file.running or file.dead)):
                    return ()
                results = await self._flushing.flush(file, ops if own else (), cut, carry, written=written)
            if own:
                if ops and not file.private:  # along with late bytes they were answered at once
                    await self._closing.show(file)
                return results
            # What concerns others is not for the file's task, which may work for the journal
            return await self._committer.submit(file, ops, self._flushing.deadline())

    @contextmanager
    def _wishing(self, file: File) -> Iterator[None]:
        """Or the file might be forgotten when the journal is done with it, and begin anew beside this."""
        file.wishes += 1
        try:
            yield
        finally:
            file.wishes -= 1
            self._files.settle(file)

    async def conclude(self, file: File) -> None:
        """Return when nothing that was written before can come over what others write from now on: it is committed, or
        is before they see the file, or cannot be and is lost. Raises the error of the commit where it may still.

        Nor does anybody show what was before: who waits for a lock is told of his turn while he still has to forget."""
        try:
            await self.flush(file)
        except FsError as error:
            if not file.concluded:
                if error.code in PASSING or file.running:
                    raise
                self._unwritten.lose(file, error)
        await self._closing.show(file)

    async def flush_all(self, files: Collection[File]) -> None:
        """Commit everything written before to these files; tries all and raises the first error."""
        failed: list[FsError] = []
        behind = {file: None for file in files if self._closing.behind(file)}  # in an order that a seed repeats
        requests = [self._flushing.request(file) for file in files if file not in behind]
        if behind:  # the journal, which may have emptied them before they were written to
            failed += await self._flush_together(behind)
        for request in requests:
            await request.done.wait()
            failed += [] if request.error is None else [request.error]
        if failed:
            raise failed[0].anew()

    async def _flush_together(self, files: Collection[File]) -> list[FsError]:
        """``flush`` for each; return the errors. One after the other, each would wait for all that programs have
        written meanwhile."""
        failed: list[FsError] = []
        with ExitStack() as wishes:
            for file in files:
                wishes.enter_context(self._wishing(file))
            try:
                await self._closing.settle_all(self._flushing.deadline())
            except FsError as error:
                return [error]
            requests = [(file, self._flushing.request(file)) for file in files]
        for file, request in requests:
            try:
                await self._flushing.granted(file, request)
            except FsError as error:
                failed.append(error)
        return failed

    def statistics(self) -> dict[str, Any]:
        return {
            "dirty_bytes": self._unwritten.bytes,
            "dirty_bytes_max": self._options.dirty_bytes_max,
            "dirty_files": len(self._unwritten),
            "flushes": self._flushing.served,
            "commits": self._committer.commits,
            "rewrites": self._committer.rewrites,
            "waits_for_room": self._waits,
            "lost_bytes": self._unwritten.lost_bytes,
        }
