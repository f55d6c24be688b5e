"""Locks of a mount's programs, as the client keeps them: waits, lost messages, lost sessions, closing."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import pytest
import trio
import trio.testing

from fusefs.client.handles import Handle
from fusefs.client.journal import UNIT_OPS
from fusefs.client.locking import END
from fusefs.client.locktables import LockTables
from fusefs.client.volume import Volume
from metadata import api
from metadata.lockset import Held, LockRow
from node.wire.errors import Code, FsError
from node.wire.limits import REQUEST_TIMEOUT_S, SESSION_LEASE_S
from node.wire.types import ROOT_INO
from storage import api as storage

from .world import Gate, World, always, contents, own_directory, submits


async def lock(
    volume: Volume, handle: Handle, owner: int = 1, *, wait: trio.CancelScope | None = None, **more: Any
) -> None:
    options = {"flock": False, "low": 0, "high": END, "exclusive": True, "pid": 7, **more}
    await volume.locking.lock(handle, owner, wait=wait, **options)


async def unlock(volume: Volume, handle: Handle, owner: int = 1, *, flock: bool = False) -> None:
    await volume.locking.unlock(handle, owner, flock=flock, low=0, high=END)


async def both(world: World, first: Volume, second: Volume) -> tuple[Handle, Handle]:
    """One file, open on two mounts."""
    one, attr = await first.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
    return one, await second.open(attr.ino, os.O_RDWR)


async def test_data_written_under_a_lock_is_there_for_the_next_holder() -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        await first.write(one, 0, b"written")
        with pytest.raises(FsError) as caught:
            await lock(second, two)
        assert caught.value.code is Code.LOCKED
        await unlock(first, one)
        await lock(second, two)
        assert await contents(second, two.ino) == b"written"
    world.check()


async def test_a_lost_message_costs_time_and_not_the_turn(autojump_clock: trio.testing.MockClock) -> None:
    world = World()  # which pushes nothing
    async with world.mount() as first, world.mount() as second, trio.open_nursery() as nursery:
        one, two = await both(world, first, second)
        await lock(first, one)
        nursery.start_soon(lambda: lock(second, two, wait=trio.CancelScope()))
        await trio.testing.wait_all_tasks_blocked()
        await unlock(first, one)
        await trio.sleep(5)
        assert (await first.locking.get(one, 1, flock=False, low=0, high=END, exclusive=True)).taken
        assert second.locking.statistics()["waiting"] == 0
    world.check()


async def test_a_crowd_of_waiters_asks_few_at_a_time_and_seldom(autojump_clock: trio.testing.MockClock) -> None:
    world, scopes = World(), [trio.CancelScope() for _ in range(600)]
    under_way = most = 0

    async def slow(request: Any) -> None:
        nonlocal under_way, most
        if any(isinstance(one, (api.Lock, api.CancelLock, api.GetLock)) for one in parts(request)):
            under_way += 1
            most = max(most, under_way)
            await trio.sleep(0.01)
            under_way -= 1

    def parts(request: Any) -> Any:
        return getattr(request, "ops", getattr(request, "queries", ()))

    async def waits(owner: int, scope: trio.CancelScope) -> None:
        with pytest.raises(FsError, match="INTERRUPTED"):
            await lock(second, two, owner, wait=scope, flock=True)

    async with world.mount() as first, world.mount() as second, trio.open_nursery() as nursery:
        one, two = await both(world, first, second)
        await lock(first, one, flock=True)
        world.member.before.append(slow)
        for owner, scope in enumerate(scopes, 1):
            nursery.start_soon(waits, owner, scope)
        await trio.sleep(10)
        asked = second.locking.statistics()["asked"]
        for scope in scopes:
            scope.cancel()
    assert most <= 16 and len(scopes) <= asked <= 10 * 128
    world.check()


@pytest.mark.parametrize(("arrived", "told"), [(True, "TIMEOUT"), (False, "MEMBER_FULL")])
async def test_an_unlock_that_was_made_is_not_told_of_a_full_disk(
    arrived: bool, told: str, autojump_clock: trio.testing.MockClock
) -> None:
    """Who believed that would go on as the holder."""
    world, tries = World(), list[Any]()

    def full_at_the_second_try(request: Any) -> None:
        if submits(api.Unlock)(request):
            tries.append(request)
            if len(tries) == 1 and arrived:
                world.serve(request)
            raise FsError(Code.UNREACHABLE if len(tries) == 1 else Code.MEMBER_FULL, "injected")

    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        world.member.before.append(full_at_the_second_try)
        with pytest.raises(FsError, match=f"^{told}"):
            await unlock(first, one)
        assert (await second.locking.get(two, 1, flock=False, low=0, high=END, exclusive=True)).taken != arrived


async def test_a_message_ends_the_wait_at_once(autojump_clock: trio.testing.MockClock) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second, trio.open_nursery() as nursery:
        one, two = await both(world, first, second)
        await lock(first, one)
        nursery.start_soon(lambda: lock(second, two, wait=trio.CancelScope()))
        await trio.testing.wait_all_tasks_blocked()
        await unlock(first, one)
        second.pushed(1, api.LocksGranted(99, (1,)))  # somebody else's
        (ticket,) = [op.ticket for op in world.ops(api.Lock) if op.ticket]
        second.pushed(1, api.LocksGranted(2, (ticket,)))
        await trio.testing.wait_all_tasks_blocked()
        assert second.locking.statistics()["waiting"] == 0 and second.locking.statistics()["asked"] == 0


async def test_an_interrupted_wait_leaves_nothing(autojump_clock: trio.testing.MockClock) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        scope = trio.CancelScope()
        async with trio.open_nursery() as nursery:

            async def interrupted() -> None:
                with pytest.raises(FsError) as caught:
                    await lock(second, two, wait=scope)
                assert caught.value.code is Code.INTERRUPTED

            nursery.start_soon(interrupted)
            await trio.testing.wait_all_tasks_blocked()
            scope.cancel()
        await unlock(first, one)
        await lock(first, one)
    world.check()


async def test_an_interrupt_that_comes_too_late_changes_nothing(autojump_clock: trio.testing.MockClock) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        scope = trio.CancelScope()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: lock(second, two, wait=scope))
            await trio.testing.wait_all_tasks_blocked()
            await unlock(first, one)  # its turn has come, and nobody has told it
            scope.cancel()
        with pytest.raises(FsError) as caught:
            await lock(first, one)
        assert caught.value.code is Code.LOCKED


async def test_closing_ends_what_a_process_and_a_handle_had() -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        other = await first.open(one.ino, os.O_RDWR)
        await lock(first, one, 5)
        await lock(first, one, 6, flock=True)
        await first.flush(other, 5)
        await lock(second, two)
        with pytest.raises(FsError):
            await lock(second, two, 8, flock=True)
        before = len(world.ops(api.Unlock))
        await first.flush(other, 5)
        assert len(world.ops(api.Unlock)) == before, "who holds nothing pays nothing"
        await first.release(one)
        await lock(second, two, 8, flock=True)
        assert first.locking.statistics()["files"] == 0


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("flock", [False, True])
async def test_a_lock_that_came_after_an_unlock_ends_too(
    flock: bool, alone: bool, autojump_clock: trio.testing.MockClock
) -> None:
    """One thread of a process waits while another one closes the file, or unlocks it."""
    world = World(alone=alone)
    async with world.mount() as volume:
        holder, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        waiter = await volume.open(attr.ino, os.O_RDWR)
        await lock(volume, holder, 1, flock=flock)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: lock(volume, waiter, 2, flock=flock, wait=trio.CancelScope()))
            await trio.testing.wait_all_tasks_blocked()
            await (unlock(volume, waiter, 2, flock=True) if flock else volume.flush(waiter, 2))
            await unlock(volume, holder, 1, flock=flock)
        with pytest.raises(FsError):
            await lock(volume, holder, 1, flock=flock)
        await volume.flush(waiter, 2)
        await volume.release(waiter)
        await lock(volume, holder, 1, flock=flock)
        await volume.release(holder)
        assert volume.locking.statistics()["files"] == 0
    world.check()


async def test_a_lock_waits_for_a_last_close_that_is_under_way() -> None:
    world = World()
    async with world.mount() as volume, trio.open_nursery() as nursery:
        one, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        two = await volume.open(attr.ino, os.O_RDWR)
        await lock(volume, one, 1, flock=True)
        gate = Gate(submits(api.Unlock))
        world.member.before.append(gate)
        nursery.start_soon(volume.release, one)
        await gate.reached.wait()
        nursery.start_soon(lambda: lock(volume, two, 2, flock=True))
        await trio.testing.wait_all_tasks_blocked()
        gate.opened.set()


async def test_a_last_close_that_nobody_heard_of_is_told_again(autojump_clock: trio.testing.MockClock) -> None:
    world = World()
    async with world.mount(request_timeout_s=4.0) as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one, flock=True)
        await lock(first, one)
        silent = Gate(submits(api.Unlock))
        world.member.before.append(silent)
        await first.release(one)
        with pytest.raises(FsError) as caught:
            await lock(second, two, flock=True)
        assert caught.value.code is Code.LOCKED, "it is not known to be closed"
        world.member.before.remove(silent)
        await trio.sleep(10.0)
        await lock(second, two, flock=True)
        await lock(second, two)
        assert first.locking.statistics()["files"] == 0
    world.check()


async def test_closing_takes_one_deadline_where_neither_data_nor_locks_can_be_told(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        world.store.before[:] = [always(storage.Put, Code.UNREACHABLE)]
        world.member.before[:] = [always(api.Submit, Code.UNREACHABLE)]
        await first.write(one, 0, b"written")
        begin = trio.current_time()
        with pytest.raises(FsError):
            await first.flush(one, 1)  # another process has the same descriptor still
        assert trio.current_time() - begin < 1.2 * REQUEST_TIMEOUT_S
        world.store.before.clear()
        world.member.before.clear()
        with trio.fail_after(2 * REQUEST_TIMEOUT_S):
            await lock(second, two, wait=trio.CancelScope())


async def test_a_last_close_that_is_told_late_does_not_take_a_later_lock(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = World()
    async with world.mount(request_timeout_s=4.0) as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        silent = Gate(submits(api.Unlock))
        world.member.before.append(silent)
        await first.release(one)
        again = await first.open(two.ino, os.O_RDWR)
        with pytest.raises(FsError) as caught:
            await lock(first, again)
        assert caught.value.code is Code.TIMEOUT
        world.member.before.remove(silent)
        await lock(first, again)
        await trio.sleep(10.0)
        with pytest.raises(FsError) as caught:
            await lock(second, two)
        assert caught.value.code is Code.LOCKED
    world.check()


async def test_locks_end_with_the_session_and_the_files_are_dead(autojump_clock: trio.testing.MockClock) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        async with trio.open_nursery() as nursery:

            async def waits() -> None:
                with pytest.raises(FsError) as caught:
                    await lock(second, two, wait=trio.CancelScope())
                assert caught.value.code is Code.IO

            nursery.start_soon(waits)
            await trio.testing.wait_all_tasks_blocked()
            world.expire(2)
            await trio.sleep(10)
        with pytest.raises(FsError) as caught:
            await lock(second, two)
        assert caught.value.code is Code.IO
        await second.release(two)
    world.check()


async def test_an_unlock_that_was_given_up_cannot_follow_the_next_lock(autojump_clock: trio.testing.MockClock) -> None:
    world, sent = World(), list[api.Submit]()
    async with world.mount(request_timeout_s=1.0) as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        older = first._session._window.next()  # as that of an append in doubt: no later number shuts anything out
        world.member.before.append(Gate(lambda request: submits(api.Unlock)(request) and not sent.append(request)))
        with pytest.raises(FsError):
            await unlock(first, one)
        world.member.before.clear()
        await lock(first, one)
        with suppress(FsError):
            world.serve(sent[0])
        with pytest.raises(FsError, match="LOCKED"):
            await lock(second, two)
        first._session._window.leave(older)


@pytest.mark.parametrize("flock", [False, True])
@pytest.mark.parametrize("op", [api.Lock, api.CancelLock])
async def test_a_wait_that_could_not_be_withdrawn_ends_with_the_close(
    op: type, flock: bool, autojump_clock: trio.testing.MockClock
) -> None:
    """Else the turn of somebody comes who is not there any more, and the file stays locked."""
    world = World()
    async with world.mount() as first, world.mount(request_timeout_s=4.0) as second:
        one, two = await both(world, first, second)
        await lock(first, one, flock=flock)
        silent = Gate(submits(op))
        world.member.after.append(silent) if op is api.Lock else world.member.before.append(silent)
        scope = trio.CancelScope()
        async with trio.open_nursery() as nursery:

            async def interrupted() -> None:
                with pytest.raises(FsError):
                    await lock(second, two, wait=scope, flock=flock)

            nursery.start_soon(interrupted)
            await trio.sleep(1.0)
            scope.cancel()
        world.member.before.clear()
        world.member.after.clear()
        await second.flush(two, 1)
        await second.release(two)
        await unlock(first, one, flock=flock)
        await trio.sleep(10.0)
        await lock(first, one, flock=flock)
        assert second.locking.statistics()["files"] == 0
    world.check()


class Unwalked(dict[int, LockRow]):
    """Rows that are looked up, and never gone through."""

    def values(self) -> NoReturn:
        raise AssertionError("all tables were looked at")

    items = __iter__ = values


def test_a_lock_costs_the_same_however_many_files_are_locked() -> None:
    """Each lock that the service decides about asks for who waits for ranges here."""
    tables = LockTables()
    tables._rows = Unwalked()

    def want(owner: int, *, flock: bool = False) -> Held:
        return Held(flock, 1, owner, 0, END, True, 0)

    for ino in range(1, 5):
        assert tables.request(ino, want(1, flock=ino == 4), 10 + ino) == (True, [])
    for ino in (2, 3, 4):
        assert tables.request(ino, want(2, flock=ino == 4), 20 + ino) == (False, [])
    assert tables.ranged_waits() == [2, 3], "flock(2) is in no circle"
    assert tables.unlock(2, want(1)) == [22]
    assert tables.ranged_waits() == [3]
    with pytest.raises(FsError) as raised:
        tables.request(2, want(1), 30)
    assert raised.value.code is Code.DEADLOCK
    tables.take(3)
    assert tables.ranged_waits() == []


@pytest.mark.parametrize("pause_s", [0, 5])
async def test_a_wait_that_has_timed_out_is_not_granted_later(pause_s: int, autojump_clock: object) -> None:
    """It would replace what its owner has locked since, or lock for nobody."""
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(second, two, low=50)
        world.member.after.append(always(api.Submit, Code.TIMEOUT))
        with pytest.raises(FsError):
            await lock(first, one, exclusive=False, wait=trio.CancelScope())
        world.member.after.clear()
        await (trio.sleep(pause_s) if pause_s else lock(first, one, high=9))
        await unlock(second, two)
        await lock(second, two, low=10)


async def test_many_locks_are_handed_over_when_leases_run_out(autojump_clock: trio.testing.MockClock) -> None:
    """So many that the journal looks at the leases in the middle of it, for an open file, and finds the same."""
    world = World(alone=True)
    async with world.mount(write_through=True, flush_after_s=1.0) as volume:
        directory = await own_directory(volume)
        made = [await volume.create(directory, b"%d" % at, 0o644, os.O_RDWR, 0, 0) for at in range(UNIT_OPS + 3)]
        written, *locked = [handle for handle, _ in made]
        await volume.syncfs()
        for handle in locked:
            await lock(volume, handle, flock=True)
        await volume.write(written, 0, b"x")
        autojump_clock.jump(SESSION_LEASE_S + 2)
        await trio.sleep(3)
        await volume.syncfs()
        assert len(world.machine.locked([handle.ino for handle in locked])) == len(locked)


async def test_a_lock_that_overtakes_the_answer_to_an_unlock_ends_with_the_close(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        world.member.after.append(answer := Gate(submits(api.Unlock)))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(unlock, first, one)
            await answer.reached.wait()
            await lock(first, one)
            answer.opened.set()
        await first.flush(one, 1)
        await lock(second, two)


async def test_who_shares_his_lock_has_committed_what_he_wrote_under_it(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        await first.write(one, 0, b"written")
        await lock(first, one, exclusive=False)
        await lock(second, two, exclusive=False)
        assert await contents(second, two.ino) == b"written"


async def test_a_lock_that_is_granted_to_a_session_that_has_ended_since_is_none(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second, trio.open_nursery() as nursery:
        one, _ = await both(world, first, second)
        world.member.after.append(answer := Gate(submits(api.Lock)))

        async def end() -> None:
            await answer.reached.wait()
            world.expire(1)
            with suppress(FsError):
                await first.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
            answer.opened.set()

        nursery.start_soon(end)
        with pytest.raises(FsError):
            await lock(first, one)


async def test_the_turn_of_another_session_is_not_ours_and_the_end_of_ours_is_told_at_once(
    autojump_clock: object,
) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second, trio.open_nursery() as nursery:
        one, two = await both(world, first, second)
        await lock(first, one)

        async def waits() -> None:
            with pytest.raises(FsError, match="IO"):
                await lock(second, two, wait=trio.CancelScope())

        nursery.start_soon(waits)
        await trio.sleep(0.01)
        second.pushed(1, api.LocksGranted(99, (world.ops(api.Lock)[-1].ticket,)))
        await trio.sleep(0.01)
        assert second.locking.statistics()["waiting"] == 1
        world.expire(2)
        with suppress(FsError):
            await second.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        await trio.sleep(0.01)
        assert second.locking.statistics()["waiting"] == 0


async def test_a_new_leader_is_not_kept_waiting_for_many_locks_of_many_files(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)

        async def granted_at_once(name: bytes, wanted: int) -> int:
            handle, _ = await volume.create(directory, name, 0o644, os.O_RDWR, 0, 0)
            at_once = partial(volume.locking.at_once, handle, 1, flock=False, exclusive=True, pid=7)
            return sum(at_once(low=2 * at, high=2 * at) for at in range(wanted))

        granted = [await granted_at_once(b"%d" % number, 40) for number in range(300)]
        assert granted[0] == 40 and sum(granted[-40:]) <= 40 * 8
        assert await granted_at_once(b"modest", 4) == 4
        volume.locking.hand_over()
        assert await granted_at_once(b"afterwards", 40) == 40


async def test_no_lock_is_taken_at_once_that_a_close_would_take_along_later(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        at_once = partial(volume.locking.at_once, handle, 1, flock=False, low=0, high=END, exclusive=True, pid=7)
        assert at_once()
        await volume.write(handle, 0, b"written")
        handle.file.exclusive = False  # so the close has to have it written back
        await volume.locking.closed(handle, 1, trio.current_time(), flushed=False)
        handle.file.exclusive = True
        if not at_once():
            await lock(volume, handle)
        await trio.sleep(5)
        with pytest.raises(FsError, match="LOCKED"):
            await lock(volume, handle, 2)


async def test_a_lock_stays_while_another_try_may_still_commit_what_was_written(autojump_clock: object) -> None:
    async def sync() -> None:
        await trio.sleep(0.01)
        with suppress(FsError):
            await first.fsync(one)

    world = World()
    async with world.mount() as first, world.mount() as second, trio.open_nursery() as nursery:
        one, two = await both(world, first, second)
        await lock(first, one)
        await first.write(one, 0, b"written")
        world.store.full = True
        world.store.before.append(lambda request: trio.sleep(0.1))
        nursery.start_soon(sync)
        with pytest.raises(FsError, match="NO_SPACE"):
            await unlock(first, one)
        world.store.full = False
        await unlock(first, one)
        assert await contents(second, two.ino) == b"written"


@pytest.mark.parametrize("last", [0, 1])
async def test_who_closes_while_a_failed_close_is_told_again_is_forgotten(last: int, autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        one, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        two = await volume.open(attr.ino, os.O_RDWR)
        reader = await volume.open((await volume.mknod(ROOT_INO, b"g", 0o100644, 0, 0, 0)).ino, os.O_RDONLY)
        await lock(volume, one)
        world.member.before.append(always(api.Submit, Code.UNREACHABLE))
        with pytest.raises(FsError, match="TIMEOUT"):
            await volume.flush(one, 1)
        answers = [Gate(submits(api.Unlock)), Gate(submits(api.Unlock))]
        async with trio.open_nursery() as nursery:
            for answer, close in zip(answers, (partial(volume.release, one), partial(volume.flush, two, 1))):
                world.member.before[:] = [answer]
                nursery.start_soon(close)
                await answer.reached.wait()
            for answer in answers[1 - last], answers[last]:
                answer.opened.set()
                await trio.testing.wait_all_tasks_blocked()
        await volume.release(two)
        world.expire(1)
        await trio.sleep(SESSION_LEASE_S)
        assert await volume.read(reader, 0, 1) == b"", "no locks have ended with the session"
