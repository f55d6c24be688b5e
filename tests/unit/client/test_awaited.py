"""Where another mount comes for each new name at once, its look waits for no recall; nobody else pays for that."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection
from typing import Any

import pytest

from fusefs.client.volume import Volume
from metadata import api
from metadata.sharing.awaited import IN_A_ROW, MOVED, PLACES_MAX, Awaited
from node.wire.types import ROOT_INO

from .test_again import Shown, missing
from .test_changing_shared import NAMES, served
from .test_leases import Truth, with_two_mounts

pytestmark = pytest.mark.usefixtures("quick_line")

A, B = 1, 2
PLACE = ROOT_INO, MOVED


class ShowsFiles(Shown):
    """A kernel that has just been told of all files, and of no directory."""

    def expire(self, inos: Collection[int], names: Any = ()) -> bool:
        return set(inos) == {ROOT_INO}


async def watched(truth: Truth, first: Volume, second: Volume) -> None:
    """Both know the root, which is nobody's from now on."""
    truth.leasing.table._cool_s = 1000.0
    first.caches(ShowsFiles(True))
    for volume in (first, second, first):
        await volume.getattr(ROOT_INO)
        await missing(volume, b"none")


def recalls(truth: Truth) -> int:
    return truth.leasing.table.counts["recalls"]


async def recalls_of_a_look(truth: Truth, volume: Volume, name: bytes) -> int:
    before = recalls(truth)
    await volume.lookup(ROOT_INO, name)
    return recalls(truth) - before


@pytest.mark.parametrize("kind", [stat.S_IFREG, stat.S_IFDIR, stat.S_IFIFO])
def test_what_is_made_and_left_alone_is_soon_not_the_makers_any_more(kind: int) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await watched(truth, first, second)
        waits = []
        for name in NAMES[:6]:
            attr = await first.mknod(ROOT_INO, name, kind | 0o644, 0, 0, 0)
            waits.append(await recalls_of_a_look(truth, second, name))
        assert waits == [1] * IN_A_ROW + [0] * (6 - IN_A_ROW)
        await first.setattr(attr.ino, mode=0o600)
        assert stat.S_IMODE((await second.getattr(attr.ino)).mode) == 0o600
        assert first.leased.alone((await first.mknod(ROOT_INO, b"next", kind | 0o644, 0, 0, 0)).ino), "he has gone on"

    with_two_mounts(scene)


def test_files_that_come_in_turns_with_their_markers_stay_their_writers() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await watched(truth, first, second)
        for name in NAMES[:6]:
            handle, attr = await first.create(ROOT_INO, name, 0o644, os.O_WRONLY, 0, 0)
            assert first.leased.alone(attr.ino)
            await first.write(handle, 0, b"content")
            await first.flush(handle)
            await first.release(handle)
            await second.lookup(ROOT_INO, name)
            await first.mknod(ROOT_INO, name + b".done", 0o100644, 0, 0, 0)
            await second.lookup(ROOT_INO, name + b".done")

    with_two_mounts(scene)


@pytest.mark.parametrize("replaces", [False, True])
def test_what_is_renamed_for_who_looks_is_recalled_beside_him(replaces: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        for name in NAMES[:6]:
            await first.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)
        await watched(truth, first, second)
        waits = []
        for name in NAMES[:6]:
            ready = b"ready" if replaces else name + b".ready"
            await first.rename(ROOT_INO, name, ROOT_INO, ready)
            waits.append(await recalls_of_a_look(truth, second, ready))
            assert not second.leased.alone((await second.lookup(ROOT_INO, ready)).ino)
        assert waits == [1] * IN_A_ROW + [0] * (6 - IN_A_ROW)

    with_two_mounts(scene)


def test_but_not_while_the_kernel_has_a_name_locked_that_it_believes() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        inos = [(await first.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)).ino for name in NAMES[: IN_A_ROW + 1]]
        await watched(truth, first, second)
        first.caches(Shown(True))
        for name, ino in zip(NAMES, inos):
            await first.rename(ROOT_INO, name, ROOT_INO, name + b".ready")
            assert truth.leasing.table.holds(first._session.id, ino)
            await second.getattr(ino)

    with_two_mounts(scene)


def test_a_file_is_not_settled_while_the_kernel_believes_the_name_that_it_loses() -> None:
    """Its recall takes that name back."""

    class ShowsNames(Shown):
        def expire(self, inos: Collection[int], names: Any = ()) -> bool:
            return not names

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = (await first.mknod(ROOT_INO, b"a", 0o100644, 0, 0, 0)).ino
        await first.link(ino, ROOT_INO, b"b")
        await watched(truth, first, second)
        for volume in (second, first):
            await volume.lookup(ROOT_INO, b"a")
        first.caches(ShowsNames(True))
        await first.unlink(ROOT_INO, b"a")
        before = recalls(truth)
        assert (await second.getattr(ino)).nlink == 1
        assert recalls(truth) == before + 1

    with_two_mounts(scene)


def test_who_misses_a_name_does_not_wait_for_what_is_believed_of_its_file() -> None:
    """Nor does who removes them ask for the directory each time, which he does not get."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        for name in NAMES[:20]:
            await first.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)
        await watched(truth, first, second)
        seen, waits = served(truth), 0
        for name in NAMES[:20]:
            await first.lookup(ROOT_INO, name)
            await first.unlink(ROOT_INO, name)
            before = recalls(truth)
            await missing(second, name)
            waits += recalls(truth) - before
        assert waits < 10, "but for a listing that is fetched ahead"
        assert sum([isinstance(one, api.Remove) for one in seen]) == 20
        assert first.statistics()["claims"]["claims"] < 10

    with_two_mounts(scene)


def test_only_looks_of_others_count() -> None:
    awaited = Awaited()
    for ino in range(10):
        assert not awaited.named(PLACE, ino, A)
        awaited.asked([ino], A)
        awaited.asked([ino - 1], B)


def test_places_are_bounded_also_where_one_inode_is_named_in_many() -> None:
    awaited = Awaited()
    for directory in range(3 * PLACES_MAX):
        awaited.named((directory, MOVED), directory // 2, A)
    assert len(awaited._places) == PLACES_MAX and len(awaited._unchanged) == PLACES_MAX // 2
