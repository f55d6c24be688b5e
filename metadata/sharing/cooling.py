"""Inodes that two sessions want are nobody's alone for a while. Pure; only speed depends on it.

To take an inode from its owner once is no quarrel yet: one mount has unpacked a tree, and another removes it. So who
was the first to do that lately may claim it, and has it then. When it is taken again it is nobody's.

Nor is a look a quarrel with who is busy. If he had to go through the log for a while after each, one mount that polls
would slow him down all the time. So he is spared.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

COOL_MAX = 65_536  # inodes that are remembered
LATELY_S = 1.0


class _Cool(NamedTuple):
    until_s: float
    spared: int = 0  # this session may have it all the same
    heir: int = 0  # and this one, where it claims it
    looked: bool = False  # it was taken for a look only


class Cooling:
    """Which inodes are cool, until when, and for whom."""

    def __init__(self) -> None:
        self._cool: dict[int, _Cool] = {}  # the oldest first

    def clear(self) -> None:
        """Forget all."""
        self._cool.clear()

    def begin(
        self, inos: Iterable[int], for_s: float, now_s: float, *, spared: int = 0, taker: int = 0, looked: bool = False
    ) -> None:
        """Nobody has these exclusively for so long, but for who is ``spared``. ``taker``: for whom they are taken from
        their owner; ``looked``: he only looks."""
        first, again = _Cool(now_s + for_s, spared, taker, looked), _Cool(now_s + for_s, spared, 0, looked)
        for ino in inos:
            before = self._cool.pop(ino, None)
            self._cool[ino] = first if before is None or before.until_s + LATELY_S < now_s else again
        if len(self._cool) > COOL_MAX:
            self._cool = dict(list(self._cool.items())[-COOL_MAX // 2 :])

    def end(self, ino: int) -> None:
        """Anybody may have it again."""
        self._cool.pop(ino, None)

    def claim(self, inos: Iterable[int], session: int) -> None:
        """A session is about to change these."""
        for ino in inos:
            cool = self._cool.get(ino)
            if cool is not None and cool.heir == session:
                self._cool[ino] = _Cool(cool.until_s, spared=session)

    def spare(self, inos: Iterable[int], session: int) -> None:
        """A session was busy with these when they were taken from it."""
        for ino in inos:
            cool = self._cool.get(ino)
            if cool is not None and cool.looked:
                self._cool[ino] = cool._replace(spared=session)

    def lasts(self, ino: int, until_s: float) -> bool:
        """Whether an inode is cool for longer than that."""
        cool = self._cool.get(ino)
        return cool is not None and until_s < cool.until_s

    def bars(self, ino: int, session: int, now_s: float) -> bool:
        """Whether a session must not have this inode exclusively now."""
        cool = self._cool.get(ino)
        return cool is not None and now_s < cool.until_s and cool.spared != session
