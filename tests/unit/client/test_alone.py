"""What a mount changes by itself, under exclusive leases, against the same operations executed by the service.

Two worlds get the same random operations: in one the mount owns everything and answers by itself, in the other each
operation is executed by the state machine. Errors, contents and attributes must be the same after each step, but for
times and numbers. And whenever the journal has been brought, what the mount foretold is what the service has, to the
bit.
"""

from __future__ import annotations

import os
import random
import stat
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from fusefs.client.facts import extents_in
from fusefs.client.handles import Handle
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import MIB
from node.wire.types import ROOT_INO
from tests.harness import LONG

from .test_acls import some_acl
from .world import Gate, World, always, contents, once, own_directory, submits

NAMES = [b"a", b"b", b"c", b"d"]
DIRECTORIES = 3

steps = st.tuples(
    st.sampled_from(
        "make make make mkdir mkdir symlink link unlink unlink rmdir rename rename rename exchange chmod chown utimes "
        "truncate write write append copy copy allocate read close open fsync sync list lookup drop pause stat xattr "
        "xattr acl acl acl".split()
    ),
    st.integers(0, 1 << 30),
)


class Life:
    """One mount and what a program does on it. Inodes go by the order in which they were made."""

    def __init__(self, world: World, volume: Volume) -> None:
        self.world, self.volume = world, volume
        self.inos: list[int] = [ROOT_INO]
        self.handles: list[tuple[int, Handle]] = []

    async def step(self, kind: str, seed: int) -> Any:
        """Do one thing; return all that a program sees of it."""
        die = random.Random(seed)
        act: Callable[[random.Random], Awaitable[Any]] = getattr(self, kind)
        try:
            return await act(die)
        except FsError as error:
            return error.code

    def number(self, ino: int) -> int:
        if ino not in self.inos:
            self.inos.append(ino)
        return self.inos.index(ino)

    def seen(self, attr: api.Attr) -> tuple[object, ...]:
        kind = stat.S_IFMT(attr.mode)
        stored = attr.stored if kind != stat.S_IFREG else 0  # counted when a file is closed or its data has arrived
        return self.number(attr.ino), attr.mode, attr.nlink, attr.uid, attr.gid, attr.size, stored, attr.flags

    async def directory(self, die: random.Random) -> int:
        ino = ROOT_INO
        for _ in range(die.randint(0, DIRECTORIES)):
            try:
                attr = await self.volume.lookup(ino, die.choice(NAMES))
            except FsError:
                break
            if stat.S_ISDIR(attr.mode):
                ino = attr.ino
        return ino

    async def file(self, die: random.Random) -> int:
        return (await self.volume.lookup(await self.directory(die), die.choice(NAMES))).ino

    async def make(self, die: random.Random) -> Any:
        flags = os.O_RDWR | (os.O_EXCL if die.random() < 0.5 else 0) | (os.O_TRUNC if die.random() < 0.3 else 0)
        handle, attr = await self.volume.create(await self.directory(die), die.choice(NAMES), 0o640, flags, 5, 6)
        if stat.S_ISREG(attr.mode):
            self.handles.append((attr.ino, handle))
        else:  # which no kernel opens for writing
            await self.volume.release(handle)
        return self.seen(attr)

    async def mkdir(self, die: random.Random) -> Any:
        mode = 0o755 | (stat.S_ISGID if die.random() < 0.3 else 0)
        gid, parent, name = die.randint(1, 3), await self.directory(die), die.choice(NAMES)
        return self.seen(await self.volume.mkdir(parent, name, mode, 5, gid, umask=die.choice([0, 0o027])))

    async def symlink(self, die: random.Random) -> Any:
        attr = await self.volume.symlink(await self.directory(die), die.choice(NAMES), b"t%d" % die.randint(0, 9), 5, 6)
        return self.seen(attr), await self.volume.readlink(attr.ino)

    async def link(self, die: random.Random) -> Any:
        ino = await self.file(die)
        return self.seen(await self.volume.link(ino, await self.directory(die), die.choice(NAMES)))

    async def unlink(self, die: random.Random) -> None:
        await self.volume.unlink(await self.directory(die), die.choice(NAMES))

    async def rmdir(self, die: random.Random) -> None:
        await self.volume.rmdir(await self.directory(die), die.choice(NAMES))

    async def rename(self, die: random.Random, flags: int = 0) -> None:
        source, target = await self.directory(die), await self.directory(die)
        flags = flags or die.choice([0, 0, api.RENAME_NOREPLACE])
        await self.volume.rename(source, die.choice(NAMES), target, die.choice(NAMES), flags)

    async def exchange(self, die: random.Random) -> None:
        await self.rename(die, api.RENAME_EXCHANGE)

    async def chmod(self, die: random.Random) -> Any:
        return self.seen(await self.volume.setattr(await self.file(die), mode=die.choice([0o600, 0o4755, 0o2775])))

    async def chown(self, die: random.Random) -> Any:
        return self.seen(await self.volume.setattr(await self.file(die), uid=die.randint(0, 3), gid=die.randint(0, 3)))

    async def utimes(self, die: random.Random) -> Any:
        attr = await self.volume.setattr(await self.file(die), mtime_ns=die.randint(1, 1 << 40), atime_ns=77)
        return attr.mtime_ns, attr.atime_ns

    async def truncate(self, die: random.Random) -> Any:
        size = die.choice([0, 0, 10, 5000, 70_000, 2 << 20])
        return self.seen(await self.volume.setattr(await self.file(die), size=size))

    async def write(self, die: random.Random) -> Any:
        if not self.handles:
            return None
        ino, handle = die.choice(self.handles)
        offset, length = die.choice([0, 10, 5000, 1 << 20]), die.choice([1, 4096, 4096, 100_000, 100_000, 3 << 20])
        await self.volume.write(handle, offset, die.randbytes(length))
        return self.seen(await self.volume.getattr(ino))

    async def append(self, die: random.Random) -> Any:
        ino = await self.file(die)
        attr = await self.volume.getattr(ino)
        if not stat.S_ISREG(attr.mode):
            return None
        handle = await self.volume.open(ino, os.O_WRONLY | os.O_APPEND)
        await self.volume.write(handle, attr.size, die.randbytes(100))
        await self.volume.flush(handle)
        await self.volume.release(handle)
        return self.seen(await self.volume.getattr(handle.ino))

    async def copy(self, die: random.Random) -> Any:
        if not self.handles:
            return None
        (_, source), (_, target) = die.choice(self.handles), die.choice(self.handles)
        offset, target_offset = die.choice([0, 0, 3000, 80_000]), die.choice([0, 0, 3000, 80_000])
        length = die.choice([1, 5000, 70_000, 1 << 40])
        at_once = die.random() < 0.5  # a mount does not try that where the target has readers
        copied = self.volume.copy_at_once(source, offset, target, target_offset, length) if at_once else None
        if copied is None:
            copied = await self.volume.copy(source, offset, target, target_offset, length)
        return copied, self.seen(await self.volume.getattr(target.ino)), await contents(self.volume, target.ino)

    async def allocate(self, die: random.Random) -> Any:
        if not self.handles:
            return None
        _, handle = die.choice(self.handles)
        mode = die.choice([0, KEEP_SIZE, ZERO_RANGE, ZERO_RANGE | KEEP_SIZE, *[PUNCH_HOLE | KEEP_SIZE] * 3])
        await self.volume.allocate(handle, mode, die.choice([0, 10, 4096, 1 << 20]), die.choice([1, 4096, 3 << 20]))
        return self.seen(await self.volume.getattr(handle.ino)), await contents(self.volume, handle.ino)

    async def xattr(self, die: random.Random) -> Any:
        ino, name = await self.file(die), die.choice([b"user.a", b"user.b", b"security.capability"])
        if die.random() < 0.3:
            await self.volume.removexattr(ino, name)
        else:
            value = die.choice([b"", b"v", b"value", b"x" * 5000, b"x" * 40_000])
            await self.volume.setxattr(ino, name, value, die.choice([0, 0, 0, api.XATTR_CREATE, api.XATTR_REPLACE]))
        return await self.xattrs(ino)

    async def acl(self, die: random.Random) -> Any:
        ino = await die.choice([self.file, self.directory])(die)
        name, before = die.choice(list(api.acl.FLAGS)), await self.xattrs(ino) if die.random() < 0.5 else None
        if die.random() < 0.2:
            await self.volume.removexattr(ino, name)
        else:
            flags = die.choice([0] * 8 + [api.XATTR_CREATE, api.XATTR_REPLACE])
            await self.volume.setxattr(ino, name, some_acl(die), flags, drop_setgid=die.random() < 0.3)
        return before, self.seen(await self.volume.getattr(ino))

    async def xattrs(self, ino: int) -> Any:
        values = [await self.volume.getxattr(ino, name) for name in await self.volume.listxattr(ino)]
        return sorted(await self.volume.listxattr(ino)), sorted(values), self.seen(await self.volume.getattr(ino))

    async def read(self, die: random.Random) -> Any:
        return await contents(self.volume, await self.file(die))

    async def open(self, die: random.Random) -> None:
        ino = await self.file(die)
        if stat.S_ISREG((await self.volume.getattr(ino)).mode):
            self.handles.append((ino, await self.volume.open(ino, os.O_RDWR)))

    async def close(self, die: random.Random) -> None:
        if self.handles:
            _, handle = self.handles.pop(die.randrange(len(self.handles)))
            await self.volume.flush(handle)
            await self.volume.release(handle)

    async def fsync(self, die: random.Random) -> None:
        if self.handles:
            await self.volume.fsync(die.choice(self.handles)[1])

    async def pause(self, die: random.Random) -> None:
        """Let what is under way get on."""
        for _ in range(die.randint(1, 30)):
            await trio.lowlevel.checkpoint()

    async def stat(self, die: random.Random) -> Any:
        attr = await self.volume.getattr(await self.file(die))
        return self.seen(attr)

    async def sync(self, die: random.Random) -> None:
        await self.volume.syncfs()
        self.compare()

    async def drop(self, die: random.Random) -> None:
        """Everything known is forgotten, as after a recall."""
        self.volume._session.leases.recall(list(self.inos), trio.current_time())

    async def epoch(self, die: random.Random) -> None:
        """Blocks are collected: what was put before and is not committed has to be touched again."""
        for _ in range(3):
            self.world.advance_epoch()

    async def lookup(self, die: random.Random) -> Any:
        return self.seen(await self.volume.lookup(await self.directory(die), die.choice(NAMES)))

    async def list(self, die: random.Random) -> Any:
        handle = self.volume.opendir(await self.directory(die))
        page = await self.volume.readdir(handle, 0)
        return [(name, self.seen(attr)) for name, attr, _ in page]

    def compare(self) -> None:
        """All that is known of inodes, names and extents is so at the service."""
        facts = self.volume._session.leases.facts
        for ino in self.inos:
            record = facts.peek(ino)
            if record is None or record.attr is None:
                continue
            (result,) = self.world.machine.query([api.GetExtents(ino, 0, 1 << 40)])
            if isinstance(result, api.Failed):
                (result,) = self.world.machine.query([api.GetAttr(ino)])
            assert isinstance(result, (api.AttrResult, api.Extents)), (record.attr, result)
            file = self.volume._files.get(ino)
            if file is None or not file.dirty:
                assert record.attr == result.attr
            if isinstance(result, api.Extents) and record.layout is not None and record.layout.end > 1 << 40:
                if record.layout.data_version == result.attr.data_version:
                    assert list(record.layout.extents) == extents_in(result.extents, record.layout.start, 1 << 40)
            for name, child in record.names.items():
                assert self.world.machine.child(ino, name) == child
            names = [name for name, value in record.xattrs.items() if value is not None]
            for name in names:
                (value,) = self.world.machine.query([api.GetXattr(ino, name)])
                assert isinstance(value, api.Value) and value.value == record.xattrs[name]
            if record.xattrs_complete:
                (told,) = self.world.machine.query([api.ListXattr(ino)])
                assert isinstance(told, api.Names) and sorted(told.names) == sorted(names)


async def compare(plan: list[tuple[str, int]], log_data: bool = False) -> int:
    """Play a plan in both worlds; return how many changes the mount made by itself."""
    own, other = World(alone=True, log_data=log_data), World()
    async with own.mount() as mine, other.mount(local_names=False) as theirs:
        lives = Life(own, mine), Life(other, theirs)
        for number, (kind, seed) in enumerate(plan):
            seen = [await life.step(kind, seed) for life in lives]
            assert seen[0] == seen[1], (number, kind, seen)
        for life in lives:
            for _, handle in life.handles:
                await life.volume.flush(handle)
                await life.volume.release(handle)
            await life.volume.syncfs()
        lives[0].compare()
        done = mine._local.done
    own.check()
    other.check()
    assert not other.machine.logged_blocks
    assert tree(own) == tree(other)
    return done


def tree(world: World) -> object:
    """All names with what they lead to, but for numbers and times."""

    def below(ino: int) -> dict[bytes, object]:
        (page,) = world.machine.query([api.ReadDir(ino, b"", 1000, True)])
        assert isinstance(page, api.Entries)
        found: dict[bytes, object] = {}
        for entry in page.entries:
            attr = entry.attr
            assert attr is not None
            inner = below(entry.ino) if stat.S_ISDIR(attr.mode) else None
            found[entry.name] = attr.mode, attr.nlink, attr.uid, attr.gid, attr.size, attr.stored, inner
        return found

    return below(ROOT_INO)


@settings(max_examples=300 if LONG else 80, deadline=None)
@given(st.lists(steps, min_size=1, max_size=60), st.booleans())
def test_like_the_service(plan: list[tuple[str, int]], log_data: bool) -> None:
    trio.run(compare, plan, log_data)


MIXED = (
    "make mkdir symlink link unlink rmdir rename exchange chmod utimes write write append copy truncate truncate "
    "allocate read close open fsync sync drop list pause stat stat xattr xattr xattr acl acl acl"
).split()
DATA = [
    *"make make mkdir read stat stat append fsync sync close open epoch".split(),
    *["write"] * 12, *["truncate"] * 6, *["allocate"] * 6, *["pause"] * 3,
]  # fmt: skip


@pytest.mark.parametrize("kinds", [MIXED, DATA], ids=["mixed", "data"])
@pytest.mark.parametrize("seed", range(20 if LONG else 2))
def test_like_the_service_for_long(seed: int, kinds: list[str]) -> None:
    die = random.Random(seed)
    plan = [(die.choice(kinds), die.randrange(1 << 30)) for _ in range(600)]
    assert trio.run(compare, plan, seed % 2 == 1) > 15


def count_submits(world: World) -> int:
    return sum(isinstance(request, api.Submit) for request in world.member.requests)


async def test_a_thousand_files_take_a_few_requests() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        await volume.mknod(directory.ino, b"first", 0o100644, 0, 0, 0)  # has inode numbers fetched
        await trio.testing.wait_all_tasks_blocked()
        before = count_submits(world)
        for number in range(1000):
            handle, _ = await volume.create(directory.ino, b"%d" % number, 0o644, os.O_WRONLY, 0, 0)
            await volume.write(handle, 0, b"%d" % number)
            await volume.flush(handle)
            await volume.release(handle)
        await volume.syncfs()
        assert count_submits(world) - before < 100
    world.check()


@pytest.mark.parametrize("hole", [False, True])
async def test_little_is_copied_without_asking(hole: bool) -> None:
    """But for holes, which stay holes."""
    world = World(alone=True)
    async with world.mount() as volume:
        source, _ = await volume.create(ROOT_INO, b"source", 0o644, os.O_RDWR, 0, 0)
        await volume.write(source, 20_000 if hole else 0, b"x" * 10_000)
        await volume.syncfs()
        data = await contents(volume, source.ino)
        before = len(world.member.requests)
        target, _ = await volume.create(ROOT_INO, b"target", 0o644, os.O_RDWR, 0, 0)
        assert await volume.copy(source, 0, target, 0, 1 << 40) == len(data)
        assert await volume.copy(source, len(data), target, len(data), 1 << 40) == 0
        assert await contents(volume, target.ino) == data
        await volume.syncfs()
        submits = [request for request in world.member.requests[before:] if isinstance(request, api.Submit)]
        assert any(isinstance(op, api.CloneRange) for submit in submits for op in submit.ops) == hole
        assert (await volume.getattr(target.ino)).stored == (await volume.getattr(source.ino)).stored
        for handle in (source, target):
            await volume.release(handle)
    world.check()


@pytest.mark.parametrize("why_not", ["", "hole", "large", "dirty", "not in memory", "synced", "error", "shared"])
async def test_little_that_is_in_memory_is_copied_at_once(why_not: str) -> None:
    world = World(alone=True)
    async with world.mount(**({"cache_bytes_max": 100} if why_not == "not in memory" else {})) as volume:
        data = os.urandom(100_000 if why_not == "large" else 10_000)
        source, _ = await volume.create(ROOT_INO, b"source", 0o644, os.O_RDWR, 0, 0)
        await volume.write(source, 20_000 if why_not == "hole" else 0, data)
        await volume.syncfs()
        await contents(volume, source.ino)
        flags = os.O_WRONLY | (os.O_DSYNC if why_not == "synced" else 0)
        target, _ = await volume.create(ROOT_INO, b"target", 0o644, flags, 0, 0)
        await volume.syncfs()
        if why_not == "dirty":
            await volume.write(source, 0, b"newer")
        elif why_not == "error":
            target.file.ledger.record(FsError(Code.NO_SPACE, "of an earlier write"))
        elif why_not == "shared":
            volume._session.leases.recall((target.ino,), volume._session.now_s())
        assert volume.copy_at_once(source, 1000, target, 7, 1 << 40) == (None if why_not else 9000)
        await volume.syncfs()
        assert await contents(volume, target.ino) == (b"" if why_not else bytes(7) + data[1000:])
        for handle in (source, target):
            await volume.release(handle)
    world.check()


async def test_what_was_not_synced_is_lost_as_a_suffix() -> None:
    """The mount dies between two batches: what arrived is a prefix of what it did."""
    for survive in range(6):
        world = World(alone=True)
        left = [survive]

        def die(request: object, left: list[int] = left) -> None:
            if isinstance(request, api.Submit) and request.journal:
                left[0] -= 1
                if left[0] < 0:
                    raise FsError(Code.UNREACHABLE, "the mount has died")

        world.member.before.append(die)
        with trio.move_on_after(3):
            async with world.mount(request_timeout_s=0.1, stop_flush_s=0.1) as volume:
                directory = await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
                await volume.mknod(directory.ino, b"first", 0o100644, 0, 0, 0)
                await trio.testing.wait_all_tasks_blocked()
                for number in range(300):
                    try:
                        await volume.mknod(directory.ino, b"%03d" % number, 0o100644, 0, 0, 0)
                    except FsError:
                        break  # it has not reached the service for so long that it does not go on by itself
                    if number % 50 == 49:
                        with trio.move_on_after(0.05):
                            await volume._session.journal.drain(trio.current_time() + 0.05)
        (page,) = world.machine.query([api.ReadDir(directory.ino, b"", 1000, True)])
        assert isinstance(page, api.Entries)
        names = [entry.name for entry in page.entries if entry.name != b"first"]
        assert names == [b"%03d" % number for number in range(len(names))]
        world.check()


@pytest.mark.parametrize("size", [70_000, 400_000, MIB, 4 * MIB])
async def test_names_never_arrive_before_what_was_written_until_then(size: int) -> None:
    """However much it is, and however fast it comes: each record of a log is there before the name made after it."""
    world = World(alone=True)
    data = random.Random(size).randbytes(size)
    seen: set[int] = set()

    async with world.mount() as volume:
        directory = (await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        await volume.mknod(directory, b"first", 0o100644, 0, 0, 0)
        await trio.testing.wait_all_tasks_blocked()
        handle, log = await volume.create(ROOT_INO, b"log", 0o644, os.O_RDWR, 0, 0)
        await volume.syncfs()

        def check(request: object) -> None:
            page, attr = world.machine.query([api.ReadDir(directory, b"", 1000, True), api.GetAttr(log.ino)])
            assert isinstance(page, api.Entries) and isinstance(attr, api.AttrResult)
            seen.add(len(page.entries))
            assert attr.attr.size >= (len(page.entries) - 1) * size

        world.member.before.append(check)
        for number in range(40 if size < MIB else 16):
            await volume.write(handle, number * size, data)
            await volume.mknod(directory, b"%03d" % number, 0o100644, 0, 0, 0)
            await trio.sleep(0.001 if number % 4 else 0.05)  # now and then it has to see something, on any machine
        await volume.syncfs()
        check(None)
        world.member.before.clear()
        assert len(seen) > 2
        await volume.release(handle)
    world.check()


@pytest.mark.parametrize("hurried", [False, True])
async def test_so_it_is_where_many_files_are_written_to_at_once(hurried: bool) -> None:
    world = World(alone=True, log_data=True)
    rounds, seen = 8, set()
    async with world.mount() as volume:
        directory = await own_directory(volume)
        logs = [await volume.create(ROOT_INO, b"%d" % number, 0o644, os.O_RDWR, 0, 0) for number in range(300)]
        await volume.syncfs()

        def check(request: object) -> None:
            results = world.machine.query([api.GetAttr(directory), *[api.GetAttr(attr.ino) for _, attr in logs]])
            names, *sizes = [result.attr.size for result in results if isinstance(result, api.AttrResult)]
            seen.add(names)
            assert min(sizes) >= (names - 1) * 5000, "a name is there, and not all that was written before"

        world.member.before.append(check)
        for number in range(rounds):
            for handle, _ in logs:
                await volume.write(handle, number * 5000, bytes([number]) * 5000)
            await volume.mknod(directory, b"%03d" % number, 0o100644, 0, 0, 0)
            if hurried:
                await volume.fsyncdir(volume.opendir(directory))
            await trio.sleep(0.05)
        await volume.syncfs()
        check(None)
        world.member.before.clear()
        assert len(seen) > 2
        for handle, _ in logs:
            await volume.release(handle)
    world.check()


@pytest.mark.parametrize("why", ["the service exchanged names", "it was long ago"])
async def test_what_is_written_comes_before_what_is_done_later_though_nothing_is_known_of_the_file(why: str) -> None:
    """Whose a file is does not depend on what the mount still knows of it."""
    world = World(alone=True)
    async with world.mount() as volume:
        await volume.mknod(ROOT_INO, b"other", 0o100644, 0, 0, 0)
        handle, attr = await volume.create(ROOT_INO, b"log", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"first ")
        if why == "it was long ago":
            volume._session.leases.facts.drop(attr.ino)
        else:
            await volume.rename(ROOT_INO, b"log", ROOT_INO, b"other", api.RENAME_EXCHANGE)
        await volume.write(handle, 6, b"second")
        assert (volume._local.owned(attr.ino) is None) == (why == "it was long ago")
        await volume.mknod(ROOT_INO, b"later", 0o100644, 0, 0, 0)
        await volume._session.journal.drain(trio.current_time() + 5)
        later, log = world.machine.query([api.Lookup(ROOT_INO, b"later"), api.GetAttr(attr.ino)])
        assert isinstance(later, api.AttrResult) and isinstance(log, api.AttrResult)
        assert log.attr.size == 12
        assert (await volume.getattr(attr.ino)).size == 12
        assert await contents(volume, attr.ino) == b"first second"
        await volume.release(handle)
    world.check()


@pytest.mark.parametrize("flags", [0, os.O_APPEND])
@pytest.mark.parametrize("why", ["it was copied", "it is recalled", "another is recalled", "a connection was lost"])
async def test_nor_does_it_depend_on_what_happens_meanwhile(why: str, flags: int) -> None:
    world = World(alone=True)
    record = bytes(70_000)  # too much to be copied by reading and writing

    def check(request: object) -> None:
        later, log = world.machine.query([api.Lookup(directory, b"later"), api.GetAttr(attr.ino)])
        assert isinstance(log, api.AttrResult)
        seen.add(isinstance(later, api.AttrResult))
        assert log.attr.size == 2 * len(record) or not isinstance(later, api.AttrResult), "it lacks what was before"

    seen: set[bool] = set()
    async with world.mount() as volume:
        directory = await own_directory(volume)
        log, attr = await volume.create(ROOT_INO, b"log", 0o644, os.O_RDWR | flags, 0, 0)
        copy, _ = await volume.create(ROOT_INO, b"copy", 0o644, os.O_RDWR, 0, 0)
        await volume.write(log, 0, record)
        await volume.syncfs()
        world.member.before.append(check)
        if why == "it was copied":
            await volume.copy(log, 0, copy, 7, len(record))
        await volume.write(log, len(record), record)
        if why == "a connection was lost":
            world.member.before.append(once(api.Read, Code.UNREACHABLE))
            await volume.statfs()
        await volume.mknod(directory, b"later", 0o100644, 0, 0, 0)
        if why.endswith("recalled"):
            ino = attr.ino if why.startswith("it") else copy.ino
            volume.pushed(1, api.Recall(volume._session.id, 1, (ino,)))
            await trio.testing.wait_all_tasks_blocked()
        await volume.fsyncdir(volume.opendir(directory))
        check(None)
        assert True in seen
        world.member.before.clear()
        await volume.release(log)
        await volume.release(copy)
    world.check()


async def test_nor_does_what_the_service_does_while_a_recall_is_served_overtake_it() -> None:
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        directory = await own_directory(volume)
        log, attr = await volume.create(ROOT_INO, b"log", 0o644, os.O_RDWR, 0, 0)
        await volume.syncfs()
        gate = Gate(submits(api.SetAttr))
        world.member.before.append(gate)
        await volume.setattr(directory, mode=0o700)
        volume.pushed(1, api.Recall(volume._session.id, 1, (directory,)))
        await gate.reached.wait()
        await volume.write(log, 0, b"before")
        nursery.start_soon(volume.mknod, directory, b"later", 0o100644, 0, 0, 0)
        await trio.testing.wait_all_tasks_blocked()
        gate.opened.set()
        while not world.ops(api.Make)[-1].name == b"later":
            await trio.sleep(0)
        (result,) = world.machine.query([api.GetAttr(attr.ino)])
        assert isinstance(result, api.AttrResult) and result.attr.size == 6
        await volume.release(log)
    world.check()


@pytest.mark.parametrize("later", ["a name", "a sync", "a recall"])
@pytest.mark.parametrize("meanwhile", ["an exchange", "a recall"])
async def test_nor_does_anything_else_while_the_journal_is_suspended(meanwhile: str, later: str) -> None:
    """Programs go on writing to open files then."""
    world = World(alone=True)

    def stored(handle: Handle) -> bool:
        (result,) = world.machine.query([api.GetAttr(handle.ino)])
        return isinstance(result, api.AttrResult) and result.attr.size > 0

    def check(request: object) -> None:
        (name,) = world.machine.query([api.Lookup(ROOT_INO, b"later")])
        if stored(index) or isinstance(name, api.AttrResult):
            seen.add(stored(log))

    seen: set[bool] = set()
    async with world.mount() as volume:
        directory = await own_directory(volume)
        await volume.mknod(directory, b"second", 0o100644, 0, 0, 0)
        log, index = [(await volume.create(ROOT_INO, name, 0o644, os.O_RDWR, 0, 0))[0] for name in (b"log", b"index")]
        for handle in (log, index):
            await volume.write(handle, 0, b"x")
            await volume.setattr(handle.ino, size=0)
        await volume.syncfs()
        gate = Gate(submits(api.SetAttr if meanwhile == "a recall" else api.Rename))
        world.member.before.append(gate)
        world.member.after.append(check)
        async with trio.open_nursery() as nursery:
            if meanwhile == "a recall":
                await volume.setattr(directory, mode=0o700)
                volume.pushed(1, api.Recall(volume._session.id, 1, (directory,)))
            else:
                nursery.start_soon(volume.rename, directory, b"first", directory, b"second", api.RENAME_EXCHANGE)
            await gate.reached.wait()
            await trio.testing.wait_all_tasks_blocked()
            handles = (log,) if later == "a name" else (log, index)
            assert not volume._session.journal.open and all([handle.file.private for handle in handles])
            for handle in handles:
                await volume.write(handle, 0, b"written")
            if later == "a name":
                nursery.start_soon(volume.mknod, ROOT_INO, b"later", 0o100644, 0, 0, 0)
            elif later == "a sync":
                nursery.start_soon(volume.fsync, index)
            else:
                volume.pushed(1, api.Recall(volume._session.id, 2, (index.ino,)))
            await trio.testing.wait_all_tasks_blocked()
            gate.opened.set()
        await trio.testing.wait_all_tasks_blocked()
        assert seen == {True}, "what was done later is there without what was written before"
    world.check()


async def test_a_directory_stays_known_when_the_service_changes_it_after_the_journal() -> None:
    """Else a large one would be asked for name by name from then on."""
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        await volume.mknod(directory.ino, b"first", 0o100644, 0, 0, 0)  # has inode numbers fetched
        await trio.testing.wait_all_tasks_blocked()
        await volume.mknod(directory.ino, b"here", 0o100644, 0, 0, 0)
        assert volume._session.journal.concerns((directory.ino,))
        with volume._session.journal.suspended():  # as while a recall is served
            await volume.mknod(directory.ino, b"there", 0o100644, 0, 0, 0)
        world.member.requests.clear()
        with pytest.raises(FsError):
            await volume.lookup(directory.ino, b"missing")
        await volume.mknod(directory.ino, b"here again", 0o100644, 0, 0, 0)
        assert not world.member.requests
    world.check()


async def test_a_whole_file_is_cloned_without_asking() -> None:
    """Its blocks are shared with the copy, which is in the journal like everything else that is done here."""
    world = World(alone=True)
    data = random.Random(1).randbytes((3 << 20) + 1234)
    async with world.mount() as volume:
        source, _ = await volume.create(ROOT_INO, b"source", 0o644, os.O_RDWR, 0, 0)
        await volume.write(source, 0, data)
        await volume.release(source)
        await volume.syncfs()
    async with world.mount() as volume:
        await volume.getattr(ROOT_INO)
        await volume.readdir(volume.opendir(ROOT_INO), 0)
        source = await volume.open((await volume.lookup(ROOT_INO, b"source")).ino, os.O_RDONLY)
        await volume.mknod(ROOT_INO, b"other", 0o100644, 0, 0, 0)  # has inode numbers fetched
        await trio.testing.wait_all_tasks_blocked()
        before = len(world.member.requests)
        target, _ = await volume.create(ROOT_INO, b"target", 0o644, os.O_RDWR, 0, 0)
        assert await volume.copy(source, 0, target, 0, 1 << 40) == len(data)
        submits = [request for request in world.member.requests[before:] if isinstance(request, api.Submit)]
        assert all(request.journal for request in submits), "nobody has waited for the service"
        told = await volume.getattr(target.ino)
        await volume.write(target, 10, b"changed")
        assert await contents(volume, source.ino) == data
        assert await contents(volume, target.ino) == data[:10] + b"changed" + data[17:]
        await volume.syncfs()
        assert told.stored == told.size == (await volume.getattr(source.ino)).stored
        for handle in (source, target):
            await volume.release(handle)
    world.check()


async def test_a_file_is_emptied_and_gets_a_mode_as_a_list_without_asking() -> None:
    """cp over existing files does the one, cp -a the other."""
    world = World(alone=True)
    async with world.mount() as volume:
        ino = (await volume.mknod(ROOT_INO, b"f", 0o100600, 0, 0, 0)).ino
        handle = await volume.open(ino, os.O_RDWR)
        await volume.write(handle, 0, b"x" * 10_000)
        await volume.release(handle)
        await volume.syncfs()
    async with world.mount() as volume:
        await volume.readdir(volume.opendir(ROOT_INO), 0)
        volume._session.journal.delay_s = 1000.0
        world.member.requests.clear()
        handle = await volume.open(ino, os.O_RDWR | os.O_TRUNC)
        entries = [api.acl.Entry(tag, perm, 0xFFFFFFFF) for tag, perm in ((1, 6), (4, 4), (32, 0))]
        await volume.setxattr(ino, api.acl.ACCESS, api.acl.encode(entries))
        with pytest.raises(FsError):
            await volume.removexattr(ino, api.acl.DEFAULT)
        attr = await volume.getattr(ino)
        assert (attr.size, stat.S_IMODE(attr.mode)) == (0, 0o640) and not world.member.requests
        await volume.release(handle)
        await volume.syncfs()
        assert (await volume.getattr(ino)).stored == 0
    world.check()


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_RDWR | os.O_APPEND])
async def test_what_is_written_beside_a_write_that_waits_is_seen_when_it_returns(flags: int) -> None:
    """That one began when others could see the file."""
    world = World(alone=True)
    async with world.mount(write_through=True) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o600, flags, 0, 0)
        await volume.write(handle, 0, b"old")
        await volume.syncfs()
        handle.file.exclusive = False
        with volume._writeback._turns.writing_through(handle.file):
            await volume.write(handle, 3, b"new")
            assert (await volume.getattr(attr.ino)).size == 6
        await volume.release(handle)
    world.check()


async def test_who_watches_a_log_that_is_appended_to_asks_nobody() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        ino = (await volume.mknod(ROOT_INO, b"log", 0o100644, 0, 0, 0)).ino
        reader = await volume.open(ino, os.O_RDONLY)
        await volume.syncfs()
        volume._session.journal.delay_s = 1000.0
        world.member.requests.clear()
        expected = b""
        for number in range(5):  # as loggers do that open the file for each line
            writer = await volume.open(ino, os.O_WRONLY | os.O_APPEND)
            for _ in range(2):
                await volume.write(writer, 0, b"line %d\n" % number)
                expected += b"line %d\n" % number
                assert (await volume.getattr(ino)).size == len(expected)
                assert bytes(await volume.read(reader, 0, 1000)) == expected
                assert await volume.seek(reader, 0, data=False) == len(expected)
            await volume.release(writer)
        assert not world.member.requests
        await volume.release(reader)
        await volume.syncfs()
        assert await contents(volume, ino) == expected
    world.check()


async def test_who_walks_the_holes_of_a_large_file_asks_once_for_many(monkeypatch: pytest.MonkeyPatch) -> None:
    """`cp` of a disk image does: its layout comes in pages, and each step looks at a few extents only."""
    monkeypatch.setattr("metadata.state.query.EXTENT_PAGE_MAX", 20)
    monkeypatch.setattr("fusefs.client.leases.STEPS_MAX", 3)
    world = World(alone=True)
    step, count = 1 << 16, 50
    async with world.mount() as volume:
        writer, attr = await volume.create(ROOT_INO, b"image", 0o644, os.O_RDWR, 0, 0)
        for number in range(count):
            await volume.write(writer, 2 * number * step, b"%03d" % number)
        await volume.release(writer)
        await volume.syncfs()
    async with world.mount() as volume:
        reader = await volume.open(attr.ino, os.O_RDONLY)
        world.member.requests.clear()
        at, data = 0, []
        while at < 2 * (count - 1) * step + 3:
            at = await volume.seek(reader, at, data=True)
            data.append(at)
            at = await volume.seek(reader, at, data=False)
            assert at == data[-1] + 3
        assert data == [2 * number * step for number in range(count)]
        assert len(world.member.requests) <= 2 * count // 20
        await volume.release(reader)
    world.check()


async def test_what_is_remembered_of_one_inode_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Names that are not there, of a directory that is too large to be listed, and the extents of a fragmented file."""
    monkeypatch.setattr("fusefs.client.prefetch.PAGES_MAX", 0)
    world = World(alone=True)
    async with world.mount() as volume:
        directory = (await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        await volume.mknod(directory, b"f", 0o100644, 0, 0, 0)
    async with world.mount(lease_bytes_max=20_000) as volume:
        facts = volume._session.leases.facts
        for number in range(300):
            with pytest.raises(FsError):
                await volume.lookup(directory, b"%05d" % number)
            assert facts.bytes < 21_000
        ino = (await volume.lookup(directory, b"f")).ino
        handle = await volume.open(ino, os.O_RDWR)
        for number in range(150):
            await volume.write(handle, number * MIB, b"%03d" % number)
            await volume.fsync(handle)
            assert facts.bytes < 21_000
        assert bytes(await volume.read(handle, 149 * MIB, 10)) == b"149"
        await volume.release(handle)
    world.check()


async def test_an_access_list_follows_the_mode_of_a_file_that_is_written() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        ino = (await volume.mknod(ROOT_INO, b"f", 0o100600, 0, 0, 0)).ino
        perms = {1: 6, 2: 6, 4: 4, 16: 6, 32: 0}
        entries = [api.acl.Entry(tag, perm, 7 if tag == 2 else 0xFFFFFFFF) for tag, perm in perms.items()]
        await volume.setxattr(ino, api.acl.ACCESS, api.acl.encode(entries))
        handle = await volume.open(ino, os.O_RDWR)
        await volume.getxattr(ino, api.acl.ACCESS)
        await volume.write(handle, 0, b"x")
        await volume.setattr(ino, mode=0o715)
        found = api.acl.decode(await volume.getxattr(ino, api.acl.ACCESS))
        assert [entry.perm for entry in found] == [7, 6, 4, 1, 5]
        await volume.release(handle)
    world.check()


async def test_fsync_waits_for_what_concerns_the_file_and_for_no_more() -> None:
    """Who unpacks many files syncs one, renames it, syncs the next: that waits for no renaming."""
    world = World(alone=True)

    def known(parent: int, name: bytes) -> bool:
        (result,) = world.machine.query([api.Lookup(parent, name)])
        return isinstance(result, api.AttrResult)

    async with world.mount() as volume:
        directory = (await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        handles = []
        for name in NAMES:
            handle, _ = await volume.create(directory, name, 0o644, os.O_RDWR, 0, 0)
            await volume.write(handle, 0, name)
            handles.append(handle)
        await volume.fsync(handles[-1])
        assert all(known(directory, name) for name in NAMES), "what was done before the last change of it is there"

        await volume.rename(directory, b"a", directory, b"A")
        await volume.fsync(handles[1])
        assert known(directory, b"a"), "nothing of the file has changed since: nobody had to wait"
        await volume.fsync(handles[0])
        assert known(directory, b"A"), "its name survives"

        await volume.rename(ROOT_INO, b"d", ROOT_INO, b"e")
        await volume.fsync(handles[1])
        assert known(ROOT_INO, b"e"), "the name of what it is in is part of its name"
        for handle in handles:
            await volume.release(handle)
    world.check()


async def test_what_is_written_to_an_emptied_file_comes_after_that_for_who_syncs_all() -> None:
    """Or it would be emptied of it."""
    world = World(alone=True)
    async with world.mount() as volume:
        directory = await own_directory(volume)
        handle, attr = await volume.create(directory, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"old")
        await volume.syncfs()
        await volume.mknod(directory, b"second", 0o100644, 0, 0, 0)
        changed, channel = trio.Event(), volume._session.journal._channel
        bring = channel.bring

        async def slowly(*batch: Any) -> Any:
            results = await bring(*batch)
            await changed.wait()
            return results

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(channel, "bring", slowly)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(volume.syncfs)
                await trio.sleep(0.1)
                await volume.setattr(attr.ino, size=0)
                await volume.write(handle, 0, b"new")
                volume._session.journal.delay_s = 1.0
                changed.set()
        await volume.syncfs()
        assert await contents(volume, attr.ino) == b"new"
        await volume.release(handle)
    world.check()


async def test_who_waits_for_what_the_service_has_no_room_for_is_told_so(autojump_clock: object) -> None:
    """Not ETIMEDOUT after the whole deadline, each time; and what was changed arrives when there is room."""
    world = World(alone=True)
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.fsync(handle)
        full = always(api.Submit, Code.MEMBER_FULL)
        world.member.before.append(full)
        await volume.write(handle, 0, b"data")
        for patience_s in 5, 0.1, 0.1:
            began = trio.current_time()
            with pytest.raises(FsError) as raised:
                await volume.fsync(handle)
            assert raised.value.code is Code.MEMBER_FULL and trio.current_time() - began < patience_s
        assert (await volume.statfs()).files == 2
        world.member.before.remove(full)
        await trio.sleep(1)
        await volume.fsync(handle)
        await volume.release(handle)
        assert await contents(volume, attr.ino) == b"data"
    world.check()


@pytest.mark.parametrize("told", [True, False], ids=["when asked for", "not even then"])
async def test_an_append_comes_before_what_is_done_later_though_the_end_of_the_file_is_not_known(
    told: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        home = await own_directory(volume)
        handle, attr = await volume.create(home, b"log", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, b"first ")
        await volume.fsync(handle)
        volume._session.leases.facts.drop(attr.ino)
        if not told:
            monkeypatch.setattr(volume._closing, "size", lambda ino: None)
        for word in (b"second ", b"third"):
            await volume.write(handle, 0, word, flags=os.O_WRONLY | os.O_APPEND)
        await volume.mknod(home, b"later", 0o100644, 0, 0, 0)
        before = len(world.member.requests)
        await volume.syncfs()
        entries = [request.ops for request in world.member.requests[before:] if isinstance(request, api.Submit)]
        assert any(isinstance(op, api.Make) for op in entries[-1]), "nothing comes after it"
        assert len(entries) == 1 or not told
        assert await contents(volume, attr.ino) == b"first second third"


@pytest.mark.parametrize("replaced", [False, True], ids=["removed", "replaced"])
async def test_a_file_that_is_gone_does_not_deny_its_extended_attributes(replaced: bool) -> None:
    """Who looked its name up a moment before still asks by number. After ESTALE Linux looks it up again."""
    async with World(alone=True).mount() as volume:
        parent = await own_directory(volume)
        for name in (b"new", b"old"):
            handle, attr = await volume.create(parent, name, 0o644, os.O_RDWR, 0, 0)
            await volume.release(handle)
            await volume.setxattr(attr.ino, b"user.a", b"1")
        await (volume.rename(parent, b"new", parent, b"old", 0) if replaced else volume.unlink(parent, b"old"))
        for ask in (lambda: volume.getxattr(attr.ino, b"user.a"), lambda: volume.listxattr(attr.ino)):
            with pytest.raises(FsError) as raised:
                await ask()
            assert raised.value.code is Code.STALE


async def test_a_sticky_directory_protects_also_what_is_decided_here(autojump_clock: object) -> None:
    async with World(alone=True).mount() as volume:
        sticky = (await volume.mkdir(await own_directory(volume), b"tmp", 0o1777, 0, 0)).ino
        for name, uid in ((b"mine", 5), (b"theirs", 6)):
            await volume.mknod(sticky, name, 0o100644, 0, uid, 0)
        for change in (
            lambda: volume.unlink(sticky, b"theirs", owners=(5,)),
            lambda: volume.rename(sticky, b"theirs", sticky, b"new", owners=(5,)),
            lambda: volume.rename(sticky, b"mine", sticky, b"theirs", owners=(5,)),
        ):
            with pytest.raises(FsError) as refused:
                await change()
            assert refused.value.code is Code.PERMISSION
        done = volume._local.done
        await volume.unlink(sticky, b"mine", owners=(5,))
        assert volume._local.done == done + 1
