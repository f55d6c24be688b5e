"""A mount that lives and cannot bring what it changed, because chunk servers are away, is waited for."""

from __future__ import annotations

import os
import random
from contextlib import suppress
from dataclasses import replace

import pytest
import trio

from fusefs.client import batching, journal, leader, recalls
from fusefs.client.volume import Volume
from node.wire.errors import Code, FsError
from node.wire.limits import LEASE_MARGIN_S, MIB, RECLAIM_AFTER_S, REQUEST_TIMEOUT_S, SESSION_LEASE_S, SURRENDER_S_MAX
from node.wire.types import ROOT_INO
from storage import api as storage

from .test_leases import Truth, change_here, with_two_mounts
from .test_recalls import Slow, look_after
from .test_slow_leader import slow_down
from .test_slow_line import Line
from .world import always

AWAY = always(storage.Put, Code.UNREACHABLE)
LONGER_THAN_A_LEASE_S = 2 * (SESSION_LEASE_S + LEASE_MARGIN_S)
DATA = random.Random(1).randbytes(100_000)  # too much to travel in the log


def chunk_servers(truth: Truth, *, away: bool) -> None:
    for store in truth.world.stores.values():
        store.before[:] = [AWAY] if away else []


async def write_here(truth: Truth, volume: Volume) -> int:
    """Write a file without asking while no chunk server is there; return its inode."""
    await change_here(volume, b"before")
    truth.nursery.start_soon(look_after, truth)
    chunk_servers(truth, away=True)
    with pytest.raises(FsError):
        await volume.lookup(ROOT_INO, b"f")  # as the kernel does first
    handle, attr = await volume.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
    await volume.write(handle, 0, DATA)
    await volume.flush(handle)
    await volume.release(handle)
    assert b"f" not in truth.names_now(), "nobody has asked for it"
    return attr.ino


async def read_there(volume: Volume) -> bytes:
    attr = await volume.lookup(ROOT_INO, b"f")
    handle = await volume.open(attr.ino, os.O_RDONLY)
    return bytes(await volume.read(handle, 0, 2 * len(DATA)))


async def tries_on(truth: Truth, volume: Volume) -> bytes:
    """Look until it is answered."""
    while True:
        try:
            return await read_there(volume)
        except FsError as error:
            assert error.code is Code.TIMEOUT


@pytest.mark.parametrize("away_s", [1.0, LONGER_THAN_A_LEASE_S, 90.0])
def test_what_was_written_here_is_not_lost_while_chunk_servers_are_away(away_s: float) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await write_here(truth, first)
        session = first._session.id
        seen: list[bytes] = []
        async with trio.open_nursery() as nursery:

            async def look() -> None:
                seen.append(await tries_on(truth, second))

            nursery.start_soon(look)
            await trio.sleep(away_s)
            assert not seen, "a name is shown with its data or not at all"
            chunk_servers(truth, away=False)
        assert seen == [DATA]
        assert first._session.id == session and truth.leasing.table.counts["fenced"] == 0

    with_two_mounts(scene)


@pytest.mark.parametrize(("elections", "timeout_s"), [(1, REQUEST_TIMEOUT_S), (3, REQUEST_TIMEOUT_S), (1, 1.0)])
def test_a_new_leader_waits_for_it_too_and_for_nothing_else(elections: int, timeout_s: float) -> None:
    """Also where a request has less time than the mount would take for bringing it first."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        first._session._options = replace(first._session._options, request_timeout_s=timeout_s)
        other = await second.mkdir(ROOT_INO, b"other", 0o755, 0, 0)
        await second.syncfs()
        await write_here(truth, first)
        session = first._session.id
        for _ in range(elections):
            truth.elect()
            await trio.sleep(LONGER_THAN_A_LEASE_S)
            await second.mknod(other.ino, b"%d" % truth.node.term, 0o100644, 0, 0, 0)
        chunk_servers(truth, away=False)
        assert await tries_on(truth, second) == DATA
        assert first._session.id == session and truth.leasing.table.counts["fenced"] == 0
        assert truth.leasing.table.counts["reclaimed"] >= elections

    with_two_mounts(scene)


def test_what_it_keeps_is_told_to_no_leader_before_the_kernel_has_forgotten(quick_line: None) -> None:
    """Each call that waits tries to bring it. One may give up when the next leader has come and gone."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        other = await second.mkdir(ROOT_INO, b"other", 0o755, 0, 0)
        await second.syncfs()
        await write_here(truth, first)
        session = first._session
        truth.elect()
        for _ in range(2):
            truth.nursery.start_soon(session.renew)
            await trio.sleep(0.75 * RECLAIM_AFTER_S)
        await first.getattr(other.ino)
        assert session.leases.until_s and not session.journal.open
        kernel = session.recalls.kernel = Slow()
        truth.elect()
        truth.nursery.start_soon(session.renew)
        await trio.sleep(0.4 * RECLAIM_AFTER_S)
        assert kernel.at_work and truth.leasing.table.grace.awaits(session.id)
        await trio.sleep(2 * RECLAIM_AFTER_S)
        assert not truth.leasing.table.in_grace
        chunk_servers(truth, away=False)
        assert await tries_on(truth, second) == DATA

    with_two_mounts(scene)


@pytest.mark.parametrize("in_time", [True, False])
def test_it_is_waited_for_longer_while_its_data_move(in_time: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three copies of all that may be dirty take nine minutes at 3 Mbit/s. Here the limits are shorter."""
    monkeypatch.setattr(recalls, "SURRENDER_S_MAX", 20.0)
    monkeypatch.setattr(recalls, "SURRENDER_MOVING_S_MAX", 100.0 if in_time else 30.0)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"before")
        truth.nursery.start_soon(look_after, truth)
        truth.world.store.before.append(Line(MIB / 8))
        with pytest.raises(FsError):
            await first.lookup(ROOT_INO, b"f")
        handle, _ = await first.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
        data = random.Random(1).randbytes(8 * MIB)
        for offset in range(0, len(data), MIB):
            await first.write(handle, offset, data[offset : offset + MIB])
        await first.flush(handle)
        await first.release(handle)
        while True:
            with suppress(FsError):
                attr = await second.lookup(ROOT_INO, b"f")
                break
        assert (attr.size == len(data), truth.leasing.table.counts["fenced"] == 0) == (in_time, in_time)

    with_two_mounts(scene)


def test_it_is_waited_for_longer_while_a_slow_leader_takes_its_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full one is 64 batches, one after the other. Here it has a few small ones, and the limit is shorter."""
    monkeypatch.setattr(recalls, "SURRENDER_S_MAX", 30.0)
    monkeypatch.setattr(journal, "UNIT_OPS", 1)
    monkeypatch.setattr(batching, "BATCH_OPS", 1)
    monkeypatch.setattr(leader, "TRY_TIMEOUT_S", leader.BUSY_TIMEOUT_S)  # as where renewals wait too

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"before")
        truth.nursery.start_soon(look_after, truth)
        names = [b"f%d" % number for number in range(4)]
        for name in names:
            with pytest.raises(FsError):
                await first.lookup(ROOT_INO, name)
            await first.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)
        slow_down(truth, 15.0, monkeypatch)
        while True:
            with suppress(FsError):
                await second.getattr(ROOT_INO)
                break
        assert truth.leasing.table.counts["fenced"] == 0 and truth.names_now().keys() >= set(names)

    with_two_mounts(scene)


def test_others_come_first_in_the_end() -> None:
    """Bytes that they were shown the file without must not come later, over what they have written."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await write_here(truth, first)
        begin = trio.current_time()
        assert await tries_on(truth, second) == b"", "the name did not wait for its data for ever"
        assert SURRENDER_S_MAX < trio.current_time() - begin < SURRENDER_S_MAX + 60.0
        handle = await second.open((await second.lookup(ROOT_INO, b"f")).ino, os.O_WRONLY)
        await second.write(handle, 0, b"in the log")
        await second.fsync(handle)
        chunk_servers(truth, away=False)
        await trio.sleep(60.0)
        assert (await tries_on(truth, second))[:20] == b"in the log"
        assert first.statistics()["write_back"]["lost_bytes"] == len(DATA)

    with_two_mounts(scene)


def test_what_others_wanted_for_too_long_is_lost_and_that_is_said() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await write_here(truth, first)
        chunk_servers(truth, away=False)
        await first.syncfs()
        await first.lookup(ROOT_INO, b"f")
        chunk_servers(truth, away=True)
        handle = await first.open(ino, os.O_WRONLY)
        await first.write(handle, 0, DATA[::-1])
        begin = trio.current_time()
        assert await tries_on(truth, second) == DATA
        assert SURRENDER_S_MAX < trio.current_time() - begin < SURRENDER_S_MAX + 60.0
        assert truth.leasing.table.counts["fenced"] == 1
        chunk_servers(truth, away=False)
        await trio.sleep(60.0)
        with pytest.raises(FsError):
            await first.fsync(handle)
        assert first.statistics()["write_back"]["lost_bytes"] == len(DATA)

    with_two_mounts(scene)


def test_meanwhile_the_mount_answers_what_it_can() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        other = await second.mkdir(ROOT_INO, b"other", 0o755, 0, 0)
        await second.mknod(other.ino, b"x", 0o100644, 0, 0, 0)
        await second.syncfs()
        await write_here(truth, first)
        truth.nursery.start_soon(tries_on, truth, second)
        await trio.sleep(5.0)
        with trio.fail_after(5.0):
            assert (await first.lookup(other.ino, b"x")).ino
        chunk_servers(truth, away=False)

    with_two_mounts(scene)


async def write_many(truth: Truth, volume: Volume, count: int) -> None:
    """Close files while no chunk server is there."""
    await write_here(truth, volume)
    for number in range(count):
        with pytest.raises(FsError):
            await volume.lookup(ROOT_INO, b"f%d" % number)
        handle, _ = await volume.create(ROOT_INO, b"f%d" % number, 0o600, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, DATA)
        await volume.flush(handle)
        await volume.release(handle)


def test_who_wants_something_else_does_not_wait_for_it() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        other = await first.mkdir(ROOT_INO, b"other", 0o755, 0, 0)
        await write_many(truth, first, 20)
        await first.getattr(other.ino)
        with trio.fail_after(REQUEST_TIMEOUT_S / 3):
            await second.mknod(other.ino, b"new", 0o100644, 0, 0, 0)
        chunk_servers(truth, away=False)
        assert await tries_on(truth, second) == DATA

    with_two_mounts(scene)


@pytest.mark.parametrize("between_attempts", [False, True])
def test_bytes_of_a_removed_file_that_find_no_server_are_not_tried_for_ever(between_attempts: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"before")
        truth.nursery.start_soon(look_after, truth)
        with pytest.raises(FsError):
            await first.lookup(ROOT_INO, b"f")
        handle, _ = await first.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
        await first.syncfs()
        chunk_servers(truth, away=True)
        await first.write(handle, 0, DATA)
        await first.flush(handle)
        await first.release(handle)
        first._session.leases.unseen = lambda ino: False  # as of a file that was there
        while between_attempts and handle.file.journaled:
            await trio.sleep(0.1)
        await first.unlink(ROOT_INO, b"f")
        await trio.sleep(4 * REQUEST_TIMEOUT_S)
        await first.syncfs()

    with_two_mounts(scene)


@pytest.mark.parametrize("between_attempts", [False, True])
@pytest.mark.parametrize("looks_after_s", [0.0, 110.0])
def test_bytes_of_a_removed_file_still_come_for_another_mount_that_has_it_open(
    looks_after_s: float, between_attempts: bool
) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"before")
        truth.nursery.start_soon(look_after, truth)
        handle, attr = await first.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
        await second.lookup(ROOT_INO, b"f")
        theirs = await second.open(attr.ino, os.O_RDONLY)
        for _ in range(4):  # until it is ours again
            await trio.sleep(3)
            await first.lookup(ROOT_INO, b"f")
            await first.write(handle, 0, b"old")
            await first.fsync(handle)
        chunk_servers(truth, away=True)
        await first.write(handle, 0, DATA)
        await first.flush(handle)
        await first.release(handle)

        async def come_back() -> None:
            await trio.sleep(100)
            chunk_servers(truth, away=False)

        truth.nursery.start_soon(come_back)
        while between_attempts and handle.file.journaled:
            await trio.sleep(0.1)
        await first.unlink(ROOT_INO, b"f")
        await trio.sleep(looks_after_s)
        while True:
            try:
                assert bytes(await second.read(theirs, 0, len(DATA))) == DATA
                return
            except FsError as error:
                assert error.code is Code.TIMEOUT

    with_two_mounts(scene)
