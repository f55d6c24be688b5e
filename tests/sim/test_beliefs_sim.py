"""In all simulations of whole mounts, each believes only what the leader's records allow (``tests/sim/beliefs.py``)."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import pytest

from fusefs.client.volume import Volume
from metadata import acl
from metadata.server.leasing import Leasing
from node.wire.errors import FsError
from tests.harness import LONG, seed
from tests.noticing import search
from tests.seeded import replayable, seeds
from tests.sim import (
    crowds, mounts_world, test_moves_sim, test_one_file_sim, test_shared_log_sim, test_two_directories_sim,
)
from tests.sim.beliefs import watched
from tests.sim.checkers import Violation
from tests.sim.programs import site
from tests.sim.programs.closing import ClosingLockedShelf, ClosingShelf
from tests.sim.programs.contents import LockedShelf, Shelf
from tests.sim.programs.tree import Garden
from tests.sim.troubles import judged
from tests.unit.client import test_locks_alone
from tests.unit.client.test_leases import nothing
from tests.unit.client.world import own_directory

pytestmark = pytest.mark.skipif(not LONG, reason="looking so often takes too long for a short run")

SCHEDULES = 100
LIST = acl.encode([acl.Entry(tag, 6, 5) for tag in (acl.USER_OBJ, acl.USER, acl.GROUP_OBJ, acl.MASK, acl.OTHER)])


async def access_lists(truth: crowds.Leader, volumes: Sequence[Volume]) -> None:
    """No other simulation has any. Nobody looks at what he is told: that is left to the checker."""
    crowd, rng, home = crowds.Crowd(truth.rng, list(volumes)), truth.rng, await own_directory(volumes[0])
    await volumes[0].setxattr(home, acl.DEFAULT, LIST)
    ino = (await volumes[0].mknod(home, b"f", 0o100666, 0, 0, 0)).ino

    async def write(volume: Volume) -> None:
        handle = await volume.open(ino, os.O_RDWR)
        await volume.write(handle, rng.randrange(50), rng.randbytes(10))
        await volume.flush(handle)
        await volume.release(handle)

    async def change() -> None:
        for _ in range(30):
            volume, name = crowd.somewhere(), rng.choice((acl.ACCESS, b"user.a"))
            chmod = partial(volume.setattr, ino, mode=rng.randrange(0o1000))
            acts = chmod, partial(volume.setxattr, ino, name, LIST), partial(volume.removexattr, ino, name)
            with suppress(FsError):  # there may be none
                await rng.choice((*acts, partial(volume.getxattr, ino, name), partial(write, volume)))()
            await crowd.pause(rng.choice((0, 1, 30)))

    await crowd.run(truth, change, change)


PLAYS: dict[str, Callable[[int], object]] = {
    "mounts": mounts_world.play,
    "crowded": partial(mounts_world.play, crowded=True),
    "unruly": partial(mounts_world.play, unruly=True),
    "one file": partial(crowds.play, scene=test_one_file_sim.scene),
    "given back": partial(crowds.play, scene=partial(test_one_file_sim.scene, kind=test_one_file_sim.GivenLife)),
    "closed file": test_one_file_sim.play_closed,
    "shared log": lambda number: test_shared_log_sim.play(number, through=number % 11 < 3),
    "moves": partial(crowds.play, scene=test_moves_sim.scene),
    "two directories": partial(crowds.play, scene=test_two_directories_sim.scene),
    "access lists": partial(crowds.play, scene=access_lists),
    "shelf": lambda number: site.play(Shelf, number, bool(number % 2)),
    "locked shelf": lambda number: site.play(LockedShelf, number, bool(number % 2)),
    "closing shelf": lambda number: site.play(ClosingShelf, number, bool(number % 2)),
    "closing locked shelf": lambda number: site.play(ClosingLockedShelf, number, bool(number % 2)),
    "garden": lambda number: site.play(Garden, number, bool(number % 2)),
    "locks": lambda seed: judged(seed, partial(test_locks_alone.play, elections=seed % 4, cuts=seed % 3), seed),
}


def play(kind: str, number: int) -> None:
    with watched():
        PLAYS[kind](number)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind", PLAYS)
def test_mounts_believe_only_what_the_leader_records(kind: str) -> None:
    base = seed("beliefs")
    for number in seeds(base, SCHEDULES):
        with replayable(number):
            play(kind, number)


@pytest.mark.timeout(600)
def test_it_is_noticed_where_a_full_leader_only_shares_what_was_made(monkeypatch: pytest.MonkeyPatch) -> None:
    keep = Leasing._keep
    monkeypatch.setattr(Leasing, "_keep", lambda self, session, made: self._node.full or keep(self, session, made))
    monkeypatch.setattr("tests.sim.troubles.check_made", lambda *_: None)
    _, error = search(partial(play, "one file"), SCHEDULES, Violation)
    assert "recalled before others see it" in str(error)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kind", "rule", "instead", "said"),
    [
        ("access lists", "fusefs.client.facts.Facts.drop_xattrs", lambda *_: None, "remembers is true"),
        ("access lists", "fusefs.client.facts.Facts._put_extents", lambda *_, **__: None, "remembers is true"),
        ("crowded", "tests.sim.mounts_kernel.Kernel.forget", nothing, "kernel shows is leased"),
    ],
)
def test_it_is_noticed_what_is_not_forgotten(
    kind: str, rule: str, instead: object, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rule, instead)
    _, error = search(partial(play, kind), SCHEDULES, Violation)
    assert said in str(error)
