"""Three mounts that want one lock without a pause have it in time slices, in which each decides about it by itself. No
ticket may be drawn twice under it, and nobody be left out, while leaders die and mounts stand still."""

from __future__ import annotations

import random
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness import LONG, Cluster, cluster, need_fuse, profile, seed, stopped, wait_for

ROUNDS = 10 if LONG else 1
TICKETS = 50  # for each program, between two faults

pytestmark = pytest.mark.timeout(1800 if LONG else 300)


def tickets_in(journal: Path) -> list[int]:
    return [int(line) for line in journal.read_text().split() if line.isdigit()]


class Drawing:
    """One program on each mount, and a counter of their own."""

    def __init__(self, made: Cluster, journals: Path) -> None:
        self._made = made
        self._name = journals.name
        self._journals = [journals / mount.name for mount in made.mounts]
        journals.mkdir()
        for journal in self._journals:
            journal.touch()

    @contextmanager
    def going_on(self, how: str, synced: str) -> Iterator[None]:
        (self._made.mounts[0] / self._name).write_bytes(b"%08d" % 0)
        command = [sys.executable, "-m", "tests.fault.turns_worker"]
        workers = [
            subprocess.Popen([*command, mount / self._name, how, synced, journal])
            for mount, journal in zip(self._made.mounts, self._journals)
        ]
        try:
            self.all_draw()
            yield
            for worker in workers:
                worker.terminate()
            assert [worker.wait(90) for worker in workers] == [0] * len(workers)
        finally:
            for worker in workers:
                worker.kill()
                worker.wait(60)

    def all_draw(self, but: str = "") -> None:
        """Return when the programs have drawn some more tickets, ``but`` for that on one mount."""
        least = {journal: len(tickets_in(journal)) + TICKETS for journal in self._journals if journal.name != but}
        wait_for(lambda: all(len(tickets_in(one)) >= least[one] for one in least), 120, "tickets for all")

    def outcome(self) -> tuple[list[int], int]:
        """The tickets in order, and the number that the counter ends at."""
        (last,) = {int((mount / self._name).read_bytes()) for mount in self._made.mounts}
        return sorted(ticket for journal in self._journals for ticket in tickets_in(journal)), last

    def errors(self) -> set[tuple[str, str]]:
        """Which the program on which mount has met."""
        return {(one.name, line) for one in self._journals for line in one.read_text().split() if line.isalpha()}


@pytest.fixture
def made(tmp_path: Path) -> Iterator[Cluster]:
    need_fuse()
    with cluster(tmp_path / "data", members=3) as made:
        for name in "abc":
            made.mount(tmp_path / name)
        yield made
        here = [profile(mount)["statistics"]["volume.locks.here"] for mount in made.mounts]
        print(f"locks that each mount has decided by itself: {here}")
        assert sum(map(bool, here)) > 1, "there were turns: how many depends on whether they pay on this machine"


def test_nothing_is_lost_while_no_lease_runs_out(made: Cluster, tmp_path: Path) -> None:
    rng = random.Random(seed("taking turns"))
    for number in range(ROUNDS):
        drawing = Drawing(made, tmp_path / f"round{number}")
        with drawing.going_on(rng.choice(("flock", "lockf")), "unsynced"):
            name = made.elected()
            made.kill(made.server_pids()[name])
            made.start(name)
            drawing.all_draw()
            with stopped(made.mount_pid(rng.choice(made.mounts))):
                time.sleep(rng.uniform(0.01, 0.5))
            drawing.all_draw()
        tickets, last = drawing.outcome()
        assert not drawing.errors() and tickets == list(range(last))


@pytest.mark.skipif(not LONG, reason="a lock that the service has given to a stopped mount stays for a minute")
def test_the_others_go_on_without_a_mount_that_stands_still(made: Cluster, tmp_path: Path) -> None:
    rng = random.Random(seed("turns without one"))
    for number in range(ROUNDS):
        drawing, mount = Drawing(made, tmp_path / f"round{number}"), rng.choice(made.mounts)
        with drawing.going_on(rng.choice(("flock", "lockf")), "synced"):
            with stopped(made.mount_pid(mount)):
                drawing.all_draw(but=mount.name)
            drawing.all_draw()
        tickets, last = drawing.outcome()
        assert drawing.errors() <= {(mount.name, "EIO"), (mount.name, "ETIMEDOUT")}
        assert len(set(tickets)) == len(tickets) and tickets[-1] < last
