"""Recalls that get lost, are heard twice, or cannot be acknowledged: nobody hangs for it."""

from __future__ import annotations

import os
from collections.abc import Collection
from unittest.mock import AsyncMock

import pytest
import trio

from fusefs.client.again import WATCHED_S
from fusefs.client.volume import Volume
from metadata import api
from metadata.debts import AGAIN_S_MAX, AGAIN_S_MIN
from metadata.leases import LeaseTable
from node.wire.errors import Code, FsError
from node.wire.limits import RECALLS_BITS
from node.wire.types import ROOT_INO

from .test_leases import Call, Reply, Truth, change_here, names_of, with_two_mounts
from .world import World, always, once

A, B = 1, 2
INO = 7


async def look_after(truth: Truth) -> None:
    """The leader's ticks."""
    while True:
        await trio.sleep(0.05)
        truth.leasing.look_after()


@pytest.mark.parametrize("lost", [1, 3])
def test_a_recall_that_was_lost_while_the_connection_stands_is_sent_again(lost: int) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"a")
        session = first._session.id
        truth.lose_recall = lambda: truth.recalls_lost < lost
        truth.nursery.start_soon(look_after, truth)
        begin = trio.current_time()
        assert b"a" in await names_of(second)
        waited_s = trio.current_time() - begin
        assert truth.recalls_lost == lost and AGAIN_S_MIN <= waited_s < AGAIN_S_MIN * 2**lost
        assert first._session.id == session, "nothing is taken from who never heard that he was asked"

    with_two_mounts(scene)


def test_a_late_word_that_a_change_has_arrived_does_not_count_for_the_next() -> None:
    table = LeaseTable(10.0, 0.5, 100)
    table.begin(1, (), 0.0)
    assert table.grant(A, (INO,), 0.0)
    for sequence in (1, 2):
        table.change((INO,), A, sequence)
    table.arrived(A, 1, (INO,))
    table.arrived(B, 2, (INO,))
    assert [(session, inos) for session, _, inos in table.demand((INO,), B)] == [(A, (INO,))]


def test_a_directory_is_not_watched_for_ever_after_somebody_has_looked_at_it() -> None:
    """Leases go by another clock than the event loop."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        session = first._session
        session._clock_s = session._awake_s = lambda: trio.current_time() - 1e5
        session.leases.drop_all()
        await change_here(first, b"a")
        assert b"a" in await names_of(second)
        assert session.leases.again.watched(ROOT_INO, session.now_s())
        await trio.sleep(2 * WATCHED_S)
        assert not session.leases.again.watched(ROOT_INO, session.now_s())

    with_two_mounts(scene)


def test_a_repeated_change_is_not_answered_before_others_have_forgotten_what_was_before() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 100.0
        _, attr = await first.create(ROOT_INO, b"a", 0o600, os.O_RDWR, 0, 0)
        await first.syncfs()
        for volume in (second, first):
            await volume.getattr(attr.ino)  # so nobody has it exclusively
        session = first._session
        changes = (api.SetAttr(attr.ino, mode=0o640),)
        number = session._window.newest + 1
        request = api.Submit(session.id, number, number, changes, fence=session._fence, lease=True, lease_term=1)
        truth.lose_recall = lambda: True
        calls = [Call(request, truth.links[0].peer) for _ in range(2)]
        for call in calls:
            truth.serve(call)
            await trio.sleep(1.0)
        assert truth.world.machine.query([api.GetAttr(attr.ino)])[0].attr.mode & 0o777 == 0o640
        assert not any(call.done.is_set() for call in calls)
        truth.lose_recall = lambda: False
        truth.nursery.start_soon(look_after, truth)
        with trio.fail_after(2 * AGAIN_S_MAX):
            for call in calls:
                await call.done.wait()
        assert (await second.getattr(attr.ino)).mode & 0o777 == 0o640

    with_two_mounts(scene)


def test_the_leader_keeps_no_request_that_its_mount_has_given_up() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"a")
        truth.lose_recall = lambda: True
        request = api.Read(second._session.id, (api.GetAttr(ROOT_INO),))
        old, new = calls = [Call(request, truth.links[1].peer) for _ in range(2)]
        for call in calls:
            truth.serve(call)
        old.expired = True
        truth.leasing.look_after()
        assert old.error and old.error.code is Code.TIMEOUT and not new.answered
        assert truth.leasing.statistics()["parked"] == 1
        truth.lose_recall = lambda: False
        truth.nursery.start_soon(look_after, truth)
        with trio.fail_after(2 * AGAIN_S_MAX):
            await new.done.wait()
        assert new.error is None

    with_two_mounts(scene)


def test_the_leader_keeps_no_connection_for_a_session_that_there_is_not() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.serve(Call(api.RenewSession(1000), b"9"))
        assert set(truth.leasing._peers) <= {first._session.id, second._session.id}

    with_two_mounts(scene)


class Kernel:
    """One that takes its time to forget."""

    def __init__(self) -> None:
        self.asked = 0
        self.forgotten = trio.Event()

    async def forget(self, inos: Collection[int]) -> None:
        self.asked += 1
        await self.forgotten.wait()

    async def forget_all(self) -> None:
        await trio.lowlevel.checkpoint()

    def yields(self, ino: int) -> bool:
        return False

    def expire(self, inos: Collection[int], names: Collection[tuple[int, bytes]] = ()) -> bool:
        return False


class Slow(Kernel):
    """One that takes a second each time."""

    at_work = 0

    async def forget(self, inos: Collection[int]) -> None:
        await self.forget_all()

    async def forget_all(self) -> None:
        self.at_work += 1
        await trio.sleep(1.0)
        self.at_work -= 1


def test_nothing_stays_in_a_file_whose_commit_waits_for_a_recall() -> None:
    """That commit goes past the journal, and so behind it; which would wait for the file's task."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, attr = await first.create(ROOT_INO, b"a", 0o644, os.O_RDWR, 0, 0)
        await first.syncfs()
        recalls = first._session.recalls
        served = recalls._begin()
        recalls._running[served].forgotten.set()
        with first._session.journal.suspended():  # as while what is recalled is brought; then it is acknowledged
            await first.write(handle, 0, b"one", paged=True)
            await trio.sleep(1.0)
        assert first.leased.alone(attr.ino) and handle.file.committing
        await first.write(handle, 3, b"two", paged=True)
        assert not handle.file.exclusive
        recalls._end(served)
        await first.fsync(handle)
        assert bytes(await second.read(await second.open(attr.ino, os.O_RDONLY), 0, 9)) == b"onetwo"

    with_two_mounts(scene)


def test_who_writes_does_not_wait_for_a_recall_that_waits_for_his_page() -> None:
    """A write takes the capabilities of a program's file, and whether it has any only the service may know."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 100.0  # so nobody has it exclusively
        one, attr = await first.create(ROOT_INO, b"a", 0o755, os.O_RDWR, 0, 0)
        await first.fsync(one)
        two = await second.open(attr.ino, os.O_RDWR)
        for volume, handle in ((second, two), (first, one)):
            await volume.read(handle, 0, 1)
        kernel = first._session.recalls.kernel = Kernel()
        truth.nursery.start_soon(second.write, two, 0, b"b")
        await trio.sleep(0.5)
        assert kernel.asked
        with trio.fail_after(1.0):
            await first.strip(one, 0, bool)
        kernel.forgotten.set()

    with_two_mounts(scene)


async def test_a_recall_that_is_heard_twice_is_served_once() -> None:
    world = World()
    acknowledged: list[object] = []

    def hear(request: object) -> None:
        if isinstance(request, api.Recalled):
            acknowledged.append(request)
            raise FsError(Code.UNREACHABLE, "and nobody knows")

    world.member.before.append(hear)
    async with world.mount() as volume:
        kernel = Kernel()
        volume.caches(kernel)
        recall = api.Recall(volume._session.id, 5, (INO,))
        for _ in range(3):
            volume.pushed(1, recall)
            await trio.testing.wait_all_tasks_blocked()
        assert kernel.asked == 1 and not acknowledged
        kernel.forgotten.set()
        await trio.testing.wait_all_tasks_blocked()
        assert acknowledged == [api.Recalled(volume._session.id, 5)]
        volume.pushed(1, recall)  # the leader has not heard of it
        await trio.testing.wait_all_tasks_blocked()
        assert len(acknowledged) == 2


@pytest.mark.parametrize("changing", [False, True])
async def test_who_asks_waits_also_for_what_came_while_he_waited(changing: bool, autojump_clock: object) -> None:
    """A new term was named while the kernel still believed what the old leader had granted."""
    world = World()
    world.member.before.append(always(api.Recalled, Code.UNREACHABLE))
    async with world.mount() as volume:
        kernel = Slow()
        volume.caches(kernel)
        session = volume._session
        volume.pushed(1, api.Recall(session.id, 5, (INO,)))  # takes 1 s
        asked = session.recalls.quiet if changing else session.recalls.forgotten
        begin = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(asked, session.deadline())
            await trio.sleep(0.5)
            session.recalls._dropped()  # as when a new leader is heard of
        assert trio.current_time() - begin == pytest.approx(1.5) and not kernel.at_work


@pytest.mark.parametrize("asked", ["question", "change", "renewal"])
def test_recalls_of_other_files_that_overlap_for_ever_keep_nobody_from_asking(asked: str) -> None:
    """As of mapped files that another mount writes to: who reads them takes a new lease after each."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await first.getattr(ROOT_INO)
        session = first._session
        session.recalls.kernel = Slow()

        async def recall() -> None:
            for number in range(1000, 2000):
                first.pushed(1, api.Recall(session.id, session.leases.term << RECALLS_BITS | number, (number,)))
                await trio.sleep(0.6)

        truth.nursery.start_soon(recall)
        await trio.sleep(0.1)
        with trio.fail_after(3.0):
            if asked == "question":
                await session.read(api.Lookup(ROOT_INO, b"a"))
            elif asked == "change":
                await session.change(api.SetAttr(ROOT_INO, mode=0o700), api.AttrResult)
            else:
                await session.renew()

    with_two_mounts(scene)


@pytest.mark.parametrize("by_name", [False, True])
def test_nothing_newer_is_told_of_a_file_that_is_recalled_while_the_question_waits(by_name: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 100.0  # so nobody has it exclusively
        _, attr = await second.create(ROOT_INO, b"a", 0o600, os.O_RDWR, 0, 0)
        await second.syncfs()
        await first.getattr(attr.ino)
        session = first._session
        kernel = session.recalls.kernel = Slow()

        async def change() -> None:
            await trio.sleep(0.5)
            await second.setattr(attr.ino, mode=0o640)

        first.pushed(1, api.Recall(session.id, session.leases.term << RECALLS_BITS | 1000, (1000,)))
        truth.nursery.start_soon(change)
        found = await session.query(api.Lookup(ROOT_INO, b"a") if by_name else api.GetAttr(attr.ino), api.AttrResult)
        assert found.attr.mode == 0o100640 and not kernel.at_work

    with_two_mounts(scene)


async def test_who_asks_again_after_the_leases_ran_out_waits_until_nothing_is_shown(autojump_clock: object) -> None:
    """Nothing else may have noticed that they did: the machine was asleep. Leases that come with the answer would hold
    for what the kernel shows still."""
    world, kernel = World(alone=True), Slow()
    async with world.mount() as volume:
        volume.caches(kernel)
        _, attr = await volume.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
        await volume.syncfs()
        await trio.sleep(0.01)
        leases = volume._session.leases

        def sleep(request: object) -> None:
            if isinstance(request, api.Read):
                at_work.append(kernel.at_work)
                if len(at_work) == 1:
                    leases.until_s = trio.current_time()
                    raise FsError(Code.FENCED, "meanwhile leases were broken", hint=1)

        at_work: list[int] = []
        world.member.before.append(sleep)
        begin = trio.current_time()
        await volume._session.read(api.GetXattr(attr.ino, b"user.a"))
        assert at_work == [0, 0] and trio.current_time() >= begin + 1.0


@pytest.mark.parametrize("how", ["run out", "broken"])
async def test_the_service_hears_nothing_more_until_what_has_ended_is_forgotten(
    how: str, autojump_clock: object
) -> None:
    """Each by itself: leases may be broken that have not run out by the clock here."""
    world, kernel = World(alone=True), Slow()
    async with world.mount() as volume:
        await volume.getattr(ROOT_INO)
        await trio.sleep(0.01)  # no renewal is on its way
        volume.caches(kernel)
        session, begin = volume._session, trio.current_time()
        assert session.leases.held(session.now_s())
        if how == "run out":
            session.leases.until_s = session.now_s()
        else:
            assert session._refence(session.id, FsError(Code.FENCED, "meanwhile", hint=session._fence + 1))
            session._fence -= 1  # this service knows of none
        heard: list[float] = []
        world.member.before.append(lambda request: heard.append(trio.current_time()))
        await session.renew()
        assert heard[0] >= begin + 1.0


async def test_an_answer_that_was_recorded_ends_no_doubt(autojump_clock: object) -> None:
    """When it was executed the change before it had not been given up, so that is not shut out."""
    world = World(alone=True)
    async with world.mount() as volume:
        session = volume._session
        world.member.before.append(once(api.Submit, Code.IO))
        world.member.after.append(once(api.Submit, Code.IO))
        ops = api.SetAttr(ROOT_INO, mode=0o700), api.AllocateInos(1)
        lost, executed = [await session.begin(op, deadline=session.deadline()) for op in ops]
        for mutation in (lost, executed):
            with pytest.raises(FsError):
                await session.finish(mutation, session.deadline())
        session.abandon(lost)
        await session.finish(executed, session.deadline())
        assert ROOT_INO in session.leases.changing


async def test_the_kernel_forgets_what_a_change_that_is_given_up_is_about(autojump_clock: object) -> None:
    """It may have been made, and nobody recalls that from us."""
    world, kernel = World(alone=True), Kernel()
    async with world.mount() as volume:
        volume.caches(kernel)
        kernel.forgotten.set()
        world.member.after.append(once(api.Submit, Code.IO))
        with pytest.raises(FsError):
            await volume._session.submit(api.SetAttr(ROOT_INO, mode=0o700))
        await trio.sleep(0.01)
        assert kernel.asked == 1


def test_a_leader_that_does_not_hear_an_acknowledgement_holds_nothing_up() -> None:
    """It may have been stopped or cut off meanwhile, and another one leads."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"a")
        call = truth.links[0].call

        async def deaf(request: object, data: object = (), *, timeout_s: float) -> Reply:
            if isinstance(request, api.Recalled):
                await trio.sleep(timeout_s)
                raise FsError(Code.TIMEOUT, "no answer")
            return await call(request, timeout_s=timeout_s)

        truth.links[0].call = deaf
        truth.nursery.start_soon(look_after, truth)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(names_of, second)
            await trio.sleep(1.0)
            begin = trio.current_time()
            await first.getattr(ROOT_INO)
            assert trio.current_time() - begin < 3.0
            truth.links[0].call = call

    with_two_mounts(scene)


async def test_a_recall_of_a_member_that_was_removed_meanwhile_is_no_matter() -> None:
    world = World()
    async with world.mount() as volume:
        kernel = Kernel()
        volume.caches(kernel)
        kernel.forgotten.set()
        volume.pushed(9, api.Recall(volume._session.id, 5, (INO,)))
        await trio.testing.wait_all_tasks_blocked()
        assert (await volume.getattr(ROOT_INO)).ino == ROOT_INO


# --- the table ------------------------------------------------------------------------------------------------------


@pytest.fixture
def table() -> LeaseTable:
    made = LeaseTable(10.0, 0.5, 100)
    made.begin(1, [], 0.0)
    made.grant(A, [INO], 0.0)
    return made


def test_pauses_grow_until_the_acknowledgement(table: LeaseTable) -> None:
    (recall,) = table.change((INO,), B, 1)
    sent = []
    for tenths in range(600):
        table.prolong(A, tenths / 10)
        if table.unanswered(tenths / 10):
            sent.append(tenths / 10)
    gaps = [later - earlier for earlier, later in zip([0.0, *sent], sent)]
    assert gaps[:3] == pytest.approx([AGAIN_S_MIN, 2 * AGAIN_S_MIN, 4 * AGAIN_S_MIN])
    assert set(gaps[4:]) == {AGAIN_S_MAX}
    table.debts.acknowledge(A, recall[1])
    assert not table.unanswered(1000.0)


def test_an_answer_that_others_have_overtaken_is_recalled_though_it_shows_nothing_old(table: LeaseTable) -> None:
    """Who has said that he shows no old view is not asked by who looks, but his answer is old after another change."""
    assert not table.change((INO,), A, 1, settled=(INO,))
    assert not table.demand((INO,), B)
    assert not table.change((INO,), A, 2, settled=(INO,)) and not table.demand((INO,), B)
    (recall,) = table.change((INO,), B, 1)
    assert recall[0] == A
    table.debts.acknowledge(A, recall[1])
    assert not table.change((INO,), A, 3)
    assert not table.change((INO,), A, 4, settled=(INO,))
    assert [one[0] for one in table.demand((INO,), B)] == [A], "of the change before it he may show an old view"


def test_whose_leases_have_ended_is_not_asked_any_more(table: LeaseTable) -> None:
    assert table.own(A, [INO], 0.0) == ()
    assert table.seize([INO], B, 0.0) and not table.unanswered(0.0)
    table.lapse(11.0)
    assert table.unfenced() == [A] and not table.unanswered(11.0)


def test_no_two_recalls_of_different_leaders_have_one_number(table: LeaseTable) -> None:
    numbers = set()
    for term in (1, 2, 5):
        table.end()
        table.begin(term, [], 0.0)
        for _ in range(10):
            numbers.add(table.recall(A, (INO,))[1])
    assert len(numbers) == 30
    other = LeaseTable(10.0, 0.5, 100)  # a leader that has just been started
    other.begin(6, [], 0.0)
    assert other.recall(A, (INO,))[1] not in numbers


def test_an_answer_that_has_waited_grants_no_lease_on_what_was_changed_meanwhile() -> None:
    """Nobody has a lease on a directory that is changed in turns, so nobody hears of the next change. That may be over
    when the answer is sent."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        table = truth.leasing.table
        table._cool_s = 1000.0
        own = await first.mknod(ROOT_INO, b"own", 0o100644, 0, 0, 0)
        await second.mknod(ROOT_INO, b"other", 0o100644, 0, 0, 0)
        await trio.sleep(1.0)
        await second.getattr(ROOT_INO)
        assert first.leased.directory(own.ino)[0] and not first.leased.directory(ROOT_INO)[0]
        assert second.leased.directory(ROOT_INO)[0]
        table._turns._contended[ROOT_INO] = trio.current_time() + 1000.0
        truth.lose_recall = lambda: True  # what the first one does has to wait for the second
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.mknod, ROOT_INO, b"a", 0o100644, 0, 0, 0)
            await trio.sleep(0.5)
            nursery.start_soon(second.mknod, ROOT_INO, b"b", 0o100644, 0, 0, 0)
            await trio.sleep(0.5)
            assert len(truth.names_now()) == 4
            table._turns.clear()
            truth.lose_recall = lambda: False
        assert (await first.getattr(ROOT_INO)).size == 4

    with_two_mounts(scene)


def test_who_gives_up_a_removal_hears_of_a_file_that_he_did_not_know_it_to_be_about() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        attr = await first.mknod(ROOT_INO, b"a", 0o100644, 0, 0, 0)
        await first.link(attr.ino, ROOT_INO, b"b")
        assert (await second.lookup(ROOT_INO, b"a")).nlink == 2
        async with trio.open_nursery() as nursery:
            nursery.start_soon(second.unlink, ROOT_INO, b"b")
            while b"b" in truth.names_now():
                await trio.sleep(0.0001)
            nursery.cancel_scope.cancel()
        await trio.sleep(1.0)
        assert (await second.getattr(attr.ino)).nlink == 1

    with_two_mounts(scene)


async def test_a_write_does_not_wait_for_the_pages_of_another_file(autojump_clock: object) -> None:
    """The kernel may need its place to hand them over."""
    async with World().mount(write_through=True) as volume:
        one, other = [(await volume.create(ROOT_INO, name, 0o644, os.O_RDWR, 0, 0))[0] for name in (b"a", b"b")]
        recalls = volume._session.recalls
        number = recalls._begin((other.ino,))
        with trio.fail_after(1):
            await volume.write(one, 0, b"x")
        with pytest.raises(FsError, match="TIMEOUT"):
            await recalls.quiet(trio.current_time() + 1, other.ino)
        recalls._end(number)


@pytest.mark.parametrize("recall_first", [True, False])
async def test_but_it_names_no_new_term_before_those_are_gone(recall_first: bool, autojump_clock: object) -> None:
    async with World().mount() as volume:
        recalls = volume._session.recalls
        recalls.kernel = AsyncMock()
        if recall_first:
            number = recalls._begin((INO,))
        recalls._dropped()
        if not recall_first:
            number = recalls._begin((INO,))
        with pytest.raises(FsError, match="TIMEOUT"):
            await recalls.quiet(trio.current_time() + 1, INO + 1)
        recalls._end(number)
        await recalls.quiet(trio.current_time() + 1, INO + 1)
        recalls.kernel = None


@pytest.mark.parametrize("case", ["not empty", "repeated exchange"])
def test_an_answer_that_changes_nothing_waits_for_recalls_of_what_its_names_mean(case: str) -> None:
    """Or a mount that has not acknowledged yet shows afterwards what was before."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        def ask(request: object) -> Call:
            truth.serve(call := Call(request, b"0"))
            return call

        opened = [truth.world.serve(api.OpenSession(bytes([n]) * 16, "h", "/m", "1")).session for n in (7, 8, 9)]
        changer, holder, other = opened
        truth.lose_recall = lambda: True
        made = ask(api.Submit(changer, 1, 1, tuple([api.Make(ROOT_INO, n, 0o40755, 0, 0) for n in (b"a", b"b")])))
        await made.done.wait()
        held = made.body.results[1].attr.ino
        for session in (holder, changer):  # two, so that it is nobody's alone
            truth.leasing.hear(Call(None, b"0"), session, 0)
            assert truth.leasing.table.grant(session, (held,), trio.current_time())
        if case == "not empty":
            change = api.Submit(changer, 2, 2, (api.Make(held, b"x", 0o100644, 0, 0),))
            request = api.Submit(other, 1, 1, (api.Remove(ROOT_INO, b"b", directory=True),))
        else:
            exchange = api.Rename(ROOT_INO, b"a", ROOT_INO, b"b", api.RENAME_EXCHANGE)
            request = change = api.Submit(changer, 2, 2, (exchange,))
        waiting = ask(change)
        await trio.sleep(1.0)
        asked = ask(request)
        await trio.sleep(1.0)
        assert not waiting.done.is_set() and not asked.done.is_set(), asked.body
        for session in (holder, changer):  # the latter may not have its answer yet
            for _, number, _ in truth.leasing.table.debts.outstanding(session):
                ask(api.Recalled(session, number))
        assert waiting.body and asked.body

    with_two_mounts(scene)
