"""Nothing is changed through a handle whose session has ended, though the next one has the file to itself."""

from __future__ import annotations

import os

import pytest
import trio
import trio.testing

from fusefs.client.space import COPY_HERE_BYTES_MAX, KEEP_SIZE, PUNCH_HOLE
from metadata import api
from node.wire.errors import FsError
from node.wire.types import ROOT_INO

from .test_mixing import made, seen_elsewhere
from .world import Gate, World, contents

LARGE = b"x" * (COPY_HERE_BYTES_MAX + 1)


async def test_no_blocks_are_shared_with_a_dead_target(autojump_clock: object) -> None:
    world = World(alone=True)
    async with made(world) as (volume, directory, handle):
        await volume.write(handle, 0, LARGE)
        target, _ = await volume.create(directory, b"copy", 0o644, os.O_WRONLY, 0, 0)
        await volume.syncfs()
        world.expire(volume._session.id)
        await trio.sleep(10)
        for ino in (handle.ino, target.ino):
            await volume.getattr(ino)
        await volume.setattr(target.ino, size=0)  # so it is known to have no extents
        with pytest.raises(FsError, match="expired"):
            await volume.copy(await volume.open(handle.ino, os.O_RDONLY), 0, target, 0, len(LARGE))
        assert await contents(volume, target.ino) == b""


@pytest.mark.parametrize("change", ["punch", "cut"])
async def test_nothing_is_erased_where_the_session_ends_while_extents_are_asked_for(
    change: str, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another program has read the file by the time of the answer, and so the next session knows all of it."""
    monkeypatch.setattr("fusefs.client.claims.RISING", 0)  # as for who cuts file after file
    world = World(alone=True)
    async with made(world) as (volume, directory, handle):
        await volume.lookup(directory, b"f")
        volume._session.leases.facts.put_layout(handle.ino, None)
        volume._claims._claimed_s = trio.current_time()
        world.member.after.append(answer := Gate(lambda request: isinstance(request, api.Read)))

        async def erase() -> None:
            with pytest.raises(FsError, match="expired"):
                if change == "punch":
                    await volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, 0, 2)
                else:
                    await volume.setattr(handle.ino, size=2, handle=handle)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(erase)
            await answer.reached.wait()
            world.member.after.clear()
            world.expire(volume._session.id)
            await volume.mkdir(ROOT_INO, b"next", 0o755, 0, 0)
            await trio.testing.wait_all_tasks_blocked()
            assert handle.file.dead and await contents(volume, handle.ino) == b"abcd"
            answer.opened.set()
        await volume.syncfs()
        assert await seen_elsewhere(world, handle.ino) == b"abcd"


@pytest.mark.parametrize("closes", [False, True])
async def test_a_dead_file_fails_without_asking_whether_its_pages_are_shown(
    closes: bool, autojump_clock: object
) -> None:
    world = World(alone=True)
    async with made(world) as (volume, _, handle):
        handle.file.late_writes, handle.file.exclusive = 1, False  # a recall has brought one
        world.expire(volume._session.id)
        await volume._session.renew()
        world.member.before.append(away := Gate(lambda request: isinstance(request, api.Read)))
        with pytest.raises(FsError, match="expired"), trio.fail_after(1):
            await (volume.flush if closes else volume.fsync)(handle)
        away.opened.set()
