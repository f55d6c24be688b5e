"""``fusefs up``: a whole cluster of real processes on this host, its data under one directory."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Mapping
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass
from typing import Any

import click
import trio

from fusefs.cli.cmd_down import bring_down, end_mount
from fusefs.cli.create import Flags, check_flags, check_same, create_cluster
from fusefs.cli.layout import MEMBER_PREFIX, SERVER_PREFIX, Layout, can_do_without, layout_of, names_of
from fusefs.cli.options import as_addresses, as_size, client_keys, output_of, with_json
from fusefs.cli.output import Failure, Output, Progress, count
from fusefs.cli.rewriting import check_name
from fusefs.cli.starting import Cluster, asked_to_stop, check_not_running, check_ports, listening, wait_gone
from fusefs.cli.unmounting import mounts_here, warn_of_dead_servers
from fusefs.mount import table
from node.host.cluster import ClusterConfig, load_cluster
from node.host.disk import PASSING
from node.host.exitcodes import Exit, UsageError
from node.host.lock import LivenessLock, lock_holder
from node.host.paths import check_entry, private_directory, replace_file
from node.host.units import format_size

LOOK_S = 0.5  # between looks for processes that other commands have started


@dataclass(frozen=True, slots=True)
class Wish:
    """What this call of ``up`` is to do, beside the shape of the cluster."""

    mount: str | None
    only: str | None
    start: bool
    detach: bool
    welcome: bool


@click.command(short_help="Make a cluster in a directory, or start it again.")
@click.argument("directory", metavar="DIR")
@click.option("--mount", "mnt", metavar="MNT", help="Mount the cluster on this empty directory too.")
@click.option("--members", type=int, help="Metadata members. Default 1.")
@click.option("--servers", type=int, help="Chunk servers. Default 1.")
@click.option("--replicas", type=int, help="Copies of each block. Default 1.")
@click.option("--transport", type=click.Choice(["ipc", "tcp"]), help="Default ipc; tcp is encrypted and makes keys.")
@click.option("--capacity", callback=as_size, metavar="SIZE",
              help="What each chunk server may store, such as 10GiB. Default: free space less 5 %, shared among them.")
@click.option("--address", "addresses", callback=as_addresses, multiple=True, metavar="NAME=HOST:PORT",
              help="Where a process listens (tcp); metadata-1-peer is where members reach metadata-1.")
@click.option("--no-start", is_flag=True, help="Only write configuration and keys.")
@click.option("--detach", is_flag=True, help="Return when everything serves.")
@click.option("--only", metavar="NAME", help="Start only this process of an existing cluster.")
@click.option("--welcome", is_flag=True, hidden=True)
@with_json
@click.pass_context
def up(
    context: click.Context,
    directory: str,
    mnt: str | None,
    members: int | None,
    servers: int | None,
    replicas: int | None,
    transport: str | None,
    capacity: int | None,
    addresses: Mapping[str, str],
    no_start: bool,
    detach: bool,
    only: str | None,
    welcome: bool,
) -> None:
    """Bring up a cluster in DIR: made when there is none, started again otherwise.

    Prints `ready` when everything serves; Ctrl-C or SIGTERM then stops it all, as `fusefs down DIR` does.
    """
    flags = Flags(members, servers, replicas, transport, capacity, addresses)
    wish = Wish(table.absolute(mnt) if mnt else None, only, not no_start, detach, welcome)
    check_flags(flags)
    layout = layout_of(directory)
    check_entry(layout.run)
    output = output_of(context)
    config = _configuration(layout, flags, wish)
    names = _names(config, wish)
    if not wish.start:
        _introduce(layout, config, output)
        output.document(_document(layout, config, {}, None))
        return
    check_not_running(layout, names)
    if wish.mount and _surviving(layout, wish.mount) is None:
        table.check_mount_point(wish.mount)
    _introduce(layout, config, output)
    private_directory(layout.run)
    lock = LivenessLock(layout.up_lock, str(layout.directory))
    with nullcontext() if wish.only else lock:
        if not trio.run(_run, layout, lock, config, names, wish, output):
            context.exit(Exit.FINDINGS)


def _configuration(layout: Layout, flags: Flags, wish: Wish) -> ClusterConfig:
    """Load the cluster of DIR, or make it."""
    if not layout.config_path.exists():
        if wish.only:
            raise UsageError(f"--only {wish.only}: there is no cluster in {layout.directory} yet")
        if wish.mount and wish.start:
            table.check_mount_point(wish.mount)
        create_cluster(layout, flags)
    config = load_cluster(layout.config_path)
    check_same(flags, config)
    return config


def _surviving(layout: Layout, path: str) -> int | None:
    """Return the pid of a mount of this cluster that lives on there. It is kept: to make room for a new one before its
    servers are back would lose what it has not stored."""
    pids = [mount.pid for mount in mounts_here(layout.config_path) if mount.path == path and mount.on_top]
    return pids[0] if pids and pids[0] and not table.is_dead(path) else None


def _introduce(layout: Layout, config: ClusterConfig, output: Output) -> None:
    capacity = format_size(sum(server.capacity_bytes for server in config.servers))
    shape = ", ".join([
        count(len(config.members), "member"), count(len(config.servers), "server"), count(config.replicas, "replica")
    ])
    output.line(f"cluster in {layout.directory}: {shape}, {config.transport}, {capacity}")


def _names(config: ClusterConfig, wish: Wish) -> list[str]:
    """Those to start. By its name a process is started as what it is, and ``down`` finds it."""
    for member in config.members:
        check_name(member.name, MEMBER_PREFIX, "member")
    for server in config.servers:
        check_name(server.name, SERVER_PREFIX, "chunk server")
    names = names_of(config)
    if wish.only is None:
        return names
    if wish.only not in names:
        raise UsageError(f"--only {wish.only}: the cluster has no such process; it has {', '.join(names)}")
    return [wish.only]


async def _run(
    layout: Layout, lock: LivenessLock, config: ClusterConfig, names: list[str], wish: Wish, output: Output
) -> bool:
    """Start, mount, and unless detached watch until told to stop; then bring everything down. Return whether all that
    was to be started served."""
    check_ports(config, names)
    cluster = Cluster(layout, config, client_keys(config, layout.config_path, None))
    with asked_to_stop() as asked, ExitStack() as at_the_end:
        async with listening(asked):
            mount_pid = await _start(cluster, layout, names, wish, asked)
            # Also when the announcement fails because nobody reads it: what is in the foreground does not outlive us.
            if asked.is_set() or not wish.detach:
                at_the_end.callback(_stop, cluster, layout, wish, output, everything=not (asked.is_set() or wish.only))
            if asked.is_set():
                raise click.Abort
            if not wish.detach and not wish.only:
                replace_file(layout.wanted, b"")
            _announce(layout, config, cluster, mount_pid, wish, output)
            if not wish.detach:
                await _watch(cluster, layout, lock, mount_pid, wish, asked, output)
            unasked = not wish.detach and not asked.is_set() and (wish.only or layout.wanted.exists())
    if unasked and cluster.failed:
        raise Failure(f"{wish.only} does not run any more" if wish.only else "no server is left running")
    return not cluster.refused


def _stop(cluster: Cluster, layout: Layout, wish: Wish, output: Output, *, everything: bool) -> None:
    """Stop all of the cluster that runs here, or only what this command has started."""
    try:
        if everything:
            bring_down(layout, output)
            return
        try:
            for mount in mounts_here(layout.config_path):
                if mount.path == wish.mount:
                    if mount.traced:
                        warn_of_dead_servers(layout, output)
                    end_mount(mount, output)
        finally:
            cluster.stop_started()
    except KeyboardInterrupt:
        output.warning(f"interrupted: what still runs is stopped by: {layout.down_command}")
        raise


async def _watch(
    cluster: Cluster, layout: Layout, lock: LivenessLock, mount_pid: int | None, wish: Wish, asked: trio.Event,
    output: Output,
) -> None:
    """Report what ends; return when told to stop or when nothing is left."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_cancel_when, asked, nursery.cancel_scope)
        if mount_pid is not None:
            nursery.start_soon(_report_mount, str(wish.mount), mount_pid, output)
        if not wish.only:
            for name in [*(child.name for child in cluster.children.values()), *cluster.refused]:
                nursery.start_soon(_report_successors, cluster, layout, name, output)
        await cluster.watch(output)
        if not wish.only:
            await _wait_none_left(layout, lock, output)
        elif mount_pid is not None:  # it may have what only that server takes, once it is started again
            with suppress(ProcessLookupError):
                await wait_gone(mount_pid)
        nursery.cancel_scope.cancel()


async def _report_successors(cluster: Cluster, layout: Layout, name: str, output: Output) -> None:
    """Say so when a server ends that ``up --only`` has started in place of ours. How, only a parent is told."""
    while True:
        with suppress(OSError):  # it has just ended
            if pid := layout.holder(name):
                await wait_gone(pid)
                if pid not in cluster.children and layout.wanted.exists():
                    output.warning(f"{name} has ended; see {layout.log(name)}; unless that was meant, start it again: "
                                   f"{layout.start_command(name)}")
        await trio.sleep(LOOK_S)


async def _wait_none_left(layout: Layout, lock: LivenessLock, output: Output) -> None:
    """Return when no server and no mount of the directory runs, whoever has started it: ``up --only`` replaces ours. A
    mount without servers is not ended, which would lose what it has not stored; another ``up`` may start them."""
    told = False
    while True:
        try:
            if pids := list(layout.living().values()):
                told = False
            elif pids := [pid for mount in mounts_here(layout.config_path) if (pid := mount.pid) is not None]:
                lock.release()
                if not told:
                    again = shlex.join(["fusefs", "up", str(layout.directory), "--detach"])
                    output.warning("no server runs, and what mounts have not stored yet is lost if this is stopped "
                                   f"now; start them again: {again}")
                told = True
            elif (starter := lock_holder(layout.up_lock)) and starter != os.getpid():  # its servers are about to come
                pids = [starter]
            else:
                return
        except OSError as error:
            if error.errno not in PASSING:
                raise
            await trio.sleep(LOOK_S)  # to fail would stop all that runs
            continue
        with trio.move_on_after(LOOK_S):
            try:
                await wait_gone(max(pids))
            except OSError:  # it has just ended, or its pid cannot be told
                await trio.sleep(LOOK_S / 5)


async def _start(cluster: Cluster, layout: Layout, names: list[str], wish: Wish, asked: trio.Event) -> int | None:
    """Start everything; return the pid of the mount. Where that fails or is cut short, nothing is left running."""
    started = False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_cancel_when, asked, nursery.cancel_scope)
        await cluster.start(names)
        try:
            if wish.only is None or wish.mount:
                await cluster.wait_serving(whole=wish.only is None)
            else:
                await cluster.wait_joined(wish.only)
            mount_pid = None
            if wish.mount:
                with Progress(f"mounting on {wish.mount}"):
                    mount_pid = _surviving(layout, wish.mount) or await cluster.mount(wish.mount)
        except BaseException:
            cluster.stop_started()
            raise
        started = True
        nursery.cancel_scope.cancel()
    if not started:
        raise click.Abort
    return mount_pid


async def _cancel_when(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


async def _report_mount(mount: str, pid: int, output: Output) -> None:
    """Say so when the mount ends by itself."""
    with suppress(ProcessLookupError):  # one that was kept is not our child, and may be gone without a trace
        await wait_gone(pid)
    output.warning(f"{mount} is no longer mounted")


def _announce(
    layout: Layout, config: ClusterConfig, cluster: Cluster, mount_pid: int | None, wish: Wish, output: Output
) -> None:
    pids = {child.name: pid for pid, child in cluster.children.items()}
    output.document(_document(layout, config, pids, wish.mount if mount_pid is not None else None))
    for name, pid in pids.items():
        output.line(f"{name} runs (process {pid})")
    if cluster.replicas != config.replicas:
        output.warning(f"replicas = {config.replicas} in cluster.toml changes nothing: the volume was made with "
                       f"{cluster.replicas}, and keeps that")
    for why in cluster.refused.values():
        output.warning(f"{why}; the cluster goes on without it")
    if cluster.wiped and not can_do_without(config, cluster.wiped):
        output.warning(f"{', '.join(cluster.wiped)} came back empty, so files may have lost data: `fusefs fsck` names "
                       "them. If a disk is only not mounted, stop the cluster before anything is written")
    if wish.mount:
        output.line(f"mounted on {wish.mount}")
    if wish.welcome:
        _welcome(layout, wish, output)
    if not wish.detach:
        output.line(f"ready {wish.mount}" if wish.welcome and wish.mount else "ready")


def _document(layout: Layout, config: ClusterConfig, pids: dict[str, int], mount: str | None) -> dict[str, Any]:
    def entry(name: str, address: str) -> dict[str, Any]:
        return {"name": name, "address": address, "pid": pids.get(name)}

    return {
        "cluster": str(layout.config_path),
        "members": [entry(member.name, member.address) for member in config.members],
        "servers": [entry(server.name, server.address) for server in config.servers],
        "mount": mount,
    }


def _own_command() -> str:
    """How a shell starts this very command."""
    path = os.path.abspath(sys.argv[0])
    return "fusefs" if shutil.which("fusefs") == path else path


def _welcome(layout: Layout, wish: Wish, output: Output) -> None:
    """One screen: what runs, what to type next."""
    there = shlex.quote(str(wish.mount))
    output.line()
    output.line(f"A filesystem of your own is mounted on {wish.mount}; its data lie in {layout.directory}.")
    output.line("In another terminal, for instance:")
    output.line()
    output.line(f"    cp -r /usr/share/common-licenses {there}/")
    output.line(f"    ls -l {there}/common-licenses")
    output.line(f"    df -h {there}")
    output.line(f"    {shlex.join([_own_command(), 'status', str(layout.config_path)])}")
    output.line()
    output.line("Ctrl-C unmounts and stops it; the data stay, and the same command brings them back.")
