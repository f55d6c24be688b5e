"""The dirty bytes of all files: what they cost, who waits for room, and what becomes of those that cannot be saved."""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Optional

import trio

from fusefs.client.askers import killable
from fusefs.client.commit import Committer
from fusefs.client.files import File
from fusefs.client.losses import Losses
from fusefs.client.writer import LONGER_S
from node.wire.errors import Code, FsError
from node.wire.limits import DIRTY_RESERVE_SHARE

log = logging.getLogger(__name__)

RETRY_S = 5.0  # after a failure, until anything but a close or fsync tries again

_LASTING = frozenset(
    {Code.NO_SPACE, Code.OVER_QUOTA, Code.STALE, Code.FILE_TOO_BIG, Code.READ_ONLY, Code.UNKNOWN_SESSION, Code.FENCED}
)


class Unwritten:
    """Files with dirty bytes, the longest dirty first; ``bytes`` is what all of them cost, of ``bytes_max``."""

    def __init__(self, committer: Committer, bytes_max: int) -> None:
        self._committer = committer
        self._bytes_max = bytes_max
        self._files: OrderedDict[File, None] = OrderedDict()
        self._room = trio.lowlevel.ParkingLot()
        self.bytes = 0
        self.lost_bytes = 0
        self.losses = Losses()
        self.on_lost: Callable[[int], None] = lambda ino: None

    def __iter__(self) -> Iterator[File]:
        return iter(list(self._files))

    def __len__(self) -> int:
        return len(self._files)

    @property
    def full(self) -> bool:
        """Whether writers have to wait."""
        return self.bytes >= self._bytes_max

    @property
    def has_reserve(self) -> bool:
        """Whether mapped pages may still be taken above the bound."""
        return self.bytes < self._bytes_max * (1 + DIRTY_RESERVE_SHARE)

    def begin(self, file: File) -> None:
        """Sync: a file that has no dirty bytes gets some."""
        file.dirty_since_s = file.dirtied_at = trio.current_time()
        file.appended = False
        self.losses.written(file.ino)
        self._files[file] = None

    def account(self, file: File) -> None:
        """Sync: the dirty bytes of a file have changed."""
        cost = file.dirty.cost
        self.bytes += cost - file.cost
        shrunk = cost < file.cost
        file.cost = cost
        if not cost:
            self._files.pop(file, None)
            self._committer.cuts.forget(file)  # nothing is left that could come over one
        if shrunk and self._room and not self.full:
            self.wake()

    async def wait(self, deadline: float, began_s: float) -> bool:
        """Wait until there may be room, or a reason why there will be none; False at the deadline, but not while data
        move over a slow line, unless all that does has failed since ``began_s``: it is put again and again."""
        while True:
            with killable(), trio.move_on_at(deadline):
                await self._room.park()
                return True
            hopeful = any(file.running and file.retry_at < began_s + RETRY_S for file in self._files)
            if not hopeful or not self._committer.moves():
                return False
            deadline = trio.current_time() + LONGER_S

    def wake(self) -> None:
        """Sync: who waits for room looks again."""
        if self._room:
            self._room.unpark_all()

    def steady(self, file: File) -> bool:
        """``File.steady``, and no append or cut may still come of which nobody knows."""
        return file.steady and not self._committer.doubts(file)

    def pin(self, file: File) -> bool:
        """Sync: appended bytes become ordinary ones where their place is certain, so that other changes need not wait
        until they are committed. Return whether the buffer holds no appends now."""
        if file.append_base is not None and self.steady(file):
            file.append_base, file.end_known, file.appended = None, False, True
        return file.append_base is None

    def erase(self, file: File, low: int, high: Optional[int]) -> None:
        """Sync: dirty bytes in [low, high) are no part of the file any more; None: to the end."""
        file.dirty.clean(low, high, file.dirty.seal())
        self.account(file)

    # --- what cannot be saved -----------------------------------------------------------------------------------

    def refused(self, file: File, generation: int) -> None:
        """Sync: a write of this generation returns with an error, and nothing of it is under way. Its bytes must not
        come later: the program may try again, and others write there. But an append that is in doubt is settled."""
        if generation > self._committer.doubted(file):
            file.dirty.take_back(generation, appended=file.append_base is not None)
            self.account(file)

    def turned_away(self, file: File, size_bytes: int, error: FsError) -> None:
        """Sync: mapped pages cannot be taken, and the kernel does not bring them again."""
        self.lost_bytes += size_bytes
        file.ledger.record(error, lost=True)
        if not file.removed or file.dead is None:  # else it is gone, and no release would take this back
            self.losses.of_bytes(file.ino, error, trio.current_time(), heard=False)
        if not file.removed:  # else they are some program's memory, and better kept for as long as the kernel will
            self.on_lost(file.ino)

    def failed(self, file: File, error: FsError) -> None:
        """Sync: who wrote is told; what is still dirty stays so, unless nobody is left who could ask for it again."""
        file.retry_at = trio.current_time() + RETRY_S
        if file.dirty:
            log.warning("inode %d: %d bytes are not written back: %s", file.ino, file.dirty.bytes, error)
            file.ledger.record(error)
            if not file.handles and error.code in _LASTING:
                self._give_up(file, error)
        self.wake()

    def orphaned(self, file: File) -> None:
        """Sync: the last handle is closed and bytes are dirty still. The timer goes on trying where that can help. What
        is on its way was written since that error, or is tried again: ``failed`` hears of it if that is in vain."""
        error = file.ledger.last
        if file.removed and not file.ledger.failed_a_call:
            return  # whether that is a loss shows at the next attempt, when those who do not have it open have let go
        if error is not None and error.code in _LASTING and not (file.journaled or file.running):
            self._give_up(file, error)

    def _give_up(self, file: File, error: FsError) -> None:
        """Of a removed file there is nothing to tell where a call has failed for it, or nobody has it open any more."""
        if file.is_freed(error) or (file.removed and file.ledger.failed_a_call):
            self.drop(file)
        else:
            self.lose(file, error)

    def lose(self, file: File, error: FsError) -> None:
        """Sync: drop dirty bytes that can never be committed, and say so."""
        if file.dirty:
            start, end = file.dirty.start, file.dirty.end
            log.error("inode %d: %d bytes in [%d, %d) are lost: %s", file.ino, file.dirty.bytes, start, end, error)
            self.lost_bytes += file.dirty.bytes
            file.ledger.record(error, lost=True)
            self.drop(file)
            heard, offered = file.ledger.heard, file.ledger.offered
            self.losses.of_bytes(file.ino, error, file.dirty_since_s, heard=heard, offered=offered)
            self.on_lost(file.ino)

    def drop(self, file: File) -> None:
        """Sync: forget dirty bytes that nobody can read any more, or that are lost."""
        self.erase(file, 0, None)
        self._committer.forget(file)

    def end(self, file: File, error: FsError) -> None:
        """Sync: the session of this file has ended."""
        self.lose(file, error)
        self._committer.forget(file)
        file.dead = error.anew()
        self.wake()
