"""Which session has a lease on which inode, and which of them go first when it has too many. Pure.

What a session uses the leader cannot see: that is answered without it. But a mount remembers fewer inodes than it may
have leases on, and says which it has dropped as the least recently used. Only the order depends on that word.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Collection, Iterable, Sequence
from itertools import chain, filterfalse, islice

FEW = 8  # holders of an inode; more are kept in a sorted list, which is not copied for each that comes or goes


class Holdings:
    """Leases, by session and by inode."""

    def __init__(self) -> None:
        self._held: dict[int, dict[int, None]] = {}  # session -> inodes, least recently granted first
        self._holders: dict[int, tuple[int, ...] | list[int]] = {}  # the inverse; a set would take 216 bytes each
        self._unused: dict[int, dict[int, None]] = {}  # session -> of these, what it has dropped, in that order

    def __len__(self) -> int:
        return sum(map(len, self._held.values()))

    def of(self, session: int) -> Collection[int]:
        """The inodes of a session."""
        return self._held.get(session, ())

    def holders(self, ino: int) -> Sequence[int]:
        """The sessions of an inode, until the next change."""
        return self._holders.get(ino, ())

    def add(self, session: int, inos: Collection[int]) -> None:
        """These are granted now, or once more."""
        if not inos:
            return
        held, unused = self._held.setdefault(session, {}), self._unused.setdefault(session, {})
        holders, alone = self._holders, (session,)
        for ino in inos:
            if ino in held:
                del held[ino]  # to the end
                unused.pop(ino, None)
            elif isinstance(others := holders.get(ino, ()), list):
                insort(others, session)
            else:
                holders[ino] = others + alone if len(others) < FEW else sorted(others + alone)
            held[ino] = None

    def discard(self, session: int, ino: int) -> None:
        """The session has no lease on this any more, if it had one."""
        if ino in self.of(session):
            del self._held[session][ino]
            self._unused[session].pop(ino, None)
            holders = self._holders.pop(ino)
            if isinstance(holders, list):
                del holders[bisect_left(holders, session)]
                self._holders[ino] = holders if len(holders) > FEW else tuple(holders)
            elif len(holders) > 1:
                at = holders.index(session)
                self._holders[ino] = holders[:at] + holders[at + 1 :]
            if not self._held[session]:
                del self._held[session], self._unused[session]

    def unused(self, session: int, inos: Iterable[int]) -> None:
        """The session has no use for these, until they are granted again."""
        held = self.of(session)
        if held:
            self._unused[session].update({ino: None for ino in inos if ino in held})

    def oldest(self, session: int, count: int) -> tuple[int, ...]:
        """Its least recently used inodes; beyond those that are known to be unused, the least recently granted."""
        unused = self._unused.get(session, {})
        return tuple(islice(chain(unused, filterfalse(unused.__contains__, self.of(session))), count))
