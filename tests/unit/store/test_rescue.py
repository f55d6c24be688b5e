"""A log that is rescued has exactly what was behind the state; one that is not is as it was."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from unittest import mock

import pytest

from metadata.raft.messages import SnapshotMeta
from metadata.store.rescue import rescue
from metadata.store.scan import segment_numbers, segment_path
from node.wire.errors import Code, FsError
from tests.harness import LONG, seed
from tests.sim.disk import FaultDisk, FaultFile, PowerCut
from tests.unit.store.test_log_damage import CLUSTER, CONF, reopen, written

LIVES = 20_000 if LONG else 300


def rescue_beside(disk: FaultDisk, path: str, bad: int, state: SnapshotMeta) -> bool:
    """While the disk does not read the byte at ``bad``."""
    pread = FaultFile.pread

    def failing(file: FaultFile, length: int, offset: int) -> bytes:
        if file._path == path and offset <= bad < offset + length:
            raise FsError(Code.IO, "injected")
        return pread(file, length, offset)

    with mock.patch.object(FaultFile, "pread", failing), mock.patch("metadata.store.rescue.PAGE_BYTES", 512):
        return rescue(disk, "/log", CLUSTER, state)


def segments(disk: FaultDisk) -> dict[int, bytes]:
    return {number: bytes(disk.read(segment_path("/log", number))) for number in segment_numbers(disk, "/log")}


def live(number: int) -> bool:
    disk, states, hard = written(number)
    random, entries = Random(-number), states[-1]
    applied = random.choice(entries)
    state = SnapshotMeta(applied.index, applied.term, CONF)
    numbers = segment_numbers(disk, "/log")
    path = segment_path("/log", random.choice(numbers))
    if random.random() < 0.3:
        disk.cut_at = disk.operations + random.randrange(1, 12)
    rescued, before = None, segments(disk)
    with suppress(PowerCut):
        rescued = rescue_beside(disk, path, random.randrange(len(disk.read(path))), state)
        assert rescued or segments(disk) == before, number
    disk.crash(random)
    log = reopen(disk)
    assert rescued in (None, log.first_index() == state.index + 1), number
    assert not (rescued and before.keys() & segments(disk)), number
    assert log.entries(state.index + 1, log.last_index() + 1, 1 << 40) == entries[state.index :], number
    found = log.initial_state()[0]
    assert (found.term, found.vote, log.damaged) == (hard.term, hard.vote, False), number
    return bool(rescued)


@pytest.mark.timeout(3600 if LONG else 300)
def test_nothing_is_lost_by_a_rescue_wherever_the_bad_sector_is_and_the_power_fails() -> None:
    first = seed("rescues")
    assert LIVES / 10 < sum(map(live, range(first, first + LIVES))) < LIVES * 3 / 4
