"""A mount begins to decide about the locks of a file although it holds some at the service, if nobody else does.

They stay as the service has told them while the file is ours alone and we send no change of them. ``spoil`` is told of
the end of either. Programs that lock without a pause would leave no such moment, so they wait a little (``passed``).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Optional

import trio

from fusefs.client.locktables import LockTables
from fusefs.client.session import Session
from metadata import api
from metadata.api import lockset

WAIT_S = 0.05  # for the locks under way to end; and of new ones, for all of this
QUIET_S = 0.005  # without any: who has just got one for a moment gives it up first


class Adopting:
    """One attempt at a time for each inode."""

    def __init__(self, session: Session, tables: LockTables) -> None:
        self._session = session
        self._tables = tables
        self._attempts: dict[int, trio.Event] = {}
        self._unspoilt: set[int] = set()

    async def attempt(self, ino: int) -> None:
        """Begin a table with the locks at the service, if that can be. Raises what the question failed with."""
        session, leases = self._session, self._session.leases
        if ino in self._attempts or not leases.alone(ino, session.now_s()):
            return
        done = self._attempts[ino] = trio.Event()
        try:
            with trio.move_on_after(WAIT_S):
                while ino not in self._unspoilt:
                    if leases.alone(ino, session.now_s()) and not leases.locking(ino):
                        self._unspoilt.add(ino)
                    await trio.sleep(QUIET_S)
            if ino not in self._unspoilt:
                return
            query = api.GetLock(session.id, ino, 0, False, 0, lockset.END, True, table=True)
            state = await session.query(query, api.LockState)
            if state.table and leases.alone(ino, session.now_s()) and ino in self._unspoilt:
                self._tables.adopt(ino, [lockset.wanted(session.id, one) for one in state.table])
        finally:
            self._unspoilt.discard(ino)
            del self._attempts[ino]
            done.set()

    async def passed(self, ino: int) -> None:
        """Before a lock is asked for at the service."""
        if ino in self._attempts:
            with trio.move_on_after(WAIT_S):
                await self._attempts[ino].wait()

    def spoil(self, inos: Optional[Collection[int]]) -> None:
        """Sync. These (None: all) are leased no more, or a change of their locks is sent."""
        if self._unspoilt:
            self._unspoilt = set() if inos is None else self._unspoilt.difference(inos)
