"""Who only lists a directory that others change asks for the changes, and for nothing about the files."""

from __future__ import annotations

import os
import stat
from unittest import mock

import pytest
import trio

from fusefs.client import facts
from fusefs.client.facts import INSPECTED, INSPECTED_FIRST, SKETCHES_MAX
from fusefs.client.volume import Volume
from metadata.api import Attr
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts


async def listed(volume: Volume) -> tuple[dict[bytes, Attr], int]:
    """As the kernel asks for it; and how many questions that took."""
    with mock.patch.object(volume._session, "read", wraps=volume._session.read) as read:
        await volume.getattr(ROOT_INO)
        page = await volume.readdir(volume.opendir(ROOT_INO), 0, plus=False)
    return {name: attr for name, attr, _ in page}, read.call_count


async def make(volume: Volume, name: bytes) -> Attr:
    return await volume.mknod(ROOT_INO, name, stat.S_IFREG | 0o644, 0, 0, 0)


async def watch(maker: Volume, watcher: Volume) -> None:
    for name in (b"a", b"b", b"c"):
        await make(maker, name)
    for _ in range(INSPECTED_FIRST):
        await maker.setattr((await maker.lookup(ROOT_INO, b"c")).ino, mode=0o644)
        found, _ = await listed(watcher)
        assert all([attr.version for attr in found.values()]), "who goes through a tree once looks at the files"


def test_a_file_that_is_being_written_stays_with_its_writer() -> None:
    async def scene(truth: Truth, writer: Volume, watcher: Volume) -> None:
        truth.leasing.table._cool_s = 10.0  # or the directory is the writer's again, and is asked back with all before
        await watch(writer, watcher)
        handle, made = await writer.create(ROOT_INO, b"new", 0o644, os.O_WRONLY, 0, 0)
        await writer.write(handle, 0, b"begun")
        found, calls = await listed(watcher)
        assert found[b"new"] == facts.sketch(made.ino, stat.S_IFREG) and calls == 1
        assert writer.leased.alone(made.ino)
        assert not watcher.leased.listing(ROOT_INO)[1](b"new", found[b"new"]), "nor may the kernel be told it"
        assert (await watcher.lookup(ROOT_INO, b"new")).size == len(b"begun")

    with_two_mounts(scene)


def test_files_that_were_recalled_are_not_asked_for() -> None:
    async def scene(truth: Truth, maker: Volume, watcher: Volume) -> None:
        await watch(maker, watcher)
        changed = await maker.setattr((await maker.lookup(ROOT_INO, b"a")).ino, mode=0o600)
        await maker.rename(ROOT_INO, b"b", ROOT_INO, b"renamed", 0)
        found, calls = await listed(watcher)
        assert sorted(found) == [b"a", b"c", b"renamed"] and calls == 1
        assert found[b"a"] == facts.sketch(changed.ino, stat.S_IFREG)
        page = await watcher.readdir(watcher.opendir(ROOT_INO), 0)
        assert page[0][1] == changed, "who needs the attributes gets them"

    with_two_mounts(scene)


def test_who_has_looked_at_a_file_gets_attributes_for_a_while() -> None:
    async def scene(truth: Truth, maker: Volume, watcher: Volume) -> None:
        await watch(maker, watcher)
        await watcher.lookup(ROOT_INO, b"a")
        whole = []
        for number in range(INSPECTED + 2):
            await make(maker, b"%d" % number)
            await trio.sleep(0.01)
            whole.append((await listed(watcher))[0][b"%d" % number].version > 0)
        assert whole == [True] * INSPECTED + [False] * 2

    with_two_mounts(scene)


def test_many_new_files_are_asked_for_together() -> None:
    async def scene(truth: Truth, maker: Volume, watcher: Volume) -> None:
        await watch(maker, watcher)
        for number in range(SKETCHES_MAX + 1):
            await make(maker, b"%d" % number)
        found, calls = await listed(watcher)
        assert all([attr.version for attr in found.values()]) and calls == 2

    with_two_mounts(scene)


def test_types_that_were_forgotten_are_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(facts, "TYPES_MAX", 1)

    async def scene(truth: Truth, maker: Volume, watcher: Volume) -> None:
        await watch(maker, watcher)
        made = [await make(maker, name) for name in (b"d", b"e")]
        found, _ = await listed(watcher)
        assert [found[b"d"], found[b"e"]] == made and len(watcher._session.leases.facts._types) == 1

    with_two_mounts(scene)
