"""The append-only files that hold a store's records. One of them, the highest number, is written; the others only read.

A group of records is written at once and may be acknowledged after ``sync``. A group that could not be written whole is
cut off again. Not for several writing threads; ``read`` and ``remove`` may be called from any.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import re
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Optional

from node.host.disk import PASSING, Disk, DiskFile
from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.limits import (
    SEGMENT_AHEAD_BYTES, SEGMENT_AHEAD_SHARE, STORE_GROUP_BYTES_MAX, STORE_OPEN_SEGMENTS_MAX, WRITTEN_CACHED_BYTES,
    WRITTEN_STEP_BYTES,
)
from node.wire.types import Buffer
from storage import block as blocks
from storage.entry import Entry
from storage.records import (
    RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, Record, SegmentHeader, payload_checksum, unpack_record,
    unpack_segment_header,
)

SECTOR_BYTES = 512
_UNREADABLE_MAX = 128  # sectors of one stretch; beyond, all of them are read again when the disk is back
_NAME = re.compile(r"[0-9a-f]{8}\.seg")
_log = logging.getLogger(__name__)


def segment_name(number: int) -> str:
    """Return the file name of a segment."""
    return f"{number:08x}.seg"


def is_segment(name: str) -> bool:
    """Whether a file of this name is a segment."""
    return _NAME.fullmatch(name) is not None


class Segments:
    """The segment files of one store.

    ``random`` gives this many random bytes; ``max_bytes`` is the length at which the next segment is begun (one group
    may go beyond). On an empty disk a store with a new identity begins. Raises FOREIGN_CLUSTER when the segments belong
    to another cluster, UNSUPPORTED_VERSION when their format is newer. ``known`` is the identity that the store had,
    and ``salts`` are those of its segments, for where their headers cannot tell.
    """

    def __init__(
        self, disk: Disk, cluster: bytes, *, max_bytes: int, random: Callable[[int], bytes], known: bytes,
        salts: Mapping[int, int],
    ) -> None:
        self._disk = disk
        self._cluster = cluster
        self._max_bytes = max_bytes
        self._random = random
        self._files: OrderedDict[int, DiskFile] = OrderedDict()  # the least recently read first
        self._files_lock = threading.Lock()
        self._removals = 0
        self._lengths: dict[int, int] = {}
        self._counting = threading.Lock()
        self._asked = 0  # the disk was asked to set space aside in the active segment up to here
        self._ahead = 0  # and did, up to here
        self._written: deque[tuple[int, int, int]] = deque()  # segment, start, end: durable, and in the kernel's memory
        self._written_bytes = 0
        self.used_bytes = 0  # the length of all segments together
        self.salts: dict[int, Optional[int]] = {}  # None: lost with the header, its records cannot be scanned
        self.store = b""
        self.misreads = 0  # how often ``read_around`` has given zeros for a sector
        self.reads_begun_s: dict[int, float] = {}  # by thread, of those under way; by ``time.perf_counter``
        self._sealed = 0  # a segment to which nothing more is appended
        self._failure = ""  # of a sync or a cut: the process is ending
        headless = self._load(known, salts)
        if not self.store:
            self.store = known if self._lengths and known else random(16)
        if not self._lengths:
            self._begin(1)
        self.active = max(self._lengths)
        self._writer = self._file(self.active)  # one descriptor for writes and syncs, so that no error is missed
        self._writer.truncate(self._lengths[self.active])  # gives back what a crash left set aside
        if self.active in headless:
            self.seal()
            try:
                self.roll()
            except OSError as error:  # a full disk must not keep a server from serving what it has
                _log.warning("the next segment is begun when something is stored, it cannot be now: %s", error)
        self._written.append((self.active, self._lengths[self.active], self._lengths[self.active]))

    def _load(self, known: bytes, salts: Mapping[int, int]) -> list[int]:
        """Return the segments that have lost their header. Raises OSError where the disk reads no header at all, or not
        one that nothing else can stand in for: it may read it later."""
        unread: dict[int, OSError] = {}
        self._disk.fsync_directory()  # a name may be there only until the next loss of power
        names = list(filter(is_segment, self._disk.list()))
        for name in names:
            number = int(name[:8], 16)
            file = self._disk.open(name)
            length = file.size()
            try:
                header = unpack_segment_header(file.pread(SEGMENT_HEADER_BYTES, 0), f"segment {name}")
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                header, unread[number], error.filename = None, error, f"the header of segment {name}"
            file.close()
            if header is not None:
                self._check(name, number, header)
            # With one of its two headers too: records would be appended where no scan looks for them
            unfinished = length < SEGMENT_HEADER_BYTES or (header is None and length == SEGMENT_HEADER_BYTES)
            if unfinished and name == names[-1] and number not in unread:
                self._disk.remove(name)  # a crash while it was begun: nothing can be in it
                self._disk.fsync_directory()
                continue
            self._lengths[number] = length
            self.used_bytes += length
            self.salts[number] = header.salt if header is not None else None
        headless = [number for number, salt in self.salts.items() if salt is None]
        for number in headless:
            self.salts[number] = salts.get(number) if self.store in (b"", known) else None
            if number in unread and (self.salts[number] is None or not self.store):
                raise unread[number]
            what = "segment %s: both headers are damaged; its blocks can be read only while the catalog knows them"
            _log.error(what, segment_name(number))
        return headless

    def has_header(self, number: int) -> bool:
        """Whether a start would find the records of a segment without the catalog. Raises as ``read`` does."""
        try:
            return unpack_segment_header(self.read(number, SEGMENT_HEADER_BYTES, 0), "") is not None
        except FsError:
            return False  # it was of this format, so what looks like a newer one is damage

    def check_there(self, number: int) -> None:
        """Raise FileNotFoundError unless a start would find a segment: one that is open is read without its name."""
        self._disk.open(segment_name(number)).close()
        if self._file(number).removed():  # another file has its name now
            raise FileNotFoundError(errno.ENOENT, "replaced", segment_name(number))

    def _check(self, name: str, number: int, header: SegmentHeader) -> None:
        if header.cluster != self._cluster:
            detail = f"segment {name} belongs to cluster {header.cluster.hex()}, not to {self._cluster.hex()}"
            raise FsError(Code.FOREIGN_CLUSTER, detail)
        if self.store not in (b"", header.store):
            raise FsError(Code.FOREIGN_CLUSTER, f"segment {name} belongs to another store ({header.store.hex()})")
        if header.number != number:
            raise FsError(Code.INVALID, f"segment {name} was written as {segment_name(header.number)}")
        self.store = header.store

    @property
    def numbers(self) -> list[int]:
        """The numbers of all segments, rising."""
        return sorted(self._lengths)

    def length(self, number: int) -> int:
        """Return the length of a segment in bytes."""
        return self._lengths[number]

    def lengths(self) -> dict[int, int]:
        """Return all lengths by number."""
        return dict(self._lengths)

    @property
    def whole(self) -> bool:
        """Whether no segment that there ever was is missing."""
        return len(self._lengths) == self.active  # they are numbered from 1

    def free_bytes(self) -> int:
        """Return how much the disk still takes."""
        return self._disk.free_bytes() + max(0, self._ahead - self._lengths[self.active])

    def append(self, group: Sequence[tuple[Record, Buffer]]) -> list[int]:
        """Write records behind the last one of the active segment; return the offsets of their payloads.

        Not durable before ``sync``. When it raises OSError (a full disk), nothing of the group is left.
        """
        self._check_sound()
        total = sum(RECORD_HEADER_BYTES + record.stored for record, _ in group)
        length = self._lengths[self.active]
        if self.active != self._sealed and self._writer.removed():  # no reason to end: only this process has the rest
            what = "segment %s was removed or replaced: `fusefs scrub` saves its blocks while this server still runs"
            _log.error(what, segment_name(self.active))
            self.seal()
        if self.active == self._sealed or (length > SEGMENT_HEADER_BYTES and length + total > self._max_bytes):
            self.roll()
        if self._lengths[self.active] + total > self._asked:
            self._reserve(total)
        start = at = self._lengths[self.active]
        salt = self.salts[self.active]
        assert salt is not None
        buffers: list[Buffer] = []
        payloads: list[int] = []
        for record, payload in group:
            buffers.append(record.pack(salt, at))
            at += RECORD_HEADER_BYTES
            payloads.append(at)
            if record.stored:
                buffers.append(payload)
                at += record.stored
        try:
            self._writer.pwrite(buffers, start)
        except OSError as error:
            self._take_back(start, error)
            raise
        with self._counting:
            self._lengths[self.active] = at
            self.used_bytes += total
        return payloads

    def _reserve(self, size_bytes: int) -> None:
        """Set space aside for the next appends: a sync after a write into it costs a fraction of one that must first
        find room (measured on ext4: 1.9 times the throughput, a fifth of the CPU time)."""
        length = self._lengths[self.active]
        self._asked = length + max(size_bytes, min(SEGMENT_AHEAD_BYTES, self._max_bytes - length))
        if self._disk.free_bytes() > SEGMENT_AHEAD_SHARE * SEGMENT_AHEAD_BYTES:
            self._ahead = self._writer.reserve(self._asked)

    def _release(self) -> None:
        """Give back what was set aside and is not used. XFS does that unasked, up to as much as a file has."""
        if self._asked:
            try:
                self._writer.truncate(self._lengths[self.active])
            except OSError as error:
                _log.warning("segment %s keeps space that it does not need: %s", segment_name(self.active), error)
        self._asked = self._ahead = 0

    def roll(self) -> None:
        """Begin the next segment, so that the active one can be compacted. Raises OSError on a full disk."""
        self._check_sound()
        self._begin(self.active + 1)

    def _check_sound(self) -> None:
        """A group that was neither synced nor cut off must stay the last. Other threads may not have heard of it."""
        if self._failure:
            raise FatalDiskError(self._failure)

    def seal(self) -> None:
        """Have the next segment begun when something is appended."""
        self._sealed = self.active

    def sync(self) -> None:
        """Return when all that was appended is durable. FatalDiskError when that failed: nobody knows what is."""
        try:
            self._writer.fdatasync()
        except OSError as error:
            self._failure = f"segment {segment_name(self.active)}: fdatasync: {error}"
            raise FatalDiskError(self._failure) from error
        self._let_go()

    def _let_go(self) -> None:
        """Have the kernel forget what was written a while ago, so that its memory is used again for what is written
        next. Memory that it has to find anew costs more than everything else that a large put does (measured)."""
        number, end = self.active, self._lengths[self.active]
        last = self._written[-1] if self._written else None
        if last is not None and last[0] == number and last[2] - last[1] < WRITTEN_STEP_BYTES:
            start, self._written[-1] = last[2], (number, last[1], end)
        else:
            start = last[2] if last is not None and last[0] == number else SEGMENT_HEADER_BYTES
            self._written.append((number, start, end))
        self._written_bytes += end - start
        while self._written_bytes > WRITTEN_CACHED_BYTES and len(self._written) > 1:
            number, start, end = self._written.popleft()
            self._written_bytes -= end - start
            if end > start:
                self.uncache(number, end - start, start)

    def uncache(self, number: int, length: int, offset: int) -> None:
        """Have the kernel forget bytes of a segment, so that the next read asks the disk. Any thread."""
        with contextlib.suppress(OSError):  # compacted meanwhile, or no file system for such hints
            self._file(number).let_go(offset, length)

    def renew(self, start: int) -> None:
        """Make the last group of the active segment, or its header, durable, wherever behind ``start`` it begins.

        The process may have ended before its sync, or because that failed: then the kernel shows what the disk never
        gets, however often it is asked to sync. So the bytes are written once more.
        """
        end = self._lengths[self.active]
        start = max(start, end - STORE_GROUP_BYTES_MAX)
        if start < end:
            for at, data, read in self._parts(self.active, end - start, start):
                if read:  # what cannot be is damage, which whoever reads the records tells
                    with contextlib.suppress(OSError):  # a full disk must not keep a server from serving what it has
                        self._writer.pwrite([data], at)
            self.sync()

    def cut(self, length: int) -> None:
        """Cut a torn tail off the active segment, durably."""
        self._writer.truncate(length)
        self._writer.fdatasync()
        with self._counting:
            self.used_bytes -= self._lengths[self.active] - length
            self._lengths[self.active] = length

    def read(self, number: int, length: int, offset: int) -> bytes:
        """Return bytes of a segment, fewer where it ends. Raises OSError; FileNotFoundError for a removed segment."""
        thread = threading.get_ident()
        self.reads_begun_s[thread] = time.perf_counter()
        try:
            return self._file(number).pread(length, offset)
        finally:
            del self.reads_begun_s[thread]

    def payload(self, block: bytes, number: int, length: int, offset: int) -> Optional[memoryview]:
        """As ``read``, of the payload of a block's record: None unless the disk reads all of that record, and it is
        good. Raises only what is PASSING."""
        salt, at = self.salts.get(number), offset - RECORD_HEADER_BYTES
        try:
            data = memoryview(self.read(number, RECORD_HEADER_BYTES + length, at))
        except OSError as error:
            if error.errno in PASSING:
                raise
            return None
        record, payload = None if salt is None else unpack_record(data, salt, at), data[RECORD_HEADER_BYTES:]
        good = record is not None and record.block == block and record.checksum == payload_checksum(payload)
        return payload if good else None

    def verified(self, block: bytes, entry: Entry) -> Buffer:
        """Return a block as it was stored, verified down to its hash: for where its record is in doubt. Checksums of
        pages are not read but made anew, since it is whole without them. Raises CORRUPT_BLOCK, and as ``read`` does."""
        length = blocks.without_sums(entry.stored, entry.plain)
        bare = self.read(entry.segment, length, entry.offset)
        blocks.verify(bare, block, entry.plain)
        return bare if length == entry.stored else blocks.with_sums(bare, block, entry.plain)

    def read_around(self, number: int, length: int, offset: int) -> bytes:
        """As ``read``, for whoever looks for records: sectors that the disk cannot read are zeros, which are none.

        Raises OSError where they are so many that the disk, not the segment, is damaged."""
        parts = self._parts(number, length, offset)
        self.misreads += not all([read for _, _, read in parts])
        return b"".join([data for _, data, _ in parts])

    def _parts(self, number: int, length: int, offset: int) -> list[tuple[int, bytes, bool]]:
        """Return (offset, bytes, whether they were read): one for all, or after an EIO one for each sector."""
        try:
            return [(offset, self.read(number, length, offset), True)]
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        parts: list[tuple[int, bytes, bool]] = []
        end, unreadable = offset + length, 0
        while offset < end:
            size = min(end, (offset // SECTOR_BYTES + 1) * SECTOR_BYTES) - offset
            try:
                parts.append((offset, self.read(number, size, offset), True))
            except OSError as error:
                unreadable += 1
                if error.errno != errno.EIO or unreadable > _UNREADABLE_MAX:
                    raise
                parts.append((offset, bytes(size), False))
            offset += size
        return parts

    def prefetch(self, number: int, length: int, offset: int) -> None:
        """Tell the kernel that bytes of a segment will be read in a moment."""
        with contextlib.suppress(OSError):  # no file system for such hints; the segment is missed when it is read
            self._file(number).fetch(offset, length)

    def remove(self, number: int) -> None:
        """Remove a segment that is not the active one, durably. Reads that have begun still finish."""
        assert number != self.active
        with contextlib.suppress(FileNotFoundError):  # somebody else has
            self._disk.remove(segment_name(number))
        with self._files_lock:  # only now: who reads may open it until its name is gone, and would keep its space
            self._files.pop(number, None)
            self._removals += 1
        with self._counting:
            self.used_bytes -= self._lengths.pop(number)
            del self.salts[number]
        self._disk.fsync_directory()  # last: should it fail, the file is gone all the same

    def close(self) -> None:
        """Close all files; nothing is synced."""
        self._release()
        with self._files_lock:
            for file in self._files.values():
                file.close()
            self._files.clear()

    def _begin(self, number: int) -> None:
        """Begin a segment. It is durable, name and header, before a record is written to it."""
        self._release()
        salt = int.from_bytes(self._random(8), "little")
        name = segment_name(number)
        file = self._disk.open(name, create=True)
        try:
            file.pwrite([SegmentHeader(number, salt, self._cluster, self.store).pack()], 0)
            file.fdatasync()
            self._disk.fsync_directory()
        except OSError:
            file.close()
            self._disk.remove(name)  # nothing was written to it that anybody knows of
            raise
        self._keep(number, file)
        with self._counting:
            self._lengths[number] = SEGMENT_HEADER_BYTES
            self.used_bytes += SEGMENT_HEADER_BYTES
            self.salts[number] = salt
        self.active, self._writer = number, file

    def _take_back(self, length: int, cause: OSError) -> None:
        """Cut off what was written of a group that failed."""
        self._asked = self._ahead = 0  # what was set aside goes, too
        try:
            self._writer.truncate(length)
        except OSError as error:
            self._failure = f"segment {segment_name(self.active)}: could not cut a group that failed ({cause}): {error}"
            raise FatalDiskError(self._failure) from error

    def _file(self, number: int) -> DiskFile:
        with self._files_lock:
            file = self._files.get(number)
            if file is not None:
                self._files.move_to_end(number)
                return file
            removals = self._removals
        file = self._disk.open(segment_name(number))
        self._keep(number, file)
        with self._files_lock:
            if removals != self._removals and number != self.active:  # it may have been this one
                self._files.pop(number, None)
        return file

    def _keep(self, number: int, file: DiskFile) -> None:
        """Remember an open file and forget the one unused for longest; it closes when the last reader lets it go.

        Not the active one, nor one that somebody has removed: a scrub saves its blocks, but opens all before it first.
        """
        with self._files_lock:
            self._files[number] = file
            self._files.move_to_end(number)
            while len(self._files) > STORE_OPEN_SEGMENTS_MAX:
                others = (old for old in self._files if old not in (number, self.active))
                unused = next((old for old in others if not self._files[old].removed()), None)
                if unused is None:
                    return
                del self._files[unused]
