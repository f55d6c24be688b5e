"""Inode numbers that a journal gives out belong to its session; how much goes out at once, and what goes together."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from itertools import count
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from fusefs.client.batching import BATCH_OPS
from fusefs.client.commit import Committer
from fusefs.client.files import File
from fusefs.client.journal import HURRY_OPS, Journal
from fusefs.client.reader import Reader
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from metadata import api
from metadata.state import logged, shard
from node.wire.errors import Code, FsError
from node.wire.limits import BATCH_ORPHANS_MAX, MIB
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts
from .world import World, once, own_directory, submits


class Channel:
    """Gives numbers when it is told to, each time others. What is brought takes a while."""

    def __init__(self) -> None:
        self.go_on = trio.Event()
        self.asked = 0
        self.batches: list[int] = []

    def changed_here(self) -> None:
        pass

    def deadline(self) -> float:
        return trio.current_time()

    async def bring(self, ops: tuple[api.Op, ...], *_: object) -> tuple[api.Result, ...]:
        self.batches.append(len(ops))
        await trio.sleep(0.002)
        return (api.Done(),) * len(ops)

    async def more_inos(self, count: int) -> api.InoRange:
        self.asked += 1
        first = 1000 * self.asked
        await self.go_on.wait()
        return api.InoRange(first, 10)


def journal_of(channel: Channel) -> Journal:
    """One that is given no data."""
    journal = Journal(channel)
    journal.data = SimpleNamespace()
    return journal


async def test_numbers_of_a_session_that_has_ended_are_not_given_out(autojump_clock: object) -> None:
    channel = Channel()
    journal = journal_of(channel)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(journal.run)
        assert journal.take_ino() == 0
        await trio.testing.wait_all_tasks_blocked()
        assert channel.asked == 1
        channel.go_on.set()
        journal.clear()  # the answer is on its way to whoever asked for the session that ends here
        await trio.testing.wait_all_tasks_blocked()
        assert journal.take_ino() == 0, "the new session was not given those"
        await trio.testing.wait_all_tasks_blocked()
        assert journal.take_ino() == 2000
        nursery.cancel_scope.cancel()


async def test_each_number_is_given_once_and_more_come_before_the_last(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr("fusefs.client.journal.INOS_LOW", 5)
    channel = Channel()
    channel.go_on.set()
    journal = journal_of(channel)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(journal.run)
        assert journal.take_ino() == 0
        given = []
        for _ in range(25):
            await trio.testing.wait_all_tasks_blocked()
            given.append(journal.take_ino())
        assert given == [*range(1000, 1010), *range(2000, 2010), *range(3000, 3005)]
        nursery.cancel_scope.cancel()


async def test_a_backlog_does_not_have_all_that_comes_later_go_out_in_handfuls(autojump_clock: object) -> None:
    channel = Channel()
    journal = journal_of(channel)
    journal.seal_open = lambda hurried: None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(journal.run)
        for number in range(20 * HURRY_OPS):
            journal.add(api.SetAttr(5, mode=0o600), 1, (5,))
            if number > 3 * HURRY_OPS:
                await trio.sleep(0.0001)
        await journal.drain(trio.current_time() + 10)
        nursery.cancel_scope.cancel()
    assert sum(channel.batches) == 20 * HURRY_OPS
    assert len(channel.batches) < 2 * sum(channel.batches) / BATCH_OPS


async def test_who_waited_for_a_batch_under_way_does_not_hurry_what_comes_later(autojump_clock: object) -> None:
    channel = Channel()
    journal = journal_of(channel)
    journal.delay_s = 1.0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(journal.run)
        journal.add(api.SetAttr(5, mode=0o600), 1, (5,))
        journal.hurry()
        await trio.sleep(0.001)
        assert channel.batches == [1]
        await journal.drain(trio.current_time() + 1)
        journal.add(api.SetAttr(5, mode=0o644), 2, (5,))
        await trio.sleep(0.5)
        assert channel.batches == [1]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("before", [True, False])
async def test_what_was_done_after_a_write_does_not_arrive_without_it(before: bool, autojump_clock: object) -> None:
    """Also where the file is renamed or closed, and its bytes are in the journal at once, but not at the servers."""
    channel = Channel()
    journal = journal_of(channel)
    put = SimpleNamespace(fitted=trio.Event(), error=None, carried_bytes=0, crowded=set(), runs=[])
    journal.data = SimpleNamespace(
        reserve=lambda *_: put, message=lambda *_: api.Commit(5, (), 1, 1, 0), hasten=lambda **_: None,
        landed=lambda *_: None, unreserve=lambda *_: None, next=lambda *_: None, follows=lambda *_: True,
    )  # fmt: skip
    file = File(5, 1)
    file.dirty.write(0, b"x")
    if not before:
        journal.add(api.SetAttr(6, mode=0o600), 1, (6,))
    file.since = journal.newest
    if before:
        journal.add(api.SetAttr(6, mode=0o600), 1, (6,))
    journal.add_data(file, 2)
    journal.add(api.SetAttr(5, mode=0o600), 3, (5,))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(journal.run)
        await trio.sleep(1)
        assert channel.batches == ([] if before else [1]), "what was done before need not wait for the servers"
        put.fitted.set()
        await journal.drain(trio.current_time() + 1)
        nursery.cancel_scope.cancel()
    assert sum(channel.batches) == 3


async def test_what_was_too_much_for_one_batch_comes_with_the_next(autojump_clock: object) -> None:
    """The service executes the first of a batch in any case, and refuses the rest when it has done enough."""
    done: list[int] = []

    class Limited(Channel):
        async def bring(self, ops: tuple[api.Op, ...], *_: object) -> tuple[api.Result, ...]:
            done.extend(op.ino for op in ops[:2] if isinstance(op, api.SetAttr))
            await super().bring(ops)
            return (api.Done(),) * len(ops[:2]) + (api.Failed(int(Code.OVERLOADED), "enough"),) * len(ops[2:])

    journal = journal_of(Limited())
    failed: list[object] = []
    journal.on_failed = lambda inos, error, made_s: failed.append(error)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(journal.run)
        for ino in range(5, 10):
            journal.add(api.SetAttr(ino, mode=0o600), 1, (ino,))
        await journal.drain(trio.current_time() + 1)
        nursery.cancel_scope.cancel()
    assert done == [5, 6, 7, 8, 9] and not failed


async def test_files_in_many_pieces_are_not_too_much_for_one_batch(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """The service would refuse such a batch each time, and so take nothing of this mount any more."""
    monkeypatch.setattr("fusefs.client.batching.SUBMIT_EXTENTS_MAX", 32)
    monkeypatch.setattr("metadata.state.validate.SUBMIT_EXTENTS_MAX", 32)
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        await volume.mknod(directory.ino, b"first", 0o100644, 0, 0, 0)  # has inode numbers fetched
        await trio.sleep(1)
        volume._session.journal.delay_s = 1000.0
        for number in range(10):
            handle, _ = await volume.create(directory.ino, b"%d" % number, 0o644, os.O_RDWR, 0, 0)
            for at in range(0, 10 * MIB, MIB):
                await volume.write(handle, at, b"piece")
            await volume.flush(handle)
            await volume.release(handle)
        await volume.syncfs()
        assert len(world.ops(api.Commit)) == 10
    world.check()


async def test_holes_that_come_with_a_later_batch_are_known_until_then(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is committed before a hole is made there is not taken for what the file has after it."""
    monkeypatch.setattr(shard, "SUBMIT_WORK_MAX", 0)  # one change of data in each batch
    page = 4096
    world = World(alone=True)
    async with world.mount() as volume:
        one, _ = await volume.create(ROOT_INO, b"one", 0o644, os.O_RDWR, 0, 0)
        two, _ = await volume.create(ROOT_INO, b"two", 0o644, os.O_RDWR, 0, 0)
        await volume.write(two, 0, b"a" * 3 * page)
        await volume.syncfs()
        volume._session.journal.delay_s = 1000.0
        await volume.write(one, 0, b"b")
        await volume.flush(one)
        for length in (page, page // 2):
            await volume.allocate(two, KEEP_SIZE | PUNCH_HOLE, 0, length)
        await volume.write(two, 2 * page, b"c" * page)
        await volume.allocate(two, KEEP_SIZE | PUNCH_HOLE, 2 * page, page)
        await volume.syncfs()
        assert bytes(await volume.read(two, 0, 3 * page)) == bytes(page) + b"a" * page + bytes(page)
        for handle in (one, two):
            await volume.release(handle)
    world.check()


@pytest.mark.parametrize("trouble", ["service away", "epochs pass", "log full"])
def test_a_write_arrives_whole_where_its_commit_has_to_be_made_again(
    trouble: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file's buffer has lost what a later hole erases; only the journal's entry still has all of the write."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        world = truth.world
        world.log_data = trouble == "log full"
        monkeypatch.setattr(truth, "check_journal", lambda outcome: None)  # which fails here
        handle, _ = await first.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await first.write(handle, 0, b"a" * 300)
        await first.fsync(handle)
        await trio.sleep(1.0)
        handle.file.forget_bounds()  # so its extents have to be counted
        commits: list[api.Commit] = []
        monkeypatch.setattr(Committer, "message", noting(Committer.message, commits))
        first._session.journal.delay_s = 0.5
        await first.write(handle, 0, b"b" * 300)
        await first.allocate(handle, KEEP_SIZE | PUNCH_HOLE, 0, 100)
        if trouble == "service away":
            monkeypatch.setattr(Reader, "chunks", failing_once(Reader.chunks))
        elif trouble == "epochs pass":
            await trio.sleep(0.1)
            world.advance_epoch()
            world.advance_epoch()
        else:
            handle.file.extents[0] = 1
            monkeypatch.setattr(logged, "LOG_DATA_STATE_BYTES", 1)
        await first.fsync(handle)
        assert len(commits) == (1 if trouble == "service away" else 2)
        assert all([(one.offset, one.length) for one in commit.extents] == [(0, 300)] for commit in commits)
        theirs = await second.open(handle.ino, os.O_RDONLY)
        assert bytes(await second.read(theirs, 0, 400)) == bytes(100) + b"b" * 200

    with_two_mounts(scene)


def noting(make: Callable[..., api.Commit], made: list[api.Commit]) -> Callable[..., api.Commit]:
    def noted(*arguments: object) -> api.Commit:
        made.append(make(*arguments))
        return made[-1]

    return noted


def failing_once(ask: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
    errors = [FsError(Code.TIMEOUT, "no metadata member answered in time")]

    async def asked(*arguments: object) -> object:
        if errors:
            raise errors.pop()
        return await ask(*arguments)

    return asked


@pytest.mark.parametrize(("sessions", "largest"), [(3, BATCH_OPS), (512, BATCH_ORPHANS_MAX // 512)])
async def test_removals_go_in_smaller_batches_where_mounts_are_many(
    autojump_clock: object, sessions: int, largest: int
) -> None:
    channel = Channel()
    journal = journal_of(channel)
    journal.sessions = sessions
    for number in range(2 * BATCH_OPS):
        journal.add(api.Remove(ROOT_INO, b"%d" % number), 1, (ROOT_INO,))
    with trio.move_on_after(60):
        await journal.run()
    assert (max(channel.batches), sum(channel.batches)) == (largest, 2 * BATCH_OPS)


@pytest.mark.parametrize("replaces", [False, True])
async def test_no_removal_overtakes_bytes_where_mounts_are_very_many(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch, replaces: bool
) -> None:
    """The service executes only so much of a batch. Each session here stands for many."""
    world, sessions, many, names = World(alone=True), 8, 256, [b"%d" % number for number in range(64)]
    monkeypatch.setattr(shard, "SUBMIT_WORK_MAX", shard.SUBMIT_WORK_MAX // many)
    for number in range(sessions):
        world.serve(api.OpenSession(bytes([number + 100]) * 16, "host", "mount", "1"))
    async with world.mount() as volume:
        directory = await own_directory(volume)
        for name in names:
            await volume.mknod(directory, name, 0o100644, 0, 0, 0)
        handle, _ = await volume.create(directory, b"log", 0o644, os.O_RDWR, 0, 0)
        await volume.fsync(handle)
        volume._session.journal.sessions = sessions * many
        serve, sizes = world.serve, list[int]()

        def noting_size(request: object) -> object:
            reply = serve(request)
            if submits(api.Rename if replaces else api.Remove)(request):
                sizes.append(world.machine.query((api.GetAttr(handle.ino),))[0].attr.size)
            return reply

        monkeypatch.setattr(world, "serve", noting_size)
        await volume.write(handle, 0, b"these go")
        for name, following in zip(names, names[1:]):
            await (volume.rename(directory, name, directory, following) if replaces else volume.unlink(directory, name))
        await volume.fsync(handle)
        assert set(sizes) == {8}


async def test_a_sync_waits_for_the_new_name_of_a_directory_and_for_no_other_file(autojump_clock: object) -> None:
    channel = Channel()
    journal = journal_of(channel)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(journal.run)
        journal.add(api.Rename(2, b"old", 2, b"new"), 1, (2, 3))
        await journal.drain(trio.current_time() + 1, 5)
        assert journal
        journal.moved()
        await journal.drain(trio.current_time() + 1, 5)
        assert not journal
        nursery.cancel_scope.cancel()


async def test_a_session_that_ends_leaves_no_waiter_and_no_number(autojump_clock: object) -> None:
    channel = Channel()
    channel.go_on.set()
    journal = journal_of(channel)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(journal.run)
        journal.take_ino()
        journal.add(api.SetAttr(5, mode=0o600), 1, (5,))
        async with trio.open_nursery() as waiters:
            waiters.start_soon(journal.drain, trio.current_time() + 1)
            await trio.sleep(0.001)
            journal.clear()
        assert journal.take_ino() == 0
        nursery.cancel_scope.cancel()


async def test_a_late_answer_to_a_session_that_has_ended_is_nothing_to_the_next(
    autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    channel = Channel()
    journal = journal_of(channel)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(journal.run)
        journal.add(api.SetAttr(5, mode=0o600), 1, (5,))
        await trio.sleep(journal.delay_s + 0.001)
        journal.clear()
        caplog.clear()
        journal.add(api.SetAttr(6, mode=0o600), 2, (6,))
        await journal.drain(trio.current_time() + 1)
        assert channel.batches == [1, 1] and not caplog.records
        nursery.cancel_scope.cancel()


async def test_bytes_that_the_journal_could_not_bring_are_still_owed(autojump_clock: object) -> None:
    """A recall, or a sync of the volume, has to try them again."""

    async def in_vain(*_: object) -> None:
        await trio.sleep(1)
        raise FsError(Code.TIMEOUT, "no chunk server answers")

    journal, file = journal_of(Channel()), File(5, 1)
    journal.data = SimpleNamespace(
        reserve=lambda *_: None, flush_for_journal=in_vain, hasten=lambda **_: None, next=lambda *_: None
    )
    file.dirty.write(0, b"x")
    journal.add_data(file, 1)
    with trio.move_on_after(5):
        await journal.run()
    assert not journal and file.unsealed == 1


async def test_a_lease_is_not_given_back_before_the_locks_that_this_hands_over(autojump_clock: object) -> None:
    journal, file = journal_of(Channel()), File(5, 1)
    journal.data = SimpleNamespace(reserve=lambda *_: None)
    file.watched = True
    journal.add_data(file, 1)
    batch = list(journal._entries)
    journal.give = lambda files: (5,)
    assert journal._gives(batch) == (5,)

    def with_locks(_files: object) -> tuple[int, ...]:
        journal.add(api.Unlock(5, 1, False, 0, 1), 2, (5,))
        return (5,)

    journal.give = with_locks
    assert not journal._gives(batch)


async def test_who_syncs_everything_does_not_wait_for_what_is_written_later(autojump_clock: object) -> None:
    """For each file that was closed meanwhile he would wait for all that has come since."""
    world, step_s = World(alone=True), 0.1

    async def slow(request: object) -> None:
        await trio.sleep(step_s)

    async def unpack(volume: Volume, top: int) -> None:
        for number in count():
            handle, _ = await volume.create(top, b"%d" % number, 0o644, os.O_RDWR, 0, 0)
            await volume.write(handle, 0, b"%d" % number)
            await volume.flush(handle)
            await volume.release(handle)
            await trio.sleep(step_s / 10)

    async with world.mount() as volume, trio.open_nursery() as nursery:
        nursery.start_soon(unpack, volume, await own_directory(volume))
        world.member.before.append(slow)
        world.store.before.append(slow)
        await trio.sleep(1.0)
        with trio.fail_after(12 * step_s):
            await volume.syncfs()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("code", [Code.UNAUTHORIZED, Code.UNSUPPORTED_VERSION, Code.FOREIGN_CLUSTER, Code.IO])
async def test_a_batch_keeps_its_number_whatever_is_refused(
    code: Code, autojump_clock: object, caplog: pytest.LogCaptureFixture
) -> None:
    """A member has executed it and dies. It is started with a wrong key, release or directory, and then as it was."""
    world = World(alone=True)

    def dies(request: object) -> None:
        if isinstance(request, api.Submit):
            world.member.after.clear()
            world.member.before.append(once(api.Submit, code))
            raise FsError(Code.UNREACHABLE, "injected")

    async with world.mount() as volume:
        top = await own_directory(volume)
        handle, _ = await volume.create(top, b"log", 0o644, os.O_RDWR, 0, 0)
        await volume.syncfs()
        world.member.after.append(dies)
        await volume.rename(top, b"log", top, b"log.1")
        await volume.mkdir(top, b"log", 0o755, 0, 0)
        await volume.syncfs()
        await volume.write(handle, 0, b"its session lasts")
        await volume.flush(handle)
        assert (await volume.lookup(top, b"log.1")).ino == handle.ino
    assert [one for one in caplog.records if one.levelname == "WARNING" and "do not reach" in one.getMessage()]
