"""What a mount has taken from programs outlasts servers that are away, and arrives once, whoever wants it meanwhile."""

from __future__ import annotations

import os
from contextlib import nullcontext, suppress
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from fusefs.client import batching, journal, window
from fusefs.client.handles import Handle
from fusefs.client.leases import OWN_MARGIN_S
from fusefs.client.volume import Volume
from metadata import api
from metadata.state.command import CommandKind, SetServerState
from node.wire.errors import Code, FsError
from node.wire.limits import EXTENTS_PER_CHUNK_MIN, REQUEST_TIMEOUT_S, SESSION_LEASE_S
from node.wire.types import ROOT_INO
from storage.api import Get, Put

from .test_leases import Truth, change_here, with_two_mounts
from .test_locking import both, lock, unlock
from .world import Gate, World, always, contents, own_directory, submits

APPEND = os.O_WRONLY | os.O_APPEND


async def own_log(volume: Volume, synced: bytes) -> tuple[Handle, api.Attr]:
    """An open file with these bytes, in a directory that the mount has exclusively."""
    handle, attr = await volume.create(await own_directory(volume), b"log", 0o600, os.O_RDWR, 0, 0)
    await volume.write(handle, 0, synced)
    await volume.fsync(handle)
    return handle, attr


def test_no_file_stays_ours_that_a_new_leader_is_not_told_of() -> None:
    """Where the journal cannot be brought in time. Else what is appended later comes over what others have appended."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.world.log_data = False
        await change_here(first, b"a")
        log, attr = await first.create(ROOT_INO, b"log", 0o600, APPEND, 0, 0)
        other, _ = await first.create(ROOT_INO, b"other", 0o600, os.O_WRONLY, 0, 0)
        await trio.sleep(SESSION_LEASE_S)
        await first.write(log, 0, b"1")
        await first.fsync(log)
        truth.world.store.before.append(always(Put, Code.UNREACHABLE))
        await first.write(other, 0, b"waits")
        await first.flush(other)
        truth.elect()
        await trio.sleep(SESSION_LEASE_S)
        truth.world.store.before.clear()
        theirs = await second.open(attr.ino, APPEND)
        await second.write(theirs, 0, b"2")
        await second.fsync(theirs)
        await first.write(log, 0, b"3")
        await first.syncfs()
        assert await contents(second, attr.ino) == b"123"

    with_two_mounts(scene)


def test_what_several_recalls_wait_for_is_not_given_up() -> None:
    """As those of one leader and the next do. Each must not take the other's new attempt for the end."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        async def look() -> None:
            while truth.world.store.before:
                with suppress(FsError):
                    await second.getattr(attr.ino)
                await trio.sleep(1.0)

        truth.world.log_data = False
        await change_here(first, b"a")
        handle, attr = await first.create(ROOT_INO, b"photo", 0o600, os.O_WRONLY, 0, 0)
        await first.syncfs()
        await trio.sleep(SESSION_LEASE_S)
        truth.world.store.before.append(always(Put, Code.UNREACHABLE))
        await first.write(handle, 0, b"the only copy")
        await first.release(handle)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(look)
            await trio.sleep(3.0)
            truth.elect()
            await trio.sleep(150.0)
            truth.world.store.before.clear()
        assert await contents(second, attr.ino) == b"the only copy"

    with_two_mounts(scene)


async def test_an_append_in_doubt_is_not_made_again_by_the_journal(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(write_through=True) as volume:
        handle, attr = await volume.create(await own_directory(volume), b"log", 0o600, APPEND, 0, 0)
        await volume.syncfs()
        await volume.write(handle, 0, b"once")
        world.store.before.append(always(Put, Code.UNREACHABLE))
        world.member.before.append(Gate(submits(api.Commit)))
        with pytest.raises(FsError):
            await volume.fsync(handle)
        await trio.sleep(1.0)
        world.store.before.clear()  # the file's own task tries again, and its commit is not answered
        await trio.sleep(REQUEST_TIMEOUT_S + 10.0)
        world.member.before.clear()
        await volume.fsync(handle)
        await volume.write(handle, 0, b"O", flags=os.O_WRONLY)
        await volume.write(handle, 0, b", and on")
        assert await contents(volume, attr.ino) == b"Once, and on"


@pytest.mark.parametrize("flags", [os.O_WRONLY, APPEND])
async def test_a_chunk_is_rewritten_though_others_replace_it_meanwhile(flags: int, autojump_clock: object) -> None:
    """What came with the log is gone as soon as nothing references it."""
    world = World(log_data=True)
    async with world.mount(write_through=True) as first, world.mount(write_through=True) as second:
        theirs, attr = await second.create(ROOT_INO, b"f", 0o600, os.O_WRONLY, 0, 0)
        for number in range(EXTENTS_PER_CHUNK_MIN):
            await second.write(theirs, 3 * number, b"%3d" % number)
        size = 3 * EXTENTS_PER_CHUNK_MIN

        async def overwrite(request: Any) -> None:
            if isinstance(request, Get) and world.store.before:
                world.store.before.clear()
                await second.write(theirs, 0, b"x" * size)

        def without_bytes(query: Any) -> Any:
            return [replace(one, data=()) if isinstance(one, api.Extents) else one for one in answer(query)]

        answer, world.machine.query = world.machine.query, without_bytes
        world.store.before.append(overwrite)
        await first.write(await first.open(attr.ino, flags), size, b"!")
        assert not world.store.before
        assert await contents(second, attr.ino) == b"x" * size + b"!"


async def test_what_is_put_together_from_several_answers_brings_nothing_old_back(autojump_clock: object) -> None:
    """Bytes that are still in the log come with the extents, so a chunk may take several answers."""
    world = World(log_data=True)
    async with world.mount(write_through=True) as first, world.mount(write_through=True) as second:
        theirs, attr = await second.create(ROOT_INO, b"f", 0o600, os.O_WRONLY, 0, 0)
        pages = [bytes([number]) * 4096 for number in range(EXTENTS_PER_CHUNK_MIN + 1)]
        for number, page in enumerate(pages[:-1]):
            await second.write(theirs, 4096 * number, page)

        async def overwrite(request: Any) -> None:
            if isinstance(request, api.Read) and any(getattr(query, "offset", 0) for query in request.queries):
                asked.append(request)
                if len(asked) == 2:  # the first were counted, these are read
                    await second.write(theirs, 0, b"new")

        asked: list[api.Read] = []
        world.member.before.append(overwrite)
        await first.write(await first.open(attr.ino, os.O_WRONLY), 4096 * EXTENTS_PER_CHUNK_MIN, pages[-1])
        assert first.statistics()["write_back"]["rewrites"]
        assert await contents(second, attr.ino) == b"new" + b"".join(pages)[3:]


@pytest.mark.parametrize("ends_by", ["unlock", "close", "release"])
@pytest.mark.parametrize("through", [True, False])
async def test_nothing_written_under_a_lock_comes_over_what_the_next_holder_writes(
    through: bool, ends_by: str, autojump_clock: object
) -> None:
    """Neither what write(2) has failed with, nor what it has taken."""
    world = World()
    async with world.mount(write_through=through, flush_after_s=100.0) as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        world.store.before.append(always(Put, Code.UNREACHABLE))
        with pytest.raises(FsError) if through else nullcontext():
            await first.write(one, 0, b"first, and long")
        with suppress(FsError):
            await (unlock(first, one) if ends_by == "unlock" else first.flush(one, int(ends_by == "close")))
        if ends_by != "close":
            await first.release(one)
        world.store.before.clear()
        await lock(second, two, wait=trio.CancelScope())
        await second.write(two, 0, b"second")
        await second.fsync(two)
        await trio.sleep(200.0)
        assert await contents(second, two.ino) == (b"second" if through else b"second and long")


async def test_a_lock_is_not_kept_for_what_a_full_disk_refuses(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        one, two = await both(world, first, second)
        await lock(first, one)
        world.store.full = True
        await first.write(one, 0, b"first, and long")
        await unlock(first, one)
        world.store.full = False
        await lock(second, two)
        with pytest.raises(FsError) as caught:
            await first.fsync(one)
        assert caught.value.code is Code.NO_SPACE
        assert await contents(second, two.ino) == b""


@pytest.mark.parametrize("length", [100, 1 << 20])
async def test_a_read_that_no_replica_answers_ends_at_its_deadline(length: int, autojump_clock: object) -> None:
    """Also where the next one is asked when that has just passed."""
    world = World(servers=3, replicas=3)
    async with world.mount() as first, world.mount(request_timeout_s=1.0) as second:
        one, two = await both(world, first, second)
        await first.write(one, 0, b"x" * (1 << 20))
        await first.fsync(one)
        for store in world.stores.values():
            store.before.append(Gate(lambda request: True))
        for _ in range(30):  # until second tries are used up
            with pytest.raises(FsError) as caught:
                await second.read(two, 4096, length)
            assert caught.value.code is Code.TIMEOUT


def test_what_is_tried_again_after_a_full_disk_is_waited_for_by_a_recall() -> None:
    """Else it comes over what the other one writes then."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        async def sync() -> None:
            with suppress(FsError):
                await first.fsync(handle)

        truth.world.log_data = False
        await change_here(first, b"a")
        handle, attr = await first.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
        await first.syncfs()
        await trio.sleep(SESSION_LEASE_S)
        truth.world.store.full = True
        await first.write(handle, 0, b"first, and long")
        await sync()
        truth.world.store.full = False
        slow = Gate(lambda request: not slow.reached.is_set())
        truth.world.store.after.append(slow)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sync)
            await slow.reached.wait()
            theirs = await second.open(attr.ino, os.O_RDWR)
            nursery.start_soon(second.write, theirs, 0, b"second")
            await trio.sleep(3.0)
            slow.opened.set()
        assert await contents(second, attr.ino) == b"second and long"

    with_two_mounts(scene)


async def test_an_append_does_not_go_by_where_the_kernel_believes_the_end(autojump_clock: object) -> None:
    """Not while the journal is finishing with the file either. Another mount may have cut it since the kernel asked."""
    world = World(alone=True)
    async with world.mount(write_through=True) as volume:
        handle, attr = await own_log(volume, b"the ")
        handle.file.journaled += 1  # as between the end of the file's own task and the journal's hearing of it
        await volume.write(handle, 1000, b"end", flags=APPEND)
        handle.file.journaled -= 1
        assert await contents(volume, attr.ino) == b"the end"


async def test_a_truncation_that_has_failed_does_not_come_with_an_append_in_doubt(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"log", 0o600, APPEND, 0, 0)
        await volume.write(handle, 0, b"kept")
        world.member.before.append(Gate(submits(api.Commit)))
        with pytest.raises(FsError):
            await volume.setattr(attr.ino, size=0)
        world.member.before.clear()
        await volume.fsync(handle)
        assert await contents(volume, attr.ino) == b"kept"


async def test_a_lock_that_waits_for_its_turn_meets_what_was_decided_here_meanwhile(autojump_clock: object) -> None:
    """It waits while a recall is served; the answer that lets this mount decide may come then."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, attr = await volume.create(await own_directory(volume), b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.syncfs()
        session = volume._session
        session.leases.facts.drop(attr.ino)
        asking = Gate(lambda request: isinstance(request, api.Read) and not asking.reached.is_set())
        world.member.after.append(asking)
        held: list[int] = []

        async def take(owner: int) -> None:
            with suppress(FsError):
                await lock(volume, handle, owner)
                held.append(owner)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(take, 1)
            await asking.reached.wait()
            recall = session.recalls._begin()
            with session.journal.suspended():
                nursery.start_soon(take, 2)
                await trio.sleep(0.1)
                asking.opened.set()
                await trio.sleep(0.1)
            session.recalls._end(recall)
        assert held == [1]


async def test_no_size_is_foretold_of_an_append_whose_place_is_not_known(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(write_through=True) as volume:
        handle, attr = await own_log(volume, b"the ")
        with volume._session.journal.suspended():  # as while another file is recalled
            await volume.write(handle, 0, b"end", flags=APPEND)
        slow = Gate(submits(api.Commit))
        world.member.before.append(slow)

        async def look() -> None:
            assert (await volume.getattr(attr.ino)).size == len(b"the end")

        async with trio.open_nursery() as nursery:
            with volume._session.journal.suspended():
                nursery.start_soon(look)
                await slow.reached.wait()
            await volume.flush(handle)
            slow.opened.set()


async def test_an_append_that_a_full_disk_holds_up_counts_for_the_size(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(write_through=True) as volume:
        handle, attr = await own_log(volume, b"the ")
        with volume._session.journal.suspended():
            await volume.write(handle, 0, b"end", flags=APPEND)
        world.store.full = True
        assert (await volume.getattr(attr.ino)).size == len(b"the end")
        world.store.full = False


async def test_a_file_that_is_closed_just_before_its_lease_ends_keeps_its_size(autojump_clock: object) -> None:
    async with World(alone=True).mount(write_through=True) as volume:
        handle, attr = await volume.create(await own_directory(volume), b"file", 0o600, os.O_RDWR, 0, 0)
        await volume.fsync(handle)
        await volume.write(handle, 0, b"written")
        volume._session.leases.until_s = volume._session.now_s() + OWN_MARGIN_S / 2  # renewals have not come through
        await volume.flush(handle)
        await volume.release(handle)
        assert (await volume.getattr(attr.ino)).size == len(b"written")


@pytest.mark.parametrize("sent", [False, True], ids=["behind the journal", "unanswered"])
async def test_an_append_in_doubt_and_a_long_journal_do_not_wait_for_each_other(
    sent: bool, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The journal needs more numbers than there are behind that of the append."""
    monkeypatch.setattr(window, "RESULT_WINDOW", 4)
    monkeypatch.setattr(batching, "BATCH_OPS", 1)

    def silent(request: Any) -> None:
        if isinstance(request, api.Submit) and request.journal != sent:
            raise FsError(Code.TIMEOUT, "injected")

    world = World(alone=True)
    async with world.mount(write_through=True, flush_after_s=1.0) as volume:
        home = await own_directory(volume)
        log, attr = await volume.create(home, b"log", 0o600, APPEND, 0, 0)
        await volume.fsync(log)
        volume._session.leases.facts.drop(attr.ino)  # as if others saw it
        (world.member.after if sent else world.member.before).append(silent)
        for number in range(0 if sent else 10):
            await volume.mkdir(home, b"before %d" % number, 0o700, 0, 0)
        with pytest.raises(FsError, match="TIMEOUT"):
            await volume.write(log, 0, b"line")
        for number in range(10):
            await volume.mkdir(home, b"after %d" % number, 0o700, 0, 0)
        await trio.sleep(2 * REQUEST_TIMEOUT_S)
        world.member.before[:] = world.member.after[:] = []
        await volume.syncfs()
        assert await contents(volume, attr.ino) in ((b"line",) if sent else (b"", b"line"))


@pytest.mark.parametrize("made", [False, True])
async def test_nor_where_that_journal_has_something_of_the_file(
    made: bool, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its write-back is left to the journal then, which gets that far only with more numbers."""
    monkeypatch.setattr(window, "RESULT_WINDOW", 4)
    monkeypatch.setattr(batching, "BATCH_OPS", 1)

    def silent(request: Any) -> None:
        if isinstance(request, api.Submit):
            raise FsError(Code.TIMEOUT, "injected")

    world = World(alone=True)
    async with world.mount(write_through=True, flush_after_s=1.0) as volume:
        home = await own_directory(volume)
        log, attr = await volume.create(home, b"log", 0o600, APPEND, 0, 0)
        await volume.fsync(log)
        (world.member.after if made else world.member.before).append(silent)
        volume._session.leases.facts.drop(attr.ino)  # as if others saw it
        with pytest.raises(FsError, match="TIMEOUT"):
            await volume.write(log, 0, b"line")
        for number in range(10):
            await volume.mkdir(home, b"%d" % number, 0o700, 0, 0)
        volume._session.put_locks(api.PutLocks(attr.ino, ()), 1)
        await trio.sleep(2 * REQUEST_TIMEOUT_S)
        assert volume._writeback._committer.doubts(log.file) and volume._session.journal.concerns((attr.ino,))
        world.member.before[:] = world.member.after[:] = []
        await trio.sleep(REQUEST_TIMEOUT_S)
        assert not volume._session.journal and not log.file.dirty
        assert await contents(volume, attr.ino) == b"line"


async def test_what_is_written_comes_before_what_is_done_later_also_with_a_full_journal(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "ENTRIES_MAX", 3)
    world = World(alone=True)
    async with world.mount() as volume:
        home = await own_directory(volume)
        handle, attr = await volume.create(home, b"data", 0o600, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"all of it")
        for name in (b"one", b"two", b"done"):  # the last one is too much
            await volume.mkdir(home, name, 0o700, 0, 0)
        done, data = world.machine.query([api.Lookup(home, b"done"), api.GetAttr(attr.ino)])
        assert isinstance(done, api.AttrResult) and isinstance(data, api.AttrResult)
        assert data.attr.size == len(b"all of it")


@pytest.mark.parametrize(("note", "code"), [("lost", Code.IO), ("", Code.TIMEOUT)])
async def test_no_reader_waits_for_a_server_that_was_given_up(note: str, code: Code, autojump_clock: object) -> None:
    """It stays in its rows while there is no substitute."""
    world = World()
    async with world.mount() as writer:
        handle, attr = await own_log(writer, b"the only copy")
        await writer.release(handle)
    async with world.mount() as reader:
        world.store.before.append(always(Get, Code.UNREACHABLE))
        world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "out", note=note))
        began_s = trio.current_time()
        with pytest.raises(FsError) as raised:
            await contents(reader, attr.ino)
        assert raised.value.code is code
        assert (trio.current_time() - began_s < 1.0) == bool(note)
