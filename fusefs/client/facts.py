"""What this mount knows of inodes, by the right of its leases. Pure; bounded by bytes: the least recently used goes.

One record holds all that is known of an inode, so a recall is the removal of one record. That something is not here
means only that it is not known: whoever asks has to ask the service. Whether something may be put here, and whether
what is here may be believed now, is decided by ``fusefs.client.leases``.

The names of a recalled directory are *shelved*: nothing is answered from them, but once the service has said which were
changed since, and has granted a lease with that, they are known again. A change by another mount then costs one small
question, however large the directory is. Nor need the files be asked for to list it: their types never change, so
those of the last that were recalled or have come are remembered without a lease.
"""

from __future__ import annotations

import stat
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Optional

from msgspec import Struct
from msgspec.structs import replace

from fusefs.client.files import File
from metadata.api import Attr, AttrResult, Changes, Commit, Committed, Extent, Op, PunchHole, Result, SetAttr, Xattrs
from metadata.extents import amend, erase, meeting
from node.wire.limits import LEASES_UNUSED_MAX, LEASES_USED_MAX

NO_END = 1 << 63
ABSENT = 0  # instead of an inode number: there is no such name

_RECORD_BYTES = 700
_NAME_BYTES = 130
_EXTENT_BYTES = 220
_TABLE_BYTES, _SLOT_BYTES = 512, 160  # more than a dict takes, and each entry in it, just after it has grown
_LISTED_BYTES = _RECORD_BYTES + _NAME_BYTES + 32
FILLED_SHARE = 0.75  # of all, by one directory that nobody has asked to list
TYPES_MAX = 16_384  # inodes
SKETCHES_MAX = 32  # in a page of a listing: should the files be looked at after all, each may cost a question
BUSY = 3  # changes; more than it takes to replace a file, or what is in it
INSPECTED_FIRST, INSPECTED = 3, 8  # listings: the first ones, and those after somebody has looked at a file
OVERLAID_MAX = 16_384  # extents of a file; with more it costs less to ask where its data is


class Layout(Struct, frozen=True, gc=False):
    """All extents of a file that meet [start, end), of one version of its data."""

    data_version: int
    start: int
    end: int
    extents: tuple[Extent, ...]


class Record(Struct, eq=False, gc=False):
    """What is known of one inode. None: not known."""

    attr: Optional[Attr] = None
    names: dict[bytes, int] = {}  # of a directory; ABSENT where there is no such name
    complete: bool = False  # a name that is not in ``names`` does not exist
    shown: bool = False  # its names were read out
    inspected: int = INSPECTED_FIRST  # for so many more listings it is assumed that the files are looked at
    missed: bytes = b""  # the name that was asked for last and is not there
    sought: bytes = b""  # the same that is there
    since: int = 0  # what is known of each name was true at this data version, or at a later one; 0: not known
    layout: Optional[Layout] = None
    target: Optional[bytes] = None
    xattrs: dict[bytes, Optional[bytes]] = {}  # None: the file has no such attribute
    xattrs_complete: bool = False
    weight: int = _RECORD_BYTES
    listed: Optional[bytes] = None  # all names up to this one are in ``names``, or absent
    exclusive: bool = False  # nobody else sees or changes the inode before we are asked
    owned_at: int = 0  # since when, in the order of what happens here; names that were changed here since are known
    changes: int = 0  # that were made here since then
    unlocked: bool = False  # nobody had a lock on it when it was leased exclusively, so we decide about its locks
    delegated: bool = False  # no other mount gets an exclusive lock of it before we are asked
    order: Optional[list[bytes]] = None  # of ``ordered``, since the names changed last

    @property
    def busy(self) -> bool:
        """Whether its exclusive lease has saved more than a recall costs."""
        return self.exclusive and self.changes >= BUSY

    def ordered(self) -> list[bytes]:
        """The names that exist, in order."""
        if self.order is None:
            self.order = sorted(name for name, ino in self.names.items() if ino)
        return self.order


def sketch(ino: int, mode: int) -> Attr:
    """Stands for attributes of which only number and type are known. No others have the version 0."""
    return Attr(ino, stat.S_IFMT(mode), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0)


class Facts:
    """Records by inode number; those that are shelved by its negative, so that they age and count like all others."""

    def __init__(self, bytes_max: int) -> None:
        self._records: OrderedDict[int, Record] = OrderedDict()
        self._types: OrderedDict[int, int] = OrderedDict()  # modes, the oldest first
        self._erased: dict[int, deque[tuple[int, int]]] = {}  # in files, by what the journal has still to bring
        self.bytes_max = bytes_max
        self.listed_max = min(bytes_max // _LISTED_BYTES, LEASES_USED_MAX)  # names that fit with their attributes
        self._unused: list[int] = []  # evicted since ``on_unused`` was told last
        self.on_unused: Callable[[tuple[int, ...]], None] = lambda inos: None
        self.file: Callable[[int], Optional[File]] = lambda ino: None  # ``Files.get``
        self.bytes = 0
        self.evicted = 0

    def __len__(self) -> int:
        return len(self._records)

    def __contains__(self, ino: int) -> bool:
        return ino in self._records

    def find(self, ino: int) -> Optional[Record]:
        """What is known of an inode, which is used now."""
        record = self._records.get(ino)
        if record is not None:
            self._records.move_to_end(ino)
        return record

    def peek(self, ino: int) -> Optional[Record]:
        """What is known of an inode, without using it."""
        return self._records.get(ino)

    def size(self, ino: int) -> Optional[int]:
        """How many names a directory has, where that is known."""
        record = self._records.get(ino)
        return None if record is None or record.attr is None else record.attr.size

    def fit(self, names: int, length: int, *, plus: bool) -> bool:
        """Whether so many names of this length, ``plus`` their attributes, leave room for other things."""
        if plus and names > FILLED_SHARE * LEASES_USED_MAX:
            return False
        return names * (_NAME_BYTES + length + plus * _RECORD_BYTES) <= FILLED_SHARE * self.bytes_max

    def listed_until(self, ino: int) -> bytes:
        """Up to which name all of a directory are known, if not to its end; empty: none."""
        record = self._records.get(ino)
        return (record and record.listed) or b""

    def attrs(self, inos: Iterable[int]) -> list[Attr]:
        """The attributes that are known of these, without using them."""
        return [record.attr for record in map(self._records.get, inos) if record and record.attr]

    def sketches(self, inos: Iterable[int]) -> list[Attr]:
        """The same, with a ``sketch`` for a few of which the type alone is known."""
        found, left = [], SKETCHES_MAX
        for ino in inos:
            if (record := self._records.get(ino)) and record.attr:
                found.append(record.attr)
            elif left and (mode := self._types.get(ino)):
                found.append(sketch(ino, mode))
                left -= 1
        return found

    def _note_type(self, ino: int, mode: int) -> None:
        self._types[ino] = mode
        if len(self._types) > TYPES_MAX:
            self._types.popitem(last=False)

    def take(self, ino: int) -> Record:
        """The record of an inode, a new one where there is none."""
        record = self._records.get(ino)
        if record is None:
            return self._add(ino, Record())
        self._records.move_to_end(ino)
        return record

    def _add(self, ino: int, record: Record) -> Record:
        self._records[ino] = record
        self.bytes += record.weight
        if self.bytes > self.bytes_max or len(self._records) > LEASES_USED_MAX:
            self._evict()
        return record

    def relieve(self, ino: int) -> None:
        """Forget a directory of which so many single names were asked for that they take more than there is for all."""
        record = self._records.get(ino)
        if record is not None and not record.complete and record.weight > self.bytes_max:
            self.drop(ino)

    def drop(self, ino: int) -> None:
        """Forget an inode, also what is shelved."""
        self._pop(ino)
        self._pop(-ino)

    def _pop(self, key: int) -> Optional[Record]:
        record = self._records.pop(key, None)
        if record is not None:
            self.bytes -= record.weight
        return record

    def worked(self, inos: Iterable[int], times: int = 1) -> None:
        """These are changed here, which would else have taken an entry of the log each time."""
        for ino in inos:
            record = self.peek(ino)
            if record is not None:
                record.changes += times

    def busy(self, inos: Iterable[int]) -> tuple[int, ...]:
        """Those that are ``Record.busy``."""
        return tuple([ino for ino in inos if (record := self.peek(ino)) is not None and record.busy])

    def changes(self, inos: Iterable[int]) -> tuple[tuple[int, int], ...]:
        """Those that were changed here under the exclusive lease that they have, each with how often."""
        records = [(ino, self.peek(ino)) for ino in inos]
        return tuple([(ino, one.changes) for ino, one in records if one and one.exclusive and one.changes])

    def recall(self, ino: int) -> None:
        """Forget an inode that others want to see; but for its ctime, which what is still to be brought must keep."""
        record = self._records.get(ino)
        self.shelve(ino)
        if record is not None:
            self._promised(ino, record)
            if record.attr is not None:
                self._note_type(ino, record.attr.mode)

    def _promised(self, ino: int, record: Record) -> None:
        """Only a file that is open or dirty can be committed before its attributes are known again."""
        file = self.file(ino)
        if file is not None and record.attr is not None and (record.exclusive or file.private):
            file.ctime_ns = record.attr.ctime_ns

    def clear(self) -> None:
        """Forget all inodes, but for their ctimes as in ``recall``."""
        for ino, record in self._records.items():
            self._promised(ino, record)
        self._records.clear()
        self.bytes = 0

    def written_ns(self, ino: int, mtime_ns: int) -> Optional[int]:
        """The ctime that a commit gives a file whose bytes nobody else has seen: that of the last write, as stat(2) has
        said since, unless its attributes were changed later. None: not known. Who compares ctime, as git and tar do,
        must not find a change that no program has made."""
        record = self._records.get(ino)
        if record is not None and record.attr is not None:
            return max(mtime_ns, record.attr.ctime_ns)
        file = self.file(ino)
        return None if file is None or file.ctime_ns is None else max(mtime_ns, file.ctime_ns)

    def times_ns(self, ops: Sequence[Op]) -> tuple[int, ...]:
        """``written_ns`` for each of these commits; empty where one is not known, or other changes are among them."""
        times = [self.written_ns(op.ino, op.mtime_ns) for op in ops if isinstance(op, Commit)]
        known = tuple([time_ns for time_ns in times if time_ns is not None])
        return known if len(known) == len(ops) else ()

    # --- directories that others change ---------------------------------------------------------------------------

    def shelve(self, ino: int) -> None:
        """Forget an inode, but keep the names in it to be revised, unless more are kept already."""
        record = self._records.get(ino)
        if record is not None and record.since and (record.names or record.complete):
            older = self._records.get(-ino)
            if older is None or record.complete or len(record.names) > len(older.names):
                self.drop_xattrs(ino)
                self._pop(-ino)
                shelved = self._records[-ino] = Record()
                self.bytes += shelved.weight
                shelved.since = record.attr.data_version if record.exclusive and record.attr else record.since
                _hand_over(record, shelved)
        self._pop(ino)

    def shelved(self, ino: int) -> int:
        """The data version since which the changes of a directory are needed; 0: nothing of it is shelved."""
        shelved = self._records.get(-ino)
        return 0 if shelved is None else shelved.since

    def revise(self, ino: int, since: int, changes: Result, *, leased: bool) -> None:
        """The service has said what was changed ``since``. ``leased``: it is still so, and we are told before it is
        not; else the names stay shelved, and fewer changes are needed next time."""
        shelved = self._records.get(-ino)
        if not isinstance(changes, Changes):
            self._pop(-ino)
        elif shelved is not None and since <= shelved.since <= changes.attr.data_version:
            for name, child in changes.names:
                self.put_name(-ino, name, child)
            for (_, child), mode in zip(changes.names, changes.types):
                self._note_type(child, mode)
            shelved.since = changes.attr.data_version
            if leased:
                self._restore(ino, shelved)

    def _restore(self, ino: int, shelved: Record) -> None:
        self._pop(-ino)
        record = self.take(ino)
        if not record.complete:
            newer = list(record.names.items())
            self._empty(record)
            self.bytes += shelved.weight - _RECORD_BYTES
            _hand_over(shelved, record)
            for name, child in newer:
                self.put_name(ino, name, child)
            self._evict()

    # --- filling ------------------------------------------------------------------------------------------------

    def put_attr(self, attr: Attr, *, bare: bool = False, xattrs: Xattrs = (), granted: bool = True) -> None:
        """Attributes, unless newer ones are known. ``bare``, ``xattrs``: as in DirEntry. Not ``granted``: a recall may
        be on its way, so they may count changes of names that are not known here."""
        record = self.take(attr.ino)
        if record.attr is None or attr.version >= record.attr.version:
            record.attr = attr
            if (bare or xattrs) and not record.xattrs_complete:
                record.xattrs_complete = True
                for name, value in xattrs:
                    self.put_xattr(attr.ino, name, value)
            if granted:
                record.since = attr.data_version
            if (file := self.file(attr.ino)) is not None:
                file.ctime_ns = None
            if record.layout is not None and record.layout.data_version != attr.data_version:
                self.put_layout(attr.ino, None)
            if not attr.size and not record.complete and attr.nlink and stat.S_ISDIR(attr.mode):
                self._empty(record)

    def made(self, attr: Attr, target: bytes, xattrs: Mapping[bytes, bytes]) -> None:
        """An inode was made here: all is known of it, and nobody else knows it."""
        record = self._add(attr.ino, Record(attr, since=attr.data_version))
        record.exclusive = record.unlocked = record.xattrs_complete = True
        if stat.S_ISREG(attr.mode):
            record.layout = Layout(attr.data_version, 0, NO_END, ())
        elif stat.S_ISDIR(attr.mode):
            record.complete = True
        elif target:
            self.put_target(attr.ino, target)
        for name in xattrs:
            self.put_xattr(attr.ino, name, xattrs[name])

    def _empty(self, record: Record) -> None:
        """A directory of size 0 has no names; the size is of the same lease and the same version as they."""
        self._weigh(record, -sum(_NAME_BYTES + len(name) for name in record.names))
        record.names.clear()
        record.complete = True
        record.listed = None
        record.order = None

    def put_name(self, parent: int, name: bytes, ino: int) -> None:
        """What a name means; ABSENT: nothing."""
        record = self.take(parent)
        if not ino and record.complete:  # what is not there does not exist
            self._remove_name(record, name)
            return
        if name not in record.names:
            self._weigh(record, _NAME_BYTES + len(name))
        record.names[name] = ino
        record.order = None

    def add_names(self, parent: int, names: Iterable[tuple[bytes, int]]) -> None:
        """``put_name`` for those of these names that are not known yet."""
        record = self.take(parent)
        new = {} if record.complete else {name: ino for name, ino in names if name not in record.names}
        if new:
            record.names.update(new)
            record.order = None
            self._weigh(record, _NAME_BYTES * len(new) + sum(map(len, new)))

    def put_stored(self, ino: int, stored: int) -> None:
        """How much of a file is stored, which could not be foretold."""
        record = self._records.get(ino)
        if record is not None and record.attr is not None and record.attr.stored != stored:
            record.attr = replace(record.attr, stored=stored)

    def drop_name(self, parent: int, name: bytes) -> None:
        """It is not known any more what a name means."""
        record = self._records.get(parent)
        if record is None:
            return
        record.complete = False
        record.listed = None
        record.order = None
        self._remove_name(record, name)

    def _remove_name(self, record: Record, name: bytes) -> None:
        """A dict never shrinks by itself, and an emptied directory would keep the table of all names that it has had.
        It stays the same object: the mount's extension may be looking names up in it."""
        names = record.names
        if names.pop(name, None) is None:
            return
        record.order = None
        self._weigh(record, -_NAME_BYTES - len(name))
        if sys.getsizeof(names) > _TABLE_BYTES + _SLOT_BYTES * len(names):
            left = list(names.items())
            names.clear()
            names.update(left)

    def listed(self, ino: int, after: bytes, last: bytes, end: bool) -> None:
        """All names after one and up to ``last`` were put; with ``end`` there are no others behind."""
        record = self.take(ino)
        if not after or record.listed == after:
            record.listed = None if end else last
            record.complete = record.complete or end

    def put_layout(self, ino: int, layout: Optional[Layout]) -> None:
        """Where the data of a file is; None: not known. What takes more than there is for all is not kept."""
        record = self.take(ino)
        old = 0 if record.layout is None else _EXTENT_BYTES * len(record.layout.extents)
        new = 0 if layout is None else _EXTENT_BYTES * len(layout.extents)
        if new > self.bytes_max:
            layout, new = None, 0
        record.layout = layout
        if new != old:
            self._weigh(record, new - old)

    def erase(self, ino: int, low: int, high: int) -> None:
        """The journal has an operation that makes a hole in a file, or cuts it: of what is committed before that,
        nothing is left there."""
        self._erased.setdefault(ino, deque()).append((low, high))

    def erasing(self, ino: int) -> bool:
        """Whether such an operation has not been brought yet."""
        return ino in self._erased

    def erasures(self, ino: int) -> int:
        """How many of them."""
        return len(self._erased.get(ino, ()))

    def restart(self) -> None:
        """The journal begins anew, with nothing to be brought."""
        self._erased.clear()

    def brought(self, op: Op, result: Result, *, foretold: bool) -> None:
        """A part of the journal was executed: where data is now. ``foretold``: but for extents that was known."""
        if isinstance(op, Commit) and isinstance(result, Committed):
            moved = op.append and result.offset != op.expected_size
            extents: Sequence[Extent] = op.extents
            for low, high in self._erased.get(op.ino, ()):
                extents = erase(extents, low, high)
            self._put_extents(op.ino, extents, moved=moved)
        elif foretold and (isinstance(op, PunchHole) or (isinstance(op, SetAttr) and op.size is not None)):
            if op.ino in self._erased:
                self._erased[op.ino].popleft()
                if not self._erased[op.ino]:
                    del self._erased[op.ino]
        elif isinstance(op, PunchHole) and isinstance(result, AttrResult):
            if (record := self._records.get(op.ino)) and (layout := record.layout):
                extents = erase(layout.extents, op.offset, op.offset + op.length)
                self.put_layout(op.ino, replace(layout, extents=tuple(extents)))
        elif isinstance(op, (SetAttr, PunchHole)) and not foretold and op.ino in self._records:
            self.put_layout(op.ino, None)
            if isinstance(op, SetAttr) and op.mode is not None:
                self.drop_xattrs(op.ino)  # an access list says what the mode says

    def _put_extents(self, ino: int, extents: Sequence[Extent], *, moved: bool) -> None:
        """Data of a file was committed: where it is now, as far as that can be told simply."""
        record = self._records.get(ino)
        if record is None or record.layout is None or not extents:
            return
        layout, old = record.layout, record.layout.extents
        first, last = meeting(old, extents[0].offset, extents[-1].offset + extents[-1].length) if old else (0, 0)
        if moved or (first < len(old) and len(old) > OVERLAID_MAX):
            self.put_layout(ino, None)
            return
        new = old[:first] + tuple(amend(old[first:last], extents).extents if first < last else extents) + old[last:]
        if layout.start or layout.end != NO_END:
            new = tuple(extents_in(new, layout.start, layout.end))
        self.put_layout(ino, Layout(layout.data_version, layout.start, layout.end, new))

    def put_target(self, ino: int, target: bytes) -> None:
        """The target of a symbolic link."""
        record = self.take(ino)
        if record.target is None:
            self._weigh(record, len(target))
        record.target = target

    def put_xattr(self, ino: int, name: bytes, value: Optional[bytes]) -> None:
        """An extended attribute; None: it is not set."""
        record = self.take(ino)
        old = _xattr_bytes(name, record.xattrs[name]) if name in record.xattrs else 0
        record.xattrs[name] = value
        self._weigh(record, _xattr_bytes(name, value) - old)

    def drop_xattrs(self, ino: int) -> None:
        """The extended attributes are not known any more."""
        record = self._records.get(ino)
        if record is not None:
            record.xattrs_complete = False
            self._weigh(record, -sum(_xattr_bytes(name, value) for name, value in record.xattrs.items()))
            record.xattrs.clear()

    def _weigh(self, record: Record, change: int) -> None:
        record.weight += change
        self.bytes += change
        if self.bytes > self.bytes_max and change > 0:
            self._evict()

    def _evict(self) -> None:
        """The newest record stays, whatever it weighs, until another one comes."""
        records = self._records
        while (self.bytes > self.bytes_max and len(records) > 1) or len(records) > LEASES_USED_MAX:
            ino, record = records.popitem(last=False)
            self.bytes -= record.weight
            self.evicted += 1
            self._promised(ino, record)
            self._unused.append(ino)
            if len(self._unused) >= LEASES_UNUSED_MAX:
                unused, self._unused = self._unused, []
                self.on_unused(tuple([one for one in unused if one > 0 and one not in records]))


def _hand_over(source: Record, target: Record) -> None:
    """Move the names of a record that has nothing else of weight to one that has none."""
    target.names, target.complete, target.listed = source.names, source.complete, source.listed
    target.inspected = source.inspected
    target.weight += source.weight - _RECORD_BYTES
    source.names, source.complete, source.listed, source.weight = {}, False, None, _RECORD_BYTES


def extents_in(extents: Sequence[Extent], offset: int, end: int, limit: int = NO_END) -> list[Extent]:
    """The extents that meet [offset, end), the first ``limit`` of them; they are in order."""
    first, last = meeting(extents, offset, end)
    return list(extents[first : min(last, first + limit)])


def _xattr_bytes(name: bytes, value: Optional[bytes]) -> int:
    return _NAME_BYTES + len(name) + len(value or b"")
