"""Takes in what a start could not read, once the disk reads it.

The catalog lacks the records of such a stretch, and they may have been acknowledged. Later ones were applied without
them, so they cannot take their turn any more. Instead their blocks are put and touched anew, which is right at any
time. Deletions are left out: what nobody needs is listed, and collected again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial

from node.wire.errors import Code
from storage.records import Found, Kind, scan_payloads
from storage.recover import Stretch
from storage.segments import Segments, segment_name
from storage.store import BlockStore, Operation

_ANEW: dict[int, Kind] = {Kind.DATA: Kind.DATA, Kind.MOVE: Kind.DATA, Kind.TOUCH: Kind.TOUCH}
_log = logging.getLogger(__name__)


def salvage(store: BlockStore) -> None:
    """Try each stretch once. It stays unread, and keeps its segment, until all whole blocks of it are durable and in
    the catalog. Raises what ``BlockStore.commit`` does."""
    journal = store.journal
    for stretch in sorted(journal.at.unread):
        if _take(store, _operations(journal.segments, stretch)):
            with journal.index:
                journal.at.unread -= {stretch}
            number, offset, _ = stretch
            _log.warning("segment %s: offset %d could not be read, and is now", segment_name(number), offset)


def _take(store: BlockStore, operations: Iterator[Operation]) -> bool:
    """Commit these as they are read; return whether all were."""
    while True:
        try:
            operation = next(operations, None)
        except OSError:
            return False
        if operation is None:
            return True
        store.commit([operation])
        if operation.kind == Kind.DATA and not operation.code and not store.intact(operation.block):
            store.commit([operation])  # the catalog had an older copy, which this one was to replace
        if operation.code not in (0, Code.MISSING_BLOCK):
            return False


def _operations(segments: Segments, stretch: Stretch) -> Iterator[Operation]:
    number, offset, length = stretch
    if (salt := segments.salts[number]) is None:  # no record of it can be found any more
        return
    for item, payload in scan_payloads(partial(segments.read, number), salt, offset, offset + length):
        if isinstance(item, Found) and item.good and item.record.kind in _ANEW:
            record = item.record
            yield Operation(_ANEW[record.kind], record.block, record.epoch, record.plain, payload)
