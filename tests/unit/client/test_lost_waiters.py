"""Mounts that are lost while they wait for another get no leases by that: others would wait for each in turn."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from node.wire.errors import FsError
from node.wire.limits import LEASE_MARGIN_S, SESSION_LEASE_S
from node.wire.types import ROOT_INO

from .test_leases import Link, Truth, with_two_mounts
from .test_recalls import look_after


@pytest.mark.parametrize("waiters", [1, 3])
@pytest.mark.parametrize("changes", [False, True])
def test_mounts_that_are_lost_together_hold_others_up_for_one_lease(
    quick_line: None, waiters: int, changes: bool
) -> None:
    """As in a rack without power: one has a file, and the others have just asked for it."""

    async def ask(volume: Volume, ino: int) -> None:
        with suppress(FsError):
            await (volume.setattr(ino, mode=0o640) if changes else volume.getattr(ino))

    async def scene(truth: Truth, living: Volume, owner: Volume) -> None:
        truth.leasing.table._cool_s = 1.0
        truth.nursery.start_soon(look_after, truth)
        truth.links += [Link(truth, 2 + number) for number in range(waiters)]
        others = [await link.mount(ClientOptions()) for link in truth.links[2:]]
        ino = (await owner.mknod(ROOT_INO, b"f", 0o100644, 0, 0, 0)).ino
        await owner.syncfs()
        truth.links[1].connected = False
        for volume in others:
            truth.nursery.start_soon(ask, volume, ino)
        await trio.sleep(0.1)
        for link in truth.links[2:]:
            link.connected = False
        lost_s = trio.current_time()
        await living.setattr(ino, mode=0o600)
        await living.setattr(ino, mode=0o400)
        assert trio.current_time() - lost_s < SESSION_LEASE_S + LEASE_MARGIN_S + 1.0

    with_two_mounts(scene)
