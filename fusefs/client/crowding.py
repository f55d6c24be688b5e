"""Chunks that get too many extents by what the journal brings. They are rewritten in their turn, and all that is behind
keeps its place and its put: a file may be in the journal hundreds of times.

A group is the *next* of its file when nothing before it in the journal changes the file's data. Only then does the
service have what the group will be laid over, so only then is a chunk counted or rewritten. Those behind it go along as
far as the bounds say that the service will take them, which is further than a chunk is left to grow.
"""

from __future__ import annotations

import trio

from fusefs.client.commit import Committer
from fusefs.client.files import File
from fusefs.client.flushing import Flushing
from fusefs.client.groups import Group, failing
from fusefs.client.leader import PAUSE_S_MAX
from node.wire.errors import Code, FsError
from node.wire.limits import CHUNK_EXTENTS_MAX, REWRITTEN_CHUNKS_MAX


class Crowding:
    """Makes room for groups in their chunks."""

    def __init__(self, committer: Committer, nursery: trio.Nursery, flushing: Flushing) -> None:
        self._committer = committer
        self._nursery = nursery
        self._flushing = flushing
        self._rewriting = trio.CapacityLimiter(REWRITTEN_CHUNKS_MAX)  # files, each with one chunk in memory

    def next(self, file: File, group: Group) -> None:
        """A group is the next of its file: begin to make room for it, where there may be none. Does not wait."""
        if group.unsure is None and self._committer.unsure(file, group):
            group.fitted = trio.Event()
            self._nursery.start_soon(self._fit, file, group, group.fitted)

    def follows(self, file: File, group: Group) -> bool:
        """Whether there is room for a group behind those of its file that were asked about before."""
        if group.unsure is not None:  # it is the next
            return True
        return all([file.extents[chunk] <= CHUNK_EXTENTS_MAX for chunk in self._committer.estimate(file, group)])

    def refit(self, file: File, group: Group) -> bool:
        """The service had no room for a group: have it counted when it is the next. False: that has not helped."""
        if group.refused:
            return False
        group.refused, group.unsure = True, None
        file.forget_bounds()
        return True

    async def _fit(self, file: File, group: Group, fitted: trio.Event) -> None:
        try:
            with failing([group]):
                await self._count(file, group)
                await group.done.wait()
                if group.crowded and group.error is None and file.exclusive:
                    async with self._rewriting:
                        await self._committer.merge(file, group, lambda: self._flushing.step(file))
        finally:
            fitted.set()

    async def _count(self, file: File, group: Group) -> None:
        """Ask for as long as the service is away: the journal waits for it anyway, and without its group an entry would
        bring only what was not replaced or erased since. Asking again is no step, for which programs would wait on."""
        deadline = self._flushing.step(file)
        while True:
            try:
                return await self._committer.count(file, group, deadline)
            except FsError as error:
                if error.code is not Code.TIMEOUT or file.dead is not None:
                    raise
            await trio.sleep(PAUSE_S_MAX)
            deadline = self._flushing.deadline()
