"""The task that writes a file back: at most one for each, in the volume's nursery, so that nobody's cancellation
disturbs it, and commits of one file are in order by construction.

It serves wishes (``Flush``: close, fsync, setattr, a timer) in order, and between them streams chunks that are
complete, in file order, so that a long write overlaps hashing, transfer and commit.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Optional

import trio

from fusefs.client.askers import killable
from fusefs.client.commit import Committer
from fusefs.client.files import File, Files, Flush
from fusefs.client.groups import Group, one_group, sparing_groups_of
from fusefs.client.pipeline import Pipeline
from fusefs.client.streaming import next_complete
from fusefs.client.unwritten import Unwritten
from metadata.api import Failed, Op, Result
from node.wire.errors import Code, FsError
from node.wire.limits import GROUP_BYTES_MAX, SESSION_RENEW_S

log = logging.getLogger(__name__)

GRACE_S = 1.0  # for the task to say what went wrong, beyond its own deadline
LET_GO_S = 2 * SESSION_RENEW_S  # by then other mounts have heard of a removal, and released what they do not have open
ASK_AGAIN_S = 0.25


class Flushing:
    """These tasks. ``step_s`` is how long one step of theirs may take; ``waits`` tells whether the journal has to do
    something with a file before more of it may be committed."""

    def __init__(
        self, files: Files, committer: Committer, unwritten: Unwritten, nursery: trio.Nursery, step_s: float,
        waits: Callable[[File], bool],
    ) -> None:
        self._files = files
        self._committer = committer
        self._unwritten = unwritten
        self._nursery = nursery
        self._step_s = step_s
        self._waits = waits
        self.served = 0

    # --- wishes -------------------------------------------------------------------------------------------------

    async def flush(
        self, file: File, ops: tuple[Op, ...] = (), cut: Optional[int] = None, carry: bool = False, upto: int = 0,
        written: int = 0,
    ) -> tuple[Result, ...]:
        """Have a wish granted: see ``request``. Raises the error of the commit, TIMEOUT when nothing moves."""
        return await self.granted(file, self.request(file, ops, cut, carry, upto, written))

    async def granted(self, file: File, request: Flush) -> tuple[Result, ...]:
        """Wait for a wish that was made. Raises as ``flush``."""
        try:
            await self._wait(file, request)
        finally:
            request.abandoned = not request.done.is_set()
        if request.abandoned:
            raise FsError(Code.TIMEOUT, "data could not be written back in time")
        if request.error is not None:
            raise request.error.anew()
        return request.results

    async def _wait(self, file: File, request: Flush) -> None:
        """Wait until the task has granted a wish, or nothing has moved for so long that it never will. What the task
        submits ends by itself, but waits for the journal as long as that moves. A write waits for the task's word in
        any case: nobody else can keep its bytes from being committed after it has failed."""
        while not request.done.is_set():
            until = max(request.deadline, file.moving_until, self._committer.patient_until) + GRACE_S
            if trio.current_time() >= until:
                if not (request.written or file.submitting):
                    return
                until = trio.current_time() + GRACE_S
            with killable(), trio.move_on_at(until):
                await request.done.wait()

    def request(
        self, file: File, ops: tuple[Op, ...] = (), cut: Optional[int] = None, carry: bool = False, upto: int = 0,
        written: int = 0,
    ) -> Flush:
        """Wish that everything written before (``upto``: up to that generation) is committed, and ``ops`` executed in
        the same step (after an append, the next). ``cut``: they truncate to there. ``carry``: little data may travel
        with its commit. ``written``: a write of this generation returns with the error, if there is one."""
        return self._wish(file, Flush(upto or file.dirty.seal(), ops, cut, self.deadline(), carry, written))

    def settle(self, file: File) -> None:
        """Wish for no more than to learn what became of an append or a cut that is in doubt."""
        self._wish(file, Flush(0, (), None, self.deadline(), False, 0))

    def _wish(self, file: File, request: Flush) -> Flush:
        file.requests.append(request)
        if not file.running:
            self.start(file)
        return request

    def deadline(self) -> float:
        """Of a step that begins now."""
        return trio.current_time() + self._step_s

    def moves(self, file: File) -> bool:
        """Whether the last attempt of a file's task was answered, and the one under way still has time."""
        return not file.stuck and trio.current_time() < max(file.moving_until, self._committer.patient_until)

    def step(self, file: File) -> float:
        """The deadline of a write-back step that begins now; it also extends the wait of those who flush the file."""
        if self._committer.patient_until > file.patience:  # data move, and all wait for that: their commit needs time
            file.patience = math.inf
        file.moving_until = min(self.deadline(), file.patience)
        return file.moving_until

    # --- the task -----------------------------------------------------------------------------------------------

    def start(self, file: File) -> None:
        """Begin with what is wished or complete; the file has no task."""
        file.running = True
        self._nursery.start_soon(self._work, file)

    async def _work(self, file: File) -> None:
        try:
            while True:
                if file.requests:
                    await self._serve(file, file.requests.popleft())
                elif not await self._stream(file):
                    break
        except Exception:  # a bug costs this attempt, not the mount
            log.exception("write-back of inode %d failed unexpectedly", file.ino)
            error = FsError(Code.IO, "write-back failed unexpectedly")
            self._unwritten.failed(file, error)
            while file.requests:
                request = file.requests.popleft()
                request.error = error
                request.done.set()
        finally:
            file.running = False
            self._unwritten.account(file)
            self._files.settle(file)
            self._unwritten.wake()  # who waits for room must ask this file again, if there is still none

    async def _serve(self, file: File, request: Flush) -> None:
        """Grant one wish."""
        if request.abandoned and request.ops:
            return
        self.served += 1
        file.serving = request.generation
        if file.stuck:  # nothing has moved since the wish was made: nobody waits for that beyond his own deadline
            file.patience = request.deadline
        try:
            request.results = await self._serve_unless_gone(file, request)
        except FsError as error:
            request.error = error
            file.stuck = error.code is Code.TIMEOUT
            if request.written:
                self._unwritten.refused(file, request.written)
            if 0 < request.written <= self._committer.doubted(file) and error.code is not Code.TIMEOUT:
                # It may still land, which no other error lets a program expect
                request.error = FsError(Code.TIMEOUT, f"an append is in doubt; last: {error}")
            self._unwritten.failed(file, error)
        except Exception:
            request.error = FsError(Code.IO, "write-back failed unexpectedly")
            raise
        finally:
            file.patience = math.inf
            request.done.set()

    async def _serve_unless_gone(self, file: File, request: Flush) -> tuple[Result, ...]:
        """It is no error that bytes cannot be stored which nobody can read any more."""
        began_s = trio.current_time()
        try:
            if file.patience <= began_s:
                raise FsError(Code.TIMEOUT, "data could not be written back in time")
            return await self._serve_whole(file, request)
        except FsError as error:
            if request.ops or not (file.left or file.is_freed(error)):
                raise
            failure = error
        if not await self._goes(file, began_s + LET_GO_S):
            raise failure
        self._unwritten.drop(file)
        return ()

    async def _goes(self, file: File, until_s: float) -> bool:
        """Whether a removed file is gone by then. The journal does not wait for that: the release waits for it."""
        try:
            while True:
                file.moving_until = trio.current_time() + GRACE_S
                if await self._committer.gone(file, file.moving_until):
                    return True
                if file.journaled or trio.current_time() >= until_s:
                    return False
                await trio.sleep(ASK_AGAIN_S)
        except FsError:
            return False

    async def _serve_whole(self, file: File, request: Flush) -> tuple[Result, ...]:
        if file.dead is not None:
            raise file.dead.anew()
        if file.left and (file.ledger.last or not file.journaled) and await self._committer.gone(file, self.step(file)):
            self._unwritten.drop(file)  # only now is it sure that no other mount has it open
        if self._committer.doubts(file):
            await self._committer.settle(file, self.step(file))
            self._unwritten.account(file)
        cut = request.cut if file.append_base is None else None
        pieces = file.dirty.pieces(0, cut, request.generation)
        if self._may_widen(file, request) and any([piece.generation > request.generation for piece in pieces]):
            request.generation = file.dirty.seal()  # what has replaced its bytes must not come without what was between
            pieces = file.dirty.pieces()
        whole = one_group(pieces, request.generation)  # of several commits a crash may leave only some
        groups = sparing_groups_of(pieces, request.generation) if whole is None else iter([whole])
        moved = file.moved_in_all

        def take() -> Optional[Group]:
            group = next(groups, None)
            if group is not None and file.moved_in_all != moved:  # since ``pieces`` were copied
                group.shift(file.moved_in_all - moved)
            return group

        results = await self._drain(file, take, request.ops, request.carry)
        if cut is not None and results and not isinstance(results[0], Failed):
            file.dirty.clean(cut, None, request.generation)
            self._unwritten.account(file)
        if not file.dirty:
            file.ledger.resolve()
        return results

    def _may_widen(self, file: File, request: Flush) -> bool:
        """Whether bytes that were written after a wish may go with it: nothing of the file has to come in between."""
        behind = file.requests or file.changing or file.journaled or self._waits(file)
        return file.private and not (request.ops or request.written or behind)

    async def _stream(self, file: File) -> bool:
        """Write back complete chunks from the beginning of what is dirty; return whether there were any."""
        if file.dirty.bytes <= GROUP_BYTES_MAX:  # no stream: these arrive together, and in their place among all else
            return False
        if file.dead is not None or file.retry_at > trio.current_time() or self._waits(file):
            return False
        if self._committer.doubts(file):  # which of its bytes are dirty shows when a wish has settled it
            return False
        file.position, file.behind = 0, False
        first = next_complete(file)
        if first is None:
            file.position = 0
            return False
        ready: deque[Group] = deque([first])
        try:
            await self._drain(file, lambda: ready.popleft() if ready else next_complete(file), ())
        except FsError as error:
            self._unwritten.failed(file, error)
        finally:
            file.position = 0
        return True

    async def _drain(
        self, file: File, take: Callable[[], Optional[Group]], ops: tuple[Op, ...], carry: bool = False
    ) -> tuple[Result, ...]:
        """Put groups side by side, commit them in order; ops go with the last commit. With ``carry`` the only one may
        travel with its commit."""
        file.moved = 0  # of a commit whose step has failed behind it; no group is under way that would have to follow
        first = take()
        if first is None:
            return await self._committer.execute(file, ops, self.step(file)) if ops else ()
        second = take()
        if second is None:
            await self._committer.put(file, first, self.step(file), carry=carry)
            results = await self._committer.commit(file, (first,), ops, self.step(file))
            self.committed(file, ())
            return results
        pipeline = Pipeline(
            self._committer, file, take, lambda: self.step(file), lambda flying: self.committed(file, flying)
        )
        return await pipeline.run((first, second), ops)

    def committed(self, file: File, flying: Iterable[Group]) -> None:
        """Sync, after each commit: groups behind an append that landed elsewhere follow it."""
        file.stuck, file.patience = False, math.inf
        moved, file.moved = file.moved, 0
        if moved:
            for group in flying:
                group.shift(moved)
            file.position += moved
            file.moved_in_all += moved
        file.retry_at = 0.0
        self._unwritten.account(file)
