"""Under which names the kernel has directories. Pure.

When a directory is removed or replaced, the kernel takes the one for dead that it has found under that name: it lists
nothing and finds nothing there as long as anybody here holds it. Another mount may have given that one another name
since, so such a change says which one it means, and ends with ESTALE where that has moved: then the kernel looks again.
It does so only once. A second ESTALE would reach the program, so the second try is made whatever has moved.
"""

from __future__ import annotations

import stat
from collections.abc import Iterator
from contextlib import contextmanager

from metadata.api import Attr
from node.wire.errors import Code, FsError

Name = tuple[int, bytes]

REFUSED_MAX = 1024  # threads; those that find nothing when they look again do not come back


class Whereabouts:
    """As in the kernel, a directory has one name at most."""

    def __init__(self) -> None:
        self._inos: dict[Name, int] = {}
        self._names: dict[int, Name] = {}
        self._parents: dict[int, int] = {}  # under which it has each, also without a name; 0: one of several
        self._refused: dict[int, Name] = {}  # by thread

    def __len__(self) -> int:
        return len(self._parents)

    def told(self, parent: int, name: bytes, attr: Attr | None) -> None:
        """The kernel is told what a name means; None: nothing."""
        if attr is not None and stat.S_ISDIR(attr.mode) and name not in (b".", b".."):
            self._put((parent, name), attr.ino)
            if self._parents.setdefault(attr.ino, parent) != parent:
                self._parents[attr.ino] = 0
        elif (parent, name) in self._inos:
            self._take((parent, name))

    def has(self, name: Name, ino: int) -> bool:
        """Whether the kernel was told last that this directory has this name."""
        return self._inos.get(name) == ino

    def elsewhere(self, ino: int, parent: int) -> bool:
        """Whether the kernel may have this as a directory under another parent: it cannot always move one."""
        return self._parents.get(ino, parent) != parent

    def arrived(self, name: Name) -> None:
        """It does have what it was told under this name."""
        if ino := self._inos.get(name):
            self._parents[ino] = name[0]

    def renamed(self, old: Name, new: Name, *, exchanged: bool) -> None:
        moved, other = self._take(old), self._take(new)
        if moved:
            self._put(new, moved)
        if other and exchanged:
            self._put(old, other)
        self.arrived(old)
        self.arrived(new)

    @contextmanager
    def removing(self, name: Name, thread: int) -> Iterator[int]:
        """Yields the directory that the kernel has under a name; 0: none, or this is the thread's second try."""
        again = self._refused.pop(thread, None) == name
        try:
            yield 0 if again else self._inos.get(name, 0)
        except FsError as error:
            if error.code is Code.STALE and not again:
                self._take(name)
                self._refused[thread] = name
                if len(self._refused) > REFUSED_MAX:
                    del self._refused[next(iter(self._refused))]
            raise

    def forget(self, ino: int) -> None:
        self._parents.pop(ino, None)
        self._unname(ino)

    def _unname(self, ino: int) -> None:
        if (name := self._names.pop(ino, None)) is not None:
            del self._inos[name]

    def _put(self, name: Name, ino: int) -> None:
        self._take(name)
        self._unname(ino)
        self._inos[name], self._names[ino] = ino, name

    def _take(self, name: Name) -> int:
        ino = self._inos.pop(name, 0)
        if ino:
            del self._names[ino]
        return ino
