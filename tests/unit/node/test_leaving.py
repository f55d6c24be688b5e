"""A server that is told to stop waits for the mounts that stop with it, for no others, and not for ever."""

from __future__ import annotations

import errno
import os

import pytest
import trio

from node.host.leaving import LOOK_S, mount_lives, wait_for_mounts
from node.wire.limits import STOP_AFTER_MOUNTS_S, STOP_TOGETHER_S

NEVER_S = 1e6
LATE_S = 0.8 * STOP_TOGETHER_S


async def mount(cluster_id: bytes, told_s: float, flush_s: float, *, task_status: trio.TaskStatus[None]) -> None:
    with mount_lives(cluster_id) as ends:
        task_status.started()
        await trio.sleep(told_s)
        ends()
        await trio.sleep(flush_s)


async def stop_s(cluster_id: bytes) -> float:
    began_s = trio.current_time()
    await wait_for_mounts(cluster_id)
    return trio.current_time() - began_s


@pytest.mark.parametrize(
    ("mounts", "waits_s"),
    [
        ([], 0),
        ([(0, 0.1)], 0.1),
        ([(NEVER_S, 0)], STOP_TOGETHER_S),
        ([(LATE_S, 3), (NEVER_S, 0)], LATE_S + 3),
        ([(0, 0.1), (LATE_S, 2), (2, 1)], 3),
        ([(0, NEVER_S)], STOP_AFTER_MOUNTS_S),
    ],
)
async def test_how_long_a_server_waits(
    mounts: list[tuple[float, float]], waits_s: float, nursery: trio.Nursery, autojump_clock: object
) -> None:
    cluster_id = os.urandom(16)
    for told_s, flush_s in mounts:
        await nursery.start(mount, cluster_id, told_s, flush_s)
    assert await stop_s(os.urandom(16)) == 0, "another cluster's"
    assert await stop_s(cluster_id) == pytest.approx(waits_s, abs=1.5 * LOOK_S)


@pytest.mark.parametrize("call", ["os.open", "fcntl.fcntl"])
async def test_without_locks_nobody_waits_or_fails(
    call: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOLCK, "no locks")

    with monkeypatch.context() as patch:
        patch.setattr(call, fail)
        with mount_lives(cluster_id := os.urandom(16)) as ends:
            ends()
            assert await stop_s(cluster_id) == 0
