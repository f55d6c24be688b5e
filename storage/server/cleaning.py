"""Runs the cleaner beside the service: a step at a time in a thread, at a bounded rate, at leisure when idle."""

from __future__ import annotations

import trio

from node.threads import in_thread
from node.wire.limits import COMPACTION_BYTES_PER_S
from storage.cleaning import Cleaner


class Cleaning:
    """Keeps one store clean. ``idle_s``: how long it rests when nothing is due."""

    def __init__(self, cleaner: Cleaner, *, idle_s: float) -> None:
        self._cleaner = cleaner
        self._idle_s = idle_s
        self._turn = trio.Lock()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Clean until cancelled; a step that has begun is finished. Raises FatalDiskError, OSError."""
        task_status.started()
        while True:
            written = await self.step()
            await trio.sleep(written / COMPACTION_BYTES_PER_S if written else self._idle_s)

    async def step(self) -> int:
        """As ``Cleaner.step``; for who cannot wait for the next one, too."""
        async with self._turn:
            return await in_thread(self._cleaner.step)

    def statistics(self) -> dict[str, int]:
        """Return counters since the start."""
        return self._cleaner.statistics()
