"""Names of a directory that nobody listed, asked for while this mount changes it: what is answered late, and lacks what
was changed here, still teaches the rest."""

from __future__ import annotations

import os
import random
from typing import Any

import pytest
import trio
import trio.testing

from fusefs.client import prefetch
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO

from .test_neighbours import list_all, name_of
from .world import Gate, World

OLD, NEW = 40, 60


async def made(volume: Volume, parent: int, *numbers: int) -> None:
    """As open(2) with O_CREAT does it: the kernel looks the name up first."""
    for number in numbers:
        with pytest.raises(FsError) as error:
            await volume.lookup(parent, name_of(number))
        assert error.value.code is Code.NOT_FOUND
        handle, _ = await volume.create(parent, name_of(number), 0o644, os.O_WRONLY, 0, 0)
        await volume.release(handle)


async def filled(world: World) -> int:
    async with world.mount() as volume:
        parent = (await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        await made(volume, parent, *range(OLD))
    return parent


def is_listing(request: Any) -> bool:
    return isinstance(request, api.Read) and isinstance(request.queries[0], api.ReadDir)


async def test_who_adds_files_to_a_directory_asks_a_few_questions(autojump_clock: object) -> None:
    world = World(alone=True)
    parent = await filled(world)
    async with world.mount() as volume:
        world.member.requests.clear()
        for number in range(OLD, OLD + NEW):
            await made(volume, parent, number)
            await trio.testing.wait_all_tasks_blocked()
        assert len(world.member.requests) <= 3 * prefetch.MISSES
        assert list(await list_all(volume, parent)) == list(map(name_of, range(OLD + NEW)))
    world.check()


async def test_a_listing_that_comes_late_brings_nothing_back() -> None:
    """It is of before the changes here: what was removed, moved and made since stays so."""
    world = World(alone=True)
    parent = await filled(world)
    gate = Gate(is_listing)
    world.member.after.append(gate)  # the service has looked, and its answer is on its way
    async with world.mount() as volume:
        await made(volume, parent, *range(OLD, OLD + prefetch.MISSES))
        await gate.reached.wait()
        for number in (3, 5, 7, 9):
            await volume.lookup(parent, name_of(number))
        with pytest.raises(FsError):
            await volume.lookup(parent, b"moved")
        await volume.unlink(parent, name_of(3))
        await volume.rename(parent, name_of(5), parent, b"moved")
        await volume.rename(parent, name_of(7), parent, name_of(9))
        await made(volume, parent, 3, 100)
        await volume.unlink(parent, name_of(OLD))
        gate.opened.set()
        await trio.testing.wait_all_tasks_blocked()
        world.member.requests.clear()
        for gone in (5, 7, OLD, 999):
            with pytest.raises(FsError):
                await volume.lookup(parent, name_of(gone))
        assert not world.member.requests, "the listing was remembered"
        there = {*range(OLD + prefetch.MISSES), 100} - {5, 7, OLD}
        assert set(await list_all(volume, parent)) == {b"moved", *map(name_of, there)}
    world.check()


async def test_nor_where_the_directory_has_been_forgotten_meanwhile() -> None:
    """For lack of room, or because a batch was answered without a lease."""
    world = World(alone=True)
    parent = await filled(world)
    gate = Gate(is_listing)
    world.member.after.append(gate)
    async with world.mount() as volume:
        volume._session.journal.delay_s = 1000.0
        await made(volume, parent, OLD)
        await trio.testing.wait_all_tasks_blocked()  # now it has inode numbers
        await made(volume, parent, *range(OLD + 1, OLD + prefetch.MISSES))
        await gate.reached.wait()
        volume._session.leases.facts.drop(parent)
        gate.opened.set()
        await trio.testing.wait_all_tasks_blocked()
        assert set(await list_all(volume, parent)) == set(map(name_of, range(OLD + prefetch.MISSES)))


@pytest.mark.parametrize("seed", range(20))
async def test_answers_that_come_late_never_lie(seed: int, autojump_clock: object) -> None:
    """Look-ups, listings and changes of two programs, each answer as late as it likes, against a set of names."""
    world = World(alone=True)
    parent = await filled(world)
    rng = random.Random(seed)
    names = {name_of(number) for number in range(OLD)}
    busy: set[bytes] = set()  # somebody changes them, so nobody can say

    async def late(request: Any) -> None:
        if not isinstance(request, api.RenewSession):
            await trio.sleep(rng.choice((0.0, 0.001, 0.01, 0.05)))

    async def program(volume: Volume) -> None:
        for _ in range(60):
            name = name_of(rng.randrange(2 * OLD))
            if name in busy:
                continue
            busy.add(name)
            try:
                attr = await volume.lookup(parent, name)
                assert name in names
                if rng.random() < 0.5:
                    names.discard(name)
                    await volume.unlink(parent, name)
                else:
                    assert (await volume.setattr(attr.ino, mode=0o600 + rng.randrange(8))).ino == attr.ino
            except FsError as error:
                assert error.code is Code.NOT_FOUND and name not in names
                if rng.random() < 0.7:
                    await volume.mknod(parent, name, 0o100644, 0, 0, 0)
                    names.add(name)
            busy.discard(name)
            if rng.random() < 0.3:
                await trio.sleep(rng.choice((0.001, 0.02)))

    async with world.mount() as volume:
        world.member.after.append(late)
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(program, volume)
        assert set(await list_all(volume, parent)) == names
    world.check()
