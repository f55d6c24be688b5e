"""One member goes on where the others are lost: whatever it was, and however far it had come."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from metadata import api
from metadata.raft.messages import ConfState
from node.wire.errors import Code, FsError
from node.wire.limits import MEMBERS_SKIPPED
from tests.harness import rot
from tests.unit.metaserver.test_member import beat
from tests.unit.metaserver.world import Session, World, make, without_a_thread, world
from tests.unit.store.test_backups import NAME, at_rest, has, state_of


async def recover(made: World, number: int) -> None:
    """As the command and the process do."""
    for other, running in made.running.items():
        if other != number:
            await running.crash()
    await trio.sleep(5)
    await made.call(number, api.ChangeMembers("recover", f"metadata-{number}"))
    await made.running[number].ended.wait()
    assert made[number].is_to_be_alone
    made.wall_ns += 1
    await made.start(number, alone=True)
    await made.running[number].crash()  # it is decided, whatever is applied yet
    await made.start(number)
    await made.leader(number)


@pytest.mark.parametrize("who", ["leader", "follower", "learner", "behind"])
async def test_it_has_what_it_had_and_takes_new_members(
    tmp_path: Path, who: str, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trio.to_thread, "run_sync", without_a_thread)
    async with world(tmp_path, 3) as made:
        await made.add(4)
        await made.start(4)
        session, leader = await Session.open(made), await made.leader()
        number = {"leader": leader, "learner": 4}.get(who, leader % 3 + 1)
        await session.do(make(b"old"))
        if who == "behind":
            await trio.sleep(1)
            await made.running[number].stop()
            for name in sorted(f"metadata-{other}" for other in {1, 2, 3} - {number}) * 3:
                await made.ask(api.ChangeMembers("transfer", name))
            session = await Session.open(made)
        known_term = (await made.ask(api.RenewSession(session.ident))).lease_term
        (last,) = await session.do(make(b"last"))
        await trio.sleep(5)
        if who == "behind":
            for running in made.running.values():
                await running.crash()
            await made.start(number)
        await recover(made, number)
        node, new = made[number].node, await Session.open(made)
        assert node is not None and node.stable.conf == ConfState((number,)) and node.core.term > known_term
        assert isinstance(await new.look(b"old"), api.AttrResult)
        assert isinstance(await new.look(b"last"), api.AttrResult) == (who != "behind")
        with pytest.raises(FsError) as ended:
            await session.do(make(b"on what may be lost"))
        assert ended.value.code is Code.UNKNOWN_SESSION
        newcomer = 5 + MEMBERS_SKIPPED
        await made.join(newcomer)
        (made_now,) = await new.do(make(b"new"))
        assert made_now.attr.ino > last.attr.ino, "a program may still be in what is lost"


async def test_a_change_of_members_that_only_it_has_counts_too(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with world(tmp_path, 3) as made:
        await Session.open(made)
        leader = await made.leader()
        for number in made.running.keys() - {leader}:
            await made.running[number].crash()
        with contextlib.suppress(FsError):
            await made.call(leader, api.ChangeMembers("add", "metadata-4", "ipc://m4", "ipc://p4"), 0.2)
        await recover(made, leader)
        node = made[leader].node
        assert node is not None and node.stable.conf == ConfState((leader,))
        assert node.stable.directory.highest == 4 + MEMBERS_SKIPPED


async def test_damage_that_shows_only_as_it_begins_alone_does_not_cost_the_volume(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody is left to bring another state."""
    monkeypatch.setattr(trio.to_thread, "run_sync", without_a_thread)
    async with world(tmp_path, 3, trailing=5) as made:
        await at_rest(made, 1, 2, 3)
        for number in (2, 3):
            await made.running[number].crash()
        await trio.sleep(3)
        rot(state_of(made), NAME)
        await recover(made, 1)
        assert await has(await Session.open(made), b"0", b"39")


async def test_not_while_another_one_answers(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    async with world(tmp_path, 3) as made:
        await Session.open(made)
        await made.running[3].crash()
        with pytest.raises(FsError, match="metadata-2 answers too"):
            await made.call(1, api.ChangeMembers("recover", "metadata-1"))
        assert not made[1].is_to_be_alone


async def test_chunk_servers_that_have_met_it_are_refused_by_the_former_service(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with world(tmp_path, 3) as made:
        stored = msgspec.structs.replace(beat(1, blocks=7), founded_ns=(await made.ask(beat(1))).founded_ns)
        await trio.sleep(1)
        await recover(made, 1)
        stored = msgspec.structs.replace(stored, founded_ns=(await made.ask(stored)).founded_ns)
        await made.running[1].stop()
        await made.start(2, 3)
        with pytest.raises(FsError, match="another volume"):
            await made.ask(stored)
