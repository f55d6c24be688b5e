"""The process that lists directories of a mount for ``statahead``. It imports nothing of ours, so that it stays small.

Its standard output is a socket. The first message is ``MAJOR:MINOR PATH`` of the mount, each other one a ``WISH``
with the path of a directory in it; it ends with the socket. What it lacks the rights for ends it too, with that errno
as its last message.

To use the mount itself would keep others from unmounting it. So it takes a copy that is in no namespace, by one call;
and keeps that only for a moment, because the kernel's connection lasts as long as any copy does.
"""

from __future__ import annotations

import ctypes
import errno
import os
import select
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

WISH = struct.Struct("=d")  # until when it is of use, by the monotonic clock
LINGER_S = 0.02  # for the next wish: to give a copy up takes as long as a small listing

_SOCKET = 1
_MESSAGE_BYTES_MAX = 8192  # no path is half as long
_OPEN_TREE = 428  # on all architectures
_AT_FDCWD = -100
_COPY = 1 | 0x100 | 0x800  # OPEN_TREE_CLONE, AT_SYMLINK_NOFOLLOW, AT_NO_AUTOMOUNT
_ON_THE_WAY = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW
_UNABLE = (errno.EPERM, errno.EACCES, errno.ENOSYS)
_LIBC = ctypes.CDLL(None, use_errno=True)


@contextmanager
def _in_copy(path: bytes) -> Iterator[None]:
    """Work in a copy of whatever is mounted there."""
    copy = _LIBC.syscall(ctypes.c_long(_OPEN_TREE), ctypes.c_long(_AT_FDCWD), path, ctypes.c_long(_COPY))
    if copy < 0:
        raise OSError(ctypes.get_errno(), "no copy of the mount")
    try:
        os.fchdir(copy)
        yield
    finally:
        os.chdir("/")
        os.close(copy)


def _list(path: bytes) -> None:
    """Name by name, up to the "." that ends it: one may have become a symbolic link that leads out of the copy."""
    directory = os.open(".", _ON_THE_WAY)
    try:
        for name in path.split(b"/"):
            flags = os.O_RDONLY if name == b"." else _ON_THE_WAY
            directory, above = os.open(name, flags, dir_fd=directory), directory
            os.close(above)
        os.listdir(directory)
    finally:
        os.close(directory)


def _wished(timeout_s: float | None) -> bytes:
    """The next directory that is still of use; empty: no wish has come for so long."""
    while select.select([_SOCKET], [], [], timeout_s)[0]:
        message = os.read(_SOCKET, _MESSAGE_BYTES_MAX) or sys.exit()
        if time.monotonic() < WISH.unpack_from(message)[0]:
            return message[WISH.size :]
    return b""


def main() -> None:
    """Serve until the socket ends."""
    number, _, mount = os.read(_SOCKET, _MESSAGE_BYTES_MAX).partition(b" ")
    device = os.makedev(*map(int, number.split(b":")))
    while path := _wished(None):
        try:
            with _in_copy(mount):
                ours = os.stat(".").st_dev == device  # else it was moved, or something is mounted over it
                while ours and path:
                    _list(path)
                    path = _wished(LINGER_S)
        except OSError as error:  # most often the directory is gone
            if error.errno in _UNABLE:
                os.write(_SOCKET, bytes([error.errno]))
                return


if __name__ == "__main__":
    main()
