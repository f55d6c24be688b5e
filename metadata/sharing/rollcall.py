"""Who has not been heard of lately answers a roll call before leases are claimed from him. Pure.

A claim takes what its mount *may* change next, and nobody is shown an inode while its recall is unanswered. Where the
holder is cut off or switched off, a wrong guess would so keep all readers waiting until his leases end. A roll call is
a recall of nothing, for which only the claim waits.

An unanswered recall cannot be taken back instead: from when it arrives its mount accepts writes without bringing them
at once, because nobody looks before it has acknowledged (rule 8).

Who has fallen silent while his request waited is answered without a lease. It would be the first of another ten
seconds, so mounts that were lost together would be waited for one after the other.
"""

from __future__ import annotations

from collections.abc import Iterable

from node.wire.limits import SESSION_RENEW_S

LATELY_S = 0.25  # claims that follow one another faster pay for one roll call; who is lost within this is not noticed
SILENT_S = 2 * SESSION_RENEW_S  # a mount that waits goes on renewing


class RollCall:
    """When each session was heard of last."""

    def __init__(self) -> None:
        self._heard_s: dict[int, float] = {}

    def clear(self) -> None:
        """Forget all."""
        self._heard_s.clear()

    def heard(self, session: int, now_s: float) -> None:
        """A registered session has asked or acknowledged something."""
        self._heard_s[session] = now_s

    def ended(self, session: int) -> None:
        """Forget it."""
        self._heard_s.pop(session, None)

    def silent(self, session: int, now_s: float) -> bool:
        """Whether a session has left out a renewal, and said nothing else."""
        return now_s >= self._heard_s.get(session, now_s) + SILENT_S

    def missing(self, sessions: Iterable[int], now_s: float) -> list[int]:
        """Those of these that have to answer one."""
        return [one for one in sessions if one not in self._heard_s or now_s >= self._heard_s[one] + LATELY_S]
