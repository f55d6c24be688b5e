"""Bytes that a write has taken are stored, or their loss is told: to who syncs that handle, else to who unmounts."""

from __future__ import annotations

import os
import random
from contextlib import suppress

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from node.wire.errors import Code, FsError
from tests.harness import LONG, seed
from tests.seeded import run_seeded, seeds

from .test_leases import Truth
from .world import always, contents, own_directory

LIVES = 5000 if LONG else 30
CALLS = ["write"] * 5 + "fsync close release release cut rename syncfs pause pause store look".split()


class Life:
    """Programs with one handle each, and what they may believe of each word that they have written."""

    def __init__(self, truth: Truth, volume: Volume, other: Volume, directory: int, names: dict[int, bytes]) -> None:
        self.truth, self.volume, self.other, self.directory, self.names = truth, volume, other, directory, names
        self.taken: dict[bytes, tuple[int, int]] = {}  # inode, and the offset that it ends before
        self.synced, self.excused = set[bytes](), set[bytes]()  # the latter: a call has failed since, for certain
        self.lock, self.open, self.story = trio.Lock(), list[Handle](), list[object]()  # a lock as an inode has

    async def program(self, who: int, calls: list[str]) -> None:
        rng, volume, store, handle, mine = self.truth.rng, self.volume, self.truth.world.store, None, set[bytes]()
        for call in rng.choices(calls, k=14):
            self.story.append(entry := [round(trio.current_time(), 2), who, call])
            try:
                if handle is None:
                    handle = await volume.open(rng.choice(list(self.names)), os.O_RDWR | rng.choice([0, os.O_APPEND]))
                entry += [ino := handle.ino, handle.append]
                if call in ("write", "cut", "rename"):
                    async with self.lock:
                        self.story.append(word := b"<%03d>" % len(self.story))
                        at = 16 * len(self.story)  # behind all before
                        if call == "write":
                            try:
                                await volume.write(handle, 0 if handle.append else at, word)
                            except FsError:  # the program may get a short count, and bring the rest
                                await volume.write(handle, 0 if handle.append else at, word)
                            self.taken[word] = ino, at + 16
                            mine.add(word)
                        elif call == "cut":
                            entry.append(size := rng.choice([0, rng.randrange(at)]))
                            self.taken = {w: it for w, it in self.taken.items() if it[0] != ino or it[1] <= size}
                            await volume.setattr(ino, size=size, handle=handle)
                        else:
                            await volume.rename(self.directory, self.names[ino], self.directory, word)
                            self.names[ino] = word
                elif call == "fsync":
                    words, mine = mine, set()
                    await volume.fsync(handle)
                    self.synced |= words
                elif call == "release":
                    handle, mine = await volume.release(handle), set()
                elif call == "store":
                    entry.append(state := rng.choice(["full", "full", "full", "away", "well", "well"]))
                    store.full, store.before = state == "full", [always(object, Code.UNREACHABLE)] * (state == "away")
                elif call == "pause":
                    await trio.sleep(rng.choice([0.1, 1.5, 1.5, 6]))
                elif call == "look":
                    await self.other.lookup(self.directory, self.names[ino])
                else:
                    await (volume.flush(handle) if call == "close" else volume.syncfs())
            except FsError as error:
                entry += [error.code.name, round(trio.current_time(), 2)]
                self.excused |= set(self.taken) if call in ("write", "fsync", "syncfs", "rename") else set()
        self.open += [handle] if handle else []


async def live(number: int) -> None:
    async with trio.open_nursery() as nursery:
        truth = Truth(rng := random.Random(number), nursery, 0.0)
        truth.check_journal, truth.world.log_data = lambda outcome: None, rng.random() < 0.15
        through, after_s = rng.random() < 0.7, rng.choice([1.0, 1000.0])
        options = ClientOptions(write_through=through, flush_after_s=after_s, request_timeout_s=3.0)
        volume, other = [await link.mount(options) for link in truth.links]
        directory, store = await own_directory(volume), truth.world.store
        names = {(await volume.mknod(directory, n, 0o100644, 0, 0, 0)).ino: n for n in (b"a", b"b")[:rng.randint(1, 2)]}
        life, store.full = Life(truth, volume, other, directory, names), rng.random() < 0.6
        calls = ["write", *rng.sample(CALLS, rng.randint(5, len(CALLS)))]
        async with trio.open_nursery() as programs:
            for who in range(rng.randint(1, 3)):
                programs.start_soon(life.program, who, calls)
        if rng.random() < 0.6:
            store.full, store.before = False, []
            await trio.sleep(rng.choice([0, 5]))
            for handle in [] if volume._unwritten.lost_bytes else life.open:
                with suppress(FsError):
                    await volume.fsync(handle)
                    continue
                life.excused |= set(life.taken)
                await volume.fsync(handle)
        await volume.stop()
        store.full, store.before = False, []
        async with truth.world.mount() as fresh:
            stored = {ino: await contents(fresh, ino) for ino in names}
        nursery.cancel_scope.cancel()
    missing = {word for word, (ino, _) in life.taken.items() if word not in stored[ino]}
    assert not missing & life.synced, ("synced", missing & life.synced, life.story)
    assert missing <= life.excused or volume.losses.uncertain(), ("untold", missing - life.excused, life.story)
    assert volume._unwritten.lost_bytes or not volume.losses.uncertain(), ("alarm", life.story)


@pytest.mark.timeout(3600)
def test_what_a_write_has_taken_is_stored_or_its_loss_is_told() -> None:
    for number in seeds(seed("told"), LIVES):
        print(f"SEED={number}")
        run_seeded(number, live, number)
