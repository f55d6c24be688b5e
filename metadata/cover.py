"""When a leader may answer a question without asking a quorum whether it still leads. Pure.

A later leader answers nobody until every session has given up its leases, or they have ended (``LeaseTable.in_grace``).
That is why a mount may answer from memory. For the same reason it may believe the leader who granted them: if they
stand when it asks, nobody has been told anything newer. So its leases *cover* the question, on no other assumption
about clocks than they rest on anyway, and elections need not wait for a lease of the leader's.

* Only what a quorum has confirmed prolongs leases (rule 3, ``Leases.unconfirmed``).
* In grace a later leader does take journals, of which the earlier one hears nothing. So a session drops its leases as
  soon as another member answers it (``fusefs.client.leader``).
* What such a session gives back to the earlier leader is newer than that one knows. So after an acknowledgement that is
  not covered itself its inodes are in *doubt*, and after a word that shortens grace all are: nothing is said of them
  before a quorum has confirmed a round that began later. One that was under way will not do, for another leader may
  have been elected while its confirmations travelled.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

ALL = 0  # is no inode


class Doubts:
    """Of one member. ``count``: how many there have been; a round of a later leadership also ends the earlier ones."""

    def __init__(self) -> None:
        self.count = 0
        self._inos: OrderedDict[int, int] = OrderedDict()  # inode -> the count at its last doubt, the oldest first

    def add(self, inos: Iterable[int]) -> None:
        """A session may have brought changes of these to a later leader."""
        self.count += 1
        for ino in inos:
            self._inos[ino] = self.count
            self._inos.move_to_end(ino)

    def end(self, count: int) -> None:
        """A quorum has confirmed a round that began when there had been so many."""
        while self._inos and next(iter(self._inos.values())) <= count:
            self._inos.popitem(last=False)

    def about(self, inos: Iterable[int]) -> bool:
        """Whether one of these is in doubt."""
        return bool(self._inos) and (ALL in self._inos or not self._inos.keys().isdisjoint(inos))
