"""What a mount has removed, and holds because its kernel may use it without telling."""

from __future__ import annotations

import stat

import pytest
import trio

from metadata import api
from node.wire.errors import FsError
from node.wire.types import ROOT_INO
from tests.unit.client.world import Gate, World, submits


@pytest.mark.parametrize("hinted", [True, False], ids=["known", "unknown"])
async def test_it_is_held_until_the_kernel_forgets_it(hinted: bool, autojump_clock: object) -> None:
    """Renewals tell of it before the removal is answered, and after. What is changed of it meanwhile is seen."""
    world = World()
    async with world.mount(leases=False) as volume, world.mount(leases=False) as other:
        pipe = await (volume if hinted else other).mknod(ROOT_INO, b"pipe", stat.S_IFIFO | 0o640, 0, 7, 8)
        volume.on_unlinked(lambda ino, over, left: None, lambda ino: ino == pipe.ino)
        gate = Gate(submits(api.Remove))
        world.member.after.append(gate)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.unlink, ROOT_INO, b"pipe")
            await gate.reached.wait()
            await other.setattr(pipe.ino, mode=0o600)
            await volume._session.renew()
            await trio.sleep(0.5)
            gate.opened.set()
        await trio.sleep(30)
        found = await volume.getattr(pipe.ino)
        assert (found.mode, found.uid, found.nlink) == (stat.S_IFIFO | 0o600, 7, 0)
        volume.forgotten(pipe.ino)
        await trio.sleep(0.5)
        with pytest.raises(FsError, match="STALE"):
            await volume.getattr(pipe.ino)


async def test_it_is_not_held_where_the_kernel_forgets_it_before_the_answer(autojump_clock: object) -> None:
    """As it may where the name meant another inode to it. It would not say so again."""
    world = World()
    async with world.mount(leases=False) as volume:
        pipe = await volume.mknod(ROOT_INO, b"pipe", stat.S_IFIFO | 0o640, 0, 7, 8)
        known = {pipe.ino}
        volume.on_unlinked(lambda ino, over, left: None, known.__contains__)
        gate = Gate(submits(api.Remove))
        world.member.after.append(gate)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.unlink, ROOT_INO, b"pipe")
            await gate.reached.wait()
            known.clear()
            volume.forgotten(pipe.ino)
            gate.opened.set()
        await trio.sleep(0.5)
        with pytest.raises(FsError, match="STALE"):
            await volume.getattr(pipe.ino)
