"""Mounts leave first. At a shutdown or a logout all processes of a host are told to stop in the same instant, and a
mount needs the servers to flush: so these serve on while a mount of their cluster on their host comes to its end.

A mount tells by read locks on two bytes of the root directory, far out where the cluster's id points. Every user and
every sandboxed unit can open that, whichever copy of cluster.toml they read, and it keeps no other filesystem busy.
Anybody can take such a lock, and a mount that hangs keeps its own, so the wait is bounded. Where there are no locks
nobody waits; nothing raises.
"""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import trio

from node.host.logging import get_logger
from node.wire.limits import STOP_AFTER_MOUNTS_S, STOP_TOGETHER_S

log = get_logger(__name__)

LOOK_S = 0.02
_LIVES, _ENDS = 0, 1
_FLOCK = struct.Struct("hhqqi0q")  # type, whence, start, length, pid


@contextmanager
def mount_lives(cluster_id: bytes) -> Iterator[Callable[[], object]]:
    """Wrap a mount's use of the cluster. It calls what is yielded when its end begins."""
    with _locks(cluster_id) as lock:
        lock(fcntl.F_OFD_SETLK, fcntl.F_RDLCK, _LIVES)
        yield lambda: lock(fcntl.F_OFD_SETLK, fcntl.F_RDLCK, _ENDS)


async def wait_for_mounts(cluster_id: bytes) -> None:
    """Return when a server that was just told to stop may do so: at once where no mount lives beside it."""

    def held(byte: int) -> bool:
        return lock(fcntl.F_OFD_GETLK, fcntl.F_WRLCK, byte) != fcntl.F_UNLCK

    with _locks(cluster_id) as lock, trio.move_on_after(STOP_AFTER_MOUNTS_S) as bound:
        with trio.move_on_after(STOP_TOGETHER_S):  # its signal may come after ours
            while held(_LIVES):  # noqa: ASYNC110  nothing tells when a lock goes
                await trio.sleep(LOOK_S)
        if held(_ENDS):
            log.info("serving on while a mount on this host flushes")
        while held(_ENDS):  # noqa: ASYNC110
            await trio.sleep(LOOK_S)
    if bound.cancelled_caught:
        log.warning("a mount on this host has not ended, and is not waited for any longer")


@contextmanager
def _locks(cluster_id: bytes) -> Iterator[Callable[[int, int, int], int]]:
    """Yield fcntl(2) for the bytes of a cluster. It returns the type of the lock, F_UNLCK where it fails."""
    first = 2 * int.from_bytes(cluster_id[:7])
    root: int | None = None

    def lock(command: int, kind: int, byte: int) -> int:
        if root is not None:
            with suppress(OSError):
                answer = fcntl.fcntl(root, command, _FLOCK.pack(kind, os.SEEK_SET, first + byte, 1, 0))
                return int(_FLOCK.unpack(answer)[0])
        return fcntl.F_UNLCK

    with suppress(OSError):
        root = os.open("/", os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield lock
    finally:
        if root is not None:
            os.close(root)
