"""Pages that must go are dropped from a thread, whatever the kernel answers."""

from __future__ import annotations

import errno
import threading

import pyfuse3
import pytest
import structlog.testing
import trio
import trio.testing

from fusefs.mount.calls import KernelCalls
from fusefs.mount.crossing import Crossings
from fusefs.mount.invalidate import PageDropper


async def test_pages_are_dropped_off_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    dropped: list[tuple[int, bool]] = []
    seen = trio.Event()
    token = trio.lowlevel.current_trio_token()
    loop = threading.get_ident()

    def invalidate(ino: int) -> None:
        dropped.append((ino, threading.get_ident() == loop))
        if ino == 9:
            token.run_sync_soon(seen.set)
        if ino == 5:
            raise OSError(errno.ENOENT, "the kernel has forgotten it")
        if ino == 6:
            raise OSError(errno.EIO, "strange")

    monkeypatch.setattr(pyfuse3, "invalidate_inode", invalidate)
    dropper = PageDropper()
    for ino in (7, 5, 6, 7):
        dropper.drop(ino)
    assert dropper.statistics() == {"pending": 3, "dropped": 0}
    with structlog.testing.capture_logs() as logged, trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(dropper.run)
            await trio.testing.wait_all_tasks_blocked()
            dropper.drop(9)
            await seen.wait()
            await dropper.drop_now(3)
            nursery.cancel_scope.cancel()
    assert dropped == [(5, False), (6, False), (7, False), (9, False), (3, False)]
    assert [entry["ino"] for entry in logged] == [6]


async def test_the_end_waits_for_a_thread_in_the_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    inside, told, leave = trio.Event(), [], threading.Event()
    token = trio.lowlevel.current_trio_token()

    def invalidate(ino: int) -> None:
        token.run_sync_soon(inside.set)
        leave.wait(20)
        told.append(ino)

    monkeypatch.setattr(pyfuse3, "invalidate_inode", invalidate)
    calls = KernelCalls()
    dropper = PageDropper(calls=calls)
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(dropper.run)
            dropper.drop(5)
            dropper.drop(6)
            await inside.wait()
            nursery.cancel_scope.cancel()
        assert not calls.close(), "it is still there, and not waited for without end"
        leave.set()
        assert calls.close()
        assert told == [5], "what uses the session after that"


async def test_who_waits_for_a_locked_page_takes_no_thread_from_others_and_can_be_cancelled() -> None:
    inside, leave, left = trio.Event(), threading.Event(), threading.Event()
    token = trio.lowlevel.current_trio_token()

    def wait_for_a_page() -> None:
        token.run_sync_soon(inside.set)
        leave.wait(5)
        left.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(PageDropper().in_thread, wait_for_a_page)
        await inside.wait()
        taken = trio.to_thread.current_default_thread_limiter().borrowed_tokens
        nursery.cancel_scope.cancel()
    assert not taken and not left.is_set()
    leave.set()


async def test_the_thread_may_wait_for_a_question_that_is_under_way(monkeypatch: pytest.MonkeyPatch) -> None:
    order: list[str] = []
    crossings = Crossings()
    monkeypatch.setattr(crossings, "awaits", lambda ino: not order)
    monkeypatch.setattr(crossings, "_let_arrive", lambda ino, in_thread: order.append("answered"))
    monkeypatch.setattr(pyfuse3, "invalidate_inode", lambda ino: order.append("dropped"))
    await PageDropper(crossings).drop_now(5)
    assert order == ["answered", "dropped"]
