"""How a program has a mount bring everything. Shared by the mount and the commands.

Before protocol 7.47 Linux answers sync(2) and syncfs(2) for us, and may not even wait for its own pages. So commands
ask by an ioctl, which reaches the mount wherever a file of it can be opened: for any user, in any container.
"""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager

from node.host.libc import LIBC, checked
from node.wire.errors import Code, FsError

FLUSH, SYNC = 0xF5F0, 0xF5F1  # they carry no data

_MEANINGS = {
    errno.EIO: (Code.IO, "something that was written is lost, or cannot be stored; the log of the mount says what"),
    errno.ETIMEDOUT: (Code.TIMEOUT, "not everything is durable yet: servers do not answer"),
    errno.ENOTTY: (Code.NOT_SUPPORTED, "this mount is older, or lacks its C extension; `fusefs umount` syncs it"),
}


def flush(path: str) -> None:
    """Return when all that waits in the mount that has ``path`` is durable, mapped pages too. Raises FsError or OSError
    with what is in the way; NOT_SUPPORTED where the mount cannot be asked."""
    with _opened(path) as fd:
        fcntl.ioctl(fd, FLUSH)


def sync(path: str) -> None:
    """The same, and raise for what was lost before, unless who wrote it or an earlier call has been told."""
    with _opened(path) as fd:
        try:
            checked(LIBC.syncfs(fd), path)  # only the kernel knows of mapped pages that were refused long ago
        finally:
            fcntl.ioctl(fd, SYNC)


def write_pages_back(path: str) -> None:
    """Have the kernel begin with that, many pages in a request. When they are dropped it sends them one by one."""
    with _opened(path) as fd:
        checked(LIBC.syncfs(fd), path)


@contextmanager
def _opened(path: str) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        yield fd
    except OSError as error:
        if error.errno not in _MEANINGS:
            raise OSError(error.errno, error.strerror, path) from None
        code, text = _MEANINGS[error.errno]
        raise FsError(code, f"{path}: {text}") from None
    finally:
        os.close(fd)
