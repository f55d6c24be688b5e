"""Programs on two mounts append to one log at the same time, with ``-o writes=close`` too.

With that option appended bytes wait on one mount while the other moves the end, and while the file is given back and
becomes the mount's own again.
"""

from __future__ import annotations

import os
import random
from collections.abc import Sequence
from functools import partial
from itertools import count

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.options import ClientOptions
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from fusefs.client.volume import Volume
from fusefs.client.writeback import WriteBack
from node.wire.errors import Code
from tests.noticing import search
from tests.seeded import play_schedules
from tests.sim import crowds
from tests.sim.checkers import Violation, require
from tests.unit.client.test_giving_back import giving, hold
from tests.unit.client.world import contents, own_directory

NAME = b"log"
HEADER = RECORD = 8  # bytes
OTHER_STEPS = (
    "header", "page", "hole", "close", "sync", "reopen", "read", "copy", "stat", "chmod", "link", "lock", "look", "list"
)


class Log(crowds.Crowd[Volume]):
    """``written``: by each program, the records whose write has returned. ``shown``: those that all have to see."""

    def __init__(self, rng: random.Random, mounts: Sequence[Volume], home: int, ino: int, through: bool) -> None:
        super().__init__(rng, list(mounts))
        self.home, self.ino, self.through = home, ino, through
        self.watched = rng.random() < 0.7
        self.written: list[list[bytes]] = []
        self.shown: set[bytes] = set()
        self._numbers = count()

    async def program(self, volume: Volume) -> None:
        rng, mine = self.rng, list[bytes]()
        self.written.append(mine)
        steps = ["append", "append", "append", "close", "look", *rng.choices(OTHER_STEPS, k=rng.randrange(5))]
        handle = await self._open(volume)
        for step in [*rng.choices(steps, k=40), "close"]:
            if step == "append":
                record = b"<%06d>" % next(self._numbers)
                await volume.write(handle, rng.choice((0, HEADER)), record, flags=os.O_WRONLY | os.O_APPEND)
                mine.append(record)
            elif step in ("close", "sync", "reopen"):
                await (volume.fsync if step == "sync" else volume.flush)(handle)
            else:
                await self._meddle(volume, handle, step, mine)
            if self.through or step in ("close", "sync", "reopen"):
                self.shown.update(mine)
            if step == "reopen":
                await volume.release(handle)
                handle = await self._open(volume)
            await self.pause(rng.choice((0, 0, 1, 1, 10)))
        await volume.release(handle)

    async def _open(self, volume: Volume) -> Handle:
        handle = await volume.open((await volume.lookup(self.home, NAME)).ino, os.O_RDWR)
        handle.file.watched |= self.watched
        return handle

    async def _meddle(self, volume: Volume, handle: Handle, step: str, mine: list[bytes]) -> None:
        known = self.shown.union(mine)
        if step in ("header", "page"):
            await volume.write(handle, 0, b"head", paged=step == "page")
        elif step == "hole":
            await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, HEADER - 2, 1)
        elif step == "read":
            self.check(bytes(await volume.read(handle, HEADER, 1 << 16)), known)
        elif step == "copy":
            copy, _ = await volume.create(self.home, b"%d" % next(self._numbers), 0o600, os.O_RDWR, 0, 0)
            await volume.copy(handle, HEADER, copy, 0, 1 << 16)
            self.check(bytes(await volume.read(copy, 0, 1 << 16)), known)
            await volume.flush(copy)
            await volume.release(copy)
        elif step == "stat":
            size = (await volume.getattr(self.ino)).size
            require(size >= HEADER + RECORD * len(known), "a log is as long as its records", size, len(known))
        elif step == "chmod":
            await volume.setattr(self.ino, mode=0o600)
        elif step == "link":
            await volume.link(self.ino, self.home, name := b"%d" % next(self._numbers))
            await volume.unlink(self.home, name)
        elif step == "lock":
            owner, whole = next(self._numbers), {"flock": True, "low": 0, "high": END}
            await volume.locking.lock(handle, owner, **whole, exclusive=True, pid=1, wait=trio.CancelScope())
            await volume.locking.unlock(handle, owner, **whole)
        elif step == "look":
            await volume.lookup(self.home, NAME)
        elif step == "list":
            listing = volume.opendir(self.home)
            await volume.readdir(listing, 0)
            volume.releasedir(listing)

    async def delay(self, request: object) -> None:
        """Programs write on while a batch that gives the file back is on its way."""
        if giving(request):
            await self.pause(self.rng.choice((0, 3)))

    def check(self, data: bytes, known: set[bytes]) -> None:
        records = [data[at : at + RECORD] for at in range(0, len(data), RECORD)]
        places = {record: place for place, record in enumerate(records)}
        whole = all([record[1:-1].isdigit() and len(record) == RECORD for record in records])
        require(whole and len(places) == len(records), "a log has whole records, each once", data)
        require(known <= places.keys(), "no record is lost", known - places.keys(), data)
        for mine in self.written:
            there = [places[record] for record in mine if record in places]
            require(there == sorted(there), "records of one program are in their order", data)


async def scene(truth: crowds.Leader, volumes: Sequence[Volume], through: bool) -> None:
    first, second = volumes
    home = await own_directory(first)
    await trio.sleep(1.0)
    handle, attr = await first.create(home, NAME, 0o600, os.O_RDWR, 0, 0)
    await first.write(handle, 0, b"." * HEADER)
    await first.flush(handle)
    await first.release(handle)
    log = Log(truth.rng, volumes, home, attr.ino, through)
    if not through:  # a file may become a mount's own while that puts its last chunk together, as it was before
        truth.refusals += (Code.VERSION_MISMATCH,)
    for link in truth.links:
        hold(link, log.delay)
    where = truth.rng.choice(((first, second), (first, second), (first, first, second), (first, first)))
    await log.run(truth, *[partial(log.program, volume) for volume in where])
    here, there = [await contents(volume, (await volume.lookup(home, NAME)).ino) for volume in volumes]
    require(here == there, "all mounts see the same", here, there)
    log.check(here[HEADER:], log.shown)


def play(number: int, through: bool = False) -> None:
    crowds.play(number, partial(scene, through=through), ClientOptions(write_through=through))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("writes", ["close", "through"])
def test_each_record_is_there_once(writes: str) -> None:
    play_schedules("shared log", crowds.SCHEDULES, partial(play, through=writes == "through"))


@pytest.mark.timeout(3600)
def test_it_is_noticed_where_an_end_stays_known_that_others_may_move(monkeypatch: pytest.MonkeyPatch) -> None:
    find = WriteBack._find_end
    monkeypatch.setattr(WriteBack, "_find_end", lambda self, file: file.end_known if file.dirty else find(self, file))
    _, error = search(play, 2000, Violation)
    assert "no record is lost" in str(error)
