"""A mount whose machine has slept, or was paused with all its clocks, does not go on believing what it knew."""

from __future__ import annotations

import os
from typing import Any
from unittest import mock
from unittest.mock import AsyncMock

import pytest
import trio

from fusefs.client.registration import LEASE_S, WATCH_S
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from metadata import api
from metadata.sharing.awaited import IN_A_ROW
from metadata.state import data
from metadata.state.command import CommandKind, Reclaim, encode_command
from node.wire.limits import COMPACT_EXTENTS_MIN, COMPACT_FOUND_S, MIB, SESSION_LEASE_S, SESSION_RENEW_S
from node.wire.types import ROOT_INO

from .test_awaited import watched
from .test_leases import Truth, with_two_mounts
from .test_recalls import look_after
from .world import contents, own_directory


@pytest.mark.parametrize("slept_s, awake_s", [(3600.0, 0.0), (5.0, 0.0), (0.0, LEASE_S)])
def test_the_kernel_is_made_to_forget_also_while_a_renewal_waits(slept_s: float, awake_s: float) -> None:
    """A laptop's network goes down before it sleeps, and comes back after it has woken up."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        session, asked = second._session, trio.Event()
        await second.getattr(ROOT_INO)

        async def unheard(request: Any, *, timeout_s: float) -> None:
            if isinstance(request, api.RenewSession):
                asked.set()
            await trio.sleep_forever()

        truth.links[1].call = unheard
        await asked.wait()
        kernel = session.recalls.kernel = AsyncMock()
        assert session.leases.until_s
        session._clock_s = lambda: trio.current_time() + slept_s
        await trio.sleep(awake_s + 1.1 * WATCH_S)
        kernel.forget_all.assert_awaited_once()
        del truth.links[1].call

    with_two_mounts(scene)


def test_a_renewal_does_not_prolong_what_has_ended_while_all_clocks_stood_still() -> None:
    """As in a virtual machine that is paused, or whose host sleeps."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        ino = (await first.mknod(ROOT_INO, b"f", 0o100600, 0, 0, 0)).ino
        await first.syncfs()
        for mode in (0o400, 0o440):
            await second.getattr(ino)
            await first.getattr(ino)  # so nobody has it exclusively
            await second.getattr(ino)
            truth.leasing.table.lapse(trio.current_time() + 2 * SESSION_LEASE_S)
            first._session.leases.drop_all()  # its clock went on
            await first.setattr(ino, mode=mode)
            await trio.sleep(SESSION_RENEW_S + 1.0)
            assert (await second.getattr(ino)).mode & 0o777 == mode
        drops = second._session.leases.drops
        await trio.sleep(SESSION_LEASE_S)
        assert second._session.leases.drops == drops, "once is enough"

    with_two_mounts(scene)


@pytest.mark.parametrize("held", [False, True])
@pytest.mark.parametrize("late", [False, True])
def test_it_loses_nothing_because_others_let_go_of_what_it_has_removed(held: bool, late: bool) -> None:
    """They hear of that with their next renewal, and want nothing of its. ``held``: it has the file open still, else
    that is freed. ``late``: another has it open until the sleeper's leases have ended."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.nursery.start_soon(look_after, truth)
        directory = await own_directory(first)
        mine, attr = await first.create(directory, b"gone", 0o600, os.O_RDWR, 0, 0)
        await first.syncfs()
        theirs = await second.open(attr.ino, os.O_RDONLY)
        await first._session.read(api.GetAttr(attr.ino), own=True)
        if not held:
            await first.release(mine)
        await first.unlink(directory, b"gone")
        await first.syncfs()
        session = first._session
        session.journal.delay_s = 1000.0
        await first.mknod(directory, b"new", 0o100600, 0, 0, 0)
        assert session.journal and truth.leasing.table._exclusive.get(attr.ino) == session.id
        ident, truth.links[0].connected = session.id, False
        await trio.sleep(1.5 * SESSION_LEASE_S * late)
        await second.release(theirs)
        await trio.sleep(1.5 * SESSION_LEASE_S)
        assert not truth.world.machine.orphans_of(second._session.id)
        truth.links[0].connected = True
        await trio.sleep(SESSION_LEASE_S)
        assert session.id == ident, "it was fenced"
        await second.lookup(directory, b"new")

    with_two_mounts(scene)


async def hole_and_sleep(truth: Truth, first: Volume, *, removed: bool = False) -> int:
    """The first mount punches a hole, makes a name that it does not bring, and is cut off before the leader removes the
    rows of the hole. Return the file."""
    truth.nursery.start_soon(look_after, truth)
    directory = await own_directory(first)
    handle, attr = await first.create(directory, b"image", 0o600, os.O_RDWR, 0, 0)
    for offset in range(0, 20 * MIB, MIB):
        await first.write(handle, offset, b"x")
    await first.fsync(handle)
    with mock.patch.object(data, "ERASE_ROWS_MAX", 2):
        await first.allocate(handle, PUNCH_HOLE | KEEP_SIZE, 0, 19 * MIB)
        await first.syncfs()
    if removed:
        await first.release(handle)
        await first.unlink(directory, b"image")
        await first.syncfs()
    first._session.journal.delay_s = 1000.0
    await first.mknod(directory, b"new", 0o100600, 0, 0, 0)
    assert first._session.journal and truth.leasing.table._exclusive.get(attr.ino) == first._session.id
    truth.links[0].connected = False
    assert attr.ino in truth.apply(encode_command(CommandKind.RECLAIM, truth.world.clock(), Reclaim(100))).touched
    return attr.ino


async def wakes_unharmed(truth: Truth, first: Volume) -> None:
    ident = first._session.id
    await trio.sleep(1.5 * SESSION_LEASE_S)
    truth.links[0].connected = True
    await trio.sleep(SESSION_LEASE_S)
    await first.syncfs()
    assert first._session.id == ident and not truth.leasing.table.counts["fenced"]
    assert not truth.leasing.table.debts.recalls


def test_nor_because_the_leader_removes_the_rows_of_its_hole() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await hole_and_sleep(truth, first)
        await wakes_unharmed(truth, first)
        assert (await first.getattr(ino)).stored == 1

    with_two_mounts(scene)


@pytest.mark.parametrize("after_s", [1.0, 1.5 * SESSION_LEASE_S])
@pytest.mark.parametrize("changes", [False, True])
def test_who_comes_for_that_file_has_it_fenced_all_the_same(after_s: float, changes: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await hole_and_sleep(truth, first)
        await trio.sleep(after_s)
        with trio.fail_after(max(SESSION_LEASE_S - after_s, 0.0) + 2.0):
            await (second.setattr(ino, mode=0o400) if changes else second.getattr(ino))
        assert truth.leasing.table.counts["fenced"] == 1

    with_two_mounts(scene)


def test_nor_because_another_lets_go_of_that_file_meanwhile() -> None:
    """That frees it, while the sleeper owes its recall."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await hole_and_sleep(truth, first, removed=True)
        await trio.sleep(SESSION_RENEW_S + 1.0)
        assert isinstance(truth.world.machine.query([api.GetAttr(ino)])[0], api.Failed)
        await wakes_unharmed(truth, first)

    with_two_mounts(scene)


def cut_off_at_recall(truth: Truth, ino: int = 0) -> None:
    """The first mount is out of reach from when the leader next recalls this; 0: anything."""

    def cut() -> bool:
        if ino and ino not in truth.leasing.table.debts.owed:
            return False
        truth.links[0].connected = False
        truth.lose_recall = lambda: False
        return True

    truth.nursery.start_soon(look_after, truth)
    truth.lose_recall = cut


def test_nor_because_it_has_too_many_leases() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directory = await own_directory(first)
        await first.syncfs()
        truth.leasing.table._max = 1
        cut_off_at_recall(truth)
        await first.mknod(directory, b"one more", 0o100600, 0, 0, 0)
        await trio.sleep(2.0)
        assert truth.leasing.table.debts.exclusive
        truth.leasing.table._max = 100
        await wakes_unharmed(truth, first)

    with_two_mounts(scene)


def test_nor_because_it_has_removed_a_name_without_knowing_what_that_meant() -> None:
    """The file is recalled from the mount itself then."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directory = await own_directory(first)
        ino = (await first.lookup(directory, b"first")).ino
        await first.link(ino, directory, b"other")
        await second.mknod(directory, b"theirs", 0o100600, 0, 0, 0)
        first._holds.drop_hint(directory, b"other")  # as after many other names
        await first._session.read(api.GetAttr(ino), own=True)
        assert truth.leasing.table._exclusive.get(ino) == first._session.id
        await second.syncfs()
        cut_off_at_recall(truth, ino)
        await first.unlink(directory, b"other")
        assert ino in truth.leasing.table.debts.exclusive
        await wakes_unharmed(truth, first)
        assert (await first.getattr(ino)).nlink == 1

    with_two_mounts(scene)


def test_nor_because_others_have_come_for_what_it_renamed_before(quick_line: None) -> None:
    """The next file is recalled for them in advance, and they do not come."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        names = [b"%d" % number for number in range(IN_A_ROW + 1)]
        inos = [(await first.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)).ino for name in names]
        await watched(truth, first, second)
        for name in names[:-1]:
            await first.rename(ROOT_INO, name, ROOT_INO, b"ready")
            await second.lookup(ROOT_INO, b"ready")
        cut_off_at_recall(truth, inos[-1])
        await first.rename(ROOT_INO, names[-1], ROOT_INO, b"ready")
        assert inos[-1] in truth.leasing.table.debts.exclusive
        await wakes_unharmed(truth, first)

    with_two_mounts(scene)


@pytest.mark.parametrize("written", [True, False])
def test_nor_because_another_has_found_its_file_fragmented_a_minute_ago(written: bool) -> None:
    """That one puts together only what nobody has taken from it since."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        async def append(lines: range) -> None:
            for line in lines:
                await first.write(handle, 4 * line, b"%04d" % line)
                await first.fsync(handle)
                await trio.sleep(1.0)

        truth.nursery.start_soon(look_after, truth)
        handle, _ = await first.create(await own_directory(first), b"log", 0o600, os.O_RDWR, 0, 0)
        await append(range(COMPACT_EXTENTS_MIN))
        first._compactor._since.clear()  # as if it had ended
        await contents(second, handle.ino)
        due_s = trio.current_time() + COMPACT_FOUND_S
        if written:
            await append(range(COMPACT_EXTENTS_MIN, COMPACT_EXTENTS_MIN + 3))
            assert truth.leasing.table._exclusive.get(handle.ino) == first._session.id
        await trio.sleep_until(due_s - 1.0)
        truth.links[0].connected = False
        await wakes_unharmed(truth, first)
        assert second._compactor.statistics()["chunks"] == (not written)

    with_two_mounts(scene)
