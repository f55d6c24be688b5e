"""Where changes are rare and another mount looks at each at once, it waits for no recall; nobody else pays for that."""

from __future__ import annotations

import os
import stat

import pytest
import trio

from fusefs.client.volume import Volume
from metadata.sharing.followed import AT_ONCE_S, FEW, INODES_MAX, Followed
from metadata.leases import LeaseTable
from node.wire.types import ROOT_INO

from .test_again import Shown
from .test_awaited import recalls
from .test_leases import Truth, with_two_mounts
from .test_locking import lock, unlock

pytestmark = pytest.mark.usefixtures("quick_line")

A, B = 1, 2
INO = 7


async def status_file(truth: Truth, first: Volume, second: Volume) -> int:
    truth.leasing.table._cool_s = 1.0
    first.caches(Shown(False))
    ino = (await first.mknod(ROOT_INO, b"status", 0o100600, 0, 0, 0)).ino
    await second.lookup(ROOT_INO, b"status")
    return ino


async def waits_of_looks(truth: Truth, first: Volume, second: Volume, ino: int, pause_s: float, late_s: float) -> int:
    """Eight changes, each after a pause, and a look so long after it. Return how many of the last five have waited."""
    waits = []
    for mode in range(0o400, 0o410):
        await trio.sleep(pause_s)
        await first.lookup(ROOT_INO, b"status")
        await first.setattr(ino, mode=mode)
        await trio.sleep(late_s)
        before = recalls(truth)
        assert stat.S_IMODE((await second.getattr(ino)).mode) == mode
        waits.append(recalls(truth) > before)
    return sum(waits[3:])


@pytest.mark.parametrize("pause_s", [0.15, 0.5, 3.0])
def test_who_follows_rare_changes_waits_for_no_recall(pause_s: float) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await status_file(truth, first, second)
        assert await waits_of_looks(truth, first, second, ino, pause_s, 0.0) == 0
        for mode in (0o600, 0o640):
            await trio.sleep(pause_s)
            await first.setattr(ino, mode=mode)
        assert first.leased.alone(ino), "nobody has looked at the last but one"

    with_two_mounts(scene)


def test_a_file_that_is_only_locked_from_then_on_does_not_stay_nobodys() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await status_file(truth, first, second)
        await waits_of_looks(truth, first, second, ino, 0.5, 0.0)
        handle = await first.open(ino, os.O_RDWR)
        for _ in range(3):
            await trio.sleep(2.0)
            await lock(first, handle, flock=True)
            await unlock(first, handle, flock=True)
        assert first.leased.alone(ino)

    with_two_mounts(scene)


def test_who_looks_later_leaves_the_file_to_its_changer() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await status_file(truth, first, second)
        assert await waits_of_looks(truth, first, second, ino, 3.0, 2.0) == 5

    with_two_mounts(scene)


def test_who_does_not_pause_gets_the_file_back_as_soon_as_ever() -> None:
    followed = Followed()
    for step in range(100):
        now_s = step * AT_ONCE_S / 2
        assert not followed.among([INO], now_s)
        followed.changed([INO], A, now_s)
        followed.shown([INO], B, now_s)
    assert followed.among([INO], 100.0) == [INO]


def test_neither_his_own_looks_count_nor_work_in_bulk() -> None:
    followed, many = Followed(), range(FEW + 1)
    followed.changed([INO], A, 0.0)
    followed.shown([INO], A, 0.0)
    assert not followed.among([INO], 1.0)
    for ino in many:
        followed.changed([ino], A, 0.0)
    followed.shown(many, B, 0.0)
    assert followed.among([0], 1.0) and not followed.among(many, 1.0)
    followed.changed(many, A, 1.0)
    followed.shown(many, B, 1.0)
    assert not followed.among([0], 2.0)


def test_only_the_last_changes_are_remembered() -> None:
    followed = Followed()
    for ino in range(INODES_MAX + 1):
        followed.changed([ino], A, 0.0)
        followed.shown([ino], B, 0.0)
    assert followed.among([0, 1, INODES_MAX], 1.0) == [1, INODES_MAX]


def test_what_two_want_to_change_stays_nobodys_for_as_long() -> None:
    table = LeaseTable(10.0, 0.5, 100)
    table.begin(1, (), 0.0)
    assert table.grant(A, [INO], 0.0) and not table.own(A, [INO], 0.0)
    ((session, number, _),) = table.seize([INO], B, 0.0)
    table.debts.acknowledge(session, number)
    table.expect(INO, 0.1)
    assert table.grant(A, [INO], 0.5) and table.own(A, [INO], 0.5) == (INO,)
