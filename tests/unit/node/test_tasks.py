"""Tasks that are begun from outside of their nursery, before and after its end."""

from __future__ import annotations

import pytest
import trio

from node.host.tasks import Tasks
from node.wire.errors import FsError


async def test_tasks_live_as_long_as_their_host() -> None:
    tasks, ended = Tasks(), []

    async def work(name: str, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        try:
            task_status.started()
            await trio.sleep_forever()
        finally:
            ended.append(name)

    async with tasks.hosting():
        tasks.start_soon(work, "soon")
        await tasks.start(work, "started")
        assert not ended
    tasks.start_soon(work, "late")
    with pytest.raises(FsError, match="stopping"):
        await tasks.start(work, "late")
    assert sorted(ended) == ["soon", "started"]
