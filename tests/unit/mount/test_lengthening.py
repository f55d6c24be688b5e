"""A file that other mounts have appended to, while programs here read its pages and are about to make it longer."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any, Optional

import pyfuse3
import pytest
import trio

from fusefs.mount import lengthening
from fusefs.mount.errors import Complaints
from fusefs.mount.profile import Profile
from fusefs.mount.requests import KernelRequests
from tests.unit.mount.test_followed import INO, Followed
from tests.unit.mount.test_operations import CTX, fields
from tests.unit.mount.test_requests import FakeRequest

FORGOT = ("forgot", 100, None)


@pytest.fixture
async def file(monkeypatch: pytest.MonkeyPatch) -> Followed:
    """The kernel lets it end at 100, and has its page; it is 200 long."""
    made = Followed()

    def pauses(threads: Iterable[int]) -> Iterator[float]:
        made.heard.append(("waited", *sorted(threads)))
        return iter(())

    monkeypatch.setattr(lengthening, "pauses", pauses)
    monkeypatch.setattr(lengthening, "with_siblings", set)
    await made.open()
    await made.open_for_writing()
    made.operations._crossings.idle = lambda: True
    made.operations.kernel.lag([INO])
    made.becomes(200)
    return made


async def test_the_size_comes_when_the_last_page_is_gone_and_writers_have_run(file: Followed) -> None:
    await file.write(10, thread=8)
    file.heard.clear()
    await file.ask("reader")
    assert file.heard == ["dropped", FORGOT, ("waited", *sorted((8, CTX.pid))), ("extended", 200), ("reader", 200)]


async def test_not_while_that_page_is_filled_again(file: Followed) -> None:
    forget, fills = file.operations.forget_pages, iter((1, 0))

    def forget_pages(ino: int, start: int, end: Optional[int]) -> None:
        assert forget is not None
        forget(ino, start, end)
        file.operations.kernel.sizes(INO).fills += next(fills)

    file.operations.forget_pages = forget_pages
    await file.ask("reader")
    waited = ("waited", CTX.pid)
    assert file.heard[1:] == [FORGOT, waited, ("extended", 0), FORGOT, waited, ("extended", 200), ("reader", 200)]


async def test_nor_while_a_request_waits_but_that_not_for_ever(file: Followed) -> None:
    file.operations._crossings.idle = lambda: False
    await file.ask("reader")
    sizes = [one for one in file.heard if isinstance(one, tuple) and one[0] == "extended"]
    assert sizes == [("extended", 0)] * (lengthening.TRIES_MAX - 1) + [("extended", 200)]
    assert file.heard.count(FORGOT) == 1, "nothing was filled in between"


async def test_several_who_ask_have_it_done_once(file: Followed) -> None:
    async with trio.open_nursery() as nursery:
        for who in ("reader", "stat", "reader"):
            nursery.start_soon(file.ask, who)
    assert file.heard.count(FORGOT) == file.heard.count(("extended", 200)) == 1
    assert file.heard.index(("extended", 200)) == len(file.heard) - 4, "before anybody is answered"


async def test_a_write_behind_the_known_end_is_answered_when_what_is_between_is_gone(file: Followed) -> None:
    await file.write(9000, thread=8)
    assert file.heard == [("forgot", 0, 8192), ("forgot", 8192, 12288)]
    file.heard.clear()
    await file.write(9001, thread=8)
    assert not file.heard, "the kernel knows of the first by now"


@pytest.mark.parametrize("lags", [True, False])
@pytest.mark.parametrize("name", ["truncate", "fallocate", "copy_file_range"])
async def test_the_kernel_has_the_size_before_the_answer_that_would_give_it(
    name: str, lags: bool, file: Followed
) -> None:
    async def done(*_: object) -> int:
        return 100

    operations = file.operations
    volume: Any = SimpleNamespace(allocate=done, copy=done)
    operations.kernel.sizes(INO).lags = lags
    file.becomes(300)
    if name == "truncate":
        await operations.setattr(INO, pyfuse3.EntryAttributes(), fields("size"), None, CTX)
    else:
        request: Any = FakeRequest()
        copied = (file.number, 0, file.writing, 200, 100, 0)
        async with trio.open_nursery() as nursery:
            asked = KernelRequests(volume, operations.files, Complaints(), nursery, Profile(), operations)
            asked.handle(name, request, (INO, file.writing, 0, 200, 100) if name == "fallocate" else copied)
    told = [one for one in file.heard if isinstance(one, tuple)]
    assert told == [("forgot", 0, 4096), ("extended", 300)] * lags


async def test_pages_go_after_a_truncation_whose_size_the_kernel_had_before(file: Followed) -> None:
    """It drops none by itself then, and others may have changed any."""
    kernel = file.operations.kernel
    kernel.emptied(INO)
    file.becomes(300)
    await file.operations.setattr(INO, pyfuse3.EntryAttributes(), fields("size"), None, CTX)
    assert kernel.stale(INO)


async def test_who_has_closed_the_file_is_no_writer(file: Followed) -> None:
    mappable = file.operations.mappable
    await file.write(10, thread=os.getpid())
    assert mappable.writers(INO) == {CTX.pid, os.getpid()}
    await file.operations.release(file.writing)
    assert not mappable.writers(INO)
