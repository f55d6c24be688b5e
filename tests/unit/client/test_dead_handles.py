"""Nothing is changed through a handle whose session has ended, though the next one has the file to itself."""

from __future__ import annotations

import os

import pytest
import trio

from fusefs.client.space import COPY_HERE_BYTES_MAX
from node.wire.errors import FsError

from .test_mixing import made
from .world import World, contents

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
