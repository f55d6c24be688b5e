"""Several changes in each of many small directories that another mount knows take few claims, and no entries."""

from __future__ import annotations

import stat

import pytest
import trio

from fusefs.client.claims import BEYOND_MAX
from fusefs.client.namesakes import RUN_MIN, SMALL
from fusefs.client.options import ClientOptions
from fusefs.client.questions import ALONG_S
from fusefs.client.volume import Volume
from metadata import api
from metadata.debts import Recall
from metadata.sharing.rollcall import LATELY_S
from node.wire.types import ROOT_INO

from .test_changing_namesakes import JOBS, Change, claims, cut, entries, jobs, sweep, tree
from .test_changing_shared import NAMES, listed, served
from .test_leases import Link, Truth, watch, with_two_mounts

pytestmark = pytest.mark.usefixtures("quick_line")


async def known_to_both(truth: Truth, first: Volume, second: Volume) -> list[int]:
    """They were listed long after they were made; else the leader would expect a look after each change."""
    directories = await jobs(truth, first)
    for volume in second, first, second:
        await tree(volume, directories)
    await trio.sleep(5.0)
    return directories


async def protect(volume: Volume, directory: int) -> None:
    for attr in await listed(volume, directory):
        await volume.setattr(attr.ino, mode=0o400)


async def empty(volume: Volume, directory: int) -> None:
    for name, _, _ in await volume.readdir(volume.opendir(directory), 0):
        await volume.unlink(directory, name)


async def finish(volume: Volume, directory: int) -> None:
    """A file first, and then the directory."""
    await cut(volume, directory)
    await volume.lookup(directory, b"log")
    await volume.unlink(directory, b"log")


async def finish_backwards(volume: Volume, directory: int) -> None:
    await volume.lookup(directory, b"log")
    await volume.unlink(directory, b"log")
    await cut(volume, directory)


def test_a_directory_was_not_claimed_in_vain_where_only_its_files_were() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await known_to_both(truth, first, second)
        seen = served(truth)
        await sweep(first, finish, JOBS[::2])
        assert entries(seen) <= 2 and not claims(first)["in_vain"]

    with_two_mounts(scene)


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("change", [protect, empty, finish, finish_backwards])
def test_the_next_directories_come_along_and_the_other_sees_all(change: Change, step: int) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await known_to_both(truth, first, second)
        before, seen = await tree(second, directories), served(truth)
        await sweep(first, change, JOBS[::step])
        assert entries(seen) <= RUN_MIN and claims(first)["claims"] < len(JOBS) // 4
        assert any(map(first.leased.alone, directories)) == (change is not protect)
        assert before != await tree(second, directories) == await tree(first, directories)

    with_two_mounts(scene)


def test_of_directories_that_are_not_listed_the_same_names_come_along() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await jobs(truth, second)
        await listed(first)
        await sweep(first, finish)
        assert claims(first)["claims"] < len(JOBS) // 4

    with_two_mounts(scene)


def test_empty_directories_between_do_not_count_as_left_out() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await jobs(truth, first)
        await sweep(first, empty, JOBS[::3])
        await tree(second, directories)
        await trio.sleep(5.0)
        await tree(first, directories)
        await sweep(first, empty)
        assert claims(first)["claims"] < len(JOBS) // 4

    with_two_mounts(scene)


@pytest.mark.parametrize("has_parent", [False, True])
def test_who_leaves_out_directories_takes_nothing_of_those(has_parent: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await known_to_both(truth, first, second)
        if has_parent:  # as who removes the directories too
            await first._session.apply_for(api.GetAttr(ROOT_INO), own=True)
        assert first.leased.alone(ROOT_INO) == has_parent
        await sweep(first, empty, JOBS[::2])
        assert not any(map(first.leased.alone, directories[1::2]))

    with_two_mounts(scene)


@pytest.mark.parametrize("change", [protect, empty])
def test_who_passes_over_what_he_was_given_gets_little_more(change: Change) -> None:
    """As where directories are shared out five at a time: he has to ask only in the middle of his own."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await known_to_both(truth, first, second)
        others = [await listed(first, directory) for at, directory in enumerate(directories) if at % 10 < 5]
        await sweep(first, change, [name for at, name in enumerate(JOBS) if at % 10 >= 5])
        assert sum([first.leased.alone(attrs[0].ino) for attrs in others]) < len(others) // 3

    with_two_mounts(scene)


def test_a_look_at_what_came_ahead_costs_the_entries_of_that_directory_only() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await known_to_both(truth, first, second)
        await sweep(first, protect, JOBS[:50])
        assert all([first.leased.alone(attr.ino) for attr in await listed(first, directories[50])])
        await listed(second, directories[50])
        seen = served(truth)
        await sweep(first, protect, JOBS[50:])
        assert entries(seen) <= 2

    with_two_mounts(scene)


def test_who_stops_has_taken_few_more() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await known_to_both(truth, first, second)
        await sweep(first, empty, JOBS[:50])
        assert 0 < sum(map(first.leased.alone, directories[50:])) <= BEYOND_MAX

    with_two_mounts(scene)


def test_large_directories_between_are_left_for_later() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await jobs(truth, first)
        for directory in directories[5::10]:
            for name in NAMES[:SMALL]:
                await first.mknod(directory, name, stat.S_IFREG | 0o644, 0, 0, 0)
        await tree(second, directories)
        await trio.sleep(5.0)
        await tree(first, directories)
        await sweep(first, protect, JOBS[:5])
        assert not any([first.leased.alone(attr.ino) for attr in await listed(first, directories[5])])
        await sweep(first, protect, JOBS[5:])
        assert claims(first)["claims"] < len(JOBS) // 3

    with_two_mounts(scene)


async def beside_a_lost_mount(truth: Truth, first: Volume, second: Volume) -> list[int]:
    """A third has listed the directories from the fiftieth on, and is cut off now. Returns those."""
    truth.links.append(Link(truth, 2))
    third = await truth.links[2].mount(ClientOptions())
    watch(third, truth)
    directories = (await known_to_both(truth, first, second))[50:]
    for directory in directories:
        await listed(third, directory)
    await trio.sleep(5.0)
    truth.links[2].connected = False
    await trio.sleep(LATELY_S)
    return directories


def test_a_mount_that_stands_still_with_those_behind_the_last_costs_one_short_wait() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await beside_a_lost_mount(truth, first, second)
        began_s = trio.current_time()
        await sweep(first, empty, JOBS[:50])
        assert ALONG_S < trio.current_time() - began_s < 2 * ALONG_S

    with_two_mounts(scene)


def test_and_those_who_read_them_do_not_wait_for_it_at_all() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await beside_a_lost_mount(truth, first, second)
        await sweep(first, empty, JOBS[:50])
        second._session.leases.drop_all()
        with trio.fail_after(ALONG_S):
            for directory in directories:
                assert len(await listed(second, directory)) == 2

    with_two_mounts(scene)


def test_claims_in_a_row_pay_for_one_roll_call() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await known_to_both(truth, first, second)
        recalled: list[tuple[int, ...]] = []
        recall = truth.leasing.table.recall

        def noted(session: int, inos: tuple[int, ...], *, wanted: bool = True) -> Recall:
            recalled.append(inos)
            return recall(session, inos, wanted=wanted)

        truth.leasing.table.recall = noted  # type: ignore[method-assign]
        await sweep(first, empty, JOBS)
        assert claims(first)["claims"] > RUN_MIN and recalled.count(()) <= 1

    with_two_mounts(scene)
