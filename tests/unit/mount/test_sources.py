"""The requests of a rename(2), and of calls that look like one, while another mount moves the source to the target."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from errno import ENOENT, ESTALE
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pyfuse3
import pytest
import trio

from fusefs.mount.caching import KernelCache
from fusefs.mount.crossing import Crossings
from fusefs.mount.names import IN_HAND_S, Voided
from fusefs.mount.operations import Operations
from node.wire.limits import SESSION_LEASE_S
from node.wire.types import ROOT_INO
from tests.unit.client.world import World, own_directory

from .test_operations import FakeDropper


class Kernel:
    """Of a directory with the file a. Changes that pass by the handlers stand for those of another mount."""

    def __init__(self, operations: Operations, cache: KernelCache, top: int, plain: bool) -> None:
        self.operations, self.cache, self.top, self.plain = operations, cache, top, plain
        self.volume = operations.volume
        self.ctx: Any = SimpleNamespace(pid=7, uid=0, gid=0)

    async def look(self, name: bytes) -> int:
        """The errno."""
        if self.plain and (told := self.operations.plain_lookup(self.top, name, self.ctx.pid)):
            return 0 if told[0] else ENOENT
        try:
            return 0 if (await self.operations.lookup(self.top, name, self.ctx)).st_ino else ENOENT
        except pyfuse3.FUSEError as error:
            return error.errno

    async def begin_anew(self) -> None:
        if self.plain and (told := self.operations.plain_stat(self.top, self.ctx.pid)):
            assert not told[1]
        else:
            assert not (await self.operations.getattr(self.top, self.ctx)).attr_timeout

    async def moved(self, old: bytes = b"a", new: bytes = b"b") -> None:
        await self.volume.rename(self.top, old, self.top, new, 0)

    async def loses(self) -> int:
        assert not await self.look(b"a")
        await self.moved()
        return await self.look(b"b")


@pytest.fixture(params=[False, True], ids=["handlers", "plain"])
async def kernel(request: pytest.FixtureRequest, autojump_clock: object) -> AsyncIterator[Kernel]:
    async with World(alone=True).mount() as volume:
        top = await own_directory(volume)
        await volume.mknod(top, b"a", 0o100644, 0, 0, 0)
        one = Operations(volume, FakeDropper(), Crossings(trio.current_time))
        notifier = mock.Mock(names_too=False, forget_attributes=lambda inos: [])
        one.cache = KernelCache(volume.leased, one.kernel, notifier, trio.current_time, one.busy)
        with mock.patch("fusefs.mount.sources.renames", return_value=None):
            yield Kernel(one, one.cache, top, request.param)


@pytest.mark.parametrize("old_entry", [False, True])
async def test_one_try_is_refused(kernel: Kernel, old_entry: bool) -> None:
    assert await kernel.loses() == ESTALE
    if old_entry:
        assert await kernel.look(b"b") == ESTALE
    await kernel.begin_anew()
    assert not await kernel.look(b"b"), "it was no rename"


async def test_the_move_may_come_between_two_questions_for_the_target(kernel: Kernel) -> None:
    assert [await kernel.look(name) for name in (b"a", b"b")] == [0, ENOENT]
    await kernel.moved()
    assert await kernel.look(b"b") == ESTALE


@pytest.mark.parametrize(("thread", "told"), [(7, ENOENT), (0, ESTALE)])
async def test_who_loses_twice_is_sent_on_to_the_service(kernel: Kernel, thread: int, told: int) -> None:
    kernel.ctx.pid = thread
    assert await kernel.loses() == ESTALE
    await kernel.moved(b"b", b"a")
    await kernel.begin_anew()
    assert await kernel.loses() == told
    await kernel.moved(b"b", b"a")
    await kernel.begin_anew()
    assert await kernel.loses() == ESTALE, "that is another call"


async def test_who_follows_a_file_twice_is_not_told_that_it_is_missing(kernel: Kernel) -> None:
    for _ in range(2):
        assert await kernel.loses() == ESTALE
        await kernel.begin_anew()
        assert not await kernel.look(b"b")
        await kernel.moved(b"b", b"a")
        await kernel.look(b"b")


async def test_who_has_asked_for_attributes_since_is_in_another_call(kernel: Kernel) -> None:
    assert not await kernel.look(b"a")
    await kernel.moved()
    await kernel.operations.getattr(kernel.top, kernel.ctx)
    assert not await kernel.look(b"b")


async def test_a_source_stays_in_hand_however_many_names_others_look_up(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a walk through a tree does, while the look-up of the target waits for the other mount."""
    monkeypatch.setattr("fusefs.mount.sources.THREADS_MAX", 4)
    sources = kernel.operations.sources
    assert not await kernel.look(b"a")
    for number in range(100):
        sources.found(8, (ROOT_INO, b"%d" % number), 1000 + number)
    await kernel.moved()
    assert await kernel.look(b"b") == ESTALE
    assert len(sources._names) < 20


async def test_a_source_stays_in_hand_however_many_programs_come_and_go(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each ends after one look-up, as stat(1) does. No thread has such numbers."""
    monkeypatch.setattr("fusefs.mount.sources.THREADS_MAX", 4)
    sources, kernel.ctx.pid = kernel.operations.sources, os.getpid()
    assert not await kernel.look(b"a")
    for number in range(100):
        sources.found((1 << 23) + number, (ROOT_INO, b"%d" % number), 1000 + number)
    await kernel.moved()
    assert await kernel.look(b"b") == ESTALE
    assert len(sources._found) <= 4


async def test_two_links_are_no_move(kernel: Kernel) -> None:
    await kernel.volume.link((await kernel.volume.lookup(kernel.top, b"a")).ino, kernel.top, b"c")
    assert not await kernel.look(b"c")
    assert await kernel.loses() == ESTALE


@pytest.mark.parametrize(("renaming", "errno"), [(True, ESTALE), (False, 0)])
async def test_of_calls_that_can_be_seen_only_a_rename_is_refused(kernel: Kernel, renaming: bool, errno: int) -> None:
    with mock.patch("fusefs.mount.sources.renames", return_value=renaming):
        assert await kernel.loses() == errno


@pytest.mark.parametrize(("renaming", "errno"), [(True, ESTALE), (None, 0)])
async def test_a_directory_that_the_kernel_was_told_of_is_refused_to_renames_only(
    kernel: Kernel, renaming: bool | None, errno: int
) -> None:
    await kernel.volume.mkdir(kernel.top, b"d", 0o755, 0, 0)
    assert not await kernel.look(b"d")
    await kernel.moved(b"d")
    await kernel.operations.lookup(kernel.top, b"b", mock.Mock(pid=8))
    with mock.patch("fusefs.mount.sources.renames", return_value=renaming):
        assert await kernel.look(b"b") == errno


async def test_a_rename_here_has_nobody_refused(kernel: Kernel) -> None:
    assert not await kernel.look(b"a")
    await kernel.operations.rename(kernel.top, b"a", kernel.top, b"b", 0, mock.Mock(pid=8, uid=0))
    assert not await kernel.look(b"b")


@pytest.mark.parametrize("elsewhere", [False, True])
async def test_a_source_may_come_from_the_kernels_cache(kernel: Kernel, elsewhere: bool) -> None:
    """``elsewhere``: all names were made void for another directory."""
    kernel.cache._notifier.names_too = True
    assert (await kernel.operations.lookup(kernel.top, b"a", mock.Mock(pid=8))).entry_timeout
    recalled = ROOT_INO if elsewhere else kernel.top
    assert kernel.cache.names.tell_s(recalled, b"other", 99, 5.0, None)
    with kernel.operations.busy.during(recalled):
        await kernel.cache.names.forget([recalled])
    await kernel.moved()
    assert await kernel.look(b"b") == ESTALE
    for kernel.ctx.pid in (7, 9):  # his second try, and a call that has begun later
        await kernel.begin_anew()
        assert not await kernel.look(b"b")


@pytest.mark.parametrize("stopped", [False, True])
async def test_a_source_may_time_out_while_the_target_is_waited_for(
    kernel: Kernel, stopped: bool, autojump_clock: object
) -> None:
    kernel.cache._notifier.names_too = True
    ino = (await kernel.operations.lookup(kernel.top, b"a", kernel.ctx)).st_ino
    names = kernel.cache.names
    with names.voided.watching() as voids:
        await trio.sleep(2 * SESSION_LEASE_S)
        await names.forget([kernel.top])
        if stopped:  # the recall has waited, and may come first
            await names.forget_all()
    assert voids[0].other_name(ino, (kernel.top, b"b")) == (kernel.top, b"a")
    assert bool(names.voided.lately()) == stopped


async def test_void_names_are_kept_for_who_waits_only(autojump_clock: object) -> None:
    voided = Voided(trio.current_time)
    with voided.watching() as voids:
        voided.add({1: {b"a": 5}})
        await trio.sleep(2 * IN_HAND_S)
        assert not voided.lately() and [void.other_name(5, (1, b"b")) for void in voids] == [(1, b"a")]
    assert not voided._watching
