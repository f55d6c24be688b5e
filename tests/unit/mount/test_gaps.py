"""A thread whose last change is lost is told so once, at its next."""

from __future__ import annotations

import errno
import fcntl
import os
from typing import Any

import pyfuse3
import pytest
import trio

from fusefs.mount.gaps import Gaps
from node.wire.errors import Code, FsError
from node.wire.limits import GAP_THREADS_MAX, GAP_TOLD_S
from tests.unit.mount.test_operations import CTX, attr, handle, handle_of, mounted
from tests.unit.mount.test_requests import FakeRequest, FakeVolume, requests_of


def refused(gaps: Gaps, thread: int, ino: int = 1) -> bool:
    try:
        gaps.changes(thread, ino)
    except FsError as error:
        assert error.code is Code.IO
        return True
    return False


def test_only_who_has_lost_something_is_told_and_once() -> None:
    gaps, told = Gaps(float), []
    gaps.on_told = lambda: told.append(True)
    assert not refused(gaps, 10, 5) and not refused(gaps, 11, 5) and not refused(gaps, 20, 6)
    gaps.lost(5, 0.0)
    assert not refused(gaps, 20) and not refused(gaps, 30, 5) and not told
    assert refused(gaps, 10, 7) and refused(gaps, 11, 5) and len(told) == 2
    for thread in (10, 11, 30, 10, 11):
        assert not refused(gaps, thread, 5), "what it has changed since is not lost"
    gaps.lost(5, 0.0)
    assert refused(gaps, 10)


def test_who_comes_much_later_is_at_other_work() -> None:
    now_s = [0.0]
    gaps = Gaps(lambda: now_s[0])
    for thread in (10, 20, 30):
        gaps.changes(thread, thread)
    gaps.lost(10, 0.0)
    gaps.lost(20, 0.0)
    now_s[0] = GAP_TOLD_S
    gaps.lost(30, 0.0)
    assert refused(gaps, 10)
    now_s[0] += 1
    assert not refused(gaps, 20) and refused(gaps, 30)


def test_what_was_over_before_the_first_lost_change_has_arrived() -> None:
    now_s = [0.0]
    gaps = Gaps(lambda: now_s[0])
    early, waiting, late, unseen = 10, 11, 12, 0
    for thread in (early, waiting, late, unseen):
        gaps.changes(thread, 5)
    gaps.returns(early)
    gaps.returns(unseen)
    now_s[0] = 1.0
    gaps.returns(early)  # from a look at something
    gaps.closed(early, 6)
    gaps.returns(late)
    gaps.lost(5, 1.0)
    gaps.lost(5, 2.0)
    assert [refused(gaps, thread) for thread in (early, waiting, late, unseen)] == [False, True, True, True]


@pytest.mark.parametrize("closed", ["before", "after", "never"])
@pytest.mark.parametrize("last", ["create", "open", "setxattr"])
async def test_a_change_of_a_file_lasts_while_that_is_open(last: str, closed: str, autojump_clock: object) -> None:
    operations, _ = mounted(create=(handle_of(os.O_WRONLY), attr(5)), open=handle_of(os.O_WRONLY))
    ctx: Any = CTX
    if last == "open":
        info = await operations.open(5, os.O_WRONLY, ctx)
    else:
        info, _ = await operations.create(1, b"f", 0o644, os.O_WRONLY, ctx)
    if last == "setxattr":
        await operations.setxattr(5, b"user.a", b"", ctx)
    if closed == "before":
        await operations.release(info.fh)
    await trio.sleep(1)
    written_s = trio.current_time()
    if closed == "after":
        await operations.release(info.fh)
    operations.complaints.gaps.lost(5, written_s)
    assert refused(operations.complaints.gaps, ctx.pid) == (closed != "before")


def test_the_threads_that_have_changed_something_last_are_kept() -> None:
    gaps = Gaps(float)
    for thread in (*range(GAP_THREADS_MAX), 0, GAP_THREADS_MAX):
        gaps.changes(thread, 5)
    gaps.lost(5, 0.0)
    assert refused(gaps, 0) and refused(gaps, 2) and not refused(gaps, 1)


async def test_who_pauses_is_told_however_many_programs_have_come_and_gone() -> None:
    """As tar(1) does that waits for its input, beside a build. No thread has such numbers."""
    gaps = mounted()[0].complaints.gaps
    gaps.changes(os.getpid(), 5)
    for thread in range(1 << 23, (1 << 23) + 2 * GAP_THREADS_MAX):
        gaps.changes(thread, 6)
    assert len(gaps._last) == GAP_THREADS_MAX
    gaps.lost(5, 0.0)
    assert refused(gaps, os.getpid())


@pytest.mark.parametrize("code", [Code.IO, Code.NOT_FOUND])
@pytest.mark.parametrize("call", ["write", "flush", "fsync", "fsyncdir", "lookup", "getattr"])
async def test_one_error_is_enough(call: str, code: Code) -> None:
    operations, _ = mounted(create=(handle_of(os.O_WRONLY), attr(5)), opendir=handle(1), **{call: FsError(code)})
    ctx: Any = CTX
    info, _ = await operations.create(1, b"f", 0o644, os.O_WRONLY, ctx)
    directory = await operations.opendir(1, ctx)
    operations.complaints.gaps.lost(5, trio.current_time())
    arguments = {
        "write": (info.fh, 0, b"x"), "flush": (info.fh,), "fsync": (info.fh, False), "fsyncdir": (directory, False),
        "lookup": (1, b"g", ctx), "getattr": (1, ctx),
    }  # fmt: skip
    with pytest.raises(pyfuse3.FUSEError):
        await getattr(operations, call)(*arguments[call])
    if code is not Code.IO:
        with pytest.raises(pyfuse3.FUSEError) as caught:
            await operations.unlink(1, b"original", ctx)
        assert caught.value.errno == errno.EIO
    await operations.unlink(1, b"original", ctx)


@pytest.mark.parametrize("code", [Code.IO, Code.NO_SPACE])
@pytest.mark.parametrize("call", ["fallocate", "copy_file_range", "flock"])
async def test_also_that_of_a_hole_or_a_copy_but_not_of_a_lock(call: str, code: Code) -> None:
    arguments = {"fallocate": (9, 5, 0, 0, 1), "copy_file_range": (6, 0, 5, 0, 1, 0), "flock": (9, 5, 7, fcntl.LOCK_EX)}
    request = FakeRequest()
    async with trio.open_nursery() as nursery:
        requests = requests_of(FakeVolume(FsError(code)), nursery)
        gaps = requests._complaints.gaps
        gaps.changes(request.pid, 9)
        gaps.lost(9, trio.current_time())
        requests.handle(call, request, arguments[call])
    assert request.answer == ("finish", FsError(code).errno)
    assert refused(gaps, request.pid) == (call == "flock" or code is not Code.IO)


@pytest.mark.parametrize("creates", [False, True])
@pytest.mark.parametrize("lost", ["meanwhile", "afterwards"])
def test_what_is_lost_while_the_next_change_is_under_way_fails_the_one_after(lost: str, creates: bool) -> None:
    """As one that the service refuses, while the next waits behind it."""
    gaps = Gaps(float)
    gaps.changes(10, 5)
    gaps.returns(10)
    gaps.changes(10, 6)
    if lost == "meanwhile":
        gaps.lost(5, 0.0)
    if creates:
        gaps.made(10, 7)
    gaps.returns(10)
    if lost == "afterwards":
        gaps.lost(5, 0.0)
    assert refused(gaps, 10) == (lost == "meanwhile") and not refused(gaps, 10)


@pytest.mark.parametrize("code", [Code.NOT_EMPTY, Code.TIMEOUT])
@pytest.mark.parametrize("call", ["rmdir", "removexattr"])
async def test_a_change_that_fails_is_not_the_last_one(call: str, code: Code) -> None:
    """As those that time out while the session ends: who tries until one succeeds must not go on with a gap."""
    operations, _ = mounted(create=(handle_of(os.O_WRONLY), attr(5)), **{call: FsError(code)})
    ctx: Any = CTX
    await operations.create(1, b"f", 0o644, os.O_WRONLY, ctx)
    for _ in range(2):
        with pytest.raises(pyfuse3.FUSEError) as caught:
            await getattr(operations, call)(2, b"user.a", ctx)
        assert caught.value.errno == FsError(code).errno
    operations.complaints.gaps.lost(5, 0.0)
    assert refused(operations.complaints.gaps, ctx.pid)


async def test_who_opens_a_file_after_another_has_lost_something_of_it_is_not_told(autojump_clock: object) -> None:
    """As a shell that appends to a log now and then."""
    operations, _ = mounted(open=handle_of(os.O_WRONLY))
    gaps = operations.complaints.gaps
    gaps._now_s = trio.current_time
    gaps.changes(CTX.pid, 5)
    gaps.returns(CTX.pid)
    await trio.sleep(1)
    gaps.lost(5, trio.current_time())
    await operations.open(5, os.O_WRONLY, CTX)
    assert not refused(gaps, CTX.pid)


def test_a_file_that_is_released_while_the_next_change_waits_has_lasted_until_then() -> None:
    """close(2) does not wait for the release."""
    now_s = [0.0]
    gaps = Gaps(lambda: now_s[0])
    gaps.changes(10, 5)
    gaps.returns(10)
    now_s[0] = 2.0
    gaps.changes(10, 6)
    gaps.closed(10, 5)
    gaps.lost(5, 1.0)
    with pytest.raises(FsError, match="inode 5 is lost"):
        gaps.still_changes(10)
