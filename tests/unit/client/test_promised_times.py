"""What stat(2) has said of a file that was written stays true, whatever becomes of the leases before its data arrive.
Who compares ctime, as git and tar do, would find a change that no program has made."""

from __future__ import annotations

import os
from collections.abc import Callable

import pytest
import trio
from msgspec.structs import replace

from fusefs.client.leases import BARRED_MAX
from fusefs.client.volume import Volume
from metadata.api import GetExtents
from node.wire.limits import GROUP_BYTES_MAX
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts


def cut_off(truth: Truth, first: Volume) -> None:
    truth.links[0].connected = False


def under_another_leader(truth: Truth, first: Volume) -> None:
    truth.elect()


def without_leases(truth: Truth, first: Volume) -> None:
    first._session.leases.drop_all()


def among_many_recalls(truth: Truth, first: Volume) -> None:
    """More cross a batch than are remembered, so its inodes may be among them; and then they are."""
    leases, now_s = first._session.leases, first._session.now_s()
    ticket, inos = leases.ask(now_s), [file.ino for file in first._files]
    leases.recall(range(1 << 40, (1 << 40) + BARRED_MAX + 1), now_s)
    leases.confirmed(ticket, inos, ())
    leases.recall(inos, now_s)


@pytest.mark.parametrize("lose", [cut_off, under_another_leader, without_leases, among_many_recalls])
@pytest.mark.parametrize("size", [4, 2 * GROUP_BYTES_MAX + 1])
def test_no_change_is_shown_that_no_program_has_made(lose: Callable[[Truth, Volume], None], size: int) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        for name in (b"inodes", b"numbers", b"f"):
            handle, attr = await first.create(ROOT_INO, name, 0o644, os.O_RDWR, 0, 0)
        await first.syncfs()
        first._session.journal.delay_s = 1000.0
        await first.write(handle, 0, os.urandom(size))
        before = await first.getattr(attr.ino)
        truth.world.now_ns += 10**9
        lose(truth, first)
        await trio.sleep(20.0)
        truth.links[0].connected = True
        await trio.sleep(2.0)
        after = await second.lookup(ROOT_INO, b"f")
        assert (after.size, after.mtime_ns, after.ctime_ns) == (size, before.mtime_ns, before.ctime_ns)

    with_two_mounts(scene)


@pytest.mark.parametrize("evicted", [False, True])
def test_nor_where_many_other_files_were_used_since(evicted: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        for name in (b"inodes", b"numbers", b"f"):
            handle, attr = await first.create(ROOT_INO, name, 0o644, os.O_RDWR, 0, 0)
        await first.syncfs()
        await first.write(handle, 0, b"data")
        before = await first.getattr(attr.ino)
        truth.world.now_ns += 10**9
        facts = first._session.leases.facts
        if evicted:
            facts.bytes_max = 100_000
        for ino in range(1 << 40, (1 << 40) + 2000):  # as who looks at a tree that nobody else uses
            facts.made(replace(attr, ino=ino), b"", {})
        if not evicted:
            first._session.leases.drop_all()
        after = await second.lookup(ROOT_INO, b"f")
        assert (after.size, after.mtime_ns, after.ctime_ns) == (4, before.mtime_ns, before.ctime_ns)

    with_two_mounts(scene)


@pytest.mark.parametrize("asked_again", [False, True])
@pytest.mark.parametrize("size", [3, 2 * GROUP_BYTES_MAX + 1])
def test_a_write_shows_in_a_ctime_that_lay_in_the_future(asked_again: bool, size: int) -> None:
    """Another host's clock is ahead, or the service's was once. Backup tools that go by ctime would skip the file."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        for name in (b"inodes", b"numbers", b"f"):
            handle, attr = await first.create(ROOT_INO, name, 0o644, os.O_RDWR, 0, 0)
        truth.world.now_ns += 10**12
        before = await first.setattr(attr.ino, mode=0o600)
        await first.syncfs()
        truth.world.now_ns -= 10**12
        await first.write(handle, 0, os.urandom(size))
        if asked_again:  # as for a read of what is not known yet
            await first._session.read(GetExtents(attr.ino, 0, 1))
        shown = await first.getattr(attr.ino)
        assert before.ctime_ns != shown.ctime_ns == (await second.lookup(ROOT_INO, b"f")).ctime_ns

    with_two_mounts(scene)


def test_a_copy_is_seen_though_its_ctime_fills_the_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        for name in (b"inodes", b"numbers", b"f"):
            target, attr = await first.create(ROOT_INO, name, 0o644, os.O_RDWR, 0, 0)
        source, _ = await first.create(ROOT_INO, b"source", 0o644, os.O_RDWR, 0, 0)
        await first.write(source, 0, b"data")
        truth.world.now_ns += 10**10
        await first.setattr(attr.ino, mode=0o600)
        await first.syncfs()
        truth.world.now_ns -= 10**10
        await first.read(source, 0, 4)
        monkeypatch.setattr("fusefs.client.journal.ENTRIES_MAX", 1)
        assert first.copy_at_once(source, 0, target, 0, 4) == 4
        assert (await second.lookup(ROOT_INO, b"f")).size == 4

    with_two_mounts(scene)


def test_an_mtime_in_the_future_does_not_become_the_ctime() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        for name in (b"inodes", b"numbers", b"f"):
            handle, attr = await first.create(ROOT_INO, name, 0o644, os.O_RDWR, 0, 0)
        await first.setattr(attr.ino, mtime_ns=1 << 62)
        await first.write(handle, 0, b"new")
        shown = await first.getattr(attr.ino)
        assert shown.ctime_ns == (await second.lookup(ROOT_INO, b"f")).ctime_ns <= truth.world.now_ns

    with_two_mounts(scene)
