"""One request to change metadata, with the state that it keeps across retries."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Optional

from fusefs.client.leases import Change
from metadata import api


@dataclass(slots=True)
class Mutation:
    """Operations of one session. ``doubtful``: a try failed in a way that leaves open if it was executed."""

    session: int
    ops: tuple[api.Op, ...]
    stop_on_error: bool
    sequence: int = 0  # 0: its turn has not come
    doubtful: bool = False
    over: bool = False  # answered, or given up
    change: Optional[Change] = None  # under way, as far as what is remembered is concerned
    journal: bool = False  # of what is leased exclusively
    sent: int = 0  # as ``Brought.sending`` has said
    times_ns: tuple[int, ...] = ()
    bases: tuple[tuple[int, int], ...] = ()
    settled: tuple[int, ...] = ()  # inodes of which nothing old is shown here until it is answered
    gives: tuple[int, ...] = ()  # inodes whose leases are given back with it
    passes: bool = False  # it does not wait for the journal

    @property
    def batch(self) -> bool:
        """Whether it is one of the journal, whose operations were all answered before."""
        return bool(self.times_ns)
