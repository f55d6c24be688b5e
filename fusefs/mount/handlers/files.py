"""Handlers of open files."""

from __future__ import annotations

import mmap
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import pyfuse3
import trio

from fusefs.client.askers import Killed
from fusefs.mount.arrival import LOOK_S, LOOKS_MAX, pauses
from fusefs.mount.attributes import permitted
from fusefs.mount.endured import place
from fusefs.mount.errors import handler, locked
from fusefs.mount.groups import is_member
from fusefs.mount.handlers.base import Handlers
from fusefs.mount.mapped import Held
from fusefs.mount.misled import process_of
from fusefs.mount.rights import TO_EXECUTE, check_access, wanted_by
from fusefs.mount.sizes import Sizes
from metadata.api import ATTR_ACCESS_ACL, Attr
from node.wire.errors import Code, FsError
from node.wire.limits import STORED_BYTES_MAX
from node.wire.types import Buffer

if TYPE_CHECKING:
    from fusefs.client.handles import Handle

OUTGROWN_MAX = 8  # times that pages are read anew because their file has grown meanwhile: its readers must get on


def _outdated(held: Held, sizes: Sizes, end: int, growths: int) -> bool:
    """Whether pages have to be read anew in which the file ended after so many ``growths``. Where it has grown since,
    that answer would have the kernel cut off what is acknowledged, and a refusal may end a program's read early."""
    return held.overtaken or (held.again < OUTGROWN_MAX and sizes.outgrew(end, growths))


class FileHandlers(Handlers):
    """They also decide what gets into the kernel's pages."""

    @locked
    async def create(
        self, parent_inode: int, name: bytes, mode: int, flags: int, ctx: pyfuse3.RequestContext
    ) -> tuple[pyfuse3.FileInfo, pyfuse3.EntryAttributes]:
        self._changes(ctx, parent_inode)
        self.files.check_room()
        self._creating(parent_inode, name)
        umask, allows = self._umask(ctx), partial(self._allows, parent_inode, flags, ctx)
        handle, attr = await self.volume.create(parent_inode, name, mode, flags, ctx.uid, ctx.gid, umask, allows)
        handle.uid = ctx.uid
        self.complaints.gaps.made(ctx.pid, attr.ino)
        entry = await self._entry(parent_inode, name, attr, ctx.pid)
        if self.incapable is not None:
            self.incapable.look(attr.ino)
        return self._opened(handle, ctx.pid, empty=not attr.size), entry

    async def _allows(self, parent: int, flags: int, ctx: pyfuse3.RequestContext, attr: Attr) -> bool:
        """Whether a user may plainly open what another mount has made since the kernel looked for it. The kernel takes
        that for his new file, and checks nothing. Else it is told ESTALE: then it looks again, and decides itself."""
        if not stat.S_ISREG(attr.mode):
            return False
        if attr.uid != ctx.uid:  # a list may say otherwise, and so may fs.protected_regular
            if attr.flags & ATTR_ACCESS_ACL or (await self.volume.getattr(parent)).mode & stat.S_ISVTX:
                return False
        member = attr.gid == ctx.gid or is_member(ctx.pid, attr.gid, unknown=False)
        return permitted(attr, wanted_by(flags), ctx.uid, {attr.gid} if member else set())

    @handler
    async def open(self, inode: int, flags: int, ctx: pyfuse3.RequestContext) -> pyfuse3.FileInfo:
        self.files.check_room()
        if changes := flags & (os.O_ACCMODE | os.O_TRUNC):
            self._changes(ctx, inode)
        else:
            self._heard(ctx)
            self.sources.done(ctx.pid)
        truncates = bool(flags & os.O_TRUNC)
        with self.mappable.truncating(inode, truncates):
            try:
                if self.kernel.disputed(inode):
                    await check_access(self.volume, inode, wanted_by(flags), ctx)
                drop_setgid = truncates and await self._loses_setgid(inode, ctx)
                if changes:
                    self._still_changes(ctx)
                handle = await self.volume.open(inode, flags, ctx.uid, drop_setgid=drop_setgid)
            except FsError as error:
                if error.code is Code.STALE:
                    self.reopening.stale(ctx.pid)
                raise
            if self.reopening:
                await self.reopening.opened(ctx.pid)
            handle.uid = ctx.uid
            if truncates:
                await self._cut(inode, 0, ctx.pid)
                async with AsyncExitStack() as failing:
                    failing.push_async_callback(self.volume.release, handle)
                    await self.strip(handle, ctx.uid, ctx.pid)
                    failing.pop_all()
        return self._opened(handle, ctx.pid, empty=truncates)

    def _opened(self, handle: Handle, thread: int, *, empty: bool) -> pyfuse3.FileInfo:
        """Reply to an open. Where appended bytes land is told by the service or the lease, not by the size that the
        kernel believes in: they must not get into its pages at that place (rule 9). Nor are pages filled that others
        are changing at this moment, where programs can map the file all the same.

        Who only writes an ``empty`` file needs no pages either. The kernel would cut his writes at their ends, ask for
        capabilities first, and drop them all for the next reader, because the mtime is another by then.

        What is run is read through pages: only then does the kernel ask for attributes between its check of rights and
        its look at setuid, which a write may have taken meanwhile."""
        cache, handle.thread, ino, mode = self.cache, thread, handle.ino, handle.flags & os.O_ACCMODE
        anew = empty and mode == os.O_WRONLY and not self.mappable.readable(ino)
        bypasses = (anew or (cache is not None and cache.contended(ino))) and self.maps_direct()
        direct_io = (handle.append or bypasses or not self.cache_pages) and not handle.flags & TO_EXECUTE
        handle.direct_io, handle.direct = direct_io, direct_io or bool(handle.flags & os.O_DIRECT)
        number = self.files.add(handle, self.quiet if mode == os.O_RDONLY else 0)
        pageless = anew and direct_io and self.kernel.untouched(ino) is not None  # and so it stays for its first reader
        keep = not pageless and self._keeps(ino, thread, reads=not handle.direct and mode == os.O_RDONLY)
        self.mappable.opened(handle, thread, kept=keep)
        return pyfuse3.FileInfo(fh=number, direct_io=direct_io, keep_cache=keep, nonseekable=False)

    def may_open(self, ino: int, thread: int) -> bool | None:
        """A file is opened for reading only. Where that neither waits nor fails, and pages are used, it needs no handle
        for now (``_lazy.h``): return whether the kernel keeps them. None: ``open`` has to answer."""
        cache = self.cache
        if cache is None or cache.contended(ino) or self.kernel.disputed(ino) or not self.cache_pages:
            return None
        if self.reopening or self.files.full or not self.volume.may_open(ino):
            return None
        cache.names.proven(thread)
        return self._keeps(ino, thread, reads=True)

    def take_files(self, still_open: Sequence[tuple[int, int, int, int, int, bool]], closed: int) -> None:
        """Give handles to files that were opened by ``may_open``; ``closed`` counts those that are closed already."""
        for fh, ino, flags, uid, thread, kept in still_open:
            handle = self.volume.opened(ino, flags)
            handle.uid, handle.thread = uid, thread
            self.files.put(fh, handle)
            self.mappable.opened(handle, thread, kept=kept)
        self.profile.operations["open"].add_quick(len(still_open) + closed)
        self.profile.operations["release"].add_quick(closed)

    def _keeps(self, ino: int, thread: int, *, reads: bool) -> bool:
        """Whether the kernel keeps the pages of a file that it opens, maybe for one who ``reads`` them only."""
        untouched = self.kernel.untouched(ino) if reads and thread != self._copier else None
        keep = self.kernel.opened(ino)
        return (untouched is not None and self._stored(ino, *untouched)) or keep

    def _stored(self, ino: int, version: int, size: int) -> bool:
        """Put the pages of a small file that is here already into the kernel, which then need not ask for them. Nothing
        is awaited meanwhile, so this is as true as the answer to a read is. But a write may be on its way, for which
        the kernel has dropped pages before."""
        if self.store is None or size > STORED_BYTES_MAX or self.mappable.written(ino):
            return False
        data = self.volume.at_hand(ino, version, size)
        return data is not None and self.store(ino, data)

    @handler
    async def read(self, fh: int, off: int, size: int) -> Any:
        fills = None if self.paged is None else self.paged()  # before anything is awaited
        handle, came_s, thread = self.files[fh], self._crossings.now_s(), self.thread()
        self.kernel.accessed(handle.ino)
        if fills or (fills is None and not handle.direct):
            data = await self._fill(handle, off, size, thread)
            # For a mapping too: what is stored there would be written back up to where the file ended before
            if len(data) < size and self.kernel.refuses(handle.ino, off, off + size, len(data), came_s, thread):
                raise FsError(Code.INTERRUPTED, "the file was made shorter meanwhile")
        else:
            self.askers.serves(thread)  # who waits for pages can be killed as it is, and others may wait for the same
            self.carried_bytes += size  # of the others the kernel sends only a dozen at a time
            try:
                if self._passes_stores(handle):
                    await self.bring(handle.ino)
                data = await self.volume.read(handle, off, size)
            finally:
                self.carried_bytes -= size
        self.profile.operations["read"].bytes += len(data)
        return data

    async def _fill(self, handle: Handle, off: int, size: int, thread: int) -> Buffer:
        """Read what the kernel fills pages with, which it has locked meanwhile."""
        ino, sizes = handle.ino, self.kernel.sizes(handle.ino)
        least, deadline = sizes.least, trio.current_time() + self.timeout_s
        if thread == self._copier:
            self._copier = None
        self.complaints.endured.again(place(ino, off))
        held = self.mappable.holds(ino, off, off + size, fills=True)
        sizes.fills += off + size > least
        held.moves, came_s = lambda: handle.file.fetching, self._crossings.now_s()
        try:
            while trio.current_time() < deadline:
                growths = sizes.growths
                data = await self.volume.read(handle, off, size, held=True)
                if len(data) < size:
                    outdated = partial(_outdated, held, sizes, off + len(data), growths)
                    await self._ends(ino, off + len(data), deadline, outdated)
                    held.overtaken = outdated()
                if not held.overtaken:
                    self.mappable.refills(ino, held, thread)
                    if off + len(data) > least and self.mappable.written(ino):
                        self.kernel.doubt((ino,))  # what makes a file longer here clears pages behind the end it knows
                    return data
                held.overtaken = False
                held.again += 1
        except FsError as error:
            for offset in off, off + size - 1:
                self.complaints.endured.note(place(ino, offset), self._crossings.now_s() - came_s, error)
            raise
        finally:
            self.mappable.gives(ino, held)
            self._clearings.waited(ino, came_s)
        raise FsError(Code.TIMEOUT, "others changed the file again and again while it was read")

    async def _ends(self, ino: int, end: int, deadline: float, outdated: Callable[[], bool]) -> None:
        """A file ends within pages that are being filled. Return when the kernel would take that from the answer, or
        nothing does that is still to come (``crossing``). It takes no size while a program here moves the end.
        What is ``outdated`` by then says nothing of where the file ends."""
        sizes = self.kernel.sizes(ino)
        for _ in range(LOOKS_MAX):
            if self.mappable.resizes(ino):
                with trio.move_on_at(deadline):
                    await self.mappable.resized(ino)
            if mover := sizes.mover:
                for pause_s in pauses((mover,)):
                    await trio.sleep(pause_s)
                sizes.mover = 0 if sizes.mover == mover else sizes.mover
            if outdated() or not sizes.shorter(end):
                return
            if sizes.overtaken(end, self._crossings.now_s()):
                self.void((ino,))
            await self._crossings.effected(ino)
            if not self.mappable.written(ino) or (self._crossings.idle() and not self.mappable.resizes(ino)):
                return
            await trio.sleep(LOOK_S)  # such a request may be among those that wait for us

    @handler
    async def write(self, fh: int, off: int, buf: bytes) -> int:
        handle = self.files[fh]
        paged = self.paged is not None and self.paged()  # before anything is awaited
        uid, thread, flags = (handle.uid, 0, handle.flags) if self.writer is None else self.writer()
        if not paged and handle.flags & ~flags & os.O_DIRECT:  # fcntl(2) has taken it away, as dd(1) does at its end
            handle.direct = handle.direct_io
        self.carried_bytes += len(buf)
        try:
            if paged or not flags & os.O_APPEND:
                written = await self._write(handle, off, buf, paged, uid, thread, flags)
            else:
                append = partial(self._write, handle, off, buf, paged, uid, thread, flags)
                written = await self._appends.in_turn(handle, append)
        finally:
            self.carried_bytes -= len(buf)
        self.profile.operations["write"].bytes += written
        if self.follow is not None and not paged and handle not in self._appends and self.volume.follows(handle, flags):
            ino = handle.ino
            drops = self._hides_bytes(ino) or self.mappable.refilled(ino)
            if not (self._passes_stores(handle) or self._clearings.impend(ino) or drops):
                self.follow(fh, uid, flags)
        return written

    async def _write(self, handle: Handle, off: int, buf: bytes, paged: bool, uid: int, thread: int, flags: int) -> int:
        held = None if handle.direct or paged else self.mappable.holds(handle.ino, off, off + len(buf), fills=False)
        written, mapped = 0, paged or self.paged is None
        queues = self.complaints.queues
        came_s = queues.now_s()
        if mapped:
            self._handover.comes()
            self.mappable.hands_over(handle.ino)
        else:
            self.askers.serves(thread)
        try:
            if not paged:  # nobody has waited for those, and the kernel does not bring them again
                self.complaints.endured.again(handle.ino)
                queues.turn(handle.ino, thread, came_s, "write")
            # Without the extension this may be of mapped pages, too
            maybe_pages = mapped and bool(handle.flags & os.O_RDWR) and not off % mmap.PAGESIZE
            if held is not None and not maybe_pages and self._clearings.spoil(handle.ino, off, buf, thread):
                raise FsError(Code.INTERRUPTED, "the file was given another size meanwhile")
            strips = not paged and (handle.direct or self.paged is not None)  # else it may hold up a recall
            if strips:
                await self.strip(handle, uid, thread, before=True)
            told = None if self.paged is None else paged
            if not paged and self._passes_stores(handle):
                await self.bring(handle.ino)
            self._past_pages(handle)
            written = await self.volume.write(handle, off, buf, flags=flags, paged=told)
            self._past_pages(handle)
            if flags & os.O_DIRECT and not paged:
                self._rollbacks.wrote(handle, off, off + written)
            misplaced = flags & os.O_APPEND and not self.volume.ends(handle, off + written)
            if not paged:
                pages = held or Held(off, off + written, fills=False)
                refilled = self.mappable.wrote(handle, pages, thread, waits=not flags & os.O_DIRECT)
                hole = self.kernel.sizes(handle.ino).hole(off)
                if hole < off and self.mappable.keeps(handle.ino):  # this answer lets readers see what is there
                    await self._forget_written(handle.ino, Held(hole, off + written, fills=False))
                elif refilled:
                    await self._forget_written(handle.ino, pages)
            if misplaced and not handle.direct:
                self.doubt(handle.ino)
                self._dropper.drop(handle.ino)  # the kernel has it in its pages where the file ended before
            elif thread and not paged:
                self._unsettled = thread, self.volume.leased.last_commit(handle.ino)
            if strips:
                await self.strip(handle, uid, thread)
            self.kernel.grown(handle.ino, off + written, paged=not handle.direct)  # nothing is awaited from here on
            if not paged and ((sizes := self.kernel.sizes(handle.ino)).lags or misplaced):
                sizes.crosses(thread, self._crossings.now_s())
        except (FsError, Killed) as error:
            if not paged:
                queues.note(handle.ino, thread, came_s, error, "write")
            self.complaints.gaps.failed(handle.thread, error)
            if not paged and (handle.direct or flags & os.O_DIRECT):
                self._rollbacks.failed(handle, error.code if isinstance(error, FsError) else Code.INTERRUPTED)
            # The kernel has the bytes in its pages already. To drop those writes back what was stored to a mapping
            if held is not None and (self.volume.has_room() or not self.mappable.stored_to(handle.ino)):
                await self._forget_written(handle.ino, held)  # noqa: ASYNC120  cancelled, the mount ends
            raise
        finally:
            if held is not None:
                self.mappable.gives(handle.ino, held)
            if mapped:
                self._handover.came(taken=written > 0)
        return written

    def _passes_stores(self, handle: Handle) -> bool:
        """Whether the kernel reads and writes through this without looking for mapped pages that programs have changed,
        as before Linux 6.6. Written back later, the last one would bring zeros over what was appended to it."""
        return handle.append and not self.maps_direct() and self.mappable.stored_to(handle.ino)

    def _hides_bytes(self, ino: int) -> bool:
        """Whether a write behind the kernel's end may have it clear what others have written there, in a page that is
        shown. Only a handler has that page dropped."""
        sizes = self.kernel.sizes(ino)
        if not sizes.lags or not self.mappable.keeps(ino):
            return False
        size = self.volume.leased.size(ino)
        return size is None or sizes.hole(size) < size

    def _past_pages(self, handle: Handle) -> None:
        """Something is written to this. With direct I/O the kernel drops pages only when the writer runs again."""
        if handle.direct:
            self.doubt(handle.ino)

    @contextmanager
    def resizing(self, ino: int) -> Iterator[None]:
        """While a request is answered that may make a file longer past its pages."""
        self.kernel.resizes(ino)
        with self.mappable.resizing(ino):
            yield
        if (sizes := self.kernel.sizes(ino)).size < sizes.shown:
            self.void((ino,))  # as its answer does: what was asked meanwhile cannot make the file shorter

    def grown(self, ino: int, end: int, thread: int) -> None:
        """A request that may have extended a file is answered now: the kernel takes its size for at least ``end``."""
        self.kernel.grown(ino, end)
        if (sizes := self.kernel.sizes(ino)).lags:
            sizes.crosses(thread, self._crossings.now_s())

    def copy_at_once(
        self, source: Handle, offset: int, target: Handle, target_offset: int, length: int, uid: int, thread: int
    ) -> int | None:
        """As ``Volume.copy_at_once``, for an answer that goes now. Not where there are privileges to take from the
        target, or readers of it to look after."""
        self._copier = thread
        if self.mappable.readable(target.ino) or self.volume.privileged(target, uid, before=True):
            return None
        copied = self.volume.copy_at_once(source, offset, target, target_offset, length)
        if copied is not None:
            self.kernel.resizes(target.ino)
            self.grown(target.ino, target_offset + copied, thread)
        return copied

    def take(self, fh: int, pieces: Sequence[tuple[int, bytes]], count: int, time_ns: int = 0) -> None:
        """Apply ``count`` writes that the extension has gathered and acknowledged, as (offset, data) ``pieces``."""
        handle = self.files[fh]
        self.volume.take(handle, pieces, count, time_ns)
        if not handle.direct:
            self.mappable.fill(handle.ino)  # somebody may have opened it since the handled one began
        elif handle.flags & os.O_DIRECT:
            for offset, data in pieces:
                self._rollbacks.wrote(handle, offset, offset + len(data))
        self._past_pages(handle)
        self.grown(handle.ino, max([offset + len(data) for offset, data in pieces]), 0)
        self.profile.operations["write"].add_quick(count, sum([len(data) for _, data in pieces]))

    def _has_written(self, thread: int) -> None:
        """This thread is in another call, so the kernel has taken the answer to its write; and those before it, for it
        lets one thread write at a time. The release would tell that too, but only after close(2) has returned."""
        writer, commit = self._unsettled
        if commit is not None and thread == writer:
            self.volume.leased.shown(commit)

    def _may_have_written(self, ino: int, thread: int) -> bool:
        """Whether a thread's process has opened a file for writing, or written to it last; or nobody knows."""
        try:
            process, _ = process_of(thread)
            return not process or any([process_of(writer)[0] == process for writer in self.mappable.writers(ino)])
        except FsError:
            return True

    @handler
    async def flush(self, fh: int) -> None:
        owner = self.flusher()  # before anything is awaited
        self._has_written(thread := self.thread())
        self.askers.serves(thread)
        handle = self.files[fh]
        if handle.told_by_close_only and self._may_have_written(handle.ino, thread):
            handle.tell_next_close()  # the close that was told may have been a child's, of which nobody heard
        try:
            await self.volume.flush(handle, owner)
        except FsError as error:
            self.complaints.gaps.failed(handle.thread, error)
            raise

    @handler
    async def fsync(self, fh: int, datasync: bool) -> None:
        self._has_written(thread := self.thread())  # before anything is awaited
        handle = self.files[fh]
        with self._syncing(handle, thread):
            await self.volume.fsync(handle)

    @handler
    async def release(self, fh: int) -> None:
        handle = self.files.remove(fh)
        for thread in self.mappable.writers_of(handle):
            self.complaints.gaps.closed(thread, handle.ino)
        self.mappable.released(handle)
        self._rollbacks.forget(handle)
        await self.volume.release(handle)
