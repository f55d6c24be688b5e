"""Of a block on another host a small read fetches its pages, as long as that is the cheapest."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from fusefs.client.blocks import PARTS_MAX
from fusefs.client.parts import Parts
from node.wire.limits import BY_PAGES_BYTES_MAX, MIB, PIECE_BYTES, SUMMED_PAGE_BYTES
from node.wire.types import ROOT_INO
from storage import api as storage

from .world import World

NOISE = Random(1).randbytes(MIB)
TEXT = Random(1).randbytes(1000) * (MIB // 1000)
WHOLE = 0, 0, False
Read = Callable[[int, int], Awaitable[list[tuple[int, int, bool]]]]


@asynccontextmanager
async def reading(world: World, data: bytes = NOISE) -> AsyncIterator[Read]:
    """A read of a new mount, which checks its bytes and returns (offset, length, pages) of what it has asked for."""
    async with world.mount() as writer:
        handle, attr = await writer.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await writer.write(handle, 0, data)
        await writer.fsync(handle)
        await writer.release(handle)
    async with world.mount(read_ahead_blocks=0) as volume:
        handle = await volume.open(attr.ino, os.O_RDONLY)

        async def read(offset: int, length: int) -> list[tuple[int, int, bool]]:
            for store in world.stores.values():
                store.gets.clear()
            assert await volume.read(handle, offset, length) == data[offset : offset + length]
            await trio.testing.wait_all_tasks_blocked()
            ranges = [one for store in world.stores.values() for get in store.gets for one in get.ranges]
            return [(one.offset, one.length, one.pages) for one in ranges]

        yield read
        await volume.release(handle)


async def test_the_piece_comes_for_a_reader_who_stays_in_it_or_wants_much_of_it() -> None:
    async with reading(World()) as read:
        assert await read(PIECE_BYTES + 9000, 10) == [(PIECE_BYTES + 9000, 10, True)]
        assert await read(PIECE_BYTES + 5, 10) == [(PIECE_BYTES, PIECE_BYTES, False)]
        assert await read(PIECE_BYTES + 30_000, 10) == []
        assert await read(3 * PIECE_BYTES + 5, 10) == [(3 * PIECE_BYTES, PIECE_BYTES, False)], "he may stay again"
        assert await read(7 * PIECE_BYTES + 5, 10) == [(7 * PIECE_BYTES + 5, 10, True)], "he has not"
    async with reading(World()) as read:
        assert await read(5 * PIECE_BYTES + 1, BY_PAGES_BYTES_MAX + 1) == [(5 * PIECE_BYTES, PIECE_BYTES, False)]


@pytest.mark.parametrize(("data", "knows_pages"), [(TEXT, True), (NOISE, False)], ids=["lz4", "an earlier release"])
async def test_a_piece_that_comes_instead_is_kept(data: bytes, knows_pages: bool) -> None:
    world = World()
    world.store.knows_pages = knows_pages
    async with reading(world, data) as read:
        for piece in 3, len(data) // PIECE_BYTES - 1, 0:
            assert len(await read(piece * PIECE_BYTES + 9000, 10)) == 1
            assert await read(piece * PIECE_BYTES + 5, 10) == []


@pytest.mark.parametrize("data", [TEXT, NOISE], ids=["pieces", "pages"])
async def test_a_block_of_which_much_is_read_comes_whole(data: bytes) -> None:
    async with reading(World(), data) as read:
        asked = [await read(number * PIECE_BYTES + SUMMED_PAGE_BYTES, 10) for number in range(PARTS_MAX + 1)]
    assert [WHOLE in one for one in asked[:-1]] == [False] * (PARTS_MAX - 1) + [True] and not asked[-1]


@pytest.mark.parametrize(("blocks", "comes"), [(1, True), (8, True), (9, False), (16, False), (100, False)])
def test_but_not_among_more_blocks_than_can_be_kept(blocks: int, comes: bool) -> None:
    parts = Parts(8)
    answers = [parts.often(bytes([number % blocks]), 0, PARTS_MAX) for number in range(PARTS_MAX * blocks)]
    assert sum(answers) == blocks * comes


def test_nor_among_those_that_are_kept() -> None:
    parts = Parts(8)
    for _ in range(3 * PARTS_MAX):
        assert not parts.often(b"one", 0, PARTS_MAX)
        for _ in range(8):
            parts.kept()


def test_a_block_is_due_until_it_comes() -> None:
    parts = Parts(8)
    assert [parts.often(b"one", 0, 2) for _ in range(3)] == [False, True, True]
    parts.comes(b"one")
    assert not parts.often(b"one", 0, 2)


async def test_pages_that_arrive_damaged_are_read_elsewhere(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    world = World(servers=2, replicas=2)
    get = world.stores[1].get

    def damaging(request: storage.Get) -> tuple[object, list[memoryview]]:
        reply, (frame,) = get(request)
        return reply, [memoryview(bytes(frame[:-1]) + bytes([frame[-1] ^ 1]))]

    async with reading(world) as read:
        monkeypatch.setattr(world.stores[1], "get", damaging)
        for piece in 3, 9:  # each server is asked first once
            await read(piece * PIECE_BYTES + SUMMED_PAGE_BYTES, SUMMED_PAGE_BYTES)
        await trio.sleep(1)
    assert world.stores[1].suspects == [(storage.name_block(NOISE),)]
