"""Names that were sent to a thread which gets no CPU: the kernel takes them only when it runs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext

import pytest
import trio

from fusefs.mount.arrival import ANSWERED_MIN, Answered
from fusefs.mount.caching import KernelCache
from fusefs.mount.entries import PROOF_S

from .attrs import attr as attr_of
from .attrs import until
from .test_caching import Kernel, Leased, kernel, leased, made

__all__ = ["kernel", "leased"]

THREAD = 7


@pytest.fixture
def ran(monkeypatch: pytest.MonkeyPatch) -> dict[int, int]:
    """How long each thread has run that wants to."""
    threads = {THREAD: 500}
    monkeypatch.setattr("fusefs.mount.arrival.run_ns", threads.get)
    return threads


def revalidated(leased: Leased) -> KernelCache:
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5, THREAD)
    leased.now_s += 2 * PROOF_S
    return cache


def listed(leased: Leased) -> KernelCache:
    cache, _ = made(leased, 3)
    cache.names.listed(1, {b"n": attr_of(5)}, 9.0)
    cache.names.page_sent(1, THREAD)
    leased.now_s += 2 * PROOF_S
    return cache


async def test_a_name_is_expired_when_who_has_revalidated_it_has_run(
    leased: Leased, kernel: Kernel, ran: dict[int, int]
) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(revalidated(leased).forget, [1])
        await trio.sleep(0.02)
        assert not kernel.names
        ran[THREAD] += 1
    assert kernel.names == [b"n"] and kernel.epochs == 1


async def test_or_it_is_made_void(
    leased: Leased, kernel: Kernel, ran: dict[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fusefs.mount.entries.LOCK_S", 0.01)
    await revalidated(leased).forget([1])
    assert kernel.epochs == 2 and not kernel.names


@pytest.mark.parametrize("runs", [False, True])
async def test_a_late_page_outlives_the_epoch_of_another_directory(
    leased: Leased, kernel: Kernel, ran: dict[int, int], runs: bool
) -> None:
    cache = listed(leased)
    if runs:
        ran.clear()
    cache.names.name_s(2, b"other", 6)
    with cache.names._busy.during(2):
        await cache.forget([2])
    await cache.forget([1])
    assert kernel.epochs == 2 and kernel.names == ([] if runs else [b"n"])


@pytest.mark.parametrize("runs", [False, True])
async def test_its_own_directory_raises_the_epoch_again_and_leaves_a_thread_at_the_lock(
    leased: Leased, kernel: Kernel, ran: dict[int, int], runs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fusefs.mount.entries.MARGIN_S", 30.0 if runs else 0.01)
    cache = listed(leased)
    with kernel.lock, cache.names._busy.during(1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cache.forget, [1])
            await until(lambda: kernel.epochs > 1 and cache._notifier.counts["names"] > 0)
            if runs:
                await trio.sleep(0.02)
                assert kernel.epochs == 2
                ran[THREAD] += 1
    assert kernel.epochs == 3
    await until(lambda: kernel.names == [b"n"])


async def test_the_recall_of_a_file_in_that_page_waits_for_the_second_epoch_too(
    leased: Leased, kernel: Kernel, ran: dict[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fusefs.mount.entries.MARGIN_S", 0.2)
    names = listed(leased).names
    with kernel.lock, names._busy.during(1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(names.forget, [1])
            await until(lambda: kernel.epochs > 1)
            await names.forget([5])
            assert kernel.epochs == 3
    await until(lambda: kernel.names == [b"n"])


async def test_who_is_answered_again_and_again_is_not_waited_for(ran: dict[int, int]) -> None:
    answered = Answered()
    answered.sent(THREAD, 1)

    async def again() -> None:
        ran[THREAD] += 1
        answered.sent(THREAD, 1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(again)
        assert await answered.have_run([1], 5.0)
    assert answered.late() == {1}, "the new reply is still to be looked at"


def test_only_threads_that_wait_are_remembered_for_long(ran: dict[int, int]) -> None:
    answered = Answered()
    for thread in range(4 * ANSWERED_MIN):
        answered.sent(thread, thread)
        assert len(answered._sent) <= ANSWERED_MIN + 1
    assert answered.late() == {THREAD}
    answered.proven(THREAD)
    assert not answered.late()


@pytest.mark.parametrize("runs", [False, True])
@pytest.mark.parametrize("answer", [revalidated, listed])
async def test_who_has_computed_since_is_not_waited_for_until_his_next_turn(
    leased: Leased, kernel: Kernel, ran: dict[int, int], answer: Callable[[Leased], KernelCache], runs: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cache, looks = answer(leased), []
    if answer is revalidated and not runs:
        monkeypatch.setattr("fusefs.mount.entries.LOCK_S", 0.01)
    monkeypatch.setattr("fusefs.mount.arrival.run_ns", lambda thread: looks.append(thread) or ran.get(thread))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cache.run)
        await until(lambda: THREAD in looks)
        ran[THREAD] += runs
        with cache.names._busy.during(1) if answer is listed else nullcontext():
            await cache.forget([1])
        nursery.cancel_scope.cancel()
    assert kernel.names == ([b"n"] if runs == (answer is revalidated) else []), "one by one, or all at once"


async def test_thousands_that_wait_are_looked_at_in_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[int] = []
    threads = dict.fromkeys(range(1, 2001), 500)
    monkeypatch.setattr("fusefs.mount.arrival.run_ns", lambda thread: looks.append(thread) or threads.get(thread))
    answered = Answered()
    for thread in threads:
        answered.sent(thread, thread)
    looks.clear()
    assert answered.late() == set(threads)
    assert len(looks) < 1000
    assert not await answered.have_run(set(threads), 0.02)
    for thread in range(1001, 2001):
        del threads[thread]
    assert [answered.late() for _ in range(4)][-1] == set(threads)


async def test_no_recall_waits_for_replies_that_were_sent_after_it_began(
    leased: Leased, kernel: Kernel, ran: dict[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program that computes between its looks at other files of the directory has one on its way at any time."""
    monkeypatch.setattr("fusefs.mount.entries.rests", lambda thread: False)
    cache, _ = made(leased, 3)
    cache.names.name_s(1, b"n", 5, THREAD)

    async def look_at_others() -> None:
        while True:
            await trio.sleep(PROOF_S / 10)
            leased.now_s += 1e-6
            ran[THREAD] += 1
            assert cache.names.name_s(1, b"other", 6, THREAD)

    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(look_at_others)
            await cache.forget([5])
            nursery.cancel_scope.cancel()
    assert kernel.names == [b"n"]
