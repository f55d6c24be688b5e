"""``fusefs gc``: what nothing references any more, and giving its space back now."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click
import trio

from fusefs.cli.layout import config_path_of
from fusefs.cli.leading import asking_leader
from fusefs.cli.options import client_keys, key_option, output_of, with_json
from fusefs.cli.output import Output, Progress, count
from fusefs.cli.query import ask_all
from metadata.api import CollectGarbage, GarbageReply
from node.host.cluster import ClusterConfig, load_cluster
from node.host.units import format_size
from node.rpc.security import CurveKeys
from node.wire.errors import Code, FsError
from node.wire.limits import REQUEST_TIMEOUT_S
from storage.api import ServerStatus

ROUNDS_MAX = 6  # a block is deleted two to three rounds after its end; a touch on the way costs two more
ROUND_TIMEOUT_S = 120.0


@click.command(short_help="Delete now what nothing references.")
@click.argument("cluster")
@click.option("--dry-run", is_flag=True, help="Only show what there is.")
@key_option
@with_json
@click.pass_context
def gc(context: click.Context, cluster: str, key: Path | None, dry_run: bool) -> None:
    """Delete what nothing references in CLUSTER now, instead of within the next minutes.

    Deleted blocks stay in quarantine for a while (storage.quarantine), which counts as free space.
    """
    path = config_path_of(cluster)
    config = load_cluster(path)
    with Progress("collecting garbage"):
        report = trio.run(collect, config, client_keys(config, path, key), dry_run)
    output = output_of(context)
    output.document(report)
    _print(output, report)


async def collect(config: ClusterConfig, keys: CurveKeys | None, dry_run: bool) -> dict[str, Any]:
    """Ask the leader for rounds until nothing waits, at most ROUNDS_MAX, or one takes long; return the report."""
    before = await _statuses(config, keys)
    deleted = adopted = rounds = 0
    goes_on = False
    async with asking_leader(config, keys) as ask:
        reply: GarbageReply = await ask(CollectGarbage(), ROUND_TIMEOUT_S)
        while not dry_run and rounds < ROUNDS_MAX and (reply.waiting or not rounds):
            try:
                reply = await ask(CollectGarbage(advance=True), ROUND_TIMEOUT_S)
            except FsError as error:
                if error.code is not Code.TIMEOUT:
                    raise
                # A round over a terabyte takes longer than that, and goes on; a leader that hangs fails here too
                reply, goes_on = await ask(CollectGarbage(), REQUEST_TIMEOUT_S), True
                break
            deleted, adopted, rounds = deleted + reply.deleted, adopted + reply.adopted, rounds + 1
    after = await _statuses(config, keys)
    freed_bytes = sum(before[name].used_bytes - after[name].used_bytes for name in before.keys() & after.keys())
    return {
        "epoch": reply.gc_epoch,
        "candidates": reply.candidates,
        "more_candidates": reply.more_candidates,
        "due": reply.due,
        "stored_bytes": sum(status.used_bytes for status in after.values()),
        "quarantined_bytes": sum(status.quarantined_bytes for status in after.values()),
        "unconfirmed_bytes": reply.unconfirmed_bytes,
        "deleted_blocks": deleted,
        "adopted_blocks": adopted,
        "freed_bytes": max(0, freed_bytes),
        "goes_on": goes_on,
        "not_counted": [server.name for server in config.servers if server.name not in after],
    }


async def _statuses(config: ClusterConfig, keys: CurveKeys | None) -> dict[str, ServerStatus]:
    """Of the chunk servers that answer, by name."""
    answers = (await ask_all(config, keys)).servers
    return {name: answer for name, answer in answers.items() if isinstance(answer, ServerStatus)}


def _print(output: Output, report: dict[str, Any]) -> None:
    more = " and more" if report["more_candidates"] else ""
    waiting = f"{count(report['candidates'], 'block')}{more} without a reference, {report['due']} due"
    output.line(f"epoch {report['epoch']}: {waiting}")
    stored, held = format_size(report["stored_bytes"]), format_size(report["quarantined_bytes"])
    output.line(f"{stored} stored, {held} in quarantine")
    if report["deleted_blocks"]:
        output.line(f"{count(report['deleted_blocks'], 'block')} deleted, {format_size(report['freed_bytes'])} freed")
    if report["goes_on"]:
        output.warning("the leader is still collecting, and more may be deleted than is told here: --dry-run shows it")
    for name in report["not_counted"]:
        output.warning(f"{name} does not answer: what it stores is not counted")
