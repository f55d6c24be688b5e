"""Pages of a file that two mounts have mapped: the kernel holds them until it is answered, and a recall waits for that.

Mounts, leases and the service are the real ones, see ``test_leases``.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from functools import partial
from typing import Any

import msgspec
import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.recalls import Recalls
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import FsError
from node.wire.limits import MIB
from node.wire.types import ROOT_INO

from .test_leases import Link, Truth, change_here, with_two_mounts
from .test_recalls import Kernel, Slow
from .test_shared_writes import looked_at, recalled
from .world import World, contents, own_directory


class Losing(Kernel):
    """One that takes its time when leases have ended."""

    async def forget_all(self) -> None:
        await self.forget(())


class Counting(Slow):
    forgot = 0

    async def forget(self, inos: Collection[int]) -> None:
        await super().forget(inos)
        self.forgot += 1


async def read_by_both(truth: Truth, first: Volume, second: Volume) -> tuple[Handle, Handle, Counting]:
    """Handles of one file whose bytes both kernels have; and the second kernel, which counts what it forgets."""
    handle, theirs = await looked_at(truth, first, second)
    assert bytes(await first.read(handle, 0, 5)) == b"old"
    kernel = Counting()
    first.caches(Slow())
    second.caches(kernel)
    return handle, theirs, kernel


def test_pages_are_taken_at_once_and_others_see_them_after_fsync() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs = await looked_at(truth, first, second)
        kernel = Counting()
        second.caches(kernel)
        begin = trio.current_time()
        await first.write(handle, 0, b"new", paged=True)
        assert trio.current_time() - begin < 0.1, "it waited for another mount, which may wait for a page of this one"
        await first.fsync(handle)
        assert kernel.forgot and not kernel.at_work, "others are still shown what was there before"
        assert bytes(await second.read(theirs, 0, 5)) == b"new"

    with_two_mounts(scene)


def test_an_error_of_pages_is_told_by_fsync() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, _ = await looked_at(truth, first, second)
        truth.node.full = True
        await first.write(handle, 0, b"new", paged=True)
        with pytest.raises(Exception, match="full"):
            await first.fsync(handle)
        truth.node.full = False
        await first.write(handle, 0, b"new", paged=True)
        await first.fsync(handle)

    with_two_mounts(scene)


@pytest.mark.parametrize("closes", [False, True])
def test_what_is_brought_for_a_recall_is_shown_before_fsync_returns(closes: bool) -> None:
    """The service has answered that at once, and who had the file recalled still shows what was before."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs, kernel = await read_by_both(truth, first, second)
        async with recalled(first, second, handle.ino):
            await first.write(handle, 0, b"new", paged=True)
            assert first._session.recalls.giving(handle.ino) and handle.file.exclusive
            await (first.flush if closes else first.fsync)(handle)
            assert kernel.forgot and not kernel.at_work, "others are still shown what was there before"
        assert bytes(await second.read(theirs, 0, 5)) == b"new"

    with_two_mounts(scene)


@pytest.mark.parametrize("closes", [False, True])
def test_so_it_is_where_the_recall_has_left_nothing_to_write(closes: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, _, kernel = await read_by_both(truth, first, second)
        async with recalled(first, second, handle.ino):
            await first.write(handle, 0, b"new", paged=True)
            while not (handle.file.idle_data and kernel.at_work):  # noqa: ASYNC110
                await trio.sleep(0.001)
            await (first.flush if closes else first.fsync)(handle)
            assert kernel.forgot and not kernel.at_work, "others are still shown what was there before"

    with_two_mounts(scene)


@pytest.mark.parametrize("why", ["recall", "election"])
def test_a_mount_that_has_changed_nothing_else_brings_its_pages_before_others_go_on(why: str) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs, _ = await read_by_both(truth, first, second)
        truth.world.store.before.append(lambda request: trio.sleep(3))
        recalls = second._session.recalls
        async with trio.open_nursery() as nursery:
            if why == "election":
                truth.elect()
            nursery.start_soon(partial(first.setattr, handle.ino, mode=0o640))
            while not (recalls.giving_all if why == "election" else recalls.giving(handle.ino)):  # noqa: ASYNC110
                await trio.sleep(0.001)
            await second.write(theirs, 0, b"new page", paged=True)
        assert (await first.getattr(handle.ino)).size == len(b"new page")

    with_two_mounts(scene)


@pytest.mark.parametrize(("page_before", "who"), [(False, "writer"), (True, "writer"), (False, "reader")])
def test_what_is_written_during_a_recall_is_shown_by_nobody_before_all_have_forgotten(
    page_before: bool, who: str
) -> None:
    """One mount changes a file that two others have leases on. One of these writes while the other is slow."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs, kernel = await read_by_both(truth, first, second)
        link = Link(truth, len(truth.links))
        truth.links.append(link)
        third = await link.mount(ClientOptions())
        async with recalled(first, third, handle.ino), trio.open_nursery() as nursery:
            if page_before:
                await first.write(handle, 0, b"map", paged=True)
            if who == "writer":
                await first.write(handle, 0, b"new")
            else:
                nursery.start_soon(first.write, handle, 0, b"new")
                while bytes(await first.read(handle, 0, 3)) != b"new":  # noqa: ASYNC110
                    await trio.sleep(0.001)
            assert kernel.forgot and not kernel.at_work, "others are still shown what was there before"
        assert bytes(await second.read(theirs, 0, 5)) == b"new"

    with_two_mounts(scene)


@pytest.mark.parametrize("page_before", [False, True])
def test_a_write_keeps_no_pages_from_a_recall(page_before: bool) -> None:
    """Beside its commit they would go after the acknowledgement."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs, _ = await read_by_both(truth, first, second)
        async with recalled(first, second, handle.ino), trio.open_nursery() as nursery:
            if page_before:
                await first.write(handle, 0, b"map", paged=True)
            nursery.start_soon(first.write, handle, 8, b"!")
            await trio.sleep(0.01)
            await first.write(handle, 0, b"new page", paged=True)
            assert handle.file.late
        assert bytes(await second.read(theirs, 0, 10)) == b"new page!"

    with_two_mounts(scene)


@pytest.mark.parametrize("gives_up", [False, True])
def test_so_it_is_for_who_syncs_beside_or_after_another(gives_up: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, _, kernel = await read_by_both(truth, first, second)
        async with recalled(first, second, handle.ino), trio.open_nursery() as nursery:
            await first.write(handle, 0, b"new", paged=True)
            nursery.start_soon(first.fsync, handle)
            while not kernel.at_work:
                await trio.sleep(0.001)
            if gives_up:
                nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await first.fsync(handle)
            assert kernel.forgot and not kernel.at_work, "others are still shown what was there before"

    with_two_mounts(scene)


def test_who_reads_a_page_does_not_wait_for_its_recall() -> None:
    """But what he was shown no lease covers, so it is forgotten once more."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs = await looked_at(truth, first, second)
        kernel = Kernel()
        first.caches(kernel)
        await first.getattr(handle.ino)
        async with recalled(first, second, handle.ino):
            begin = trio.current_time()
            assert bytes(await first.read(handle, 0, 5, held=True)) == b"old"
            assert trio.current_time() - begin < 0.5
            assert first._session.recalls.giving(handle.ino)
            kernel.forgotten.set()
        assert kernel.asked == 2

    with_two_mounts(scene)


def test_nor_where_its_bytes_are_still_in_the_log() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.world.log_data = True
        handle, theirs = await looked_at(truth, first, second)
        truth.world.store.full = True  # so they are not moved
        await second.write(theirs, MIB, b"new")
        await first.getattr(handle.ino)
        first._session.on_data = lambda block, plain: None  # as where they do not come with the extents
        first.caches(Slow())
        async with recalled(first, second, handle.ino):
            with trio.fail_after(0.9):
                assert bytes(await first.read(handle, MIB, 5, held=True)) == b"new"

    with_two_mounts(scene)


def test_who_reads_a_page_as_often_as_it_is_dropped_does_not_keep_the_recall_going() -> None:
    """So does a program that has it mapped. What it is shown last must be true after the recall."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs = await looked_at(truth, first, second)
        page: list[bytes] = []

        async def fill() -> None:
            page.append(bytes(await first.read(handle, 0, 5, held=True)))

        class Faulting(Kernel):
            async def forget(self, inos: Collection[int]) -> None:
                self.asked += 1
                page.clear()
                nursery.start_soon(fill)
                await trio.sleep(0.5)

        kernel = Faulting()
        await first.getattr(handle.ino)
        async with trio.open_nursery() as nursery:
            first.caches(kernel)
            await second.setattr(handle.ino, mode=0o640)
            first.caches(Slow())
        assert 1 < kernel.asked <= 3
        first.caches(kernel)
        async with trio.open_nursery() as nursery:
            await second.write(theirs, 0, b"new")
            first.caches(Slow())
        assert set(page) == {b"new"}

    with_two_mounts(scene)


def test_a_late_answer_for_a_page_does_not_pass_by_the_recall_of_a_later_lease() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs = await looked_at(truth, first, second)
        ask, answered, arrives = first._session._ask, trio.Event(), trio.Event()

        async def late_and_without_a_lease(*arguments: Any, **how: Any) -> Any:
            del first._session._ask
            answer = await ask(*arguments, **how)
            msgspec.structs.force_setattr(answer.body, "lease_term", 0)
            answered.set()
            await arrives.wait()
            return answer

        async def fill() -> None:
            assert bytes(await first.read(handle, 0, 5, held=True)) == b"new"

        first._session._ask = late_and_without_a_lease
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fill)
            await answered.wait()
            await second.write(theirs, 0, b"new")
            await first.getattr(handle.ino)
            first.caches(Slow())
            async with recalled(first, second, handle.ino):
                arrives.set()

    with_two_mounts(scene)


def test_a_page_that_is_read_is_covered_by_a_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """The service gives none while it has not heard that the last one was given back."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, _ = await looked_at(truth, first, second)
        await first.getattr(handle.ino)
        acknowledge, unheard = Recalls._acknowledge, trio.Event()

        async def slowly(self: Recalls, *arguments: Any) -> None:
            unheard.set()
            await trio.sleep(0.01)
            await acknowledge(self, *arguments)

        monkeypatch.setattr(Recalls, "_acknowledge", slowly)
        kernel = Kernel()
        kernel.forgotten.set()
        first.caches(kernel)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(second.setattr, handle.ino, mode=0o640))
            await unheard.wait()
            await first.read(handle, 0, 5, held=True)
            assert first._session.leases.attr(handle.ino, first._session.now_s()) is not None

    with_two_mounts(scene)


@pytest.mark.parametrize("how", ["flush", "read"])
def test_nothing_is_mapped_any_more_that_leases_covered_which_have_ended(how: str) -> None:
    """A mount that was stopped for longer than that finds the answer there when it goes on, and its program looks at
    other pages next."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, _ = await looked_at(truth, first, second)
        kernel = Losing()
        first.caches(kernel)
        await first.getattr(handle.ino)
        answer, leases = getattr(first._fileio, how), first._session.leases

        async def stopped(*arguments: Any, **how: Any) -> Any:
            answered = await answer(*arguments, **how)
            leases.until_s = first._session.now_s()
            return answered

        setattr(first._fileio, how, stopped)
        went_on = trio.Event()

        async def use() -> None:
            if how == "flush":
                await first.write(handle, 0, b"new", paged=True)
                await first.fsync(handle)
            else:
                assert bytes(await first.read(handle, 0, 5, held=True)) == b"old"
            went_on.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(use)
            await trio.sleep(1)
            assert kernel.asked and not went_on.is_set()
            kernel.forgotten.set()
            await trio.sleep(1)
            assert went_on.is_set()

    with_two_mounts(scene)


class Remembering(Kernel):
    """One that keeps a page of one file until it is told to forget."""

    page: bytes | None = None

    async def forget(self, inos: Collection[int]) -> None:
        await trio.lowlevel.checkpoint()
        self.page = None


@pytest.mark.parametrize("when", ["recalled", "committed"])
def test_a_page_that_is_filled_with_what_is_not_brought_yet_does_not_stay(when: str) -> None:
    """No lease covers it, so nobody would recall it when others write."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        kernel = Remembering()
        first.caches(kernel)
        async with trio.open_nursery() as nursery:
            if when == "recalled":
                await change_here(first, b"a")
                handle, _ = await first.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
                await first.write(handle, 0, b"own")
                nursery.start_soon(second.setattr, handle.ino)
                while not handle.file.recalls:  # noqa: ASYNC110
                    await trio.sleep(0.00001)
            else:
                handle, _ = await looked_at(truth, first, second)
                await first.write(handle, 0, b"own", paged=True)
            kernel.page = bytes(await first.read(handle, 0, 3, held=True))
            assert kernel.page == b"own" and handle.file.dirty
        if when == "committed":
            await first.fsync(handle)
        assert kernel.page is None

    with_two_mounts(scene)


class Yielding(Slow):
    """One that shows nothing, and takes its time all the same."""

    def yields(self, ino: int) -> bool:
        return True


@pytest.mark.parametrize("recall", ["before", "crossing"])
def test_a_recall_that_a_batch_has_answered_lets_no_page_stay(recall: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """What is given back with a batch the service hands on at once, also where a recall of it is still served. A page
    that went with the journal then would arrive before what the next owner has written earlier."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 0.0
        handle, attr = await first.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
        await first.fsync(handle)
        first.caches(Yielding())
        session, go_on = first._session, trio.Event()
        begin = session.begin

        async def held_up(*ops: Any, **how: Any) -> Any:
            await go_on.wait()
            return await begin(*ops, **how)

        monkeypatch.setattr(session, "begin", held_up)
        handle.file.watched = True
        await first.write(handle, 0, b"old")
        if recall == "crossing":
            await first.flush(handle)
            await trio.sleep(0.1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(second.getattr, attr.ino)
            await trio.sleep(0.1)
            go_on.set()
            await first.flush(handle)
        theirs = await second.open(attr.ino, os.O_RDWR)
        await second.write(theirs, 0, b"one")
        await first.write(handle, 0, b"two", paged=True)
        await first.fsync(handle)
        assert bytes(await second.read(theirs, 0, 5)) == b"two"

    with_two_mounts(scene)


def test_pages_that_come_faster_than_commits_end_go_together() -> None:
    """Else write(2) waits behind a commit for each, and a page fault behind that until it is SIGBUS."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs, _ = await read_by_both(truth, first, second)
        before = first._writeback.statistics()["commits"]
        for number in range(100):
            await first.write(handle, 0, b"%03d" % number, paged=True)
            await trio.sleep(0.0001)
        await first.write(handle, 3, b"!")
        assert first._writeback.statistics()["commits"] - before < 10
        assert bytes(await second.read(theirs, 0, 5)) == b"099!"

    with_two_mounts(scene)


def test_a_recall_waits_for_what_the_kernel_was_forgetting_before() -> None:
    """That has taken what there was to be forgotten, so the recall finds nothing."""

    class Once(Counting):
        async def forget(self, inos: Collection[int]) -> None:
            if not self.at_work:
                await super().forget(inos)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs, _ = await read_by_both(truth, first, second)
        second.caches(kernel := Once())
        second._session.recalls.doubted((theirs.ino,))
        await first.write(handle, 0, b"new")
        assert kernel.forgot and not kernel.at_work

    with_two_mounts(scene)


def test_that_a_file_is_gone_is_told_at_once_although_no_lease_says_so() -> None:
    """As of one that stayed open for reading while the session ended."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        began = trio.current_time()
        with pytest.raises(FsError, match="does not exist"):
            await first._session.query(api.GetExtents(1 << 40, 0, 5), api.Extents, held=True)
        assert trio.current_time() < began + 1

    with_two_mounts(scene)


async def log_with_a_head(volume: Volume) -> tuple[Handle, Handle]:
    """A file of four bytes, open for writing anywhere and for appending."""
    handle, _ = await volume.create(await own_directory(volume), b"log", 0o644, os.O_RDWR, 0, 0)
    await volume.write(handle, 0, b"....")
    return handle, await volume.open(handle.ino, os.O_WRONLY | os.O_APPEND)


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.usefixtures("unmixed")
async def test_a_page_is_not_passed_by_appends_for_ever(at_once: bool, autojump_clock: object) -> None:
    """As the head of a busy log: munmap(2) waits for it."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, log = await log_with_a_head(volume)
        log.direct, lines = True, 1
        await volume.write(log, 0, b"line")
        world.member.before.append(lambda _: trio.sleep(0.01))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(volume.write, handle, 0, b"head", paged=True))
            while nursery.child_tasks:
                if at_once and volume.follows(log, log.flags):
                    volume.take(log, [(0, b"line")])
                else:
                    await volume.write(log, 0, b"line")
                lines += 1
                assert lines < 200
                await trio.sleep(0.002)
        assert await contents(volume, handle.ino) == b"head" + b"line" * lines


@pytest.mark.parametrize("appends", [False, True])
@pytest.mark.usefixtures("unmixed")
async def test_nor_is_a_write_by_those_of_the_other_kind(appends: bool, autojump_clock: object) -> None:
    """The kernel lets others write while an asynchronous one waits."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, log = await log_with_a_head(volume)
        head, line = partial(volume.write, handle, 0, b"head"), partial(volume.write, log, 0, b"line")
        once, busy = (line, head) if appends else (head, line)
        await busy()
        count = 1
        world.member.before.append(lambda _: trio.sleep(0.01))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(once)
            while nursery.child_tasks:
                await busy()
                count += 1
                assert count < 200
                await trio.sleep(0.002)
        assert await contents(volume, handle.ino) == b"head" + b"line" * (1 if appends else count)
