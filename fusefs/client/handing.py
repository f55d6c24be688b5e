"""Locks that were granted under a delegation, on their way to the service.

They go beside the journal, where they would wait for the data of other files, and with them whoever has recalled this
one. So all that relies on the journal to bring locks first has to wait here too: the acknowledgement of a recall, the
naming of a new term, a lease that is given back, and this mount's next request about the locks of the file.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from typing import Optional

import trio

from fusefs.client.leases import Leases
from metadata.api import PutLocks
from node.wire.errors import Code, FsError
from node.wire.limits import LOCAL_LOCKS_MAX, SUBMIT_WORK_MAX

TABLES_MAX = SUBMIT_WORK_MAX // LOCAL_LOCKS_MAX // 4  # in one request, well within what the service executes of one


class Handing:
    """``send`` returns when its operations are executed, or their session has ended."""

    def __init__(
        self, leases: Leases, nursery: trio.Nursery, send: Callable[[tuple[PutLocks, ...]], Awaitable[None]]
    ) -> None:
        self._leases = leases
        self._nursery = nursery
        self._send = send
        self._tables: list[PutLocks] = []  # a task sends them as long as there are any
        self.inos: Counter[int] = Counter()  # that they are of; others only read this
        self._changed = trio.lowlevel.ParkingLot()

    def add(self, table: PutLocks) -> None:
        """Sync. Have a table sent."""
        if not self._tables:
            self._nursery.start_soon(self._run, self._tables)
        self._tables.append(table)
        self.inos[table.ino] += 1
        self._leases.locks_sent(table.ino)

    async def arrived(self, inos: Optional[Collection[int]], deadline: float) -> None:
        """Return when nothing of these (None: of any) is on its way; at once where that is so. TIMEOUT."""
        with trio.move_on_at(deadline):
            while self.inos and (inos is None or not self.inos.keys().isdisjoint(inos)):
                await self._changed.park()
            return
        raise FsError(Code.TIMEOUT, "locks that were granted here have not reached the service")

    def clear(self) -> None:
        """The session has ended."""
        self._over(self._tables, len(self._tables))
        self._tables = []

    async def _run(self, tables: list[PutLocks]) -> None:
        while some := tuple(tables[:TABLES_MAX]):
            await self._send(some)
            self._over(tables, len(some))

    def _over(self, tables: list[PutLocks], count: int) -> None:
        for table in tables[:count]:
            self._leases.locks_answered(table.ino)
        self.inos -= Counter([table.ino for table in tables[:count]])
        del tables[:count]
        self._changed.unpark_all()
