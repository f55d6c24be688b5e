"""Programs that held locks when the session of their mount ended, and still have open what they had locked.

What they have open answers EIO from then on. But what they change by name comes from the belief that they still hold
their locks, while somebody else may have taken them. So such changes are answered EIO as well until the program has
closed what it had locked. To tell it once is not enough: SQLite, which cannot write, takes back what it has begun, and
removes the journal, which is that of whoever has the lock now.

A process stands for its descendants: a shell may hold the lock under which others work.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from fusefs.mount.groups import check_unseen
from node.host.identity import status_fields
from node.wire.errors import Code, FsError

if TYPE_CHECKING:
    from fusefs.client.handles import Handle

DEPTH_MAX = 32  # of processes above each other


def process_of(thread: int) -> tuple[int, int]:
    """The process of a thread, and its parent; (0, 0): there is none. OVERLOADED."""
    try:
        found = status_fields(thread)
    except OSError as error:
        check_unseen(thread, error)
        return 0, 0
    return int(found.get("Tgid", 0)), int(found.get("PPid", 0))


class Misled:
    """All such processes of a mount. Bounded by the locks that were held."""

    def __init__(self, process: Callable[[int], tuple[int, int]] = process_of) -> None:
        self._process = process
        self._held: dict[int, set[Handle]] = {}  # process -> what it had locked
        self._unseen: list[tuple[list[int], list[Handle]]] = []  # as ``lost`` was told, until processes are known

    def lost(self, threads: Collection[int], handles: Collection[Handle]) -> None:
        """Locks that these had through ``handles`` have ended. Where one of them has gone, as `flock 9` does at once,
        who has opened the file holds the lock."""
        self._unseen.append((list(threads), list(handles)))
        with suppress(FsError):  # the next change looks again
            self._look()

    def _look(self) -> None:
        while self._unseen:
            threads, handles = self._unseen[-1]
            processes = {self._process(thread)[0] for thread in threads}
            if 0 in processes:
                processes |= {self._process(handle.thread)[0] for handle in handles}
            for process in processes - {0}:
                self._held.setdefault(process, set()).update(handles)
            self._unseen.pop()

    def changes(self, thread: int) -> None:
        """A thread asks for a change by name. Raises IO where it may believe in locks that it has not any more;
        OVERLOADED where that cannot be found out."""
        self._look()
        for process, handles in list(self._held.items()):
            if all(handle.closed for handle in handles):
                del self._held[process]
        if not self._held:
            return
        process, above = self._process(thread)
        for _ in range(DEPTH_MAX):
            if not process:
                return
            if process in self._held:
                raise FsError(Code.IO, f"locks of process {process} have ended with the session")
            process, above = self._process(above)
