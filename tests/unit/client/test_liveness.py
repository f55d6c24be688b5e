"""Several mounts do everything to the same two files at once, or to new ones while others look, and nobody is cut off:
then nothing takes long.

Whoever waits in a circle is let go by a deadline after half a minute, so no other test sees that. Mounts, leases and
the service are the real ones, see ``test_leases``; the kernels take their time to forget, and write pages back then.
"""

from __future__ import annotations

import os
import random
from collections.abc import Awaitable, Callable, Collection
from functools import partial

import pytest
import trio

from fusefs.client import codec
from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from metadata.api import RENAME_EXCHANGE, RENAME_NOREPLACE
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO
from tests.harness import LONG, seed
from tests.seeded import seeds
from tests.sim.troubles import judged

from .test_leases import Link, Truth

SCHEDULES = 600 if LONG else 3
STEPS = 12
TASKS = 3  # of each mount
PATIENCE_S = 8.0  # several elections may come one after the other
LISTING_S = 16.0  # of a dozen makers' files: slow kernels give each back, and it is asked again when a recall meets it
NAMES = (b"f", b"g", b"h", b"i")
FLAGS = (0, RENAME_NOREPLACE, RENAME_EXCHANGE)

# Which may well happen where others work on the same
EXPECTED = {Code.NOT_FOUND, Code.EXISTS, Code.STALE, Code.LOCKED, Code.NOT_SUPPORTED}


class Kernel:
    """Forgets after a while; then pages come back that programs have changed."""

    def __init__(self, rng: random.Random, ino: int, write_back: Callable[[], Awaitable[object]]) -> None:
        self._rng = rng
        self._ino = ino
        self._write_back = write_back

    async def forget(self, inos: Collection[int]) -> None:
        await trio.sleep(self._rng.choice((0.0, 0.001, 0.05, 0.3)))
        if self._ino in inos and self._rng.random() < 0.5:
            await self._write_back()

    async def forget_all(self) -> None:
        await self.forget((self._ino,))

    def yields(self, ino: int) -> bool:
        return self._rng.random() < 0.5

    def expire(self, inos: Collection[int], names: Collection[tuple[int, bytes]] = ()) -> bool:
        return self._rng.random() < 0.5


class Program:
    """Does one thing after the other. Those of one ``habit`` do the same few, so that these meet often."""

    def __init__(self, rng: random.Random, volume: Volume, directory: int, number: int, habit: int) -> None:
        self.rng, self.volume, self.directory, self.number = rng, volume, directory, number
        self.appender: Handle
        self.handles: list[Handle] = []
        self.acts: list[Callable[[Handle], Awaitable[object]]] = [
            lambda file: volume.write(file, rng.choice((0, 5000, 1 << 20)), rng.randbytes(rng.choice((10, 5000)))),
            lambda file: volume.write(file, rng.choice((0, 4096)), rng.randbytes(4096), paged=True),
            lambda _: volume.write(self.appender, 0, b"appended"),
            lambda file: volume.read(file, 0, 8192, held=rng.random() < 0.5),
            lambda file: volume.setattr(file.ino, size=rng.choice((0, 10, 6000)), handle=file),
            lambda file: volume.setattr(file.ino, mode=rng.choice((0o600, 0o640))),
            lambda file: volume.allocate(file, 3, rng.choice((0, 100)), 5000),
            lambda _: volume.copy(self.handles[0], 0, self.handles[1], 0, 4096),
            lambda file: volume.getattr(file.ino),
            lambda file: volume.fsync(file),
            lambda file: volume.flush(file, number),
            lambda _: volume.syncfs(),
            lambda _: volume.readdir(volume.opendir(directory), 0),
            lambda _: volume.rename(directory, self.name, directory, self.name, rng.choice(FLAGS)),
            lambda file: volume.link(file.ino, directory, self.name),
            lambda _: volume.unlink(directory, self.name),
            self.lock,
            self.reopen,
        ]
        chosen = random.Random(habit)
        self.acts = [chosen.choice(self.acts[:7]), *chosen.sample(self.acts, chosen.choice((3, 5, len(self.acts))))]

    @property
    def name(self) -> bytes:
        return self.rng.choice(NAMES)

    async def lock(self, file: Handle) -> None:
        locking, owner = self.volume.locking, self.number
        await locking.lock(file, owner, flock=False, low=0, high=END, exclusive=True, pid=1, wait=None)
        await locking.unlock(file, owner, flock=False, low=0, high=END)

    async def reopen(self, file: Handle) -> None:
        flags = os.O_RDWR | self.rng.choice((0, os.O_TRUNC))
        self.handles[self.handles.index(file)] = await self.volume.open(file.ino, flags)
        await self.volume.release(file)

    async def run(self, inos: Collection[int]) -> None:
        self.handles = [await self.volume.open(ino, os.O_RDWR) for ino in inos]
        self.appender = await self.volume.open(self.handles[1].ino, os.O_RDWR | os.O_APPEND)
        for _ in range(STEPS):
            await self.step()

    async def step(self) -> None:
        await trio.sleep(self.rng.expovariate(self.rng.choice((1.0, 30.0))))
        await soon(self.rng.choice(self.acts)(self.rng.choice(self.handles)))


class Maker(Program):
    """Makes a file, closes it, and goes on with it at once: its lease is just being given back then."""

    async def step(self) -> None:
        rng, volume, name = self.rng, self.volume, b"%d" % self.number
        await soon(volume.readdir(volume.opendir(self.directory), 0), LISTING_S)
        await trio.sleep(rng.choice((0.0, 0.05, 0.5)))
        await soon(volume.unlink(self.directory, name))
        self.handles[0], _ = await volume.create(self.directory, name, 0o600, os.O_RDWR, 0, 0)
        await volume.write(self.handles[0], 0, b"content")
        await soon(volume.flush(self.handles[0], self.number))
        async with trio.open_nursery() as threads:
            for act in rng.choices([act for act in self.acts if act != self.reopen], k=3):
                await trio.sleep(rng.choice((0.0, 0.001, 0.03)))
                threads.start_soon(soon, act(self.handles[0]))
        await soon(volume.release(self.handles[0]))


async def soon(call: Awaitable[object], patience_s: float = PATIENCE_S) -> None:
    begin = trio.current_time()
    try:
        await call
    except FsError as error:
        assert error.code in EXPECTED, error
    assert trio.current_time() - begin < patience_s


async def play(schedule: int, kind: type[Program], elections: bool) -> float:
    """Return how long it took."""
    rng = random.Random(schedule)
    async with trio.open_nursery() as nursery:
        truth = Truth(rng, nursery, rng.choice((0.0, 0.02)))
        truth.links += [Link(truth, number) for number in range(2, rng.choice((2, 3, 4)))]
        volumes: list[Volume] = []
        for link in truth.links:
            volume = await link.mount(ClientOptions(flush_after_s=rng.choice((0.3, 5.0))))
            volume._session.journal.delay_s = rng.choice((0.001, 0.5, 5.0))
            volumes.append(volume)
        directory = (await volumes[0].mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        inos = [(await volumes[0].mknod(directory, name, 0o100600, 0, 0, 0)).ino for name in NAMES[:2]]
        await volumes[0].syncfs()  # no other mount could know their numbers sooner
        for volume in volumes:
            mapped = await volume.open(inos[0], os.O_RDWR)
            volume.caches(Kernel(rng, inos[0], partial(volume.write, mapped, 100, b"of a page", paged=True)))

        async def elect() -> None:
            while True:
                await trio.sleep(rng.expovariate(0.15))
                truth.elect()

        if elections:
            nursery.start_soon(elect)
        async with trio.open_nursery() as programs:
            for number, volume in enumerate(volumes * TASKS, 1):
                programs.start_soon(kind(rng, volume, directory, number, schedule).run, inos)
        nursery.cancel_scope.cancel()
    return trio.current_time()


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("elections", [False, True])
@pytest.mark.parametrize("kind", [Program, Maker])
def test_nobody_waits_in_a_circle(kind: type[Program], elections: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec, "THREAD_BYTES_MIN", 1 << 30)  # the clock would jump ahead of a thread
    first = seed("liveness") if LONG or os.environ.get("SEED") else 0
    for schedule in seeds(first, SCHEDULES if kind is Program else max(1, SCHEDULES // 6)):
        print(f"this schedule alone: SEED={schedule}")
        judged(schedule, play, schedule, kind, elections)


def test_a_schedule_is_its_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is not where a mount goes through a set of objects, whose order follows from their addresses."""
    monkeypatch.setattr(codec, "THREAD_BYTES_MIN", 1 << 30)
    schedule = 3260529154
    assert len({judged(schedule, play, schedule, Maker, True) for _ in range(3)}) == 1
