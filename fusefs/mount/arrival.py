"""Whether threads have looked at what they were answered.

The kernel acts on a reply in the time of the thread that asked. The reply wakes it, and on a busy machine it may take
many milliseconds until it runs. What is done about the inode before is as if it had been done before the reply.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Optional

import trio

from node.host.identity import state_of

ARRIVAL_S = 0.002  # for a reply to reach who asked, at least
LOOK_S = 0.001
LOOKS_MAX = 50
THREADS_MAX = 64  # that are looked at in case they wait for something; each takes some 30 us
ANSWERED_MIN = 256  # threads that are remembered without a look at them
LOOKED_MAX = 512  # of them in one turn of the loop; more than come in between
FIRST_LOOK_S = 0.1


class Replies:
    """Those of the loop in which this is made. A handler's reply is sent before anything else runs there; but the loop
    may lose its CPU in between, and who has asked sleeps meanwhile as if he had looked at it."""

    def __init__(self) -> None:
        self._loop = trio.lowlevel.current_trio_token()
        self._thread = threading.get_ident()

    def wait_sent(self, timeout_s: float) -> None:
        """Return when those are sent for which nothing is awaited any more, or the time is over. From any thread."""
        if threading.get_ident() != self._thread:
            turned = threading.Event()
            with suppress(trio.RunFinishedError):
                self._loop.run_sync_soon(turned.set)
                turned.wait(timeout_s)


def run_ns(thread: int) -> Optional[int]:
    """How long a thread has run that wants to run at this moment. None: it sleeps, so it has looked at all that has
    woken it before, or it cannot be seen."""
    try:
        state = state_of(thread)
        return int(Path(f"/proc/{thread}/schedstat").read_text().split()[0]) if state == "R" else None
    except (OSError, ValueError, IndexError):
        return None


@dataclass(slots=True)
class _Reply:
    thread: int
    parent: int
    ran_ns: int | None = None  # ``run_ns`` at the first look since


class Answered:
    """The directory of which each thread was told names last, until it is known to have run since. No time proves that:
    a thread of low priority may get no CPU for as long as others want it."""

    def __init__(self) -> None:
        self._sent: dict[int, _Reply] = {}  # by thread; who was looked at last is last
        self._most = ANSWERED_MIN
        self._news = trio.Event()

    def sent(self, thread: int, parent: int) -> None:
        """A reply leaves now. Of ``thread`` 0 nothing can be found out."""
        if len(self._sent) >= self._most:
            self._most = ANSWERED_MIN + len(self._waiting(self._about(None)))
        if thread:
            self._sent[thread] = _Reply(thread, parent)
            self._news.set()

    def proven(self, thread: int) -> None:
        """This thread has looked at all that it was answered."""
        self._sent.pop(thread, None)

    def late(self, parents: Collection[int] | None = None) -> set[int]:
        """Those of these directories, or of all, about which a reply may not have been looked at."""
        return {reply.parent for reply in self._waiting(self._about(parents))}

    async def have_run(self, parents: Collection[int], within_s: float) -> bool:
        """Wait for the threads that have such replies now; return whether all of them have run in that time."""
        waiting, end = self._waiting(self._about(parents)), trio.current_time() + within_s
        while waiting and trio.current_time() < end:
            await trio.sleep(LOOK_S)
            waiting = self._waiting([reply for reply in waiting if self._sent.get(reply.thread) is reply])
        return not waiting

    async def watch(self) -> None:
        """Take the first look at each thread soon, until cancelled. Only a second one shows that it has run: a recall
        would else wait for the next turn of any that computes, however long ago it was answered."""
        while True:
            await self._news.wait()
            await trio.sleep(FIRST_LOOK_S)
            unseen = [reply for reply in self._sent.values() if reply.ran_ns is None]
            self._waiting(unseen)
            if len(unseen) <= LOOKED_MAX:
                self._news = trio.Event()

    def _about(self, parents: Collection[int] | None) -> list[_Reply]:
        return [reply for reply in self._sent.values() if parents is None or reply.parent in parents]

    def _waiting(self, replies: list[_Reply]) -> list[_Reply]:
        """Those whose threads want to run and are not seen to have; the others are let go of. Of many the first are
        looked at, and go to the end."""
        waiting = replies[LOOKED_MAX:]
        for reply in replies[:LOOKED_MAX]:
            del self._sent[reply.thread]
            if (ran_ns := run_ns(reply.thread)) is not None and reply.ran_ns in (None, ran_ns):
                reply.ran_ns, self._sent[reply.thread] = ran_ns, reply
                waiting.append(reply)
        return waiting


def blocked(thread: int) -> bool:
    """Whether a thread waits for a lock of the kernel's, as far as it can be seen."""
    try:
        return state_of(thread) == "D"
    except (OSError, ValueError, IndexError):
        return False


def with_siblings(threads: Iterable[int]) -> set[int]:
    """These and, as far as they can be seen and are not too many, the other threads of their processes."""
    found = set(itertools.islice(threads, THREADS_MAX))
    seen: set[int] = set()
    for thread in found:
        with suppress(OSError):
            if thread not in seen and len(seen) < THREADS_MAX:
                seen.update(map(int, os.listdir(f"/proc/{thread}/task")[:THREADS_MAX]))
    return found | seen


def pauses(threads: Collection[int], running_ns: Callable[[int], Optional[int]] = run_ns) -> Iterator[float]:
    """How long to sleep, again and again, until each of these has run since it was answered, or does not want to; not
    for ever."""
    waiting = {thread: ran for thread in threads if (ran := running_ns(thread)) is not None}
    for _ in range(LOOKS_MAX):
        if not waiting:
            return
        yield LOOK_S
        waiting = {thread: ran for thread, ran in waiting.items() if running_ns(thread) == ran}
