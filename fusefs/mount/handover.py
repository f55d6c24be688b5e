"""Having the kernel hand over all that programs have stored in mapped pages. No recall waits for this.

Only to drop pages makes it write them back and wait for that, so the clean ones go too. And before Linux 6.16 it does
not wait for those that it has begun with by itself: copies of them stand in its queue of background requests. That is
empty when it could send one and does not. It cannot be told there which pages were stored later, so those are waited
for too, and programs may never pause.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable

import trio

from fusefs.mount.arrival import ARRIVAL_S
from fusefs.mount.mapped import Dropper, Mappable
from node.wire.errors import Code, FsError

BACKGROUND_MAX = 12  # requests that the kernel has under way for nobody in particular
AHEAD_MAX = 1024  # requests that may stand before one of those, where the mount is never idle
WAITS_FROM = (6, 16)  # the first Linux in which a drop waits for all pages that are being written back


class Handover:
    """Of one mount. ``idle``: the kernel has no request for us; ``answered``: how many there have been."""

    def __init__(
        self, mappable: Mappable, dropper: Dropper, idle: Callable[[], bool], answered: Callable[[], int]
    ) -> None:
        self._mappable = mappable
        self._dropper = dropper
        self._idle = idle
        self._answered = answered
        self._copies = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < WAITS_FROM
        self._begun = self._taken = self._refused = 0
        self._waits: dict[trio.CancelScope, float] = {}  # and how long each may see nothing come

    def comes(self) -> None:
        """A request brings such pages."""
        self._begun += 1

    def came(self, *, taken: bool) -> None:
        """It is answered."""
        if taken:
            self._taken += 1
            for wait, timeout_s in self._waits.items():
                wait.deadline = trio.current_time() + timeout_s
        else:
            self._refused += 1

    async def everything(self, timeout_s: float) -> None:
        """Return when the volume has all that was stored before. TIMEOUT where nothing has come for so long, IO where
        something was refused meanwhile."""
        inos, refused = self._mappable.changeable(), self._refused
        if not inos:
            return
        with trio.move_on_after(timeout_s) as wait:
            self._waits[wait] = timeout_s
            try:
                for ino in inos:
                    await self._dropper.drop_now(ino)
                    wait.deadline = trio.current_time() + timeout_s
                if self._copies:
                    await self._queued(inos)
            finally:
                del self._waits[wait]
        if wait.cancelled_caught:
            raise FsError(Code.TIMEOUT, "mapped pages could not be written back in time")
        if refused != self._refused:
            raise FsError(Code.IO, "mapped pages could not be written back")

    async def _queued(self, inos: list[int]) -> None:
        for ino in inos:
            if self._mappable.cutting(ino):  # its pages are held back until that is over
                await self._mappable.resized(ino)
        while not await self._none_come():
            pass

    async def _none_come(self) -> bool:
        """Wait until it is clear whether the kernel has more; they may stand behind its read-ahead."""
        ended, answered, before = self._taken + self._refused, self._answered(), self._mappable.all_fills()
        while True:
            await trio.sleep(ARRIVAL_S)
            if self._begun != ended:
                return False
            fills = self._mappable.all_fills()
            if len(fills) < BACKGROUND_MAX and self._idle():
                return True
            if len(fills & before) < BACKGROUND_MAX and self._answered() > answered + AHEAD_MAX:
                return True
