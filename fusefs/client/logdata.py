"""Bytes that travel in log entries (Commit.data): when that is worth while, and how they come back from there.

A small file that is synced costs one round of durability then, not two in series. But the log is for that only: its
bytes are written once more when the leader moves them to chunk servers. So only what somebody waits for goes that way,
or would have to, as for a file that replaces another; and only while the service has room for it, and chunk servers for
what it moves: else who writes would not hear that they are full.

Nor is more under way than the line has been seen to take soon. Renewals wait behind a batch, and one cannot be cut
anywhere: with a megabyte in it on a slow line, the mount would be fenced. The rest is put, by other connections.
"""

from __future__ import annotations

from typing import Any, Optional

import trio

from fusefs.client.groups import Group, Offer
from fusefs.client.pace import Pace
from fusefs.client.session import Session
from metadata.api import Failed, GetBlock, Value
from node.wire.errors import Code, FsError
from node.wire.limits import LOG_DATA_FLYING_BYTES

COMMIT_S = 1.0  # as the time of a request for ``Pace``: more goes this way while commits take half of it at most


class LogData:
    """What one mount does about it. ``bytes_max`` of one commit; 0: nothing goes that way."""

    def __init__(self, session: Session, bytes_max: int) -> None:
        self._session = session
        self._bytes_max = bytes_max
        self._pace = Pace(COMMIT_S, LOG_DATA_FLYING_BYTES)
        self._taken_bytes = self._landed_bytes = 0
        self.commits = 0
        self.refusals = 0

    def takes(self, group: Group) -> bool:
        """Whether the bytes of a group may travel with its commit now; they count as under way then."""
        size, now_s = group.bytes, trio.current_time()
        if size > self._bytes_max or size >= self._session.log_room_bytes:
            return False
        flying_bytes = self._taken_bytes - self._landed_bytes + size
        fits = flying_bytes <= self._pace.allowed(now_s)
        if fits:
            self._taken_bytes += size
        group.offered = Offer(now_s, self._taken_bytes, flying_bytes)
        return fits

    def ended(self, group: Group) -> None:
        """A group is committed, or its put has failed. Those that were offered before it count no more: they are
        committed too, or have failed, which nobody tells."""
        if group.offered is not None:
            self._landed_bytes = max(self._landed_bytes, group.offered.taken_bytes)

    def landed(self, group: Group) -> None:
        """A group is committed."""
        self.ended(group)
        if group.data and (offer := group.offered) is not None:
            now_s = trio.current_time()
            self._pace.done(now_s - offer.at_s, now_s, flying_bytes=offer.flying_bytes)

    def refused(self) -> None:
        """The service has no room after all; it will tell when it has again."""
        self.refusals += 1
        self._session.log_room_bytes = min(self._session.log_room_bytes, 0)

    async def block(self, block: bytes, deadline: float) -> Optional[bytes]:
        """The bytes of a block, where the service still has them itself. Waits for nothing else.
        MISSING_BLOCK: nothing references it any more."""
        if self._session.log_room_bytes < 0:
            return None  # it does not know the question
        (result,) = await self._session.read(GetBlock(block), deadline=deadline, journal=True)
        if isinstance(result, Failed) and result.code == Code.STALE:
            raise FsError(Code.MISSING_BLOCK, f"block {block.hex()} is part of no file any more")
        return result.value if isinstance(result, Value) else None

    def statistics(self) -> dict[str, Any]:
        return {"commits": self.commits, "refusals": self.refusals, "room_bytes": self._session.log_room_bytes}
