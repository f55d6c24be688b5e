"""A directory that others change is brought up to date, not read anew."""

from __future__ import annotations

from typing import Any

import trio

from fusefs.client.volume import Volume
from metadata import api
from node.wire.types import ROOT_INO

from .test_again import missing
from .test_leases import Truth, names_of, with_two_mounts

FILES = 200


async def make(volume: Volume, name: bytes) -> api.Attr:
    await missing(volume, name)  # as the kernel does first
    return await volume.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)


async def fill(volume: Volume) -> list[bytes]:
    await volume.getattr(ROOT_INO)
    for number in range(FILES):
        await make(volume, b"%03d" % number)
    await volume.syncfs()
    return await names_of(volume)


def questions(truth: Truth) -> list[list[type]]:
    """The kinds of questions in each Read from now on."""
    asked: list[list[type]] = []
    serve = truth.serve

    def noting(call: Any) -> None:
        if isinstance(call.request, api.Read):
            asked.append(list(map(type, call.request.queries)))
        serve(call)

    truth.serve = noting
    return asked


def test_a_change_in_a_large_directory_costs_others_no_listing() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        names = await fill(first)
        await second.getattr(ROOT_INO)
        assert await names_of(second) == names
        asked = questions(truth)
        for number in range(5):
            names.append(b"new%d" % number)
            await make(first, names[-1])
            before = len(asked)
            for name in names[:FILES]:
                await second.lookup(ROOT_INO, name)
                await missing(second, name + b"~")
            assert await names_of(second) == names
            assert asked[before + 1 :] == [[api.GetAttr]], "one question for the changes, and one for the new file"
        assert not any(api.ReadDir in kinds for kinds in asked)

    with_two_mounts(scene)


def test_a_tree_that_another_mount_has_just_made_is_removed_without_asking_for_each_file() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        await fill(first)
        await second.getattr(ROOT_INO)
        for name in await names_of(second):
            await second.unlink(ROOT_INO, name)
        assert second._local.done >= FILES - 2

    with_two_mounts(scene)


def test_files_that_others_have_seen_are_replaced_without_asking_for_each() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await fill(first)
        await names_of(second)
        await first.getattr(ROOT_INO)
        before = first._local.done
        for name in await names_of(first):
            await make(first, b"~")
            await first.rename(ROOT_INO, b"~", ROOT_INO, name)
        assert first._local.done - before > 2 * FILES - 10

    with_two_mounts(scene)


def test_who_makes_a_file_in_a_directory_that_nobody_has_a_lease_on_has_the_file() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._contend_s = truth.leasing.table._cool_s = 1000.0
        for number, volume in enumerate([first, second] * 4):
            made = await make(volume, b"%d" % number)
        assert second.leased.directory(ROOT_INO)[0] is None and second.leased.alone(made.ino)

    with_two_mounts(scene)


def test_no_change_is_skipped_whose_recall_was_overtaken_by_the_answer_to_one_of_our_own() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s, truth.leasing.table._contend_s = 1000.0, 0.0
        await make(first, b"old")
        await names_of(second)
        await second.getattr(ROOT_INO)
        truth.lose_recall = lambda: not truth.recalls_lost
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.mknod, ROOT_INO, b"new", 0o100644, 0, 0, 0)
            await trio.sleep(0.3)
            await second.unlink(ROOT_INO, b"old")
        await second.getattr(ROOT_INO)
        assert await names_of(second) == [b"new"]

    with_two_mounts(scene)
