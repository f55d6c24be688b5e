"""One change in each of many directories that another mount knows is made here, and nothing else is taken from it."""

from __future__ import annotations

import stat
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest
import trio

from fusefs.client.namesakes import RUN_MIN
from fusefs.client.options import ClientOptions
from fusefs.client.questions import ALONG_S
from fusefs.client.volume import Volume
from metadata import api
from node.wire.types import ROOT_INO

from .test_changing_shared import NAMES, listed, served, write
from .test_leases import Link, Truth, watch, with_two_mounts

pytestmark = pytest.mark.usefixtures("quick_line")

JOBS = NAMES[:120]
Change = Callable[[Volume, int], Awaitable[object]]


async def jobs(truth: Truth, maker: Volume, *lookers: Volume, done: Sequence[bytes] = ()) -> list[int]:
    """Each directory has a log; and a state, unless it is ``done``."""
    truth.leasing.table._cool_s = 1.0
    directories = [(await maker.mkdir(ROOT_INO, name, 0o755, 0, 0)).ino for name in JOBS]
    for name, directory in zip(JOBS, directories):
        await maker.mknod(directory, b"log", stat.S_IFREG | 0o644, 0, 0, 0)
        if name not in done:
            await write(maker, b"state", b"xyz", directory)
    await maker.syncfs()
    for directory in ROOT_INO, *directories:
        for volume in lookers:
            await listed(volume, directory)
    await trio.sleep(5.0)
    return directories


async def remove(volume: Volume, directory: int) -> None:
    await volume.lookup(directory, b"state")
    await volume.unlink(directory, b"state")


async def move(volume: Volume, directory: int) -> None:
    await volume.lookup(directory, b"state")
    await volume.rename(directory, b"state", directory, b"log", 0)


async def cut(volume: Volume, directory: int) -> None:
    await volume.setattr((await volume.lookup(directory, b"state")).ino, size=1)


async def protect_empty(volume: Volume, directory: int) -> None:
    await volume.setattr((await volume.lookup(directory, b"log")).ino, mode=0o600)


async def protect_directory(volume: Volume, directory: int) -> None:
    await volume.setattr(directory, mode=0o700)


async def add(volume: Volume, directory: int) -> None:
    await volume.symlink(directory, b"new", b"x", 0, 0)


async def sweep(volume: Volume, change: Change, names: Sequence[bytes] = JOBS) -> None:
    for name in names:
        await change(volume, (await volume.lookup(ROOT_INO, name)).ino)


def entries(seen: list[Any]) -> int:
    """How many changes have gone through the log one by one."""
    return sum([isinstance(one, (api.Make, api.Remove, api.Rename, api.SetAttr)) for one in seen])


def claims(volume: Volume) -> dict[str, Any]:
    return volume._claims.statistics()


async def tree(volume: Volume, directories: list[int]) -> list[list[api.Attr]]:
    return [await listed(volume, directory) for directory in (ROOT_INO, *directories)]


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("change", [remove, move, cut, protect_empty, protect_directory, add])
def test_it_takes_a_few_claims_and_the_other_sees_all(change: Change, step: int) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await jobs(truth, first, second, first, second)
        before, seen = await tree(second, directories), served(truth)
        await sweep(first, change, JOBS[::step])
        assert entries(seen) <= 2 * RUN_MIN and claims(first)["claims"] < 10
        assert before != await tree(second, directories) == await tree(first, directories)

    with_two_mounts(scene)


@pytest.mark.parametrize("change", [remove, cut])
def test_what_the_other_has_made_is_asked_for_and_then_claimed_but_not_its_other_files(change: Change) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await jobs(truth, second)
        logs = [(await second.lookup(directory, b"log")).ino for directory in directories]
        await listed(first)
        seen = served(truth)
        await sweep(first, change)
        assert entries(seen) <= 2 * RUN_MIN and all(map(second.leased.alone, logs))

    with_two_mounts(scene)


def test_directories_stay_with_who_has_listed_them_where_only_files_are_changed() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await jobs(truth, first, second, first, second)
        await sweep(first, cut)
        assert claims(first)["claims"] and not any(map(first.leased.alone, directories))

    with_two_mounts(scene)


def test_names_that_are_not_known_yet_are_asked_for_before_the_claim() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await jobs(truth, second)
        await listed(first)
        first._prefetch._namesakes.pause()
        seen = served(truth)
        await sweep(first, remove)
        assert entries(seen) <= 2 * RUN_MIN

    with_two_mounts(scene)


def test_directories_without_the_name_are_passed_and_not_claimed() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        done = [name for name in JOBS if name not in JOBS[::6]]
        directories = await jobs(truth, first, second, first, second, done=done)
        seen = served(truth)
        await sweep(first, remove, JOBS[::6])
        assert entries(seen) <= RUN_MIN and not any(map(first.leased.alone, directories[1::6]))

    with_two_mounts(scene)


def test_who_leaves_out_one_that_has_it_claims_nothing() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await jobs(truth, first, second, first, second)
        await sweep(first, remove, JOBS[::2])
        assert not claims(first)["claims"]

    with_two_mounts(scene)


def test_guesses_become_rare_where_the_other_comes_for_them() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await jobs(truth, first, second, first, second)
        for name, following in zip(JOBS, directories[1:]):
            await sweep(first, remove, [name])
            await listed(second, following)
        assert 0 < claims(first)["inodes"] < len(JOBS)

    with_two_mounts(scene)


def test_a_mount_by_itself_gets_the_extents_of_the_next_ones() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await jobs(truth, second)
        await listed(first)
        await sweep(first, listed)
        await trio.sleep(5.0)
        await sweep(first, lambda volume, directory: volume._session.read(api.Lookup(directory, b"state")))
        seen = served(truth)
        await sweep(first, cut)
        assert entries(seen) <= RUN_MIN

    with_two_mounts(scene)


def test_for_extents_alone_no_name_is_asked_for_that_the_other_has() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await jobs(truth, first, done=JOBS[40:])
        for directory in directories[40:]:
            await write(second, b"state", b"xyz", directory)
        await second.syncfs()
        await listed(first)
        await trio.sleep(5.0)
        theirs = [(await second.lookup(directory, b"state")).ino for directory in directories[40:]]
        theirs = list(filter(second.leased.alone, theirs))
        first._prefetch._namesakes.pause()
        for directory in directories[:40]:
            first._session.leases.facts.put_layout((await first.lookup(directory, b"state")).ino, None)
        await sweep(first, cut, JOBS[:40])
        assert claims(first)["claims"] and theirs and all(map(second.leased.alone, theirs))

    with_two_mounts(scene)


def test_who_changes_a_directory_after_its_files_leaves_those_beside_it_alone() -> None:
    """As ``rsync -a`` ends."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        mine, *others = await jobs(truth, first, second, first, second)
        for attr in await listed(first, mine):
            await first.setattr(attr.ino, mode=0o600)
        before = claims(first)["inodes"]
        await protect_directory(first, mine)
        assert claims(first)["inodes"] == before + 1 and not any(map(first.leased.alone, others))

    with_two_mounts(scene)


def test_a_mount_that_stands_still_with_those_that_are_passed_over_costs_one_short_wait() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.links.append(Link(truth, 2))
        third = await truth.links[2].mount(ClientOptions())
        watch(third, truth)
        directories = await jobs(truth, first, second, first, second)
        for directory in directories[6::8]:
            await listed(third, directory)
        await trio.sleep(5.0)
        truth.links[2].connected, began_s = False, trio.current_time()
        await sweep(first, remove, [name for at, name in enumerate(JOBS) if at % 8 < 6])
        assert ALONG_S < trio.current_time() - began_s < 2 * ALONG_S

    with_two_mounts(scene)
