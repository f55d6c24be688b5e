"""What is remembered of how sources have answered."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from node.wire.errors import Code, FsError
from node.wire.limits import SYNC_REMEMBERED_TIMES
from storage import api
from storage.server.sources import Sources


async def test_a_slow_pull_is_forgotten_in_time(autojump_clock: object) -> None:
    sources = Sources()
    with sources.calling(1, api.Get, "a"):
        await trio.sleep(4)
    await trio.sleep(4 * SYNC_REMEMBERED_TIMES - 1)
    assert (sources.pull_s(1), sources.pull_s(2)) == (4, 0)
    await trio.sleep(2)
    assert sources.pull_s(1) == 0


async def test_after_a_time_out_one_caller_tries_until_there_is_an_answer(autojump_clock: object) -> None:
    sources = Sources()
    with suppress(FsError), sources.calling(1, api.Get, "a"):
        await trio.sleep(15)
        raise FsError(Code.TIMEOUT)
    with trio.move_on_after(1), sources.calling(1, api.Get, "replaced"):
        await trio.sleep_forever()
    with sources.calling(1, api.Get, "b"):
        with sources.calling(1, api.ListGroup, "c"), sources.calling(2, api.Get, "c"):
            pass
        with pytest.raises(FsError), sources.calling(1, api.Get, "c"):
            pass
        with sources.calling(1, api.Get, "b"):
            await trio.sleep(40)
        with sources.calling(1, api.Get, "c"):
            pass
