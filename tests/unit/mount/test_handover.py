"""Pages that an old kernel has queued are waited for, although it says that they are gone."""

from __future__ import annotations

import os
from unittest import mock

import pytest
import trio

from fusefs.mount.handover import AHEAD_MAX, BACKGROUND_MAX, Handover
from fusefs.mount.mapped import Mappable
from node.wire.errors import FsError

INO, TIMEOUT_S = 7, 0.5


class Kernel:
    def __init__(self, release: str = "6.1.0-28-amd64") -> None:
        self.idle, self.answered, self.mappable = True, 0, Mappable()
        self.mappable.opened(mock.Mock(ino=INO, flags=os.O_RDWR), 1)
        with mock.patch("os.uname", return_value=mock.Mock(release=release)):
            self.handover = Handover(self.mappable, mock.AsyncMock(), lambda: self.idle, lambda: self.answered)

    async def sends(self, *taken: bool) -> None:
        for one in taken:
            self.handover.comes()
            await trio.sleep(TIMEOUT_S / 2)
            self.handover.came(taken=one)


async def test_for_as_long_as_they_come(nursery: trio.Nursery, autojump_clock: object) -> None:
    kernel = Kernel()
    nursery.start_soon(kernel.sends, *[True] * 6)
    await kernel.handover.everything(TIMEOUT_S)
    assert trio.current_time() >= 3 * TIMEOUT_S


@pytest.mark.parametrize(("release", "waits"), [("6.15.11", True), ("?", True), ("6.16.0-rc7", False), ("7.3", False)])
async def test_a_new_kernel_has_none_left_after_the_drop(
    release: str, waits: bool, nursery: trio.Nursery, autojump_clock: object
) -> None:
    """What comes then was stored later, and programs may go on with that for ever."""
    kernel = Kernel(release)
    nursery.start_soon(kernel.sends, *[True] * 100)
    await kernel.handover.everything(TIMEOUT_S)
    assert (trio.current_time() > TIMEOUT_S) == waits


async def test_one_that_is_refused_is_told(nursery: trio.Nursery, autojump_clock: object) -> None:
    kernel = Kernel()
    nursery.start_soon(kernel.sends, True, False)
    with pytest.raises(FsError, match="IO"):
        await kernel.handover.everything(TIMEOUT_S)


@pytest.mark.parametrize("behind", ["requests", "reads", "a truncation"])
async def test_those_that_may_be_held_up_are_not_vouched_for(behind: str, autojump_clock: object) -> None:
    kernel = Kernel()
    kernel.idle = behind != "requests"
    for _ in range(BACKGROUND_MAX if behind == "reads" else 0):
        kernel.mappable.holds(INO + 1, 0, 1, fills=True)
    with kernel.mappable.truncating(INO, behind == "a truncation"), pytest.raises(FsError, match="TIMEOUT"):
        await kernel.handover.everything(TIMEOUT_S)


async def test_a_mount_that_is_never_idle_comes_to_an_end(autojump_clock: object) -> None:
    kernel = Kernel()
    kernel.idle = False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(kernel.handover.everything, TIMEOUT_S)
        await trio.sleep(TIMEOUT_S / 2)
        for _ in range(BACKGROUND_MAX):
            kernel.mappable.holds(INO, 0, 1, fills=True)
        kernel.answered += AHEAD_MAX + 1
