"""What the extension agrees on with kernels that this machine may not have: a socket stands in for /dev/fuse."""

from __future__ import annotations

import socket
import struct
import subprocess
import sys

import pytest

INIT, SYNCFS = 26, 50
INIT_EXT, READDIRPLUS, PARALLEL_DIROPS, HAS_SYNCFS = 1 << 30, 1 << 13, 1 << 18, 1 << 44
SERVER = """
import sys
from fusefs.mount.interpose import extension
import pyfuse3, trio
extension.take_syncs(sys.argv[2] == "True")
extension.set_handler(lambda name, request, arguments: request.finish(0 if name == "syncfs" else 1))
pyfuse3.init(pyfuse3.Operations(), "/dev/fd/" + sys.argv[1], set())
trio.run(pyfuse3.main)
"""


def ask(line: socket.socket, opcode: int, body: bytes) -> bytes:
    line.send(struct.pack("=IIQQ16x", 40 + len(body), opcode, 2, 1) + body)
    reply = line.recv(4096)
    assert struct.unpack_from("=IiQ", reply) == (len(reply), 0, 2)
    return reply[16:]


@pytest.mark.parametrize(("offered", "wanted"), [(True, True), (True, False), (False, True)])
def test_syncs_are_asked_for_where_they_are_offered_and_wanted(offered: bool, wanted: bool) -> None:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    command = [sys.executable, "-c", SERVER, str(theirs.fileno()), str(wanted)]
    with ours, theirs, subprocess.Popen(command, pass_fds=[theirs.fileno()]) as server:
        try:
            ours.settimeout(60)
            reply = ask(ours, INIT, struct.pack("=5I44x", 7, 47, 0, INIT_EXT | READDIRPLUS, offered * HAS_SYNCFS >> 32))
            flags, flags2 = struct.unpack_from("=12xI16xI", reply)
            assert bool(flags & INIT_EXT and flags2 << 32 & HAS_SYNCFS) == (offered and wanted)
            assert ask(ours, SYNCFS, bytes(8)) == b""
        finally:
            server.kill()


def test_a_kernel_whose_first_request_is_short_is_agreed_with_too() -> None:
    """Before Linux 5.17 it ends behind the first 32 flags."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    command = [sys.executable, "-c", SERVER, str(theirs.fileno()), "False"]
    with ours, theirs, subprocess.Popen(command, pass_fds=[theirs.fileno()]) as server:
        try:
            ours.settimeout(60)
            reply = ask(ours, INIT, struct.pack("=4I", 7, 34, 0, READDIRPLUS | PARALLEL_DIROPS))
            flags, congestion = struct.unpack_from("=12xI2xH", reply)
            assert flags & PARALLEL_DIROPS and not flags & INIT_EXT and congestion == 0xFFFF
        finally:
            server.kill()
