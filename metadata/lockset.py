"""The locks of one inode: pure functions over what is held and who waits.

Two kinds live side by side and do not see each other: fcntl(2) locks cover ranges of bytes and split and merge within
one owner; flock(2) locks cover the file. An owner is (session, number given by the kernel): a process for the first, an
open file description for the second.

Held locks are ordered and, within one owner and kind, do not overlap; neighbours of the same strength are one. Nobody
waits who could be granted (``admit`` sees to that after each change).

The service decides with this (``metadata.state.locks``), and so does a mount that has an inode exclusively.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter

import msgspec

from metadata.operations import GetLock, Lock, LockState, Unlock
from node.wire.errors import Code, FsError
from node.wire.limits import LOCK_CYCLE_STEPS_MAX

END = (1 << 63) - 1  # the last byte that a lock can cover, included
NUMBER_MAX = (1 << 64) - 1
_ARRANGE_FOR, _ARRANGE_AFTER = 8, 64  # more waiters, more grants at once: then that is cheaper than looking through

Owner = tuple[int, int]  # session, number


class Held(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True):
    """Bytes [low, high] are locked. The order of the fields is the order that held locks are kept in."""

    flock: bool
    session: int
    owner: int
    low: int
    high: int
    exclusive: bool
    pid: int


class Waiter(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock that is wanted; the session knows it by ``ticket``."""

    want: Held
    ticket: int


class LockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What is held of an inode, and who waits in the order of coming."""

    held: tuple[Held, ...] = ()
    waiting: tuple[Waiter, ...] = ()


decode_locks = msgspec.msgpack.Decoder(LockRow).decode


def same_owner(one: Held, other: Held) -> bool:
    return one.owner == other.owner and one.session == other.session and one.flock == other.flock


def overlap(one: Held, other: Held) -> bool:
    """Whether the ranges of two locks have a byte in common, whatever their kinds and owners."""
    return one.low <= other.high and other.low <= one.high


def conflict(one: Held, other: Held) -> bool:
    """Whether two locks exclude each other. Calls nothing: it runs for each of thousands that a file may have."""
    return (
        (one.exclusive or other.exclusive)
        and one.low <= other.high
        and other.low <= one.high
        and one.flock == other.flock
        and (one.owner != other.owner or one.session != other.session)
    )


def _by_low(one: Held) -> tuple[bool, int, int, int]:
    return one.flock, one.session, one.owner, one.low


def _by_high(one: Held) -> tuple[bool, int, int, int]:
    return one.flock, one.session, one.owner, one.high


def _own(held: Sequence[Held], want: Held, low: int, high: int) -> slice:
    """Where the locks of the owner of ``want`` are that meet [low, high]. An owner may have thousands, as databases do,
    so they are not looked through."""
    owner = want.flock, want.session, want.owner
    return slice(bisect_left(held, (*owner, low), key=_by_high), bisect_right(held, (*owner, high), key=_by_low))


def blockers(held: Sequence[Held], want: Held) -> list[Held]:
    """Held locks that ``want`` has to wait for."""
    own = _own(held, want, 0, END)
    return [one for one in (*held[: own.start], *held[own.stop :]) if conflict(one, want)]


def covers(held: Sequence[Held], want: Held) -> bool:
    """Whether the owner of ``want`` holds all of it, or more."""
    at = want.low
    for one in held[_own(held, want, want.low, want.high)]:
        if one.low <= at and (one.exclusive or not want.exclusive):
            at = one.high + 1
    return at > want.high


def take_out(held: Sequence[Held], want: Held) -> list[Held]:
    """What is held when the owner of ``want`` has nothing in its range any more."""
    left = list(held)
    _take_out(left, want)
    return left


def _take_out(held: list[Held], want: Held) -> None:
    own = _own(held, want, want.low, want.high)
    rest: list[Held] = []
    for one in held[own]:
        if one.low < want.low:
            rest.append(msgspec.structs.replace(one, high=want.low - 1))
        if one.high > want.high:
            rest.append(msgspec.structs.replace(one, low=want.high + 1))
    held[own] = rest


def put(held: Sequence[Held], want: Held) -> list[Held]:
    """What is held when ``want`` is granted: it replaces what its owner had there, and joins its neighbours."""
    now = list(held)
    _put(now, want)
    return now


def _put(held: list[Held], want: Held) -> None:
    _take_out(held, want)
    low, high = want.low, want.high
    near = _own(held, want, low - 1, high + 1)
    kept: list[Held] = []
    for one in held[near]:
        if one.exclusive == want.exclusive:
            low, high = min(low, one.low), max(high, one.high)
        else:
            kept.append(one)
    held[near] = sorted([*kept, msgspec.structs.replace(want, low=low, high=high)])


class _Reach:
    """Held locks, arranged to tell in a few steps whether any is in somebody's way."""

    def __init__(self, held: Iterable[Held]) -> None:
        # By kind and strength, in the order of their first bytes: of those up to each one, the one that reaches
        # farthest, and the one of the other owners that does
        self._lows: dict[tuple[bool, bool], list[int]] = {}
        self._farthest: dict[tuple[bool, bool], list[tuple[Held, Held]]] = {}
        for one in sorted(held, key=attrgetter("low")):
            key = one.flock, one.exclusive
            known = self._farthest.setdefault(key, [])
            first, second = known[-1] if known else (one, one)
            if one.high > first.high:
                first, second = one, second if same_owner(one, first) else first
            elif not same_owner(one, first) and (one.high > second.high or same_owner(first, second)):
                second = one
            self._lows.setdefault(key, []).append(one.low)
            known.append((first, second))

    def blocks(self, want: Held) -> bool:
        for key, lows in self._lows.items():
            before = bisect_right(lows, want.high)
            if before and any(conflict(one, want) for one in self._farthest[key][before - 1]):
                return True
        return False


def admit(held: Sequence[Held], waiting: Sequence[Waiter]) -> tuple[list[Held], list[Waiter], list[Waiter]]:
    """Grant whoever need not wait any more, the longest waiting first; return held, waiting and granted.

    Granting may weaken what its owner held and so let others in that came before, hence the rounds. Thousands may wait
    behind thousands, and all else waits for this: so not each is compared with each.
    """
    now, left, granted = list(held), list(waiting), []
    many = len(waiting) > _ARRANGE_FOR

    def arranged() -> tuple[_Reach, dict[bool, list[Held]]]:
        """What is held: arranged; and to be looked through, by whether an exclusive lock is wanted."""
        if many:
            return _Reach(now), {True: [], False: []}
        return _Reach(()), {True: list(now), False: [one for one in now if one.exclusive]}

    reach, since = arranged()
    weakened = True
    while weakened:
        weakened = False
        still: list[Waiter] = []
        for waiter in left:
            want = waiter.want
            if many and len(since[want.exclusive]) > _ARRANGE_AFTER:
                reach, since = arranged()
            if reach.blocks(want) or any(conflict(one, want) for one in since[want.exclusive]):
                still.append(waiter)
                continue
            weakens = not want.exclusive and any(one.exclusive for one in now[_own(now, want, want.low, want.high)])
            weakened |= weakens
            _put(now, want)
            granted.append(waiter)
            since[True].append(want)
            if want.exclusive:
                since[False].append(want)
            if weakens:
                reach, since = arranged()
        left = still
    return now, left, granted


def weakening(row: LockRow) -> int:
    """How many wait whose grant may weaken a lock of their owner's: each may cost ``admit`` a round."""
    wants = [one.want for one in row.waiting if not one.want.flock]
    if all(want.exclusive for want in wants):
        return 0
    strong = {(one.session, one.owner) for one in (*row.held, *wants) if one.exclusive and not one.flock}
    return sum(not want.exclusive and (want.session, want.owner) in strong for want in wants)


def settled(row: LockRow) -> tuple[LockRow, list[Waiter]]:
    """The row when whoever can be has been granted what it waits for, and who that was."""
    if not row.waiting:
        return row, []
    held, waiting, granted = admit(row.held, row.waiting)
    return LockRow(tuple(held), tuple(waiting)), granted


def request(row: LockRow, want: Held, ticket: int, circular: Callable[[list[Held]], bool]) -> LockRow:
    """The row when ``want`` was asked for, before it is settled; the same object where nothing changes. Where it is not
    to be had it is among those that wait, under ``ticket``, or with none (0) nothing is left of it.
    Settling never grants that ticket: only a flock gives anything up for it, and what is in its way stays.

    Raises DEADLOCK where an fcntl owner would wait for ever: ``circular`` judges what is in its way.
    """
    held: Sequence[Held] = row.held
    if want.flock:
        mine = next((one for one in held if same_owner(one, want)), None)
        if mine is not None and mine.exclusive == want.exclusive:
            return row
        if mine is not None:  # as on Linux: a conversion gives up the old lock first, whatever comes of the new one
            held = take_out(held, want)
    in_the_way = blockers(held, want)
    if not in_the_way:
        return LockRow(tuple(put(held, want)), row.waiting)
    if ticket and not want.flock and circular(in_the_way):
        raise FsError(Code.DEADLOCK, "owners of locks would wait for one another")
    return LockRow(tuple(held), (*row.waiting, Waiter(want, ticket)) if ticket else row.waiting)


def waiter(row: LockRow, session: int, ticket: int) -> Waiter | None:
    """Who waits under a ticket of a session."""
    return next((one for one in row.waiting if one.ticket == ticket and one.want.session == session), None)


def look(row: LockRow, want: Held, ticket: int) -> LockState:
    """What is in the way of a lock, and whether a ticket of its session still waits."""
    waits = bool(ticket) and waiter(row, want.session, ticket) is not None
    for one in row.held:
        if conflict(one, want):
            return LockState(waits, True, one.exclusive, one.low, one.high, one.session, one.pid)
    return LockState(waits, held=covers(row.held, want))


def circle(want: Held, in_the_way: Iterable[Held], waits_on: Callable[[Owner], Iterable[LockRow]]) -> bool:
    """Whether an owner in the way waits, over others perhaps, for the owner of ``want``.

    ``waits_on``: the rows in which an owner waits for a range. A search that takes too long ends without an answer:
    then both wait, as with locks that are no fcntl locks.
    """
    seeker = want.session, want.owner
    seen: set[Owner] = set()
    left = [(one.session, one.owner) for one in in_the_way]
    steps = 0
    while left:
        owner = left.pop()
        if owner == seeker:
            return True
        if owner in seen:
            continue
        seen.add(owner)
        for row in waits_on(owner):
            for one in row.waiting:
                if (one.want.session, one.want.owner) != owner or one.want.flock:
                    continue
                steps += len(row.held)
                if steps > LOCK_CYCLE_STEPS_MAX:
                    return False
                left.extend((other.session, other.owner) for other in blockers(row.held, one.want))
    return False


def wanted(session: int, op: Lock | Unlock | GetLock) -> Held:
    """What an operation is about. INVALID for what cannot be."""
    check_number(op.owner)
    low, high = (0, END) if op.flock else (op.low, op.high)
    if not 0 <= low <= high <= END:
        raise FsError(Code.INVALID, f"a lock of [{low}, {high}]")
    exclusive = not isinstance(op, Unlock) and op.exclusive
    pid = op.pid if isinstance(op, Lock) else 0
    if not -(1 << 31) <= pid < 1 << 31:
        raise FsError(Code.INVALID, f"process {pid}")
    return Held(op.flock, session, op.owner, low, high, exclusive, pid)


def operation(ino: int, want: Held, ticket: int = 0) -> Lock:
    """The operation that is about this."""
    return Lock(ino, want.owner, want.flock, want.low, want.high, want.exclusive, want.pid, ticket)


def check_number(number: int) -> None:
    """An owner or a ticket. INVALID."""
    if not 0 <= number <= NUMBER_MAX:
        raise FsError(Code.INVALID, f"number {number}")


def without(row: LockRow, session: int) -> LockRow:
    """The row when a session has ended. Others may be granted then (``admit``)."""
    return LockRow(
        tuple(one for one in row.held if one.session != session),
        tuple(one for one in row.waiting if one.want.session != session),
    )


def faults(row: LockRow) -> list[str]:
    """What contradicts the invariants; nothing where a row is sound."""
    found: list[str] = []
    if list(row.held) != sorted(row.held):
        found.append("held locks are out of order")
    for index, one in enumerate(row.held):
        if not 0 <= one.low <= one.high <= END:
            found.append(f"a lock of [{one.low}, {one.high}]")
        for other in row.held[index + 1 :]:
            if conflict(one, other):
                found.append(f"{one} and {other} exclude each other")
            if same_owner(one, other) and overlap(one, other):
                found.append(f"{one} and {other} overlap")
    found.extend(f"{one} waits for nothing" for one in row.waiting if not blockers(row.held, one.want))
    return found
