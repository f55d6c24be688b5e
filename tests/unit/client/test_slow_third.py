"""Three mounts: the second has a file recalled, the first brings mapped pages for that, and the third is slow to
forget. The service answers what is brought at once, so nothing that a program waits for may end with that."""

from __future__ import annotations

import os
from collections.abc import Collection
from functools import partial

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from metadata.server.locking import LockNotices
from metadata.state.machine import Outcome

from .test_leases import Link, Truth, with_two_mounts
from .test_locking import lock, unlock
from .test_recalls import Slow
from .test_shared_writes import looked_at, recalled


class Slower(Slow):
    """One that shows what it has for five seconds after a recall."""

    async def forget(self, inos: Collection[int]) -> None:
        self.at_work += 1
        await trio.sleep(5.0)
        self.at_work -= 1


class Pushing(Truth):
    """A leader that tells who has come to his turn."""

    def apply(self, data: bytes) -> Outcome:
        outcome = super().apply(data)
        LockNotices(self.leasing.push).applied(outcome)
        return outcome


async def another(truth: Truth, ino: int, options: ClientOptions) -> tuple[Volume, Handle]:
    """One more mount, which has read the file."""
    truth.links.append(Link(truth, len(truth.links)))
    volume = await truth.links[-1].mount(options)
    handle = await volume.open(ino, os.O_RDWR)
    assert bytes(await volume.read(handle, 0, 5)) == b"old"
    return volume, handle


@pytest.mark.parametrize("change", ["cut", "mode"])
def test_a_change_behind_pages_for_a_recall_returns_when_all_have_forgotten(change: str) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, _ = await looked_at(truth, first, second)
        assert bytes(await first.read(handle, 0, 5)) == b"old"
        third, theirs = await another(truth, handle.ino, ClientOptions())
        first.caches(Slow())
        third.caches(kernel := Slower())
        async with recalled(first, second, handle.ino):
            await first.write(handle, 0, b"new", paged=True)
            assert handle.file.late
            await (first.setattr(handle.ino, size=1) if change == "cut" else first.setattr(handle.ino, mode=0o400))
            assert not kernel.at_work, "the third mount still shows what was before"
        assert bytes(await third.read(theirs, 0, 5)) == (b"n" if change == "cut" else b"new")

    with_two_mounts(scene)


def test_a_change_behind_pages_for_a_recall_does_not_keep_the_other_pages_out() -> None:
    """They would come after the acknowledgement, and over what others have written since."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs = await looked_at(truth, first, second)
        assert bytes(await first.read(handle, 0, 5)) == b"old"
        first.caches(Slow())
        async with recalled(first, second, handle.ino), trio.open_nursery() as nursery:
            await first.write(handle, 0, b"new", paged=True)
            nursery.start_soon(partial(first.setattr, handle.ino, mode=0o400))
            await trio.sleep(0.8)
            assert first._session.recalls.giving(handle.ino)
            await first.write(handle, 3, b"!", paged=True)
            await second.write(theirs, 0, b"later")
        await first.fsync(handle)
        assert bytes(await second.read(theirs, 0, 5)) == b"later"

    with_two_mounts(scene)


def test_pages_that_a_full_disk_refuses_can_be_cut_off() -> None:
    """They have come when all leases were gone, so no recall gives them up."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.world.log_data = False
        handle, theirs = await looked_at(truth, first, second)
        await first._session.renew()
        first.caches(Slow())
        truth.world.store.full = True
        truth.elect()
        truth.nursery.start_soon(first._session.renew)
        while not first._session.recalls.giving_all:  # noqa: ASYNC110
            await trio.sleep(0.001)
        await first.write(handle, 0, b"new", paged=True)
        await trio.sleep(30)
        assert handle.file.late and handle.file.dirty
        await first.setattr(handle.ino, size=0)
        assert not handle.file.dirty and not bytes(await second.read(theirs, 0, 5))

    with_two_mounts(scene)


@pytest.mark.parametrize("brought", [False, True])
@pytest.mark.parametrize("closes", [False, True])
def test_who_gets_a_lock_has_forgotten_what_was_before_the_writes_of_its_holder(closes: bool, brought: bool) -> None:
    """With ``writes=close`` these go along with the pages. The service tells a waiter of his turn without delay."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = (await looked_at(truth, first, second))[0].ino
        holder, handle = await another(truth, ino, ClientOptions(write_through=False))
        third, theirs = await another(truth, ino, ClientOptions())

        async def wait() -> None:
            await lock(third, theirs, wait=trio.CancelScope())
            assert not kernel.at_work, "it has the lock, and still shows what was before"
            assert bytes(await third.read(theirs, 0, 5)) == b"new!"

        reading = await holder.open(ino, os.O_RDONLY)  # to close any descriptor ends the locks of a process
        await lock(holder, handle)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            while not third.locking.statistics()["waits"]:  # noqa: ASYNC110
                await trio.sleep(0.001)
            for volume, opened in ((holder, handle), (third, theirs)):
                await volume.read(opened, 0, 5)
            holder.caches(Slow())
            third.caches(kernel := Slower())
            await holder.write(handle, 0, b"new")
            async with recalled(holder, second, ino):
                await holder.write(handle, 3, b"!", paged=True)
                while brought and not handle.file.idle_data:  # noqa: ASYNC110
                    await trio.sleep(0.001)
                await (holder.flush(reading, 1) if closes else unlock(holder, handle))

    with_two_mounts(scene, Pushing)
