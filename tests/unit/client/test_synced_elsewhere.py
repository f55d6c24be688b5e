"""A sync covers what another mount has done by itself, though nothing was looked up since the descriptor was opened."""

from __future__ import annotations

import os
from typing import Any
from unittest import mock

import trio

from fusefs.client.volume import Volume
from metadata import api
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts


def durable_size(truth: Truth, ino: int) -> int:
    (result,) = truth.world.machine.query([api.GetAttr(ino)])
    assert isinstance(result, api.AttrResult)
    return result.attr.size


def test_bytes_that_another_mount_has_written() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        writer, attr = await first.create(ROOT_INO, b"a", 0o644, os.O_WRONLY, 0, 0)
        await first.fsync(writer)
        syncer = await second.open(attr.ino, os.O_RDONLY)
        await trio.sleep(2.0)
        for offset in range(10):
            await first.write(writer, offset, b"x")
        assert durable_size(truth, attr.ino) < 10
        await second.fsync(syncer)
        assert durable_size(truth, attr.ino) == 10

    with_two_mounts(scene)


def test_names_that_another_mount_has_made() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = (await first.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        await second.lookup(ROOT_INO, b"d")
        syncer = second.opendir(ino)
        await trio.sleep(2.0)
        await first.readdir(first.opendir(ino), 0)
        for number in range(10):
            await first.mknod(ino, b"%d" % number, 0o100644, 0, 0, 0)
        assert durable_size(truth, ino) < 10
        await second.fsyncdir(syncer)
        assert durable_size(truth, ino) == 10

    with_two_mounts(scene)


def test_under_a_lease_nobody_is_asked() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        writer, attr = await first.create(ROOT_INO, b"a", 0o644, os.O_WRONLY, 0, 0)
        await first.fsync(writer)
        for looker in (first, second):  # exclusive, then shared
            for volume in (looker, first):
                await volume.getattr(ROOT_INO)
                await volume.getattr(attr.ino)
            await trio.sleep(0.2)
            with mock.patch.object(first._session, "read", side_effect=AssertionError):
                await first.fsync(writer)
                await first.fsyncdir(first.opendir(ROOT_INO))

    with_two_mounts(scene)


def test_a_recall_that_meets_the_sync_of_a_directory_is_not_waited_for() -> None:
    """Linux holds the directory's lock for the sync, and needs it to forget the names."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = (await first.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        syncer, unlocked = first.opendir(ino), trio.Event()
        await first.fsyncdir(syncer)
        drain = first._session.journal.drain

        async def forget(inos: object) -> None:
            await unlocked.wait()

        async def slowly(*args: Any, **kwargs: Any) -> None:
            await trio.sleep(0.1)
            await drain(*args, **kwargs)

        first.caches(mock.Mock(forget=forget))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(second.mkdir, ino, b"other", 0o755, 0, 0)
            with mock.patch.object(first._session.journal, "drain", slowly), trio.fail_after(1.0):
                await first.fsyncdir(syncer)
            assert first._session.recalls.giving(ino)
            unlocked.set()

    with_two_mounts(scene)


def test_nobody_is_asked_for_a_lease_that_is_recalled_during_the_sync_of_a_file() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        writer, attr = await first.create(ROOT_INO, b"a", 0o644, os.O_WRONLY, 0, 0)
        await first.fsync(writer)

        async def flush(handle: object) -> None:
            await second.setattr(attr.ino, mode=0o600)

        with mock.patch.object(first._fileio, "flush", flush), mock.patch.object(first._session, "read") as read:
            await first.fsync(writer)
        assert not read.called

    with_two_mounts(scene)
