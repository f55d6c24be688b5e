"""Who may grant shared locks by himself. Pure; part of ``metadata.leases``.

Shared locks do not exclude one another. So while no other session holds or wants an exclusive lock of an inode, any
number of those who have leases on it may be *delegated* its shared ones, as by a read delegation of NFSv4 (RFC 8881,
10.4). A delegation ends with its lease, and as an exclusive lease does: by an acknowledgement, before which the locks
are brought, or by a fence. It is recalled before another session's exclusive lock is proposed, or is told that nothing
is in its way. Of its own exclusive locks a mount knows itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable


class Delegations:
    """Of one leadership."""

    def __init__(self) -> None:
        self._holders: dict[int, set[int]] = {}  # inode -> sessions
        self._pending: Counter[int] = Counter()  # inode -> exclusive locks that are proposed and not applied yet

    def __len__(self) -> int:
        return sum(map(len, self._holders.values()))

    def holders(self, ino: int) -> Collection[int]:
        """Who may have shared locks on an inode that the state does not know."""
        return self._holders.get(ino, ())

    def grant(self, session: int, ino: int) -> bool:
        """Delegate, unless an exclusive lock is on its way into the state."""
        if ino in self._pending:
            return False
        self._holders.setdefault(ino, set()).add(session)
        return True

    def release(self, session: int, ino: int) -> bool:
        """A lease ends; return whether a delegation went with it."""
        holders = self._holders.get(ino)
        if holders is None or session not in holders:
            return False
        holders.remove(session)
        if not holders:
            del self._holders[ino]
        return True

    def pend(self, inos: Iterable[int]) -> None:
        """Exclusive locks of these are proposed now."""
        for ino in inos:
            self._pending[ino] += 1

    def unpend(self, inos: Iterable[int]) -> None:
        """They were applied, or never will be."""
        for ino in inos:
            self._pending[ino] -= 1
            if not self._pending[ino]:
                del self._pending[ino]
