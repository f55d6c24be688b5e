"""Chunk servers that should be gone and run all the same: removed ones, and hosts that were restored from an image."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from pathlib import Path
from unittest import mock

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from metadata import api
from node.rpc import client
from node.rpc.client import Connection
from node.rpc.server import Call, Server
from node.wire.errors import Code, FsError
from node.wire.limits import FIRST_HEARD_S, HEAL_ASK_S
from storage import api as storage
from tests.unit.metaserver.test_member import beat
from tests.unit.metaserver.world import Session, World, without_a_thread, world


@pytest.fixture(autouse=True)
def simulated_time(autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trio.to_thread, "run_sync", without_a_thread)


async def serve(made: World, heartbeat: storage.Heartbeat) -> trio.CancelScope:
    """Run a chunk server that holds nothing and carries out no orders, until the scope is cancelled."""

    async def run(task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        own = 0

        def digests(call: Call) -> None:
            if call.request.server != own:
                raise FsError(Code.STALE, f"this is chunk server {own}")
            empty = [storage.GroupDigest(group, 0, 0, bytes(16), 0) for group in call.request.wanted]
            call.reply(storage.GroupDigestsReply(tuple(empty)))

        server = Server(made.transport, heartbeat.status.address, cluster_id=made.config.cluster_id_bytes)
        server.register(storage.CATALOGUE.by_request[storage.GroupDigests], digests)
        async with trio.open_nursery() as nursery:
            await nursery.start(server.run)
            own = (await made.ask(heartbeat)).server
            task_status.started(nursery.cancel_scope)
            while True:
                await trio.sleep(1)
                await made.ask(replace(heartbeat, lists=1))

    scope: trio.CancelScope = await made.nursery.start(run)
    return scope


async def a_silence(made: World) -> None:
    """Wait until who does not go on beating is silent."""
    made.parts(1).leader.fleet.silent_after_s = 2.0
    await trio.sleep(3)


def records(made: World) -> list[api.ServerRecord]:
    return list(made.parts(1).node.machine.servers())


@pytest.mark.parametrize("how", ["lost", "drain"])
async def test_a_removed_one_does_not_put_out_the_one_that_has_its_address_now(tmp_path: Path, how: str) -> None:
    """The host's name was given to another machine: the old one is reached no more, but is heard."""
    async with world(tmp_path, servers=2) as made:
        await made.ask(beat(1))
        await serve(made, beat(2))
        await a_silence(made)
        await made.ask(api.ChangeServer(how, "storage-1"))
        await made.until(lambda: records(made)[0].note)
        await serve(made, replace(beat(3), status=replace(beat(3).status, address="ipc://s1")))
        await Session.open(made)
        await made.until(lambda: records(made)[2].state == "serving")
        for _ in range(2):
            with suppress(FsError):
                await made.call(1, replace(beat(1), lists=1))
            await trio.sleep(0.1)
            assert records(made)[2].state == "serving"
            await trio.sleep(1)


async def test_one_that_was_given_up_has_its_address_back_soon_after_the_other_has_ended(tmp_path: Path) -> None:
    """As where its disk was not mounted."""
    async with world(tmp_path, servers=1) as made:
        await made.ask(beat(1))
        empty = await serve(made, beat(1, uuid=b"e" * 16))
        await made.until(lambda: records(made)[0].note == "lost")
        empty.cancel()
        await trio.sleep(0.1)
        with trio.fail_after(2 * HEAL_ASK_S):
            await serve(made, beat(1))
        await made.until(lambda: [record.note for record in records(made)] == ["", "lost"])


async def test_a_new_leader_waits_for_the_other_one_only_until_it_would_have_been_heard(tmp_path: Path) -> None:
    """All was stopped to mount the disk. `fusefs up` does not wait as long as ``metadata.silent`` may be."""
    async with world(tmp_path, servers=1) as made:
        await made.ask(beat(1))
        await made.ask(beat(1, uuid=b"e" * 16))
        await made.until(lambda: records(made)[0].note == "lost")
        await made.running[1].stop()
        await made.start(1)
        await made.leader()
        with pytest.raises(FsError, match="this store is out"):
            await made.call(1, beat(1))
        await trio.sleep(FIRST_HEARD_S)
        assert (await made.call(1, beat(1))).server == 1


@pytest.mark.parametrize(
    "how, heard, code",
    [("drain", 1, None), ("drain", 2, Code.NO_SPACE), ("lost", 2, Code.BUSY), ("introduce", 2, Code.EXISTS)],
)
async def test_a_new_leader_hears_the_servers_before_it_lets_one_go(
    tmp_path: Path, how: str, heard: int, code: Code | None
) -> None:
    """Of one that it has not heard it knows neither that it lives, nor what it stores, nor its room."""
    async with world(tmp_path, servers=2) as made:
        for number in (1, 2):
            await made.ask(beat(number))
        await made.running[1].stop()
        await made.start(1)
        beats = {1: beat(1, used=1000), 2: beat(2, used=1 << 30 if code else 0)}
        await made.ask(beats.pop(heard))
        await made.ask(api.GetHealing())  # it has begun
        namesake = ("tcp://127.0.0.1:1", "k" * 40) if how == "introduce" else ()
        request = api.ChangeServer(how, "storage-1", *namesake)
        with pytest.raises(FsError, match="the leader is new"):
            await made.call(1, request)
        await made.ask(*beats.values())
        with pytest.raises(FsError, check=lambda error: error.code is code) if code else nullcontext():
            await made.call(1, request)


def done(order: storage.SyncGroup) -> storage.GroupReport:
    return storage.GroupReport(order.order, order.group, order.groups, order.pg_epoch, True, 0, 0, 1, 1, 1, b"", 0)


async def test_a_copy_that_is_not_at_its_address_does_not_report_for_the_store(tmp_path: Path) -> None:
    """It has name, address and identity of the store. Were it believed, others would drop what only it has fetched."""
    async with world(tmp_path, servers=2) as made:
        for number in (1, 2):
            await serve(made, beat(number))
        machine = made.parts(1).node.machine
        await made.until(lambda: machine.table)
        await Session.open(made)
        await made.ask(api.ChangeServer("drain", "storage-1"))
        await trio.sleep(2)
        copy = Connection(made.transport, "ipc://m1", api.CATALOGUE, cluster_id=made.config.cluster_id_bytes)
        with mock.patch.object(client, "incarnation", lambda: b"c" * 16):
            await made.nursery.start(copy.run)
            await copy.wait_connected()
        before = [group for group, row in enumerate(machine.table) if 1 in row]
        for _ in range(5):
            with suppress(FsError):
                orders = (await copy.call(replace(beat(2), lists=1))).body.orders
                await copy.call(replace(beat(2), lists=1, reports=tuple(map(done, orders))))
            await trio.sleep(1)
        assert [group for group, row in enumerate(machine.table) if 1 in row] == before


def keyed(heartbeat: storage.Heartbeat, key: str, **changes: str) -> storage.Heartbeat:
    return replace(heartbeat, status=replace(heartbeat.status, public_key=key * 40, **changes))


async def test_chunk_servers_are_not_told_the_key_of_a_removed_one(tmp_path: Path) -> None:
    """They let in whomever they are told of."""

    async def told() -> list[str]:
        return [server.public_key for server in (await made.ask(beat(1))).servers]

    async with world(tmp_path, servers=1) as made:
        await made.ask(beat(1))
        await made.ask(api.ChangeServer("introduce", "storage-2", "ipc://s2", "k" * 40))
        await made.ask(keyed(beat(2), "k"))
        await made.ask(api.ChangeServer("drain", "storage-2"))
        await made.until(lambda: records(made)[1].note == "drained")
        assert "k" * 40 in await told(), "rows may still have to read from it"
        await made.ask(api.ChangeServer("remove", "storage-2"))
        assert "k" * 40 not in await told()


@pytest.mark.parametrize("store", [b"%016d" % 1, b"e" * 16])
async def test_a_removed_one_does_not_take_the_key_from_the_one_that_has_its_name_now(
    tmp_path: Path, store: bytes
) -> None:
    """Its host is up again, with a change in its cluster.toml or with a new disk."""
    async with world(tmp_path, servers=1) as made:
        await made.ask(keyed(beat(1), "o"))
        await a_silence(made)
        await made.ask(api.ChangeServer("lost", "storage-1"))
        await made.ask(api.ChangeServer("introduce", "storage-1", "ipc://s2", "n" * 40))
        await made.ask(keyed(beat(2), "n", name="storage-1"))
        await made.ask(keyed(beat(1, uuid=store), "o", rack="another"))
        await trio.sleep(1)
        assert [known.public_key for known in made.parts(1).node.machine.introduced] == ["n" * 40]


async def test_one_that_moves_and_gets_another_key_loses_the_former(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        await made.ask(beat(2))
        await made.ask(api.ChangeServer("introduce", "storage-1", "ipc://s1", "o" * 40))
        await made.ask(keyed(beat(1), "o"))
        await made.ask(keyed(beat(1), "n", address="ipc://elsewhere"))
        await made.until(lambda: [known.public_key for known in made.parts(1).node.machine.introduced] == ["n" * 40])
