"""Which groups are written on the loop and which in a thread."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import cast

import pytest
import trio
import trio.testing

from node.wire.errors import Code
from node.wire.limits import MAKE_ROOM_S, STORE_GROUP_BYTES_MAX, STORE_HUNG_S
from storage.api import Heartbeat
from storage.records import Kind
from storage.server.committer import Committer
from storage.server.heartbeat import Heartbeats
from storage.store import BlockStore, Operation
from tests.unit.storage.test_heartbeat import STATUS, Member, leader


class Store:
    """Stands in for a BlockStore: notes who commits what. And for the clock, on which only commits take time."""

    def __init__(self) -> None:
        self.groups: list[tuple[bool, int]] = []  # on the loop, operations
        self.pause_s = 0.0
        self.meanwhile: Callable[[], object] = lambda: None
        self.checkpoint_due = self.checkpoint_wanted = False
        self.checkpoints = 0
        self.journal = SimpleNamespace(segments=SimpleNamespace(reads_begun_s={}))
        self._loop = threading.get_ident()
        self._now_s = 0.0

    def perf_counter(self) -> float:
        return self._now_s

    def commit(self, operations: Sequence[Operation]) -> None:
        self._now_s += self.pause_s
        self.meanwhile()
        self.groups.append((threading.get_ident() == self._loop, len(operations)))

    def checkpoint(self) -> None:
        assert threading.get_ident() != self._loop
        self.checkpoints += 1
        self.checkpoint_due = self.checkpoint_wanted = False


def operation(size_bytes: int) -> Operation:
    return Operation(Kind.DATA, b"n" * 32, 1, size_bytes, bytes(size_bytes))


async def commit(committer: Committer, size_bytes: int) -> None:
    done = trio.Event()
    committer.submit([operation(size_bytes)], done.set)
    await done.wait()


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    made = Store()
    monkeypatch.setattr("storage.server.committer.time", made)
    return made


async def test_small_groups_on_the_loop_large_ones_in_a_thread(nursery: trio.Nursery, store: Store) -> None:
    committer = Committer(cast(BlockStore, store))
    await nursery.start(committer.run)
    await commit(committer, 1000)
    await commit(committer, 1 << 20)
    await commit(committer, 1000)
    assert store.groups == [(True, 1), (False, 1), (True, 1)]


async def test_a_slow_disk_leaves_the_loop(nursery: trio.Nursery, store: Store) -> None:
    """And comes back when it is fast again."""
    committer = Committer(cast(BlockStore, store))
    await nursery.start(committer.run)
    store.pause_s = 0.03
    for _ in range(3):
        await commit(committer, 1000)
    assert [inline for inline, _ in store.groups] == [True, False, False]
    store.pause_s = 0.0
    for _ in range(60):
        await commit(committer, 1000)
    assert store.groups[-1] == (True, 1)


async def test_a_server_is_silent_while_its_disk_hangs(nursery: trio.Nursery, store: Store) -> None:
    committer, member = Committer(cast(BlockStore, store)), Member(leader)
    beats = Heartbeats([(1, member)], lambda: Heartbeat(STATUS), lambda *_: None, interval_s=2, hangs=committer.hangs)
    store.meanwhile = lambda: trio.from_thread.run(beats.beat)
    await nursery.start(committer.run)
    for pause_s, heard in ((STORE_HUNG_S - 1, 1), (STORE_HUNG_S + 1, 0)):
        store.pause_s, member.asked = pause_s, 0
        await commit(committer, 1 << 20)
        assert (beats.unready() is None) == bool(heard)
        assert member.asked == heard and await beats.beat() and beats.unready() is None


async def test_what_waits_is_grouped_up_to_a_bound(nursery: trio.Nursery) -> None:
    store = Store()
    committer = Committer(cast(BlockStore, store))
    half = STORE_GROUP_BYTES_MAX // 2
    done: list[int] = []
    for at, size_bytes in enumerate((10, 10, half, half, 10, STORE_GROUP_BYTES_MAX + 5, 10)):
        committer.submit([operation(size_bytes)], lambda at=at: done.append(at))
    await nursery.start(committer.run)
    await committer.flush()
    assert [count for _, count in store.groups] == [3, 2, 1, 1]
    assert done == list(range(7))
    await committer.flush()


async def test_a_flush_does_not_wait_for_what_comes_after_it(nursery: trio.Nursery, store: Store) -> None:
    """A server that stops goes on healing. Where its disk is the slowest part, something always waits for that."""
    committer = Committer(cast(BlockStore, store))
    done: list[int] = []

    def pull(number: int) -> None:
        def stored() -> None:
            done.append(number)
            if number < 100:
                pull(number + 1)

        committer.submit([operation(10)], stored)

    pull(1)
    await nursery.start(committer.run)
    await committer.flush()
    assert 0 < len(done) < 100


@pytest.mark.parametrize("due", [False, True])
async def test_the_catalog_is_committed(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock, due: bool
) -> None:
    # The commit runs in a thread, for which a clock that jumps at once does not wait.
    autojump_clock.autojump_threshold = 0.5 if due else 0
    store = Store()
    committer = Committer(cast(BlockStore, store))
    await nursery.start(committer.run)
    store.checkpoint_wanted, store.checkpoint_due = True, due
    await commit(committer, 10)
    begun = trio.current_time()
    while store.checkpoints == 0:  # noqa: ASYNC110  # a clock that jumps needs somebody who sleeps
        await trio.sleep(0.25)
    assert (trio.current_time() - begun < 1) is due
    await trio.sleep(60)
    assert store.checkpoints == 1


class Full(Store):
    """One without room, of whose garbage each step of the cleaner frees ``frees_bytes``."""

    room_bytes, stored_bytes = 0, 1000

    def __init__(self, garbage_bytes: int, frees_bytes: int, step_s: float, clock: trio.testing.MockClock) -> None:
        super().__init__()
        self.used_bytes, self.steps = self.stored_bytes + garbage_bytes, 0
        self._frees_bytes, self._step_s, self._clock = frees_bytes, step_s, clock

    def commit(self, operations: Sequence[Operation]) -> None:
        for operation in operations:
            operation.code = operation.code or (Code.NO_SPACE if len(operation.payload) > self.room_bytes else 0)

    async def clean(self) -> int:
        self._clock.jump(self._step_s)
        self.steps += 1
        self.room_bytes += self._frees_bytes
        self.used_bytes -= self._frees_bytes
        return self._frees_bytes


@pytest.mark.parametrize(
    ("garbage_bytes", "frees_bytes", "step_s", "codes", "steps"),
    [
        (500, 40, 0.0, [0, 0], 3),
        (500, 40, MAKE_ROOM_S * 0.6, [Code.OVERLOADED, 0], 3),
        (500, 0, 0.0, [Code.NO_SPACE] * 2, 1),  # and the cleaner is left alone for a while
        (50, 1, 0.0, [Code.NO_SPACE] * 2, 0),  # all of it would not do
    ],
)
async def test_a_put_without_room_waits_for_the_cleaner_where_that_helps(
    nursery: trio.Nursery, mock_clock: trio.testing.MockClock, garbage_bytes: int, frees_bytes: int, step_s: float,
    codes: list[int], steps: int,
) -> None:
    store = Full(garbage_bytes, frees_bytes, step_s, mock_clock)
    committer = Committer(cast(BlockStore, store), store.clean)
    await nursery.start(committer.run)
    for code in codes:
        operation, done = Operation(Kind.DATA, bytes(32), 1, payload=bytes(100)), trio.Event()
        committer.submit([operation], done.set)
        await done.wait()
        assert operation.code == code
    assert store.steps == steps
