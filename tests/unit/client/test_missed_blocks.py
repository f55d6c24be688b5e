"""A read that has missed a block looks again, and the file is being written by then."""

from __future__ import annotations

import os
from typing import Any

import pytest
import trio

from fusefs.client.closing import Closing
from fusefs.client.reader import Reader
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError

from .test_giving_back import lose, made, never
from .test_leases import Truth, with_two_mounts


def test_it_is_not_shown_an_append_where_that_was_believed_to_land(monkeypatch: pytest.MonkeyPatch) -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        await first.write(one, 0, b"old")
        await first.fsync(one)
        two = await second.open(one.ino, os.O_RDWR)

        async def miss(*_: Any) -> None:
            monkeypatch.undo()
            await first.write(one, 0, b"new")
            await first.fsync(one)
            until_s = trio.current_time() + 2
            lose(truth.links[1], lambda sent: isinstance(sent, api.Submit) and trio.current_time() < until_s, never)
            truth.nursery.start_soon(lambda: second.write(two, 0, b"end", flags=os.O_APPEND))
            await trio.sleep(0.5)
            raise FsError(Code.IO, "no server has it")

        monkeypatch.setattr(Reader, "_gather", miss)
        assert bytes(await second.read(two, 0, 3)) == b"new"

    with_two_mounts(play)


def test_it_hears_of_a_lost_block_at_once_beside_who_writes_on_and_on(monkeypatch: pytest.MonkeyPatch) -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        await first.write(one, 0, b"old")
        await first.fsync(one)
        two = await second.open(one.ino, os.O_RDWR)
        call = truth.links[1].call

        async def slowly(*arguments: Any, timeout_s: float) -> Any:
            await trio.sleep(0.05)
            return await call(*arguments, timeout_s=timeout_s)

        async def write() -> None:
            while True:
                await second.write(two, 100, b"more")

        async def miss(*_: Any) -> None:
            await trio.sleep(0.02)
            raise FsError(Code.IO, "no server has it")

        truth.links[1].call = slowly
        monkeypatch.setattr(Reader, "_gather", miss)
        monkeypatch.setattr(Closing, "owned", lambda *_: False)  # as where others keep looking at it
        truth.nursery.start_soon(write)
        with trio.fail_after(5), pytest.raises(FsError, match="no server has it"):
            await second.read(two, 0, 3)

    with_two_mounts(play)
