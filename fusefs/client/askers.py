"""Waits that end when the program that has asked is killed.

Linux cannot end a thread whose request a mount has read: kill -9 takes effect when that is answered, which during an
outage would be at its deadline. So long waits look whether somebody is still there. Other signals end nothing: no
program expects EINTR of stat(2).

A request is given up only as long as it has neither changed anything here nor sent a change (``see_through``). Else
that might take effect after its program has gone, over what the next one does; or without what has to follow it, as
taking setuid away does a write. To the volume ``Killed`` is what a cancellation is: write-back goes on, and nobody else
is told of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Optional

import trio

LOOK_S = 0.2  # a wait that ends sooner than this is never given up, unless another of the same thread was

Signalled = Callable[[], bool]

_asker: ContextVar[Optional[tuple[Askers, trio.lowlevel.Task, int, Signalled]]] = ContextVar("asker", default=None)


class Killed(Exception):
    """Who has asked is being killed. No FsError: it says nothing of servers or data."""


class Askers:
    """The threads for which tasks of one mount wait. ``killed`` tells whether one ends as soon as it is answered."""

    def __init__(self, killed: Callable[[int], bool]) -> None:
        self._killed = killed
        self._waits: dict[trio.CancelScope, tuple[int, Signalled]] = {}
        self._dying: set[int] = set()  # as found last: they close their files next, of which there may be many

    def serves(self, thread: int, signalled: Signalled = lambda: True) -> None:
        """From now on the running task works for this thread; 0: for nobody whose end would matter. It is looked at
        only once it may have been ``signalled``: to look at thousands would take all the time there is."""
        _asker.set((self, trio.lowlevel.current_task(), thread, signalled) if thread else None)

    @contextmanager
    def waiting(self, thread: int, signalled: Signalled) -> Iterator[None]:
        """Raises Killed where this thread is, meanwhile."""
        if thread in self._dying and self._killed(thread):
            raise Killed
        with trio.CancelScope() as scope:
            self._waits[scope] = thread, signalled
            try:
                yield
            finally:
                del self._waits[scope]
        if scope.cancelled_caught:
            raise Killed

    async def run(self) -> None:
        """Look after those who wait, until cancelled."""
        while True:
            before = dict(self._waits)
            await trio.sleep(LOOK_S)
            long = {scope: thread for scope, (thread, told) in before.items() if scope in self._waits and told()}
            dying = set(filter(self._killed, set(long.values())))
            self._dying = dying or self._dying
            for scope, thread in long.items():
                if thread in dying:
                    scope.cancel()


def killable() -> AbstractContextManager[None]:
    """Around a wait that may be long. Raises Killed in a task that ``serves`` a thread, not in those that it starts."""
    asker = _asker.get()
    if asker is None or asker[1] is not trio.lowlevel.current_task():
        return nullcontext()
    return asker[0].waiting(asker[2], asker[3])


def see_through() -> None:
    """What is left of the running task's request is not given up."""
    _asker.set(None)
