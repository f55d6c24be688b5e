"""Cuts and holes of which nobody knows whether they were made, in files that have dirty bytes there.

If one was made, those bytes must not come over it: that would be a file that never was. If not, they must not be lost.
So nothing of the file is committed before the service has told, which is asked in such a way that it is not made then.
"""

from __future__ import annotations

from typing import Optional

from fusefs.client.files import File
from fusefs.client.mutation import Mutation
from fusefs.client.session import Session
from metadata.api import AttrResult, Op, PunchHole, SetAttr


class Cuts:
    """One for each file at most, because its task does nothing else meanwhile."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._open: dict[File, tuple[Mutation, int]] = {}  # and the generation of the bytes that were before it

    def __contains__(self, file: File) -> bool:
        return file in self._open

    def keeps(self, file: File, mutation: Mutation) -> bool:
        """Sync: a mutation was sent and not answered. Return whether it has to be ``settled``."""
        if not any(file.dirty.pieces(*erased, file.serving) for op in mutation.ops if (erased := _erased_by(op))):
            return False
        self._open[file] = mutation, file.serving
        return True

    async def settle(self, file: File, deadline: float) -> None:
        """Forget the dirty bytes that are gone by it, if it was made. FsError where that is not known yet."""
        mutation, generation = self._open[file]
        results = await self._session.outcome(mutation, deadline)
        for op, result in zip(mutation.ops, results):
            if isinstance(result, AttrResult) and (erased := _erased_by(op)):
                file.dirty.clean(*erased, generation)
                self._session.recalls.doubted((file.ino,))  # they may have been read since
        self.forget(file)

    def forget(self, file: File) -> None:
        """Sync: no matter what became of it."""
        if file in self._open:
            self._session.abandon(self._open.pop(file)[0])


def _erased_by(op: Op) -> Optional[tuple[int, Optional[int]]]:
    if isinstance(op, PunchHole):
        return op.offset, op.offset + op.length
    return (op.size, None) if isinstance(op, SetAttr) and op.size is not None else None
