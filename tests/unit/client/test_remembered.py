"""Three mounts do all kinds of things to few inodes, while recalls and answers get lost, leaders change and memory is
short. Whenever that has calmed down, each fact that a mount remembers is true and covered by a lease: also those that
no program happens to ask for."""

from __future__ import annotations

import itertools
import os
import random
import stat
from contextlib import suppress
from typing import Any

import pytest
import trio

from fusefs.client.facts import Record, extents_in
from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from metadata import api
from metadata.state import query
from metadata.state.recent import Recent
from node.wire.errors import Code, FsError
from node.wire.limits import SESSION_LEASE_S
from node.wire.types import ROOT_INO
from tests.harness import LONG
from tests.seeded import run_seeded

from .test_acls import some_acl
from .test_leases import Link, Truth

ROUNDS = 15
XATTR = b"user.a"
OF_BYTES = "write append punch copy read".split()
OF_XATTRS = "setxattr getxattr setacl handdown".split()
ACTS = "make make mkdir unlink rmdir rename link look list chmod cut".split() + OF_XATTRS + OF_BYTES


class Programs:
    """Of one schedule, which has its own few names and its own favourite acts."""

    def __init__(self, rng: random.Random, *, fenced: bool) -> None:
        self.fenced = fenced  # mounts may be, and then lose what they have not brought
        self._open: dict[Volume, Handle] = {}
        self._rng = rng
        self._names = [b"%d" % number for number in range(rng.choice((1, 2, 4, 12)))]
        self._acts = ["make", "look", *rng.sample(ACTS, rng.randint(2, len(ACTS)))]
        self._directories = [ROOT_INO]
        self._patience_s = rng.choice((0.5, 1e6, 1e6))  # of what is given up nobody knows whether it was done

    async def work(self, volume: Volume) -> None:
        for _ in range(self._rng.randint(1, 5)):
            try:
                with trio.move_on_after(self._rng.random() * self._patience_s):
                    await self._act(volume, self._rng.choice(self._acts))
            except FsError as error:
                assert error.code < Code.IO or error.code is Code.TIMEOUT or self.fenced, error

    def _place(self) -> tuple[int, bytes]:
        return self._rng.choice([ROOT_INO, *self._directories[-2:]]), self._rng.choice(self._names)

    async def _act(self, volume: Volume, act: str) -> None:
        place = self._place()
        if self._rng.random() < 0.5:
            await volume.getattr(place[0])
        match act:
            case "make":
                await volume.mknod(*place, 0o100644, 0, 0, 0)
            case "mkdir":
                self._directories.append((await volume.mkdir(*place, 0o755, 0, 0)).ino)
            case "unlink" | "rmdir":
                await getattr(volume, act)(*place)
            case "rename":
                await volume.rename(*place, *self._place(), self._rng.choice((0, 0, api.RENAME_EXCHANGE)))
            case "handdown":
                await volume.setxattr(place[0], api.acl.DEFAULT, some_acl(self._rng), 0)
            case "list":
                await volume.readdir(volume.opendir(place[0]), 0, plus=self._rng.random() < 0.5)
            case _ if act in OF_BYTES:
                await self._use(volume, act, place)
            case _:
                await self._act_on(volume, act, await volume.lookup(*place))

    async def _act_on(self, volume: Volume, act: str, attr: api.Attr) -> None:
        match act:
            case "link":
                await volume.link(attr.ino, *self._place())
            case "chmod":
                await volume.setattr(attr.ino, mode=self._rng.randrange(0o1000))
            case "setxattr":
                await volume.setxattr(attr.ino, XATTR, self._rng.randbytes(4), 0)
            case "setacl":
                await volume.setxattr(attr.ino, api.acl.ACCESS, some_acl(self._rng), 0)
            case "getxattr":
                await volume.getxattr(attr.ino, XATTR)
            case "cut" if stat.S_ISREG(attr.mode):
                await volume.setattr(attr.ino, size=self._rng.randrange(30))

    async def _use(self, volume: Volume, act: str, place: tuple[int, bytes]) -> None:
        """Do something to the bytes of a file, or of the one that was left open before."""
        rng = self._rng
        handles = [(await volume.create(*place, 0o644, os.O_RDWR, 0, 0))[0]]
        if volume in self._open:
            handles.insert(rng.randrange(2), self._open.pop(volume))
        try:
            if act == "read":
                await volume.read(handles[0], 0, 4096)
            elif act == "punch":
                await volume.allocate(handles[0], KEEP_SIZE | PUNCH_HOLE, rng.randrange(30), 5)
            elif act == "copy":
                await volume.copy(handles[-1], 0, handles[0], rng.choice((0, 20)), 20)
            else:
                flags = os.O_APPEND if act == "append" else 0
                await volume.write(handles[0], 0 if flags else rng.randrange(30), rng.randbytes(9), flags=flags)
            if rng.random() < 0.5 and volume not in self._open:
                self._open[volume] = handles.pop(0)
            for handle in handles:
                await volume.flush(handle)
        finally:
            with trio.CancelScope(shield=True):
                for handle in handles:
                    await volume.release(handle)


def compare(truth: Truth, volume: Volume) -> None:
    session, table = volume._session, truth.leasing.table
    leases, facts = session.leases, session.leases.facts
    assert facts.bytes == sum(record.weight for record in facts._records.values())
    for ino, mode in facts._types.items():
        (found,) = truth.world.machine.query([api.GetAttr(ino)])
        assert not isinstance(found, api.AttrResult) or stat.S_IFMT(found.attr.mode) == stat.S_IFMT(mode), ino
    if not leases.held(session.now_s()) or leases.term != table.term:
        return
    for ino, record in facts._records.items():
        if ino > 0 and ino not in leases.changing:
            compare_record(truth, ino, record)
            assert table.holds(session.id, ino) or not (record.attr or record.names), f"no lease on {ino}"
            assert table._exclusive.get(ino) == session.id or not record.exclusive, f"{ino} is not its own"


def compare_record(truth: Truth, ino: int, record: Record) -> None:
    results: Any = truth.world.machine.query(
        [api.GetAttr(ino), api.ReadDir(ino, b"", 100), api.GetExtents(ino, 0, 1 << 20)]
    )
    found, page, data = results
    if isinstance(found, api.Failed):
        assert record.attr is None or not record.attr.nlink, f"{ino} is gone"
        return
    assert record.attr in (None, found.attr), (record.attr, found.attr)
    for name in (XATTR, *api.acl.FLAGS) if record.xattrs_complete else record.xattrs:
        (xattr,) = truth.world.machine.query([api.GetXattr(ino, name)])
        assert record.xattrs.get(name) == getattr(xattr, "value", None), (ino, name)
    names = {entry.name: entry.ino for entry in getattr(page, "entries", ())}
    for name in [*record.names, *(names if record.complete else ())]:
        assert record.names.get(name, 0) == names.get(name, 0), (ino, name)
    if (layout := record.layout) is not None and layout.data_version == found.attr.data_version:
        assert list(layout.extents) == extents_in(data.extents, layout.start, layout.end), ino


async def calm_down(truth: Truth, volumes: list[Volume]) -> None:
    for volume in volumes:
        with suppress(FsError):  # what was lost is counted
            await volume.syncfs()
        await volume._session.renew()
    sessions = [volume._session for volume in volumes]
    debts = truth.leasing.table.debts
    while debts.recalls or truth.node.proposals or any(one._window or one.journal for one in sessions):
        await trio.sleep(0.1)


async def look_after(truth: Truth) -> None:
    while True:
        await trio.sleep(0.2)
        truth.leasing.look_after()


async def cut_off(link: Link, after_s: float, for_s: float) -> None:
    await trio.sleep(after_s)
    link.connected = False
    await trio.sleep(for_s)
    link.connected = True


async def play(seed: int) -> None:
    rng = random.Random(seed)
    async with trio.open_nursery() as nursery:
        truth = Truth(rng, nursery, rng.choice((0.0, 0.0, 0.03)))
        truth.check_journal = lambda outcome: None
        truth.links.append(Link(truth, 2))
        nursery.start_soon(look_after, truth)
        spared, loss = itertools.cycle((False, False, True)), rng.choice((0.0, 0.4))  # none is lost for ever
        truth.lose_recall = lambda: not next(spared) and rng.random() < loss
        away_s = rng.choice((0, 0, 3, 40))
        programs = Programs(rng, fenced=away_s > SESSION_LEASE_S)
        volumes = [await link.mount(ClientOptions()) for link in truth.links]
        volumes[0]._session.leases.facts.bytes_max = rng.choice((6000, 1 << 20))
        for _ in range(ROUNDS):
            async with trio.open_nursery() as workers:
                for volume in rng.choices(volumes, k=rng.randint(1, 4)):
                    workers.start_soon(programs.work, volume)
                if rng.random() < 0.1:
                    await trio.sleep(rng.random() / 4)
                    truth.elect()
                if away_s and rng.random() < 0.2:
                    await cut_off(rng.choice(truth.links), rng.random() / 4, rng.random() * away_s)
            with trio.fail_after(300):
                await calm_down(truth, volumes)
            for volume in volumes:
                assert programs.fenced or not volume.times_lost
                compare(truth, volume)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", range(2000 if LONG else 8))
def test_what_is_remembered_is_true(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 4 == 3:
        monkeypatch.setattr(query, "CHANGES_TOLD_MAX", 2)
    run_seeded(seed, play, seed)


def test_a_name_that_is_wrong_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Recent, "last", lambda *_: set())
    with pytest.RaisesGroup(AssertionError):
        for seed in range(40):
            run_seeded(seed, play, seed)
