"""Pages are dropped around what is locked, and one file does not wait for another."""

from __future__ import annotations

import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Optional

import pytest
import trio

from fusefs.mount.kernel import KernelView
from fusefs.mount.mapped import Mappable, Piece
from fusefs.mount.notify import Notifier
from fusefs.mount.pages import CHANGED, LOCKED_S, PAGES_S, READ, Pages, Patience
from node.threads import in_thread
from tests.harness import wait_for

from .attrs import Opened

PAGE = 4096
PAGES = 16


class Kernel(Notifier):
    """Files of some pages, which it drops in their order. It waits for each that is locked."""

    def __init__(self, *inos: int, pieces: bool = True) -> None:
        super().__init__(None)
        self._pieces = pieces
        self.shown = {ino: set(range(PAGES)) for ino in inos}
        self._locked: set[tuple[int, int]] = set()
        self._unlocked = threading.Condition()
        self.at: dict[int, tuple[int, int]] = {}  # the page that a thread has come to

    @property
    def pieces(self) -> bool:
        return self._pieces

    @contextmanager
    def locking(self, ino: int, *pages: int) -> Iterator[None]:
        locked = {(ino, page) for page in pages}
        self._locked |= locked
        try:
            yield
        finally:
            with self._unlocked:
                self._locked -= locked
                self._unlocked.notify_all()

    def forget_pages(self, ino: int, start: int = 0, end: Optional[int] = None) -> None:
        for page in range(start // PAGE, PAGES if end is None else end // PAGE):
            self.at[threading.get_native_id()] = ino, page
            with self._unlocked:
                self._unlocked.wait_for(lambda page=page: (ino, page) not in self._locked)
            self.shown[ino].discard(page)


def made(*inos: int, pieces: bool = True) -> tuple[Pages, Kernel, Mappable]:
    kernel, mapped = Kernel(*inos, pieces=pieces), Mappable()
    return Pages(KernelView(), mapped, kernel), kernel, mapped


async def test_pages_go_when_nothing_is_locked() -> None:
    pages, kernel, _ = made(5, 6)
    await pages.drop([5, 6], CHANGED)
    assert not any(kernel.shown.values()) and not any(pages.counts.values())


async def test_one_file_does_not_wait_for_another() -> None:
    pages, kernel, mapped = made(5, 6)
    mapped.opened(Opened(ino=5, flags=os.O_RDWR), 0)
    with kernel.locking(5, 0), mapped.truncating(5, True):
        await pages.drop([5, 6], CHANGED)
        assert not kernel.shown[6] and len(kernel.shown[5]) == PAGES
        assert mapped.keeps(5), "the next recall has to look for them"
    assert pages.counts == {"pages_around": 0, "pages_late": 1}
    assert wait_for(lambda: not kernel.shown[5], 10, "they come later")


@pytest.mark.parametrize("fills", [True, False])
async def test_all_around_what_is_locked_goes(fills: bool) -> None:
    """Who fills the page has to read anew, or what was taken before others changed it would be shown."""
    pages, kernel, mapped = made(5)
    mapped.opened(Opened(ino=5, flags=os.O_RDWR), 0)
    held = [mapped.holds(5, start, end, fills=fills) for start, end in ((PAGE + 1, PAGE + 2), (3 * PAGE, 5 * PAGE))]
    with kernel.locking(5, 1, 3, 4):
        await pages.drop([5], CHANGED)
        assert kernel.shown[5] == {1, 3, 4}
        assert all(one.overtaken for one in held)
        assert mapped.keeps(5), "the next recall has to look for those that are left"
    assert pages.counts == {"pages_around": 1, "pages_late": 0}
    assert wait_for(lambda: not kernel.shown[5], 10, "they go as soon as they are unlocked")
    for one in held:
        mapped.gives(5, one)
    assert not mapped.read(5) and not mapped.locked(5)


async def test_what_was_waited_for_in_vain_is_gone_around_at_once() -> None:
    pages, kernel, mapped = made(5)
    mapped.holds(5, 0, PAGE, fills=False)
    with kernel.locking(5, 0):
        await pages.drop([5], CHANGED)
        kernel.shown[5] = set(range(PAGES))
        with trio.fail_after(5):
            await pages.drop([5], Patience(60, 60, 60))
        assert kernel.shown[5] == {0}


@pytest.mark.parametrize("before", [True, False])
@pytest.mark.parametrize("besides", ["", "a request", "a mapping", "a read", "a thread that runs"])
async def test_a_write_alone_is_not_waited_for(besides: str, before: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fusefs.mount.pages.UNLOCKED_S", 60.0)
    pages, kernel, mapped = made(5)
    waited_at = None if besides == "a thread that runs" else (5, 3)
    monkeypatch.setattr(kernel.crossings, "waits", lambda thread: kernel.at.get(thread, ()) == waited_at)
    kernel.crossings.idle = lambda: besides != "a request"
    mapped.opened(Opened(ino=5, flags=os.O_RDWR), 0)
    if besides == "a mapping":
        mapped.hands_over(5)
    if besides == "a read":
        mapped.holds(5, 0, PAGE, fills=True)
    with kernel.locking(5, 3), trio.move_on_after(0.1 if besides else 20) as patience:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pages.drop, [5], Patience(60, 60, 60))
            if not before:
                await trio.sleep(0.01)
            mapped.holds(5, 2 * PAGE, 3 * PAGE + 1, fills=False)
        assert kernel.shown[5] == {3} and mapped.keeps(5)
    assert patience.cancelled_caught == bool(besides)


async def test_what_is_held_and_not_locked_goes_too() -> None:
    """A request holds no pages any more when it is answered, and we hear of that later."""
    pages, kernel, mapped = made(5)
    mapped.holds(5, 0, 2 * PAGE, fills=True)
    mapped.holds(5, 7 * PAGE, 8 * PAGE, fills=False)
    with kernel.locking(5, 7):
        await pages.drop([5], CHANGED)
        assert kernel.shown[5] == {7}


async def test_pages_that_are_locked_meanwhile_are_gone_around() -> None:
    pages, kernel, mapped = made(5)
    mapped.holds(5, 0, PAGE, fills=False)
    with kernel.locking(5, 0), kernel.locking(5, 9):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pages.drop, [5], CHANGED)
            await trio.sleep(1.5 * LOCKED_S)
            mapped.holds(5, 9 * PAGE, 10 * PAGE, fills=False)
        assert kernel.shown[5] == {0, 9} and not pages.counts["pages_late"]


async def test_what_nobody_has_locked_is_waited_for() -> None:
    """The kernel writes pages back."""
    pages, kernel, _ = made(5)
    async with trio.open_nursery() as nursery:
        with kernel.locking(5, 3):
            nursery.start_soon(pages.drop, [5], CHANGED)
            await trio.sleep(PAGES_S / 4)
            assert kernel.shown[5]
    assert not kernel.shown[5] and not any(pages.counts.values())


async def test_they_come_late_where_the_kernel_drops_no_pieces() -> None:
    pages, kernel, mapped = made(5, pieces=False)
    held = mapped.holds(5, 0, PAGE, fills=True)
    with kernel.locking(5, 0):
        began = time.monotonic()
        await pages.drop([5], CHANGED)
        assert len(kernel.shown[5]) == PAGES and time.monotonic() - began < PAGES_S / 2
    assert pages.counts["pages_late"] == 1 and held.overtaken, "and are not filled with anything old"


def test_patience_is_lost_only_while_the_loop_runs() -> None:
    patience = Patience(0.01, 0.01, 0.01)
    assert patience.spend(10.0, locked=True, read=True) and patience.spend(10.0, locked=False, read=False)
    assert not [patience.spend(10.0, locked=True, read=True) for _ in range(5)][-1]


def test_pieces() -> None:
    mapped = Mappable()
    assert mapped.overtake(5) == [Piece(0, None, False)]
    for start, end in ((PAGE + 5, 3 * PAGE - 5), (2 * PAGE, 4 * PAGE), (9 * PAGE, 10 * PAGE)):
        mapped.holds(5, start, end, fills=True)
    spans = [(0, 1), (1, 2), (2, 3), (3, 4), (4, 9), (9, 10), (10, None)]
    assert mapped.overtake(5) == [
        Piece(start * PAGE, None if end is None else end * PAGE, start in (1, 2, 3, 9)) for start, end in spans
    ]


@pytest.mark.parametrize("again", [0, 6, 2000])
async def test_what_was_read_anew_is_waited_for_longer(again: int, autojump_clock: object) -> None:
    """Else who reads slowly would never end beside who writes all the time."""
    pages, _, mapped = made(5)
    held = mapped.holds(5, 0, PAGE, fills=True)
    held.again, held.moves = again, lambda: True

    async def read() -> None:
        await trio.sleep(5 * READ.read_s)
        mapped.gives(5, held)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        assert (await pages._let_read(5, READ) == READ) == (not mapped.read(5)) == bool(again)


async def test_a_write_that_waits_ends_no_drop_that_gets_on() -> None:
    pages, kernel, mapped = made(5)
    mapped.opened(Opened(ino=5, flags=os.O_RDWR), 1)
    mapped.holds(5, PAGES * PAGE, (PAGES + 1) * PAGE, fills=False)
    async with trio.open_nursery() as nursery:
        with kernel.locking(5, 3):  # as while it is written back
            nursery.start_soon(pages.drop, [5], CHANGED)
            with trio.move_on_after(5 * LOCKED_S):
                while True:
                    mapped.hands_over(5)
                    await trio.lowlevel.checkpoint()
            assert mapped.filled([5]), "who else wants them gone has to wait too"
    assert not kernel.shown[5] and not any(pages.counts.values()) and not mapped.filled([5])


async def test_many_files_share_few_threads_and_wait_for_none_that_is_locked(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a task for each the time would grow with their square. Of 7 nobody has told us that it is locked."""
    inos = range(5, 205)
    pages, kernel, mapped = made(*inos)
    hops = []

    async def counted(work: Callable[[], None], **options: object) -> None:
        hops.append(work)
        await in_thread(work, **options)

    monkeypatch.setattr("fusefs.mount.pages.in_thread", counted)
    mapped.holds(9, PAGE, 2 * PAGE, fills=True)
    with kernel.locking(7, PAGES - 1), kernel.locking(9, 1):
        await pages.drop(inos, CHANGED)
        assert {ino: shown for ino, shown in kernel.shown.items() if shown} == {7: {PAGES - 1}, 9: {1}}
    assert len(hops) < len(inos) / 4


async def test_a_read_that_lasts_does_not_use_up_the_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """As while a chunk server is away, and the file is recalled again and again."""
    monkeypatch.setattr("fusefs.mount.pages.THREADS_MAX", 8)
    pages, kernel, mapped = made(5, 6)
    mapped.holds(5, PAGE, 2 * PAGE, fills=True)
    with kernel.locking(5, 1):
        for _ in range(10):
            await pages.drop([5], READ)
        assert list(kernel.at.values()).count((5, 1)) <= 2, "one for the whole file, one for the piece"
        await pages.drop([6], CHANGED)
        assert not kernel.shown[6] and kernel.shown[5] == {1}
    assert wait_for(lambda: not kernel.shown[5], 10, "they go as soon as they are unlocked")


async def test_the_kernel_is_waited_for_while_it_works(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pages of a large file take it longer than it may wait for a lock, and mappings show the last ones so long."""
    pages, kernel, _ = made(5)
    monkeypatch.setattr("fusefs.mount.pages.run_ns", lambda thread: 1)
    monkeypatch.setattr("fusefs.mount.pages.PAGES_S", 60.0)
    async with trio.open_nursery() as nursery:
        with kernel.locking(5, 3):
            nursery.start_soon(pages.drop, [5], READ)
            await trio.sleep(5 * READ.all_s)
    assert not kernel.shown[5] and not any(pages.counts.values())


@pytest.mark.parametrize("for_long", [False, True])
async def test_pages_go_although_no_thread_can_be_started_at_first(
    for_long: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No other recall comes for them, and mappings would show them for good."""
    monkeypatch.setattr("fusefs.mount.pages.PAGES_S", 0.05 if for_long else 60.0)
    pages, kernel, _ = made(5)
    later: list[int] = []
    pages.drop_later = later.append
    refusals, run_sync = itertools.count(), trio.to_thread.run_sync

    async def scarce(work: Callable[[], None], **options: Any) -> None:
        if for_long or next(refusals) < 3:
            raise RuntimeError("can't start new thread")
        await run_sync(work, **options)

    monkeypatch.setattr(trio.to_thread, "run_sync", scarce)
    await pages.drop([5], Patience(0.01, 0.01, 0.01))
    assert later == [5] if for_long else not kernel.shown[5]


async def test_a_read_that_has_not_reached_us_leaves_threads_for_other_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """While a dozen reads wait for a chunk server the kernel keeps further ones to itself, with their pages locked."""
    monkeypatch.setattr("fusefs.mount.pages.THREADS_MAX", 2)
    pages, kernel, _ = made(5, 6)
    with kernel.locking(5, 1):
        for _ in range(6):
            await pages.drop([5], READ)
        assert len(kernel.at) <= 3
        await pages.drop([6], CHANGED)
        assert not kernel.shown[6]
    assert wait_for(lambda: not kernel.shown[5], 10, "they go as soon as they are unlocked")
