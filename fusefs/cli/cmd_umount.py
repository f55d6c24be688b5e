"""``fusefs umount``: end a mount, with everything durable."""

from __future__ import annotations

import click

from fusefs.cli.options import output_of, with_json
from fusefs.cli.unmounting import end
from fusefs.mount import table


@click.command(short_help="Unmount, and return when everything is durable.")
@click.argument("mnt")
@with_json
@click.pass_context
def umount(context: click.Context, mnt: str) -> None:
    """Unmount MNT; returns when everything is durable and the client has ended."""
    path = table.absolute(mnt)
    end(path)
    output_of(context).document({"mount": path, "unmounted": True})
