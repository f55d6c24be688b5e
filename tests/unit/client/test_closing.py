"""The journal and a file's own task both bring its bytes: neither overtakes the other, nor leaves any behind."""

from __future__ import annotations

import os
from functools import partial
from unittest import mock

import pytest
import trio

from fusefs.client import journal, logdata, pipeline
from fusefs.client.handles import Handle
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import GROUP_BYTES_MAX, LOG_DATA_COMMIT_BYTES, LOG_DATA_ENTRY_BYTES, MIB
from node.wire.types import ROOT_INO
from storage.api import Put

from .test_leases import Truth, with_two_mounts
from .test_patience import DATA, chunk_servers
from .test_recalls import look_after
from .test_replacing import after_each_entry, stored_sizes
from .world import Gate, World, always, contents, own_directory, submits


async def opened(volume: Volume) -> Handle:
    """An empty file that the service has, and this mount exclusively."""
    handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
    await volume.syncfs()
    return handle


async def several(volume: Volume, count: int) -> list[Handle]:
    """The same for so many."""
    directory = await own_directory(volume)
    handles = [(await volume.create(directory, b"%d" % at, 0o644, os.O_RDWR, 0, 0))[0] for at in range(count)]
    for handle in handles:
        await volume.write(handle, 0, b"x")
        await volume.setattr(handle.ino, size=0)
    await volume.syncfs()
    return handles


async def written_in_turns(world: World, volume: Volume, handles: list[Handle], size: int) -> set[int]:
    """Write to files so that none was ever whole while another was empty. Return how much a crash may leave in all."""
    for offset, data in ((0, b"x"), (1, bytes(size - 1))):
        for handle in handles:
            await volume.write(handle, offset, data)
    return after_each_entry(world, lambda: sum(stored_sizes(world, [handle.ino for handle in handles])))


async def refused(world: World, volume: Volume, offset: int = 0) -> Handle:
    """An open file whose one byte a full disk has just refused."""
    handle = await opened(volume)
    world.store.full = True
    await volume.write(handle, offset, b"r")
    with pytest.raises(FsError, match="NO_SPACE"):
        await volume.fsync(handle)
    world.store.full = False
    return handle


async def write(volume: Volume, handle: Handle, low: int, high: int) -> None:
    for offset in range(low, high, MIB):
        await volume.write(handle, offset, b"x" * MIB)


async def test_a_stream_commits_nothing_that_an_earlier_size_would_cut_off(autojump_clock: object) -> None:
    world, size = World(alone=True), GROUP_BYTES_MAX + 2 * MIB
    async with world.mount() as volume:
        handle = await opened(volume)

        async def extend_and_go_on() -> None:
            await volume.setattr(handle.ino, size=size + 1)
            await write(volume, handle, size, 3 * size)

        world.store.before.append(put := Gate(lambda _: True))
        await write(volume, handle, 0, size)
        await put.reached.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(extend_and_go_on)
            await trio.sleep(0.01)
            put.opened.set()
            await trio.sleep(0.01)
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == b"x" * 3 * size


async def test_nor_does_its_end_come_over_what_was_written_later(autojump_clock: object) -> None:
    world, size = World(alone=True), GROUP_BYTES_MAX + MIB
    async with world.mount() as volume:
        handle = await opened(volume)
        end = Gate(lambda request: submits(api.Commit)(request) and request.ops[0].size == size)
        world.member.before.append(end)
        with mock.patch.object(pipeline, "WINDOW_GROUPS", 1):  # so each group has a commit of its own
            await write(volume, handle, 0, size)
            await end.reached.wait()
        world.member.before.clear()
        assert handle.file.dirty.bytes == MIB
        await volume.write(handle, size - 1, b"!")
        await volume.flush(handle)
        await trio.sleep(0.5)
        end.opened.set()
        await trio.sleep(0.1)
        await volume.fsync(handle)
        assert bytes(await volume.read(handle, size - 1, 1)) == b"!"


async def test_a_cut_behind_a_stream_does_not_overtake_what_was_done_to_others(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await opened(volume)
        directory = (await volume.lookup(ROOT_INO, b"d")).ino
        world.store.before.append(lambda _: trio.sleep(0.01))
        await write(volume, handle, 0, GROUP_BYTES_MAX + 2 * MIB)
        await volume.mkdir(directory, b"before", 0o755, 0, 0)
        await volume.setattr(handle.ino, size=0)
        await volume.syncfs()
    assert isinstance(world.ops(object)[-1], api.SetAttr)


@pytest.mark.parametrize(("waits", "meanwhile"), [("flush", "cut"), ("flush", "close"), ("syncfs", "cut")])
async def test_a_wish_that_waits_for_the_journal_comes_after_all_that_goes_in_meanwhile(
    waits: str, meanwhile: str, autojump_clock: object
) -> None:
    """As where the journal has not brought all that the wish is for."""
    world = World(alone=True)
    new = b"n" * (GROUP_BYTES_MAX + 1 if meanwhile == "cut" else 3)  # so many go into no journal unasked
    async with world.mount() as volume:
        handle = await opened(volume)

        async def write_anew() -> None:
            if meanwhile == "cut":
                await volume.setattr(handle.ino, size=0)
            await volume.write(handle, 0, new)
            if meanwhile == "close":
                await volume.flush(handle)

        wish = volume.syncfs if waits == "syncfs" else partial(volume._writeback.flush, handle.file)
        await volume.write(handle, 0, b"old")
        world.member.after.append(batch := Gate(submits(api.Commit)))
        world.member.before.append(lambda request: trio.sleep(0.05 * submits(api.SetAttr)(request)))
        with trio.fail_after(5), mock.patch.object(volume._closing, "brings", return_value=lambda: False):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wish)
                await batch.reached.wait()
                nursery.start_soon(write_anew)
                await trio.sleep(0.01)
                batch.opened.set()
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == new


@pytest.mark.parametrize("log_data", [False, True])
@pytest.mark.parametrize("step", [0, 1], ids=["overwritten", "extended"])
@pytest.mark.parametrize("how", ["fsync", "syncfs"])
async def test_a_sync_takes_no_later_write_past_what_was_done_before_that(
    how: str, step: int, log_data: bool, autojump_clock: object
) -> None:
    """Another program makes a directory and notes that in the file, again and again."""
    world = World(alone=True, log_data=log_data)
    async with world.mount() as volume:
        handle = await opened(volume)
        directory = (await volume.lookup(ROOT_INO, b"d")).ino
        world.member.before.append(lambda _: trio.sleep(0.005))
        moments = after_each_entry(world, lambda: tuple(stored_sizes(world, [directory, handle.ino])))
        async with trio.open_nursery() as nursery:
            for number in range(20):
                await volume.mkdir(directory, b"%d" % number, 0o755, 0, 0)
                await volume.write(handle, step * number, b"x" * (1 if step else number + 1))
                if number == 5:
                    nursery.start_soon(volume.syncfs if how == "syncfs" else partial(volume.fsync, handle))
                await trio.sleep(0.003)
    assert {names - noted for names, noted in moments} == {2}


async def test_nor_does_it_start_the_task_of_the_file_for_nothing(autojump_clock: object) -> None:
    """While that runs no bytes have a place in the journal, and the next sync would commit them past it."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await opened(volume)
        await volume.write(handle, 0, b"x")
        world.member.before.append(batch := Gate(submits(api.Commit)))
        flushing = volume._writeback._flushing
        with mock.patch.object(flushing, "start", wraps=flushing.start) as start:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(volume.fsync, handle)
                await batch.reached.wait()
                await volume.write(handle, 1, b"y")
                batch.opened.set()
        assert not start.called and stored_sizes(world, [handle.ino]) == [2]


@pytest.mark.parametrize("how", ["timer", "syncfs"])
async def test_open_files_arrive_together_also_while_the_journal_is_suspended(how: str, autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(flush_after_s=1.0) as volume, trio.open_nursery() as nursery:
        handles = await several(volume, 2)
        await volume.mkdir(ROOT_INO, b"other", 0o755, 0, 0)
        await volume.syncfs()
        world.member.before.append(slow := Gate(submits(api.Rename)))
        nursery.start_soon(volume.rename, ROOT_INO, b"d", ROOT_INO, b"other", api.RENAME_EXCHANGE)
        await slow.reached.wait()
        moments = await written_in_turns(world, volume, handles, 2)
        await (trio.sleep(2) if how == "timer" else volume.syncfs())
        assert moments == {2 * len(handles)}
        slow.opened.set()


async def test_an_append_of_that_time_keeps_its_place(autojump_clock: object) -> None:
    """Nothing tells where the file ends then, so no batch can take it along."""
    world = World(alone=True)
    async with world.mount() as volume:
        log, before = await several(volume, 2)
        directory = (await volume.lookup(ROOT_INO, b"d")).ino
        moments = after_each_entry(world, lambda: tuple(stored_sizes(world, [before.ino, log.ino, directory])))
        with volume._session.journal.suspended():
            await volume.write(before, 0, b"x")
            await volume.write(log, 0, b"x", flags=os.O_APPEND)
        await volume.mkdir(directory, b"later", 0o755, 0, 0)
        await trio.sleep(1)
    assert moments == {(1, 0, 3), (1, 1, 3), (1, 1, 4)}


async def test_so_do_the_bytes_of_the_only_file_that_is_synced_then(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        (handle,) = await several(volume, 1)
        directory = (await volume.lookup(ROOT_INO, b"d")).ino
        moments = after_each_entry(world, lambda: tuple(stored_sizes(world, [handle.ino, directory])))
        world.store.before.append(lambda _: trio.sleep(1))
        with volume._session.journal.suspended():
            await volume.write(handle, 0, b"x")
            nursery.start_soon(volume.fsync, handle)
            await trio.sleep(0.1)
        await volume.mkdir(directory, b"later", 0o755, 0, 0)
    assert moments == {(1, 2), (1, 3)}


@pytest.mark.parametrize("how", ["removed", "replaced"])
async def test_and_those_of_an_open_file_that_loses_its_name_later(how: str, autojump_clock: object) -> None:
    """The batch could end before that, where the bytes of another file are still on their way."""
    world = World(alone=True)
    async with world.mount() as volume:
        doomed, other, _ = await several(volume, 3)
        home = (await volume.lookup(ROOT_INO, b"d")).ino
        moments = after_each_entry(world, lambda: tuple(stored_sizes(world, [doomed.ino, home])))
        world.store.before.append(lambda _: trio.sleep(1))
        await volume.write(doomed, 0, b"x")
        await volume.mkdir(home, b"later", 0o755, 0, 0)
        await volume.write(other, 0, b"y")
        await volume.flush(other)
        await (volume.unlink(home, b"0") if how == "removed" else volume.rename(home, b"2", home, b"0"))
        await trio.sleep(5)
    assert moments and (0, 5) not in moments


async def test_open_files_arrive_together_also_at_a_new_leader(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handles = await several(volume, journal.BATCH_OPS + 1)
        moments = await written_in_turns(world, volume, handles, 2)
        await volume._session.exclusive.renounce(volume._session.deadline())
        assert moments == {2 * len(handles)}


async def test_open_files_arrive_together_also_where_they_are_too_many_for_the_log(autojump_clock: object) -> None:
    world, count = World(alone=True, log_data=True), LOG_DATA_ENTRY_BYTES // LOG_DATA_COMMIT_BYTES + 1
    with mock.patch.object(logdata, "LOG_DATA_FLYING_BYTES", 2 * LOG_DATA_ENTRY_BYTES):  # as on a line that is quick
        async with world.mount() as volume:
            handles = await several(volume, count)
            moments = await written_in_turns(world, volume, handles, LOG_DATA_COMMIT_BYTES)
            await volume.fsync(handles[0])
            assert moments == {count * LOG_DATA_COMMIT_BYTES}


@pytest.mark.parametrize("then", ["cut", "nothing"])
@pytest.mark.usefixtures("unmixed")
async def test_a_name_does_not_arrive_without_what_was_written_before(then: str, autojump_clock: object) -> None:
    """To a file that has had an error a moment ago. The service has to make the cut, for it is appended to."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await refused(world, volume)
        await volume.write(handle, 0, b"x")
        await volume.fsync(handle)
        directory = (await volume.lookup(ROOT_INO, b"d")).ino
        moments = after_each_entry(world, lambda: tuple(stored_sizes(world, [directory, handle.ino])))
        await volume.write(handle, 1, b"appended", flags=os.O_APPEND)
        await volume.mkdir(directory, b"later", 0o755, 0, 0)
        await (volume.setattr(handle.ino, size=5) if then == "cut" else trio.sleep(1))
    assert (3, 1) not in moments


async def test_but_it_does_not_wait_for_bytes_that_have_just_been_refused(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await refused(world, volume)
        world.store.before.append(always(Put, Code.UNREACHABLE))
        await volume.write(handle, 1, b"more")
        directory = (await volume.lookup(ROOT_INO, b"d")).ino
        await volume.mkdir(directory, b"later", 0o755, 0, 0)
        await trio.sleep(1)
        assert stored_sizes(world, [directory]) == [3]
        world.store.before.clear()


async def test_those_go_with_the_next_that_are_written_around_them(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await refused(world, volume, 1)
        for offset in (0, 2):
            await volume.write(handle, offset, b"x")
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == b"xrx"


async def test_a_cut_that_fails_takes_no_bytes(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await opened(volume)
        volume._session.leases.facts.put_layout(handle.ino, None)  # so the service has to cut
        world.store.full = True
        await volume.write(handle, 0, b"all of it")
        with pytest.raises(FsError, match="NO_SPACE"):
            await volume.setattr(handle.ino, size=3)
        world.store.full = False
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == b"all of it"


async def test_no_version_is_given_twice_where_refused_bytes_were_cut_off(autojump_clock: object) -> None:
    """The kernel keeps pages by it."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await opened(volume)
        world.store.full = True
        await volume.write(handle, 0, b"refused")
        told = await volume.setattr(handle.ino, size=0)
        await volume.fsync(handle)
        assert (await volume.getattr(handle.ino)).data_version == told.data_version


async def test_names_go_on_behind_a_put_that_is_too_old_each_time(autojump_clock: object) -> None:
    world = World(alone=True)

    async def collect(request: object) -> None:
        if submits(api.Commit)(request):
            await trio.sleep(5)
            for _ in range(3):
                world.advance_epoch()

    async with world.mount() as volume:
        handle = await opened(volume)
        directory = (await volume.lookup(ROOT_INO, b"d")).ino
        world.member.before.append(collect)
        await volume.write(handle, 0, b"old")
        await volume.flush(handle)
        await volume.mkdir(directory, b"later", 0o755, 0, 0)
        await trio.sleep(100)
        assert stored_sizes(world, [directory]) == [3]
        world.member.before.clear()


async def test_a_close_waits_while_the_journal_is_full_and_leaves_nothing_behind(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handles = await several(volume, 3)
        with mock.patch.object(journal, "ENTRIES_MAX", 1):
            for handle in handles:
                await volume.write(handle, 0, b"x")
                await volume.flush(handle)
                await volume.release(handle)
                assert volume._session.journal.statistics()["entries"] <= 1
        await trio.sleep(1)
        assert not volume._files


async def test_who_waits_for_room_has_the_rest_of_a_file_follow_its_batch(autojump_clock: object) -> None:
    async with World(alone=True).mount(dirty_bytes_max=MIB) as volume:
        handle = await opened(volume)
        await volume.write(handle, 0, b"first")
        await volume.flush(handle)
        handle.file.retry_at = trio.current_time() + 5.0  # so the same batch does not take the rest
        with trio.fail_after(1):
            await write(volume, handle, MIB, 3 * MIB)


async def test_a_file_that_is_closed_without_a_pause_lets_its_own_task_have_a_turn(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await opened(volume)
        world.member.before.append(lambda _: trio.sleep(0.05))
        await volume.write(handle, 0, b"x")
        await volume.flush(handle)
        wish = volume._writeback._flushing.request(handle.file)
        for _ in range(50):
            await volume.write(handle, 0, b"x")
            await volume.flush(handle)
            await trio.sleep(0.02)
        assert wish.done.is_set()


async def test_a_hole_does_not_arrive_before_what_was_done_before_it(autojump_clock: object) -> None:
    """The bytes around it are too many for a batch: the journal takes them only when their turn has come."""
    world, size = World(alone=True), GROUP_BYTES_MAX + 2 * MIB
    async with world.mount() as volume:
        handle = await opened(volume)

        def stored() -> tuple[int, int]:
            (found,) = world.machine.query((api.GetAttr(handle.ino),))
            assert isinstance(found, api.AttrResult)
            return found.attr.size - found.attr.stored, found.attr.mode & 0o777

        handle.file.retry_at = trio.current_time() + 5.0  # so it does not stream
        await write(volume, handle, 0, size)
        moments = after_each_entry(world, stored)
        await volume.setattr(handle.ino, mode=0o600)
        await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, MIB, MIB)
        await volume.fsync(handle)
    assert {mode for holes, mode in moments if holes} == {0o600}


async def test_an_error_that_a_batch_has_made_good_is_not_told(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        handle = await opened(volume)
        world.store.before.append(always(Put, Code.UNREACHABLE))
        await volume.write(handle, 0, b"late")
        await volume.flush(handle)
        await trio.sleep(100)
        assert handle.file.ledger.last is not None and not handle.file.running
        world.store.before.clear()
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == b"late"


async def test_what_a_full_disk_has_refused_is_tried_again_while_the_file_is_open(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(flush_after_s=1.0) as volume:
        handle = await opened(volume)
        world.store.full = True
        await volume.write(handle, 0, b"late")
        await trio.sleep(3)
        world.store.full = False
        await trio.sleep(10)
        assert stored_sizes(world, [handle.ino]) == [4]


async def test_bytes_that_go_in_as_the_leases_end_show_while_the_journal_has_more(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        handle = await opened(volume)
        await volume.write(handle, 0, b"new")
        world.member.after.append(batch := Gate(submits(api.Commit)))
        with mock.patch.object(volume._session.leases, "lasting", return_value=False):  # then a renewal is answered
            assert volume._closing.seal(handle.file)
        await batch.reached.wait()
        nursery.start_soon(partial(volume.setattr, handle.ino, mode=0o600))
        await trio.sleep(0.01)
        batch.opened.set()
        await trio.sleep(0.01)
        assert (await volume.getattr(handle.ino)).size == 3


async def test_a_cut_shows_although_the_file_was_written_and_closed_meanwhile(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        handle = await opened(volume)
        await volume.write(handle, 0, b"too long")
        await volume.fsync(handle)
        volume._session.leases.facts.put_layout(handle.ino, None)  # so the service has to cut
        await volume.write(handle, 0, b"T")
        world.member.after.append(cut := Gate(submits(api.SetAttr)))

        async def write_and_close() -> None:
            await cut.reached.wait()
            world.store.before.append(lambda _: trio.sleep(1))
            for _ in range(3):  # what is foretold of so many commits would pass for newer than the cut
                await volume.write(handle, 1, b"O")
                nursery.start_soon(volume.flush, handle)
                await trio.sleep(0.01)
            cut.opened.set()

        nursery.start_soon(write_and_close)
        await volume.setattr(handle.ino, size=3)
        assert (await volume.getattr(handle.ino)).size == 3


def test_bytes_that_were_in_no_journal_yet_end_with_who_is_fenced() -> None:
    """They would come over what another mount has written since."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.nursery.start_soon(look_after, truth)
        one = await opened(first)
        await first.write(one, 0, b"old")
        one.file.retry_at = trio.current_time() + 100.0  # as after a put that has failed
        truth.links[0].connected = False
        two = await second.open(one.ino, os.O_RDWR)
        await second.write(two, 0, b"new")
        await second.fsync(two)
        truth.links[0].connected = True
        await trio.sleep(5)
        with pytest.raises(FsError):
            await first.fsync(one)
        assert await contents(second, one.ino) == b"new"

    with_two_mounts(scene)


def test_nor_do_those_that_a_full_disk_has_refused_come_later_under_a_new_leader() -> None:
    """The mount cannot bring another file in time, and tells the leader which ones it keeps."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.nursery.start_soon(look_after, truth)
        truth.world.log_data = False
        await first._session.renew()
        one = await refused(truth.world, first)
        one.file.retry_at = trio.current_time() + 100.0
        other, _ = await first.create((await first.lookup(ROOT_INO, b"d")).ino, b"g", 0o644, os.O_RDWR, 0, 0)
        chunk_servers(truth, away=True)
        await first.write(other, 0, DATA)
        truth.elect()
        await trio.sleep(10)
        chunk_servers(truth, away=False)
        two = await second.open(one.ino, os.O_RDWR)
        await second.write(two, 0, b"new")
        await second.fsync(two)
        with pytest.raises(FsError, match="NO_SPACE"):
            await first.fsync(one)
        assert await contents(second, one.ino) == b"new"

    with_two_mounts(scene)
