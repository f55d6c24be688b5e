"""Plain answers against those of the handlers: twins over one volume are asked the same, and must stay alike."""

from __future__ import annotations

import os
import random
import stat
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pyfuse3
import pytest
import trio
import trio.testing
from msgspec.structs import asdict, replace

from fusefs.client.handles import Handle
from fusefs.client.volume import Volume
from fusefs.mount.attributes import entry_of, missing_entry
from fusefs.mount.caching import KernelCache
from fusefs.mount.crossing import Crossings
from fusefs.mount.endured import LONG_S
from fusefs.mount.handlers.base import QUIET
from fusefs.mount.incapable import Incapable
from fusefs.mount.operations import Operations
from metadata import acl, api
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO
from tests.harness import LONG, seed
from tests.seeded import run_seeded
from tests.unit.client.world import Gate, World, own_directory
from tests.unit.state.test_acl import value

from .test_incapable import Table
from .test_lazy import mounted
from .test_operations import CTX, FakeDropper

NAMES = (b"a", b"b", b"link", b"directory", b"missing", b".", b"..", b"n" * 256)
XATTRS = (None, b"user.x", b"user.", b"other", acl.ACCESS)
FIELDS = ("st_ino", "st_mode", "st_nlink", "st_size", "st_mtime_ns", "st_ctime_ns", "attr_timeout", "entry_timeout")
MODES = (os.O_RDONLY, os.O_WRONLY, os.O_RDWR)
STEPS = 300


def fields(entry: pyfuse3.EntryAttributes) -> list[float]:
    return [getattr(entry, field) for field in FIELDS]


class Twin:
    """Asks for plain answers first, as the extension does, where it has a ``Counter`` for them."""

    def __init__(self, volume: Volume, plain: Counter[str] | None) -> None:
        self.plain, self.dropper, self.table = plain, FakeDropper(), Table()
        self.notified: list[object] = []
        self.operations = one = Operations(volume, self.dropper, Crossings(trio.current_time))
        notifier = mock.Mock(forget_attributes=lambda inos: [])
        self.cache = one.cache = KernelCache(
            volume.leased, one.kernel, notifier, trio.current_time, one.busy, mapped=one.mappable
        )
        one.void, one.of_reader, one.extend = self.notified.append, bool, mock.Mock()
        one.incapable = Incapable(self.table, volume.leased.lacks_s)
        one._lengthening = self.lengthening = mock.AsyncMock()
        self.cache._tidy = mock.Mock()  # when what is over goes is of no account
        if plain is None:
            self.cache.plain_entries = lambda parent, page: ({}, 0.0, 0.0)

    async def lookup(self, parent: int, name: bytes, ctx: Any) -> object:
        if self.plain is not None and (told := self.operations.plain_lookup(parent, name, ctx.pid)):
            attr, attr_s, name_s = told
            self.plain["found" if attr else "missing"] += 1
            if attr is None:
                return fields(missing_entry(name_s)) if name_s else FsError(Code.NOT_FOUND).errno
            return fields(entry_of(attr, attr_s, name_s))
        return fields(await self.operations.lookup(parent, name, ctx))

    async def stat(self, ino: int, ctx: Any) -> object:
        if self.plain is not None and (told := self.operations.plain_stat(ino, ctx.pid)):
            self.plain["stat"] += 1
            return fields(entry_of(*told))
        return fields(await self.operations.getattr(ino, ctx))

    async def xattr(self, ino: int, name: bytes | None, ctx: Any) -> object:
        if self.plain is not None and self.operations.plain_xattr(ino, name, ctx.pid):
            self.plain["xattr"] += 1
            return FsError(Code.NO_ATTRIBUTE).errno if name else []
        return await (self.operations.getxattr(ino, name, ctx) if name else self.operations.listxattr(ino, ctx))

    async def listing(self, ino: int, ctx: Any) -> object:
        entries = []

        def reply(token: object, name: bytes, entry: pyfuse3.EntryAttributes, position: int) -> bool:
            entries.append((name, fields(entry), position))
            return True

        fh = await self.operations.opendir(ino, ctx)
        with mock.patch("pyfuse3.readdir_reply", reply):
            await self.operations.readdir(fh, 0, None)
        await self.operations.releasedir(fh)
        return entries

    async def answer(self, question: str, *arguments: Any) -> object:
        try:
            return await getattr(self, question)(*arguments)
        except pyfuse3.FUSEError as error:
            return error.errno

    def state(self) -> dict[str, object]:
        """All that a recall or a later answer depends on; what was ``listed`` only spares work."""
        one, names = self.operations, self.cache.names
        return {
            "known": {ino: asdict(known) | {"listed": 0, "listed_s": 0} for ino, known in one.kernel._inodes.items()},
            "attrs": dict(self.cache._attrs),
            "names": [(told.names, set(told.places), told.ends_s) for told in names._told._generations],
            "arriving": (names._arriving._sent, names._lookers._sent, names._listed, names._asked),
            "notified": (self.notified, self.dropper.now, self.dropper.soon, self.lengthening.extend.call_count),
            "others": (one.whereabouts._inos, one.kernel.acls_told),
            "profile": {name: (row.count, row.errors) for name, row in one.profile.operations.items()},
        }


class Scene:
    """One directory. What is changed past the twins is to them what another mount has changed."""

    def __init__(self, rng: random.Random, volume: Volume, twins: list[Twin], top: int, files: list[int]) -> None:
        self.rng, self.volume, self.twins, self.top, self.files = rng, volume, twins, top, files
        self.open: list[Handle] = []

    async def ask(self) -> None:
        rng, ino = self.rng, self.rng.choice([self.top, *self.files])
        question = rng.choice([
            ("lookup", self.top, rng.choice(NAMES)), ("lookup", self.top, rng.choice(NAMES[:3])), ("stat", ino),
            ("xattr", ino, rng.choice(XATTRS)), ("listing", self.top),
        ])  # fmt: skip
        ctx = SimpleNamespace(uid=0, gid=0, pid=rng.choice((7, 8)))
        first, second = [await twin.answer(*question, ctx) for twin in self.twins]
        assert first == second, question
        assert self.twins[0].state() == self.twins[1].state(), question

    async def change(self) -> None:
        volume, ino, number = self.volume, self.rng.choice(self.files), self.rng.randrange(3)
        with suppress(FsError):
            await self.rng.choice([
                lambda: volume.setattr(ino, mode=0o640 + number),
                lambda: volume.setattr(ino, mtime_ns=number),
                lambda: volume.setattr(ino, size=number, mtime_ns=0),
                lambda: volume.setxattr(ino, acl.ACCESS, value(6, number, 4, 4, 0)),
                lambda: self.rewrite(ino),
                lambda: volume.removexattr(ino, acl.ACCESS),
                lambda: volume.link(ino, self.top, b"link"),
                lambda: volume.unlink(self.top, b"link"),
                lambda: trio.sleep(self.rng.choice((0.125, 1, 11))),
            ])()  # fmt: skip

    async def rewrite(self, ino: int) -> None:
        """Other data, with the same size and time."""
        before = await self.volume.getattr(ino)
        await self.volume.setattr(ino, size=0)
        await self.volume.setattr(ino, size=before.size, mtime_ns=before.mtime_ns)

    async def use(self) -> None:
        if self.open and self.rng.random() < 0.7:
            handle = self.open.pop()
            for twin in self.twins:
                twin.operations.mappable.released(handle)
            await self.volume.release(handle)
            return
        handle = await self.volume.open(self.rng.choice(self.files), self.rng.choice(MODES))
        self.open.append(handle)
        for twin in self.twins:
            twin.operations.kernel.opened(handle.ino)
            twin.operations.mappable.opened(handle, 7)
        if handle.flags and self.rng.random() < 0.5:
            await self.volume.write(handle, self.rng.randrange(4), b"x")

    async def disturb(self) -> None:
        ino = self.rng.choice(self.files)
        happen = self.rng.choice([
            lambda twin: twin.operations.kernel.doubt((ino,)),
            lambda twin: twin.operations.kernel.forget([(ino, STEPS)]),
            lambda twin: twin.operations.kernel.unlinked(ino, True),
            lambda twin: twin.operations.kernel.grown(ino, 5),
            lambda twin: twin.operations.kernel.sizes(ino).shorter(0),
            lambda twin: twin.operations.kernel.acl_told(ino, found=True),
            lambda twin: twin.cache._note((ino,)),
            lambda twin: twin.cache._note((self.top,)),
        ])  # fmt: skip
        for twin in self.twins:
            happen(twin)
        await trio.sleep(self.rng.choice((0, 0.5)))


async def play(number: int, plain: Counter[str]) -> None:
    rng = random.Random(number)
    async with World(alone=True).mount() as volume:
        top = await own_directory(volume)
        await volume.mkdir(top, b"directory", 0o755, 0, 0)
        files = [(await volume.mknod(top, name, stat.S_IFREG | 0o640, 0, 0, 0)).ino for name in NAMES[:2]]
        scene = Scene(rng, volume, [Twin(volume, plain), Twin(volume, None)], top, files)
        for step in rng.choices((scene.ask, scene.change, scene.use, scene.disturb), (6, 2, 1, 1), k=STEPS):
            await step()
            await trio.testing.wait_all_tasks_blocked()


def test_plain_answers_are_those_of_the_handlers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fusefs.mount.sources.renames", mock.AsyncMock(return_value=None))  # its threads are none
    first, plain = seed("plain"), Counter[str]()
    for number in range(first, first + (1000 if LONG else 30)):
        run_seeded(number, play, number, plain)
    assert min(plain[kind] for kind in ("found", "missing", "stat", "xattr")) > 10


@pytest.mark.parametrize("why", ["found again", "deadline", "leases over", "committed since", "no cache"])
async def test_what_else_is_left_to_the_handler(why: str) -> None:
    async with mounted(World(alone=True)) as (operations, _, ino):
        assert operations.plain_lookup(ROOT_INO, b"f", 1) is not None
        if why == "found again":
            operations.reopening.stale(1)
        elif why == "deadline":
            queues = operations.complaints.queues
            queues.turn(ROOT_INO, 2, came_s := queues.now_s() - LONG_S)
            queues.note(ROOT_INO, 2, came_s, FsError(Code.TIMEOUT))
        elif why == "leases over":
            operations.volume._session.leases.until_s = operations.volume._session.now_s()
        elif why == "committed since":
            operations.volume._files._newest[ino] = replace(await operations.volume.getattr(ino), version=1 << 20)
        else:
            operations.cache = None
        assert operations.plain_lookup(ROOT_INO, b"f", 1) is None


async def test_the_dots_are_found_in_a_directory_whose_names_are_all_known() -> None:
    """open_by_handle_at(2) has the kernel ask for them."""
    async with World(alone=True).mount() as volume:
        top = await own_directory(volume)
        assert [(await volume.lookup(top, name)).ino for name in (b".", b"..")] == [top, ROOT_INO]


@pytest.mark.parametrize("name_only", [0, 1 << 40], ids=["attributes", "bare"])
@pytest.mark.parametrize("plain", [None, Counter[str]()], ids=["handlers", "plain"])
async def test_a_page_is_not_believed_from_a_name_on_that_is_being_looked_up(
    plain: Counter[str] | None, name_only: int, autojump_clock: object
) -> None:
    """The kernel takes that part when the look-up is answered, which may be after a recall."""
    world, ctx = World(alone=True), SimpleNamespace(pid=0, uid=0, gid=0)
    async with world.mount() as volume:
        top = (await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        for name in (b"a", b"b", b"c"):
            await volume.mknod(top, name, stat.S_IFREG | 0o644, 0, 0, 0)

    async def believed() -> list[bytes]:
        entries = {name: dict(zip(FIELDS, entry)) for name, entry, _ in await twin.answer("listing", top, ctx)}
        assert list(entries) == [b".", b"..", b"a", b"b", b"c"]
        told = {name: entry for name, entry in entries.items() if entry["st_mtime_ns"]}  # the others are bare
        return [name for name, entry in told.items() if entry["attr_timeout"] or entry["entry_timeout"]]

    async with world.mount() as volume:
        twin = Twin(volume, plain)
        twin.operations.name_only = name_only
        slow = Gate(lambda request: isinstance(request, api.Read) and not slow.reached.is_set())
        world.member.before.append(slow)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(twin.operations.lookup, top, b"b", ctx)
            await slow.reached.wait()
            meanwhile = await believed()
            slow.opened.set()
        assert meanwhile == [b"a"] and b"c" in await believed()


@pytest.mark.parametrize("answered", [False, True])
async def test_no_list_is_taken_for_forgotten_that_the_extension_has_denied_meanwhile(answered: bool) -> None:
    """The kernel forgets lists before it asks for attributes, and keeps what it is told of them while it waits."""
    async with mounted(World(alone=True)) as (operations, _, ino):
        volume, counts = operations.volume, dict.fromkeys(QUIET, 0)
        operations.quiet_answers, real = lambda: tuple(counts.values()), volume.getattr

        async def late(ino: int) -> api.Attr:
            counts["getxattr"] += answered
            await volume.setxattr(ino, acl.ACCESS, value(6, 0, 4, 4, 0))  # to the kernel, another mount does this
            return await real(ino)

        with mock.patch.object(volume, "getattr", late):
            entry = await operations.getattr(ino, CTX)
        assert operations.kernel.acls_lag(await real(ino)) == answered == (not entry.attr_timeout)
