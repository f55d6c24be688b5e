"""End a mount of this host and wait until its process has flushed and gone."""

from __future__ import annotations

import errno
import os
import shlex
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from fusefs.cli.layout import Layout, can_do_without, names_of
from fusefs.cli.mounted import interruptibly
from fusefs.cli.options import client_keys
from fusefs.cli.output import Failure, Output, Progress
from fusefs.cli.processes import OUT_OF_REACH, Ending, process_named
from fusefs.mount import syncing, table, utab
from fusefs.mount.state import MountState, Receipt, find_state, states_of
from node.host.cluster import load_cluster
from node.host.exitcodes import ConfigError, describe
from node.host.identity import is_ending
from node.wire.errors import FsError
from node.wire.limits import REQUEST_TIMEOUT_S, STOP_FLUSH_S, STOP_MOVING_S_MAX

# The process gives up by itself before, unless it gets on: its last attempt may wait for names, then for bytes.
WAIT_S = STOP_FLUSH_S + 2 * REQUEST_TIMEOUT_S + 10.0


@dataclass(frozen=True, slots=True)
class LocalMount:
    """One place of this host where a cluster is mounted, or was by a process that still lives; then it has no
    ``device``. ``state`` is None where no process has left any of this place that we may read."""

    path: str
    device: str
    source: str
    state: MountState | None
    receipt: Receipt | None = field(default=None, compare=False)  # of a process that lived when it was found

    def process(self) -> Ending:
        """Return the process that serves it; taken before it is told to end."""
        return Ending(self.state.holder if self.state else lambda: None)

    @property
    def pid(self) -> int | None:
        """Of the process that is known to serve it (0: not its number)."""
        return self.state.holder() if self.state else None

    @property
    def traced(self) -> bool:
        """Whether a process is known to serve it."""
        return self.pid is not None

    @property
    def on_top(self) -> bool:
        """Whether its path leads to it. Else unmounting that would take another filesystem away."""
        top = table.mounted_at(self.path)
        return top is not None and top.device == self.device

    @property
    def places(self) -> list[str]:
        """Where its filesystem is mounted now."""
        return table.places_of(self.device, self.source)


class Busy(Failure):
    """Somebody uses it: nothing was changed."""


class MountedElsewhere(Failure):
    """It is not mounted here any more, but in another mount namespace, so its process serves on."""


def mounts_here(cluster_path: Path) -> list[LocalMount]:
    """Return this host's mounts of a cluster.toml: those in the mount table, the newest first, as they can be taken
    away; then those that are not, and whose process still lives."""
    found = [_local(mount) for mount in reversed(table.mounts_of(cluster_path))]
    for state, info in states_of(cluster_path):
        if all(mount.state != state for mount in found) and state.holder() is not None:
            found.append(LocalMount(info.mount, "", "", state, state.receipt()))
    return found


def _local(mount: table.Mount) -> LocalMount:
    state = find_state(table.cluster_of(mount.source), mount.path, mount.owner)
    process = state.holder() if state else None
    living = process is not None and not (process and is_ending(process))
    return LocalMount(mount.path, mount.device, mount.source, state, state.receipt() if state and living else None)


def end(path: str) -> None:
    """End the mount at an absolute path; return when everything is durable. Failure where that cannot be said."""
    entry = table.mounted_at(path)
    if entry is None or entry.type != table.FUSE_TYPE:
        _wait_unmounted(path)
        return
    mount = _local(entry)
    if table.is_dead(path):
        detach(mount)
        raise Failure(f"{path} was dead: its process had ended; it is cleared away, what was not synced is lost")
    if entry.owner == os.geteuid():  # another user may name any file as the source of his
        with suppress(OSError):  # the servers may be another user's
            warn_of_dead_servers(Layout(table.cluster_of(entry.source).parent), Output())
    with synced(mount):
        unmount(mount)


def _wait_unmounted(path: str) -> None:
    """Wait for a mount that has left this place and still flushes, as after a command that was interrupted. Who is only
    told that nothing is mounted switches the host off."""
    mounts = [LocalMount(path, "", "", state, state.receipt()) for state in table.claims_on(path)]
    if not mounts:
        raise Failure(f"{path} is not a fusefs mount")
    for mount in mounts:
        process = mount.process()
        if mount.receipt is not None and mount.receipt.blank:
            raise Failure(f"{path} is not a fusefs mount, but {process_named(process.pid)} runs for it and may not "
                          "have flushed: it is still used, is mounted elsewhere, or is only starting")
        _wait_flushed(mount, process)


def warn_of_dead_servers(layout: Layout, output: Output) -> None:
    """Say what has to be started, while there is time for it, where mounts cannot flush without."""
    try:
        config = load_cluster(layout.config_path)
    except (FsError, ConfigError, OSError):
        return  # stopping needs none
    living = layout.living()
    # A start that fails or is interrupted takes the pid files away, but not the logs.
    ours = [name for name in names_of(config) if layout.pid(name).exists() or layout.log(name).exists()]
    dead = [name for name in ours if name not in living]
    if any(member.name in dead for member in config.members):
        from fusefs.cli.query import with_voters_only  # only here: it takes longer to load than the rest

        with suppress(FsError, ConfigError, OSError):
            config = with_voters_only(config, client_keys(config, layout.config_path, None))
    if can_do_without(config, dead):
        return
    from fusefs.cli.remains import why_unfit  # likewise

    unfit = {one.name: why for one in config.members if one.name in dead and (why := why_unfit(layout.data(one.name)))}
    for why in unfit.values():
        output.warning(why)
    if not can_do_without(config, unfit):
        output.warning(f"what mounts have not stored yet will be lost, unless that is mended within {STOP_FLUSH_S:g}s: "
                       "a mere start does not save it")
        return
    for name in [name for name in names_of(config) if name in dead and name not in unfit]:
        output.warning(f"{name} has ended: what mounts have not stored yet is lost, unless it is started within "
                       f"{STOP_FLUSH_S:g}s: {layout.start_command(name)}")


@contextmanager
def synced(mount: LocalMount) -> Iterator[None]:
    """Wrap the unmounting of a living mount; raise Failure afterwards unless its data are known to be durable.

    Mostly the end of its process tells that. It cannot where the process serves on at another place, or is not found
    (it is another user's, or a runtime directory was cleared): such a mount is synced first, while it is there."""
    doubt = ""
    if not mount.traced or len(mount.places) > 1:
        try:
            with Progress(f"syncing {mount.path}"):
                interruptibly(syncing.sync, mount.path)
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


def unmount(mount: LocalMount, *, insist: bool = False) -> None:
    """Unmount as umount(8) does, and wait for the process unless that serves on at another place. While somebody uses
    the mount: Busy, nothing changed. MountedElsewhere where a container keeps it. ``insist``: the process is to end
    even where it is still used, through a place that was unmounted lazily."""
    process, several = mount.process(), len(mount.places) > 1
    if process.pid is None and mount.receipt is None:  # it was moved here: what lies there tells of an earlier one
        mount = replace(mount, state=None)
    try:
        with Progress(f"unmounting {mount.path}"):
            if mount.on_top:  # still: else another filesystem would go
                table.unmount(mount.path)
    except OSError as error:
        if error.errno == errno.EBUSY:
            busy = f"{mount.path} is busy: {users(mount)} uses it; end that or leave it, then try again"
            raise Busy(busy) from None
        if mount.on_top:  # else somebody has been faster
            raise
    places = mount.places  # others may have gone with this one, by propagation
    keeper = "" if places else _keeper(mount)
    if process.over:  # what is seen may be the next mount, with the same number
        _wait_flushed(mount, process)
    elif places and several:
        utab.forget(mount.path)
    elif places:
        raise Failure(f"{mount.path} was moved or covered meanwhile: it is still mounted on {places[0]}")
    elif keeper:
        then = "flushing, then ending it there too" if insist else "it is served, and flushed, until that ends"
        raise MountedElsewhere(f"{mount.path} is unmounted here, but {keeper} has it still, in a container or another "
                               f"mount namespace: {then}")
    else:
        if insist:
            process.terminate()
        _wait_flushed(mount, process)


def users(mount: LocalMount) -> str:
    """Who keeps it busy, for a person."""
    inside = [f"the {one.type} on {one.path}" for one in table.read_table() if one.path.startswith(f"{mount.path}/")]
    return ", ".join([*table.users_of(mount.path), *inside[:1]]) or "a process that cannot be seen from here"


def _keeper(mount: LocalMount) -> str:
    """Who has a mount in another namespace, and not just for a moment, as ip(8) has of all while it runs."""
    end_s = time.monotonic() + table.KEPT_S
    while (keeper := table.keeper_of(mount.device, mount.source)) and time.monotonic() < end_s:
        time.sleep(table.KEPT_S / 20)
    return keeper


def detach(mount: LocalMount) -> None:
    """Have the process unmount, lazily where somebody uses the mount, flush and end; a dead mount is cleared."""
    process = mount.process()
    process.terminate()
    if process.stays_out_of_reach():  # it may have been told there, and needs the servers to flush
        Output().warning(f"the process of {mount.path} {OUT_OF_REACH}; it is waited for {WAIT_S:g}s")
    _wait_flushed(mount, process)
    if mount.on_top and not mount.traced:  # the next one there may have the same device
        table.unmount(mount.path, lazy=True)
        utab.forget(mount.path)


def _ends(process: Ending, receipt: Receipt | None) -> bool:
    """Wait for the process, again and again while it says that it gets on: its servers may be stopped next."""
    end_s = time.monotonic() + STOP_MOVING_S_MAX
    while True:
        before_ns = receipt.touched_ns if receipt else 0
        if process.wait(WAIT_S):
            return True
        if receipt is None or receipt.touched_ns == before_ns or time.monotonic() > end_s:
            return False


def _wait_flushed(mount: LocalMount, process: Ending) -> None:
    """Wait until the process has ended. Failure when it does not, or when it said that something was not flushed."""
    try:
        with Progress(f"flushing {mount.path}"):
            ended = _ends(process, mount.receipt)
    except KeyboardInterrupt:
        again = shlex.join(["fusefs", "umount", mount.path])
        Output().warning(f"interrupted: {mount.path} may still be flushing; that is waited for by: {again}")
        raise
    if not ended:
        raise Failure(f"{mount.path}: {process_named(process.pid)} has not ended in time; it may be flushing")
    if mount.state is None:
        return
    if warning := mount.state.take_warning():
        Output().warning(f"{mount.path}: {warning}")
    failure = mount.state.take_failure()
    if not mount.traced:  # else these are the files of the next one
        mount.state.clear()  # what a killed or failed process has left
    if not failure and mount.receipt is not None and not mount.receipt.signed:
        failure = "its process was killed, or has failed; see its log"
    if failure:
        raise Failure(f"{mount.path} is unmounted, but not everything was flushed: {failure}")
