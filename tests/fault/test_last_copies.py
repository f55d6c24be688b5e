"""Four chunk servers, two copies. Two are given up, and one of them returns nearly full, with the only copies of some
groups. It is drained, falls silent before it was read, is let go, and returns again: nothing is lost."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from fusefs.cli.leading import asking_leader
from metadata.api import ChangeServer, ClusterMap, GetClusterMap
from node.host.cluster import load_cluster
from node.wire.limits import GIB, LOSS_PAGE_BLOCKS, SERVER_SILENT_S
from tests.fault.copies import CALL_S, whole
from tests.fault.test_healing import PATIENCE_S, servers
from tests.harness import FUSEFS, LONG, Cluster, cluster, need_fuse, run, stopped, wait_for

SETTINGS = {"storage": {"heartbeat_interval": "1s", "quarantine": "1ms"}}  # as where space is short


def content(number: int) -> bytes:
    return random.Random(number).randbytes(100_000)


class Scene:
    """storage-5 has nothing to do with it: it is empty and does not run."""

    def __init__(self, made: Cluster) -> None:
        self.made = made
        now = self.rows(lambda now: not now.rows)
        numbers = {record.name: record.server for record in now.servers}
        self.one, self.both = numbers["storage-1"], {numbers["storage-1"], numbers["storage-2"]}
        self.rare = {number for number, row in enumerate(now.table) if set(row) == self.both}
        self.overdue_s = 0.0

    def ask(self, request: Any, until: Callable[[Any], object] = lambda _: True) -> Any:
        async def asking() -> Any:
            async with asking_leader(load_cluster(self.made.config), None) as ask:
                with trio.fail_after(PATIENCE_S):
                    while not until(reply := await ask(request, CALL_S)):
                        await trio.sleep(0.02)
                return reply

        return trio.run(asking)

    def rows(self, until: Callable[[ClusterMap], object]) -> ClusterMap:
        found: ClusterMap = self.ask(GetClusterMap(), until)
        return found

    def pid(self, number: int) -> int:
        return self.made.server_pids()[f"storage-{number}"]

    def give_up_two(self) -> None:
        """Return when their rows have gone on without them, and the first has little room left."""
        used_bytes = servers(self.made)["storage-1"]["used_bytes"]
        self.made.kill(self.pid(1), self.pid(2), self.pid(5))
        self.rows(lambda now: sum(record.alive for record in now.servers) == 2)
        for name in "storage-1", "storage-2":
            self.ask(ChangeServer("lost", name))
        self.rows(lambda now: not now.rows and all(map(self.both.isdisjoint, now.table)))
        self.made.config.write_text(self.made.config.read_text().replace(str(GIB), str(int(used_bytes / 0.96)), 1))

    def return_and_stop(self) -> None:
        """Stop storage-1 as soon as it fills no rare group any more: the last ones have not read it yet."""

        def filled(now: ClusterMap) -> bool:
            return self.rare.isdisjoint([row.group for row in now.rows if self.one in row.filling])

        self.made.start("storage-1")
        self.rows(lambda now: any(one.server == self.one and not one.note for one in now.servers))
        self.ask(ChangeServer("drain", "storage-1"))
        pid = self.pid(1)
        self.rows(filled)
        os.kill(pid, signal.SIGSTOP)
        self.overdue_s = time.monotonic() + SERVER_SILENT_S

    def let_go(self) -> None:
        """Return when it is in none of the rare groups that it was leaving."""
        now = self.rows(lambda now: self.rare.isdisjoint([row.group for row in now.rows if self.one in row.leaving]))
        assert not any(one.alive for one in now.servers if one.server == self.one), "let go before it was overdue"

    def resume(self) -> None:
        os.kill(self.pid(1), signal.SIGCONT)


def soon(scene: Scene) -> None:
    scene.let_go()
    assert not whole(scene.made), "it was read in time"
    scene.resume()


def flapping(scene: Scene) -> None:
    soon(scene)
    for _ in range(2):
        time.sleep(1)
        with stopped(scene.pid(1)):
            time.sleep(SERVER_SILENT_S + 1)


def first_after_a_restart(scene: Scene) -> None:
    """The new leader has searched twice before it hears the members of the rows, and they are not overdue yet."""
    scene.let_go()
    assert not whole(scene.made), "it was read in time"
    with stopped(scene.pid(3), scene.pid(4)):
        scene.made.kill(scene.made.server_pids()["metadata-1"])
        scene.made.start("metadata-1")
        scene.resume()
        time.sleep(4)


def while_the_search_waits(scene: Scene) -> None:
    """For an answer of storage-1, all the time that this is overdue. A pass begins when any server is given up."""
    time.sleep(scene.overdue_s - 1.5 - time.monotonic())
    scene.ask(ChangeServer("lost", "storage-5"))
    scene.let_go()
    scene.resume()


@pytest.mark.skipif(not LONG, reason="runs with LONG=1")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("returns", "pages"), [(soon, 3), (flapping, 3), (first_after_a_restart, 3), (while_the_search_waits, 1)]
)
def test_the_only_copies_are_not_dropped(tmp_path: Path, returns: Callable[[Scene], None], pages: int) -> None:
    need_fuse()
    files = pages * LOSS_PAGE_BLOCKS - LOSS_PAGE_BLOCKS // 4
    with cluster(tmp_path / "cluster", SETTINGS, servers=5, replicas=2, capacity="1GiB") as made:
        mount = made.mount(tmp_path / "mnt")
        (mount / "first").touch()
        run(FUSEFS, "server", "drain", made.config, "storage-5", timeout_s=PATIENCE_S)
        for number in range(files):
            (mount / str(number)).write_bytes(content(number))
        run(FUSEFS, "sync", mount)
        made.umount(mount)
        made.settled_bytes()
        scene = Scene(made)
        scene.give_up_two()
        scene.return_and_stop()
        returns(scene)
        wait_for(lambda: whole(made), 60, "every block to have its copies")
        made.mount(mount)
        for number in range(files):
            assert (mount / str(number)).read_bytes() == content(number)
