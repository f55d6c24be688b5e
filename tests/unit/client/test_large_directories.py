"""Directories that have more files than a mount remembers, or more directories than one walk has."""

from __future__ import annotations

import os
import random
import stat
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from operator import itemgetter
from unittest import mock

import pytest
import trio
import trio.testing

from fusefs.client import directories, facts, neighbours, prefetch, subdirectories, trails
from fusefs.client.facts import sketch
from fusefs.client.questions import ALONG_S
from fusefs.client.volume import Volume
from metadata import api
from node.wire.limits import KIB
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts
from .test_neighbours import LeasingWorld
from .world import contents

FILES, PAGE = 600, 32
REMEMBERED_BYTES = 320 * KIB  # all names, and the attributes of a good half

Listed = list[tuple[bytes, int]]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (directories, prefetch):
        monkeypatch.setattr(module, "READDIR_PAGE_MAX", PAGE)
    monkeypatch.setattr(directories, "INSPECTED_WITHIN", 2 * PAGE)
    monkeypatch.setattr(trails, "NAMES_MIN", PAGE)
    monkeypatch.setattr(trails, "WINDOW_MAX", 2 * PAGE)
    monkeypatch.setattr(subdirectories, "SIBLINGS_MAX", PAGE)
    monkeypatch.setattr(subdirectories, "STRETCH", 8 * PAGE)
    monkeypatch.setattr(neighbours, "SIBLINGS_MAX", PAGE)
    monkeypatch.setattr(neighbours, "ORDERED_MAX", PAGE)


@asynccontextmanager
async def filled(kind: str = "files", **options: int) -> AsyncIterator[tuple[LeasingWorld, Volume]]:
    """A new mount whose root has names in another order than inodes: files that contain their name, directories with
    one such file each, or empty ones."""
    world = LeasingWorld()
    async with world.mount(leases=False) as volume:
        for name in [b"%04d" % number for number in random.Random(1).sample(range(FILES), FILES)]:
            parent = ROOT_INO if kind == "files" else (await volume.mkdir(ROOT_INO, name, 0o755, 0, 0)).ino
            if kind != "empty":
                handle, _ = await volume.create(parent, name, 0o644, os.O_RDWR, 0, 0)
                await volume.write(handle, 0, name)
                await volume.release(handle)
    async with world.mount(**options) as volume:
        await volume.getattr(ROOT_INO)  # as the kernel does before it opens it
        world.member.requests.clear()
        yield world, volume


async def pages(volume: Volume, ino: int = ROOT_INO) -> AsyncIterator[Listed]:
    handle, offset = volume.opendir(ino), 0
    while page := await volume.readdir(handle, offset, plus=False):
        offset = page[-1][2]
        yield [(name, attr.ino) for name, attr, _ in page]


async def listed(volume: Volume, ino: int = ROOT_INO) -> Listed:
    return [entry async for page in pages(volume, ino) for entry in page]


def by_inode(entries: Iterable[tuple[bytes, int]]) -> Listed:
    return sorted(entries, key=itemgetter(1))


async def look_up(volume: Volume, entries: Listed, *, read: bool = False) -> None:
    for name, ino in entries:
        assert (await volume.lookup(ROOT_INO, name)).ino == ino
        assert not read or await contents(volume, ino) == name
        await trio.testing.wait_all_tasks_blocked()


def asked(world: LeasingWorld, kind: type) -> list[api.Query]:
    return [one for request in world.member.requests for one in getattr(request, "queries", ()) if type(one) is kind]


async def test_names_come_alone_where_attributes_would_not_fit(autojump_clock: object) -> None:
    async with filled(lease_bytes_max=REMEMBERED_BYTES) as (world, volume):
        assert [name for name, _ in await listed(volume)] == [b"%04d" % number for number in range(FILES)]
        assert not any([query.plus for query in asked(world, api.ReadDir)])
        assert not volume.statistics()["leases"]["evicted"]


async def test_who_looks_at_files_as_they_are_listed_gets_their_attributes(autojump_clock: object) -> None:
    async with filled(lease_bytes_max=REMEMBERED_BYTES) as (world, volume):
        async for page in pages(volume):
            await look_up(volume, page)
        assert [query.plus for query in asked(world, api.ReadDir)].count(False) == 1
        assert len(asked(world, api.Lookup)) <= PAGE


@pytest.mark.parametrize("batch", [FILES, 7 * PAGE])
async def test_look_ups_by_inodes_take_a_few_questions(batch: int, autojump_clock: object) -> None:
    async with filled(lease_bytes_max=REMEMBERED_BYTES) as (world, volume):
        entries: Listed = []
        async for page in pages(volume):
            entries += page
            if len(entries) >= batch or len(page) < PAGE:
                await look_up(volume, by_inode(entries))
                entries = []
        assert world.reads() < FILES // 8 and len(asked(world, api.Lookup)) <= FILES


async def test_who_watches_the_progress_does_not_slow_it(autojump_clock: object) -> None:
    async with filled(lease_bytes_max=REMEMBERED_BYTES) as (world, volume):
        entries = by_inode(await listed(volume))
        await look_up(volume, entries[:PAGE])
        await volume.readdir(volume.opendir(ROOT_INO), 0, plus=False)
        await look_up(volume, entries[PAGE:])
        assert world.reads() < FILES // 8


async def test_look_ups_in_no_order_get_what_fits(autojump_clock: object) -> None:
    async with filled(lease_bytes_max=REMEMBERED_BYTES) as (world, volume):
        entries = random.Random(2).sample(await listed(volume), FILES)
        await look_up(volume, entries[: trails.STRAYS_MIN])
        assert len(asked(world, api.Lookup)) <= trails.STRAYS_MIN, "nothing for a few"
        await look_up(volume, entries[trails.STRAYS_MIN : 2 * trails.STRAYS_MIN])
        assert len(volume._session.leases.facts) > FILES // 2


async def test_who_looks_at_a_few_by_inodes_gets_few_others(autojump_clock: object) -> None:
    async with filled(lease_bytes_max=REMEMBERED_BYTES) as (world, volume):
        few = by_inode(await listed(volume))[::20]
        await look_up(volume, few)
        assert len(asked(world, api.Lookup)) <= 3 * len(few)


@pytest.mark.parametrize("options", [{}, {"lease_bytes_max": REMEMBERED_BYTES}], ids=["fits", "too large"])
async def test_files_read_by_inodes_come_ahead(options: dict[str, int], autojump_clock: object) -> None:
    async with filled(**options) as (world, volume):
        await look_up(volume, by_inode(await listed(volume)), read=True)
        assert world.reads() < FILES // 3 and len(world.store.gets) < FILES // 3


@pytest.mark.parametrize("order", [list, reversed, by_inode])
async def test_many_directories_come_ahead_with_their_one_file(order: type[Listed], autojump_clock: object) -> None:
    async with filled("directories") as (world, volume):
        for name, ino in order(await listed(volume)):
            [(_, file)] = await listed(volume, ino)
            assert await contents(volume, file) == name
            await trio.testing.wait_all_tasks_blocked()
        assert world.reads() < FILES // 2 and len(world.store.gets) < FILES // 3


async def test_an_empty_directory_costs_no_look_at_its_siblings(autojump_clock: object) -> None:
    async with filled("empty") as (_, volume):
        with mock.patch.object(subdirectories, "_Walk") as walk:
            assert not any([await listed(volume, ino) for _, ino in await listed(volume)])
        assert not walk.called


def test_trails_keep_to_their_budget() -> None:
    kept = trails.Trails(10_000, FILES, lambda: 0.0)
    for parent in (1, 2):
        listing = kept.begin(parent, FILES)
        for ino in range(1, FILES):
            kept.listed(parent, listing, [(b"name", sketch(ino, stat.S_IFREG))])
            assert 0 < kept.statistics()["bytes"] <= 10_000
    assert 1 not in kept and kept.following(2, 7, 1) == [(b"name", 8)]
    for ino in range(FILES // 2, FILES):
        kept.found(2, ino)
    assert not kept.rising(2), "what did not fit is left to other guesses"


def test_a_name_alone_makes_no_lease_exclusive(monkeypatch: pytest.MonkeyPatch) -> None:
    """The service names the inodes that are shared, of those that it has told of."""
    monkeypatch.setattr(directories, "KEPT_SHARE", 1e9)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 10.0  # so both have a lease
        ino = (await first.mknod(ROOT_INO, b"a", 0o100644, 0, 0, 0)).ino
        for volume in (second, first):
            await volume.getattr(ino)
        await second.getattr(ROOT_INO)
        assert await listed(second) == [(b"a", ino)] and not second.leased.alone(ino)
        await second.setattr(ino, mode=0o600)
        assert (await first.getattr(ino)).mode == 0o100600

    with_two_mounts(scene)


def test_a_file_that_is_not_given_back_holds_up_one_look_up_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directories, "KEPT_SHARE", 1e9)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        for link in truth.links:
            monkeypatch.setattr(link, "lag_s", lambda: 0.0)
        for number in reversed(range(2 * PAGE)):
            await first.mknod(ROOT_INO, b"%02d" % number, 0o100644, 0, 0, 0)
        await second.getattr(ROOT_INO)
        entries = by_inode(await listed(second))
        wanted = entries[::2]
        await second._session.read(*[api.GetAttr(ino) for _, ino in wanted])  # the others stay with their maker
        for _, ino in wanted:
            second._session.leases.facts.drop(ino)
        truth.links[0].connected = False
        began_s = trio.current_time()
        await look_up(second, wanted)
        assert trio.current_time() - began_s == pytest.approx(ALONG_S)

    with_two_mounts(scene)


@pytest.mark.parametrize("bound", ["bytes", "count", "none"])
def test_a_walk_takes_no_lease_from_what_is_in_use(bound: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It was granted before all others. Only a mount that remembers more than it may hold would lose it."""
    monkeypatch.setattr(facts, "LEASES_UNUSED_MAX", 4)
    monkeypatch.setattr(facts, "LEASES_USED_MAX", 30 if bound == "count" else FILES)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        table, session = truth.leasing.table, second._session
        used, *others = [(await first.mknod(ROOT_INO, b"%d" % n, 0o100644, 0, 0, 0)).ino for n in range(200)]
        table._max = 50
        if bound == "bytes":
            session.leases.facts.bytes_max = 30 * facts.Record().weight
        await second.getattr(used)
        lost = 0
        for ino in others:
            await second.getattr(ino)
            lost += not table.holds(session.id, used)
            await second.getattr(used)
            assert table.held(session.id) <= 50
        assert bool(lost) == (bound == "none")

    with_two_mounts(scene)


async def test_directories_that_are_left_open_keep_little_and_are_read_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directories, "OPEN_NAMES_MAX", 2 * FILES)
    async with filled("empty", leases=False) as (_, volume):
        names, handles, stop = [name for name, _ in await listed(volume)], [], FILES // 2 + 1
        for _ in range(40):
            handles.append(handle := volume.opendir(ROOT_INO))
            for offset in range(0, stop, PAGE):
                await volume.readdir(handle, offset)
        kept = sum(len(one._page) + sum(map(len, one._marks.values())) for one in handles)
        assert kept <= 2 * FILES + len(handles) * PAGE
        assert (await volume.readdir(handles.pop(), 1))[0][0] == names[1]  # who has read last can go back
        for handle in handles:
            rest, offset = [], stop
            while page := await volume.readdir(handle, offset):
                rest, offset = rest + [name for name, _, _ in page], page[-1][2]
            assert rest == names[stop:]


@pytest.mark.parametrize("known", [True, False])
def test_a_directory_that_was_emptied_takes_no_more_memory_than_it_counts_for(known: bool) -> None:
    remembered, names = facts.Facts(1 << 30), [b"%d" % number for number in range(6000)]
    record = remembered.take(5)
    record.complete, shown = True, record.names
    for name in names:
        remembered.put_name(5, name, 7)
    for name in names[3:]:
        if known:
            remembered.put_name(5, name, facts.ABSENT)
        else:
            remembered.drop_name(5, name)
    assert sys.getsizeof(record.names) <= remembered.bytes
    assert record.names is shown and shown == dict.fromkeys(names[:3], 7)
