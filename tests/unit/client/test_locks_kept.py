"""A lock does not end by what was done before it was granted, or by others."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial

import pytest
import trio
import trio.testing

from fusefs.client.locking import AGAIN_S, END
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import LOCK_REQUESTS_MAX
from node.wire.types import ROOT_INO
from storage import api as storage

from .test_locking import both, lock, unlock
from .world import Gate, World, always, contents, own_directory, submits


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("flock", [False, True])
async def test_a_late_release_leaves_the_lock_of_a_description_with_the_same_number(
    flock: bool, alone: bool, autojump_clock: object
) -> None:
    """The owner is the address of the kernel's struct file, which is used again before RELEASE need have been sent."""
    world = World(alone=alone)
    async with world.mount() as volume:
        old, attr = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        await lock(volume, old, 1, flock=flock)
        await volume.flush(old, 50)
        new, other = await volume.open(attr.ino, os.O_RDWR), await volume.open(attr.ino, os.O_RDWR)
        await lock(volume, new, 1, flock=flock)
        await volume.release(old)
        with pytest.raises(FsError, match="LOCKED"):
            await lock(volume, other, 2, flock=flock)
        await volume.release(new)
        await lock(volume, other, 2, flock=flock)


async def test_a_late_release_leaves_what_the_process_got_after_its_close(autojump_clock: object) -> None:
    """One thread closes a descriptor, which a child has too, while another one waits through another descriptor."""
    world = World()
    async with world.mount() as first, world.mount() as second:
        old, two = await both(world, first, second)
        new = await first.open(old.ino, os.O_RDWR)
        await lock(first, old, high=9)
        await lock(second, two, low=10)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(lock, first, new, low=10, wait=trio.CancelScope()))
            await trio.sleep(0.1)
            await first.flush(old, 1)
            await unlock(second, two)
        await first.flush(old, 2)  # the child ends
        await first.release(old)
        with pytest.raises(FsError, match="LOCKED"):
            await lock(second, two, low=10)


async def test_a_close_that_is_told_late_leaves_what_a_waiter_got_since(autojump_clock: object) -> None:
    got: list[bool] = []

    async def waits() -> None:
        with suppress(FsError):
            await lock(first, new, wait=trio.CancelScope())
            got.append(True)

    world = World()
    async with world.mount(request_timeout_s=4.0) as first, world.mount() as second:
        old, two = await both(world, first, second)
        new = await first.open(old.ino, os.O_RDWR)
        await lock(second, two)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(waits)
            await trio.sleep(0.1)
            world.store.before.append(away := Gate(lambda request: isinstance(request, storage.Put)))
            await first.write(old, 0, b"x" * 200_000)
            with pytest.raises(FsError):
                await first.flush(old, 1)
            await unlock(second, two)
        away.opened.set()
        await trio.sleep(20)
        assert (await second.locking.get(two, 1, flock=False, low=0, high=END, exclusive=True)).taken == bool(got)


async def test_a_table_that_grows_by_grants_can_still_be_handed_over(autojump_clock: object) -> None:
    """Each who waited for the middle of his shared range has three locks when his turn has come."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        await lock(volume, handle, 1, exclusive=False)
        async with trio.open_nursery() as nursery:
            for owner in range(2, 45):
                at = 10 * owner
                await lock(volume, handle, owner, low=at, high=at + 2, exclusive=False)
                wait = trio.CancelScope()
                nursery.start_soon(partial(lock, volume, handle, owner, low=at + 1, high=at + 1, wait=wait))
            await trio.testing.wait_all_tasks_blocked()
            await unlock(volume, handle, 1)
        volume.locking.hand_over()
        await trio.sleep(5)
        with pytest.raises(FsError, match="LOCKED"):
            await lock(volume, handle, 99)


@pytest.mark.parametrize("alone", [False, True])
async def test_a_late_release_ends_the_ranges_of_its_own_description(alone: bool, autojump_clock: object) -> None:
    world = World(alone=alone)
    async with world.mount() as volume:
        old, attr = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        await lock(volume, old, 1, high=9)
        await volume.flush(old, 50)
        new, other = await volume.open(attr.ino, os.O_RDWR), await volume.open(attr.ino, os.O_RDWR)
        await lock(volume, new, 1, low=20, high=29)
        await volume.release(old)
        await lock(volume, other, 2, high=9)
        with pytest.raises(FsError, match="LOCKED"):
            await lock(volume, other, 2, low=20, high=29)


async def test_who_has_just_got_his_turn_here_makes_no_table_go_to_the_service(autojump_clock: object) -> None:
    """Programs that queue for a range, as tdb's do: the next one asks before the last one has heard of his turn."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        await lock(volume, handle, 1)

        async def in_turn(owner: int) -> None:
            await lock(volume, handle, owner, wait=trio.CancelScope())
            await unlock(volume, handle, owner)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(in_turn, 2)
            await trio.testing.wait_all_tasks_blocked()
            await unlock(volume, handle, 1)
            await in_turn(1)
        assert volume.locking.statistics()["handed_over"] == 0


async def test_who_converts_his_flock_has_committed_what_he_wrote_under_it(autojump_clock: object) -> None:
    """The shared lock goes also where the exclusive one is not to be had."""
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one, flock=True, exclusive=False)
        await lock(second, two, flock=True, exclusive=False)
        await first.write(one, 0, b"earlier")
        with pytest.raises(FsError, match="LOCKED"):
            await lock(first, one, flock=True)
        await lock(second, two, flock=True)
        await second.write(two, 0, b"the last")
        await unlock(second, two, flock=True)
        await first.flush(one, 1)
        assert await contents(second, two.ino) == b"the last"


async def test_a_wait_that_its_owner_has_withdrawn_meanwhile_is_not_told_again(autojump_clock: object) -> None:
    """His other threads have all places, and the task that tells of it comes to its turn with nothing left to tell."""
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        world.member.before.append(always(api.Submit, Code.TIMEOUT))
        with pytest.raises(FsError):
            await lock(volume, handle, wait=trio.CancelScope())
        world.member.before[:] = [slow := Gate(submits(api.Lock))]
        async with trio.open_nursery() as nursery:
            for at in range(LOCK_REQUESTS_MAX):
                nursery.start_soon(partial(lock, volume, handle, low=at, high=at))
            await trio.sleep(AGAIN_S + 0.1)
            slow.opened.set()
        await trio.sleep(AGAIN_S)
        await unlock(volume, handle)
