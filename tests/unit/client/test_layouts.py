"""Files of more extents than one answer holds, read and written in random places, as databases and disk images are."""

from __future__ import annotations

import os
from random import Random

import pytest

from fusefs.client import reader
from fusefs.client.handles import Handle
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from metadata import api
from node.wire.limits import MIB
from node.wire.types import ROOT_INO
from tests.harness import LONG

from .world import Gate, World

PAGE, RECORDS, RECORD_BYTES = 300, 1000, 16
APART = MIB // 4


@pytest.fixture(autouse=True)
def _smaller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("metadata.state.query.EXTENT_PAGE_MAX", PAGE)


class Table:
    """Records with holes between them, and what they should be."""

    def __init__(self, seed: int) -> None:
        self.world, self.rng = World(alone=True), Random(seed)
        self.records = [bytearray(self.rng.randbytes(RECORD_BYTES)) for _ in range(RECORDS)]
        self.questions = 0
        self.world.member.before.append(self._count)

    def _count(self, request: object) -> None:
        self.questions += isinstance(request, api.Read)

    async def make(self) -> None:
        async with self.world.mount() as volume:
            handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
            for number, record in enumerate(self.records):
                await volume.write(handle, number * APART, bytes(record))
            await volume.fsync(handle)
            await volume.release(handle)

    async def open(self, volume: Volume) -> Handle:
        return await volume.open((await volume.lookup(ROOT_INO, b"f")).ino, os.O_RDWR)

    async def read(self, volume: Volume, handle: Handle, number: int) -> None:
        assert bytes(await volume.read(handle, number * APART, RECORD_BYTES)) == self.records[number], number

    async def change(self, volume: Volume, handle: Handle, number: int, *, punch: bool = False) -> None:
        start, end = sorted(self.rng.sample(range(RECORD_BYTES + 1), 2))
        self.records[number][start:end] = data = bytes(end - start) if punch else self.rng.randbytes(end - start)
        if punch:
            await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, number * APART + start, end - start)
        else:
            await volume.write(handle, number * APART + start, data)


@pytest.mark.parametrize("writes", [False, True])
async def test_a_random_reader_soon_asks_nothing(writes: bool) -> None:
    table = Table(1)
    await table.make()
    async with table.world.mount() as volume:
        handle, before = await table.open(volume), table.questions
        for step in range(400):
            await table.read(volume, handle, table.rng.randrange(RECORDS))
            if writes and not step % 5:
                await table.change(volume, handle, table.rng.randrange(RECORDS))
                await volume.fsync(handle)
        assert table.questions - before < 50
        await volume.release(handle)


@pytest.mark.parametrize("page", [PAGE, 2])
async def test_scattered_writes_are_counted_together(page: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whether chunks get crowded. The count is right also where an answer does not hold all of a chunk."""
    monkeypatch.setattr("metadata.state.query.EXTENT_PAGE_MAX", page)
    table, in_chunk = Table(2), MIB // APART
    await table.make()
    async with table.world.mount() as volume:
        handle, before = await table.open(volume), table.questions
        for chunk in range(100):
            await volume.write(handle, chunk * MIB + 100, b"x")
        await volume.fsync(handle)
        assert handle.file.extents == dict.fromkeys(range(100), in_chunk + 1)
        assert table.questions - before <= 4 or page < in_chunk
        await volume.release(handle)


@pytest.mark.parametrize("seed", range(200 if LONG else 6))
async def test_what_is_known_of_a_part_stays_true(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Most is done where a page ends, or a window begins."""
    monkeypatch.setattr(reader, "EXTENTS_AROUND_CHUNKS", PAGE * APART // MIB)
    monkeypatch.setattr(reader, "AROUND_EVERY_S", float(seed % 2))
    table = Table(seed)
    rng, places = table.rng, [edge + off for edge in range(PAGE, RECORDS, PAGE) for off in range(-12, 4)]
    await table.make()
    for _ in range(3):
        async with table.world.mount() as volume:
            handle = await table.open(volume)
            for what in rng.choices(("read", "write", "punch", "sync"), (8, 8, 1, 3), k=150):
                if what == "read":
                    await table.read(volume, handle, rng.choice(places))
                elif what == "sync":
                    await volume.fsync(handle)
                else:
                    await table.change(volume, handle, rng.choice(places), punch=what == "punch")
            await volume.fsync(handle)
            for number in places:
                await table.read(volume, handle, number)
            await volume.release(handle)


async def test_a_hole_behind_a_write_asks_for_what_is_not_known_once() -> None:
    """As databases do that compress their pages."""
    table = Table(3)
    del table.records[64:]
    await table.make()
    async with table.world.mount() as volume:
        handle, requests = await table.open(volume), table.world.member.requests
        await table.change(volume, handle, 0)
        await volume.fsync(handle)
        before = len(requests)
        for number in range(64):
            await table.change(volume, handle, number)
            await table.change(volume, handle, number, punch=True)
        assert len(requests) - before < 8
        for number in range(64):
            await table.read(volume, handle, number)
        await volume.release(handle)


async def test_a_hole_that_the_service_makes_leaves_the_rest_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fusefs.client.local.ERASED_MAX", 0)
    table = Table(4)
    del table.records[64:]
    await table.make()
    async with table.world.mount() as volume:
        handle = await table.open(volume)
        await table.change(volume, handle, 0)
        await volume.fsync(handle)
        await table.read(volume, handle, 63)
        before = table.questions
        for number in range(64):
            await table.change(volume, handle, number)
            await table.change(volume, handle, number, punch=True)
            await table.read(volume, handle, number)
        assert table.questions - before < 8
        await volume.release(handle)


async def test_answers_between_which_another_mount_writes_make_one_layout(monkeypatch: pytest.MonkeyPatch) -> None:
    """No extent begins before the end of that before it, and the version is that of the first answer."""
    monkeypatch.setattr("metadata.state.query.EXTENT_PAGE_MAX", 1)
    world = World()
    async with world.mount() as volume, world.mount() as other:
        theirs, attr = await other.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        for offset in (0, 20):
            await other.write(theirs, offset, b"x" * 10)
        await other.fsync(theirs)
        version = (await volume.getattr(attr.ino)).data_version

        async def overwrite(request: object) -> None:
            world.member.after.clear()
            await other.write(theirs, 5, b"y" * 25)
            await other.fsync(theirs)

        world.member.after.append(overwrite)
        told, extents = await volume._fileio._reader.committed(attr.ino, 0, 30, volume._session.deadline())
        assert [(extent.offset, extent.length) for extent in extents] == [(0, 10), (10, 20)]
        assert told.data_version == version


async def test_extents_count_until_the_service_has_the_hole_that_takes_them_away() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        for offset in (0, 20):
            await volume.write(handle, offset, b"x" * 10)
        await volume.fsync(handle)
        await volume.read(handle, 0, 30)
        world.member.before.append(journal := Gate(lambda request: isinstance(request, api.Submit)))
        await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, 0, 10)
        found = await volume._fileio._reader.chunks(attr.ino, [0], volume._session.deadline())
        journal.opened.set()
        assert [extent.offset for extent in found[0][1]] == [0, 20]
