"""Servers that were started with a wrong key, release or directory are away, until they are started as they were."""

from __future__ import annotations

import os
from typing import Any
from unittest import mock

import pytest
import trio

from fusefs.client.locking import END
from fusefs.client.volume import Volume
from node.wire.errors import REFUSALS, Code, FsError
from node.wire.limits import MIB
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts
from .world import contents

SPELL_S = 3.0


def refuse(peer: Any, code: Code, kind: type = object) -> Any:
    """Within what is returned, that peer refuses such requests for some seconds."""
    until_s, call = trio.current_time() + SPELL_S, peer.call

    async def refusing(*arguments: Any, **how: Any) -> Any:
        if trio.current_time() >= until_s or not isinstance(arguments[0], kind):
            return await call(*arguments, **how)
        await trio.sleep(0.01)
        raise FsError(code, "injected")

    return mock.patch.object(peer, "call", refusing)


@pytest.mark.parametrize("code", sorted(REFUSALS))
def test_what_was_written_under_a_lock_outlasts_a_member_that_refuses(code: Code) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = (await second.mknod(ROOT_INO, b"f", 0o100666, 0, 0, 0)).ino
        other = await second.open(ino, os.O_RDWR)  # with a lock of its own, so that the service decides about all
        await second.locking.lock(other, 2, flock=False, low=0, high=0, exclusive=False, pid=2, wait=None)
        handle = await first.open(ino, os.O_RDWR)
        await first.locking.lock(handle, 1, flock=True, low=0, high=END, exclusive=True, pid=1, wait=None)
        truth.leasing.table._cool_s = 60.0  # what two have wanted is not leased to one again
        await first.write(handle, 0, b"w")
        assert await contents(second, ino) == b"w"
        await first.write(handle, 1, b"ritten")
        with refuse(truth.links[0], code):
            await first.locking.unlock(handle, 1, flock=True, low=0, high=END)
        assert await contents(second, ino) == b"written"

    with_two_mounts(scene)


@pytest.mark.parametrize("code", [*sorted(REFUSALS), Code.IO])
def test_a_closed_file_outlasts_a_chunk_server_that_refuses(code: Code) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        data = truth.rng.randbytes(MIB)  # too much for the log
        handle, attr = await first.create(ROOT_INO, b"f", 0o644, os.O_WRONLY, 0, 0)
        with refuse(truth.world.stores[1], code):
            await first.write(handle, 0, data)
            await first.flush(handle)
            await first.release(handle)
            assert await contents(second, attr.ino) == data

    with_two_mounts(scene)
