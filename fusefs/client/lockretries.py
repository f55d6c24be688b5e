"""Who tries a lock again and again, as SQLite does, is refused by a question: that costs no entry of the log."""

from __future__ import annotations

import math
from collections import OrderedDict

import trio

from fusefs.client.newest import keep_newest
from fusefs.client.session import Session
from metadata import api
from node.wire.errors import Code, FsError

AGAIN_S = 1.0  # who was refused a lock is likely to try again in this time
REFUSED_MAX = 4096


class Retries:
    """The locks that were refused last, by inode and strength."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._refused: OrderedDict[tuple[int, bool], float] = OrderedDict()  # when

    def refusal(self, ino: int, exclusive: bool) -> FsError:
        """Note one; return what it is told by."""
        keep_newest(self._refused, (ino, exclusive), trio.current_time(), REFUSED_MAX)
        return FsError(Code.LOCKED, "somebody else holds a lock")

    def over(self, ino: int, exclusive: bool) -> None:
        """Such a lock was not refused."""
        self._refused.pop((ino, exclusive), None)

    async def refuse(self, query: api.GetLock) -> None:
        """Raises LOCKED where somebody was refused such a lock a moment ago, and this one is not to be had."""
        lately = trio.current_time() <= self._refused.get((query.ino, query.exclusive), -math.inf) + AGAIN_S
        if lately and (await self._session.query(query, api.LockState)).taken:
            raise self.refusal(query.ino, query.exclusive)
