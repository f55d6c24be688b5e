"""``fusefs server``: which chunk servers there are, bringing one in, emptying and removing one."""

from __future__ import annotations

import math
import shlex
from pathlib import Path
from typing import Any

import click
import msgspec
import trio

from fusefs.cli.create import public_key_for
from fusefs.cli.layout import SERVER_PREFIX, Layout, layout_of
from fusefs.cli.leading import ask_leader
from fusefs.cli.options import as_size, as_text, client_keys, key_option, with_json
from fusefs.cli.output import Failure, Output, count, missing_copies
from fusefs.cli.query import ask_all
from fusefs.cli.rewriting import about_process, check_address, check_name, listeners, open_cluster, stop
from fusefs.cli.rows import is_removed, too_few_servers
from fusefs.cli.watching import CALL_TIMEOUT_S, Step, stuck_text, watch
from metadata.api import ChangeServer, GetHealing, HealingReply, ServerHealing
from node.host.cluster import ChunkServer, ClusterConfig
from node.host.editing import add_process, remove_process
from node.host.exitcodes import Exit, UsageError
from node.host.paths import ipc_address
from node.host.units import format_size
from node.wire.errors import Code, FsError
from node.wire.limits import SESSION_TEXT_BYTES_MAX, WEIGHT_MAX

KEEP_DISK = "keep its disk until `fusefs fsck` is clean"


@click.group()
def server() -> None:
    """Add, drain, remove and list chunk servers.

    CLUSTER is a cluster.toml or the directory that holds one. Every host has its own copy of cluster.toml: bring the
    changed one to the others.
    """


@server.command("add")
@click.option("--address", metavar="HOST:PORT", help="Where it serves (tcp).")
@click.option("--capacity", callback=as_size, metavar="SIZE", help="What it may store. Default: as the last one.")
@click.option("--host", callback=as_text, help="Failure domain: copies go to different hosts. Default: by address.")
@click.option("--rack", callback=as_text, help="Failure domain: and to different racks.")
@click.option("--weight", type=click.FloatRange(min=0, min_open=True),
              help="Its share beside others of its size. Default: 1.")
@about_process
def add(
    context: click.Context, cluster: str, name: str, key: Path | None, address: str | None, capacity: int | None,
    host: str | None, rack: str | None, weight: float | None,
) -> None:
    """Add chunk server NAME to the configuration, and make its key. Once it runs it takes its share of the data.

    A drained one of this name takes data again. With tcp, processes that run hear of the new one's key through the
    metadata service; where that does not answer, they know it after a restart with the changed cluster.toml, or when
    this command was given again.
    """
    if weight is not None and (math.isnan(weight) or weight > WEIGHT_MAX):
        raise UsageError(f"--weight {weight}: must be a finite number, {WEIGHT_MAX:g} at most")
    for flag, domain in (("--host", host), ("--rack", rack)):
        if domain and len(domain) > SESSION_TEXT_BYTES_MAX:
            raise UsageError(f"{flag}: {SESSION_TEXT_BYTES_MAX} characters at most, not {len(domain)}")
    path, config, output = open_cluster(context, cluster, alone=True)
    layout = layout_of(path.parent)
    known = any(entry.name == name for entry in config.servers)
    flags = {"capacity_bytes": capacity or None, "host": host, "rack": rack, "weight": weight}
    given: dict[str, Any] = {field: value for field, value in flags.items() if value is not None}
    if known:
        entry = config.server(name)
        if msgspec.structs.replace(entry, **given) != entry or not entry.address.endswith(address or ""):
            raise UsageError(f"{name} is configured otherwise: change that in {path}, and start it again")
        _serve_again(config, path, key, name)
    else:
        given.setdefault("capacity_bytes", config.servers[-1].capacity_bytes if config.servers else 0)
        entry = msgspec.structs.replace(_place(layout, config, name, address), **given)
    introduced = config.transport != "tcp" or _introduce(config, path, key, entry)
    if not known:
        if introduced and (config.transport == "tcp" or layout.living()):
            _serve_again(config, path, key, name, new=True)  # it may have been removed, and have its directory still
        elif introduced and layout.data(name).exists():
            output.warning(f"if {name} was drained it takes no data yet: give this again when the cluster is up")
        add_process(path, entry)
    if not introduced:
        output.line("the metadata service does not answer: what runs does not know the key yet; give the command again")
    running = name in layout.living()
    size = format_size(entry.capacity_bytes) if entry.capacity_bytes else "as much as its disk has"
    output.line(f"{name} is {'back' if running else 'configured'}, {size}")
    if not running:
        output.line(layout.start_hint(name, "fusefs-chunk", keyed=config.transport == "tcp"))
    output.line(f"then watch its share come: fusefs rebalance {shlex.quote(cluster)}")
    output.document({"name": name, "address": entry.address, "capacity_bytes": entry.capacity_bytes,
                     "introduced": introduced})


@server.command("drain")
@click.option("--no-wait", is_flag=True, help="Only begin it.")
@about_process
def drain(context: click.Context, cluster: str, name: str, key: Path | None, no_wait: bool) -> None:
    """Move everything from chunk server NAME to the others while it serves; no block ever has fewer copies.

    Exit code 3 where groups cannot move, because blocks are unreadable or find no room, or a server is away. All
    else has been copied then: where its disk will never read these again, stop it and remove it with --lost.
    Also where NAME does not answer, so that it was not read, and copies are missing: it may have the only good ones.
    """
    path, config, output = open_cluster(context, cluster)

    given_up = False  # for its silence, which ends a drain

    def step(reply: HealingReply) -> Step:
        nonlocal given_up
        found = _row(reply, name)
        state = found.record.state
        done = no_wait or found.record.note == "drained"
        if not done and state == "serving" and not given_up:
            raise Failure(f"{name} is not being drained any more: it was added again, or came back empty")
        given_up = state == "out"
        text = f"{found.groups} groups, {format_size(found.stored_bytes)} left"
        forgotten = state == "serving" or (given_up and not found.groups)
        return Step(found.groups, text, done, reply.changing == reply.stuck, forgotten)

    request = ChangeServer("drain", name)
    reply = trio.run(watch, config, client_keys(config, path, key), step, f"draining {name}", request)
    last = _row(reply, name)
    command = shlex.join(["fusefs", "server", "remove", cluster, name])
    empty = last.record.note == "drained"
    if empty and not last.record.alive:  # rows go on without one that is away, and do not read it
        if reply.under_replicated_blocks:
            doubt = f"{name} does not answer, and may have the only good copies of blocks that are missing"
            raise Failure(f"{doubt}: start it, and {KEEP_DISK}", Exit.FINDINGS)
        output.warning(f"{name} does not answer, and may not have been read: {KEEP_DISK}")
    elif empty:
        _warn_of_missing(output, reply, name)
    output.line(f"{name} is empty; remove it with: {command}" if empty else f"{name} is being drained")
    output.document({"name": name, "state": last.record.state, "groups": last.groups})


@server.command("remove")
@click.option("--lost", is_flag=True, help="Its disk is gone: give its data up, nobody waits for it any more.")
@about_process
def remove(context: click.Context, cluster: str, name: str, key: Path | None, lost: bool) -> None:
    """Remove chunk server NAME, drained or lost, from the configuration; where it runs on this host it is stopped."""
    path, config, output = open_cluster(context, cluster, alone=True)
    layout = layout_of(path.parent)
    configured = any(entry.name == name for entry in config.servers)
    if lost and name in layout.living():
        raise Failure(f"{name} runs here: drain it instead, or stop it first")
    before: HealingReply | None = None if lost else _ask(config, path, key, GetHealing())
    try:
        _ask(config, path, key, ChangeServer("lost" if lost else "remove", name))
    except FsError as error:
        if error.code is not Code.NOT_FOUND or not configured:
            raise
    if configured:
        remove_process(path, config.server(name))
    stopped = stop(layout, name)
    output.line(f"{name} is removed" + (", and stopped" if stopped else ""))
    if before is not None:
        _warn_of_missing(output, before, name)
    else:
        output.line("`fusefs fsck` tells whether it had the only copies of any files, and which")
        members_only = msgspec.structs.replace(config, servers=())
        for line in too_few_servers(trio.run(ask_all, members_only, client_keys(config, path, key))):
            output.warning(line)
    output.document({"name": name, "removed": True, "stopped": stopped})


@server.command("list")
@click.argument("cluster")
@key_option
@with_json
@click.pass_context
def list_servers(context: click.Context, cluster: str, key: Path | None) -> None:
    """Show each chunk server: its state, its groups beside those that it should have, what it stores."""
    path, config, output = open_cluster(context, cluster)
    reply: HealingReply = _ask(config, path, key, GetHealing())
    rows = [_document(found) for found in reply.servers if not is_removed(config, found.record)]
    output.document({
        "servers": rows, "under_replicated_blocks": reply.under_replicated_blocks, "changing_groups": reply.changing,
        "waiting_moves": reply.waiting, "lacking_bytes": reply.lacking_bytes, "stuck_groups": reply.stuck,
        "under_replicated_unsure": reply.unsure,
    })
    if not output.as_json:
        _print(output, reply, rows)


def _document(found: ServerHealing) -> dict[str, Any]:
    record = found.record
    return {
        "id": record.server, "name": record.name, "address": record.address, "host": record.host, "rack": record.rack,
        "weight": record.weight, "state": record.state, "note": record.note, "alive": record.alive,
        "groups": found.groups, "target_groups": round(found.target, 1), "used_bytes": record.used_bytes,
        "capacity_bytes": record.capacity_bytes, "blocks": record.blocks, "full": found.full,
    }


def _cells(row: dict[str, Any]) -> tuple[object, ...]:
    note = row["note"] or ("full" if row["full"] else "")
    state = f"{row['state']} ({note})" if note else row["state"]
    return (
        row["id"], row["name"], state, "yes" if row["alive"] else "no", row["groups"], row["target_groups"],
        format_size(row["used_bytes"]), format_size(row["capacity_bytes"]), row["blocks"], row["address"],
    )


def _print(output: Output, reply: HealingReply, rows: list[dict[str, Any]]) -> None:
    heads = ("ID", "SERVER", "STATE", "ALIVE", "GROUPS", "TARGET", "USED", "CAPACITY", "BLOCKS", "ADDRESS")
    output.table(heads, map(_cells, rows))
    if reply.changing or reply.waiting:
        output.line(f"{count(reply.changing, 'group is', 'groups are')} changing, {reply.waiting} more will move")
    if reply.stuck:
        output.line(stuck_text(reply.stuck))
    if reply.under_replicated_blocks:
        output.line(missing_copies(reply.under_replicated_blocks))
    elif reply.unsure:
        output.line("copies may be missing: the leader has not compared what all chunk servers hold yet")


# --- inside -----------------------------------------------------------------------------------------------------------


def _ask(config: ClusterConfig, path: Path, key: Path | None, request: msgspec.Struct) -> Any:
    return ask_leader(config, client_keys(config, path, key), request, CALL_TIMEOUT_S)


def _warn_of_missing(output: Output, reply: HealingReply, name: str) -> None:
    """Drained says nothing of a store that was away meanwhile, nor of a disk that is not mounted below an empty one."""
    if reply.under_replicated_blocks:
        doubt = f"copies of blocks are missing, which {name} may have if it was away or its disk is not mounted"
        output.warning(f"{doubt}: {KEEP_DISK}")
    elif reply.unsure:
        output.warning(f"the leader does not know yet whether copies are missing that {name} may have: {KEEP_DISK}")


def _serve_again(config: ClusterConfig, path: Path, key: Path | None, name: str, *, new: bool = False) -> None:
    """Have a drained chunk server take data again. ``new``: it is not in cluster.toml; then no leader need answer."""
    try:
        _ask(config, path, key, ChangeServer("serve", name))
    except FsError as error:
        if error.code is not Code.NOT_FOUND and not (new and error.code is Code.UNREACHABLE):  # never started yet
            raise


def _introduce(config: ClusterConfig, path: Path, key: Path | None, entry: ChunkServer) -> bool:
    """Have everybody let a chunk server in; whether the metadata service could be told."""
    try:
        _ask(config, path, key, ChangeServer("introduce", entry.name, entry.address, entry.public_key))
    except FsError as error:
        if error.code is not Code.UNREACHABLE:
            raise
        return False
    return True


def _row(reply: HealingReply, name: str) -> ServerHealing:
    for found in reversed(reply.servers):
        if found.record.name == name:
            return found
    raise FsError(Code.NOT_FOUND, f"the cluster has no chunk server {name}")


def _place(layout: Layout, config: ClusterConfig, name: str, address: str | None) -> ChunkServer:
    """Check name and address and return the entry of a new chunk server; with tcp its key is made."""
    check_name(name, SERVER_PREFIX, "chunk server")
    if config.transport == "ipc":
        if address:
            raise UsageError("--address goes with tcp; this cluster's sockets are files")
        return ChunkServer(name=name, address=ipc_address(layout.directory, name))
    if not address:
        raise UsageError("--address HOST:PORT is needed: where the new chunk server will serve")
    check_address("--address", address, listeners(config.members))  # it may take the place of a dead chunk server
    return ChunkServer(name=name, address=f"tcp://{address}", public_key=public_key_for(layout, name))
