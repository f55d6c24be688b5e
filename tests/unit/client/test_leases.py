"""Two mounts under leases against the truth: answers and recalls late and in any order, leaders that come and go.

Both mounts and the leader's leases are the real ones. Every read must show a state at least as new as every change and
every read that had ended before it began, on whichever mount.
"""

from __future__ import annotations

import os
import random
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any
from unittest import mock

import msgspec
import pytest
import trio
import trio.testing
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fusefs.client import codec
from fusefs.client.caller import Caller
from fusefs.client.facts import ABSENT
from fusefs.client.exclusive import Exclusive
from fusefs.client.journal import Journal
from fusefs.client.leases import BARRED_MAX, OWN_MARGIN_S, Change, Leases
from fusefs.client.options import ClientOptions
from fusefs.client.registration import LEASE_S
from fusefs.client.volume import Volume
from metadata import api
from metadata.debts import Debts
from metadata.leases import LeaseTable
from metadata.raft.core import Role
from metadata.server.leasing import Leasing
from metadata.server.service import Service
from metadata.state.command import CommandKind, FenceSession, encode_command
from metadata.state.machine import Outcome
from metadata.state.recent import Recent
from node.wire.codec import Codec
from node.wire.errors import Code, FsError
from node.wire.limits import LEASE_MARGIN_S, LEASES_PER_SESSION_MAX, RECLAIM_AFTER_S, SESSION_LEASE_S
from node.wire.types import ROOT_INO
from tests.harness import LONG
from tests.noticing import search
from tests.seeded import run_seeded

from .world import Reply, World, _reply_of, _roomy, _roundtrip

META = Codec(api.CATALOGUE)
NAMES = [b"a", b"b", b"c"]
TASKS = 2  # of each mount
STEPS = 25
SHORT_S = (0.0, 0.001, 0.01, 0.1)
OF_SESSIONS = api.Recalled, api.Read, api.Submit, api.RenewSession, api.OpenSession  # the real service answers these


class Node:
    """What the service asks of a node. What is proposed is applied in order, a little later."""

    waiting = 0
    has_time = True

    def __init__(self, truth: Truth) -> None:
        self.truth = truth
        self.core = self
        self.term = 1
        self.role = Role.LEADER
        self.full = False
        self.readable_now = True
        self.proposals: deque[tuple[bytes, Callable[[Outcome | None, FsError | None], None]]] = deque()

    @property
    def running_s(self) -> float:
        return trio.current_time()

    def not_leader(self) -> FsError:
        return FsError(Code.NOT_LEADER, "not any more")

    def check_proposal(self) -> None:
        """Its log takes removals, however ``full``."""

    def propose(self, data: bytes, done: Callable[[Outcome | None, FsError | None], None]) -> None:
        self.proposals.append((data, done))
        self.truth.nursery.start_soon(self.apply_one, self.term)

    async def apply_one(self, term: int) -> None:
        await trio.sleep(self.truth.rng.choice(SHORT_S) * self.truth.rng.random())
        if term == self.term:  # each proposal has one of these, whichever comes first takes the oldest
            data, done = self.proposals.popleft()
            done(self.truth.apply(data), None)

    def fail_proposals(self) -> list[bytes]:
        """Return what is in the log of the next leader; whoever waits is told nothing of it."""
        kept = self._kept()
        proposals, self.proposals = self.proposals, deque()
        for _, done in proposals:
            done(None, self.not_leader())
        return kept

    def _kept(self) -> list[bytes]:
        return [data for data, _ in self.proposals][: self.truth.rng.randint(0, len(self.proposals))]

    def elect(self) -> None:
        self.truth.leasing.end()
        for data in self.fail_proposals():
            self.truth.apply(data)
        self.term += 1
        self.truth.leasing.begin()


class Members:
    """The service has one, whose leadership begins anew with each election. ``tests/sim/deposed.py`` has three."""

    leader = 1

    def __init__(self, truth: Truth) -> None:
        self.truth = truth

    def node(self) -> Node:
        """That of a new leader."""
        return self.truth.NODE(self.truth)

    def callers(self, link: Link) -> dict[int, Caller]:
        """A mount's connections, by member."""
        return {self.leader: link}

    def service(self, call: Call) -> Service:
        """That of the member who is asked. Raises NOT_LEADER."""
        return self.truth.service

    def notify(self, member: int, peer: bytes, message: Any) -> bool:
        return self.truth.notify(peer, message, member)

    def elect(self) -> None:
        self.truth.node.elect()

    def troubled(self) -> AbstractContextManager[None]:
        return nullcontext()


class Duties:
    """What the service asks of a leader's duties."""

    def __init__(self, world: World) -> None:
        self._world = world

    def log_room_bytes(self) -> int:
        return self._world.machine.logged_room_bytes if self._world.log_data else 0

    def heard_session(self, session: int) -> None:
        pass

    def room_bytes(self) -> int:
        return 1 << 30

    def with_capacity(self, results: Sequence[api.Result]) -> tuple[api.Result, ...]:
        return tuple(map(_roomy, results))


class Call:
    """One request at the leader."""

    expired = False

    def __init__(self, request: Any, peer: bytes, member: int = 1) -> None:
        self.request, self.peer, self.member = request, peer, member
        self.done = trio.Event()
        self.body: Any = None
        self.error: FsError | None = None

    @property
    def answered(self) -> bool:
        return self.done.is_set()

    def reply(self, body: Any) -> None:
        assert not self.done.is_set()
        self.body = body
        self.done.set()

    def fail(self, error: FsError) -> None:
        assert not self.done.is_set()
        self.error = error
        self.done.set()


class Link:
    """One mount's way to the service: what a member sends arrives in order, and is looked at some time later, but for
    recalls, which are looked at on arrival."""

    def __init__(self, truth: Truth, number: int) -> None:
        self.truth = truth
        self.peer = b"%d" % number
        self.volume: Volume | None = None
        self.arrives_s: defaultdict[int, float] = defaultdict(float)  # member -> the last that it has sent
        self.connected = True

    async def mount(self, options: ClientOptions) -> Volume:
        """Begin the mount."""
        volume = self.make_volume(options)
        await volume.start()
        return volume

    def make_volume(self, options: ClientOptions) -> Volume:
        world = self.truth.world
        self.volume = Volume(
            self.truth.nursery,
            self.truth.members.callers(self),
            world.dial,
            mount="/m",
            options=options,
            now_ns=world.clock,
            random_bytes=world.random_bytes,
        )
        return self.volume

    def lag_s(self) -> float:
        return self.truth.rng.choice(SHORT_S) * self.truth.rng.random()

    def arrival_s(self, member: int = 1) -> float:
        self.arrives_s[member] = max(self.arrives_s[member], trio.current_time() + self.lag_s())
        return self.arrives_s[member]

    def close(self) -> None:
        pass

    def send(self, message: Any, *, member: int = 1) -> bool:
        """It may overtake requests, and be overtaken, as on another connection."""

        async def travel() -> None:
            await trio.sleep(self.lag_s())
            if self.connected and self.truth.rng.random() >= self.truth.loss:
                self.truth.hear(Call(_roundtrip(META, message), self.peer, member))

        self.truth.nursery.start_soon(travel)
        return True

    async def call(self, request: Any, data: Sequence[Any] = (), *, timeout_s: float, member: int = 1) -> Reply:
        request = _roundtrip(META, request)
        await trio.sleep(self.lag_s())
        if not self.connected:
            await trio.sleep(0.05)
            raise FsError(Code.UNREACHABLE, "cut off")
        call = Call(request, self.peer, member)
        self.truth.serve(call)
        with trio.move_on_after(timeout_s):
            await call.done.wait()
            await trio.sleep_until(self.arrival_s(member))
            await trio.sleep(self.lag_s())
            return self.answer_to(call)
        raise FsError(Code.TIMEOUT, "no answer")

    def answer_to(self, call: Call) -> Reply:
        """What the mount gets to hear when the answer has arrived. Raises what was answered, or UNREACHABLE."""
        if call.error is not None:
            raise call.error
        if self.truth.rng.random() < self.truth.loss:
            raise FsError(Code.UNREACHABLE, "the answer was lost")
        return Reply(_reply_of(META, call.request, call.body), [])

    def sent(self, message: Any, member: int) -> None:
        """A member sends something unasked."""
        self.truth.nursery.start_soon(self.push, message, self.arrival_s(member), member)

    async def push(self, message: Any, at_s: float, member: int = 1) -> None:
        await trio.sleep_until(at_s)
        if not self.connected:
            return
        assert self.volume is not None
        self.volume.pushed(member, message)


class Truth:
    """The leader, what was ever true, and what everybody must see by now."""

    TIME_SLICES = False
    NODE = Node
    MEMBERS = Members
    FENCES = False  # whether its checks allow for mounts that are fenced

    def __init__(self, rng: random.Random, nursery: trio.Nursery, loss: float, replicas: int = 1) -> None:
        self.rng, self.nursery, self.loss = rng, nursery, loss
        self.world = World(servers=replicas, replicas=replicas, log_data=rng.random() < 0.5)
        nursery.start_soon(self.world.mover.run)
        self.members = self.MEMBERS(self)
        self.lead(self.members.node())
        self.links = [Link(self, number) for number in (0, 1)]
        self.names: list[dict[bytes, int]] = [{}]  # of the root, after each change of them
        self.times: dict[int, list[int]] = {}  # inode -> its atimes, each one once
        self.seen: dict[int, int] = {}  # inode (the root: names) -> the newest place in the list that was shown
        self.next = 1
        self.fencing: set[int] = set()
        self.local = 0  # changes that the mounts made by themselves
        self.lose_recall: Callable[[], bool] = lambda: False  # then answers overtake it, and what is shown may be old
        self.recalls_lost = 0
        self.late_s: dict[int, float] = {}  # inode -> when the last change of it arrives that the network holds back

    def lead(self, node: Node) -> None:
        """This one serves from now on."""
        self.node = node
        self.leasing = Leasing(node, self.world.machine, partial(self.members.notify, self.members.leader))
        self.leasing.table._cool_s = self.rng.choice((0.0, 0.0, 0.1, 1.0))
        self.leasing.table._contend_s = self.rng.choice((0.0, 0.0, 0.05, 0.5))
        self.leasing.begin()
        self.leasing.fences(self.fence)
        if self.TIME_SLICES:
            self.nursery.start_soon(self.leasing.run)
        self.service = Service(
            node,
            self.world.machine,
            Duties(self.world),
            None,
            self.leasing,
            wall_ns=self.world.clock,
            change_members=lambda call: None,
        )

    async def mount_all(self, options: ClientOptions) -> list[Volume]:
        """Begin the mounts, and hear what they change by themselves."""
        volumes = [await link.mount(options) for link in self.links]
        for volume in volumes:
            watch(volume, self)
        return volumes

    def troubled(self) -> AbstractContextManager[None]:
        """Within this, programs work; a schedule may add troubles of its own (``tests/sim/outages.py``)."""
        return self.members.troubled()

    def elect(self) -> None:
        """Another leader, who knows nothing of leases."""
        self.members.elect()

    def fence(self, session: int) -> None:
        if session not in self.fencing:
            self.fencing.add(session)
            data = encode_command(CommandKind.FENCE_SESSION, self.world.clock(), FenceSession(session))
            self.node.propose(data, lambda outcome, error: self.fencing.discard(session))

    def notify(self, peer: bytes, message: Any, member: int) -> bool:
        if self.lose_recall():
            self.recalls_lost += 1
        else:
            self.links[int(peer)].sent(message, member)
        return True

    def hear(self, message: Call) -> None:
        """Take what needs no answer."""
        try:
            service = self.members.service(message)
        except FsError:
            return
        service.handle(message)

    def serve(self, call: Call) -> None:
        try:
            self._serve(call)
        except FsError as error:
            call.fail(error)

    def _serve(self, call: Any) -> None:
        service = self.members.service(call)
        service.leasing.look_after()
        if isinstance(call.request, OF_SESSIONS):
            service.handle(call)
        else:
            call.reply(self.world.serve(call.request))

    def apply(self, data: bytes) -> Outcome:
        machine = self.world.machine
        outcome = machine.apply(machine.applied + 1, 1, data)
        self.leasing.applied(outcome)
        if outcome.journal:
            self.check_journal(outcome)
        else:
            self._note(outcome.touched)
        return outcome

    def check_journal(self, outcome: Outcome) -> None:
        """What was foretold happened: no operation fails, and the names are as they were at some time."""
        if isinstance(outcome.reply, FsError):
            assert outcome.reply.code in (Code.FENCED, Code.UNKNOWN_SESSION), outcome.reply
            return
        failed = [result for result in outcome.reply.results if isinstance(result, api.Failed)]
        assert not failed, failed
        assert self.names_now() in self.names

    def names_now(self) -> dict[bytes, int]:
        (page,) = self.world.machine.query([api.ReadDir(ROOT_INO, b"", 1000, True)])
        assert isinstance(page, api.Entries)
        return {entry.name: entry.ino for entry in page.entries}

    def changed_here(self, op: Any, result: Any) -> None:
        """A mount has answered a change by itself: from now on everybody must see it."""
        self.local += 1
        names = dict(self.names[-1])
        if isinstance(op, api.Make):
            self.times[result.attr.ino] = [result.attr.atime_ns]
            if op.parent == ROOT_INO:
                names[op.name] = result.attr.ino
        elif isinstance(op, (api.Remove, api.Rename)):
            if op.parent == ROOT_INO:
                assert names.pop(op.name) == result.ino
            if isinstance(op, api.Rename) and op.new_parent == ROOT_INO:
                names[op.new_name] = result.ino
        elif isinstance(op, api.SetAttr):
            self.times[op.ino].append(result.attr.atime_ns)
        if names != self.names[-1]:
            self.names.append(names)

    def _note(self, touched: Sequence[int]) -> None:
        machine = self.world.machine
        names = self.names_now()
        if ROOT_INO in touched and names != self.names[-1]:
            self.names.append(names)
        for ino in touched:
            (result,) = machine.query([api.GetAttr(ino)])
            if ino != ROOT_INO and isinstance(result, api.AttrResult):
                times = self.times.setdefault(ino, [])
                if result.attr.atime_ns not in times:
                    times.append(result.attr.atime_ns)

    # --- the checks ---------------------------------------------------------------------------------------------

    def saw_names(self, floor: int, fits: Callable[[dict[bytes, int]], bool], what: object) -> None:
        for place in range(floor, len(self.names)):
            if fits(self.names[place]):
                self.seen[ROOT_INO] = max(self.seen.get(ROOT_INO, 0), place)
                return
        raise AssertionError(f"{what}: not as it was at any time since {self.names[floor:]}")

    def saw_time(self, ino: int, floor: int, atime_ns: int) -> None:
        place = self.times[ino].index(atime_ns)
        assert place >= floor, f"inode {ino}: {atime_ns} was read though {self.times[ino][floor:]} had been shown"
        self.seen[ino] = max(self.seen.get(ino, 0), place)

    # --- the workload -------------------------------------------------------------------------------------------

    async def work(self, volume: Volume) -> None:
        for _ in range(STEPS):
            if self.rng.random() < 0.5:  # else a burst goes on
                await trio.sleep(self.rng.expovariate(5.0))
            name = self.rng.choice(NAMES)
            act = self.rng.choice(
                [self.look, self.look, self.look, self.stat, self.stat, self.list, self.make, self.remove, self.move,
                 self.set, self.set]
            )  # fmt: skip
            try:
                await act(volume, name)
            except FsError as error:
                assert error.code in (Code.NOT_FOUND, Code.EXISTS, Code.STALE, Code.TIMEOUT), error

    async def look(self, volume: Volume, name: bytes) -> int:
        floor = self.seen.get(ROOT_INO, 0)
        try:
            ino = (await volume.lookup(ROOT_INO, name)).ino
        except FsError as error:
            if error.code is not Code.NOT_FOUND:
                raise
            ino = 0
        self.saw_names(floor, lambda names: names.get(name, 0) == ino, (name, ino))
        return ino

    async def stat(self, volume: Volume, name: bytes) -> None:
        ino = await self.look(volume, name)
        if ino:
            floor = self.seen.get(ino, 0)
            self.saw_time(ino, floor, (await volume.getattr(ino)).atime_ns)

    async def list(self, volume: Volume, _name: bytes) -> None:
        floor = self.seen.get(ROOT_INO, 0)
        handle = volume.opendir(ROOT_INO)
        found, offset = {}, 0
        while page := await volume.readdir(handle, offset):
            found.update({name: attr.ino for name, attr, _ in page})
            offset = page[-1][2]
        self.saw_names(floor, lambda names: names == found, found)

    async def make(self, volume: Volume, name: bytes) -> None:
        floor = self.seen.get(ROOT_INO, 0)
        attr = await volume.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)
        self.saw_names(floor, lambda names: names.get(name) == attr.ino, ("made", name))

    async def remove(self, volume: Volume, name: bytes) -> None:
        floor = self.seen.get(ROOT_INO, 0)
        await volume.unlink(ROOT_INO, name)
        self.saw_names(floor, lambda names: name not in names, ("removed", name))

    async def move(self, volume: Volume, name: bytes) -> None:
        floor = self.seen.get(ROOT_INO, 0)
        other = self.rng.choice(NAMES)
        await volume.rename(ROOT_INO, name, ROOT_INO, other)
        if other != name:
            self.saw_names(floor, lambda names: name not in names and other in names, ("moved", name, other))

    async def set(self, volume: Volume, name: bytes) -> None:
        ino = await self.look(volume, name)
        if not ino:
            return
        floor = self.seen.get(ino, 0)
        self.next += 1
        attr = await volume.setattr(ino, atime_ns=self.next)
        self.saw_time(ino, floor, attr.atime_ns)


def watch(volume: Volume, truth: Truth) -> None:
    """Have the truth told what a volume changes by itself, when it happens."""
    local = volume._local
    for name in ("make", "remove", "rename", "link", "set_attr"):

        def told(op: Any, *more: Any, execute: Callable[..., Any]) -> Any:
            done = local.done
            result = execute(op, *more)
            if local.done > done:
                truth.changed_here(op, result)
            return result

        setattr(local, name, partial(told, execute=getattr(local, name)))


async def play(seed: int, *, elections: int = 0, loss: float = 0.0, local: bool = True) -> dict[str, int]:
    """Play one schedule; return what the caches did."""
    rng = random.Random(seed)
    counts = {"hits": 0, "recalls": 0, "drops": 0}
    async with trio.open_nursery() as nursery:
        truth = Truth(rng, nursery, loss)
        volumes = await truth.mount_all(ClientOptions(local_names=local))
        for volume in volumes:
            volume._session.journal.delay_s = rng.choice((0.001, 0.01, 0.5, 5.0))
            volume._session.exclusive.reclaim_after_s = rng.choice((0.0, 0.0, RECLAIM_AFTER_S))
        async with trio.open_nursery() as workers:
            for volume in volumes * TASKS:
                workers.start_soon(truth.work, volume)
            for _ in range(elections):
                await trio.sleep(rng.uniform(0.1, 1.5))
                truth.elect()
        for volume in volumes:
            await volume.syncfs()
        assert truth.names_now() == truth.names[-1]
        counts["local"] = truth.local
        for volume in volumes:
            leases = volume.statistics()["leases"]
            for key in ("hits", "recalls", "drops"):
                counts[key] += leases[key]
        nursery.cancel_scope.cancel()
    return counts


def run(seed: int, **options: Any) -> dict[str, int]:
    return run_seeded(seed, lambda: play(seed, **options))


STALE = AssertionError, KeyError  # somebody sees what was before, or misses a name that should be there
SETTINGS = settings(max_examples=100 if LONG else 8, deadline=None, suppress_health_check=list(HealthCheck))


@SETTINGS
@given(st.integers(0, 1 << 32))
def test_nobody_sees_what_was_before(seed: int) -> None:
    counts = run(seed)
    assert counts["hits"] > 0 and counts["recalls"] > 0


@SETTINGS
@given(st.integers(0, 1 << 32), st.sampled_from([0.0, 0.1]))
def test_nobody_sees_what_was_before_another_leader(seed: int, loss: float) -> None:
    run(seed, elections=3, loss=loss)


def end_without_bars(self: Leases, change: Change, touched: Iterable[int], *, trusted: bool = True) -> set[int]:
    """As if nothing else had been asked for while the change was under way."""
    self._uncount(change)
    return set(change.inos)


async def nothing(*_: object, **how: object) -> None:
    await trio.lowlevel.checkpoint()


WEAKENINGS = {
    "bring before the acknowledgement": lambda patch: patch.setattr(Exclusive, "recalled", nothing),
    "bring before going on": lambda patch: patch.setattr(Journal, "drain", nothing),
    "recall before showing": lambda patch: patch.setattr(LeaseTable, "seize", lambda *_, **__: []),
    "wait before proposing": lambda patch: patch.setattr(Debts, "unsaid", lambda *_: set()),
    "late answers": lambda patch: patch.setattr(Leases, "fresh", lambda self, ticket, ino: True),
    "recalls": lambda patch: patch.setattr(Leases, "recall", lambda *_: None),
    "what was changed since": lambda patch: patch.setattr(Recent, "last", lambda *_: set()),
    "own changes": lambda patch: patch.setattr(Leases, "end", end_without_bars),
}


@pytest.mark.parametrize("without", WEAKENINGS)
def test_each_rule_is_needed(without: str, monkeypatch: pytest.MonkeyPatch) -> None:
    WEAKENINGS[without](monkeypatch)
    search(run, 300, STALE)


def test_a_new_leader_has_to_hear_what_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaseTable, "reclaim", lambda *_: True)
    search(lambda seed: run(seed, elections=10), 1000, STALE)  # one in a hundred sees it


# --- mounts that are cut off ----------------------------------------------------------------------------------------


async def two_mounts(nursery: trio.Nursery, kind: type[Truth] = Truth) -> tuple[Truth, Volume, Volume]:
    truth = kind(random.Random(1), nursery, 0.0)
    truth.leasing.table._cool_s = 0.0
    first, second = await truth.mount_all(ClientOptions(request_timeout_s=25.0))
    return truth, first, second


async def change_here(volume: Volume, name: bytes) -> None:
    """Make a name without asking; the service will hear of it when somebody wants to know."""
    for number in range(4):  # the first ones have inode numbers fetched
        if number == 3:
            await volume.syncfs()
            volume._session.journal.delay_s = 1000.0
        done = volume._local.done
        made = name if number == 3 else b"%d" % number
        with pytest.raises(FsError):
            await volume.lookup(ROOT_INO, made)  # as the kernel does first
        await volume.mknod(ROOT_INO, made, 0o100644, 0, 0, 0)
        await trio.sleep(1.0)
    assert volume._session.journal and volume._local.done == done + 1


async def names_of(volume: Volume) -> list[bytes]:
    handle = volume.opendir(ROOT_INO)
    return [name for name, _, _ in await volume.readdir(handle, 0)]


def with_two_mounts(scene: Callable[[Any, Volume, Volume], Awaitable[None]], kind: type[Truth] = Truth) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await scene(*await two_mounts(nursery, kind))
            nursery.cancel_scope.cancel()

    with mock.patch.object(codec, "THREAD_BYTES_MIN", 1 << 30):  # the clock would jump ahead of a thread
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_questions_prolong_leases_where_renewals_are_late() -> None:
    leases = Leases(on=True, lease_s=10.0, bytes_max=1 << 20)
    leases.adopt(1)
    assert not leases.covers(-100.0) and leases.granted(leases.ask(0.0), 1, 0.0)
    assert leases.covers(4.0) and leases.granted(leases.unconfirmed(leases.ask(4.0)), 1, 4.0)
    assert leases.until_s == 10.0 and not leases.covers(5.0)


def test_a_change_made_here_is_seen_there_at_once() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"a")
        assert b"a" in await names_of(second)
        assert not first._session.journal

    with_two_mounts(scene)


def test_who_asks_for_a_number_that_is_not_brought_yet_leaves_its_maker_the_lease() -> None:
    """As open_by_handle_at(2) may."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"a")
        ino = (await first.lookup(ROOT_INO, b"a")).ino
        with pytest.raises(FsError):
            await second.getattr(ino)
        await first.syncfs()
        await second.setattr(ino, mode=0o600)
        assert (await first.getattr(ino)).mode == 0o100600

    with_two_mounts(scene)


@pytest.mark.parametrize("brought", [False, True])
def test_files_that_come_and_go_lose_their_leases_first(brought: bool) -> None:
    """Or a build would push out those on its sources."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"a")
        top = (await first.mkdir(ROOT_INO, b"top", 0o755, 0, 0)).ino
        names = b"unlinked", b"replaced", b"moved", b"open", b"linked"
        inos = {name: (await first.mknod(top, name, 0o100644, 0, 0, 0)).ino for name in names}
        await first.open(inos[b"open"], os.O_RDONLY)
        await first.link(inos[b"linked"], top, b"other")
        if brought:
            await first.syncfs()
        for name in (b"unlinked", b"open", b"linked"):
            await first.unlink(top, name)
        await first.rename(top, b"moved", top, b"replaced", 0)
        await first.syncfs()
        session = first._session
        for name, ino in inos.items():
            assert (ino in session.leases.facts) == (name in names[2:])
        assert set(truth.leasing.table.holdings.oldest(session.id, 2)) == {inos[name] for name in names[:2]}

    with_two_mounts(scene)


def test_a_mount_that_was_asleep_loses_nothing_that_nobody_wanted() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"a")
        session = first._session.id
        truth.links[0].connected = False
        await trio.sleep(40.0)
        truth.links[0].connected = True
        await first.syncfs()
        assert first._session.id == session and b"a" in truth.names_now()

    with_two_mounts(scene)


def test_who_lost_nothing_goes_on_after_a_fence() -> None:
    """A mount that had changed nothing by itself keeps its session and its open files."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, attr = await first.create(ROOT_INO, b"a", 0o600, os.O_RDWR, 0, 0)
        await first.syncfs()
        session = first._session.id
        truth.links[0].connected = False
        await second.getattr(attr.ino)
        await second.setattr(attr.ino, mode=0o640)
        truth.links[0].connected = True
        await trio.sleep(5.0)
        assert (await first.getattr(attr.ino)).mode & 0o777 == 0o640
        await first.setattr(attr.ino, mode=0o644)
        assert first._session.id == session and handle.file.dead is None

    with_two_mounts(scene)


def test_who_has_brought_all_that_it_changed_goes_on_after_a_fence_too() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        await change_here(first, b"a")
        handle, attr = await first.create(ROOT_INO, b"b", 0o600, os.O_RDWR, 0, 0)
        await first.write(handle, 0, b"brought")
        await first.syncfs()
        assert first._session.exclusive.term
        session = first._session.id
        truth.links[0].connected = False
        await second.setattr(attr.ino, mode=0o640)
        truth.links[0].connected = True
        await trio.sleep(5.0)
        assert (await first.getattr(attr.ino)).mode & 0o777 == 0o640
        assert first._session.id == session
        other = await second.open(attr.ino, os.O_RDONLY)
        assert await first.read(handle, 0, 10) == await second.read(other, 0, 10) == b"brought"
        await first.write(handle, 0, b"B")
        assert await second.read(other, 0, 10) == b"Brought", "nobody has it alone any more"

    with_two_mounts(scene)


def test_who_comes_back_just_before_the_fence_gets_no_lease_that_would_end_with_it() -> None:
    """Nobody would tell the mount, and it would go on with what it has read for ever."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        wanted = await second.mknod(ROOT_INO, b"a", 0o100600, 0, 0, 0)
        other = await second.mknod(ROOT_INO, b"b", 0o100600, 0, 0, 0)
        await second.syncfs()
        await trio.sleep(2.0)
        await first.getattr(wanted.ino)
        assert first._session.leases.alone(wanted.ino, first._session.now_s())
        fenced: list[int] = []
        truth.leasing.fences(fenced.append)
        truth.links[0].connected = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: second.setattr(wanted.ino, mode=0o640))
            while not fenced:
                await trio.sleep(0.1)
                truth.leasing.look_after()
            truth.links[0].connected = True
            await trio.sleep(1.0)  # it has renewed its session
            assert (await first.getattr(other.ino)).mode & 0o777 == 0o600
            truth.fence(fenced[0])
            await trio.sleep(0.1)
            await second.setattr(other.ino, mode=0o640)
            assert (await first.getattr(other.ino)).mode & 0o777 == 0o640

    with_two_mounts(scene)


def test_what_has_lost_its_bytes_replaces_nothing_unknowingly(monkeypatch: pytest.MonkeyPatch) -> None:
    """As programs do that write to a new file, close it and rename it over the old one."""
    monkeypatch.setattr("fusefs.client.losses.LOSSES_MAX", 2)

    async def write(volume: Volume, data: bytes, *names: bytes) -> list[int]:
        made = [await volume.create(ROOT_INO, name, 0o644, os.O_WRONLY, 0, 0) for name in names]
        await volume.syncfs()
        for handle, _ in made:
            await volume.write(handle, 0, data)
            await volume.release(handle)
        return [attr.ino for _, attr in made]

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        (old,) = await write(first, b"good", b"old")
        await first.syncfs()
        first._session.journal.delay_s = 1000.0
        _, new, _ = await write(first, b"better", b"before", b"new", b"after")
        truth.links[0].connected = False
        assert (await second.getattr(new)).size == 0
        truth.links[0].connected = True
        await trio.sleep(5.0)
        with pytest.raises(FsError) as caught:
            await first.rename(ROOT_INO, b"new", ROOT_INO, b"old", 0)
        assert caught.value.code is Code.IO
        assert (await second.lookup(ROOT_INO, b"old")).ino == old
        await first.rename(ROOT_INO, b"new", ROOT_INO, b"other", 0)  # who was told may do as he likes

    with_two_mounts(scene)


def test_a_new_leader_does_not_wait_for_a_session_that_its_mount_has_given_up() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        lost = first._session.id
        await change_here(first, b"a")
        truth.links[0].connected = False
        await names_of(second)
        truth.links[0].connected = True
        await trio.sleep(5.0)
        await names_of(first)
        assert first._session.id != lost
        truth.elect()
        begin = trio.current_time()
        await names_of(second)
        assert trio.current_time() - begin < SESSION_LEASE_S / 2

    with_two_mounts(scene)


def test_who_held_no_lease_gets_none_with_an_answer_that_has_waited() -> None:
    """It was not told of what others have changed meanwhile."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        async def ask(request: Any) -> Any:
            call = Call(request, truth.links[0].peer)
            truth.serve(call)
            await call.done.wait()
            assert call.error is None
            return call.body

        stranger = (await ask(api.OpenSession(b"n" * 16, "h", "/m", "0"))).session
        truth.leasing.table._cool_s = 10.0  # so nobody has it exclusively, and would be asked before
        for sequence, waits in ((1, True), (2, False)):
            for volume in (first, second) if waits else ():
                await names_of(volume)
            op = api.SetAttr(ROOT_INO, mode=0o750 + sequence)
            term = truth.leasing.table.term
            reply = await ask(api.Submit(stranger, sequence, sequence, (op,), lease=True, lease_term=term))
            assert (reply.lease_term == 0) == waits == (reply.touched == ())

    with_two_mounts(scene)


@pytest.mark.parametrize("kind", ["remove", "chmod", "rename"])
def test_files_that_others_have_seen_are_changed_here_after_one_question(kind: str) -> None:
    """Each by itself would be an entry of the log, and a recall."""
    files = 60

    async def change(volume: Volume, parent: int, name: bytes, ino: int) -> None:
        if kind == "remove":
            await volume.unlink(parent, name)
        elif kind == "chmod":
            await volume.setattr(ino, mode=0o600)
        else:
            await volume.rename(parent, name, parent, b"new " + name)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        parent = ROOT_INO
        for number in range(files):
            handle, _ = await first.create(parent, b"%02d" % number, 0o644, os.O_WRONLY, 0, 0)
            await first.write(handle, 0, b"x")
            await first.release(handle)
        await first.syncfs()
        truth.leasing.table._cool_s = 10.0
        for volume in (second, first):
            await volume.getattr(parent)
            listed = await volume.readdir(volume.opendir(parent), 0)
        await trio.sleep(10.0)
        assert len(listed) == files and not any(first.leased.alone(attr.ino) for _, attr, _ in listed)
        before = first._session.statistics()["leader"]["calls"]
        for name, attr, _ in listed:
            await change(first, parent, name, attr.ino)
        assert first._session.statistics()["leader"]["calls"] - before <= 5
        assert first._claims.statistics()["inodes"] >= files - 2
        names = [name for name, _, _ in await second.readdir(second.opendir(parent), 0)]
        assert names == {"remove": [], "chmod": [name for name, _, _ in listed]}.get(
            kind, [b"new " + name for name, _, _ in listed]
        )
        if kind == "chmod":
            assert (await second.getattr(listed[-1][1].ino)).mode & 0o777 == 0o600

    with_two_mounts(scene)


# --- single facts ---------------------------------------------------------------------------------------------------


def attr_of(ino: int, version: int = 1) -> api.Attr:
    return api.Attr(ino, 0o100644, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, version, 1)


@pytest.fixture
def leases() -> Leases:
    made = Leases(on=True, lease_s=9.5, bytes_max=1 << 20)
    made.adopt(1)
    return made


def test_leases_end_by_the_clock(leases: Leases) -> None:
    dropped: list[int] = []
    leases.on_drop = lambda: dropped.append(1)
    assert leases.granted(leases.ask(100.0), 1, 101.0)
    leases.facts.put_attr(attr_of(5))
    assert leases.attr(5, 109.4) is not None
    assert leases.left_s(109.0) == pytest.approx(0.5), "from when it was asked, not from when it was answered"
    leases.prolonged(leases.ask(109.0), 1, 109.2)
    assert leases.attr(5, 118.4) is not None
    assert leases.attr(5, 118.5) is None and dropped == [1]
    leases.prolonged(leases.ask(118.0), 1, 118.6)
    assert not leases.held(118.6), "what has ended is not prolonged"


def test_an_answer_later_than_its_lease_grants_nothing(leases: Leases) -> None:
    assert not leases.granted(leases.ask(100.0), 1, 109.5)


def test_a_grant_of_another_term_is_not_taken(leases: Leases) -> None:
    ticket = leases.ask(1.0)
    assert not leases.granted(ticket, 2, 1.0) and not leases.granted(ticket, 0, 1.0)
    leases.adopt(2)
    assert not leases.granted(ticket, 2, 1.0), "asked before everything was dropped"
    assert leases.granted(leases.ask(1.0), 2, 1.0)
    leases.adopt(1)
    assert leases.term == 2


def test_a_mount_lets_its_leases_end_by_the_margin_sooner() -> None:
    assert LEASE_S <= SESSION_LEASE_S - LEASE_MARGIN_S


@pytest.mark.parametrize("term", [0, 2])
def test_a_renewal_by_who_has_not_granted_them_prolongs_no_leases(term: int, leases: Leases) -> None:
    assert leases.granted(leases.ask(0.0), 1, 0.0)
    leases.prolonged(leases.ask(5.0), term, 5.0)
    assert not leases.held(9.5)


def own(leases: Leases, ino: int) -> None:
    """It is leased exclusively, at the time 0."""
    ticket = leases.ask(0.0)
    assert leases.granted(ticket, 1, 0.0)
    leases.facts.put_attr(attr_of(ino))
    leases.own(ticket, [ino], (), (), 0.0)


def test_nothing_is_decided_here_shortly_before_the_leases_end(leases: Leases) -> None:
    own(leases, 5)
    last_s = leases.until_s - OWN_MARGIN_S
    assert leases.owned(5, last_s - 0.1) and leases.alone(5, last_s - 0.1)
    assert not leases.owned(5, last_s) and not leases.alone(5, last_s) and leases.attr(5, last_s)


def test_the_answer_to_a_journal_that_a_recall_has_overtaken_leaves_nothing_exclusive(leases: Leases) -> None:
    ticket = leases.ask(0.0)
    leases.recall([5], 0.0)
    for ino in (5, 6):
        own(leases, ino)
    leases.confirmed(ticket, [5, 6], ())
    assert not leases.alone(5, 0.0) and leases.alone(6, 0.0)


def test_names_are_not_merged_that_were_asked_for_before_the_directory_was_ours_alone(leases: Leases) -> None:
    early = leases.ask(0.0)
    own(leases, 5)
    assert not leases.merges(early, 5) and leases.merges(leases.ask(0.0), 5)


def test_a_name_that_we_are_changing_is_not_answered_from_memory(leases: Leases) -> None:
    own(leases, 5)
    leases.facts.add_names(5, [(b"m", 6), (b"n", 7)])
    leases.begin([5], [(5, b"n")], 0.0)
    assert leases.name(5, b"m", 0.0) == 6 and leases.name(5, b"n", 0.0) is None


def test_what_is_in_doubt_is_not_remembered_until_it_cannot_happen(leases: Leases) -> None:
    change = leases.begin([5], [(1, b"n")], 0.0)
    leases.doubt(change, 7)
    leases.certain(7)
    assert not leases.fresh(leases.ask(0.0), 5)
    crossing = leases.ask(0.0)
    leases.certain(8)
    assert not leases.fresh(crossing, 5), "it may have been answered before the change was made"
    assert leases.fresh(leases.ask(0.0), 5)


def test_older_attributes_do_not_replace_newer_ones(leases: Leases) -> None:
    own(leases, 5)
    for version in (3, 2):
        leases.facts.put_attr(attr_of(5, version))
    assert leases.attr(5, 0.0) == attr_of(5, 3)


def test_shelved_names_are_revised_by_all_changes_since_they_were_leased(leases: Leases) -> None:
    """Attributes that came without a lease may count changes of names that are not known here."""
    facts, later = leases.facts, msgspec.structs.replace(attr_of(5, 3), data_version=3)
    facts.put_attr(attr_of(5))
    facts.put_name(5, b"n", 6)
    facts.put_attr(later, granted=False)
    facts.shelve(5)
    assert facts.shelved(5) == 1
    facts.revise(5, 2, api.Changes(later, ()), leased=True)
    assert facts.shelved(5) == 1 and facts.peek(5) is None, "what was changed from 1 to 2 is not told"


def test_many_recalls_do_not_make_other_answers_void(leases: Leases) -> None:
    leases.recall(range(1000, 1000 + BARRED_MAX - 1), 0.0)
    ticket = leases.ask(0.0)
    leases.recall(range(100_000, 100_000 + BARRED_MAX // 2), 0.0)
    assert leases.granted(ticket, 1, 0.0) and leases.fresh(ticket, 5)
    assert not leases.fresh(ticket, 100_000), "it was recalled meanwhile"
    leases.recall(range(200_000, 200_000 + BARRED_MAX), 0.0)
    assert not leases.fresh(ticket, 100_000) and not leases.fresh(ticket, 5), "nobody knows any more"


def test_what_was_recalled_is_known_of_older_answers_also_after_many_others(leases: Leases) -> None:
    ticket = leases.ask(0.0)
    leases.recall((5,), 0.0)
    leases.recall(range(1000, 1000 + BARRED_MAX), 0.0)
    assert leases.recalled_since(ticket, (5,)), "such an answer may be of a change that not all have acknowledged"
    assert not leases.recalled_since(leases.ask(0.0), (5,))


def test_nor_does_the_recall_of_more_leases_than_a_session_may_hold(leases: Leases) -> None:
    """Who makes many files holds too many all the time, and must not forget the directory that they are in for that."""
    table = LeaseTable(SESSION_LEASE_S, 0.5, LEASES_PER_SESSION_MAX)
    table.begin(1, (), 0.0)
    recalls = 0
    for first in range(2, LEASES_PER_SESSION_MAX + 30_000, 1000):
        ticket = leases.ask(1.0)
        assert table.grant(1, range(first, first + 1000), 1.0)
        surplus = table.surplus(1)
        if surplus:
            _, number, inos = table.recall(1, surplus)
            leases.recall(inos, 1.0)
            table.debts.acknowledge(1, number)
            recalls += 1
        assert leases.granted(ticket, leases.term, 1.0), "it was on its way when the recall came"
    assert recalls > 10


def test_memory_is_bounded() -> None:
    leases = Leases(on=True, lease_s=9.5, bytes_max=50_000)
    leases.adopt(1)
    assert leases.granted(leases.ask(0.0), 1, 0.0)
    for ino in range(2, 1000):
        leases.facts.put_attr(attr_of(ino))
        leases.facts.put_name(1, b"%d" % ino, ino)
        leases.facts.put_xattr(ino, b"user.x", b"v" * 100)
    assert leases.facts.bytes <= 50_000 and leases.facts.evicted
    leases.drop_all()
    assert leases.facts.bytes == 0


def test_a_directory_of_size_0_is_known(leases: Leases) -> None:
    assert leases.granted(leases.ask(0.0), 1, 0.0)
    facts = leases.facts

    def directory(version: int, size: int, nlink: int = 2) -> api.Attr:
        return msgspec.structs.replace(attr_of(5, version), mode=0o40755, size=size, nlink=nlink)

    facts.put_attr(directory(3, 1))
    facts.put_name(5, b"old", 7)
    assert leases.name(5, b"x", 0.0) is None
    facts.put_attr(directory(2, 0))
    assert leases.name(5, b"old", 0.0) == 7 and leases.name(5, b"x", 0.0) is None, "an older answer"
    facts.put_attr(directory(4, 0))
    assert leases.name(5, b"x", 0.0) == leases.name(5, b"old", 0.0) == ABSENT
    before = facts.bytes
    facts.put_name(5, b"new", 8)
    facts.put_attr(directory(5, 1))
    assert leases.name(5, b"new", 0.0) == 8 and leases.name(5, b"x", 0.0) == ABSENT and facts.bytes > before
    facts.drop(5)
    facts.put_attr(directory(9, 0, nlink=0))
    assert leases.name(5, b"x", 0.0) is None, "a removed directory has no names that could be made"


async def test_a_name_in_a_fresh_directory_costs_no_question() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)
        await volume.syncfs()
    async with world.mount() as volume:
        volume._session.journal.delay_s = 1000.0
        attr = await volume.lookup(ROOT_INO, b"d")
        await volume.mknod(attr.ino, b"first", 0o100644, 0, 0, 0)  # has inode numbers fetched
        with trio.fail_after(60):
            while not volume._session.journal.statistics()["inos"]:
                await trio.testing.wait_all_tasks_blocked()
        world.member.requests.clear()
        with pytest.raises(FsError):
            await volume.lookup(attr.ino, b"n")
        made = await volume.mknod(attr.ino, b"n", 0o100644, 0, 0, 0)
        handle = volume.opendir(attr.ino)
        assert [name for name, *_ in await volume.readdir(handle, 0)] == [b"first", b"n"]
        assert (await volume.lookup(attr.ino, b"n")).ino == made.ino
        opened, _ = await volume.create(attr.ino, b"o", 0o644, os.O_WRONLY, 0, 0)
        await volume.flush(opened)  # nothing is dirty: it does not wait for the journal
        await volume.release(opened)
        assert volume._session.journal
        assert not [request for request in world.member.requests if isinstance(request, api.Read)]
    world.check()


def test_a_listing_with_a_gap_is_not_complete(leases: Leases) -> None:
    assert leases.granted(leases.ask(0.0), 1, 0.0)
    facts = leases.facts
    facts.listed(1, b"", b"c", end=False)
    facts.listed(1, b"d", b"f", end=True)
    assert leases.name(1, b"x", 0.0) is None
    facts.listed(1, b"c", b"f", end=True)
    assert leases.name(1, b"x", 0.0) == ABSENT
    facts.drop_name(1, b"y")
    assert leases.name(1, b"x", 0.0) is None


async def test_a_listing_says_who_has_no_extended_attributes() -> None:
    """Else ls -l would ask for them file by file."""
    world = World(alone=True)
    async with world.mount() as volume:
        bare, marked = [(await volume.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)).ino for name in (b"bare", b"marked")]
        await volume.setxattr(marked, b"user.x", b"1")
        await volume.syncfs()
    async with world.mount() as volume:
        await volume.readdir(volume.opendir(ROOT_INO), 0)
        world.member.requests.clear()
        with pytest.raises(FsError) as error:
            await volume.getxattr(bare, b"security.selinux")
        assert error.value.code is Code.NO_ATTRIBUTE and await volume.listxattr(bare) == []
        assert volume.leased.lacks_s(bare) > 0 and not world.member.requests
        assert await volume.getxattr(marked, b"user.x") == b"1" and await volume.listxattr(marked) == [b"user.x"]
        assert not volume.leased.lacks_s(marked) and not world.member.requests
        await volume.setxattr(bare, b"user.y", b"2")
        assert not volume.leased.lacks_s(bare) and await volume.listxattr(bare) == [b"user.y"]
    world.check()
