"""A full journal is 64 batches, one after the other: who waits for it does so while a slow leader takes them."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
import trio

from fusefs.client import batching, journal
from fusefs.client.askers import LOOK_S, Askers, Killed
from fusefs.client.handles import Handle
from fusefs.client.volume import Volume
from node.wire.errors import Code, FsError
from node.wire.limits import MIB, REQUEST_TIMEOUT_S, STATFS_WAIT_S
from node.wire.types import ROOT_INO

from .test_leases import Truth, change_here, with_two_mounts

BATCH_S = 4.0


def slow_down(truth: Truth, entry_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """From now on the leader takes so long for each entry."""
    apply_one = truth.node.apply_one

    async def late(term: int) -> None:
        await trio.sleep(entry_s)
        await apply_one(term)

    monkeypatch.setattr(truth.node, "apply_one", late)


async def fall_behind(truth: Truth, volume: Volume, batches: int, monkeypatch: pytest.MonkeyPatch) -> Handle:
    """Fill the journal with batches of one name each, for a leader that is slow from now on. The last makes ``f``."""
    monkeypatch.setattr(journal, "UNIT_OPS", 1)
    monkeypatch.setattr(batching, "BATCH_OPS", 1)
    await change_here(volume, b"before")
    names = [b"n%d" % number for number in range(batches - 2)]
    for name in [*names, b"f"]:
        with pytest.raises(FsError):
            await volume.lookup(ROOT_INO, name)  # as the kernel does first
    for name in names:
        await volume.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)
    handle, _ = await volume.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
    assert volume.statistics()["journal"]["entries"] == batches
    slow_down(truth, BATCH_S, monkeypatch)
    return handle


async def write_and_close(volume: Volume, handle: Handle) -> None:
    await volume.write(handle, 0, b"data")
    await volume.flush(handle)


CALLS: dict[str, Callable[[Volume, Handle], Awaitable[object]]] = {
    "fsync": lambda volume, handle: volume.fsync(handle),
    "fsyncdir": lambda volume, _: volume.fsyncdir(volume.opendir(ROOT_INO)),
    "syncfs": lambda volume, _: volume.flush_all(),
    "close": write_and_close,
    "change": lambda volume, _: volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0),
}


@pytest.mark.parametrize("call", CALLS)
def test_who_has_to_follow_a_full_journal_does_not_time_out(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle = await fall_behind(truth, first, 10, monkeypatch)
        monkeypatch.setattr(journal, "ENTRIES_MAX", 10)
        await CALLS[call](first, handle)
        assert b"f" in truth.names_now()

    with_two_mounts(scene)


def test_nor_does_a_sync_of_a_file_that_takes_many_commits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fusefs.client.pipeline.WINDOW_GROUPS", 1)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle = await fall_behind(truth, first, 2, monkeypatch)
        for number in range(8):
            await first.write(handle, number * 4 * MIB, bytes(4 * MIB))
        began_s = trio.current_time()
        await first.fsync(handle)
        assert trio.current_time() - began_s > REQUEST_TIMEOUT_S + 2 * BATCH_S

    with_two_mounts(scene)


def test_a_sync_times_out_as_ever_once_the_leader_takes_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle = await fall_behind(truth, first, 10, monkeypatch)

        async def hang() -> None:
            await trio.sleep(4.5 * BATCH_S)
            monkeypatch.setattr(truth.node, "apply_one", lambda _: trio.sleep_forever())

        truth.nursery.start_soon(hang)
        with trio.fail_after(5 * BATCH_S + REQUEST_TIMEOUT_S), pytest.raises(FsError) as raised:
            await first.fsync(handle)
        assert raised.value.code is Code.TIMEOUT

    with_two_mounts(scene)


def test_statfs_does_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{__name__}.BATCH_S", STATFS_WAIT_S / 2)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await fall_behind(truth, first, 10, monkeypatch)
        first._session.journal.hurry()
        await trio.sleep(0.1)
        with trio.fail_after(2 * STATFS_WAIT_S):
            await first.statfs()

    with_two_mounts(scene)


@pytest.mark.parametrize("paged", [False, True])
def test_a_writer_waits_for_room_that_is_behind_it(paged: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Mapped pages do not: who waits for them cannot be killed, and they have the reserve."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle = await fall_behind(truth, first, 20, monkeypatch)
        first._unwritten._bytes_max = MIB
        await first.write(handle, 0, bytes(MIB))
        await first.write(handle, MIB, b"more", paged=paged)
        assert (b"f" in truth.names_now()) != paged

    with_two_mounts(scene)


def test_but_not_for_what_has_come_into_the_journal_since(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other programs may go on for ever, while what takes the room is stuck elsewhere."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle = await fall_behind(truth, first, 2, monkeypatch)
        first._unwritten._bytes_max = 0

        async def go_on() -> None:
            while True:
                await first.setattr(handle.ino, mode=0o600)
                await first.fsync(handle)

        truth.nursery.start_soon(go_on)
        with trio.fail_after(3 * REQUEST_TIMEOUT_S), pytest.raises(FsError, match="no room in time"):
            await first.write(handle, 0, b"data")

    with_two_mounts(scene)


@pytest.mark.parametrize("call", ["write", "fsync"])
def test_a_leader_that_is_back_for_one_answer_costs_one_timeout(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not its first absence as well, which was nearly over when the call began. The write is behind names, the sync
    behind a file of several commits: neither is woken by that answer."""
    monkeypatch.setattr("fusefs.client.pipeline.WINDOW_GROUPS", 1)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        apply_one, back_s = truth.node.apply_one, trio.current_time() + 20.0
        handle = await fall_behind(truth, first, 10 if call == "write" else 2, monkeypatch)

        async def flap(term: int) -> None:
            if call == "write" or b"f" in truth.names_now():
                await trio.sleep_until(back_s)
            if first._session.journal.served.total_s > BATCH_S:
                await trio.sleep_forever()
            await apply_one(term)

        await first.write(handle, 0, bytes(12 * MIB))
        monkeypatch.setattr(truth.node, "apply_one", flap)
        first._unwritten._bytes_max = MIB
        first._writeback._press()
        await trio.sleep_until(back_s - 1.0)
        with trio.fail_at(back_s + REQUEST_TIMEOUT_S), pytest.raises(FsError) as raised:
            await (first.write(handle, 0, b"more") if call == "write" else first.fsync(handle))
        assert raised.value.code is Code.TIMEOUT and first._session.journal.served.total_s > BATCH_S

    with_two_mounts(scene)


def test_a_truncation_that_waits_for_it_ends_with_its_program(monkeypatch: pytest.MonkeyPatch) -> None:
    """And is not made later."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, askers = await fall_behind(truth, first, 10, monkeypatch), Askers(lambda thread: True)
        await first.write(handle, 0, b"data")
        monkeypatch.setattr(journal, "ENTRIES_MAX", 10)
        truth.nursery.start_soon(askers.run)
        askers.serves(1)
        with trio.fail_after(3 * LOOK_S), pytest.raises(Killed):
            await first.setattr(handle.ino, size=1)
        askers.serves(0)
        await first.fsync(handle)
        assert (await second.getattr(handle.ino)).size == 4

    with_two_mounts(scene)


async def shared(first: Volume, second: Volume) -> Handle:
    """A file in which the first has to commit each write."""
    handle, _ = await first.create(ROOT_INO, b"shared", 0o600, os.O_RDWR, 0, 0)
    await first.syncfs()
    other = await second.open(handle.ino, os.O_RDWR)
    await second.write(other, 0, b"x")
    await second.fsync(other)
    return handle


@pytest.mark.parametrize("reads", [False, True])
@pytest.mark.parametrize("hangs", [False, True])
def test_who_waits_for_a_write_that_is_behind_it(reads: bool, hangs: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A reader bars the next write, which else waits because it replaces the first."""
    failed: list[Code] = []

    async def call(what: Callable[..., Awaitable[object]], *arguments: object) -> None:
        try:
            await what(*arguments)
        except FsError as error:
            failed.append(error.code)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle = await shared(first, second)
        await fall_behind(truth, first, 20, monkeypatch)
        async with trio.open_nursery() as nursery:
            for what in [(first.write, b"one"), *[(first.read, 3)] * reads, (first.write, b"two")]:
                nursery.start_soon(call, what[0], handle, 0, what[1])
                await trio.sleep(BATCH_S)
            if hangs:
                slow_down(truth, 1000.0, monkeypatch)
                nursery.cancel_scope.deadline = trio.current_time() + 3 * REQUEST_TIMEOUT_S
        assert failed == [Code.TIMEOUT] * (2 + reads) * hangs
        assert hangs or await second.read(await second.open(handle.ino, os.O_RDONLY), 0, 3) == b"two"

    with_two_mounts(scene)


def test_nor_does_a_change_time_out_behind_a_recall_that_waits_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        async def look() -> None:
            with suppress(FsError):  # other mounts know nothing of how it gets on
                await second.lookup(ROOT_INO, b"f")

        handle = await shared(first, second)
        await fall_behind(truth, first, 20, monkeypatch)
        truth.nursery.start_soon(look)
        await trio.sleep(1.0)
        assert not first._session.journal.open
        await first.write(handle, 0, b"more")

    with_two_mounts(scene)
