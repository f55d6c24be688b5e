"""A mount whose machine has slept, or was paused with all its clocks, does not go on believing what it knew."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from fusefs.client.registration import LEASE_S, WATCH_S
from fusefs.client.volume import Volume
from metadata import api
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts


@pytest.mark.parametrize("slept_s, awake_s", [(3600.0, 0.0), (5.0, 0.0), (0.0, LEASE_S)])
def test_the_kernel_is_made_to_forget_also_while_a_renewal_waits(slept_s: float, awake_s: float) -> None:
    """A laptop's network goes down before it sleeps, and comes back after it has woken up."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        session, asked = second._session, trio.Event()
        await second.getattr(ROOT_INO)

        async def unheard(request: Any, *, timeout_s: float) -> None:
            if isinstance(request, api.RenewSession):
                asked.set()
            await trio.sleep_forever()

        truth.links[1].call = unheard
        await asked.wait()
        kernel = session.recalls.kernel = AsyncMock()
        assert session.leases.until_s
        session._clock_s = lambda: trio.current_time() + slept_s
        await trio.sleep(awake_s + 1.1 * WATCH_S)
        kernel.forget_all.assert_awaited_once()
        del truth.links[1].call

    with_two_mounts(scene)
