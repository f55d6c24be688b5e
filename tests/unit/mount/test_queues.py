"""Nobody waits for the deadlines of all whom the kernel has let in before him."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pyfuse3
import pytest
import trio

from fusefs.mount.endured import AGAIN_S
from fusefs.mount.queues import Queues
from fusefs.mount.requests import KernelRequests
from node.wire.errors import Code, FsError

from .test_operations import CTX, handle, mounted
from .test_requests import FakeRequest

DEADLINE_S = 30.0
YOUNG = 99  # a thread that has only just begun


class Outage:
    """A mount whose every call times out. Each method makes a request about an inode for a thread."""

    def __init__(self, *, alone: bool = False, away: bool = False) -> None:
        names = "unlink rename link fsync fsyncdir write setxattr removexattr getattr lookup allocate seek copy"
        self.operations, self.volume = mounted(**dict.fromkeys(names.split(), self._time_out))
        self.now_s = 1000.0
        self.queues = self.operations.complaints.queues
        self.queues.now_s, self.queues._age_s = lambda: self.now_s, lambda thread: 0.0 if thread == YOUNG else 1000.0
        self.volume.leased.alone = lambda ino: alone
        self.volume.unready = MagicMock(return_value="no metadata leader answers" if away else None)

    def _time_out(self, *arguments: Any) -> None:
        self.now_s += DEADLINE_S
        raise FsError(Code.TIMEOUT, "nobody answers")

    async def waits(self, kind: str, ino: int, thread: int) -> bool:
        """Whether a request waits for its deadline. It fails either way."""
        came_s, ctx = self.now_s, SimpleNamespace(**{**vars(CTX), "pid": thread})
        self.operations.thread = MagicMock(return_value=thread)
        with pytest.raises(pyfuse3.FUSEError) as caught:
            await self._requests(ino, ctx)[kind]()
        assert caught.value.errno == errno.ETIMEDOUT
        return self.now_s > came_s

    def _requests(self, ino: int, ctx: Any) -> dict[str, Callable[[], Awaitable[object]]]:
        operations, own = self.operations, 1000 + ctx.pid  # a directory that only this thread uses
        fh = operations.files.add(handle(ino))

        async def write(flags: int) -> None:
            operations.writer = MagicMock(return_value=(0, ctx.pid, flags))
            await operations.write(fh, 0, b"x")

        return {
            "unlink": lambda: operations.unlink(ino, b"name", ctx),
            "lookup": lambda: operations.lookup(ino, b"name", ctx),
            "getattr": lambda: operations.getattr(ino, ctx),
            "link of": lambda: operations.link(ino, own, b"name", ctx),
            "link into": lambda: operations.link(own, ino, b"name", ctx),
            "rename": lambda: operations.rename(ino, b"old", ino, b"new", 0, ctx),
            "move": lambda: operations.rename(ino, b"old", own, b"new", 0, ctx),
            "fsync": lambda: operations.fsync(fh, False),
            "fsyncdir": lambda: operations.fsyncdir(operations._directories.add(handle(ino)), False),
            "write": lambda: write(0),
            "append": lambda: write(os.O_APPEND),
            "setxattr": lambda: operations.setxattr(ino, b"user.a", b"", ctx),
            "removexattr": lambda: operations.removexattr(ino, b"user.a", ctx),
            "fallocate": lambda: self._extended("fallocate", ctx.pid, ino, fh, 0, 0, 1),
            "lseek": lambda: self._extended("lseek", ctx.pid, ino, fh, 0, os.SEEK_DATA),
            "copy": lambda: self._extended("copy_file_range", ctx.pid, fh, 0, fh, 1, 1, 0),
        }

    async def _extended(self, name: str, thread: int, *arguments: int) -> None:
        kernel: Any = MagicMock(strip=AsyncMock(), bring=AsyncMock(), copy_at_once=lambda *_: None)
        request: Any = FakeRequest()
        request.pid, operations = thread, self.operations
        async with trio.open_nursery() as nursery:
            parts = operations.volume, operations.files, operations.complaints, nursery, operations.profile
            KernelRequests(*parts, kernel).handle(name, request, arguments)
        raise pyfuse3.FUSEError(request.answer[1])


KINDS = [
    "unlink", "link of", "link into", "rename", "fsync", "fsyncdir", "write", "append", "setxattr", "removexattr",
    "fallocate", "lseek", "copy",
]  # fmt: skip


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_who_has_waited_for_an_inode_fails_with_who_had_it(kind: str, alone: bool) -> None:
    outage = Outage(alone=alone)
    assert await outage.waits(kind, 5, 1)
    for thread in 2, 3, 4:
        outage.now_s += AGAIN_S / 2
        assert not await outage.waits(kind, 5, thread), "the queue may be long"
    assert await outage.waits(kind, 5, 2), "whoever was told may try again"
    assert not await outage.waits(kind, 5, 3), "and others have waited for that, too"
    assert await outage.waits(kind, 5, YOUNG), "who has begun only now has not waited"
    assert await outage.waits(kind, 6, 4), "there is no queue for another inode"
    outage.now_s += 2 * AGAIN_S
    assert await outage.waits(kind, 6, 1), "nor any more for this one"


@pytest.mark.parametrize("alone", [False, True])
async def test_what_the_mount_may_do_by_itself_is_tried_behind_another_kind_of_request(alone: bool) -> None:
    outage = Outage(alone=alone)
    assert await outage.waits("fsyncdir", 5, 1)
    assert await outage.waits("unlink", 5, 2) is alone


async def test_two_kinds_do_not_take_turns_in_waiting() -> None:
    outage = Outage(alone=True)
    waited = [await outage.waits(kind, 5, thread) for thread, kind in enumerate(["fsync", "lseek"] * 3, 1)]
    assert waited == [True, True, False, False, False, False]


async def test_renames_between_directories_are_one_queue() -> None:
    outage = Outage()
    assert await outage.waits("move", 5, 1)
    assert not await outage.waits("move", 6, 2)
    assert await outage.waits("rename", 7, 3)


@pytest.mark.parametrize("away", [False, True])
@pytest.mark.parametrize("kind", ["getattr", "lookup"])
async def test_without_the_service_any_question_may_have_waited_for_any_other(kind: str, away: bool) -> None:
    """As those of a rename, or of lseek(2) to the end."""
    outage = Outage(away=away)
    assert await outage.waits(kind, 5, 1)
    assert await outage.waits(kind, 6, 2) is not away
    assert await outage.waits(kind, 7, 2), "whoever was told may try again"


async def test_nobody_fails_for_an_outage_that_is_over() -> None:
    outage = Outage(away=True)
    assert await outage.waits("getattr", 5, 1)
    outage.volume.unready = MagicMock(return_value=None)
    assert await outage.waits("getattr", 6, 2)


@pytest.mark.parametrize("last_s, waits", [(0.1, True), (29.0, False)])
def test_nobody_has_waited_for_a_look_up_beside_which_others_were_served(last_s: float, waits: bool) -> None:
    now = 0.0
    queues = Queues(lambda: now, lambda thread: 100.0)
    for thread, came_s in enumerate((0.0, last_s)):
        queues.turn(1, thread, came_s)
    now = 30.0
    queues.note(1, 0, 0.0, FsError(Code.TIMEOUT, "nobody answers"))
    with pytest.raises(FsError) if waits else nullcontext():
        queues.turn(1, 1, now)
