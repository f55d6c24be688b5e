"""From what a handler raised to the errno the program sees, and to the log when the fault is ours."""

from __future__ import annotations

import errno
import functools
import inspect
import time
from collections.abc import Callable, Coroutine
from time import perf_counter_ns
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, cast

import pyfuse3
import trio

from fusefs.client.askers import Askers, Killed
from fusefs.mount.endured import Endured
from fusefs.mount.gaps import Gaps
from fusefs.mount.names import Busy
from fusefs.mount.profile import Profile
from fusefs.mount.queues import SOME_LOCK, Queues
from node.host.logging import get_logger
from node.wire.errors import Code, FsError

log = get_logger(__name__)

REPEAT_S = 5.0  # the same complaint is logged at most this often
COMPLAINTS_MAX = 256

P = ParamSpec("P")
R = TypeVar("R")


class Complaints:
    """Keep one broken server from filling the log: a complaint that was just made is counted instead. Also holds
    the records by which an earlier failure fails a later request: ``endured``, ``queues`` and ``gaps``."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._made: dict[tuple[str, str], tuple[float, int]] = {}  # when last logged, how many were swallowed since
        self.endured = Endured(clock)
        self.queues = Queues(clock)
        self.gaps = Gaps(trio.current_time)  # by which the volume tells of losses
        self.unserved = 0  # requests that have failed for the servers' sake, or whose thread was killed

    def make(self, operation: str, error: FsError) -> None:
        """Log one failed operation, unless the same was logged a moment ago."""
        key = (operation, str(error))
        now = self._clock()
        logged_at, swallowed = self._made.get(key, (float("-inf"), 0))
        if now - logged_at < REPEAT_S:
            self._made[key] = (logged_at, swallowed + 1)
            return
        if len(self._made) >= COMPLAINTS_MAX:
            self._made.clear()
        self._made[key] = (now, 0)
        log.warning("operation failed", operation=operation, error=str(error), repeated=swallowed)


class Serving(Protocol):
    """What the wrappers use of ``handlers.base.Handlers``."""

    askers: Askers
    busy: Busy
    complaints: Complaints
    profile: Profile


S = TypeVar("S", bound=Serving)


def handler(
    function: Callable[Concatenate[S, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[S, P], Coroutine[Any, Any, R]]:
    """Wrap a request handler: whatever it raises becomes an errno, and the mount lives on.

    An error that POSIX knows is the program's business; one of the distributed system is logged with its detail, and
    anything unforeseen with its traceback. Cancellation passes: it comes only when the mount is being torn down.
    """
    name = function.__name__
    sign = {"getxattr": 1, "setattr": 1, "read": -1}.get(name)  # of the first argument, as a subject of ``Endured``
    has_context = "ctx" in inspect.signature(function).parameters  # the others say themselves whom they serve
    under_locks = name in ("getattr", "getxattr", "setattr")  # the others tell ``Queues`` themselves, or wait for none

    @functools.wraps(function)
    async def wrapped(self: S, /, *args: P.args, **kwargs: P.kwargs) -> R:
        row, began_ns = self.profile.operations[name], perf_counter_ns()
        thread = args[-1].pid if has_context else 0  # type: ignore[attr-defined]
        came_s = self.complaints.queues.now_s() if under_locks else 0.0
        self.askers.serves(thread)
        try:
            if sign:
                self.complaints.endured.again(sign * cast(int, args[0]))
            if under_locks:
                self.complaints.queues.behind(thread)
            return await function(self, *args, **kwargs)
        except Exception as error:
            row.errors += 1
            if sign:
                self.complaints.endured.note(sign * cast(int, args[0]), (perf_counter_ns() - began_ns) / 1e9, error)
            if under_locks:
                self.complaints.queues.note(SOME_LOCK, thread, came_s, error)
            if has_context:
                self.complaints.gaps.returns_error(thread, error)
            raise _answer(self.complaints, name, error) from None
        finally:
            if has_context:
                self.complaints.gaps.returns(thread)
            row.add(perf_counter_ns() - began_ns)

    return wrapped


def locked(
    function: Callable[Concatenate[S, int, P], Coroutine[Any, Any, R]],
) -> Callable[Concatenate[S, int, P], Coroutine[Any, Any, R]]:
    """Wrap a handler during which the kernel holds the lock of the directory that is its first argument. The last one
    is the context."""
    name = function.__name__

    @functools.wraps(function)
    async def wrapped(self: S, parent: int, /, *args: P.args, **kwargs: P.kwargs) -> R:
        row, began_ns = self.profile.operations[name], perf_counter_ns()
        queues, thread = self.complaints.queues, args[-1].pid  # type: ignore[attr-defined]
        came_s = queues.now_s()
        self.askers.serves(thread)
        self.busy.enter(parent)
        try:
            queues.turn(parent, thread, came_s)
            return await function(self, parent, *args, **kwargs)
        except Exception as error:
            row.errors += 1
            queues.note(parent, thread, came_s, error)
            self.complaints.gaps.returns_error(thread, error)
            raise _answer(self.complaints, name, error) from None
        finally:
            self.busy.leave(parent)
            self.complaints.gaps.returns(thread)
            row.add(perf_counter_ns() - began_ns)

    return wrapped


def _answer(complaints: Complaints, operation: str, error: Exception) -> pyfuse3.FUSEError:
    if isinstance(error, FsError):
        if error.code >= Code.IO:
            complaints.unserved += 1
            complaints.make(operation, error)
        return pyfuse3.FUSEError(error.errno)
    if isinstance(error, pyfuse3.FUSEError):
        return error
    if isinstance(error, Killed):
        complaints.unserved += 1
        return pyfuse3.FUSEError(errno.EINTR)
    if isinstance(error, MemoryError):
        log.exception("out of memory", operation=operation)
        return pyfuse3.FUSEError(errno.ENOMEM)
    log.exception("operation failed unexpectedly", operation=operation)
    return pyfuse3.FUSEError(errno.EIO)
