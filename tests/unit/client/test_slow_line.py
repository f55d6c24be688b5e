"""A mount behind a slow line stores what is written to it, however long that takes."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from typing import Any

import msgspec
import pytest
import trio

from fusefs.client import holds, journal, logdata
from fusefs.client.handles import Handle
from fusefs.client.pace import BYTES_MAX, BYTES_MIN, Pace
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, MIB, REQUEST_TIMEOUT_S
from node.wire.types import ROOT_INO
from storage import api as storage

from .test_leases import Truth, with_two_mounts
from .world import World, always, contents, own_directory


class Line:
    """What all chunk servers are reached by. It takes one byte after the other, also for nobody."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_s = 0.0
        self.sent_bytes = 0

    async def __call__(self, request: Any) -> None:
        if isinstance(request, (storage.Put, storage.Get)):
            put = isinstance(request, storage.Put)
            size = sum(info.length for info in request.blocks) if put else BLOCK_BYTES_MAX * len(request.ranges)
            self.sent_bytes += size
            self._free_s = max(self._free_s, trio.current_time()) + size / self._bytes_per_s
            await trio.sleep_until(self._free_s)


@asynccontextmanager
async def mounted(mbit_per_s: float, *, alone: bool = False) -> AsyncIterator[tuple[Volume, Line]]:
    world, line = World(servers=3, replicas=3, alone=alone), Line(mbit_per_s * 125_000)
    for store in world.stores.values():
        store.before.append(line)
    async with world.mount() as volume:
        yield volume, line


async def write(volume: Volume, name: bytes, data: bytes) -> Handle:
    handle, _ = await volume.create(ROOT_INO, name, 0o600, os.O_RDWR, 0, 0)
    for offset in range(0, len(data), MIB):
        await volume.write(handle, offset, data[offset : offset + MIB])
    return handle


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("mbit_per_s", [5, 25, 100])
async def test_all_of_a_large_file_arrives(mbit_per_s: int, alone: bool, autojump_clock: object) -> None:
    data = random.Random(mbit_per_s).randbytes(24 * MIB)
    async with mounted(mbit_per_s, alone=alone) as (volume, line):
        handle = await write(volume, b"f", data)
        await volume.fsync(handle)
        assert line.sent_bytes < 1.5 * 3 * len(data), "little is sent twice"
        assert await contents(volume, handle.ino) == data


async def test_small_files_that_arrive_soon_do_not_pass_for_a_fast_line(autojump_clock: object) -> None:
    rng = random.Random(1)
    async with mounted(5, alone=True) as (volume, line):
        for number in range(5):
            await volume.fsync(await write(volume, b"%d" % number, rng.randbytes(100_000)))
        await volume.fsync(await write(volume, b"f", rng.randbytes(12 * MIB)))
        assert line.sent_bytes < 1.2 * 3 * 12 * MIB, "little is sent twice"


async def test_small_puts_do_not_keep_up_the_belief_in_a_line_that_was_fast(autojump_clock: object) -> None:
    world, line, rng = World(servers=3, replicas=3), Line(5 * 125_000), random.Random(1)
    async with world.mount() as volume:
        await volume.fsync(await write(volume, b"fast", rng.randbytes(24 * MIB)))
        for store in world.stores.values():
            store.before.append(line)
        for number in range(2):
            await trio.sleep(20)
            await volume.fsync(await write(volume, b"%d" % number, rng.randbytes(2000)))
        await volume.fsync(await write(volume, b"slow", rng.randbytes(12 * MIB)))
        assert line.sent_bytes < 1.2 * 3 * 12 * MIB, "little is sent twice"


async def test_files_that_are_closed_arrive_too(autojump_clock: object) -> None:
    """While somebody makes directories, and syncs them."""
    data = random.Random(1).randbytes(6 * MIB)
    async with mounted(6) as (volume, _):
        for number in range(4):
            handle = await write(volume, b"f%d" % number, data)
            await volume.flush(handle)
            await volume.release(handle)
            await volume.mkdir(ROOT_INO, b"d%d" % number, 0o755, 0, 0)
        await volume.syncfs()
        for number in range(4):
            attr = await volume.lookup(ROOT_INO, b"f%d" % number)
            assert await contents(volume, attr.ino) == data


async def test_a_large_batch_is_sent_once(monkeypatch: pytest.MonkeyPatch, autojump_clock: object) -> None:
    """Beside the puts to three servers it has a quarter of a line of 3 Mbit/s."""
    monkeypatch.setattr(logdata, "LOG_DATA_FLYING_BYTES", MIB)  # as where that was fast a moment ago
    world, rng = World(alone=True, log_data=True), random.Random(1)
    sent: list[api.Submit] = []

    async def slowly(request: Any) -> None:
        if isinstance(request, api.Submit):
            sent.append(request)
            await trio.sleep(len(msgspec.msgpack.encode(request)) / (3 * 125_000 / 4))

    async with world.mount() as volume:
        await own_directory(volume)
        handles = [await write(volume, b"%d" % number, b"") for number in range(17)]
        await volume.syncfs()
        world.member.before.append(slowly)
        for handle in handles:
            await volume.write(handle, 0, rng.randbytes(30_000))
        async with trio.open_nursery() as nursery:
            for handle in handles:
                nursery.start_soon(volume.fsync, handle)
        assert len(sent) == len({request.sequence for request in sent})


async def test_a_sync_goes_on_waiting_between_two_files(autojump_clock: object) -> None:
    """They go one after the other, and nothing is on the line while each is committed."""
    world, line, rng = World(servers=1, replicas=1, alone=True), Line(3 * 125_000), random.Random(1)
    world.stores[1].before.append(line)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        world.member.before.append(lambda request: trio.sleep(1.0) if isinstance(request, api.Submit) else None)
        for number in range(6):
            handle, _ = await volume.create(directory, b"%d" % number, 0o600, os.O_WRONLY, 0, 0)
            await volume.write(handle, 0, rng.randbytes(4 * MIB + 1))
            await volume.flush(handle)
            await volume.release(handle)
        await volume.syncfs()


@pytest.mark.parametrize("then", ["INOS", "ENTRIES_MAX", "change", "question", "unmount"])
async def test_a_tree_of_small_files_is_copied(
    then: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """The journal holds what takes minutes to arrive, when it is out of inode numbers, or full, or behind it comes
    something that it cannot take."""
    if then.isupper():
        monkeypatch.setattr(journal, then, 200)
        monkeypatch.setattr(journal, "INOS_LOW", 50)
    rng = random.Random(1)
    async with mounted(5, alone=True) as (volume, _):
        directory = await own_directory(volume)
        longest_s = 0.0
        for number in range(300):
            began_s = trio.current_time()
            handle, _ = await volume.create(directory, b"%d" % number, 0o600, os.O_WRONLY, 0, 0)
            longest_s = max(longest_s, trio.current_time() - began_s)
            await volume.write(handle, 0, rng.randbytes(100_000))
            await volume.flush(handle)
            await volume.release(handle)
            await trio.sleep(0.001)
        assert then == "ENTRIES_MAX" or longest_s < 1, "numbers are fetched beside the journal"
        if then == "change":
            await volume._session.change(api.SetAttr(ROOT_INO, mode=0o700), api.AttrResult)
        elif then == "question":
            await volume._session.query(api.GetAttr(directory), api.AttrResult)
        await volume.syncfs()
        assert not volume.times_lost


async def test_a_file_is_found_that_is_written_on_and_on_behind_a_long_journal(autojump_clock: object) -> None:
    """Only its name is remembered, and the wait for the journal takes more than the time of a request."""
    world, rng = World(servers=1, replicas=1, alone=True), random.Random(1)
    world.stores[1].before.append(Line(2 * 125_000))
    world.member.before.append(lambda _: trio.sleep(0.01))

    async def write_on() -> None:
        while True:
            await volume.write(handle, 0, b"x")
            await volume.flush(handle)
            await trio.sleep(0.005)

    async with world.mount() as volume, trio.open_nursery() as nursery:
        directory = await own_directory(volume)
        for number in range(100):
            handle, _ = await volume.create(directory, b"%d" % number, 0o600, os.O_WRONLY, 0, 0)
            await volume.write(handle, 0, rng.randbytes(100_000))
            await volume.flush(handle)
        volume._session.leases.facts.recall(handle.ino)
        nursery.start_soon(write_on)
        assert (await volume.lookup(directory, b"99")).ino == handle.ino
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("length", [4096, MIB])
async def test_a_file_is_read_that_was_renamed_behind_a_long_journal(length: int, autojump_clock: object) -> None:
    """The question for its extents waits for more than the time of a request, and its blocks have yet to come."""
    world, rng = World(servers=1, replicas=1, alone=True), random.Random(1)
    data = rng.randbytes(MIB)
    async with world.mount() as volume:
        await volume.fsync(await write(volume, b"old", data))
    world.stores[1].before.append(Line(2 * 125_000))
    async with world.mount() as volume:
        directory = await own_directory(volume)
        old = await volume.open((await volume.lookup(ROOT_INO, b"old")).ino, os.O_RDONLY)
        volume._session.leases.facts.put_layout(old.ino, None)  # in case they have come along
        for number in range(100):
            handle, _ = await volume.create(directory, b"%d" % number, 0o600, os.O_WRONLY, 0, 0)
            await volume.write(handle, 0, rng.randbytes(100_000))
            await volume.flush(handle)
        await volume.rename(ROOT_INO, b"old", directory, b"new")
        began_s = trio.current_time()
        assert bytes(await volume.read(old, 0, length)) == data[:length]
        assert trio.current_time() > began_s + REQUEST_TIMEOUT_S


@asynccontextmanager
async def behind_a_long_journal(data: bytes) -> AsyncIterator[tuple[Volume, int, int]]:
    """Yields the inode of ``old`` in the root, which has these data, and a directory with a long copy on its way."""
    world, rng = World(servers=1, replicas=1, alone=True), random.Random(1)
    async with world.mount() as volume:
        await volume.fsync(handle := await write(volume, b"old", data))
        await volume.link(handle.ino, ROOT_INO, b"kept")
    world.stores[1].before.append(Line(2 * 125_000))
    async with world.mount() as volume:
        directory, ino = await own_directory(volume), (await volume.lookup(ROOT_INO, b"old")).ino
        for number in range(100):
            handle, _ = await volume.create(directory, b"%d" % number, 0o600, os.O_WRONLY, 0, 0)
            await volume.write(handle, 0, rng.randbytes(100_000))
            await volume.flush(handle)
        began_s = trio.current_time()
        yield volume, ino, directory
        assert trio.current_time() > began_s + REQUEST_TIMEOUT_S


@pytest.mark.parametrize("why", ["no lease", "a block is missed"])
async def test_a_read_has_time_to_ask_again_behind_a_long_journal(
    why: str, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = random.Random(2).randbytes(2 * BLOCK_BYTES_MAX)
    async with behind_a_long_journal(data) as (volume, ino, directory):
        old, leases, reader = await volume.open(ino, os.O_RDONLY), volume._session.leases, volume._fileio._reader
        await volume.rename(ROOT_INO, b"old", directory, b"new")
        leases.facts.put_layout(ino, None)

        async def miss(*_: object) -> None:
            monkeypatch.undo()
            await trio.sleep(10.0)
            raise FsError(Code.MISSING_BLOCK)

        if why == "no lease":
            monkeypatch.setattr(leases, "layout", lambda *_: None)
        else:
            monkeypatch.setattr(reader, "_gather", miss)
        assert bytes(await volume.read(old, BLOCK_BYTES_MAX, 4096)) == data[BLOCK_BYTES_MAX:][:4096]


async def test_an_open_waits_for_a_removal_that_waits_behind_a_long_journal(autojump_clock: object) -> None:
    """Of another name of its file."""
    async with behind_a_long_journal(b"data") as (volume, ino, _), trio.open_nursery() as nursery:
        for known in (ROOT_INO, ino):  # so the service has to do it
            volume._session.leases.facts.recall(known)
        nursery.start_soon(volume.unlink, ROOT_INO, b"old")
        await trio.sleep(3.0)
        assert volume._holds.is_removing(ino)
        assert bytes(await volume.read(await volume.open(ino, os.O_RDONLY), 0, 9)) == b"data"


async def test_who_writes_hears_in_time_of_servers_that_take_nothing(autojump_clock: object) -> None:
    """Though another one takes all that it is sent."""
    world = World(servers=3, replicas=3)
    for store in list(world.stores.values())[:2]:
        store.before.append(lambda _request: trio.sleep_forever())
    async with world.mount() as volume:
        handle = await write(volume, b"f", random.Random(1).randbytes(10 * MIB))
        began_s = trio.current_time()
        with pytest.raises(FsError) as caught:
            await volume.fsync(handle)
        assert caught.value.code is Code.TIMEOUT and trio.current_time() < began_s + 32.0
        for store in world.stores.values():
            store.before.clear()


async def test_attempts_that_failed_do_not_queue_for_the_server_that_is_left(autojump_clock: object) -> None:
    """Else it is busy with them for minutes when the others are back."""
    world = World(servers=2, replicas=2)
    world.stores[1].before.append(Line(12e6))
    world.stores[2].before.append(always(storage.Put, Code.UNREACHABLE))
    async with world.mount() as volume:
        handle = await write(volume, b"f", random.Random(1).randbytes(12 * MIB))
        with pytest.raises(FsError):
            await volume.fsync(handle)
        world.stores[2].before.clear()
        with trio.fail_after(5):
            await volume.fsync(handle)


@pytest.mark.parametrize("alone", [False, True])
async def test_a_file_arrives_after_an_outage_too(alone: bool, autojump_clock: object) -> None:
    """Its first put takes longer than the deadline that holds for a file whose last attempt ended in silence."""
    world, line = World(servers=3, replicas=3, alone=alone), Line(3 * 125_000)
    for store in world.stores.values():
        store.before.append(always(storage.Put, Code.UNREACHABLE))
    async with world.mount() as volume:
        handle = await write(volume, b"f", random.Random(1).randbytes(6 * MIB + 1))
        with pytest.raises(FsError):
            await volume.fsync(handle)
        await trio.sleep(120)
        for store in world.stores.values():
            store.before[:] = [line]
        await volume.fsync(handle)
        assert line.sent_bytes < 1.5 * 3 * 6 * MIB, "little is sent twice"


@pytest.mark.parametrize("alone", [False, True])
async def test_a_sync_outlasts_a_put_that_misses_its_time_on_a_slow_line(alone: bool, autojump_clock: object) -> None:
    """As one does that had the line to itself before, and now shares it with those to other servers."""
    world = World(servers=1, replicas=1, alone=alone)
    takes_s = iter([8.0, 8.0, 8.0, 3.0, 11.0, 12.0])
    world.stores[1].before.append(lambda put: trio.sleep(next(takes_s, 0) if isinstance(put, storage.Put) else 0))
    async with world.mount() as volume:
        await volume.fsync(await write(volume, b"f", random.Random(0).randbytes(10 * MIB)))


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("away_s", [9.0, 90.0])
async def test_a_long_sync_outlasts_an_election_at_its_end(alone: bool, away_s: float, autojump_clock: object) -> None:
    """But no outage."""
    world, line = World(servers=1, replicas=1, alone=alone), Line(2 * 125_000)
    world.stores[1].before.append(line)
    data, back_s = random.Random(0).randbytes(10 * MIB), 0.0

    def elect(request: Any) -> None:
        nonlocal back_s
        if not back_s and line.sent_bytes >= len(data) and trio.current_time() >= line._free_s:
            back_s = trio.current_time() + away_s
        if trio.current_time() < back_s:
            raise FsError(Code.UNREACHABLE, "no leader")

    async with world.mount() as volume:
        world.member.before.append(elect)
        handle = await write(volume, b"f", data)
        with pytest.raises(FsError) if away_s > REQUEST_TIMEOUT_S else nullcontext():
            await volume.fsync(handle)
        assert back_s and trio.current_time() < line._free_s + 1.5 * REQUEST_TIMEOUT_S
        world.member.before.clear()


@pytest.mark.parametrize("alone", [False, True])
async def test_a_file_arrives_while_epochs_pass(alone: bool, autojump_clock: object) -> None:
    """Puts are too old by the time of their commit, and their bytes would be so again."""
    world, line = World(servers=5, replicas=3, alone=alone), Line(5 * 125_000)
    for store in world.stores.values():
        store.before.append(line)
    data = random.Random(0).randbytes(60 * MIB)

    async def collect() -> None:
        while True:
            await trio.sleep(60)
            world.advance_epoch()

    async with trio.open_nursery() as nursery, world.mount() as volume:
        nursery.start_soon(collect)
        await volume.fsync(await write(volume, b"f", data))
        assert line.sent_bytes < 1.2 * 3 * len(data), "little is sent twice"
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("alone", [False, True])
async def test_who_writes_waits_for_room_while_data_move(alone: bool, autojump_clock: object) -> None:
    async with mounted(3, alone=alone) as (volume, _):
        await volume.fsync(await write(volume, b"f", random.Random(0).randbytes(72 * MIB)))


@pytest.mark.parametrize("code", [Code.UNREACHABLE, Code.NO_SPACE, Code.MEMBER_FULL])
async def test_nobody_waits_for_room_while_data_move_in_vain(code: Code, autojump_clock: object) -> None:
    """What cannot be committed is put again and again, which keeps the line busy for ever."""
    world, line = World(servers=3, replicas=3), Line(5 * 125_000)
    for store in world.stores.values():
        store.before.append(line)
    async with world.mount(dirty_bytes_max=16 * MIB, flush_after_s=5.0) as volume:
        late = await write(volume, b"late", bytes(MIB))
        await volume.fsync(late)
        handles = [await write(volume, b"%d" % number, b"") for number in range(4)]
        world.member.before.append(always(api.Submit, code))
        for number, handle in enumerate(handles):
            await volume.write(handle, 0, random.Random(number).randbytes(4 * MIB))
        with trio.fail_after(200), pytest.raises(FsError):
            await volume.write(late, 0, b"x")
        for peer in (world.member, *world.stores.values()):
            peer.before.clear()


async def test_no_sync_waits_for_a_full_service_while_data_move_in_vain(autojump_clock: object) -> None:
    world, line = World(servers=3, replicas=3, alone=True), Line(3 * 125_000)
    async with world.mount(flush_after_s=1.0) as volume:
        directory = await own_directory(volume)
        handles = [await write(volume, b"%d" % number, b"") for number in range(3)]
        await volume.syncfs()
        for store in world.stores.values():
            store.before.append(line)
        world.member.before.append(always(api.Submit, Code.MEMBER_FULL))
        for number, handle in enumerate(handles):
            for offset in range(0, 5 * MIB, MIB):
                await volume.write(handle, offset, random.Random(number + offset).randbytes(MIB))
        await trio.sleep(3)
        await volume.mknod(directory, b"f", 0o100644, 0, 0, 0)
        with trio.fail_after(300), pytest.raises(FsError):
            await volume.syncfs()
        for peer in (world.member, *world.stores.values()):
            peer.before.clear()


async def test_who_writes_waits_for_room_also_while_another_file_fails(autojump_clock: object) -> None:
    world, line = World(servers=3, replicas=3), Line(3 * 125_000)
    async with world.mount(flush_after_s=5.0) as volume:
        damaged = await write(volume, b"damaged", bytes(range(256)) * 4096)
        await volume.fsync(damaged)
        for store in world.stores.values():
            store.blocks.clear()
            store.before.append(lambda request: line(request) if isinstance(request, storage.Put) else None)
        for at in range(0, 2400, 8):  # its chunk has to be put together, and cannot be read
            await volume.write(damaged, at, b"x")
        await volume.fsync(await write(volume, b"f", random.Random(0).randbytes(72 * MIB)))
        await volume.setattr(damaged.ino, size=0)


async def test_small_files_go_in_long_puts_where_only_the_syncs_are_slow(autojump_clock: object) -> None:
    world, rng = World(servers=3, replicas=3, alone=True), random.Random(1)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        for store in world.stores.values():
            store.before.append(lambda request: trio.sleep(2.5 if isinstance(request, storage.Put) else 0))
        began_s = trio.current_time()
        for number in range(2000):
            handle, _ = await volume.create(directory, b"%d" % number, 0o600, os.O_WRONLY, 0, 0)
            await volume.write(handle, 0, rng.randbytes(500))
            await volume.flush(handle)
            await volume.release(handle)
        await volume.syncfs()
        assert trio.current_time() - began_s < 30


def run(pace: Pace, seconds: Any) -> list[int]:
    """Fill it a dozen times; return how much was under way."""
    sizes, now_s = [], 0.0
    for _ in range(12):
        pace.begin(now_s)
        sizes.append(pace.bytes_max)
        took_s = seconds(pace.bytes_max)
        now_s += took_s
        pace.done(took_s, now_s, pace.bytes_max)
    return sizes


def test_where_none_arrives_in_time_the_next_get_longer() -> None:
    pace = Pace(5.0)
    for had_s, next_s in (5, 10), (5, 10), (10, 20), (20, 25):  # those that miss together count once
        pace.missed(had_s)
        assert pace.timeout_s == next_s
    pace.done(0.1, 1.0, pace.bytes_max)
    assert pace.timeout_s == 5


def test_a_fast_line_is_filled() -> None:
    assert run(Pace(10.0), lambda size: 0.01)[-1] == BYTES_MAX


def test_a_slow_line_is_given_what_it_takes_in_time() -> None:
    sizes = run(Pace(10.0), lambda size: size / 250_000)
    assert max(sizes) <= 2 * BYTES_MIN


def test_a_disk_that_takes_seconds_whatever_it_gets_is_given_much() -> None:
    assert run(Pace(10.0), lambda size: 3.0)[-1] > 10 * BYTES_MIN


def test_a_load_below_its_record_keeps_what_it_needs_and_a_trickle_its_time() -> None:
    pace = Pace(10.0)
    run(pace, lambda size: 0.01)
    for now_s in range(1, 100):
        pace.begin(now_s)
        assert pace.bytes_max >= 6 * MIB
        pace.done(0.01, now_s, (1 + now_s % 3) * MIB, 500)
    for now_s in range(100, 200, 10):
        pace.done(4.0, now_s, 1000, 1)
        pace.begin(now_s)
        assert (pace.timeout_s, pace.took_s) == (12.0, 4.0) and pace.blocks_max >= 500
    assert pace.bytes_max == BYTES_MIN


def test_after_a_while_the_line_may_be_another_one() -> None:
    pace = Pace(10.0)
    run(pace, lambda size: 0.01)
    pace.begin(1000.0)
    assert pace.bytes_max == BYTES_MIN


def test_releases_wait_for_a_busy_journal_once_and_not_entry_by_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each wait is as long as the line takes for all that may be unwritten."""
    monkeypatch.setattr(holds, "RELEASE_BATCH", 1)

    async def write_on(volume: Volume, directory: int) -> None:
        for number in itertools.count():
            handle, _ = await volume.create(directory, b"%d" % number, 0o600, os.O_WRONLY, 0, 0)
            await volume.write(handle, 0, random.Random(number).randbytes(MIB))
            await volume.release(handle)
            await trio.sleep(0.01)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directory, machine = await own_directory(first), truth.world.machine
        names = [b"old %d" % number for number in range(4)]
        for name in names:
            await second.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)
        truth.world.store.before.append(Line(10 * 125_000))
        truth.nursery.start_soon(write_on, first, directory)
        await trio.sleep(5)
        for name in names:
            await second.unlink(ROOT_INO, name)
        await second.syncfs()
        while len(machine.orphans_of(first._session.id)) == len(names):  # noqa: ASYNC110  nothing tells of it
            await trio.sleep(1)
        await trio.sleep(1)
        assert not machine.orphans_of(first._session.id)

    with_two_mounts(scene)
