"""What statfs(2) tells of changes that the service does not know yet."""

from __future__ import annotations

import os
import random

import trio.testing

from metadata.api import RENAME_NOREPLACE, StatVolume, VolumeStat
from node.wire.errors import Code, FsError
from node.wire.limits import REQUEST_TIMEOUT_S
from node.wire.types import ROOT_INO
from storage.api import Put
from tests.harness import seed
from tests.unit.client.world import World, always


async def test_how_full_the_volume_is_waits_for_nothing_to_become_durable(
    mock_clock: trio.testing.MockClock,
) -> None:
    mock_clock.rate = 0.1  # else what is written is brought meanwhile where this machine is busy
    world = World(alone=True)
    async with world.mount() as volume:
        journal = volume._session.journal
        await volume.readdir(volume.opendir(ROOT_INO), 0)
        before = await volume.statfs()
        journal.delay_s = 60.0
        for index in range(3):
            handle, _ = await volume.create(ROOT_INO, b"%d" % index, 0o644, os.O_RDWR, 0, 0)
            await volume.write(handle, 0, bytes([index]) * 1000)
            await volume.release(handle)
        await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        told = await volume.statfs()
        assert journal, "nothing was brought for it"
        assert (told.files, told.bytes) == (before.files + 4, before.bytes + 3000)
        assert told.free_bytes < before.free_bytes
        await volume.syncfs()
        await volume.rmdir(ROOT_INO, b"d")
        assert (await volume.statfs()).files == told.files - 1 and journal
        await volume.unlink(ROOT_INO, b"0")
        assert (await volume.statfs()).bytes == told.bytes - 1000
        assert not journal, "what is free then the service has to say"
    world.check()


async def test_nor_for_chunk_servers_that_are_away(autojump_clock: object) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        await volume.readdir(volume.opendir(ROOT_INO), 0)
        before = await volume.statfs()
        world.store.before.append(always(Put, Code.TIMEOUT))
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, world.random_bytes(600_000))
        await volume.release(handle)
        while volume._session.journal.still is not None:  # noqa: ASYNC110  until it is unknown what has arrived
            await trio.sleep(1)
        with trio.fail_after(REQUEST_TIMEOUT_S / 3):
            assert (await volume.statfs()).total_bytes == before.total_bytes
        with trio.fail_after(1):  # find(1) asks each time it begins
            await volume.statfs()
        assert volume._session.journal
        world.store.before.clear()
    world.check()


async def test_it_is_what_the_service_says_afterwards() -> None:
    rng = random.Random(seed("capacity"))
    names = [b"%d" % number for number in range(30)]
    world = World(alone=True)
    async with world.mount() as volume:
        journal = volume._session.journal
        journal.delay_s = 60.0
        await volume.readdir(volume.opendir(ROOT_INO), 0)
        for _ in range(60):
            for _ in range(rng.randrange(1, 4)):
                name, other = rng.sample(names, 2)
                try:
                    if rng.random() < 0.5:
                        handle, _ = await volume.create(ROOT_INO, name, 0o100644, os.O_RDWR, 0, 0)
                        await volume.write(handle, rng.choice((0, 500, 5000)), bytes(rng.randrange(1, 3000)))
                        await volume.release(handle)
                        continue
                    ino = (await volume.lookup(ROOT_INO, name)).ino
                    if rng.random() < 0.3:
                        await volume.link(ino, ROOT_INO, other)
                    elif rng.random() < 0.3:
                        await volume.rename(ROOT_INO, name, ROOT_INO, other, RENAME_NOREPLACE)
                    else:
                        await volume.setattr(ino, size=rng.choice((0, 600, 9000)))
                except FsError:  # there is none of this name, or there is one
                    pass
            told = await volume.statfs()
            await journal.drain(volume._session.deadline())
            said = await volume._session.query(StatVolume(), VolumeStat)
            assert (told.files, told.bytes) == (said.files, said.bytes)
    world.check()
