"""Copies of files and trees that share the blocks of their originals: no data moves (rule 20).

The source is read page by page and made anew in batches, each one log entry. A file, or each part of a large one,
is as the source was when its batch was applied; a tree that changes meanwhile is cloned as it is met. What cannot be
finished stays and is named. Until then nobody else gets into it: he could read what has not its group yet, or have what
is still to come inherit a list of his.
From when a file is met until its batch is applied it is held as if open, so that its data outlast a removal.
"""

from __future__ import annotations

import stat
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Optional

import msgspec
import trio

from fusefs.client.files import File
from fusefs.client.holds import Holds
from fusefs.client.registration import ENDED
from fusefs.client.results import before_overload, expect, raise_failed
from fusefs.client.session import Session
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, FILE_BYTES_MAX, MIB

PAGE_ENTRIES = 256
BATCH_OPS_MAX = 512
BATCH_BYTES_MAX = 256 * MIB  # of cloned ranges, with one extent for each MiB or with dozens: all wait for the entry
VALUE_COST = 128  # a byte of an extended attribute counts as so many: 2 MiB of them fill a batch
RANGE_BYTES = BATCH_BYTES_MAX  # stored in one CloneRange; a file with many extents is taken in smaller parts
SPARSE_COST = 16  # a byte of a file with holes counts as so many, for it may be in small pieces
INOS_AT_ONCE = 1024
STEP_TIMEOUT_S = 30.0
PAUSE_S = 0.05
_SETID = stat.S_ISUID | stat.S_ISGID
_PRIVILEGED = (b"trusted.", b"security.")  # attributes that only root may set
_SOURCE_GONE = "it was removed while it was cloned"
_PLACE_GONE = "the directory for the clone was removed"
_CLONE_GONE = "the clone, or a part of it, was removed before it was complete"


@dataclass(frozen=True, slots=True)
class User:
    """For whom a clone is made, where that is not root: what others own becomes his, without setuid and setgid, and
    attributes that only root may set stay behind. Whether he may read it all is for the caller to find out."""

    uid: int
    gid: int
    groups: frozenset[int]

    def may_be(self, attr: api.Attr) -> bool:
        """Whether what he makes may have this owner and group."""
        return attr.uid == self.uid and (attr.gid == self.gid or attr.gid in self.groups)


@dataclass(slots=True)
class Cloned:
    """What there is now that was not there before."""

    ino: int = 0
    files: int = 0  # everything but directories
    directories: int = 0
    bytes: int = 0


class Cloner:
    """Makes one clone. ``told`` hears of progress. Runs once. ``user`` None: root."""

    def __init__(self, session: Session, holds: Holds, told: Callable[[Cloned], None], user: Optional[User]) -> None:
        self._session = session
        self._holds = holds
        self._held: deque[File] = deque()  # sources, in the order in which they were met
        self._spent = 0  # so many of them are needed only by the batch
        self._user = user
        self._told = told
        self._cloned = Cloned()
        self._ops: list[api.Op] = []
        self._ops_bytes = 0
        self._inos: deque[int] = deque()
        self._incarnation = 0  # of the session that makes it all: no other may use its numbers, or holds the sources
        self._linked: dict[int, int] = {}  # inodes with several names -> their clones
        self._handing: set[int] = set()  # directories that clones are made in, and that hand down a list
        self._finishing: list[api.SetAttr] = []  # times of directories, once nothing is made in them any more

    async def clone(self, source: int, parent: int, name: bytes) -> Cloned:
        """Give ``parent`` a new name, which must not exist (EXISTS), for a clone of ``source`` and all below it.

        Modes, times (ctime excepted), extended attributes, hard links inside the tree and holes are kept, owners as far
        as the user may. PERMISSION: only root may clone a device. IO: the session has ended meanwhile. STALE: the
        source, ``parent`` or something of the clone was removed meanwhile.
        """
        try:
            return await self._clone(source, parent, name)
        except FsError as error:
            if error.code not in ENDED:
                raise
            raise FsError(Code.IO, "the session with the cluster ended before the clone was complete") from error
        finally:
            self._let_go(len(self._held))

    async def _clone(self, source: int, parent: int, name: bytes) -> Cloned:
        attr = await self._attr(source, _SOURCE_GONE)
        (entry,) = await self._details([api.DirEntry(name, source, attr.mode, attr)])
        if entry.gone:
            raise FsError(Code.STALE, _SOURCE_GONE)
        place = await self._attr(parent, _PLACE_GONE)
        self._incarnation = self._session.incarnation
        closed = not stat.S_ISLNK(entry.attr.mode)  # a link has no rights
        self._cloned.ino = await self._make(parent, entry, closed=closed)
        await self._submit()  # whether the name is free shows now
        if stat.S_ISDIR(attr.mode):
            await self._tree(source, self._cloned.ino)
        for op in reversed(self._finishing):
            await self._add(op)
        await self._submit()
        if closed:
            await self._open(entry, place)
        return self._cloned

    async def _attr(self, ino: int, gone: str) -> api.Attr:
        """STALE with these words where it was removed: its number says nothing to a person."""
        (result,) = await self._read([api.GetAttr(ino)])
        if (attr := _attr_of(result)) is None:
            raise FsError(Code.STALE, gone)
        return attr

    async def _open(self, top: _Entry, place: api.Attr) -> None:
        """Give the clone, which was made ``closed``, its rights. In one batch."""
        attr, ino = top.attr, self._cloned.ino
        for name, value in top.xattrs:
            if name == api.acl.ACCESS:
                await self._add(api.SetXattr(ino, name, value))
        if self._keeps(attr):
            await self._add(api.SetAttr(ino, attr.mode, attr.uid, attr.gid))
        else:
            handed = place.mode & stat.S_ISGID if stat.S_ISDIR(attr.mode) else 0
            await self._add(api.SetAttr(ino, attr.mode & ~_SETID | handed))
        await self._submit()

    def _keeps(self, attr: api.Attr) -> bool:
        """Whether the clone of this has its owner and group."""
        return self._user is None or self._user.may_be(attr)

    def _first_rights(self, attr: api.Attr, *, closed: bool) -> tuple[int, int, int]:
        """Mode, owner and group with which the clone of this is made."""
        user, mode, uid, gid = self._user, attr.mode, attr.uid, attr.gid
        if user is not None and not user.may_be(attr):
            mode, uid, gid = mode & ~_SETID, user.uid, user.gid
        if closed:
            mode, uid = mode & ~(stat.S_ISUID | stat.S_IRWXG | stat.S_IRWXO), user.uid if user else 0
        return mode, uid, gid

    async def _tree(self, source: int, target: int) -> None:
        waiting = deque([(source, target)])
        while waiting:
            source, target = waiting.popleft()
            after, end = b"", False
            while not end:
                (result,) = await self._read([api.ReadDir(source, after, PAGE_ENTRIES, True)])
                if _removed(result):  # since it was met: it was empty in the end
                    break
                page = expect(result, api.Entries)
                end = page.end or not page.entries
                for entry in await self._present(source, page.entries):
                    if entry.attr.ino == self._cloned.ino:
                        raise FsError(Code.INVALID, "the clone is inside its source: it would never be finished")
                    ino = await self._make(target, entry)
                    if stat.S_ISDIR(entry.attr.mode):
                        waiting.append((entry.attr.ino, ino))
                self._spent = len(self._held)
                if page.entries:
                    after = page.entries[-1].name

    async def _present(self, parent: int, entries: Sequence[api.DirEntry]) -> list[_Entry]:
        """What the names of a page mean. One whose inode has gone may have been replaced, and never missing."""
        found: list[_Entry] = []
        while entries:
            detailed = await self._details(entries)
            found += [entry for entry in detailed if not entry.gone]
            names = [entry.name for entry in detailed if entry.gone]
            now = [_attr_of(result) for result in await self._read([api.Lookup(parent, name) for name in names])]
            entries = [api.DirEntry(name, attr.ino, attr.mode, attr) for name, attr in zip(names, now) if attr]
        return found

    async def _details(self, entries: Sequence[api.DirEntry]) -> list[_Entry]:
        """Targets and extended attributes of a page, in two questions."""
        found = [_Entry(entry.name, entry.attr) for entry in entries if entry.attr is not None]
        queries: list[api.Query] = []
        for entry in found:
            queries.append(api.ListXattr(entry.attr.ino))
            if stat.S_ISLNK(entry.attr.mode):
                queries.append(api.ReadLink(entry.attr.ino))
        results = deque(await self._read(queries))
        values: list[tuple[_Entry, bytes]] = []
        for entry in found:
            names = results.popleft()
            target = results.popleft() if stat.S_ISLNK(entry.attr.mode) else None
            if _removed(names) or _removed(target) or not await self._hold(entry.attr):
                entry.gone = True  # removed since the page was read
                continue
            entry.target = expect(target, api.Target).target if target is not None else b""
            values.extend((entry, name) for name in expect(names, api.Names).names)
        answers = await self._read([api.GetXattr(entry.attr.ino, name) for entry, name in values])
        for (entry, name), answer in zip(values, answers):
            if isinstance(answer, api.Value):
                entry.xattrs.append((name, answer.value))
        return found

    async def _hold(self, attr: api.Attr) -> bool:
        """False: it was removed, and this session has let go of it already."""
        try:
            if stat.S_ISREG(attr.mode):
                self._held.append(await self._holds.enter(attr.ino))
        except FsError as error:
            if error.code is not Code.STALE:
                raise
            return False
        return True

    def _let_go(self, count: int) -> None:
        self._spent = 0
        for _ in range(count):
            self._holds.leave(self._held.popleft())

    async def _read(self, queries: Sequence[api.Query]) -> list[api.Result]:
        results: list[api.Result] = []
        while len(results) < len(queries):
            answer = await self._session.read(*queries[len(results) :][:BATCH_OPS_MAX])
            results += before_overload(answer)  # the rest is asked for again
        return results

    async def _make(self, parent: int, entry: _Entry, *, closed: bool = False) -> int:
        """Add what makes one entry to the batch; return its inode number. ``closed``: it is only for who clones."""
        attr = entry.attr
        linked = self._linked.get(attr.ino)
        if linked is not None:
            await self._add(api.Link(linked, parent, entry.name))
            return linked
        ino = await self._ino()
        user = self._user
        if user is not None and (stat.S_ISBLK(attr.mode) or stat.S_ISCHR(attr.mode)):
            raise FsError(Code.PERMISSION, f"{entry.name.decode(errors='replace')} is a device")
        kept = self._keeps(attr) and not closed
        mode, uid, gid = self._first_rights(attr, closed=closed)
        await self._add(api.Make(parent, entry.name, mode, uid, gid, attr.rdev, target=entry.target, ino=ino))
        if closed:  # its place may be another user's, and have got a list just now
            await self._disinherit(ino, mode)
        elif parent in self._handing and not stat.S_ISLNK(mode):
            await self._disinherit(ino, mode)
            await self._add(api.SetAttr(ino, mode=mode))
        if attr.flags & api.ATTR_DEFAULT_ACL:
            self._handing.add(ino)
        if stat.S_ISREG(attr.mode):
            parts = max(-(-attr.stored // RANGE_BYTES), 1)  # holes cost nothing, however large
            cost_bytes = min(attr.size, SPARSE_COST * attr.stored)
            step = -(-attr.size // (parts * RANGE_BYTES)) * RANGE_BYTES
            for offset in range(0, attr.size, step or 1):
                length = min(step, FILE_BYTES_MAX - offset)
                await self._add(api.CloneRange(attr.ino, offset, ino, offset, length), cost_bytes // parts)
        for name, value in entry.xattrs:
            if (user is None or not name.startswith(_PRIVILEGED)) and not (closed and name == api.acl.ACCESS):
                await self._add(api.SetXattr(ino, name, value), VALUE_COST * len(value))
        times = api.SetAttr(ino, atime_ns=attr.atime_ns, mtime_ns=attr.mtime_ns)
        if stat.S_ISDIR(attr.mode):
            self._cloned.directories += 1
            owners = {"mode": attr.mode, "uid": attr.uid, "gid": attr.gid} if kept else {}
            self._finishing.append(msgspec.structs.replace(times, **owners))
            return ino
        self._cloned.files += 1
        self._cloned.bytes += attr.size if stat.S_ISREG(attr.mode) else 0
        if kept and not stat.S_ISLNK(attr.mode):
            times = msgspec.structs.replace(times, mode=attr.mode)
        await self._add(msgspec.structs.replace(times, uid=attr.uid, gid=attr.gid) if kept else times)
        if attr.nlink > 1:
            self._linked[attr.ino] = ino
        return ino

    async def _disinherit(self, ino: int, mode: int) -> None:
        """Take the lists that a directory has handed down: they might let in somebody whom the original keeps out."""
        await self._add(api.SetXattr(ino, api.acl.ACCESS, b""))
        if stat.S_ISDIR(mode):
            await self._add(api.SetXattr(ino, api.acl.DEFAULT, b""))

    async def _ino(self) -> int:
        if not self._inos:
            op = api.AllocateInos(INOS_AT_ONCE)
            given = await self._session.change(op, api.InoRange, incarnation=self._incarnation)
            self._inos.extend(range(given.first, given.first + given.count))
        return self._inos.popleft()

    async def _add(self, op: api.Op, size_bytes: int = 0) -> None:
        if self._ops and (len(self._ops) >= BATCH_OPS_MAX or self._ops_bytes + size_bytes > BATCH_BYTES_MAX):
            await self._submit()
        self._ops.append(op)
        self._ops_bytes += size_bytes

    async def _submit(self) -> None:
        """Execute the batch in order; a part that is too large for one entry is cut and goes on in the next."""
        ops, self._ops, self._ops_bytes = self._ops, [], 0
        deadline = trio.current_time() + STEP_TIMEOUT_S
        singly = False  # each part of a range that was cut may be as much as one entry should do
        while ops:
            singly = singly and isinstance(ops[0], api.CloneRange)
            now = ops[:1] if singly else ops
            results = await self._session.submit(*now, stop_on_error=True, incarnation=self._incarnation)
            done = next((at for at, result in enumerate(results) if isinstance(result, api.Failed)), len(results))
            ops = ops[done:]
            if done:
                deadline = trio.current_time() + STEP_TIMEOUT_S
            if done < len(results):
                if done:
                    self._told(self._cloned)  # the name is there, whatever becomes of the rest
                failed = expect(results[done], api.Failed)
                ops = await self._again(ops, failed, deadline)
                singly |= failed.code == Code.TOO_BIG
        self._let_go(self._spent)
        self._told(self._cloned)

    async def _again(self, ops: list[api.Op], failed: api.Failed, deadline: float) -> list[api.Op]:
        """What to do after an operation failed: the same later, in smaller parts, without it, or not at all."""
        first = ops[0]
        if failed.code == Code.OVERLOADED and trio.current_time() < deadline:
            await trio.sleep(PAUSE_S)
            return ops
        if isinstance(first, api.CloneRange):
            if failed.code == Code.TOO_BIG and first.length > BLOCK_BYTES_MAX:
                return [*_halves(first), *ops[1:]]
            if failed.code in (Code.STALE, Code.NOT_FOUND):
                raise FsError(Code.STALE, "a file was removed while it was cloned")
        if _removed(failed):  # all other operations are about what is made here
            top = isinstance(first, api.Make) and self._cloned.ino in (0, first.ino)
            raise FsError(Code.STALE, _PLACE_GONE if top else _CLONE_GONE)
        raise_failed(failed)


@dataclass(slots=True)
class _Entry:
    """One entry of a directory with all that makes it."""

    name: bytes
    attr: api.Attr
    target: bytes = b""
    xattrs: list[tuple[bytes, bytes]] = field(default_factory=list)
    gone: bool = False


def _halves(op: api.CloneRange) -> tuple[api.CloneRange, api.CloneRange]:
    chunks = -(-op.length // BLOCK_BYTES_MAX)
    length = (chunks + 1) // 2 * BLOCK_BYTES_MAX
    rest = api.CloneRange(
        op.source, op.source_offset + length, op.target, op.target_offset + length, op.length - length
    )
    return msgspec.structs.replace(op, length=length), rest


def _removed(result: Optional[api.Result]) -> bool:
    return isinstance(result, api.Failed) and result.code in (Code.STALE, Code.NOT_FOUND)


def _attr_of(result: api.Result) -> Optional[api.Attr]:
    """Of what a look-up has found."""
    return None if _removed(result) else expect(result, api.AttrResult).attr
