"""Whom a member does not let in, and what it does not do for an operator."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from metadata import api
from metadata.store.log import LogStore
from node.host.keys import create_keys, key_path
from node.rpc.client import Connection
from node.rpc.security import CurveKeys, Security
from node.wire.errors import FsError
from tests.unit.metaserver.world import Session, World, without_a_thread, world
from tests.unit.store.test_backups import at_rest, state_of


async def test_only_members_reach_what_members_say_among_themselves(tmp_path: Path, autojump_clock: object) -> None:
    own = create_keys(key_path(tmp_path / "cluster.toml", "metadata-1"))
    client, server = CurveKeys.generate(), CurveKeys.generate()
    made = World(tmp_path, 1)
    member = replace(made.config.member(1), public_key=own.public.decode())
    made.config = replace(made.config, transport="tcp", members=(member,), clients=(client.public.decode(),))

    async def enter(address: str, keys: CurveKeys) -> Connection:
        cluster, security = made.config.cluster_id_bytes, Security.curve_client(keys, own.public)
        connection = Connection(made.transport, address, api.CATALOGUE, cluster_id=cluster, security=security)
        await made.nursery.start(connection.run)
        await connection.wait_connected()
        return connection

    async with trio.open_nursery() as made.nursery:
        await made.start(1)
        made.connections[1] = await enter(member.address, client)
        await made.ask(api.ChangeServer("introduce", "storage-1", "ipc://s1", server.public.decode()))
        await trio.sleep(1)  # it is let in with the next tick
        await enter(member.address, server)
        await enter(member.peer_address, own)
        for keys in (client, server):
            with pytest.raises(FsError, match="does not accept this key"):
                await enter(member.peer_address, keys)
        made.nursery.cancel_scope.cancel()


async def test_no_learner_is_promoted_that_has_died(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr(trio.to_thread, "run_sync", without_a_thread)
    async with world(tmp_path) as made:
        await made.add(2)
        await made.start(2)
        await trio.sleep(2)
        await made.running[2].crash()
        with pytest.raises(FsError, match="a voter must live"):
            await made.call(1, api.ChangeMembers("promote", "metadata-2"))


async def test_no_member_is_added_with_the_name_or_an_address_of_another(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with world(tmp_path) as made:
        for name, address, peers in ((1, 2, 2), (2, 1, 2), (2, 2, 1)):
            with pytest.raises(FsError, match="metadata-1 .*already"):
                await made.ask(api.ChangeMembers("add", f"metadata-{name}", f"ipc://m{address}", f"ipc://p{peers}"))


async def test_a_learner_is_not_ready_while_nobody_leads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Its connection to the former leader stands, and it never campaigns, by which a voter forgets that one."""
    monkeypatch.setattr(trio.to_thread, "run_sync", without_a_thread)
    async with world(tmp_path, 2) as made:
        await made.add(3)
        await made.start(3)
        await trio.sleep(5)
        assert made[3].unready() is None
        other = 3 - await made.leader()
        await made.running[other].crash()
        await trio.sleep(10)
        assert made[3].unready() == "no leader"
        await made.start(other)
        await trio.sleep(10)
        assert made[3].unready() is None


async def test_no_voter_is_removed_while_one_that_is_needed_is_dead(tmp_path: Path, autojump_clock: object) -> None:
    """Although it has every entry. Nor is the number of who is removed given again."""
    async with world(tmp_path, 3) as made:
        leader = await made.leader()
        await made.add(4)
        await made.remove(4)
        await made.add(5)
        await trio.sleep(1)
        good, dead = made.running.keys() - {leader}
        await made.running[dead].crash()
        await trio.sleep(0.1)
        with pytest.raises(FsError, match="only 1 of 2 voters would live"):
            await made.call(leader, api.ChangeMembers("remove", f"metadata-{good}"))


async def test_no_member_goes_on_alone_that_has_lost_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    async with world(tmp_path) as made:
        await Session.open(made)
        monkeypatch.setattr(LogStore, "damaged", True)
        with pytest.raises(FsError, match="does not have the whole state itself"):
            await made.call(1, api.ChangeMembers("recover", "metadata-1"))


async def test_no_member_goes_on_alone_that_has_lost_its_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr(trio.to_thread, "run_sync", without_a_thread)
    async with world(tmp_path, 3, trailing=5) as made:
        await at_rest(made, 1, 2, 3)
        for running in made.running.values():
            await running.stop()
        state_of(made).unlink()
        await made.start(1)
        with pytest.raises(FsError, match="does not have the whole state itself"):
            await made.ask(api.ChangeMembers("recover", "metadata-1"))
        assert not made[1].is_to_be_alone


async def test_no_member_goes_on_alone_that_was_wiped(tmp_path: Path, autojump_clock: object) -> None:
    """It waits for the others and has no service yet."""
    async with world(tmp_path, 3) as made:
        await made.leader()
        for running in made.running.values():
            await running.crash()
        shutil.rmtree(made[1].place.data)
        await made.start(1)
        with pytest.raises(FsError, match="does not have the whole state itself: recover another") as raised:
            await made.call(1, api.ChangeMembers("recover", "metadata-1"))
        assert not raised.value.retryable


async def test_a_state_that_was_put_back_from_another_cluster_is_refused(
    tmp_path: Path, autojump_clock: object
) -> None:
    ours, theirs = World(tmp_path, 1), World(tmp_path / "other", 1)
    theirs.path.mkdir()
    theirs.config = replace(theirs.config, cluster_id="f" * 32)
    for made in (ours, theirs):
        async with trio.open_nursery() as made.nursery:
            await made.start(1)
            await made.leader()
            await trio.sleep(1)
            await made.running[1].stop()
    shutil.copytree(state_of(theirs).parent, state_of(ours).parent, dirs_exist_ok=True)
    with trio.fail_after(5), pytest.raises(FsError, match="holds the volume of cluster ffff"):
        await ours.make(1).run(trio.Event())


@pytest.mark.parametrize(
    ("keyed", "address", "peer_address", "key"),
    [
        (True, "ipc://m2", "tcp://h:2", ""),
        (True, "tcp://h:1", "tcp://h:2", "\xe4" * 40),
        (False, "ipc://m2", "tcp://h:2", ""),
        (False, "tcp://h:1", "ipc://p2", "k" * 40),
    ],
)
async def test_no_member_is_added_to_whom_no_connection_can_be_made(
    tmp_path: Path, autojump_clock: object, keyed: bool, address: str, peer_address: str, key: str
) -> None:
    """Everybody would end at the attempt, and again at each start."""
    async with world(tmp_path, keyed=keyed) as made:
        with pytest.raises(FsError, match="INVALID"):
            await made.ask(api.ChangeMembers("add", "metadata-2", address, peer_address, key))
