"""A read that has missed a block looks again, and the file is being written by then."""

from __future__ import annotations

import os
from typing import Any

import pytest
import trio

from fusefs.client.closing import Closing
from fusefs.client.fetching import Wanted
from fusefs.client.reader import Reader
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import LOG_DATA_COMMIT_BYTES
from storage.api import Get, GetReply, name_block

from .test_giving_back import lose, made, never
from .test_leases import Truth, with_two_mounts
from .test_log_data import reader_at_gate, written
from .world import Gate, World, always, contents


def test_it_is_not_shown_an_append_where_that_was_believed_to_land(monkeypatch: pytest.MonkeyPatch) -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        await first.write(one, 0, b"old")
        await first.fsync(one)
        two = await second.open(one.ino, os.O_RDWR)

        async def miss(*_: Any) -> None:
            monkeypatch.undo()
            await first.write(one, 0, b"new")
            await first.fsync(one)
            until_s = trio.current_time() + 2
            lose(truth.links[1], lambda sent: isinstance(sent, api.Submit) and trio.current_time() < until_s, never)
            truth.nursery.start_soon(lambda: second.write(two, 0, b"end", flags=os.O_APPEND))
            await trio.sleep(0.5)
            raise FsError(Code.IO, "no server has it")

        monkeypatch.setattr(Reader, "_gather", miss)
        assert bytes(await second.read(two, 0, 3)) == b"new"

    with_two_mounts(play)


def test_it_hears_of_a_lost_block_at_once_beside_who_writes_on_and_on(monkeypatch: pytest.MonkeyPatch) -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        await first.write(one, 0, b"old")
        await first.fsync(one)
        two = await second.open(one.ino, os.O_RDWR)
        call = truth.links[1].call

        async def slowly(*arguments: Any, timeout_s: float) -> Any:
            await trio.sleep(0.05)
            return await call(*arguments, timeout_s=timeout_s)

        async def write() -> None:
            while True:
                await second.write(two, 100, b"more")

        async def miss(*_: Any) -> None:
            await trio.sleep(0.02)
            raise FsError(Code.IO, "no server has it")

        truth.links[1].call = slowly
        monkeypatch.setattr(Reader, "_gather", miss)
        monkeypatch.setattr(Closing, "owned", lambda *_: False)  # as where others keep looking at it
        truth.nursery.start_soon(write)
        with trio.fail_after(5), pytest.raises(FsError, match="no server has it"):
            await second.read(two, 0, 3)

    with_two_mounts(play)


async def test_it_waits_for_no_server_where_the_block_is_replaced(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    """The one that is away never had it."""
    world = World(servers=3, replicas=3, log_data=True)
    async with world.mount() as volume, world.mount(cache_bytes_max=0) as other:
        handle = await written(volume, b"f", b"first", os.O_RDWR | os.O_DSYNC)
        world.stores[3].before.append(always(Get, Code.UNREACHABLE))
        world.store.before.append(asked := Gate(lambda request: isinstance(request, Get)))
        with trio.fail_after(1):
            async with reader_at_gate(other, handle.ino, asked) as found:
                await volume.write(handle, 0, b"other")
        assert found == [b"other"]
    assert "cannot be read" not in caplog.text


async def test_a_server_that_is_away_is_not_logged_at_each_try(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle = await written(volume, b"f", b"first", os.O_RDWR | os.O_DSYNC)
        world.store.before.append(always(Get, Code.UNREACHABLE))
        with pytest.raises(FsError):
            await contents(other, handle.ino)
    assert sum(line.startswith("block") and " from " in line for line in caplog.messages) == 1


@pytest.mark.parametrize("rewriting", [False, True])
async def test_a_block_that_is_replaced_and_comes_back_is_not_lost(rewriting: bool, autojump_clock: object) -> None:
    """As a flag that is set and cleared: the file consists of the same block at both looks, and did not between."""
    world = World(log_data=True)
    async with world.mount() as volume, world.mount(cache_bytes_max=0) as other:
        handle = await written(volume, b"f", b"A", os.O_RDWR | os.O_DSYNC)
        coming = [b"B", b"A"] * (2 if rewriting else 1)  # a rewrite tries the same extents twice

        async def replace(request: Any) -> None:
            due = api.GetExtents if len(coming) % 2 else api.GetBlock
            if coming and isinstance(request, api.Read) and isinstance(request.queries[0], due):
                await volume.write(handle, 0, coming.pop(0))

        world.member.before.append(replace)
        if rewriting:
            _, _, parts = await other._fileio._reader.overlaid(handle.ino, 0, (), trio.current_time() + 30)
            assert parts == [b"A"]
        else:
            assert await contents(other, handle.ino) == b"A"
        assert not coming


async def test_a_block_is_not_called_lost_while_the_log_cannot_be_asked(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    """The second reader joins the fetch of the first, and has time left when the leader answers again."""
    world = World(log_data=True)
    async with world.mount() as volume, world.mount(cache_bytes_max=0, request_timeout_s=4.0) as other:
        handle = await written(volume, b"f", b"bytes", os.O_RDWR | os.O_DSYNC)
        until_s, found = trio.current_time() + 4.5, []

        async def silent(request: Any) -> None:
            if isinstance(request, api.Read) and isinstance(request.queries[0], api.GetBlock):
                await trio.sleep_until(until_s)

        async def read() -> None:
            try:
                found.append(await contents(other, handle.ino))
            except FsError as error:
                found.append(error.code)

        world.member.before.append(silent)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.sleep(2)
            await read()
        assert found == [Code.TIMEOUT, b"bytes"]
    assert "cannot be read" not in caplog.text


async def test_a_server_that_hangs_to_the_end_is_not_blamed_on_the_log(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    """The log has said that it does not have the block; for the last question there is no time left."""
    world = World(servers=2, replicas=2)
    async with world.mount() as volume, world.mount() as other:
        handle = await written(volume, b"f", b"bytes", os.O_RDWR | os.O_DSYNC)
        (block,) = world.store.blocks
        world.store.blocks.clear()
        world.stores[2].before.append(Gate(lambda request: isinstance(request, Get)))
        with pytest.raises(FsError):
            await contents(other, handle.ino)
        await trio.sleep(1)
    assert f"block {block.hex()} cannot be read" in caplog.text and "storage-1: MISSING_BLOCK" in caplog.text


@pytest.mark.parametrize("missed", [0, 1])
async def test_a_block_that_moves_when_the_leader_is_back_at_the_last_moment(
    missed: int, autojump_clock: object
) -> None:
    """Servers have to be asked after the log has said that it has it no more: what they said before is no verdict."""
    world = World(log_data=True)
    async with world.mount() as volume, world.mount() as other:
        await written(volume, b"f", b"bytes", os.O_RDWR | os.O_DSYNC)
        fetcher, deadline, asked = other._fileio._reader._blocks._fetcher, trio.current_time() + 4, []

        async def logged(block: bytes, deadline: float) -> None:
            asked.append(block)
            if len(asked) <= missed:
                await trio.sleep_until(deadline - 0.45)
                raise FsError(Code.TIMEOUT, "the next pause would be too long")
            await trio.sleep_until(0 if missed else deadline - 0.01)
            await world.mover.round()

        fetcher._logged = logged
        try:
            assert await fetcher.fetch(Wanted(name_block(b"bytes"), 0, 5, 5), deadline) == b"bytes"
        except FsError as error:
            assert error.code is Code.TIMEOUT and not missed


async def test_a_rewrite_looks_again_where_a_damaged_block_was_replaced(autojump_clock: object) -> None:
    world, size = World(), LOG_DATA_COMMIT_BYTES + 1
    async with world.mount() as volume, world.mount() as other:
        handle = await written(volume, b"f", b"A" * size, os.O_RDWR | os.O_DSYNC)
        world.store.damage(*world.store.blocks)

        async def replace(request: Any) -> None:
            world.store.before.clear()
            await volume.write(handle, 0, b"B" * size)

        world.store.before.append(replace)
        _, _, parts = await other._fileio._reader.overlaid(handle.ino, 0, (), trio.current_time() + 30)
        assert parts == [b"B" * size]


async def test_an_answer_without_frames_costs_that_server_its_turn_only(autojump_clock: object) -> None:
    world = World(servers=2, replicas=2)
    async with world.mount() as volume, world.mount(cache_bytes_max=0) as other:
        handle = await written(volume, b"f", b"bytes", os.O_RDWR | os.O_DSYNC)
        world.store.get = lambda request: (GetReply(()), [])
        for _ in world.stores:  # each is asked first once
            assert await contents(other, handle.ino) == b"bytes"
        assert other.statistics()["blocks"]["bad"]
