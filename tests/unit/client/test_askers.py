"""Which waits end when a program is killed, and which do not."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from fusefs.client.askers import LOOK_S, Askers, Killed, killable, see_through

THREAD, OTHER = 7, 8
LONG_S = 100 * LOOK_S


@pytest.fixture
async def askers(nursery: trio.Nursery) -> Askers:
    made = Askers(killed=lambda thread: thread == THREAD)
    nursery.start_soon(made.run)
    return made


async def wait(for_s: float = LONG_S) -> None:
    with killable():
        await trio.sleep(for_s)


async def killed_after_s(waiting: Callable[[], Awaitable[None]]) -> float:
    began_s = trio.current_time()
    with pytest.raises(Killed):
        await waiting()
    return trio.current_time() - began_s


async def test_a_long_wait_ends_and_the_next_one_at_once(askers: Askers, autojump_clock: object) -> None:
    askers.serves(THREAD)
    assert LOOK_S <= await killed_after_s(wait) <= 2 * LOOK_S
    await trio.sleep(LONG_S)
    assert await killed_after_s(wait) == 0


async def test_short_waits_are_left_alone(askers: Askers, autojump_clock: object) -> None:
    """So a program that is killed on a cluster that works leaves what it would on a disk."""
    askers.serves(THREAD)
    for _ in range(100):
        await wait(0.9 * LOOK_S)


async def test_a_worker_serves_one_request_after_the_other(askers: Askers, autojump_clock: object) -> None:
    askers.serves(THREAD)
    see_through()
    await wait()
    askers.serves(THREAD)
    await killed_after_s(wait)
    for thread in (OTHER, 0):
        askers.serves(thread)
        await wait()


async def test_tasks_that_were_started_for_a_request_go_on(askers: Askers, autojump_clock: object) -> None:
    askers.serves(THREAD)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)


async def test_a_wait_within_a_wait(askers: Askers, autojump_clock: object) -> None:
    async def twice() -> None:
        with killable():
            await wait()

    askers.serves(THREAD)
    await killed_after_s(twice)
