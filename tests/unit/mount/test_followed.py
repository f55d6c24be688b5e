"""In which order the kernel hears of pages and sizes, of a file that is read while it is changed elsewhere."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pyfuse3
import pytest
import trio
from msgspec.structs import replace
from trio.testing import wait_all_tasks_blocked

from fusefs.client.space import KEEP_SIZE
from fusefs.mount.errors import Complaints
from fusefs.mount.handlers.files import OUTGROWN_MAX
from fusefs.mount.mapped import PART_BYTES_MIN, PARTS_MAX
from fusefs.mount.operations import Operations
from fusefs.mount.profile import Profile
from fusefs.mount.requests import KernelRequests
from tests.unit.mount.attrs import Opened, attr
from tests.unit.mount.test_operations import CTX, FakeVolume, fields
from tests.unit.mount.test_requests import FakeRequest

INO = 5


class Followed:
    """A file that is open for reading, on a mount without leases: it may change at any moment. ``heard``: what the
    kernel was told, in order. Pages go when ``unlocked``."""

    def __init__(self) -> None:
        self.heard: list[object] = []
        self.unlocked = trio.Event()
        self.unlocked.set()
        self.volume = FakeVolume(open=Opened(ino=INO, flags=os.O_RDONLY, append=False))
        self.operations = Operations(self.volume, self)
        self.operations.extend = self._extend
        self.operations.void = lambda inos: self.heard.extend("void" for _ in inos)
        self._version = 0
        self.becomes(100)

    async def open(self) -> None:
        await self.operations.lookup(1, b"f", CTX)
        self.number = (await self.operations.open(INO, os.O_RDONLY, CTX)).fh
        await self.read()

    async def open_for_writing(self, flags: int = 0) -> None:
        self.volume.answers.update(open=Opened(ino=INO, flags=os.O_WRONLY | flags, append=False), write=1)
        self.operations.forget_pages = lambda ino, start, end: self.heard.append(("forgot", start, end))
        self.writing = (await self.operations.open(INO, os.O_WRONLY, CTX)).fh
        self._flags, self.volume.leased.alone_since = os.O_WRONLY | flags, lambda ino: 0

    async def write(self, offset: int, thread: int, data: bytes = b"y") -> None:
        self.operations.writer = lambda: (0, thread, self._flags)
        await self.operations.write(self.writing, offset, data)

    def becomes(self, size: int, **changes: int) -> None:
        self._version += 1
        now = attr(INO, size=size, version=self._version, mtime_ns=self._version, **changes)
        self.volume.answers.update(getattr=now, lookup=now, setattr=now, read=b"x" * size)

    def drop(self, ino: int) -> None:
        self.heard.append("soon")

    async def drop_now(self, ino: int) -> None:
        await self.unlocked.wait()
        self.heard.append("dropped")

    async def in_thread(self, call: Callable[[], None]) -> None:
        await trio.lowlevel.checkpoint()
        call()

    def _extend(self, ino: int, size_of: Callable[[], int]) -> None:
        self.heard.append(("extended", size_of()))

    async def ask(self, who: str) -> Any:
        self.operations.of_reader = lambda: who == "reader"
        entry = await (self.operations.lookup(1, b"f", CTX) if who == "lookup" else self.operations.getattr(INO, CTX))
        self.heard.append((who, entry.st_size))
        return entry

    async def read(self, thread: int = 0) -> Any:
        self.operations.thread = lambda: thread
        return await self.operations.read(self.number, 0, 4096)


@pytest.fixture
async def file() -> Followed:
    made = Followed()
    await made.open()
    return made


async def test_a_reader_is_answered_when_the_pages_are_gone_and_the_size_is_taken(file: Followed) -> None:
    await file.ask("reader")
    file.becomes(200)
    await file.ask("reader")
    await file.ask("reader")
    assert file.heard == [("reader", 100), "dropped", ("extended", 200), ("reader", 200), ("reader", 200)]


@pytest.mark.parametrize("who", ["stat", "lookup"])
async def test_what_another_was_told_may_have_been_void(who: str, file: Followed) -> None:
    file.becomes(200)
    await file.ask(who)
    await file.ask("reader")
    told = [("extended", 200), ("stat", 200)] if who == "stat" else [("lookup", 200), ("extended", 200)]
    assert file.heard == ["dropped", *told, ("reader", 200)], "who has asked for the size may map the file next"


async def test_all_who_ask_wait_for_the_same_pages(file: Followed) -> None:
    file.becomes(200)
    file.unlocked = trio.Event()
    async with trio.open_nursery() as nursery:
        for who in ("stat", "lookup", "stat"):
            nursery.start_soon(file.ask, who)
        await wait_all_tasks_blocked()
        assert not file.heard
        assert await file.operations.read(file.number, 0, 4096), "who holds a page is not refused for that"
        file.unlocked.set()
    assert file.heard[0] == "dropped" and file.heard.count("dropped") == 1 and file.heard.count(("stat", 200)) == 2
    assert len(file.heard) - file.heard.count(("extended", 200)) == 4


async def test_a_size_is_not_given_that_a_truncation_has_overtaken(file: Followed) -> None:
    """The kernel would show zeros behind the end to who does not ask first, as sendfile(2) and mappings do not."""
    answers = [file.volume.answers["getattr"]]

    async def getattr(ino: int) -> Any:
        if not answers:
            return file.volume.answers["getattr"]
        file.becomes(10)
        file.operations.kernel.sizes(INO).cut(10)
        return answers.pop()

    file.volume.getattr = getattr
    await file.ask("stat")
    assert ("extended", 100) not in file.heard and file.heard[-1] == ("stat", 10)


async def test_a_size_is_not_taken_that_a_read_has_overtaken(file: Followed) -> None:
    file.becomes(200)
    file.unlocked = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.ask, "reader")
        await wait_all_tasks_blocked()
        file.becomes(150)
        await file.read()
        file.unlocked.set()
    assert file.heard == ["dropped", "void", ("extended", 0), "dropped", ("extended", 150), ("reader", 150)]


async def test_an_old_read_does_not_hold_the_size_back(file: Followed) -> None:
    file.becomes(200)
    file.volume.answers["read"] = b"x" * 100
    file.unlocked = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.ask, "reader")
        await wait_all_tasks_blocked()
        await file.read()
        file.unlocked.set()
    assert file.heard[-2:] == [("extended", 200), ("reader", 200)]


async def test_nor_is_one_taken_after_a_program_here_has_cut_the_file(file: Followed) -> None:
    file.becomes(200)
    file.unlocked = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.ask, "reader")
        await wait_all_tasks_blocked()
        file.becomes(10)
        await file.operations.setattr(INO, pyfuse3.EntryAttributes(), fields("size"), None, CTX)
        file.unlocked.set()
    assert ("extended", 200) not in file.heard and file.heard[-1] == ("reader", 10)


@pytest.mark.parametrize(("who", "size", "mode"), [("reader", 50, 0o100644), ("stat", 200, 0o100600)])
async def test_nothing_makes_void_what_only_an_answer_can_tell(who: str, size: int, mode: int, file: Followed) -> None:
    """A smaller size, and who may read. The kernel drops the pages then; the next one does not rely on that."""
    file.becomes(size, mode=mode)
    await file.ask(who)
    await file.ask("stat")
    assert file.heard == [(who, size), "dropped", *[("extended", size)] * (size > 100), ("stat", size)]


async def test_what_is_void_anyway_does_not_leave_the_pages(file: Followed) -> None:
    file.becomes(50)
    with file.operations._crossings.invalidating(INO):
        pass
    await file.ask("reader")
    assert file.heard == ["dropped", ("reader", 50)]


async def test_a_larger_size_that_may_be_on_its_way_is_made_void(file: Followed) -> None:
    def void(inos: Any) -> None:
        with file.operations._crossings.invalidating(INO):
            file.heard.append("void")

    file.operations.void = void
    await file.ask("stat")
    file.becomes(50)
    with pytest.raises(pyfuse3.FUSEError) as refused:
        await file.read()
    assert refused.value.errno == errno.EINTR
    assert await file.read() == b"x" * 50 and file.heard == [("stat", 100), "void"]


async def test_a_short_answer_that_ends_later_is_let_arrive_first(file: Followed) -> None:
    """That of a read behind the end says only that the file does not reach it."""
    file.becomes(10_000)
    await file.ask("stat")
    file.operations.kernel.sizes(INO).sent_s -= 60
    file.heard.clear()
    file.becomes(0)
    assert await file.operations.read(file.number, 8192, 4096) == b"" and not file.heard
    await file.read()
    assert file.heard == ["void"]


@pytest.mark.parametrize("who", ["stat", "lookup"])
async def test_no_reply_makes_a_file_longer_that_is_written_here(who: str, file: Followed) -> None:
    """The kernel would clear the rest of the page, maybe after a write has put its bytes there."""
    await file.open_for_writing()
    await file.operations.release(file.number)
    await file.ask(who)
    file.becomes(200)
    await file.ask(who)
    assert file.heard == [(who, 100), ("extended", 200) if who == "stat" else "void", (who, 200)]


@pytest.mark.parametrize("flags", [0, os.O_DIRECT])
@pytest.mark.parametrize(("offset", "thread", "forgets"), [(10, 8, True), (10, 7, False), (5000, 8, False)])
async def test_a_page_that_may_have_been_filled_behind_a_write_goes(
    offset: int, thread: int, forgets: bool, flags: int, file: Followed
) -> None:
    await file.open_for_writing(flags)
    await file.read(thread=7)
    await file.write(offset, thread)
    await file.write(offset, thread)
    asynchronous = bool(flags) and thread == 7  # as by io_submit(2), for all that the mount knows
    assert file.heard == [("forgot", 0, 4096)] * (forgets or asynchronous)


@pytest.mark.parametrize(
    ("parts", "size", "forgets"),
    [(1, PART_BYTES_MIN, True), (3, PART_BYTES_MIN, True), (PARTS_MAX + 1, PART_BYTES_MIN, False), (1, 4096, False)],
)
async def test_a_page_goes_that_was_filled_behind_a_later_part_of_a_direct_write(
    parts: int, size: int, forgets: bool, file: Followed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then the extension, which drops no pages, must not answer any."""
    await file.open_for_writing(os.O_DIRECT)
    followed: list[int] = []
    monkeypatch.setattr(file.volume, "follows", lambda handle, flags: True, raising=False)
    file.operations.follow = lambda fh, uid, flags: followed.append(fh)
    await file.read(thread=7)
    file.volume.answers["write"] = size
    for _ in range(parts):
        await file.write(4096, 8, bytes(size))
    assert bool(followed) != forgets
    file.volume.answers["write"] = 1
    await file.write(10, 8)
    assert file.heard == [("forgot", 0, 4096)] * forgets


@pytest.mark.parametrize("call", ["flush", "fsync"])
async def test_a_write_counts_as_shown_when_its_own_thread_closes_or_syncs(call: str, file: Followed) -> None:
    await file.open_for_writing()
    for thread in (7, 8):
        file.volume.answers["commit"] = thread
        await file.write(0, thread)
    for thread, shown in ((0, []), (7, []), (8, [8])):
        file.operations.thread = partial(int, thread)
        await (file.operations.flush(file.writing) if call == "flush" else file.operations.fsync(file.writing, False))
        assert file.volume.shown == shown


async def test_a_write_waits_for_its_own_pages_but_the_last_whoever_else_waits(
    file: Followed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each call of the kernel stands at a locked page here until it is let go, and so does one for a reader."""
    crossings, gates = file.operations._crossings, {0: threading.Event(), 4096: threading.Event()}

    def forget_pages(ino: int, start: int, end: int) -> None:
        with crossings.invalidating(ino):
            gates[start].wait(10)

    async def in_thread(call: Callable[[], None]) -> None:
        await trio.to_thread.run_sync(call, abandon_on_cancel=True)

    async def write() -> None:
        await file.write(4095, 8, b"yy")
        file.heard.append("written")

    monkeypatch.setattr("fusefs.mount.crossing.blocked", lambda thread: True)
    monkeypatch.setattr("fusefs.mount.handlers.base.LOOKS_MAX", 10_000)
    monkeypatch.setattr(file, "in_thread", in_thread)
    await file.open_for_writing()
    file.operations.forget_pages = forget_pages
    await file.read(thread=7)
    with crossings.invalidating(INO), trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await trio.sleep(0.05)
            assert not file.heard
            gates[0].set()
    gates[4096].set()
    assert file.heard == ["written"]


async def test_pages_of_a_write_go_later_where_no_thread_is_to_be_had(
    file: Followed, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """To have them in doubt does nothing for a mapping, which asks for no attributes."""
    monkeypatch.setattr(file, "in_thread", lambda call: trio.sleep_forever())
    await file.open_for_writing()
    await file.read(thread=7)
    await file.write(10, 8)
    assert file.heard == ["soon"]


async def test_a_page_that_is_being_filled_is_read_anew_after_a_write(file: Followed) -> None:
    await file.open_for_writing()
    held = [file.operations.mappable.holds(INO, start, start + 4096, fills=True) for start in (0, 4096)]
    await file.write(10, 8)
    assert [one.overtaken for one in held] == [True, False]


async def test_a_change_from_here_does_not_vouch_for_what_others_have_appended(file: Followed) -> None:
    """The kernel takes its end only when the thread that made it runs again."""
    await file.open_for_writing()
    await file.write(100, 8)
    assert file.operations.kernel.sizes(INO).least == 101
    file.operations.kernel.lag([INO])
    await file.write(300, 8)
    file.becomes(301)
    await file.ask("reader")
    assert file.heard[-2:] == [("extended", 301), ("reader", 301)]


async def test_a_short_read_waits_for_a_truncation_from_here(file: Followed) -> None:
    """Until that is answered the kernel takes no size from a read."""
    file.becomes(50)

    async def read() -> None:
        file.heard.append(len(await file.read()))

    async with trio.open_nursery() as nursery:
        with file.operations.mappable.truncating(INO, True):
            nursery.start_soon(read)
            await trio.sleep(0.02)
            assert not file.heard
    assert file.heard[-1] == 50


@pytest.mark.parametrize("how", ["told", "allocated", "written"])
async def test_a_short_read_is_made_anew_where_the_file_has_grown_meanwhile(how: str, file: Followed) -> None:
    """It is no sign of a cut: the kernel would end the file there, or a refusal the read."""
    operations, sizes = file.operations, file.operations.kernel.sizes(INO)

    async def read() -> None:
        file.heard.append(len(await file.read()))

    await file.open_for_writing(os.O_DIRECT)
    async with trio.open_nursery() as nursery:
        with operations.resizing(INO):
            nursery.start_soon(read)
            await wait_all_tasks_blocked()
            file.becomes(5001 if how == "written" else 200)
            if how == "told":
                await file.ask("lookup")
            elif how == "allocated":
                operations.grown(INO, 200, 0)
            else:
                await file.write(5000, 8)  # to other pages than those that are being filled
    assert file.heard[-1] == len(file.volume.answers["read"]) and not sizes.cuts


async def test_a_file_that_grows_without_pause_is_read_all_the_same(file: Followed) -> None:
    def read(*_: object) -> bytes:
        size = file.operations.kernel.sizes(INO).shown
        file.operations.grown(INO, size + 1, 0)
        return b"x" * size

    file.volume.answers["read"] = read
    assert len(await file.read()) == 100 + OUTGROWN_MAX


@pytest.mark.parametrize(("name", "waits"), [("fallocate", True), ("copy_file_range", True), ("hole", False)])
async def test_a_short_read_waits_for_what_makes_the_file_longer_here(name: str, waits: bool, file: Followed) -> None:
    """Meanwhile the kernel takes no size from a read either."""
    await file.open_for_writing()
    file.becomes(50)
    operations, done, number = file.operations, trio.Event(), file.writing
    operations._crossings.idle = lambda: True

    async def slowly(*_: object) -> int:
        await done.wait()
        return 10

    async def read() -> None:
        file.heard.append(len(await file.read()))

    volume: Any = SimpleNamespace(allocate=slowly, copy=slowly)
    request: Any = FakeRequest()
    async with trio.open_nursery() as nursery:
        requests = KernelRequests(volume, operations.files, Complaints(), nursery, Profile(), operations)
        if name == "copy_file_range":
            requests.handle(name, request, (file.number, 0, number, 50, 10, 0))
        else:
            requests.handle("fallocate", request, (INO, number, KEEP_SIZE if name == "hole" else 0, 50, 10))
        assert operations.mappable.resizes(INO) == waits, "before its task has had a turn"
        nursery.start_soon(read)
        await trio.sleep(0.02)
        assert (50 not in file.heard) == waits
        done.set()
    assert 50 in file.heard and request.answer in (("finish", 0), ("count", 10))


@pytest.mark.parametrize("who", ["read", "reader"])
async def test_a_size_counts_as_missed_that_was_given_just_before_the_file_is_made_longer(
    who: str, file: Followed
) -> None:
    """The kernel stops taking sizes before it asks for that."""
    sizes = file.operations.kernel.sizes(INO)
    file.becomes(50)
    if who == "reader":
        await file.ask(who)
    else:
        await file.read()
    assert sizes.shown == 50
    file.heard.clear()
    with file.operations.resizing(INO):
        await file.ask("reader")
    assert file.heard == ["dropped", ("reader", 50), "void"] and sizes.shown == 100


async def test_a_short_read_lets_requests_come_first_that_wait_already(file: Followed) -> None:
    """One of them may be about to make the file longer."""
    await file.open_for_writing()
    file.becomes(50)
    file.operations._crossings.idle = lambda: False
    with trio.move_on_after(0.02) as waiting:
        await file.read()
    assert waiting.cancelled_caught


@pytest.mark.parametrize("how", ["setattr", "open"])
async def test_a_truncation_lasts_until_it_is_answered(how: str, file: Followed) -> None:
    """It may have to wait for an invalidation after the file was cut."""
    operations, entry = file.operations, pyfuse3.EntryAttributes()
    entry.st_size = 0
    file.becomes(0)
    async with trio.open_nursery() as nursery:
        with operations._crossings.invalidating(INO):
            if how == "open":
                nursery.start_soon(operations.open, INO, os.O_WRONLY | os.O_TRUNC, CTX)
            else:
                nursery.start_soon(operations.setattr, INO, entry, fields("size"), None, CTX)
            await wait_all_tasks_blocked()
            assert operations.mappable.cutting(INO)
    assert not operations.mappable.cutting(INO)


@pytest.mark.parametrize(("who", "crossed"), [("reader", False), ("reader", True), ("stat", False), ("lookup", False)])
async def test_a_write_is_made_again_that_a_smaller_size_may_have_cleared(
    who: str, crossed: bool, file: Followed
) -> None:
    await file.open_for_writing()
    file.operations.kernel.lag([INO])
    file.becomes(50)
    if crossed:
        with file.operations._crossings.invalidating(INO):
            pass
    await file.ask(who)
    with pytest.raises(pyfuse3.FUSEError) as refused:
        await file.write(40, CTX.pid + 1, b"y" * 10 + bytes(10))
    assert refused.value.errno == errno.EINTR and "write" not in [call[0] for call in file.volume.calls]
    await file.write(40, CTX.pid + 1, b"y" * 10 + bytes(10))


@pytest.mark.parametrize(("who", "size"), [("stat", 200), ("lookup", 200), ("stat", 50)])
async def test_no_write_is_refused_for_a_size_that_was_overtaken_here(who: str, size: int, file: Followed) -> None:
    await file.open_for_writing()
    file.operations.kernel.lag([INO])
    file.becomes(size)
    file.unlocked = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.ask, who)
        await wait_all_tasks_blocked()
        if size < 100:
            file.operations.kernel.sizes(INO).cut(size)
        await file.write(size, CTX.pid + 1)
        file.unlocked.set()
    await file.write(size + 1, CTX.pid + 1, bytes(1))


async def test_the_kernel_takes_the_end_of_a_write_whatever_was_read_while_that_waited(file: Followed) -> None:
    """As with an append that it puts behind where the file ended before others cut it."""

    async def strip(*_: object) -> None:
        await file.read()

    await file.open_for_writing(os.O_DIRECT)
    file.becomes(50)
    file.volume.strip = strip
    await file.write(100, 8)
    assert file.operations.kernel.sizes(INO).shown == 101


async def test_the_kernel_is_not_told_fewer_links_before_it_has_counted_down(
    file: Followed, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = 1.0
    monkeypatch.setattr(file.operations._crossings, "now_s", lambda: now_s)
    file.operations.kernel.unlinked(INO, False)
    now_s += 1
    await file.ask("stat")
    file.operations.kernel.unlinked(INO, True)
    await file.ask("lookup")
    now_s += 1
    await file.ask("stat")
    assert file.heard == ["void", ("stat", 100), "void", ("lookup", 100), ("stat", 100)]


@pytest.mark.parametrize("who", ["lookup", "stat"])
async def test_nor_after_a_late_answer_with_the_links_of_before(who: str, file: Followed) -> None:
    """That one looks as if another mount had given the file a name, of which the kernel has to hear."""
    file.operations.kernel.unlinked(INO, True, 1)
    now = file.volume.answers["lookup"]
    file.volume.answers.update(lookup=(before := replace(now, nlink=2)), getattr=before)
    await file.ask(who)
    file.volume.answers.update(lookup=now, getattr=now)
    await file.ask("lookup")
    assert file.heard == [(who, 100), "void", ("lookup", 100)]


@pytest.mark.parametrize("change", [{"size": 50}, {"size": 100}, {"size": 100, "mode": 0o100600}])
async def test_but_it_is_told_what_others_have_changed_meanwhile(change: dict[str, int], file: Followed) -> None:
    file.operations.kernel.unlinked(INO, False)
    file.becomes(**change)
    if "mode" in change:
        file.volume.answers["getattr"] = attr(INO, version=1, mtime_ns=1, **change)
    await file.ask("stat")
    assert "void" not in file.heard


async def test_only_files_are_given_a_size(file: Followed) -> None:
    """Without the extension whoever asks counts as a reader."""
    file.becomes(200, mode=0o40755)
    await file.ask("reader")
    assert ("extended", 200) not in file.heard


@pytest.mark.parametrize(("size", "gathered"), [(100, True), (200, False)])
async def test_no_writes_are_gathered_where_they_may_clear_what_others_appended(
    size: int, gathered: bool, file: Followed
) -> None:
    armed: list[object] = []
    await file.open_for_writing()
    await file.ask("reader")
    file.operations.follow, file.operations.paged = lambda *what: armed.append(what), lambda: False
    file.volume.follows, file.volume.leased.size = lambda *what: True, lambda ino: size
    file.operations.kernel.sizes(INO).lags = True
    await file.write(0, thread=1)
    assert bool(armed) == gathered


async def test_gathered_writes_leave_pages_that_a_recall_has_to_drop(file: Followed) -> None:
    await file.open_for_writing()
    file.volume.take = lambda *what: None
    with file.operations.mappable.emptying(INO):
        pass  # as if the reader had only just come
    file.operations.take(file.writing, [(0, b"y" * 4096)], 1)
    assert file.operations.mappable.filled([INO])
