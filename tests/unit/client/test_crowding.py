"""Files that are in the journal many times, until their chunks are crowded: ``echo >> log`` in a loop, and its kin."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from fusefs.client.groups import Group, Run
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code
from node.wire.limits import CHUNK_EXTENTS_MAX, MIB
from storage import api as storage
from tests.harness import LONG

from .world import Gate, World, contents, once, own_directory, submits

CALL_S = 0.0003  # of a program


class Work:
    """Some files, each opened anew for each change."""

    def __init__(self, world: World, volume: Volume, inos: list[int]) -> None:
        self.world, self.volume, self.inos = world, volume, inos
        self.files = {ino: bytearray() for ino in inos}
        self.moments: set[int] | None = None

    def remember(self) -> set[int]:
        """Return the hashes of all that the files are from now on."""
        self.moments = set()
        self._note()
        return self.moments

    def _note(self) -> None:
        if self.moments is not None:
            self.moments.add(hash(tuple(map(bytes, self.files.values()))))

    async def write(self, ino: int, *pieces: tuple[int, bytes], flags: int = 0) -> None:
        handle, file = await self.volume.open(ino, os.O_WRONLY | flags), self.files[ino]
        for offset, data in pieces:
            file.extend(bytes(max(offset - len(file), 0)))
            file[offset : offset + len(data)] = data
            self._note()
            await self.volume.write(handle, offset, data)
        await self.volume.flush(handle)
        await self.volume.release(handle)
        await trio.sleep(CALL_S)

    async def append(self, ino: int, data: bytes) -> None:
        await self.write(ino, (len(self.files[ino]), data), flags=os.O_APPEND)

    async def cut(self, ino: int, size: int) -> None:
        self.files[ino] = self.files[ino][:size].ljust(size, b"\0")
        self._note()
        await self.volume.setattr(ino, size=size)

    async def punch(self, ino: int, low: int, high: int) -> None:
        handle, file = await self.volume.open(ino, os.O_WRONLY), self.files[ino]
        file[low:high] = bytes(len(file[low:high]))
        self._note()
        await self.volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, low, high - low)
        await self.volume.release(handle)

    async def sync(self) -> float:
        """Return how many seconds that took."""
        began_s = trio.current_time()
        for ino in self.inos:
            handle = await self.volume.open(ino, os.O_WRONLY)
            await self.volume.fsync(handle)
            await self.volume.release(handle)
        return trio.current_time() - began_s

    def committed(self, ino: int) -> bytes:
        """What a crash would leave."""
        (page,) = self.world.machine.query((api.GetExtents(ino, 0, 4 * MIB),))
        assert isinstance(page, api.Extents)
        data = bytearray(page.attr.size)
        for one in page.extents:
            frame = self.world.store.blocks[one.block][0]
            plain = storage.decode_block(frame, one.block, one.block_offset, one.length, one.block_length)
            data[one.offset : one.offset + one.length] = plain
        return bytes(data)

    def watch(self, ino: int) -> set[bytes]:
        """Return a set that gets that after each request to the service, from now on."""
        seen: set[bytes] = set()
        self.world.member.after.append(lambda request: seen.add(self.committed(ino)))
        return seen


@asynccontextmanager
async def working(files: int = 1, *, answer_s: float = 0.002, log_data: bool = False) -> AsyncIterator[Work]:
    """In the end this mount, and the next, must read what was written."""
    world = World(alone=True, log_data=log_data)
    async with world.mount(flush_after_s=1.0) as volume:
        directory = await own_directory(volume)
        made = [await volume.mknod(directory, b"%d" % number, 0o100644, 0, 0, 0) for number in range(files)]
        work = Work(world, volume, [attr.ino for attr in made])
        await work.sync()
        for peer in (world.member, world.store):
            peer.before.append(lambda request: trio.sleep(answer_s))
        yield work
        assert {ino: await contents(volume, ino) for ino in work.inos} == work.files
    async with world.mount() as volume:
        assert {ino: await contents(volume, ino) for ino in work.inos} == work.files
    world.check()


@pytest.mark.parametrize("files", [1, 5])
@pytest.mark.parametrize("appends", [True, False])
@pytest.mark.parametrize("mishap", [False, True])
async def test_the_journal_keeps_up_with_a_loop(
    autojump_clock: object, files: int, appends: bool, mishap: bool
) -> None:
    rng, calls = Random(1), 2000
    async with working(files) as work:
        if mishap:  # the first put fails for good, and its files are written back by their own tasks
            work.world.store.before.append(once(storage.Put, Code.NO_SPACE))
        began_s = trio.current_time()
        for call in range(calls):
            ino, data = work.inos[call % files], rng.randbytes(10)
            await (work.append(ino, data) if appends else work.write(ino, (10 * call + call % 7 * 30_000, data)))
        await work.sync()
        assert trio.current_time() - began_s < calls * CALL_S + 0.25


async def test_who_writes_faster_than_the_journal_brings_it_is_slowed_down(autojump_clock: object) -> None:
    async with working(answer_s=0.02) as work:
        for call in range(10_000):
            await work.append(work.inos[0], b"%d" % call)
        assert await work.sync() < 1


async def test_writers_do_not_wait_long_for_a_journal_that_stands_still(autojump_clock: object) -> None:
    async with working() as work:
        gate, began_s = Gate(lambda request: isinstance(request, api.Submit)), trio.current_time()
        work.world.member.before.append(gate)
        for call in range(100):
            await work.append(work.inos[0], b"%d" % call)
            await trio.sleep(0.02)
        assert trio.current_time() - began_s < 4
        gate.opened.set()


@pytest.mark.parametrize("punches", [False, True])
async def test_what_was_erased_does_not_come_back_with_a_rewritten_chunk(autojump_clock: object, punches: bool) -> None:
    async with working() as work:
        (ino,) = work.inos
        await work.write(ino, (0, b"old " * 1000))
        await work.sync()
        await (work.punch(ino, 100, 3000) if punches else work.cut(ino, 0))
        await work.write(ino, *[(10 * number, b"%d" % number) for number in range(200)])
        await trio.sleep(1)


async def test_a_cut_comes_in_one_step_with_the_chunk_that_is_rewritten_before_it(autojump_clock: object) -> None:
    """What was written beyond the cut is left out, so the chunk alone would be of no moment."""
    async with working() as work:
        (ino,), volume = work.inos, work.volume
        await work.write(ino, (0, b"old " * 1000))
        await work.sync()
        seen = work.watch(ino)
        handle = await volume.open(ino, os.O_WRONLY)
        for offset in (3000, *range(0, 2000, 10)):
            work.files[ino][offset] = ord("x")
            await volume.write(handle, offset, b"x")
        handle.file.retry_at = trio.current_time() + 5.0  # as after a put that has failed
        with volume._session.journal.suspended():  # as during a recall: the file's own task does it
            await work.cut(ino, 2000)
        await volume.release(handle)
        assert seen - {b"old " * 1000} == {bytes(work.files[ino])}


async def test_a_chunk_in_many_pieces_comes_in_one_step_with_those_beside_it(autojump_clock: object) -> None:
    async with working() as work:
        (ino,), volume = work.inos, work.volume
        seen = work.watch(ino)
        handle = await volume.open(ino, os.O_WRONLY)
        work.files[ino].extend(bytes(MIB + 1))
        for offset in (MIB, *range(0, 3000, 10)):
            work.files[ino][offset] = ord("x")
            await volume.write(handle, offset, b"x")
        handle.file.retry_at = trio.current_time() + 5.0  # as after a put that has failed
        with volume._session.journal.suspended():  # as during a recall: the file's own task does it
            await volume.fsync(handle)
        await volume.release(handle)
        assert seen - {b""} == {bytes(work.files[ino])}


async def test_what_is_overwritten_while_a_close_waits_comes_with_what_was_written_before_it(
    autojump_clock: object
) -> None:
    async with working() as work:
        (ino,), volume = work.inos, work.volume
        seen = work.watch(ino)
        handle = await volume.open(ino, os.O_WRONLY)
        await volume.write(handle, 0, b"a")
        wish = volume._writeback._flushing.request(handle.file)  # as a close makes it during a recall
        volume.take(handle, [(2, b"b"), (0, b"c")])
        await wish.done.wait()
        work.files[ino][:] = b"c\0b"
        await volume.release(handle)
        assert seen - {b""} == {b"c\0b"}


async def test_little_that_is_written_during_a_commit_does_not_stream(autojump_clock: object) -> None:
    """What reaches the end of a chunk would arrive alone, without what was written further on before it."""
    async with working() as work:
        (ino,), volume = work.inos, work.volume
        seen = work.watch(ino)
        handle = await volume.open(ino, os.O_WRONLY)
        await volume.write(handle, 0, b"a")
        wish = volume._writeback._flushing.request(handle.file)  # as a close makes it during a recall
        await volume.write(handle, MIB + 1, b"b")
        await volume.write(handle, MIB - 1, b"c")
        await wish.done.wait()
        await trio.sleep(0.1)
        work.files[ino][:] = b"a".ljust(MIB - 1, b"\0") + b"c\0b"
        await volume.release(handle)
        await work.sync()
        assert {len(state) for state in seen - {b""}} == {1, MIB + 2}


async def test_what_the_service_has_no_room_for_stays_in_its_place(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Room is not waited for where a batch may not end. What was overwritten since comes all the same."""
    monkeypatch.setattr("fusefs.client.crowding.Crowding.follows", lambda self, file, group: True)
    async with working(answer_s=0.02) as work:
        (ino,), volume = work.inos, work.volume
        seen, moments = work.watch(ino), {b""}
        for turn in range(8):
            handle = await volume.open(ino, os.O_WRONLY)
            work.files[ino].extend(bytes(1000))
            for offset in (0, *range(1000 * turn + 9, 1000 * turn + 1000, 10)):
                work.files[ino][offset] = turn + 1
                await volume.write(handle, offset, bytes([turn + 1]))
            await volume.release(handle)
            moments.add(bytes(work.files[ino]))
            await trio.sleep(0.03)
        await work.sync()
        assert len(work.world.ops(api.Commit)) > 8, "some were refused"
        assert seen <= moments


async def test_a_chunk_in_very_many_pieces_is_put_as_one_block(autojump_clock: object) -> None:
    async with working() as work:
        (ino,) = work.inos
        await work.write(ino, (0, b"old " * MIB))
        await work.sync()
        before = len(work.world.store.blocks)
        comb = [(MIB + 500 * number, b"%d" % number) for number in range(3000)]
        await work.write(ino, (7, b"before"), *comb, (3 * MIB, b"behind"))
        await work.sync()
        assert len(work.world.store.blocks) - before == 4


@pytest.mark.parametrize("seed", range(200 if LONG else 3))
async def test_the_service_always_has_what_there_was_at_some_moment(autojump_clock: object, seed: int) -> None:
    rng, logs = Random(seed), seed % 3 == 2
    async with working(rng.choice([1, 3]), answer_s=rng.choice([0.0002, 0.002, 0.02]), log_data=logs) as work:
        seen: set[int] = set()
        moments = work.remember()
        if not logs:
            work.world.member.after.append(lambda request: seen.add(hash(tuple(map(work.committed, work.inos)))))
        for _ in range(800):
            ino, at, what = rng.choice(work.inos), rng.randrange(20_000), rng.random()
            if what < 0.01:
                await work.cut(ino, rng.choice([0, at]))
            elif what < 0.02:
                await work.punch(ino, at, at + 3000)
            elif what < 0.03:
                await work.sync()
            elif ino == work.inos[0] and seed % 2:
                await work.append(ino, rng.randbytes(20))
            else:
                count = 120 if what < 0.05 else 1
                await work.write(ino, *[(at + 20 * number, rng.randbytes(10)) for number in range(count)])
    assert seen <= moments


async def test_chunks_that_are_rewritten_together_are_based_on_the_first_that_was_read(autojump_clock: object) -> None:
    """Another mount writes to the first before the second is read."""

    async def between(request: object) -> None:
        if isinstance(request, api.Read) and any(getattr(query, "offset", 0) == MIB for query in request.queries):
            world.member.before.clear()
            await trio.sleep(0.1)
            await other.write(theirs, 100, b"theirs")

    world = World()
    async with world.mount() as volume, world.mount(write_through=True) as other:
        handle, attr = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        theirs = await other.open(attr.ino, os.O_RDWR)
        await other.write(theirs, 0, b"-" * 200)
        group = Group([Run(at, at + 4, [b"ours"]) for at in (0, MIB)], 1)
        group.crowded = {0, 1}
        committer, deadline = volume._writeback._committer, volume._session.deadline()
        await committer.put_together([group], deadline)
        world.member.before.append(between)
        await committer.commit(handle.file, [group], (), deadline)
        assert bytes(await other.read(theirs, 100, 6)) == b"theirs"


@pytest.mark.parametrize("filled", [False, True])
async def test_chunks_that_were_rewritten_are_not_committed_again(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch, filled: bool
) -> None:
    """Another mount writes over what has come with the first commit; and has ``filled`` the chunk of the second."""

    async def between(request: object) -> None:
        world.member.before.clear()
        await other.write(theirs, 0, b"them")
        for number in range(1, CHUNK_EXTENTS_MAX if filled else 0):
            await other.allocate(theirs, PUNCH_HOLE | KEEP_SIZE, MIB + 100 + 2 * number, 1)

    def committed(request: object) -> None:
        if submits(api.Commit)(request):
            world.member.after.clear()
            world.member.before.append(between)

    monkeypatch.setattr("fusefs.client.commit.REWRITTEN_CHUNKS_MAX", 1)
    world = World()
    async with world.mount() as volume, world.mount(write_through=True) as other:
        handle, attr = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        theirs = await other.open(attr.ino, os.O_RDWR)
        await other.write(theirs, MIB, b"-" * 1000)
        group = Group([Run(at, at + 4, [b"ours"]) for at in (0, MIB + 1)], 1)
        group.crowded = {0}
        committer, deadline = volume._writeback._committer, volume._session.deadline()
        await committer.put_together([group], deadline)
        world.member.after.append(committed)
        await committer.commit(handle.file, [group], (), deadline)
        assert [bytes(await other.read(theirs, at, 4)) for at in (0, MIB + 1)] == [b"them", b"ours"]
