"""Changes of names and attributes that this mount makes by itself, under exclusive leases. Pure but for its clock.

Each method here executes one operation on the facts, with the very outcome that the service's apply will have: same
checks, same attributes, same versions. It returns None, and has changed nothing, where that cannot be told from what is
known and owned; then the caller asks the service. What was done is in the journal when a method returns.

The mirror of ``metadata.state.names`` and ``attributes``; a test compares the two on random operations.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Sequence
from typing import Optional

from msgspec.structs import replace

from fusefs.client.askers import see_through
from fusefs.client.batching import SAME, Growth
from fusefs.client.facts import ABSENT, NO_END, Layout, Record, extents_in
from fusefs.client.journal import Journal
from fusefs.client.leases import Leases
from fusefs.client.marks import Marks
from metadata import api
from metadata.api import Attr, Extent, acl
from metadata.extents import CHUNK, clip, covered, erase
from node.wire.errors import Code, FsError
from node.wire.limits import LINKS_MAX, MOVED_NAMES_MAX, NAME_BYTES_MAX, XATTR_NAME_BYTES_MAX, XATTRS_BYTES_MAX
from node.wire.types import NUL, SLASH

Run = tuple[int, int]  # bytes of a file: from, to

_TIME_MAX = (1 << 63) - 1
_PERMISSIONS = 0o7777
_ONE_MORE = Growth(files=1)
CLONED_MAX = 64  # extents; as many of each operation of a batch are not too much for the service
XATTR_BYTES_MAX = 4096  # as long may a symbolic link be; larger values would make large entries of the log
ERASED_MAX = 48  # extents in the chunks that a cut or a hole meets; the service can always erase so many in one batch
COUNTED_MAX = 1024  # extents and runs; beyond, what is stored is told when it is there


class Local:
    """Executes operations on owned inodes. ``now_ns`` stamps them. With ``sync_names`` none that changes a name."""

    def __init__(
        self, leases: Leases, journal: Journal, edits: Marks, now_s: Callable[[], float], now_ns: Callable[[], int],
        sync_names: bool,
    ) -> None:
        self._sync_names = sync_names
        self._leases = leases
        self._facts = leases.facts
        self._journal = journal
        self._edits = edits
        self._now_s = now_s
        self._now_ns = now_ns
        self.done = 0
        self.changing: Callable[[int], bool] = lambda ino: False  # the service changes its data, nobody knows yet how

    # --- what is owned ------------------------------------------------------------------------------------------

    def owned(self, ino: int) -> Optional[Record]:
        """What is known of an inode that may be changed here; None: ask the service."""
        return self._leases.owned(ino, self._now_s()) if self._journal.open else None

    def _settled(self, ino: int) -> Optional[Record]:
        """The same where it is known what the inode will be: what is made of it here is told from then on."""
        return None if self.changing(ino) else self.owned(ino)

    def _directory(self, ino: int) -> Optional[Record]:
        record = None if self._sync_names else self.owned(ino)
        if record is None or record.attr is None or not stat.S_ISDIR(record.attr.mode) or not record.attr.nlink:
            return None
        return record

    @staticmethod
    def _child(directory: Record, name: bytes) -> Optional[int]:
        """What a name means, ABSENT where there is none; None: not known."""
        return directory.names.get(name, ABSENT if directory.complete else None)

    def _tree(self, top: int) -> Optional[list[int]]:
        """A directory and all directories below it; None unless they are few, known and owned. Then nobody else moves
        anything into them before the journal has arrived, so nobody closes a cycle with a move of ``top``."""
        tree, found, left = [], [top], MOVED_NAMES_MAX
        while found:
            tree.append(found.pop())
            record = self.owned(tree[-1])
            if record is None or record.attr is None:
                return None
            if count := record.attr.nlink - 2:
                left -= len(record.names)
                if left < 0:
                    return None
                below = [attr.ino for attr in self._facts.attrs(record.names.values()) if stat.S_ISDIR(attr.mode)]
                if len(below) != count:
                    return None
                found += below
        return tree

    # --- operations ---------------------------------------------------------------------------------------------

    def make(self, op: api.Make) -> Optional[api.Made]:
        """Create a name, with a number from the session's range. Raises EXISTS."""
        parent = self._directory(op.parent)
        known = None if parent is None else self._child(parent, op.name)
        if parent is None or known is None or not _plain(op.name):
            return None
        assert parent.attr is not None
        if known != ABSENT:
            return self._existing(op, parent.attr, known)
        mode = op.mode & ~(op.umask & 0o777)
        lists: dict[bytes, bytes] = {}
        if parent.attr.flags & api.ATTR_DEFAULT_ACL and not stat.S_ISLNK(mode):
            default = parent.xattrs.get(acl.DEFAULT)
            if default is None or len(default) > XATTR_BYTES_MAX:
                return None
            mode, lists = acl.handed_down(default, op.mode)
        ino = self._journal.take_ino()
        if not ino:
            return None
        now = self._now_ns()
        attr = _fresh(op, ino, mode, sum(map(acl.FLAGS.__getitem__, lists)) if lists else 0, parent.attr, now)
        self._name(parent, op.parent, op.name, ino, subdirectories=int(stat.S_ISDIR(op.mode)), entries=1, now=now)
        self._facts.made(attr, op.target, lists)
        self._record(replace(op, ino=ino), now, op.parent, ino, growth=_ONE_MORE)
        return api.Made(attr, False, parent.attr)

    def _existing(self, op: api.Make, parent: Attr, ino: int) -> Optional[api.Made]:
        if op.exclusive or not stat.S_ISREG(op.mode):
            raise FsError(Code.EXISTS, repr(op.name))
        attr = self._leases.attr(ino, self._now_s())
        if attr is None:
            return None
        if stat.S_ISDIR(attr.mode):
            raise FsError(Code.IS_DIRECTORY, repr(op.name))
        return api.Made(attr, True, parent)

    def link(self, op: api.Link) -> Optional[api.AttrResult]:
        """Give a file another name. Raises EXISTS, TOO_MANY_LINKS."""
        parent, record = self._directory(op.parent), self._settled(op.ino)
        known = None if parent is None else self._child(parent, op.name)
        if record is None or record.attr is None or known is None or not _plain(op.name):
            return None
        if stat.S_ISDIR(record.attr.mode) or not record.attr.nlink:
            return None
        if known != ABSENT:
            raise FsError(Code.EXISTS, repr(op.name))
        if record.attr.nlink >= LINKS_MAX:
            raise FsError(Code.TOO_MANY_LINKS, f"inode {op.ino} has {record.attr.nlink} names")
        now = self._now_ns()
        attr = self._touch(record, now, nlink=record.attr.nlink + 1)
        assert parent is not None
        self._name(parent, op.parent, op.name, op.ino, entries=1, now=now)
        self._record(op, now, op.parent, op.ino)
        return api.AttrResult(attr)

    def remove(self, op: api.Remove) -> Optional[api.Removed]:
        """Take a name away. ``op.not_held`` says of the inode what it would to the service. Raises NOT_FOUND and the
        like."""
        parent = self._directory(op.parent)
        known = None if parent is None else self._child(parent, op.name)
        if parent is None or known is None or not _plain(op.name) or op.meant not in (0, known):
            return None
        if known == ABSENT:
            raise FsError(Code.NOT_FOUND, repr(op.name))
        record = self._settled(known)
        if record is None or record.attr is None:
            return None
        _check_sticky(parent, record.attr, op.owners)
        is_directory = stat.S_ISDIR(record.attr.mode)
        if op.directory and not is_directory:
            raise FsError(Code.NOT_DIRECTORY, repr(op.name))
        if not op.directory and is_directory:
            raise FsError(Code.IS_DIRECTORY, repr(op.name))
        if is_directory and record.attr.size:
            raise FsError(Code.NOT_EMPTY, repr(op.name))
        now = self._now_ns()
        self._name(parent, op.parent, op.name, ABSENT, subdirectories=-int(is_directory), entries=-1, now=now)
        attr = record.attr
        nlink, held = self._unname(known, record, known in op.not_held, now)
        self._record(op, now, op.parent, known, growth=_gone(attr, nlink, held))
        return api.Removed(known, nlink, held, parent.attr)

    def rename(self, op: api.Rename) -> Optional[api.Renamed]:
        """rename(2), but for exchanges. Raises EXISTS, NOT_FOUND, NOT_EMPTY and the like."""
        source, target = self._directory(op.parent), self._directory(op.new_parent)
        if source is None or target is None or op.flags not in (0, api.RENAME_NOREPLACE):
            return None
        ino, other = self._child(source, op.name), self._child(target, op.new_name)
        if ino is None or other is None or not _plain(op.name) or not _plain(op.new_name) or op.meant not in (0, other):
            return None
        if ino == ABSENT:
            raise FsError(Code.NOT_FOUND, repr(op.name))
        if other != ABSENT and op.flags & api.RENAME_NOREPLACE:
            raise FsError(Code.EXISTS, repr(op.new_name))
        if other == ino:
            return api.Renamed(ino)
        moved = self._settled(ino)
        victim = None if other == ABSENT else self._settled(other)
        if moved is None or moved.attr is None or (other != ABSENT and (victim is None or victim.attr is None)):
            return None
        is_directory = stat.S_ISDIR(moved.attr.mode)
        leaves = is_directory and op.parent != op.new_parent
        tree = self._tree(ino) if leaves else [ino]
        if tree is None or op.new_parent in tree:
            return None  # whether it would move below itself the service must say
        _check_sticky(source, moved.attr, op.owners)
        if victim is not None and victim.attr is not None:
            _check_sticky(target, victim.attr, op.owners)
            _check_replaced(op, is_directory, victim.attr)
        now = self._now_ns()
        replaced = int(victim is not None)
        gained = leaves - replaced * is_directory
        self._name(target, op.new_parent, op.new_name, ino, subdirectories=gained, entries=1 - replaced, now=now)
        if op.parent == op.new_parent:
            self._facts.put_name(op.parent, op.name, ABSENT)
            assert source.attr is not None
            source.attr = replace(source.attr, size=source.attr.size - 1)
        else:
            self._name(source, op.parent, op.name, ABSENT, subdirectories=-leaves, entries=-1, now=now)
        self._touch(moved, now)
        nlink, held, growth = 0, False, SAME
        if victim is not None and victim.attr is not None:
            attr = victim.attr
            nlink, held = self._unname(other, victim, other in op.not_held, now)
            growth = _gone(attr, nlink, held)
        self._record(op, now, op.parent, op.new_parent, *tree, *([other] if other else []), growth=growth)
        if is_directory:
            self._journal.moved()
        return api.Renamed(ino, other, nlink, held)

    def set_attr(self, op: api.SetAttr, gone: Sequence[Run] = ()) -> Optional[api.AttrResult]:
        """Change attributes. With a size in ``op``, what is dirty is in the journal; ``gone`` is what the file loses of
        that, in order."""
        record = self.owned(op.ino)
        if record is None or record.attr is None:
            return None
        acl.check_owned(op.ino, record.attr.uid, op.owner)
        if op == api.SetAttr(op.ino):
            return api.AttrResult(record.attr)
        attr, now = record.attr, self._now_ns()
        access = record.xattrs.get(acl.ACCESS)
        if op.mode is not None and attr.flags & api.ATTR_ACCESS_ACL and access is None:
            return None  # the list changes with it
        if op.size is not None and not stat.S_ISREG(attr.mode):
            return None
        resized = None if op.size is None else _resized(record, attr, op.size, gone)
        if op.size is not None and resized is None:
            return None
        changes: dict[str, int] = {}
        if op.size is not None and resized is not None:
            wanted = now if op.mtime_ns is None else _time(op.mtime_ns, now)
            changes["size"] = op.size
            changes["mtime_ns"] = min(max(wanted, attr.mtime_ns + 1), _TIME_MAX)
            changes["data_version"] = attr.data_version + 1
            changes["version"] = attr.version + 2
            changes["stored"] = resized[1]
        elif op.mtime_ns is not None:
            changes["mtime_ns"] = _time(op.mtime_ns, now)
        if op.atime_ns is not None:
            changes["atime_ns"] = _time(op.atime_ns, now)
        _own(attr, op, changes)
        ctime_ns = now
        if op.ctime_ns is not None and op.ctime_ns != api.TIME_NOW:
            before = attr.ctime_ns if op.size is None else now
            ctime_ns = max(before, _time(op.ctime_ns, now))
        changes.setdefault("version", attr.version + 1)
        growth = Growth(stored_bytes=changes.get("stored", attr.stored) - attr.stored)
        record.attr = attr = replace(attr, ctime_ns=ctime_ns, **changes)
        if op.mode is not None and access is not None:
            self._facts.put_xattr(op.ino, acl.ACCESS, acl.after_chmod(access, op.mode))
        if resized is not None and op.size is not None:
            self._facts.put_layout(op.ino, resized[0])
            self._facts.erase(op.ino, op.size, NO_END)
        self._record(op, now, op.ino, growth=growth)
        return api.AttrResult(attr)

    def punch(self, op: api.PunchHole, gone: Sequence[Run] = ()) -> Optional[api.AttrResult]:
        """Make a hole, where it is known what was there. As ``set_attr`` with a size."""
        record = self.owned(op.ino)
        if record is None or record.attr is None or op.offset < 0 or op.length < 1:
            return None
        left = _without(record, record.attr, op.offset, op.offset + op.length, gone)
        if left is None:
            return None
        if gone:  # whose commit would have told the size
            self.set_attr(api.SetAttr(op.ino, size=record.attr.size))
            left = replace(left[0], data_version=record.attr.data_version + 1), left[1]
        now, growth = self._now_ns(), Growth(stored_bytes=left[1] - record.attr.stored)
        record.attr = attr = _written(record.attr, record.attr.size, left[1], now, now)
        self._facts.put_layout(op.ino, left[0])
        self._facts.erase(op.ino, op.offset, op.offset + op.length)
        self._record(op, now, op.ino, growth=growth)
        return api.AttrResult(attr)

    def set_xattr(self, op: api.SetXattr) -> Optional[api.AttrResult]:
        """Set a small extended attribute. Raises EXISTS, NO_ATTRIBUTE, and as ``acl.after_set``."""
        record = self.owned(op.ino)
        if record is None or record.attr is None or not _plain_xattr(op.name) or len(op.value) > XATTR_BYTES_MAX:
            return None
        acl.check_owned(op.ino, record.attr.uid, op.owner)
        if op.name in acl.FLAGS:
            return None if op.flags else self._set_acl(op, record, record.attr)
        if op.flags not in (0, api.XATTR_CREATE, api.XATTR_REPLACE) or not _has_room(record):
            return None
        old = record.xattrs.get(op.name)
        if op.flags == api.XATTR_CREATE and old is not None:
            raise FsError(Code.EXISTS, repr(op.name))
        if op.flags == api.XATTR_REPLACE and old is None:
            raise FsError(Code.NO_ATTRIBUTE, repr(op.name))
        return self._put_xattr(op, record, op.value)

    def _set_acl(self, op: api.SetXattr, record: Record, attr: Attr) -> Optional[api.AttrResult]:
        mode, kept = acl.after_set(op.name, op.value, attr.mode, drop_setgid=op.drop_setgid)
        if kept and not _has_room(record):
            return None
        stored = kept or bool(attr.flags & acl.FLAGS[op.name])  # which the service counts as a change of its own
        record.attr = replace(attr, mode=mode, version=attr.version + stored)
        return self._put_xattr(op, record, op.value if kept else None)

    def remove_xattr(self, op: api.RemoveXattr) -> Optional[api.AttrResult]:
        """Take one away that is known to be there."""
        record = self.owned(op.ino)
        if record is None or record.attr is None or record.xattrs.get(op.name) is None:
            return None
        acl.check_owned(op.ino, record.attr.uid, op.owner)
        return self._put_xattr(op, record, None)

    def _put_xattr(self, op: api.SetXattr | api.RemoveXattr, record: Record, value: Optional[bytes]) -> api.AttrResult:
        assert record.attr is not None
        now, flag = self._now_ns(), acl.FLAGS.get(op.name, 0)
        if value is not None or op.name in record.xattrs:
            self._facts.put_xattr(op.ino, op.name, value)
        attr = self._touch(record, now, flags=record.attr.flags & ~flag | (0 if value is None else flag))
        self._record(op, now, op.ino)
        return api.AttrResult(attr)

    def data(self, ino: int, runs: Sequence[Run], mtime_ns: int) -> Optional[tuple[int, Optional[Growth]]]:
        """Dirty bytes of a file (``runs``: from, to, in order) are about to be committed by the journal: what is told
        of it from now on is what the commit will make of it. Returns the time of the commit, and what it adds where
        that is known; None where the inode is not owned."""
        record = self.owned(ino)
        if record is None or record.attr is None or not stat.S_ISREG(record.attr.mode):
            return None
        attr, time_ns = record.attr, self._facts.written_ns(ino, mtime_ns)
        assert time_ns is not None
        size = max(attr.size, runs[-1][1] if runs else 0)
        counted = _counted(record, runs)
        stored = _stored(record, runs, counted)
        record.attr = _written(attr, size, stored, mtime_ns, time_ns)
        if record.layout is not None:
            record.layout = replace(record.layout, data_version=attr.data_version + 1)
        self._leases.changed((ino,))
        return time_ns, Growth(stored_bytes=stored - attr.stored) if counted else None

    def clone(self, op: api.CloneRange) -> Optional[api.AttrResult]:
        """Share the blocks of a whole file with an empty one, where it is known which they are and they are few."""
        source, target = self._settled(op.source), self._settled(op.target)
        if source is None or target is None or not (source.layout and target.layout and source.attr and target.attr):
            return None
        attr, size, layout = target.attr, source.attr.size, source.layout
        extents = layout.extents
        if op.source_offset or op.target_offset or op.length < size or not size or len(extents) > CLONED_MAX:
            return None
        if layout.data_version != source.attr.data_version or layout.start or layout.end != NO_END:
            return None
        if attr.size or target.layout.extents or (extents and extents[-1].offset + extents[-1].length > size):
            return None
        now = self._now_ns()
        target.attr = _written(attr, size, sum([extent.length for extent in extents]), now, now)
        self._facts.put_layout(op.target, Layout(attr.data_version + 1, 0, NO_END, extents))
        self._record(op, now, op.target, op.source, growth=Growth(stored_bytes=target.attr.stored - attr.stored))
        return api.AttrResult(target.attr)

    # --- parts --------------------------------------------------------------------------------------------------

    def _touch(self, record: Record, now: int, **changes: int) -> Attr:
        assert record.attr is not None
        record.attr = replace(record.attr, ctime_ns=now, version=record.attr.version + 1, **changes)
        return record.attr

    def _name(
        self,
        record: Record,
        parent: int,
        name: bytes,
        ino: int,
        *,
        entries: int,
        now: int,
        subdirectories: int = 0,
    ) -> None:
        """A name of an owned directory means something else."""
        attr = record.attr
        assert attr is not None
        self._journal.base(parent, attr.data_version)
        record.attr = replace(
            attr,
            nlink=attr.nlink + subdirectories,
            size=attr.size + entries,
            mtime_ns=now,
            ctime_ns=now,
            version=attr.version + 1,
            data_version=attr.data_version + 1,
        )
        self._facts.put_name(parent, name, ino)

    def _unname(self, ino: int, record: Record, vouched: bool, now: int) -> tuple[int, bool]:
        """An inode loses a name; returns how many it has left, and whether this session still holds it."""
        assert record.attr is not None
        nlink = 0 if stat.S_ISDIR(record.attr.mode) else record.attr.nlink - 1
        self._touch(record, now, nlink=nlink)
        if not nlink and vouched:
            self._facts.drop(ino)
        return nlink, not nlink and not vouched

    def _record(self, op: api.Op, now: int, *inos: int, growth: Growth = SAME) -> None:
        see_through()  # not for all that enters the journal: whoever finds a lease over hands locks over
        self.done += 1
        self._leases.changed(inos)
        self._facts.worked(inos)
        self._edits.note(inos, self._journal.newest + 1)
        self._journal.add(op, now, inos, growth)


def _gone(attr: Attr, nlink: int, held: bool) -> Growth:
    """What goes with a name."""
    return SAME if nlink or held else Growth(-1, -attr.stored)


def _written(attr: Attr, size: int, stored: int, mtime_ns: int, ctime_ns: int) -> Attr:
    """The attributes of a file after one change of its data."""
    return replace(
        attr,
        size=size,
        stored=stored,
        mtime_ns=min(max(mtime_ns, attr.mtime_ns + 1), _TIME_MAX),
        ctime_ns=ctime_ns,
        version=attr.version + 1,
        data_version=attr.data_version + 1,
    )


def _counted(record: Record, runs: Sequence[Run]) -> bool:
    """Whether it is known where all bytes of a file are, and they are few pieces with these."""
    layout = record.layout
    whole = layout is not None and not layout.start and layout.end == NO_END
    return whole and layout is not None and len(layout.extents) + len(runs) <= COUNTED_MAX


def _stored(record: Record, runs: Sequence[Run], counted: bool) -> int:
    """How many bytes of a file are stored when these are written. Where they are not ``counted``, as if these were new,
    which they mostly are; the service will say."""
    assert record.attr is not None
    layout = record.layout
    if layout is None or not counted:
        size = max(record.attr.size, runs[-1][1] if runs else 0)
        return min(record.attr.stored + sum(stop - start for start, stop in runs), max(size, record.attr.stored))
    if not layout.extents:
        return sum([stop - start for start, stop in runs])
    near = extents_in(layout.extents, runs[0][0], runs[-1][1]) if runs else ()
    return covered(layout.extents) - covered(near) + _covered(near, runs)


def _covered(extents: Sequence[Extent], runs: Sequence[Run]) -> int:
    """How many bytes extents and runs cover together."""
    if not runs:
        return covered(extents)
    stored = end = 0
    for start, stop in sorted([*runs, *[(extent.offset, extent.offset + extent.length) for extent in extents]]):
        stored += max(stop - max(start, end), 0)
        end = max(end, stop)
    return stored


def _resized(
    record: Record, attr: Attr, size: int, gone: Sequence[Run]
) -> Optional[tuple[Optional[Layout], int]]:
    """Where the data of a file will be that gets this size, as far as that is known, and how much of it is stored then;
    None: this is not known."""
    if not size:
        return Layout(attr.data_version + 1, 0, NO_END, ()), 0
    if size < attr.size:
        return _without(record, attr, size, NO_END, gone)
    layout = record.layout
    return None if layout is None else replace(layout, data_version=attr.data_version + 1), attr.stored


def _without(
    record: Record, attr: Attr, low: int, high: int, gone: Sequence[Run]
) -> Optional[tuple[Layout, int]]:
    """The same where [low, high) is erased. None also where so much is there that the service may have to do it bit by
    bit, or where it is not known what is there."""
    layout, first, end = record.layout, low - low % CHUNK, min(-(-high // CHUNK) * CHUNK, NO_END)
    if layout is None or first < layout.start or end > layout.end:
        return None
    if len(extents_in(layout.extents, first, end)) > ERASED_MAX:
        return None
    left = replace(layout, data_version=attr.data_version + 1, extents=tuple(erase(layout.extents, low, high)))
    return left, max(attr.stored - _covered(clip(layout.extents, low, high), gone), 0)


def _plain(name: bytes) -> bool:
    return 0 < len(name) <= NAME_BYTES_MAX and name not in (b".", b"..") and SLASH not in name and NUL not in name


def _plain_xattr(name: bytes) -> bool:
    return 0 < len(name) <= XATTR_NAME_BYTES_MAX and NUL not in name


def _has_room(record: Record) -> bool:
    """Whether all extended attributes are known, and the service certainly takes one more."""
    taken = sum(len(name) + len(value) for name, value in record.xattrs.items() if value is not None)
    return record.xattrs_complete and taken <= XATTRS_BYTES_MAX - 2 * XATTR_BYTES_MAX


def _fresh(op: api.Make, ino: int, mode: int, flags: int, parent: Attr, now: int) -> Attr:
    """The attributes of a new inode; a directory with the setgid bit hands down its group."""
    gid = op.gid
    is_directory = stat.S_ISDIR(mode)
    if parent.mode & stat.S_ISGID:
        gid = parent.gid
        if is_directory:
            mode |= stat.S_ISGID
    return Attr(
        ino=ino,
        mode=mode,
        nlink=2 if is_directory else 1,
        uid=op.uid,
        gid=gid,
        rdev=op.rdev if stat.S_ISCHR(mode) or stat.S_ISBLK(mode) else 0,
        size=len(op.target),
        stored=0,
        atime_ns=now,
        mtime_ns=now,
        ctime_ns=now,
        btime_ns=now,
        version=1,
        data_version=1,
        flags=flags,
    )


def _check_replaced(op: api.Rename, is_directory: bool, victim: Attr) -> None:
    if is_directory and not stat.S_ISDIR(victim.mode):
        raise FsError(Code.NOT_DIRECTORY, repr(op.new_name))
    if not is_directory and stat.S_ISDIR(victim.mode):
        raise FsError(Code.IS_DIRECTORY, repr(op.new_name))
    if is_directory and victim.size:
        raise FsError(Code.NOT_EMPTY, repr(op.new_name))


def _check_sticky(parent: Record, attr: Attr, owners: tuple[int, ...]) -> None:
    assert parent.attr is not None
    if owners and parent.attr.mode & stat.S_ISVTX and parent.attr.uid not in owners and attr.uid not in owners:
        raise FsError(Code.PERMISSION, f"inode {attr.ino} belongs to another user")


def _own(attr: Attr, op: api.SetAttr, changes: dict[str, int]) -> None:
    """Mode and owners. A file that changes hands loses setuid and setgid unless a mode is set with it."""
    mode = attr.mode
    if op.mode is not None:
        changes["mode"] = stat.S_IFMT(mode) | (op.mode & _PERMISSIONS)
    elif (op.uid is not None or op.gid is not None or op.drop_setid) and not stat.S_ISDIR(mode):
        mode &= ~stat.S_ISUID
        if mode & stat.S_IXGRP or op.drop_setgid:
            mode &= ~stat.S_ISGID
        changes["mode"] = mode
    if op.uid is not None:
        changes["uid"] = op.uid
    if op.gid is not None:
        changes["gid"] = op.gid


def _time(asked_ns: int, now: int) -> int:
    return now if asked_ns == api.TIME_NOW else min(max(asked_ns, 1 - (1 << 63)), _TIME_MAX)
