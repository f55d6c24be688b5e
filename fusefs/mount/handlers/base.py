"""What all handlers of a mount share."""

from __future__ import annotations

import math
import mmap
import stat
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING

import pyfuse3
import trio

from fusefs.client.askers import Askers, Killed
from fusefs.mount.appends import Appends
from fusefs.mount.arrival import LOOK_S, LOOKS_MAX
from fusefs.mount.attributes import entry_of
from fusefs.mount.clearing import Clearings
from fusefs.mount.crossing import Crossings
from fusefs.mount.errors import Complaints
from fusefs.mount.groups import keeps_setgid
from fusefs.mount.handles import HandleTable
from fusefs.mount.handover import Handover
from fusefs.mount.incapable import Incapable
from fusefs.mount.kernel import KernelView
from fusefs.mount.lengthening import Extend, ForgetPages, Lengthening
from fusefs.mount.mapped import Dropper, Held, Mappable
from fusefs.mount.misled import Misled
from fusefs.mount.moves import Moves
from fusefs.mount.names import Busy, Void
from fusefs.mount.profile import Profile
from fusefs.mount.reopening import Reopening
from fusefs.mount.rights import in_group
from fusefs.mount.rollback import Rollbacks
from fusefs.mount.sources import Sources
from fusefs.mount.whereabouts import Whereabouts
from metadata.api import Attr, Settled
from node.host.identity import has_ended, is_killed
from node.wire.errors import FsError
from node.wire.limits import READDIR_PAGE_MAX, REQUEST_TIMEOUT_S
from node.wire.types import Buffer

if TYPE_CHECKING:
    from fusefs.mount.caching import KernelCache
    from fusefs.mount.statahead import Statahead
    from fusefs.client.directories import DirHandle
    from fusefs.client.handles import Handle
    from fusefs.client.volume import Volume

QUIET = ("flush", "getxattr", "readdir", "getattr", "lookup", "write", "lazy", "plain")  # as the extension counts


class Handlers(pyfuse3.Operations):
    """Of one volume. ``dropper`` is told of pages that the kernel would keep wrongly."""

    supports_dot_lookup = True
    enable_writeback_cache = False  # the kernel would own size and mtime, which other mounts must see
    enable_acl = True  # the kernel asks for access control lists, and obeys them

    def __init__(self, volume: Volume, dropper: Dropper, crossings: Crossings | None = None) -> None:
        """Until ``cache`` is set the kernel is allowed to believe nothing. ``run`` also sets the hooks that follow it;
        their defaults serve a mount without the extension (``int`` returns 0, ``bool`` False)."""
        super().__init__()
        self.volume = volume
        self.askers = Askers(is_killed)
        self.complaints = Complaints()
        self.complaints.queues.away = lambda: volume.unready() is not None
        self.complaints.queues.alone = lambda ino: volume.leased.alone(ino)
        self._crossings = crossings or Crossings()
        self.kernel = KernelView(self._crossings)
        self._clearings = Clearings(self._crossings.now_s)
        self.files: HandleTable[Handle] = HandleTable()
        self._directories: HandleTable[DirHandle] = HandleTable()
        self._dropper = dropper
        self._going: dict[int, trio.Event] = {}  # pages that are being dropped, by the number of their being stale
        self.mappable = Mappable()
        self.complaints.gaps.writes = lambda thread, ino: thread in self.mappable.writers(ino)
        self.complaints.gaps.ended = has_ended
        self._lengthening = Lengthening(dropper, self._crossings, self.mappable)
        self._handover = Handover(self.mappable, dropper, lambda: self._crossings.idle(), lambda: self.profile.count)
        self.busy = Busy()
        self.sought = Busy()  # names by their look-ups
        self.profile = Profile()
        self.cache: KernelCache | None = None
        self.statahead: Statahead | None = None
        self.moves: Moves | None = None
        self.flusher: Callable[[], int] = int  # says, when a flush begins, whose locks end
        self.paged: Callable[[], bool] | None = None  # says, when a read or write begins, whether it is of pages
        self.thread: Callable[[], int] = int  # of a read, listing, flush or fsync that begins; 0: not known
        self.writer: Callable[[], tuple[int, int, int]] | None = None  # of a write that begins: user, thread, flags
        self.follow: Callable[[int, int, int], None] | None = None  # has writes that follow one gathered, for ``take``
        self.only: Callable[[], int] = int  # when an attribute is set, XATTR_CREATE or _REPLACE where it is asked for
        self.of_reader: Callable[[], bool] = lambda: True  # when a getattr begins, whether read(2) asks for a size
        self.maps_direct: Callable[[], bool] = bool  # says whether files open for direct I/O can be mapped shared
        self.quiet = 0  # marks the numbers of files whose closing we need not hear of
        self.quiet_answers: Callable[[], tuple[int, ...]] = lambda: ()
        self.store: Callable[[int, Buffer], bool] | None = None  # puts a file into pages of the kernel, which has none
        self._copier: int | None = None  # the thread that last used copy_file_range(2): ``store`` is not worth it
        self.carried_bytes = 0  # of the writes, and the reads past pages, that are being answered
        self._unsettled: tuple[int, Settled | None] = 0, None  # the thread that has written last, and its commit
        self.extend: Extend | None = None  # ``Notifier.extend``
        self.forget_pages: ForgetPages | None = None  # ``Notifier.forget_pages``
        self.void: Callable[[Iterable[int]], object] = list  # makes void what is on its way about inodes
        self.incapable: Incapable | None = None  # set where something is made of it
        self.keep_listing: Callable[[bool], None] | None = None  # has the kernel keep the listing that is opened next
        self.listing_room: Callable[[], int] = lambda: READDIR_PAGE_MAX  # when a listing begins: entries at most
        self.name_only = 0  # marks entries of a listing that go without attributes; 0: none can
        self.unmasked: Callable[[], bool] = bool  # says whether the kernel leaves the umask to us
        self.cache_pages = True  # else every file is opened for direct I/O
        self.timeout_s = REQUEST_TIMEOUT_S
        self.misled = Misled()
        self._appends = Appends()
        self._rollbacks = Rollbacks(volume)
        self.whereabouts = Whereabouts()
        self.reopening = Reopening(volume, self._crossings.now_s)
        self.sources = Sources(lambda *name: volume.lookup(*name), self._ask_again, self._voids, self._crossings.now_s)

    def _voids(self) -> Sequence[Void]:
        return () if self.cache is None else self.cache.names.voided.lately()

    async def _ask_again(self, directory: int) -> None:
        if self.cache is not None:
            await self.cache.ask_again(directory)

    async def _entry(self, parent: int, name: bytes, attr: Attr, thread: int) -> pyfuse3.EntryAttributes:
        """Reply to a change with a name's inode: the kernel holds one reference more.

        Attributes of an inode that it knew before it would not compare with what was recalled since it asked."""
        new = not self.kernel.knows(attr.ino)
        self.whereabouts.told(parent, name, attr)
        cache = self.cache
        if cache is None:
            self.doubt(attr.ino)
        if self.kernel.looked_up(attr):
            await self._drop(attr)
        if cache is None:
            return entry_of(attr)
        cache.show(parent, thread)
        return entry_of(attr, *cache.made_s(parent, name, attr, thread, new=new))

    def doubt(self, ino: int) -> None:
        """Put the pages of a file in doubt if programs read them: it may change without a recall that drops them."""
        if self.mappable.shows(ino):
            self.kernel.doubt((ino,))

    async def bring(self, ino: int) -> None:
        """Return when nothing that programs have stored in mapped pages of this inode is known to the kernel only."""
        if self.cache is not None:
            await self.cache.bring(ino)
        elif self.mappable.filled(self.mappable.changeable((ino,))):
            await self._dropper.drop_now(ino)

    async def bring_all(self) -> None:
        """``bring`` for all inodes; raises as ``Handover.everything``."""
        await self._handover.everything(self.timeout_s)

    async def _drop(self, attr: Attr) -> None:
        """Return when the pages are gone that the kernel has now, and these attributes may be sent. Only for requests
        during which it holds none."""
        await self._drop_pages(attr.ino)
        if self.kernel.sizes(attr.ino).size < attr.size:  # it has been cut meanwhile
            self.void((attr.ino,))
        else:
            self.kernel.sends(attr)

    async def _drop_pages(self, ino: int) -> None:
        stale = self.kernel.stale(ino)
        while (going := self._going.get(stale)) is not None:
            await going.wait()
        if stale and not self.kernel.stale(ino):
            return  # a second time would cross the reads of who has waited for the first
        going = trio.Event()
        if stale:
            self._going[stale] = going
        try:
            await self._dropper.drop_now(ino)
            self.kernel.dropped(ino, stale)
        finally:
            self._going.pop(stale, None)
            going.set()

    async def uncover(self, ino: int, end: int) -> None:
        """A change other than a write is about to be answered that lets a file reach up to here. After that the kernel
        clears what is behind the end that it knows, where others may have appended: so it is given the size before."""
        sizes = self.kernel.sizes(ino)
        hole, cuts, extend = sizes.hole(end), sizes.cuts, self.extend
        if hole == end or extend is None or not self.mappable.keeps(ino):
            return
        await self._forget_written(ino, Held(hole, min(end, max(hole, sizes.shown) + 1), fills=False))
        self.doubt(ino)  # to the kernel the answer then changes no size, and so it drops no pages for that
        sizes.sends(end, self._crossings.now_s())
        await self._until_held(ino, partial(extend, ino, partial(sizes.extends, end, cuts)))

    async def _forget_written(self, ino: int, held: Held) -> None:
        """Have these pages dropped before their write is answered. The last one may be locked for that very write, and
        then shows nothing. After direct I/O the kernel drops them too, but takes the new size first: who has asked for
        that before would read zeros behind the old end."""
        forget, last = self.forget_pages, held.end - mmap.PAGESIZE
        if forget is not None:
            first = partial(forget, ino, held.start, last) if held.start < last else None
            await self._until_held(ino, partial(forget, ino, last, held.end), first=first)

    async def _until_held(self, ino: int, last: Callable[[], None], *, first: Callable[[], None] | None = None) -> None:
        """Tell the kernel something, maybe another thing ``first``; return when that is done, or the last waits for a
        page. That may be locked for the request that is being answered, or for a read that waits for it."""
        begun, at_last = False, 0

        def tell() -> None:
            nonlocal begun, at_last
            begun = True
            if first is not None:
                first()
            at_last = threading.get_native_id()
            last()

        async with trio.open_nursery() as nursery:

            async def told() -> None:
                await self._dropper.in_thread(tell)
                nursery.cancel_scope.cancel()

            nursery.start_soon(told)
            for _ in range(LOOKS_MAX):
                await trio.sleep(LOOK_S)
                if self._crossings.waits(at_last):
                    break
            else:
                self.doubt(ino)
                if not begun:  # a thread would go on, but there is none. And mappings ask for nothing
                    self._dropper.drop(ino)
            nursery.cancel_scope.cancel()

    def _takes(
        self, attr: Attr, thread: int, asked_s: float, *, reads: bool = False, lengthens: bool = False,
        named: bool = False,
    ) -> bool:
        """Whether a reply with these attributes must not be made void, as ``KernelView.takes``. ``lengthens``: else a
        notification would give the size."""
        ino = attr.ino
        voids, shown = lengthens or self._resizes(attr), self.kernel.sizes(ino).shown
        if self.mappable.resizes(ino):
            return False
        if not self.kernel.takes(attr, thread, asked_s, reads=reads, voids=voids, named=named):
            return False
        if (voids or attr.size < shown) and self.mappable.written(ino):
            self._clearings.told(ino, attr.size, thread)
        return True

    def _resizes(self, attr: Attr) -> bool:
        """Whether these attributes would give the kernel another size of a file that programs here write. It must not
        take that from a reply: it then clears the rest of the last page, some time later and whatever has been written
        there since, and that is what we would be sent."""
        if not self.mappable.written(attr.ino):
            return False
        sizes = self.kernel.sizes(attr.ino)
        # A smaller one it needs where the file can be read: copy_file_range(2) goes by it. See ``_shortens``
        return attr.size > sizes.least or (attr.size < sizes.shown and not self.mappable.readable(attr.ino))

    def _shortens(self, attr: Attr, thread: int, shown: float = math.inf) -> None:
        """A thread is given these attributes now; 0: any. The kernel may make the file shorter by them, also where
        something seems to have crossed the question: that may have come before. But not for what has grown beyond
        ``shown``, the size from before a wait: that has made the reply void."""
        ino = attr.ino
        if self.mappable.written(ino) and not self.mappable.cutting(ino):
            sizes = self.kernel.sizes(ino)
            if sizes.lags and attr.size < min(shown, sizes.shown):
                self._clearings.told(ino, attr.size, thread)

    def _drop_soon(self, attr: Attr) -> None:
        """Like ``_drop``, for a reply that cannot wait: the pages are dropped in the background."""
        self.kernel.sends(attr)
        self._dropper.drop(attr.ino)

    async def _cut(self, ino: int, size: int, thread: int) -> None:
        """Record a truncation by a local thread, once no notification of an older, larger size can take effect."""
        sizes = self.kernel.sizes(ino)
        if sizes.shorter(size):
            await self._crossings.effected(ino)
        sizes.cut(size, thread)

    def _show(self, thread: int, *directories: int) -> None:
        """A thread has changed these by name, and the kernel is about to ask for their attributes."""
        if self.cache is not None:
            for ino in directories:
                self.cache.show(ino, thread)

    def overtake(self, thread: int, *inos: int) -> None:
        """A thread has changed these inodes: void older replies, as the kernel does not for this kind of change."""
        if self.cache is not None:
            for ino in inos:
                self.cache.overtake(ino, thread)

    def _heard(self, ctx: pyfuse3.RequestContext) -> None:
        """This thread asks for something: the kernel has looked at whatever it was answered before."""
        if self.cache is not None:
            self.cache.names.proven(ctx.pid)

    def _changes(self, ctx: pyfuse3.RequestContext, ino: int) -> None:
        """``_heard`` for a change of an inode or of a name in it. IO: the caller's locks or last change were lost."""
        self._heard(ctx)
        self.sources.done(ctx.pid)
        self.misled.changes(ctx.pid)
        self.complaints.gaps.changes(ctx.pid, ino)

    def _still_changes(self, ctx: pyfuse3.RequestContext) -> None:
        """After a wait between ``_changes`` and the change. IO: the caller's locks or last change were lost
        meanwhile, which the volume cannot tell of what it is asked for under the next session."""
        self.misled.changes(ctx.pid)
        self.complaints.gaps.still_changes(ctx.pid)

    @contextmanager
    def _syncing(self, handle: Handle | DirHandle, thread: int) -> Iterator[None]:
        """Around a sync, for which the kernel holds the inode's lock: others of the same inode queue behind it."""
        self.askers.serves(thread)
        try:
            with self.complaints.queues.holding(handle.ino, thread, "sync"):
                yield
        except FsError as error:
            self.complaints.gaps.failed(handle.thread, error)
            raise

    def _umask(self, ctx: pyfuse3.RequestContext) -> int:
        return int(ctx.umask) if self.unmasked() else 0

    def _creating(self, parent: int, name: bytes) -> None:
        if self.cache is not None:
            self.cache.names.creating(parent, name)

    async def _loses_setgid(self, inode: int, ctx: pyfuse3.RequestContext) -> bool:
        """Whether the file has setgid and the caller may not keep it, being neither root nor in its group."""
        attr = await self.volume.getattr(inode) if ctx.uid else None
        return attr is not None and bool(attr.mode & stat.S_ISGID) and not in_group(ctx, attr.gid)

    async def strip(self, handle: Handle, uid: int, thread: int, *, before: bool = False) -> None:
        """Clear setuid, setgid and capabilities of a file that ``uid`` writes to. The kernel leaves that to us, or may
        not know that another mount has set them. Call it ``before`` the change, or another mount could run the new
        bytes with privileges; and after it, for those that only the change has revealed."""
        if self.volume.privileged(handle, uid, before):
            with nullcontext() if before else self._behind_change(handle.ino):
                await self.volume.strip(handle, uid, partial(keeps_setgid, thread))

    @contextmanager
    def _behind_change(self, ino: int) -> Iterator[None]:
        """Around what a request does after it has changed data: if that fails, drop the pages, which are old now."""
        try:
            yield
        except (FsError, Killed):
            self.doubt(ino)
            self._dropper.drop(ino)
            raise
