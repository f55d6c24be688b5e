"""The filesystem without FUSE: every operation that a mount offers, as methods of one object.

Names, paths and symlink targets are bytes; times are nanoseconds; sizes and offsets are bytes. A word in capitals, such
as EXISTS, is the ``Code`` of an ``FsError`` that is raised. Methods that wait raise nothing else, besides
``trio.Cancelled`` and ``askers.Killed``; they give up after ``options.request_timeout_s``, or later while data is still
moving. No error or cancellation loses dirty data: write-back runs in tasks of its own.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Optional

import trio

from fusefs.client.askers import Killed, see_through
from fusefs.client.blocks import Blocks
from fusefs.client.caller import Caller
from fusefs.client.capacity import volume_stat
from fusefs.client.claims import Claims
from fusefs.client.cloning import Cloned, Cloner, User
from fusefs.client.closing import Closing
from fusefs.client.codec import Codec
from fusefs.client.coming import Coming
from fusefs.client.commit import Committer
from fusefs.client.compaction import Compactor
from fusefs.client.crowding import Crowding
from fusefs.client.directories import Directories, DirHandle
from fusefs.client.fileio import Allows, FileIO
from fusefs.client.files import Files
from fusefs.client.flushing import Flushing
from fusefs.client.handles import Handle
from fusefs.client.holds import Holds
from fusefs.client.leased import Leased
from fusefs.client.locking import Locking
from fusefs.client.local import Local
from fusefs.client.logdata import LogData
from fusefs.client.namespace import Namespace
from fusefs.client.neighbours import Neighbours
from fusefs.client.options import ClientOptions
from fusefs.client.order import Order
from fusefs.client.parcels import Parcels
from fusefs.client.placement import Placement
from fusefs.client.prefetch import Prefetch
from fusefs.client.reader import Reader
from fusefs.client.recalls import Kernel
from fusefs.client.reserving import Reserving
from fusefs.client.session import Session
from fusefs.client.space import Space
from fusefs.client.subdirectories import Subdirectories
from fusefs.client.trails import Trails
from fusefs.client.turns import Turns
from fusefs.client.unwritten import Unwritten
from fusefs.client.writeback import WriteBack
from fusefs.client.writer import Writer
from metadata.api import Attr, Elected, LocksGranted, Remove, Rename, ServerRecord, SetAttr, VolumeStat
from node.wire.errors import Code, FsError
from node.wire.limits import TRAILS_SHARE
from node.wire.types import Buffer

log = logging.getLogger(__name__)


class Volume:
    """One session on one cluster. Made by ``fusefs.client.connect.open_volume``; belongs to one event loop.

    Coherence: what another mount could change is cached only under a lease, which is recalled before the change is
    shown to anybody. Durability takes a sync; ``flush`` (close) alone does not promise it. Ordering between calls on
    one name is the caller's (the kernel holds the directory's lock); calls on different inodes may overlap freely.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        members: Mapping[int, Caller],
        dial: Callable[[ServerRecord], Awaitable[Caller]],
        *,
        mount: str,
        options: ClientOptions,
        now_ns: Callable[[], int],
        random_bytes: Callable[[int], bytes],
        clock_s: Callable[[], float] = trio.current_time,
        awake_s: Callable[[], float] = trio.current_time,
        gone: Callable[[str], bool] = lambda process: False,
    ) -> None:
        """Build one over given connections; ``dial`` makes one to a chunk server. ``start`` before use."""
        self._nursery = nursery
        self._options = options
        self._files = Files()
        self._session = Session(
            members, mount=mount, options=options, random_bytes=random_bytes, nursery=nursery, clock_s=clock_s,
            awake_s=awake_s, gone=gone,
        )
        self.leased = Leased(self._session, self._files)
        self._placement = Placement(self._session, dial)
        codec = Codec()
        self._logdata = logdata = LogData(self._session, options.log_data_bytes)
        self._writer = Writer(self._session, self._placement, nursery, chain=options.chain)
        self._blocks = Blocks(
            self._placement,
            codec,
            nursery,
            logdata.block,
            cache_bytes_max=options.cache_bytes_max,
            timeout_s=options.request_timeout_s,
            short_circuit_bytes=options.short_circuit_bytes,
        )
        self._session.journal.moves = self._session.recalls.moves = self._writer.moves
        order, coming = Order(), Coming()
        self._trails = trails = Trails(
            options.lease_bytes_max // TRAILS_SHARE, self._session.leases.facts.listed_max, self._session.now_s
        )
        self._subdirectories = ahead = Subdirectories(self._session, nursery, coming, order, trails)
        self._neighbours = Neighbours(self._session, self._blocks, nursery, order, trails, ahead)
        reader = Reader(self._session, self._blocks, self._neighbours, ahead_max=options.read_ahead_blocks)
        committer = Committer(self._session, self._writer, reader, codec, logdata)
        self._compactor = Compactor(self._session, self._files, reader, codec, self._writer)
        committer.fragmented = self._compactor.fragmented
        if not options.read_only:
            reader.fragmented = self._compactor.found
        self._unwritten = unwritten = Unwritten(committer, options.dirty_bytes_max)
        self._holds = Holds(self._session, self._files, unwritten, nursery)
        self._prefetch = Prefetch(self._session, nursery, coming, trails, self._neighbours.above)
        session = self._session
        self._local = Local(session.leases, session.journal, session.edits, session.now_s, now_ns, options.sync_names)
        turns = Turns(options.request_timeout_s, lambda: self._closing.credit())
        self._closing = closing = Closing(self._session, self._files, self._local, unwritten, turns, now_ns)
        flushing = Flushing(self._files, committer, unwritten, nursery, options.request_timeout_s, closing.erasing)
        self._writeback = WriteBack(self._files, committer, unwritten, flushing, closing, turns, nursery, options)
        parcels = Parcels(committer, nursery, flushing.step)
        self._claims = Claims(self._session, self._neighbours.place, self._neighbours.above)
        self._namespace = Namespace(
            self._session, self._files, self._writeback, self._holds, self._prefetch, self._local, self._closing,
            self._claims, coming,
        )
        self._fileio = FileIO(
            self._session, self._files, self._writeback, self._holds, self._namespace, reader, closing, self._claims
        )
        self._directories = Directories(
            self._session, self._files, ahead, coming, trails, self._namespace.getattr, self._neighbours.listed
        )
        self._space = Space(self._session, self._writeback, reader, self._local, closing, committer, now_ns)
        self.locking = Locking(self._session, self._writeback, now_ns)
        self._session.guess = self._holds.hinted
        self._session.written, self._session.doubt = self._files.written, self._files.doubt
        self._session.on_data = self._blocks.came
        self._session.on_again = self._blocks.again
        self._session.on_lost = self._lost
        self.known = self._session.known
        self._session.on_orphans = self._holds.orphans
        unwritten.on_lost = self._given_up
        self.losses = unwritten.losses
        self._tell_loss: Callable[[int], None] = lambda ino: None
        self._tell_end: Callable[[], None] = lambda: None
        self.times_lost = 0  # sessions that ended, and changes that the service refused after they had returned
        self._session.journal.data = Reserving(
            self._files, committer, parcels, unwritten, flushing, closing, Crowding(committer, nursery, flushing)
        )
        self._session.journal.on_failed = self._failed
        self._session.journal.on_cleared = self.losses.of_changes

    async def start(self) -> None:
        """Register the session; from then on the volume serves. Raises what the service refuses it with."""
        await self._nursery.start(self._session.run)
        self._nursery.start_soon(self._writeback.run)
        self._nursery.start_soon(self._session.journal.run)
        self._nursery.start_soon(self._compactor.run)
        self._nursery.start_soon(self.locking.run)

    async def stop(self) -> None:
        """Flush, for at most ``options.stop_flush_s``, and end the session. What cannot be flushed is logged."""
        with trio.move_on_after(self._options.stop_flush_s):
            try:
                await self.syncfs()
            except FsError as error:
                log.error("not all data could be written back: %s", error)
        for file in self._files.clear():
            self._unwritten.end(file, FsError(Code.SHUTTING_DOWN, "the volume is closed"))
        await self._session.close()

    def _failed(self, inos: Collection[int], error: FsError, made_s: float) -> None:
        """The service refused a journaled change: drop what is cached of these inodes, and fail their handles once."""
        self.times_lost += 1
        self.losses.of_changes(inos, str(error), made_s)
        for ino in inos:
            self._disproved(ino)
            self._holds.stays(ino)
            file = self._files.get(ino)
            if file is not None:
                file.ledger.record(error, lost=True)
                if error.code is Code.LOCKED:
                    self._unwritten.end(file, FsError(Code.IO, "locks of this file were lost"))
        self._session.recalls.doubted(inos)

    def _given_up(self, ino: int) -> None:
        """Dirty bytes of a file were discarded, but its cached attributes still count them."""
        self._disproved(ino)
        self._tell_loss(ino)

    def _disproved(self, ino: int) -> None:
        """Drop the attributes that were predicted for an inode, so that the service is asked."""
        self._session.leases.facts.drop(ino)
        self._files.disproved(ino)

    def _lost(self, relied: bool) -> bool:
        """The session has ended: its open files fail from now on; those only read survive, unless locks or changes were
        lost too (``relied``). Return whether a file that was closed already has lost bytes."""
        self.times_lost += 1
        files = self._files.clear(0 if relied else self._session.incarnation + 1)
        closed = any(file.dirty and not file.handles for file in files)
        for file in files:
            self._unwritten.end(file, FsError(Code.IO, "the session that had this file open has expired"))
        self._holds.lost()
        self.locking.lost()
        self._tell_end()
        return closed

    # --- names and attributes -----------------------------------------------------------------------------------

    async def lookup(self, parent: int, name: bytes) -> Attr:
        """Find a name (also ``.`` and ``..``). NOT_FOUND, NOT_DIRECTORY, STALE where the parent is gone."""
        attr = await self._namespace.lookup(parent, name)
        self._seen(parent, name, attr)
        return attr

    def found(self, parent: int, name: bytes, attr: Optional[Attr]) -> None:
        """Report a look-up that the caller answered from ``leased.entry``, so that prefetching sees it too."""
        self._namespace.found(parent, name, attr)
        if attr is not None:
            self._seen(parent, name, attr)

    def _seen(self, parent: int, name: bytes, attr: Attr) -> None:
        self._neighbours.found(parent, ((name, attr),))
        if parent in self._trails:
            self._trails.found(parent, attr.ino)
            self._subdirectories.seen(parent, ((name, attr),))

    async def getattr(self, ino: int) -> Attr:
        """Attributes, with the size and mtime of data written here and not yet committed. STALE: the inode is gone."""
        return await self._namespace.getattr(ino)

    async def setattr(
        self,
        ino: int,
        *,
        mode: Optional[int] = None,
        uid: Optional[int] = None,
        gid: Optional[int] = None,
        size: Optional[int] = None,
        atime_ns: Optional[int] = None,
        mtime_ns: Optional[int] = None,
        ctime_ns: Optional[int] = None,
        drop_setid: bool = False,
        drop_setgid: bool = False,
        owner: Optional[int] = None,
        handle: Optional[Handle] = None,
    ) -> Attr:
        """Change attributes; None leaves one as it is, metadata.api.TIME_NOW means now. ``size`` truncates or extends.
        ``drop_setid`` clears setuid, and setgid if the group may execute or with ``drop_setgid``, as chown(2) does.
        ``handle``: the descriptor of ftruncate(2) and the like; the call fails if that was lost with its session.

        Data written before becomes visible in the same step (an append: just before), so that a time set after a write
        stays set. PERMISSION: ``owner`` is given, and the inode belongs to another user by now.
        """
        op = SetAttr(ino, mode, uid, gid, size, atime_ns, mtime_ns, ctime_ns, drop_setid, drop_setgid, owner)
        return await self._namespace.setattr(op, None if handle is None else handle.file)

    async def mknod(self, parent: int, name: bytes, mode: int, rdev: int, uid: int, gid: int, umask: int = 0) -> Attr:
        """Create a regular or special file, by the type in ``mode``; ``umask`` counts as in open(2). EXISTS."""
        return (await self._namespace.make(parent, name, mode, uid, gid, rdev=rdev, umask=umask)).attr

    async def mkdir(self, parent: int, name: bytes, mode: int, uid: int, gid: int, umask: int = 0) -> Attr:
        """Create a directory; the type bits of ``mode`` are filled in. EXISTS."""
        return await self._namespace.mkdir(parent, name, mode, uid, gid, umask)

    async def symlink(self, parent: int, name: bytes, target: bytes, uid: int, gid: int) -> Attr:
        """Create a symbolic link. EXISTS."""
        return await self._namespace.symlink(parent, name, target, uid, gid)

    async def link(self, ino: int, parent: int, name: bytes) -> Attr:
        """Give a file another name, which never reaches the service before the data written here. EXISTS, STALE."""
        return await self._namespace.link(ino, parent, name)

    async def readlink(self, ino: int) -> bytes:
        """The target of a symbolic link."""
        return await self._namespace.readlink(ino)

    async def unlink(self, parent: int, name: bytes, *, owners: tuple[int, ...] = ()) -> None:
        """Remove a name. An inode that is open on any mount stays readable and writable until the last close.
        PERMISSION: ``owners`` are given, the parent is sticky, and none of them owns it or the inode."""
        await self._namespace.remove(Remove(parent, name, owners=owners))

    async def rmdir(self, parent: int, name: bytes, *, owners: tuple[int, ...] = (), meant: int = 0) -> None:
        """Remove an empty directory. NOT_EMPTY, NOT_DIRECTORY. ``owners`` as in ``unlink``. STALE: ``meant``, the inode
        that the caller expects under the name, has been renamed."""
        await self._namespace.remove(Remove(parent, name, directory=True, owners=owners, meant=meant))

    async def rename(
        self, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int = 0,
        whiteout: Optional[tuple[int, int]] = None, *, owners: tuple[int, ...] = (), meant: int = 0,
    ) -> None:
        """rename(2) with metadata.api.RENAME_NOREPLACE or RENAME_EXCHANGE. ``whiteout``: uid and gid of an overlayfs
        whiteout that is created under the old name in the same step.

        Data of the source that was written here is committed first (rule 11). ``owners`` as in ``unlink``, for both
        names; ``meant`` as in ``rmdir``, for the new one.
        """
        await self._namespace.rename(Rename(parent, name, new_parent, new_name, flags, (), owners, meant), whiteout)

    async def clone(
        self, source: int, parent: int, name: bytes, told: Callable[[Cloned], None] = lambda _: None,
        user: Optional[User] = None,
    ) -> Cloned:
        """Copy a file or tree to a new name, sharing its committed blocks. ``told`` is called with the progress;
        ``user`` None means root. EXISTS. See ``Cloner.clone``."""
        return await Cloner(self._session, self._holds, told, user).clone(source, parent, name)

    # --- files --------------------------------------------------------------------------------------------------

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, uid: int, gid: int, umask: int = 0,
        allows: Optional[Allows] = None,
    ) -> tuple[Handle, Attr]:
        """open(2) with O_CREAT: with O_EXCL in ``flags`` EXISTS, otherwise an existing file is opened (O_TRUNC obeyed).

        The name is visible everywhere when this returns, and durable after fsync of the file. A directory with a
        default ACL ignores ``umask``. STALE: the file exists, and ``allows`` returns False for its attributes.
        """
        return await self._fileio.create(parent, name, mode, flags, uid, gid, umask, allows)

    async def open(self, ino: int, flags: int, uid: int = 0, *, drop_setgid: bool = False) -> Handle:
        """Open a regular file by open(2) flags: access mode, O_TRUNC, O_APPEND. STALE: the inode is gone.

        O_TRUNC by a ``uid`` other than root clears setuid and setgid, as ``setattr`` does with ``drop_setid``.
        """
        return await self._fileio.open(ino, flags, uid, drop_setgid)

    def may_open(self, ino: int) -> bool:
        """Whether ``open`` for reading would neither wait nor fail now."""
        return self._holds.may_enter(ino)

    def opened(self, ino: int, flags: int) -> Handle:
        """``open`` for reading, without waiting. Only after ``may_open``, and before any other task has run."""
        return Handle(self._holds.entered(ino), flags)

    def at_hand(self, ino: int, version: int, size: int) -> Optional[Buffer]:
        """The whole content of a file, if it is cached, clean and of this data version and size; else None."""
        return self._fileio.at_hand(ino, version, size)

    async def read(self, handle: Handle, offset: int, length: int, *, held: bool = False) -> Buffer:
        """Read; shorter than asked only at the end of the file. Holes are zeros. IO: no server has a block intact.
        ``held``: the kernel keeps a page locked until this returns, so it must not wait for a recall of the file."""
        data = await self._fileio.read(handle, offset, length, held=held)
        if held:  # a program that has mapped the file may touch other pages next
            await self._lapsed()
        return data

    async def _lapsed(self) -> None:
        """Return when the kernel has dropped the mapped pages that it cached under leases which have ended."""
        session = self._session
        await session.recalls.lapsed(session.now_s(), session.deadline())

    def privileged(self, handle: Handle, uid: int, before: bool = False) -> bool:
        """Whether ``strip`` may have anything to do, judging by the cache: after a write, or ``before`` one."""
        return self._fileio.privileged(handle, uid, before)

    async def strip(self, handle: Handle, uid: int, is_member: Callable[[int], bool]) -> None:
        """Clear setuid, setgid and capabilities of a file that ``uid`` writes to; for root only capabilities. Setgid
        without group execute stays if ``is_member(gid)``. The kernel may keep a page locked meanwhile."""
        await self._fileio.strip(handle, uid, is_member)

    async def write(
        self, handle: Handle, offset: int, data: bytes, *, flags: Optional[int] = None, paged: Optional[bool] = False
    ) -> int:
        """Write and return len(data): from then on every mount sees it. ``data`` is kept, not copied. With O_APPEND
        ``offset`` is only a hint. It is durable too unless the file is leased exclusively; then after fsync. ``flags``:
        open(2) flags for this write; None: the handle's. ``paged``: the kernel writes back mapped pages, which must not
        wait for the service; others see them after the next fsync. None: the caller cannot tell.

        Waits above the dirty bound. Raises the error of earlier write-back of this file once for each handle.
        """
        return await self._fileio.write(handle, offset, data, flags=flags, paged=paged)

    def follows(self, handle: Handle, flags: int) -> bool:
        """After a ``write``: whether the next ones with these flags would neither wait nor fail, so that they may be
        acknowledged first and passed to ``take`` afterwards. Holds until another task runs."""
        return self._writeback.follows(handle, flags)

    def take(self, handle: Handle, pieces: Sequence[tuple[int, bytes]], writes: int = 1, time_ns: int = 0) -> None:
        """Buffer the (offset, bytes) of so many acknowledged writes, in order, without waiting. See ``follows``."""
        self._writeback.take(handle.file, pieces, writes, time_ns)

    def ends(self, handle: Handle, end: int) -> bool:
        """After a ``write`` with O_APPEND: whether its bytes end at offset ``end``, as the kernel assumes."""
        file = handle.file
        return (file.dirty.end or file.append_base) == end

    async def allocate(self, handle: Handle, mode: int, offset: int, length: int) -> None:
        """fallocate(2): plain, KEEP_SIZE, PUNCH_HOLE and ZERO_RANGE; other modes NOT_SUPPORTED.

        Reserving means: NO_SPACE where the bytes would not fit now, and the size. No space is set aside, so a later
        write may meet a full disk; a range that is zeroed or reserved is a hole.
        """
        await self._space.allocate(handle, mode, offset, length)

    async def seek(self, handle: Handle, offset: int, *, data: bool, unit: int = 1) -> int:
        """The next byte from ``offset`` on that is data, or (``data`` false) in a hole, the end of the file being one.
        BEYOND_END where ``offset`` is at the end or there is no data. What is written and not committed is data, and so
        is all of an aligned ``unit`` of bytes that has any."""
        return await self._space.seek(handle, offset, data=data, unit=unit)

    async def copy(self, source: Handle, offset: int, target: Handle, target_offset: int, length: int) -> int:
        """copy_file_range(2): the target shares the source's blocks, no data move. Returns how many bytes, fewer at the
        end of the source. INVALID: one file, and the ranges overlap. NOT_SUPPORTED: copy by reading and writing."""
        return await self._space.copy(source, offset, target, target_offset, length)

    def copy_at_once(self, source: Handle, offset: int, target: Handle, target_offset: int, length: int) -> int | None:
        """``copy`` without waiting, for a small cached source and an exclusively leased target. None: these conditions
        do not hold, and nothing was done."""
        return self._space.copy_at_once(source, offset, target, target_offset, length)

    async def flush(self, handle: Handle, owner: int = 0) -> None:
        """close(2) of a descriptor: all data written here before is visible everywhere from now on. It is durable too,
        unless the file is leased exclusively: then it will be soon, and nobody else sees the file before. ``owner``:
        the kernel's lock owner of the closing process, whose fcntl locks on the file are released."""
        failed: Optional[Exception] = None
        deadline = self._session.deadline()
        try:
            await self._fileio.close(handle)
        except (FsError, Killed) as error:
            failed = error
        await self.locking.closed(handle, owner, deadline, flushed=failed is None)
        if failed is not None:
            raise failed

    async def fsync(self, handle: Handle) -> None:
        """Make all data written before, on any mount, durable and visible, with the file's attributes, its names and
        those of the directories above. An error leaves the data dirty, to be tried again by the next fsync or close.
        Also waits until the kernel has dropped mapped pages whose leases have ended meanwhile."""
        await self._fileio.sync(handle)
        await self._lapsed()

    async def release(self, handle: Handle) -> None:
        """The last descriptor of this handle is closed. Never fails for what flush has reported already."""
        see_through()
        try:
            await self.locking.released(handle)
        except FsError as error:
            log.warning("inode %d: locks are held until the service hears of the last close: %s", handle.ino, error)
        await self._fileio.release(handle)

    # --- directories --------------------------------------------------------------------------------------------

    def opendir(self, ino: int) -> DirHandle:
        """Open a directory for reading."""
        handle = self._directories.open(ino)
        handle.changes_lost = self.losses.changes
        return handle

    async def readdir(self, handle: DirHandle, offset: int, *, plus: bool = True) -> list[tuple[bytes, Attr, int]]:
        """A page of (name, attributes, offset of what follows), without "." and "..". Empty at the end.

        ``offset`` is 0 (start anew) or one that an earlier page returned. Unless ``plus``, which must be the same for
        all pages, attributes that would have to be asked for may have the version 0: only number and type are true.
        """
        return await self._directories.read(handle, offset, plus)

    def releasedir(self, handle: DirHandle) -> None:
        """Close a directory."""
        self._directories.close(handle)

    async def fsyncdir(self, handle: DirHandle) -> None:
        """Make all completed operations on names in this directory durable. IO: any change in the journal was lost
        since the handle was opened, or an earlier loss in this directory has not been reported yet."""
        await self._namespace.collect(handle.ino)  # first: a recall that comes meanwhile needs the kernel's lock
        await self._session.journal.drain(self._session.deadline(), patient=False, while_moving=True)
        self.losses.tell(handle.ino)
        self._check_lost(handle.changes_lost != self.losses.changes)

    def _check_lost(self, lost: bool) -> None:
        if lost:
            self.losses.told()
            raise FsError(Code.IO, "something that was not synced yet is lost; the log says what")

    # --- extended attributes, the volume ------------------------------------------------------------------------

    async def getxattr(self, ino: int, name: bytes) -> bytes:
        """The value of an extended attribute. NO_ATTRIBUTE where there is none."""
        return await self._namespace.getxattr(ino, name)

    async def setxattr(
        self, ino: int, name: bytes, value: bytes, flags: int = 0, *, drop_setgid: bool = False,
        owner: Optional[int] = None,
    ) -> None:
        """Set an extended attribute. EXISTS with metadata.api.XATTR_CREATE, NO_ATTRIBUTE with XATTR_REPLACE. An access
        ACL sets the mode's bits, and with ``drop_setgid`` clears setgid. ``owner`` as in ``setattr``."""
        await self._namespace.setxattr(ino, name, value, flags, drop_setgid, owner)

    async def listxattr(self, ino: int) -> list[bytes]:
        """Names of all extended attributes."""
        return await self._namespace.listxattr(ino)

    async def removexattr(self, ino: int, name: bytes, *, owner: Optional[int] = None) -> None:
        """Remove an extended attribute. NO_ATTRIBUTE where there is none. ``owner`` as in ``setattr``."""
        await self._namespace.removexattr(ino, name, owner)

    async def statfs(self) -> VolumeStat:
        """Capacity and use of the whole volume, including earlier changes here unless the journal is stuck."""
        return await volume_stat(self._session)

    async def syncfs(self) -> None:
        """Make all that was written and changed through this volume before durable; unlike ``fsync`` this waits for no
        mount that is slow to forget. Tries every file and raises the first error. IO: something was lost meanwhile."""
        before = self.times_lost
        await self.flush_all(patient=True)
        self._check_lost(before != self.times_lost)

    async def flush_all(self, *, patient: bool = False) -> None:
        """``syncfs``, except that losses are left in ``losses`` instead of raised. MEMBER_FULL where the service has
        no room, unless ``patient``: then it waits for room. Write-back goes on if this is cancelled."""
        left = await self._closing.sync(self._session.deadline(), patient=patient)
        await self._writeback.flush_all(left)

    def moves(self) -> bool:
        """Whether data are on their way to chunk servers, and get further; or a slow leader takes the journal."""
        return self._writer.moves() or self._session.journal.served.gets_on

    def has_room(self) -> bool:
        """Whether dirty data is below its bound; above it writes wait, and mapped pages may be refused."""
        return not self._unwritten.full

    # --- what the mount asks and tells --------------------------------------------------------------------------

    @property
    def leasing(self) -> bool:
        """Whether leases are on. Without them nothing may be cached, and there are no recalls."""
        return self._options.leases

    def caches(self, kernel: Kernel) -> None:
        """Register the kernel's cache: it may keep what ``leased`` allows, and is invalidated on recalls."""
        self._session.recalls.kernel = kernel

    def on_changed(self, tell: Callable[[Sequence[int]], None]) -> None:
        """Have ``tell`` called with the inodes whose attributes were just changed here under an exclusive lease."""
        self._session.leases.on_changed = tell

    def on_unlinked(self, tell: Callable[[int, bool, int], None], may_be_used: Callable[[int], bool]) -> None:
        """Have ``tell(ino, over, left)`` called as the removal of a name begins and ends; ``left``: links, if known.
        What ``may_be_used`` without a handle can still be asked about after its removal here, until ``forgotten``."""
        self._holds.on_unlinked, self._holds.may_be_used = tell, may_be_used

    def on_data_lost(self, tell: Callable[[int], None]) -> None:
        """Have ``tell`` called with each inode whose dirty bytes were discarded, for example because the disks are
        full. Caches must drop those bytes: no other mount ever saw them."""
        self._tell_loss = tell

    def on_ended(self, tell: Callable[[], None]) -> None:
        """Have ``tell`` called when a session has ended: its versions may come again, for other changes."""
        self._tell_end = tell

    def pushed(self, member: int, message: object) -> None:
        """Handle a message that a metadata member sent unasked: locks or a turn, an election or a recall."""
        if isinstance(message, LocksGranted):
            self.locking.pushed(message)
            self._claims.resume(message.turn)
        elif isinstance(message, Elected):
            self._session.elected(member, message.term)
        else:
            self._session.recalls.pushed(member, message)

    def forgotten(self, ino: int) -> None:
        """The kernel dropped its last reference to this inode: what is remembered of it may go."""
        self._holds.forgotten(ino)

    def unready(self) -> Optional[str]:
        """Why requests would wait or fail, None when the service has answered lately."""
        return self._session.unready()

    def statistics(self) -> dict[str, Any]:
        """Counters and gauges: session, requests, dirty bytes, caches, open handles."""
        return {
            "session": self._session.statistics(),
            "placement": self._placement.statistics(),
            "write_back": self._writeback.statistics(),
            "writer": self._writer.statistics(),
            "blocks": self._blocks.statistics(),
            "compaction": self._compactor.statistics(),
            "log_data": self._logdata.statistics(),
            "holds": self._holds.statistics(),
            "leases": self._session.leases.statistics() | self._session.recalls.statistics(),
            "prefetch": self._prefetch.statistics(),
            "neighbours": self._neighbours.statistics(),
            "trails": self._trails.statistics(),
            "claims": self._claims.statistics(),
            "directories": self._directories.statistics(),
            "locks": self.locking.statistics(),
            "journal": self._session.journal.statistics(),
            "files": len(self._files),
        }
