"""Mounts that change one inode as fast as they can have it in turns; who only looks does not wait for that."""

from __future__ import annotations

import math
import os
from functools import partial

import pytest
import trio

from fusefs.client.volume import Volume
from metadata import api
from metadata.sharing.timeslices import (
    CHANGERS_MAX, CHANGES, HANDOVER_S, INODES_MAX, PAUSE_S_MIN, QUIET_S, SLICE_S, UNUSED, TimeSlices,
)
from node.wire.types import ROOT_INO

from .test_changing_shared import served
from .test_leases import Truth, with_two_mounts

A, B, C = 1, 2, 3
INO = 7
LINES = 300


@pytest.fixture
def timed(monkeypatch: pytest.MonkeyPatch, quick_line: None) -> None:
    monkeypatch.setattr(Truth, "TIME_SLICES", True)


async def append(volume: Volume, ino: int, who: int) -> None:
    handle = await volume.open(ino, os.O_WRONLY | os.O_APPEND)
    for line in range(LINES):
        await volume.write(handle, 0, b"%d%06d\n" % (who, line))
        await trio.sleep(0.0002)
    await volume.flush(handle)
    await volume.release(handle)


@pytest.mark.parametrize("elections", [0, 3])
def test_two_append_to_one_file_with_few_entries_of_the_log(timed: None, elections: int) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1.0
        ino = (await first.mknod(ROOT_INO, b"log", 0o100644, 0, 0, 0)).ino
        seen = served(truth)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(append, first, ino, A)
            nursery.start_soon(append, second, ino, B)
            for _ in range(elections):
                await trio.sleep(0.045)
                truth.elect()
        assert sum([isinstance(one, api.Commit) for one in seen]) < LINES // 2
        lines = bytes(await first.read(await first.open(ino, os.O_RDONLY), 0, 1 << 20)).split()
        for who in (b"%d" % A, b"%d" % B):
            assert [int(line[1:]) for line in lines if line[:1] == who] == list(range(LINES))

    with_two_mounts(scene)


def sliced(*sessions: int, now_s: float = 0.0, slices: TimeSlices | None = None) -> TimeSlices:
    slices = TimeSlices() if slices is None else slices
    for session in sessions * CHANGES:
        slices.changed([INO], session, now_s)
    return slices


def come(slices: TimeSlices, session: int, now_s: float, through: list[int]) -> None:
    if slices.holds_up([INO], session, now_s):
        slices.wait(INO, session, partial(through.append, session))
    else:
        through.append(session)


def test_neither_one_alone_has_slices_nor_two_who_take_their_time_nor_a_crowd() -> None:
    slow = TimeSlices()
    for step in range(100):
        slow.changed([INO], (A, B)[step % 2], 1.1 * QUIET_S * step)
    assert not slow and not sliced(A) and not sliced(*range(1, CHANGERS_MAX + 2))
    assert sliced(*range(1, CHANGERS_MAX + 1))


def test_turns_go_round_in_order_and_who_only_looks_passes() -> None:
    slices, through = sliced(A, B, C), list[int]()
    for session in (A, C, B, A, 9):
        come(slices, session, 0.0, through)
    assert through == [A, A, 9] and slices.entitles(INO, A) and not slices.entitles(INO, 9)
    assert slices.next_s == HANDOVER_S, "also where he never gets it"
    slices.owned(INO, A, 0.002)
    slices.owned(INO, A, 0.009)
    assert slices.next_s == 0.002 + SLICE_S, "to get it back after a look gives him no more time"
    slices.due(slices.next_s)
    come(slices, A, 0.02, through)
    slices.due(slices.next_s)
    slices.due(slices.next_s)
    assert through[3:] == [C, B, A]
    slices.due(slices.next_s)
    assert not slices and slices.next_s == math.inf


def play_in_turns(slices: TimeSlices, now_s: float, busy: tuple[int, ...], rounds: int) -> int:
    """A and B come in turns, each when the other's slice is over. Return how many slices there were."""
    before = slices.count
    for step, session in enumerate((A, B) * rounds):
        assert not slices.holds_up([INO], session, now_s + step * 1.1 * HANDOVER_S)
        if session in busy:
            slices.busy([INO], session)
    return slices.count - before


def test_who_makes_no_use_of_them_is_left_out() -> None:
    assert play_in_turns(sliced(A, B), 0.0, (A, B), 20) == 40
    slices = sliced(A, B)
    assert play_in_turns(slices, 0.0, (A,), 20) == 2 * UNUSED + 1 and slices.entitles(INO, A)


def test_where_nobody_does_they_are_tried_ever_more_seldom() -> None:
    slices, began = TimeSlices(), []
    for step in range(400):
        now_s = 0.05 * step
        slices.due(now_s)
        was = bool(slices)
        session = (A, B)[step % 2]
        slices.changed([INO], session, now_s)
        assert not slices.holds_up([INO], session, now_s)
        began += [now_s] * (bool(slices) and not was)
    assert len(began) == 5 and began[1] - began[0] > PAUSE_S_MIN and began[4] - began[3] > 8 * PAUSE_S_MIN


def test_who_waits_goes_on_when_they_are_given_up() -> None:
    slices, through = sliced(A, B), list[int]()
    come(slices, A, 0.0, through)
    come(slices, B, 0.0, through)
    sliced(*range(10, 10 + CHANGERS_MAX), slices=slices)
    slices.due(slices.next_s)
    assert through == [A, B] and not slices


def test_only_the_inodes_that_were_changed_last_are_remembered() -> None:
    slices = TimeSlices()
    slices.changed(range(3 * INODES_MAX), A, 0.0)
    assert len(slices._changed) == INODES_MAX
