"""End a mount of this host and wait until its process has flushed and gone."""

from __future__ import annotations

import errno
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from fusefs.cli.output import Failure, Progress
from fusefs.cli.processes import Ending
from fusefs.mount import syncing, table, utab
from fusefs.mount.plan import STOP_S
from fusefs.mount.state import MountState, find_state, states_of
from node.host.exitcodes import describe
from node.wire.errors import FsError

WAIT_S = STOP_S + 10.0  # the process gives up by itself before
KEPT_S = 1.0  # a mount namespace that has the mount for longer is taken for one that stays


@dataclass(frozen=True, slots=True)
class LocalMount:
    """One mount of a cluster on this host. ``state`` is None where its process left none that we may read."""

    path: str
    state: MountState | None

    def process(self) -> Ending:
        """Return the process that serves it; taken before it is told to end."""
        return Ending(self.state.holder if self.state else lambda: None)


class MountedElsewhere(Failure):
    """It is not mounted here any more, but in another mount namespace, so its process serves on."""


def mounts_here(cluster_path: Path) -> list[LocalMount]:
    """Return this host's mounts of a cluster.toml: those in the mount table and those whose process still lives."""
    found = {mount.path: find_state(cluster_path, mount.path) for mount in table.mounts_of(cluster_path)}
    for state, info in states_of(cluster_path):
        if info.mount not in found and state.holder() is not None:
            found[info.mount] = state
    return [LocalMount(path, state) for path, state in found.items()]


def end(path: str) -> None:
    """End the mount at an absolute path; return when everything is durable. Failure where that cannot be said."""
    entry = table.mounted_at(path)
    if entry is None or entry.type != table.FUSE_TYPE:
        raise Failure(f"{path} is not a fusefs mount")
    mount = LocalMount(path, find_state(table.cluster_of(entry.source), path))
    if table.is_dead(path):
        detach(mount)
        raise Failure(f"{path} was dead: its process had ended; it is cleared away, what was not synced is lost")
    with synced_if_untraced(mount):
        unmount(mount)


@contextmanager
def synced_if_untraced(mount: LocalMount) -> Iterator[None]:
    """Around the end of a living mount. A process whose state is not found can neither be waited for nor tell how it
    ended: it is another user's, or a runtime directory was cleared. So it is asked to sync before, while it can be;
    Failure afterwards where that has not succeeded."""
    doubt = ""
    if mount.state is None:
        try:
            with Progress(f"syncing {mount.path}"):
                syncing.sync(mount.path)
        except (FsError, OSError) as error:
            doubt = f"it cannot be said that everything was flushed: {describe(error)}"
    try:
        yield
    except Failure as failure:
        if not doubt:
            raise
        raise Failure(f"{failure.message}; {doubt}") from None
    if doubt:
        raise Failure(f"{mount.path} is unmounted, but {doubt}")


def unmount(mount: LocalMount) -> None:
    """Unmount as umount(8) does and wait for the process. While somebody uses the mount: Failure, nothing changed.
    MountedElsewhere where a container keeps it."""
    process, entry = mount.process(), table.mounted_at(mount.path)
    try:
        with Progress(f"unmounting {mount.path}"):
            table.unmount(mount.path)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        users = ", ".join(table.users_of(mount.path)) or "a process that cannot be seen from here"
        raise Failure(f"{mount.path} is busy: {users} uses it; end that or leave it, then try again") from None
    keeper = _keeper(entry.device) if entry is not None else ""
    if keeper:
        raise MountedElsewhere(f"{mount.path} is unmounted here, but {keeper} has it still, in a container or another "
                               "mount namespace: it is served, and flushed, until that ends")
    _wait_flushed(mount, process)


def _keeper(device: str) -> str:
    """Who has a mount in another namespace, and not just for a moment, as ip(8) has of all while it runs."""
    end_s = time.monotonic() + KEPT_S
    while (keeper := table.keeper_of(device)) and time.monotonic() < end_s:
        time.sleep(KEPT_S / 20)
    return keeper


def detach(mount: LocalMount) -> None:
    """Have the process unmount, lazily where somebody uses the mount, flush and end; a dead mount is cleared."""
    process = mount.process()
    process.terminate()
    _wait_flushed(mount, process)
    if any(entry.path == mount.path for entry in table.read_table() if entry.type == table.FUSE_TYPE):
        table.unmount(mount.path, lazy=True)
        utab.forget(mount.path)


def _wait_flushed(mount: LocalMount, process: Ending) -> None:
    """Wait until the process has ended. Failure when it does not, or when it said that something was not flushed."""
    with Progress(f"flushing {mount.path}"):
        ended = process.wait(WAIT_S)
    if not ended:
        raise Failure(f"{mount.path}: its process ({process.pid}) has not ended within {WAIT_S:g}s; it may be flushing")
    if mount.state is None:
        return
    mount.state.clear()  # what a killed process could not
    failure = mount.state.take_failure()
    if failure:
        raise Failure(f"{mount.path} is unmounted, but not everything was flushed: {failure}")
