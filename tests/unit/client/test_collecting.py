"""Clients against the garbage collector, interleaved exactly: what is committed stays, what is not goes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import trio

from fusefs.client.volume import Volume
from fusefs.client.writer import Touched
from metadata import api
from metadata.server.fleet import Fleet
from metadata.state.command import CommandKind, SetServerState
from node.wire.errors import Code, FsError
from node.wire.limits import GC_CALL_S, PACK_SPAN_BYTES
from node.wire.types import ROOT_INO
from storage import api as storage
from tests.sim.gc_world import GcWorld
from tests.unit.client.test_epochs import move
from tests.unit.client.world import Gate, World, always, contents, own_directory, submits

RDWR = 2
DATA = bytes(range(256)) * 40
BLOCK = storage.name_block(DATA)


async def write(volume: Volume, name: bytes, data: bytes = DATA) -> int:
    """Write a file durably; return its inode."""
    handle, attr = await volume.create(ROOT_INO, name, 0o644, RDWR, 0, 0)
    await volume.write(handle, 0, data)
    await volume.fsync(handle)
    await volume.release(handle)
    return attr.ino


def commits(world: GcWorld) -> list[api.Commit]:
    return [op for op in world.ops(api.Commit) if op.extents]


async def test_removed_files_are_deleted_two_epochs_later_and_then_nothing_moves() -> None:
    world = GcWorld()
    async with world.mount() as volume:
        await write(volume, b"f")
        await world.collect(4)
        world.check_nothing_lost()
        first = world.machine.gc_epoch
        await world.collect(3)
        assert world.machine.gc_epoch == first, "no epoch passes while nothing waits for it"
        await volume.unlink(ROOT_INO, b"f")
        await world.collect(2)
        assert all(BLOCK in store.live() for store in world.reals), "not before two epochs have passed"
        done = await world.collect(1)
        assert done.deleted == 1
        world.check_nothing_stays()
        await world.collect(3)
        assert world.machine.gc_epoch <= first + 3
        assert not world.machine.candidates(1 << 30)


@pytest.mark.parametrize("note", ["", "lost"])
async def test_what_was_removed_while_all_servers_were_out_is_deleted_when_they_are_back(note: str) -> None:
    """As when the only one was switched off for some minutes. Or was given up, and turns up before it is replaced."""
    world = GcWorld(servers=1, replicas=1)
    async with world.mount() as volume:
        await write(volume, b"f")
        await world.collect(3)
        await volume.unlink(ROOT_INO, b"f")
        await volume.syncfs()
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "out", note=note))
    await world.collect(5)
    assert world.machine.candidates(1 << 30)
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "serving"))
    await world.collect(5)
    assert not world.machine.candidates(1 << 30)
    world.check_nothing_stays()


async def test_nobody_waits_for_a_lost_one_whose_substitute_is_complete() -> None:
    world = GcWorld(servers=2, replicas=1)
    move(world, (1,))
    async with world.mount() as volume:
        await write(volume, b"f")
        await volume.unlink(ROOT_INO, b"f")
        await volume.syncfs()
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "out", note="lost"))
    move(world, (1, 2), (2,))
    await world.collect(5)
    move(world, (1, 2))
    await world.collect(1)
    assert not world.machine.candidates(1 << 30)


@pytest.mark.parametrize("filling", [(), (2,)])
async def test_what_a_substitute_has_deleted_is_deleted_on_who_was_out_too(filling: tuple[int, ...]) -> None:
    """One that still fills may be withdrawn, and never read what is left. A complete member does, and lists it."""
    world = GcWorld(servers=2, replicas=1)
    move(world, (1,))
    async with world.mount() as volume:
        await write(volume, b"f")
        await world.collect(3)
        await volume.unlink(ROOT_INO, b"f")
        await volume.syncfs()
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "out"))
    move(world, (1, 2), filling)
    await world.collect(5)
    assert bool(world.machine.candidates(1 << 30)) == bool(filling)
    world.apply(CommandKind.SET_SERVER_STATE, SetServerState(1, "serving"))
    move(world, (1,))
    await world.collect(5)
    assert not world.machine.candidates(1 << 30)
    if filling:
        world.check_nothing_stays()


async def test_a_writer_that_dies_between_put_and_commit_leaves_nothing() -> None:
    world = GcWorld()
    async with world.mount() as volume:
        gate = Gate(submits(api.Commit))
        world.member.before.append(gate)
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, DATA)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await gate.reached.wait()
            assert all(BLOCK in store.live() for store in world.reals)
            await world.collect(7)
            world.check_nothing_stays()
            assert not any(store.live() for store in world.reals)
            gate.opened.set()  # it was only slow: the commit is refused, and the bytes are put again
        assert [commit.touch_epoch for commit in commits(world)] == [1, world.machine.gc_epoch]
        world.check_nothing_lost()
        await volume.release(handle)


@pytest.mark.parametrize("rounds", range(8))
async def test_a_slow_commit_of_bytes_that_another_file_gave_up(rounds: int) -> None:
    """Put, then so many rounds, then the commit: at any distance the file has its bytes afterwards."""
    world = GcWorld()
    async with world.mount() as volume:
        await write(volume, b"old")
        await world.collect(5)
        await volume.unlink(ROOT_INO, b"old")
        await world.collect(1)
        gate = Gate(submits(api.Commit))
        world.member.before.append(gate)
        handle, attr = await volume.create(ROOT_INO, b"new", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, DATA)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await gate.reached.wait()
            await world.collect(rounds)
            gate.opened.set()
        world.check_nothing_lost()
        await world.collect(6)
        world.check_nothing_lost()
        assert world.machine.references(BLOCK) == 1
        await volume.release(handle)
        async with world.mount() as other:
            assert await contents(other, attr.ino) == DATA


@pytest.mark.parametrize("touched", ["before", "after"])
@pytest.mark.parametrize("committed", ["before", "after"])
async def test_a_delete_on_its_way_meets_a_writer(touched: str, committed: str) -> None:
    """The delete is sent, and executed before or after the touch and the commit of the same bytes."""
    world = GcWorld()
    async with world.mount() as volume:
        await write(volume, b"old")
        await volume.unlink(ROOT_INO, b"old")
        while world.machine.gc_epoch < world.machine.candidates(1 << 30)[0][0] + 2:
            await world.collector._advance()
        deleting = Gate(lambda request: isinstance(request, storage.Delete))
        committing = Gate(submits(api.Commit))
        for store in world.reals:
            store.before.append(deleting)
        world.member.before.append(committing)
        handle, attr = await volume.create(ROOT_INO, b"new", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, DATA)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.collect, 1)
            await deleting.reached.wait()
            if touched == "after":
                deleting.opened.set()
                await trio.testing.wait_all_tasks_blocked()
                assert not any(BLOCK in store.live() for store in world.reals)
            nursery.start_soon(volume.fsync, handle)
            await committing.reached.wait()
            if committed == "before":
                committing.opened.set()
                await trio.testing.wait_all_tasks_blocked()
            deleting.opened.set()
            await trio.testing.wait_all_tasks_blocked()
            committing.opened.set()
        world.check_nothing_lost()
        await world.collect(6)
        world.check_nothing_lost()
        assert world.machine.references(BLOCK) == 1
        await volume.release(handle)
        async with world.mount() as other:
            assert await contents(other, attr.ino) == DATA


async def test_the_epoch_of_a_put_is_the_one_known_before_it_and_a_commit_carries_the_oldest() -> None:
    """Blocks of one commit that were put in different epochs; the slow put also learns a newer one on its way."""
    world = GcWorld(servers=1, replicas=1)
    async with world.mount() as volume:
        slow = Gate(lambda request: isinstance(request, storage.Put))
        world.store.before.append(slow)
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        chunk = 1 << 20
        for at in range(3):
            await volume.write(handle, at * chunk, bytes([at + 1]) * 5000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await slow.reached.wait()
            world.advance_epoch()
            await volume._session.renew()
            assert volume._session.gc_epoch == 2
            slow.opened.set()
        assert {put.touch_epoch for put in world.store.puts} == {1}
        assert [commit.touch_epoch for commit in commits(world)] == [1], "one epoch of distance is allowed"
        world.check_nothing_lost()
        await volume.release(handle)


def test_groups_that_are_committed_together_tell_the_oldest_of_each_epoch() -> None:
    one, other = Touched(epoch=1, pg_epoch=8), Touched(epoch=4, pg_epoch=7)
    assert one.older(other) == other.older(one) == Touched(epoch=1, pg_epoch=7)


async def test_what_was_put_is_not_made_younger_by_another_attempt_for_the_rest(autojump_clock: object) -> None:
    """One of two blocks is refused until the other has been collected."""
    world = GcWorld(servers=1, replicas=1)
    (store,) = world.reals
    other = DATA[::-1]
    put = store.put

    def put_only_the_first(request: storage.Put, data: Sequence[Any]) -> tuple[Any, list[memoryview]]:
        put(storage.Put(request.blocks[:1], request.touch_epoch), data)
        return storage.PutReply((0, int(Code.RETRY)), (1, 0)), []

    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, DATA)
        await volume.write(handle, PACK_SPAN_BYTES, other)
        store.put = put_only_the_first
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await trio.testing.wait_all_tasks_blocked()
            assert store.live() == {BLOCK}
            store.put = put
            await world.collect(7)
            assert not store.live()
            await volume._session.renew()
        world.check_nothing_lost()
        await volume.release(handle)


async def test_a_put_that_arrives_after_its_time_is_not_committed() -> None:
    """A put spends three epochs on its way: what it stored is deleted or touched again, never committed as it is."""
    world = GcWorld()
    async with world.mount() as volume:
        slow = Gate(lambda request: isinstance(request, storage.Put) and request.touch_epoch == 1)
        for store in world.reals:
            store.before.append(slow)
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        await volume.write(handle, 0, DATA)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await slow.reached.wait()
            for _ in range(3):
                world.advance_epoch()
            slow.opened.set()
        assert [commit.touch_epoch for commit in commits(world)] == [1, 4]
        await world.collect(6)
        world.check_nothing_lost()
        await volume.release(handle)
        async with world.mount() as other:
            assert await contents(other, attr.ino) == DATA


async def test_a_missing_block_of_a_refused_commit_is_put_again_and_the_present_one_touched() -> None:
    world = GcWorld()
    async with world.mount() as volume:
        gate = Gate(submits(api.Commit))
        world.member.before.append(gate)
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, RDWR, 0, 0)
        other = DATA[::-1]
        await volume.write(handle, 0, DATA)
        await volume.write(handle, PACK_SPAN_BYTES, other)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await gate.reached.wait()
            for _ in range(3):
                world.advance_epoch()
            for store in world.reals:
                store.delete(storage.Delete((BLOCK,), 1))
                store.clean()
            gate.opened.set()
        world.check_nothing_lost()
        for store in world.reals:
            assert store.real.locate(BLOCK).epoch == store.real.locate(storage.name_block(other)).epoch == 4
        await volume.release(handle)


async def test_a_journal_whose_puts_are_too_old_is_put_again_together() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        await volume.syncfs()
        gate = Gate(submits(api.Commit))
        world.member.before.append(gate)
        for number in range(100):
            handle, _ = await volume.create(directory, b"%d" % number, 0o644, RDWR, 0, 0)
            await volume.write(handle, 0, DATA + b"%d" % number)
            await volume.flush(handle)
            await volume.release(handle)
        await gate.reached.wait()
        await trio.sleep(0.5)
        for _ in range(3):
            world.advance_epoch()
        gate.opened.set()
        await volume.syncfs()
        assert 1 < volume.statistics()["journal"]["batches"] < 10, "one for each takes minutes where they are many"
        assert [commit.touch_epoch for commit in world.ops(api.Commit)][-100:] == [4] * 100


async def test_a_server_that_is_away_keeps_candidates_and_hears_of_them_later() -> None:
    world = GcWorld()
    async with world.mount() as volume:
        await write(volume, b"f")
        await volume.unlink(ROOT_INO, b"f")
        fleet = world.fleet

        def without_third() -> Fleet:
            found = fleet()
            found.beats[3].alive = False
            return found

        world.collector._fleet = without_third
        await world.collect(5)
        epoch = world.machine.gc_epoch
        await world.collect(3)
        assert world.machine.gc_epoch == epoch, "waiting for a server does not need epochs"
        assert [BLOCK in store.live() for store in world.reals] == [False, False, True]
        sent = sum(len(store.deletes) for store in world.reals)
        assert sent == 2, "nor are the others asked again and again"
        assert len(world.machine.candidates(1 << 30)) == 1
        world.collector._fleet = fleet
        await world.collect(2)
        world.check_nothing_stays()
        assert not world.machine.candidates(1 << 30)


async def with_garbage(blocks: int) -> GcWorld:
    """So many files of one block each were written and removed."""
    world = GcWorld()
    async with world.mount() as volume:
        for number in range(blocks):
            await write(volume, b"f", DATA + b"%d" % number)
            await volume.unlink(ROOT_INO, b"f")
    return world


async def test_a_server_that_falls_silent_within_a_round_and_is_back_for_the_next_hears_of_all(
    monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only its heartbeats were missed, so no call has failed."""
    monkeypatch.setattr("metadata.server.collector.GC_PAGE_BLOCKS", 2)
    world = await with_garbage(4)
    third = world.reals[2]

    def silent_after_its_first_delete() -> Fleet:
        fleet = world.fleet()
        fleet.beats[3].alive = not third.deletes
        return fleet

    world.collector._fleet = silent_after_its_first_delete
    await world.collect(3)
    assert [len(store.live()) for store in world.reals] == [0, 0, 2]
    world.collector._fleet = world.fleet
    await world.collect(3)
    world.check_nothing_stays()
    assert not world.machine.candidates(1 << 30)


@pytest.mark.parametrize("wait_s", [0, GC_CALL_S])
@pytest.mark.parametrize("servers", [3, 4])
async def test_a_server_that_lives_and_does_not_delete_holds_up_no_other(
    servers: int, wait_s: float, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As behind a firewall that lets its heartbeats out. There are more candidates than one round takes."""
    monkeypatch.setattr("metadata.server.collector.GC_PAGE_BLOCKS", 2)
    monkeypatch.setattr("metadata.server.collector.GC_PAGES_PER_ROUND_MAX", 3)
    world = GcWorld(servers=servers)
    written = [DATA + b"%d" % number for number in range(20)]

    async def fail(request: object) -> None:
        if isinstance(request, storage.Delete):
            await trio.sleep(wait_s)
            raise FsError(Code.TIMEOUT)

    async with world.mount() as volume:
        for data in written:
            await write(volume, b"f", data)
            await volume.unlink(ROOT_INO, b"f")
    *others, failing = world.reals
    failing.before.append(fail)
    for _ in range(10):
        began_s = trio.current_time()
        await world.collect()
        assert trio.current_time() - began_s < 2 * GC_CALL_S, "it is not waited for with each page"
    assert failing.live() and not any(store.live() for store in others)
    data = next(data for data in written if storage.name_block(data) in failing.live())
    block, frame = storage.encode_block(data)
    member = next(store for store in others if store.ident in world.collector._row(block))
    member.put(storage.Put((storage.BlockInfo(block, len(data)),), 1), [frame])
    await world.collect(8)
    assert not any(store.live() for store in others), "what repair has copied back from it goes again"
    failing.before.clear()
    await world.collect(8)
    world.check_nothing_stays()
    assert not world.machine.candidates(1 << 30)


async def test_a_server_that_comes_and_goes_and_does_not_delete_holds_up_no_other(
    monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with a disk that hangs again and again. There are more candidates than are taken between two changes."""
    monkeypatch.setattr("metadata.server.collector.GC_PAGE_BLOCKS", 2)
    monkeypatch.setattr("metadata.server.collector.GC_PAGES_PER_ROUND_MAX", 2)
    world = await with_garbage(12)

    def flapping() -> Fleet:
        fleet = world.fleet()
        fleet.beats[3].alive = world.collector.statistics()["gc_rounds"] % 2 == 0
        return fleet

    world.collector._fleet = flapping
    world.reals[2].before.append(always(storage.Delete, Code.TIMEOUT))
    await world.collect(8)
    assert [len(store.live()) for store in world.reals] == [0, 0, 12]
    world.collector._fleet = world.fleet
    world.reals[2].before.clear()
    await world.collect(8)
    world.check_nothing_stays()
    assert not world.machine.candidates(1 << 30)


async def test_a_leader_that_was_deposed_deletes_nothing_that_is_needed() -> None:
    world = GcWorld()
    async with world.mount() as volume:
        await write(volume, b"old")
        await volume.unlink(ROOT_INO, b"old")
        for _ in range(2):
            world.advance_epoch()
        behind = len(world.log)
        await volume._session.renew()
        ino = await write(volume, b"new")
        deposed = world.deposed(len(world.log) - behind)
        assert deposed._machine.references(BLOCK) == 0
        assert await deposed._delete() == (0, 1), "every server kept the block"
        assert sum(len(store.deletes) for store in world.reals) == 3
        world.check_nothing_lost()
        async with world.mount() as other:
            assert await contents(other, ino) == DATA


@pytest.mark.parametrize("changed", ["table", "term"])
async def test_no_candidate_is_forgotten_where_much_has_changed_while_it_was_deleted(changed: str) -> None:
    """A server that was not asked may have it by now, or another leader's sweep has found it brought back."""
    world = GcWorld(servers=4)
    async with world.mount() as volume:
        await write(volume, b"f")
        await volume.unlink(ROOT_INO, b"f")
    await world.collect(2)
    deleting = Gate(lambda request: isinstance(request, storage.Delete))
    for store in world.reals:
        store.before.append(deleting)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.collect)
        await deleting.reached.wait()
        if changed == "table":
            move(world, (4, 3, 2))
        else:
            world.leading.term += 2
        deleting.opened.set()
    assert world.machine.knows(BLOCK)
    await world.collect(3)
    assert not world.machine.knows(BLOCK)


async def test_a_touch_that_brings_a_block_back_for_nothing_is_noticed() -> None:
    """A writer that has slept touches in an old epoch what was just deleted, and dies."""
    world = GcWorld(quarantine_s=1 << 30)
    async with world.mount() as volume:
        await write(volume, b"f")
        await volume.unlink(ROOT_INO, b"f")
        await world.collect(4)
        world.check_nothing_stays()
        frame = storage.encode_block(DATA)[1]
        world.reals[0].put(storage.Put((storage.BlockInfo(BLOCK, len(DATA)),), 1), [frame])
        assert BLOCK in world.reals[0].live()
        await world.collect(4)
        world.check_nothing_stays()


async def test_a_leader_that_leads_again_looks_at_all_candidates_again() -> None:
    world = GcWorld()
    async with world.mount() as volume:
        await write(volume, b"f")
        await volume.unlink(ROOT_INO, b"f")
        world.collector._after = (1 << 20, b"")  # as far as it came the last time that it led
        world.collector._able = world.collector._circumstances()
        await world.collect(4)
        assert len(world.machine.candidates(1 << 30)) == 1
        world.leading.term += 1
        await world.collect(1)
        world.check_nothing_stays()
        assert not world.machine.candidates(1 << 30)
