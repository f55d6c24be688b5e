"""A lock does not end by what was done before it was granted, or by others."""

from __future__ import annotations

import os
from contextlib import nullcontext, suppress
from functools import partial

import pytest
import trio
import trio.testing

from fusefs.client.locking import AGAIN_S, END
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import LOCK_ASK_S, LOCK_REQUESTS_MAX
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


async def test_an_unlock_beside_a_wait_does_not_have_its_owner_forgotten(autojump_clock: object) -> None:
    """His close would leave what he has waited for."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        await lock(volume, handle, 2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(lock, volume, handle, high=9, wait=trio.CancelScope()))
            await trio.testing.wait_all_tasks_blocked()
            if not volume.locking.at_once(handle, 1, flock=False, low=0, high=END, exclusive=None, pid=7):
                await unlock(volume, handle)
            await unlock(volume, handle, 2)
        await volume.flush(handle, 1)
        await lock(volume, handle, 2)


async def test_a_waiter_whose_questions_fail_goes_on_waiting(autojump_clock: object) -> None:
    world = World()
    async with world.mount(request_timeout_s=1.0) as first, world.mount() as second, trio.open_nursery() as nursery:
        one, two = await both(world, first, second)
        await lock(second, two)
        nursery.start_soon(partial(lock, first, one, wait=trio.CancelScope()))
        await trio.sleep(0.1)
        world.member.before.append(always(api.Read, Code.TIMEOUT))
        await trio.sleep(2 * LOCK_ASK_S)
        assert first.locking.statistics()["asked"] and first.locking.statistics()["waiting"]
        world.member.before.clear()
        await unlock(second, two)


@pytest.mark.parametrize("ends", [False, True])
async def test_a_lock_that_is_gone_before_its_waiter_has_heard_of_it(ends: bool, autojump_clock: object) -> None:
    """Another thread of his has given it up, which is no error; or his session has ended."""
    world = World()  # which pushes nothing
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(second, two)

        async def wait() -> None:
            with pytest.raises(FsError, match="^IO") if ends else nullcontext():
                await lock(first, one, wait=trio.CancelScope())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(0.1)
            await unlock(second, two)
            await unlock(first, one)
            await lock(second, two)
            if ends:
                world.member.before.append(Gate(lambda request: isinstance(request, api.RenewSession)))
                world.expire(1)


async def test_a_wait_that_was_left_is_withdrawn_however_often_that_fails(autojump_clock: object) -> None:
    world = World()
    async with world.mount(request_timeout_s=1.0) as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(second, two)
        world.member.after.append(always(api.Submit, Code.TIMEOUT))
        with pytest.raises(FsError):
            await lock(first, one, wait=trio.CancelScope())
        world.member.after.clear()
        world.member.before.append(always(api.Submit, Code.TIMEOUT))
        await trio.sleep(5 * AGAIN_S)
        world.member.before.clear()
        await trio.sleep(5 * AGAIN_S)
        await unlock(second, two)
        await lock(second, two)


async def test_a_probe_does_not_find_the_lock_of_what_is_closed() -> None:
    world = World()
    async with world.mount() as volume, trio.open_nursery() as nursery:
        closed, other = await both(world, volume, volume)
        await lock(volume, closed)
        world.member.before.append(slow := Gate(submits(api.Unlock)))
        nursery.start_soon(volume.release, closed)
        await slow.reached.wait()

        async def probe() -> None:
            assert not (await volume.locking.get(other, 2, flock=False, low=0, high=END, exclusive=True)).taken

        nursery.start_soon(probe)
        await trio.testing.wait_all_tasks_blocked()
        slow.opened.set()


async def test_a_late_refusal_does_not_have_a_lock_forgotten_that_was_granted_since() -> None:
    """Its unlock would not be sent."""
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(second, two, low=10)
        world.member.after.append(answer := Gate(submits(api.Lock)))

        async def refused() -> None:
            with pytest.raises(FsError, match="LOCKED"):
                await lock(first, one, low=10)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(refused)
            await answer.reached.wait()
            world.member.after.clear()
            await lock(first, one, high=9)
            answer.opened.set()
        await unlock(first, one)
        await lock(second, two)


async def test_an_exclusive_lock_that_a_shared_one_has_overtaken_is_known_as_such() -> None:
    """Else shared locks of others might be granted here beside it."""
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        world.member.before.append(slow := Gate(submits(api.Lock)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lock, volume, handle)
            await slow.reached.wait()
            world.member.before.clear()
            await lock(volume, handle, exclusive=False)
            slow.opened.set()
        assert volume.locking._owners[handle.ino][False, 1].excludes


async def test_a_circle_is_found_that_leads_over_files_here_and_at_the_service(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        directory = await own_directory(volume)
        one, two = [(await volume.create(directory, name, 0o644, os.O_RDWR, 0, 0))[0] for name in (b"f", b"g")]
        await lock(volume, one, 1)
        await lock(volume, two, 2)
        nursery.start_soon(partial(lock, volume, two, 1, wait=trio.CancelScope()))
        await trio.testing.wait_all_tasks_blocked()
        volume.locking.hand_over((one.ino,))
        assert volume.locking.statistics()["files_here"] == 1
        with trio.fail_after(1), pytest.raises(FsError, match="DEADLOCK"):
            await lock(volume, one, 2, wait=trio.CancelScope())
        await unlock(volume, two, 2)


async def test_all_who_wait_for_ranges_go_to_the_service_together(autojump_clock: object) -> None:
    """Another mount may close a circle over them."""
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        directory = await own_directory(volume)
        handles = [(await volume.create(directory, name, 0o644, os.O_RDWR, 0, 0))[0] for name in (b"f", b"g")]
        for handle in handles:
            await lock(volume, handle, 1)
            nursery.start_soon(partial(lock, volume, handle, 2, wait=trio.CancelScope()))
        await trio.testing.wait_all_tasks_blocked()
        volume.locking.hand_over((handles[0].ino,))
        assert volume.locking.statistics()["handed_over"] == 2
        for handle in handles:
            await unlock(volume, handle, 1)


@pytest.mark.parametrize("here", [False, True])
async def test_bytes_stay_behind_an_unlock_only_where_file_and_locks_are_both_ours(here: bool) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        await lock(volume, handle)
        if not here:
            volume.locking.hand_over()
        await volume.syncfs()
        await volume.write(handle, 0, b"written")
        assert handle.file.exclusive
        handle.file.exclusive = not here
        assert not volume.locking.at_once(handle, 1, flock=False, low=0, high=END, exclusive=None, pid=7)
        await unlock(volume, handle)
        assert handle.file.idle_data


@pytest.mark.parametrize("closes", [False, True])
async def test_a_lock_stays_while_others_may_show_what_was_before(closes: bool, autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await lock(volume, handle)
        handle.file.late_writes += 1
        if closes:
            await volume.locking.closed(handle, 1, trio.current_time(), flushed=False)
            await trio.sleep(2 * AGAIN_S)
        else:
            await unlock(volume, handle)
        assert world.ops(api.Unlock) and not handle.file.unshown
