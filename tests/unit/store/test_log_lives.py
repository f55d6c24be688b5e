"""Seeded lives of a log in which troubles meet: a full disk, a failing sync, loss of power and damage, also during a
start and while an earlier loss is not made good. Each life has only some of them (Groce et al., "Swarm Testing", 2012).

What was synced is there, or the log says that it is lost; and then it knows how far it went and for whom it voted.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from metadata.raft.messages import ConfState, Entry, HardState, SnapshotMeta
from metadata.store import record as rec
from metadata.store.log import LogStore
from metadata.store.replay import Damaged
from metadata.store.scan import segment_numbers, segment_path, stable_end
from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.limits import LOG_RESERVE_BYTES
from tests.harness import LONG, seed
from tests.seeded import seeds
from tests.sim.disk import SECTOR_BYTES, FaultDisk, PowerCut

LIVES = 20_000 if LONG else 150
STEPS = 60
CLUSTER = bytes(16)
CONF = ConfState(voters=(1, 2, 3))
PLENTY_BYTES = 1 << 40


class Life:
    """``written``: every entry there ever was, by term and index. ``before``: the term of the entry before each.
    ``promised``: term and vote as synced. ``reached``: term and index of the end as synced."""

    def __init__(self, number: int) -> None:
        self.rng = rng = Random(number)
        self.disk = FaultDisk()
        self.disk.random = rng
        self.segment_bytes = rng.choice((600, 3000, 20_000))
        self.written: dict[tuple[int, int], Entry] = {}
        self.before: dict[tuple[int, int], int] = {}
        self.promised = (0, 0)
        self.reached = (0, 0)
        self.harmed = False
        self.filled = False  # this disk then cuts a write within a sector, as no real one does: torn, it looks damaged
        LogStore.create(self.disk, "/log", cluster_id=CLUSTER, conf=CONF)
        self.log = self.open()

    def open(self) -> LogStore:
        return LogStore.open(
            self.disk, "/log", cluster_id=CLUSTER, sole_voter=False, segment_bytes=self.segment_bytes, cache_bytes=0
        )

    def live(self) -> None:
        kinds: list[Callable[[], None]] = [
            self.vote, self.commit, self.commit, self.compact, self.install, self.lose_all, self.fill, self.make_room,
            self.cut_soon, self.fail_soon, self.kill, self.power, self.close, self.rot, self.rot,
        ]  # fmt: skip
        kinds = [self.append, self.append, self.sync, *self.rng.sample(kinds, self.rng.randrange(2, len(kinds)))]
        try:
            for _ in range(STEPS):
                self.step(self.rng.choice(kinds))
            self.step(self.power)
        except Damaged as refusal:  # nobody can tell how far it went: the member is replaced
            assert self.harmed and refusal.last == (0, 0)

    def step(self, action: Callable[[], None]) -> None:
        try:
            action()
        except PowerCut:
            self.power()
        except FatalDiskError:
            self.rng.choice((self.kill, self.power))()
        except FsError as error:
            if error.code is not Code.NO_SPACE:
                raise

    # --- what a member does -----------------------------------------------------------------------------------

    def end(self) -> tuple[int, int]:
        return self.log.term(self.log.last_index()), self.log.last_index()

    def append(self) -> None:
        log, rng = self.log, self.rng
        hard, last = log.initial_state()[0], log.last_index()
        first = max(last + 1 - rng.choice((0, 0, 0, 1, 3)), hard.commit + 1, log.first_index())
        term = max(hard.term, 1)
        if first <= last or any(known >= (term, first) for known in self.written):
            term = max(term, *(known[0] for known in self.written), 0) + 1
        entries = [Entry(first + i, term, 0, rng.randbytes(rng.choice((1, 60, 700)))) for i in range(rng.randint(1, 4))]
        for entry in entries:
            self.written[term, entry.index] = entry
            self.before[term, entry.index] = log.term(first - 1) if entry.index == first else term
        log.append(HardState(term, hard.vote if term == hard.term else 0, hard.commit), entries)

    def vote(self) -> None:
        hard = self.log.initial_state()[0]
        self.log.append(HardState(hard.term + 1, self.rng.randint(1, 3), hard.commit), [])

    def commit(self) -> None:
        hard = self.log.initial_state()[0]
        self.log.append(HardState(hard.term, hard.vote, self.log.last_index()), [])

    def sync(self) -> None:
        self.log.sync()
        self.synced()

    def synced(self) -> None:
        hard = self.log.initial_state()[0]
        self.promised, self.reached = (hard.term, hard.vote), max(self.end(), self.log.lost)

    def compact(self) -> None:
        index = self.log.initial_state()[0].commit
        if index > self.log.snapshot().index:
            self.log.compact(SnapshotMeta(index, self.log.term(index), CONF), self.rng.randrange(4))

    def install(self) -> None:
        term = max((self.log.initial_state()[0].term, *(known[0] for known in self.written))) + 1
        index = self.log.last_index() + 3
        self.written[term, index] = Entry(index, term)
        self.log.install(SnapshotMeta(index, term, CONF))

    def lose_all(self) -> None:
        self.log.lose_all()

    # --- what befalls it --------------------------------------------------------------------------------------

    def fill(self) -> None:
        self.filled = True
        spare = self.rng.choice((0, LOG_RESERVE_BYTES))
        self.disk.capacity_bytes = self.disk.used_bytes() - spare + self.rng.randrange(3000)

    def make_room(self) -> None:
        self.disk.capacity_bytes = PLENTY_BYTES
        self.log.regain()

    def cut_soon(self) -> None:
        self.disk.cut_at = self.disk.operations + self.rng.randrange(1, 15)

    def fail_soon(self) -> None:
        self.disk.fail_sync_at = self.disk.syncs + self.rng.randrange(1, 6)

    def power(self) -> None:
        self.disk.crash(self.rng)
        self.kill()

    def close(self) -> None:
        self.log.close()
        self.kill()

    def rot(self) -> None:
        """Damage what a later record vouches for: the last write, damaged, cannot be told from a torn one."""
        disk, rng = self.disk, self.rng
        disk.crash(rng)
        numbers = segment_numbers(disk, "/log")
        number = rng.choice(numbers)
        path = segment_path("/log", number)
        content = disk.read(path)
        legible = len(content.rstrip(b"\0"))
        vouched = legible if number != numbers[-1] else min(legible, stable_end(memoryview(content), number))
        at = rng.randrange(max(vouched, 1))
        way = rng.choice(("bit", "bit", "sector", "end", "file"))
        if way == "bit":
            disk.flip(path, at, rng.randrange(8))
        elif way == "sector":
            stop = min(at + SECTOR_BYTES, vouched - rec.RECORD_HEADER_BYTES if number == numbers[-1] else vouched)
            disk.write(path, content[:at] + bytes(max(0, stop - at)) + content[max(at, stop) :])
        elif number == numbers[-1]:
            return self.kill()
        elif way == "end":
            disk.cut(path, at)
        else:
            disk.remove(path)
            disk.sync_directory("/log")
        self.harmed = True
        self.kill()

    def kill(self) -> None:
        """Start, as often as it takes."""
        while True:
            self.disk.cut_at = self.disk.fail_sync_at = None
            if self.rng.random() < 0.3:
                self.rng.choice((self.cut_soon, self.fail_soon))()
            try:
                self.log = self.open()
                break
            except PowerCut:
                self.disk.crash(self.rng)
            except FatalDiskError:
                pass
            except FsError as error:
                if error.code is not Code.NO_SPACE:
                    raise
                self.disk.capacity_bytes = PLENTY_BYTES
        self.disk.cut_at = self.disk.fail_sync_at = None
        self.check()

    # --- what must be -----------------------------------------------------------------------------------------

    def check(self) -> None:
        log = self.log
        hard = log.initial_state()[0]
        assert log.damage is None or self.harmed or self.filled
        assert hard.term > self.promised[0] or hard.term == self.promised[0] and self.promised[1] in (0, hard.vote)
        assert max(self.end(), log.lost) >= self.reached
        assert log.first_index() - 1 <= hard.commit <= log.last_index()
        for index in range(log.first_index(), log.last_index() + 1):
            (entry,) = log.entries(index, index + 1, 0)
            assert entry == self.written[log.term(index), index]
            assert log.term(index - 1) == self.before[entry.term, index]
        self.synced()  # it may be told to others from now on


@pytest.mark.timeout(3600 if LONG else 300)
def test_lives() -> None:
    first = seed("lives of a log")
    for number in seeds(first, LIVES):
        print(f"SEED={number}")
        Life(number).live()
