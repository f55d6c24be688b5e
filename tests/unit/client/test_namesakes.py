"""Who wants one name in directory after directory gets it of the next ones ahead, and nothing else of them."""

from __future__ import annotations

import os
import random
import stat
from typing import Any

import pytest
import trio.testing

from fusefs.client import namesakes, neighbours
from fusefs.client.questions import ALONG_S
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import SESSION_LEASE_S
from node.wire.types import ROOT_INO

from .test_neighbours import LeasingWorld, content, list_all, name_of, read_listed

pytestmark = pytest.mark.usefixtures("autojump_clock")

JOBS = 400
PATHS = [b"result"], [b"out", b"final", b"result"]


async def jobs(path: list[bytes], grown: range = range(0)) -> LeasingWorld:
    """Directories with a file at that path, and another beside it; between them are files too."""
    world = LeasingWorld()
    async with world.mount(leases=False) as volume:
        for number in range(JOBS):
            directory = ROOT_INO
            await volume.mknod(directory, name_of(number) + b".sh", stat.S_IFREG, 0, 0, 0)
            for name in name_of(number), *path[:-1]:
                directory = (await volume.mkdir(directory, name, 0o755, 0, 0)).ino
            for name, data in (path[-1], content(number) * (100 if number in grown else 1)), (b"log", b"%d" % number):
                handle, _ = await volume.create(directory, name, 0o644, os.O_RDWR, 0, 0)
                await volume.write(handle, 0, data)
                await volume.release(handle)
    return world


async def find(volume: Volume, number: int, path: list[bytes]) -> int:
    ino = ROOT_INO
    for name in name_of(number), *path:
        ino = (await volume.lookup(ino, name)).ino
        await trio.testing.wait_all_tasks_blocked()
    return ino


def queries(world: LeasingWorld) -> list[api.Query]:
    return [one for request in world.member.requests if isinstance(request, api.Read) for one in request.queries]


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("glob", [False, True])
async def test_one_file_of_each_is_read_in_a_few_requests(path: list[bytes], glob: bool) -> None:
    """A shell finds all before it reads the first."""
    world = await jobs(path)
    async with world.mount() as volume:
        before, gets = world.reads(), len(world.store.gets)
        found = [await find(volume, number, path) for number in range(JOBS * glob)]
        for number in range(JOBS):
            await read_listed(volume, found[number] if glob else await find(volume, number, path), number)
        assert world.reads() - before < JOBS // 4
        assert len(world.store.gets) - gets < JOBS // 8
        assert sum([len(request.ranges) for request in world.store.gets[gets:]]) == JOBS, "each once, and no other"
        assert not any([isinstance(one, api.ReadDir) and one.ino != ROOT_INO for one in queries(world)])


@pytest.mark.parametrize("step", [1, -1])
async def test_a_name_that_none_has_is_asked_for_in_many_at_once(step: int) -> None:
    """bash(1) goes backwards."""
    world = await jobs(PATHS[0])
    async with world.mount() as volume:
        before = world.reads()
        for number in range(JOBS)[::step]:
            with pytest.raises(FsError) as raised:
                await find(volume, number, [b"done"])
            assert raised.value.code is Code.NOT_FOUND
        assert world.reads() - before < JOBS // 10


@pytest.mark.parametrize(
    "numbers", [range(0, JOBS, 5), range(JOBS)[::-5], random.Random(1).sample(range(JOBS), JOBS // 4)]
)
async def test_who_skips_many_or_keeps_no_order_gets_nothing_ahead(numbers: list[int]) -> None:
    world = await jobs(PATHS[0])
    async with world.mount() as volume:
        await list_all(volume, ROOT_INO)
        gets = len(world.store.gets)
        world.member.requests.clear()
        for number in numbers:
            await read_listed(volume, await find(volume, number, PATHS[0]), number)
        assert sum([isinstance(one, api.Lookup) for one in queries(world)]) == len(numbers)
        assert sum([len(request.ranges) for request in world.store.gets[gets:]]) == len(numbers)


async def test_no_more_bytes_than_a_window_come_of_files_that_are_larger(monkeypatch: pytest.MonkeyPatch) -> None:
    most_bytes = 150 * len(content(0))
    monkeypatch.setattr(neighbours, "WINDOW_BYTES_MAX", most_bytes)
    world = await jobs(PATHS[0], grown=range(namesakes.RUN_MIN, 20))
    async with world.mount() as volume:
        found = [await find(volume, number, PATHS[0]) for number in range(JOBS)]
        gets = len(world.store.gets)
        for number in range(namesakes.RUN_MIN):
            await read_listed(volume, found[number], number)
        assert sum([len(request.ranges) for request in world.store.gets[gets:]]) == namesakes.RUN_MIN + 1


async def test_files_that_somebody_cannot_give_back_hold_up_one_question_only(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    world = await jobs(PATHS[0])
    async with world.mount() as volume:
        read = volume._session.read

        async def held_up(*asked: api.Query, **how: Any) -> Any:
            if sum([isinstance(one, api.Lookup) and one.name == b"result" for one in asked]) > 1:
                await trio.sleep_forever()
            return await read(*asked, **how)

        with monkeypatch.context() as patch:
            patch.setattr(volume._session, "read", held_up)
            began_s = trio.current_time()
            for number in range(JOBS // 2):
                await find(volume, number, PATHS[0])
            assert ALONG_S <= trio.current_time() - began_s < 2 * ALONG_S
        await trio.sleep(SESSION_LEASE_S)
        before = world.reads()
        for number in range(JOBS // 2, JOBS):
            await find(volume, number, PATHS[0])
        assert world.reads() - before < JOBS // 8
