"""Reads that have crossed an invalidation on their way, and end before the file does that the kernel shows.

The kernel takes the end of the file from a short answer, unless the inode was invalidated after it *asked*: then it
reads on with the size that was there before, and fills what is missing with zeros, which nobody ever wrote. So such an
answer is not given. The read is refused: what the kernel reads in advance, and that is how it asks first for nearly all
pages, it asks for again page by page when somebody needs them, and the second answer is taken.

Nothing must cross that one, so the two exclude each other. A short answer waits for invalidations that are under way to
have had their effect. An invalidation waits for the second question, and then for the thread that asked: the kernel
looks at the answer only when that runs again, which on a busy machine takes milliseconds. None of these waits is longer
than some 50 ms, but that for our own loop to send the answer: ``QUEUE_S``.

Should the kernel ask for a page without having read it in advance, the program gets EINTR, and most then read again
by themselves.
"""

from __future__ import annotations

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import trio

from fusefs.mount.arrival import ARRIVAL_S, LOOK_S, LOOKS_MAX, blocked, pauses

QUEUE_S = 0.25  # a request that the kernel made before it was told something is read by us so much later at most
AGAIN_S = 1.0  # a read that was refused comes again so soon, or never
INODES_MAX = 4096
REFUSED_MAX = 1024
YIELDS_MAX = 3  # times that an invalidation lets others go first


class Crossings:
    """Which inodes were invalidated lately, and which reads were refused for that."""

    def __init__(self, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._clock_s = clock_s
        self.idle_s: Callable[[], float] = float  # when no request was there for us last, by the same clock
        self.idle: Callable[[], bool] = bool  # whether none is there now
        self.wait_sent: Callable[[float], None] = lambda timeout_s: None  # ``Replies.wait_sent``
        self._idle_s = 0.0  # when that was so last
        self._loop: tuple[int, trio.lowlevel.TrioToken] | None = None  # its thread, and the way there from others
        self._to_look = False  # it has been asked to ``_look``, and has not begun
        self._lock = threading.Lock()
        self._invalidated: OrderedDict[int, float] = OrderedDict()  # inode -> when it was last
        self._others_s = float("-inf")  # when one was that is not in there any more, at latest
        self._calling: dict[int, int] = {}  # thread of ours -> inode that it invalidates at any moment
        self._refused: OrderedDict[tuple[int, int], tuple[int, float]] = OrderedDict()  # inode, start -> end, when
        self._awaited: dict[int, float] = {}  # inode -> when a read was refused, after which none was answered short
        self._short: dict[tuple[int, int], float] = {}  # inode, thread -> when an answer was given that ``protects``
        self._count = 0

    def now_s(self) -> float:
        return self._clock_s()

    def asked_s(self) -> float:
        """When the kernel made the request whose handler begins now, at the earliest."""
        return max(self._clock_s() - QUEUE_S, self.idle_s(), self._idle_s)

    def watch(self, idle: Callable[[], bool]) -> None:
        """From now on ``idle`` says whether no request is there. Call it in the loop that reads them."""
        self.idle, self._loop = idle, (threading.get_native_id(), trio.lowlevel.current_trio_token())

    def _look_soon(self) -> None:
        """The kernel has been told something. Unless it has asked before, that crosses nothing; but a loop that waits
        for the next request would not know that none was there. Only the loop can tell: it may have just read one."""
        if self._loop is None or self._loop[0] == threading.get_native_id():
            self._look()
        elif not self._to_look:
            self._to_look = True
            with suppress(trio.RunFinishedError):  # the thread was left behind
                self._loop[1].run_sync_soon(self._look)

    def _look(self) -> None:
        self._to_look = False
        now_s = self._clock_s()
        if self.idle():
            self._idle_s = now_s

    def crossed(self, ino: int, asked_s: float) -> bool:
        """Whether the kernel was told something of this inode since: then it takes no notice of the answer."""
        with self._lock:
            return self._crossed(ino, asked_s)

    def _crossed(self, ino: int, since_s: float) -> bool:
        return self._invalidated.get(ino, self._others_s) > since_s or ino in self._calling.values()

    # --- who invalidates ----------------------------------------------------------------------------------------

    @contextmanager
    def invalidating(self, ino: int, *, in_thread: bool = False) -> Iterator[None]:
        """While the kernel is being told, in one call. From any thread; only one that is not the loop can wait for a
        question."""
        caller = threading.get_native_id()
        for yields in range(YIELDS_MAX + 1):
            with self._lock:
                awaited, given = in_thread and self.awaits(ino), self._given(ino)
                if yields == YIELDS_MAX or not (awaited or given):
                    self._calling[caller] = ino
                    break
            self._let_arrive(ino, in_thread)
        try:
            yield
        finally:
            self._effected(caller)

    def _given(self, ino: int) -> dict[int, float]:
        """With the lock held. Lets go of old answers, or each invalidation would go through all that ever fitted."""
        since_s = self._clock_s() - QUEUE_S
        while self._short and self._short[oldest := next(iter(self._short))] <= since_s:
            del self._short[oldest]
        return {thread: at_s for (one, thread), at_s in self._short.items() if one == ino}

    def _let_arrive(self, ino: int, in_thread: bool) -> None:
        """Sleep until short answers have been looked at. In the loop too: it is rare and brief, and who has to run
        needs nothing of us, but may need our CPU."""
        for _ in range(LOOKS_MAX if in_thread else 0):
            if not self.awaits(ino):
                break
            time.sleep(LOOK_S)
        with self._lock:
            given = self._given(ino)
            if in_thread:
                self._awaited.pop(ino, None)
        if given:
            self.wait_sent(QUEUE_S)
            time.sleep(max(0.0, max(given.values()) + ARRIVAL_S - self._clock_s()))  # for those that cannot be seen
            for pause_s in pauses(given):
                time.sleep(pause_s)
            with self._lock:
                arrived = {((ino, thread), at_s) for thread, at_s in given.items()}
                self._short = dict([one for one in self._short.items() if one not in arrived])

    def _effected(self, caller: int) -> None:
        """What this thread of ours tells the kernel has made void what it ever will."""
        with self._lock:
            ino, noted = self._calling.pop(caller, None), self._invalidated
            if ino is not None:
                noted[ino] = self._clock_s()
                noted.move_to_end(ino)
                if len(noted) > INODES_MAX:
                    self._others_s = noted.popitem(last=False)[1]
        self._look_soon()

    def awaits(self, ino: int) -> bool:
        """Whether a read was refused that is about to come again."""
        return self._awaited.get(ino, float("-inf")) > self._clock_s() - QUEUE_S

    async def repeated(self, ino: int) -> None:
        """Return when that has been answered; not for ever, because what was read in advance nobody may need."""
        for _ in range(LOOKS_MAX):
            if not self.awaits(ino):
                return
            await trio.sleep(LOOK_S)
        with self._lock:
            self._awaited.pop(ino, None)

    # --- who answers --------------------------------------------------------------------------------------------

    async def effected(self, ino: int) -> None:
        """Return when what the kernel is being told of an inode has had its effect. That comes first in a call, which
        may then wait for a page: maybe for the very one that is about to be filled."""
        for left in reversed(range(LOOKS_MAX)):
            with self._lock:
                callers = [caller for caller, one in self._calling.items() if one == ino]
            over = [caller for caller in callers if not left or blocked(caller)]
            for caller in over:
                self._effected(caller)
            if over == callers:
                return
            await trio.sleep(LOOK_S)

    def waits(self, caller: int) -> bool:
        """Whether what this thread of ours tells the kernel waits for a page."""
        return caller in self._calling and blocked(caller)

    def protects(self, ino: int, thread: int, asked_s: float) -> bool:
        """A thread is given an answer that must not be void. Return whether nothing has crossed its question; then
        nothing will cross the answer."""
        with self._lock:  # an invalidation either is seen here, or sees this
            if self._crossed(ino, asked_s):
                return False
            self._short.pop((ino, thread), None)
            self._short[ino, thread] = self._clock_s()
            if len(self._short) > REFUSED_MAX:
                del self._short[next(iter(self._short))]
            return True

    def refuses(self, ino: int, offset: int, end: int, came_s: float, thread: int = 0) -> bool:
        """Whether a read of [offset, end) that came at ``came_s``, and is short, is refused. What comes again is not,
        unless there was another invalidation since the kernel heard of the first refusal: it may have asked before."""
        again_s = self._again_s(ino, offset)
        taken = self.protects(ino, thread, came_s - QUEUE_S if again_s is None else again_s)
        now_s = self._clock_s()
        with self._lock:
            awaited = {one: at_s for one, at_s in self._awaited.items() if one != ino and at_s > now_s - QUEUE_S}
            self._awaited = awaited if taken else awaited | {ino: now_s}
        if taken:
            return False
        self._refused[ino, offset] = end, now_s
        self._refused.move_to_end((ino, offset))
        if len(self._refused) > REFUSED_MAX:
            self._refused.popitem(last=False)
        self._count += 1
        return True

    def _again_s(self, ino: int, offset: int) -> float | None:
        """When a read was refused that this one repeats."""
        since_s, refused = self._clock_s() - AGAIN_S, self._refused
        while refused and next(iter(refused.values()))[1] < since_s:
            refused.popitem(last=False)
        times = [at_s for (one, start), (end, at_s) in refused.items() if one == ino and start <= offset < end]
        return max(times, default=None)

    def statistics(self) -> dict[str, int]:
        return {"invalidated": len(self._invalidated), "refused": self._count}
