"""Locks that this mount decides about by itself: those of inodes that it has exclusively and nobody else has locks on.

Pure, and the same code as the service's. A table is made when the first lock is taken here, and goes with the last one,
or when the locks are handed over to the service (``take``).

It may also begin with what this mount holds at the service (``adopt``). Those locks stay there too, where others may be
told of them without a recall: so they are not changed here.

A table that is ``delegated`` is not the whole truth: it has shared locks that were granted here while others may do the
same, and the service has more.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from metadata import api
from metadata.api import Held, LockRow, lockset
from node.wire.limits import LOCAL_CROWDED_FILES_MAX, LOCAL_LOCKED_FILES_MAX, LOCAL_LOCKS_FEW, LOCAL_LOCKS_MAX


class LockTables:
    """One row for each inode on which somebody here holds or wants a lock."""

    def __init__(self) -> None:
        self._rows: dict[int, LockRow] = {}
        self._ranged: dict[int, LockRow] = {}  # those in which somebody waits for a range
        self._crowded: set[int] = set()  # those that may have more than a few locks
        self._adopted: dict[int, tuple[Held, ...]] = {}
        self.delegated: set[int] = set()

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, ino: int) -> bool:
        return ino in self._rows

    def full(self, ino: int) -> bool:
        """Whether the service has to take it from here."""
        row = self._rows.get(ino)
        if row is None:
            return len(self._rows) >= LOCAL_LOCKED_FILES_MAX
        if ino not in self._crowded and len(row.held) + len(row.waiting) >= LOCAL_LOCKS_FEW:
            return True
        # One more may split one that is held, and so may each that waits, when its turn comes
        return len(row.held) + 2 * len(row.waiting) >= LOCAL_LOCKS_MAX - 2

    def refuses(self, ino: int, want: Held) -> bool:
        """Whether the service has to take it from here, for this lock or unlock."""
        for one in self._adopted.get(ino, ()):
            if lockset.same_owner(one, want) and lockset.overlap(one, want):
                return True
        return self.full(ino)

    def adopt(self, ino: int, held: Sequence[Held]) -> None:
        """Begin a table with all that the service has of an inode."""
        if ino not in self._rows and not self.full(ino):
            self._rows[ino] = LockRow(tuple(held))
            self._adopted[ino] = tuple(held)
            self._weigh(ino, self._rows[ino])

    def holds(self, ino: int, want: Held) -> bool:
        """Whether the owner of ``want`` holds anything here."""
        return ino in self._rows and any(lockset.same_owner(one, want) for one in self._rows[ino].held)

    def share(self, ino: int, want: Held) -> None:
        """Grant a shared lock of an inode that has a delegated table, or none."""
        self.request(ino, want, 0)
        self.delegated.add(ino)

    def blocked(self, ino: int, want: Held) -> bool:
        """Whether something is in the way of a lock."""
        return bool(lockset.blockers(self._rows.get(ino, LockRow()).held, want))

    def request(self, ino: int, want: Held, ticket: int) -> tuple[bool, list[int]]:
        """Lock, or wait; return whether it is held, and whose turn has come by that. Raises DEADLOCK."""
        row = self._rows.get(ino, LockRow())
        asked = lockset.request(row, want, ticket, lambda blocking: lockset.circle(want, blocking, self._waits_on))
        granted = self._settle(ino, asked)
        return lockset.covers(self._rows.get(ino, LockRow()).held, want), granted

    def unlock(self, ino: int, want: Held) -> list[int]:
        """An owner holds nothing in a range any more; return whose turn has come."""
        row = self._rows.get(ino, LockRow())
        return self._settle(ino, LockRow(tuple(lockset.take_out(row.held, want)), row.waiting))

    def cancel(self, ino: int, ticket: int) -> bool:
        """Stop waiting; False where nobody waits under this ticket here."""
        row = self._rows.get(ino, LockRow())
        waiting = tuple(one for one in row.waiting if one.ticket != ticket)
        if len(waiting) == len(row.waiting):
            return False
        self._settle(ino, LockRow(row.held, waiting))
        return True

    def waits(self, ino: int, ticket: int) -> bool:
        """Whether somebody waits under this ticket here."""
        return any(one.ticket == ticket for one in self._rows.get(ino, LockRow()).waiting)

    def look(self, ino: int, want: Held) -> api.LockState:
        """What is in the way of a lock."""
        return lockset.look(self._rows.get(ino, LockRow()), want, 0)

    def ranged_waits(self) -> list[int]:
        """The inodes on which somebody waits for a range here: a circle may lead over them."""
        return list(self._ranged)

    def all(self) -> Collection[int]:
        """The inodes that there are tables of."""
        return list(self._rows)

    def untold(self, ino: int) -> list[Held]:
        """What is held and wanted in a table, but for what the service has already."""
        row, adopted = self._rows[ino], self._adopted.get(ino, ())
        return [*[one for one in row.held if one not in adopted], *[one.want for one in row.waiting]]

    def take(self, ino: int) -> api.PutLocks:
        """Take a table away, as the service wants it."""
        row, delegated = self._rows.pop(ino), ino in self.delegated
        self.delegated.discard(ino)
        self._ranged.pop(ino, None)
        self._crowded.discard(ino)
        self._adopted.pop(ino, None)
        held = [lockset.operation(ino, one) for one in row.held]
        waiting = [lockset.operation(ino, one.want, one.ticket) for one in row.waiting]
        return api.PutLocks(ino, (*held, *waiting), delegated)

    def clear(self) -> None:
        self._rows.clear()
        self._ranged.clear()
        self._crowded.clear()
        self._adopted.clear()
        self.delegated.clear()

    def _settle(self, ino: int, row: LockRow) -> list[int]:
        row, granted = lockset.settled(row)
        self._weigh(ino, row)
        if row.held or row.waiting:
            self._rows[ino] = row
        else:
            self._rows.pop(ino, None)
            self.delegated.discard(ino)
        if any(not one.want.flock for one in row.waiting):
            self._ranged[ino] = row
        else:
            self._ranged.pop(ino, None)
        return [one.ticket for one in granted]

    def _weigh(self, ino: int, row: LockRow) -> None:
        if len(row.held) + len(row.waiting) < LOCAL_LOCKS_FEW:
            self._crowded.discard(ino)
        elif len(self._crowded) < LOCAL_CROWDED_FILES_MAX:
            self._crowded.add(ino)

    def _waits_on(self, owner: lockset.Owner) -> list[LockRow]:
        return [
            row
            for row in self._ranged.values()
            if any((one.want.session, one.want.owner) == owner and not one.want.flock for one in row.waiting)
        ]
