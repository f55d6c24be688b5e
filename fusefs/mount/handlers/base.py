"""What all handlers of a mount share."""

from __future__ import annotations

import stat
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import pyfuse3

from fusefs.mount.attributes import entry_of
from fusefs.mount.crossing import Crossings
from fusefs.mount.dropping import Dropping
from fusefs.mount.errors import Complaints
from fusefs.mount.groups import is_member
from fusefs.mount.handles import HandleTable
from fusefs.mount.incapable import Incapable
from fusefs.mount.kernel import KernelView
from fusefs.mount.mapped import Dropper, Mappable
from fusefs.mount.misled import Misled
from fusefs.mount.names import Busy
from fusefs.mount.profile import Profile
from fusefs.mount.reopening import Reopening
from metadata.api import Attr
from node.wire.errors import FsError
from node.wire.types import Buffer

if TYPE_CHECKING:
    from fusefs.mount.caching import KernelCache
    from fusefs.client.directories import DirHandle
    from fusefs.client.handles import Handle
    from fusefs.client.volume import Volume

TURNS_MAX = 3  # that a thread lets others have before it


class Handlers(pyfuse3.Operations):
    """Of one volume. ``dropper`` is told of pages that the kernel would keep wrongly."""

    supports_dot_lookup = True
    enable_writeback_cache = False  # the kernel would own size and mtime, which other mounts must see
    enable_acl = True  # the kernel asks for access control lists, and obeys them

    def __init__(self, volume: Volume, dropper: Dropper, crossings: Crossings | None = None) -> None:
        """Until ``cache`` is set the kernel is allowed to believe nothing."""
        super().__init__()
        self.volume = volume
        self.complaints = Complaints()
        self._crossings = crossings or Crossings()
        self.kernel = KernelView(self._crossings)
        self.files: HandleTable[Handle] = HandleTable()
        self._directories: HandleTable[DirHandle] = HandleTable()
        self._dropper = dropper
        self.mappable = Mappable()
        self.dropping = Dropping(self._crossings.now_s)
        self.busy = Busy()
        self.profile = Profile()
        self.cache: KernelCache | None = None
        self.flusher: Callable[[], int] = int  # says, when a flush begins, whose locks end
        self.paged: Callable[[], bool] | None = None  # says, when a read or write begins, whether it is of pages
        self.reader: Callable[[], int] = int  # the thread of a read or a listing that begins; 0: not known
        self.writer: Callable[[], tuple[int, int, int]] | None = None  # of a write that begins: user, thread, flags
        self.follow: Callable[[int, int, int], None] | None = None  # has writes that follow one gathered, for ``take``
        self.only: Callable[[], int] = int  # when an attribute is set, XATTR_CREATE or _REPLACE where it is asked for
        self.of_reader: Callable[[], bool] = lambda: True  # when a getattr begins, whether read(2) asks for a size
        self.maps_direct: Callable[[], bool] = bool  # says whether files open for direct I/O can be mapped shared
        self.quiet = 0  # marks the numbers of files whose closing we need not hear of
        self.quiet_answers: Callable[[], tuple[int, ...]] = lambda: ()
        self.store: Callable[[int, Buffer], bool] | None = None  # puts a file into pages of the kernel, which has none
        self.incapable: Incapable | None = None  # set where something is made of it
        self.keep_listing: Callable[[bool], None] | None = None  # has the kernel keep the listing that is opened next
        self.unmasked: Callable[[], bool] = bool  # says whether the kernel leaves the umask to us
        self.misled = Misled()
        self.reopening = Reopening(volume, self._crossings.now_s)

    async def _entry(self, parent: int, name: bytes, attr: Attr) -> pyfuse3.EntryAttributes:
        """Reply to a change with a name's inode: the kernel holds one reference more.

        Attributes of an inode that it knew before it would not compare with what was recalled since it asked."""
        new = not self.kernel.knows(attr.ino)
        if self.kernel.looked_up(attr):
            await self._dropper.drop_now(attr.ino)
        cache = self.cache
        if cache is None:
            return entry_of(attr)
        cache.show(parent)
        return entry_of(attr, *cache.made_s(parent, name, attr, new=new))

    async def _in_turn(self, attr: Attr, thread: int, *, reads: bool = False) -> Attr:
        """Return the attributes of this inode when it is this thread's turn to be told them (``dropping``)."""
        for _ in range(TURNS_MAX):
            if not await self.dropping.turn(attr.ino, thread, reads=reads, news=self.kernel.outdates(attr)):
                break
            with suppress(FsError):  # an old size would take the place of the one that a reader asks for just then
                attr = await self.volume.getattr(attr.ino)
        return attr

    def _drops(self, attr: Attr, thread: int, *, reads: bool = False) -> bool:
        """Whether these attributes, which go to a thread now, have it drop pages that others may be reading. Then they
        are to be believed for no time, so that these ask (``dropping``)."""
        drops = self.mappable.shows(attr.ino) and self.kernel.outdates(attr)
        if drops:
            self.dropping.begins(attr.ino, thread, reads=reads)
        return drops

    def _show(self, *directories: int) -> None:
        """These were changed by name, and the kernel is about to ask for their attributes."""
        if self.cache is not None:
            for ino in directories:
                self.cache.show(ino)

    def _heard(self, ctx: pyfuse3.RequestContext) -> None:
        """This thread asks for something: the kernel has looked at whatever it was answered before."""
        if self.cache is not None:
            self.cache.names.proven(ctx.pid)

    def _changes(self, ctx: pyfuse3.RequestContext) -> None:
        """The same of what it asks to be changed by name."""
        self._heard(ctx)
        self.misled.changes(ctx.pid)

    def _umask(self, ctx: pyfuse3.RequestContext) -> int:
        return int(ctx.umask) if self.unmasked() else 0

    def _creating(self, parent: int, name: bytes) -> None:
        if self.cache is not None:
            self.cache.names.creating(parent, name)

    async def _loses_setgid(self, inode: int, ctx: pyfuse3.RequestContext) -> bool:
        """Whether a file loses setgid when this user changes who may what: as with chmod(2), unless it is of the
        file's group."""
        attr = await self.volume.getattr(inode) if ctx.uid else None
        gid = attr.gid if attr is not None and attr.mode & stat.S_ISGID else ctx.gid
        return gid != ctx.gid and not is_member(ctx.pid, gid)

    async def strip(self, handle: Handle, uid: int, thread: int) -> None:
        """This user has changed the file: who executes it becomes nobody else by that. The kernel leaves it to us, or
        does not know yet what another mount has made of the file."""
        if self.volume.privileged(handle, uid):
            await self.volume.strip(handle, uid, partial(is_member, thread))
