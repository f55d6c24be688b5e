"""Reads everything again and again, so that bytes that went bad are found while there are other copies.

A pass goes through the segments in their order, from the cursor that the catalog keeps. Every block whose record is
found in its place has its payload's checksum, its pieces and its BLAKE3 verified. One that is bad counts as damaged
from then on (it is not served) and is reported; a bad one in quarantine is forgotten, unless it is only unread. Where a
record's header is bad or a stretch cannot be read, the blocks that the catalog has there are looked at one by one: what
is whole is written anew, as compaction does, so that the next rebuild of the catalog finds it.

Damaged blocks are read again, after longer and longer pauses and when a pass begins: a disk that was away for a
moment has made all look damaged that were read then, and there may be no other copies. Until a round has read each of
them they are ``BlockStore.doubtful``, and no group is moved away without them.

Cursor and marks are committed together with the catalog: after a crash either both are there, or the stretch is read
again. What is written during a pass belongs to the next one; what compaction moves meanwhile was verified by it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Optional, Union

from msgspec.structs import replace

from node.host.disk import FULL, PASSING
from node.wire.errors import Code, FsError
from node.wire.limits import MIB, RECHECK_S_MIN, SCRUB_INTERVAL_S, SCRUB_STEP_BYTES
from node.wire.types import Buffer
from storage import block as blocks
from storage.catalog import ScrubState
from storage.entry import Entry, State
from storage.records import (
    FIRST_OF_GROUP, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, Damage, Found, Kind, Record, payload_checksum,
    scan_payloads,
)
from storage.salvage import salvage
from storage.segments import segment_name
from storage.store import BlockStore

_WINDOW_BYTES = 2 * MIB
_RECHECKS_MAX = 64  # in one step
_SEARCHED_MAX = 16_384  # entries of the catalog, in one step
_ALL_BYTES = 1 << 32  # no segment is longer
_IDLE = (0, 0)
_log = logging.getLogger(__name__)

Item = tuple[Union[Found, Damage], Buffer]


@dataclass
class _Mending:
    """Stretches of the segment at the cursor whose records are not to be read. The cursor stays until that is done."""

    stretches: list[tuple[int, int]]
    then: Optional[int] = None  # the offset at which the pass goes on; None: with the next segment
    read_bytes: int = 0  # up to there
    after: bytes = b""  # how far the catalog was searched


class _Rechecks:
    """Rounds over the blocks that count as damaged, and over what a start could not read."""

    def __init__(self, store: BlockStore, clock: Callable[[], float]) -> None:
        self._store = store
        self._clock = clock
        self._left: Optional[Iterator[tuple[bytes, Entry]]] = None
        self._found = store.corrupt_count
        self._all_read = True  # in this round
        self._ended_s = self._pause_s = self._tried_s = 0.0

    def hurry(self) -> None:
        """Have the next round begin at once."""
        self._pause_s = 0.0

    def step(self) -> int:
        """Where it is due, read on to the next one that is bad still, and return its size; else 0. Those that
        are whole hardly count against the rate, because programs wait for them."""
        if self._left is None:
            if self._found != self._store.corrupt_count:
                self._found, self._pause_s = self._store.corrupt_count, min(self._pause_s, RECHECK_S_MIN)
            if 0 <= self._clock() - self._ended_s < self._pause_s and not self._wanted_is_whole():
                return 0
            salvage(self._store)
            self._left, self._all_read = self._store.damaged_blocks(), True
        whole: list[tuple[bytes, Entry]] = []
        bad_bytes = 0
        for block, entry in islice(self._left, _RECHECKS_MAX):
            if not self._is_whole(block, entry):
                bad_bytes = entry.stored
                break
            whole.append((block, entry))
        if not whole and not bad_bytes:
            self._left, self._ended_s = None, self._clock()
            self._store.judged_count = self._found if self._all_read else None
            self._pause_s = min(max(2 * self._pause_s, RECHECK_S_MIN), SCRUB_INTERVAL_S)
        try:
            self._store.revive(whole)
        except OSError as error:
            self._all_read = False  # the next round finds them again
            if error.errno not in FULL:
                raise
        return bad_bytes + len(whole)

    def _wanted_is_whole(self) -> bool:
        """Between rounds, which may be hours apart, try a block that somebody has asked for: the disk may be back.
        Only one, and seldom, because a bad sector holds the disk up each time."""
        wanted = self._store.wanted
        if wanted is None or 0 <= self._clock() - max(self._tried_s, self._ended_s) < RECHECK_S_MIN:
            return False
        self._store.wanted, self._tried_s = None, self._clock()
        with suppress(OSError):
            return self._store.still_damaged(*wanted) is not None and self._store.is_whole(*wanted)
        return False

    def _is_whole(self, block: bytes, entry: Entry) -> bool:
        try:
            return self._store.is_whole(block, entry)
        except OSError as error:
            if error.errno in PASSING:
                self._left = None  # this round begins anew with the next step: the one after it may be a day away
                raise
            self._all_read = False
            return False


class Scrubber:
    """Scrubs one store. ``step`` from one thread at a time; commits, fetches and compaction may run beside it."""

    def __init__(self, store: BlockStore, *, clock: Callable[[], float]) -> None:
        self._store = store
        self._journal = store.journal
        self._segments = store.journal.segments
        self._clock = clock
        self._reading: tuple[int, Iterator[Item]] = (0, iter(()))
        self._mending: Optional[_Mending] = None
        self._restart = False
        self._rechecks = _Rechecks(store, clock)
        self._totals = dict.fromkeys(("verified", "verified_bytes", "damaged", "rewritten", "passes"), 0)

    @property
    def state(self) -> ScrubState:
        """How far the pass is; its place is (0, 0) between passes."""
        return self._journal.at.scrub

    @property
    def total_bytes(self) -> int:
        """How much the pass under way (or the last one) has to read."""
        last = self.state.until[0]
        return sum(length for number, length in self._segments.lengths().items() if number <= last)

    def restart(self) -> None:
        """Have the next step begin a pass over everything. Any thread."""
        self._restart = True

    def step(self) -> int:
        """Verify about SCRUB_STEP_BYTES; return how many bytes were read, 0 when no pass is due yet, or not now."""
        try:
            return self._step()
        except OSError as error:
            if error.errno not in PASSING:
                raise
            self._reading = (0, iter(()))
            return 0

    def _step(self) -> int:
        state = self.state
        since_s = self._clock() - state.begun_s  # negative where the clock was wrong then
        if self._restart or (state.place == _IDLE and not 0 <= since_s < SCRUB_INTERVAL_S):
            ordered, self._restart = self._restart, False
            self._rechecks.hurry()
            state = self._begin(state)
            if ordered:
                self._journal.checkpoint()  # once the leader has heard of it, a crash does not have it ordered again
        return self._rechecks.step() + (0 if state.place == _IDLE else self._pass_on(state))

    def _pass_on(self, state: ScrubState) -> int:
        number, offset = state.place
        if number not in self._segments.lengths():
            return self._next(state)
        if self._mending is not None:
            return self._mend(state, self._mending)
        try:
            self._segments.check_there(number)
            if offset == SEGMENT_HEADER_BYTES:
                self._uncache(number)
            if self._segments.salts[number] is not None and self._segments.has_header(number):
                return self._verify(state, number, offset)
            _log.error("segment %s has lost its header", segment_name(number))
            offset = 0
        except (FileNotFoundError, KeyError):
            if number in self._journal.at.removing or number not in self._segments.lengths():
                return self._next(state)  # compacted meanwhile
            _log.error("segment %s is missing", segment_name(number))
            offset = 0
        except OSError as error:
            if error.errno in PASSING:
                raise
            _log.error("segment %s cannot be read at offset %d: %s", segment_name(number), offset, error)
        with self._journal.writing:
            if number == self._segments.active:
                self._segments.seal()
        self._mending = _Mending([(offset, _ALL_BYTES)])
        return 1

    def _uncache(self, number: int) -> None:
        """Drop a segment from the page cache: before it is verified, so that the disk is read and not the memory; and
        afterwards, so as not to push out what others have there."""
        self._segments.uncache(number, _ALL_BYTES, 0)

    def _begin(self, state: ScrubState) -> ScrubState:
        self._reading, self._mending = (0, iter(())), None
        first = min(self._segments.numbers)
        begun = replace(
            state, place=(first, SEGMENT_HEADER_BYTES), until=self._journal.end(), damaged=0, done_bytes=0,
            begun_s=int(self._clock()),
        )
        self._set(begun)
        return begun

    def _set(self, state: ScrubState) -> None:
        with self._journal.index:
            self._journal.at.scrub = state

    def _next(self, state: ScrubState) -> int:
        """Go on with the next segment, or end the pass."""
        self._uncache(state.place[0])
        self._reading, self._mending = (0, iter(())), None
        behind = [number for number in self._segments.numbers if state.place[0] < number <= state.until[0]]
        if behind:
            self._set(replace(state, place=(behind[0], SEGMENT_HEADER_BYTES)))
            return 1
        self._set(replace(state, place=_IDLE, passes=state.passes + 1))
        self._totals["passes"] += 1
        what = "scrubbed everything: %d bytes read, %d blocks found damaged"
        _log.info(what, state.done_bytes, state.damaged)
        return 1

    def _verify(self, state: ScrubState, number: int, offset: int) -> int:
        if self._reading[0] != number:
            salt = self._segments.salts[number]
            assert salt is not None
            end = self._segments.length(number) if number != state.until[0] else state.until[1]
            read = partial(self._segments.read, number)
            self._reading = number, scan_payloads(read, salt, offset, end, _WINDOW_BYTES)
        read_bytes = damaged = 0
        stretches: list[tuple[int, int]] = []
        for item, payload in self._reading[1]:
            size = item.length if isinstance(item, Damage) else RECORD_HEADER_BYTES + item.record.stored
            offset = item.offset + size
            read_bytes += size
            if isinstance(item, Damage):
                _log.error("segment %s: no record at offset %d", segment_name(number), item.offset)
                stretches.append((item.offset, offset))
            elif not item.good and blocks.whole_without_sums(payload, item.record.block, item.record.plain):
                _log.error("segment %s: damaged checksums of pages at offset %d", segment_name(number), item.offset)
                stretches.append((item.offset, offset))
            elif item.record.stored:
                damaged += not self._good(number, item, payload)
            if read_bytes >= SCRUB_STEP_BYTES:
                break
        state = replace(state, damaged=state.damaged + damaged)
        self._totals["verified_bytes"] += read_bytes
        then = offset if read_bytes >= SCRUB_STEP_BYTES else None
        if not stretches:
            return self._go_on(state, then, read_bytes) + read_bytes
        self._mending = _Mending(stretches, then, read_bytes)
        self._set(state)
        return read_bytes

    def _go_on(self, state: ScrubState, offset: Optional[int], read_bytes: int) -> int:
        """Move the cursor to an offset, or (None) to the next segment."""
        state = replace(state, done_bytes=state.done_bytes + read_bytes)
        if offset is None:
            return self._next(state)
        self._set(replace(state, place=(state.place[0], offset)))
        return 0

    def _good(self, number: int, item: Found, payload: Buffer) -> bool:
        """Whether a block is as it should be, or is not here (any more) at all."""
        record = item.record
        entry = self._journal.catalog.get(record.block)
        if entry is None or entry[:2] != (number, item.offset + RECORD_HEADER_BYTES):
            return True  # garbage
        if entry.state == State.DAMAGED:
            self._store.report(record.block)
            return True  # known
        self._totals["verified"] += 1
        try:
            if not item.good:
                raise FsError(Code.CORRUPT_BLOCK, "the payload's checksum is wrong")
            blocks.verify(payload, record.block, entry.plain)
        except FsError as error:
            self._bad(record.block, entry, error.detail)
            return False
        return True

    def _bad(self, block: bytes, entry: Entry, detail: str) -> None:
        self._totals["damaged"] += 1
        self._store.condemn(block, entry, f"found by scrubbing: {detail}")

    def _mend(self, state: ScrubState, mending: _Mending) -> int:
        """Look at the next blocks that the catalog has in the stretches; return how many bytes were read, plus one.

        That takes a search of the whole catalog, and a whole segment may be written anew: in one step it would keep the
        disk from writers, and the server from stopping, for minutes."""
        number, read_bytes, after, more = state.place[0], 0, mending.after, False
        whole: list[tuple[bytes, Entry, Buffer]] = []
        for seen, (block, entry) in enumerate(self._journal.catalog.scan(after)):
            if seen == _SEARCHED_MAX or read_bytes >= SCRUB_STEP_BYTES:
                more = True
                break
            after = block
            if entry.segment != number or entry.state == State.DAMAGED:
                continue
            if not any(start <= entry.offset < end for start, end in mending.stretches):
                continue
            if (payload := self._whole_payload(block, entry)) is not None:
                whole.append((block, entry, payload))
            read_bytes += RECORD_HEADER_BYTES + entry.stored
        self._rewrite(whole)
        mending.after = after
        if not more:
            self._mending = None
            self._go_on(self.state, mending.then, mending.read_bytes)
        return read_bytes + 1

    def _whole_payload(self, block: bytes, entry: Entry) -> Optional[Buffer]:
        """Read a block without its record. None where it has moved; or is damaged, and counts as that from now on."""
        try:
            return self._segments.verified(block, entry)
        except FileNotFoundError:
            now = self._journal.catalog.get(block)
            if now is None or now[:2] != entry[:2]:
                return None  # compacted meanwhile
            self._bad(block, now, "segment file is missing")
        except (FsError, OSError) as error:
            if isinstance(error, OSError) and error.errno in PASSING:
                raise
            self._bad(block, entry, str(error))
        self._set(replace(self.state, damaged=self.state.damaged + 1))
        return None

    def _rewrite(self, whole: list[tuple[bytes, Entry, Buffer]]) -> None:
        """Write blocks anew whose records are bad though their bytes are not. The next pass finds those again for which
        there is no room."""
        if not whole:
            return
        with self._journal.writing:
            # The reserve is for deletions and the catalog
            room_bytes = self._segments.free_bytes() - self._store.options.reserve_bytes
            group: list[tuple[Record, Buffer]] = []
            for block, entry, payload in whole:
                now, size_bytes = self._journal.catalog.get(block), RECORD_HEADER_BYTES + len(payload)
                if now is None or now[:2] != entry[:2] or now.state != State.LIVE or size_bytes > room_bytes:
                    continue
                room_bytes -= size_bytes
                record = Record(
                    int(Kind.MOVE), block, now.stored, now.plain, now.epoch, now.time_s,
                    self._journal.at.sequence + len(group) + 1, payload_checksum(payload),
                    0 if group else FIRST_OF_GROUP,
                )
                group.append((record, payload))
            try:
                if group:
                    self._journal.append(group)
            except OSError as error:
                if error.errno not in FULL:
                    raise
                return
        self._totals["rewritten"] += len(group)

    def statistics(self) -> dict[str, int]:
        """Return counters since the start."""
        return dict(self._totals)
