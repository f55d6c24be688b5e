"""``fusefs umount``: end a mount, with everything durable."""

from __future__ import annotations

import contextlib
import os

import click

from fusefs.cli.cmd_down import warn_of_dead_servers
from fusefs.cli.layout import Layout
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
    output, mount = output_of(context), table.mounted_at(path)
    # Only for one's own: another user may name any file as the source of his.
    if mount and mount.type == table.FUSE_TYPE and mount.owner == os.geteuid() and not table.is_dead(path):
        with contextlib.suppress(OSError):  # the servers may be another user's
            warn_of_dead_servers(Layout(table.cluster_of(mount.source).parent), output)
    end(path)
    output.document({"mount": path, "unmounted": True})
