"""Where the catalog is not in memory each look-up is a seek: few on the loop, and few at a time."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

import pytest
import trio

from fusefs.cli.cmd_fsck import CALL_TIMEOUT_S, PAGE_BLOCKS, _stored
from fusefs.client.pace import BLOCKS_MIN, Pace
from node.wire.errors import FsError
from node.wire.limits import PUT_BLOCKS_MAX
from storage import api
from storage.catalog import MemoryCatalog
from storage.server.committer import Committer
from storage.store import BlockStore
from tests.unit.storage.cluster import chunk_servers
from tests.unit.storage.faultdisk import FaultDisk
from tests.unit.storage.stores import commit, delete, open_store, plain, read, store_all
from tests.unit.storage.test_cleaning import clean, cleaner_of, confirm_all
from tests.unit.storage.test_committer import Store, operation
from tests.unit.storage.test_service import get, send

SEEK_S = 0.01
DATAS = [plain(seed, 100) for seed in range(200)]


def seeks(monkeypatch: pytest.MonkeyPatch, seek: Callable[[], object] = lambda: None) -> list[bool]:
    """Note for each look-up whether it is on the loop."""
    noted: list[bool] = []
    look_up = MemoryCatalog.get

    def seeking(catalog: MemoryCatalog, block: bytes) -> Any:
        noted.append(threading.current_thread() is threading.main_thread())
        seek()
        return look_up(catalog, block)

    monkeypatch.setattr(MemoryCatalog, "get", seeking)
    return noted


async def test_many_blocks_are_not_looked_up_on_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    names = tuple(map(api.name_block, DATAS))
    async with chunk_servers() as (server,):
        noted = seeks(monkeypatch)
        await send(server.client, DATAS)
        await server.client.call(api.Touch(names, 2))
        assert await get(server.client, *map(api.BlockRange, names)) == DATAS
        assert noted and not any(noted)


async def test_nor_are_few_where_they_turn_out_to_be_seeks(monkeypatch: pytest.MonkeyPatch) -> None:
    async with chunk_servers() as (server,):
        await send(server.client, DATAS[:8])
        noted = seeks(monkeypatch, lambda: time.sleep(SEEK_S))
        for data in DATAS[:8]:
            noted.clear()
            assert await get(server.client, api.BlockRange(api.name_block(data))) == [data]
        assert noted and not any(noted)


async def test_searches_that_were_given_up_do_not_pile_up(monkeypatch: pytest.MonkeyPatch) -> None:
    sought = threading.Event()
    async with chunk_servers() as (server,):
        noted = seeks(monkeypatch, lambda: sought.wait(10))
        for _ in range(5):
            with suppress(FsError):
                await server.client.call(api.FindBlocks((bytes(32),)), timeout_s=0.1)
        await trio.sleep(0.3)
        sought.set()
        await server.service.finish()
        assert len(noted) <= 1


async def test_nor_do_lists_of_damage_and_readers_keep_their_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    listed, begun = threading.Event(), []

    def listing(store: BlockStore) -> list[Any]:
        begun.append(store)
        listed.wait(10)
        return []

    async with chunk_servers() as (server,):
        monkeypatch.setattr(BlockStore, "damaged_blocks", listing)
        for _ in range(5):
            with suppress(FsError):
                await server.client.call(api.ListDamaged(1), timeout_s=0.05)
        await trio.sleep(0.2)
        listed.set()
        await server.service.finish()
        assert len(begun) <= 1


async def test_a_group_has_no_more_seeks_than_a_disk_that_does_not_hang(nursery: trio.Nursery) -> None:
    store = Store()
    committer = Committer(cast(BlockStore, store))
    for _ in range(4):
        committer.submit([operation(10)] * PUT_BLOCKS_MAX, lambda: None)
    await nursery.start(committer.run)
    await committer.flush()
    assert store.groups == [(False, PUT_BLOCKS_MAX)] * 4


def test_compaction_takes_short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    store = open_store(FaultDisk(), quarantine_s=0, segment_bytes=1 << 20)
    names = store_all(store, DATAS)
    store.journal.roll()
    assert not any(commit(store, *[delete(name, 1) for name in names[:-1]]))
    cleaner, clock = cleaner_of(store)
    clock.now_s += 1e6
    while cleaner.step():  # purges only: nothing is confirmed
        pass
    confirm_all(store)
    noted = seeks(monkeypatch, lambda: setattr(clock, "now_s", clock.now_s + 0.1))
    assert cleaner.step() and len(noted) <= 21
    clean(store, cleaner)
    assert cleaner.statistics()["compacted"] and read(store, names[-1]) == DATAS[-1]


def test_a_step_that_looks_for_deletions_is_short_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """They may lie behind a terabyte of blocks, and the header of each large one is a seek."""
    store = open_store(FaultDisk(), quarantine_s=0, segment_bytes=1 << 22)
    names = store_all(store, [plain(seed + 1, 40_000) for seed in range(40)])
    assert commit(store, delete(names[0], 1)) == [0]
    cleaner, clock = cleaner_of(store)
    segments, began_s = store.journal.segments, clock.now_s + 1e6
    clock.now_s, read_at = began_s, segments.read

    def seeking(number: int, length: int, offset: int) -> bytes:
        clock.now_s += 0.2
        return read_at(number, length, offset)

    monkeypatch.setattr(segments, "read", seeking)
    assert cleaner.step() and clock.now_s - began_s < 2
    clean(store, cleaner)
    assert not store.quarantined_bytes


async def test_fsck_asks_for_what_can_be_answered_in_time() -> None:
    async def answer(request: Any) -> api.FindBlocksReply:
        assert len(request.blocks) * SEEK_S < CALL_TIMEOUT_S / 4
        return api.FindBlocksReply(tuple([api.StoredBlock(block, 1, api.LIVE) for block in request.blocks]))

    names = [number.to_bytes(32, "big") for number in range(PAGE_BLOCKS)]
    assert list((await _stored(names, {1: answer}))[1]) == names


def test_puts_have_many_blocks_only_where_many_were_taken_soon() -> None:
    pace = Pace(10.0)
    for _ in range(10):
        pace.done(0.01, 0.0, pace.bytes_max, 1)
    assert pace.blocks_max == BLOCKS_MIN
    for _ in range(10):
        pace.done(2 * SEEK_S * pace.blocks_max, 0.0, pace.bytes_max, pace.blocks_max)
        assert pace.blocks_max <= 128
    for _ in range(4):
        pace.done(0.01, 0.0, pace.bytes_max, pace.blocks_max)
    assert pace.blocks_max == PUT_BLOCKS_MAX
    pace.missed(10.0)
    assert pace.blocks_max == BLOCKS_MIN
