"""Recalls that are not acknowledged yet, and who waits for them. Pure; what is recalled ``metadata.leases`` decides.

A recall may get lost while the connection that it was sent by stands. So it is sent again, after longer and longer
pauses, until it is acknowledged or the session's leases have ended (``unanswered``); the holder takes no notice of one
that it is serving already.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

CROWD = 8  # debts; all who wait for the same, and for more than so many, are noted as one

AGAIN_S_MIN, AGAIN_S_MAX = 0.5, 4.0  # until a recall is sent again: for the first time, and at most

Fire = Callable[[], None]
Debt = tuple[int, int]  # (session, number of a recall): what has not been acknowledged
Recall = tuple[int, int, tuple[int, ...]]  # (session, number, inodes)


class Debts:
    """What sessions owe, by recall and by inode. Others only read these tables."""

    def __init__(self) -> None:
        self.recalls: dict[Debt, tuple[int, ...]] = {}  # debt -> inodes
        self.owed: dict[int, set[Debt]] = {}  # inode -> debts
        self.exclusive: dict[int, set[Debt]] = {}  # of these, those that bring changes or locks made by the session
        self._unwanted: set[Debt] = set()  # recalled for no other session's sake
        self._again: dict[Debt, tuple[float, float]] = {}  # debt -> when its recall is sent again, and the pause then
        self._waiting: dict[Debt, list[_Waiter]] = {}
        self.released = 0  # how many have waited, and were called

    def clear(self) -> None:
        """Forget all; those who wait are not told."""
        for table in (self.recalls, self.owed, self.exclusive, self._unwanted, self._again, self._waiting):
            table.clear()

    def incur(self, debt: Debt, inos: tuple[int, ...], exclusive: Iterable[int], *, wanted: bool = True) -> None:
        """These are recalled now, none of them twice. Those in ``exclusive`` were leased so, or delegated."""
        self.recalls[debt] = inos
        if not wanted:
            self._unwanted.add(debt)
        for ino in inos:
            self.owed.setdefault(ino, set()).add(debt)
        for ino in exclusive:
            self.exclusive.setdefault(ino, set()).add(debt)

    def harden(self, ino: int) -> None:
        """Who owes something for this inode may have changed it by itself, after all."""
        self.exclusive[ino] = set(self.owed[ino])

    def acknowledge(self, session: int, number: int) -> None:
        """The session has dropped what a recall named. Unknown ones are ignored."""
        debt = (session, number)
        self._again.pop(debt, None)
        self._unwanted.discard(debt)
        for ino in self.recalls.pop(debt, ()):
            debts = self.owed[ino]
            debts.discard(debt)
            if not debts:
                del self.owed[ino]
            unsaid = self.exclusive.get(ino)
            if unsaid is not None:
                unsaid.discard(debt)
                if not unsaid:
                    del self.exclusive[ino]
        for waiter in self._waiting.pop(debt, ()):
            waiter.debts.discard(debt)
            if not waiter.debts:
                self.released += len(waiter.fires)
                for fire in waiter.fires:
                    fire()

    def outstanding(self, session: int) -> list[Recall]:
        """What the session has not acknowledged."""
        return [(*debt, inos) for debt, inos in self.recalls.items() if debt[0] == session]

    def pressed(self) -> set[int]:
        """The sessions that owe something which another wanted when it was recalled, or has come to wait for."""
        return {debt[0] for debt in self.recalls if debt not in self._unwanted or debt in self._waiting}

    def unanswered(self, now_s: float, but: Collection[int]) -> list[Recall]:
        """Recalls to be sent once more, because they may have been lost; ``but`` not to these sessions. To be asked
        often: a pause counts from when a recall was first found here."""
        found: list[Recall] = []
        for debt, inos in self.recalls.items():
            if debt[0] in but:
                continue
            at_s, pause_s = self._again.get(debt, (now_s + AGAIN_S_MIN, AGAIN_S_MIN))
            if now_s >= at_s:
                found.append((*debt, inos))
                pause_s = min(2 * pause_s, AGAIN_S_MAX)
                at_s = now_s + pause_s
            self._again[debt] = at_s, pause_s
        return found

    def on(self, inos: Iterable[int], asking: int = 0) -> set[Debt]:
        """What must be acknowledged before anybody sees these inodes; ``asking`` does not wait for itself."""
        return _of_others(self.owed, inos, asking) if self.owed else set()

    def unsaid(self, inos: Iterable[int], asking: int) -> set[Debt]:
        """What must be acknowledged before ``asking`` may change these inodes."""
        return _of_others(self.exclusive, inos, asking) if self.exclusive else set()

    def wait(self, debts: set[Debt], fire: Fire) -> None:
        """Call ``fire`` when all of ``debts``, which is not empty, are paid."""
        if len(debts) > CROWD:  # each who has acknowledged asks again, and waits for all who have not
            before = self._waiting.get(next(iter(debts)))
            if before and before[-1].debts == debts:
                before[-1].fires.append(fire)
                return
        waiter = _Waiter(debts, fire)
        for debt in debts:
            self._waiting.setdefault(debt, []).append(waiter)


def _of_others(debts: dict[int, set[Debt]], inos: Iterable[int], asking: int) -> set[Debt]:
    """The debts for these inodes, but for those of ``asking``."""
    found: set[Debt] = set()
    for ino in inos:
        found.update(debts.get(ino, ()))
    return {debt for debt in found if debt[0] != asking} if asking else found


class _Waiter:
    __slots__ = ("debts", "fires")

    def __init__(self, debts: set[Debt], fire: Fire) -> None:
        self.debts = debts
        self.fires = [fire]
