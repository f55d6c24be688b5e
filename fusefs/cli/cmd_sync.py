"""``fusefs sync``: what ``sync -f`` is for a disk."""

from __future__ import annotations

import os

import click

from fusefs.cli.mounted import interruptibly, mount_of
from fusefs.cli.options import output_of, with_json
from fusefs.cli.output import Failure, Progress
from fusefs.mount import syncing
from node.wire.errors import Code, FsError


@click.command(short_help="Return when all that was written to a mount is durable.")
@click.argument("path")
@with_json
@click.pass_context
def sync(context: click.Context, path: str) -> None:
    """Make everything durable that was done on the mount that PATH is on, also in open and mapped files.

    Fails where that cannot be done, and once where something was lost earlier of which its writer has not heard.
    Use it after a copy, before the originals are removed: most kernels do not pass sync(1) on to a FUSE filesystem.
    """
    with Progress(f"syncing {path}"):
        try:
            real = interruptibly(_sync, path)
        except TimeoutError:  # without a metadata service not even the path can be looked at
            raise FsError(Code.TIMEOUT, f"{path}: nothing was synced: servers do not answer") from None
    output_of(context).document({"path": real, "synced": True})


def _sync(path: str) -> str:
    real = os.path.realpath(path)
    mount_of(real, path)
    if not (os.path.isdir(real) or os.path.isfile(real)):  # the driver of a device would be asked
        raise Failure(f"{path} is neither a directory nor a file")
    syncing.sync(real)
    return real
