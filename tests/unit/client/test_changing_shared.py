"""Changing many files that another mount has looked at, or changes too, takes few questions and waits for little."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from fusefs.client.chunking import extents_max
from fusefs.client.claims import ENTERED
from fusefs.client.leases import Leases
from fusefs.client.merging import merging
from fusefs.client.questions import APPLY_S
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO

from .test_leases import Call, Truth, attr_of, with_two_mounts

pytestmark = pytest.mark.usefixtures("quick_line")

NAMES = [b"%03d" % number for number in range(200)]


def served(truth: Truth, *, journals: bool = False) -> list[Any]:
    """The questions and operations that reach the leader from now on; those of ``journals`` too, or not."""
    seen: list[Any] = []
    serve = truth.serve

    def noting(call: Call) -> None:
        if journals or not getattr(call.request, "journal", False):
            seen.extend([*getattr(call.request, "queries", ()), *getattr(call.request, "ops", ())])
        serve(call)

    truth.serve = noting
    return seen


async def write(volume: Volume, name: bytes, data: bytes = b"x", directory: int = ROOT_INO) -> None:
    await volume.getattr(directory)  # as the kernel does first
    handle, _ = await volume.create(directory, name, 0o644, os.O_WRONLY, 0, 0)
    await volume.write(handle, 0, data)
    await volume.flush(handle)
    await volume.release(handle)


async def listed(volume: Volume, directory: int = ROOT_INO) -> list[api.Attr]:
    return [attr for _, attr, _ in await volume.readdir(volume.opendir(directory), 0)]


async def made_and_looked_at(truth: Truth, maker: Volume, other: Volume, data: bytes = b"x") -> None:
    truth.leasing.table._cool_s = 1.0
    for name in NAMES:
        await write(maker, name, data)
    await maker.syncfs()
    await listed(other)


async def change_all(volume: Volume) -> None:
    for name in NAMES:
        await volume.setattr((await volume.lookup(ROOT_INO, name)).ino, mode=0o600)
        await trio.sleep(0.0002)


def test_a_listing_that_is_fetched_ahead_comes_while_its_files_are_changed() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, first, second)
        await trio.sleep(5.0)
        seen = served(truth)
        await change_all(first)
        assert sum([isinstance(one, api.ReadDir) for one in seen]) == 1
        for volume in (first, second):
            assert [attr.mode & 0o777 for attr in await listed(volume)] == [0o600] * len(NAMES)

    with_two_mounts(scene)


def test_it_teaches_nothing_of_what_was_changed_before_it_could_be_sent() -> None:
    changed = [5]
    journal: Any = SimpleNamespace(inos=lambda: tuple(changed), concerns=lambda inos: False)
    leases = Leases(on=True, lease_s=10.0, bytes_max=1 << 20)
    merge = merging(leases, journal, [api.ReadDir(ROOT_INO, b"", 10, True)], 0.0, listing=True)
    assert merge is not None
    changed[:] = [6]
    page = api.Entries(tuple([api.DirEntry(b"%d" % ino, ino, 0, attr_of(ino)) for ino in (5, 6, 7)]), True)
    (known,) = merge.known(api.ReadReply((page,))).results
    assert isinstance(known, api.Entries) and [entry.attr for entry in known.entries] == [None, None, attr_of(7)]


def test_files_that_others_have_seen_are_linked_here_after_few_questions() -> None:
    """As ``cp -al`` does."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, first, second)
        files = await listed(first)
        await trio.sleep(5.0)
        target = (await first.mkdir(ROOT_INO, b"links", 0o755, 0, 0)).ino
        seen = served(truth)
        for name, attr in zip(NAMES, files):
            await first.getattr(target)  # as the kernel does first
            await first.link(attr.ino, target, name)
        assert sum([isinstance(one, api.Link) for one in seen]) < 5
        assert [attr.nlink for attr in await listed(second)][:-1] == [2] * len(NAMES)

    with_two_mounts(scene)


@pytest.mark.parametrize("writes", [True, False])
def test_files_that_others_have_seen_are_edited_here_and_left_to_them_by_who_only_reads(writes: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, first, second)
        await listed(first)
        await trio.sleep(5.0)
        seen, recalls = served(truth), second._session.leases.recalls
        for name in NAMES:
            handle = await first.open((await first.lookup(ROOT_INO, name)).ino, os.O_RDWR)
            if writes:
                await first.write(handle, 1, b"y")
            await first.release(handle)
        assert sum([isinstance(one, api.Commit) for one in seen]) < 10
        assert writes or second._session.leases.recalls == recalls
        assert [attr.size for attr in await listed(second)] == [1 + writes] * len(NAMES)

    with_two_mounts(scene)


@pytest.mark.parametrize("cuts", [False, True])
def test_their_extents_come_along_where_they_are_appended_to_or_cut(cuts: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, second, first, b"xyz")  # the maker knows how few extents they have
        await listed(second)
        await trio.sleep(5.0)
        calls = first._session.statistics()["leader"]["calls"]
        for name in NAMES:
            handle = await first.open((await first.lookup(ROOT_INO, name)).ino, os.O_WRONLY)
            await (first.setattr(handle.ino, size=1) if cuts else first.write(handle, 3, b"more"))
            await first.release(handle)
        await first.syncfs()
        assert first._session.statistics()["leader"]["calls"] - calls < len(NAMES) / 4
        assert [attr.size for attr in await listed(second)] == [1 if cuts else 7] * len(NAMES)

    with_two_mounts(scene)


@pytest.mark.parametrize("cuts", [False, True])
@pytest.mark.parametrize("in_order", [False, True])
def test_extents_of_files_that_nobody_else_has_come_together_for_who_keeps_an_order(cuts: bool, in_order: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, first, second, b"xyz")
        await trio.sleep(5.0)
        await change_all(second)
        await second.syncfs()
        calls, claims = second._session.statistics()["leader"]["calls"], second._claims.statistics()["claims"]
        for name in NAMES if in_order else [*NAMES[1::2], *NAMES[::2]][::-1]:
            handle = await second.open((await second.lookup(ROOT_INO, name)).ino, os.O_WRONLY)
            await (second.setattr(handle.ino, size=1) if cuts else second.write(handle, 3, b"more"))
            await second.release(handle)
        await second.syncfs()
        assert not in_order or second._session.statistics()["leader"]["calls"] - calls < len(NAMES) / 4
        assert in_order or second._claims.statistics()["claims"] == claims
        assert [attr.size for attr in await listed(first)] == [1 if cuts else 7] * len(NAMES)

    with_two_mounts(scene)


@pytest.mark.parametrize("step", [3, 12])
def test_and_not_for_who_skips_most_of_them(step: int) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, first, second, b"xyz")
        await trio.sleep(5.0)
        await change_all(second)
        await second.syncfs()
        seen = served(truth)
        for name in NAMES[::step]:
            await second.setattr((await second.lookup(ROOT_INO, name)).ino, size=1)
        asked = sum([isinstance(one, api.GetExtents) for one in seen])
        assert asked > len(NAMES) / 2 if step == 3 else asked <= len(NAMES[::step])

    with_two_mounts(scene)


def test_files_that_others_have_seen_are_rewritten_here_also_after_they_were_read() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, first, second)
        files = await listed(first)
        await trio.sleep(5.0)
        seen = served(truth)
        for attr in files:  # the kernel knows the names
            reader = await first.open(attr.ino, os.O_RDONLY)
            assert await first.read(reader, 0, 100) == b"x"
            await first.release(reader)
            writer = await first.open(attr.ino, os.O_WRONLY | os.O_TRUNC)
            await first.write(writer, 0, b"tidy")
            await first.release(writer)
        assert sum([isinstance(one, (api.SetAttr, api.Commit)) for one in seen]) < 10
        assert [attr.size for attr in await listed(second)] == [4] * len(NAMES)

    with_two_mounts(scene)


def test_who_removes_the_last_name_first_asks_as_seldom() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, first, second)
        await listed(first)
        await trio.sleep(5.0)
        for name in reversed(NAMES):
            await first.unlink(ROOT_INO, name)
        assert first._claims.statistics()["claims"] < 10 and await listed(second) == []

    with_two_mounts(scene)


def test_who_is_denied_files_that_were_just_looked_at_asks_again_soon() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, first, second)
        await trio.sleep(0.2)
        await second._session.read(api.ReadDir(ROOT_INO, b"", len(NAMES), True))  # they are all its own now
        await listed(first)  # taken twice, and so nobody's for a moment
        seen = served(truth)
        await change_all(first)
        assert 2 < sum([isinstance(one, api.SetAttr) for one in seen]) < len(NAMES) / 2

    with_two_mounts(scene)


@pytest.mark.parametrize("removes", [False, True])
def test_a_claim_that_is_not_answered_does_not_double_the_deadline(removes: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        async def change(at: int) -> None:
            await (first.unlink(ROOT_INO, NAMES[at]) if removes else first.setattr(files[at].ino, mode=0o600))

        await made_and_looked_at(truth, first, second)
        files = await listed(first)
        await trio.sleep(5.0)
        await change(0)
        await second.getattr(ROOT_INO)
        await first.getattr(ROOT_INO)
        truth.links[0].connected, began_s = False, trio.current_time()
        with pytest.raises(FsError) as failure:
            await change(1)
        assert failure.value.code is Code.TIMEOUT and first._claims.statistics()["claims"] == 1
        assert trio.current_time() - began_s < first._options.request_timeout_s + APPLY_S + 1

    with_two_mounts(scene)


def test_where_two_make_files_in_turns_the_next_does_not_wait_for_the_bytes_of_the_last() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = truth.leasing.table._contend_s = 1000.0
        for number, name in enumerate(NAMES[:60]):
            volume = (first, second)[number % 2]
            await write(volume, name)
            await trio.sleep(0.03)
            assert number < 30 or not volume._session.journal

    with_two_mounts(scene)


def test_who_append_to_one_log_in_turns_seldom_ask_what_it_consists_of() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        ino = (await first.mknod(ROOT_INO, b"log", 0o100644, 0, 0, 0)).ino
        await second.lookup(ROOT_INO, b"log")
        writers = [(volume, await volume.open(ino, os.O_WRONLY | os.O_APPEND)) for volume in (first, second)]
        seen = served(truth, journals=True)
        for line in NAMES:
            for volume, handle in writers:
                await volume.write(handle, 0, line)
                (there,) = truth.world.machine.query([api.GetExtents(ino, 0, 1 << 20)])
                assert isinstance(there, api.Extents) and len(there.extents) <= extents_max(0) + 1
        assert sum([isinstance(one, api.GetExtents) for one in seen]) < len(NAMES) / 2
        reader = await first.open(ino, os.O_RDONLY)
        assert bytes(await first.read(reader, 0, 1 << 20)) == b"".join([line * 2 for line in NAMES])

    with_two_mounts(scene)


async def directories_looked_at(truth: Truth, first: Volume, second: Volume, count: int) -> list[int]:
    """Each has a few files; both mounts have listed them all."""
    truth.leasing.table._cool_s = 1.0
    directories = [(await first.mkdir(ROOT_INO, name, 0o755, 0, 0)).ino for name in NAMES[:count]]
    for directory in directories:
        for at in range(8):
            await write(first, NAMES[at], directory=directory)
    for volume in (second, first):
        for directory in directories:
            await listed(volume, directory)
    await trio.sleep(5.0)
    return directories


@pytest.mark.parametrize("links", [False, True])
def test_who_adds_names_to_one_directory_after_the_other_makes_them_here(links: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await directories_looked_at(truth, first, second, 30)
        target = await first.mknod(ROOT_INO, b"target", 0o100644, 0, 0, 0)
        seen = served(truth)
        for directory in directories:
            await (first.link(target.ino, directory, b"new") if links else first.symlink(directory, b"new", b"x", 0, 0))
        assert sum([isinstance(one, (api.Make, api.Link)) for one in seen]) == ENTERED
        assert [len(await listed(second, directory)) for directory in directories] == [9] * len(directories)

    with_two_mounts(scene)


def test_the_files_that_he_makes_there_go_in_batches() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await directories_looked_at(truth, first, second, 30)
        before = first._session.journal.statistics()["batches"]
        for directory in directories:
            await write(first, b"new", directory=directory)
        assert first._session.journal.statistics()["batches"] - before < len(directories) // 3

    with_two_mounts(scene)


def test_who_moves_files_into_one_directory_after_the_other_does_so_here() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await directories_looked_at(truth, first, second, 30)
        own = (await first.mkdir(directories[0], b"own", 0o755, 0, 0)).ino
        seen = served(truth)
        for directory in directories[1:]:
            await write(first, b"new", directory=own)
            await first.rename(own, b"new", directory, b"new")
        assert sum([isinstance(one, api.Rename) for one in seen]) <= ENTERED
        assert [len(await listed(second, directory)) for directory in directories] == [9] * len(directories)

    with_two_mounts(scene)


def test_who_keeps_to_a_few_directories_that_others_look_at_claims_none() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await directories_looked_at(truth, first, second, ENTERED)
        for name in NAMES[100:120]:
            for directory in directories:
                await listed(second, directory)
                await listed(first, directory)
                await first.symlink(directory, name, b"x", 0, 0)
        assert not first._claims.statistics()["claims"]

    with_two_mounts(scene)


def test_all_files_of_a_small_directory_are_asked_for_at_once() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directories = await directories_looked_at(truth, first, second, 10)
        for directory in directories:
            for at in (5, 6, 2, 7, 0, 3, 1, 4):
                await first.setattr((await first.lookup(directory, NAMES[at])).ino, mode=0o600)
        assert first._claims.statistics()["claims"] == len(directories)

    with_two_mounts(scene)


def test_mounts_that_share_out_directories_leave_each_other_their_files() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        for name in NAMES[:40]:
            await write(first, b"state", b"x", (await first.mkdir(ROOT_INO, name, 0o755, 0, 0)).ino)
        await first.syncfs()
        await listed(second)
        await listed(first)
        seen = served(truth)
        for name in NAMES[:40:2]:
            directory = await second.lookup(ROOT_INO, name)
            await second.setattr((await second.lookup(directory.ino, b"state")).ino, mode=0o600)
        assert sum([isinstance(one, api.Lookup) and one.name == b"state" for one in seen]) == 20

    with_two_mounts(scene)


def test_nothing_is_taken_from_others_for_the_sake_of_extents() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await made_and_looked_at(truth, first, second, b"xyz")
        await trio.sleep(5.0)
        await change_all(second)
        await second.syncfs()
        await first.lookup(ROOT_INO, NAMES[12])
        await second.lookup(ROOT_INO, NAMES[12])
        await trio.sleep(2.0)
        recalls, claims = first._session.leases.recalls, second._claims.statistics()["claims"]
        for name in NAMES[:10]:
            await second.setattr((await second.lookup(ROOT_INO, name)).ino, size=1)
        assert second._claims.statistics()["claims"] > claims and first._session.leases.recalls == recalls

    with_two_mounts(scene)
