"""Inodes that several sessions want in turns, and how long the turns are. Pure; only speed depends on it.

Who has a lease on such an inode is asked to give it back at once, so it is given to nobody: to be asked each time costs
less than to take it back each time. That is not so where a turn is long, as a transaction of a database is: whoever has
come with ``LONG`` requests about an inode in a row, and nobody else between them, would have needed one with a lease.
Then turns at this inode are taken to be long for a while, and each has what it wants at once.

Nor is it so for who changes nothing in such a directory, and works below it: each of his paths leads through it.
Several of them never come in a row, so their requests are weighed against the changes, session by session.
"""

from __future__ import annotations

from collections.abc import Iterable

LONG = 8  # requests; more than a name that is made, or a value that is changed under a lock, takes
LONG_S = 5.0  # since the last turn that was one
PASSING = 2 * LONG  # requests of one session beyond what a lease would have cost it; more than any change takes
RECALL_COST = 3  # requests, for each change by others
ROWS_MAX = 65_536  # inodes whose requests are counted


class Turns:
    """What is known of turns. ``within_s``: two who change names in one directory within this time do it in turns."""

    def __init__(self) -> None:
        self._rivals: dict[int, tuple[int, float]] = {}  # directory that several look at -> who changed it last, when
        self._contended: dict[int, float] = {}  # directory -> until when nobody has a lease on it
        self._row: dict[int, tuple[int, int]] = {}  # inode -> who came last, and how often since others did
        self._passing: dict[int, dict[int, int]] = {}  # contended directory -> session -> such requests
        self._long: dict[int, float] = {}  # inode -> until when turns are taken to be long

    def clear(self) -> None:
        """Forget all."""
        for known in (self._rivals, self._contended, self._row, self._passing, self._long):
            known.clear()

    def forget(self, now_s: float, within_s: float) -> None:
        """Forget what is over."""
        if self._rivals:
            self._rivals = {ino: rival for ino, rival in self._rivals.items() if now_s < rival[1] + within_s}
            self._contended = {ino: until_s for ino, until_s in self._contended.items() if now_s < until_s}
            self._passing = {ino: asked for ino, asked in self._passing.items() if ino in self._contended}
        if self._long:
            self._long = {ino: until_s for ino, until_s in self._long.items() if now_s < until_s}

    def come(self, ino: int, by: int, now_s: float) -> bool:
        """A session comes with a request about an inode that is given to nobody; return whether that ends by this."""
        last, count = self._row.get(ino, (by, 0))
        count = count + 1 if last == by else 1
        if count < LONG and not self._passes(ino, by):
            if len(self._row) >= ROWS_MAX:
                self._row.clear()
            self._row[ino] = by, count
            return False
        self._row.pop(ino, None)
        self._contended.pop(ino, None)
        self._passing.pop(ino, None)
        self._long[ino] = now_s + LONG_S
        return True

    def _passes(self, ino: int, by: int) -> bool:
        """Count a request. Return whether that session would be better off with a lease on a contended directory."""
        if ino not in self._contended:
            return False
        asked = self._passing.setdefault(ino, {})
        asked[by] = asked.get(by, 0) + 1
        return asked[by] >= PASSING

    def long(self, ino: int, now_s: float, *, again: bool = False) -> bool:
        """Whether turns at this inode are taken to be long. ``again``: the next one begins now, by a request for all of
        it, so they are for another while."""
        long = now_s < self._long.get(ino, now_s)
        if long and again:
            self._long[ino] = now_s + LONG_S
        return long

    def interrupted(self, ino: int) -> bool:
        """Somebody has come in the middle of another one's turn. Return whether turns were taken to be long."""
        return self._long.pop(ino, None) is not None

    def change(self, directory: int, by: int, now_s: float, within_s: float, *, alone: bool) -> None:
        """A session is about to change names in a directory. ``alone``: nobody else has a lease on it."""
        last, at_s = self._rivals.get(directory, (0, 0.0))
        if not last and alone:
            return  # nobody else is interested
        if last not in (0, by) and now_s < at_s + within_s and not self.long(directory, now_s):
            self._contended[directory] = now_s + within_s
        self._rivals[directory] = by, now_s
        if asked := self._passing.get(directory):
            asked.pop(by, None)
            self._passing[directory] = {one: count - RECALL_COST for one, count in asked.items() if count > RECALL_COST}

    def known(self, directory: int) -> bool:
        """Whether nobody has a lease on this directory, or had none a moment ago."""
        return directory in self._contended

    def contended(self, inos: Iterable[int], now_s: float) -> bool:
        """Whether nobody has a lease on one of these."""
        contended = self._contended
        return bool(contended) and any([contended.get(ino, now_s) > now_s for ino in inos])
