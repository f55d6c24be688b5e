"""What the kernel may believe, and how it is made to forget."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any, Optional
from unittest import mock

import pyfuse3
import pytest
import trio
from trio.testing import MockClock

from fusefs.mount.caching import ARRIVAL_S, CONTENDED_MAX, CONTENDED_S, INLINE_MAX, KernelCache
from fusefs.mount.calls import KernelCalls
from fusefs.mount.entries import BRIEF_S, NAMES_MAX, NEGATIVE_AFTER, PROOF_S, SHORT_S
from fusefs.mount.kernel import MARGIN_S, KernelView
from fusefs.mount.mapped import Mappable
from fusefs.mount.names import NAME_BYTES, Busy
from fusefs.mount.notify import Notifier
from fusefs.mount.options import parse_options
from fusefs.mount.wanted import WANTED_S
from metadata.api import ATTR_ACCESS_ACL, Attr
from node.host.exitcodes import UsageError
from node.wire.limits import SESSION_LEASE_S

from .attrs import Opened
from .attrs import attr as attr_of
from .attrs import until


@pytest.fixture
def autojump_clock() -> MockClock:
    """Jumps only when nothing has moved for a while: pages are dropped in threads, of which the clock knows nothing."""
    return MockClock(autojump_threshold=0.02)


class Leased:
    """Leases that end at a given time."""

    until_s = 10.0
    unleased = 0
    attrs = True  # are known

    def __init__(self) -> None:
        self.now_s = 0.0
        self.shared: set[int] = set()
        self.worked_on: set[int] = set()

    def directory(self, ino: int) -> tuple[Attr | None, dict[bytes, int] | None]:
        return (attr_of(ino), {b"n": ino}) if self.attrs else (None, None)

    def attr_left_s(self, attr: Attr) -> float:
        return self.until_s - self.now_s

    def name_left_s(self, parent: int, name: bytes, ino: int) -> float:
        return self.until_s - self.now_s

    def listing(self, ino: int) -> tuple[float, Callable[[bytes, Attr], bool]]:
        return self.until_s - self.now_s, lambda name, attr: attr.ino != self.unleased

    def name_known(self, parent: int, name: bytes) -> bool:
        return parent != self.unleased

    def alone(self, ino: int) -> bool:
        return ino not in self.shared

    def busy(self, ino: int) -> bool:
        return ino in self.worked_on

    def owned_since(self, attr: Attr) -> int:
        return 0


class Kernel:
    """Notes what it is told; does not know the inodes in ``unknown`` the first time. Names wait for ``lock``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.forgot: list[int] = []
        self.pages: list[int] = []
        self.names: list[bytes] = []
        self.epochs = 0
        self.unknown: set[int] = set()
        self.lock = threading.Lock()
        self._calls = KernelCalls()
        monkeypatch.setattr("fusefs.mount.notify.KernelCalls", lambda: self._calls)
        monkeypatch.setattr(pyfuse3, "invalidate_inode", self._invalidate)
        monkeypatch.setattr("fusefs.mount.notify.os.write", self._write)
        monkeypatch.setattr("fusefs.mount.entries.LOCK_S", 30.0)  # or a busy machine looks like a lock

    def close(self) -> None:
        """As an unmount does: a thread that was abandoned would tell the kernel of the next test."""
        self._calls.close()

    def _invalidate(self, ino: int, attr_only: bool = False) -> None:
        (self.forgot if attr_only else self.pages).append(ino)
        if ino in self.unknown:
            self.unknown.discard(ino)
            raise OSError(errno.ENOENT, "not known")

    def _write(self, fd: int, data: bytes) -> int:
        if len(data) == 16:
            self.epochs += 1
        else:
            with self.lock:
                self.names.append(data[32:-1])
        return len(data)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Iterator[Kernel]:
    with closing(Kernel(monkeypatch)) as made:
        yield made


@pytest.fixture
def leased() -> Leased:
    return Leased()


def made(leased: Leased, fd: int | None = None) -> tuple[KernelCache, KernelView]:
    view = KernelView()
    return KernelCache(leased, view, Notifier(fd), lambda: leased.now_s, Busy()), view


def test_time_outs_end_before_the_leases(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    assert cache.attr_s(attr_of(5)) == cache.names.name_s(1, b"n", 5) == 10.0 - MARGIN_S
    leased.now_s = 10.0 - MARGIN_S
    assert cache.attr_s(attr_of(6)) == cache.names.name_s(2, b"n", 5) == 0.0


def test_the_kernel_knows_an_end_that_it_has_for_certain_and_nobody_else_moves(leased: Leased, kernel: Kernel) -> None:
    cache, view = made(leased)
    view.looked_up(attr_of(5, size=100))
    view.grown(5, 200)
    assert not cache.knows_end(attr_of(5, size=200))
    with mock.patch.object(leased, "owned_since", return_value=1):
        assert [cache.knows_end(attr_of(5, size=size)) for size in (199, 200, 201)] == [False, True, False]
        view.told(longer := attr_of(5, size=300))
        assert not cache.knows_end(longer), "that answer may be void"


async def test_only_what_is_believed_is_recalled(leased: Leased, kernel: Kernel, autojump_clock: object) -> None:
    cache, _ = made(leased)
    cache.attr_s(attr_of(5))
    leased.now_s = 1.0
    await cache.forget([5, 6])
    await cache.forget([5])
    assert kernel.forgot == [5]
    cache.attr_s(attr_of(7))
    leased.now_s = 11.0
    await cache.forget_all()
    assert kernel.forgot == [5], "what the kernel does not believe any more is not recalled"


@pytest.mark.parametrize("told_again", [False, True])
async def test_what_is_only_just_over_is_recalled(
    told_again: bool, leased: Leased, kernel: Kernel, autojump_clock: object
) -> None:
    """The kernel rounds up to its ticks, and begins to count when the thread that asked has its turn."""
    cache, _ = made(leased)
    leased.now_s = cache.attr_s(attr_of(5)) + 0.02
    if told_again:
        assert not cache.attr_s(attr_of(5))
    await cache.forget([5])
    assert kernel.forgot == [5]


def test_attributes_get_no_time_while_the_kernel_may_have_old_lists(leased: Leased, kernel: Kernel) -> None:
    cache, view = made(leased)
    first, own, others = [attr_of(5, version=version, flags=ATTR_ACCESS_ACL) for version in (1, 2, 3)]
    view.looked_up(first)
    assert cache.attr_s(first) and cache.attr_s(own), "what others change meanwhile is recalled"
    leased.now_s, leased.until_s = 20.0, 30.0
    assert not cache.attr_s(others) and not cache.attr_s(others) and not cache.attr_s(attr_of(5, version=4))
    view.acls_hold(others)
    assert cache.attr_s(others)


@pytest.mark.parametrize("found", [False, True])
def test_a_list_that_came_and_went_between_two_looks_counts(found: bool, leased: Leased, kernel: Kernel) -> None:
    cache, view = made(leased)
    view.looked_up(attr_of(5))
    view.acl_told(5, found=found)
    assert bool(cache.attr_s(attr_of(5, version=3))) != found


async def test_an_inode_on_its_way_is_recalled_until_it_is_known(
    leased: Leased, kernel: Kernel, autojump_clock: object
) -> None:
    cache, view = made(leased)
    view.looked_up(attr_of(5))
    cache.attr_s(attr_of(5))
    cache.attr_s(attr_of(6))
    kernel.unknown = {5, 6}
    await cache.forget([5, 6])
    assert sorted(kernel.forgot) == [5, 5, 6], "the kernel has given back the one that it has no reference to"


@pytest.mark.parametrize("asked", [lambda cache: cache.expire([5]), lambda cache: cache.yields(5)])
async def test_an_inode_that_was_on_its_way_during_a_change_is_recalled_after_it(
    leased: Leased, kernel: Kernel, autojump_clock: object, asked: Callable[[KernelCache], bool]
) -> None:
    cache, view = made(leased)
    view.looked_up(attr_of(5))
    cache.attr_s(attr_of(5))
    leased.now_s, kernel.unknown = 1.0, {5}
    assert not asked(cache)
    await cache.forget([5])
    assert kernel.forgot == [5, 5]


async def test_what_was_recalled_lately_is_contended(leased: Leased, kernel: Kernel, autojump_clock: object) -> None:
    cache, _ = made(leased)
    assert not cache.contended(5)
    await cache.forget([5])
    leased.now_s = 1.0
    await cache.forget([6])
    assert cache.contended(5) and cache.contended(6) and not cache.contended(7)
    leased.now_s = CONTENDED_S
    assert not cache.contended(5) and cache.contended(6)
    await cache.forget(range(10, 10 + 2 * CONTENDED_MAX))
    assert cache.statistics()["recalled"] == CONTENDED_MAX


class Dropped(Notifier):
    """Notes whose pages are dropped."""

    def __init__(self) -> None:
        super().__init__(None)
        self.dropped: list[int] = []

    def forget_pages(self, ino: int, start: int = 0, end: Optional[int] = None) -> None:
        assert (start, end) == (0, None)
        self.dropped.append(ino)


def with_pages(leased: Leased) -> tuple[KernelCache, KernelView, Mappable, Dropped]:
    view, mapped, notifier = KernelView(), Mappable(), Dropped()
    return KernelCache(leased, view, notifier, lambda: leased.now_s, Busy(), mapped=mapped), view, mapped, notifier


def opened(mapped: Mappable, view: KernelView, ino: int, flags: int) -> Any:
    handle: Any = Opened(ino=ino, flags=flags)
    view.looked_up(attr_of(ino))
    view.opened(ino)
    mapped.opened(handle, 0)
    return handle


async def test_pages_that_programs_may_have_changed_are_recalled(leased: Leased, kernel: Kernel) -> None:
    """Of what is open for reading and writing."""
    cache, view, mapped, notifier = with_pages(leased)
    handles = [opened(mapped, view, ino, flags) for ino, flags in ((5, os.O_RDWR), (6, os.O_WRONLY))]
    assert not cache.yields(5) and cache.yields(6), "programs may be storing to them"
    await cache.forget([5, 6, 7])
    await cache.forget_all()
    assert notifier.dropped == [5], "where there may be some"
    for ino in (5, 6):
        mapped.gives(ino, mapped.holds(ino, 0, 10, fills=True))
    await cache.forget_all()
    await cache.forget([5, 6, 7])
    assert notifier.dropped == [5, 5]
    for handle in handles:
        mapped.released(handle)
    await cache.forget([5, 6, 7])
    await cache.forget_all()
    assert notifier.dropped == [5, 5]


async def test_pages_that_programs_may_have_changed_are_brought(leased: Leased, kernel: Kernel) -> None:
    cache, view, mapped, notifier = with_pages(leased)
    for ino, flags in ((5, os.O_RDWR), (6, os.O_RDONLY)):
        opened(mapped, view, ino, flags)
        await cache.bring(ino)
        await cache.bring(ino)
    assert notifier.dropped == [5], "once, as nothing was read since"


async def test_pages_that_may_be_mapped_for_reading_are_recalled(leased: Leased, kernel: Kernel) -> None:
    """Whoever looks at them there asks for no attributes: it does not matter whether the kernel believes any."""
    cache, view, mapped, notifier = with_pages(leased)
    handle = opened(mapped, view, 5, os.O_RDONLY)
    view.looked_up(attr_of(6))
    none: Any = Opened(ino=6, flags=os.O_RDONLY)
    mapped.opened(none, 0, kept=False)
    assert not cache.yields(5) and cache.yields(6) and not notifier.dropped
    await cache.forget([5, 6])
    await cache.forget([5, 6])
    assert notifier.dropped == [5] and not kernel.forgot
    mapped.fill(5)
    await cache.forget([5, 6])
    assert notifier.dropped == [5, 5] and not kernel.forgot
    mapped.fill(5)
    await cache.forget_all()
    assert notifier.dropped == [5, 5, 5]
    mapped.fill(5)
    mapped.released(handle)
    assert cache.yields(5)
    await cache.forget([5])
    await cache.forget_all()
    assert notifier.dropped == [5, 5, 5]


async def test_pages_that_nobody_has_open_go_at_the_next_opening(leased: Leased, kernel: Kernel) -> None:
    """Also where that was asked for before the recall and is answered after it; and nobody waits for them meanwhile."""
    cache, view, mapped, notifier = with_pages(leased)
    for ino in (5, 6, 7):
        mapped.released(opened(mapped, view, ino, os.O_RDONLY))
    for ino in (5, 7):
        cache.attr_s(attr_of(ino))
    assert view.opened(5)
    await cache.forget([5])
    assert kernel.forgot == [5] and not notifier.dropped
    assert not view.opened(5) and view.opened(5) and view.opened(6)
    assert cache.yields(6) and not view.opened(6)
    handle = opened(mapped, view, 7, os.O_RDONLY)
    await cache.forget([7])
    assert notifier.dropped == [7] and view.opened(7), "they are gone"
    mapped.released(handle)


async def test_pages_of_open_files_go_whether_or_not_attributes_are_believed(leased: Leased, kernel: Kernel) -> None:
    """Mappings and sendfile(2) do not ask for those."""
    cache, view, mapped, notifier = with_pages(leased)
    for ino in (5, 6):
        opened(mapped, view, ino, os.O_RDONLY)
    cache.attr_s(attr_of(6))
    await cache.forget([5, 6])
    assert sorted(notifier.dropped) == [5, 6]
    assert not any(view.told(attr_of(ino, version=2, size=9)) for ino in (5, 6)), "none is left in doubt"
    mapped.fill(5)
    await cache.forget_all()
    assert notifier.dropped[2:] == [5], "only what has been filled since"


async def test_a_recall_lets_replies_arrive(leased: Leased, kernel: Kernel, autojump_clock: object) -> None:
    """The kernel acts on one in the time of the thread that asked."""
    cache, view, mapped, notifier = with_pages(leased)
    opened(mapped, view, 5, os.O_RDONLY)
    cache.attr_s(attr_of(5))
    began = trio.current_time()
    await cache.forget([5])
    assert trio.current_time() - began >= ARRIVAL_S and notifier.dropped == [5] == kernel.forgot


async def test_names_are_recalled_one_by_one(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    assert kernel.epochs == 1, "to see whether the kernel knows how"
    cache.names.name_s(1, b"n", 5)
    cache.names.listed(1, {b"m": attr_of(6)}, 9.0)
    cache.names.name_s(2, b"o", 7)
    await cache.forget([3])
    assert not kernel.names
    await cache.forget([1])
    await cache.forget([1])
    assert sorted(kernel.names) == [b"m", b"n"] and kernel.epochs == 1
    leased.now_s = WANTED_S
    assert cache.names.name_s(1, b"n", 5)


def test_a_walk_that_outgrows_the_memory_for_names_is_told_them_for_less_time(leased: Leased, kernel: Kernel) -> None:
    bytes_max, times_s = 1000 * NAME_BYTES, []
    names = KernelCache(leased, KernelView(), Notifier(3), lambda: leased.now_s, Busy(), bytes_max).names
    for number in range(6000):
        leased.now_s, leased.until_s = number / 125, number / 125 + 10
        times_s.append(names.name_s(1, b"%d" % number, 5 + number))
    assert min(times_s) == SHORT_S < times_s[0]
    assert not all(names.name_s(2, b"%d" % number, 0) for number in range(1000)), "the limit holds all the same"
    assert names.statistics()["names_bytes"] < bytes_max + 2 * NAME_BYTES


async def test_surplus_leases_go_without_the_epoch_and_shorten_what_follows(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    inos = range(5, 6 + NAMES_MAX)
    for ino in inos:
        assert cache.attr_s(attr_of(ino)) and cache.names.name_s(1, b"%d" % ino, ino)
    await cache.forget(inos)
    assert len(kernel.names) == len(inos) and kernel.epochs == 1
    assert cache.names.name_s(2, b"short", 3) == SHORT_S
    leased.now_s = SHORT_S + MARGIN_S
    assert cache.names.told(2, b"short", leased.now_s) and cache.names.name_s(2, b"long", 4) > SHORT_S


def told_by_listing(cache: KernelCache, view: KernelView, *attrs: Attr, bare: bool = True) -> list[int]:
    """List these in directory 1; return those that go with their attributes."""
    page, told = [(b"%d" % attr.ino, attr, at) for at, attr in enumerate(attrs, 1)], []
    for attr, times_s in zip(attrs, cache.entries_s(1, page, bare=bare)):
        if times_s is not None:
            view.looked_up(attr)
            cache.listed(attr, min(times_s))
            told.append(attr.ino)
    return told


async def test_a_listing_tells_only_what_the_kernel_lacks(leased: Leased, kernel: Kernel) -> None:
    cache, view = made(leased, 3)
    attrs = [attr_of(ino) for ino in range(5, 10)]
    assert told_by_listing(cache, view, *attrs[:4]) == [5, 6, 7, 8]
    assert told_by_listing(cache, view, *attrs) == [9]
    assert told_by_listing(cache, view, *attrs, bare=False) == [5, 6, 7, 8, 9], "or it would lose what it has"
    attrs[0] = attr_of(5, version=2)
    view.forget([(6, 2)])
    await cache.forget([7])
    assert told_by_listing(cache, view, *attrs) == [5, 6, 7], "changed, forgotten by the kernel, recalled"
    leased.now_s, leased.until_s = 9.0, 19.0
    assert told_by_listing(cache, view, *attrs) == [5, 6, 7, 8, 9], "their time is nearly over"


async def test_nor_what_it_may_not_believe(leased: Leased, kernel: Kernel) -> None:
    cache, view = made(leased, 3)
    leased.unleased = 6
    assert told_by_listing(cache, view, attr_of(5), attr_of(6)) == [5]
    assert not cache.names.told(1, b"6", 0.0)
    await cache.forget([1])
    assert told_by_listing(cache, view, attr_of(5)) == [], "others want the directory"
    leased.now_s = WANTED_S
    assert told_by_listing(cache, view, attr_of(5)) == [5]


def test_a_listing_is_kept_no_longer_than_what_it_has_spared(leased: Leased, kernel: Kernel) -> None:
    """Else who looks at all files would have the kernel ask for each."""
    cache, view = made(leased, 3)
    told_by_listing(cache, view, attr_of(5))
    leased.now_s, leased.until_s = 5.0, 15.0
    cache.keeps_listing(1)
    assert told_by_listing(cache, view, attr_of(5), attr_of(6)) == [6]
    cache.closed_listing(1)
    assert cache.has_listing(1)
    leased.now_s = 10.0 - MARGIN_S
    assert not cache.has_listing(1)


async def test_what_others_want_the_kernel_is_not_told(leased: Leased, kernel: Kernel) -> None:
    """It was recalled a moment ago, or made in a directory that others look at."""
    cache, _ = made(leased, 3)
    leased.shared = {1}
    assert cache.made_s(1, b"n", attr_of(5), new=True) == (0.0, 0.0) and not cache.attr_s(attr_of(5))
    assert all(cache.made_s(2, b"n", attr_of(6), new=True))
    assert cache.made_s(2, b"m", attr_of(7), new=False)[0] == 0, "the kernel does not compare it"
    assert cache.names.name_s(3, b"n", 5) and cache.attr_s(attr_of(8))
    await cache.forget([3, 8])
    assert not cache.names.name_s(3, b"n", 5) and not cache.attr_s(attr_of(8))
    assert cache.made_s(3, b"o", attr_of(9), new=True) == (0.0, 0.0), "whether or not the directory is ours again"
    assert not cache.attr_s(attr_of(9))
    leased.now_s = WANTED_S
    assert cache.names.name_s(3, b"n", 5) and cache.attr_s(attr_of(8)) and cache.attr_s(attr_of(5))


def test_what_the_kernel_was_told_of_may_be_shown_while_it_is_changed(leased: Leased, kernel: Kernel) -> None:
    cache, view = made(leased, 5)
    assert cache.expire([1, 5], [(1, b"n")]), "it was told nothing"
    cache.names.name_s(1, b"n", 5)
    assert not cache.expire([1, 5], [(1, b"n")]), "of the name"
    assert cache.expire([1, 5], [(1, b"m"), (2, b"n")])
    assert [bool(cache.names.missing_s(1, b"o")) for _ in range(NEGATIVE_AFTER)][-1]
    assert not cache.expire([1], [(1, b"o")]), "that there is no such name"
    cache.attr_s(attr_of(5))
    assert not cache.expire([5]), "the answer may be on its way"
    cache.attr_s(attr_of(5))
    leased.now_s = 0.1
    assert cache.expire([5]) and cache.expire([5])
    cache.attr_s(attr_of(5))
    leased.now_s = 0.2
    kernel.unknown = {5}
    view.looked_up(attr_of(5))
    assert not cache.expire([5]), "the answer that names it has not arrived"
    cache.keeps_listing(7)
    assert not cache.expire([7]), "somebody reads its listing"
    cache.closed_listing(7)
    assert cache.expire([7])


async def test_a_recall_does_not_wait_for_a_request_under_way(leased: Leased, kernel: Kernel) -> None:
    """Rule 5: the kernel holds the lock of the directory until we answer, and we may wait for the leader."""
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5)
    with kernel.lock:
        cache.names._busy.enter(1)
        await cache.forget([1])
    assert kernel.epochs == 2 and not kernel.names
    assert not cache.names.name_s(1, b"n", 5) and cache.names.name_s(2, b"n", 5)
    leased.now_s = 2.5
    assert cache.names.name_s(1, b"n", 5)


async def test_a_recall_that_meets_a_lock_does_not_wait(leased: Leased, kernel: Kernel) -> None:
    """The request was on its way when the recall came."""
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5)
    with kernel.lock:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cache.forget, [1])
            await trio.sleep(0.001)
            cache.names._busy.enter(1)
    assert kernel.epochs == 2
    assert cache._notifier._calls.close(), "or its thread may tell the next test's kernel"


async def test_threads_that_wait_for_locks_keep_no_recall_from_having_one(
    leased: Leased, kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A user holds that of a directory for as long as he likes, by listing it into a page that does not come."""
    monkeypatch.setattr("fusefs.mount.entries.LOCK_S", 0.0)
    trio.to_thread.current_default_thread_limiter().total_tokens = 2
    cache, _ = made(leased, 3)
    inos = range(100, 101 + INLINE_MAX)
    with kernel.lock, trio.fail_after(SESSION_LEASE_S):
        for directory in range(1, 9):
            cache.names.name_s(directory, b"n", 50)
            await cache.forget([directory])
        for ino in inos:
            cache.attr_s(attr_of(ino))
        await cache.forget(inos)
    assert sorted(kernel.forgot) == list(inos)


async def test_a_page_on_its_way_outlives_the_epoch_that_another_directory_raises(
    leased: Leased, kernel: Kernel
) -> None:
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5)
    cache.names.listed(2, {b"arrived": attr_of(6)}, 9.0)
    leased.now_s = 1.0
    cache.names.listed(3, {b"late": attr_of(7)}, 9.0)
    with cache.names._busy.during(1):
        await cache.forget([1])
    assert kernel.epochs == 2 and cache.names.named(7)
    await cache.forget([2, 3])
    assert kernel.names == [b"late"]


@pytest.mark.parametrize("renamed", [False, True])
async def test_a_recall_waits_for_names_that_another_task_has_in_hand(
    leased: Leased, kernel: Kernel, renamed: bool
) -> None:
    """The service knows nothing of that one: what was in doubt, or carried over by a rename."""
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5, threading.get_native_id())  # holds it up
    leased.unleased = 1
    cache.names.renamed(1, b"old", 1, b"n")

    async def recall() -> None:
        await cache.forget([1])
        assert b"n" in kernel.names

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cache.names.forget_renamed if renamed else partial(cache.forget, [1]))
        if renamed:
            await until(lambda: bool(cache.names._forgetting))
            cache.names._told.take([1], 0.0)  # so that the recall cannot take it itself
        await until(lambda: not cache.names.told(1, b"n", 0.0))
        await cache.forget([2])
        nursery.start_soon(recall)
        await trio.sleep(0.01)
        cache.names.proven(threading.get_native_id())


async def test_the_recall_of_a_file_waits_for_its_name_which_that_of_its_directory_has_in_hand(
    leased: Leased, kernel: Kernel
) -> None:
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5)

    async def recall() -> None:
        await cache.forget([5])
        assert kernel.names == [b"n"]

    async with trio.open_nursery() as nursery:
        with kernel.lock:
            nursery.start_soon(cache.forget, [1])
            await until(lambda: not cache.names.told(1, b"n", 0.0))
            await cache.forget([6])
            nursery.start_soon(recall)
            await trio.sleep(0.01)


async def test_what_is_mounted_inside_is_not_taken_away(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5)
    cache.names.crowded = True
    cache.names._busy.enter(1)
    await cache.forget([1])
    assert kernel.epochs == 1 and kernel.names == [b"n"]


@pytest.mark.parametrize("epochs", [True, False])
async def test_names_that_cannot_be_made_void_are_told_for_moments(
    leased: Leased, kernel: Kernel, epochs: bool
) -> None:
    """Something is mounted inside, or the kernel is an older one. Who holds the lock of the directory may wait for the
    recall, which so ends when the time is over."""
    cache, _ = made(leased, 3)
    cache.names.crowded = epochs
    cache._notifier.epochs = epochs
    clock = trio.current_time
    cache.names._clock_s = clock
    assert cache.names.name_s(1, b"n", 5) == BRIEF_S
    told_s = clock()
    with kernel.lock:
        cache.names._busy.enter(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cache.forget, [1])
            await trio.sleep(BRIEF_S / 2)
            cache.names.renaming(2, b"other", 1, b"carried over")
        assert clock() > told_s + BRIEF_S + BRIEF_S / 2, "what a rename has carried over has its time too"
        assert not cache.names.name_s(1, b"n", 5), "not again so soon"
    assert kernel.epochs == 1 and not kernel.names


@pytest.mark.parametrize("recalled, forgotten", [(1, [b"n", b"new"]), (5, [b"new"])])
async def test_a_name_stays_to_be_recalled_that_was_carried_over_as_names_ceased_to_be_brief(
    leased: Leased, kernel: Kernel, recalled: int, forgotten: list[bytes]
) -> None:
    """What was mounted inside goes while a recall waits for the time of a name to be over. That of a file
    does not wait for other names, and so has outlived its own."""
    cache, _ = made(leased, 3)
    names, sleep = cache.names, trio.sleep
    names.crowded = True
    names.name_s(1, b"n", 5)
    names._busy.enter(1)

    async def meanwhile(seconds: float) -> None:
        if seconds > BRIEF_S and names.crowded:
            names.crowded = False
            assert names.name_s(2, b"old", 6) > SHORT_S
            names.renaming(2, b"old", 1, b"new")
            names._busy.leave(1)
        await sleep(0)

    with mock.patch("trio.sleep", meanwhile):
        await cache.forget([recalled])
    await cache.forget([1])
    assert kernel.names == forgotten


async def test_no_recall_outlives_renames_beside_what_it_takes(leased: Leased, kernel: Kernel) -> None:
    """The directory that has the name of what is recalled stays leased, so programs here go on renaming in it."""
    cache, _ = made(leased, 3)
    cache.names.crowded = True
    cache.names.name_s(1, b"recalled", 2)
    cache.names.name_s(2, b"n", 5)
    cache.names._busy.enter(2)

    async def rename() -> None:
        while True:
            await trio.sleep(BRIEF_S / 2)
            cache.names.renaming(1, b"new", 1, b"other")

    with trio.fail_after(SESSION_LEASE_S / 4):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rename)
            await cache.forget([2])
            nursery.cancel_scope.cancel()


async def test_what_was_just_mounted_inside_is_not_taken_away(leased: Leased, kernel: Kernel) -> None:
    """Before anybody has noticed: it is looked at when names are about to be made void."""
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5)

    async def look() -> None:
        await trio.lowlevel.checkpoint()
        cache.names.crowded = True

    cache.names.look_inside = look
    cache.names._busy.enter(1)
    await cache.forget([1])
    assert kernel.epochs == 1 and kernel.names == [b"n"]


async def test_no_recall_waits_long_for_a_look_at_what_is_mounted(leased: Leased, kernel: Kernel) -> None:
    """Any user can make that as slow as he likes, by the mounts of a namespace of his own."""
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5)
    cache.names.look_inside = trio.sleep_forever
    cache.names._busy.enter(1)
    with trio.fail_after(SESSION_LEASE_S / 2):
        await cache.forget([1])
    assert kernel.epochs == 1 and kernel.names == [b"n"] and cache.names.crowded


async def test_a_name_that_was_carried_over_is_recalled_too(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    cache.names.renaming(1, b"unheard", 2, b"of")
    cache.names.name_s(1, b"old", 5)
    cache.names.renaming(1, b"old", 2, b"new")
    cache.names.renamed(1, b"old", 2, b"new")
    await cache.forget([2])
    assert kernel.names == [b"new"]
    leased.unleased = 2
    cache.names.renaming(1, b"old", 2, b"next")
    cache.names.renamed(1, b"old", 2, b"next")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cache.run)
        await until(lambda: b"next" in kernel.names)
        nursery.cancel_scope.cancel()


async def test_all_is_forgotten_only_with_what_goes_after_a_rename(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    names, leased.unleased = cache.names, 1
    names.renamed(1, b"old", 1, b"new")
    async with trio.open_nursery() as nursery:
        with kernel.lock:
            nursery.start_soon(names.forget_renamed)
            await until(lambda: cache._notifier.counts["names"] > 0)
            with trio.move_on_after(0.02) as waiting:
                await cache.forget_all()
    assert waiting.cancelled_caught


@pytest.mark.parametrize("crowded", [False, True])
async def test_only_its_own_names_go_after_a_rename(leased: Leased, kernel: Kernel, crowded: bool) -> None:
    """One that fails leaves its directory leased: programs go on there, and recalls of its files wait for this."""
    cache, _ = made(leased, 3)
    names, leased.unleased = cache.names, 1
    names.renamed(1, b"old", 1, b"new")
    if crowded:
        names.crowded = True
        names._busy.enter(1)

    async def work() -> None:
        while True:
            names.name_s(1, b"looked at", 5)
            names.renaming(1, b"one", 1, b"another")
            await trio.lowlevel.checkpoint()

    with trio.fail_after(SESSION_LEASE_S / 4):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await names.forget_renamed()
            nursery.cancel_scope.cancel()
    assert kernel.names == ([] if crowded else [b"old", b"new"])


async def test_a_name_that_is_carried_on_before_it_has_gone_goes_too(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    names, leased.unleased = cache.names, 1
    names.renamed(2, b"old", 1, b"new")
    leased.unleased = 0
    async with trio.open_nursery() as nursery:
        with kernel.lock:
            nursery.start_soon(cache.run)
            await until(lambda: cache._notifier.counts["names"] > 0)
            names.renaming(1, b"new", 1, b"next")
            names.renamed(1, b"new", 1, b"next")
        await until(lambda: b"next" in kernel.names)
        nursery.cancel_scope.cancel()


async def test_a_rename_that_fails_carries_nothing_over(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"old", 5)
    cache.names.name_s(1, b"full", 6)
    cache.names.stay((1, b"old"), (1, b"full"), cache.names.renaming(1, b"old", 1, b"full"))
    assert [cache.names.means(1, name) for name in (b"old", b"full")] == [5, 6]


async def test_a_revalidation_is_given_time_to_arrive(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5, threading.get_native_id())  # which runs whenever it looks
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cache.forget, [1])
        await trio.sleep(0.01)
        assert not kernel.names
        cache.names.proven(threading.get_native_id())
    assert kernel.names == [b"n"]


@pytest.mark.parametrize("gone", [False, True])
async def test_nobody_waits_for_a_thread_that_has_gone_on(leased: Leased, kernel: Kernel, gone: bool) -> None:
    cache, _ = made(leased, 3)
    end = threading.Event()
    thread = threading.Thread(target=end.wait, args=(10,))
    thread.start()
    if gone:
        end.set()
        thread.join()
    cache.names.name_s(1, b"n", 5, thread.native_id or 0)
    with trio.fail_after(5):  # the clock of leases stands still
        await cache.forget([1])
    end.set()
    assert kernel.names == [b"n"]


def test_a_missing_name_is_believed_when_it_is_asked_for_often(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    for _ in range(NEGATIVE_AFTER - 1):
        assert not cache.names.missing_s(1, b"n")
    assert cache.names.missing_s(1, b"n")
    cache.names.creating(1, b"n")
    assert not cache.names.missing_s(1, b"n")


def test_attributes_that_are_over_are_not_remembered(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased)
    for round in range(5):
        leased.until_s = leased.now_s + 10
        for ino in range(100):
            cache.attr_s(attr_of(1000 * round + ino))
        leased.now_s += 20
    assert cache.statistics()["attrs"] <= 200


def test_without_a_descriptor_no_name_is_believed(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased)
    assert not cache.names.name_s(1, b"n", 5) and not cache.names.missing_s(1, b"n")


async def test_after_the_end_the_kernel_is_told_nothing(leased: Leased, kernel: Kernel, autojump_clock: object) -> None:
    cache, _ = made(leased, 3)
    cache.attr_s(attr_of(5))
    cache.names.name_s(1, b"n", 5)
    cache._notifier._calls.close()
    leased.now_s = 1.0
    await cache.forget([1, 5])
    assert not kernel.forgot and kernel.epochs == 1


def test_a_recall_makes_new_data_drop_pages_itself() -> None:
    """The kernel may not take the attributes that would make it do so."""
    view = KernelView()
    view.looked_up(attr_of(5, data_version=1, mtime_ns=1))
    view.opened(5)
    view.doubt([5])
    assert not view.told(attr_of(5, data_version=1, mtime_ns=1)), "that may be from before the recall"
    assert view.told(attr_of(5, data_version=2, mtime_ns=2))
    first = view.stale(5)
    assert view.told(attr_of(5, data_version=2, mtime_ns=2)), "nobody is told while they are being dropped"
    view.doubt([5])
    assert view.told(attr_of(5, data_version=2, mtime_ns=2, size=7)), "what is not written back has no version"
    view.dropped(5, first)
    assert view.told(attr_of(5, data_version=2, mtime_ns=2, size=7)), "that began too early"
    view.dropped(5, view.stale(5))
    assert not view.told(attr_of(5, data_version=3, mtime_ns=3)), "compared by the kernel, as before"
    assert view.told(attr_of(5, data_version=4, mtime_ns=3)), "which the kernel does not see"


async def test_when_all_is_forgotten_only_what_is_told_of_is_in_doubt(
    leased: Leased, kernel: Kernel, autojump_clock: object
) -> None:
    """Who asked before, and is answered after it, would not look at an answer for which pages had to be dropped."""
    cache, view = made(leased)
    for ino in (5, 6):
        view.looked_up(attr_of(ino, data_version=1, mtime_ns=1))
        view.opened(ino)
    cache.attr_s(attr_of(6))
    leased.now_s = 1.0
    await cache.forget_all()
    assert kernel.forgot == [6]
    assert not view.told(attr_of(5, data_version=2, mtime_ns=2)) and view.told(attr_of(6, data_version=2, mtime_ns=2))


def test_the_mount_option() -> None:
    assert parse_options([]).leases is None and parse_options([]).cache_names
    assert parse_options(["leases=off"]).leases is False
    assert parse_options(["leases=on"]).leases is True and parse_options(["leases=on"]).cache_names
    assert parse_options(["leases=attributes"]).leases is True
    assert not parse_options(["leases=attributes"]).cache_names
    assert parse_options([]).cache_pages and not parse_options(["pages=off"]).cache_pages
    with pytest.raises(UsageError):
        parse_options(["leases=maybe"])


async def test_a_listing_is_kept_until_it_is_recalled_or_changed_from_here(
    leased: Leased, kernel: Kernel, autojump_clock: object
) -> None:
    cache, _ = made(leased)
    assert not cache.keeps_listing(1) and cache.keeps_listing(1)
    await cache.forget([1])
    assert not cache.keeps_listing(1) and cache.keeps_listing(1)
    await cache.forget_all()
    assert not cache.keeps_listing(1) and cache.keeps_listing(1)
    cache.expire([1])
    assert not cache.keeps_listing(1) and cache.keeps_listing(1)
    leased.now_s = leased.until_s  # what was told of the files is not believed any more either
    await trio.sleep(leased.until_s)
    assert not cache.keeps_listing(1)


async def test_pages_of_open_directories_go_with_a_recall(leased: Leased, kernel: Kernel) -> None:
    cache, _, _, notifier = with_pages(leased)
    assert cache.lists(1)
    cache.keeps_listing(1)
    assert not cache.lists(1) and cache.lists(2), "who reads on there would be misled by another one's offsets"
    await cache.forget([1, 2])
    await cache.forget_all()
    assert notifier.dropped == [1, 1]
    cache.closed_listing(1)
    await cache.forget([1])
    await cache.forget_all()
    assert notifier.dropped == [1, 1]


@pytest.mark.parametrize("everything", [False, True])
async def test_others_may_move_the_end_of_what_is_forgotten(everything: bool, leased: Leased, kernel: Kernel) -> None:
    cache, view, mapped, _ = with_pages(leased)
    opened(mapped, view, 5, os.O_RDWR)
    await (cache.forget_all() if everything else cache.forget([5]))
    assert view.sizes(5).hole(100) == 0


async def test_pages_that_a_recall_has_left_go_before_new_data_are_told(leased: Leased, kernel: Kernel) -> None:
    cache, view, mapped, _ = with_pages(leased)
    opened(mapped, view, 5, os.O_RDONLY)
    with mock.patch.object(cache.pages, "drop", mock.AsyncMock()):
        await cache.forget([5])
    assert view.told(attr_of(5, version=2, size=9))


def test_nothing_is_given_back_that_has_a_name_in_the_kernel(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5)
    assert not cache.yields(5)


def test_a_listing_tells_no_name_of_what_the_kernel_has_other_rights_of(leased: Leased, kernel: Kernel) -> None:
    cache, view = made(leased, 3)
    view.looked_up(attr_of(5))
    assert list(cache.entries_s(1, [(b"n", attr_of(5, uid=0), 1)], bare=True)) == [(leased.until_s - MARGIN_S, 0.0)]


def test_a_shorter_time_in_a_listing_does_not_end_a_longer_one(leased: Leased, kernel: Kernel) -> None:
    """The kernel may take no notice of it."""
    cache, _ = made(leased, 3)
    cache.attr_s(attr_of(5))
    cache.told_plainly(1, {b"n": attr_of(5)}, 1.0, 1.0)
    leased.now_s = 5.0
    cache.expire([5])
    assert kernel.forgot == [5]


async def test_a_name_that_an_exchange_has_carried_back_is_recalled(leased: Leased, kernel: Kernel) -> None:
    cache, _ = made(leased, 3)
    cache.names.name_s(2, b"new", 6)
    cache.names.renaming(1, b"old", 2, b"new")
    await cache.forget([1])
    assert kernel.names == [b"old"]


async def test_a_recall_waits_also_for_a_name_in_hand_that_has_meant_its_file(leased: Leased, kernel: Kernel) -> None:
    """The kernel may not have taken what it was told of it since."""
    cache, _ = made(leased, 3)
    for ino in (5, 6):
        cache.names.name_s(1, b"n", ino)
    async with trio.open_nursery() as nursery:
        with kernel.lock:
            nursery.start_soon(cache.forget, [1])
            await until(lambda: not cache.names.told(1, b"n", 0.0))
            with trio.move_on_after(0.01) as waiting:
                await cache.forget([5])
    assert waiting.cancelled_caught


async def test_a_page_on_its_way_arrives_before_the_last_epoch(
    leased: Leased, kernel: Kernel, autojump_clock: object
) -> None:
    cache, _ = made(leased, 3)
    cache.names.listed(1, {b"late": attr_of(7)}, 9.0)
    with cache.names._busy.during(1):
        await cache.forget([1])
    assert kernel.epochs == 3 and trio.current_time() >= PROOF_S
