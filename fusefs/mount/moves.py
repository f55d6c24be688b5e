"""Has the kernel follow a directory to which another mount has given another parent, where a rename(2) finds it first.

A look-up moves it only if it gets the lock that each rename between two directories holds, so that of a rename never
does. The kernel then begins the call once more. On its way it checks the rights of the new parent, before it locks
anything: there the thread is kept until a process of ours (``lister``) has looked the name up. No look-up tells what
it is for, so others are treated alike. Whatever goes wrong here costs a short wait, or the ESTALE that there would be.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple, Protocol

import trio

from fusefs.client.newest import keep_newest
from fusefs.mount.whereabouts import Name, Whereabouts

AGAIN_S = 1.0  # the kernel comes at once, or not at all
THREADS_MAX = 1024


class Looker(Protocol):
    """``fusefs.mount.statahead.Lister``."""

    pid: int

    async def look_up(self, parent: int, name: bytes) -> bool: ...


class _Found(NamedTuple):
    """``last``: in a second try perhaps, after which nobody comes again."""

    name: bytes
    until_s: float
    last: bool


class Moves:
    """The threads of one mount that have just found such a directory."""

    def __init__(self, whereabouts: Whereabouts, looker: Looker) -> None:
        self._whereabouts = whereabouts
        self._looker = looker
        self._found: OrderedDict[tuple[int, int], _Found] = OrderedDict()  # by thread and parent
        self._again_s: OrderedDict[int, float] = OrderedDict()  # thread -> until when it may be in its second try

    def strayed(self, thread: int, parent: int, ino: int) -> bool:
        """Whether the kernel may fail to move what this thread has found."""
        if self._found:
            self._give_up()
        return self._whereabouts.elsewhere(ino, parent) and thread != self._looker.pid

    def _give_up(self) -> None:
        """Who has not come again has met no ESTALE: the kernel has moved what he found. Else programs that make one
        call each would keep it from believing anything of the parent, for ever."""
        while self._found:
            (thread, parent), found = next(iter(self._found.items()))
            if trio.current_time() < found.until_s and len(self._found) < THREADS_MAX:
                return
            del self._found[thread, parent]
            if not found.last:
                self._whereabouts.arrived((parent, found.name))

    def expect(self, thread: int, name: Name) -> None:
        """A thread is told of a directory that has ``strayed``."""
        now_s = trio.current_time()
        found = _Found(name[1], now_s + AGAIN_S, last=now_s < self._again_s.get(thread, 0.0))
        keep_newest(self._found, (thread, name[0]), found, THREADS_MAX)

    def expects(self, thread: int, parent: int) -> bool:
        return (thread, parent) in self._found

    async def follow(self, thread: int, parent: int) -> None:
        """A thread that it ``expects`` asks for the attributes of the parent: return when it may go on."""
        name, until_s, last = self._found.pop((thread, parent))
        if (trio.current_time() >= until_s and not last) or await self._looker.look_up(parent, name):
            self._whereabouts.arrived((parent, name))
        keep_newest(self._again_s, thread, trio.current_time() + AGAIN_S, THREADS_MAX)
