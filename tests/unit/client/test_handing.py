"""Tables of locks on their way to the service: each is sent once, all of it fits, and nothing of it stays here."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from fusefs.client.handing import Handing
from fusefs.client.leases import Leases
from fusefs.client.locktables import LockTables
from fusefs.client.volume import Volume
from metadata.api import Held, PutLocks
from node.wire.errors import FsError
from node.wire.limits import LOCAL_LOCKED_FILES_MAX, LOCAL_LOCKS_MAX

from .test_locks_alone import Locks, byte, scene
from .test_locks_delegated import readers

INO = 5


def held(owner: int, low: int, high: int, *, exclusive: bool = False) -> Held:
    return Held(False, 1, owner, low, high, exclusive, 7)


@pytest.mark.parametrize("ends", [False, True])
async def test_a_table_that_comes_while_another_is_under_way_is_waited_for(ends: bool, autojump_clock: object) -> None:
    """``ends``: the session does in between, and the first is waited for no more."""
    leases, executed = Leases(on=True, lease_s=10.0, bytes_max=1 << 20), list[int]()

    async def send(tables: tuple[PutLocks, ...]) -> None:
        await trio.sleep(tables[0].ino)
        executed.extend([table.ino for table in tables])

    async with trio.open_nursery() as nursery:
        handing = Handing(leases, nursery, send)
        handing.add(PutLocks(1, (), True))
        await trio.testing.wait_all_tasks_blocked()
        if ends:
            handing.clear()
            assert not handing.inos and not leases.locking(1)
        handing.add(PutLocks(2, (), True))
        await handing.arrived((2,), trio.current_time() + 20)
        assert executed == [1, 2]
    assert executed == [1, 2] and not handing.inos and not leases.locking(2)


def test_the_last_lock_that_a_table_takes_may_split_another() -> None:
    for few in range(1, 4):
        tables = LockTables()
        for owner in range(few):
            tables.request(INO, held(owner, 1000 * owner, 1000 * owner + 999), 0)
        at = 1
        while not tables.full(INO):
            tables.request(INO, held(0, at, at, exclusive=True), 0)
            at += 2
        assert len(tables.take(INO).locks) <= LOCAL_LOCKS_MAX


def test_no_more_tables_are_begun_than_can_be_handed_over() -> None:
    tables = LockTables()
    for ino in range(LOCAL_LOCKED_FILES_MAX + 1):
        tables.adopt(ino, [held(1, 0, 0)])
    assert len(tables) == LOCAL_LOCKED_FILES_MAX and tables.full(ino) and not tables.full(0)


def test_who_weakens_his_lock_tells_whose_turn_has_come() -> None:
    tables = LockTables()
    assert tables.request(INO, held(1, 0, 9, exclusive=True), 0) == (True, [])
    assert tables.request(INO, held(2, 0, 9), 22) == (False, [])
    assert tables.request(INO, held(1, 0, 9), 0) == (True, [22])


def test_what_is_waited_for_is_told_as_well() -> None:
    """The service may grant it, and the unlock has to go there then."""
    tables, adopted, wanted = LockTables(), held(1, 0, 0), held(2, 0, 0, exclusive=True)
    tables.adopt(INO, [adopted])
    tables.request(INO, wanted, 22)
    assert tables.untold(INO) == [wanted]


@pytest.mark.parametrize("end", ["taken", "cleared"])
@pytest.mark.parametrize("delegated", [False, True])
def test_the_next_table_of_a_file_inherits_nothing(delegated: bool, end: str) -> None:
    tables, locks = LockTables(), [held(1, 2 * at, 2 * at) for at in range(20)]
    if delegated:
        for one in locks:
            tables.share(INO, one)
    else:
        tables.adopt(INO, locks)
        tables.request(INO, held(2, 0, 0, exclusive=True), 22)
    if end == "taken":
        tables.take(INO)
    else:
        tables.clear()
    assert vars(tables) == vars(LockTables())


def test_nor_of_one_whose_last_lock_has_ended() -> None:
    tables = LockTables()
    tables.share(INO, held(1, 0, 0))
    tables.unlock(INO, held(1, 0, 0))
    assert vars(tables) == vars(LockTables())


def test_who_fills_table_after_table_is_refused_a_lock_and_keeps_his_session(
    quick_line: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each is found full by an unlock."""
    monkeypatch.setattr("metadata.state.locks.LOCKS_PER_INODE_MAX", LOCAL_LOCKS_MAX)
    monkeypatch.setattr("metadata.state.locks.LOCKS_DELEGATED_MAX", 2 * LOCAL_LOCKS_MAX)

    async def play(truth: Locks, first: Volume, second: Volume) -> None:
        one, two = await readers(truth, first, second)
        with pytest.raises(FsError, match="^NO_LOCKS"):
            for at in range(2, 10 * LOCAL_LOCKS_MAX, 2):
                await byte(first, one, at, False)
                await byte(first, one, 0, False)
                await byte(first, one, 0, None)
        assert (await second.locking.get(two, 1, flock=False, low=2, high=2, exclusive=True)).taken

    scene(play)
