"""``fusefs fsck``: is every referenced block where it must be, and nothing else? It changes nothing.

A block whose bytes the metadata service still has itself need not be anywhere else.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import click
import msgspec
import trio

from fusefs.cli.casualties import Casualty, casualties_of
from fusefs.cli.layout import config_path_of
from fusefs.cli.leading import Ask, asking_leader
from fusefs.cli.options import client_keys, key_option, output_of, with_json
from fusefs.cli.output import Output, Progress, count
from metadata.api import ClusterMap, FindReferences, GetClusterMap, ListReferences, References, ServerRecord
from node.host.cluster import ClusterConfig, load_cluster
from node.host.exitcodes import Exit, exit_code
from node.host.keys import client_security
from node.rpc.client import Connection
from node.rpc.context import Transport
from node.rpc.security import CurveKeys
from node.wire.errors import Code, FsError
from storage.api import CATALOGUE, LIVE, FindBlocks, FindBlocksReply, ListBlocks, ListBlocksReply, StoredBlock, group_of

PAGE_BLOCKS = 4096
FIND_BLOCKS = 256  # asked for at once: each may be a seek in a server's catalog, or a read on the leader's loop
CALL_TIMEOUT_S = 30.0
AWAY_S = 5.0  # enough for a restart, or a lost packet while connecting
PAUSE_S = 0.2
WINDOW_EPOCHS = 3  # a block that nobody references is a candidate, or young, for so long
SHOWN_MAX = 20
AWAY_HINT = "start it; or, if its disk is gone, `fusefs server remove --lost` it"

AskServer = Callable[[msgspec.Struct], Awaitable[Any]]
Reach = Callable[[ClusterMap], Awaitable[dict[int, AskServer]]]  # the servers of a map that are not out, by number


@dataclass(slots=True)
class Audit:
    """What one pass found. Each finding was looked at twice."""

    blocks: int = 0
    copies: int = 0
    lost: list[bytes] = field(default_factory=list)  # referenced, and nowhere
    short: list[bytes] = field(default_factory=list)  # referenced, on fewer servers than its group has
    unreferenced: list[bytes] = field(default_factory=list)  # stored, old, and the volume does not know it
    files: list[Casualty] = field(default_factory=list)  # that use what is lost
    not_asked: list[str] = field(default_factory=list)  # servers that are out, and whose disks were not given up

    @property
    def clean(self) -> bool:
        return not (self.lost or self.short or self.unreferenced)


@click.command(short_help="Compare what files reference with what is stored.")
@click.argument("cluster")
@key_option
@with_json
@click.pass_context
def fsck(context: click.Context, cluster: str, key: Path | None) -> None:
    """Compare what the files of CLUSTER reference with what its chunk servers store. Reads names, no data.

    Files that have lost data are named. Damage is known once a program or `fusefs scrub` has read it.

    Exit code 3 when something is missing or left over. All chunk servers must answer.
    """
    path = config_path_of(cluster)
    config = load_cluster(path)
    with Progress("comparing blocks"):
        audit = trio.run(run_audit, config, client_keys(config, path, key))
    _print(output_of(context), audit)
    context.exit(Exit.OK if audit.clean else Exit.FINDINGS)


def _print(output: Output, audit: Audit) -> None:
    found = {"lost": audit.lost, "short": audit.short, "unreferenced": audit.unreferenced}
    names = {what: [block.hex() for block in blocks] for what, blocks in found.items()}
    files = [file.document() for file in audit.files]
    output.document({"clean": audit.clean, "blocks": audit.blocks, "copies": audit.copies, **names, "files": files})
    output.line(f"{count(audit.blocks, 'block')} referenced, {audit.copies} copies stored")
    for what, blocks in names.items():
        if blocks:
            more = f" and {len(blocks) - SHOWN_MAX} more" if len(blocks) > SHOWN_MAX else ""
            output.line(f"{what}: {', '.join(blocks[:SHOWN_MAX])}{more}")
    if audit.files:
        output.line(f"{count(len(audit.files), 'file')} cannot be read whole:")
    for file in audit.files:
        output.line(f"  {file.line()}")
    for name in audit.not_asked if audit.lost else ():
        output.warning(f"{name} is out and was not asked, but may have good copies: start it before you give files up")


async def run_audit(config: ClusterConfig, keys: CurveKeys | None) -> Audit:
    """Connect to everybody and compare. Raises FsError where somebody does not answer."""
    public_keys = {server.address: server.public_key for server in config.servers}
    servers: dict[int, AskServer] = {}

    async def reach(cluster: ClusterMap) -> dict[int, AskServer]:
        records = [record for record in cluster.servers if record.state != "out"]
        for record in records:
            if record.server not in servers:
                public_key = record.public_key or public_keys.get(record.address, "")
                connection = _connect(transport, config, keys, record, public_key)
                await nursery.start(connection.run)
                servers[record.server] = asking(connection, record)
        return {record.server: servers[record.server] for record in records}

    async with asking_leader(config, keys) as ask, Transport() as transport, trio.open_nursery() as nursery:
        audit = await compare(ask, reach)
        cluster: ClusterMap = await ask(GetClusterMap(), CALL_TIMEOUT_S)
        audit.files = await casualties_of(audit.lost, ask, CALL_TIMEOUT_S)
        out = {record.name for record in cluster.servers if record.state == "out" and record.note != "lost"}
        audit.not_asked = [server.name for server in config.servers if server.name in out]
        nursery.cancel_scope.cancel()
    return audit


def _connect(
    transport: Transport, config: ClusterConfig, keys: CurveKeys | None, record: ServerRecord, public_key: str
) -> Connection:
    security = client_security(config, keys, public_key)
    return Connection(transport, record.address, CATALOGUE, cluster_id=config.cluster_id_bytes, security=security)


def asking(connection: Connection, record: ServerRecord) -> AskServer:
    """Return how to ask a server. One that the leader has heard of lately may be away for ``AWAY_S`` at a time: a pass
    takes hours on a large volume, and would end with the first connection that breaks."""

    async def ask(request: msgspec.Struct) -> Any:
        until = math.inf if record.alive else -math.inf
        while True:
            try:
                return (await connection.call(request, timeout_s=CALL_TIMEOUT_S)).body
            except FsError as error:
                if exit_code(error) is not Exit.UNREACHABLE:
                    raise
                until = min(until, trio.current_time() + AWAY_S)
                if error.code is Code.TIMEOUT or trio.current_time() >= until:
                    raise FsError(error.code, f"{record.name} does not answer ({error.detail}): {AWAY_HINT}") from error
            await trio.sleep(PAUSE_S)

    return ask


async def compare(ask: Ask, reach: Reach) -> Audit:
    """Look up every name that the volume knows on the servers, and every name that a server has in the volume, a page
    at a time; then look again at whatever seemed wrong."""
    audit = Audit()
    cluster: ClusterMap = await ask(GetClusterMap(), CALL_TIMEOUT_S)
    servers = await reach(cluster)
    doubtful: list[bytes] = []
    after = b""
    more = True
    while more:
        page: References = await ask(ListReferences(after, PAGE_BLOCKS), CALL_TIMEOUT_S)
        stored = await _stored([block for block, _ in page.blocks], servers)
        audit.blocks += sum(references > 0 for _, references in page.blocks)
        audit.copies += sum(block.state == LIVE for blocks in stored.values() for block in blocks.values())
        doubtful += _judge(cluster, page, stored, Audit())
        more, after = page.more, page.blocks[-1][0] if page.blocks else after
    for server, one in servers.items():
        after, more = b"", True
        while more:
            listed: ListBlocksReply = await one(ListBlocks(after, PAGE_BLOCKS))
            page = await _known([block.block for block in listed.blocks], ask)
            known = dict(page.blocks)
            unknown = {block.block: block for block in listed.blocks if block.block not in known}
            audit.copies += sum(block.state == LIVE for block in unknown.values())
            doubtful += _judge(cluster, References((), False, page.gc_epoch), {server: unknown}, Audit())
            more, after = listed.more, listed.blocks[-1].block if listed.blocks else after
    await _look_again(sorted(set(doubtful)), ask, reach, audit)
    return audit


async def _look_again(doubtful: list[bytes], ask: Ask, reach: Reach, into: Audit) -> None:
    """Groups move meanwhile, also to servers that have just come. So a block is judged by the row that it has now, and
    has another turn where that changes while it is looked for."""
    while doubtful:
        blocks = doubtful[:PAGE_BLOCKS]
        del doubtful[:PAGE_BLOCKS]
        cluster: ClusterMap = await ask(GetClusterMap(), CALL_TIMEOUT_S)
        stored = await _stored(blocks, await reach(cluster))
        page = await _known(blocks, ask)
        since: ClusterMap = await ask(GetClusterMap(cluster.pg_epoch), CALL_TIMEOUT_S)
        changed = {row.group for row in since.rows}
        moved = {block for block in blocks if cluster.table and group_of(block, len(cluster.table)) in changed}
        doubtful += sorted(moved)
        found = Audit()
        _judge(cluster, page, stored, found)
        lost = [block for block in found.lost if block not in moved]
        _check_not_only_away(cluster, lost)
        into.lost += lost
        into.short += [block for block in found.short if block not in moved]
        into.unreferenced += [block for block in found.unreferenced if block not in moved]


def _check_not_only_away(cluster: ClusterMap, lost: Sequence[bytes]) -> None:
    """A server that was given up for its silence is not asked; but what it may have is not lost."""
    rows = [cluster.table[number] for number in {group_of(block, len(cluster.table)) for block in lost}]
    for record in cluster.servers:
        if record.state == "out" and not record.note and any(record.server in row for row in rows):
            raise FsError(Code.UNREACHABLE, f"{record.name} does not answer, and may have the only copies: {AWAY_HINT}")


async def _known(blocks: Sequence[bytes], ask: Ask) -> References:
    """Which of these blocks the volume knows. The epoch is that of the first answer: by it no block is too old."""
    parts: list[References] = [
        await ask(FindReferences(tuple(blocks[at : at + FIND_BLOCKS])), CALL_TIMEOUT_S)
        for at in range(0, len(blocks), FIND_BLOCKS)
    ]
    known = tuple([found for part in parts for found in part.blocks])
    logged = tuple([block for part in parts for block in part.logged])
    return References(known, False, parts[0].gc_epoch if parts else 0, logged)


async def _stored(blocks: Sequence[bytes], servers: dict[int, AskServer]) -> dict[int, dict[bytes, StoredBlock]]:
    """What each server has of these blocks."""
    found: dict[int, dict[bytes, StoredBlock]] = {}
    for server, one in servers.items():
        found[server] = {}
        for at in range(0, len(blocks), FIND_BLOCKS):
            reply: FindBlocksReply = await one(FindBlocks(tuple(blocks[at : at + FIND_BLOCKS])))
            found[server].update({block.block: block for block in reply.blocks})
    return found


def _judge(
    cluster: ClusterMap, page: References, stored: dict[int, dict[bytes, StoredBlock]], into: Audit
) -> list[bytes]:
    """Add what is wrong to ``into``; return the blocks that it is about."""
    wrong: dict[bytes, Any] = {}
    moving = {row.group: {*row.filling, *row.leaving} for row in cluster.rows}
    known, logged = dict(page.blocks), frozenset(page.logged)
    for block, references in known.items():
        number = group_of(block, len(cluster.table)) if cluster.table else 0
        row = cluster.table[number] if cluster.table else ()
        if number in moving:  # whoever fills may lack it, and whoever leaves need not have it
            row = tuple([server for server in row if server not in moving[number]])
        holders = [s for s in stored if block in stored[s] and stored[s][block].state == LIVE]
        short = len([server for server in row if server in holders]) < len(row)
        if references and short and block not in logged:
            wrong[block] = None
            (into.short if holders else into.lost).append(block)
    for blocks in stored.values():
        for name, found in blocks.items():
            left = name not in known and found.state == LIVE and found.epoch < page.gc_epoch - WINDOW_EPOCHS + 1
            if left and name not in wrong:
                wrong[name] = None
                into.unreferenced.append(name)
    return list(wrong)
