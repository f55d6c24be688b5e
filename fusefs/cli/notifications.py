"""What servers that a command has started tell it, as they would tell systemd (sd_notify(3))."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import struct
import time

import trio

from fusefs.cli.processes import Child

_CREDENTIALS = struct.Struct("3i")
NOTIFY_BYTES_MAX = 4096


class Notifications:
    """The receiving end of sd_notify for the servers that this command starts."""

    def __init__(self) -> None:
        self.address = f"@fusefs-{os.getpid()}-{secrets.token_hex(8)}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind("\0" + self.address[1:])
        self._socket.setblocking(False)

    def close(self) -> None:
        self._socket.close()

    async def receive(self, children: dict[int, Child]) -> Child:
        """Wait for one message of one of the children, by pid, note what it says and return the child."""
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            with contextlib.suppress(BlockingIOError):
                data, ancillary, _, _ = self._socket.recvmsg(NOTIFY_BYTES_MAX, socket.CMSG_SPACE(_CREDENTIALS.size))
                child = children.get(_sender(ancillary))
                if child is not None:
                    _note(child, data.decode(errors="replace"))
                    return child


def _sender(ancillary: list[tuple[int, int, bytes]]) -> int:
    for level, kind, data in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_CREDENTIALS):
            return int(_CREDENTIALS.unpack(data[: _CREDENTIALS.size])[0])
    return 0


def _note(child: Child, text: str) -> None:
    for line in text.splitlines():
        key, _, value = line.partition("=")
        if key == "READY" and value == "1":
            child.ready = True
        elif key == "STATUS":
            child.status = value
        elif key == "EXTEND_TIMEOUT_USEC" and value.isdigit():
            child.extended_until = time.monotonic() + int(value) / 1e6
