"""Mounts that change one inode as fast as they can have it in turns; who only looks does not wait for that."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import pytest
import trio

from fusefs.client.volume import Volume
from metadata import api
from metadata.sharing.timeslices import (
    CHANGERS_MAX, CHANGES, ENTRY_S, HANDOVER_S, INODES_MAX, LINGER_S, LOCKED, LONGER, PAUSE_S_MIN, QUIET_S,
    ROTA_INODES_MAX, SLICE_S, SLICES_MAX, STRETCH_MAX, STRETCH_STEP, TRIAL, UNUSED, TimeSlices,
)
from node.wire.errors import FsError
from node.wire.types import ROOT_INO

from .test_changing_shared import served
from .test_leases import Truth, with_two_mounts
from .test_locks_alone import scene as with_locks

A, B, C = 1, 2, 3
INO, OTHER = 7, 8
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


@pytest.mark.parametrize("elections", [0, 3])
@pytest.mark.parametrize("beside", [False, True])
def test_two_count_under_a_lock_with_few_entries_of_the_log(timed: None, elections: int, beside: bool) -> None:
    """The lock is that of the counter, or of a file beside it."""

    async def count(volume: Volume, ino: int, locked: int) -> None:
        handle, lock = await volume.open(ino, os.O_RDWR), await volume.open(locked, os.O_RDWR)
        whole = {"flock": True, "low": 0, "high": api.lockset.END}
        for _ in range(LINES):
            await volume.locking.lock(lock, 1, **whole, exclusive=True, pid=1, wait=trio.CancelScope())
            value = int(bytes(await volume.read(handle, 0, 8)) or 0)
            await trio.sleep(0.0002)
            await volume.write(handle, 0, b"%08d" % (value + 1))
            await volume.locking.unlock(lock, 1, **whole)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1.0
        inos = [(await first.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)).ino for name in (b"counter", b"lock")]
        await second.lookup(ROOT_INO, b"lock")
        before = truth.world.machine.applied
        async with trio.open_nursery() as nursery:
            for volume in (first, second):
                nursery.start_soon(count, volume, inos[0], inos[beside])
            for _ in range(elections):
                await trio.sleep(0.075)
                truth.elect()
        assert int(bytes(await first.read(await first.open(inos[0], os.O_RDONLY), 0, 8))) == 2 * LINES
        assert truth.world.machine.applied - before < LINES

    with_locks(scene)


@pytest.mark.parametrize(("denied", "entries_max"), [(0, LINES // 3), (4, LINES // 2)])
def test_two_take_the_jobs_of_a_spool_with_few_entries_of_the_log(timed: None, denied: int, entries_max: int) -> None:
    """Also where their claims have been ``denied`` so often before turns begin."""
    jobs, got = [b"%04d" % number for number in range(LINES)], list[bytes]()

    async def take(volume: Volume, waiting: int, taken: int) -> None:
        for name in jobs:
            with suppress(FsError):
                for directory in (waiting, taken):
                    await volume.getattr(directory)
                await volume.lookup(waiting, name)
                with suppress(FsError):
                    await volume.lookup(taken, name)
                await volume.rename(waiting, name, taken, name, 0)
                got.append(name)
                await trio.sleep(0.0005)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1.0
        waiting, taken = [(await first.mkdir(ROOT_INO, name, 0o755, 0, 0)).ino for name in (b"waiting", b"taken")]
        for name in jobs:
            await first.mknod(waiting, name, 0o100644, 0, 0, 0)
        await second.readdir(second.opendir(waiting), 0)
        for volume in (first, second) * denied:
            volume._claims._denied()
        before = truth.world.machine.applied
        async with trio.open_nursery() as nursery:
            for volume in (first, second):
                nursery.start_soon(take, volume, waiting, taken)
        assert sorted(got) == jobs
        assert truth.world.machine.applied - before < entries_max

    with_locks(scene)


class Handover:
    """Sessions that have locks, and for whom what was recalled."""

    def __init__(self) -> None:
        self.locks: set[int] = set()
        self.vacated: list[tuple[int, list[int]]] = []

    def has_locks(self, inos: Sequence[int], session: int) -> bool:
        return bool(inos) and session in self.locks

    def unlocked(self, inos: Sequence[int], session: int) -> bool:
        return self.locks <= {session}

    def vacate(self, inos: Sequence[int], locked: Sequence[int], session: int) -> None:
        self.vacated.append((session, list(inos)))


def fresh(handover: Handover | None = None) -> TimeSlices:
    slices = TimeSlices()
    slices.handover = handover or Handover()
    return slices


def sliced(
    *sessions: int, now_s: float = 0.0, slices: TimeSlices | None = None, inos: Sequence[int] = (INO,),
    locks: bool = False,
) -> TimeSlices:
    slices = fresh() if slices is None else slices
    for session in sessions * CHANGES:
        slices.changed(inos, session, now_s, locks=locks)
    return slices


def come(slices: TimeSlices, session: int, now_s: float, through: list[int]) -> None:
    if slices.holds_up([INO], session, now_s):
        slices.wait(INO, session, partial(through.append, session))
    else:
        through.append(session)


def test_neither_one_alone_has_slices_nor_two_who_take_their_time_nor_a_crowd() -> None:
    slow = fresh()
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
    assert slices.next_s == 0.002 + LONGER * SLICE_S, "to get it back after a look gives him no more time"
    slices.due(slices.next_s)
    come(slices, A, 0.03, through)
    slices.due(slices.next_s)
    slices.due(slices.next_s)
    assert through[3:] == [C, B, A]
    slices.due(slices.next_s)
    assert not slices and slices.next_s == math.inf


def play_in_turns(slices: TimeSlices, now_s: float, busy: tuple[int, ...], rounds: int, changes: int = 100) -> int:
    """A and B come in turns, each when the other's slice is over. Return how many slices there were."""
    before = slices.count
    for step, session in enumerate((A, B) * rounds):
        assert not slices.holds_up([INO], session, now_s + step * 1.1 * HANDOVER_S)
        if session in busy:
            slices.worked([(INO, changes)], [INO], session)
    return slices.count - before


def test_who_makes_no_use_of_them_is_left_out() -> None:
    assert play_in_turns(sliced(A, B), 0.0, (A, B), 20) == 40
    slices = sliced(A, B)
    assert play_in_turns(slices, 0.0, (A,), 20) == 2 * UNUSED + 1 and slices.entitles(INO, A)


def test_who_does_not_come_again_makes_slices_neither_longer_nor_a_crowd() -> None:
    slices, trial_s = sliced(A, B), 2 * TRIAL * 1.1 * HANDOVER_S
    for visit in range(CHANGERS_MAX):
        slices.changed([INO], C + visit, visit * trial_s)
        assert play_in_turns(slices, visit * trial_s, (A, B), TRIAL) == 2 * TRIAL
        assert slices._sliced[INO].slice_s(1.0) == SLICE_S


def test_where_nobody_does_they_are_tried_ever_more_seldom() -> None:
    slices, began = fresh(), []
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
    slices.due(0.0)
    slices.due(slices.next_s)
    assert through == [A, B] and not slices


def test_who_begins_to_wait_has_the_time_set_anew() -> None:
    slices, times = sliced(A, B), list[float]()
    come(slices, A, 0.0, [])
    slices.on_sooner = lambda: times.append(slices.next_s)
    come(slices, B, 0.0, [])
    assert times == [HANDOVER_S]


def test_nobody_waits_for_an_inode_that_leaves_as_his_turn_begins() -> None:
    handover = Handover()
    slices = sliced(A, B, slices=fresh(handover), inos=(INO, OTHER), locks=True)
    handover.locks.add(C)
    for step, session in enumerate((A, B) * UNUSED):
        slices.worked([(OTHER, 100)], [OTHER], session)
        held_up = slices.holds_up([INO], session, step * 1.1 * HANDOVER_S)
        assert bool(held_up) == slices.entitles(INO, session)
    assert not held_up and slices.entitles(OTHER, B)


def test_only_the_inodes_that_were_changed_last_are_remembered() -> None:
    slices = fresh()
    slices.changed(range(3 * INODES_MAX), A, 0.0)
    assert len(slices._changed) == INODES_MAX


def test_they_end_where_less_gets_done_than_before() -> None:
    slices = sliced(A, B)
    assert play_in_turns(slices, 0.0, (A, B), 20, changes=3) == TRIAL
    slices.due(1.0)
    assert not sliced(A, B, now_s=1.0, slices=slices), "and pause"


def test_what_the_same_sessions_change_goes_round_together() -> None:
    handover = Handover()
    slices = sliced(A, B, slices=fresh(handover), inos=(INO, OTHER))
    sliced(B, C, slices=slices, inos=(9,))
    assert not slices.holds_up([INO], A, 0.0) and handover.vacated == [(A, [INO, OTHER])]
    assert slices.holds_up([OTHER], B, 0.0) and slices.entitles(OTHER, A)
    assert not slices.holds_up([9], B, 0.0) and not slices.holds_up([INO], C, 0.0)
    assert slices.reserved(OTHER, C, 0.0) and not slices.reserved(OTHER, C, HANDOVER_S)


def test_rotas_and_their_slices_are_bounded() -> None:
    slices = sliced(A, B, inos=range(ROTA_INODES_MAX + 1))
    come(slices, A, 0.0, [])
    come(slices, B, 0.0, [])
    slices.owned(INO, A, 0.0)
    assert slices.next_s == SLICES_MAX * SLICE_S and not slices.entitles(ROTA_INODES_MAX, A)


def test_times_are_stretched_by_what_most_entries_take() -> None:
    slices = fresh()
    for took_s, expected in (3 * ENTRY_S, 3.0), (60.0, STRETCH_MAX), (ENTRY_S / 10, 1.0):
        for _ in range(10):
            slices.logged(took_s)
        assert expected / STRETCH_STEP < slices.stretch < expected * STRETCH_STEP
    for took_s in [60.0, ENTRY_S, ENTRY_S] * 10:
        slices.logged(took_s)
        assert slices.stretch <= STRETCH_STEP


@pytest.mark.parametrize(
    ("sessions", "locks", "plain", "longer"),
    [((A, B), False, 1, 1), ((A, B), True, 2, STRETCH_MAX), ((A, B, C), False, LONGER, STRETCH_MAX)],
)
def test_with_a_slow_log_a_slice_is_longer_after_one_that_was_used(
    sessions: tuple[int, ...], locks: bool, plain: int, longer: float
) -> None:
    slices, now_s = sliced(*sessions, locks=locks), 0.0
    slices.stretch = STRETCH_MAX
    come(slices, A, now_s, through := list[int]())
    for holder, following, factor in (A, B, 1), (B, A, 1), (A, B, longer), (B, A, 1), (A, B, 1):
        come(slices, following, now_s, through)
        if through[-1:] != [holder]:
            assert slices.next_s == now_s + STRETCH_MAX * LINGER_S
            slices.due(now_s := slices.next_s)
        assert through[-1] == holder and slices.next_s == now_s + STRETCH_MAX * HANDOVER_S
        slices.owned(INO, holder, now_s)
        assert slices.next_s == pytest.approx(now_s + plain * factor * SLICE_S)
        slices.due(now_s := slices.next_s)
        if slices.count == 2:
            slices.worked([(INO, 100)], [INO], A)


def test_what_is_not_changed_any_more_leaves_the_rota() -> None:
    slices = sliced(A, B, inos=(INO, OTHER))
    play_in_turns(slices, 0.0, (A, B), 4)
    assert slices.holds_up([INO], A, 0.31) and not slices.holds_up([OTHER], A, 0.31)


@pytest.mark.parametrize("then", ["comes again", "stays away", "keeps the lock"])
def test_the_next_slice_begins_when_the_lock_is_given_up(then: str) -> None:
    handover, through = Handover(), list[int]()
    slices = sliced(A, B, slices=fresh(handover), locks=True)
    come(slices, A, 0.0, through)
    come(slices, B, 0.0, through)
    slices.due(slices.next_s)
    handover.locks.add(A)
    slices.due(now_s := slices.next_s)
    come(slices, A, now_s, through)
    assert through == [A, A], "he has to finish"
    if then != "keeps the lock":
        handover.locks.clear()
    if then == "comes again":
        come(slices, A, now_s, through)
    slices.due(now_s)
    if then != "comes again":
        assert through == [A, A] and slices.next_s == now_s + (HANDOVER_S if handover.locks else LINGER_S)
        slices.due(slices.next_s)
    assert through == [A, A, B]


def test_who_waits_goes_on_when_his_lock_becomes_known() -> None:
    handover, through = Handover(), list[int]()
    slices = sliced(A, B, slices=fresh(handover), locks=True)
    come(slices, A, 0.0, through)
    come(slices, B, 0.0, through)
    handover.locks.add(B)
    slices.due(0.0)
    assert through == [B]


def test_locks_that_stay_keep_nobody_from_slices() -> None:
    handover = Handover()
    handover.locks = {A, B}
    slices = sliced(A, B, slices=fresh(handover), locks=True)
    for session in (A, B) * (LOCKED // 2):
        assert not slices.holds_up([INO], session, 0.0)
        slices.changed([INO], session, 0.0)
    assert not slices.holds_up([INO], A, 0.0) and slices.holds_up([INO], B, 0.0)
