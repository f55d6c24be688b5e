"""Programs that found a file by name which was replaced before they could open it.

The kernel looks a name up and opens the inode by two requests. Where the open is answered ESTALE it does both once
more, and a second ESTALE reaches the program, which never sees one on a disk. So the file that such a thread finds then
is kept open for it until it has opened it.

All threads of a pid namespace that the mount cannot see have the number 0. For them the last files that any has found
are kept, each in a place with a negative number, until the time is over.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Optional

import trio

from metadata.api import Attr
from node.wire.errors import Code, FsError

if TYPE_CHECKING:
    from fusefs.client.handles import Handle
    from fusefs.client.volume import Volume

KEPT_S = 5.0  # the kernel comes at once, or not at all
LOOK_S = 1.0  # how much longer it may take until what nobody has come for is given back
UNSEEN_MAX = 64  # such places
PAUSE_S = 0.005  # until a name is looked up again whose file is gone


class Reopening:
    """All such threads of a mount, and what is kept for them."""

    def __init__(self, volume: Volume, now_s: Callable[[], float]) -> None:
        self._volume = volume
        self._now_s = now_s
        self._threads: dict[int, tuple[float, Optional[Handle]]] = {}  # until when, and what
        self._any = trio.Event()

    def __len__(self) -> int:
        return len(self._threads)

    def stale(self, thread: int) -> None:
        """What a thread was to open is gone: it is about to look once more."""
        _, kept = self._threads.get(thread, (0.0, None))
        self._threads[thread] = self._now_s() + KEPT_S, kept
        self._any.set()

    async def keeps(self, thread: int, attr: Attr) -> bool:
        """A thread is about to be told of an inode. False: it has been replaced, too."""
        if thread not in self._threads or not stat.S_ISREG(attr.mode):
            return True
        try:
            handle = await self._volume.open(attr.ino, 0)
        except FsError as error:
            if error.code is not Code.STALE:
                raise
            # A renewal may have told of its removal before the recall of its name has come. Then both are answered
            # from memory, and to ask again at once would let nothing else run until the lease has ended
            await trio.sleep(PAUSE_S)
            return False
        place = thread or -1 - attr.ino % UNSEEN_MAX
        _, before = self._threads.get(place, (0.0, None))  # opening may have taken longer than it was waited for
        self._threads[place] = self._now_s() + KEPT_S, handle
        self._any.set()
        if before is not None:
            await self._volume.release(before)
        return True

    async def opened(self, thread: int) -> None:
        """A thread has opened something."""
        if thread:
            await self._give_back([thread])

    async def run(self) -> None:
        """Give back what is kept for threads that have not come, until cancelled: a file that was replaced takes space
        as long as it is open."""
        while True:
            await self._any.wait()
            self._any = trio.Event()
            while self._threads:
                await trio.sleep(LOOK_S)
                now_s = self._now_s()
                await self._give_back([thread for thread, (until_s, _) in self._threads.items() if until_s < now_s])

    async def _give_back(self, threads: Iterable[int]) -> None:
        for thread in threads:
            _, handle = self._threads.pop(thread, (0.0, None))  # another one may have been here meanwhile
            if handle is not None:
                await self._volume.release(handle)
