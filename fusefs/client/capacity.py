"""What statfs(2) tells: the service's word, and what it cannot know yet.

Programs like ``find`` and ``rm -r`` ask each time they begin. What was changed here before counts, but need not be
durable for that: it is added, where it is known how much it is and that the service has none of it. Else it is waited
for, but not where it is stuck: ``df`` is what an operator tries first then.
"""

from __future__ import annotations

from typing import Optional

from fusefs.client.batching import Growth
from fusefs.client.journal import Journal
from fusefs.client.session import Session
from metadata.api import StatVolume, VolumeStat
from node.wire.errors import Code, FsError
from node.wire.limits import STATFS_WAIT_S


async def volume_stat(session: Session) -> VolumeStat:
    """Ask for the whole volume, with all that was changed here before, unless that cannot be brought."""
    journal, deadline = session.journal, session.deadline()
    still = journal.still
    if still is not None and _growth(journal) is not None:
        told = await session.query(StatVolume(), VolumeStat, deadline)
        growth = _growth(journal)
        if journal.still == still and growth is not None:
            free_bytes = max(told.free_bytes - growth.stored_bytes, 0)
            files, stored_bytes = told.files + growth.files, told.bytes + growth.stored_bytes
            return VolumeStat(told.total_bytes, free_bytes, files, stored_bytes)
    try:
        stuck_at = min(deadline, journal.stuck_at(STATFS_WAIT_S))
        deadline = max(deadline, await session.behind_journal(stuck_at, needed=False))
    except FsError as error:
        if error.code not in (Code.MEMBER_FULL, Code.TIMEOUT):
            raise
    return await session.query(StatVolume(), VolumeStat, deadline)


def _growth(journal: Journal) -> Optional[Growth]:
    """What is to be added. Not less than nothing: whether that has been counted as used yet only the service knows."""
    growth = journal.growth()
    return growth if growth is not None and growth.stored_bytes >= 0 else None
