"""Many chunk servers that hang at once, as all those of one host do."""

from __future__ import annotations

import os
import random

import pytest

from fusefs.client import writer
from metadata.state.command import CommandKind, SetTable, TableItem
from node.wire.limits import MIB
from node.wire.types import ROOT_INO
from storage import api as storage

from .world import GROUPS, Gate, World, contents

HANGING = range(3, 11)


async def test_what_is_kept_for_them_has_one_bound(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "STUCK_ALL_BYTES_MAX", 4 * MIB)
    world = World(servers=HANGING[-1], replicas=3)
    rows = tuple(TableItem(group, (1, 2, HANGING[group % len(HANGING)])) for group in range(GROUPS))
    world.apply(CommandKind.SET_TABLE, SetTable(world.machine.pg_epoch, rows, 0))
    for server in HANGING:
        world.stores[server].before.append(Gate(lambda request: isinstance(request, storage.Put)))
    async with world.mount() as volume:
        handle, attr = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR, 0, 0)
        data = random.Random(1).randbytes(48 * MIB)
        for at in range(0, len(data), MIB):
            await volume.write(handle, at, data[at : at + MIB])
            await volume.fsync(handle)
        assert 0 < volume.statistics()["writer"]["waiting_bytes"] < 6 * MIB
        assert await contents(volume, attr.ino) == data
        await volume.release(handle)
