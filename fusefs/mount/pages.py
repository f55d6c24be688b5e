"""Having the kernel write back and drop pages, for as long as that can be waited for.

The kernel drops the pages of a file one after the other, and waits for each that is locked: while it is being filled,
or while write(2) has a part of it written. The request that it is locked for may wait for another mount, which may wait
for this very recall (rule 5). So after a while the recall goes on without what is locked, and drops all around it. That
shows nobody anything old: what is locked is not shown before it was filled, and who fills it reads anew
(``Held.overtaken``). For write(2) alone it does not wait that while: one that is under way mostly waits for the recall,
and mounts that write to one file would meet that with every other write.

Readers must get on all the same, however often others change the file. So what is being fetched when a recall comes
is let arrive before any page goes, and is waited for twice as long each time that it had to be read anew.

What is left over are pages that programs have changed, while a truncation is under way: the kernel writes none of them
back then, and does not say which these are. They come later, with all that lie behind the first of them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field, replace

import trio

from fusefs.mount.arrival import ARRIVAL_S, run_ns
from fusefs.mount.kernel import KernelView
from fusefs.mount.mapped import Mappable, Piece
from fusefs.mount.notify import Notifier
from node.host.logging import get_logger
from node.threads import in_thread

log = get_logger(__name__)

PAGES_S = 1.0  # for the kernel to write back what programs have changed in mapped pages
READ_S = 0.05  # the same where pages are being read: who reads may wait for a mount that waits for such a one
LOCKED_S = 0.02  # and where requests are under way that may wait for us
READERS_S = 0.1  # for the kernel to drop pages that no program can have changed
UNLOCKED_S = 0.01  # until what still is not dropped of a locked piece is locked for certain
LOOK_S = 0.001  # how often to see what has come in between
STUCK_LOOKS = 2  # in a row, at which all threads are seen to wait for pages that are being written to
DOUBLINGS_MAX = 16  # of the wait for a read: beyond PAGES_S in any case, and far from what a float cannot hold
TRIES_MAX = 5  # each time other pages may be locked
THREADS_MAX = 128  # each waits for a page; in them go at once all pieces of a file
FEW = 8  # files that are each looked after by a task; thousands of those would leave their threads no time to run

WHOLE = Piece(0, None, False)


@dataclass
class Patience:
    """How long to wait, and how long while something is locked or read. Only time is counted in which the loop runs:
    on a busy machine, or one that was stopped, the thread has not run either."""

    all_s: float
    locked_s: float
    read_s: float

    def spend(self, took_s: float, *, locked: bool, read: bool) -> bool:
        """Return whether there is any left."""
        took_s = min(took_s, 2 * LOOK_S)
        self.all_s -= took_s
        if locked:
            self.locked_s -= took_s
        elif read:
            self.read_s -= took_s
        return min(self.all_s, self.locked_s, self.read_s) > 0


CHANGED = Patience(PAGES_S, LOCKED_S, READ_S)  # pages that programs may have changed
READ = Patience(READERS_S, READERS_S / 10, READERS_S / 10)  # and those that nobody can have


@dataclass(eq=False)
class _Drop:
    """One call of the kernel, in a thread."""

    piece: Piece
    done: bool = False
    thread: int = 0  # once it has begun


@dataclass
class _Drops:
    """All pieces of a file."""

    each: list[_Drop]
    all_done: trio.Event = field(default_factory=trio.Event)

    def ended(self, one: _Drop) -> None:
        one.done = True
        if all(each.done for each in self.each):
            self.all_done.set()

    @property
    def only_held(self) -> bool:
        """Whether all is done that is not held."""
        return all(one.done or one.piece.held for one in self.each)

    @property
    def at_work(self) -> bool:
        """Whether the kernel is busy with what is not held, and waits for nothing: a gigabyte takes it 0.3 s."""
        return any(not (one.done or one.piece.held or run_ns(one.thread) is None) for one in self.each)

    @property
    def unbegun(self) -> bool:
        """Whether some of what is not held has no thread yet."""
        return any(not (one.thread or one.piece.held) for one in self.each)


class Pages:
    """The pages of one mount."""

    def __init__(self, view: KernelView, mapped: Mappable, notifier: Notifier) -> None:
        self._view = view
        self._mapped = mapped
        self._notifier = notifier
        self._threads = trio.CapacityLimiter(THREADS_MAX)  # for files for which one waits already
        self._calling: dict[_Drop, int] = {}  # the file for which each thread is in the kernel
        self.admitting: Callable[[], AbstractContextManager[None]] = nullcontext  # as ``Loop.admitting``
        self.drop_later: Callable[[int], None] = lambda ino: None  # as ``PageDropper.drop``
        self.counts = {"pages_around": 0, "pages_late": 0}

    async def drop(self, inos: Collection[int], patience: Patience) -> None:
        """Return when the pages of these are written back and dropped, as far as it can be waited for. What is not done
        stays in doubt, and so does most where they are many. No file waits long for another one that is locked."""
        if not inos:
            return
        with self.admitting() if patience is CHANGED else nullcontext(), ExitStack() as emptying:
            async with trio.open_nursery() as nursery:
                free = []
                for ino in inos:
                    if len(inos) <= FEW or self._mapped.read(ino) or self._mapped.locked(ino):
                        nursery.start_soon(self._drop, ino, patience)
                    else:
                        free.append(ino)
                        emptying.enter_context(self._mapped.emptying(ino))
                while free and (left := await self._sweep(free)):
                    slow, *free = left
                    nursery.start_soon(self._drop, slow, patience)

    async def _sweep(self, inos: list[int]) -> list[int]:
        """Drop the pages of one file after the other, until one takes long. Return that one and those behind it."""
        done, over = 0, False

        def forget() -> None:
            nonlocal done
            while done < len(inos) and not over:
                self._notifier.forget_pages(inos[done])
                done += 1

        async def watch() -> None:
            nonlocal over
            while not over:
                before = done
                await trio.sleep(UNLOCKED_S)
                over = before == done
            nursery.cancel_scope.cancel()  # the thread goes on with that one, for nobody

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await in_thread(forget, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))
            nursery.cancel_scope.cancel()
        return inos[done:]

    async def _let_read(self, ino: int, patience: Patience) -> Patience:
        """Return when what is being read now has arrived, as far as it can be waited for, and what is left for that."""
        left, fills = replace(patience), self._mapped.fills(ino)
        if fills:
            doublings = min(max([held.again for held in fills]), DOUBLINGS_MAX)
            more_s = min(patience.read_s * 2**doublings, PAGES_S) - patience.read_s
            left.all_s += more_s
            left.read_s += more_s
            while fills & self._mapped.fills(ino):
                began = trio.current_time()
                await trio.sleep(LOOK_S)
                if not left.spend(trio.current_time() - began, locked=self._mapped.locked(ino), read=True):
                    return left
            await trio.sleep(ARRIVAL_S)
        await self._notifier.crossings.repeated(ino)
        return replace(patience)

    async def _drop(self, ino: int, patience: Patience) -> None:
        left = await self._let_read(ino, patience)
        with self._mapped.emptying(ino):
            await self._empty(ino, patience, left)

    async def _empty(self, ino: int, patience: Patience, left: Patience) -> None:
        in_vain = self._mapped.overtaken(ino) or self._mapped.only_written(ino)
        pieces = self._mapped.overtake(ino) if self._notifier.pieces and in_vain else [WHOLE]
        # Of a read that the kernel has not sent yet we know nothing, and each recall leaves a thread waiting for it.
        # Those must not keep other files from having one
        threads = self._threads if self._begun(ino) else trio.CapacityLimiter(THREADS_MAX)
        for tries in range(TRIES_MAX):
            if await self._pieces(ino, pieces, left, threads, first=not tries):
                self._view.emptied(ino)
                if len(pieces) > 1:
                    self._mapped.fill(ino)  # with what is locked
                    self.counts["pages_around"] += 1
                return
            pieces = self._mapped.overtake(ino)
            if left.all_s <= 0 or (len(pieces) == 1 and self._mapped.locked(ino)):
                break
            if not self._notifier.pieces:
                pieces = [WHOLE]
            left = replace(patience, all_s=left.all_s)
        self._mapped.fill(ino)
        self.counts["pages_late"] += 1
        if patience is CHANGED and left.all_s <= 0:
            log.warning("what programs have stored to mapped pages may come late", ino=ino)

    async def _pieces(
        self, ino: int, pieces: list[Piece], left: Patience, threads: trio.CapacityLimiter, *, first: bool
    ) -> bool:
        """Drop all pieces at once; return whether what is not locked of them is gone. Only the ``first`` try fails
        before its time: a program that writes on must not use them all up."""
        drops = _Drops([_Drop(piece) for piece in sorted(pieces, key=lambda piece: piece.held)])
        held_s = UNLOCKED_S + LOCKED_S * self._mapped.only_written(ino)  # unless that is seen, no less time in all
        held, stuck = Patience(held_s, held_s, held_s), 0
        latest_s = trio.current_time() + PAGES_S
        async with trio.open_nursery() as nursery:
            for one in drops.each:
                nursery.start_soon(self._in_thread, ino, one, drops, threads)
            while not drops.all_done.is_set():
                began, handed = trio.current_time(), self._mapped.handed_over(ino)
                with trio.move_on_after(LOOK_S):
                    await drops.all_done.wait()
                counted = held if drops.only_held else left
                stands = handed == self._mapped.handed_over(ino)  # else it waits for no lock, whatever is held
                locked, read = stands and self._mapped.locked(ino), stands and self._mapped.read(ino)
                if not counted.spend(trio.current_time() - began, locked=locked, read=read):
                    starting = drops.unbegun and threads.available_tokens > 0  # the host has no thread to spare
                    if began >= latest_s or not (starting or drops.at_work):
                        break
                stuck = stuck + 1 if (first or drops.only_held) and self._stuck(ino, drops) else 0
                if stuck == STUCK_LOOKS:
                    break
            nursery.cancel_scope.cancel()  # the threads go on, for nobody
        if drops.unbegun:  # but not these. No recall comes again, and mappings ask for nothing
            self.drop_later(ino)
        return drops.only_held

    def _stuck(self, ino: int, drops: _Drops) -> bool:
        """Whether all that is left waits for a write. One that waits for a mapped page has sent us a request before."""
        if not (self._notifier.pieces and self._mapped.only_written(ino)):
            return False
        crossings = self._notifier.crossings
        return all([one.done or crossings.waits(one.thread) for one in drops.each]) and crossings.idle()

    def _begun(self, ino: int) -> list[Piece]:
        """The pieces of a file that threads are dropping, or wait for."""
        return [one.piece for one, of in self._calling.copy().items() if of == ino]

    async def _in_thread(self, ino: int, one: _Drop, drops: _Drops, threads: trio.CapacityLimiter) -> None:
        def forget() -> None:
            one.thread = threading.get_native_id()
            self._calling[one] = ino
            try:
                self._notifier.forget_pages(ino, one.piece.start, one.piece.end)
            finally:
                del self._calling[one]

        # A read has all its pages locked, maybe for as long as a chunk server is away. With one more thread for each
        # recall none would be left for other files
        if not (one.piece.held and one.piece in self._begun(ino)) or self._mapped.locked(ino):
            await in_thread(forget, abandon_on_cancel=True, limiter=threads)
        drops.ended(one)
