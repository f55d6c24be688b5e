"""How often a mount asks whether it may decide about the locks of a file. Pure; only speed depends on it.

What another mount has looked at is denied for a tenth of a second, so the first pause is short. Where the other one
stays, each question takes its lease away for nothing: the pauses grow.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass

from fusefs.client.claims import PAUSE_S_MIN
from fusefs.client.newest import keep_newest
from node.wire.limits import LOCK_ALONE_ASK_S

FILES_MAX = 4096


@dataclass(slots=True)
class _File:
    next_s: float = 0.0
    pause_s: float = PAUSE_S_MIN
    written: bool = False  # it was locked exclusively since the last question, and may be again


class LockPace:
    """Of the files that were locked last."""

    def __init__(self) -> None:
        self._files: OrderedDict[int, _File] = OrderedDict()

    def writes(self, ino: int) -> None:
        """An exclusive lock is wanted."""
        self._file(ino).written = True

    def due(self, ino: int, now_s: float) -> bool:
        """Whether a question is worth it."""
        return ino not in self._files or now_s >= self._files[ino].next_s

    def asks(self, ino: int, now_s: float) -> bool:
        """One is sent now; return whether it shall have the leases of others recalled."""
        file = self._file(ino)
        written, file.written = file.written, False
        file.next_s = now_s + (file.pause_s if written else LOCK_ALONE_ASK_S)
        file.pause_s = min(2 * file.pause_s, LOCK_ALONE_ASK_S)
        return written

    def anew(self, ino: int, asked_s: float = -math.inf) -> None:
        """The next one is due at once, or after the shortest pause since ``asked_s``."""
        if (file := self._files.get(ino)) is not None:
            file.next_s, file.pause_s = asked_s + PAUSE_S_MIN, PAUSE_S_MIN

    def _file(self, ino: int) -> _File:
        file = self._files.get(ino) or _File()
        keep_newest(self._files, ino, file, FILES_MAX)
        return file
