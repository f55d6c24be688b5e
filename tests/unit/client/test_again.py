"""Who watches what others change asks once, and nobody waits for whoever has changed it without need."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from mmap import PAGESIZE
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from fusefs.client.again import (
    GROWN_BYTES, INODES_MAX, LISTED_MAX, LITTLE_BYTES, NAMES_MAX, SOON_S, WATCHED_FILES, WATCHED_S, Again,
)
from fusefs.client.facts import NO_END, Layout, Record
from fusefs.client.handles import Handle
from fusefs.client.learning import named, resolved
from fusefs.client.prefetch import CREDIT_MAX
from fusefs.client.questions import ALONG_S
from fusefs.client.volume import Volume
from metadata import api
from metadata.state.logged import Logged
from node.wire.codec import encode
from node.wire.errors import Code, FsError
from node.wire.limits import FILE_BYTES_MAX, READ_QUERIES_MAX
from node.wire.types import ROOT_INO

from .test_leases import Truth, attr_of, with_two_mounts

INO = 7


def known(*names: bytes, missed: bytes = b"") -> Record:
    """Programs have looked for the last of these names, and for ``missed``."""
    record = Record()
    record.names = dict.fromkeys(names, INO + 9)
    record.sought, record.missed = names[-1] if names else b"", missed
    return record


def test_what_was_known_is_asked_for_along_once_and_soon() -> None:
    again = Again()
    again.recalled(INO, known(b"a", b"b", missed=b"c"), 1.0)
    assert again.along([api.GetAttr(INO + 1)], 1.0) == ()
    assert again.along([api.GetAttr(INO), api.GetAttr(INO + 1)], 1.0) == (), "who asks for much knows what he wants"
    wanted = tuple(api.Lookup(INO, name) for name in (b"b", b"c"))
    assert again.along([api.GetAttr(INO)], 1.0) == wanted
    assert again.along([api.GetAttr(INO)], 1.0) == ()
    again.recalled(INO, known(b"a", b"b", missed=b"c"), 1.0)
    assert again.along([api.Lookup(INO, b"b")], 1.0) == wanted[1:], "nothing is asked for twice"
    again.recalled(INO, known(b"a"), 1.0)
    assert again.along([api.GetAttr(INO)], 1.0 + SOON_S) == ()


def test_extents_are_asked_for_along() -> None:
    record = known()
    record.layout = Layout(1, 0, NO_END, (api.Extent(0, 10, b"b" * 32, 0, 10),))
    again = Again()
    again.recalled(INO, record, 0.0)
    (extents,) = again.along([api.GetAttr(INO)], 0.0)
    assert isinstance(extents, api.GetExtents) and extents.length > 10, "it may have grown"
    again.recalled(INO, record, 0.0)
    assert again.along([api.GetAttr(INO)], 0.0, own=True) == (extents,)
    again.recalled(INO, known(b"a"), 0.0)
    assert again.along([api.GetAttr(INO)], 0.0, own=True) == (), "others keep the files of a directory"
    assert again.along([api.GetAttr(INO)], 0.0)


def test_extents_of_the_longest_file_can_be_asked_for() -> None:
    record, again = known(), Again()
    record.layout = Layout(1, 0, NO_END, (api.Extent(FILE_BYTES_MAX - 10, 10, b"b" * 32, 0, 10),))
    again.recalled(INO, record, 0.0)
    (extents,) = again.along([api.GetAttr(INO)], 0.0)
    assert encode(extents)


def test_where_files_are_read_the_content_of_a_name_is_asked_for_along() -> None:
    again = Again()
    content = api.GetExtents(api.FOUND, 0, LITTLE_BYTES)
    assert again.along([api.Lookup(INO, b"a")], 0.0) == ()
    again.reading(INO)
    assert again.along([api.Lookup(INO, b"a")], 0.0) == (content,)
    assert again.along([api.Lookup(INO + 1, b"a")], 0.0) == again.along([api.Lookup(INO, b"..")], 0.0) == ()
    assert again.along([api.Lookup(INO, b"a"), api.Lookup(INO, b"b")], 0.0) == ()
    again.recalled(INO, known(b"a", missed=b"b"), 0.0)
    along = again.along([api.GetAttr(INO)], 0.0)
    assert along == (api.Lookup(INO, b"a"), content, api.Lookup(INO, b"b"), content), "each behind its name"
    for ino in range(INODES_MAX + 5):
        again.reading(ino)
    assert len(again._readers) == INODES_MAX
    record = known(*(b"%d" % number for number in range(NAMES_MAX)))
    again.reading(INO)
    again.recalled(INO, record, 0.0)
    assert len(again.along([api.Lookup(INO, b"new")], 0.0)) < READ_QUERIES_MAX


@pytest.mark.parametrize("reads", [False, True])
def test_so_it_is_in_new_directories_for_as_long_as_files_are_read_in_those(reads: bool) -> None:
    again = Again()
    for ino in range(100):
        again.reading(ino)
    asked = []
    for ino in range(100, 200):
        asked.append(bool(again.along([api.Lookup(ino, b"a")], 0.0)))
        again.reading(ino if reads else 0)
    assert asked[0] and asked[50:] == [reads] * 50


def test_what_others_look_at_is_watched_for_a_moment() -> None:
    again = Again()
    again.visited((INO, INO + 1), 1.0)
    again.recalled(INO + 2, known(), 1.0)
    assert [again.watched(INO + more, 1.0) for more in range(4)] == [True, True, True, False]
    assert not again.watched(INO, 1.0 + WATCHED_S)
    again.visited((INO,), 2.0)
    assert sum(again.watched(INO, 2.0) for _ in range(100)) == WATCHED_FILES, "nobody has come for these"
    again.visited(range(2 * INODES_MAX), 2.0)
    assert len(again._visited) == INODES_MAX


def test_answers_about_what_was_found_are_about_that_file() -> None:
    found, other = api.GetExtents(api.FOUND, 0, 5), api.GetExtents(9, 0, 5)
    attr = api.AttrResult(api.Attr(7, 0o100644, 1, 0, 0, 0, 5, 5, 0, 0, 0, 0, 1, 1))
    missing = api.Failed(Code.NOT_FOUND)
    queries = (api.Lookup(1, b"a"), found, other, api.Lookup(1, b"b"), found)
    results = (attr, missing, missing, missing, missing)
    assert resolved(queries, results) == (queries[0], api.GetExtents(7, 0, 5), other, queries[3], found)
    assert list(named(queries)) == [1, 9, 1], "0 is no inode"


def test_who_has_listed_a_small_directory_and_looked_at_files_is_told_all_of_it_again() -> None:
    again = Again()
    record = known(b"a")
    record.shown, record.inspected = True, 0
    again.recalled(INO, record, 0.0)
    assert again.along([api.GetAttr(INO)], 0.0) == (api.Lookup(INO, b"a"),)
    record.inspected = 1
    again.recalled(INO, record, 0.0)
    (listing,) = again.along([api.GetAttr(INO)], 0.0)
    assert isinstance(listing, api.ReadDir) and listing.after == b"" and listing.plus
    record.names.update((b"%d" % number, 0) for number in range(LISTED_MAX))
    again.recalled(INO, record, 0.0)
    assert again.along([api.GetAttr(INO)], 0.0) == ()


def test_who_follows_a_file_is_told_what_comes_behind_its_last_page() -> None:
    again, size = Again(), 10 * PAGESIZE + 5
    record = Record(attr=replace(attr_of(INO), size=size), layout=Layout(1, 9 * PAGESIZE, NO_END, ()))
    again.recalled(INO, record, 0.0)
    assert again.along([api.GetAttr(INO)], 0.0) == (api.GetExtents(INO, 10 * PAGESIZE, GROWN_BYTES),)
    record.layout = Layout(1, PAGESIZE, 2 * PAGESIZE, ())
    again.recalled(INO, record, 0.0)
    assert again.along([api.GetAttr(INO)], 0.0) == (), "he reads somewhere else"


def test_memory_is_bounded_and_large_directories_are_not_guessed_at() -> None:
    again = Again()
    for ino in range(INODES_MAX + 5):
        again.recalled(ino, known(b"a"), 0.0)
    assert len(again) == INODES_MAX
    again.recalled(0, known(*(b"%d" % number for number in range(NAMES_MAX + 1))), 0.0)
    assert again.along([api.GetAttr(0)], 0.0) == ()
    record = known(*(b"%d" % number for number in range(NAMES_MAX + 1)))
    record.missed = b"n"
    again.recalled(0, record, 0.0)
    assert again.along([api.GetAttr(0)], 0.0) == (api.Lookup(0, b"n"),), "somebody waits for it"


async def missing(volume: Volume, name: bytes) -> None:
    with pytest.raises(FsError) as error:
        await volume.lookup(ROOT_INO, name)
    assert error.value.code is Code.NOT_FOUND


class Shown:
    """A kernel that has been told what programs see, or has not."""

    def __init__(self, shown: bool) -> None:
        self.shown = shown

    async def forget(self, inos: Any) -> None:
        await trio.lowlevel.checkpoint()

    async def forget_all(self) -> None:
        await trio.lowlevel.checkpoint()

    def yields(self, ino: int) -> bool:
        return not self.shown

    def expire(self, inos: Any, names: Any = ()) -> bool:
        return not self.shown


@pytest.mark.parametrize("shown", [False, True])
def test_a_look_at_a_new_name_is_one_question(shown: bool) -> None:
    """And its maker is asked back for the directory only where its kernel may still show it without the name."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        first.caches(Shown(shown))
        for volume in (first, second):
            for _ in range(2):
                await volume.getattr(ROOT_INO)
                await missing(volume, b"a")
        await first.mknod(ROOT_INO, b"a", 0o100644, 0, 0, 0)
        reads, recalls = truth.service._counts["reads"], truth.leasing.table.counts["recalls"]
        await second.getattr(ROOT_INO)
        assert (await second.lookup(ROOT_INO, b"a")).ino
        assert truth.service._counts["reads"] == reads + 1
        assert truth.leasing.table.counts["recalls"] - recalls == (2 if shown else 1), "the new inode is the maker's"

    with_two_mounts(scene)


@pytest.mark.parametrize("cool_s", [0.0, 1000.0])
def test_a_look_at_a_new_file_and_its_content_is_one_question(cool_s: float) -> None:
    """Of whoever has read files there. Its maker, at whose directory another looks, has brought it at close, also where
    nobody else is there any more because they were asked back for it."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = cool_s
        first._session.journal.delay_s = 1000.0
        for number in range(4):
            name, content = b"%d" % number, b"%d" % number * 1000
            for volume in (first, second):
                await volume.getattr(ROOT_INO)
                await missing(volume, name)
            handle, _ = await first.create(ROOT_INO, name, 0o644, os.O_RDWR, 0, 0)
            await first.write(handle, 0, content)
            await first.flush(handle)
            await first.release(handle)
            await trio.sleep(1.0)
            (there,) = truth.world.machine.query([api.Lookup(ROOT_INO, name)])
            assert isinstance(there, api.AttrResult) and there.attr.size == len(content), "nobody has asked yet"
            for _ in range(2):  # its own recalled a second ago counts as long past
                await second.getattr(ROOT_INO)
                await missing(second, b"other")
            reads = truth.service._counts["reads"]
            await second.getattr(ROOT_INO)
            attr = await second.lookup(ROOT_INO, name)
            found = await second.open(attr.ino, os.O_RDONLY)
            assert bytes(await second.read(found, 0, 4096)) == content
            await second.release(found)
            assert truth.service._counts["reads"] == reads + (1 if number else 2), number

    with_two_mounts(scene)


async def written_where_another_looks(first: Volume, second: Volume) -> tuple[Handle, api.Attr]:
    """A new file of ``first`` with content, not closed yet, in a directory at which ``second`` has just looked."""
    for _ in range(2):
        await second.getattr(ROOT_INO)
        await missing(second, b"a")
    await first.getattr(ROOT_INO)
    await missing(first, b"a")
    handle, attr = await first.create(ROOT_INO, b"a", 0o644, os.O_WRONLY, 0, 0)
    await first.write(handle, 0, b"content")
    return handle, attr


async def given_back_and_held(truth: Truth, volume: Volume, handle: Handle) -> Callable[[], None]:
    """Close such a file; the batch that gives it back is not proposed before the result is called."""
    propose = truth.service._propose
    held: list[Any] = []
    truth.service._propose = lambda *args: held.append(args)
    await volume.flush(handle)
    await trio.sleep(0.1)
    assert len(held) == 1 and truth.leasing.table.counts["given"] == 1

    def go_on() -> None:
        truth.service._propose = propose
        propose(*held[0])

    return go_on


@pytest.mark.parametrize("shown", [False, True])
def test_who_closes_a_file_that_others_will_look_at_gives_it_back(shown: bool) -> None:
    """With what it brings, where its kernel shows nothing of it; so it is not asked back. It may have it again."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        table = truth.leasing.table
        table._cool_s = 1000.0
        first.caches(Shown(shown))
        handle, attr = await written_where_another_looks(first, second)
        assert first.leased.alone(attr.ino)
        await first.flush(handle)
        await first.release(handle)
        await trio.sleep(1.0)
        assert table.counts["given"] == (not shown) and first.leased.alone(attr.ino) == shown
        recalls = table.counts["recalls"]
        if not shown:
            assert (await first.getattr(attr.ino)).size == 7 and first.leased.alone(attr.ino), "it comes back to it"
            await first.setattr(attr.ino, mode=0o600)
            assert first._session.journal and table.counts["recalls"] == recalls
        assert (await second.getattr(attr.ino)).mode & 0o777 == (0o644 if shown else 0o600)

    with_two_mounts(scene)


def test_it_is_on_its_way_when_the_close_returns_and_no_answer_was_waited_for() -> None:
    """Else the look of whoever is told of the file at once would overtake it, and have it recalled."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        handle, _ = await written_where_another_looks(first, second)
        began_s, calls = trio.current_time(), first._session._leader.calls
        await first.flush(handle)
        assert first._session._leader.calls == calls + 1 and trio.current_time() == began_s

    for _ in range(12):  # tasks run in any order
        with_two_mounts(scene)


def test_what_is_given_back_is_not_shown_before_it_was_brought() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        table = truth.leasing.table
        table._cool_s = 1000.0
        handle, attr = await written_where_another_looks(first, second)
        recalls = table.counts["recalls"]
        go_on = await given_back_and_held(truth, first, handle)
        sizes: list[int] = []

        async def look() -> None:
            sizes.append((await second.getattr(attr.ino)).size)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(look)
            await trio.sleep(0.1)
            assert not sizes, "it was shown what is not there yet"
            go_on()
        assert sizes == [7] and table.counts["recalls"] == recalls + 1, "what was given counts as recalled, and no more"

    with_two_mounts(scene)


def test_a_recall_that_crosses_the_giving_back_leaves_later_bytes_to_their_writer() -> None:
    """In the journal they would be committed without a recall of those who were shown the file in between."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        handle, attr = await written_where_another_looks(first, second)
        go_on = await given_back_and_held(truth, first, handle)
        journal = first._session.journal
        newest = journal.newest
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.write, handle, 0, b"changed")
            await trio.sleep(0.01)
            nursery.start_soon(first._session.exclusive.recalled, (attr.ino,))
            await trio.sleep(0.01)
            go_on()
        assert journal.newest == newest
        assert bytes(await second.read(await second.open(attr.ino, os.O_RDONLY), 0, 9)) == b"changed"

    with_two_mounts(scene)


def test_a_recall_that_crosses_the_giving_back_does_not_wait_for_a_truncation() -> None:
    """That goes past the journal, and so waits for the recall."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        handle, attr = await written_where_another_looks(first, second)
        go_on = await given_back_and_held(truth, first, handle)
        with trio.fail_after(5.0):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(first.setattr, attr.ino, size=3, handle=handle))
                await trio.sleep(0.01)
                first.pushed(1, api.Recall(first._session.id, 0, (attr.ino,)))
                await trio.sleep(0.01)
                go_on()
        assert (await second.getattr(attr.ino)).size == 3

    with_two_mounts(scene)


def test_what_could_not_be_given_back_is_recalled(monkeypatch: pytest.MonkeyPatch) -> None:
    """What came with it failed: it is brought in another way, and then the recall is acknowledged."""
    pushed: list[int] = []

    def full(self: Logged, extents: Any, data: bytes) -> Any:
        raise FsError(Code.LOG_FULL, "no room")

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        table = truth.leasing.table
        table._cool_s = 1000.0
        handle, attr = await written_where_another_looks(first, second)
        recalls = first._session.recalls
        take = recalls.pushed
        recalls.pushed = lambda *args: (pushed.append(1), take(*args))
        monkeypatch.setattr(Logged, "check", full)
        monkeypatch.setattr(truth, "check_journal", lambda outcome: None)
        await first.flush(handle)
        assert (await second.getattr(attr.ino)).size == 7
        assert table.counts["given"] == 1 and pushed and not table.debts.recalls

    with_two_mounts(scene)


def test_nobody_waits_long_for_what_is_asked_for_along() -> None:
    """The maker of the new name, which is his, does not answer any more."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        for volume in (first, second):
            for _ in range(2):
                await volume.getattr(ROOT_INO)
                await missing(volume, b"a")
        await first.mknod(ROOT_INO, b"a", 0o100644, 0, 0, 0)
        truth.links[0].connected = False
        begin = trio.current_time()
        assert (await second.getattr(ROOT_INO)).size == 1
        assert trio.current_time() - begin < 2 * ALONG_S

    with_two_mounts(scene)


def test_nobody_waits_long_for_a_listing_that_is_asked_for_along_with_a_name() -> None:
    """One of the files in it is of a mount that does not answer any more."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        for name in (b"a", b"b"):
            await first.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)
        await second.getattr(ROOT_INO)
        await first.setattr((await first.lookup(ROOT_INO, b"a")).ino, size=5)
        second._namespace._prefetch._credit = CREDIT_MAX
        truth.links[0].connected = False
        begin = trio.current_time()
        await missing(second, b"c")
        assert trio.current_time() - begin < 2 * ALONG_S

    with_two_mounts(scene)


def test_while_a_size_is_changed_the_kernel_may_show_the_old_one() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        first.caches(Shown(False))
        attr = await first.mknod(ROOT_INO, b"a", 0o100644, 0, 0, 0)
        for volume in (second, first):
            await volume.getattr(attr.ino)
        counts = truth.leasing.table.counts
        await first.setattr(attr.ino, mode=0o600)
        recalls = counts["recalls"]
        await second.getattr(attr.ino)
        assert counts["recalls"] == recalls
        await first.setattr(attr.ino, size=5)
        recalls = counts["recalls"]
        assert (await second.getattr(attr.ino)).size == 5
        assert counts["recalls"] == recalls + 1

    with_two_mounts(scene)


@pytest.mark.parametrize(("why", "waits"), [("", 0), ("another has it open", 1), ("it was written again", 1)])
def test_nobody_waits_for_a_writer_whose_kernel_has_shown_what_it_wrote(why: str, waits: int) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        ino = (await first.mknod(ROOT_INO, b"a", 0o100644, 0, 0, 0)).ino
        await second.getattr(ino)
        handle = await first.open(ino, os.O_WRONLY)
        await first.write(handle, 0, b"new")
        commit = first.leased.last_commit(ino)
        assert commit is not None
        if why == "another has it open":
            await first.open(ino, os.O_RDONLY)
        elif why:
            await first.write(handle, 0, b"NEW")
        first.leased.shown(commit)
        await trio.sleep(1.0)
        recalls = truth.leasing.table.counts["recalls"]
        assert (await second.getattr(ino)).size == 3
        assert truth.leasing.table.counts["recalls"] == recalls + waits

    with_two_mounts(scene)
