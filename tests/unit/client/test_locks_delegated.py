"""Shared locks that several mounts grant by themselves, against the truth of ``test_locks_alone``."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Any
from unittest import mock

import pytest
import trio
from hypothesis import example, given
from hypothesis import strategies as st

from fusefs.client import delegating
from fusefs.client.handing import Handing
from fusefs.client.handles import Handle
from fusefs.client.learning import heard
from fusefs.client.leases import OWN_MARGIN_S
from fusefs.client.locking import END, Locking
from fusefs.client.lockowners import RANGES_MAX, Owner
from fusefs.client.locktables import LockTables
from fusefs.client.volume import Volume
from metadata import api, grace
from metadata.leases import LeaseTable
from metadata.lockset import Held, covers
from metadata.server import service
from metadata.state.machine import Machine
from node.wire.errors import Code, FsError
from node.wire.limits import LOCAL_LOCKS_MAX, SESSION_EXPIRY_S
from node.wire.types import ROOT_INO
from tests.harness import LONG
from tests.noticing import search
from tests.seeded import play_schedules, run_seeded
from tests.sim.beliefs import watched

from . import test_locks_alone
from .test_changing_shared import listed, served
from .test_giving_back import hold, lose, never
from .test_locks_alone import Locks, Program, byte, flock, one_file, scene
from .test_patience import DATA, chunk_servers
from .test_recalls import look_after
from .test_slow_leader import slow_down
from .world import Gate, submits

SCHEDULES = 600 if LONG else 6
TROUBLES: list[dict[str, Any]] = [{}, {"elections": 3, "loss": 0.1}, {}, {"cuts": 2}, {}, {"cuts": 2, "elections": 1}]


class Reader(Program):
    """Takes shared locks mostly, and seldom keeps them."""

    EXCLUSIVE = 0.06

    def acts(self) -> list[Callable[[int], Awaitable[object]]]:
        return [*[self.query] * 12, self.unlock, self.count, self.ask, self.close, self.chmod]

    async def chmod(self, ino: int) -> None:
        await self.volume.setattr(ino, mode=self.rng.choice((0o600, 0o644)))

    async def query(self, ino: int) -> None:
        await self.lock(ino)
        await trio.sleep(self.rng.expovariate(self.rng.choice((2.0, 50.0))))
        if self.rng.random() < 0.8:
            await self.rng.choice((self.close, self.close, self.unlock))(ino)


async def play(seed: int, **options: Any) -> Counter[str]:
    """A schedule in which mounts ask for delegations at each turn."""
    with mock.patch.multiple(delegating, ROW_MIN=1, ROW_DENIED=1, ROW_MAX=2, SWEEP=2):
        return await test_locks_alone.play(seed, program=Reader, **options)


def run(seed: int) -> Counter[str]:
    """Every other one with elections, lost answers or mounts that are cut off."""
    return run_seeded(seed, lambda: play(seed, **TROUBLES[seed % len(TROUBLES)]))


def run_watched(seed: int) -> Counter[str]:
    with watched():
        return run(seed)


@pytest.mark.timeout(3600)
def test_no_two_hold_what_excludes_each_other() -> None:
    assert play_schedules("readers", SCHEDULES, run_watched)["delegated"]


take = LockTables.take

WEAKENINGS: dict[str, tuple[object, str, object]] = {
    "recall before an exclusive lock": (LeaseTable, "exclude", lambda *_: []),
    "recall before a probe": (service, "probed", lambda *_: []),
    "none beside an exclusive lock": (Machine, "sharable", lambda *_: True),
    "hand over for our own exclusive lock": (Locking, "_undelegate", lambda *_: None),
    "none beside our own exclusive lock": (Owner, "excludes", False),
    "unlock at the service too": (Owner, "meets", lambda *_: False),
    "wait for what is handed over": (Handing, "arrived", mock.AsyncMock()),
    "add to what the service has": (LockTables, "take", lambda self, ino: api.PutLocks(ino, take(self, ino).locks)),
}


@pytest.mark.parametrize("without", WEAKENINGS)
def test_each_ingredient_is_needed(without: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*WEAKENINGS[without])  # type: ignore[call-overload]
    search(run, 1000, (AssertionError, FsError))


# --- scenes ---------------------------------------------------------------------------------------------------------


async def query(volume: Volume, handle: Handle, owner: int = 1) -> None:
    """The locks of SQLite's."""
    for low, high in ((0, 0), (2, 9)):
        await volume.locking.lock(handle, owner, flock=False, low=low, high=high, exclusive=False, pid=7, wait=None)
    for low, high in ((0, 0), (0, END)):
        await volume.locking.unlock(handle, owner, flock=False, low=low, high=high)


async def leased_to_both(truth: Locks, first: Volume, second: Volume) -> tuple[Handle, Handle]:
    truth.leasing.table._cool_s = 1000.0
    one, two = await one_file(first, second)
    await second.getattr(two.ino)
    await first.getattr(one.ino)
    return one, two


async def readers(truth: Locks, first: Volume, second: Volume) -> tuple[Handle, Handle]:
    """Both have been delegated the shared locks of one file."""
    one, two = await leased_to_both(truth, first, second)
    for _ in range(delegating.USED):
        await query(first, one)
        await query(second, two)
    assert first.locking._delegating.stands(one.ino) and second.locking._delegating.stands(one.ino)
    return one, two


def before_adoption(truth: Locks, meanwhile: Callable[[], Awaitable[None]]) -> AbstractContextManager[Any]:
    """Within this, something happens between the service's answer with a table and the first mount's look at it."""
    call = truth.links[0].call

    async def held_back(request: Any, *data: Any, **how: Any) -> Any:
        reply = await call(request, *data, **how)
        if any(getattr(asked, "table", False) for asked in getattr(request, "queries", ())):
            await meanwhile()
        return reply

    return mock.patch.object(truth.links[0], "call", held_back)


def calls(*volumes: Volume) -> int:
    return sum(volume._session.statistics()["leader"]["calls"] for volume in volumes)


def test_mounts_that_only_read_ask_nobody_until_one_writes_and_soon_after(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await readers(truth, first, second)
        for _ in range(3):
            before = calls(first, second)
            for _ in range(20):
                await query(first, one)
                await query(second, two)
            assert calls(first, second) == before
            await byte(first, one, 5, False)
            with pytest.raises(FsError, match="LOCKED"):
                await byte(second, two, 5, True)
            await first.locking.unlock(one, 1, flock=False, low=0, high=END)
            await byte(second, two, 5, True)
            with pytest.raises(FsError, match="LOCKED"):
                await byte(first, one, 5, False)
            await second.locking.unlock(two, 1, flock=False, low=0, high=END)
            await second.getattr(two.ino)
            for _ in range(delegating.ROW_DENIED):
                await query(first, one)
                await query(second, two)

    scene(play)


def test_programs_whose_locks_overlap_in_time_get_there_too(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await leased_to_both(truth, first, second)
        await byte(second, two, 0, False)  # held for good, at the service, as is this one
        await byte(first, one, 0, False)

        async def work(owner: int) -> None:
            for _ in range(50):
                await query(first, one, owner)
                await trio.sleep(0.001)

        applied = truth.world.machine.applied
        async with trio.open_nursery() as nursery:
            for owner in range(2, 8):
                nursery.start_soon(work, owner)
        assert truth.world.machine.applied - applied < 100  # of 1,200

    scene(play)


def test_who_probes_all_the_time_costs_a_reader_his_cache_ever_less_often(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await readers(truth, first, second)
        before = first._session.leases.recalls
        for _ in range(300):
            await second.locking.get(two, 1, flock=False, low=0, high=END, exclusive=True)
            await query(first, one)
        assert first._session.leases.recalls - before < 12

    scene(play)


def test_a_lock_that_is_taken_once_outlasts_a_silence(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await leased_to_both(truth, first, second)
        await byte(first, one, 0, False)
        truth.links[0].connected = False
        with pytest.raises(FsError, match="LOCKED"):
            await byte(second, two, 0, True)

    scene(play)


@pytest.mark.parametrize("wanted", [False, True])
def test_a_silent_mount_loses_its_locks_only_to_who_wants_them(wanted: bool, quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await readers(truth, first, second)
        await byte(first, one, 5, False)
        truth.links[0].connected = False
        await trio.sleep(SESSION_EXPIRY_S / 3)
        if wanted:
            await byte(second, two, 5, True)
        truth.links[0].connected = True
        await trio.sleep(SESSION_EXPIRY_S / 6)
        if wanted:
            with pytest.raises(FsError) as caught:
                await first.read(one, 0, 5)
            assert caught.value.code is Code.IO
        else:
            with pytest.raises(FsError, match="LOCKED"):
                await byte(second, two, 5, True)
            assert bytes(await first.read(one, 0, 5)) == b"first"

    scene(play)


def queue_claims(truth: Locks, call: Any, inos: object, session: int, then: Callable[[Any], None]) -> bool:
    """In place of ``Leasing.queues``: each waits a moment for its time slice."""

    async def wait() -> None:
        await trio.sleep(0.01)
        then(call)

    if claims := getattr(call.request, "own", False):
        truth.nursery.start_soon(wait)
    return claims


@pytest.mark.parametrize(("away_s", "turn"), [(7.0, ""), (15.0, ""), (7.0, "has"), (0.5, "awaits")])
def test_nor_to_who_has_only_asked_for_the_file_ahead(away_s: float, turn: str, quick_line: None) -> None:
    """Its leases end while the claim waits for the roll call, or have ended before. In a time slice there is none; but
    there is where the claim has waited for its turn, and nobody waits behind it."""

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        truth.nursery.start_soon(look_after, truth)
        others = [(await second.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)).ino for name in (b"a", b"b", b"c")]
        one, two = await readers(truth, first, second)
        await byte(first, one, 5, False)
        for volume in (first, second):
            await listed(volume)
        if turn == "awaits":  # the first change would wait until its leases have ended
            await second.setattr(others.pop(0), mode=0o600)
        truth.links[0].connected = False
        await trio.sleep(away_s)
        seen = served(truth)
        if turn == "awaits":
            truth.leasing.queues = partial(queue_claims, truth)
        with mock.patch.object(truth.leasing.table.slices, "in_slice", return_value=turn == "has"):
            for ino in others:
                await second.setattr(ino, mode=0o600)
        assert api.GetAttr(one.ino) in seen
        await trio.sleep(SESSION_EXPIRY_S / 4)
        truth.links[0].connected = True
        await trio.sleep(SESSION_EXPIRY_S / 6)
        assert not truth.ended
        with pytest.raises(FsError, match="LOCKED"):
            await byte(second, two, 5, True)
        assert bytes(await first.read(one, 0, 5)) == b"first"

    scene(play)


def test_more_locks_than_a_table_takes_are_all_held(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await readers(truth, first, second)
        places = range(0, 6 * LOCAL_LOCKS_MAX, 2)
        for at in places:
            await byte(first, one, at, False)
        for at in places[::7]:
            with pytest.raises(FsError, match="LOCKED"):
                await byte(second, two, at, True)

    scene(play)


def test_a_delegation_that_a_recall_has_overtaken_is_not_taken(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, _ = await leased_to_both(truth, first, second)
        leases, now_s, queries = first._session.leases, first._session.now_s, (api.GetAttr(one.ino),)
        reply = api.ReadReply(truth.world.machine.query(queries), leases.term, (one.ino,), delegated=(one.ino,))
        early = leases.ask(now_s())
        await second.setattr(one.ino, mode=0o600)
        await first.getattr(one.ino)
        for ticket, taken in ((early, False), (leases.ask(now_s()), True)):
            heard(leases, ticket, queries, reply, now_s(), owning=True)
            assert first.locking._delegating.stands(one.ino) is taken

    scene(play)


def test_none_is_granted_while_an_exclusive_lock_is_on_its_way_into_the_state(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await leased_to_both(truth, first, second)
        await byte(first, one, 0, False)  # or the other one would decide by itself

        async def delegated() -> bool:
            await first._session.read(api.GetAttr(one.ino), delegate=True)
            return first.locking._delegating.stands(one.ino)

        async with trio.open_nursery() as nursery:
            with mock.patch.object(truth.node, "propose") as held_up:
                nursery.start_soon(byte, second, two, 5, True)
                await trio.sleep(0.5)
                assert held_up.called and not await delegated()
            for call in held_up.call_args_list:
                truth.node.propose(*call.args)
        assert not await delegated()
        await byte(second, two, 5, None)
        assert await delegated()

    scene(play)


def test_who_unlocks_just_what_he_has_locked_is_known_to_hold_nothing(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await leased_to_both(truth, first, second)
        for at in range(100):
            await byte(first, one, at, False)
            await byte(first, one, at, None)
        assert first.locking.statistics()["delegated"] > 90
        for at, exclusive in ((1, True), (2, True), (2, None)):
            await byte(second, two, at, exclusive)
        await second.flush(two, 1)
        await byte(first, one, 1, True)  # the close has taken the rest

    scene(play)


def test_who_locks_one_file_after_the_other_asks_once_for_each(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        inos = [(await first.mknod(ROOT_INO, b"%d" % number, 0o100644, 0, 0, 0)).ino for number in range(100)]
        for volume, ino in product((second, first), inos):
            await volume.getattr(ino)
        applied = truth.world.machine.applied
        for _, ino, volume in product(range(3), inos, (first, second)):
            handle = await volume.open(ino, os.O_RDONLY)
            await volume.locking.lock(handle, 1, flock=True, low=0, high=END, exclusive=False, pid=7, wait=None)
            await volume.release(handle)
        assert truth.world.machine.applied - applied < 15 * delegating.SWEEP  # of 1,200

    scene(play)


@pytest.mark.parametrize("gives_up", [False, True])
def test_what_changes_at_the_service_beside_a_delegated_table_is_not_adopted(gives_up: bool, quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await leased_to_both(truth, first, second)
        await byte(first, one, 0, False)  # owner 1 is at the service
        for _ in range(delegating.USED):
            await query(first, one, 2)
        await first.locking.lock(one, 2, flock=False, low=9, high=9, exclusive=False, pid=7, wait=None)
        assert one.ino in first.locking._tables.delegated
        truth.leasing.table.cooling.clear()
        truth.leasing.table._cool_s = 0.0
        await trio.sleep(2)

        async def change() -> None:
            await (byte(first, one, 0, None) if gives_up else byte(first, one, 5, False))
            await first.locking.unlock(one, 2, flock=False, low=0, high=END)

        with before_adoption(truth, change):
            await first.locking.lock(one, 3, flock=False, low=20, high=20, exclusive=True, pid=7, wait=None)
        if gives_up:
            await first.flush(one, 1)
            await byte(second, two, 0, True)
        else:
            with pytest.raises(FsError, match="LOCKED"):
                await byte(second, two, 5, True)

    scene(play)


@pytest.mark.parametrize("delegated", [False, True])
@pytest.mark.parametrize("harm", ["try waits", "stat waits"])
def test_a_shared_lock_does_not_wait_for_data_of_another_file(harm: str, delegated: bool, quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        truth.nursery.start_soon(look_after, truth)
        other, _ = await first.create(ROOT_INO, b"other", 0o644, os.O_RDWR, 0, 0)
        await first.fsync(other)
        one, two = await (readers if delegated else leased_to_both)(truth, first, second)
        await byte(first, one, 5, False)
        await first.getattr(other.ino)
        chunk_servers(truth, away=True)
        await first.write(other, 0, DATA * 20)
        await first.flush(other)
        await first.release(other)
        if harm == "stat waits":
            truth.elect()
            await trio.sleep(5)
            with trio.fail_after(20):
                await second._session.read(api.GetAttr(two.ino))
            return
        with trio.fail_after(20), pytest.raises(FsError, match="LOCKED"):
            await byte(second, two, 5, True)

    scene(play)


def test_a_file_is_not_given_back_before_its_delegated_locks_have_arrived(quick_line: None) -> None:
    """That would end the delegation without a recall."""

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, _ = await readers(truth, first, second)
        await byte(first, one, 5, False)
        first.locking.hand_over()
        assert first._closing.give([one.file]) == ()
        await trio.sleep(1)
        assert first._closing.give([one.file]) == (one.ino,)

    scene(play)


def test_a_probe_finds_the_delegated_locks_of_its_own_mount(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, _ = await leased_to_both(truth, first, second)
        await first._session.read(api.GetAttr(one.ino), delegate=True)
        await byte(first, one, 5, False)
        assert one.ino in first.locking._tables.delegated
        hold(truth.links[0], lambda request: trio.sleep(0.5 * submits(api.PutLocks)(request)))
        assert (await first.locking.get(one, 2, flock=False, low=0, high=END, exclusive=True)).taken

    scene(play)


def test_locks_on_their_way_do_not_hold_up_the_next_session(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await readers(truth, first, second)
        await byte(first, one, 5, False)
        truth.links[0].connected = False
        await byte(second, two, 5, True)
        assert first._session.handing.inos
        await byte(second, two, 5, None)
        truth.links[0].connected = True
        await trio.sleep(SESSION_EXPIRY_S / 6)
        await byte(first, await first.open(one.ino, os.O_RDWR), 5, True)
        assert not first._session.handing.inos and not first._session.leases.locking(one.ino)

    scene(play)


def test_who_holds_one_lock_for_good_is_not_disturbed_by_looks(quick_line: None) -> None:
    """As a reader of SQLite's WAL."""

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await leased_to_both(truth, first, second)
        await byte(second, two, 0, False)  # so the first one does not decide about all
        for exclusive in (True, False):
            await byte(first, one, 128, exclusive)
        applied = truth.world.machine.applied
        for _ in range(100):
            await byte(first, one, 123, False)
            await second._session.read(api.GetAttr(two.ino))
            await byte(first, one, 123, None)
        assert truth.world.machine.applied - applied < 20
        await byte(first, one, 123, False)
        await byte(first, one, 128, None)
        await byte(second, two, 128, True)
        with pytest.raises(FsError, match="LOCKED"):
            await byte(second, two, 123, True)

    scene(play)


def test_nothing_is_granted_here_that_an_unlock_in_doubt_might_take(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, _ = await leased_to_both(truth, first, second)
        await byte(first, one, 128, False)
        await first._session.read(api.GetAttr(one.ino), delegate=True)
        late = mock.patch.object(first._session, "submit", side_effect=FsError(Code.TIMEOUT, ""))
        with late, pytest.raises(FsError):
            await first.locking.unlock(one, 1, flock=False, low=0, high=END)
        for owner, here in ((1, False), (2, True)):
            assert first.locking.at_once(one, owner, flock=False, low=5, high=5, exclusive=False, pid=7) is here

    scene(play)


@example([(0, 0, False), (2, 0, True), (2, 0, False)])
@example([(500, 0, True)])
@given(st.lists(st.tuples(st.integers(0, 300), st.integers(0, 3), st.booleans()), max_size=3 * RANGES_MAX))
def test_what_is_noted_of_an_owner_is_little_and_covers_all_he_has_sent(asked: list[tuple[int, int, bool]]) -> None:
    with mock.patch("trio.current_time"):
        owner = Owner()
    spread = [(400 + 2 * at, 0, False) for at in range(RANGES_MAX * (len(asked) % 2))]
    wants = [Held(False, 1, 1, low, low + more, exclusive, 7) for low, more, exclusive in (*spread, *asked)]
    for want in wants:
        owner.sends(want)
    assert all(covers(owner.there, want) and owner.meets(want) for want in wants) and len(owner.there) <= RANGES_MAX
    assert owner.excludes == any(want.exclusive for want in wants)


def test_an_unlock_that_another_has_overtaken_takes_no_later_lock(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await leased_to_both(truth, first, second)
        await byte(second, two, 0, False)
        await byte(first, one, 5, False)
        await first._session.read(api.GetAttr(one.ino), delegate=True)
        first._session._window.next()  # an older mutation is under way, so later ones shut nothing out
        call, late = first._session._leader.call, []

        async def lose_the_first(request: Any, *rest: Any) -> Any:
            if not late and isinstance(request, api.Submit):
                late.append(request)
                await trio.sleep(1)
                raise FsError(Code.TIMEOUT, "")
            return await call(request, *rest)

        async def unlock() -> None:
            with suppress(FsError):
                await byte(first, one, 5, None)

        with mock.patch.object(first._session._leader, "call", lose_the_first):
            async with trio.open_nursery() as nursery:
                for _ in range(2):
                    nursery.start_soon(unlock)
                    await trio.sleep(0.05)
        await byte(first, one, 5, False)
        for _ in range(2):
            with pytest.raises(FsError, match="LOCKED"):
                await byte(second, two, 5, True)
            await call(late[0], first._session.deadline())

    scene(play)


def test_an_owner_whose_last_close_crosses_an_adoption_is_forgotten(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await one_file(first, second)
        closed = await first.open(one.ino, os.O_RDWR)
        await first.getattr(one.ino)
        await flock(first, closed, 9)
        await second.getattr(two.ino)
        await trio.sleep(2)
        session = first._session

        async def close() -> None:
            truth.nursery.start_soon(first.release, closed)
            await trio.sleep(0.002)

        with before_adoption(truth, close):
            with mock.patch.object(session, "shut_out", lambda deadline: trio.sleep(0.02)):
                await byte(first, one, 1, True)
                await trio.sleep(1)
        await first.flush(one, 1)
        assert closed.closed and not session.holds_locks()

    scene(play)


def test_nothing_is_granted_by_a_delegation_that_is_about_to_end(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, _ = await readers(truth, first, second)
        await byte(first, one, 0, False)
        for left_s, here in ((2 * OWN_MARGIN_S, True), (OWN_MARGIN_S / 2, False)):
            first._session.leases.until_s = first._session.now_s() + left_s
            assert first.locking.at_once(one, 2, flock=False, low=5, high=5, exclusive=False, pid=7) is here

    scene(play)


def test_a_delegated_lock_stays_while_others_may_show_what_was_before(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, _ = await readers(truth, first, second)
        await byte(first, one, 5, False)
        one.file.late_writes += 1
        assert not first.locking.at_once(one, 1, flock=False, low=5, high=5, exclusive=None, pid=7)
        await first.locking.unlock(one, 1, flock=False, low=5, high=5)
        assert not one.file.unshown

    scene(play)


def test_a_recall_waits_for_locks_that_are_longer_on_their_way_than_a_request_may_be(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await readers(truth, first, second)
        await byte(first, one, 5, False)
        lose(truth.links[0], submits(api.PutLocks), never)
        for _ in range(2):
            with pytest.raises(FsError, match="TIMEOUT"):
                await byte(second, two, 5, True)
        lose(truth.links[0], never, never)
        with pytest.raises(FsError, match="LOCKED"):
            await byte(second, two, 5, True)

    scene(play)


async def adoptable(truth: Locks, first: Volume, second: Volume) -> tuple[Handle, Handle]:
    """The first mount has a lock at the service, and the file to itself again."""
    one, two = await one_file(first, second)
    await byte(first, one, 0, False)
    await second.getattr(two.ino)
    await trio.sleep(2)
    await first._session.read(api.GetAttr(one.ino), own=True)
    assert first.leased.alone(one.ino) and not first.locking.statistics()["files_here"]
    return one, two


def test_no_table_is_adopted_that_lacks_a_lock_which_was_on_its_way(quick_line: None) -> None:
    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await adoptable(truth, first, second)
        hold(truth.links[0], late := Gate(submits(api.Lock)))

        async def arrive() -> None:
            late.opened.set()
            await trio.sleep(0.1)

        with mock.patch.object(Locking, "_ask", mock.AsyncMock()):  # so it makes no attempt itself
            truth.nursery.start_soon(byte, first, one, 5, True)
            await late.reached.wait()
        with before_adoption(truth, arrive):
            await first.locking._adopting.attempt(one.ino)
        await arrive()
        first.locking.hand_over()
        with pytest.raises(FsError, match="LOCKED"):
            await byte(second, two, 5, True)

    scene(play)


@pytest.mark.parametrize("end", ["election", "recall", "second attempt"])
def test_nor_one_that_was_told_before_the_lease_ended(end: str, quick_line: None) -> None:
    """A "recall" comes while the attempt still waits for quiet. A "second attempt" begins under the next lease."""

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await adoptable(truth, first, second)
        attempt, asked = partial(first.locking._adopting.attempt, one.ino), trio.Event()

        async def meanwhile() -> None:
            if asked.is_set():
                return await trio.sleep(1)
            asked.set()
            if end == "election":
                truth.elect()
            await trio.sleep(5)
            await byte(second, two, 5, True)
            await trio.sleep(2)
            await first._session.read(api.GetAttr(one.ino), own=True)
            assert first.leased.alone(one.ino)
            if end == "second attempt":
                truth.nursery.start_soon(attempt)
                await trio.sleep(0.1)

        if end == "recall":
            truth.nursery.start_soon(second.getattr, one.ino)
        with before_adoption(truth, meanwhile):
            await attempt()
        if not asked.is_set():
            await meanwhile()
        with pytest.raises(FsError, match="LOCKED"):
            await byte(first, one, 5, True)

    scene(play)


@pytest.mark.parametrize("leader", ["behind", "slow", "full"])
def test_locks_are_not_lost_while_a_new_leader_keeps_them_waiting(leader: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its term cannot be named before they are in its log. A slow one answers the first try too late, and takes as long
    again for the second."""

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, _ = await readers(truth, first, second)
        await byte(first, one, 5, False)
        truth.nursery.start_soon(look_after, truth)
        apply_one, propose, until_s = truth.node.apply_one, truth.node.propose, trio.current_time() + 20.0

        async def late(term: int) -> None:
            await (trio.sleep(15.0) if leader == "slow" else trio.sleep_until(until_s))
            await apply_one(term)

        def refusing(data: bytes, done: Any) -> None:
            if trio.current_time() < until_s:
                raise FsError(Code.MEMBER_FULL)
            propose(data, done)

        monkeypatch.setattr(truth.node, *(("propose", refusing) if leader == "full" else ("apply_one", late)))
        if leader == "full":
            truth.leasing.fences(lambda session: truth.fence(session) if trio.current_time() >= until_s else None)
        truth.elect()
        await trio.sleep(45.0)
        table = truth.leasing.table
        assert not table.counts["fenced"] and not table.in_grace and first._session.holds_locks()

    scene(play)


def test_grace_ends_though_a_mount_never_waits_for_the_answer_to_its_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its timeout is shorter than the leader's disk takes, so it brings them again and again."""
    monkeypatch.setattr(grace, "GRACE_REPEATED_S", 10.0)

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, _ = await readers(truth, first, second)
        await byte(first, one, 5, False)
        truth.nursery.start_soon(look_after, truth)
        slow_down(truth, 2.5, monkeypatch)
        first._session._options = replace(first._session._options, request_timeout_s=2.0)
        truth.elect()
        await trio.sleep(30.0)
        assert not truth.leasing.table.in_grace and truth.leasing.table.counts["fenced"] == 1

    scene(play)
