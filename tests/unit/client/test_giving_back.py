"""A batch gives a file back (``Submit.gives``), and that or its answer is long on the way."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError

from .test_leases import Call, Link, Truth, with_two_mounts
from .test_pages import Counting
from .test_patience import DATA, LONGER_THAN_A_LEASE_S, chunk_servers
from .test_recalls import look_after
from .world import Gate, Reply, contents, own_directory, submits


async def made(truth: Truth, volume: Volume, *names: bytes) -> list[Handle]:
    """Files that the service has. The first is given back with its next bytes."""
    truth.nursery.start_soon(look_after, truth)
    directory = await own_directory(volume)
    handles = [(await volume.create(directory, name, 0o644, os.O_RDWR, 0, 0))[0] for name in names]
    await volume.syncfs()
    handles[0].file.watched = True
    return handles


def lose(link: Link, requests: Callable[[Any], bool], answers: Callable[[Any], bool]) -> None:
    """From now on these requests do not arrive, nor the answers to those."""

    async def call(request: Any, *data: Any, **how: Any) -> Reply:
        reply = None if requests(request) else await Link.call(link, request, *data, **how)
        if reply is None or answers(request):
            await trio.sleep(0.05)
            raise FsError(Code.UNREACHABLE, "lost")
        return reply

    link.call = call


def hold(link: Link, rule: Callable[[Any], Awaitable[None]]) -> None:
    """From now on each request sets out when the rule lets it."""

    async def call(request: Any, *data: Any, **how: Any) -> Reply:
        await rule(request)
        return await Link.call(link, request, *data, **how)

    link.call = call


def never(request: Any) -> bool:
    return False


def giving(request: Any) -> bool:
    return isinstance(request, api.Submit) and bool(request.gives)


@pytest.mark.parametrize("repeated", [False, True])
def test_a_new_leader_waits_for_who_has_it_though_who_gave_it_back_claims_it_first(repeated: bool) -> None:
    """That one has not heard that its batch was executed. ``repeated``: the new leader gets the batch once more."""

    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        lose(truth.links[0], lambda request: giving(request) and truth.leasing.table.counts["given"] > 0, giving)
        await first.write(one, 0, b"old")
        await first.flush(one)
        await trio.sleep(2)
        two = await second.open(one.ino, os.O_RDWR)
        await second.write(two, 0, b"through")
        await second.write(two, 0, DATA)
        assert two.file.private and first._session.journal
        chunk_servers(truth, away=True)
        lose(truth.links[0], giving, never)
        truth.links[1].connected = False
        truth.elect()
        while not truth.leasing.table.counts["reclaimed"]:
            await trio.sleep(0.1)
        if repeated:
            lose(truth.links[0], never, giving)
            await trio.sleep(1)
        truth.links[1].connected = True
        while truth.leasing.table.in_grace:
            await trio.sleep(0.1)
        assert truth.leasing.table.counts["reclaimed"] == 2
        lose(truth.links[0], never, never)
        await trio.sleep(2)
        with trio.move_on_after(5):
            pytest.fail(f"shown with {(await first.getattr(one.ino)).size} bytes, and without what was written")
        chunk_servers(truth, away=False)
        assert await contents(first, one.ino) == DATA
        assert not truth.leasing.table.counts["fenced"]

    with_two_mounts(play)


def test_who_comes_back_with_such_a_batch_loses_nothing_that_nobody_has_wanted() -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        one, other = await made(truth, first, b"f", b"g")
        await first.write(one, 0, b"given")
        await first.write(other, 0, b"along")
        lose(truth.links[0], lambda request: True, never)
        await first.flush(one)
        await trio.sleep(1)
        await first.write(other, 0, b"behind")
        await trio.sleep(LONGER_THAN_A_LEASE_S)
        propose = truth.node.propose

        def propose_before_a_tick(*arguments: Any) -> None:
            propose(*arguments)
            truth.node.propose = propose
            truth.leasing.look_after()

        truth.node.propose = propose_before_a_tick
        lose(truth.links[0], lambda request: not giving(request), never)
        await trio.sleep(2)
        assert truth.leasing.table.counts["given"] == 1
        lose(truth.links[0], never, never)
        await first.fsync(other)
        assert await contents(second, other.ino) == b"behind" and not truth.leasing.table.counts["fenced"]

    with_two_mounts(play)


@pytest.mark.parametrize("length", [1, 4096, None])
def test_who_has_not_heard_that_it_was_executed_is_not_shown_its_old_bytes(length: int | None) -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        lose(truth.links[0], lambda request: giving(request) and truth.leasing.table.counts["given"] > 0, giving)
        await first.write(one, 0, b"old")
        await first.flush(one)
        await trio.sleep(1)
        two = await second.open(one.ino, os.O_RDWR)
        await second.setattr(one.ino, size=0)
        await second.write(two, 0, b"n")
        await second.fsync(two)
        assert one.file.dirty
        lose(truth.links[0], never, never)
        if length is None:
            assert await first.seek(one, 0, data=False, unit=1) == 1
        else:
            assert bytes(await first.read(one, 0, length)) == b"n"

    with_two_mounts(play)


@pytest.mark.parametrize("flags", [0, os.O_APPEND])
def test_a_write_that_fails_behind_such_a_batch_does_not_come_later(flags: int) -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        lose(truth.links[0], lambda request: giving(request) and truth.leasing.table.counts["given"] > 0, giving)
        await first.write(one, 0, b"old", flags=flags)
        await first.flush(one)
        await trio.sleep(1)
        with pytest.raises(FsError):
            await first.write(one, 0, b"failed", flags=flags)
        two = await second.open(one.ino, os.O_RDWR)
        await second.write(two, 0, b"new")
        await second.fsync(two)
        lose(truth.links[0], never, never)
        await trio.sleep(40)
        assert await contents(second, one.ino) == await contents(first, one.ino) == b"new"

    with_two_mounts(play)


def test_a_second_copy_that_the_first_has_paid_for_recalls_nothing() -> None:
    """Nobody would wait for that recall, and the mount would let mapped pages pass as if all did."""

    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        serve, pushed = truth.serve, first.pushed

        def twice(call: Call) -> None:
            serve(call)
            if giving(call.request):
                serve(Call(call.request, call.peer))

        def recalled(member: int, recall: api.Recall) -> None:
            assert (recall.session, recall.number) in truth.leasing.table.debts.recalls
            pushed(member, recall)

        truth.serve, first.pushed = twice, recalled
        await first.write(one, 0, b"given")
        await first.flush(one)
        await trio.sleep(2)
        assert truth.leasing.table.counts["given"] == 2
        assert await contents(second, one.ino) == b"given"

    with_two_mounts(play)


def test_who_comes_back_with_such_a_batch_just_before_his_leases_end_is_not_fenced() -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        table, propose = truth.leasing.table, truth.node.propose

        def propose_as_they_end(*arguments: Any) -> None:
            propose(*arguments)
            truth.node.propose = propose
            table.lapse(end_s)
            truth.leasing.look_after()

        await first.write(one, 0, b"given")
        lose(truth.links[0], lambda request: True, never)
        await first.flush(one)
        await trio.sleep(1)
        end_s, truth.node.propose = table._until_s[first._session.id], propose_as_they_end
        await trio.sleep_until(end_s - 1)
        lose(truth.links[0], lambda request: not giving(request), never)
        await trio.sleep(2)
        assert table.counts["given"] == 1 and not table.counts["fenced"]

    with_two_mounts(play)


def test_a_file_that_is_written_to_while_its_batch_waits_for_a_put_is_not_given_back() -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        truth.world.store.before.append(put := Gate(lambda _: True))
        await first.write(one, 0, DATA)
        await first.flush(one)
        await put.reached.wait()
        await first.write(one, len(DATA), b"more")
        one.file.retry_at = trio.current_time() + 100.0  # so only a recall brings that
        put.opened.set()
        await trio.sleep(1)
        assert await contents(second, one.ino) == DATA + b"more"

    with_two_mounts(play)


def test_who_has_not_heard_that_it_was_executed_does_not_answer_from_memory() -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        link = truth.links[0]

        async def slow(request: Any, *data: Any, **how: Any) -> Reply:
            reply = await Link.call(link, request, *data, **how)
            await trio.sleep(3 * giving(request))
            return reply

        link.call = slow
        await first.write(one, 0, b"old")
        await first.flush(one)
        await trio.sleep(1)
        await second.setattr(one.ino, mode=0o600)
        assert (await first.getattr(one.ino)).mode & 0o777 == 0o600

    with_two_mounts(play)


async def being_given_back(truth: Truth, first: Volume) -> tuple[Handle, Gate]:
    """A file with "old" in it, and what holds up the batch that gives it back."""
    (one,) = await made(truth, first, b"f")
    hold(truth.links[0], batch := Gate(giving))
    await first.write(one, 0, b"old")
    await first.flush(one)
    await batch.reached.wait()
    return one, batch


def test_a_recall_that_crosses_such_a_batch_does_not_wait_for_a_cut_that_waits_for_it() -> None:
    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        one, batch = await being_given_back(truth, first)
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(first.setattr, one.ino, size=1))
                nursery.start_soon(second.getattr, one.ino)
                await trio.sleep(1)
                assert one.file.recalls and one.file.changing
                batch.opened.set()
        assert await contents(second, one.ino) == b"o"

    with_two_mounts(play)


def test_nor_does_it_take_a_later_page_into_the_journal() -> None:
    """Who is shown the file after the batch would not be waited for."""

    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        one, batch = await being_given_back(truth, first)
        hold(truth.links[0], page := Gate(submits(api.Commit)))
        await first.write(one, 0, b"new page", paged=True)
        truth.nursery.start_soon(second.getattr, one.ino)
        await trio.sleep(1)
        assert one.file.recalls
        batch.opened.set()
        await trio.sleep(1)
        assert await contents(second, one.ino) == b"old"
        second.caches(kernel := Counting())
        page.opened.set()
        await first.flush(one)
        assert kernel.forgot, "others are still shown what was there before"
        assert await contents(second, one.ino) == b"new page"

    with_two_mounts(play)
