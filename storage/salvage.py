"""Takes in what a start could not read, once the disk reads it.

The catalog lacks the records of such a stretch, and they may have been acknowledged. Later ones were applied without
them, so they cannot take their turn any more. Instead their blocks are put anew, which is right at any time, and no
block counts as touched before them. Deletions are left out: what nobody needs is listed, and collected again.
"""

from __future__ import annotations

import logging
from functools import partial

from node.wire.types import Buffer
from storage.records import Found, Kind, Record, scan_payloads
from storage.segments import segment_name
from storage.store import BlockStore, Operation

_log = logging.getLogger(__name__)


def salvage(store: BlockStore) -> None:
    """Try each stretch once. It stays unread, and keeps its segment, until all whole blocks of it are durable and in
    the catalog. Raises what ``BlockStore.commit`` does."""
    journal = store.journal
    for number, offset, length in sorted(journal.at.unread):
        if _take_all(store, number, offset, offset + length):
            with journal.index:
                journal.at.unread -= {(number, offset, length)}
            journal.checkpoint()
            _log.warning("segment %s: offset %d could not be read, and is now", segment_name(number), offset)


def _take_all(store: BlockStore, number: int, start: int, end: int) -> bool:
    segments = store.journal.segments
    if (salt := segments.salts[number]) is None:
        return False
    items = scan_payloads(partial(segments.read, number), salt, start, end)
    while True:
        try:
            item, payload = next(items)
        except StopIteration:
            return True
        except OSError:
            return False
        if isinstance(item, Found) and item.good and not _take(store, item.record, payload):
            return False


def _take(store: BlockStore, record: Record, payload: Buffer) -> bool:
    """Return False where its block cannot be stored now."""
    at = store.journal.at
    with store.journal.index:
        at.epoch_max, at.epoch_floor = max(at.epoch_max, record.epoch), max(at.epoch_floor, record.epoch)
    if record.kind not in (Kind.DATA, Kind.MOVE):
        return True
    put = Operation(Kind.DATA, record.block, record.epoch, record.plain, payload)
    store.check_copies([put])
    store.commit([put])
    return not put.code
