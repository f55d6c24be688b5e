"""Which openings the extension may answer without a handle, over a real volume; and what it hands over."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from fusefs.mount.caching import CONTENDED_S, KernelCache
from fusefs.mount.handles import HandleTable
from fusefs.mount.notify import Notifier
from fusefs.mount.operations import Operations
from metadata import api
from node.wire.types import ROOT_INO
from tests.unit.client.world import Gate, World, own_directory, submits

from .test_operations import CTX, FakeDropper

FH = 1 << 61


@asynccontextmanager
async def mounted(world: World) -> AsyncIterator[tuple[Operations, KernelCache, int]]:
    """With one file, which the kernel has looked up."""
    async with world.mount() as volume:
        attr = await volume.mknod(ROOT_INO, b"f", 0o100644, 0, 0, 0)
        operations = Operations(volume, FakeDropper())
        await operations.lookup(ROOT_INO, b"f", CTX)
        cache = KernelCache(volume.leased, operations.kernel, Notifier(None), trio.current_time, operations.busy)
        operations.cache = cache
        yield operations, cache, attr.ino


async def test_pages_are_kept_as_by_the_handler_and_nothing_is_open() -> None:
    async with mounted(World()) as (operations, _, ino):
        assert [operations.may_open(ino, 1) for _ in range(2)] == [False, True]
        operations.kernel.outdate([ino])
        assert operations.may_open(ino, 1) is False
        assert not operations.volume._files.opened(ino) and not operations.mappable.readable(ino)


async def test_what_is_handed_over_is_open_until_the_handler_releases_it() -> None:
    async with mounted(World()) as (operations, _, ino):
        operations.take_files([(FH, ino, os.O_RDONLY, 1000, 1, True)], 2)
        assert operations.volume._files.opened(ino) and operations.mappable.filled([ino])
        assert operations.files[FH].uid == 1000
        await operations.release(FH)
        assert not operations.volume._files.opened(ino) and not operations.mappable.readable(ino)
        assert [operations.profile.operations[name].count for name in ("open", "release")] == [3, 3]


async def test_what_others_change_is_left_to_the_handler(autojump_clock: object) -> None:
    async with mounted(World()) as (operations, cache, ino):
        await cache.forget([ino])
        assert operations.may_open(ino, 1) is None
        await trio.sleep(CONTENDED_S + 1)
        assert operations.may_open(ino, 1) is False


async def test_what_is_removed_is_left_to_the_handler() -> None:
    world = World()
    async with mounted(world) as (operations, _, ino):
        gate = Gate(submits(api.Remove))
        world.member.before.append(gate)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(operations.volume.unlink, ROOT_INO, b"f")
            await gate.reached.wait()
            assert operations.may_open(ino, 1) is None, "the service is told that it is not open here"
            gate.opened.set()
        assert operations.may_open(ino, 1) is None


@pytest.mark.parametrize("why", ["no room", "found again", "no cache"])
async def test_what_else_is_left_to_the_handler(why: str) -> None:
    async with mounted(World()) as (operations, _, ino):
        if why == "no room":
            operations.files = HandleTable(0)
        elif why == "found again":
            operations.reopening.stale(1)
        else:
            operations.cache = None
        assert operations.may_open(ino, 1) is None


async def test_only_a_listing_that_is_kept_and_not_in_use_needs_no_handler() -> None:
    async with mounted(World(alone=True)) as (operations, cache, _):
        volume = operations.volume
        operations.keep_listing = lambda kept: None
        ino = await own_directory(volume)
        await volume.readdir(volume.opendir(ino), 0)
        assert operations.may_opendir(ino, 1) is None, "the kernel has none"
        await operations.releasedir(await operations.opendir(ino, CTX))
        handle = operations.may_opendir(ino, 1)
        assert handle is not None
        operations.take_directories([(FH, ino, os.O_RDONLY, 0, 1, handle)], 0)
        assert operations.may_opendir(ino, 1) is None
        await operations.releasedir(FH)
        assert operations.may_opendir(ino, 1) is not None
        await cache.forget([ino])
        assert operations.may_opendir(ino, 1) is None
