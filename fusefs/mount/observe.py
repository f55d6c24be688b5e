"""Showing what a mount does: the profile at a private socket."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable
from pathlib import Path

import msgspec
import trio

from fusefs.mount.profile import READ_S, MountProfile

READERS_MAX = 8
ACCEPT_AGAIN_S = 0.1


async def serve_profile(path: Path, document: Callable[[], MountProfile]) -> None:
    """Give whoever connects one document, until cancelled. Only the owner may."""
    path.unlink(missing_ok=True)
    limit = trio.CapacityLimiter(READERS_MAX)
    plain = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with trio.socket.from_stdlib_socket(plain) as listener:
        os.fchmod(listener.fileno(), 0o600)  # which bind gives the file: its name may be another user's link by then
        plain.bind(os.fspath(path))
        listener.listen(READERS_MAX)
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    try:
                        connection, _ = await listener.accept()
                    except OSError:  # no descriptor is left, say: no reason to end the mount
                        await trio.sleep(ACCEPT_AGAIN_S)
                    else:
                        nursery.start_soon(_answer, trio.SocketStream(connection), document, limit)
        finally:
            with contextlib.suppress(OSError):  # the flush is still to come
                path.unlink()


async def _answer(stream: trio.SocketStream, document: Callable[[], MountProfile], limit: trio.CapacityLimiter) -> None:
    async with stream, limit:
        with trio.move_on_after(READ_S):
            try:
                await stream.send_all(msgspec.json.encode(document()))
            except trio.BrokenResourceError:
                pass  # it has gone
