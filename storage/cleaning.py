"""Gives space back: takes blocks out of quarantine and compacts segments that hold little else than garbage.

One step at a time, each bounded, so that commits and reads go on in between. What a power cut leaves after any step is
a store that lacks nothing: a segment is removed only when all that lives in it is durable elsewhere and the catalog
durably says so.

Compaction copies blocks that live, and unless space is short those in quarantine, with a DELETE behind them: the new
segment could not be compacted before a sweep has been by. It copies no touches and no deletions. What that costs
when the catalog is lost as well: deleted blocks come back, are listed as unconfirmed and so collected again; and no
block counts as touched before the highest epoch of all, for which a TOUCH of the name of zeros is written, plus one.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Optional

from node.host.disk import FULL, PASSING
from node.wire.errors import FsError
from node.wire.limits import (
    COMPACTION_AGAIN_S, COMPACTION_DEAD, COMPACTION_DEAD_PRESSED, COMPACTION_STEP_BYTES, MIB, STORE_PRESSURE,
)
from node.wire.types import BLOCK_ID_BYTES, Buffer
from storage.entry import Entry, State
from storage.records import (
    FIRST_OF_GROUP, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, Kind, Record, bare, headers, payload_checksum, time_of
)
from storage.segments import segment_name
from storage.store import BlockStore
from storage.walk import settle, walk

NO_BLOCK = bytes(BLOCK_ID_BYTES)
_ROLL_BYTES_MIN = MIB  # a shorter active segment is not worth beginning another
_PURGE_MAX = 256  # with the lock held
_WALK_RECORDS_MAX = 16_384
_STEP_RECORDS_MAX = 512
_STEP_S = 1.0  # for looking at records: writers that find no room wait for a step, and so does a stop
_log = logging.getLogger(__name__)


class Cleaner:
    """Cleans one store. ``step`` from one thread at a time; commits and fetches may run beside it."""

    def __init__(self, store: BlockStore, *, clock: Callable[[], float]) -> None:
        self._store = store
        self._journal = store.journal
        self._segments = store.journal.segments
        self._clock = clock
        self._left_alone: dict[int, float] = {}  # segments with entries that no record led to, and since when
        self._unread: dict[int, tuple[bytes, Entry]] = {}  # and with a block that the disk did not read, while it is so
        self._looked_at: object = None  # how things were when there was nothing to compact
        self._wanted_bytes = math.inf  # or no room for it: with so much there is
        self._stuck = False  # space is short, and the garbage there is lies behind deletions still in quarantine
        self._ahead_since_s = math.inf  # the oldest deletion has been in the future: a clock was wrong, or is
        self._strays_since_s = math.inf  # blocks have been in quarantine that no deletion leads to
        self._strays_after = b""  # how far the catalog was searched for them
        self._moving: tuple[int, Iterator[tuple[int, Record]]] = (0, iter(()))
        self._totals = dict.fromkeys(("purged", "moved", "moved_bytes", "compacted", "freed_bytes"), 0)

    def step(self) -> int:
        """Do a bounded piece of what is due. Return 0 when nothing is, else about how many bytes it wrote, plus one.

        Raises FatalDiskError and OSError where the disk is broken; a full one only stops the compaction.
        """
        was_stuck, purged = self._stuck, 0
        try:
            purged = self._purge()
            return self._compact() or purged or int(self._stuck and not was_stuck)
        except OSError as error:
            if error.errno not in FULL | PASSING:
                raise
            return purged

    @property
    def _capacity(self) -> int:
        return max(1, self._store.capacity_bytes)

    def _pressed(self, used_bytes: int) -> bool:
        return used_bytes > STORE_PRESSURE * self._capacity

    # -- quarantine

    def _purge(self) -> int:
        """Forget deleted blocks whose time is over, oldest deletion first, or before it where space is short. Return 0
        when there are no more."""
        journal, store = self._journal, self._store
        quarantined_bytes = store.quarantined_bytes  # first: so all of them were deleted before that end
        end = journal.end()
        place = settle(self._segments, journal.at.purged, end)
        young_s = self._clock() - store.options.quarantine_s
        held_bytes = store.stored_bytes + quarantined_bytes
        enough_bytes = STORE_PRESSURE * self._capacity
        if self._stuck:
            enough_bytes = min(enough_bytes, held_bytes - min(COMPACTION_STEP_BYTES, store.options.segment_bytes))
        over: list[tuple[bytes, Entry]] = []
        more, until_s = False, self._clock() + _STEP_S
        for seen, (record, behind) in enumerate(walk(self._segments, place, end)):
            if len(over) == _PURGE_MAX or seen == _WALK_RECORDS_MAX or (seen and self._clock() > until_s):
                more = True
                break
            entry = journal.catalog.get(record.block) if record.kind == Kind.DELETE else None
            if entry is not None and entry.state == State.QUARANTINED and entry.time_s == record.time_s:
                if self._deleted_s(record) > young_s and held_bytes <= enough_bytes:
                    break
                over.append((record.block, entry))
                held_bytes -= RECORD_HEADER_BYTES + entry.stored
            place = behind
        else:
            place, self._ahead_since_s = end, math.inf
            if not quarantined_bytes:
                self._strays_since_s, self._strays_after = math.inf, b""
            elif not over:
                over, more = self._strays(young_s, held_bytes - enough_bytes)
        with journal.writing:  # nobody may be about to bring one of them back
            purged = sum([journal.forget(block, entry) for block, entry in over])
            journal.at.purged = place
        self._totals["purged"] += purged
        return purged or int(more)

    def _deleted_s(self, record: Record) -> float:
        """When the quarantine of the oldest deletion began. One in the future would hold up all that follow, and
        compaction with them, until space is short: it counts from when it was found so."""
        now_s = self._clock()
        self._ahead_since_s = min(self._ahead_since_s, now_s) if record.time_s > now_s else math.inf
        return min(record.time_s, self._ahead_since_s)

    def _strays(self, young_s: float, excess_bytes: float) -> tuple[list[tuple[bytes, Entry]], bool]:
        """All deletions are passed, and blocks are left in quarantine: their records were damaged, or the disk did not
        read them. Return some that are to go, and whether there may be more.

        That takes a search of the whole catalog, so it waits until the time of all is over, or space is short."""
        self._strays_since_s = min(self._strays_since_s, self._clock())
        if self._strays_since_s > young_s and excess_bytes <= 0:
            return [], False
        over: list[tuple[bytes, Entry]] = []
        page = self._store.listed(self._strays_after, _WALK_RECORDS_MAX)
        for block, entry in page:
            if len(over) == _PURGE_MAX:
                break
            self._strays_after = block
            if entry.state == State.QUARANTINED and (entry.time_s <= young_s or excess_bytes > 0):
                over.append((block, entry))
                excess_bytes -= RECORD_HEADER_BYTES + entry.stored
        if not page:
            self._strays_since_s, self._strays_after = math.inf, b""
        return over, bool(page)

    # -- compaction

    def _compact(self) -> int:
        number, records = self._moving
        room_bytes = self._room_bytes()
        if not number or self._journal.needed(number) > room_bytes:
            self._moving = (0, iter(()))
            number = self._choose(room_bytes)
            if not number:
                return 0
            salt = self._segments.salts[number]
            assert salt is not None
            read = partial(self._segments.read_around, number)
            records = headers(read, salt, SEGMENT_HEADER_BYTES, self._segments.length(number))
            self._moving = number, records
        try:
            batch, more = self._batch(number, records)
            written = self._move(batch) if batch else 1
        except FileNotFoundError:  # somebody has removed it; what was needed in it is for a scrub to find
            written, more = 1, False
        except OSError:
            self._moving = (0, iter(()))
            raise
        if more:
            return written
        self._moving = (0, iter(()))
        return written if self._finish(number) else 0

    def _room_bytes(self) -> int:
        """How much a compaction may write. Room for a whole segment is kept free of data, but not of what others put on
        this disk. One that took the rest and could not end would leave none for deletions, the catalog, or another one
        that can: no space would ever come back."""
        free_bytes = self._segments.free_bytes()
        return free_bytes - min(self._store.options.reserve_bytes, free_bytes) // 2

    def _choose(self, room_bytes: int) -> int:
        """Return the segment to compact next, 0 for none. Begins another active one when the present one is garbage."""
        journal, segments = self._journal, self._segments
        usage = journal.at.usage
        pressed = self._pressed(segments.used_bytes)
        places = journal.at.purged, journal.at.confirmed, journal.at.unread
        seen = pressed, segments.used_bytes, usage.live_bytes, usage.quarantined_bytes, places
        for number, (block, entry) in list(self._unread.items()):
            if self._store.still_damaged(block, entry) is None:
                del self._unread[number]
                self._looked_at = None
        for number, since_s in list(self._left_alone.items()):
            if not 0 <= self._clock() - since_s < COMPACTION_AGAIN_S:  # the disk may read again, or a scrub has been by
                del self._left_alone[number]
                self._looked_at = None
        if seen == self._looked_at and room_bytes < self._wanted_bytes:
            return 0  # there may be very many segments
        self._stuck = False
        least = COMPACTION_DEAD_PRESSED if pressed else COMPACTION_DEAD
        if segments.length(segments.active) >= min(_ROLL_BYTES_MIN, self._store.options.segment_bytes // 2):
            if self._dead_share(segments.active) >= least:
                with journal.writing:
                    journal.roll()
        end = journal.end()
        purged, confirmed = settle(segments, journal.at.purged, end), settle(segments, journal.at.confirmed, end)
        bound = min(purged[0], confirmed[0])
        staying = {*self._left_alone, *self._unread, *[number for number, _, _ in journal.at.unread]}
        able = [
            number
            for number in segments.numbers
            if number < bound and segments.salts[number] is not None and number not in staying
        ]
        due = {number: journal.needed(number) for number in able if self._dead_share(number) >= least}
        number = max([number for number in due if due[number] <= room_bytes], key=self._dead_share, default=0)
        if not number:
            self._looked_at, self._wanted_bytes = seen, min(due.values(), default=math.inf)
            self._stuck = pressed and purged < confirmed
        return number

    def _dead_share(self, number: int) -> float:
        length = self._segments.length(number) - SEGMENT_HEADER_BYTES
        return (self._journal.dead(number) - SEGMENT_HEADER_BYTES) / length if length > 0 else 1.0

    def _batch(
        self, number: int, records: Iterator[tuple[int, Record]]
    ) -> tuple[list[tuple[Record, Entry, Buffer]], bool]:
        """Read the next blocks that are in the segment; return them and whether there may be more. Bad ones are not
        copied, but remembered as damaged."""
        batch: list[tuple[Record, Entry, Buffer]] = []
        size_bytes = seen = 0
        until_s = self._clock() + _STEP_S
        for at, record in records:
            payload_at = at + RECORD_HEADER_BYTES
            entry = self._journal.catalog.get(record.block) if record.stored else None
            if entry is not None and entry.state != State.DAMAGED and entry[:2] == (number, payload_at):
                payload: Optional[Buffer] = self._segments.payload(record.block, number, entry.stored, payload_at)
                if payload is None and (payload := self._verified(record.block, entry)) is not None:
                    record = record._replace(checksum=payload_checksum(payload))
                if payload is None:
                    self._store.condemn(record.block, entry, "found by compaction")
                else:
                    batch.append((record, entry, payload))
                    size_bytes += len(payload)
            seen += 1
            full = size_bytes >= COMPACTION_STEP_BYTES or len(batch) >= _STEP_RECORDS_MAX
            if full or seen >= _WALK_RECORDS_MAX or self._clock() > until_s:
                return batch, True
        return batch, False

    def _verified(self, block: bytes, entry: Entry) -> Optional[Buffer]:
        """A block that is whole although its record is not. Raises only what is PASSING."""
        try:
            return self._segments.verified(block, entry)
        except FsError:
            return None
        except OSError as error:
            if error.errno in PASSING:
                raise
            return None

    def _move(self, batch: list[tuple[Record, Entry, Buffer]]) -> int:
        """Write blocks anew unless they have changed since they were read; return how many bytes that took."""
        journal = self._journal
        with journal.writing:
            group: list[tuple[Record, Buffer]] = []
            sequence = journal.at.sequence
            moved, pressed = 0, self._pressed(self._segments.used_bytes)
            for old, entry, payload in batch:
                now = journal.catalog.get(old.block)
                if now is None or now[:2] != entry[:2] or now.state == State.DAMAGED:
                    continue
                if pressed and now.state == State.QUARANTINED:
                    self._totals["purged"] += journal.forget(old.block, now)
                    continue
                sequence += 1
                flags = 0 if group else FIRST_OF_GROUP
                move = old._replace(kind=int(Kind.MOVE), epoch=now.epoch, sequence=sequence, flags=flags)
                group.append((move._replace(time_s=now.time_s), payload))
                moved += 1
                if now.state == State.QUARANTINED:
                    sequence += 1
                    group.append((bare(Kind.DELETE, old.block, now.epoch, now.time_s, sequence), b""))
            if group:
                journal.append(group)
        size_bytes = sum(RECORD_HEADER_BYTES + record.stored for record, _ in group)
        self._totals["moved"] += moved
        self._totals["moved_bytes"] += size_bytes
        return size_bytes + 1

    def _finish(self, number: int) -> bool:
        """Remove a segment in which nothing is needed any more. False where the catalog has no room to say so first:
        the segment is chosen again, but not at once, because each try writes a record."""
        journal = self._journal
        needed = journal.needed(number)  # first, too: a block that a reader fails at from now on is not read again here
        if not self._given_up(number):
            return True
        if needed or journal.needed(number):
            _log.error("segment %s: not all of its blocks are found in it; it stays for now", segment_name(number))
            self._left_alone[number] = self._clock()
            return True
        with journal.writing:
            epoch, sequence = journal.at.epoch_max, journal.at.sequence + 1
            mark = bare(Kind.TOUCH, NO_BLOCK, epoch, time_of(self._clock()), sequence)
            journal.append([(mark._replace(flags=FIRST_OF_GROUP), b"")])
        length = self._segments.length(number)
        if not journal.remove(number):
            return False
        self._totals["compacted"] += 1
        self._totals["freed_bytes"] += length
        return True

    def _given_up(self, number: int) -> bool:
        """Whether all that counts as damaged in a segment is read now, and is bad still. What the disk does not read
        may be whole, and the only copy: the segment stays until that is read, stored anew or deleted."""
        whole = []
        for block, entry in self._store.damaged_blocks():
            try:
                if entry.segment == number and self._store.is_whole(block, entry):
                    whole.append((block, entry))
            except OSError as error:
                if error.errno in PASSING:
                    raise
                _log.error("segment %s stays: block %s cannot be read: %s", segment_name(number), block.hex(), error)
                self._unread[number] = block, entry
                return False
        self._store.revive(whole)
        return not whole

    def statistics(self) -> dict[str, int]:
        """Return counters since the start."""
        return dict(self._totals)
