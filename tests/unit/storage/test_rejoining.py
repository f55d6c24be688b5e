"""A chunk server that joins the row of a group of which it still has blocks."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from unittest import mock

import pytest
import trio

from storage import api
from storage.entry import State
from storage.records import Kind
from storage.segments import segment_name
from storage.store import Operation
from storage.table import GroupRow, TableDifference, place_of
from tests.unit.storage.cluster import ChunkServer, chunk_servers
from tests.unit.storage.faultdisk import FaultDisk
from tests.unit.storage.stores import commit, delete, open_store, plain, store_all
from tests.unit.storage.test_cleaning import confirm_all
from tests.unit.storage.test_healing import fill, until
from tests.unit.storage.test_unreadable import spoil_header

DATAS = [plain(seed) for seed in range(8)]
NAMES = [api.name_block(data) for data in DATAS]
FILLING = GroupRow(0, 5, (2, 1), (1,))


async def sync(one: ChunkServer, row: GroupRow, sources: tuple[int, ...] = (2,)) -> None:
    """Have the first server read, by an order of epoch 5."""
    one.table.take(TableDifference((0, 0), place_of(row.changed), row.changed, 1, (row,)))
    before = one.finished
    one.healing.take(api.SyncGroup(before + 1, 0, 1, 5, sources))
    await until(lambda: one.finished > before)


@pytest.mark.parametrize(
    "row, sources", [(FILLING, (2,)), (GroupRow(0, 4, (2,)), (2,)), (FILLING, ())], ids=["known", "behind", "alone"]
)
async def test_what_it_brings_along_is_listed_again(
    row: GroupRow, sources: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others have deleted it meanwhile, and the volume has forgotten it."""
    monkeypatch.setattr("storage.server.healing.DROP_BATCH_BLOCKS", 3)
    async with chunk_servers(2) as (one, _):
        await fill(one, DATAS, 3)
        commit(one.store, delete(NAMES[0], 3))
        confirm_all(one.store)
        before = one.store.listed(b"", 100)
        await sync(one, row, sources)
        assert set(one.store.unconfirmed(3, 100)[0]) == set(NAMES[1:])
        assert one.store.listed(b"", 100) == before, "no touch epoch changes, and nothing leaves quarantine"


@pytest.mark.parametrize("row, records", [(FILLING, 8), (GroupRow(0, 5, (2, 1)), 0)], ids=["filling", "complete"])
async def test_that_is_done_once_and_not_by_who_only_catches_up(row: GroupRow, records: int) -> None:
    async with chunk_servers(2) as (one, _):
        await fill(one, DATAS)
        for _ in range(3):
            await sync(one, row)
        assert one.store.statistics()["touched"] == records


async def test_who_has_no_source_is_not_complete_before_that_is_done(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would be filling no more, so that neither its next order nor a start would do the rest."""
    async with chunk_servers(1) as (one,):
        await fill(one, DATAS)
        begun, go_on, commit_now = trio.Event(), trio.Event(), one.healing._commit

        async def commit_later(operations: Sequence[Operation]) -> None:
            if operations:
                begun.set()
                await go_on.wait()
            await commit_now(operations)

        monkeypatch.setattr(one.healing, "_commit", commit_later)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sync, one, FILLING, ())
            await begun.wait()
            early = one.reports()
            go_on.set()
        told = [report.complete for report in (*early, *one.reports()) if isinstance(report, api.GroupReport)]
        assert told == [False, True]


async def test_records_that_are_refused_for_the_moment_are_written_before_it_is_complete() -> None:
    async with chunk_servers(2) as (one, _):
        await fill(one, DATAS, 3)
        confirm_all(one.store)
        segments, refusals = one.store.journal.segments, [OSError(errno.ENOMEM, "none"), mock.DEFAULT]
        with mock.patch.object(segments, "append", wraps=segments.append, side_effect=refusals):
            await sync(one, FILLING)
        assert set(one.store.unconfirmed(3, 100)[0]) == set(NAMES)


def test_what_is_deleted_just_before_its_new_record_stays_deleted() -> None:
    store = open_store(FaultDisk())
    (name,) = store_all(store, DATAS[:1])
    commit(store, delete(name, 1), Operation(Kind.TOUCH, name, 1, anew=True))
    assert store.locate(name).state == State.QUARANTINED


async def test_it_rests_on_nothing_that_only_a_start_has_brought_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that missed a record believed no deletion. The next one reads all, after the source has dropped its copy."""
    disk = FaultDisk()
    store = open_store(disk)
    store_all(store, DATAS)
    commit(store, *[delete(name, 1) for name in NAMES])
    others = store_all(store, [plain(seed, 5000) for seed in (10, 11, 13)])
    store_all(store, [plain(14)])
    spoil_header(disk, store, others[1])
    disks = iter([disk, FaultDisk()])
    monkeypatch.setattr("tests.unit.storage.cluster.FaultDisk", lambda: next(disks))
    async with chunk_servers(2) as (one, two):
        assert {one.store.locate(name).state for name in NAMES} == {State.LIVE}
        await fill(two, DATAS)
        await sync(one, FILLING)
    disk.mend(segment_name(store.locate(others[1]).segment))
    again = open_store(disk)
    assert {again.locate(name).state for name in NAMES} == {State.LIVE}
