"""What a mutation changes is recalled while it is logged, not afterwards; one that may well fail recalls nothing."""

from __future__ import annotations

import stat
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from fusefs.client.volume import Volume
from metadata import api
from metadata.sharing.forecast import forecast
from metadata.state.command import CommandKind
from node.wire.errors import Code
from node.wire.types import ROOT_INO

from .test_again import Shown, missing
from .test_awaited import recalls
from .test_leases import Node, Truth, with_two_mounts
from .test_revealing import Stranger
from .world import World

pytestmark = pytest.mark.usefixtures("quick_line")

LOG_S = FORGET_S = 0.1

Change = Callable[[Volume, int], Awaitable[object]]
CHANGES: dict[str, Change] = {
    "chmod": lambda volume, ino: volume.setattr(ino, mode=0o600),
    "mknod": lambda volume, ino: volume.mknod(ROOT_INO, b"new", 0o100644, 0, 0, 0),
    "link": lambda volume, ino: volume.link(ino, ROOT_INO, b"new"),
    "unlink": lambda volume, ino: volume.unlink(ROOT_INO, b"file"),
    "rename": lambda volume, ino: volume.rename(ROOT_INO, b"file", ROOT_INO, b"new"),
}


class SlowNode(Node):
    async def apply_one(self, term: int) -> None:
        await trio.sleep(LOG_S)
        await super().apply_one(term)


class SlowLog(Truth):
    NODE = SlowNode


class SlowKernel(Shown):
    async def forget(self, inos: Any) -> None:
        await trio.sleep(FORGET_S)


async def looked_at(truth: Truth, first: Volume, second: Volume) -> int:
    """Return a file that both know, as they do the root; neither is anybody's alone from now on."""
    ino = (await first.mknod(ROOT_INO, b"file", 0o100644, 0, 0, 0)).ino
    truth.leasing.table._cool_s = 1000.0
    for volume in (second, first, second):
        await volume.lookup(ROOT_INO, b"file")
        await missing(volume, b"new")
    await trio.sleep(1.0)
    assert all(truth.leasing.table.holds(second._session.id, one) for one in (ROOT_INO, ino))
    return ino


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_waits_for_the_log_and_for_the_other_mount_at_once(change: str) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await looked_at(truth, first, second)
        second.caches(SlowKernel(True))
        began_s, before = trio.current_time(), recalls(truth)
        await CHANGES[change](first, ino)
        assert LOG_S <= trio.current_time() - began_s < LOG_S + FORGET_S / 2
        assert recalls(truth) == before + 1

    with_two_mounts(scene, SlowLog)


def test_who_looks_again_meanwhile_is_answered_and_recalled_again() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await looked_at(truth, first, second)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(CHANGES["chmod"], first, ino)
            await trio.sleep(LOG_S / 2)
            assert not truth.leasing.table.holds(second._session.id, ino)
            assert stat.S_IMODE((await second.getattr(ino)).mode) == 0o644
            assert truth.leasing.table.holds(second._session.id, ino)
        assert stat.S_IMODE((await second.getattr(ino)).mode) == 0o600

    with_two_mounts(scene, SlowLog)


def test_who_loses_a_race_for_a_name_does_not_have_the_winner_recalled() -> None:
    """His kernel has the directory locked: that would cost the mount all its names."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await looked_at(truth, first, second)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.mkdir, ROOT_INO, b"new", 0o755, 0, 0)
            await trio.sleep(LOG_S / 2)
            lost = Stranger(truth, 7).submit(api.Make(ROOT_INO, b"new", 0o040755, 0, 0))
            assert len(truth.node.proposals) == 2 and truth.leasing.table.holds(first._session.id, ROOT_INO)
        await lost.done.wait()
        assert lost.body.results[0].code == Code.EXISTS

    with_two_mounts(scene, SlowLog)


def test_a_wrong_guess_takes_nobodys_locks() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        ino = await looked_at(truth, first, second)
        assert truth.leasing.table.delegate(second._session.id, ino)
        truth.links[1].connected = False
        refused = Stranger(truth, 7).submit(api.SetAttr(ino, mode=0o600, owner=5))
        await trio.sleep(2 * LOG_S)
        assert refused.body.results[0].code == Code.PERMISSION and not truth.leasing.table.debts.recalls

    with_two_mounts(scene, SlowLog)


FILE, OTHER, FULL = 2, 3, 4  # in the root; the last is a directory with a name in it
NAMES = b"file", b"same", b"other", b"none"  # the first two of one inode
DIRECTORIES = [
    api.Rename(ROOT_INO, name, ROOT_INO, new_name, flags)
    for name, new_name in ((b"empty", b"full"), (b"file", b"full"), (b"full", b"file"), (b"full", b"none"))
    for flags in (0, api.RENAME_EXCHANGE)
]
RENAMES = [
    api.Rename(ROOT_INO, name, parent, new_name, flags)
    for name in NAMES for parent in (ROOT_INO, FULL) for new_name in NAMES
    for flags in (0, api.RENAME_NOREPLACE, api.RENAME_EXCHANGE)
]
OPS: list[api.Op] = [
    *RENAMES,
    *DIRECTORIES,
    *[api.Make(ROOT_INO, name, 0o100644, 0, 0, exclusive=exclusive) for name in NAMES for exclusive in (True, False)],
    *[api.Link(OTHER, ROOT_INO, name) for name in NAMES],
    *[api.Remove(ROOT_INO, name) for name in NAMES],
    *[api.Remove(ROOT_INO, b"full", directory=directory) for directory in (True, False)],
    api.Commit(FILE, (), 5, 0, 0),
    api.Commit(FILE, (), 0, 0, 0, base_version=77, merge=True),
    api.PunchHole(FILE, 0, 5),
    api.SetAttr(FILE, mode=0o600),
    api.SetXattr(FILE, b"user.a", b""),
    api.SetXattr(FILE, b"user.a", b"", flags=2),  # XATTR_REPLACE
    api.RemoveXattr(FILE, b"user.a"),
]


def test_the_forecast_is_what_the_state_machine_does() -> None:
    for op in OPS:
        world = World()
        session = world.apply(CommandKind.OPEN_SESSION, api.OpenSession(bytes(16), "host", "/m", "1")).session
        prepare = (
            api.Make(ROOT_INO, b"file", 0o100644, 0, 0), api.Make(ROOT_INO, b"other", 0o100644, 0, 0),
            api.Make(ROOT_INO, b"full", 0o040755, 0, 0), api.Link(FILE, ROOT_INO, b"same"),
            api.Make(FULL, b"other", 0o100644, 0, 0), api.Make(ROOT_INO, b"empty", 0o040755, 0, 0),
        )
        made = world.apply(CommandKind.SUBMIT, api.Submit(session, 1, 1, prepare)).results
        assert [one.attr.ino for one in made[:3]] == [FILE, OTHER, FULL]
        told = forecast(op, world.machine.entry)
        (result,) = world.apply(CommandKind.SUBMIT, api.Submit(session, 2, 2, (op,))).results
        new = [result.attr.ino] if isinstance(result, api.Made) else []
        assert set(told) == set(world.touched).difference(new), op
