"""Who was busy with an inode has it back at once after a look; and who looks gets his answer all the same."""

from __future__ import annotations

import os

import pytest
import trio

from fusefs.client.facts import BUSY
from fusefs.client.volume import Volume
from metadata.sharing.cooling import Cooling
from node.wire.types import ROOT_INO

from .test_again import missing
from .test_leases import Truth, change_here, with_two_mounts

pytestmark = pytest.mark.usefixtures("quick_line")

A, B = 1, 2
INO = 7


@pytest.mark.parametrize("writes", [1, BUSY])
def test_a_log_that_somebody_polls(writes: int) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1.0
        handle, attr = await first.create(ROOT_INO, b"log", 0o644, os.O_WRONLY | os.O_APPEND, 0, 0)
        await second.getattr(attr.ino)
        size = await first.write(handle, 0, b"nobody looks at this\n")
        await trio.sleep(1.0)
        for _ in range(3):
            for _ in range(1 + writes):  # the first one asks the other mount back
                size += await first.write(handle, size, b"line\n")
            alone = first.leased.alone(attr.ino)
            assert (await second.getattr(attr.ino)).size == size
        assert alone == (writes == BUSY)

    with_two_mounts(scene)


def test_names_count_like_writes() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1.0
        await change_here(first, b"first")
        for turn in range(3):
            for number in range(2 + BUSY):
                await missing(first, name := b"%d-%d" % (turn, number))  # as the kernel asks first
                await first.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)
            assert first.leased.alone(ROOT_INO)
            await second.getattr(ROOT_INO)

    with_two_mounts(scene)


def test_nobody_is_spared_who_was_asked_back_for_a_change() -> None:
    cooling = Cooling()
    cooling.begin([INO], 1.0, 0.0, taker=B)
    cooling.spare([INO], A)
    assert cooling.bars(INO, A, 0.5)


def test_who_was_asked_back_for_a_look_is_spared_and_nobody_else() -> None:
    cooling = Cooling()
    cooling.begin([INO], 1.0, 0.0, taker=B, looked=True)
    cooling.spare([INO], A)
    assert not cooling.bars(INO, A, 0.5) and cooling.bars(INO, B, 0.5)
