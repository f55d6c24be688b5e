"""More programs want something of the service than it takes at a time."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from fusefs.client.window import Window
from metadata import api
from node.wire.types import ROOT_INO

from .world import Gate, World, submits

TOUCH = api.SetAttr(ROOT_INO, mode=0o700)


async def test_numbers_are_given_in_the_order_of_coming_and_waiting_for_one_costs_little(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr("fusefs.client.window.RESULT_WINDOW", 4)
    world, crowd, looks, lowest = World(), 100, 0, Window.lowest

    def counted(window: Window) -> int:
        nonlocal looks
        looks += 1
        return lowest(window)

    async def slow(request: Any) -> None:
        await trio.sleep(0.1)

    async with world.mount() as volume, trio.open_nursery() as nursery:
        world.member.before.append(slow)
        monkeypatch.setattr(Window, "lowest", counted)
        for number in range(crowd):
            nursery.start_soon(volume._session.submit, api.SetAttr(ROOT_INO, uid=number))
            await trio.sleep(0.001)
        while len(world.ops(api.SetAttr)) < crowd:  # noqa: ASYNC110
            await trio.sleep(1)
    sent = sorted([(one.sequence, one.ops[0].uid) for one in world.member.requests if submits(api.SetAttr)(one)])
    assert looks < 10 * crowd
    assert [uid for _, uid in sent] == list(range(crowd))


async def test_a_crowd_behind_one_that_waits_leaves_numbers_to_the_journal(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """That one may wait for a mount that waits for this journal."""
    monkeypatch.setattr("fusefs.client.window.RESULT_WINDOW", 32)
    world, waits = World(), Gate(submits(api.SetAttr))
    async with world.mount() as volume, trio.open_nursery() as nursery:
        world.member.before.append(waits)
        for _ in range(40):
            nursery.start_soon(volume._session.submit, TOUCH)
        await trio.sleep(1)
        with trio.move_on_after(1) as bringing:
            await volume._session.submit(api.Release(()), journal=True)
        waits.opened.set()
    assert not bringing.cancelled_caught
