"""Locks of files, cluster-wide: part of the state, so they survive a fail-over and travel in snapshots.

A session owns the locks of its programs; when it ends, or its fence is raised, they go in the same entry. Who has to
wait is kept in the state too, in the order of coming, and granted by the entry that makes room; the leader then tells
the session (``Turn.granted``). So a lost message or leader costs a waiter time, never its turn.

All rows are in memory too: there are few, and a search for a cycle of waiting owners looks at many.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

from msgspec.structs import replace

from metadata import lockset
from metadata.api import CancelLock, Done, GetLock, Lock, Locked, LockState, PutLocks, Unlock
from metadata.lockset import Held, LockRow, Owner, Waiter, blockers, check_number, put, take_out, wanted, without
from metadata.state import keys
from metadata.state.inodes import Inodes
from metadata.state.records import encode
from metadata.state.tables import Tables
from metadata.state.turn import Turn
from node.wire.errors import Code, FsError
from node.wire.limits import (
    LOCAL_LOCKS_MAX, LOCKS_DELEGATED_MAX, LOCKS_PER_INODE_MAX, LOCKS_PER_SESSION_MAX, LOCKS_WEAKENING_MAX,
)

K = TypeVar("K")


class Locks:
    """The locks of one shard's inodes."""

    def __init__(self, tables: Tables, inodes: Inodes) -> None:
        self._tables = tables
        self._inodes = inodes
        self._rows: dict[int, LockRow] = {}
        self._of_session: dict[int, set[int]] = {}  # inodes on which it holds or wants something
        self._waits: dict[Owner, set[int]] = {}  # inodes on which this owner waits for a range
        self.reload()

    def reload(self) -> None:
        """Read all locks from the tables."""
        self._rows = {}
        self._of_session = {}
        self._waits = {}
        for key, value in self._tables.range(keys.LOCKS, keys.prefix_end(keys.LOCKS)):
            self._index(keys.first(key), lockset.decode_locks(value))

    # --- operations -------------------------------------------------------------------------------------------

    def lock(self, op: Lock, turn: Turn) -> Locked:
        want = wanted(turn.session, op)
        check_number(op.ticket)
        self._inodes.load(op.ino)
        row = self._rows.get(op.ino, LockRow())
        turn.work += len(row.held) + len(row.waiting)
        asked = lockset.request(row, want, op.ticket, lambda blocking: self._circular(want, blocking))
        if asked is row:
            return Locked(True)
        self._check_room(op.ino, row, turn.session)
        if lockset.weakening(asked) > max(LOCKS_WEAKENING_MAX, lockset.weakening(row)):
            raise FsError(Code.NO_LOCKS, f"{LOCKS_WEAKENING_MAX} writers wait for shared locks on inode {op.ino}")
        self._save(op.ino, asked, turn)
        return Locked(lockset.covers(asked.held, want))

    def unlock(self, op: Unlock, turn: Turn) -> Done:
        row = self._rows.get(op.ino)
        if row is not None:
            turn.work += len(row.held) + len(row.waiting)
            held = take_out(row.held, wanted(turn.session, op))
            if len(held) > len(row.held):  # it splits one
                self._check_room(op.ino, row, turn.session)
            self._save(op.ino, LockRow(tuple(held), row.waiting), turn)
        return Done()

    def cancel(self, op: CancelLock, turn: Turn) -> Locked:
        """Stop waiting. Where the ticket waits no more it was granted: the owner has the lock."""
        waiter = self._waiter(op.ino, turn.session, op.ticket)
        if waiter is None:
            return Locked(True)
        row = self._rows[op.ino]
        self._save(op.ino, LockRow(row.held, tuple(one for one in row.waiting if one is not waiter)), turn)
        return Locked(False)

    def put_locks(self, op: PutLocks, turn: Turn) -> Done:
        """The session decided about these locks by itself while nobody else could have any that are in their way."""
        if len(op.locks) > LOCAL_LOCKS_MAX:
            raise FsError(Code.TOO_BIG, f"{len(op.locks)} locks of inode {op.ino} at once")
        turn.work += len(op.locks)
        if self._inodes.find(op.ino) is None:
            return Done()  # as with forget
        row = self._rows.get(op.ino, LockRow())
        if not op.delegated:
            row = without(row, turn.session)
        elif any([one.exclusive or one.ticket for one in op.locks]):
            raise FsError(Code.INVALID, "a delegation is to grant shared locks")
        elif sum([one.session == turn.session for one in row.held]) >= LOCKS_DELEGATED_MAX:
            raise FsError(Code.NO_LOCKS, f"session {turn.session} has {LOCKS_DELEGATED_MAX} locks on inode {op.ino}")
        held, waiting = list(row.held), list(row.waiting)
        for one in op.locks:
            want = wanted(turn.session, one)
            check_number(one.ticket)
            if one.ticket:
                waiting.append(Waiter(want, one.ticket))
            elif blockers(held, want):
                raise FsError(Code.LOCKED, f"inode {op.ino} is locked by others than who decided about its locks")
            else:
                held = put(held, want)
        self._save(op.ino, LockRow(tuple(held), tuple(waiting)), turn, brought=True)
        return Done()

    def get(self, query: GetLock) -> LockState:
        row = self._rows.get(query.ino, LockRow())
        state = lockset.look(row, wanted(query.session, query), query.ticket)
        if query.table and len(row.held) <= LOCAL_LOCKS_MAX // 2 and not row.waiting:
            if _sessions(row) == {query.session}:
                return replace(state, table=tuple([lockset.operation(query.ino, one) for one in row.held]))
        return state

    def among(self, inos: Iterable[int], but: int = 0) -> tuple[int, ...]:
        """Those of these inodes on which anybody holds or wants a lock, who is not session ``but``."""
        rows = self._rows
        if not rows:
            return ()
        return tuple([ino for ino in inos if ino in rows and without(rows[ino], but) != LockRow()])

    def sharable(self, ino: int, session: int) -> bool:
        """Whether no other session holds or wants an exclusive lock of an inode, and it has room for many more."""
        row = self._rows.get(ino, LockRow())
        locks = [*row.held, *[waiter.want for waiter in row.waiting]]
        excluded = any(one.exclusive and one.session != session for one in locks)
        return not excluded and 2 * len(locks) < LOCKS_PER_INODE_MAX

    def any_of(self, inos: Iterable[int], session: int) -> bool:
        """Whether a session holds or wants a lock on one of these inodes."""
        return any([ino in self._of_session.get(session, ()) for ino in inos])

    # --- what others cause ------------------------------------------------------------------------------------

    def end(self, session: int, turn: Turn) -> None:
        """All locks of a session go."""
        for ino in sorted(self._of_session.get(session, ())):
            self._save(ino, without(self._rows[ino], session), turn)

    def forget(self, ino: int) -> None:
        """The inode is gone; nobody had it open, so nobody can have meant to keep it locked."""
        if ino in self._rows:
            self._index(ino, LockRow())
            self._tables.delete(keys.locks(ino))

    # --- rows -------------------------------------------------------------------------------------------------

    def _waiter(self, ino: int, session: int, ticket: int) -> Waiter | None:
        return lockset.waiter(self._rows.get(ino, LockRow()), session, ticket)

    def _save(self, ino: int, row: LockRow, turn: Turn, *, brought: bool = False) -> None:
        """Write a row after whoever can be has been granted what it waits for. Nobody can while the same is held, as
        when thousands come to wait one by one; unless he was ``brought``, and not compared with that."""
        before = self._rows.get(ino, LockRow())
        if brought or row.held != before.held:
            row, granted = lockset.settled(row)
            turn.granted.extend((waiter.want.session, waiter.ticket) for waiter in granted)
        if row == before:
            return
        self._index(ino, row)
        if row.held or row.waiting:
            self._tables.put(keys.locks(ino), encode(row))
        else:
            self._tables.delete(keys.locks(ino))

    def _index(self, ino: int, row: LockRow) -> None:
        """This is the row of an inode from now on."""
        before = self._rows.pop(ino, LockRow())
        if row.held or row.waiting:
            self._rows[ino] = row
        _move(self._of_session, ino, _sessions(before), _sessions(row))
        _move(self._waits, ino, _waiting(before), _waiting(row))

    def _check_room(self, ino: int, row: LockRow, session: int) -> None:
        inos = self._of_session.get(session, ())
        if len(row.held) + len(row.waiting) >= LOCKS_PER_INODE_MAX:
            raise FsError(Code.NO_LOCKS, f"{LOCKS_PER_INODE_MAX} locks on inode {ino}")
        if len(inos) >= LOCKS_PER_SESSION_MAX and ino not in inos:
            raise FsError(Code.NO_LOCKS, f"session {session} has locks on {LOCKS_PER_SESSION_MAX} files")

    def _circular(self, want: Held, in_the_way: list[Held]) -> bool:
        return lockset.circle(
            want, in_the_way, lambda owner: [self._rows[ino] for ino in sorted(self._waits.get(owner, ()))]
        )


def _sessions(row: LockRow) -> set[int]:
    return {one.session for one in row.held} | {waiter.want.session for waiter in row.waiting}


def _waiting(row: LockRow) -> set[Owner]:
    """Who waits for a range."""
    return {(one.want.session, one.want.owner) for one in row.waiting if not one.want.flock}


def _move(index: dict[K, set[int]], ino: int, before: set[K], now: set[K]) -> None:
    """An inode was listed under those keys, and is under these."""
    for key in now - before:
        index.setdefault(key, set()).add(ino)
    for key in before - now:
        index[key].remove(ino)
        if not index[key]:
            del index[key]
