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
