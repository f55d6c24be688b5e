"""Making a file longer in the kernel, also while programs here both write it and read its pages.

Before a write behind the end that it knows, the kernel clears what it takes for a hole: there other mounts may have
written. It notes the end first, and then may have to wait for the last page, which is being filled with just those
bytes. Nobody sees that as long as the file ends where it did. So it is made longer only when no such page is there or
on its way, and who may have waited for one has had his turn.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Optional

import trio

from fusefs.mount.arrival import pauses, with_siblings
from fusefs.mount.crossing import Crossings
from fusefs.mount.mapped import Dropper, Mappable
from fusefs.mount.sizes import Sizes
from metadata.api import Attr

TRIES_MAX = 8  # then the size is given whatever is read: who asks for it must get on

Extend = Callable[[int, Callable[[], int]], None]
ForgetPages = Callable[[int, int, Optional[int]], None]


class Lengthening:
    """Of the files of one mount."""

    def __init__(self, dropper: Dropper, crossings: Crossings, mappable: Mappable) -> None:
        self._dropper = dropper
        self._crossings = crossings
        self._mappable = mappable
        self._turns: dict[int, trio.Event] = {}  # one at a time: each would drop what readers fetch for the others

    async def extend(self, attr: Attr, sizes: Sizes, cuts: int, extend: Extend, forget: ForgetPages | None) -> bool:
        """Have the kernel take the size of attributes that were told after so many ``cuts``; return whether that holds.
        Only for requests during which it holds no pages."""
        ino = attr.ino
        if forget is None or not (self._mappable.written(ino) and self._mappable.readable(ino)):
            await self._dropper.in_thread(partial(extend, ino, partial(sizes.extends, attr.size, cuts)))
            return sizes.extended(attr.size, cuts)
        while (turn := self._turns.get(ino)) is not None:
            await turn.wait()
        self._turns[ino] = trio.Event()
        try:
            for left in reversed(range(TRIES_MAX)):
                if sizes.least >= sizes.extends(attr.size, cuts):
                    break
                if await self._try(attr, sizes, cuts, extend, forget, insists=not left):
                    break
            return sizes.extended(attr.size, cuts)
        finally:
            self._turns.pop(ino).set()

    async def _try(
        self, attr: Attr, sizes: Sizes, cuts: int, extend: Extend, forget: ForgetPages, *, insists: bool
    ) -> bool:
        """Return whether it has come to that."""
        writers, fills, done = self._mappable.writers(attr.ino), sizes.fills, False

        def size_of() -> int:
            nonlocal done
            done = insists or (self._crossings.idle() and sizes.fills == fills)  # what waits for us may be a read
            return sizes.extends(attr.size, cuts) if done else 0

        def call() -> None:
            if sizes.emptied != fills:
                forget(attr.ino, sizes.least, None)
                for pause_s in pauses(with_siblings(writers)):
                    time.sleep(pause_s)
                sizes.emptied = fills
            extend(attr.ino, size_of)

        await self._dropper.in_thread(call)
        return done
