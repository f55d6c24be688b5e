"""Handlers of attributes and extended attributes."""

from __future__ import annotations

import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

import pyfuse3

from fusefs.client.fileio import CAPABILITY, is_setid
from fusefs.mount.attributes import entry_of, permitted, storable_time
from fusefs.mount.errors import handler
from fusefs.mount.groups import may_override
from fusefs.mount.handlers.base import QUIET, Handlers
from fusefs.mount.rights import check_access, in_group
from fusefs.mount.xattrs import ACLS, TRUSTED, check_xattr
from metadata import acl
from metadata.api import TIME_NOW
from node.wire.errors import Code, FsError

ASKED_MAX = 4  # times for one reader's size, while other reads find the file shorter: theirs may be the older word
SETID = stat.S_ISUID | stat.S_ISGID
_QUIET_GETXATTR = QUIET.index("getxattr")

R = TypeVar("R")


class AttributeHandlers(Handlers):
    """They also decide when setuid and setgid go, where the kernel leaves that to us."""

    @handler
    async def getattr(self, inode: int, ctx: pyfuse3.RequestContext) -> pyfuse3.EntryAttributes:
        of_reader, asked_s = self.of_reader(), self._crossings.asked_s()  # before anything is awaited
        self._heard(ctx)
        acls_told = self._acls_told()
        if self.moves is not None and self.moves.expects(ctx.pid, inode):
            await self.moves.follow(ctx.pid, inode)
        cache, sizes = self.cache, self.kernel.sizes(inode)
        shown, truncated, marked = sizes.shown, sizes.truncations, None
        for _ in range(ASKED_MAX):
            truncations = self.kernel.sizes(inode).truncations
            attr = await self.volume.getattr(inode)
            self.sources.walks(ctx.pid)
            if cache is None:
                self.doubt(inode)
                # Only the extension tells readers from those who want to know the time
                if of_reader and self.paged is not None and (marked := self.kernel.marked(attr)) is not None:
                    attr = marked
            elif of_reader and (kept := cache.kept(attr)) is not None:
                return entry_of(kept)
            elif of_reader and (marked := cache.marked(attr)) is not None:
                attr = marked
            if self.kernel.counts_down(attr):
                self.void((inode,))
            sizes = self.kernel.sizes(inode)
            lengthens = attr.size > sizes.least and self.mappable.readable(inode)  # by a notification, further down
            taken = self._takes(attr, ctx.pid, asked_s, reads=of_reader, lengthens=lengthens)
            drops = self.kernel.told(attr)
            cuts = sizes.cuts if truncations == sizes.truncations else -1  # the size may be of before: it is not given
            if taken and drops:
                return entry_of(attr)  # for no time: others must not read before the pages are gone
            if drops:
                await self._drop(attr)  # the read that asks must not find them
            resizes = not of_reader and self._resizes(attr)
            # Who has it open may map what he is told, and is killed where the kernel lets it end sooner
            if taken or not stat.S_ISREG(attr.mode) or not (of_reader or resizes or self.mappable.readable(inode)):
                break
            if self.extend is None or sizes.least >= attr.size:
                if resizes:
                    self.void((inode,))
                break
            if await self._lengthening.extend(attr, sizes, cuts, self.extend, self.forget_pages):
                break
        if truncated == sizes.truncations:  # else the reply is void
            self._shortens(attr, ctx.pid, shown)
        if acls_told == self._acls_told():  # it has forgotten them before it asked
            self.kernel.acls_hold(attr)
        attr_s = 0.0 if cache is None else cache.attr_s(attr, ctx.pid)
        if marked is not None:
            attr_s = 0.0
        sizes.lags = not attr_s and (cache is None or not cache.knows_end(attr))
        return entry_of(attr, attr_s)

    def _acls_told(self) -> int:
        """Grows with each answer about an access control list. The extension denies extended attributes by itself, and
        counts those answers together, whichever was asked for."""
        quiet = self.quiet_answers()
        return self.kernel.acls_told + (quiet[_QUIET_GETXATTR] if quiet else 0)

    @handler
    async def setattr(
        self,
        inode: int,
        attr: pyfuse3.EntryAttributes,
        fields: pyfuse3.SetattrFields,
        fh: int | None,
        ctx: pyfuse3.RequestContext,
    ) -> pyfuse3.EntryAttributes:
        self._changes(ctx, inode)
        if fields.update_gid:
            await self._check_group(inode, attr.st_gid, ctx)
        if fields.update_mtime and not fields.update_size:  # while it truncates, the kernel holds back writes of pages
            await self.bring(inode)  # else what was stored before would set the time again
        drop_setid = await self._drops_setid(inode, fields, ctx.uid)
        may_lose_setgid = not fields.update_mode and (drop_setid or fields.update_uid or fields.update_gid)
        handle = self.files[fh] if fields.update_size and fh is not None else None
        mode = await self._mode(inode, attr.st_mode & 0o7777, ctx) if fields.update_mode else None
        with self.mappable.truncating(inode, fields.update_size):
            resizes = fields.update_size
            if handle is not None:
                resizes = await self._rollbacks.cuts(handle, ctx.pid, attr.st_size, self.kernel.sizes(inode))
            if fields.update_size and fh is None and self.kernel.disputed(inode):
                await check_access(self.volume, inode, os.W_OK, ctx)
            change = partial(
                self.volume.setattr,
                inode,
                mode=mode,
                uid=attr.st_uid if fields.update_uid else None,
                gid=attr.st_gid if fields.update_gid else None,
                size=attr.st_size if resizes else None,
                atime_ns=storable_time(attr.st_atime_ns) if fields.update_atime else None,
                mtime_ns=storable_time(attr.st_mtime_ns) if fields.update_mtime else None,
                # chown(2) to nobody else comes without any field, and is a change all the same.
                ctime_ns=storable_time(attr.st_ctime_ns) if fields.update_ctime else TIME_NOW,
                drop_setid=drop_setid,
                drop_setgid=bool(may_lose_setgid) and await self._loses_setgid(inode, ctx),
                handle=handle,
            )
            self._still_changes(ctx)
            if fields.update_uid or fields.update_gid:
                changed = await self._as_owner(inode, ctx, change)
            else:
                changed = await (change() if mode is None else self._as_owner(inode, ctx, change, mode))
            if fields.update_size:
                await self.uncover(inode, changed.size)
            drops = self.kernel.told(changed, compared=False)
            if fields.update_size:
                await self._cut(inode, changed.size, ctx.pid)
            if drops:
                self._drop_soon(changed)  # while it truncates, the kernel holds back writes of pages
            if handle is not None:
                await self.strip(handle, ctx.uid, ctx.pid)
            elif fields.update_size:
                with self._behind_change(inode):
                    await self._drop_capabilities(inode)
        return entry_of(changed)

    async def _drop_capabilities(self, inode: int) -> None:
        """A file was cut by name. The kernel does not ask again for what it has once found missing."""
        try:
            await self.volume.getxattr(inode, CAPABILITY)
            await self.volume.removexattr(inode, CAPABILITY)
        except FsError as error:
            if error.code not in (Code.NO_ATTRIBUTE, Code.STALE):
                raise

    async def _as_owner(
        self, inode: int, ctx: pyfuse3.RequestContext, change: Callable[..., Awaitable[R]], mode: int | None = None
    ) -> R:
        """Make a change that only the owner may ask for. The kernel goes by the owner that it has cached, and another
        mount may have given the file away since. ``mode``: the change sets this, and no owners."""
        if not ctx.uid:
            return await change()
        try:
            return await change(owner=ctx.uid)
        except FsError as error:
            if error.code is not Code.PERMISSION:
                raise
        attr = await self.volume.getattr(inode)
        differs = 0 if mode is None else mode ^ stat.S_IMODE(attr.mode)
        strips = differs and not differs & ~(attr.mode & SETID)  # a kernel that does it itself asks as the writer
        if not strips and not may_override(ctx.pid, attr.uid):
            raise FsError(Code.PERMISSION, f"inode {inode} belongs to another user")
        self._still_changes(ctx)
        return await change(owner=attr.uid)

    async def _check_group(self, inode: int, gid: int, ctx: pyfuse3.RequestContext) -> None:
        """The kernel lets an owner name the group that it was told last, which another mount may have changed since."""
        if ctx.uid and not in_group(ctx, gid):
            attr = await self.volume.getattr(inode)
            if attr.gid != gid and not may_override(ctx.pid, attr.uid, attr.gid):
                raise FsError(Code.PERMISSION, f"group {gid} is not that of inode {inode}, nor of who asks")

    async def _mode(self, inode: int, mode: int, ctx: pyfuse3.RequestContext) -> int:
        """What becomes of a mode that is asked for. The kernel leaves setgid by the group that it was told last."""
        if mode & stat.S_ISGID and ctx.uid:
            attr = await self.volume.getattr(inode)
            if not in_group(ctx, attr.gid) and not may_override(ctx.pid, attr.uid, attr.gid):
                return mode & ~stat.S_ISGID
        return mode

    async def _drops_setid(self, inode: int, fields: pyfuse3.SetattrFields, uid: int) -> bool:
        """Whether setuid and setgid go with a change that does not name them: as the file is cut, or goes to no other
        owner. That comes without any field, and so does what the kernel asks before others write, who take them then.
        From others who cannot write it is refused, as a change of the mode is."""
        if fields.update_size:
            return uid != 0
        owned = fields.update_mode or fields.update_uid or fields.update_gid
        if owned or fields.update_atime or fields.update_mtime or fields.update_ctime:
            return False
        attr = await self.volume.getattr(inode)
        if uid in (0, attr.uid):
            return True
        writes = any(handle.ino == inode and handle.flags & os.O_ACCMODE for handle in self.files)
        if is_setid(attr) and not stat.S_ISDIR(attr.mode) and not writes:
            raise FsError(Code.PERMISSION, f"inode {inode} belongs to another user")
        return False

    @handler
    async def access(self, inode: int, mode: int, ctx: pyfuse3.RequestContext) -> bool:
        self._heard(ctx)
        # Only asked when the kernel does not check permissions itself.
        attr = await self.volume.getattr(inode)
        groups = {ctx.gid} | pyfuse3.get_sup_groups(ctx.pid)
        return permitted(attr, mode, ctx.uid, groups)

    @handler
    async def setxattr(self, inode: int, name: bytes, value: bytes, ctx: pyfuse3.RequestContext) -> None:
        self._changes(ctx, inode)
        flags = self.only()  # before anything is awaited
        check_xattr(name)
        if self.incapable is not None:
            self.incapable.forget((inode,))
        with self.complaints.queues.holding(inode, ctx.pid, "xattr"):
            drop_setgid = name == acl.ACCESS and await self._loses_setgid(inode, ctx)
            change = partial(self.volume.setxattr, inode, name, value, flags, drop_setgid=drop_setgid)
            self._still_changes(ctx)
            await (self._as_owner(inode, ctx, change) if name in ACLS else change())
        if self.incapable is not None:  # who looked meanwhile may have found none
            self.incapable.forget((inode,))
        self.overtake(ctx.pid, inode)

    @handler
    async def getxattr(self, inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> bytes:
        self._heard(ctx)
        check_xattr(name)
        value = None
        try:
            value = await self.volume.getxattr(inode, name)
            return value
        except FsError as error:
            if error.code is Code.NO_ATTRIBUTE and self.incapable is not None:
                self.incapable.look(inode)
            raise
        finally:
            if name in ACLS:
                self.kernel.acl_told(inode, found=value is not None)

    @handler
    async def listxattr(self, inode: int, ctx: pyfuse3.RequestContext) -> list[bytes]:
        self._heard(ctx)
        names = await self.volume.listxattr(inode)
        return names if ctx.uid == 0 else [name for name in names if not name.startswith(TRUSTED)]

    @handler
    async def removexattr(self, inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
        self._changes(ctx, inode)
        check_xattr(name)
        change = partial(self.volume.removexattr, inode, name)
        try:
            with self.complaints.queues.holding(inode, ctx.pid, "xattr"):
                await (self._as_owner(inode, ctx, change) if name in ACLS else change())
        except FsError as error:
            if error.code is not Code.NO_ATTRIBUTE or name not in ACLS:  # a list that is not there is removed
                raise
        self.overtake(ctx.pid, inode)
