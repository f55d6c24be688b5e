"""Looks at a file that meet its changes on the same mount show what it has held meanwhile, and nothing else."""

from __future__ import annotations

import os
import random
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.volume import Volume
from metadata import api
from node.wire.limits import MIB
from tests.harness import LONG, seed

from .world import Gate, World, contents, own_directory, submits

SCHEDULES = 1500 if LONG else 30


class Life:
    """One program changes a file that has no holes, others look at it, and one does all else that can be done to it."""

    def __init__(self, rng: random.Random, volume: Volume, home: int, handle: Handle) -> None:
        self.rng, self.volume, self.home, self.handle = rng, volume, home, handle
        self.sizes, self.ended = [0], 0  # after each change that has begun; how many of these have ended
        self.names = [b"f"]

    async def late(self, _: object = None) -> None:
        await trio.sleep(self.rng.choice((0, 0, 0.001, 0.02)) * self.rng.random())

    async def change(self) -> None:
        rng, volume, handle = self.rng, self.volume, self.handle
        lengths = rng.choice(((10,), (10,), (10, MIB), (MIB,)))
        kinds = ["write", *rng.choices(("append", "write", "cut", "sync", "close"), k=4)]
        for _ in range(40 if lengths == (10,) else 20):
            size, kind, length = self.sizes[-1], rng.choice(kinds), rng.choice(lengths)
            if kind in ("sync", "close"):
                await (volume.fsync if kind == "sync" else volume.flush)(handle)
            elif kind == "cut":
                self.sizes.append(rng.randint(0, size))
                await volume.setattr(handle.ino, size=self.sizes[-1], handle=handle)
            else:
                self.sizes.append(size + length)
                await volume.write(handle, size, b"x" * length, flags=os.O_APPEND if kind == "append" else 0)
            self.ended = len(self.sizes) - 1
            await self.late()
        await trio.sleep(0.1)

    async def look(self) -> None:
        while True:
            since = self.ended
            if self.rng.random() < 0.5:
                start, size = 0, (await self.volume.getattr(self.handle.ino)).size
            else:
                start = max(self.sizes[since] - 500, 0)
                data = bytes(await self.volume.read(self.handle, start, 1000))
                assert b"\0" not in data
                size = len(data) if len(data) < 1000 else max(self.sizes[since:]) - start
            possible = [max(one - start, 0) for one in self.sizes[since:]]
            assert min(possible) <= size <= max(possible)
            await trio.sleep(0.02 * self.rng.random())

    async def meddle(self) -> None:
        volume, ino = self.volume, self.handle.ino
        kinds = self.rng.choices(("link", "unlink", "rename", "chmod", "setxattr", "lock", "sync"), k=3)
        for number in count():
            await trio.sleep(0.06 * self.rng.random())
            kind, name = self.rng.choice(kinds), b"%d" % number
            if kind == "link" and self.names:
                await volume.link(ino, self.home, name)
                self.names.append(name)
            elif kind == "unlink" and self.names:
                await volume.unlink(self.home, self.names.pop())
            elif kind == "rename" and self.names:
                await volume.rename(self.home, self.names.pop(), self.home, name)
                self.names.append(name)
            elif kind == "chmod":
                await volume.setattr(ino, mode=number % 0o1000)
            elif kind == "setxattr":
                await volume.setxattr(ino, b"user.a", name)
            elif kind == "lock":
                await hand_lock_over(volume, self.handle)
                await volume.locking.unlock(self.handle, 1, flock=True, low=0, high=END)
            elif kind == "sync":
                await volume.fsync(self.handle)


async def hand_lock_over(volume: Volume, handle: Handle) -> None:
    await volume.locking.lock(handle, 1, exclusive=True, pid=1, wait=None, flock=True, low=0, high=END)
    volume.locking.hand_over((handle.ino,))


async def live(number: int) -> None:
    rng = random.Random(number)
    world = World(alone=rng.random() < 0.8, log_data=rng.random() < 0.5)
    async with world.mount(write_through=rng.random() < 0.3, flush_after_s=rng.choice((0.05, 1000))) as volume:
        home = await own_directory(volume)
        life = Life(rng, volume, home, (await volume.create(home, b"f", 0o600, os.O_RDWR, 0, 0))[0])
        for rules in (world.member.before, world.member.after, world.store.before):
            rules.append(life.late)
        async with trio.open_nursery() as nursery:
            for program in (life.look, life.look, life.meddle):
                nursery.start_soon(program)
            await life.change()
            nursery.cancel_scope.cancel()


@pytest.mark.timeout(1800)
async def test_a_file_is_as_long_as_it_was_made_and_shows_no_zeros(autojump_clock: object) -> None:
    first = seed("overtaken")
    for number in range(first, first + SCHEDULES):
        try:
            await live(number)
        except BaseException:
            print(f"this schedule alone: SEED={number}")
            raise


@pytest.mark.parametrize("meanwhile", ["unlink", "link", "setxattr", "chmod", "lock", "replace"])
@pytest.mark.parametrize("change", ["stream", "cut"])
async def test_what_a_file_has_committed_by_itself_shows_while_the_journal_has_more_of_it(
    change: str, meanwhile: str, autojump_clock: object
) -> None:
    world = World(alone=True)
    async with world.mount() as volume, trio.open_nursery() as nursery:
        home = await own_directory(volume)
        handle, attr = await volume.create(home, b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.link(attr.ino, home, b"second")
        await volume.write(handle, 0, b"x")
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

        answer = Gate(lambda request: submits(api.Commit)(request) and request.ops[0].size == size)
        world.member.after.append(answer)
        for offset in range(0, size, MIB):
            await volume.write(handle, offset, b"x" * MIB)
        await answer.reached.wait()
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
