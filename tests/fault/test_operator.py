"""A bad week of an operator's, in any order, while two mounts write: servers and members come, go and die, also in the
middle of a move; disks are wiped, put back as they once were, turn up again or get too small; catalogs, segments and
states go.

What destroys a copy waits until all copies are there. No call of the writers fails, and nothing is lost."""

from __future__ import annotations

import json
import random
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.host.cluster import ClusterConfig, load_cluster, save_cluster
from node.wire.limits import BLOCK_BYTES_MAX
from tests.fault.test_healing import FAST, PATIENCE_S, Load, servers
from tests.harness import FUSEFS, LONG, Cluster, cluster, need_fuse, run, seed, wait_for

STEPS = 12
SERVERS_MAX = 5
MEMBERS_MAX = 4


class Operator:
    def __init__(self, made: Cluster, load: Load, replicas: int, rng: random.Random) -> None:
        self.cluster, self.load, self.replicas, self.rng = made, load, replicas, rng

    def week(self) -> None:
        kinds: list[Callable[[], object]] = [
            self.add_server, self.drain, self.wipe, self.put_back, self.lose_catalog, self.lose_segment, self.restart,
            self.add_member, self.remove_member, self.replace_member, self.lose_state, self.squeeze,
        ]  # fmt: skip
        kinds = [self.die_in_a_move, self.die_in_a_move, *self.rng.sample(kinds, 5)]
        for _ in range(STEPS):
            step = self.rng.choice(kinds)
            print(step.__name__)
            step()
            self.load.progress()
            self.whole()

    def do(self, *words: str) -> None:
        """Give a command until it is not refused: some have to wait for a death to be noticed, or for a learner."""
        print(" ", *words)
        command = (FUSEFS, *words[:2], self.cluster.config, *words[2:])
        wait_for(lambda: not run(*command, check=False, timeout_s=PATIENCE_S).returncode, PATIENCE_S, str(words))

    def whole(self) -> None:
        def calm() -> bool:
            found = json.loads(self.cluster.command("server", "list", self.cluster.config, "--json").stdout)
            return found.get("changing_groups") == 0 and self.cluster.status()["health"] == "healthy"

        wait_for(calm, PATIENCE_S, "the cluster to heal by itself")
        self.cluster.audit()

    def kill(self, names: list[str]) -> str:
        name = self.rng.choice(names)
        print("  kill", name)
        self.cluster.kill(self.cluster.server_pids()[name])
        return name

    def restart(self) -> None:
        self.cluster.start(self.kill(self.servers() + self.members()))

    def unused(self, prefix: str, names: list[str]) -> str:
        return self.rng.choice([name for number in range(1, 8) if (name := f"{prefix}-{number}") not in names])

    # --- chunk servers ----------------------------------------------------------------------------------------

    def servers(self) -> list[str]:
        return [server.name for server in load_cluster(self.cluster.config).servers]

    def add_server(self) -> None:
        """With the data that one of this name has left, or without."""
        if len(self.servers()) < SERVERS_MAX:
            name = self.unused("storage", self.servers())
            if self.rng.random() < 0.5:
                shutil.rmtree(self.cluster.directory / name, ignore_errors=True)
            self.do("server", "add", name)
            self.cluster.start(name)
            wait_for(lambda: servers(self.cluster).get(name, {}).get("state") == "serving", PATIENCE_S, name)

    def drain(self) -> None:
        if len(self.servers()) > self.replicas:
            name = self.rng.choice(self.servers())
            self.do("server", "drain", name)
            self.do("server", "remove", name)

    def die_in_a_move(self) -> None:
        if len(self.servers()) == SERVERS_MAX:
            self.drain()
        self.add_server()
        time.sleep(self.rng.uniform(0, 2))
        name = self.kill(self.servers())
        self.load.progress()
        self.do("server", "remove", name, "--lost")

    def squeeze(self) -> None:
        """A server may store half of what it has. Writers do without it until it has room, so only of three copies."""
        if self.replicas < 3:
            return
        if len(self.servers()) == self.replicas:
            self.add_server()
            self.whole()
        name, config = self.kill(self.servers()), load_cluster(self.cluster.config)
        capacity_bytes = max(servers(self.cluster)[name]["used_bytes"] // 2, 4 * BLOCK_BYTES_MAX)
        less = [replace(one, capacity_bytes=capacity_bytes) if one.name == name else one for one in config.servers]
        self.configure(name, replace(config, servers=tuple(less)))
        self.load.progress()
        self.whole()
        self.configure(self.kill([name]), config)

    def configure(self, name: str, config: ClusterConfig) -> None:
        save_cluster(self.cluster.config, config)
        self.cluster.start(name)

    def damage(self, harm: Callable[[Path], object]) -> None:
        name = self.kill(self.servers())
        harm(self.cluster.directory / name)
        self.cluster.start(name)

    def wipe(self) -> None:
        self.damage(shutil.rmtree)

    def lose_catalog(self) -> None:
        self.damage(lambda data: shutil.rmtree(data / "catalog"))

    def lose_segment(self) -> None:
        self.damage(lambda data: self.rng.choice(sorted(data.glob("segments/*.seg"))).unlink())

    def put_back(self) -> None:
        """From a backup of a moment ago."""
        name = self.kill(self.servers())
        data, backup = self.cluster.directory / name, self.cluster.directory.with_name("backup")
        shutil.copytree(data, backup)
        self.cluster.start(name)
        self.load.progress()
        self.whole()
        shutil.rmtree(self.cluster.directory / self.kill([name]))
        backup.rename(data)
        self.cluster.start(name)

    # --- members ----------------------------------------------------------------------------------------------

    def members(self) -> list[str]:
        return [member.name for member in load_cluster(self.cluster.config).members]

    def add_member(self, limit: int = MEMBERS_MAX) -> None:
        if len(self.members()) < limit:
            name = self.unused("metadata", self.members())
            shutil.rmtree(self.cluster.directory / name, ignore_errors=True)
            self.do("member", "add", name)
            self.cluster.start(name)
            self.do("member", "promote", name)

    def remove_member(self) -> None:
        if len(self.members()) > 1:
            self.do("member", "remove", self.rng.choice(self.members()))

    def kill_one_of_three(self) -> str:
        while len(self.members()) < 3:
            self.add_member()
        self.whole()
        return self.kill(self.members())

    def replace_member(self) -> None:
        dead = self.kill_one_of_three()
        self.add_member(MEMBERS_MAX + 1)
        self.do("member", "remove", dead)

    def lose_state(self) -> None:
        name = self.kill_one_of_three()
        shutil.rmtree(self.cluster.directory / name / "state")
        self.cluster.start(name)


@pytest.mark.skipif(not LONG, reason="runs with LONG=1")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("members", "replicas"), [(1, 2), (3, 2), (3, 3)])
def test_a_bad_week(tmp_path: Path, members: int, replicas: int) -> None:
    need_fuse()
    number = seed("operator")
    sizes = {"members": members, "servers": replicas, "replicas": replicas}
    with cluster(tmp_path / "cluster", FAST, capacity="1GiB", **sizes) as made:
        load = Load(made, tmp_path, number)
        try:
            Operator(made, load, replicas, random.Random(number)).week()
            load.finish()
        finally:
            load.kill()
