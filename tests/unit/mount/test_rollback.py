"""The kernel's own truncation after a direct write has failed, and the parts of an asynchronous append."""

from __future__ import annotations

import os
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import pytest
import trio

from fusefs.mount import rollback
from fusefs.mount.appends import Appends
from fusefs.mount.sizes import Sizes
from node.wire.errors import Code, FsError
from tests.unit.client.world import World, own_directory


@pytest.mark.parametrize("alone", [True, False])
@pytest.mark.parametrize(("at", "believed", "ours"), [(4, 4, True), (2, 4, True), (100, 4, True), (100, 2, False)])
async def test_only_the_write_itself_is_taken_back(
    alone: bool, at: int, believed: int, ours: bool, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async def writes(thread: int) -> str:
        return "18"

    monkeypatch.setattr(rollback, "_system_call", writes)
    async with World(alone=alone).mount() as volume:
        handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"head")
        rollbacks = rollback.Rollbacks(volume)
        rollbacks.failed(handle, Code.NO_SPACE)
        assert not await rollbacks.cuts(handle, 1, 4, Sizes())
        rollbacks.failed(handle, Code.NO_SPACE)
        rollbacks.wrote(handle, at, at + await volume.write(handle, at, b"tail"))
        with nullcontext() if alone and ours else pytest.raises(FsError, match="NO_SPACE"):
            assert await rollbacks.cuts(handle, 1, believed, Sizes())
        assert await rollbacks.cuts(handle, 1, 0, Sizes()), "once"


@pytest.mark.parametrize("failing", [None, 2])
async def test_parts_of_an_append_keep_their_order(failing: int | None, autojump_clock: object) -> None:
    appends, made = Appends(), list[int]()
    handle: Any = object()

    async def append(number: int) -> int:
        await trio.sleep(10 - number)
        if number == failing:
            raise FsError(Code.NO_SPACE)
        made.append(number)
        return 1

    async def part(number: int) -> None:
        await trio.sleep(number / 10)
        with suppress(FsError):
            await appends.in_turn(handle, partial(append, number))

    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(part, number)
    assert made == list(range(failing or 5)) and handle not in appends
