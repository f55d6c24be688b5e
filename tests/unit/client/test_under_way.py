"""What is on its way into the log, or comes again, harms nobody who has asked in the meantime."""

from __future__ import annotations

import itertools

import pytest
import trio

from fusefs.client.volume import Volume
from metadata import api
from node.wire.types import ROOT_INO

from .test_again import written_where_another_looks
from .test_leases import Call, Truth, with_two_mounts
from .test_revealing import FILE, Stranger


def test_a_batch_that_comes_again_gives_back_no_later_lease() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1.0
        serve, calls = truth.serve, []
        truth.serve = lambda call: (calls.append(call), serve(call))
        handle, attr = await written_where_another_looks(first, second)
        await first.flush(handle)
        await first.release(handle)
        await trio.sleep(1.0)
        (giving,) = [call for call in calls if getattr(call.request, "gives", ())]
        await first.getattr(attr.ino)
        assert first.leased.alone(attr.ino)
        serve(Call(giving.request, giving.peer))  # an earlier try, by a connection that was given up
        await trio.sleep(1.0)
        await second.setattr(attr.ino, size=3)
        assert (await first.getattr(attr.ino)).size == 3

    with_two_mounts(scene)


def test_what_is_removed_and_not_held_is_not_changed_here() -> None:
    """It ends when the last of the others lets go, and nobody is asked before."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        other = Stranger(truth, 7)
        ino = await other.make(ROOT_INO, b"x")
        await other.submit(api.Remove(ROOT_INO, b"x", directory=True)).done.wait()
        await trio.sleep(8.0)
        assert not any(truth.world.machine.orphans_of(one._session.id) for one in (first, second))
        await first.getattr(ino)
        await first.setattr(ino, mode=0o700)
        other.submit(api.Release((ino,)))
        await trio.sleep(2.0)
        assert not first.times_lost

    with_two_mounts(scene)


@pytest.mark.parametrize("moves", [False, True])
def test_who_waits_for_what_a_name_means_is_not_overtaken_for_ever(moves: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        async def apply_one(term: int) -> None:
            await trio.sleep(0.2)
            data, done = truth.node.proposals.popleft()
            done(truth.apply(data), None)

        async def make(maker: Stranger, parent: int) -> None:
            for number in itertools.count():
                await maker.make(parent, b"%d-%d" % (maker.id, number), FILE)

        asking, *makers = [Stranger(truth, number) for number in range(7, 12)]
        one, two, quiet = [await asking.make(ROOT_INO, name) for name in (b"one", b"two", b"quiet")]
        await asking.make(one, b"f", FILE)
        await first.getattr(quiet)
        assert truth.leasing.table.others_own(asking.id)
        truth.node.apply_one = apply_one
        for maker, parent in zip(makers, (one, two, one, two)):
            truth.nursery.start_soon(make, maker, parent)
            await trio.sleep(0.05)
        with trio.fail_after(1.0):
            await asking.submit(api.Rename(one, b"f", two, b"f") if moves else api.Remove(one, b"f")).done.wait()

    with_two_mounts(scene)
