"""What a mount answers when it is asked whether it can do its work."""

from __future__ import annotations

import trio

from fusefs.client.volume import Volume
from node.wire.limits import SESSION_LEASE_S

from .test_leases import Truth, with_two_mounts


def test_a_mount_that_reaches_no_leader_is_not_ready() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.links[0].connected = False
        await trio.sleep(SESSION_LEASE_S + 1)
        assert (first.unready(), second.unready()) == ("no metadata leader answers", None)
        truth.links[0].connected = True
        await trio.sleep(SESSION_LEASE_S)
        assert first.unready() is None

    with_two_mounts(scene)
