"""Which session has a lease on which inode, and which of them go first when it has too many. Pure.

What a session uses the leader cannot see: that is answered without it. But a mount remembers fewer inodes than it may
have leases on, and says which it has dropped as the least recently used. Only the order depends on that word.

What is kept by inode is kept in parts, each for a range of numbers. A dict grows in one step, in which the leader is
silent: with the leases of thirty large mounts in it, for long enough to be voted out.
"""

from __future__ import annotations

import sys
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from itertools import chain, filterfalse, islice
from typing import Optional, TypeVar

from node.wire.limits import LEASES_PART_BITS

FEW = 8  # holders of an inode; more are kept in a sorted list, which is not copied for each that comes or goes
_SLOT_BYTES = 256  # more than a dict takes for each entry, also the smallest, and one that has just grown

T = TypeVar("T")


def _shrink(parts: dict[int, dict[int, T]], ino: int) -> None:
    """An inode has left its part. A dict keeps its size until more is put into it, and new inodes go to other parts:
    a single lease that stays would keep the room of all that were there. It is looked at when half has gone."""
    number = ino >> LEASES_PART_BITS
    left = len(part := parts[number])
    if not left:
        del parts[number]
    elif not left & (left - 1) and sys.getsizeof(part) > _SLOT_BYTES * left:
        parts[number] = dict(part.items())


class Holdings:
    """Leases, by session and by inode."""

    def __init__(self) -> None:
        self._held: dict[int, dict[int, None]] = {}  # session -> inodes, least recently granted first
        # The inverse, in parts; a set would take 216 bytes each
        self._holders: defaultdict[int, dict[int, tuple[int, ...] | list[int]]] = defaultdict(dict)
        self._unused: dict[int, dict[int, None]] = {}  # session -> of these, what it has dropped, in that order

    def __len__(self) -> int:
        return sum(map(len, self._held.values()))

    def of(self, session: int) -> Collection[int]:
        """The inodes of a session."""
        return self._held.get(session, ())

    def holders(self, ino: int) -> Sequence[int]:
        """The sessions of an inode, until the next change."""
        return self._holders.get(ino >> LEASES_PART_BITS, {}).get(ino, ())

    def add(self, session: int, inos: Collection[int]) -> None:
        """These are granted now, or once more."""
        if not inos:
            return
        held, unused = self._held.setdefault(session, {}), self._unused.setdefault(session, {})
        parts, alone = self._holders, (session,)
        for ino in inos:
            if ino in held:
                del held[ino]  # to the end
                unused.pop(ino, None)
            elif isinstance(others := (part := parts[ino >> LEASES_PART_BITS]).get(ino, ()), list):
                insort(others, session)
            else:
                part[ino] = others + alone if len(others) < FEW else sorted(others + alone)
            held[ino] = None

    def discard(self, session: int, ino: int) -> None:
        """The session has no lease on this any more, if it had one."""
        if ino in self.of(session):
            del self._held[session][ino]
            self._unused[session].pop(ino, None)
            part = self._holders[ino >> LEASES_PART_BITS]
            holders = part.pop(ino)
            if isinstance(holders, list):
                del holders[bisect_left(holders, session)]
                part[ino] = holders if len(holders) > FEW else tuple(holders)
            elif len(holders) > 1:
                at = holders.index(session)
                part[ino] = holders[:at] + holders[at + 1 :]
            else:
                _shrink(self._holders, ino)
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


class Owners:
    """Exclusive leases: for an inode the session that may change it by itself, its only holder."""

    def __init__(self) -> None:
        self._parts: defaultdict[int, dict[int, int]] = defaultdict(dict)
        self._counts: dict[int, int] = {}  # session -> how many it has, if any

    def __len__(self) -> int:
        return sum(self._counts.values())

    def __bool__(self) -> bool:
        return bool(self._counts)

    def get(self, ino: int) -> Optional[int]:
        """Whose an inode is."""
        return self._parts.get(ino >> LEASES_PART_BITS, {}).get(ino)

    def of_others(self, inos: Iterable[int], session: int) -> dict[int, list[int]]:
        """Which other sessions have some of these, and which."""
        found: dict[int, list[int]] = {}
        if self.others_than(session):
            part = self._parts.get
            for ino in inos:
                if (owner := part(ino >> LEASES_PART_BITS, {}).get(ino, session)) != session:
                    found.setdefault(owner, []).append(ino)
        return found

    def others_than(self, session: int) -> bool:
        """Whether any inode is another session's."""
        return len(self._counts) > (session in self._counts)

    def add(self, session: int, inos: Collection[int]) -> None:
        """These were nobody's, and are the session's now. None is named twice."""
        parts = self._parts
        for ino in inos:
            parts[ino >> LEASES_PART_BITS][ino] = session
        if inos:
            self._counts[session] = self._counts.get(session, 0) + len(inos)

    def discard(self, session: int, ino: int) -> bool:
        """An inode is not the session's any more; return whether it was."""
        part = self._parts.get(ino >> LEASES_PART_BITS, {})
        if part.get(ino) != session:
            return False
        del part[ino]
        _shrink(self._parts, ino)
        self._counts[session] -= 1
        if not self._counts[session]:
            del self._counts[session]
        return True
