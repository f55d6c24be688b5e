"""The files of a cluster that lives in one directory."""

from __future__ import annotations

import os
import shlex
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from metadata.placement import write_quorum
from node.host.cluster import ClusterConfig
from node.host.exitcodes import UsageError
from node.host.lock import lock_holder
from node.host.paths import full_path

CONFIG_NAME = "cluster.toml"
UNITS_DIRECTORY = Path("/etc/fusefs")  # where those of systemd/ have their configuration
MEMBER_PREFIX, SERVER_PREFIX = "metadata-", "storage-"


@dataclass(frozen=True, slots=True)
class Layout:
    """Paths under DIR, which is absolute."""

    directory: Path

    @property
    def config_path(self) -> Path:
        return self.directory / CONFIG_NAME

    @property
    def run(self) -> Path:
        return self.directory / "run"

    @property
    def up_lock(self) -> Path:
        """Held while ``fusefs up`` starts or watches the cluster, until mounts have outlived all of its servers."""
        return self.run / "up.lock"

    @property
    def wanted(self) -> Path:
        """Made by ``fusefs up`` in the foreground. ``down`` removes it first, so ``up`` knows why its servers end."""
        return self.run / "wanted"

    def data(self, name: str) -> Path:
        return self.directory / name

    def lock(self, name: str) -> Path:
        """Held by the process of this name for as long as it lives."""
        return self.data(name) / "lock"

    def segments(self, name: str) -> Iterator[Path]:
        """The files in which a chunk server has its blocks."""
        return self.data(name).glob("segments/*.seg")

    def log(self, name: str) -> Path:
        return self.directory / "log" / f"{name}.log"

    def pid(self, name: str) -> Path:
        return self.run / f"{name}.pid"

    def start_command(self, name: str) -> str:
        """What a person types to start this server."""
        return shlex.join(["fusefs", "up", str(self.directory), "--only", name, "--detach"])

    def start_hint(self, name: str, unit: str, *, keyed: bool) -> str:
        """The line that tells how to start a new server, maybe on another host. ``keyed``: it needs its key there.
        Where units run the servers, ``up`` would put the data among the configuration, and not start it at boot."""
        command = self.start_command(name)
        if self.directory == UNITS_DIRECTORY:
            command = shlex.join(["systemctl", "enable", "--now", f"{unit}@{name}"])
        needs = f", with this {CONFIG_NAME} and keys/{name}.key" if keyed else ""
        return f"start it, on its host{needs}: {command}"

    @property
    def down_command(self) -> str:
        return shlex.join(["fusefs", "down", str(self.directory)])

    def holder(self, name: str) -> int | None:
        """Return the pid of the living process of this name (0: alive, pid unknown), None when there is none."""
        return lock_holder(self.lock(name))

    def living(self) -> dict[str, int]:
        """Return the servers that run here, by name, whatever cluster.toml says."""
        found = {}
        for name in self._data_names():
            holder = self.holder(name)
            if holder is not None:
                found[name] = holder
        return found

    def _data_names(self) -> Iterator[str]:
        for path in sorted(self.directory.glob("*/lock")):
            if path.parent.name.startswith((MEMBER_PREFIX, SERVER_PREFIX)):
                yield path.parent.name


def layout_of(path: str | os.PathLike[str]) -> Layout:
    """Return the layout of a directory that need not exist. Symlinks stay: scripts find processes by the path given."""
    return Layout(_absolute(path))


def config_path_of(cluster: str | os.PathLike[str]) -> Path:
    """Return the absolute path of a cluster.toml that was named itself or by its directory."""
    path = _absolute(cluster)
    return path / CONFIG_NAME if os.path.isdir(path) else path  # where it is closed, reading it says so


def _absolute(path: str | os.PathLike[str]) -> Path:
    """UsageError for an empty path, which a shell makes of a variable that is not set: it is not the directory here.
    And for one that is not UTF-8, in which LMDB opens nothing."""
    if not os.fspath(path):
        raise UsageError("the path of the cluster is empty")
    full = full_path(path)
    shown = os.fsencode(full).decode(errors="replace")
    if shown != full:
        raise UsageError(f"the path of the cluster, {shown}, is not UTF-8; use another directory")
    return Path(full)


def names_of(config: ClusterConfig) -> list[str]:
    """Return the names of all server processes, in the order in which they are started."""
    return [member.name for member in config.members] + [server.name for server in config.servers]


def can_do_without(config: ClusterConfig, names: Collection[str]) -> bool:
    """Whether the other servers of a cluster still elect a leader, have every block and take new ones."""
    members = [member for member in config.members if member.name not in names]
    servers = [server for server in config.servers if server.name not in names]
    durable = write_quorum(config.replicas)  # copies that a block has at least
    lost = len(config.servers) - len(servers)
    return 2 * len(members) > len(config.members) and (not lost or lost < durable <= len(servers))
