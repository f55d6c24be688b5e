"""More programs want something of the service than it takes at a time."""

from __future__ import annotations

import os
from collections import Counter
from contextlib import suppress
from typing import Any
from unittest import mock

import pytest
import trio

from fusefs.client import closing, recalls
from fusefs.client.askers import LOOK_S, Askers, Killed
from fusefs.client.handles import Handle
from fusefs.client.volume import Volume
from fusefs.client.window import Window
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import APPLICATIONS_MAX, LOG_DATA_COMMIT_BYTES
from node.wire.types import ROOT_INO
from storage.api import Put

from .test_leases import Call, Truth, with_two_mounts
from .test_locks_alone import Locks, flock, scene
from .world import Gate, World, contents, submits

TOUCH = api.SetAttr(ROOT_INO, mode=0o700)


async def test_numbers_are_given_in_the_order_of_coming_and_waiting_for_one_costs_little(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr("fusefs.client.window.RESULT_WINDOW", 4)
    world, crowd, looks, lowest = World(), 100, 0, Window.lowest

    def counted(window: Window) -> int:
        nonlocal looks
        looks += 1
        return lowest(window)

    async def slow(request: Any) -> None:
        await trio.sleep(0.1)

    async with world.mount() as volume, trio.open_nursery() as nursery:
        world.member.before.append(slow)
        monkeypatch.setattr(Window, "lowest", counted)
        for number in range(crowd):
            nursery.start_soon(volume._session.submit, api.SetAttr(ROOT_INO, uid=number))
            await trio.sleep(0.001)
        while len(world.ops(api.SetAttr)) < crowd:  # noqa: ASYNC110
            await trio.sleep(1)
    sent = sorted([(one.sequence, one.ops[0].uid) for one in world.member.requests if submits(api.SetAttr)(one)])
    assert looks < 10 * crowd
    assert [uid for _, uid in sent] == list(range(crowd))


async def test_a_crowd_behind_one_that_waits_leaves_numbers_to_the_journal(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """That one may wait for a mount that waits for this journal."""
    monkeypatch.setattr("fusefs.client.window.RESULT_WINDOW", 32)
    world, waits = World(), Gate(submits(api.SetAttr))
    async with world.mount() as volume, trio.open_nursery() as nursery:
        world.member.before.append(waits)
        for _ in range(40):
            nursery.start_soon(volume._session.submit, TOUCH)
        await trio.sleep(1)
        with trio.move_on_after(1) as bringing:
            await volume._session.submit(api.Release(()), journal=True)
        waits.opened.set()
    assert not bringing.cancelled_caught


async def test_few_apply_for_leases_at_a_time_however_much_else_is_under_way(autojump_clock: object) -> None:
    """Programs that never pause would else stay with the service for good."""
    world, asked = World(), list[Any]()
    async with world.mount() as volume, trio.open_nursery() as nursery:
        session, waits = volume._session, Gate(lambda request: type(request) in (api.Read, api.Submit))
        world.member.before += [asked.append, waits]
        for _ in range(2 * APPLICATIONS_MAX):
            nursery.start_soon(session.submit, TOUCH)
        await trio.sleep(0.1)
        for _ in range(2 * APPLICATIONS_MAX):
            nursery.start_soon(session.apply_for, api.GetAttr(ROOT_INO + 1))
        await trio.sleep(0.1)
        waits.opened.set()
    assert sum(type(request) is api.Read for request in asked) == APPLICATIONS_MAX


async def test_a_change_is_given_up_with_its_program_until_it_has_a_place(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Nothing of it was sent. One that was is seen through."""
    monkeypatch.setattr("fusefs.client.leader.LEADER_REQUESTS_MAX", 1)
    world, waits, askers, ended = World(), Gate(submits(api.SetAttr)), Askers(lambda thread: True), list[int]()

    async def chown(uid: int) -> None:
        askers.serves(uid)
        with suppress(Killed):
            await volume.setattr(ROOT_INO, uid=uid)
        ended.append(uid)

    async with world.mount() as volume, trio.open_nursery() as nursery:
        nursery.start_soon(askers.run)
        world.member.before.append(waits)
        nursery.start_soon(chown, 1)
        await waits.reached.wait()
        nursery.start_soon(chown, 2)
        await trio.sleep(5 * LOOK_S)
        assert ended == [2]
        waits.opened.set()
        await trio.sleep(60)
        assert (await volume.getattr(ROOT_INO)).uid == 1 and not volume.statistics()["session"]["in_flight"]
        nursery.cancel_scope.cancel()


async def locked_alone(holder: Volume, other: Volume, prefix: bytes, count: int) -> list[Handle]:
    """The other's handles of files whose locks the holder has, and decides about."""
    made = [await holder.create(ROOT_INO, b"%s%d" % (prefix, n), 0o644, os.O_RDWR, 0, 0) for n in range(count)]
    opened = [await other.open(attr.ino, os.O_RDWR) for _, attr in made]
    await trio.sleep(2)
    for handle, _ in made:
        await flock(holder, handle)
    assert holder.locking.statistics()["files_here"] == count
    return opened


async def refused(volume: Volume, handle: Handle) -> None:
    with pytest.raises(FsError, match="^LOCKED"):
        await flock(volume, handle, 2)


def test_crowds_that_wait_for_each_other_leave_room_for_what_they_wait_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a member refuses the journal and the acknowledgements of each, as one request too many."""
    monkeypatch.setattr("fusefs.client.leader.LEADER_REQUESTS_MAX", 12, raising=False)
    monkeypatch.setattr("fusefs.client.questions.APPLICATIONS_MAX", 2, raising=False)

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        calls, serve, overloads = list[Call](), truth.serve, Counter[type]()

        def takes_few(call: Call) -> None:
            calls[:] = [one for one in calls if not one.answered]
            if sum(one.peer == call.peer for one in calls) < 16:
                calls.append(call)
                serve(call)
            else:
                overloads[type(call.request)] += 1
                call.fail(FsError(Code.OVERLOADED, "16 requests in flight already"))

        wanted = {
            second: await locked_alone(first, second, b"a", 40), first: await locked_alone(second, first, b"b", 40)
        }  # fmt: skip
        truth.serve = takes_few
        with trio.move_on_after(5) as waiting:
            async with trio.open_nursery() as nursery:
                for volume, handles in wanted.items():
                    for handle in handles:
                        nursery.start_soon(refused, volume, handle)
        assert not overloads and not waiting.cancelled_caught

    scene(play)


def test_a_recall_looks_only_at_its_own_files() -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        handles = await locked_alone(first, second, b"a", 40)
        with mock.patch.object(closing, "in_journal", wraps=closing.in_journal) as looks:
            await refused(second, handles[0])
        assert 0 < looks.call_count < 10

    scene(play)


async def test_a_change_behind_many_recalls_does_not_wake_for_each(autojump_clock: object) -> None:
    world = World()

    async def in_order(request: Any) -> None:
        await trio.sleep(getattr(request, "number", 0) / 100)

    async with world.mount() as volume:
        world.member.before.append(in_order)
        for number in range(1, 41):
            volume.pushed(1, api.Recall(volume._session.id, number, (ROOT_INO + number,)))
        await trio.sleep(0.001)
        with mock.patch.object(recalls, "_happens", wraps=recalls._happens) as waits:
            await volume._session.submit(TOUCH)
        assert waits.call_count == 1 and not volume._session.recalls.statistics()["recalls_under_way"]


@pytest.mark.parametrize("older_is_open", [False, True])
async def test_a_crowd_has_each_that_was_given_up_shut_out_once(older_is_open: bool, autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        session = volume._session
        older = session._window.next() if older_is_open else 0
        world.member.before.append(Gate(submits(api.SetAttr)))
        with trio.move_on_after(0.1):
            async with trio.open_nursery() as nursery:
                for _ in range(10):
                    nursery.start_soon(session.submit, TOUCH)
        async with trio.open_nursery() as nursery:
            for _ in range(30):
                nursery.start_soon(session.shut_out, session.deadline())
        assert not session._window.given_up and len(world.ops(api.Release)) <= 10
        session._window.leave(older)


def test_an_append_that_waits_long_for_another_mount_does_not_use_up_the_numbers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """None is given beyond the window of the oldest, and this one is in doubt for as long as that mount takes."""
    monkeypatch.setattr("fusefs.client.window.RESULT_WINDOW", 8)

    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        log, attr = await second.create(ROOT_INO, b"log", 0o644, os.O_WRONLY | os.O_APPEND, 0, 0)
        other, _ = await second.create(ROOT_INO, b"other", 0o644, os.O_WRONLY, 0, 0)
        theirs, old = await first.open(attr.ino, os.O_WRONLY), b"x" * (LOG_DATA_COMMIT_BYTES + 1)
        while not theirs.file.exclusive:
            await trio.sleep(3)
            await first.write(theirs, 0, old)
        slow = Gate(lambda request: isinstance(request, Put) and request.blocks[0].length == len(old))
        truth.world.store.before.append(slow)
        with pytest.raises(FsError, match="^TIMEOUT"):
            await second.write(log, 0, b"line")
        for _ in range(12):
            await second.write(other, 0, b"unrelated")
            await second.fsync(other)
            await trio.sleep(5)
        slow.opened.set()
        await trio.sleep(10)
        assert await contents(first, attr.ino) == old + b"line"

    with_two_mounts(play)


async def test_an_append_in_doubt_keeps_no_number_when_its_file_goes_meanwhile(autojump_clock: object) -> None:
    world, asking = World(), Gate(lambda request: isinstance(request, api.Submit) and request.journal)
    async with world.mount(flush_after_s=1.0) as volume:
        log, _ = await volume.create(ROOT_INO, b"log", 0o600, os.O_WRONLY | os.O_APPEND, 0, 0)
        await volume.write(log, 0, b"line")
        world.member.before += [Gate(submits(api.Commit)), asking]
        with pytest.raises(FsError, match="^TIMEOUT"):
            await volume.fsync(log)
        await asking.reached.wait()
        volume._writeback._unwritten.drop(log.file)  # as at the last close of one that is removed
        asking.opened.set()
        await trio.sleep(60)
        assert volume.statistics()["session"]["in_flight"] == 0
