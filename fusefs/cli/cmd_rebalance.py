"""``fusefs rebalance`` and ``fusefs scrub``: wait, with progress, for what the cluster does by itself."""

from __future__ import annotations

from pathlib import Path

import click
import trio

from fusefs.cli.layout import config_path_of
from fusefs.cli.options import as_size, client_keys, key_option, output_of, with_json
from fusefs.cli.output import Output, count
from fusefs.cli.watching import Step, watch
from metadata.api import STRATEGIES, HealingReply, ServerHealing, SetStrategy, StartScrub
from node.host.cluster import load_cluster
from node.host.exitcodes import Exit
from node.host.units import format_size

SETTLED_LOOKS = 4  # so often in a row nothing may be left to do: a server that has just come is not known yet


@click.command(short_help="Wait until the data are spread as they should be.")
@click.argument("cluster")
@click.option("--strategy", type=click.Choice(sorted(STRATEGIES)), help="Choose servers in this way from now on.")
@key_option
@with_json
@click.pass_context
def rebalance(context: click.Context, cluster: str, key: Path | None, strategy: str | None) -> None:
    """Wait until the data of CLUSTER are spread as they should be: by the sizes and weights of its chunk servers,
    unless another strategy was chosen, and as far as they have room.

    Groups move by themselves, some at a time, while reads and writes go on; this shows how far that is. With --strategy
    what is written goes where the new strategy wants it from then on, and the rest follows: weighted spreads bytes by
    size and weight, round-robin gives everybody as many groups, random draws for each group.

    Exit code 3 where groups cannot move, because blocks are unreadable or find no room, or a server is away.
    """
    path = config_path_of(cluster)
    config = load_cluster(path)
    calm = 0

    def step(reply: HealingReply) -> Step:
        nonlocal calm
        left = reply.changing + reply.waiting
        calm = 0 if left or any(map(_unheard, reply.servers)) else calm + 1
        return Step(left, f"{count(left, 'group')} to move", calm >= SETTLED_LOOKS, reply.changing == reply.stuck)

    first = SetStrategy(strategy) if strategy else None
    reply = trio.run(watch, config, client_keys(config, path, key), step, "rebalancing", first)
    output = output_of(context)
    rows = [found for found in reply.servers if found.record.state != "out"]
    output.document({"strategy": reply.strategy, "servers": [
        {"name": found.record.name, "groups": found.groups, "target_groups": round(found.target, 1),
         "stored_bytes": found.stored_bytes, "target_bytes": round(found.target_bytes)} for found in rows
    ]})
    for found in rows:
        stored = f"{format_size(found.stored_bytes)} of {format_size(round(found.target_bytes))}"
        output.line(f"{found.record.name}: {found.groups} groups, {stored}")


@click.command(short_help="Read and verify all that is stored.")
@click.argument("cluster")
@click.option("--rate", callback=as_size, metavar="SIZE", help="Bytes that each server reads a second.")
@key_option
@with_json
@click.pass_context
def scrub(context: click.Context, cluster: str, key: Path | None, rate: int | None) -> None:
    """Have every chunk server of CLUSTER read all that it stores now, and wait until it has.

    What is damaged is repaired from other copies. Exit code 3 where something was damaged or still is, or a server is
    away.
    """
    path = config_path_of(cluster)
    config = load_cluster(path)
    passes: dict[int, int] = {}
    met: dict[int, int] = {}  # damaged blocks by server: its own count begins anew with each pass, also the daily one

    def step(reply: HealingReply) -> Step:
        if not reply.scrub_order:  # another member leads now
            passes.clear()
            return Step(0, "beginning again", done=False, forgotten=True)
        left, waiting = 0, 0
        for found in reply.servers:
            if not found.record.alive and not _unheard(found):
                continue
            server = found.record.server
            taken = found.scrub_order == reply.scrub_order
            if taken:  # a restart on a full disk may take the count of passes back
                passes[server] = min(found.scrub_pass, passes.get(server, found.scrub_pass))
                met[server] = max(found.scrub_damaged, met.get(server, 0))
            if not taken or found.scrub_passes < passes[server]:
                waiting += 1
                left += max(found.scrub_total_bytes - found.scrub_done_bytes, 0) if taken else found.stored_bytes
        text = f"{format_size(left)} on {count(waiting, 'server')}"
        return Step(left, text, not waiting)

    reply = trio.run(watch, config, client_keys(config, path, key), step, "scrubbing", StartScrub(rate or 0))
    context.exit(_tell_of_scrub(output_of(context), reply, met))


def _unheard(found: ServerHealing) -> bool:
    """Whether the leader has neither heard this server yet nor taken it for silent, as just after an election."""
    return not found.record.alive and found.record.state in ("serving", "joining")


def _tell_of_scrub(output: Output, reply: HealingReply, met: dict[int, int]) -> Exit:
    """A pass counts only what it is the first to find; what was known and is not repaired is as bad."""
    read = [found for found in reply.servers if found.record.alive]
    away = [found.record.name for found in reply.servers if found.groups and not found.record.alive]
    damaged = [max(met[found.record.server], found.damaged) for found in read]
    output.document({"damaged_blocks": sum(damaged), "not_read": away, "servers": [
        {"name": found.record.name, "bytes": found.scrub_total_bytes, "damaged_blocks": blocks}
        for found, blocks in zip(read, damaged)
    ]})
    read_bytes = sum(found.scrub_total_bytes for found in read)
    output.line(f"{format_size(read_bytes)} read, {count(sum(damaged), 'block')} damaged")
    for name in away:
        output.line(f"{name} does not answer: what it stores was not read")
    return Exit.FINDINGS if any(damaged) or away else Exit.OK
