"""Files of a directory that are read in no order are asked about together."""

from __future__ import annotations

import os
import random
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio.testing

from fusefs.client import survey
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import KIB, MIB, SHORT_CIRCUIT_BYTES
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts
from .test_neighbours import LeasingWorld, list_all, name_of
from .test_short_circuit import settled
from .world import contents

FILES = 300
TINY, LARGER = 1000, survey.TINY_BYTES + 1
SHUFFLED = random.Random(1).sample(range(FILES), FILES)


def sample(number: int, size: int) -> bytes:
    return random.Random(number).randbytes(size)


async def put(volume: Volume, number: int, data: bytes) -> None:
    handle, _ = await volume.create(ROOT_INO, name_of(number), 0o644, os.O_RDWR, 0, 0)
    await volume.write(handle, 0, data)
    await volume.release(handle)


class Samples:
    """A mount that has listed the files, and what it has asked for since."""

    def __init__(self, world: LeasingWorld, volume: Volume, inos: dict[bytes, int], size: int) -> None:
        self.world, self.volume, self._inos, self._size = world, volume, inos, size
        world.member.requests.clear()

    async def read(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            assert await contents(self.volume, self._inos[name_of(number)]) == sample(number, self._size)
            await trio.testing.wait_all_tasks_blocked()
            await settled(self.volume._blocks.short)

    def surveyed(self) -> int:
        return int(self.volume._neighbours._survey.statistics()["files"])

    def brought(self) -> int:
        return sum(len(request.ranges) for request in self.world.store.gets)


@asynccontextmanager
async def samples(size: int, segments: Path | None = None, **options: int) -> AsyncIterator[Samples]:
    world = LeasingWorld()
    async with world.mount(leases=False) as volume:
        for number in range(FILES):
            await put(volume, number, sample(number, size))
    world.store.directory = segments
    async with world.mount(short_circuit_bytes=0 if segments is None else SHORT_CIRCUIT_BYTES, **options) as volume:
        await volume.getattr(ROOT_INO)
        yield Samples(world, volume, await list_all(volume, ROOT_INO), size)


async def test_tiny_ones_come_in_a_few_requests() -> None:
    async with samples(TINY) as files:
        await files.read(SHUFFLED)
        assert files.world.reads() < FILES // 8 and len(files.world.store.gets) < FILES // 8
        assert files.brought() == FILES, "each once"


@pytest.mark.parametrize(("size", "cache_bytes"), [(LARGER, 64 * MIB), (TINY, 512 * KIB)], ids=["larger", "no room"])
async def test_of_others_no_bytes_come_on_suspicion(size: int, cache_bytes: int) -> None:
    async with samples(size, cache_bytes_max=cache_bytes) as files:
        await files.read(SHUFFLED[: FILES // 10])
        assert files.surveyed() > FILES // 2 and files.brought() < FILES // 4
        await files.read(SHUFFLED[FILES // 10 :])
        assert files.world.reads() < FILES // 8


@pytest.mark.parametrize("rotten", [False, True])
async def test_on_this_host_they_are_read_without_a_question(rotten: bool, tmp_path: Path) -> None:
    async with samples(LARGER, tmp_path) as files:
        await files.read(SHUFFLED[: FILES // 10])
        for path in tmp_path.iterdir() if rotten else ():
            data = bytearray(path.read_bytes())
            data[4096::4096] = bytes(byte ^ 1 for byte in data[4096::4096])
            path.write_bytes(data)
        await files.read(SHUFFLED[FILES // 10 :])
        short = files.volume._blocks.short
        assert short.failures > FILES // 3 if rotten else (short.reads > FILES // 2 and not short.failures)


@pytest.mark.parametrize("numbers", [SHUFFLED[: FILES // survey.SHARE - 1], range(FILES)], ids=["few", "in order"])
async def test_other_readers_cause_none(numbers: Iterable[int]) -> None:
    async with samples(TINY) as files:
        await files.read(numbers)
        assert not files.surveyed()


async def test_one_that_fails_costs_nobody_anything() -> None:
    refused: list[api.Read] = []

    def refuse_surveys(request: object) -> None:
        if isinstance(request, api.Read) and len(request.queries) > survey.STRETCH // 2:
            refused.append(request)
            raise FsError(Code.IO, "injected")

    async with samples(TINY) as files:
        files.world.member.before.append(refuse_surveys)
        await files.read(SHUFFLED[: FILES // 6])
        assert refused and not files.surveyed()
        files.world.member.before.clear()
        await files.read(SHUFFLED[FILES // 6 :])
        assert files.surveyed() > FILES // 3


def test_what_another_mount_writes_after_it_is_seen() -> None:
    async def scene(truth: Truth, writer: Volume, reader: Volume) -> None:
        for number in range(60):
            await put(writer, number, b"old %d" % number)
        await reader.getattr(ROOT_INO)
        inos = await list_all(reader, ROOT_INO)
        order = [number for number in SHUFFLED if number < 60]
        for number in order[:10]:
            assert await contents(reader, inos[name_of(number)]) == b"old %d" % number
        await trio.sleep(1)
        assert reader._neighbours._survey.statistics()["files"] > 20
        for number in order[10:]:
            await put(writer, number, b"new %d" % number)
            assert await contents(reader, inos[name_of(number)]) == b"new %d" % number

    with_two_mounts(scene)
