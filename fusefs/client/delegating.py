"""When a mount grants shared locks of a file by itself although others have it too (``metadata.delegations``).

A delegation is asked for after some shared locks in a row, so a lock that is taken once and held stays at the service.
Its recall costs the mount all that it has cached of the file: where one ends before it has been of use, the row has to
be twice as long next time. A denial costs only the question. Where one file after the other is locked so, as HDF5
does with each that it reads, one is asked for with the first lock.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field

import trio

from fusefs.client.newest import keep_newest
from fusefs.client.session import Session
from fusefs.client.streak import Streak
from metadata import api

ROW_MIN, ROW_MAX = 4, 256  # shared locks; SQLite takes two for a query
ROW_DENIED = 16  # at least, after a denial
SWEEP = 16  # files in a row
USED = 16  # locks that a delegation has to grant, or it was in vain
WATCHED_MAX = 4096


@dataclass(slots=True)
class _File:
    needed: int = ROW_MIN
    row: Streak = field(default_factory=Streak)  # of locks that the service was asked for
    granted: bool = False  # and it was not judged yet of how much use that was
    used: int = 0

    def due(self, now_s: float) -> bool:
        """Count a lock that the service is asked for; return whether the row is full with it."""
        if self.granted:
            self.granted, self.needed = False, ROW_MIN if self.used >= USED else min(2 * self.needed, ROW_MAX)
        if self.row.extend(now_s) < self.needed:
            return False
        self.row.end()
        self.used = 0
        return True


class Delegating:
    """Only ``stands`` and ``end`` bear on which locks are granted."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._files: OrderedDict[int, _File] = OrderedDict()
        self._swept = Streak()  # of files

    def stands(self, ino: int) -> bool:
        """Whether no other mount gets an exclusive lock, now and for a while, before we have acknowledged a recall."""
        leases = self._session.leases
        record = leases.facts.find(ino) if leases.lasting(self._session.now_s()) else None
        return record is not None and record.delegated

    def end(self, ino: int) -> None:
        """No more use is made of a delegation, and a row begins anew. The service goes on recalling it."""
        if (record := self._session.leases.facts.peek(ino)) is not None:
            record.delegated = False
        if ino in self._files:
            self._files[ino].row.end()

    def used(self, ino: int) -> None:
        """A lock was granted by right of one."""
        if ino in self._files:
            self._files[ino].used += 1

    def sweeps(self) -> bool:
        """One more file is asked about for a shared lock; return whether the question shall be for a delegation too."""
        return self._swept.extend(trio.current_time()) >= SWEEP

    async def attempt(self, ino: int) -> None:
        """A shared lock is about to go to the service: ask for a delegation first, where it is time to."""
        session, now_s = self._session, trio.current_time()
        if not session.leases.on or not session.journal.enabled or self.stands(ino):
            return
        file = self._files.get(ino) or _File()
        keep_newest(self._files, ino, file, WATCHED_MAX)
        if not file.due(now_s):
            return
        await session.apply_for(api.GetAttr(ino), delegate=True)
        file.granted = self.stands(ino)
        if not file.granted:
            file.needed = max(file.needed, ROW_DENIED)
