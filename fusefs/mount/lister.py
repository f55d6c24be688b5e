"""The process that lists directories of a mount for ``statahead``. It imports nothing of ours, so that it stays small.

Its standard output is a socket. The first message is ``MAJOR:MINOR PATH`` of the mount, each other one a ``WISH``; it
ends with the socket. What it lacks the rights for ends it too, with that errno as its last message. A wish that
is followed by a name is to look that up (``moves``), and brings a socket that is closed afterwards.

To use the mount itself would keep others from unmounting it. So it takes a copy that is in no namespace, by one call;
and keeps that only for a moment, because the kernel's connection lasts as long as any copy does.
"""

from __future__ import annotations

import ctypes
import errno
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

WISH = struct.Struct("=Qd")  # a directory, and until when it is of use by the monotonic clock
AGAIN_S = 0.001  # after a look-up that has met a rename
LINGER_S = 0.02  # for the next wish: to give a copy up takes as long as a small listing

_SOCKET = 1
_MESSAGE_BYTES_MAX = 8192
_OPEN_TREE = 428  # on all architectures
_AT_FDCWD = -100
_COPY = 1 | 0x100 | 0x800  # OPEN_TREE_CLONE, AT_SYMLINK_NOFOLLOW, AT_NO_AUTOMOUNT
_HANDLE = struct.Struct("=IiIII")  # struct file_handle of FUSE: length, type, node id in halves, generation
_FILEID_INO64_GEN = 0x81
_UNABLE = (errno.EPERM, errno.EACCES, errno.ENOSYS)
_LIBC = ctypes.CDLL(None, use_errno=True)


def _descriptor(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), "")
    return result


@contextmanager
def _in_copy(path: bytes) -> Iterator[None]:
    """Work in a copy of whatever is mounted there."""
    copy = _descriptor(_LIBC.syscall(ctypes.c_long(_OPEN_TREE), _AT_FDCWD, path, _COPY))
    try:
        os.fchdir(copy)
        yield
    finally:
        os.chdir("/")
        os.close(copy)


def _serve(ino: int, until_s: float, name: bytes, asker: socket.socket | None) -> None:
    """By its number. On a path the kernel would throw away names that were made void, and until it had them again
    getcwd(2) would fail for who works there."""
    handle = _HANDLE.pack(_HANDLE.size - 8, _FILEID_INO64_GEN, ino >> 32, ino & 0xFFFFFFFF, 0)
    flags = os.O_DIRECTORY | (os.O_RDONLY if asker is None else os.O_PATH)
    directory = _descriptor(_LIBC.open_by_handle_at(_AT_FDCWD, handle, flags))
    try:
        if asker is None:
            os.listdir(directory)
        else:
            with asker, suppress(OSError):
                _look_up(directory, name, until_s)
    finally:
        os.close(directory)


def _look_up(directory: int, name: bytes, until_s: float) -> None:
    while True:
        try:
            return os.close(os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory))
        except OSError as error:
            if error.errno != errno.ESTALE or time.monotonic() >= until_s:
                raise
        time.sleep(AGAIN_S)


def _wished(mount: socket.socket, timeout_s: float | None) -> tuple[int, float, bytes, socket.socket | None] | None:
    """The next wish that is still of use; None: none has come for so long."""
    while select.select([mount], [], [], timeout_s)[0]:
        message, descriptors, _, _ = socket.recv_fds(mount, _MESSAGE_BYTES_MAX, 1)
        asker = socket.socket(fileno=descriptors[0]) if descriptors else None
        ino, until_s = WISH.unpack_from(message or sys.exit())
        if time.monotonic() < until_s:
            return ino, until_s, message[WISH.size :], asker
        del asker  # which closes it
    return None


def main() -> None:
    """Serve until the socket ends."""
    mount = socket.socket(fileno=_SOCKET)
    number, _, path = mount.recv(_MESSAGE_BYTES_MAX).partition(b" ")
    device = os.makedev(*map(int, number.split(b":")))
    while wish := _wished(mount, None):
        try:
            with _in_copy(path):
                ours = os.stat(".").st_dev == device  # else it was moved, or something is mounted over it
                while ours and wish:
                    _serve(*wish)
                    wish = _wished(mount, LINGER_S)
        except OSError as error:  # most often the directory is gone
            if error.errno in _UNABLE:
                os.write(_SOCKET, bytes([error.errno]))
                return
        del wish  # nobody is to wait for it


if __name__ == "__main__":
    main()
