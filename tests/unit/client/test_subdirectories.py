"""Directories of a directory that are listed in its order, or backwards, come before they are asked for."""

from __future__ import annotations

import os
import random
from collections.abc import Sequence
from itertools import product

import pytest
import trio.testing

from fusefs.client import subdirectories
from fusefs.client.coming import Coming
from fusefs.client.volume import Volume
from metadata import api
from node.wire.types import ROOT_INO

from .test_neighbours import LeasingWorld

DIRECTORIES = 200


def name_of(number: int) -> bytes:
    return b"d%04d" % number


async def fill(world: LeasingWorld, files: int = 1, numbers: Sequence[int] = ()) -> int:
    async with world.mount(leases=False) as volume:
        top = (await volume.mkdir(ROOT_INO, b"top", 0o755, 0, 0)).ino
        for number in numbers or range(DIRECTORIES):
            made = await volume.mkdir(top, name_of(number), 0o755, 0, 0)
            for name in range(files):
                handle, _ = await volume.create(made.ino, b"x%d" % name, 0o644, os.O_RDWR, 0, 0)
                await volume.release(handle)
    return top


async def names(volume: Volume, ino: int) -> list[tuple[bytes, int]]:
    handle = volume.opendir(ino)
    found: list[tuple[bytes, int]] = []
    offset = 0
    while page := await volume.readdir(handle, offset):
        found += [(name, attr.ino) for name, attr, _ in page]
        offset = page[-1][2]
    volume.releasedir(handle)
    await trio.testing.wait_all_tasks_blocked()
    return found


def asked(world: LeasingWorld) -> int:
    """How many directories the service was asked for."""
    reads = [request for request in world.member.requests if isinstance(request, api.Read)]
    return sum(isinstance(query, api.ReadDir) for request in reads for query in request.queries)


@pytest.mark.parametrize("backwards", [False, True])
async def test_a_walk_takes_a_few_questions(backwards: bool, autojump_clock: object) -> None:
    world = LeasingWorld()
    top = await fill(world)
    async with world.mount() as volume:
        below = await names(volume, top)
        assert len(below) == DIRECTORIES
        questions, before = world.reads(), asked(world)
        for _, ino in reversed(below) if backwards else below:
            assert [name for name, _ in await names(volume, ino)] == [b"x0"]
        assert world.reads() - questions < DIRECTORIES // 8
        assert asked(world) - before == DIRECTORIES, "each once"


@pytest.mark.parametrize("backwards", [False, True])
async def test_a_walk_by_inodes_takes_a_few_questions(backwards: bool, autojump_clock: object) -> None:
    world = LeasingWorld()
    top = await fill(world, numbers=random.Random(1).sample(range(DIRECTORIES), DIRECTORIES))
    async with world.mount() as volume:
        below = await names(volume, top)
        questions = world.reads()
        for _, ino in sorted(below, key=lambda one: one[1], reverse=backwards):
            await names(volume, ino)
        assert world.reads() - questions < DIRECTORIES // 8


@pytest.mark.parametrize("seed", range(5))
async def test_what_is_listed_in_no_order_brings_little(seed: int, autojump_clock: object) -> None:
    world = LeasingWorld()
    top = await fill(world)
    async with world.mount() as volume:
        below = await names(volume, top)
        before = asked(world)
        for _, ino in random.Random(seed).sample(below, 20):
            await names(volume, ino)
        assert asked(world) - before <= 20 + 2 * subdirectories.WINDOW_MIN


async def test_one_question_is_bounded_in_entries(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subdirectories, "ENTRIES_MAX", 10)
    world = LeasingWorld()
    top = await fill(world, files=4)
    async with world.mount() as volume:
        for _, ino in (await names(volume, top))[:40]:
            assert len(await names(volume, ino)) == 4
        reads = [request for request in world.member.requests if isinstance(request, api.Read)]
        assert max(len(request.queries) for request in reads) == 2


async def test_what_is_below_comes_too_for_who_lists_it(autojump_clock: object) -> None:
    """As in a tree of packages, of which each has one directory."""
    world = LeasingWorld()
    async with world.mount(leases=False) as volume:
        top = (await volume.mkdir(ROOT_INO, b"top", 0o755, 0, 0)).ino
        for number in range(DIRECTORIES):
            above = top
            for name in (name_of(number), b"below", b"deepest", b"empty"):
                above = (await volume.mkdir(above, name, 0o755, 0, 0)).ino
    async with world.mount() as volume:
        questions = world.reads()

        async def walk(ino: int) -> int:
            return 1 + sum([await walk(child) for _, child in await names(volume, ino)])

        assert await walk(top) == 1 + 4 * DIRECTORIES
        assert world.reads() - questions < DIRECTORIES // 2


async def test_a_listing_says_where_links_lead(autojump_clock: object) -> None:
    world = LeasingWorld()
    async with world.mount(leases=False) as volume:
        for number in range(DIRECTORIES):
            await volume.symlink(ROOT_INO, name_of(number), b"to %d" % number, 0, 0)
    async with world.mount() as volume:
        links = await names(volume, ROOT_INO)
        questions = world.reads()
        assert [await volume.readlink(ino) for _, ino in links] == [b"to %d" % number for number in range(DIRECTORIES)]
        assert world.reads() == questions


async def test_a_directory_may_be_asked_for_twice_at_once() -> None:
    """A listing has one under both names that was renamed between two of its pages."""
    coming = Coming()
    coming.begin([5, 5])
    coming.end([5, 5])
    assert not await coming.arrives(5)


@pytest.mark.logs_exceptions
async def test_a_bug_in_fetching_ahead_does_not_end_the_mount(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(subdirectories.Subdirectories, "_bring", None)
    world = LeasingWorld()
    top = await fill(world, numbers=range(20))
    async with world.mount() as volume:
        for name, ino in await names(volume, top):
            await volume.lookup(top, name)
            assert len(await names(volume, ino)) == 1
    assert "unexpectedly" in caplog.text
    caplog.clear()


async def test_the_directories_of_all_walks_have_one_bound(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subdirectories, "ALL_SIBLINGS_MAX", 25)
    world = LeasingWorld()
    async with world.mount(leases=False) as volume:
        for path in product(range(4), range(10), [0]):
            parent = ROOT_INO
            for name in map(name_of, path):
                found = dict(await names(volume, parent)).get(name)
                parent = found or (await volume.mkdir(parent, name, 0o755, 0, 0)).ino
    async with world.mount() as volume:
        for _, top in await names(volume, ROOT_INO):
            await names(volume, (await names(volume, top))[0][1])
        assert sorted([len(walk.order) for walk in volume._subdirectories._walks.values()]) == [4, 10, 10]


async def test_a_walk_that_begins_anew_is_not_what_makes_room_for_itself(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is the oldest one, and its directory has grown."""
    monkeypatch.setattr(subdirectories, "ALL_SIBLINGS_MAX", 5)
    world = LeasingWorld()
    async with world.mount(leases=False) as volume:
        for path in product(range(2), range(2), [0]):
            parent = ROOT_INO
            for name in map(name_of, path):
                found = dict(await names(volume, parent)).get(name)
                parent = found or (await volume.mkdir(parent, name, 0o755, 0, 0)).ino
    async with world.mount() as volume:
        (_, top), _ = await names(volume, ROOT_INO)
        await names(volume, (await names(volume, top))[0][1])
        for name in (b"more", b"most"):
            made = await volume.mkdir(ROOT_INO, name, 0o755, 0, 0)
            await volume.mkdir(made.ino, b"below", 0o755, 0, 0)
        await names(volume, ROOT_INO)
        assert len(await names(volume, made.ino)) == 1
        assert list(volume._subdirectories._walks) == [ROOT_INO]
