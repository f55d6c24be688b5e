"""One name in directory after directory, as for ``cat */result`` or ``rm */.git/index.lock``: where it is wanted next.

No directory sees enough of that to be worth a listing, which would also take the other files in it from whoever writes
them. But the directories are those of one parent, in the order of their names, or backwards, as bash(1) expands a
pattern. Guesses, never an answer.

Mounts that share out such directories and work in them would take each other's leases so, and each change would be an
entry of the log. So where others use the parent, a mount that makes changes between its steps may leave out no
directory that has the name, and its run ends where somebody has come for what was guessed.

Who wants all of each small directory, as ``rm -r`` does, is followed in the same way. He gets no guess where he
has just left one out, even if nobody else uses the parent.
"""

from __future__ import annotations

import math
import stat
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Optional

from fusefs.client.newest import keep_newest
from fusefs.client.session import Session
from metadata.api import Lookup, Query
from node.wire.limits import SESSION_LEASE_S

DEPTH_MAX = 3  # names behind the one that varies
RUN_MIN, RUN_MAX = 4, 256  # directories in order before a guess; more after each that could not be made, or was wrong
NEAR = 4  # names from one of them to the next
WINDOW_MIN, WINDOW_MAX = 8, 128  # names
RUNS_MAX = 256
ITSELF = b""  # as the last name of a path: the directory
ALL_FILES, ALL_NAMES = WHOLES = b"/files", b"/names"  # or all in it, where it is small; no real name has a slash
SMALL = 16  # names

Path = tuple[bytes, ...]
Above = Callable[[int], Optional[tuple[int, bytes]]]


@dataclass(slots=True)
class _Run:
    """How far somebody has come with one path, by the names of the directories below which he has used it."""

    last: bytes = b""
    backwards: bool = False
    length: int = 0
    needed: int = RUN_MIN
    window: int = 0
    edge: bytes = b""  # the last that was guessed
    mark: bytes = b""  # from here on more are
    changes: object = None  # ``Session.changes`` at the last step
    rival: bool = False  # changes were made since the step before, where others may do the same

    def step(self, name: bytes) -> None:
        """He has come to another one."""
        if self.last and self.backwards != (name < self.last):
            self.end()
            self.backwards, self.length = not self.backwards, 1
        self.last = name
        self.length += 1

    def short_of(self, name: bytes) -> bool:
        """Whether he has yet to come to this one."""
        return bool(name) and name != self.last and self.backwards == (name < self.last)

    def passed(self, names: list[bytes], name: bytes) -> int:
        """How many of these, which are sorted, he has had when he has had that one."""
        if not name:
            return 0
        return len(names) - bisect_left(names, name) if self.backwards else bisect_right(names, name)

    def among(self, names: list[bytes], start: int, stop: int) -> list[bytes]:
        """A slice of them, counted and ordered as he goes."""
        return [names[~at if self.backwards else at] for at in range(start, min(stop, len(names)))]

    def end(self) -> None:
        self.length, self.window, self.edge, self.mark = 0, 0, b"", b""

    def fail(self) -> None:
        self.end()
        self.needed = min(2 * self.needed, RUN_MAX)


class Namesakes:
    """Watches one kind of use. ``above`` tells in which directory another one was found, and by what name."""

    def __init__(self, session: Session, above: Above) -> None:
        self._session = session
        self._above = above
        self._runs: OrderedDict[tuple[int, Path], _Run] = OrderedDict()  # by parent and path
        self._paused_s = -math.inf  # until when

    def pause(self) -> None:
        """Guess nothing for as long as a mount that stands still keeps its leases: each window may meet one."""
        self._paused_s = self._session.now_s() + SESSION_LEASE_S

    def directories(self, directory: int, name: bytes) -> list[int]:
        """This name has to be asked for. Return the directories in which it is likely to be next, each once."""
        following = self._following(directory, name, WINDOW_MAX, to_end=False, asked=True)
        return [attr.ino for attr in self._session.leases.facts.attrs(following) if stat.S_ISDIR(attr.mode)]

    def unknown(self, directories: Iterable[int], name: bytes) -> list[Query]:
        """What it takes to know a name in all of these."""
        now_s = self._session.now_s()
        return [Lookup(ino, name) for ino in directories if self._walk(ino, (name,), now_s) is None]

    def files(self, directory: int, name: bytes, most: int) -> list[int]:
        """What this name means is used. Return what it means in the next directories, each once."""
        return self._following(directory, name, min(most, WINDOW_MAX), to_end=True, asked=False)

    def wholes(self, directory: int, what: bytes, most: int) -> list[int]:
        """One of ``WHOLES`` has to be asked for in this directory. Return those in which it is likely to be next, each
        once. Only small ones count, whose names are known."""
        if not self._walk(directory, (what,), self._session.now_s()):
            return []
        return self._following(directory, what, most, to_end=True, asked=True)

    def _following(self, directory: int, name: bytes, most: int, *, to_end: bool, asked: bool) -> list[int]:
        if self._session.now_s() < self._paused_s:
            return []
        path: Path = (name,)
        while len(path) <= DEPTH_MAX and (place := self._above(directory)) is not None:
            directory, here = place
            run = self._runs.get((directory, path)) or _Run()
            keep_newest(self._runs, (directory, path), run, RUNS_MAX)
            if here != (before := run.last):
                run.step(here)
                self._judge(run, directory, asked=asked)
                if run.length >= run.needed:
                    return [] if run.short_of(run.mark) else self._window(run, directory, before, path, most, to_end)
            path = here, *path
        return []

    def _judge(self, run: _Run, parent: int, *, asked: bool) -> None:
        """After a step. Unless steps are only those that had to be ``asked`` for, they tell nothing of a guess."""
        record = self._session.leases.facts.peek(parent)
        changes, run.changes = run.changes, self._session.changes
        run.rival = changes not in (None, run.changes) and not (record and record.exclusive)
        if run.rival and asked and (run.last == run.edge or run.short_of(run.edge)):
            run.fail()

    def _window(self, run: _Run, parent: int, before: bytes, path: Path, most: int, to_end: bool) -> list[int]:
        """What ``path`` leads to from the next directories of ``parent``, as far as that is known."""
        leases, now_s = self._session.leases, self._session.now_s()
        names = leases.facts.take(parent).ordered() if leases.names(parent, now_s) is not None else []
        at, edge = run.passed(names, run.last), run.passed(names, run.edge)
        near = self._near(run, parent, names, before, path, now_s)
        window = min(max(2 * run.window, WINDOW_MIN), most) if near else 0
        found: dict[bytes, int] = {}
        for name in run.among(names, max(at, edge), max(at, edge) + window):
            if (ino := self._walk(parent, (name, *(path if to_end else path[:-1])), now_s)) is None:
                break
            found[name] = ino
        if found:
            run.needed = RUN_MIN if run.window else run.needed  # the last guess was of use
            run.window, run.edge, run.mark = window, list(found)[-1], list(found)[len(found) // 4]
        elif window and at <= edge:
            run.mark = run.edge
        else:
            run.fail()
        return list(filter(None, found.values()))

    def _near(self, run: _Run, parent: int, names: list[bytes], before: bytes, path: Path, now_s: float) -> bool:
        """Whether he has left out no more than he may since the step ``before``."""
        last, at, edge = run.passed(names, before), run.passed(names, run.last), run.passed(names, run.edge)
        # What was guessed did not have to be asked for, and may have been passed unseen
        begin = max(last, edge if edge < at else 0)
        whole = path[-1] in WHOLES
        if not (whole or run.rival):
            return at - begin <= NEAR
        if at - begin > WINDOW_MAX:
            return False
        if any(self._walk(parent, (name, *path), now_s) != 0 for name in run.among(names, begin, at - 1)):
            return False
        given = run.among(names, last, begin) if whole else []
        return not any(self._unused(self._walk(parent, (name, *path), now_s) or 0) for name in given)

    def _unused(self, directory: int) -> bool:
        """Whether files of a directory are ours alone, and neither they nor their names were changed since."""
        facts = self._session.leases.facts
        inos = list(record.names.values()) if (record := facts.peek(directory)) else []
        files = [facts.peek(attr.ino) for attr in facts.attrs(inos) if not stat.S_ISDIR(attr.mode)]
        return any(file and file.exclusive for file in files) and not facts.changes((directory, *inos))

    def _walk(self, ino: int, path: Path, now_s: float) -> Optional[int]:
        """Where a path leads; 0: nowhere; None: that is not known."""
        leases = self._session.leases
        for name in path:
            attrs = leases.facts.attrs((ino,))
            if attrs and not stat.S_ISDIR(attrs[0].mode):
                return 0
            if name in WHOLES:
                names = leases.names(ino, now_s)
                if names is None:
                    return None
                return ino if 0 < len(names) <= SMALL else 0
            if not (child := ino if name == ITSELF else leases.name(ino, name, now_s)):
                return child
            ino = child
        return ino
