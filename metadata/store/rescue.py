"""The only voter's way out of a log with a bad sector: nearly all of a log is in the state already.

Where everything behind the state is legible, up to a certain end, that is written into a segment which continues none.
Until it is published nothing has changed; after that the old ones are never read again.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from metadata.raft.messages import Entry, HardState, SnapshotMeta
from metadata.store import record as rec
from metadata.store.disk import Disk, File
from metadata.store.newest import noted_newest
from metadata.store.record import Mark, Record, RecordKind
from metadata.store.replay import Cut, encode_segment
from metadata.store.scan import Hole, Segment, read_chain, scan, segment_path
from metadata.store.segment import SegmentWriter
from node.host.direct import PAGE_BYTES
from node.wire.errors import FsError
from node.wire.limits import LOG_UNREAD_PAGES_MAX


def rescue(disk: Disk, path: str, cluster_id: bytes, state: SnapshotMeta) -> bool:
    """Let the log begin behind a durable state, durably. False where that might lose anything: nothing is changed then.
    IO where the disk reads too little; NO_SPACE."""
    reader = _Reader()
    chain = read_chain(disk, path, cluster_id, reader.read)
    entries: list[Entry] | None = None  # all behind the state, so far; None: not known
    newest: Record | Hole = Hole(0)
    for newest in reader.scan(disk, path, chain):
        entries = _after(newest, entries, state.index) if isinstance(newest, Record) else None
    if entries is None or not isinstance(newest, Record) or newest.last < state.index:
        return False
    hard = HardState(newest.hard.term, newest.hard.vote, max(newest.hard.commit, state.index))
    _publish(disk, path, cluster_id, chain[-1].number + 1, state, hard, entries)
    return True


def begin_anew(
    disk: Disk, path: str, cluster_id: bytes, state: SnapshotMeta, hard: HardState, entries: list[Entry]
) -> None:
    """Make a log of ``entries`` behind a durable state, where no segment is left. Durable, all or nothing."""
    disk.make_directory(path)
    disk.sync_directory(path.rpartition("/")[0])
    number = noted_newest(disk, path).number + 1
    _publish(disk, path, cluster_id, number, state, hard, entries)


def _publish(
    disk: Disk, path: str, cluster_id: bytes, number: int, state: SnapshotMeta, hard: HardState, entries: list[Entry]
) -> None:
    cut = Cut(0, 0, Mark(state, state.index + 1, state.term), state.index, state.term, hard)
    tail = [
        Record(0, 0, RecordKind.APPEND, 0, entry.index, entry.term, hard, memoryview(msgspec.msgpack.encode([entry])))
        for entry in entries
    ]
    writer = SegmentWriter(disk, path, number, encode_segment(number, cluster_id, cut, tail), 0)
    try:
        writer.sync()
    finally:
        writer.close()


def _after(record: Record, entries: list[Entry] | None, applied: int) -> list[Entry] | None:
    """Return the entries behind ``applied`` after one more record."""
    batch = rec.entries_decoder.decode(record.payload) if record.kind == RecordKind.APPEND and record.payload else []
    staying = record.last - len(batch) - applied
    if staying <= 0:
        return batch[-staying:]
    if entries is None or staying > len(entries):
        return None
    entries[staying:] = batch
    return entries


class _Reader:
    """Reads around bad pages. They show ones: zeros would pass for a write that never arrived."""

    def __init__(self) -> None:
        self._unread: set[tuple[int, int]] = set()  # segment, and where the page ends

    def scan(self, disk: Disk, path: str, chain: list[Segment]) -> Iterator[Record | Hole]:
        """Yield what the log holds; a hole last where it may have gone further."""
        for segment in chain:
            data, end = self.read(disk, path, segment.number), 0
            for item in scan(data, segment):
                end = item.end if isinstance(item, Record) else 0
                yield item
        begun = any(data[end : end + rec.RECORD_HEADER_BYTES])
        hidden = begun and any(page > (segment.number, end) for page in self._unread)
        if hidden or not end or noted_newest(disk, path) > (segment.number, len(data)):
            yield Hole(end)

    def read(self, disk: Disk, path: str, number: int, length: int | None = None) -> memoryview:
        """As ``read_segment``."""
        file = disk.open(segment_path(path, number))
        try:
            pages = range(0, file.size() if length is None else length, PAGE_BYTES)
            return memoryview(b"".join([self._page(file, number, offset) for offset in pages]))
        finally:
            file.close()

    def _page(self, file: File, number: int, offset: int) -> bytes:
        try:
            return file.pread(PAGE_BYTES, offset)
        except FsError:
            self._unread.add((number, offset + PAGE_BYTES))
            if len(self._unread) > LOG_UNREAD_PAGES_MAX:
                raise
            return b"\xff" * PAGE_BYTES
