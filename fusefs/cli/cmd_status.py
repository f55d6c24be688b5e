"""``fusefs status``: is the cluster well, who is part of it, what does it hold."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click
import trio

from fusefs.cli.layout import config_path_of, layout_of
from fusefs.cli.options import client_keys, key_option, output_of, with_json
from fusefs.cli.output import Output, count, missing_copies
from fusefs.cli.query import Answers, ask_all
from fusefs.cli.remains import why_unfit
from fusefs.cli.rows import DOWN, is_removed, member_rows, refusals, troubles, uncompared
from metadata.api import ServerRecord, StatusReply
from node.host.cluster import ClusterConfig, load_cluster
from node.host.exitcodes import Exit
from node.host.units import format_size
from node.rpc.security import CurveKeys
from node.wire.errors import FsError
from storage.api import ServerStatus

HEALTH_EXIT = {"healthy": Exit.OK, "degraded": Exit.FINDINGS, "down": Exit.UNREACHABLE}
COMPARED_S = 5.0  # so long it waits for the leader to look at a chunk server that has just come
AGAIN_S = 0.2


@click.command(short_help="Show how a cluster is, and who is part of it.")
@click.argument("cluster")
@key_option
@with_json
@click.pass_context
def status(context: click.Context, cluster: str, key: Path | None) -> None:
    """Show the state of CLUSTER, a cluster.toml or the directory that holds one.

    Exit code 0: healthy, 3: degraded, 4: down.
    """
    path = config_path_of(cluster)
    config = load_cluster(path)
    answers = trio.run(_ask, config, client_keys(config, path, key))
    if refusal := answers.refusal or answers.refusal_by_members:
        raise refusal
    report = report_of(config, answers)
    output = output_of(context)
    output.document(report)
    if not output.as_json:
        _print(output, report)
        for trouble in troubles(answers) + refusals(answers):
            output.line(trouble)
        for row in report["members"]:
            if row["role"] == DOWN and (why := why_unfit(layout_of(path.parent).data(row["name"]))):
                output.line(why)
    context.exit(HEALTH_EXIT[report["health"]])


async def _ask(config: ClusterConfig, keys: CurveKeys | None) -> Answers:
    until_s = trio.current_time() + COMPARED_S
    while True:
        answers = await ask_all(config, keys)
        if not uncompared(answers) or trio.current_time() >= until_s:
            return answers
        await trio.sleep(AGAIN_S)


def report_of(config: ClusterConfig, answers: Answers) -> dict[str, Any]:
    """Build the document of ``status --json`` from what the processes answered. Pure."""
    leader = answers.leader
    members = member_rows(config, answers)
    records = {record.name: record for record in leader.servers if record.note != "lost"} if leader else {}
    records = {name: record for name, record in records.items() if not is_removed(config, record)}
    servers = [
        _server(server.name, server.address, server.capacity_bytes, records.pop(server.name, None), leader,
                answers.servers.get(server.name))
        for server in config.servers
    ]
    servers += [_server(record.name, record.address, 0, record, leader, None) for record in records.values()]
    sessions = [
        {"id": session.id, "host": session.host, "mount": session.mount, "leases": session.leases}
        for session in (leader.sessions if leader else ())
    ]
    volume = _volume(config, leader)
    if leader is not None and all(isinstance(answer, ServerStatus) for answer in answers.servers.values()):
        volume["stored_bytes"] = sum(server["used_bytes"] for server in servers)  # fresher than the last heartbeats
    return {
        "health": _health(answers, members, servers, volume),
        "members": members,
        "servers": servers,
        "volume": volume,
        "sessions": sessions,
    }


def _server(
    name: str,
    address: str,
    capacity_bytes: int,
    record: ServerRecord | None,
    leader: StatusReply | None,
    answer: ServerStatus | FsError | None,
) -> dict[str, Any]:
    """One chunk server: its own word where it gave one, else what the leader remembers."""
    used, blocks = (record.used_bytes, record.blocks) if record else (0, 0)
    alive = record is not None and record.alive
    if isinstance(answer, ServerStatus):
        used, blocks, capacity_bytes = answer.used_bytes, answer.blocks, answer.capacity_bytes
        # It runs. Whether it serves is the leader's decision; without a leader its own word must do.
        state = "joining" if leader else answer.state
        if record is not None and ((alive and answer.server) or record.state in ("suspect", "out")):
            state = record.state
        if answer.state != "serving" and state == "serving":
            state = answer.state
    elif answer is None and record is not None and alive:
        state, capacity_bytes = record.state, record.capacity_bytes
    else:
        state = DOWN
        capacity_bytes = record.capacity_bytes if record else capacity_bytes
    return {
        "name": name,
        "address": address,
        "state": state,
        "used_bytes": used,
        "capacity_bytes": capacity_bytes,
        "blocks": blocks,
    }


def _volume(config: ClusterConfig, leader: StatusReply | None) -> dict[str, Any]:
    """Numbers that only a leader knows are null without one."""
    known = leader if leader is not None and leader.volume is not None else None
    return {
        "files": known.volume.files if known and known.volume else None,
        "bytes": known.volume.bytes if known and known.volume else None,
        "stored_bytes": known.stored_bytes if known else None,
        "replicas": (known.replicas if known else 0) or config.replicas,
        "under_replicated_blocks": known.under_replicated_blocks if known else None,
    }


def _health(
    answers: Answers, members: list[dict[str, Any]], servers: list[dict[str, Any]], volume: dict[str, Any]
) -> str:
    leader = answers.leader
    if leader is None:
        return "down"
    drained = {record.name for record in leader.servers if record.note == "drained"}
    well = all(member["role"] != DOWN for member in members) and all(
        server["state"] == "serving" or server["name"] in drained for server in servers
    )
    return "healthy" if well and not volume["under_replicated_blocks"] and not troubles(answers) else "degraded"


def _member_cells(row: dict[str, Any]) -> tuple[object, ...]:
    numbers = [None if row["role"] == DOWN else row[key] for key in ("term", "commit", "applied", "lag")]
    return row["name"], row["role"], *numbers, row["address"]


def _server_cells(row: dict[str, Any]) -> tuple[object, ...]:
    unknown = row["state"] == DOWN and not row["blocks"]  # 0 would read as if its data were gone
    used, blocks = (None, None) if unknown else (format_size(row["used_bytes"]), row["blocks"])
    return row["name"], row["state"], used, format_size(row["capacity_bytes"]), blocks, row["address"]


def _print(output: Output, report: dict[str, Any]) -> None:
    members, servers = map(_member_cells, report["members"]), map(_server_cells, report["servers"])
    output.line(report["health"])
    output.table(("MEMBER", "ROLE", "TERM", "COMMIT", "APPLIED", "LAG", "ADDRESS"), members)
    output.table(("SERVER", "STATE", "USED", "CAPACITY", "BLOCKS", "ADDRESS"), servers)
    volume = report["volume"]
    if volume["files"] is not None:
        stored = format_size(volume["stored_bytes"])
        files, copies = count(volume["files"], "file"), count(volume["replicas"], "replica")
        output.line(f"{files}, {format_size(volume['bytes'])} of data, {stored} stored, {copies}")
        if volume["under_replicated_blocks"]:
            output.line(missing_copies(volume["under_replicated_blocks"]))
    for row in report["sessions"]:
        output.line(f"mounted on {row['host']}:{row['mount']} (session {row['id']}, {count(row['leases'], 'lease')})")
