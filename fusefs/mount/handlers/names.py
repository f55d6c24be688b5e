"""Handlers that look names up, make them and take them away."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial

import pyfuse3

from fusefs.client.askers import Killed
from fusefs.mount.attributes import entry_of, missing_entry
from fusefs.mount.errors import handler, locked
from fusefs.mount.groups import may_override
from fusefs.mount.handlers.base import Handlers
from fusefs.mount.queues import RENAMES
from fusefs.mount.sources import Refused
from metadata.api import RENAME_EXCHANGE, RENAME_NOREPLACE, Attr
from node.wire.errors import Code, FsError
from node.wire.limits import NAME_BYTES_MAX

RENAME_WHITEOUT = 4  # linux/fs.h; pyfuse3 has no name for it


class NameHandlers(Handlers):
    """During most of them the kernel holds the lock of a directory."""

    @locked
    async def lookup(
        self, parent_inode: int, name: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        with self.sought.during((parent_inode, name)):
            return await self._lookup(parent_inode, name, ctx)

    async def _lookup(self, parent_inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> pyfuse3.EntryAttributes:
        cache, asked_s = self.cache, self._crossings.asked_s()
        self._heard(ctx)
        if len(name) > NAME_BYTES_MAX:
            raise FsError(Code.NAME_TOO_LONG, f"a name of {len(name)} bytes")
        try:
            attr = await self._find(parent_inode, name, ctx.pid)
            if cache is not None and self.moves is not None and self.moves.strayed(ctx.pid, parent_inode, attr.ino):
                self.moves.expect(ctx.pid, (parent_inode, name))
                await cache.ask_again(parent_inode)
        except FsError as error:
            missing_s = 0.0
            self.whereabouts.told(parent_inode, name, None)
            if isinstance(error, Refused):
                raise
            self.sources.found(ctx.pid, (parent_inode, name), 0)
            if error.code is Code.NOT_FOUND and cache is not None:
                missing_s = cache.names.missing_s(parent_inode, name)
            if not missing_s:
                raise
            return missing_entry(missing_s)
        self.whereabouts.told(parent_inode, name, attr)
        entry = await self._found(parent_inode, name, attr, ctx, asked_s)
        self.sources.found(ctx.pid, (parent_inode, name), attr.ino, kept=entry.entry_timeout > 0)
        return entry

    async def _found(
        self, parent_inode: int, name: bytes, attr: Attr, ctx: pyfuse3.RequestContext, asked_s: float
    ) -> pyfuse3.EntryAttributes:
        """The reply to a look-up that has found an inode."""
        cache = self.cache
        known, counted = self.kernel.knows(attr.ino), self.kernel.counts_down(attr)
        if cache is None:
            self.doubt(attr.ino)
        # The kernel asks for nothing more before it decides what only an owner may do
        taken = known and self.kernel.name_lags(attr) and self._takes(attr, ctx.pid, asked_s, named=True)
        drops, shown = self.kernel.looked_up(attr), self.kernel.sizes(attr.ino).shown
        if taken:
            self.kernel.sends(attr)
            return entry_of(attr)  # for no time: others must not read before the pages are gone
        if drops:
            await self._drop(attr)
        if counted or (known and self._resizes(attr)):
            self.void((attr.ino,))
        self._shortens(attr, ctx.pid, shown)
        if cache is None:
            return entry_of(attr)
        attr_s = cache.attr_s(attr, ctx.pid)
        if not attr_s or (known and self.kernel.access_lags(attr)):
            return entry_of(attr, attr_s)
        name_s = cache.names.name_s(parent_inode, name, attr.ino, ctx.pid if known else None)
        if self.statahead is not None:
            self.statahead.looked_up(parent_inode, name_s)
        return entry_of(attr, attr_s, name_s)

    async def _find(self, parent: int, name: bytes, thread: int) -> Attr:
        """What a name means, where the thread can go on with that."""
        self.sources.repeat(thread, (parent, name))
        with nullcontext(()) if self.cache is None else self.cache.names.voided.watching() as voids:
            while True:
                attr = await self.volume.lookup(parent, name)
                if self.kernel.knows(attr.ino) and (old := self.sources.in_hand(thread, (parent, name), attr, voids)):
                    told = self.whereabouts.has((parent, name), attr.ino)
                    attr = await self.sources.checked(thread, old, (parent, name), attr, told=told)
                if not self.reopening or await self.reopening.keeps(thread, attr):
                    return attr

    async def forget(self, inode_list: Sequence[tuple[int, int]]) -> None:
        # Not wrapped, because nobody waits for an answer; it neither waits nor raises.
        for ino in self.kernel.forget(inode_list):
            self.whereabouts.forget(ino)
            self.volume.forgotten(ino)

    @handler
    async def readlink(self, inode: int, ctx: pyfuse3.RequestContext) -> bytes:
        self._heard(ctx)
        self.kernel.accessed(inode)
        return await self.volume.readlink(inode)

    @locked
    async def mknod(
        self, parent_inode: int, name: bytes, mode: int, rdev: int, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        self._changes(ctx, parent_inode)
        self._creating(parent_inode, name)
        attr = await self.volume.mknod(parent_inode, name, mode, rdev, ctx.uid, ctx.gid, self._umask(ctx))
        return await self._entry(parent_inode, name, attr, ctx.pid)

    @locked
    async def mkdir(
        self, parent_inode: int, name: bytes, mode: int, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        self._changes(ctx, parent_inode)
        self._creating(parent_inode, name)
        attr = await self.volume.mkdir(parent_inode, name, mode, ctx.uid, ctx.gid, self._umask(ctx))
        return await self._entry(parent_inode, name, attr, ctx.pid)

    @locked
    async def unlink(self, parent_inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
        self._changes(ctx, parent_inode)
        await self._take_away(ctx, partial(self.volume.unlink, parent_inode, name), (parent_inode, name))
        self._show(ctx.pid, parent_inode)

    @locked
    async def rmdir(self, parent_inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> None:
        self._changes(ctx, parent_inode)
        with self.whereabouts.removing((parent_inode, name), ctx.pid) as meant:
            change = partial(self.volume.rmdir, parent_inode, name, meant=meant)
            await self._take_away(ctx, change, (parent_inode, name))
        self.whereabouts.told(parent_inode, name, None)
        self._show(ctx.pid, parent_inode)

    async def _take_away(
        self, ctx: pyfuse3.RequestContext, change: Callable[..., Awaitable[None]], *names: tuple[int, bytes]
    ) -> None:
        """Make a change that removes or replaces these names."""
        for place in names:
            self.sources.unnamed(place)
        try:
            await (self._as_user(ctx, change, *names) if ctx.uid else change())
        except FsError as error:
            if error.code is Code.STALE:  # its last try must not be refused for names that are just being made void
                await self.volume.getattr(names[-1][0])  # noqa: ASYNC120  cancelled, the mount ends
                self.sources.done(ctx.pid)
            raise

    async def _as_user(
        self, ctx: pyfuse3.RequestContext, change: Callable[..., Awaitable[None]], *names: tuple[int, bytes]
    ) -> None:
        """Take names away, which in a sticky directory not everybody may. The kernel goes by what they meant when it
        looked, and another mount may have put somebody else's file there since."""
        try:
            return await change(owners=(ctx.uid,))
        except FsError as error:
            if error.code is not Code.PERMISSION:
                raise
        owners = set()
        for parent, name in names:
            try:
                owners.add((await self.volume.getattr(parent)).uid)
                owners.add((await self.volume.lookup(parent, name)).uid)
            except FsError as error:
                if error.code not in (Code.NOT_FOUND, Code.STALE):
                    raise
        others = [owner for owner in owners - {ctx.uid} if may_override(ctx.pid, owner)]
        self._still_changes(ctx)
        await change(owners=(ctx.uid, *others))

    @locked
    async def symlink(
        self, parent_inode: int, name: bytes, target: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        self._changes(ctx, parent_inode)
        self._creating(parent_inode, name)
        attr = await self.volume.symlink(parent_inode, name, target, ctx.uid, ctx.gid)
        return await self._entry(parent_inode, name, attr, ctx.pid)

    @locked
    async def rename(
        self,
        parent_inode_old: int,
        name_old: bytes,
        parent_inode_new: int,
        name_new: bytes,
        flags: int,
        ctx: pyfuse3.RequestContext,
    ) -> None:
        self._changes(ctx, parent_inode_new)
        wanted = 0
        if flags & pyfuse3.RENAME_NOREPLACE:
            wanted |= RENAME_NOREPLACE
        if flags & pyfuse3.RENAME_EXCHANGE:
            wanted |= RENAME_EXCHANGE
        whiteout = (ctx.uid, ctx.gid) if flags & RENAME_WHITEOUT else None
        known = pyfuse3.RENAME_NOREPLACE | pyfuse3.RENAME_EXCHANGE | RENAME_WHITEOUT
        if flags & ~known or (whiteout and wanted & RENAME_EXCHANGE):
            raise FsError(Code.INVALID, f"rename flags {flags:#x}")
        self._creating(parent_inode_new, name_new)
        cache, old, new = self.cache, (parent_inode_old, name_old), (parent_inode_new, name_new)
        moved = () if cache is None else cache.names.renaming(*old, *new)
        within = parent_inode_old == parent_inode_new
        in_turn = nullcontext() if within else self.complaints.queues.holding(RENAMES, ctx.pid)
        self.busy.enter(parent_inode_new)
        try:
            with in_turn, self.whereabouts.removing(new, ctx.pid) as meant:  # with flags nothing is to be replaced
                change = partial(self.volume.rename, *old, *new, wanted, whiteout, meant=0 if wanted else meant)
                await self._take_away(ctx, change, old, new)
            self.whereabouts.renamed(old, new, exchanged=bool(wanted & RENAME_EXCHANGE))
            self._show(ctx.pid, *{parent_inode_old, parent_inode_new})
            self.overtake(ctx.pid, *moved)
        except (FsError, Killed):
            if moved and cache is not None:
                cache.names.stay(old, new, moved)
            raise
        finally:
            self.busy.leave(parent_inode_new)
            if cache is not None:
                cache.names.renamed(*old, *new)

    @handler
    async def link(
        self, inode: int, new_parent_inode: int, new_name: bytes, ctx: pyfuse3.RequestContext
    ) -> pyfuse3.EntryAttributes:
        self._changes(ctx, new_parent_inode)
        self._creating(new_parent_inode, new_name)
        queues = self.complaints.queues
        with self.busy.during(new_parent_inode):
            with queues.holding(new_parent_inode, ctx.pid), queues.holding(inode, ctx.pid, "link"):
                attr = await self.volume.link(inode, new_parent_inode, new_name)
            self.kernel.linked(attr)
            return await self._entry(new_parent_inode, new_name, attr, ctx.pid)
