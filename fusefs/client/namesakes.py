"""One name in directory after directory, as for ``cat */result`` or ``ls */.git/HEAD``: where it is wanted next.

No directory sees enough of that to be worth a listing, which would also take the other files in it from whoever writes
them. But the directories are those of one parent, in the order of their names. Guesses, never an answer.

Mounts that share out such directories and work in them would take each other's leases so, and each change would be an
entry of the log. So where others use the parent, nothing is guessed for a mount that makes changes between its steps.
"""

from __future__ import annotations

import math
import stat
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Optional

from fusefs.client.newest import keep_newest
from fusefs.client.session import Session
from node.wire.limits import SESSION_LEASE_S

DEPTH_MAX = 3  # names behind the one that varies
RUN_MIN, RUN_MAX = 4, 256  # directories in rising order before a guess; more after each that could not be made
NEAR = 4  # names from one of them to the next
WINDOW_MIN, WINDOW_MAX = 8, 128  # names
RUNS_MAX = 256

Above = Callable[[int], Optional[tuple[int, bytes]]]


@dataclass(slots=True)
class _Run:
    """How far somebody has come with one path, by the names of the directories below which he has used it."""

    last: bytes = b""
    length: int = 0
    needed: int = RUN_MIN
    window: int = 0
    edge: bytes = b""  # the last that was guessed
    mark: bytes = b""  # from here on more are
    changes: object = None  # ``Session.changes`` at the last step

    def end(self) -> None:
        self.length, self.window, self.edge, self.mark = 0, 0, b"", b""


class Namesakes:
    """Watches one kind of use. ``above`` tells in which directory another one was found, and by what name."""

    def __init__(self, session: Session, above: Above) -> None:
        self._session = session
        self._above = above
        self._runs: OrderedDict[tuple[int, tuple[bytes, ...]], _Run] = OrderedDict()  # by parent and path
        self._paused_s = -math.inf  # until when

    def pause(self) -> None:
        """Guess nothing for as long as a mount that stands still keeps its leases: each window may meet one."""
        self._paused_s = self._session.now_s() + SESSION_LEASE_S

    def directories(self, directory: int, name: bytes) -> list[int]:
        """This name has to be asked for. Return the directories in which it is likely to be next, each once."""
        return self._following(directory, name, WINDOW_MAX, to_end=False)

    def files(self, directory: int, name: bytes, most: int) -> list[int]:
        """What this name means is used. Return what it means in the next directories, each once."""
        return self._following(directory, name, min(most, WINDOW_MAX), to_end=True)

    def _following(self, directory: int, name: bytes, most: int, *, to_end: bool) -> list[int]:
        if self._session.now_s() < self._paused_s:
            return []
        path: tuple[bytes, ...] = (name,)
        while len(path) <= DEPTH_MAX and (place := self._above(directory)) is not None:
            directory, here = place
            run = self._runs.get((directory, path)) or _Run()
            keep_newest(self._runs, (directory, path), run, RUNS_MAX)
            before, run.last = run.last, here
            changes, run.changes = run.changes, self._session.changes
            if here < before or (changes != run.changes and not self._ours(directory)):
                run.end()
            run.length += here != before
            if here > before and run.length >= run.needed:
                followed = path if to_end else path[:-1]
                return [] if here < run.mark else self._window(run, directory, before, followed, most)
            path = here, *path
        return []

    def _ours(self, ino: int) -> bool:
        record = self._session.leases.facts.peek(ino)
        return record is not None and record.exclusive

    def _window(self, run: _Run, parent: int, before: bytes, path: tuple[bytes, ...], most: int) -> list[int]:
        """What ``path`` leads to from the next directories of ``parent``, as far as that is known."""
        leases, now_s = self._session.leases, self._session.now_s()
        names = leases.facts.take(parent).ordered() if leases.names(parent, now_s) is not None else []
        at, edge = bisect_right(names, run.last), bisect_right(names, run.edge)
        # What was guessed did not have to be asked for, and may have been passed unseen
        skipped = at - max(bisect_right(names, before), edge if edge < at else 0)
        window = min(max(2 * run.window, WINDOW_MIN), most) if skipped <= NEAR else 0
        found: dict[bytes, int] = {}
        for name in names[max(at, edge) : max(at, edge) + window]:
            if (ino := self._walk(parent, (name, *path), now_s)) is None:
                break
            found[name] = ino
        if found:
            run.window, run.needed, run.edge, run.mark = window, RUN_MIN, max(found), list(found)[len(found) // 4]
        elif window and at <= edge:
            run.mark = run.edge
        else:
            run.end()
            run.needed = min(2 * run.needed, RUN_MAX)
        return list(filter(None, found.values()))

    def _walk(self, ino: int, path: tuple[bytes, ...], now_s: float) -> Optional[int]:
        """Where a path leads; 0: nowhere; None: that is not known."""
        leases = self._session.leases
        for name in path:
            attrs = leases.facts.attrs((ino,))
            if attrs and not stat.S_ISDIR(attrs[0].mode):
                return 0
            if not (child := leases.name(ino, name, now_s)):
                return child
            ino = child
        return ino
