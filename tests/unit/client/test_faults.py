"""What the client promises when peers fail, answer late, forget it, or are full."""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio
import trio.testing

from fusefs.client import window as window_module
from fusefs.client.handles import Handle
from fusefs.client.holds import RELEASE_DELAY_S
from fusefs.client.space import ZERO_RANGE
from fusefs.client.volume import Volume
from metadata import api
from metadata.state import shard
from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, GROUP_BYTES_MAX
from node.wire.types import ROOT_INO
from storage import api as storage

from .world import Gate, World, always, contents, once, own_directory, seen, submits

MIB = BLOCK_BYTES_MAX
RDWR = os.O_RDWR


# --- exactly once, and the way to the leader ----------------------------------------------------------------------


@pytest.mark.parametrize("code", [Code.UNREACHABLE, Code.TIMEOUT])
async def test_a_lost_reply_does_not_execute_twice(code: Code, autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        world.member.after.append(once(api.Submit, code))
        home = await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        assert len(world.ops(api.Make)) == 2, "sent twice"
        assert home.ino == (await volume.lookup(ROOT_INO, b"d")).ino
        assert world.machine.files == 2


async def test_the_leader_is_found_by_hint(autojump_clock: object) -> None:
    world = World(members=3)
    world.metadata[1].leads, world.metadata[1].hint = False, 3
    world.metadata[2].leads = False
    async with world.mount() as volume:
        start = trio.current_time()
        await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        assert trio.current_time() == start
        assert not world.metadata[2].requests and world.metadata[3].requests
        world.metadata[3].leads, world.metadata[3].hint = False, 0
        world.metadata[2].leads = True
        await volume.mkdir(ROOT_INO, b"e", 0o755, 0, 0)
        assert trio.current_time() - start < 0.1


async def test_a_new_leaders_term_is_adopted_and_named_at_once(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        assert volume.statistics()["session"]["term"] == 1
        world.term = 2
        start = trio.current_time()
        await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        assert world.member.requests[-1].lease_term == 2 and world.machine.files == 2
        world.term = 3
        async with trio.open_nursery() as nursery:
            for name in (b"e", b"f", b"g"):
                nursery.start_soon(volume.mkdir, ROOT_INO, name, 0o755, 0, 0)
                nursery.start_soon(volume.getattr, ROOT_INO)
        assert trio.current_time() == start
        world.term = 4
        world.member.connected = False  # an idle mount notices by itself, before its next renewal is due
        await trio.sleep(0.6)
        world.member.connected = True
        assert world.member.requests[-1].lease_term == 4


async def test_to_hear_of_a_new_term_at_the_deadline_is_a_timeout(autojump_clock: trio.testing.MockClock) -> None:
    """As in a mount that was stopped. EIO would not tell that the change may have been made, as it is here."""
    world = World()

    def elect(request: object) -> None:
        if isinstance(request, api.Submit):
            world.term = 2
            world.member.before.append(lambda again: autojump_clock.jump(8.0) if again == request else None)
            raise FsError(Code.UNREACHABLE, "the answer is lost")

    async with world.mount(request_timeout_s=7.0) as volume:
        world.member.after.append(elect)
        with pytest.raises(FsError) as raised:
            await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        world.member.after.clear()
        assert raised.value.code is Code.TIMEOUT and world.machine.files == 2


async def test_silence_is_a_timeout_at_the_deadline_and_nothing_comes_later(autojump_clock: object) -> None:
    world = World()
    async with world.mount(request_timeout_s=7.0) as volume:
        gate = Gate(submits(api.Make))
        world.member.before.append(gate)
        start = trio.current_time()
        with pytest.raises(FsError) as raised:
            await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        assert raised.value.code is Code.TIMEOUT
        assert trio.current_time() - start == pytest.approx(7.0, abs=0.6)
        world.member.before.remove(gate)
        await volume.mkdir(ROOT_INO, b"e", 0o755, 0, 0)
        last = world.member.requests[-1]
        assert last.lowest_unacked == last.sequence, "what was given up is never executed"


async def test_an_expired_session_costs_what_was_open_and_unwritten_and_nothing_else(
    caplog: pytest.LogCaptureFixture,
) -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"kept")
        await volume.flush(handle)
        await volume.write(handle, 4, b"lost")
        first = volume._session.id
        world.expire(first)
        home = await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)  # under the new session, without an error
        assert volume._session.id != first and home.ino
        assert "4 bytes in [4, 8) are lost" in caplog.text and "has expired" in caplog.text
        for action in (
            lambda: volume.write(handle, 0, b"x"),
            lambda: volume.read(handle, 0, 10),
            lambda: volume.flush(handle),
            lambda: volume.fsync(handle),
            lambda: volume.setattr(attr.ino, size=0, handle=handle),  # others may have written to it since
        ):
            with pytest.raises(FsError) as raised:
                await action()
            assert raised.value.errno == 5
        await volume.release(handle)
        assert await contents(volume, attr.ino) == b"kept"
        assert volume.statistics()["write_back"]["dirty_bytes"] == 0
    caplog.clear()
    world.check()


@pytest.mark.parametrize("meanwhile", ["nothing", "changed", "removed", "a lock ended"])
async def test_who_only_reads_goes_on_under_the_next_session(autojump_clock: object, meanwhile: str) -> None:
    """As the programs of a laptop that has slept, also those that were started from the mount."""
    world = World()
    async with world.mount() as other, world.mount() as volume:
        written, attr = await other.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await other.write(written, 0, b"old")
        await other.flush(written)
        handle = await volume.open(attr.ino, os.O_RDONLY)
        assert bytes(await volume.read(handle, 0, 10)) == b"old"
        volume._session.holds_locks = lambda: meanwhile == "a lock ended"
        world.expire(volume._session.id)
        if meanwhile == "changed":
            await other.write(written, 0, b"newer")
        await other.release(written)
        if meanwhile == "removed":
            await other.unlink(ROOT_INO, b"f")
        await trio.sleep(10)
        assert volume._session.incarnation == 2
        try:
            read: object = bytes(await volume.read(handle, 0, 10))
        except FsError as error:
            read = error.code
        assert read == {"nothing": b"old", "changed": b"newer", "removed": Code.STALE}.get(meanwhile, Code.IO)
        if meanwhile == "nothing":  # and it is kept for him again
            await other.unlink(ROOT_INO, b"f")
            await trio.sleep(10)
            assert bytes(await volume.read(handle, 0, 10)) == b"old"
        await volume.release(handle)
    world.check()


async def test_a_new_session_goes_by_the_epoch_of_a_service_that_has_lost_entries() -> None:
    world = World()
    async with world.mount() as volume:
        volume._session.take_epochs(7, 0)
        world.expire(volume._session.id)
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, bytes(range(256)) * 1000)
        await volume.fsync(handle)
        await volume.release(handle)
    world.check()


async def test_who_syncs_what_the_journal_had_taken_hears_of_an_expired_session_at_once() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.syncfs()
        volume._session.journal.delay_s = 1000.0
        await volume.write(handle, 0, b"lost")
        await volume.flush(handle)
        assert handle.file.reserved and volume._session.journal
        world.expire(volume._session.id)
        volume._session._lost(volume._session.id)  # as any answer tells
        began = trio.current_time()
        for action in (volume.fsync, volume.flush):
            with pytest.raises(FsError) as raised:
                await action(handle)
            assert raised.value.errno == 5
        assert trio.current_time() < began + 1
        await volume.release(handle)
    world.check()


async def test_what_follows_lost_changes_is_not_done_without_them() -> None:
    """As where a file is renamed, and another one gets its name."""
    world = World(alone=True)
    async with world.mount() as volume:
        directory = (await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        old = (await volume.mknod(directory, b"a", 0o100644, 0, 0, 0)).ino
        await volume.mknod(directory, b"new", 0o100644, 0, 0, 0)
        await trio.testing.wait_all_tasks_blocked()
        await volume.syncfs()
        gate = Gate(submits(api.Rename))
        world.member.before.append(gate)
        await volume.rename(directory, b"a", directory, b"a.bak")
        assert volume._session.journal
        async with trio.open_nursery() as nursery:

            async def replace() -> None:
                with pytest.raises(FsError) as raised:
                    await volume.rename(directory, b"new", directory, b"a", 0, (0, 0))  # which the service has to do
                assert raised.value.errno == 5

            nursery.start_soon(replace)
            await gate.reached.wait()
            world.expire(volume._session.id)
            gate.opened.set()
        assert (await volume.lookup(directory, b"a")).ino == old
    world.check()


@pytest.mark.parametrize("_", range(8))  # in whatever order they go on
async def test_who_waited_for_lost_changes_is_told_also_where_the_next_session_is_open_sooner(_: int) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        await volume.syncfs()
        gate = Gate(submits(api.Make))
        world.member.before.append(gate)
        await volume.mkdir(directory, b"lost", 0o755, 0, 0)
        async with trio.open_nursery() as nursery:

            async def change() -> None:
                with pytest.raises(FsError) as raised:
                    await volume._session.submit(api.SetAttr(directory, mode=0o700))
                assert raised.value.errno == 5

            nursery.start_soon(change)
            await gate.reached.wait()
            world.expire(volume._session.id)
            volume._session._wake.set()  # whose next renewal hears of it, and opens the next one at once
            gate.opened.set()
    world.check()


async def test_who_syncs_a_directory_hears_of_names_that_were_lost_with_the_session() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        handle = volume.opendir(directory)
        await volume.fsyncdir(handle)
        gate = Gate(submits(api.Make))
        world.member.before.append(gate)
        await volume.mkdir(directory, b"lost", 0o755, 0, 0)
        async with trio.open_nursery() as nursery:
            for sync in (partial(volume.fsyncdir, handle), volume.syncfs):

                async def hear(sync: Callable[[], Awaitable[None]]) -> None:
                    with pytest.raises(FsError) as raised:
                        await sync()
                    assert raised.value.errno == 5

                nursery.start_soon(hear, sync)
            await gate.reached.wait()
            world.expire(volume._session.id)
            gate.opened.set()
        with pytest.raises(FsError):
            await volume.lookup(directory, b"lost")
        with pytest.raises(FsError):
            await volume.fsyncdir(handle)
        await volume.fsyncdir(volume.opendir(directory))
    world.check()


async def test_who_syncs_a_directory_hears_of_names_that_the_service_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object) -> tuple[api.Result, ...]:
        return (api.Failed(int(Code.INVALID), "refused"),)

    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        handle = volume.opendir(directory)
        await volume.fsyncdir(handle)
        with monkeypatch.context() as patch:
            patch.setattr(volume._session.journal._channel, "bring", refuse)
            await volume.mkdir(directory, b"lost", 0o755, 0, 0)
            with pytest.raises(FsError) as raised:
                await volume.fsyncdir(handle)
            assert raised.value.errno == 5
        await volume.fsyncdir(volume.opendir(directory))
    world.check()


async def test_a_file_whose_removal_was_lost_with_the_session_is_there_again() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"kept")
        await volume.release(handle)
        await volume.syncfs()
        volume._session.journal.delay_s = 1000.0
        await volume.unlink(ROOT_INO, b"f")
        assert volume._session.journal
        world.expire(volume._session.id)
        volume._session._lost(volume._session.id)  # as any answer tells
        assert (await volume.lookup(ROOT_INO, b"f")).ino == attr.ino
        assert (await volume.getattr(attr.ino)).nlink == 1
        assert await contents(volume, attr.ino) == b"kept"
    world.check()


async def test_an_open_file_is_not_cut_under_the_next_session() -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"kept")
        await volume.fsync(handle)
        gate = Gate(submits(api.SetAttr))
        world.member.before.append(gate)
        async with trio.open_nursery() as nursery:

            async def cut() -> None:
                with pytest.raises(FsError) as raised:
                    await volume.setattr(attr.ino, size=0, handle=handle)
                assert raised.value.errno == 5

            nursery.start_soon(cut)
            await gate.reached.wait()
            world.expire(volume._session.id)
            gate.opened.set()
        await volume.release(handle)
        assert await contents(volume, attr.ino) == b"kept"
    world.check()


async def test_what_was_lost_with_a_session_does_not_come_with_the_next(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Also where it could not be sent, because too much else waited for an answer."""
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        await volume.mknod(ROOT_INO, b"f", 0o100644, 0, 0, 0)
        await volume.syncfs()
        session = volume._session
        gate = Gate(submits(api.Release))
        world.member.before.append(gate)

        async def release() -> None:
            with pytest.raises(FsError):
                await session.submit(api.Release(()), incarnation=session.incarnation)

        nursery.start_soon(release)
        await gate.reached.wait()
        monkeypatch.setattr("fusefs.client.window.RESULT_WINDOW", 1)
        await volume.unlink(ROOT_INO, b"f")
        await trio.sleep(0.1)
        assert not world.ops(api.Remove)
        world.expire(session.id)
        await trio.sleep(10)
        assert session.incarnation == 2 and not world.ops(api.Remove)
        assert await volume.lookup(ROOT_INO, b"f")
        gate.opened.set()
    world.check()


async def test_a_commit_is_never_carried_over_to_a_new_session() -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        gate = Gate(submits(api.Commit))
        world.member.before.append(gate)
        async with trio.open_nursery() as nursery:

            async def close() -> None:
                with pytest.raises(FsError) as raised:
                    await volume.flush(handle)
                assert raised.value.errno == 5

            nursery.start_soon(close)
            await gate.reached.wait()
            world.expire(volume._session.id)
            gate.opened.set()
        await volume.release(handle)
        assert (await volume.lookup(ROOT_INO, b"f")).size == 0


# --- order of durability ------------------------------------------------------------------------------------------


async def test_nothing_is_committed_before_its_blocks_are_durable() -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        gate = Gate(lambda request: isinstance(request, storage.Put))
        world.store.after.append(gate)
        await volume.write(handle, 0, b"data")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.flush, handle)
            await gate.reached.wait()
            await trio.testing.wait_all_tasks_blocked()
            assert not world.ops(api.Commit)
            assert bytes(await volume.read(handle, 0, 10)) == b"data"
            gate.opened.set()
        assert len(world.ops(api.Commit)) == 1
        await volume.release(handle)


async def test_a_reader_beside_a_commit_sees_neither_holes_nor_an_older_size() -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        slow = Gate(lambda request: isinstance(request, api.Read))
        world.member.after.append(slow)  # answers that were true before the commit, and arrive after it
        sizes: list[int] = []
        found: list[bytes] = []

        async def look() -> None:
            sizes.append((await volume.getattr(attr.ino)).size)

        async def lookup() -> None:
            sizes.append((await volume.lookup(ROOT_INO, b"f")).size)

        async def read() -> None:
            found.append(bytes(await volume.read(handle, 0, 8)))

        async with trio.open_nursery() as nursery:
            for task in (look, lookup, read):
                nursery.start_soon(task)
            await trio.testing.wait_all_tasks_blocked()
            await volume.flush(handle)
            await volume.release(handle)
            assert not volume._files
            slow.opened.set()
        assert sizes == [4, 4] and found == [b"data"]


async def test_stale_epochs_are_touched_again() -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        gate = Gate(submits(api.Commit))
        world.member.before.append(gate)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.flush, handle)
            await gate.reached.wait()
            for _ in range(3):
                world.advance_epoch()
            gate.opened.set()
        assert [put.touch_epoch for put in world.store.puts] == [world.machine.gc_epoch - 3]
        assert [epoch for _, epoch in world.store.blocks.values()] == [world.machine.gc_epoch]
        await volume.release(handle)
        assert await contents(volume, attr.ino) == b"data"


async def test_a_doubtful_append_is_made_once(autojump_clock: object) -> None:
    world = World()
    async with world.mount(request_timeout_s=4.0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"log", 0o644, os.O_WRONLY | os.O_APPEND, 0, 0)
        await volume.write(handle, 0, b"one\n")
        lost = Gate(submits(api.Commit))
        world.member.after.append(lost)  # executed, and the answer never comes
        with pytest.raises(FsError) as raised:
            await volume.fsync(handle)
        assert raised.value.code is Code.TIMEOUT
        await volume.write(handle, 0, b"two\n")
        lost.opened.set()
        await volume.fsync(handle)
        await volume.release(handle)
        assert await contents(volume, attr.ino) == b"one\ntwo\n"
    world.check()


@pytest.mark.parametrize("code", [Code.IO, Code.PROTOCOL])
async def test_an_append_whose_answer_is_botched_is_made_once(code: Code, autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"log", 0o644, os.O_WRONLY | os.O_APPEND, 0, 0)
        await volume.write(handle, 0, b"one\n")
        world.member.after.append(always(api.Submit, code))
        with pytest.raises(FsError):
            await volume.fsync(handle)
        world.member.after.clear()
        await volume.fsync(handle)
        assert await contents(volume, attr.ino) == b"one\n"


@pytest.mark.parametrize("code", [Code.NO_SPACE, Code.UNAUTHORIZED, Code.UNSUPPORTED_VERSION, Code.FOREIGN_CLUSTER])
async def test_an_append_in_doubt_is_made_once_also_when_it_is_refused_then(code: Code, autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"log", 0o644, os.O_WRONLY | os.O_APPEND, 0, 0)
        await volume.write(handle, 0, b"one\n")
        refusal = always(api.Submit, code)

        def lost(request: object) -> None:
            if submits(api.Commit)(request):
                world.member.after.remove(lost)
                world.member.before.append(refusal)
                raise FsError(Code.UNREACHABLE, "executed, and the answer is lost")

        world.member.after.append(lost)
        for _ in range(2):
            with pytest.raises(FsError) as raised:
                await volume.fsync(handle)
            assert raised.value.code is code
        world.member.before.remove(refusal)
        await volume.write(handle, 0, b"two\n")
        await volume.fsync(handle)
        await volume.release(handle)
        assert await contents(volume, attr.ino) == b"one\ntwo\n"
        assert volume.statistics()["session"]["in_flight"] == 0
    world.check()


@pytest.mark.parametrize("code", [Code.NO_SPACE, Code.IO, Code.UNREACHABLE])
async def test_an_append_that_failed_does_not_stop_the_session_later(
    code: Code, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """What is under way for ever keeps all later results from being acknowledged, until the service takes no more."""
    monkeypatch.setattr(window_module, "RESULT_WINDOW", 16)
    world = World()
    async with world.mount(request_timeout_s=4.0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"log", 0o644, os.O_WRONLY | os.O_APPEND, 0, 0)
        await volume.write(handle, 0, b"lost\n")
        failing = always(api.Submit, code)
        world.member.before.append(failing)
        with pytest.raises(FsError):
            await volume.fsync(handle)
        world.member.before.remove(failing)
        await volume.unlink(ROOT_INO, b"log")
        await volume.release(handle)
        for number in range(20):
            await volume.mkdir(ROOT_INO, b"d%d" % number, 0o755, 0, 0)
        assert volume.statistics()["session"]["in_flight"] == 0


async def test_who_waits_for_room_in_the_window_is_not_refused_by_the_service(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """The oldest result is acknowledged only a moment after it came, and until then its number is taken."""
    monkeypatch.setattr(window_module, "RESULT_WINDOW", 8)
    monkeypatch.setattr("metadata.state.sessions.RESULT_WINDOW", 8)
    world = World()
    async with world.mount() as volume:
        slow = Gate(submits(api.SetAttr))
        world.member.before.append(slow)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: volume.setattr(ROOT_INO, mode=0o700))
            await slow.reached.wait()
            for number in range(9):
                nursery.start_soon(volume.mkdir, ROOT_INO, b"d%d" % number, 0o755, 0, 0)
            await trio.sleep(1)
            assert len(world.ops(api.Make)) == 7
            slow.opened.set()
        assert len(world.ops(api.Make)) == 9


# --- full, slow, damaged ------------------------------------------------------------------------------------------


async def test_a_full_disk_is_told_to_each_handle_and_loses_nothing() -> None:
    world = World()
    async with world.mount() as volume:
        one, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        two = await volume.open(attr.ino, RDWR)
        world.store.full = True
        await volume.write(one, 0, b"data")
        with pytest.raises(FsError) as raised:
            await volume.fsync(one)
        assert raised.value.code is Code.NO_SPACE
        with pytest.raises(FsError) as raised:
            await volume.write(two, 4, b"more")
        assert raised.value.code is Code.NO_SPACE
        await volume.write(two, 4, b"more")  # told once
        await volume.write(one, 8, b"!")
        with pytest.raises(FsError):
            await volume.flush(one)
        assert bytes(await volume.read(one, 0, 20)) == b"datamore!"
        world.store.full = False
        await volume.fsync(one)
        await volume.fsync(two)
        await volume.release(one)
        await volume.release(two)
        assert await contents(volume, attr.ino) == b"datamore!"


async def test_after_the_last_close_on_a_full_disk_the_loss_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    world = World()
    lost: list[int] = []
    async with world.mount() as volume:
        volume.on_data_lost(lost.append)
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        world.store.full = True
        await volume.write(handle, 0, b"data")
        with pytest.raises(FsError) as raised:
            await volume.flush(handle)
        assert raised.value.code is Code.NO_SPACE and not lost
        await volume.release(handle)
        assert lost == [attr.ino], "what the kernel shows of it was never stored"
        assert f"inode {attr.ino}: 4 bytes in [0, 4) are lost" in caplog.text
        assert volume.statistics()["write_back"]["dirty_bytes"] == 0


async def filled_up(world: World, volume: Volume) -> tuple[Handle, api.Attr]:
    """A file that was stored, and is open, on a disk that has no room any more."""
    handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
    await volume.write(handle, 0, b"old")
    await volume.fsync(handle)
    world.store.full = True
    return handle, attr


@pytest.mark.parametrize("changed", [False, True])
async def test_what_was_lost_after_the_last_close_is_not_shown_any_more(changed: bool) -> None:
    """Size and place of the data were foretold when the journal took them; so were attributes that were set later."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, attr = await filled_up(world, volume)
        await volume.write(handle, 3, b"lost")
        if changed:
            assert (await volume.setattr(attr.ino, mode=0o600)).size == 7
        await volume.flush(handle)
        await volume.release(handle)
        await volume.syncfs()
        assert volume.statistics()["write_back"]["lost_bytes"] == 4
        assert (await volume.getattr(attr.ino)).size == 3
        assert await contents(volume, attr.ino) == b"old"


@pytest.mark.parametrize("changed", [False, True])
async def test_a_file_has_its_size_while_a_full_disk_refuses_its_data_and_afterwards(changed: bool) -> None:
    """``changed``: its attributes are, behind the data: they arrive, as an earlier version than was foretold."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, attr = await filled_up(world, volume)
        await volume.setattr(attr.ino, size=0)
        for size in (10, 20, 30):
            handle.seen_writing = handle.file.ledger.mark()  # it has been told of what was before
            await volume.write(handle, size - 10, b"x" * 10)
            if changed and size == 30:
                assert (await volume.setattr(attr.ino, mode=0o600)).size == size
            with pytest.raises(FsError) as raised:
                await volume.syncfs()
            assert raised.value.code is Code.NO_SPACE
            assert (await volume.getattr(attr.ino)).size == size
        world.store.full = False
        await volume.fsync(handle)
        (told,) = world.machine.query([api.GetAttr(attr.ino)])
        assert isinstance(told, api.AttrResult) and await volume.getattr(attr.ino) == told.attr
        await volume.release(handle)


async def test_what_failed_later_is_not_shown_any_more(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_op: object, _turn: object) -> None:
        raise FsError(Code.OVER_QUOTA, "injected")

    world = World(alone=True)
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.fsync(handle)
        monkeypatch.setitem(world.machine._shard._operations, api.SetAttr, refuse)
        assert (await volume.setattr(attr.ino, mode=0o600)).mode & 0o777 == 0o600
        with pytest.raises(FsError) as raised:
            await volume.fsync(handle)
        assert raised.value.code is Code.OVER_QUOTA
        assert (await volume.getattr(attr.ino)).mode & 0o777 == 0o644
        await volume.release(handle)


@pytest.mark.parametrize("size", [10, 2 * GROUP_BYTES_MAX])
async def test_what_is_written_when_a_full_disk_has_room_again_is_not_lost_with_the_last_close(size: int) -> None:
    """What the journal takes at the close has not failed, though something of the file has before."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.fsync(handle)
        world.store.full = True
        await volume.write(handle, 0, b"first")
        with pytest.raises(FsError) as raised:
            await volume.fsync(handle)
        assert raised.value.code is Code.NO_SPACE
        world.store.full = False
        await volume.write(handle, 5, b"x" * size)
        await volume.flush(handle)
        await volume.release(handle)
        await volume.syncfs()
        assert volume.statistics()["write_back"]["lost_bytes"] == 0
        volume._session.leases.drop_all()
        assert await contents(volume, attr.ino) == b"first" + b"x" * size


async def test_a_file_is_cut_also_where_committing_its_data_was_enough_for_one_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shard, "SUBMIT_WORK_MAX", 0)
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        assert (await volume.setattr(attr.ino, size=2)).size == 2
        assert bytes(await volume.read(handle, 0, 10)) == b"da"
        await volume.release(handle)
    world.check()


async def test_a_file_grows_also_where_its_data_and_the_hole_were_enough_for_one_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shard, "SUBMIT_WORK_MAX", 2)  # more than the commit, and than the hole; less than both
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        await volume.allocate(handle, ZERO_RANGE, 2, 4)
        assert bytes(await volume.read(handle, 0, 10)) == b"da" + bytes(4)
        assert len(world.ops(api.PunchHole)) == 1
        await volume.release(handle)
    world.check()


async def test_a_server_that_is_away_does_not_fill_the_log(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    world = World()
    async with world.mount(request_timeout_s=3.0) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        world.store.before.append(always(storage.Put, Code.UNREACHABLE))
        await volume.write(handle, 0, b"data")
        with pytest.raises(FsError):
            await volume.flush(handle)
        world.store.before.clear()
        await volume.release(handle)
    assert caplog.text.count("put of 1 blocks") == 1


async def test_what_may_still_succeed_is_tried_again_after_the_last_close(autojump_clock: object) -> None:
    world = World()
    async with world.mount(request_timeout_s=3.0, flush_after_s=1.0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        down = always(storage.Put, Code.UNREACHABLE)
        world.store.before.append(down)
        await volume.write(handle, 0, b"data")
        with pytest.raises(FsError) as raised:
            await volume.flush(handle)
        assert raised.value.code is Code.TIMEOUT
        await volume.release(handle)
        world.store.before.remove(down)
        await trio.sleep(10)
        assert (await volume.lookup(ROOT_INO, b"f")).size == 4
        assert await contents(volume, attr.ino) == b"data"


async def test_writers_wait_at_the_bound_and_go_on() -> None:
    world = World()
    async with world.mount(dirty_bytes_max=256 * 1024) as volume:
        handles = [await volume.create(ROOT_INO, b"%d" % index, 0o644, RDWR, 0, 0) for index in range(10)]
        for round_ in range(10):
            for handle, _ in handles:
                await volume.write(handle, round_ * 9000, b"x" * 9000)
                assert volume.statistics()["write_back"]["dirty_bytes"] < 300 * 1024
        assert volume.statistics()["write_back"]["waits_for_room"]
        for handle, attr in handles:
            await volume.flush(handle)
            assert (await volume.getattr(attr.ino)).size == 90_000
            await volume.release(handle)


async def test_writers_at_the_smallest_bound_do_not_wait_for_the_timer() -> None:
    world = World()
    async with world.mount(dirty_bytes_max=1, flush_after_s=20.0) as volume:
        handle, _ = await volume.create(ROOT_INO, b"a", 0o644, RDWR, 0, 0)
        start = trio.current_time()
        for index in range(5):
            await volume.write(handle, index * 100, b"x" * 100)
        assert trio.current_time() - start < 1
        await volume.release(handle)


async def test_writers_at_the_bound_hear_of_a_full_disk_promptly() -> None:
    world = World()
    async with world.mount(dirty_bytes_max=256 * 1024) as volume:
        handle, _ = await volume.create(ROOT_INO, b"a", 0o644, RDWR, 0, 0)
        other, _ = await volume.create(ROOT_INO, b"b", 0o644, RDWR, 0, 0)
        world.store.full = True
        start = trio.current_time()
        with pytest.raises(FsError) as raised:
            for index in range(1000):
                await volume.write(handle, index * 10_000, b"x" * 10_000)
        assert raised.value.code is Code.NO_SPACE
        with pytest.raises(FsError) as raised:
            await volume.write(other, 0, b"y")
        assert raised.value.code is Code.NO_SPACE
        assert trio.current_time() - start < 10, "not the deadline"
        world.store.full = False
        await volume.flush(handle)
        await volume.write(other, 0, b"y")
        await volume.release(handle)
        await volume.release(other)


async def test_a_cancelled_fsync_loses_nothing() -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        gate = Gate(lambda request: isinstance(request, storage.Put))
        world.store.before.append(gate)
        await volume.write(handle, 0, b"data")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await gate.reached.wait()
            nursery.start_soon(volume.setattr, attr.ino)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        assert bytes(await volume.read(handle, 0, 10)) == b"data"
        gate.opened.set()
        await volume.fsync(handle)
        assert not world.ops(api.SetAttr), "nobody waits for it any more"
        await volume.release(handle)
        assert await contents(volume, attr.ino) == b"data"


async def test_a_dead_chunk_server_is_an_error_in_time_and_then_serves_again(autojump_clock: object) -> None:
    world = World()
    async with world.mount(request_timeout_s=6.0, cache_bytes_max=0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        await volume.flush(handle)
        rules = [always(kind, Code.UNREACHABLE) for kind in (storage.Put, storage.Get)]
        world.store.before.extend(rules)
        start = trio.current_time()
        with pytest.raises(FsError) as raised:
            await volume.read(handle, 0, 4)
        assert raised.value.code is Code.TIMEOUT
        await volume.write(handle, 4, b"more")
        with pytest.raises(FsError) as raised:
            await volume.fsync(handle)
        assert raised.value.code is Code.TIMEOUT
        assert trio.current_time() - start < 2 * 6.0 + 1
        world.store.before.clear()
        await volume.fsync(handle)
        assert bytes(await volume.read(handle, 0, 10)) == b"datamore"
        await volume.release(handle)


async def test_a_damaged_block_is_read_from_another_replica(caplog: pytest.LogCaptureFixture) -> None:
    world = World(servers=3, replicas=3)
    async with world.mount(cache_bytes_max=0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        data = os.urandom(100_000)
        await volume.write(handle, 0, data)
        await volume.flush(handle)
        await trio.testing.wait_all_tasks_blocked()
        (extent,) = world.ops(api.Commit)[0].extents
        assert all(extent.block in store.blocks for store in world.stores.values())
        for ident in (1, 3):
            world.stores[ident].damage(extent.block)
        for _ in range(3):
            assert bytes(await volume.read(handle, 0, 1 << 20)) == data
        world.stores[2].damage(extent.block)
        caplog.clear()
        with pytest.raises(FsError) as raised:
            await volume.read(handle, 0, 1 << 20)
        assert raised.value.errno == 5
        assert any(extent.block.hex() in line.getMessage() for line in caplog.records if line.levelno >= logging.ERROR)
        await volume.release(handle)


async def test_a_server_that_cannot_read_at_the_moment_is_asked_again(autojump_clock: object) -> None:
    world = World()
    async with world.mount(cache_bytes_max=0) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        data = os.urandom(100_000)
        await volume.write(handle, 0, data)
        await volume.flush(handle)
        await trio.testing.wait_all_tasks_blocked()
        read, asked = world.store.get, []

        def short(request: storage.Get) -> tuple[storage.GetReply, list[bytes]]:
            asked.append(request)
            if len(asked) > 2:
                return read(request)
            return storage.GetReply((Code.OVERLOADED,) * len(request.ranges)), [b""] * len(request.ranges)

        world.store.get = short
        assert bytes(await volume.read(handle, 0, 1 << 20)) == data
        assert len(asked) == 3
        await volume.release(handle)


async def test_two_of_three_replicas_are_enough(autojump_clock: object) -> None:
    world = World(servers=3, replicas=3)
    async with world.mount(request_timeout_s=4.0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        stuck = Gate(lambda request: isinstance(request, storage.Put))
        world.stores[2].before.append(stuck)
        await volume.write(handle, 0, b"data")
        start = trio.current_time()
        await volume.fsync(handle)
        assert trio.current_time() == start
        world.stores[3].before.append(always(storage.Put, Code.UNREACHABLE))
        await volume.write(handle, 4, b"more")
        with pytest.raises(FsError) as raised:
            await volume.fsync(handle)
        assert raised.value.code is Code.TIMEOUT
        stuck.opened.set()
        await volume.fsync(handle)
        await volume.release(handle)


async def test_the_first_chunk_server_may_come_late(autojump_clock: object) -> None:
    world = World(servers=0)
    async with world.mount(request_timeout_s=10.0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await trio.sleep(3)
            world.add_server(1)
            world.place()
        await volume.release(handle)
        assert await contents(volume, attr.ino) == b"data"


# --- removal against open -----------------------------------------------------------------------------------------


async def test_an_open_waits_for_a_removal_that_vouched_against_it() -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.release(handle)
        gate = Gate(submits(api.Remove))
        world.member.before.append(gate)
        outcomes: list[object] = []

        async def open_it() -> None:
            try:
                outcomes.append(await volume.open(attr.ino, RDWR))
            except FsError as error:
                outcomes.append(error.code)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.unlink, ROOT_INO, b"f")
            await gate.reached.wait()
            nursery.start_soon(open_it)
            await trio.testing.wait_all_tasks_blocked()
            assert not outcomes
            gate.opened.set()
        assert outcomes == [Code.STALE]


async def test_a_wrong_hint_frees_no_open_file() -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle, attr = await volume.create(ROOT_INO, b"a", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        await volume.flush(handle)
        closed, _ = await volume.create(ROOT_INO, b"b", 0o644, RDWR, 0, 0)
        await volume.release(closed)
        await other.rename(ROOT_INO, b"a", ROOT_INO, b"b", 0)  # behind this mount's back
        await volume.unlink(ROOT_INO, b"b")
        await trio.sleep(2 * RELEASE_DELAY_S)
        assert bytes(await volume.read(handle, 0, 10)) == b"data"
        await volume.release(handle)
        await other._session.renew()
        await trio.sleep(2 * RELEASE_DELAY_S)
        await volume._session.renew()
        await trio.sleep(2 * RELEASE_DELAY_S)
        assert world.machine.files == 1
    world.check()


async def test_a_rewrite_gives_way_to_another_mounts_commit() -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"." * 100_000)
        await volume.flush(handle)
        theirs = await other.open(attr.ino, RDWR)
        for at in range(0, 100_000, 1000):
            await volume.write(handle, at, b"x")
        gate = Gate(lambda request: submits(api.Commit)(request) and request.ops[0].base_version)
        world.member.before.append(gate)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await gate.reached.wait()
            await other.write(theirs, 555, b"other")
            await other.flush(theirs)
            gate.opened.set()
        expected = bytearray(b"." * 100_000)
        expected[::1000] = b"x" * 100
        expected[555:560] = b"other"
        assert await contents(other, attr.ino) == bytes(expected)
        await volume.release(handle)
        await other.release(theirs)


@pytest.mark.parametrize("theirs_at", [555, 2 * MIB])
async def test_a_far_mount_is_not_starved_by_one_that_keeps_writing(theirs_at: int, autojump_clock: object) -> None:
    """Each time that it has put a crowded chunk together, the other has written again: there, or elsewhere."""
    world = World()
    async with world.mount() as far, world.mount() as near:
        handle, attr = await far.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        expected = bytearray(b"." * 3 * MIB)
        await far.write(handle, 0, bytes(expected))
        await far.flush(handle)
        theirs = await near.open(attr.ino, RDWR)
        turns = iter(range(10**6))

        async def overtake(request: object) -> None:
            if isinstance(request, api.Submit) and request.session == far._session.id and submits(api.Commit)(request):
                await trio.sleep(0.1)
                expected[theirs_at : theirs_at + 5] = data = b"%5d" % next(turns)
                await near.write(theirs, theirs_at, data)
                await near.fsync(theirs)

        world.member.before.append(overtake)
        for first in range(0, 400, 100):
            for at in range(first, 100_000, 1000):
                await far.write(handle, at, b"x")
                expected[at] = ord("x")
            await far.fsync(handle)
        world.member.before.clear()
        assert await contents(near, attr.ino) == bytes(expected)
        await far.release(handle)
        await near.release(theirs)
    world.check()


async def test_more_runs_than_a_chunk_can_have_are_not_put_when_its_rewrite_is_refused() -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        theirs = await other.open(attr.ino, RDWR)

        async def overtake(request: object) -> None:
            if submits(api.Commit)(request):
                world.member.before.clear()
                await other.write(theirs, 5, b"y")
                await other.fsync(theirs)

        world.member.before.append(overtake)
        for number in range(1000):
            await volume.write(handle, 8 * number, b"%4d" % number)
        await volume.fsync(handle)
        assert [len(commit.extents) for commit in world.ops(api.Commit)] == [1, 1, 1]


async def test_a_session_is_opened_once_however_often_it_takes(autojump_clock: object) -> None:
    """One that its mount does not know of would keep a new leader waiting."""
    world = World()
    async with world.mount(request_timeout_s=4.0) as volume:
        unheard = always(api.OpenSession, Code.TIMEOUT)
        world.member.after.append(unheard)
        world.expire(volume._session.id)
        await trio.sleep(20)
        assert len({request.nonce for request in world.member.requests if isinstance(request, api.OpenSession)}) == 2
        world.member.after.remove(unheard)
        await trio.sleep(5)
        assert [session.id for session in world.machine.sessions()] == [volume._session.id]


async def test_no_session_is_opened_after_the_last_was_closed(autojump_clock: object) -> None:
    world = World()
    async with world.mount():
        slow = Gate(lambda request: isinstance(request, api.CloseSession))
        world.member.after.append(slow)
        await trio.sleep(1)
    assert not world.machine.sessions()


class SlowKernel:
    """Takes a while to forget."""

    def __init__(self) -> None:
        self.forgotten = trio.Event()

    async def forget(self, inos: object) -> None:
        pass

    async def forget_all(self) -> None:
        await self.forgotten.wait()

    def expire(self, inos: object, names: object = ()) -> bool:
        return True

    def yields(self, ino: int) -> bool:
        return True


async def test_a_session_that_is_given_up_ends_when_the_kernel_has_forgotten_what_it_was_told(
    autojump_clock: object,
) -> None:
    """With it its leases end, and others are asked for nothing any more."""
    world = World(alone=True)
    async with world.mount() as volume:
        await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        kernel = SlowKernel()
        volume.caches(kernel)
        first = volume._session.id
        volume._session._lost(first)  # as where the journal does not fit the state
        await trio.sleep(1)
        assert [session.id for session in world.machine.sessions()] == [first]
        kernel.forgotten.set()
        await trio.sleep(1)
        assert [session.id for session in world.machine.sessions()] == [volume._session.id] != [first]


async def test_leaving_flushes_and_ends_the_session() -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
    assert not world.machine.sessions()
    async with world.mount() as volume:
        assert await contents(volume, attr.ino) == b"data"


async def test_a_timer_flushes_what_stays_open(autojump_clock: object) -> None:
    world = World()
    async with world.mount(flush_after_s=1.0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"data")
        await trio.sleep(2)
        assert len(world.ops(api.Commit)) == 1
        await volume.release(handle)
        await volume.syncfs()


async def test_no_size_is_committed_above_bytes_that_were_written_before_it() -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        gate = Gate(lambda request: isinstance(request, storage.Put))
        world.store.before.append(gate)
        await volume.write(handle, 0, b"0" * 5 * MIB)
        await volume.write(handle, 6 * MIB, b"6" * MIB)
        await gate.reached.wait()
        await trio.testing.wait_all_tasks_blocked(0.05)
        await volume.write(handle, 5 * MIB, b"behind")  # below what is on its way
        await volume.write(handle, 7 * MIB, b"7" * MIB)
        rule, committed = seen(lambda request: submits(api.Commit)(request) and request.ops[0].size >= 7 * MIB)
        world.member.after.append(rule)
        gate.opened.set()
        await committed.wait()
        await trio.testing.wait_all_tasks_blocked(0.1)
        assert (await other.getattr(attr.ino)).size == 7 * MIB
        await volume.flush(handle)
        starts = [extent.offset for op in world.ops(api.Commit) for extent in op.extents]
        assert starts.index(5 * MIB) < starts.index(7 * MIB)
        assert (await contents(other, attr.ino))[5 * MIB : 5 * MIB + 6] == b"behind"
        await volume.release(handle)


async def test_a_stream_may_last_longer_than_a_request(autojump_clock: object) -> None:
    world = World()
    async with world.mount(request_timeout_s=3.0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)

        async def slow(request: object) -> None:
            if isinstance(request, storage.Put):
                await trio.sleep(0.9)

        world.store.before.append(slow)
        start = trio.current_time()
        for chunk in range(60):
            await volume.write(handle, chunk * MIB, bytes([chunk]) * MIB)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.flush, handle)
            nursery.start_soon(volume.fsync, handle)
        assert trio.current_time() - start > 4
        await volume.release(handle)
        assert (await volume.getattr(attr.ino)).size == 60 * MIB


async def test_a_chunk_that_others_have_filled_with_extents_is_rewritten() -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"." * 1000)
        await volume.flush(handle)
        info = world.ops(api.Commit)[0].extents[0]
        extents = tuple(
            api.Extent(at, 1, info.block, index, info.block_length) for index, at in enumerate(range(1, 255, 2))
        )
        await other._session.change(api.Commit(attr.ino, extents, 1000, 0, 1), api.Committed)
        await volume.write(handle, 700, b"new")
        await volume.write(handle, 800, b"new")
        await volume.fsync(handle)
        found = await contents(other, attr.ino)
        assert found[700:703] == found[800:803] == b"new" and len(found) == 1000
        await volume.release(handle)
    world.check()


async def test_synchronous_writes_are_durable_when_they_return() -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR | os.O_DSYNC, 0, 0)
        await volume.write(handle, 0, b"data")
        assert await contents(other, attr.ino) == b"data"
        await volume.release(handle)


async def test_a_writer_at_the_bound_is_woken_when_streaming_alone_made_no_room() -> None:
    world = World()
    async with world.mount(dirty_bytes_max=900_000) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, b"x" * (2 * MIB - 1))
        with trio.fail_after(5):
            await volume.write(handle, 2 * MIB, b"y")
        await volume.release(handle)


async def test_nobody_waits_for_the_attempts_of_others_when_all_of_them_fail(autojump_clock: object) -> None:
    """Each call has its deadline, also where others had asked for the same file before, and the timer had."""
    world = World()
    async with world.mount(request_timeout_s=7.0) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o600, RDWR, 0, 0)
        await volume.fsync(handle)
        down = always(storage.Put, Code.UNREACHABLE)
        world.store.before.append(down)
        await volume.write(handle, 0, os.urandom(3 * MIB))

        async def call(late_s: float) -> None:
            await trio.sleep(late_s)
            start = trio.current_time()
            with pytest.raises(FsError) as raised:
                await volume.fsync(handle)
            assert raised.value.code is Code.TIMEOUT
            assert trio.current_time() - start < 9.0

        async with trio.open_nursery() as nursery:
            for late_s in (0.0, 1.0, 3.0, 6.0, 8.0, 20.0):
                nursery.start_soon(call, late_s)
        world.store.before.remove(down)
        await volume.fsync(handle)
