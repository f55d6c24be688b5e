"""``fusefs profile``: what a mount of this host does, and how long each kind of request takes."""

from __future__ import annotations

import errno
import os
import socket
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from fusefs.cli.options import output_of, with_json
from fusefs.cli.output import Failure
from fusefs.mount import table
from fusefs.mount.profile import READ_S, MountProfile, OperationProfile
from fusefs.mount.state import find_state
from node.host.streams import harmless
from node.host.units import format_size
from node.wire.errors import Code, FsError

if TYPE_CHECKING:
    from rich.table import Table

DOCUMENT_BYTES_MAX = 1 << 20
PAUSE_S = 1.0


@click.command(short_help="Show what a mount does.")
@click.argument("mnt")
@with_json
@click.pass_context
def profile(context: click.Context, mnt: str) -> None:
    """Show the requests that MNT serves: how many, how long they take, how many bytes.

    On a terminal second by second, until Ctrl-C; otherwise, and with --json, once, since the mount began.
    """
    path = table.absolute(mnt)
    entry = table.mounted_at(path)
    if entry is None or entry.type != table.FUSE_TYPE:
        raise Failure(f"{path} is not a fusefs mount")
    cluster = table.cluster_of(entry.source)
    places = table.places_of(entry.device, entry.source)  # this may be a bind mount
    state = next(filter(None, (find_state(cluster, place) for place in places)), None)
    if state is None and os.geteuid() != entry.owner:
        raise FsError(Code.PERMISSION, f"{path} was mounted by user {entry.owner}: only that one may look")
    if state is None:
        raise Failure(f"the process that serves {path} left no trace on this host")
    output = output_of(context)
    if sys.stdout.isatty() and not output.as_json:
        try:
            _follow(state.socket_path)
        except FsError:
            if table.mounted_at(path) == entry:
                raise
            output.line(f"{path} is no longer mounted")
        return
    seen = read_profile(state.socket_path)
    output.document(document_of(seen))
    for line in lines_of(seen.operations, seen.elapsed_s):
        output.line(line)


def read_profile(path: Path) -> MountProfile:
    """Ask the mount process that serves this socket. FsError UNREACHABLE where none does, PERMISSION."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(READ_S)
        try:
            connection.connect(os.fspath(path))
            parts = []
            while part := connection.recv(1 << 16):
                parts.append(part)
                if sum(map(len, parts)) > DOCUMENT_BYTES_MAX:
                    raise FsError(Code.PROTOCOL, f"{path} gives more than a profile")
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EPERM):
                raise FsError(Code.PERMISSION, f"{path}: only who mounted it may look") from None
            raise FsError(Code.UNREACHABLE, f"the mount does not answer at {path}: {error.strerror or error}") from None
    try:
        return msgspec.json.decode(b"".join(parts), type=MountProfile)
    except msgspec.MsgspecError as error:
        raise FsError(Code.PROTOCOL, f"{path}: {error}") from None


def document_of(seen: MountProfile) -> dict[str, Any]:
    """What --json prints: operations that were asked for, and the statistics of the caches."""
    return {
        "mount": seen.mount,
        "elapsed_s": seen.elapsed_s,
        "operations": {
            name: {
                "count": row.count,
                "errors": row.errors,
                "bytes": row.bytes,
                "total_s": row.total_ns / 1e9,
                "p50_s": row.quantile_s(0.5),
                "p99_s": row.quantile_s(0.99),
                "max_s": row.max_ns / 1e9,
            }
            for name, row in seen.operations.items()
            if row.count
        },
        "statistics": seen.statistics,
    }


HEADINGS = ("operation", "count", "per second", "p50 ms", "p99 ms", "max ms", "errors", "bytes/s")


def rows_of(operations: dict[str, OperationProfile], elapsed_s: float) -> list[tuple[str, ...]]:
    """A row for each operation that there was, the one that took most first."""
    found = sorted(operations.items(), key=lambda item: -item[1].total_ns)
    span_s = max(elapsed_s, 1e-9)
    return [
        (
            name,
            f"{row.count}",
            f"{row.count / span_s:.1f}",
            f"{row.quantile_s(0.5) * 1e3:.3f}",
            f"{row.quantile_s(0.99) * 1e3:.3f}",
            f"{row.max_ns / 1e6:.3f}",
            f"{row.errors}",
            format_size(int(row.bytes / span_s)) if row.bytes else "",
        )
        for name, row in found
        if row.count
    ]


def lines_of(operations: dict[str, OperationProfile], elapsed_s: float) -> list[str]:
    """The rows as text, under their headings."""
    cells = [HEADINGS, *rows_of(operations, elapsed_s)]
    widths = [max(map(len, column)) for column in zip(*cells)]
    lines = []
    for name, *figures in cells:
        columns = [name.ljust(widths[0]), *(figure.rjust(width) for figure, width in zip(figures, widths[1:]))]
        lines.append("  ".join(columns))
    return lines


def _follow(path: Path) -> None:
    """Show what was added in each second, until interrupted or until the mount ends."""
    from rich.console import Console  # only here: it takes longer to load than the rest
    from rich.live import Live

    before = read_profile(path)
    try:
        with Live(console=Console(markup=False, emoji=False), auto_refresh=False) as live:
            while True:
                time.sleep(PAUSE_S)
                now = read_profile(path)
                if now.elapsed_s < before.elapsed_s:  # mounted again meanwhile: that one counts from 0
                    before = MountProfile(now.mount, 0.0, {}, {})
                live.update(_panel(now, before), refresh=True)
                before = now
    except KeyboardInterrupt:
        pass


def _panel(now: MountProfile, before: MountProfile) -> Table:
    from rich.table import Table

    nothing = OperationProfile()
    added = {name: row.since(before.operations.get(name, nothing)) for name, row in now.operations.items()}
    panel = Table(title=harmless(now.mount))
    for number, heading in enumerate(HEADINGS):
        panel.add_column(heading, justify="right" if number else "left")
    for row in rows_of(added, now.elapsed_s - before.elapsed_s):
        panel.add_row(*map(harmless, row))
    return panel
