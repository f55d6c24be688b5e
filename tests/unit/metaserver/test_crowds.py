"""The table of leases with hundreds of sessions: a leader that is busy for half a second is voted out."""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from metadata import api
from metadata.leases import LeaseTable
from metadata.server import leader
from metadata.server.node import Node
from metadata.state.command import CommandKind, SetTime, encode_command
from metadata.state.machine import Machine
from node.wire.errors import FsError
from node.wire.limits import GRACE_LONGER_S, LEASES_PART_BITS, METADATA_WAITING_MAX, SESSION_LEASE_S

from .world import Session, make, world


def _leased(sessions: int, inos: range) -> LeaseTable:
    table = LeaseTable(10.0, 0.5, 100_000)
    table.begin(1, (), 0.0)
    for session in range(1, sessions + 1):
        assert table.grant(session, inos, 0.0)
    return table


def test_leases_of_many_who_fall_silent_together_end_in_steps() -> None:
    table = _leased(30, range(2000))
    left = []
    for _ in range(3):
        table.lapse(11.0)
        left.append(len(table.holdings))
    assert left == [40_000, 20_000, 0]


def _largest_dict(thing: object) -> int:
    if isinstance(thing, dict):
        return max([len(thing), *[_largest_dict(value) for value in thing.values() if isinstance(value, dict)]])
    return max(map(_largest_dict, vars(thing).values()), default=0) if hasattr(thing, "__dict__") else 0


def test_no_dict_has_the_leases_of_all_sessions() -> None:
    """It would grow in one step: a third of a second at 1.4 million inodes, and twice that each time after."""
    table = _leased(0, range(0))
    for session in range(1, 6):
        table.keep(session, range(session << 14, (session + 1) << 14), 0.0)
    assert table.statistics()["leases"] == table.statistics()["exclusive"] == 5 << 14
    assert 1 << 14 < _largest_dict(table) <= 1 << LEASES_PART_BITS
    assert [recall[::2] for recall in table.seize((1, 65535, 65536), 1, 0.0)] == [(3, (65535,)), (4, (65536,))]


def _dict_bytes(thing: object) -> int:
    if isinstance(thing, dict):
        return sys.getsizeof(thing) + sum(map(_dict_bytes, thing.values()))
    return sum(map(_dict_bytes, vars(thing).values())) if hasattr(thing, "__dict__") else 0


def test_a_lease_that_stays_does_not_keep_the_room_of_those_that_were_beside_it() -> None:
    """As where programs make many files and keep few: the leader would grow with every inode that there ever was."""
    table, kept = _leased(0, range(0)), [part << LEASES_PART_BITS for part in range(1, 21)]
    for first in kept:
        table.keep(1, range(first, first + 1000), 0.0)
        table.debts.acknowledge(*table.recall(1, tuple(range(first + 1, first + 1000)))[:2])
    assert _dict_bytes(table) < 400_000
    assert [tuple(table.holdings.holders(ino)) for ino in kept] == [(1,)] * len(kept)
    assert [recall[::2] for recall in table.seize(kept, 2, 0.0)] == [(1, tuple(kept))]


def test_all_who_ask_again_after_a_recall_are_noted_once_and_wait_for_the_last() -> None:
    table = _leased(300, range(7, 8))
    *prompt, last = table.change((7,), 1000, 1)
    fired: list[int] = []
    noted = 0
    for session, number, _ in prompt:
        table.debts.acknowledge(session, number)
        table.debts.wait(table.debts.on((7,), session), partial(fired.append, session))
        noted = max(noted, sum(map(len, table.debts._waiting.values())))
    assert noted <= 300 and not fired
    table.debts.acknowledge(*last[:2])
    assert fired == [session for session, _, _ in prompt]


def test_a_leader_goes_on_ticking_while_it_answers_many_long_reads(tmp_path: Path) -> None:
    clock = trio.testing.MockClock(autojump_threshold=0)

    async def main() -> None:
        async with world(tmp_path, 3) as made:
            node = made[await made.leader()].node
            assert node is not None
            term, ticks = node.core.term, []

            def listing(error: FsError | None) -> None:
                assert error is None
                clock.jump(0.01)
                ticks.append(node.ticker.ticks)

            for _ in range(300):
                node.read(listing)
            await made.until(lambda: len(ticks) == 300)
            assert max(Counter(ticks).values()) <= 10 and node.leads(term)

    trio.run(main, clock=clock)


def test_the_only_member_does_not_answer_what_was_given_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A request's time counts from when it is read. Left in the socket it would never be too old."""
    clock = trio.testing.MockClock(autojump_threshold=0)

    async def main() -> None:
        async with world(tmp_path) as made:
            await Session.open(made)
            query, began_s = Machine.query, trio.current_time()

            def listing(machine: Machine, queries: tuple[api.Query, ...]) -> tuple[api.Result, ...]:
                clock.jump(0.1)
                return query(machine, queries)

            async def ask() -> None:
                with suppress(FsError):
                    await made.call(1, api.Read(0, (api.GetAttr(1),)), 1.0)

            monkeypatch.setattr(Machine, "query", listing)
            async with trio.open_nursery() as crowd:
                for _ in range(100):
                    crowd.start_soon(ask)
            await made.call(1, api.Read(0, (api.GetAttr(1),)), 30.0)
            assert trio.current_time() - began_s < 2.0

    trio.run(main, clock=clock)


@pytest.mark.parametrize("load", ["no time", "no room", "none"])
def test_a_leader_that_is_behind_takes_any_request_for_a_renewal(
    load: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The renewal itself lies unread behind the mount's other requests, or is refused like them."""
    monkeypatch.setattr(leader, "SESSION_EXPIRY_S", SESSION_LEASE_S + 2)

    async def main() -> None:
        async with world(tmp_path) as made:
            session = (await Session.open(made)).ident
            term = made.parts(1).leasing.table.term
            assert (await made.ask(api.Read(session, (api.GetAttr(1),), True, term))).shared == ()
            if load == "no time":
                monkeypatch.setattr(Node, "has_time", False)
            elif load == "no room":
                monkeypatch.setattr(Node, "waiting", METADATA_WAITING_MAX)
            async with trio.open_nursery() as others:
                others.start_soon(made.ask, api.Read(0, (api.GetAttr(1),)))
                for _ in range(7):
                    await trio.sleep(2)
                    await made.call(1, api.Read(session, (api.StatVolume(),), True, term))
                known = made.parts(1).node.machine.session(session)
                assert (known is not None and not known.fence) == (load != "none")
                others.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("brought", ["kept inodes", "delegated locks", "the same locks again", "a journal"])
def test_a_new_leader_fences_nobody_while_it_is_still_taking_over(brought: str, tmp_path: Path) -> None:
    """What many mounts bring at once waits for its turn. Only what comes to an end counts, and not for long."""

    async def main() -> None:
        async with world(tmp_path) as made:
            absent, *mounts = [await Session.open(made) for _ in range(7)]
            ino = (await absent.do(make(b"shared")))[0].attr.ino
            await made.running[1].stop()
            await made.start(1)
            await made.leader()
            table, machine = made.parts(1).leasing.table, made.parts(1).node.machine
            locks = api.PutLocks(ino, (api.Lock(ino, 1, False, 0, 9, False),), delegated=True)
            for turn, mount in enumerate(mounts):
                await trio.sleep(2.5)
                if brought == "kept inodes":
                    await made.call(1, api.RenewSession(mount.ident, 0, table.term, (1000 + turn,)))
                    continue
                op = api.SetAttr(ino, mode=0o600) if brought == "a journal" else locks
                sequence = 1 if brought == "the same locks again" else 1 + turn
                with suppress(FsError):
                    await made.call(1, api.Submit(mounts[0].ident, sequence, sequence, (op,), journal=True))
            assert table.counts["fenced"] == (0 if brought in ("kept inodes", "delegated locks") else 7)
            await trio.sleep(GRACE_LONGER_S + 0.5)
            assert not table.in_grace and (known := machine.session(absent.ident)) is not None and known.fence

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_session_does_not_expire_while_its_renewals_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are answered when all is applied that was committed before. Short entries leave time for the ticks."""
    monkeypatch.setattr(leader, "SESSION_EXPIRY_S", 2.0)
    clock = trio.testing.MockClock(autojump_threshold=0)

    async def main() -> None:
        async with world(tmp_path, 3) as made:
            session = (await Session.open(made)).ident
            node = made.parts(await made.leader()).node
            for _ in range(400):
                node.propose(encode_command(CommandKind.SET_TIME, made.wall_ns, SetTime()), lambda *_: clock.jump(0.01))
            await made.until(lambda: node.core.log.committed == node.core.log.last)
            while node.stable.applied < node.core.log.committed:
                with suppress(FsError):
                    await made.call(node.member, api.RenewSession(session, 0, node.core.term), 0.5)
            await made.ask(api.RenewSession(session, 0, node.core.term))

    trio.run(main, clock=clock)
