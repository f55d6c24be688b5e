"""Members that have missed changes of the cluster, and whose cluster.toml is as old as that."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import msgspec
import pytest
import trio
import trio.testing

from metadata import api
from node.host.cluster import ClusterConfig
from node.wire.errors import FsError
from node.wire.limits import MEMBERS_SKIPPED
from storage.api import Heartbeat, ServerStatus
from tests.unit.metaserver.test_alone import recover
from tests.unit.metaserver.world import World, without_a_thread, world


@pytest.fixture(autouse=True)
def simulated_time(autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trio.to_thread, "run_sync", without_a_thread)


async def lead(made: World, number: int) -> None:
    await made.ask(api.ChangeMembers("transfer", f"metadata-{number}"))


async def start_with(made: World, number: int, config: ClusterConfig) -> None:
    newest, made.config = made.config, config
    await made.start(number)
    made.config = newest


async def follows(made: World, number: int, leader: int) -> None:
    await made.until(lambda: made.parts(leader).node.machine.formatted)  # the first leader is settled before that
    applied = made.parts(leader).node.machine.applied
    await made.until(lambda: (node := made[number].node) is not None and node.machine.applied >= applied)


async def test_a_chunk_server_at_the_address_of_a_former_one_has_its_own_name(tmp_path: Path) -> None:
    async with world(tmp_path, servers=1) as made:
        await made.ask(Heartbeat(ServerStatus(0, bytes(16), "ipc://s1", 0, 1 << 30, 0, name="storage-2")))
        assert [record.name for record in made.parts(1).node.machine.servers()] == ["storage-2"]


async def test_one_that_was_away_makes_a_quorum_with_those_that_came_meanwhile(tmp_path: Path) -> None:
    async with world(tmp_path, 3, keyed=True) as made:
        await made.leader()
        old = made.config
        await made.running[3].stop()
        await made.join(4)
        await lead(made, 4)
        await follows(made, 1, await made.leader(4))
        for number in (1, 2):
            await made.running[number].crash()
        with pytest.raises(FsError):
            await made.call(4, api.OpenSession(bytes(16), "host", "/mnt", "test"), 0.5)
        await made.until(lambda: not made.parts(4).node.leader)
        last = made.parts(4).node.core.log.last
        assert last > made.parts(1).node.core.log.last, "4 votes for nobody else"
        await made.start(1)
        await start_with(made, 3, old)
        await made.until(lambda: made.parts(3).node.machine.applied >= last)


async def test_a_newcomer_follows_a_leader_that_its_file_does_not_name(tmp_path: Path) -> None:
    async with world(tmp_path, keyed=True) as made:
        await made.join(2)
        await lead(made, 2)
        await made.add(3)
        first, _, own = made.config.members
        await start_with(made, 3, msgspec.structs.replace(made.config, members=(first, own)))
        await follows(made, 3, 2)


async def test_one_whose_connections_stood_hears_of_a_new_leader_too(tmp_path: Path) -> None:
    async with world(tmp_path, 3, keyed=True) as made:
        await lead(made, 1)
        with mock.patch.object(made.parts(3).node, "step"):  # it misses all entries
            await made.join(4)
            await lead(made, 4)
        await follows(made, 3, 4)


async def test_a_removed_member_does_not_come_back_by_the_word_of_one_that_was_away(tmp_path: Path) -> None:
    async with world(tmp_path, 3, keyed=True) as made:
        await made.add(4)
        await follows(made, 3, await made.leader())
        old = made.config
        await made.running[3].stop()
        await made.remove(4)
        await start_with(made, 3, old)
        await trio.sleep(2)
        assert all(4 not in made[number].peers.peers for number in (1, 2, 3))


async def misses_an_addition(made: World) -> None:
    """Member 3 meets member 4, of which its log has nothing. Then the others are lost."""
    await lead(made, 1)
    await follows(made, 3, await made.leader(1))
    made.parts(3).node.step = mock.Mock()
    await made.add(4)
    await made.start(4)
    await made.until(lambda: made[3].peers.pins.get(4))
    for number in (1, 2):
        await made.running[number].crash()


async def test_one_that_goes_on_alone_gives_up_whom_it_has_only_heard_of(tmp_path: Path) -> None:
    async with world(tmp_path, 3, keyed=True) as made:
        old = made.config
        await misses_an_addition(made)
        made.config = old
        await recover(made, 3)
        assert not made[3].peers.peers
        await made.add(4 + MEMBERS_SKIPPED)  # under number 4 it would be taken for one that has lost its data


async def test_nobody_goes_on_alone_while_one_answers_that_it_has_only_heard_of(tmp_path: Path) -> None:
    async with world(tmp_path, 3, keyed=True) as made:
        await misses_an_addition(made)
        await trio.sleep(1)
        with pytest.raises(FsError, match="metadata-4 answers too"):
            await made.call(3, api.ChangeMembers("recover", "metadata-3"))


async def test_one_that_goes_on_alone_gives_up_whom_it_has_never_heard_of(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        await follows(made, 3, await made.leader())
        old = made.config
        await made.running[3].stop()
        await made.join(4)
        for running in made.running.values():
            await running.crash()
        newest, made.config = made.config, old
        await made.start(3)
        await recover(made, 3)
        made.config = newest
        with pytest.RaisesGroup(pytest.RaisesExc(FsError, match="has gone on without it"), flatten_subgroups=True):
            with trio.fail_after(10):
                await made.make(4).run(trio.Event())
