"""A mount that stands still before it replies does not have the kernel believe that for longer."""

from __future__ import annotations

import socket
import struct
import subprocess
import sys
from collections.abc import Iterator

import pytest

from .test_agreed import INIT, READDIRPLUS, ask

STILL_S = 0.05
LOOKUP, LISTING = 1, 44
NAME = b"f\0"
REQUESTS = {
    "setattr": (4, bytes(88)),
    "getattr": (3, bytes(16)),
    "lookup": (LOOKUP, NAME),
    "symlink": (6, NAME + NAME),
    "mknod": (8, bytes(16) + NAME),
    "mkdir": (9, bytes(8) + NAME),
    "link": (13, bytes(8) + NAME),
    "create": (35, bytes(16) + NAME),
}
SERVER = f"""
import sys, time
from fusefs.mount.interpose import extension
import pyfuse3, trio

def entry():
    made = pyfuse3.EntryAttributes()
    made.st_ino, made.attr_timeout, made.entry_timeout = 2, 9, {STILL_S}
    time.sleep({STILL_S})
    return made

class Operations(pyfuse3.Operations):
    async def lookup(self, *arguments):
        return entry()
    getattr = setattr = symlink = mknod = mkdir = link = lookup
    async def create(self, *arguments):
        return pyfuse3.FileInfo(), entry()
    async def readdir(self, fh, start, token):
        for position, name in enumerate((b"f", b"a longer name", b"g")):
            pyfuse3.readdir_reply(token, name, entry(), position + 1)

extension.set_handler(print)
pyfuse3.init(Operations(), "/dev/fd/" + sys.argv[1], set())
trio.run(pyfuse3.main)
"""


@pytest.fixture(scope="module")
def line() -> Iterator[socket.socket]:
    """Stands in for /dev/fuse."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    command = [sys.executable, "-c", SERVER, str(theirs.fileno())]
    with ours, theirs, subprocess.Popen(command, pass_fds=[theirs.fileno()]) as server:
        try:
            ours.settimeout(60)
            ask(ours, INIT, struct.pack("=4I", 7, 34, 0, READDIRPLUS))
            yield ours
        finally:
            server.kill()


def attributes_s(entry: bytes) -> float:
    """Their time-out, where that of the name is used up."""
    ino, name_s, attr_s, name_ns, attr_ns = struct.unpack_from("=Q8xQQII", entry)
    assert (ino, name_s, name_ns) == (2, 0, 0)
    return attr_s + attr_ns / 1e9


@pytest.mark.parametrize("call", REQUESTS)
def test_the_time_that_a_request_has_taken_is_taken_off(line: socket.socket, call: str) -> None:
    reply = ask(line, *REQUESTS[call])
    seconds, nanoseconds = struct.unpack_from("=QI", reply)
    assert 0 < (seconds + nanoseconds / 1e9 if call.endswith("attr") else attributes_s(reply)) <= 9 - STILL_S


def test_also_off_each_entry_of_a_listing(line: socket.socket) -> None:
    reply = ask(line, LISTING, struct.pack("=QQI20x", 0, 0, 4096))
    assert len(reply) == 160 + 168 + 160
    assert all(0 < attributes_s(reply[at:]) <= 9 - 3 * STILL_S for at in (0, 160, 328))


def test_replies_that_were_sent_leave_room_for_more(line: socket.socket) -> None:
    """The end of a listing is answered at once, and has no body."""
    for _ in range(1100):
        ask(line, LISTING, struct.pack("=QQI20x", 0, 1 << 30, 4096))
    assert 0 < attributes_s(ask(line, LOOKUP, NAME)) <= 9 - STILL_S
