"""Inodes that have lost what was done to them, until somebody has heard of it. Pure.

Who has a file open is told by its ``Ledger``. But close(2) and calls on names return before anything has arrived, and
programs open a file or a directory anew to sync it. As Linux does since 4.17, a loss that nobody has heard of is told
to who comes next, once. And who unmounts is told where no call has failed for it: else a script whose every command has
succeeded would go on to remove the originals.

That a close or a write has failed is not enough for who syncs, and who unmounts is warned. Linux drops the result of a
close at exit(2), dup2(2) and execve(2), which is how `echo > file` ends, and does not say which it is; of an error in
the middle of a large write(2) it makes a short count.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from node.wire.errors import Code, FsError

LOSSES_MAX = 65_536  # all that a full journal may concern; beyond, the oldest are in the log only


class _Loss(NamedTuple):
    error: FsError
    of_bytes: bool
    heard: bool  # a program has been told that these bytes could not be written
    offered: bool = False  # a call has failed for it, which a program may have seen


class Losses:
    """Of one mount."""

    def __init__(self) -> None:
        self._losses: dict[int, _Loss] = {}
        self._silent: set[int] = set()  # those of them since which no program has been told of any
        # Those that neither their writer nor the master of the mount has been told of, numbered as they came
        self._unsynced: dict[int, int] = {}
        self._count = 0
        self.changes = 0  # how often ``of_changes`` was told of some
        self._heard_by: dict[int, int] = {}  # other users, up to which number
        # Lost with the session, or refused by the service; and when the first of that was done, by trio's clock
        self.on_unheard: Callable[[int, float], None] = lambda ino, since_s: None

    def __bool__(self) -> bool:
        return bool(self._losses)

    def of_bytes(self, ino: int, error: FsError, since_s: float, *, heard: bool, offered: bool = False) -> None:
        """What was written to a file from ``since_s`` on is given up."""
        self._note(ino, _Loss(error.anew(), True, heard, offered), since_s)

    def of_changes(self, inos: Iterable[int], why: str, since_s: float) -> None:
        """Changes of these, or of names in them, have returned from ``since_s`` on and will never arrive."""
        self.changes += 1
        error = FsError(Code.IO, why)
        for ino in inos:
            before = self._losses.get(ino)
            self._note(ino, _Loss(error, before is not None and before.of_bytes, False), since_s)

    def _note(self, ino: int, loss: _Loss, since_s: float) -> None:
        self._losses.pop(ino, None)  # it is the newest now, and the last to make room
        self._losses[ino] = loss
        if not loss.heard:
            self._count += 1
            self._unsynced[ino] = self._count
        if not loss.heard and not loss.offered:
            self._silent.add(ino)
            if loss.error.code is Code.IO:
                self.on_unheard(ino, since_s)
        if len(self._losses) > LOSSES_MAX:
            self.forget(next(iter(self._losses)))

    def forget(self, ino: int) -> None:
        """Somebody has been told since, or the file was emptied or removed."""
        self._losses.pop(ino, None)
        self._silent.discard(ino)
        self._unsynced.pop(ino, None)

    def offer(self, ino: int) -> None:
        """A close or a write of this file fails."""
        if ino in self._losses:
            self._losses[ino] = self._losses[ino]._replace(offered=True)
            self._silent.discard(ino)

    def told(self) -> None:
        """A program is told that something was not written."""
        self._silent.clear()

    def untold(self) -> str:
        """For who unmounts: what was lost since a program was last told of anything; empty where nothing was."""
        return self._line(self._silent) if self._silent else ""

    def uncertain(self) -> str:
        """To warn him of: all losses of which their writers may not have heard."""
        return self._line(set(self._unsynced)) if self._unsynced else ""

    def tell_all(self, *, heard: bool, user: int | None = None) -> None:
        """Everything is synced: raise IO for the losses that nobody has heard of, whatever else was told since. Once,
        where that is ``heard`` for certain. ``user``: who is not the master of the mount hears only for himself."""
        known = 0 if user is None else self._heard_by.get(user, 0)
        if news := {ino for ino, number in self._unsynced.items() if number > known}:
            line = self._line(news)
            if heard and user is not None:
                self._heard_by[user] = self._count
            elif heard:
                self._unsynced.clear()
                self._heard_by.clear()
                self.told()
            raise FsError(Code.IO, line if heard else f"{line}; syncfs(2) fails until `fusefs sync` has told of it")

    def _line(self, inos: set[int]) -> str:
        ino, more = min(inos), len(inos) - 1
        others = f" and {more} more have" if more else " has"
        why = self._losses[ino].error.detail
        return f"inode {ino}{others} lost changes, and no program was told for certain: {why}"

    def written(self, ino: int) -> None:
        """A file is written to again: who has heard of the loss is making it good."""
        if ino in self._losses and self._losses[ino].heard:
            self.forget(ino)

    def tell(self, ino: int) -> None:
        """An inode is synced: raise what nobody has heard."""
        if ino in self._losses and not self._losses[ino].heard:
            self._raise(ino)

    def tell_closer(self, ino: int) -> None:
        """It is closed by a writer: raise what not even a close has."""
        loss = self._losses.get(ino)
        if loss is not None and not loss.heard and not loss.offered:
            self.offer(ino)
            raise _told(ino, loss)

    def tell_renamer(self, ino: int) -> None:
        """Raise why a file has lost bytes, heard or not: it must not replace a good one unknowingly."""
        if ino in self._losses and self._losses[ino].of_bytes:
            self._raise(ino)

    def _raise(self, ino: int) -> None:
        loss = self._losses[ino]
        self.forget(ino)
        self.told()
        raise _told(ino, loss)


def _told(ino: int, loss: _Loss) -> FsError:
    return FsError(loss.error.code, f"inode {ino} has lost what was done to it: {loss.error.detail}")
