"""Has the kernel learn all names of a directory in which a program looks up one after the other, as git and make do.

The kernel cannot be told a name that it has not asked for, and a look-up costs four times as much as an entry of a
listing. So a process of ours lists the directory, as any program could (Lustre calls that statahead). Not a thread: one
that waits for its own process can neither be stopped nor dump core. Nobody waits for it, and without it all is slower
and no less true. It takes root.
"""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import sys
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio
from msgspec import Struct

from fusefs.mount import lister
from fusefs.mount.caching import Leased
from node.host.logging import get_logger

log = get_logger(__name__)

LOOKUPS_MIN = 4  # in one directory
ENTRIES_COST = 16  # one more for as many entries: a listing in vain costs four times what the look-ups did, at most
LEFT_MIN = 16  # fewer are looked up before a listing has arrived
NAMES_MAX = 65_536  # the kernel is not told more at a time, and their attributes would have to be fetched
WITHIN_S = 1.0
BELIEVED_S_MIN = 1.0  # what the kernel believes for less is gone before it is needed
WISH_S = 0.5  # by then the program has gone on without
LOOK_UP_S = 0.25  # it may wait for a lock of the very thread that waits for it
WATCHED_MAX = 256
WISHES_BYTES = 16 * 1024  # of the socket: some forty wishes


class _Watch(Struct, gc=False):
    """Look-ups in one directory. ``needed``: with so many it is looked at next; 0: not again."""

    since_s: float
    count: int = 0
    needed: int = LOOKUPS_MIN


class Statahead:
    """Decides which directories are listed: only those of which all is known here, so that no server is asked."""

    def __init__(
        self, leased: Leased, wish: Callable[[int], bool], clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._leased = leased
        self._wish = wish
        self._clock_s = clock_s
        self._watched: OrderedDict[int, _Watch] = OrderedDict()
        self._listings = 0

    def looked_up(self, parent: int, name_s: float) -> None:
        """The kernel has asked for a name in this directory, and may believe the answer for so long."""
        if name_s < BELIEVED_S_MIN:
            return
        watch, now_s = self._watched.get(parent), self._clock_s()
        if watch is None or watch.since_s < now_s - WITHIN_S:
            watch = self._watched[parent] = _Watch(now_s)
            self._watched.move_to_end(parent)
            if len(self._watched) > WATCHED_MAX:
                self._watched.popitem(last=False)
        watch.count += 1
        if watch.count == watch.needed:
            watch.needed = self._consider(parent, watch.count)

    def _consider(self, parent: int, count: int) -> int:
        _, names = self._leased.directory(parent)
        if names is None:
            return count + LOOKUPS_MIN
        if count < (needed := LOOKUPS_MIN + len(names) // ENTRIES_COST):
            return needed
        if count + LEFT_MIN <= len(names) <= NAMES_MAX:
            self._listings += self._wish(parent)
        return 0

    def statistics(self) -> dict[str, int]:
        return {"listings": self._listings}


class Lister:
    """The process (``lister``) for the mount with this device number, until ``end``. Raises OSError."""

    def __init__(self, mount: str, device: str) -> None:
        self._greeting = os.fsencode(f"{device} {mount}")
        self._start()

    def _start(self) -> None:
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, WISHES_BYTES)
        self._socket.send(self._greeting)
        # Neither the mount nor a module is in its command line: who looks for the mount's process must not find this
        with theirs, Path(lister.__file__).open("rb") as program:
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", "-", "statahead"],
                stdin=program,
                stdout=theirs.fileno(),
                stderr=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,  # or Ctrl-Z at who has mounted suspends it, while the mount goes on
            )
        self.pid = self._process.pid
        self._serves = True

    def renew(self) -> None:
        """Start the process again if it was killed or has failed; not if it has given up for want of rights."""
        if self._process.poll():
            log.warning("the process that lists directories has ended, and is started again")
            with self._socket, suppress(OSError):  # no process is to be had just now: the next call tries again
                self._start()

    def wish(self, ino: int) -> bool:
        """Have a directory listed soon. Does not wait; False where the process is behind, or has ended."""
        if not self._serves:
            return False
        try:
            self._socket.send(lister.WISH.pack(ino, time.monotonic() + WISH_S), socket.MSG_NOSIGNAL)
            return True
        except BlockingIOError:
            return False
        except OSError:
            self._serves = False
            log.info("names are looked up one by one", reason=self._reason())
            return False

    async def look_up(self, parent: int, name: bytes) -> bool:
        """Have a name looked up now. False: the process is behind; True: it has done what it can, or has ended."""
        wish = lister.WISH.pack(parent, time.monotonic() + WISH_S) + name
        with trio.move_on_after(LOOK_UP_S) as waiting:
            try:
                ours, theirs = trio.socket.socketpair()
                with ours:
                    with theirs:
                        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", theirs.fileno())
                        self._socket.sendmsg([wish], [rights], socket.MSG_NOSIGNAL)
                    await ours.recv(1)
            except OSError as error:
                return isinstance(error, ConnectionError)
        return not waiting.cancelled_caught

    def _reason(self) -> str:
        with suppress(OSError):
            if last := self._socket.recv(1):
                return os.strerror(last[0])
        return "the process that lists directories has ended"

    def end(self) -> None:
        """End it; one that waits for an answer of the mount goes when that comes, or the connection ends."""
        self._socket.close()
        self._process.kill()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(WISH_S)
