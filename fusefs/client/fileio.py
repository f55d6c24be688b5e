"""Open files: create, open, read, write, flush, release. See Volume for the contracts."""

from __future__ import annotations

import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Optional

import trio

from fusefs.client.claims import Claims
from fusefs.client.closing import Closing
from fusefs.client.files import File, Files
from fusefs.client.handles import Handle
from fusefs.client.holds import Holds
from fusefs.client.namespace import Namespace
from fusefs.client.reader import Overtaken, Reader
from fusefs.client.session import Session
from fusefs.client.writeback import WriteBack
from metadata.api import Attr, SetAttr
from node.wire.errors import Code, FsError
from node.wire.types import Buffer

CAPABILITY = b"security.capability"

Allows = Callable[[Attr], Awaitable[bool]]  # whether a file that was to be made, and is there, may be opened


class FileIO:
    """Handles and what can be done with them."""

    def __init__(
        self,
        session: Session,
        files: Files,
        writeback: WriteBack,
        holds: Holds,
        namespace: Namespace,
        reader: Reader,
        closing: Closing,
        claims: Claims,
    ) -> None:
        self._claims = claims
        self._closing = closing
        self._session = session
        self._files = files
        self._writeback = writeback
        self._holds = holds
        self._namespace = namespace
        self._reader = reader

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, uid: int, gid: int, umask: int, allows: Allows | None
    ) -> tuple[Handle, Attr]:
        mode = stat.S_IFREG | stat.S_IMODE(mode)
        deadline, under = self._session.deadline(), self._session.standing
        while True:
            self._session.believe(under)
            exclusive = bool(flags & os.O_EXCL)
            watched = self._session.leases.watched(parent, self._session.now_s())  # before they are asked back
            with self._holds.taking():
                made = await self._namespace.make(parent, name, mode, uid, gid, exclusive=exclusive, umask=umask)
                if made.existed and allows is not None and not await allows(made.attr):
                    raise FsError(Code.STALE, f"{name!r} was made meanwhile")
                try:
                    file = await self._enter(made.attr.ino, under)
                except FsError as error:
                    if error.code is Code.STALE and made.existed and self._session.before(deadline):
                        continue  # found by name, and removed by this mount before it could be opened
                    raise
            break
        if not made.existed:
            file.fresh = True
            file.watched = watched and not self._claims.sweeping
            file.note(made.attr)
            return Handle(file, flags), made.attr
        attr = await self._opened(file, flags, uid)
        return Handle(file, flags), attr or self._files.overlay(made.attr)

    async def open(self, ino: int, flags: int, uid: int = 0, drop_setgid: bool = False) -> Handle:
        edits = bool(flags & os.O_ACCMODE) and not flags & os.O_TRUNC
        under = self._session.standing if flags & (os.O_ACCMODE | os.O_TRUNC) else 0
        if edits:
            await self._claims.edit(ino)
        file = await self._enter(ino, under)
        await self._opened(file, flags, uid, drop_setgid)
        return Handle(file, flags, edits)

    async def _enter(self, ino: int, under: int) -> File:
        """``Holds.enter``, but IO as in ``Session.believe``: the next session would cut the file, and take writes, for
        a program whose locks have ended while it waited."""
        file = await self._holds.enter(ino)
        try:
            self._session.believe(under)
        except FsError:
            self._holds.leave(file)
            raise
        return file

    async def _opened(self, file: File, flags: int, uid: int, drop_setgid: bool = False) -> Attr | None:
        """Obey O_TRUNC, which takes setuid from the file unless root asks. On failure the handle is given back."""
        if not flags & os.O_TRUNC:
            return None
        try:
            op = SetAttr(file.ino, size=0, drop_setid=uid != 0, drop_setgid=drop_setgid)
            return await self._namespace.setattr(op)
        except BaseException:
            self._holds.leave(file)
            raise

    def at_hand(self, ino: int, version: int, size: int) -> Buffer | None:
        file = self._files.get(ino)
        if not size or (file is not None and (file.dirty or file.through or file.dead is not None)):
            return None
        return self._reader.at_hand(ino, version, size)

    async def read(self, handle: Handle, offset: int, length: int, *, held: bool = False) -> Buffer:
        file = handle.file
        file.check()
        if length <= 0:
            return b""
        deadline = self._session.deadline()
        while True:
            await self._closing.given(file)
            if file.through:
                await self._writeback.written_through(file)
            if not file.placed:
                await self._writeback.flush(file)
            placed = file.placed and not file.through  # not: it was written since
            try:
                data = await self._reader.read(file, handle, offset, length, placed=placed, held=held)
            except Overtaken:
                if trio.current_time() >= deadline:
                    raise FsError(Code.TIMEOUT, "the file was changed again and again while it was read") from None
                await self._writeback.changed(file, deadline)
                continue
            file.check()  # since then: others may have changed what was locked here
            return data

    async def write(
        self, handle: Handle, offset: int, data: bytes, *, flags: Optional[int] = None, paged: Optional[bool] = False
    ) -> int:
        if flags is None:
            flags = handle.flags
        await self._writeback.write(handle, offset, data, append=bool(flags & os.O_APPEND), paged=paged)
        if flags & os.O_DSYNC and not paged:  # O_SYNC includes it
            await self.flush(handle)
        return len(data)

    def privileged(self, handle: Handle, uid: int, before: bool) -> bool:
        leases, now_s = self._session.leases, self._session.now_s()
        attr = leases.attr(handle.ino, now_s) or handle.file.known
        if attr is None:
            return handle.direct or not before  # else the kernel holds pages, and has told us of what it knows
        if uid and attr.mode & (stat.S_ISUID | stat.S_ISGID):
            return True
        if before and handle.file.incapable_at == attr.version - attr.data_version:
            return False  # to ask once for each change is enough
        return self._capable(handle, attr, now_s)

    def _capable(self, handle: Handle, attr: Attr, now_s: float) -> bool:
        """Whether a file may have capabilities. They count also while nobody may execute it, for chmod(2) leaves them;
        but about such a one the service is asked again only when more than its data has changed."""
        known = self._session.leases.xattr(handle.ino, CAPABILITY, now_s)
        if known is not None:
            return known != (None,)
        return bool(attr.mode & 0o111) or handle.file.incapable_at != attr.version - attr.data_version

    async def strip(self, handle: Handle, uid: int, is_member: Callable[[int], bool]) -> None:
        ino, now_s = handle.ino, self._session.now_s()
        attr = self._session.leases.attr(ino, now_s) or handle.file.known or await self._namespace.getattr(ino)
        stranger = bool(uid and attr.mode & stat.S_ISGID) and not is_member(attr.gid)
        if stranger or (uid and is_setid(attr)):
            await self._namespace.setattr(SetAttr(ino, drop_setid=True, drop_setgid=stranger))
        if self._capable(handle, attr, now_s):
            try:
                await self._namespace.getxattr(ino, CAPABILITY, held=True)
                await self._namespace.removexattr(ino, CAPABILITY)  # another writer may be quicker
            except FsError as error:
                if error.code is not Code.NO_ATTRIBUTE:
                    raise
                handle.file.incapable_at = attr.version - attr.data_version

    async def close(self, handle: Handle) -> None:
        """Where nobody else can see the file before it has arrived, closing does not wait for that. What is in a file
        without a name, which no other mount ever knew, need never arrive. What a recall has brought has arrived, but
        others may still show what was before."""
        file = handle.file
        unshown = file.unshown and not file.private and handle.flags & os.O_ACCMODE
        if unshown or not (file.idle_data or (file.private if file.needless else self._closing.close(file))):
            await self._arrive(file, partial(self._writeback.told_closing, handle), durable=False)
        self._writeback.check_closing(handle)
        if handle.flags & os.O_ACCMODE:
            self._writeback.losses.tell_closer(file.ino)
        if file.watched and file.journaled:
            await self._closing.head_start()

    async def sync(self, handle: Handle) -> None:
        """As ``flush``, with what was done to the file on other mounts."""
        elsewhere = self._namespace.may_change_elsewhere(handle.ino)  # what others do from now on is not covered
        await self.flush(handle)
        if elsewhere:
            await self._namespace.collect(handle.ino)

    async def flush(self, handle: Handle) -> None:
        """Have what was written made durable."""
        await self._arrive(handle.file, partial(self._writeback.told, handle), durable=True)
        self._writeback.check_syncing(handle)
        self._writeback.losses.tell(handle.ino)

    async def _arrive(self, file: File, told: Callable[[], None], *, durable: bool) -> None:
        """Have what was written arrive. ``durable``: for the sake of that, so little data may travel in the log."""
        self._closing.seal(file, carry=durable)
        await self._session.journal.drain(self._session.deadline(), file.ino, patient=False, while_moving=True)
        if not file.idle_data:
            try:
                await self._writeback.flush(file, carry=durable)
            except FsError:
                told()
                raise
        await self._closing.show(file)

    async def release(self, handle: Handle) -> None:
        if handle.closed:
            return
        handle.closed = True
        file = handle.file
        if handle.edits:
            self._claims.edited(written=file.mtime_ns != 0)
        try:
            if file.handles == 1 and not file.needless and not file.idle_data and not self._closing.close(file):
                await self._writeback.flush(file)
        except FsError:
            pass  # logged where it happened; what may still succeed is tried again by the timer
        finally:
            self._holds.leave(file)
            if not file.handles and file.dirty:
                self._writeback.orphaned(file)
            elif not file.handles:
                self._session.settle(self._session.last_commit(file.ino))


def is_setid(attr: Attr) -> bool:
    """Whether who executes the file becomes somebody else."""
    group = stat.S_ISGID | stat.S_IXGRP
    return bool(attr.mode & stat.S_ISUID) or attr.mode & group == group
