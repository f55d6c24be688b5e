"""Requests of the kernel that pyfuse3 has no handler for, over a Volume: locks, ranges of files, syncs.

Each runs in a task of its own, because a lock may be waited for without end; so none of them keeps a worker of
pyfuse3's loop busy. Whatever a task raises becomes an errno, and a task that is cancelled has answered. But
locks that nobody contests, and copies of small files that are here, are answered at once: a database takes many of
the first and cp(1) makes many of the second, and a task costs more than they do.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import partial
from time import perf_counter_ns
from typing import TYPE_CHECKING, Any, Protocol

import trio

from fusefs.client.askers import Askers, Killed
from fusefs.client.space import KEEP_SIZE
from fusefs.mount.errors import Complaints
from fusefs.mount.handles import HandleTable
from fusefs.mount.profile import Profile
from fusefs.mount.syncing import FLUSH, SYNC
from node.host.identity import is_killed
from node.host.logging import get_logger
from node.wire.errors import Code, FsError

if TYPE_CHECKING:
    from fusefs.client.handles import Handle
    from fusefs.client.volume import Volume
    from fusefs.mount._fuseops import Request

log = get_logger(__name__)

END = (1 << 63) - 1
COPY_BYTES_MAX = (1 << 32) - (1 << 20)  # the answer has 32 bits
LOOK_KILLED_S = 0.1


class Kernel(Protocol):
    """What keeps the kernel's caches true, and knows who asks."""

    askers: Askers

    async def bring(self, ino: int, /) -> None:
        """Have it write back what programs have changed in mapped pages."""

    async def bring_all(self) -> None:
        """The same for all files; raises where some are not taken."""

    async def strip(self, handle: Handle, uid: int, thread: int, /, *, before: bool = False) -> None:
        """Take privileges from a file that a user has changed, or is about to (``before``)."""

    def doubt(self, ino: int, /) -> None:
        """A file is changed past its pages."""

    def overtake(self, thread: int, /, *inos: int) -> None:
        """A thread has made a hole in these."""

    def resizing(self, ino: int, /) -> AbstractContextManager[None]:
        """While a request is answered that may make a file longer."""

    async def uncover(self, ino: int, end: int, /) -> None:
        """It is about to be answered: where others may have appended, the old last page goes and the size is given."""

    def grown(self, ino: int, end: int, thread: int, /) -> None:
        """It is answered now: the file reaches up to here at least."""

    def copy_at_once(
        self, source: Handle, offset: int, target: Handle, target_offset: int, length: int, uid: int, thread: int, /
    ) -> int | None:
        """Copy, and return how many bytes, where nothing has to be waited for. None: nothing was done."""


class KernelRequests:
    """Answers what ``_fuseops`` hands over. ``nursery`` runs the answers."""

    def __init__(
        self,
        volume: Volume,
        files: HandleTable[Handle],
        complaints: Complaints,
        nursery: trio.Nursery,
        profile: Profile,
        kernel: Kernel,
    ) -> None:
        self._volume = volume
        self._files = files
        self._complaints = complaints
        self._nursery = nursery
        self._profile = profile
        self._kernel = kernel
        self.on_begun: Callable[[], None] = lambda: None  # a task waits for its first turn
        self._handlers: dict[str, Callable[..., Awaitable[None]]] = {
            "getlk": self._getlk,
            "setlk": self._setlk,
            "flock": self._flock,
            "fallocate": self._fallocate,
            "lseek": self._lseek,
            "copy_file_range": self._copy_file_range,
            "syncfs": self._syncfs,
            "ioctl": self._ioctl,
        }

    def handle(self, name: str, request: Request, arguments: tuple[Any, ...]) -> None:
        """A request has come. Does not wait."""
        handler = self._handlers.get(name)
        if handler is None:
            request.finish(errno.ENOSYS)
        elif not self._at_once(name, request, arguments):
            during = ExitStack()  # from now on: other requests may be answered before the task begins
            if ino := self._resized(name, arguments):
                during.enter_context(self._kernel.resizing(ino))
            self._nursery.start_soon(self._answer, name, partial(handler, request, *arguments), request, during)
            self.on_begun()

    def _resized(self, name: str, arguments: tuple[Any, ...]) -> int:
        """The file that a request may make longer; 0: none."""
        if name == "fallocate":
            ino, _, mode, _, _ = arguments
            return 0 if mode & KEEP_SIZE else int(ino)
        if name == "copy_file_range":
            _, _, target_fh, *_ = arguments
            with suppress(FsError):  # the task meets it too, and tells
                return self._files[target_fh].ino
        return 0

    def _at_once(self, name: str, request: Request, arguments: tuple[Any, ...]) -> bool:
        """Answer what need not wait; return whether this is such."""
        began_ns = perf_counter_ns()
        try:
            if name == "copy_file_range":
                answered = self._copy_at_once(request, *arguments)
            else:
                answered = name in ("setlk", "flock") and self._lock_at_once(name, request, arguments)
        except FsError:
            return False  # the task meets it too, and tells
        if answered:
            self._profile.operations[name].add(perf_counter_ns() - began_ns)
        return answered

    async def _answer(
        self, name: str, handler: Callable[[], Awaitable[None]], request: Request, during: ExitStack
    ) -> None:
        row, began_ns = self._profile.operations[name], perf_counter_ns()
        failed = True
        try:
            with during:
                await handler()
            request.finish(0)  # where it has not said anything else
            failed = False
        except FsError as error:
            if error.code >= Code.IO:
                self._complaints.make(name, error)
            if name in ("fallocate", "copy_file_range"):  # as of a write
                self._complaints.gaps.failed(request.pid, error)
            request.finish(error.errno)
        except Killed:
            request.finish(errno.EINTR)
        except Exception:
            log.exception("operation failed unexpectedly", operation=name)
            request.finish(errno.EIO)
        finally:
            request.finish(errno.EINTR)  # cancelled: the mount is going away
            row.errors += failed
            row.add(perf_counter_ns() - began_ns)

    # --- locks ----------------------------------------------------------------------------------------------------

    def _lock_at_once(self, name: str, request: Request, arguments: tuple[Any, ...]) -> bool:
        if name == "setlk":
            _, fh, owner, kind, low, length, pid, _ = arguments
            exclusive = None if kind == fcntl.F_UNLCK else kind == fcntl.F_WRLCK
        else:
            (_, fh, owner, operation), low, length, pid = arguments, 0, 0, request.pid
            exclusive = None if operation & fcntl.LOCK_UN else bool(operation & fcntl.LOCK_EX)
        decided = self._volume.locking.at_once(
            self._files[fh], owner, flock=name == "flock", low=low, high=_high(low, length), exclusive=exclusive,
            pid=pid,
        )
        if decided:
            request.finish(0)
        return decided

    def _serve(self, request: Request) -> trio.CancelScope:
        """The running task gives up where who asks is killed. Returns what any signal to him cancels."""
        interrupted = _until_interrupted(request)
        self._kernel.askers.serves(request.pid, lambda: interrupted.cancel_called)
        return interrupted

    async def _getlk(
        self, request: Request, ino: int, fh: int, owner: int, kind: int, start: int, length: int
    ) -> None:
        self._serve(request)
        state = await self._volume.locking.get(
            self._files[fh], owner, flock=False, low=start, high=_high(start, length), exclusive=kind == fcntl.F_WRLCK
        )
        if not state.taken:
            request.lock(fcntl.F_UNLCK, start, length, 0)
            return
        pid = state.pid if self._volume.locking.is_own(state) else 0
        length = 0 if state.high == END else state.high - state.low + 1
        request.lock(fcntl.F_WRLCK if state.exclusive else fcntl.F_RDLCK, state.low, length, pid)

    async def _setlk(
        self,
        request: Request,
        ino: int,
        fh: int,
        owner: int,
        kind: int,
        start: int,
        length: int,
        pid: int,
        sleep: int,
    ) -> None:
        handle, locking, high = self._files[fh], self._volume.locking, _high(start, length)
        interrupted = self._serve(request)
        if kind == fcntl.F_UNLCK:
            await locking.unlock(handle, owner, flock=False, low=start, high=high)
            return
        await locking.lock(
            handle,
            owner,
            flock=False,
            low=start,
            high=high,
            exclusive=kind == fcntl.F_WRLCK,
            pid=pid,
            wait=interrupted if sleep else None,
        )

    async def _flock(self, request: Request, ino: int, fh: int, owner: int, operation: int) -> None:
        handle, locking = self._files[fh], self._volume.locking
        interrupted = self._serve(request)
        if operation & fcntl.LOCK_UN:
            await locking.unlock(handle, owner, flock=True, low=0, high=END)
            return
        await locking.lock(
            handle,
            owner,
            flock=True,
            low=0,
            high=END,
            exclusive=bool(operation & fcntl.LOCK_EX),
            pid=request.pid,
            wait=None if operation & fcntl.LOCK_NB else interrupted,
        )

    # --- ranges ---------------------------------------------------------------------------------------------------

    async def _fallocate(self, request: Request, ino: int, fh: int, mode: int, offset: int, length: int) -> None:
        handle = self._files[fh]
        self._complaints.endured.again(ino)
        with self._complaints.queues.holding(ino, request.pid, "fallocate"):
            await self._kernel.strip(handle, request.uid, request.pid, before=True)
            await self._volume.allocate(handle, mode, offset, length)
        await self._kernel.strip(handle, request.uid, request.pid)
        if mode & KEEP_SIZE:
            self._kernel.overtake(request.pid, ino)
        else:
            await self._kernel.uncover(ino, offset + length)
            self._kernel.grown(ino, offset + length, request.pid)

    async def _lseek(self, request: Request, ino: int, fh: int, offset: int, whence: int) -> None:
        if whence not in (os.SEEK_DATA, os.SEEK_HOLE):
            raise FsError(Code.INVALID, f"whence {whence}")
        with self._complaints.queues.holding(ino, request.pid, "lseek"):
            await self._kernel.bring(ino)  # else a hole is told where a program has just stored something
            # By whole pages, as on a disk: qemu aborts at a hole that begins where it cannot read with O_DIRECT
            found = await self._volume.seek(self._files[fh], offset, data=whence == os.SEEK_DATA, unit=mmap.PAGESIZE)
        request.position(found)

    def _copy_at_once(
        self, request: Request, fh: int, offset: int, target_fh: int, target_offset: int, length: int, flags: int
    ) -> bool:
        if flags:
            return False
        source, target = self._files[fh], self._files[target_fh]
        copied = self._kernel.copy_at_once(source, offset, target, target_offset, length, request.uid, request.pid)
        if copied is not None:
            self._copied(request, copied)
        return copied is not None

    async def _copy_file_range(
        self, request: Request, fh: int, offset: int, target_fh: int, target_offset: int, length: int, flags: int
    ) -> None:
        if flags:
            raise FsError(Code.INVALID, f"copy_file_range flags {flags:#x}")
        length = min(length, COPY_BYTES_MAX)
        source, target = self._files[fh], self._files[target_fh]
        self._complaints.endured.again(target.ino)
        with self._complaints.queues.holding(target.ino, request.pid, "copy"):
            await self._kernel.strip(target, request.uid, request.pid, before=True)
            # The kernel drops pages only when the copier runs again: who is told the new size before would read zeros
            self._kernel.doubt(target.ino)
            copied = await self._volume.copy(source, offset, target, target_offset, length)
        self._kernel.doubt(target.ino)
        await self._kernel.strip(target, request.uid, request.pid)
        end = target_offset + copied if copied else 0  # the source may end sooner than the kernel believes
        await self._kernel.uncover(target.ino, end)
        self._kernel.grown(target.ino, end, request.pid)
        self._copied(request, copied)

    def _copied(self, request: Request, copied: int) -> None:
        self._profile.operations["copy_file_range"].bytes += copied
        request.count(copied)

    # --- everything -----------------------------------------------------------------------------------------------

    async def _syncfs(self, request: Request) -> None:
        """sync(2) comes the same way, and tells nobody of an error: so not even a signal may end it early, unless that
        ends the program, which cannot die before it is answered."""
        waiting = trio.CancelScope()

        async def watch() -> None:
            while request.open and not is_killed(request.pid):  # noqa: ASYNC110  nothing tells of it
                await trio.sleep(LOOK_KILLED_S)
            waiting.cancel()

        request.on_interrupt(partial(self._nursery.start_soon, watch))  # told once, of the first signal
        await self._flush(waiting)
        self._volume.losses.tell_all(heard=False, user=_guest(request))

    async def _ioctl(self, request: Request, command: int) -> None:
        if command not in (FLUSH, SYNC):
            request.finish(errno.ENOTTY)
            return
        await self._flush(_until_interrupted(request))
        if command == SYNC:
            self._volume.losses.tell_all(heard=True, user=_guest(request))
        request.controlled()

    async def _flush(self, waiting: trio.CancelScope) -> None:
        with waiting:
            await self._kernel.bring_all()
            await self._volume.flush_all()
        if waiting.cancel_called:  # who is interrupted may not listen any more, and so is told of no loss
            raise FsError(Code.INTERRUPTED, "not everything is durable yet")


def _guest(request: Request) -> int | None:
    """Who asks, unless that is root or has mounted."""
    return None if request.uid in (0, os.geteuid()) else request.uid


def _until_interrupted(request: Request) -> trio.CancelScope:
    scope = trio.CancelScope()
    request.on_interrupt(scope.cancel)
    return scope


def _high(start: int, length: int) -> int:
    return END if length == 0 else start + length - 1
