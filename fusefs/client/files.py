"""Files that are open here or have dirty bytes, and what this mount knows of them before anyone else."""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import Optional

import trio
from msgspec import Struct, field
from msgspec.structs import replace

from fusefs.client.dirty import Dirty
from fusefs.client.ledger import Ledger
from fusefs.client.newest import keep_newest
from metadata.api import Attr, Op, Result
from node.wire.errors import Code, FsError

NEWEST_MAX = 4096
BOUNDS_MAX = 1024  # files
BOUNDS_CHUNKS_MAX = 16  # of one file


class Flush:
    """A wish: everything of ``generation`` and older is committed, then ``ops`` are executed (``Committer.commit``)."""

    __slots__ = ("generation", "ops", "cut", "deadline", "carry", "written", "done", "abandoned", "results", "error")

    def __init__(
        self, generation: int, ops: tuple[Op, ...], cut: Optional[int], deadline: float, carry: bool, written: int
    ) -> None:
        self.generation = generation
        self.ops = ops
        self.cut = cut  # with a truncation among ops: dirty bytes from here on need not be written
        self.deadline = deadline
        self.carry = carry  # little data may travel with its commit
        self.written = written  # of the generation of a write that returns with this one's error; 0: of none
        self.done = trio.Event()
        self.abandoned = False  # the caller has gone; ops must not be executed any more
        self.results: tuple[Result, ...] = ()
        self.error: Optional[FsError] = None


class File(Struct, eq=False):
    """One inode. Everything here changes only between awaits of the tasks named in NOTES.md."""

    ino: int
    incarnation: int  # of the session that it is open under
    handles: int = 0
    writable: bool = False  # a handle was opened for writing at some time
    removed: bool = False  # its last name is gone; release it after the last handle
    needless: bool = False  # and no other mount can have it open: what is dirty goes with the last handle
    maybe_removed: bool = False  # a removal that said that it is not open here was not answered
    dead: Optional[FsError] = None  # the session has ended: every use raises this
    dirty: Dirty = field(default_factory=Dirty)
    ledger: Ledger = field(default_factory=Ledger)
    mtime_ns: int = 0  # of the last write
    ctime_ns: Optional[int] = None  # as it was when its attributes were forgotten, until they are known again
    known: Optional[Attr] = None  # newest attributes that a commit of ours returned
    incapable_at: Optional[int] = None  # it had no capabilities after so many changes of other things than its data
    append_base: Optional[int] = None  # set: all that is dirty continues the end of the file, believed here
    end_known: bool = False  # not only believed: a lease has told, and nobody else can have moved it since
    appended: bool = False  # some of what is dirty, or was since nothing was, came by an append
    mixed: int = 0  # appends in a row that have joined other dirty bytes, as writes at the known end
    moved: int = 0  # by how much the last append landed elsewhere than believed
    moved_in_all: int = 0  # all of them, as far as the groups under way have followed
    extents: dict[int, int] = {}  # chunk -> at most so many extents in it
    exclusive: bool = False  # bytes were written under an exclusive lease that nobody has asked back since
    late: bool = False  # or came from mapped pages when the lease was gone: no others may stay because of them
    wishes: int = 0  # that wait for the journal, or are made
    changing: int = 0  # of these, those that change the file: what is told of it after them is not known before
    recalls: int = 0  # of that lease under way: new bytes wait until it has been given back
    through: int = 0  # writes that are being committed before they return: not seen before that
    paging: int = 0  # writes of mapped pages that are being committed, and have returned
    submitting: bool = False  # its own task has the service execute something, or waits for its turn to
    late_writes: int = 0  # those that are brought without waiting for others, who may still see what was before
    shown: int = 0  # up to which of these nobody does any more
    uncovered: bool = False  # dirty bytes were read that no recall will take from the kernel
    fetching: int = 0  # reads that know where their bytes lie: no recall holds them up
    written: int = 0  # bytes written since the last ones went into the journal
    since: int = 0  # the journal's newest entry when the first of them was written
    journaled: int = 0  # entries in the journal that are about the data
    sealed: int = 0  # the generation of the newest that there has been
    brought: int = 0  # and of the newest that is committed, with all that was written before
    foretold: int = 0  # the version of attributes that have the last write; 0: not known
    reserved: int = 0  # of these, those whose bytes are taken already: up to generation ``taken``
    taken: int = 0
    watched: bool = False  # made here in a directory that others look at
    fresh: bool = False  # created or emptied here: a chunk that is not in ``extents`` has none
    # Write-back's own
    cost: int = 0  # as counted against the dirty bound
    dirty_since_s: float = 0.0  # nothing that was written before is dirty
    dirtied_at: float = 0.0  # the same, or when the timer has had it written back last
    retry_at: float = 0.0
    moving_until: float = 0.0  # deadline of the newest step of write-back
    stuck: bool = False  # the last attempt ended in silence
    patience: float = math.inf  # until when the one under way may last
    running: bool = False
    serving: int = 0  # the generation of the wish that is granted now
    behind: bool = False  # written below what is under way
    barriers: int = 0  # hold programs' writes back: until none is written through, or none of the other kind is dirty
    line: list[object] = []  # writes that wait to be buffered, because the first of them ``replaces``
    position: int = 0  # up to where background write-back has taken bytes
    requests: deque[Flush] = field(default_factory=deque)

    def check(self) -> None:
        """Raise what every use of a dead file raises."""
        if self.dead is not None:
            raise self.dead.anew()

    @property
    def committing(self) -> bool:
        """Whether a write is being committed past the journal, or anything else of a file that others see."""
        return bool(self.through or self.paging or (self.running and not self.exclusive and not self.journaled))

    @property
    def unsealed(self) -> int:
        """How many dirty bytes are not in the journal, at most: the file's own task may have committed some of them."""
        return self.written and min(self.written, self.dirty.bytes)

    @property
    def private(self) -> bool:
        """Whether nobody else sees the file before the journal has brought what was written to it."""
        return self.exclusive and not self.late

    @property
    def placed(self) -> bool:
        """Whether it is known where all that is dirty lies. Appended bytes land at the end of the file, which others
        may move until they are committed."""
        return self.append_base is None or not self.dirty or (self.private and self.end_known)

    @property
    def steady(self) -> bool:
        """Whether what is dirty lies where it will be committed, and nothing but the journal deals with the file."""
        busy = self.wishes or self.requests or self.recalls or self.committing or (self.running and not self.reserved)
        return self.private and self.placed and not busy and self.dead is None and self.ledger.last is None

    @property
    def idle_data(self) -> bool:
        """Whether there is nothing to write back, and nobody about to."""
        return not self.dirty.bytes and not self.running and not self.requests and not self.wishes

    @property
    def left(self) -> bool:
        """Whether it is removed and closed here: what is dirty is only for those who have it open elsewhere."""
        return self.removed and not self.handles and self.dead is None

    def is_freed(self, error: FsError) -> bool:
        """Whether this error of write-back only says that a removal has ended the file, which nobody has open."""
        return error.code is Code.STALE and (self.removed or self.maybe_removed) and not self.handles

    @property
    def unshown(self) -> bool:
        """Whether others may still see what was before the ``late_writes``, until ``Closing.show`` has waited."""
        return self.shown < self.late_writes and self.dead is None

    @property
    def concluded(self) -> bool:
        """Whether nothing that was written here can come after what others write from now on."""
        return self.private or self.dead is not None or not (self.dirty or self.running)

    def replaces(self, offset: int, length: int) -> bool:
        """Whether a write there would replace dirty bytes while others are committed before they return."""
        return self.through > 0 and bool(self.dirty.pieces(offset, offset + length))

    def reserve(self, generation: int) -> None:
        """The journal has taken what is dirty up to a generation."""
        self.running = True
        self.reserved += 1
        self.taken = generation

    def release(self) -> bool:
        """What it had taken once is committed, or given back; return whether nothing of it is reserved any more."""
        self.reserved -= 1
        self.running = self.reserved > 0
        return not self.running

    def truncated(self, size: int) -> None:
        """The file has been cut or extended to ``size``."""
        if size == 0:
            self.extents.clear()
            self.fresh = True
        self.expect_end(size)

    def expect_end(self, size: int) -> None:
        """A change has left the file so long. Later appends may have overtaken its answer: the lease has to tell."""
        if self.append_base is not None and not self.dirty:
            self.append_base, self.end_known = size, False

    def forget_bounds(self) -> None:
        """It is not known any more how many extents there may be in any chunk."""
        self.extents.clear()
        self.fresh = False

    def note(self, attr: Attr) -> None:
        """Remember attributes that a commit returned."""
        if self.known is None or attr.version > self.known.version:
            self.known = attr


class Files:
    """All files of this mount by inode number; and, for a while, what the last commits of closed ones returned, and how
    many extents they may have left: so who opens, writes and closes again and again need not ask each time."""

    def __init__(self) -> None:
        self._files: dict[int, File] = {}
        self._newest: OrderedDict[int, Attr] = OrderedDict()
        self._bounds: OrderedDict[int, dict[int, int]] = OrderedDict()  # ``File.extents``
        self.disproofs = 0  # how often attributes that were shown here have turned out never to come true

    def __len__(self) -> int:
        return len(self._files)

    def __iter__(self) -> Iterator[File]:
        return iter(list(self._files.values()))

    def get(self, ino: int) -> Optional[File]:
        return self._files.get(ino)

    def opened(self, ino: int) -> bool:
        """Whether a program here has it open."""
        file = self._files.get(ino)
        return file is not None and file.handles > 0

    def written(self, ino: int) -> bool:
        """Whether it has bytes that are seen here only."""
        file = self._files.get(ino)
        return file is not None and file.private and bool(file.dirty)

    def take(self, ino: int, incarnation: int) -> File:
        """Return the file with one handle more."""
        file = self._files.get(ino)
        if file is None:
            file = self._files[ino] = File(ino, incarnation)
            file.extents = self._bounds.pop(ino, file.extents)
        file.handles += 1
        return file

    def settle(self, file: File) -> None:
        """Forget the file if nothing needs it any more."""
        if not file.handles and file.idle_data and self._files.get(file.ino) is file:
            del self._files[file.ino]
            if file.known is not None:
                keep_newest(self._newest, file.ino, file.known, NEWEST_MAX)
            if 0 < len(file.extents) <= BOUNDS_CHUNKS_MAX and not file.removed:
                keep_newest(self._bounds, file.ino, file.extents, BOUNDS_MAX)

    def doubt(self, ino: int, end: bool = False) -> None:
        """What was said of an inode last is wrong; with ``end`` also where appended bytes are believed to land."""
        self._newest.pop(ino, None)
        file = self._files.get(ino)
        if file is not None:
            file.known, file.end_known = None, file.end_known and not end

    def disproved(self, ino: int) -> None:
        """``doubt`` an inode whose change is lost."""
        self.disproofs += 1
        self.doubt(ino)

    def clear(self, successor: int = 0) -> list[File]:
        """Forget them, because their session has ended; return them. But those that are only read go on under the
        incarnation ``successor``, unless that is 0: numbers of inodes are not given twice, so they find the same file,
        or that it is gone."""
        files = [file for file in self if not successor or file.writable or file.removed or not file.idle_data]
        for file in files:
            del self._files[file.ino]
        for file in self:
            file.incarnation, file.known, file.incapable_at, file.ctime_ns = successor, None, None, None
            file.forget_bounds()
        self.disproofs += 1
        self._newest.clear()
        self._bounds.clear()
        return files

    def rests(self, attr: Attr) -> bool:
        """Whether nothing of this file is to be written back, and nothing newer is known of it."""
        file = self._files.get(attr.ino)
        newest = self._newest.get(attr.ino) if file is None else file.known
        return (newest is None or newest.version <= attr.version) and (file is None or file.idle_data)

    def overlay(self, attr: Attr) -> Attr:
        """What a program here must see: an answer may be older than a commit of ours, and lacks what is dirty."""
        file = self._files.get(attr.ino)
        if file is None:
            newest = self._newest.get(attr.ino)
            return newest if newest is not None and newest.version > attr.version else attr
        if file.known is not None and file.known.version > attr.version:
            attr = file.known
        if not file.dirty or file.through:
            return attr
        recent = attr.ctime_ns >= file.mtime_ns or 0 < file.foretold <= attr.version  # the clock may be set back
        if file.journaled and not file.unsealed and attr.size >= file.dirty.end and recent:
            return attr  # what the journal has is in there already, as it is not in a late answer
        size = max(attr.size, file.dirty.end)
        stored = max(attr.stored, min(attr.stored + file.dirty.bytes, size))  # as if it were new, which it mostly is
        mtime_ns = max(attr.mtime_ns + 1, file.mtime_ns)
        ctime_ns = max(attr.ctime_ns, file.mtime_ns)
        return replace(attr, size=size, stored=stored, mtime_ns=mtime_ns, ctime_ns=ctime_ns)
