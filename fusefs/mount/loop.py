"""A serving loop for pyfuse3 that answers requests back to back: a stand-in for the parts of trio that its loop uses.

pyfuse3 looks up the name ``trio`` in its module at run time (that is how its asyncio mode works). Its workers take a
lock, wait until the descriptor of /dev/fuse is readable, release the lock, read a request and run its handler. With
trio's own lock each release hands over to another worker, and each wait is a turn of the loop, though most handlers
answer from memory and the next request is there already. Here

* whoever releases the lock does not hand it over: having answered, it takes it again. Only when it suspends in a
  handler (``noticing``) another worker is woken to read on;
* the descriptor is polled before it is waited for, and while no handler waits for anything, for a moment longer: a
  program that was answered is likely to ask again, and a turn of the loop takes longer than that;
* after ``BUDGET`` requests without a pause, or ``TURN_S``, the loop gets its turn, for the tasks that talk to the
  servers;
* no more is read while ``busy_max`` requests wait in handlers, each with its buffer; but for a while where the kernel
  is to hand over mapped pages, because those may wait for that (``admitting``); and while they are stuck, as in an
  outage, because a deadline begins only when its request is read (``relieve``);
* requests may be answered that nobody here has been told of (``gather``): that is made good before anything else runs.

The kernel takes a request back when who asks is killed before it was read. Read(2) would then wait for the next one,
and the whole process with it, so the descriptor does not let it wait. But pyfuse3 ends all workers at EAGAIN, whatever
they are answering. Here only the one begins anew that met it: it had nothing in hand. So it is with ECONNABORTED, which
a read gets that takes a request just as the connection ends, also by a plain umount(8): a later one is told the end.

Everything here is public trio API.
"""

from __future__ import annotations

import os
import select
import time
import types
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Optional, TypeVar

import pyfuse3
import trio

BUDGET = 48  # requests
TURN_S = 0.001  # a turn costs as much as a request or two
SPIN_S = 0.00005  # after an answer, for the next request
STUCK_S = 0.5  # workers are stuck if all are busy for so long, and have not read a request each meanwhile
STUCK_SHARE = 0.25  # of a deadline, before more are read: until then it may be one large answer on a slow link

R = TypeVar("R")
Work = Callable[..., Coroutine[Any, Any, None]]


def _nothing() -> None:
    """What comes is handed over at once."""


def _never() -> bool:
    return False


class _Lock:
    """Held by the worker that waits for a request. Not handed over."""

    def __init__(self, busy_max: int) -> None:
        self.workers = 0
        self.admitting = 0
        self.taken = 0  # so many times
        self.roomy: Callable[[], bool] = _never  # whether one more is read beyond ``busy_max``
        self.busy_max = busy_max
        self._held = False
        self._parked: deque[trio.lowlevel.Task] = deque()
        self.closing = False

    @property
    def answering(self) -> bool:
        """Whether a worker other than the one that holds it has something to do."""
        return self.workers > len(self._parked) + 1

    @property
    def full(self) -> bool:
        """Whether ``busy_max`` requests or more wait in handlers."""
        return self.workers - len(self._parked) - self._held >= self.busy_max

    async def __aenter__(self) -> None:
        while self._held or (self.workers > self.busy_max and self._crowded(len(self._parked))):
            await self._park()
        self._held = True
        self.taken += 1

    async def __aexit__(self, *exc: object) -> None:
        self._held = False
        if self.closing:
            self.kick()  # each worker has to see it, one after the other

    def _crowded(self, parked: int) -> bool:
        return self.workers - parked > self.busy_max and not (self.admitting or self.closing or self.roomy())

    async def _park(self) -> None:
        task = trio.lowlevel.current_task()
        self._parked.append(task)

        def abort(_: object) -> trio.lowlevel.Abort:
            self._parked.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def kick(self) -> None:
        """Have another worker read, if none does and one may."""
        if not self._held and self._parked and not self._crowded(len(self._parked) - 1):
            trio.lowlevel.reschedule(self._parked.popleft())


class _LowLevel:
    """What pyfuse3 uses of trio.lowlevel."""

    current_task = staticmethod(trio.lowlevel.current_task)
    current_trio_token = staticmethod(trio.lowlevel.current_trio_token)

    def __init__(self, lock: _Lock, budget: int) -> None:
        self._lock = lock
        self._budget = budget
        self._served = 0
        self.idle_s = 0.0  # when there was no request last, by the monotonic clock
        self._looked_s = self._began_s = 0.0  # when one was looked for last, and at first in this turn
        self._polled = -1
        self._poll = select.poll()

    async def wait_readable(self, fd: int) -> None:
        """Return when there is a request, or the end."""
        if fd != self._polled:
            self._poll.register(fd, select.POLLIN)
            self._polled = fd
        while not self._ready():
            if self._served and not self._lock.answering and self._soon():
                break
            self._served = 0
            await trio.lowlevel.wait_readable(fd)
        if not self._served:
            self._began_s = self._looked_s
        self._served += 1
        if self._served >= self._budget or self._looked_s > self._began_s + TURN_S:
            self._served = 0
            await trio.lowlevel.checkpoint()

    def pause(self) -> None:
        """A task of its own answers the last request: the next one will not come before that has had its turn."""
        self._served = 0

    def _soon(self) -> bool:
        """Whether a request comes within a moment. Whoever is about to make one gets the CPU."""
        end = time.perf_counter() + SPIN_S
        while time.perf_counter() < end:
            os.sched_yield()
            if self._ready():
                return True
        return False

    def _ready(self) -> bool:
        self._looked_s = time.monotonic()
        events = self._poll.poll(0)
        if not events:
            self.idle_s = self._looked_s
        elif events[0][1] != select.POLLIN:
            self._lock.closing = True  # unmounted
        return bool(events)

    def notify_closing(self, fd: int) -> None:
        """The loop is to end."""
        self._lock.closing = True
        trio.lowlevel.notify_closing(fd)
        self._lock.kick()


class Loop:
    """Stands in for the module trio in pyfuse3, until ``restore``; and for the nursery of its workers."""

    ClosedResourceError = trio.ClosedResourceError

    def __init__(self, busy_max: int, budget: int = BUDGET) -> None:
        self._lock = _Lock(busy_max)
        self._hand_over: Callable[[], None] = _nothing
        self._nursery: trio.Nursery
        self.lowlevel = _LowLevel(self._lock, budget)

    def idle_s(self) -> float:
        """When no request was there last, by the monotonic clock."""
        return self.lowlevel.idle_s

    def Lock(self) -> _Lock:
        """The one lock that pyfuse3 makes."""
        return self._lock

    @asynccontextmanager
    async def open_nursery(self) -> AsyncIterator[Loop]:
        """The one that pyfuse3 opens."""
        async with trio.open_nursery() as self._nursery:
            yield self

    def start_soon(self, work: Work, *args: Any, name: Optional[str] = None) -> None:
        """Begin a worker."""
        self._lock.workers += 1
        self._nursery.start_soon(self._work_on, work, args, name=name)

    async def _work_on(self, work: Work, args: tuple[Any, ...]) -> None:
        try:
            while True:
                with suppress(BlockingIOError, ConnectionAbortedError):  # of read(2): handlers let none through
                    return await noticing(self._leaves, work(*args))
                await trio.lowlevel.checkpoint()
        finally:
            self._lock.workers -= 1
            self._lock.kick()

    def _leaves(self) -> None:
        """A worker suspends or ends. Where it has read the end, it is the only one to know of that."""
        self._hand_over()
        self._lock.kick()

    @contextmanager
    def admitting(self) -> Iterator[None]:
        """Meanwhile requests are read for as many workers as pyfuse3 may begin."""
        self._lock.admitting += 1
        self._lock.kick()
        try:
            yield
        finally:
            self._lock.admitting -= 1

    async def relieve(self, roomy: Callable[[], bool], served: Callable[[], int], timeout_s: float) -> None:
        """While the workers are stuck more requests are read, as long as ``roomy``. Else each ``busy_max`` of them
        would wait for one more deadline, and so would the close(2) of a killed program. Until cancelled.

        ``served`` grows when a request has waited long, and not in vain. Then servers are only slow, and no more are
        read for a whole deadline: they answer hundreds of callers in turn, but side by side none of them in time."""
        lock, stuck_s, slow_s, after = self._lock, 0.0, 0.0, served()
        while True:
            full, taken, before = lock.full, lock.taken, after
            await trio.sleep(STUCK_S)
            after = served()
            slow_s = timeout_s if after > before else slow_s - STUCK_S
            stuck_s = stuck_s + STUCK_S if full and lock.full and lock.taken - taken < lock.busy_max else 0.0
            if not lock.full or slow_s > 0:
                lock.roomy = _never
            elif stuck_s >= timeout_s * STUCK_SHARE:
                lock.roomy = roomy
                lock.kick()

    def gather(self, hand_over: Callable[[], None]) -> None:
        """Requests are answered that nobody has been told of; ``hand_over`` tells, before anything else can run."""
        self._hand_over = hand_over

    def install(self) -> None:
        """Serve this mount. Before pyfuse3.main."""
        pyfuse3.trio = self  # type: ignore[attr-defined]

    def restore(self) -> None:
        """The mount is gone."""
        pyfuse3.trio = trio  # type: ignore[attr-defined]


@types.coroutine
def noticing(leaves: Callable[[], None], coroutine: Coroutine[Any, Any, R]) -> Generator[Any, Any, R]:
    """Await a coroutine; ``leaves`` is called each time that it suspends, and when it has ended in whatever way."""
    try:
        wish = coroutine.send(None)
        while True:
            leaves()
            try:
                answer = yield wish
            except BaseException as error:  # noqa: ASYNC103  the coroutine's to raise, also when this is closed
                wish = coroutine.throw(error)
            else:
                wish = coroutine.send(answer)
    except StopIteration as end:
        result: R = end.value
        return result
    finally:
        leaves()
