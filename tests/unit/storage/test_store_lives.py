"""Seeded lives of a store with cleaner and scrubber, cut off at any step: nothing acknowledged goes, no garbage stays.

Each life has only some kinds of steps and some blocks, so that what is rare in the mix of all is common in one
(Groce et al., "Swarm Testing", 2012).
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from random import Random
from typing import Any
from unittest import mock

import pytest

from node.wire.errors import Code, FatalDiskError
from node.wire.limits import COMPACTION_AGAIN_S
from storage.catalog import MemoryCatalog
from storage.cleaning import Cleaner
from storage.entry import State, Usage, counts
from storage.records import RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, Kind
from storage.scrubbing import Scrubber
from storage.segments import segment_name
from storage.store import Operation
from tests.harness import LONG, seed
from tests.seeded import seeds
from tests.unit.storage.faultdisk import SECTOR, FaultDisk, FaultFile, PowerLoss
from tests.unit.storage.stores import commit, delete, open_store, outcome, plain, put, touch
from tests.unit.storage.test_cleaning import Clock, check_tally, clean, confirm_all

LIVES = 5000 if LONG else 30
STEPS = 60
FAILURES_MAX = 20  # in one step: so a start succeeds in the end
BLOCKS = {put(data).block: data for data in (plain(at + 1, (1, 300, 1500, 5000)[at % 4]) for at in range(16))}
SEGMENT_BYTES = 4000
PLENTY_BYTES = 1 << 40
LAST_EPOCH = 1 << 20


class Injected(OSError):
    """A start may end of it."""


class CatalogOnDisk(MemoryCatalog):
    """Its commit is a step of the disk, and needs room there."""

    def __init__(self, disk: FaultDisk) -> None:
        super().__init__()
        self._disk = disk

    def flush(self) -> None:
        if self._disk.room < 200:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._disk.step(super().flush)


class Life:
    """``kept``: what was acknowledged and not deleted since, with its touch epoch. ``listed``: what the volume was told
    of and has not had deleted since. ``rotten``: places of blocks whose record has a wrong bit."""

    def __init__(self, number: int) -> None:
        self.rng = rng = Random(number)
        self.names = rng.sample(sorted(BLOCKS), rng.choice((1, 2, 4, 8, 16)))
        self.disk, self.clock = FaultDisk(), Clock()
        self.catalog = CatalogOnDisk(self.disk)
        self.options = {
            "segment_bytes": SEGMENT_BYTES, "commit_entries": rng.choice((2, 100)), "quarantine_s": rng.choice((0, 5)),
            "capacity_bytes": rng.choice((0, 0, 20_000)),
        }  # fmt: skip
        self.kept: dict[bytes, int] = {}
        self.listed: set[bytes] = set()
        self.rotten: set[tuple[int, int]] = set()
        self.epoch = 1
        self.start()

    def start(self) -> None:
        self.store = open_store(
            self.disk, self.catalog, seed=self.rng.randrange(1 << 30), now_s=self.clock, **self.options
        )
        self.cleaner = Cleaner(self.store, clock=self.clock)

    def live(self) -> None:
        rng = self.rng
        kinds: list[Callable[[], None]] = [
            self.clean, self.clean, self.confirm, self.wait, self.fill, self.make_room, self.checkpoint, self.restart,
            self.scrub, self.away, self.misread, self.flicker, self.lack, self.fail_sync, self.set_clock_back,
        ]  # fmt: skip
        steps = [self.commit] * rng.randint(1, 3) + [kind for kind in kinds if rng.random() < 0.75]
        if rng.random() < 0.3:
            steps.append(self.rot)
        cuts = rng.choice((0.05, 0.2, 0.5))
        for _ in range(STEPS):
            self.disk.step_limit = rng.randrange(6) if rng.random() < cuts else None
            try:
                rng.choice(steps)()
            except PowerLoss:
                self.restart()
            self.disk.step_limit = None
            self.check()
        self.end()

    def commit(self) -> None:
        operations = [self._operation() for _ in range(self.rng.randint(1, 5))]
        self.store.check_copies(operations)
        try:
            self.store.commit(operations)
        except (PowerLoss, FatalDiskError):
            for one in operations:
                if one.kind == Kind.DELETE and one.epoch >= self.kept.get(one.block, 0):
                    self.kept.pop(one.block, None)
            raise
        for one in operations:
            self._answered(one)

    def _operation(self) -> Operation:
        name, epoch = self.rng.choice(self.names), max(1, self.epoch - self.rng.randrange(3))
        return self.rng.choice((put(BLOCKS[name], epoch), touch(name, epoch), delete(name, epoch)))

    def _answered(self, one: Operation) -> None:
        if one.code == Code.MISSING_BLOCK:
            assert one.block not in self.kept, "it is lost"
        if one.kind == Kind.DELETE and one.code in (0, Code.MISSING_BLOCK):
            assert one.epoch >= self.kept.pop(one.block, 0), "deleted although it was touched later"
            self.listed.discard(one.block)
        elif one.code == 0 and (entry := self.store.find(one.block)):
            if one.kind == Kind.DATA or entry[:2] not in self.rotten:
                self.kept[one.block] = max(one.epoch, self.kept.get(one.block, 0))

    def clean(self) -> None:
        for _ in range(self.rng.randint(1, 4)):
            self.cleaner.step()

    def scrub(self) -> None:
        scrubber = Scrubber(self.store, clock=self.clock)
        scrubber.restart()
        while scrubber.step():
            pass

    def away(self) -> None:
        """The disk reads nothing for a while. What looked damaged is whole, also for a cleaner that comes first."""
        self.disk.step_limit, self.disk.broken_reads = None, True
        for name in self.names:
            if self.rng.random() < 0.5:
                outcome(self.store, name)
        meanwhile = self.rng.choice((self.scrub, self.scrub, self.clean, self.checkpoint))
        with suppress(OSError):
            meanwhile()
        self.disk.broken_reads = False
        self.rng.choice((self.clean, self.restart, self.checkpoint))()
        self._mend()

    def misread(self) -> None:
        """A start does not read some sectors, which the disk reads again later."""
        self.disk.step_limit = None
        for name in self.disk.list():
            if (length := len(self.disk.contents(name))) > SECTOR and self.rng.random() < 0.7:
                self.disk.spoil(name, self.rng.choice((length - 1, self.rng.randrange(SECTOR, length))))
        self.restart()
        self.disk.step_limit = None
        self.rng.choice((self.clean, self.restart, self.checkpoint, self.scrub))()
        for name in self.disk.list():
            self.disk.mend(name)
        self._mend()

    def flicker(self) -> None:
        """Any read may fail, and the next one succeed."""
        self.disk.step_limit = None
        with self._failing(FaultFile, "pread", errno.EIO):
            for step in self.rng.choices((self.clean, self.clean, self.scrub, self.restart), k=3):
                step()
                self.disk.step_limit = None
        self._mend()

    def lack(self) -> None:
        """The process is short of descriptors or memory."""
        self.disk.step_limit = None
        with self._failing(FaultDisk, "open", errno.EMFILE), self._failing(FaultFile, "pread", errno.ENOMEM):
            for step in self.rng.choices((self.commit, self.clean, self.scrub, self.restart), k=3):
                step()
                self.disk.step_limit = None

    def _failing(self, owner: type, method: str, number: int) -> AbstractContextManager[object]:
        real, share = getattr(owner, method), self.rng.choice((0.1, 0.5))
        left = iter(range(FAILURES_MAX))

        def moody(*arguments: Any, **options: Any) -> Any:
            if self.rng.random() < share and next(left, None) is not None:
                raise Injected(number, os.strerror(number))
            return real(*arguments, **options)

        return mock.patch.object(owner, method, moody)

    def _mend(self) -> None:
        """The disk is well and has room: what it did not read comes back."""
        self.disk.step_limit = None
        self.make_room()
        with mock.patch.object(self.store.options, "capacity_bytes", 0):
            self.scrub()

    def fail_sync(self) -> None:
        """That ends the process, and the kernel goes on showing what the disk never gets."""
        try:
            with mock.patch.object(self.disk, "broken_syncs", True):
                self.rng.choice((self.commit, self.clean))()
        except (FatalDiskError, OSError):
            self.restart()

    def set_clock_back(self) -> None:
        self.clock.now_s -= 4

    def rot(self) -> None:
        """A bit of a record that the catalog stands for: it may cost the block whose bytes are in it, and no other."""
        segments = self.store.journal.segments
        number = self.rng.choice(segments.numbers)
        if number == segments.active or segments.length(number) == SEGMENT_HEADER_BYTES:
            return
        if self.store.journal.checkpoint():
            at = self.rng.randrange(SEGMENT_HEADER_BYTES, segments.length(number))
            self.disk.flip(segment_name(number), 8 * at)
            for name, entry in self.store.listed(b"", len(BLOCKS)):
                if entry.segment == number and -RECORD_HEADER_BYTES <= at - entry.offset < entry.stored:
                    self.rotten.add(entry[:2])
                    self.kept.pop(name, None)

    def confirm(self) -> None:
        self.listed.update(confirm_all(self.store, self.epoch))

    def wait(self) -> None:
        self.clock.now_s += self.rng.choice((1, 10))
        self.epoch += 1

    def fill(self) -> None:
        self.disk.capacity_bytes = self.store.used_bytes + self.rng.choice((0, 100, 300, 3000))
        self.disk.claimed_free_bytes = self.rng.choice((None, PLENTY_BYTES))

    def make_room(self) -> None:
        self.disk.capacity_bytes, self.disk.claimed_free_bytes = PLENTY_BYTES, None

    def checkpoint(self) -> None:
        self.store.checkpoint()

    def restart(self) -> None:
        """After kill -9, or without power; perhaps without the catalog, perhaps cut off again."""
        while True:
            if self.rng.random() < 0.6:
                self.disk.crash(self.rng)
            self.catalog.crash()
            if self.rng.random() < 0.2:
                self.catalog = CatalogOnDisk(self.disk)
            self.disk.step_limit = self.rng.randrange(6) if self.rng.random() < 0.3 else None
            with suppress(PowerLoss, Injected):
                return self.start()

    def check(self) -> None:
        store, usage = self.store, Usage()
        for name in self.names:
            found, entry = outcome(store, name), store.find(name)
            if name in self.kept:
                assert found == BLOCKS[name] and entry is not None and entry.state == State.LIVE, (found, entry)
            assert found in (BLOCKS[name], Code.MISSING_BLOCK, Code.CORRUPT_BLOCK)
            usage.change(None, store.find(name))
        assert store.journal.at.usage.snapshot() == usage.snapshot()
        assert store.block_count == sum(counts(store.find(name)) for name in self.names)
        assert store.used_bytes == sum(len(self.disk.contents(name)) for name in self.disk.list())

    def end(self) -> None:
        """The volume needs nothing any more, and deletes what it was told of."""
        self.make_room()
        self.scrub()
        check_tally(self.store)
        self.listed.update(confirm_all(self.store))
        commit(self.store, *[delete(name, LAST_EPOCH) for name in sorted(self.listed)])
        for _ in ("to notice deletions that could not be read", "for their time to be over"):
            self.clock.now_s += COMPACTION_AGAIN_S
            clean(self.store, self.cleaner)
        for _, entry in self.store.listed(b"", len(BLOCKS)):  # what has no record to list it by takes no space
            assert entry.state == State.DAMAGED and entry[:2] in self.rotten, entry
        assert self.store.used_bytes < SEGMENT_BYTES


@pytest.mark.timeout(1200 if LONG else 300)
def test_lives() -> None:
    first = seed("lives")
    for number in seeds(first, LIVES):
        print(f"SEED={number}")
        Life(number).live()


def test_a_block_that_came_back_from_quarantine_outlives_a_start_that_takes_it_for_damaged() -> None:
    Life(2259000076).live()
