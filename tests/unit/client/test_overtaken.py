"""Looks at a file that meet its changes on the same mount show what it has held meanwhile, and nothing else."""

from __future__ import annotations

import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code
from node.wire.limits import MIB

from .world import Gate, World, always, contents, own_directory, submits


async def hand_lock_over(volume: Volume, handle: Handle) -> None:
    await volume.locking.lock(handle, 1, exclusive=True, pid=1, wait=None, flock=True, low=0, high=END)
    volume.locking.hand_over((handle.ino,))


async def linked(volume: Volume) -> tuple[int, Handle, api.Attr]:
    """A directory, and in it an open file of one byte that has two names."""
    home = await own_directory(volume)
    handle, attr = await volume.create(home, b"f", 0o600, os.O_RDWR, 0, 0)
    await volume.link(attr.ino, home, b"second")
    await volume.write(handle, 0, b"x")
    return home, handle, attr


async def streamed(world: World, volume: Volume, handle: Handle, size: int) -> Gate:
    """Write so much; return what holds back the answer to the last commit, which has been executed."""
    answer = Gate(lambda request: submits(api.Commit)(request) and request.ops[0].size == size)
    world.member.after.append(answer)
    for offset in range(0, size, MIB):
        await volume.write(handle, offset, b"x" * MIB)
    await answer.reached.wait()
    return answer


@pytest.mark.parametrize("meanwhile", ["unlink", "link", "setxattr", "chmod", "lock", "replace"])
@pytest.mark.parametrize("change", ["stream", "cut"])
@pytest.mark.usefixtures("unmixed")
async def test_what_a_file_has_committed_by_itself_shows_while_the_journal_has_more_of_it(
    change: str, meanwhile: str, autojump_clock: object
) -> None:
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        home, handle, attr = await linked(volume)
        await volume.fsync(handle)
        volume._session.journal.delay_s = 5.0
        world.member.after.append(gate := Gate(submits(api.Commit if change == "stream" else api.SetAttr)))
        if change == "stream":
            size = 8 * MIB
            for offset in range(0, size, MIB):
                await volume.write(handle, offset, b"x" * MIB)
        else:
            size = 1
            await volume.write(handle, 0, b"x" * 9)
            await volume.fsync(handle)
            await volume.write(handle, 0, b"x", flags=os.O_APPEND)
            nursery.start_soon(partial(volume.setattr, attr.ino, size=size))
        await gate.reached.wait()
        others: dict[str, Callable[[], Awaitable[object]]] = {
            "unlink": partial(volume.unlink, home, b"second"),
            "link": partial(volume.link, attr.ino, home, b"third"),
            "setxattr": partial(volume.setxattr, attr.ino, b"user.a", b"1"),
            "chmod": partial(volume.setattr, attr.ino, mode=0o400),
            "lock": partial(hand_lock_over, volume, handle),
            "replace": partial(volume.rename, home, b"first", home, b"second"),
        }
        nursery.start_soon(others[meanwhile])
        await trio.sleep(0.01)
        gate.opened.set()
        await trio.sleep(0.01)
        assert (await volume.getattr(attr.ino)).size == size
        assert bytes(await volume.read(handle, size - 1, 100)) == b"x"


async def test_an_answer_that_is_late_does_not_bring_back_what_was(autojump_clock: object) -> None:
    """A file streams while a batch of the journal changes it too. What is executed first is answered last."""
    world, size = World(alone=True), 12 * MIB
    async with world.mount() as volume:
        home = await own_directory(volume)
        handle, attr = await volume.create(home, b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.link(attr.ino, home, b"second")
        await volume.fsync(handle)
        answer = await streamed(world, volume, handle, size)
        await volume.unlink(home, b"second")
        await trio.sleep(0.1)
        answer.opened.set()
        await trio.sleep(0.1)
        attr = await volume.getattr(attr.ino)
        assert (attr.size, attr.nlink) == (size, 1)


async def test_an_answer_is_not_remembered_that_lacks_bytes_in_the_journal(autojump_clock: object) -> None:
    """Else the next append would be put in their place."""
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        home = await own_directory(volume)
        handle, attr = await volume.create(home, b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"1")
        world.member.after.append(batch := Gate(submits(api.Commit)))
        volume._session.leases.facts.recall(attr.ino)  # as when there is no room for it
        nursery.start_soon(volume.setxattr, attr.ino, b"user.a", b"")
        await batch.reached.wait()
        world.store.before.append(put := Gate(lambda _: True))
        await volume.write(handle, 1, b"2")
        await volume.flush(handle)
        batch.opened.set()
        await trio.sleep(0.1)
        nursery.start_soon(partial(volume.write, handle, 0, b"3", flags=os.O_APPEND))
        looked = []

        async def look() -> None:
            looked.append((await volume.getattr(attr.ino)).size)

        nursery.start_soon(look)
        await trio.sleep(0.1)
        put.opened.set()
        await trio.sleep(0.1)
        assert looked[0] >= 2 and await contents(volume, attr.ino) == b"123"


async def test_a_late_answer_does_not_undo_what_the_service_was_asked_for(autojump_clock: object) -> None:
    world, size = World(alone=True), 12 * MIB
    async with world.mount() as volume:
        home = await own_directory(volume)
        handle, attr = await volume.create(home, b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.fsync(handle)
        answer = await streamed(world, volume, handle, size)
        await volume._session.change(api.Link(attr.ino, home, b"second"), api.AttrResult)
        answer.opened.set()
        await trio.sleep(0.1)
        assert (await volume.getattr(attr.ino)).nlink == 2


@pytest.mark.parametrize("links", [1, 3], ids=["unlink", "link"])
async def test_a_late_answer_shows_no_write_without_the_change_before_it(links: int, autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        home, handle, attr = await linked(volume)
        await volume.syncfs()
        volume._session.leases.facts.drop(attr.ino)
        world.member.after.append(answer := Gate(lambda request: isinstance(request, api.Read)))

        async def look() -> None:
            seen = await volume.getattr(attr.ino)
            assert (seen.nlink, seen.size) in [(2, 1), (links, 1), (links, 2)]

        nursery.start_soon(look)
        await answer.reached.wait()
        await (volume.link(attr.ino, home, b"third") if links > 2 else volume.unlink(home, b"second"))
        await volume.write(handle, 1, b"x")
        answer.opened.set()


async def test_nor_does_one_that_is_asked_for_again_while_the_leases_end(autojump_clock: object) -> None:
    """What was foretold has gone with them, and the bytes are dirty still."""
    world = World(alone=True)
    async with world.mount() as volume:
        home, handle, attr = await linked(volume)
        await volume.flush(handle)
        await volume.release(handle)
        await volume.syncfs()
        volume._session.leases.facts.drop(attr.ino)
        modes = [0o610, 0o620]

        async def change(request: object) -> None:
            if isinstance(request, api.Read) and request.queries[0] == api.Lookup(home, b"f") and modes:
                await volume.getattr(attr.ino)
                await volume.setattr(attr.ino, mode=modes.pop(0))
                if not modes:
                    await volume.write(await volume.open(attr.ino, os.O_RDWR), 1, b"x")
                    volume._session.leases.drop_all()

        world.member.after.append(change)
        seen = await volume.lookup(home, b"f")
        assert not modes and (seen.size == 1 or seen.mode & 0o777 == 0o620)


async def test_a_read_shows_no_hole_where_a_cut_has_ended_meanwhile(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume, trio.open_nursery() as nursery:
        handle, attr = await volume.create(await own_directory(volume), b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"head")
        await volume.fsync(handle)
        await volume.write(handle, 4, b"tail")
        world.member.before.append(question := Gate(lambda request: isinstance(request, api.Read)))

        async def look() -> None:
            assert bytes(await volume.read(handle, 0, 100)) in (b"headtail", b"")

        nursery.start_soon(look)
        await question.reached.wait()
        world.member.before.clear()
        await volume.setattr(attr.ino, size=0)
        question.opened.set()


async def test_nor_where_the_answer_to_a_cut_is_still_on_its_way(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume, trio.open_nursery() as nursery:
        handle, attr = await volume.create(await own_directory(volume), b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"head")
        await volume.fsync(handle)
        await volume.write(handle, 4, b"tail")

        async def cut(request: object) -> None:
            world.member.before.clear()
            world.member.after.append(lambda sent: trio.sleep(1) if isinstance(sent, api.Submit) else None)
            nursery.start_soon(lambda: volume.setattr(attr.ino, size=0))
            await trio.sleep(0.5)

        world.member.before.append(cut)
        assert bytes(await volume.read(handle, 0, 100)) in (b"headtail", b"")


async def test_a_read_that_misses_a_block_looks_anew_at_what_is_dirty(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume, trio.open_nursery() as nursery:
        handle, attr = await volume.create(await own_directory(volume), b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.write(handle, 1, b"head")  # not at the beginning, or the block would be remembered
        await volume.fsync(handle)
        await volume.write(handle, 5, b"tail")
        world.store.before.append(get := Gate(lambda _: True))

        async def look() -> None:
            assert bytes(await volume.read(handle, 0, 100)) == b""

        nursery.start_soon(look)
        await get.reached.wait()
        await volume.setattr(attr.ino, size=0)
        world.store.blocks.clear()
        get.opened.set()


@pytest.mark.parametrize("during", [api.Read, api.Submit])
async def test_a_look_ends_though_each_answer_is_overtaken(during: type, autojump_clock: object) -> None:
    """It has all that was done before it, and what it is late for is not remembered."""
    world = World(alone=True)
    async with world.mount() as volume:
        home, handle, attr = await linked(volume)
        await volume.syncfs()
        volume._session.leases.facts.recall(attr.ino)
        sizes = [1]

        async def grow(request: object) -> None:
            if len(sizes) == 1 or (isinstance(request, during) and len(sizes) < 9):
                sizes.append(sizes[-1] + await volume.write(handle, sizes[-1], b"x"))
                await volume.flush(handle)

        world.member.before.append(grow)
        assert (await volume.lookup(home, b"f")).size in sizes
        assert len(sizes) < 9, "it was asked for until the changes ended"
        world.member.before.clear()
        assert (await volume.getattr(attr.ino)).size == sizes[-1]


async def test_no_look_shows_an_old_mode_with_the_size_of_a_later_write(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        home, handle, attr = await linked(volume)
        await volume.release(handle)
        await volume.syncfs()
        facts, states = volume._session.leases.facts, [(0o600, 1)]
        facts.drop(home)

        async def change(request: object) -> None:
            mode, size = states[-1]
            if isinstance(request, api.Read) and isinstance(request.queries[0], api.Lookup) and size == 1:
                await volume.setattr(attr.ino, mode=mode + 1)
                states.append((mode + 1, size))
                if len(states) == 3:
                    await volume.write(await volume.open(attr.ino, os.O_WRONLY), size, b"x")
                    states.append((mode + 1, size + 1))
                    facts.recall(attr.ino)  # as when the service is asked to remove its other name

        world.member.after.append(change)
        shown = await volume.lookup(home, b"f")
        assert (stat.S_IMODE(shown.mode), shown.size) in states and len(states) == 4


@pytest.mark.parametrize("synced", [False, True])
async def test_an_overtaken_answer_has_the_bytes_that_were_dirty_before(synced: bool, autojump_clock: object) -> None:
    """They are too many to go into the journal unasked, and the file is closed or synced while an answer is on its
    way."""
    world, size = World(alone=True), 5 * MIB
    async with world.mount() as volume:
        _, handle, attr = await linked(volume)
        await volume.syncfs()
        handle.file.retry_at = trio.current_time() + 5.0  # so it does not stream
        await volume.write(handle, 0, b"x" * size)
        volume._session.leases.facts.recall(attr.ino)
        asked: list[object] = []

        async def meanwhile(request: object) -> None:
            if isinstance(request, api.Read) and not request.journal and len(asked) < 9:
                asked.append(request)
                volume._session.leases.arrived((attr.ino,))  # as when an earlier change is answered
                if len(asked) == 2:
                    await (volume.fsync if synced else volume.flush)(handle)

        world.member.after.append(meanwhile)
        assert (await volume.getattr(attr.ino)).size == size


@pytest.mark.parametrize("flags", [0, os.O_APPEND])
async def test_an_overtaken_answer_has_the_bytes_that_chunk_servers_do_not_take(
    flags: int, autojump_clock: object
) -> None:
    """The journal goes on without them, and has them again whenever an answer comes."""
    world, size = World(alone=True), 100_000
    async with world.mount() as volume:
        _, handle, attr = await linked(volume)
        await volume.syncfs()
        world.store.before.append(always(object, Code.PROTOCOL))
        await volume.write(handle, 1, b"x" * size, flags=flags)
        volume._session.leases.facts.recall(attr.ino)
        handle.file.end_known = False

        def meanwhile(request: object) -> None:
            if isinstance(request, api.Read) and not request.journal:
                handle.file.written = size  # they are due again
                volume._closing.seal(handle.file)

        world.member.after.append(meanwhile)
        assert (await volume.getattr(attr.ino)).size == 1 + size
        world.store.before.clear()


async def test_a_read_that_is_overtaken_shows_no_zeros_for_what_came_meanwhile(autojump_clock: object) -> None:
    world, size = World(alone=True), 2 * MIB
    async with world.mount() as volume:
        _, handle, attr = await linked(volume)
        await volume.write(handle, 0, b"x" * size)
        await volume.syncfs()
        volume._session.leases.facts.put_layout(attr.ino, None)
        ends = [size]

        async def grow(request: object) -> None:
            if isinstance(request, api.Read) and not request.journal and len(ends) < 3:
                if len(ends) == 2:
                    world.member.after.clear()
                    await contents(volume, attr.ino)  # so the layout is known
                ends.append(ends[-1] + await volume.write(handle, ends[-1], b"x"))
                await volume.flush(handle)

        world.member.after.append(grow)
        assert set(bytes(await volume.read(handle, size - 1, 100))) == set(b"x")


@pytest.mark.parametrize("look", ["getattr", "lookup", "readdir"])
async def test_an_overtaken_answer_tells_the_size_that_is_known_here(look: str, autojump_clock: object) -> None:
    """A smaller one would pass for a cut by another mount, after which a write of zeros is refused."""
    world = World(alone=True)
    async with world.mount() as volume:
        home, handle, attr = await linked(volume)
        await volume.syncfs()
        volume._session.leases.facts.drop(attr.ino)
        volume._session.leases.facts.drop(home)
        sizes = [1]

        async def grow(request: object) -> None:
            if isinstance(request, api.Read) and len(sizes) < 3:
                world.member.after.clear()
                sizes.append((await volume.getattr(attr.ino)).size + 1)
                await volume.write(handle, sizes[-2], b"x")
                await volume.flush(handle)
                world.member.after.append(grow)

        world.member.after.append(grow)
        if look == "readdir":
            seen = (await volume.readdir(volume.opendir(home), 0))[0][1]
        else:
            seen = await (volume.getattr(attr.ino) if look == "getattr" else volume.lookup(home, b"f"))
        assert (seen.size, sizes) == (3, [1, 2, 3])


async def test_an_overtaken_look_up_leaves_no_hint_at_a_file_that_was_replaced(autojump_clock: object) -> None:
    """A rename would flush that one, and move the name before its data."""
    world = World(alone=True)
    async with world.mount() as volume:
        home, _, attr = await linked(volume)
        await volume.syncfs()
        volume._session.leases.facts.drop(attr.ino)
        inos = [attr.ino]

        async def renew(request: object) -> None:
            if isinstance(request, api.Read) and len(inos) < 3:
                world.member.after.clear()
                await volume.getattr(inos[-1])
                await volume.unlink(home, b"f")
                inos.append((await volume.mknod(home, b"f", 0o100600, 0, 0, 0)).ino)
                world.member.after.append(renew)

        world.member.after.append(renew)
        await volume.lookup(home, b"f")
        assert volume._holds.hinted(home, b"f") == inos[2]


async def test_a_change_after_the_clock_was_set_back_is_not_taken_for_a_late_answer(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        _, _, attr = await linked(volume)
        world.now_ns -= 10**9
        assert (await volume.setattr(attr.ino, mtime_ns=5)).mtime_ns == 5
        assert (await volume.getattr(attr.ino)).mtime_ns == 5
