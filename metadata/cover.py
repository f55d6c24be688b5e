"""When a leader may answer a question without asking a quorum whether it still leads. Pure.

A later leader answers nobody until every session has given up its leases, or they have ended (``LeaseTable.in_grace``).
That is why a mount may answer from memory. For the same reason it may believe the leader who granted them: if they
stand when it asks, nobody has been told anything newer. So its leases *cover* the question, on no other assumption
about clocks than they rest on anyway, and elections need not wait for a lease of the leader's.

* Only what a quorum has confirmed prolongs leases (rule 3, ``Leases.unconfirmed``).
* In grace a later leader does take journals, of which the earlier one hears nothing. So a session drops its leases as
  soon as another member answers it (``fusefs.client.leader``).
* What such a session gives back to the earlier leader is newer than that one knows. So after an acknowledgement that is
  not covered itself, or a word that shortens grace, nothing is answered before a quorum was asked anew. That is counted
  here.
"""

from __future__ import annotations


class Cover:
    """Of one member; a round of a later leadership also ends the doubts of an earlier one."""

    def __init__(self) -> None:
        self.doubts = 0
        self._ended = 0

    def __bool__(self) -> bool:
        """Whether leases cover questions now."""
        return self._ended == self.doubts

    def doubt(self) -> None:
        """A session has given something back that it may have brought to a later leader."""
        self.doubts += 1

    def outdates(self, doubts: int) -> bool:
        """Whether a round that began when there had been so many ``doubts`` says nothing of the latest: another leader
        may have been elected while its confirmations were on their way."""
        return doubts < self.doubts

    def confirmed(self, doubts: int) -> None:
        """A quorum has confirmed a round that began when there had been so many ``doubts``."""
        self._ended = max(self._ended, doubts)
