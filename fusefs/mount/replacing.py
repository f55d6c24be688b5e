"""A mount takes the place of a dead one, with no moment between the two.

In such a moment programs that have tried again and again would find the directory below: one that is empty, and takes
what they write for nobody to see again. So the new mount is made elsewhere and put beneath the dead one, which is taken
away then. That takes root and Linux 6.5; without them the moment is as short as it can be.
"""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable

from fusefs.mount import table
from node.host.libc import AT_FDCWD, syscall
from node.host.logging import get_logger

log = get_logger(__name__)

_SYS_OPEN_TREE, _SYS_MOVE_MOUNT = 428, 429  # the same on every architecture
_OPEN_TREE_CLONE = 1
_MOVE_MOUNT_F_EMPTY_PATH, _MOVE_MOUNT_BENEATH = 0x4, 0x200


def mount_at(path: str, mount: Callable[[str], None]) -> None:
    """Have at ``path``, instead of dead mounts, what ``mount`` mounts on the directory that it is given. Nothing is
    asked of the new filesystem. Raises as ``table.check_mount_point`` and as ``mount``."""
    for _ in range(_layers(path) - 1):
        if table.is_dead(path):
            table.unmount(path, lazy=True)
    if not table.is_dead(path):
        table.check_mount_point(path)
        mount(path)
        return
    stage = _stage()
    if stage is None:
        table.unmount(path, lazy=True)
        mount(path)  # also where something was written just now: refusing would send all that follows there too
        return
    try:
        tree_fd = _detached(stage, mount)
    finally:
        os.rmdir(stage)
    try:
        _exchange(tree_fd, path)
    finally:
        os.close(tree_fd)


def _can_mount_beneath() -> bool:
    """Whether the kernel lets this process do so: it looks at rights and flags before it looks at what is moved."""
    try:
        _move(-1, "/", _MOVE_MOUNT_BENEATH)
    except OSError as error:
        return error.errno == errno.EBADF and os.geteuid() == 0
    return False


def _layers(path: str) -> int:
    return sum(mount.path == path and mount.type != "autofs" for mount in table.read_table())


def _stage() -> str | None:
    """Make a directory on which to mount for a moment; None where that leads nowhere, or there is no place for one."""
    try:
        return os.path.realpath(tempfile.mkdtemp(prefix="fusefs-")) if _can_mount_beneath() else None
    except OSError as error:
        log.info("no directory on which to prepare the mount", error=str(error))
        return None


def _detached(stage: str, mount: Callable[[str], None]) -> int:
    """Open a new mount that is in no tree. It ends with the descriptor, unless it is moved into one."""
    mount(stage)
    try:
        return syscall(_SYS_OPEN_TREE, AT_FDCWD, os.fsencode(stage), _OPEN_TREE_CLONE | os.O_CLOEXEC)
    finally:
        table.unmount(stage, lazy=True)


def _exchange(tree_fd: int, path: str) -> None:
    try:
        _move(tree_fd, path, _MOVE_MOUNT_BENEATH)
    except OSError as error:  # as where it would propagate onto itself, or somebody has unmounted meanwhile
        log.info("cannot mount beneath the dead mount", mount=path, error=str(error))
        if table.is_dead(path):
            table.unmount(path, lazy=True)
        _move(tree_fd, path, 0)
    else:
        table.unmount(path, lazy=True)


def _move(tree_fd: int, path: str, flags: int) -> None:
    syscall(_SYS_MOVE_MOUNT, tree_fd, b"", AT_FDCWD, os.fsencode(path), _MOVE_MOUNT_F_EMPTY_PATH | flags)
