"""What becomes of a put that replicas refuse for different reasons does not depend on who answers first."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import permutations

import pytest
import trio

from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO
from storage import api as storage

from .world import World, always, contents

DATA = bytes(range(256)) * 400
ORDERS = list(permutations((0.01, 0.02, 0.03)))


def three(pauses_s: Sequence[float]) -> World:
    """The first of its servers is full, the second away; they answer after so long."""
    world = World(servers=3, replicas=3)
    for store, pause_s in zip(world.stores.values(), pauses_s, strict=True):
        store.before.append(lambda _, pause_s=pause_s: trio.sleep(pause_s))
    world.stores[1].full = True
    world.stores[2].before.append(always(storage.Put, Code.UNREACHABLE))
    return world


@pytest.mark.parametrize("pauses_s", ORDERS)
async def test_a_restart_beside_a_full_server_loses_nothing(pauses_s: Sequence[float], autojump_clock: object) -> None:
    world = three(pauses_s)
    async with world.mount(cache_bytes_max=0) as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, DATA)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(volume.fsync, handle)
            await trio.sleep(3.0)
            world.stores[2].before.clear()
        await volume.release(handle)
        assert await contents(volume, attr.ino) == DATA


@pytest.mark.parametrize("pauses_s", ORDERS)
async def test_two_full_servers_are_told_at_once(pauses_s: Sequence[float], autojump_clock: object) -> None:
    world = three(pauses_s)
    world.stores[3].full = True
    async with world.mount() as volume:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.write(handle, 0, DATA)
        with trio.fail_after(1.0), pytest.raises(FsError) as raised:
            await volume.fsync(handle)
        assert raised.value.code is Code.NO_SPACE
        await volume.release(handle)
