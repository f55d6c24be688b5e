"""Which mount a path that a person has named is on."""

from __future__ import annotations

import os

from fusefs.cli.output import Failure
from fusefs.mount import table
from node.host.exitcodes import Exit


def mount_of(path: str, named: str) -> table.Mount:
    """Return the mount that a path is on, a symbolic link itself. Failure where it is none of ours."""
    try:
        device = os.lstat(path).st_dev
    except FileNotFoundError:
        raise Failure(f"{path}: no such file or directory", Exit.NOT_FOUND) from None
    wanted = f"{os.major(device)}:{os.minor(device)}"
    found = [mount for mount in table.read_table() if mount.device == wanted and mount.type == table.FUSE_TYPE]
    if not found:
        raise Failure(f"{named} is not on a fusefs mount")
    return found[-1]
