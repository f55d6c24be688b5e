"""A call that fails has been made or not, and nothing in between: also when its answer is lost, and whatever follows
it."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import CHUNK_EXTENTS_MAX, MIB
from node.wire.types import ROOT_INO
from storage.api import Put
from tests.harness import LONG, seed
from tests.seeded import run_seeded, seeds

from .world import Gate, World, contents, own_directory, submits

LIVES = 5000 if LONG else 40
APPENDING = os.O_RDWR | os.O_APPEND


def losing(match: Callable[[Any], bool]) -> Callable[[Any], None]:
    def rule(request: Any) -> None:
        if match(request):
            raise FsError(Code.TIMEOUT, "lost")

    return rule


async def fails(call: Callable[[], Awaitable[object]]) -> None:
    with pytest.raises(FsError):
        await call()


def written(before: bytes, offset: int, data: bytes) -> bytes:
    return before[:offset].ljust(offset, b"\0") + data + before[offset + len(data) :]


class Life:
    """One file, and all that it may consist of by what its calls have returned."""

    def __init__(self, rng: random.Random, world: World, volume: Volume, handles: list[Handle]) -> None:
        self.rng, self.world, self.volume = rng, world, volume
        self.handle, self.appending, self.source = handles
        self.possible = {b""}
        self.story: list[object] = []

    def _change(self, kind: str) -> tuple[Callable[[bytes], bytes], Callable[[], Awaitable[object]]]:
        volume, handle, source = self.volume, self.handle, self.source
        at, count = self.rng.randrange(12), self.rng.randrange(1, 6)
        data, zeros = bytes([ord("a") + len(self.story)]) * count, bytes(count)
        self.story.append((kind, at, count))
        return {
            "write": (lambda old: written(old, at, data), lambda: volume.write(handle, at, data)),
            "append": (lambda old: old + data, lambda: volume.write(self.appending, at, data)),
            "cut": (lambda old: old[:at].ljust(at, b"\0"), lambda: volume.setattr(handle.ino, size=at)),
            "punch": (
                lambda old: written(old, at, zeros)[: len(old)],
                lambda: volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, at, count),
            ),
            "zero": (lambda old: written(old, at, zeros), lambda: volume.allocate(handle, ZERO_RANGE, at, count)),
            "grow": (lambda old: old.ljust(at + count, b"\0"), lambda: volume.allocate(handle, 0, at, count)),
            "copy": (lambda old: written(old, at, b"S" * count), lambda: volume.copy(source, 0, handle, at, count)),
            "sync": (lambda old: old, lambda: volume.fsync(handle)),
            "pause": (lambda old: old, lambda: trio.sleep(count)),
        }[kind]

    async def step(self, kind: str) -> None:
        member, fault = self.world.member, self.rng.choice(["", "", "", "", "answer", "answer", "request", "full"])
        self.world.store.full = fault == "full"
        if fault in ("answer", "request"):
            (member.after if fault == "answer" else member.before).append(losing(lambda it: type(it) is api.Submit))
        change, call = self._change(kind)
        changed = set(map(change, self.possible))
        try:
            await call()
            self.possible = changed
        except FsError as error:
            self.story[-1] = self.story[-1], fault, error.code.name
            self.possible |= changed
            await trio.sleep(1.5)
        self.world.store.full, member.before, member.after = False, [], []


async def live(number: int) -> None:
    rng = random.Random(number)
    world = World(alone=rng.random() < 0.6, log_data=rng.random() < 0.5)
    through, after_s = rng.random() < 0.6, rng.choice([1.0, 1000.0])
    async with world.mount(write_through=through, request_timeout_s=3.0, flush_after_s=after_s) as volume:
        directory = await own_directory(volume)
        handle, _ = await volume.create(directory, b"f", 0o644, os.O_RDWR, 0, 0)
        source, _ = await volume.create(directory, b"source", 0o644, os.O_RDWR, 0, 0)
        await volume.write(source, 0, b"S" * 70_000)
        await volume.fsync(source)
        life = Life(rng, world, volume, [handle, await volume.open(handle.ino, APPENDING), source])
        writes = rng.choice([["write"], ["append"], ["write", "append"]])
        for _ in range(10):
            await life.step(rng.choice([*writes * 3, "cut", "cut", "punch", "zero", "grow", "copy", "sync", "pause"]))
        for _ in range(3):  # each error is told once
            try:
                await volume.fsync(handle)
            except FsError:
                continue
        async with world.mount() as other:
            stored = await contents(other, handle.ino)
        assert await contents(volume, handle.ino) == stored, life.story
        assert stored in life.possible, life.story


@pytest.mark.timeout(3600)
def test_a_file_is_what_some_of_the_calls_that_failed_would_have_made_it() -> None:
    first = seed("lost answers")
    for number in seeds(first, LIVES):
        print(f"SEED={number}")
        run_seeded(number, live, number)


async def test_a_range_that_is_zeroed_across_the_end_is_one_change(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(write_through=True) as volume:
        handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"abcd")
        await volume.fsync(handle)
        await volume.write(handle, 0, b"A")
        volume._session.leases.facts.put_layout(handle.ino, None)  # so the hole cannot be made here
        world.member.before.append(losing(submits(api.PunchHole)))
        with pytest.raises(FsError):
            await volume.allocate(handle, ZERO_RANGE, 2, 4)
        world.member.before.clear()
        assert await contents(volume, handle.ino) == b"Abcd"


@pytest.mark.usefixtures("unmixed")
async def test_an_append_finds_the_end_that_an_unanswered_cut_has_left(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(write_through=True) as volume:
        handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, APPENDING, 0, 0)
        await volume.fsync(handle)
        await volume.write(handle, 0, b"old line\n")
        world.member.after.append(losing(submits(api.SetAttr)))
        with pytest.raises(FsError):
            await volume.setattr(handle.ino, size=0)
        world.member.after.clear()
        await volume.write(handle, 0, b"new\n")
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == b"new\n"


@pytest.mark.parametrize("made", [True, False])
async def test_dirty_bytes_are_gone_by_an_unanswered_cut_if_it_was_made(made: bool, autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"head")
        await volume.fsync(handle)
        await volume.write(handle, 4, b"tail")
        rules = world.member.after if made else world.member.before
        rules.append(losing(submits(api.SetAttr)))
        with pytest.raises(FsError):
            await volume.setattr(handle.ino, size=0)
        rules.clear()
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == (b"" if made else b"headtail")
        await trio.sleep(5)
        assert not volume._session.statistics()["in_flight"] and not volume._session.leases.changing


async def test_what_is_written_behind_an_unanswered_cut_stays(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"before")

        async def meanwhile(request: Any) -> None:
            if submits(api.SetAttr)(request):
                world.member.after[:] = [losing(submits(api.SetAttr))]
                await volume.write(handle, 0, b"new")
                raise FsError(Code.TIMEOUT, "lost")

        world.member.after.append(meanwhile)
        with pytest.raises(FsError):
            await volume.setattr(handle.ino, size=0)
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == b"new"


@pytest.mark.usefixtures("unmixed")
async def test_a_cut_that_was_never_sent_changes_nothing_that_is_known(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount(write_through=True, flush_after_s=1.0, request_timeout_s=3.0) as volume:
        handle, _ = await volume.create(await own_directory(volume), b"f", 0o644, APPENDING, 0, 0)
        await volume.write(handle, 0, b"first")
        await volume.fsync(handle)
        world.store.before.append(losing(lambda request: True))
        await volume.write(handle, 5, b"x" * 100)
        await trio.sleep(1.5)
        with pytest.raises(FsError):
            await volume.setattr(handle.ino, size=2)
        assert (await volume.getattr(handle.ino)).size == 105
        world.store.before.clear()


@pytest.mark.parametrize("made", [True, False])
async def test_no_file_is_opened_that_an_unanswered_removal_frees(made: bool, autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        attr = await volume.mknod(ROOT_INO, b"f", 0o100644, 0, 0, 0)
        rules = world.member.after if made else world.member.before
        sent: list[api.Submit] = []
        rules.append(losing(lambda request: submits(api.Remove)(request) and not sent.append(request)))
        with pytest.raises(FsError):
            await volume.unlink(ROOT_INO, b"f")
        rules.clear()
        volume.forgotten(attr.ino)
        assert not volume.may_open(attr.ino)
        with pytest.raises(FsError, match="STALE") if made else nullcontext():
            await volume.open(attr.ino, os.O_RDONLY)
        if not made:  # nor can it come late
            with pytest.raises(FsError, match="STALE_SEQUENCE"):
                world.serve(sent[0])


@pytest.mark.parametrize("timer", [False, True])
@pytest.mark.parametrize("made", [True, False])
async def test_no_bytes_count_as_lost_that_an_unanswered_removal_has_freed(
    made: bool, timer: bool, autojump_clock: object
) -> None:
    world = World()
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o600, os.O_WRONLY, 0, 0)
        world.store.before.append(losing(lambda request: True))
        await volume.write(handle, 0, b"closed, and not stored yet")
        await fails(lambda: volume.flush(handle))
        await volume.release(handle)
        rules = world.member.after if made else world.member.before
        rules.append(losing(submits(api.Remove)))
        await fails(lambda: volume.unlink(ROOT_INO, b"f"))
        rules.clear()
        world.store.before.clear()
        await trio.sleep(120.0 if timer else 0.0)
        await volume.syncfs()
        assert made or await contents(volume, attr.ino) == b"closed, and not stored yet"


async def test_an_append_that_was_in_doubt_moves_no_later_one(autojump_clock: object) -> None:
    async def slowly(request: Any) -> None:
        if isinstance(request, Put):
            await trio.sleep(0.01 * next(turns))  # so that the first is committed while others are on their way

    world, turns = World(), itertools.count(1)
    async with world.mount(flush_after_s=1.0) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, APPENDING, 0, 0)
        async with world.mount() as other:
            await other.write(await other.open(handle.ino, APPENDING), 0, b"B" * 100)
        world.member.after.append(losing(submits(api.Commit)))
        await volume.write(handle, 0, b"A")
        with pytest.raises(FsError):
            await volume.fsync(handle)
        world.member.after.clear()
        await trio.sleep(10)
        world.store.before.append(slowly)
        pieces = [bytes([letter]) * MIB for letter in b"abcdefghijkl"]
        for number, piece in enumerate(pieces):
            await volume.write(handle, 101 + number * MIB, piece)
        await volume.fsync(handle)
        assert await contents(volume, handle.ino) == b"".join([b"B" * 100, b"A", *pieces])


@pytest.mark.parametrize("size", [0, 1100])
async def test_all_of_a_large_append_follows_the_end(size: int, autojump_clock: object) -> None:
    """Also the groups that are not under way yet when the first one lands elsewhere than believed."""

    async def slowly(request: Any) -> None:
        if isinstance(request, Put):
            await trio.sleep(0.01 * next(turns))

    world, turns = World(), itertools.count(1)
    async with world.mount() as volume, world.mount() as other:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, APPENDING, 0, 0)
        await volume.write(handle, 0, b"\xff" * 1000)
        await volume.fsync(handle)
        world.store.before.append(gate := Gate(lambda request: isinstance(request, Put)))
        pieces = [bytes([1 + number]) * MIB for number in range(62)]
        await volume.write(handle, 1000, b"".join(pieces))  # of several, each would wait for the commit before it
        world.store.full = True
        gate.opened.set()
        with pytest.raises(FsError):
            await volume.fsync(handle)
        world.store.full, world.store.before = False, [slowly]
        await other.setattr(handle.ino, size=size)
        await volume.fsync(handle)
        same = (await contents(other, handle.ino))[size:] == b"".join(pieces)
        assert same


async def test_an_append_outlasts_who_writes_in_another_chunk(autojump_clock: object) -> None:
    """He writes whenever the last chunk is put together, and leaves that as it is: it is not done again for him."""

    async def header(request: Any) -> None:
        rewrite = submits(api.Commit)(request) and any(op.base_version for op in request.ops)
        if rewrite and next(turns) < 60:
            await other.write(theirs, 0, b"header")

    world, turns = World(), itertools.count(1)
    async with world.mount(write_through=True) as volume, world.mount(write_through=True) as other:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, APPENDING, 0, 0)
        theirs = await other.open(handle.ino, os.O_RDWR)
        await volume.write(handle, 0, bytes(MIB))
        world.member.before.append(header)
        for line in range(2 * CHUNK_EXTENTS_MAX):
            await volume.write(handle, MIB + 4 * line, b"%3d\n" % line)
        assert 1 < next(turns) < 10


@pytest.mark.parametrize("older_is_open", [False, True])
async def test_a_request_cannot_come_late_once_it_is_shut_out(older_is_open: bool, autojump_clock: object) -> None:
    """Also where the one behind it was executed, whose number tells the service nothing new."""
    world, sent = World(), list[api.Submit]()
    async with world.mount() as volume:
        session = volume._session
        older = session._window.next() if older_is_open else 0
        world.member.before.append(losing(lambda request: submits(api.SetAttr)(request) and not sent.append(request)))
        world.member.after.append(losing(lambda request: type(request) is api.Submit))
        async with trio.open_nursery() as nursery:
            for op in api.SetAttr(ROOT_INO, mode=0o700), api.SetXattr(ROOT_INO, b"user.a", b""):
                nursery.start_soon(fails, partial(session.submit, op))
                await trio.sleep(0.01)
        world.member.before, world.member.after = [], []
        await session.shut_out(session.deadline())
        with suppress(FsError):
            world.serve(sent[0])
        assert (await volume.getattr(ROOT_INO)).mode & 0o777 == 0o755
        session._window.leave(older)


async def test_what_an_unanswered_change_is_about_is_remembered_again(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        world.member.after.append(losing(submits(api.SetAttr)))
        with pytest.raises(FsError):
            await volume.setattr(ROOT_INO, mode=0o700)
        world.member.after.clear()
        await trio.sleep(5)
        await volume.getattr(ROOT_INO)
        asked = len(world.member.requests)
        assert (await volume.getattr(ROOT_INO)).mode & 0o777 == 0o700 and len(world.member.requests) == asked


@pytest.mark.parametrize("room", [True, False])
async def test_mapped_pages_are_taken_after_an_error_or_their_loss_is_told(room: bool, autojump_clock: object) -> None:
    world = World()
    async with world.mount(flush_after_s=1.0, dirty_bytes_max=MIB if room else 2048) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        world.store.before.append(losing(lambda request: True))
        await volume.write(handle, 0, b"a" * 4096, paged=True)
        await trio.sleep(40)
        with nullcontext() if room else pytest.raises(FsError):
            await volume.write(handle, 4096, b"b" * 4096, paged=True)
        world.store.before.clear()
        await trio.sleep(40)
        assert bool(volume.losses.untold()) != room
        assert await contents(volume, handle.ino) == b"a" * 4096 + b"b" * 4096 * room


@pytest.mark.parametrize("trouble", ["chunk servers", "members", "full disk"])
async def test_mapped_pages_have_a_reserve_where_no_room_comes(trouble: str, autojump_clock: object) -> None:
    world, page = World(), b"p" * 4096
    async with world.mount(dirty_bytes_max=MIB) as volume:
        mapped, _ = await volume.create(ROOT_INO, b"mapped", 0o644, os.O_RDWR, 0, 0)
        copy, _ = await volume.create(ROOT_INO, b"copy", 0o644, os.O_WRONLY, 0, 0)
        await volume.syncfs()
        world.store.full = trouble == "full disk"
        silent = world.member if trouble == "members" else world.store
        silent.before.append(losing(lambda request: not world.store.full))
        await volume.write(copy, 0, b"c" * MIB)
        with trio.fail_after(31):  # the kernel has the page locked, and who waits for that cannot be killed
            await volume.write(mapped, 0, page, paged=True)
        world.store.full = False
        silent.before.clear()
        await trio.sleep(40)
        assert not volume.losses.untold()
        assert await contents(volume, mapped.ino) == page


async def test_the_reserve_is_for_mapped_pages_only_and_has_an_end(autojump_clock: object) -> None:
    world = World()
    async with world.mount(dirty_bytes_max=MIB) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        other, _ = await volume.create(ROOT_INO, b"other", 0o644, os.O_RDWR, 0, 0)
        world.store.full = True
        await volume.write(handle, 0, b"a" * MIB)
        for paged in (False, None):
            with pytest.raises(FsError):
                await volume.write(other, 0, b"b", paged=paged)
        await volume.write(handle, MIB, b"c" * (MIB // 4), paged=True)
        with pytest.raises(FsError):
            await volume.write(handle, 2 * MIB, b"d", paged=True)
        assert volume.losses.untold()
        world.store.full = False


async def test_a_mapped_page_that_found_no_room_does_not_wait_for_appends_too(autojump_clock: object) -> None:
    world = World()
    async with world.mount(dirty_bytes_max=MIB) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        world.store.before.append(losing(lambda request: True))
        await volume.write(handle, 0, b"a" * MIB, flags=os.O_APPEND)
        with trio.fail_after(31), pytest.raises(FsError):
            await volume.write(handle, 0, b"p", paged=True)
        world.store.before.clear()


async def test_a_cut_that_is_refused_takes_no_dirty_bytes_along(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"written")
        (result,) = await volume._writeback.flush(handle.file, api.SetAttr(handle.ino + 1, size=0), cut=0)
        assert isinstance(result, api.Failed) and await contents(volume, handle.ino) == b"written"


async def test_a_cut_behind_an_append_is_where_the_append_has_landed(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, APPENDING, 0, 0)
        await volume.write(handle, 0, b"old line\n")
        await volume.fsync(handle)
        await volume.write(handle, 9, b"new line\n")
        await other.setattr(handle.ino, size=0)
        await volume.setattr(handle.ino, size=3)
        assert await contents(other, handle.ino) == b"new"


async def test_a_long_append_in_doubt_is_not_streamed_once_more(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, APPENDING, 0, 0)
        await volume.write(handle, 0, b"a" * MIB)
        world.member.after.append(losing(submits(api.Commit)))
        await fails(partial(volume.fsync, handle))
        world.member.after.clear()
        await trio.sleep(10)
        for number in range(1, 10):
            await volume.write(handle, number * MIB, b"a" * MIB)
        await trio.sleep(1)
        await volume.fsync(handle)
        assert (await volume.getattr(handle.ino)).size == 10 * MIB


async def test_a_write_waits_for_room_no_longer_than_its_deadline(autojump_clock: object) -> None:
    world = World()
    async with world.mount(dirty_bytes_max=4096) as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, bytes(4096))
        handle.file.running = True  # as where its task works off one wish after the other
        with trio.fail_after(60), pytest.raises(FsError, match="no room in time"):
            await volume.write(handle, 4096, b"more")
        handle.file.running = False


async def test_the_kernel_forgets_dirty_bytes_that_are_gone_by_an_unanswered_cut(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, doubted = World(), list[tuple[int, ...]]()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"written")
        world.member.after.append(losing(submits(api.SetAttr)))
        await fails(partial(volume.setattr, handle.ino, size=0))
        world.member.after.clear()
        monkeypatch.setattr(volume._session.recalls, "doubted", doubted.append)
        await volume.fsync(handle)
        assert (handle.ino,) in doubted


async def test_a_stream_of_appends_goes_on_where_they_have_landed(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fusefs.client.pipeline.WINDOW_GROUPS", 2)
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, APPENDING, 0, 0)
        await volume.write(handle, 0, b"first")
        await volume.fsync(handle)
        world.store.before.append(gate := Gate(lambda request: isinstance(request, Put)))
        pieces = [bytes([1 + number]) * MIB for number in range(24)]
        await volume.write(handle, 5, b"".join(pieces))
        await other.setattr(handle.ino, size=0)
        gate.opened.set()
        await trio.sleep(1)
        await volume.fsync(handle)
        same = await contents(other, handle.ino) == b"".join(pieces)
        assert same


async def test_an_append_outlasts_who_fills_the_last_chunk_again(autojump_clock: object) -> None:
    """It was put together for this append, which is slow to follow."""

    async def fill(request: Any) -> None:
        if submits(api.Commit)(request) and request.ops[0].append and next(turns) < 3:
            for number in range(1, CHUNK_EXTENTS_MAX):
                await other.allocate(theirs, PUNCH_HOLE | KEEP_SIZE, 2 * number, 1)

    world, turns = World(), itertools.count()
    async with world.mount(write_through=True) as volume, world.mount(write_through=True) as other:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, APPENDING, 0, 0)
        theirs = await other.open(handle.ino, os.O_RDWR)
        await volume.write(handle, 0, b"x" * 1000)
        world.member.before.append(fill)
        await volume.write(handle, 1000, b"line")
        assert (await contents(other, handle.ino))[999:] == b"xline"


async def test_bytes_under_an_unanswered_cut_are_not_streamed_over_it(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"a" * MIB)
        world.member.after.append(losing(submits(api.SetAttr)))
        await fails(partial(volume.setattr, handle.ino, size=0))
        world.member.after.clear()
        await trio.sleep_until(handle.file.retry_at)
        handle = await volume.open(handle.ino, os.O_RDWR)  # the first has yet to be told of that error
        await volume.write(handle, MIB, b"b" * (6 * MIB))
        await trio.sleep(1)
        await volume.fsync(handle)
        assert bytes(await volume.read(handle, MIB - 1, 2)) == b"\0b"
