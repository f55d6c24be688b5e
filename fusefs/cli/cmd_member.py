"""``fusefs member``: who belongs to the metadata service, who votes, who leads."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Any

import click
import msgspec
import trio

from fusefs.cli.create import PEER_SUFFIX, peer_of, public_key_for
from fusefs.cli.layout import MEMBER_PREFIX, Layout, layout_of
from fusefs.cli.leading import ask_leader
from fusefs.cli.options import client_keys, key_option, with_json
from fusefs.cli.output import Failure, Output, Progress, count
from fusefs.cli.query import Answers, ask_all
from fusefs.cli.remains import holds_member
from fusefs.cli.rewriting import about_process, check_address, check_name, listeners, open_cluster, stop
from fusefs.cli.rows import DOWN, member_rows, refusals
from metadata.api import ANSWERS_TOO, ChangeMembers
from node.host.cluster import ClusterConfig, Member
from node.host.editing import add_process, alone_with, remove_process
from node.host.exitcodes import Exit, UsageError
from node.host.paths import ipc_address
from node.wire.errors import Code, FsError

CHANGE_TRY_S = 8.0
CHANGE_FIND_S = 20.0  # a leader that is removed hands over first


@click.group(short_help="Add, promote, remove and list metadata members.")
def member() -> None:
    """Add, remove and promote members of the metadata service, and say who leads.

    CLUSTER is a cluster.toml or the directory that holds one. Every host has its own copy of cluster.toml: bring the
    changed one to the others; those that run already have heard of the change and need no restart.
    """


@member.command("add")
@click.option("--address", metavar="HOST:PORT", help="Where it serves clients (tcp).")
@click.option("--peer-address", metavar="HOST:PORT", help="Where other members reach it (tcp). Default: port + 1000.")
@about_process
def add(
    context: click.Context, cluster: str, name: str, key: Path | None, address: str | None, peer_address: str | None
) -> None:
    """Add member NAME, as a learner: it gets the state and follows, and has no vote before it is promoted."""
    path, config, output = open_cluster(context, cluster, alone=True)
    layout = layout_of(path.parent)
    wanted = _place(layout, config, name, address, peer_address)
    request = ChangeMembers("add", name, *_absolute(layout, wanted), wanted.public_key)
    number = _ask(config, path, key, request)
    add_process(path, msgspec.structs.replace(wanted, id=number))
    output.line(f"{name} is member {number}, a learner")
    if all(known.id != number for known in config.members) and holds_member(layout.data(name)):
        output.line(f"first stop what runs under this name, and remove {layout.data(name)}: that is another member's")
    output.line(layout.start_hint(name, "fusefs-meta", keyed=config.transport == "tcp"))
    word = shlex.quote(cluster)
    output.line(f"once `fusefs member list {word}` shows no lag: fusefs member promote {word} {name}")
    output.document({"name": name, "id": number, "role": "learner", "address": wanted.address})


@member.command("promote")
@about_process
def promote(context: click.Context, cluster: str, name: str, key: Path | None) -> None:
    """Make learner NAME a voter, once it has caught up."""
    path, config, output = open_cluster(context, cluster)
    number = _ask(config, path, key, ChangeMembers("promote", name))
    output.line(f"{name} is a voter")
    output.document({"name": name, "id": number, "role": "voter"})


@member.command("remove")
@about_process
def remove(context: click.Context, cluster: str, name: str, key: Path | None) -> None:
    """Remove member NAME, dead or alive; where it runs on this host it is stopped. Its number is never used again."""
    path, config, output = open_cluster(context, cluster, alone=True)
    layout = layout_of(path.parent)
    known = any(entry.name == name for entry in config.members)
    try:
        _ask(config, path, key, ChangeMembers("remove", name))
    except FsError as error:
        left = known or (name.startswith(MEMBER_PREFIX) and name in layout.living())  # by a remove that was cut off
        if error.code is not Code.NOT_FOUND or not left:
            raise
    if known:
        remove_process(path, config.member(name))
    stopped = stop(layout, name)
    output.line(f"{name} is no member any more" + (", and stopped" if stopped else ""))
    here = f" in {layout.data(name)}" if layout.data(name).exists() else ""  # else on another host, or a unit's
    output.line(f"its data{here} are of no use to anybody")
    output.document({"name": name, "removed": True, "stopped": stopped})


@member.command("transfer-leader")
@about_process
def transfer_leader(context: click.Context, cluster: str, name: str, key: Path | None) -> None:
    """Hand leadership over to voter NAME."""
    path, config, output = open_cluster(context, cluster)
    number = _ask(config, path, key, ChangeMembers("transfer", name))
    output.line(f"{name} leads")
    output.document({"name": name, "id": number, "role": "leader"})


@member.command("recover")
@click.option("--others-are-lost", "lost", is_flag=True, help="Confirms that their data are gone for good.")
@about_process
def recover(context: click.Context, cluster: str, name: str, key: Path | None, lost: bool) -> None:
    """Have member NAME go on alone, where most voters have lost their data and nobody can lead any more.

    What the others knew and NAME does not is lost, and so is what mounts have not brought yet. Never do this for
    members that are only down, or cut off.
    """
    path, config, output = open_cluster(context, cluster)
    survivor, keys = config.member(name), client_keys(config, path, key)
    if not lost:
        raise UsageError("this gives all other members up, with what only they know: say --others-are-lost")
    answers = trio.run(ask_all, config, keys)
    leader = answers.leader
    others = [other for other, answer in answers.members.items() if other != name and not isinstance(answer, FsError)]
    if others and leader is not None:
        raise Failure(f"{leader.status.name} leads: remove members that are lost with `fusefs member remove`")
    if others:  # the survivor knows only whom it reaches itself
        raise Failure(f"{min(others)} {ANSWERS_TOO}")
    only = msgspec.structs.replace(config, members=(survivor,))
    with Progress(f"waiting for {name} to lead"):
        _ask(only, path, key, ChangeMembers("recover", name))
        _ask(only, path, key, ChangeMembers("transfer", name))  # answered when it leads
    gone = [entry for entry in config.members if entry != survivor]
    with alone_with(path):
        for entry in gone:
            remove_process(path, entry)
    output.line(f"{name} leads, and is the only voter. Never start the others with their data again")
    output.line(f"see whether files have lost data: fusefs fsck {shlex.quote(cluster)}; then add new members")
    output.document({"name": name, "id": survivor.id, "role": "leader", "removed": [entry.name for entry in gone]})


@member.command("list")
@click.argument("cluster")
@key_option
@with_json
@click.pass_context
def list_members(context: click.Context, cluster: str, key: Path | None) -> None:
    """Show each member: its role, what it has and by how much it lags. Exit code 4 where nobody leads."""
    path, config, output = open_cluster(context, cluster)
    answers = trio.run(ask_all, config, client_keys(config, path, key))
    if answers.refusal is not None:
        raise answers.refusal
    rows = [_row(config, answers, row) for row in member_rows(config, answers)]
    output.document({"members": rows})
    if not output.as_json:
        _print(output, rows)
    if answers.leader is None:
        heard = f"{sum(row['role'] != DOWN for row in rows)} of {count(len(rows), 'member')} answered"
        for line in (*refusals(answers), f"no leader was found: {heard}, and it takes most voters to elect one"):
            output.warning(line)
        context.exit(Exit.UNREACHABLE)


def _row(config: ClusterConfig, answers: Answers, row: dict[str, Any]) -> dict[str, Any]:
    """A row of ``status`` with what only matters here."""
    leader = answers.leader
    seen = {known.name: known for known in leader.members} if leader is not None else {}
    numbers = {entry.name: entry.id for entry in config.members} | {known.name: known.member for known in seen.values()}
    view = seen.get(row["name"])
    return {
        "id": numbers.get(row["name"]),
        **row,
        "match": view.match if view is not None else None,
        "state": view.state if view is not None else "",
    }


def _print(output: Output, rows: list[dict[str, Any]]) -> None:
    keys = "id", "name", "role", "state", "match", "applied", "lag", "address"
    heads = "ID", "MEMBER", "ROLE", "STATE", "MATCH", "APPLIED", "LAG", "ADDRESS"
    shown = [row | {"applied": None} if row["role"] == DOWN else row for row in rows]  # 0 would read as all lost
    output.table(heads, [[row[key] for key in keys] for row in shown])


# --- inside -----------------------------------------------------------------------------------------------------------


def _ask(config: ClusterConfig, path: Path, key: Path | None, request: ChangeMembers) -> int:
    return int(ask_leader(config, client_keys(config, path, key), request, CHANGE_TRY_S, CHANGE_FIND_S).member)


def _place(layout: Layout, config: ClusterConfig, name: str, address: str | None, peer_address: str | None) -> Member:
    """Check the flags and return the entry of a new member; with tcp its key is made. Its ``id`` is a placeholder."""
    check_name(name, MEMBER_PREFIX, "member")
    if config.transport == "ipc":
        if address or peer_address:
            raise UsageError("--address goes with tcp; this cluster's sockets are files")
        endpoints = ipc_address(layout.directory, name), ipc_address(layout.directory, name + PEER_SUFFIX)
        return Member(id=1, name=name, address=endpoints[0], peer_address=endpoints[1])
    if not address:
        raise UsageError("--address HOST:PORT is needed: where the new member will serve")
    taken = listeners(entry for entry in config.processes if entry.name != name)
    check_address("--address", address, taken)
    if peer_address == address:
        raise UsageError(f"--peer-address {peer_address}: a member needs another port for its peers than for clients")
    peer_address = peer_address or peer_of(address, taken)
    check_address("--peer-address", peer_address, taken)
    return Member(
        id=1,
        name=name,
        address=f"tcp://{address}",
        peer_address=f"tcp://{peer_address}",
        public_key=public_key_for(layout, name),
    )


def _absolute(layout: Layout, entry: Member) -> tuple[str, str]:
    """The addresses as every process of this cluster understands them: cluster.toml has ipc paths beside itself."""
    base = layout.config_path.resolve().parent

    def absolute(given: str) -> str:
        return f"ipc://{base / given.removeprefix('ipc://')}" if given.startswith("ipc://") else given

    return absolute(entry.address), absolute(entry.peer_address)
