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
from pathlib import Path
from typing import Optional

import trio

from node.host.identity import state_of

ARRIVAL_S = 0.002  # for a reply to reach who asked, at least
LOOK_S = 0.001
LOOKS_MAX = 50
THREADS_MAX = 64  # that are looked at in case they wait for something; each takes some 30 us
ANSWERED_MIN = 256  # threads that are remembered without a look at them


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


class Answered:
    """The directory of which each thread was told names last, until it is known to have run since. No time proves that:
    a thread of low priority may get no CPU for as long as others want it."""

    def __init__(self) -> None:
        self._sent: dict[int, tuple[int, int | None]] = {}  # thread -> (directory, ``run_ns`` at the first look since)
        self._most = ANSWERED_MIN

    def sent(self, thread: int, parent: int) -> None:
        """A reply leaves now. Of ``thread`` 0 nothing can be found out."""
        if len(self._sent) >= self._most:
            self._most = ANSWERED_MIN + len(self._waiting(None))
        if thread:
            self._sent[thread] = parent, None

    def proven(self, thread: int) -> None:
        """This thread has looked at all that it was answered."""
        self._sent.pop(thread, None)

    def late(self, parents: Collection[int] | None = None) -> set[int]:
        """Those of these directories, or of all, about which a reply may not have been looked at."""
        return {self._sent[thread][0] for thread in self._waiting(parents)}

    async def have_run(self, parents: Collection[int], within_s: float) -> bool:
        """Wait for the threads that have such replies now; return whether all of them have run in that time."""
        waiting, end = self._waiting(parents), trio.current_time() + within_s
        while waiting and trio.current_time() < end:
            await trio.sleep(LOOK_S)
            waiting = dict(waiting.items() & self._waiting(parents).items())
        return not waiting

    def _waiting(self, parents: Collection[int] | None) -> dict[int, int]:
        """The threads that want to run and are not seen to have, with their ``run_ns``. The others are let go of."""
        waiting = {}
        for thread, (parent, before) in list(self._sent.items()):
            if parents is None or parent in parents:
                if (ran := run_ns(thread)) is None or before not in (None, ran):
                    del self._sent[thread]
                else:
                    self._sent[thread], waiting[thread] = (parent, ran), ran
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
