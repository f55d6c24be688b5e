"""A mount that is out of reach for a while loses nothing, and holds nobody up, where all keep to trees of their own."""

from __future__ import annotations

import os
import random
import stat
from collections import Counter
from unittest import mock

import trio

from fusefs.client import codec
from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from metadata.state.command import CommandKind, Reclaim, encode_command
from metadata.state.machine import Outcome
from node.wire.errors import Code, FsError
from node.wire.limits import MIB, SESSION_LEASE_S
from node.wire.types import ROOT_INO
from tests.harness import LONG
from tests.seeded import play_schedules, run_seeded
from tests.unit.client.test_leases import Link, Truth

NAMES = [b"%d" % number for number in range(5)]
REFUSALS = Code.NOT_FOUND, Code.EXISTS, Code.IS_DIRECTORY, Code.NOT_DIRECTORY, Code.NOT_EMPTY, Code.INVALID, Code.LOCKED
STALL_S = 0.4 * SESSION_LEASE_S


class Leader(Truth):
    """With its duties, and without a model of the names."""

    def apply(self, data: bytes) -> Outcome:
        outcome = self.world.machine.apply(self.world.machine.applied + 1, 1, data)
        self.leasing.applied(outcome)
        return outcome

    async def tick(self) -> None:
        while True:
            await trio.sleep(0.25)
            self.leasing.look_after()
            if self.world.machine.reclaim_pending():
                self.node.propose(encode_command(CommandKind.RECLAIM, self.world.clock(), Reclaim(4)), lambda *_: None)


class Program:
    """Does anything, below one directory."""

    def __init__(self, rng: random.Random, volume: Volume, top: int) -> None:
        self.rng, self.volume, self.directories = rng, volume, [top]
        self.handles: list[Handle] = []
        self.slowest_s = 0.0

    async def run(self, pause_s: float, over: trio.Event) -> None:
        while not over.is_set():
            began_s = trio.current_time()
            try:
                await (self.use if self.handles and self.rng.random() < 0.6 else self.name)()
            except FsError as error:
                assert error.code in REFUSALS or error.code is Code.TIMEOUT, error
            self.slowest_s = max(self.slowest_s, trio.current_time() - began_s)
            await trio.sleep(pause_s * self.rng.random())

    def place(self) -> tuple[int, bytes]:
        return self.rng.choice(self.directories), self.rng.choice(NAMES)

    async def name(self) -> None:
        volume, place, what = self.volume, self.place(), self.rng.randrange(9)
        if what < 3:
            self.handles.append((await volume.create(*place, 0o644, os.O_RDWR, 0, 0))[0])
        elif what == 3:
            await volume.unlink(*place)
        elif what == 4:
            await volume.rename(*place, *self.place())
        elif what == 5:
            await volume.link((await volume.lookup(*place)).ino, *self.place())
        elif what == 6:
            await volume.clone((await volume.lookup(*place)).ino, *self.place())
        elif what == 7:
            self.directories.append((await volume.mkdir(place[0], b"d" + place[1], 0o755, 0, 0)).ino)
        else:
            for directory in self.directories[:8]:
                listing = volume.opendir(directory)
                for name, attr, _ in await volume.readdir(listing, 0):
                    if stat.S_ISREG((await volume.lookup(directory, name)).mode) and attr.size < MIB:
                        await volume.read(handle := await volume.open(attr.ino, os.O_RDONLY), 0, 100)
                        await volume.release(handle)
                volume.releasedir(listing)

    async def use(self) -> None:
        volume, rng, handle, what = self.volume, self.rng, self.rng.choice(self.handles), self.rng.randrange(10)
        if what < 2:
            await volume.write(handle, rng.randrange(2000), rng.randbytes(100))
        elif what == 2:
            for offset in range(0, 20 * MIB, MIB):
                await volume.write(handle, offset, b"x")
        elif what == 3:
            await volume.fsync(handle)
        elif what == 4:
            await volume.setattr(handle.ino, size=rng.choice((0, 10, 2 * MIB)), handle=handle)
        elif what == 5:
            await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, MIB, rng.randint(1, 20) * MIB)
        elif what == 6:
            alone = rng.random() < 0.5
            await volume.locking.lock(handle, 1, flock=False, low=0, high=9, exclusive=alone, pid=7, wait=None)
        elif what == 7:
            await volume.setxattr(handle.ino, b"user.a", rng.randbytes(4))
        else:
            self.handles.remove(handle)
            await volume.flush(handle, 1)
            await volume.release(handle)


async def schedule(rng: random.Random) -> Counter[str]:
    async with trio.open_nursery() as nursery:
        truth, over, away = Leader(rng, nursery, 0.0), trio.Event(), trio.Event()
        truth.links = [Link(truth, number) for number in range(4)]
        truth.leasing.table._max = rng.choice((12, 1000))
        nursery.start_soon(truth.tick)
        volumes = [await link.mount(ClientOptions()) for link in truth.links[:3]]
        tops = [(await one.mkdir(ROOT_INO, name, 0o755, 0, 0)).ino for one, name in zip(volumes, NAMES)]
        for volume in volumes:
            await volume.getattr(ROOT_INO)  # so it is nobody's alone
        absent, busy, _ = [Program(rng, volume, top) for volume, top in zip(volumes, tops)]
        session = volumes[0]._session.id
        async with trio.open_nursery() as programs:
            programs.start_soon(absent.run, rng.choice((0.01, 0.2)), away)
            programs.start_soon(busy.run, 1.0, over)
            await trio.sleep(rng.uniform(2.0, 10.0))
            truth.links[0].connected = False
            away.set()
            back_s = trio.current_time() + rng.uniform(12.0, 50.0)
            await trio.sleep(rng.uniform(0.0, 12.0))
            with trio.fail_after(STALL_S):
                await volumes[1].statfs()
                await truth.links[3].mount(ClientOptions())
                await volumes[2].stop()
            await trio.sleep_until(back_s)
            truth.links[0].connected = True
            over.set()
        assert not truth.leasing.table.counts["fenced"]
        await volumes[0].syncfs()
        assert volumes[0]._session.id == session and busy.slowest_s < STALL_S
        await trio.sleep(SESSION_LEASE_S)
        assert not truth.leasing.table.debts.recalls
        truth.world.check()
        nursery.cancel_scope.cancel()
    return Counter(recalls=truth.leasing.table.counts["recalls"], broken=truth.leasing.table.counts["broken"])


def test_who_is_wanted_by_nobody_is_not_fenced() -> None:
    with mock.patch.object(codec, "THREAD_BYTES_MIN", 1 << 30), mock.patch("metadata.state.data.ERASE_ROWS_MAX", 2):
        play_schedules("absence", 1000 if LONG else 6, lambda seed: run_seeded(seed, schedule, random.Random(seed)))
