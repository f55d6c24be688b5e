"""Writes that fail beside others to the same place, as asynchronous ones may: nothing of them comes later."""

from __future__ import annotations

import os
import random
from typing import Any

import pytest
import trio
import trio.testing

from fusefs.client.closing import Closing
from fusefs.client.commit import Committer
from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from metadata.api import SetAttr, Submit
from node.wire.errors import Code, FsError
from node.wire.limits import LOG_DATA_COMMIT_BYTES, MIB
from node.wire.types import ROOT_INO
from storage.api import Put
from tests.seeded import order_of_tasks

from .test_leases import Link, Truth, with_two_mounts
from .test_shared_writes import looked_at
from .test_slow_line import Line
from .world import always, contents, once, own_directory

SIZE = LOG_DATA_COMMIT_BYTES + 1  # so it needs chunk servers


async def fail(volume: Volume, handle: Handle, offset: int) -> None:
    with pytest.raises(FsError):
        await volume.write(handle, offset, b"x" * SIZE)


def refuse(link: Link, code: Code | None) -> None:
    """From now on the service answers changes so; None: it executes them."""

    async def call(request: Any, *data: Any, timeout_s: float) -> Any:
        if code is not None and isinstance(request, Submit):
            await trio.sleep(0.05)
            raise FsError(code, "injected")
        return await Link.call(link, request, *data, timeout_s=timeout_s)

    link.call = call


def refuse_after_silence(truth: Truth, code: Code) -> None:
    """The second mount's changes get no answer for a second, and then this one."""

    async def later() -> None:
        await trio.sleep(1)
        refuse(truth.links[1], code)

    refuse(truth.links[1], Code.UNREACHABLE)
    truth.nursery.start_soon(later)


@pytest.mark.parametrize("refusal", [Code.NO_SPACE, Code.UNREACHABLE])
def test_none_of_those_that_overlap_comes_over_what_another_mount_writes_then(refusal: Code) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        mine, theirs = await looked_at(truth, first, second)
        truth.world.store.before.append(always(Put, refusal))
        with trio.fail_after(3 * ClientOptions().request_timeout_s + 1):  # not one after the other
            async with trio.open_nursery() as nursery:
                for offset in range(6):
                    nursery.start_soon(fail, first, mine, offset)
        truth.world.store.before.clear()
        await second.write(theirs, 0, b"new" * 3)
        await second.fsync(theirs)
        await trio.sleep(10)
        assert await contents(second, mine.ino) == await contents(first, mine.ino) == b"new" * 3

    with_two_mounts(scene)


def test_one_that_overlaps_a_failed_one_arrives_whole_and_alone() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        mine, _ = await looked_at(truth, first, second)
        truth.world.store.before.append(once(Put, Code.NO_SPACE))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail, first, mine, 1)
            await trio.testing.wait_all_tasks_blocked()
            await first.write(mine, 3, b"y" * SIZE)
        assert await contents(second, mine.ino) == b"old" + b"y" * SIZE

    with_two_mounts(scene)


def test_those_that_overlap_take_turns_on_a_slow_line(monkeypatch: pytest.MonkeyPatch) -> None:
    async def slowly(request: object) -> None:
        await trio.sleep(ClientOptions().request_timeout_s / 5)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        mine, _ = await looked_at(truth, first, second)
        monkeypatch.setattr(Closing, "owned", lambda *_: False)  # as where others keep looking at it
        truth.world.store.before.append(slowly)
        done: list[int] = []

        async def write(writer: int) -> None:
            for _ in range(2):
                await first.write(mine, 0, bytes([writer]) * SIZE)
                done.append(writer)

        async with trio.open_nursery() as nursery:
            for writer in range(7):
                nursery.start_soon(write, writer)
        assert done[:7] == done[7:]

    with_two_mounts(scene)


def test_an_append_that_is_refused_behind_one_in_doubt_does_not_come_later() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        _, log = await looked_at(truth, first, second, os.O_RDWR | os.O_APPEND)
        refuse(truth.links[1], Code.UNREACHABLE)
        with pytest.raises(FsError, match="TIMEOUT"):
            await second.write(log, 0, b" doubtful")
        refuse(truth.links[1], Code.NO_SPACE)
        with pytest.raises(FsError, match="NO_SPACE"):
            await second.write(log, 0, b" refused")
        refuse(truth.links[1], None)
        await second.write(log, 0, b" new")
        assert await contents(first, log.ino) == b"old doubtful new"

    with_two_mounts(scene)


def test_a_seek_is_not_shown_one_that_is_taken_back() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        _, handle = await looked_at(truth, first, second)
        await second.setattr(handle.ino, size=3 * SIZE)
        refuse(truth.links[1], Code.NO_SPACE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail, second, handle, SIZE)
            await trio.sleep(0.01)
            with pytest.raises(FsError, match="BEYOND_END"):
                await second.seek(handle, 3, data=True)

    with_two_mounts(scene)


@pytest.mark.parametrize("paged", [False, True], ids=["write", "sync"])
def test_who_commits_behind_a_journal_that_moves_waits_for_it(paged: bool) -> None:
    """His commit is sent in the end: told of an error before, he would have it come over what others write since."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.world.log_data = True
        directory = await own_directory(first)
        mine, _ = await looked_at(truth, first, second)
        await trio.sleep(5)
        truth.world.store.before.append(Line(3 * 125_000))
        for number in range(6):
            handle, _ = await first.create(directory, b"%d" % number, 0o600, os.O_WRONLY, 0, 0)
            await first.write(handle, 0, random.Random(number).randbytes(4 * MIB + 1))  # so one after the other
            await first.release(handle)
        began_s = trio.current_time()
        await first.write(mine, 0, b"new", paged=paged)
        if paged:
            await first.fsync(mine)
        assert trio.current_time() > began_s + 2 * ClientOptions().request_timeout_s
        assert await contents(second, mine.ino) == b"new"

    with_two_mounts(scene)


def test_one_does_not_fail_while_its_commit_is_still_to_be_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    put = Committer.put

    async def stand_still(*arguments: Any, **how: Any) -> None:
        await put(*arguments, **how)
        await trio.sleep(2 * ClientOptions().request_timeout_s)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        mine, _ = await looked_at(truth, first, second)
        monkeypatch.setattr(Committer, "put", stand_still)
        await first.write(mine, 0, b"new")
        assert await contents(second, mine.ino) == b"new"

    with_two_mounts(scene)


def test_one_that_has_waited_in_vain_for_the_journal_of_a_former_leader_does_not_come_later() -> None:
    """The new leader takes the name of its file, and what is behind that waits for chunk servers."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        directory = await own_directory(first)
        stuck, _ = await first.create(directory, b"stuck", 0o600, os.O_RDWR, 0, 0)
        await first.syncfs()
        truth.world.store.before.append(always(Put, Code.UNREACHABLE))
        truth.links[0].connected = False
        mine, _ = await first.create(directory, b"f", 0o600, os.O_RDWR, 0, 0)
        await first.write(stuck, 0, b"s" * SIZE)
        await first.release(stuck)
        await trio.sleep(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail, first, mine, 0)
            await trio.sleep(3)
            truth.elect()
            truth.links[0].connected = True
        truth.world.store.before.clear()
        await trio.sleep(60)
        assert await contents(second, mine.ino) == await contents(first, mine.ino) == b""

    with_two_mounts(scene)


@pytest.mark.parametrize("refusal", [Code.MEMBER_FULL, Code.NO_SPACE])
def test_an_append_that_is_in_doubt_is_not_told_of_a_full_disk(refusal: Code) -> None:
    """It lands when there is room: who believed that error would append it twice."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        _, log = await looked_at(truth, first, second, os.O_RDWR | os.O_APPEND)
        refuse_after_silence(truth, refusal)
        with pytest.raises(FsError, match="^TIMEOUT"):
            await second.write(log, 0, b" doubtful")
        with pytest.raises(FsError, match=f"^{refusal.name}"):
            await second.write(log, 0, b" refused")
        refuse(truth.links[1], None)
        await trio.sleep(10)
        assert await contents(first, log.ino) == b"old doubtful"

    with_two_mounts(scene)


@pytest.mark.parametrize("change", ["write", "rename"])
@pytest.mark.parametrize(
    ("arrived", "takes_removals", "told"),
    [(False, True, "NO_SPACE"), (True, True, "TIMEOUT"), (True, False, "TIMEOUT")],
)
def test_no_change_is_told_of_a_full_disk_if_a_try_without_an_answer_may_have_made_it(
    change: str, arrived: bool, takes_removals: bool, told: str
) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        link = truth.links[1]

        async def fills_up(request: Any, *data: Any, timeout_s: float) -> Any:
            if arrived or not isinstance(request, Submit):
                answer = await Link.call(link, request, *data, timeout_s=timeout_s)
            if not isinstance(request, Submit):
                return answer
            truth.node.full = True
            refuse(link, None if takes_removals else Code.MEMBER_FULL)
            raise FsError(Code.UNREACHABLE, "the answer was lost")

        mine, theirs = await looked_at(truth, first, second)
        link.call = fills_up
        with pytest.raises(FsError, match=f"^{told}"):
            if change == "write":
                await second.write(theirs, 0, b"new")
            else:
                await second.rename(ROOT_INO, b"f", ROOT_INO, b"g")
        refuse(link, None)
        truth.node.full = False
        await trio.sleep(10)
        renamed = truth.world.machine.child(ROOT_INO, b"g") == mine.ino
        assert (renamed or await contents(first, mine.ino) == b"new") == arrived

    with_two_mounts(scene)


def test_nor_is_a_truncation_that_goes_as_part_of_the_journal() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        _, theirs = await looked_at(truth, first, second)
        refuse_after_silence(truth, Code.MEMBER_FULL)
        with pytest.raises(FsError, match="^TIMEOUT"):
            await second._session.submit(SetAttr(theirs.ino, size=1), journal=True)

    with_two_mounts(scene)


@pytest.mark.parametrize("seed", range(4))
def test_a_read_that_has_waited_for_an_append_is_not_shown_a_write_that_fails(seed: int) -> None:
    """Both wait until the append is settled, and either may go on first."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        mine, theirs = await looked_at(truth, first, second)
        refuse(truth.links[0], Code.UNREACHABLE)
        with pytest.raises(FsError):
            await first.write(mine, 0, b"+", flags=os.O_APPEND)
        await second.write(theirs, 0, b"new")  # so it stays shared
        refuse(truth.links[0], None)
        truth.world.store.before.append(always(Put, Code.NO_SPACE))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail, first, mine, 0)
            assert bytes(await first.read(mine, 0, 100)) == b"new+"

    with order_of_tasks(seed):
        with_two_mounts(scene)
