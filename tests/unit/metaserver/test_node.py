"""The loop of one member, turned by hand: what it makes durable, applies and tells, and in which order."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from metadata.raft.core import RawNode, Role
from metadata.raft.membership import encode_change
from metadata.raft.messages import (
    ConfChange, ConfChangeItem, ConfChangeKind, ConfState, Entry, EntryKind, HardState, Kind, Message, SnapshotMeta,
)
from metadata.raft.state import Config
from metadata.server.alone import go_on_alone
from metadata.server.node import Hooks, Node
from metadata.server.stable import Stable
from metadata.server.trail import Trail
from metadata.state.machine import Machine
from metadata.store.disk import RealDisk
from metadata.store.engine_memory import MemoryEngine
from metadata.store.log import LogStore
from metadata.store.scan import segment_numbers
from node.wire.errors import Code, FsError
from node.wire.limits import APPLYING_S, LOG_DROP_SEGMENTS, RAFT_TICK_S, READING_S

CLUSTER = b"c" * 16
ADD = ConfChange((ConfChangeItem(ConfChangeKind.ADD_LEARNER, 4),))
PROMOTE = ConfChange((ConfChangeItem(ConfChangeKind.ADD_VOTER, 4),))
ADDED = Entry(3, 1, EntryKind.CONF, encode_change(ADD))
FIRST = (Entry(1, 1), Entry(2, 1))


class One:
    """Member 1, for which no time passes. ``sent``: what it has sent."""

    def __init__(self, path: Path, voters: tuple[int, ...] = (1, 2, 3), log: tuple[Entry, ...] = (), **config: Any):
        LogStore.create(RealDisk(), str(path), cluster_id=CLUSTER, conf=ConfState(voters))
        self.store = LogStore.open(RealDisk(), str(path), cluster_id=CLUSTER, sole_voter=False)
        self.stable = Stable(self.store, MemoryEngine())
        if log:
            self.stable.append(HardState(1), log, True)
        self.sent: list[Message] = []
        self.hooks = Hooks(self.sent.extend)
        core = RawNode(Config(1, async_storage=True, **config), self.store, lambda below: 0)
        self.node = Node(core, self.stable, Machine(self.stable.engine), self.hooks, clock=lambda: 0.0)

    def hear(self, kind: Kind, term: int = 1, **fields: Any) -> None:
        """A message of member 2."""
        self.node.step(Message(kind, 1, 2, term, **fields))
        self.node.turn(0.0)

    def last(self, kind: Kind) -> Message | None:
        return next((message for message in reversed(self.sent) if (message.kind, message.to) == (kind, 2)), None)

    def lead(self) -> None:
        self.node.core.campaign()
        self.node.turn(0.0)
        self.hear(Kind.PRE_VOTE_REPLY)
        self.hear(Kind.VOTE_REPLY)
        self.confirm()
        assert self.node.settled

    def slow(self) -> None:
        """From now on each entry takes all the time there is for applying."""
        self.node._clock = lambda: self.node.machine.applied * APPLYING_S

    def receive(self, sender: One) -> SnapshotMeta:
        """The bytes of another one's snapshot arrive."""
        sender.stable.commit()
        loaded = self.stable.engine.load(sender.stable.engine.range(b"\0", b"\xff" * 8))
        self.hooks.loaded = lambda meta: loaded
        with sender.stable.view() as (meta, _):
            return meta

    def confirm(self) -> None:
        """Member 2 has all entries."""
        self.node.turn(0.0)
        self.hear(Kind.APPEND_REPLY, index=self.store.last_index(), session=self.last(Kind.APPEND).session)


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., One]]:
    def one(name: str = "log", **options: Any) -> One:
        made = One(tmp_path / name, **options)
        stack.enter_context(closing(made.stable))
        return made

    with ExitStack() as stack:
        yield one


def test_who_has_lost_entries_votes_for_nobody_who_lacks_them(start: Callable[..., One]) -> None:
    one = start()
    one.store._lost = 1, 2
    one.hear(Kind.VOTE, 2, log_term=1, index=1)
    assert one.last(Kind.VOTE_REPLY) is None
    one.hear(Kind.VOTE, 2, log_term=1, index=2)
    assert not one.last(Kind.VOTE_REPLY).reject


def test_a_leader_serves_only_when_it_has_applied_what_earlier_ones_left(start: Callable[..., One]) -> None:
    one, led_at = start(voters=(1,), log=FIRST, max_apply_bytes=1), []
    one.hooks.lead = lambda: led_at.append(one.stable.applied)
    assert not one.node.readable_now
    one.node.core.campaign()
    one.node.turn(0.0)
    assert led_at == [3] and one.node.readable_now


def test_a_leader_whose_tick_is_overdue_leaves_reads_to_its_loop(start: Callable[..., One]) -> None:
    one = start()
    assert not one.node.has_time
    one.lead()
    assert one.node.has_time
    one.node._clock = lambda: one.node.ticker.next_s + READING_S
    assert not one.node.has_time


def test_entries_that_are_dear_to_apply_leave_time_for_ticks(start: Callable[..., One]) -> None:
    one, answered, read_at = start(), list[int](), list[int]()
    one.lead()
    node, first = one.node, one.stable.applied
    one.slow()
    for number in range(10):
        node.propose(b"", lambda outcome, error, number=number: answered.append(number))
    one.confirm()
    assert 0 < len(answered) < 5 and node._woken
    assert node.core.log.applied == one.stable.applied == first + len(answered), "the log may be compacted up to there"
    node.read(lambda error: read_at.append(len(answered)))
    node.turn(0.0)
    one.hear(Kind.HEARTBEAT_REPLY, context=one.last(Kind.HEARTBEAT).context, session=one.last(Kind.HEARTBEAT).session)
    assert not read_at
    while node._applying:
        node.turn(0.0)
    assert answered == list(range(10)) and read_at == [10] and not node.core.log.applying_bytes


def test_a_member_that_has_much_to_apply_is_elected_and_heard_without_a_pause(start: Callable[..., One]) -> None:
    one = start()
    one.slow()
    one.hear(Kind.APPEND, entries=tuple([Entry(index, 1) for index in range(1, 101)]), commit=100)
    one.node.core.campaign()
    one.node.turn(0.0)
    for kind in (Kind.PRE_VOTE_REPLY, Kind.VOTE_REPLY):
        one.hear(kind, 2, log_term=1, index=100)
    assert one.last(Kind.APPEND) and one.stable.applied < 20 and not one.node.settled


def test_who_waits_for_a_leader_that_steps_down_is_told_at_once(start: Callable[..., One]) -> None:
    one, errors = start(), []
    one.lead()
    one.node.propose(b"", lambda outcome, error: errors.append(error.code))
    one.hear(Kind.HEARTBEAT, 2)
    assert one.node.role is Role.FOLLOWER and errors == [Code.NOT_LEADER]


def test_entries_that_met_a_full_disk_are_confirmed_as_soon_as_there_is_room(start: Callable[..., One]) -> None:
    one = start()
    with mock.patch.object(one.store, "sync", side_effect=FsError(Code.NO_SPACE)):
        one.hear(Kind.APPEND, entries=FIRST)
        one.node.turn(0.0)
    assert not one.sent
    one.node.turn(0.0)
    assert one.last(Kind.APPEND_REPLY).index == 2


def test_a_follower_that_waits_for_room_collects_no_answers_to_heartbeats(start: Callable[..., One]) -> None:
    """The leader would look into its log for each, and those of a day are more than a message holds."""
    one = start()
    with mock.patch.object(one.store, "sync", side_effect=FsError(Code.NO_SPACE)):
        one.hear(Kind.APPEND, entries=FIRST)
        for _ in range(100):
            one.hear(Kind.HEARTBEAT)
    one.hear(Kind.HEARTBEAT)
    assert [message.kind for message in one.sent] == [Kind.APPEND_REPLY, Kind.HEARTBEAT_REPLY]


def test_a_sole_voter_that_waits_for_room_collects_no_heartbeats_for_its_learner(start: Callable[..., One]) -> None:
    one = start(voters=(1,))
    one.node.core.campaign()
    one.node.turn(0.0)
    one.node.propose_conf(ADD, lambda outcome, error: None)
    one.node.turn(0.0)
    with mock.patch.object(one.store, "sync", side_effect=FsError(Code.NO_SPACE)):
        one.node.propose(b"", lambda outcome, error: None)
        for tick in range(200):
            one.node.turn(tick * RAFT_TICK_S)
    one.node.turn(200 * RAFT_TICK_S)
    assert one.node.settled and sum(message.kind == Kind.HEARTBEAT for message in one.sent) <= 1


def test_a_follower_that_waits_for_room_collects_no_answers_to_those_who_seek_votes(start: Callable[..., One]) -> None:
    one = start()
    with mock.patch.object(one.store, "sync", side_effect=FsError(Code.NO_SPACE)):
        one.hear(Kind.APPEND, entries=FIRST)
        for _ in range(100):
            one.hear(Kind.PRE_VOTE, 2, log_term=1, index=2)
    one.node.turn(0.0)
    assert [message.kind for message in one.sent] == [Kind.APPEND_REPLY]


def test_a_follower_takes_a_change_of_members_at_once_and_for_good(start: Callable[..., One]) -> None:
    one, synced = start(), []
    one.hear(Kind.APPEND, entries=(*FIRST, ADDED))
    with mock.patch.object(one.store, "sync", lambda: synced.append(one.store.initial_state()[0].commit)):
        one.hear(Kind.HEARTBEAT, commit=3)
    assert one.stable.conf.learners == (4,) and synced == [3]


def test_a_leader_tells_at_once_that_a_change_of_members_is_committed(start: Callable[..., One]) -> None:
    one = start()
    one.lead()
    one.node.propose_conf(ADD, lambda outcome, error: None)
    one.confirm()
    assert one.last(Kind.APPEND).commit == 2


def test_a_snapshot_brings_its_members_and_no_older_entry_is_applied_over_it(start: Callable[..., One]) -> None:
    one, ahead, told = start(), start("ahead"), []
    ahead.hear(Kind.APPEND, entries=(*FIRST, ADDED), commit=3)
    meta = one.receive(ahead)
    one.hooks.members = lambda: told.append((one.stable.conf.learners, one.stable.directory.highest))
    one.hear(Kind.APPEND, entries=FIRST, commit=2)
    assert one.stable.applied == 0, "they wait for more"
    one.hear(Kind.SNAPSHOT, snapshot=meta)
    one.node.turn(one.node.ticker.next_s)
    assert one.stable.applied == one.node.machine.applied == 3 and told == [((4,), 4)]


def test_a_change_of_members_that_was_left_for_later_is_not_made_to_a_snapshot(start: Callable[..., One]) -> None:
    """It would take the vote of member 4 away again, and two would make a quorum of four."""
    one, ahead = start(), start("ahead")
    known = (*FIRST, ADDED)
    ahead.hear(Kind.APPEND, entries=(*known, Entry(4, 1, EntryKind.CONF, encode_change(PROMOTE))), commit=4)
    one.slow()
    one.hear(Kind.APPEND, entries=known, commit=3)
    assert 0 < one.stable.applied < ADDED.index
    one.hear(Kind.SNAPSHOT, snapshot=one.receive(ahead))
    assert one.node.core.conf.state() == one.stable.conf == ConfState((1, 2, 3, 4))
    assert one.node.core.log.applied == 4 and not one.node.core.log.applying_bytes


def test_a_log_that_was_kept_long_goes_a_few_segments_at_a_time(start: Callable[..., One]) -> None:
    """Removing gigabytes at once, as after a peer has got a snapshot, would silence the leader for seconds."""
    one = start()
    one.store._segment_bytes, one.stable._trailing = 1, 1
    with one.stable.keeping(0):
        for index in range(1, 21):
            one.stable.append(HardState(1), [Entry(index, 1)], True)
        one.stable.applied_to(20, 1, 20)
        one.stable.maintain(60.0)
    one.stable.applied_to(20, 1, 1)
    for now_s in range(61, 70):  # also when nothing more is written
        before = set(segment_numbers(RealDisk(), one.store.path))
        one.stable.maintain(now_s)
        one.stable.maintain(now_s)
        assert len(before.difference(segment_numbers(RealDisk(), one.store.path))) <= LOG_DROP_SEGMENTS + 1
    assert one.store.first_index() >= 19


def test_large_entries_stay_in_the_log_until_the_state_has_them(start: Callable[..., One]) -> None:
    one = start()
    one.stable._trail = Trail(16)
    one.hear(Kind.APPEND, entries=(*FIRST, Entry(3, 1, data=bytes(100))), commit=2)
    one.node.turn(one.node.ticker.next_s)
    one.stable.maintain(60.0)
    assert (one.store.first_index(), one.store.last_index()) == (3, 3)


@pytest.mark.parametrize("kind", [Kind.VOTE, Kind.APPEND, Kind.SNAPSHOT])
def test_nothing_is_promised_before_it_is_synced(start: Callable[..., One], kind: Kind) -> None:
    one, ahead, unsynced = start(), start("ahead"), []
    ahead.hear(Kind.APPEND, entries=(*FIRST, ADDED), commit=3)
    one.hear(Kind.APPEND, entries=FIRST[:1])
    one.hooks.send = lambda messages: unsynced.append(one.store.statistics()["unsynced_bytes"])
    if kind == Kind.SNAPSHOT:
        one.hear(kind, snapshot=one.receive(ahead))
    elif kind == Kind.APPEND:
        one.hear(kind, log_term=1, index=1, entries=FIRST[1:])
    else:
        one.node.core.leader = 0  # else nobody gets a vote
        one.hear(kind, 2, log_term=1, index=1)
    assert unsynced == [0]


def test_going_on_alone_is_synced_before_the_member_takes_part(start: Callable[..., One]) -> None:
    one = start(log=FIRST)
    go_on_alone(one.stable, 1, 1)
    assert one.store.last_index() > 2 and not one.store.statistics()["unsynced_bytes"]


def test_a_full_log_keeps_what_the_state_has_no_room_to_commit(start: Callable[..., One]) -> None:
    one = start(log=FIRST)
    one.stable.applied_to(2, 1, 2)
    one.stable.commit()
    one.stable.append(None, [Entry(3, 1)], True)
    one.stable.applied_to(3, 1, 1)
    with (
        mock.patch.object(LogStore, "full", True),
        mock.patch.object(one.stable.engine, "commit", side_effect=FsError(Code.NO_SPACE)),
    ):
        one.stable.maintain(60.0)
    assert one.store.first_index() == 3
