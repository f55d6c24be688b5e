"""Each call that waits for a leader tries to bring what was changed under the last one."""

from __future__ import annotations

from unittest.mock import AsyncMock, MagicMock

import pytest
import trio

from fusefs.client.exclusive import Exclusive
from node.wire.errors import Code, FsError


async def test_many_that_fail_at_it_log_one_line(caplog: pytest.LogCaptureFixture) -> None:
    exclusive = Exclusive(MagicMock(keep=AsyncMock(), handing=AsyncMock()))
    exclusive.surrender = AsyncMock(side_effect=FsError(Code.TIMEOUT, "nobody leads"))
    for _ in range(20):
        await exclusive.renounce(trio.current_time() + 1)
    assert caplog.text.count("cannot be brought to a new leader") == 1
