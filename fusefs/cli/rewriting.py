"""What the commands share that add and remove processes: names, addresses, and stopping one."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import click

from fusefs.cli.layout import Layout, config_path_of
from fusefs.cli.options import as_text, key_option, output_of, with_json
from fusefs.cli.output import Failure, Output
from fusefs.cli.processes import OUT_OF_REACH, Ending
from node.host.cluster import ChunkServer, ClusterConfig, Member, load_cluster, split_address
from node.host.editing import alone_with
from node.host.exitcodes import UsageError
from node.wire.errors import Code, FsError
from node.wire.limits import STOP_FLUSH_S

NAME_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.")
NAME_LENGTH_MAX = 60


def about_process(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command CLUSTER, NAME, --key and --json."""
    argued = click.argument("cluster")(click.argument("name", callback=as_text)(command))
    return key_option(with_json(click.pass_context(argued)))


def open_cluster(context: click.Context, cluster: str, *, alone: bool = False) -> tuple[Path, ClusterConfig, Output]:
    """What a command begins with. ``alone``: others that add or remove wait until it ends, so that the file changes in
    the same order as the cluster."""
    path = config_path_of(cluster)
    if alone and os.path.exists(path):  # else load_cluster says why there is none
        context.with_resource(alone_with(path))
    return path, load_cluster(path), output_of(context)


def listeners(processes: Iterable[Member | ChunkServer]) -> dict[str, str]:
    """The names of these by each HOST:PORT where they listen."""
    return {
        address.removeprefix("tcp://"): entry.name
        for entry in processes
        for address in ((entry.address, entry.peer_address) if isinstance(entry, Member) else (entry.address,))
    }


def check_name(name: str, prefix: str, kind: str) -> None:
    """Raise UsageError unless a process of this kind may have this name."""
    if not name.startswith(prefix) or not NAME_CHARACTERS.issuperset(name) or len(name) > NAME_LENGTH_MAX:
        raise UsageError(f"{name}: the name of a {kind} is {prefix} and letters, digits, dots or dashes")


def check_address(flag: str, address: str, taken: Mapping[str, str]) -> None:
    """Raise UsageError where what a flag gives is not HOST:PORT, and EXISTS where it is among these ``listeners``."""
    try:
        split_address(address)
    except ValueError as error:
        raise UsageError(f"{flag}: {error}") from None
    if address in taken:
        raise FsError(Code.EXISTS, f"{flag} {address}: {taken[address]} listens there")


def stop(layout: Layout, name: str) -> bool:
    """End the process of this name if it runs here; return whether it did."""
    if name not in layout.living():
        return False
    ending = Ending(functools.partial(layout.holder, name))
    ending.terminate()
    if ending.stays_out_of_reach():
        raise Failure(f"{name} is removed, but its process {OUT_OF_REACH}")
    if not ending.wait(STOP_FLUSH_S):
        raise Failure(f"{name} is removed, but its process {ending.pid} has not stopped; see {layout.log(name)}")
    layout.pid(name).unlink(missing_ok=True)
    return True
