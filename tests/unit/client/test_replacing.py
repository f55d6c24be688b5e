"""A small new file replaces another without waiting, as for ``sed -i``: whatever is full, one of the two is there."""

from __future__ import annotations

import os
import random
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import pairwise
from typing import Any, TypeVar
from unittest import mock

import pytest
import trio

from fusefs.client.chunking import extents_max
from fusefs.client.commit import Committer
from fusefs.client.journal import DELAY_S, Journal
from fusefs.client.parcels import LINGER_S
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from metadata import api
from metadata.state import logged
from node.wire.errors import Code, FsError
from node.wire.limits import CHUNK_EXTENTS_MAX, LOG_DATA_COMMIT_BYTES, LOG_DATA_STATE_BYTES
from storage.api import Put
from tests.harness import LONG
from tests.seeded import play_schedules, run_seeded

from .world import Gate, World, always, contents, own_directory

SCHEDULES = 1000 if LONG else 20

T = TypeVar("T")


async def replace(
    volume: Volume, directory: int, data: bytes, *, closed: bool = True, pause_s: float = 0.0, parts: int = 1
) -> None:
    """Write a file beside ``f`` and rename it to that. Between its ``parts`` it gets a mode, which takes each into the
    journal."""
    name = b"new%d" % len(data)
    handle, _ = await volume.create(directory, name, 0o644, os.O_WRONLY, 0, 0)
    try:
        step = -(-len(data) // parts)
        for offset in range(0, len(data), step):
            if offset:
                await volume.setattr(handle.ino, mode=0o600)
                await trio.sleep(pause_s)
            await volume.write(handle, offset, data[offset : offset + step])
        if closed:
            await volume.flush(handle)
        await trio.sleep(pause_s)
        await volume.rename(directory, name, directory, b"f")
    finally:
        await volume.release(handle)  # noqa: ASYNC102  nobody cancels it


async def with_old(volume: Volume) -> int:
    """A directory with a durable ``f`` of one byte."""
    directory = await own_directory(volume)
    await replace(volume, directory, b"o")
    await volume.syncfs()
    return directory


def stored_size(world: World, directory: int) -> int:
    """Of ``f``, as it would be if the mount died now."""
    (found,) = world.machine.query((api.Lookup(directory, b"f"),))
    assert isinstance(found, api.AttrResult)
    return found.attr.size


def after_each_entry(world: World, look: Callable[[], T]) -> set[T]:
    """All that a crash may leave from now on, as ``look`` sees it."""
    apply, moments = world.apply, set[T]()

    def applied(*command: Any) -> Any:
        reply = apply(*command)
        moments.add(look())
        return reply

    world.apply = applied
    return moments


def stored_sizes(world: World, inos: Iterable[int]) -> list[int]:
    """Of those files that the service has."""
    results = world.machine.query(tuple(map(api.GetAttr, inos)))
    return [result.attr.size for result in results if isinstance(result, api.AttrResult)]


@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.parametrize("closed", [True, False])
async def test_it_waits_for_nobody_and_needs_no_chunk_server(closed: bool, parts: int, autojump_clock: object) -> None:
    world = World(alone=True, log_data=True)
    async with world.mount() as volume:
        directory = await with_old(volume)
        world.store.full = True
        for size in range(2, 50):
            await replace(volume, directory, b"x" * size, closed=closed, parts=parts)
        assert stored_size(world, directory) == 1
        await volume.syncfs()
        assert await contents(volume, (await volume.lookup(directory, b"f")).ino) == b"x" * 49
        assert stored_size(world, directory) == 49
    world.check()


@pytest.mark.parametrize("parts", [1, 3])
async def test_where_the_log_is_full_too_all_waits_for_room(parts: int, autojump_clock: object) -> None:
    world = World(alone=True, log_data=True)
    async with world.mount() as volume:
        directory = await with_old(volume)
        world.store.full = True
        with mock.patch.object(logged, "LOG_DATA_STATE_BYTES", 1):
            await replace(volume, directory, b"new", parts=parts)
            await replace(volume, directory, b"newer")  # which makes the bytes before needless, but for a crash
            with pytest.raises(FsError, match="MEMBER_FULL"):
                await volume.flush_all()
            await trio.sleep(100)
            assert stored_size(world, directory) == 1
            world.store.full = False
            await trio.sleep(1)
            await volume.syncfs()
        assert await contents(volume, (await volume.lookup(directory, b"f")).ino) == b"newer"
    world.check()


async def test_one_whose_put_has_failed_already_replaces_nothing(autojump_clock: object) -> None:
    world = World(alone=True, log_data=True)
    async with world.mount() as volume:
        directory = await with_old(volume)
        world.store.full = True
        with suppress(FsError):
            await replace(volume, directory, b"new", pause_s=(LINGER_S + DELAY_S) / 2)
        with mock.patch.object(logged, "LOG_DATA_STATE_BYTES", 1):
            await trio.sleep(10)
        assert stored_size(world, directory)
        world.store.full = False


async def test_nor_does_one_that_was_secure_until_the_service_refused_it(autojump_clock: object) -> None:
    """Its own task has taken over then, whose bytes the journal goes on without."""
    world = World(alone=True, log_data=True)
    async with world.mount() as volume:
        directory = await with_old(volume)
        world.store.before.append(put := Gate(lambda request: isinstance(request, Put)))
        with mock.patch.object(Committer, "message", lambda _, file, groups: api.Commit(file.ino, (), -1, 0, 0)):
            await replace(volume, directory, b"new")
            await put.reached.wait()
        assert not volume._session.journal.secure(*volume._writeback._unwritten)
        put.opened.set()


@pytest.mark.parametrize("extents", ["counted", "unknown", "new"])
async def test_nor_does_one_whose_chunk_has_to_be_rewritten(extents: str, autojump_clock: object) -> None:
    """That takes a chunk server."""
    world, end = World(alone=True, log_data=True), 2 * extents_max(0)
    async with world.mount() as volume:
        directory = await with_old(volume)
        handle, _ = await volume.create(directory, b"new", 0o644, os.O_WRONLY, 0, 0)
        await volume.syncfs()
        for offset in range(0, end, 2):
            await volume.write(handle, offset, b"x")
        if extents != "new":
            await volume.fsync(handle)
        if extents == "unknown":
            handle.file.forget_bounds()
        world.store.full = True
        await volume.write(handle, end, b"x")
        with suppress(FsError):
            await volume.rename(directory, b"new", directory, b"f")
        await trio.sleep(10)
        assert stored_size(world, directory) in (1, end + 1)
        world.store.full = False


@pytest.mark.parametrize("watched", [False, True], ids=["put", "carried"])
@pytest.mark.parametrize(
    "lengths",
    [(1, 1), (LOG_DATA_COMMIT_BYTES + 1, 1), (2, LOG_DATA_COMMIT_BYTES + 1), (1,) * (CHUNK_EXTENTS_MAX + 1)],
    ids=["twice", "first large", "last large", "too often for its chunk"],
)
async def test_one_that_is_in_the_journal_several_times_is_whole_or_replaces_nothing(
    lengths: tuple[int, ...], watched: bool, autojump_clock: object
) -> None:
    world, end = World(alone=True, log_data=True), 0
    async with world.mount() as volume:
        directory = await with_old(volume)
        sizes = after_each_entry(world, lambda: stored_size(world, directory))
        world.store.full = True
        world.member.before.append(lambda request: trio.sleep(0.05))  # all pile up behind one batch
        await volume.setattr(directory, mode=0o700)
        await trio.sleep(DELAY_S + 0.01)
        handle, _ = await volume.create(directory, b"new", 0o644, os.O_WRONLY, 0, 0)
        handle.file.watched = watched
        for length in lengths:
            await volume.write(handle, end, b"x" * length)
            await volume.flush(handle)
            end += length
        with suppress(FsError):
            await volume.rename(directory, b"new", directory, b"f")
        await trio.sleep(100)
        assert sizes <= {1, end}
        world.store.full = False


async def test_so_is_one_that_replaces_another_after_each_write(autojump_clock: object) -> None:
    """The parts that are secure already count for its chunk too."""
    world, names = World(alone=True, log_data=True), [b"%d" % number for number in range(CHUNK_EXTENTS_MAX)]
    async with world.mount() as volume:
        directory = await with_old(volume)
        for name in names:
            await volume.mknod(directory, name, 0o100644, 0, 0, 0)
        await volume.syncfs()
        sizes = after_each_entry(world, lambda: stored_size(world, directory))
        world.store.full = True
        handle, _ = await volume.create(directory, b"new", 0o644, os.O_WRONLY, 0, 0)
        with suppress(FsError):
            for offset, (old, new) in enumerate(pairwise([b"new", *names, b"f"])):
                await volume.write(handle, offset, b"x")
                await volume.rename(directory, old, directory, new)
        await trio.sleep(200)
        assert sizes <= {1, len(names) + 1}
        world.store.full = False


async def test_so_is_one_that_was_emptied_in_between(autojump_clock: object) -> None:
    """What was written before that meets a chunk which has to be rewritten."""
    world = World(alone=True, log_data=True)
    async with world.mount() as volume:
        directory = await with_old(volume)
        sizes = after_each_entry(world, lambda: stored_size(world, directory))
        handle, _ = await volume.create(directory, b"new", 0o644, os.O_WRONLY, 0, 0)
        await volume.write(handle, 0, b"x" * (2 * CHUNK_EXTENTS_MAX - 1))
        await volume.syncfs()
        for offset in range(1, 2 * CHUNK_EXTENTS_MAX - 1, 2):
            await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, offset, 1)
        await volume.syncfs()
        await volume.getattr(handle.ino)
        world.store.full = True
        with suppress(FsError):
            await volume.write(handle, 1, b"y")
            await volume.setattr(handle.ino, size=0)
            await volume.write(handle, 0, b"new")
            await volume.rename(directory, b"new", directory, b"f")
        await trio.sleep(100)
        assert sizes <= {1, 3}
        world.store.full = False


async def test_its_bytes_are_not_given_up_where_their_put_is_too_old(autojump_clock: object) -> None:
    """The log has no room for them, and chunk servers go away after they have taken them once."""
    world = World(alone=True, log_data=True)

    def go_away(request: object) -> None:
        world.store.before[:], world.store.after[:] = [always(Put, Code.UNREACHABLE)], []
        for _ in range(3):
            world.advance_epoch()

    async with world.mount() as volume:
        directory = await with_old(volume)
        world.store.after.append(go_away)
        with mock.patch.object(logged, "LOG_DATA_STATE_BYTES", 1):
            await replace(volume, directory, b"new")
            await trio.sleep(100)
            assert stored_size(world, directory) == 1
            world.store.before.clear()
            await volume.syncfs()
        assert stored_size(world, directory) == 3


async def test_the_next_session_does_not_wait_for_room_for_them(autojump_clock: object) -> None:
    world = World(alone=True, log_data=True)
    async with world.mount() as volume:
        directory = await with_old(volume)
        world.store.full = True
        with mock.patch.object(logged, "LOG_DATA_STATE_BYTES", 1):
            await replace(volume, directory, b"new")
            await trio.sleep(5)
            world.expire(volume._session.id)
            await trio.sleep(10)
            await volume.getattr(directory)
            await volume.setattr(directory, mode=0o700)
            assert volume._session.journal
            await volume.flush_all()


async def test_many_of_them_do_not_overtake_what_was_written_to_an_open_file(autojump_clock: object) -> None:
    """More bytes than one entry of the log takes, within as few operations as a unit of the journal may have."""
    world = World(alone=True, log_data=True)
    async with world.mount() as volume:
        directory = await with_old(volume)
        notes, _ = await volume.create(directory, b"notes", 0o644, os.O_WRONLY, 0, 0)
        await replace(volume, directory, bytes(LOG_DATA_COMMIT_BYTES))
        await volume.syncfs()
        moments = after_each_entry(world, lambda: (*stored_sizes(world, [notes.ino]), stored_size(world, directory)))
        for number in range(1, 400):
            await volume.write(notes, number - 1, b"n")
            await replace(volume, directory, bytes(LOG_DATA_COMMIT_BYTES - number))
        await volume.release(notes)
        await volume.syncfs()
    assert not {(noted, size) for noted, size in moments if noted < LOG_DATA_COMMIT_BYTES - size}
    world.check()


async def test_nor_do_files_that_go_with_the_log_because_others_look_at_their_directory(autojump_clock: object) -> None:
    world = World(alone=True, log_data=True)
    made: list[int] = []
    async with world.mount() as volume:
        directory = await own_directory(volume)
        notes, _ = await volume.create(directory, b"notes", 0o644, os.O_WRONLY, 0, 0)
        await volume.syncfs()
        moments = after_each_entry(world, lambda: (*stored_sizes(world, [notes.ino]), len(stored_sizes(world, made))))
        world.member.before.append(lambda request: trio.sleep(0.05))  # files pile up behind each batch
        for number in range(600):
            await volume.write(notes, number, b"n")
            handle, attr = await volume.create(directory, b"%d" % number, 0o644, os.O_WRONLY, 0, 0)
            handle.file.watched = True
            made.append(attr.ino)
            await volume.write(handle, 0, bytes(LOG_DATA_COMMIT_BYTES))
            await volume.flush(handle)
            await volume.release(handle)
            await trio.sleep(0.001)
        await volume.release(notes)
        await volume.syncfs()
    assert not {(noted, files) for noted, files in moments if noted < files}
    world.check()


async def schedule(seed: int) -> Counter[str]:
    """Chunk servers and the log fill up and go away as they like; ``f`` is looked at after each entry of the log."""
    rng, world, counts = random.Random(seed), World(alone=True, log_data=True), Counter[str]()

    async def trouble() -> None:
        while True:
            await trio.sleep(rng.choice((0.01, 0.3, 40.0)) * rng.random())
            world.store.full = rng.random() < 0.4
            world.store.before[:] = [always(Put, Code.UNREACHABLE)] * (rng.random() < 0.2)
            logged.LOG_DATA_STATE_BYTES = rng.choice((1, LOG_DATA_STATE_BYTES))
            for _ in range(rng.choice((0, 0, 3))):
                world.advance_epoch()

    async with world.mount() as volume:
        directory, newest, whole = await with_old(volume), b"o", {1}
        sizes = after_each_entry(world, lambda: stored_size(world, directory))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trouble)
            for number in range(2, 40):
                data = rng.randbytes(number + rng.choice((0, 0, 0, 5000, LOG_DATA_COMMIT_BYTES)))
                pause_s = rng.choice((0.0, 0.0, 3 * LINGER_S)) * rng.random()
                closed, parts = rng.random() < 0.8, rng.choice((1, 1, 2, 3))
                whole.add(len(data))
                with suppress(FsError):
                    await replace(volume, directory, data, closed=closed, pause_s=pause_s, parts=parts)
                    newest = data
                    counts["replaced"] += 1
                await trio.sleep(rng.choice((0.0, 0.1, 3.0)) * rng.random())
            nursery.cancel_scope.cancel()
        world.store.full, world.store.before[:] = False, []
        await trio.sleep(100)
        assert sizes <= whole, "a file was replaced by one without its bytes"
        assert await contents(volume, (await volume.lookup(directory, b"f")).ino) == newest
    world.check()
    return counts


def play(seed: int) -> Counter[str]:
    with mock.patch.object(logged, "LOG_DATA_STATE_BYTES", LOG_DATA_STATE_BYTES):
        return run_seeded(seed, schedule, seed)


def test_the_old_or_the_new_is_there_at_every_moment() -> None:
    assert play_schedules("replacing", SCHEDULES, play)["replaced"] > 10 * SCHEDULES


def test_not_so_if_such_bytes_may_be_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Journal, "_put_at_last", Journal._bring_data)
    with pytest.raises((AssertionError, ExceptionGroup)) as caught:
        play_schedules("replacing", SCHEDULES, play)
    assert "without its bytes" in repr(caught.value)
