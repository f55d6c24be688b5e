"""Which mount a path that a person has named is on, and how a command waits for one."""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable
from typing import TypeVar

from fusefs.cli.output import Failure
from fusefs.mount import table
from node.host.exitcodes import Exit

T = TypeVar("T")


def mount_of(path: str, named: str) -> table.Mount:
    """Return the mount that a path is on, a symbolic link itself. Failure where it is none of ours."""
    try:
        device = os.lstat(path).st_dev
    except FileNotFoundError:
        raise Failure(f"{path}: no such file or directory", Exit.NOT_FOUND) from None
    found = [mount for mount in table.read_table() if mount.has(device) and mount.type == table.FUSE_TYPE]
    if not found:
        raise Failure(f"{named} is not on a fusefs mount")
    return found[-1]


def interruptibly(call: Callable[..., T], *arguments: object) -> T:
    """Make a call that waits for a mount so that Ctrl-C ends the command. A mount lets go of who is killed, not of who
    handles a signal, as Python does this one; so a thread waits, which the command's end kills."""
    outcome: queue.SimpleQueue[tuple[T] | Exception] = queue.SimpleQueue()

    def run() -> None:
        try:
            outcome.put((call(*arguments),))
        except Exception as error:
            outcome.put(error)

    try:
        threading.Thread(target=run, daemon=True).start()
    except RuntimeError:  # no thread is to be had: Ctrl-C then waits for the call
        run()
    if isinstance(result := outcome.get(), Exception):
        raise result
    return result[0]
