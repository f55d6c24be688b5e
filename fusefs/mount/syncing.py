"""How a program has a mount bring everything. Shared by the mount and the commands.

Before protocol 7.47 Linux answers sync(2) and syncfs(2) for us, and may not even wait for its own pages. So commands
ask by an ioctl, which reaches the mount wherever a file of it can be opened: for any user, in any container.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from node.host.libc import LIBC, checked
from node.wire.errors import Code, FsError

FLUSH, SYNC = 0xF5F0, 0xF5F1  # they carry no data

_TRIES = 16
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


def _open(path: str) -> int:
    """Open a directory or a file, and never a device or FIFO: a user may have put a link there since root looked."""
    with suppress(NotADirectoryError):
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    for _ in range(_TRIES - 1):
        try:
            return _open_file(path)
        except OSError as error:
            if error.errno != errno.ESTALE:  # else it was replaced between the two steps
                raise
        if (fd := _open_parent(path)) is not None:
            return fd
    return _open_file(path)


def _open_parent(path: str) -> int | None:
    """Instead of a file that is replaced, which may be so at each try: a mount takes requests in turns. None: it cannot
    be read, or the file is mounted there from elsewhere."""
    with suppress(OSError), ExitStack() as closing:
        device = os.stat(path).st_dev
        fd = os.open(os.path.dirname(os.path.realpath(path)), os.O_RDONLY | os.O_DIRECTORY)
        closing.callback(os.close, fd)
        if os.fstat(fd).st_dev == device:
            closing.pop_all()
            return fd
    return None


def _open_file(path: str) -> int:
    held = os.open(path, os.O_PATH)
    try:
        if not stat.S_ISREG(os.fstat(held).st_mode):
            raise FsError(Code.INVALID, f"{path} is neither a directory nor a file")
        return os.open(f"/proc/self/fd/{held}", os.O_RDONLY | os.O_NONBLOCK)
    except OSError as error:
        raise OSError(error.errno, error.strerror, path) from None
    finally:
        os.close(held)


@contextmanager
def _opened(path: str) -> Iterator[int]:
    fd = _open(path)
    try:
        yield fd
    except OSError as error:
        if error.errno not in _MEANINGS:
            raise OSError(error.errno, error.strerror, path) from None
        code, text = _MEANINGS[error.errno]
        raise FsError(code, f"{path}: {text}") from None
    finally:
        os.close(fd)
