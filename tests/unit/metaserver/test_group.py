"""Three members: leaders come and go, acknowledged operations stay, and are executed once."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trio

from metadata import api
from metadata.raft.core import Role
from metadata.raft.messages import Kind, Message
from metadata.server.peers import Wiped
from metadata.sharing.timeslices import CHANGES, STRETCH_MAX
from metadata.store.replay import Damaged
from node.wire.errors import Code, FsError
from node.wire.limits import (
    RAFT_ELECTION_TICKS, RAFT_PATIENCE_S_MAX, RAFT_TICK_S, SESSION_LEASE_S, STUCK_LEADER_S, UNAPPLIED_ENTRIES_MAX,
)
from tests.unit.metaserver.test_member import FaultyDisk
from tests.unit.metaserver.world import Session, World, make, world

ELECTION_S = RAFT_ELECTION_TICKS * RAFT_TICK_S  # the shortest time-out


def node_of(made: World, number: int) -> Any:
    node = made[number].node
    assert node is not None
    return node


async def caught_up(made: World, *numbers: int) -> None:
    """Wait until members have applied the same."""
    await made.until(lambda: len({node_of(made, number).machine.applied for number in numbers}) == 1)


async def test_members_agree(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        for number in range(20):
            await session.do(make(b"%d" % number))
        await caught_up(made, 1, 2, 3)
        assert len({node_of(made, number).machine.digest() for number in (1, 2, 3)}) == 1


async def test_the_leader_has_time_slices_and_ends_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("metadata.sharing.timeslices.QUIET_S", 600.0)
    async with world(tmp_path, 1) as made:
        sessions = [await Session.open(made) for _ in range(2)]
        for number in range(4 * CHANGES):  # each waits for the end of the other's, in the end
            await sessions[number % 2].do(make(b"%d" % number))
        assert made[1].statistics()["time_slices"] > 1


async def test_they_are_longer_where_its_log_is_slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("metadata.sharing.timeslices.ENTRY_S", 1e-9)
    async with world(tmp_path, 1) as made:
        session = await Session.open(made)
        for number in range(10):
            await session.do(make(b"%d" % number))
        assert made[1].statistics()["time_slice_stretch"] == STRETCH_MAX


async def test_an_entry_is_one_append_to_each_follower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also to the one whose answer the leader does not wait for: that it is committed comes with the next."""
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        await caught_up(made, 1, 2, 3)
        leader = await made.leader()
        late = node_of(made, leader % 3 + 1)
        heard: list[Message] = []
        with monkeypatch.context() as patch:
            patch.setattr(late, "step", heard.append)
            for number in (1, 2, 3):
                patch.setattr(node_of(made, number), "_tick", lambda: None)
            for number in range(10):
                await session.do(make(b"%d" % number))
        assert sum(message.kind == Kind.APPEND and not message.entries for message in heard) <= 1
        await caught_up(made, 1, 2, 3)  # though all of them were lost


async def test_a_follower_applies_what_has_collected_before_it_leads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        leader = await made.leader()
        heir = node_of(made, leader % 3 + 1)
        due = heir.ticker.due
        monkeypatch.setattr(heir.ticker, "due", lambda now_s: due(now_s) and False)  # it catches up at each tick too
        lags = []
        for number in range(2 * UNAPPLIED_ENTRIES_MAX + 5):
            await session.do(make(b"%d" % number))
            lags.append(heir.core.log.applying - heir.machine.applied)
        assert 1 < max(lags) < UNAPPLIED_ENTRIES_MAX
        node_of(made, leader).core.transfer_leader(heir.member)
        await made.until(lambda: heir.settled)
        for number in range(len(lags)):
            assert isinstance(await session.look(b"%d" % number), api.AttrResult)


async def test_a_follower_names_the_leader(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        leader = await made.leader()
        follower = leader % 3 + 1
        await made.until(lambda: node_of(made, follower).leader == leader)
        for request in (api.GetClusterMap(), api.OpenSession(b"n" * 16, "h", "m", "v"), api.Read(1, (api.GetAttr(1),))):
            with pytest.raises(FsError) as caught:
                await made.call(follower, request)
            assert caught.value.code is Code.NOT_LEADER and caught.value.hint == leader
        report: api.StatusReply = await made.call(follower, api.GetStatus())
        assert report.status.role == "follower" and report.status.leader == leader and report.volume is None


async def test_nothing_acknowledged_is_lost_when_leaders_die(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        done = 0
        for _ in range(3):
            for _ in range(5):
                await session.do(make(b"%d" % done))
                done += 1
            leader = await made.leader()
            await made.running[leader].crash()
            await session.do(make(b"%d" % done))
            done += 1
            await made.start(leader)
        for number in range(done):
            assert isinstance(await session.look(b"%d" % number), api.AttrResult)
        await caught_up(made, 1, 2, 3)
        assert len({node_of(made, number).machine.digest() for number in (1, 2, 3)}) == 1


async def test_a_request_repeated_at_the_next_leader_is_executed_once(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        request = session.request(make(b"a"))
        first = await made.ask(request)
        leader = await made.leader()
        await made.running[leader].crash()
        assert await made.ask(request) == first
        assert not first.results[0].existed


async def test_a_dead_leader_is_noticed_by_its_connection(tmp_path: Path) -> None:
    took_s = []
    async with world(tmp_path, 3) as made:
        for _ in range(5):  # a busy machine may hold up any one of them
            leader = await made.leader()
            others = tuple(number for number in (1, 2, 3) if number != leader)
            await made.until(lambda: all(node_of(made, n).leader == leader for n in others))  # noqa: B023
            await made.running[leader].crash()
            began_s = trio.current_time()
            await made.leader(*others)
            took_s.append(trio.current_time() - began_s)
            if took_s[-1] < ELECTION_S:
                return
            await made.start(leader)
            await caught_up(made, 1, 2, 3)
    raise AssertionError(f"it took an election time-out each time: {took_s}")


async def test_a_leader_that_hears_nobody_steps_down_and_answers_no_reads(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        await session.do(make(b"a"))
        old = await made.leader()
        made.transport.cut(f"ipc://p{old}")
        with pytest.raises(FsError) as caught:
            await session.look(b"a", old)
        assert caught.value.code is Code.NOT_LEADER
        others = tuple(number for number in (1, 2, 3) if number != old)
        await made.leader(*others)
        await session.do(make(b"b"))
        assert node_of(made, old).role is not Role.LEADER
        made.transport.heal(f"ipc://p{old}")
        await caught_up(made, 1, 2, 3)


async def test_stopping_hands_leadership_over(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        await session.do(make(b"a"))
        leader = await made.leader()
        await made.running[leader].stop()
        others = tuple(number for number in (1, 2, 3) if number != leader)
        assert any(node_of(made, number).role is Role.LEADER for number in others)
        assert isinstance(await session.look(b"a"), api.AttrResult)


async def test_a_wiped_member_does_not_come_back_under_its_id(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        await session.do(make(b"a"))
        victim = await made.leader()
        await made.running[victim].crash()
        shutil.rmtree(tmp_path / f"metadata-{victim}")
        with pytest.raises(ExceptionGroup) as caught:  # noqa: ASYNC401, one or two peers may be first
            await made.make(victim).run(trio.Event())
        assert caught.value.split(Wiped)[1] is None
        await session.do(make(b"b"))
        assert isinstance(await session.look(b"a"), api.AttrResult)


async def test_no_log_is_begun_before_every_member_was_met(tmp_path: Path) -> None:
    async with world(tmp_path, 3, start=False) as made:
        await made.start(1, 2)
        await trio.sleep(0.3)
        assert made[1].node is None and made[2].node is None
        report: api.StatusReply = await made.call(1, api.GetStatus())
        assert report.status.role == "candidate"
        with pytest.raises(FsError) as caught:
            await made.call(1, api.GetClusterMap())
        assert caught.value.code is Code.NOT_LEADER
        await made.start(3)
        await Session.open(made)


async def test_two_of_three_restarted_together_go_on(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        await session.do(make(b"a"))
        for number in (1, 2, 3):
            await made.running[number].crash()
        await made.start(1, 2)
        assert isinstance(await session.look(b"a"), api.AttrResult)
        await session.do(make(b"b"))


async def test_a_member_far_behind_gets_a_snapshot(tmp_path: Path) -> None:
    async with world(tmp_path, 3, trailing=10) as made:
        session = await Session.open(made)
        leader = await made.leader()
        slow = leader % 3 + 1
        await made.running[slow].crash()
        for number in range(100):
            await session.do(make(b"%d" % number))
        node = node_of(made, leader)
        await made.until(lambda: node.stable.store.first_index() > 60)
        await made.start(slow)
        await caught_up(made, 1, 2, 3)
        assert node_of(made, slow).stable.store.first_index() > 60
        assert len({node_of(made, number).machine.digest() for number in (1, 2, 3)}) == 1
        await made.running[slow].crash()
        await made.start(slow)
        await session.do(make(b"after"))
        await caught_up(made, 1, 2, 3)
        assert len({node_of(made, number).machine.digest() for number in (1, 2, 3)}) == 1


async def test_the_log_waits_for_who_loads_a_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a large one is of no use when it is there, and neither is the next."""
    loads, go_on = [], trio.Event()

    async def slowly(load: Callable[[Any], int], items: Any) -> int:
        loads.append(load)
        await go_on.wait()
        return load(items)

    monkeypatch.setattr("metadata.server.snapshots.in_thread", slowly)
    async with world(tmp_path, 3, trailing=10) as made:
        session, leader = await Session.open(made), await made.leader()
        slow, stable = leader % 3 + 1, node_of(made, leader).stable

        async def work(prefix: bytes) -> None:
            for number in range(50):
                await session.do(make(b"%s%d" % (prefix, number)))
            commits = stable.commits
            await made.until(lambda: stable.commits > commits)

        await made.running[slow].crash()
        await work(b"before")
        await made.start(slow)
        await made.until(lambda: bool(loads))
        await work(b"meanwhile")
        go_on.set()
        await caught_up(made, 1, 2, 3)
        await work(b"after")
        await made.until(lambda: stable.store.first_index() > 120)
        assert len(loads) == 1


async def test_a_member_whose_log_lost_entries_fetches_them_again(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        for number in range(30):
            await session.do(make(b"name-%d" % number))
        leader = await made.leader()
        victim = leader % 3 + 1
        await caught_up(made, 1, 2, 3)
        await made.running[victim].crash()
        segment = max((tmp_path / f"metadata-{victim}" / "log").glob("*.log"))
        content = bytearray(segment.read_bytes())
        content[content.index(b"name-7")] ^= 1
        segment.write_bytes(content)
        shutil.rmtree(tmp_path / f"metadata-{victim}" / "state")
        await made.start(victim)
        assert node_of(made, victim).stable.store.damage is not None
        await session.do(make(b"after"))
        await caught_up(made, 1, 2, 3)
        await made.until(lambda: not node_of(made, victim).stable.store.damaged)
        assert len({node_of(made, number).machine.digest() for number in (1, 2, 3)}) == 1
        peers = made[victim].peers
        with mock.patch.object(node_of(made, leader), "entries_lost") as told:
            peers.peers[leader].again.set()  # as with each new connection
            await peers._meeting.wait()
        assert not told.called, "it has them again"


async def test_reads_share_rounds(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        await session.do(make(b"a"))
        leader = await made.leader()
        node = node_of(made, leader)
        before = node.statistics()["read_rounds"]
        found = []

        async def read() -> None:
            found.append(await session.look(b"a", leader))

        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(read)
        assert len(found) == 200 and all(isinstance(result, api.AttrResult) for result in found)
        assert node.statistics()["read_rounds"] - before <= 20


async def test_questions_that_leases_cover_need_no_round(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        await session.do(make(b"a"))
        leader = await made.leader()
        node = node_of(made, leader)

        async def confirmed(query: api.Query, *, covered: bool = True) -> bool:
            rounds = node.statistics()["read_rounds"]
            reply = await made.call(leader, api.Read(session.ident, (query,), True, node.core.term, covered=covered))
            assert reply.confirmed == (node.statistics()["read_rounds"] > rounds)
            return reply.confirmed

        lookup = api.Lookup(1, b"a")
        assert not await confirmed(lookup) and await confirmed(lookup, covered=False)
        assert await confirmed(api.StatVolume()) and await confirmed(api.GetAttr(1 << 30))


async def test_a_leader_whose_log_is_illegible_ends(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """A follower asks for entries that the disk does not hold any more: somebody else has to lead."""
    with pytest.raises(ExceptionGroup) as ended:
        async with world(tmp_path, 3) as made:
            session = await Session.open(made)
            leader = await made.leader()
            late = leader % 3 + 1
            await made.running[late].crash()
            await session.do(make(b"a"))
            store = node_of(made, leader).stable.store
            store._batches.clear()
            for segment in Path(store.path).glob("*.log"):
                segment.write_bytes(bytes(segment.stat().st_size))
            await made.start(late)
            with trio.fail_after(30):
                await trio.sleep_forever()
    assert ended.group_contains(Damaged)
    assert "Envelope" not in caplog.text, "it went on, and asked its disk again with each message"


class TightDisk(FaultyDisk):
    """One that can be full but for the space that the log keeps back."""

    def __init__(self) -> None:
        super().__init__()
        self.tight = False

    def remove(self, path: str) -> None:
        super().remove(path)
        if self.tight and path.endswith("/reserve"):
            self.full = False

    def free_bytes(self, path: str) -> int:
        return 0 if self.tight else super().free_bytes(path)


@pytest.mark.parametrize("tight", [True, False])
async def test_a_full_disk_of_the_leader_keeps_nobody_from_writing(tmp_path: Path, tight: bool) -> None:
    """The others have room. With what the log keeps back it can hand over; without they notice that it is silent."""
    async with world(tmp_path, 3, start=False) as made:
        disks = {number: TightDisk() for number in (1, 2, 3)}
        made.disks.update(disks)
        await made.start(*disks)
        session = await Session.open(made)
        full = await made.leader()
        disks[full].full, disks[full].tight = True, tight

        async def written() -> bool:
            try:
                await session.do(make(b"%d" % session.sequence))
            except FsError as error:
                assert error.code in (Code.NO_SPACE, Code.MEMBER_FULL)
                await trio.sleep(0.05)
            return node_of(made, full).role is not Role.LEADER

        with trio.fail_after(60):
            while not await written():
                pass
        await made.until(lambda: node_of(made, full).leader not in (0, full))
        with pytest.raises(FsError) as caught:
            await made.call(full, session.request(make(b"there")))
        assert caught.value.code is Code.NOT_LEADER and caught.value.hint == await made.leader()
        session.sequence -= 1
        await session.do(make(b"elsewhere"))
        disks[full].full = disks[full].tight = False


async def test_a_leader_whose_heartbeats_arrive_but_not_its_entries_resigns(
    tmp_path: Path, autojump_clock: object
) -> None:
    """As where its line drops large packets without a word."""
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        stuck = await made.leader()
        hooks = node_of(made, stuck)._hooks
        send = hooks.send
        hooks.send = lambda messages: send([message for message in messages if not message.entries])
        with trio.fail_after(2 * STUCK_LEADER_S):
            await session.do(make(b"elsewhere"))
        assert await made.leader() != stuck


async def test_a_leader_of_five_resigns_although_its_entries_reach_one(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with world(tmp_path, 5) as made:
        session = await Session.open(made)
        stuck = await made.leader()
        near, node = stuck % 5 + 1, node_of(made, stuck)
        term, send = node.core.term, node._hooks.send
        node._hooks.send = lambda messages: send([one for one in messages if not one.entries or one.to == near])
        for number in range(int(STUCK_LEADER_S)):
            with suppress(FsError):
                await made.call(stuck, session.request(make(b"%d" % number)), 2.0)
        assert not node.leads(term)
        await Session.open(made)


def cut_off(made: World, senders: Iterable[int], to: int) -> None:
    """What these members send to that one is lost."""
    for hooks in [node_of(made, sender)._hooks for sender in senders]:
        hooks.send = partial(lambda send, messages: send([one for one in messages if one.to != to]), hooks.send)


async def keep_asking(made: World, numbers: Iterable[int], seconds: int) -> None:
    """As a mount does that finds no leader."""
    for _ in range(2 * seconds):
        for number in numbers:
            with suppress(FsError):
                await made.call(number, api.Read(0, (api.GetAttr(1),)))
        await trio.sleep(0.5)


async def test_who_reaches_both_ends_of_a_cut_leads_when_mounts_need_that(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with world(tmp_path, 3) as made:
        await Session.open(made)
        first = await made.leader()
        apart, between = {1, 2, 3} - {first}
        term = node_of(made, first).core.term
        cut_off(made, [first], apart)
        cut_off(made, [apart], first)
        await trio.sleep(15)
        assert node_of(made, first).leads(term), "nobody misses it"
        await keep_asking(made, [apart, between], 8)
        assert node_of(made, apart).leader == node_of(made, first).leader == between
        await keep_asking(made, [first, apart], 15)
        assert node_of(made, between).leads(term + 1)


async def test_a_dead_member_of_five_keeps_nobody_from_leading_across_a_cut(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with world(tmp_path, 5) as made:
        await Session.open(made)
        first = await made.leader()
        apart, dead, *between = {1, 2, 3, 4, 5} - {first}
        await made.running[dead].crash()
        cut_off(made, [first], apart)
        cut_off(made, [apart], first)
        await keep_asking(made, [apart, *between], 14)
        assert node_of(made, apart).leader == node_of(made, first).leader in between


async def test_who_has_no_room_does_not_ask_to_lead_across_a_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with world(tmp_path, 3) as made:
        await Session.open(made)
        first = await made.leader()
        apart, between = {1, 2, 3} - {first}
        term = node_of(made, first).core.term
        monkeypatch.setattr(type(node_of(made, between)), "full", property(lambda node: node.member == between))
        cut_off(made, [first], apart)
        cut_off(made, [apart], first)
        await keep_asking(made, [apart, between], 15)
        assert node_of(made, first).leads(term)


async def test_a_member_that_hears_nobody_moves_leadership_ever_more_seldom(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with world(tmp_path, 3) as made:
        await Session.open(made)
        first = await made.leader()
        deaf, other = {1, 2, 3} - {first}
        term = node_of(made, first).core.term
        cut_off(made, [first, other], deaf)
        await keep_asking(made, [first, other], 70)
        assert node_of(made, first).core.term <= term + 6


async def test_members_with_slow_disks_keep_a_leader_that_waits_for_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        leader = node_of(made, await made.leader())
        term = leader.core.term
        for number in (1, 2, 3):  # each sync seems to take half a second
            monkeypatch.setattr(node_of(made, number), "_append", _slowly(node_of(made, number)))
        for number in range(10):
            await session.do(make(b"%d" % number))
        with monkeypatch.context() as patch:
            patch.setattr(leader, "turn", lambda now_s: None)
            await trio.sleep(6 * ELECTION_S)
        await session.do(make(b"later"))
        assert {node_of(made, number).core.term for number in (1, 2, 3)} == {term}


def _slowly(node: Any) -> Callable[[Any], None]:
    append, clock = node._append, node._clock

    def slow(work: Any) -> None:
        times = iter([clock() - 0.5])
        node._clock = lambda: next(times, clock())
        append(work)
        node._clock = clock

    return slow


async def test_nobody_is_fenced_whose_renewal_waits_for_the_followers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """A patient leader outlasts a lease without a quorum."""
    async with world(tmp_path, 3) as made:
        holder, other = await Session.open(made), await Session.open(made)
        number = await made.leader()
        leader = node_of(made, number)
        term = leader.core.term
        await made.ask(api.Read(holder.ident, (api.GetAttr(1),), lease=True, lease_term=term, own=True))
        monkeypatch.setattr(leader, "_synced", lambda took_s: None)
        leader.core.patience, leader.core.election_elapsed = int(RAFT_PATIENCE_S_MAX / RAFT_TICK_S), 0
        await trio.sleep(2 * ELECTION_S)
        with monkeypatch.context() as stalled:
            for follower in {1, 2, 3} - {number}:
                stalled.setattr(node_of(made, follower)._hooks, "send", lambda messages: None)
            change = api.Submit(other.ident, 1, 1, (make(b"a"),), lease_term=term)
            for request in (change, api.RenewSession(holder.ident, lease_term=term)):
                with pytest.raises(FsError):
                    await made.call(number, request, 0.6 * SESSION_LEASE_S)
        await made.ask(api.RenewSession(holder.ident, lease_term=term))
        await trio.sleep(2 * ELECTION_S)
        assert leader.leads(term) and not leader.machine.session(holder.ident).fence
        await made.until(lambda: leader.machine.session(holder.ident).fence)  # it renews no more


async def test_patient_followers_do_not_hold_on_to_a_leader_that_has_stepped_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Its own disk is fast, so it has not waited for theirs."""
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        number = await made.leader()
        with monkeypatch.context() as stalled:
            for follower in [node_of(made, other) for other in {1, 2, 3} - {number}]:
                monkeypatch.setattr(follower, "_synced", lambda took_s: None)
                follower.core.patience = int(RAFT_PATIENCE_S_MAX / RAFT_TICK_S)
                stalled.setattr(follower._hooks, "send", lambda messages: None)
            await made.until(lambda: node_of(made, number).role is not Role.LEADER)
        with trio.fail_after(6 * ELECTION_S):
            await session.do(make(b"a"))


async def test_a_member_knows_its_leader_again_that_it_hears_just_as_its_disk_has_room(
    tmp_path: Path, autojump_clock: object
) -> None:
    """No Ready tells of that: for the core all is as it was at the last one."""
    async with world(tmp_path, 3, start=False) as made:
        disks = {number: FaultyDisk() for number in (1, 2, 3)}
        made.disks.update(disks)
        await made.start(*disks)
        session = await Session.open(made)
        leader = await made.leader()
        node, disk = node_of(made, leader % 3 + 1), disks[leader % 3 + 1]
        disk.full = True
        await session.do(make(b"a"))
        await made.until(lambda: node._stuck is not None)
        node.core.campaign()
        node.turn(trio.current_time())
        assert (node.role, node.leader) == (Role.PRECANDIDATE, 0)
        node.step(Message(Kind.HEARTBEAT, node.member, leader, node.core.term))
        disk.full = False
        node.turn(trio.current_time())
        assert (node.role, node.leader) == (Role.FOLLOWER, leader)
