"""Two mounts move directories into each other, as programs do that have them open: without a look at what is above.

Each move is refused exactly where it would make a cycle, also with one that the other mount has not brought yet.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import product
from typing import Any

import pytest
import trio

from fusefs.client.journal import Journal
from fusefs.client.local import Local
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import LOG_DATA_COMMIT_BYTES
from tests.harness import LONG
from tests.noticing import search
from tests.sim.checkers import Violation, require
from tests.sim.crowds import Leader, play, play_many
from tests.unit.client.test_neighbours import list_all
from tests.unit.client.world import own_directory

DIRECTORIES, BRANCHES = 8, 2
ROUNDS = 8


class Forest:
    """Directories below ``home``. Each keeps its name."""

    def __init__(self, home: int) -> None:
        self.home = home
        self.parents: dict[int, int] = {}
        self.names: dict[int, bytes] = {}

    async def grow(self, volume: Volume) -> None:
        for number in range(DIRECTORIES):
            parent, name = self.home if number < BRANCHES else list(self.parents)[-BRANCHES], b"%d" % number
            ino = (await volume.mkdir(parent, name, 0o777, 0, 0)).ino
            self.parents[ino], self.names[ino] = parent, name

    def path(self, ino: int) -> list[int]:
        """From a directory upwards, without ``home``."""
        return [] if ino == self.home else [ino, *self.path(self.parents[ino])]

    def below(self, top: int) -> list[int]:
        return [ino for ino in self.parents if top in self.path(ino)]

    async def look(self, volume: Volume, ino: int) -> None:
        children = {child for child, parent in self.parents.items() if parent == ino}
        attr, listed = await volume.getattr(ino), set((await list_all(volume, ino)).values())
        require(listed == children and attr.nlink == 2 + len(children), "it has what was moved there", attr, listed)

    async def move(self, volume: Volume, ino: int, target: int) -> None:
        cycle = ino in self.path(target)
        try:
            await volume.rename(self.parents[ino], self.names[ino], target, self.names[ino])
        except FsError as error:
            require(cycle and error.code is Code.INVALID, "only a cycle is refused", ino, target, error)
        else:
            require(not cycle, "a cycle is refused", ino, target)
            self.parents[ino] = target


async def hold_up(volume: Volume, parent: int, data: bytes) -> None:
    """What follows in the journal waits for a chunk server."""
    handle, _ = await volume.create(parent, data[:8].hex().encode(), 0o644, os.O_WRONLY, 0, 0)
    await volume.write(handle, 0, data)
    await volume.flush(handle)
    await volume.release(handle)


async def scene(truth: Leader, volumes: Sequence[Volume]) -> None:
    """The second mount aims at the cycle that the first one's move has made possible, or impossible."""
    rng, (first, second) = truth.rng, volumes
    top = await own_directory(first)
    truth.world.store.before.append(lambda _: trio.sleep(1.0))
    first._session.journal.delay_s, first._session.exclusive.reclaim_after_s = 5.0, 0.0
    with truth.troubled():
        for number in range(ROUNDS):
            await first.getattr(top)
            forest = Forest((await first.mkdir(top, b"%d" % number, 0o777, 0, 0)).ino)
            await forest.grow(first)
            await first.syncfs()  # the second mount is given their numbers without a look-up
            inos = list(forest.parents)
            moves = [rng.choices(inos, k=2) for _ in range(rng.choice((1, 1, 3)))]
            if rng.random() < 0.5:  # any recall would bring the whole journal, so it has all that the moves do not name
                named = {ino for moved, target in moves for ino in (moved, forest.parents[moved], target)}
                for volume, ino in product((second, first), sorted({forest.home, *inos} - named)):
                    await volume.getattr(ino)
            await hold_up(first, top, rng.randbytes(LOG_DATA_COMMIT_BYTES + 1))
            for moved, target in moves:
                above = forest.path(moved) + forest.path(target)
                await forest.move(first, moved, target)
            if rng.random() < 0.5:
                truth.elect()
                await first._session.read(api.StatVolume())  # so it hears of that
            await forest.move(second, rng.choice(above), rng.choice(forest.below(moved)))
            for ino in [forest.home, *inos]:
                await forest.look(rng.choice(volumes), ino)


@pytest.mark.timeout(3600)
def test_a_move_is_refused_where_it_makes_a_cycle_and_nowhere_else() -> None:
    play_many("moves", scene)


def find_a_cycle() -> None:
    _, violation = search(lambda number: play(number, scene), 200, Violation)
    assert "cycle" in str(violation) or "below itself" in str(violation)


def test_it_is_noticed_where_others_have_leases_below_what_is_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Local._tree

    def known(self: Local, top: int) -> Any:
        with monkeypatch.context() as patch:
            patch.setattr(self, "owned", self._facts.peek)
            return real(self, top)

    monkeypatch.setattr(Local, "_tree", known)
    find_a_cycle()


@pytest.mark.skipif(not LONG, reason="runs with LONG=1")
def test_it_is_noticed_where_a_new_leader_is_not_told_of_what_is_below(monkeypatch: pytest.MonkeyPatch) -> None:
    add = Journal.add
    monkeypatch.setattr(Journal, "add", lambda self, op, at_ns, inos, growth: add(self, op, at_ns, inos[:3], growth))
    find_a_cycle()
