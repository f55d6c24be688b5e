"""A listing of files that other mounts never stop changing is answered all the same."""

from __future__ import annotations

import math
from itertools import count

import pytest
import trio

from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from metadata.sharing.precedence import HOLD_S, Precedence
from node.wire.types import ROOT_INO

from .test_leases import Link, Truth, names_of, with_two_mounts

pytestmark = pytest.mark.usefixtures("quick_line")

FILES = 12
PATIENCE_S = 0.1  # a hundred messages one after the other


async def busy_files(truth: Truth) -> None:
    """Each has a mount of its own."""

    async def change(volume: Volume, ino: int) -> None:
        for number in count():
            await volume.setattr(ino, size=number % 2)
            await trio.sleep(0.001 * truth.rng.random())

    truth.leasing.table._cool_s = 1.0
    files = {}
    for number in range(FILES):
        truth.links.append(Link(truth, len(truth.links)))
        volume = await truth.links[-1].mount(ClientOptions())
        files[volume] = (await volume.mknod(ROOT_INO, b"%d" % number, 0o100644, 0, 0, 0)).ino
    await trio.sleep(2.0)
    for volume, ino in files.items():
        truth.nursery.start_soon(change, volume, ino)


@pytest.mark.parametrize("precedence", [True, False])
def test_a_listing_is_not_overtaken_for_ever(precedence: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not precedence:
        monkeypatch.setattr(Precedence, "give", lambda *_: None)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await busy_files(truth)
        with trio.move_on_after(PATIENCE_S) as patience:
            for _ in range(5):
                assert len(await names_of(second)) == FILES
                await trio.sleep(0.01)
                patience.deadline = trio.current_time() + PATIENCE_S
        assert patience.cancelled_caught != precedence
        if precedence:
            assert truth.leasing.table.precedence.count and not truth.leasing.table.precedence
            applied = truth.world.machine.applied
            await trio.sleep(PATIENCE_S / 4)
            assert truth.world.machine.applied > applied, "those who have waited for it go on"

    with_two_mounts(scene)


def test_a_change_does_not_wait_for_ever_for_questions_that_overlap() -> None:
    async def ask(precedence: Precedence) -> None:
        for question in count():
            precedence.give(question, [ROOT_INO], trio.current_time())
            for fire in precedence.end(question - 1):
                fire()
            await trio.sleep(PATIENCE_S)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await names_of(first)
        truth.nursery.start_soon(ask, truth.leasing.table.precedence)
        began_s = trio.current_time()
        await second.mknod(ROOT_INO, b"new", 0o100644, 0, 0, 0)
        assert PATIENCE_S <= trio.current_time() - began_s < 2 * PATIENCE_S

    with_two_mounts(scene)


def test_changes_of_its_inodes_wait_until_a_question_is_answered() -> None:
    precedence, fired = Precedence(), []
    precedence.give("listing", [1, 2], 0.0)
    precedence.give("listing", [3], 0.1)
    assert precedence.covers([1]) and precedence.covers([3, 4]) and not precedence.covers([4])
    precedence.wait([2], lambda: fired.append(1))
    assert not precedence.end("another")
    (fire,) = precedence.end("listing")
    assert not fired and not precedence, "it gets its leases first"
    fire()
    assert fired == [1]


def test_they_do_not_wait_for_long_with_a_question_that_waits_for_a_stopped_mount() -> None:
    precedence, fired = Precedence(), []
    precedence.give("listing", [1], 0.0)
    precedence.wait([1], lambda: fired.append(1))
    precedence.lapse(math.nextafter(HOLD_S, 0))
    assert not fired
    precedence.lapse(HOLD_S)
    assert fired == [1] and not precedence
