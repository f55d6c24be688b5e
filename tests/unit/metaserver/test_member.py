"""One member: what a client sees of log, state and restart."""

from __future__ import annotations

import shutil
from itertools import pairwise
from contextlib import suppress
from pathlib import Path
from unittest import mock

import msgspec
import pytest
import trio

from metadata import api
from metadata.server import leader as duties
from metadata.server.main import watchdog
from metadata.server.roster import Directory, MemberRecord
from metadata.store import layout
from metadata.store.disk import File, RealDisk
from node.host import notify
from node.host.identity import own_identity
from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.limits import FIRST_HEARD_S, SESSION_EXPIRY_S, SESSION_LEASE_S, TIME_AHEAD_MAX_NS
from node.wire.types import Buffer
from storage.api import Heartbeat, ServerStatus
from tests.unit.metaserver.world import Session, make, without_a_thread, world


async def test_a_new_volume_is_formatted_and_serves(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        session = await Session.open(made)
        (result,) = await session.do(make(b"a"))
        assert isinstance(result, api.Made) and not result.existed
        found = await session.look(b"a")
        assert found.attr.ino == result.attr.ino
        assert (await session.look(b"b")).code == Code.NOT_FOUND


@pytest.mark.root
@pytest.mark.parametrize(("uid", "maker", "owner"), [(501, 501, 501), (501, 0, 0), (61200, 0, 0), (1000, 0, 1000)])
async def test_a_new_volume_is_his_who_made_the_cluster(uid: int, maker: int, owner: int, tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").touch()
    shutil.chown(tmp_path / "cluster.toml", maker)
    with mock.patch("os.geteuid", lambda: uid):
        async with world(tmp_path) as made:
            session = await Session.open(made)
            reply = await made.ask(api.Read(session.ident, (api.GetAttr(1),)))
    assert reply.results[0].attr.uid == owner


async def test_a_member_that_waits_for_the_others_tells_the_watchdog(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[float] = []
    monkeypatch.setattr(notify, "watchdog_interval_s", lambda: 2.0)
    monkeypatch.setattr(notify, "watchdog", lambda: told.append(trio.current_time()))
    async with world(tmp_path, 3, start=False) as made:
        made.tick = watchdog(trio.current_time)
        await made.start(1)
        began_s = trio.current_time()
        await trio.sleep(5)
        assert made[1].unready() == "waiting for the other members"
        assert max(b - a for a, b in pairwise([began_s, *told, trio.current_time()])) < 2.0


@pytest.mark.parametrize("orderly", [True, False])
async def test_a_restart_recovers_everything_acknowledged(tmp_path: Path, orderly: bool) -> None:
    async with world(tmp_path) as made:
        session = await Session.open(made)
        for number in range(50):
            await session.do(make(b"%d" % number))
        await (made.running[1].stop() if orderly else made.running[1].crash())
        await made.start(1)
        for number in range(50):
            assert isinstance(await session.look(b"%d" % number), api.AttrResult)
        await session.do(make(b"more"))


@pytest.mark.parametrize("held", [True, False])
async def test_the_only_member_does_without_a_damaged_log_that_its_state_has(tmp_path: Path, held: bool) -> None:
    async with world(tmp_path) as made:
        session = await Session.open(made)
        for number in range(20):
            await session.do(make(b"name-%d" % number))
        data = tmp_path / "metadata-1"
        await made.running[1].stop()
        segment = max((data / "log").glob("*.log"))
        content = bytearray(segment.read_bytes())
        content[content.index(b"name-7")] ^= 1
        segment.write_bytes(content)
        if not held:
            shutil.rmtree(data / "state")
            with pytest.raises(FsError, match="damaged at offset") as caught:
                await made.make(1).run(trio.Event())
            assert caught.value.code == Code.STATE_DAMAGED and segment.read_bytes() == content
            return
        for number in range(20, 23):
            await made.start(1)
            await session.do(make(b"name-%d" % number))
            for known in range(number):
                assert isinstance(await session.look(b"name-%d" % known), api.AttrResult)
            await made.running[1].crash()


async def test_a_repeated_request_is_answered_and_not_executed_again(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        session = await Session.open(made)
        request = session.request(make(b"a"))
        first = await made.ask(request)
        await made.running[1].crash()
        await made.start(1)
        assert await made.ask(request) == first


async def test_many_requests_share_a_sync(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        session = await Session.open(made)
        node = made[1].node
        assert node is not None
        before = node.stable.store.statistics()["syncs"]
        async with trio.open_nursery() as nursery:
            for number in range(64):
                nursery.start_soon(session.do, make(b"%d" % number))
        assert node.stable.store.statistics()["syncs"] - before <= 8


async def test_a_sole_voter_answers_reads_without_a_turn_of_the_loop(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        session = await Session.open(made)
        node = made[1].node
        assert node is not None
        rounds = node.statistics()["read_rounds"]
        await session.look(b"a")
        assert node.statistics()["read_rounds"] == rounds


async def test_status_tells_the_role(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        session = await Session.open(made)
        report: api.StatusReply = await made.call(1, api.GetStatus())
        assert report.status.role == "leader" and report.status.leader == 1
        assert report.status.commit == report.status.applied == report.status.last
        assert [s.id for s in report.sessions] == [session.ident]
        assert report.volume is not None and report.volume.files == 1


async def test_sessions_expire_by_the_leaders_own_time(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    async with world(tmp_path) as made:
        silent, lively = await Session.open(made), await Session.open(made)
        end = trio.current_time() + SESSION_EXPIRY_S + 5
        while trio.current_time() < end:
            renewed = await made.ask(api.RenewSession(lively.ident))
            assert renewed.orphans == ()
            await trio.sleep(2)
        with pytest.raises(FsError) as caught:
            await made.ask(api.RenewSession(silent.ident))
        assert caught.value.code is Code.UNKNOWN_SESSION
        with pytest.raises(FsError) as caught:
            await silent.do(make(b"late"))
        assert caught.value.code is Code.UNKNOWN_SESSION
        await lively.do(make(b"alive"))


async def test_an_ended_session_keeps_nobody_waiting(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """A mount that slept for long may ask for something before it hears that its session has ended."""
    async with world(tmp_path) as made:
        ended, other = await Session.open(made), await Session.open(made)
        await ended.do(make(b"a"))
        await made.ask(api.CloseSession(ended.ident))
        look = api.Read(ended.ident, (api.Lookup(1, b"a"),), lease=True, lease_term=1)
        assert (await made.ask(look)).lease_term == 0
        with pytest.raises(FsError) as caught:
            await made.ask(msgspec.structs.replace(look, fence=0))
        assert caught.value.code is Code.UNKNOWN_SESSION
        await trio.sleep(SESSION_LEASE_S + 1)
        await other.look(b"a", 1)


async def test_a_session_ends_with_its_process(tmp_path: Path) -> None:
    """At once, also when nobody remembers how long ago it was heard of: after a restart nobody waits for the dead."""
    *front, started = own_identity().split("/")
    dead = "/".join([*front, str(int(started) - 1)])
    async with world(tmp_path) as made:
        living = await made.ask(api.OpenSession(b"l" * 16, "host", "/l", "test", own_identity()))
        unknown = await made.ask(api.OpenSession(b"u" * 16, "host", "/u", "test"))
        gone = await made.ask(api.OpenSession(b"g" * 16, "host", "/g", "test", dead))
        await made.running[1].crash()
        await made.start(1)

        async def sessions() -> list[int]:
            report: api.StatusReply = await made.call(1, api.GetStatus())
            return [status.id for status in report.sessions]

        with trio.fail_after(30):
            while await sessions() != [living.session, unknown.session]:  # noqa: ASYNC110  nothing tells
                await trio.sleep(0.02)
        with pytest.raises(FsError) as caught:
            await made.ask(api.RenewSession(gone.session))
        assert caught.value.code is Code.UNKNOWN_SESSION
        await made.ask(api.RenewSession(living.session))


async def test_closing_a_session_frees_its_orphans(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        holder, other = await Session.open(made), await Session.open(made)
        (made_file,) = await holder.do(make(b"a"))
        await other.do(api.Remove(1, b"a", not_held=(made_file.attr.ino,)))
        renewed = await made.ask(api.RenewSession(holder.ident))
        assert renewed.orphans == (made_file.attr.ino,)
        await made.ask(api.CloseSession(holder.ident))
        machine = made[1].node is not None and made[1].node.machine
        assert machine
        await made.until(lambda: not machine.reclaim_pending())
        assert machine.files == 1


@pytest.mark.parametrize("key", ["", "k" * 39])
async def test_no_member_is_added_that_nobody_could_connect_to(tmp_path: Path, key: str) -> None:
    """The others would not get over it, because the log tells them again at each start."""
    async with world(tmp_path) as made:
        await Session.open(made)
        with pytest.raises(FsError) as caught:
            await made.ask(api.ChangeMembers("add", "metadata-2", "tcp://h:1", "tcp://h:2", key))
        assert caught.value.code is Code.INVALID


async def test_a_full_disk_does_not_end_a_member_that_hears_of_a_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world(tmp_path, start=False) as made:
        made.disks[1] = disk = RealDisk()
        await made.start(1)
        node, pins = made[1].node, made[1].peers.pins
        assert node is not None
        node.stable.conf = msgspec.structs.replace(node.stable.conf, learners=(9,))
        node.stable.directory = Directory((MemberRecord(9, "metadata-9", "ipc://m9", "ipc://p9", "", b"i" * 16),), 9)

        def full(path: str, *, create: bool = False) -> File:
            raise FsError(Code.NO_SPACE, path)

        with monkeypatch.context() as patched:
            patched.setattr(disk, "open", full)
            made.parts(1)._take_members()
        assert pins.get(9) == b""
        made.parts(1)._take_members()
        assert pins.get(9) == b"i" * 16


def beat(number: int, *, used: int = 0, blocks: int = 0, uuid: bytes = b"") -> Heartbeat:
    return Heartbeat(
        ServerStatus(
            0, uuid or b"%016d" % number, f"ipc://s{number}", used, 1 << 30, blocks, name=f"storage-{number}"
        )
    )


async def test_a_new_volume_takes_no_server_that_stores_another(tmp_path: Path) -> None:
    """The disk of the only member is not mounted: nothing references the blocks, and all of them would be collected."""
    async with world(tmp_path) as made:
        with pytest.raises(FsError, match="storage-1 holds 7 blocks") as refused:
            await made.ask(beat(1, blocks=7))
        assert refused.value.code is Code.STATE_DIFFERS
        assert (await made.ask(beat(2))).server == 1
        machine = made[1].node is not None and made[1].node.machine
        assert machine
        await made.until(lambda: machine.table)
        with pytest.raises(FsError, match="storage-3 holds 7 blocks"):
            await made.ask(beat(3, blocks=7))  # although the volume has a server by now


async def test_a_server_that_two_volumes_know_is_of_that_whose_blocks_it_has(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        own = (await made.ask(beat(1))).founded_ns
        assert own
        for founded_ns, blocks in (own, 7), (0, 7), (own + 1, 0):
            assert (await made.ask(msgspec.structs.replace(beat(1, blocks=blocks), founded_ns=founded_ns))).server == 1
        with pytest.raises(FsError, match="7 blocks of another volume"):
            await made.ask(msgspec.structs.replace(beat(1, blocks=7), founded_ns=own + 1))
        await made.ask(msgspec.structs.replace(beat(2, blocks=7), founded_ns=own))
        assert made[1].node is not None
        assert made[1].node.machine.servers()[1].note == "lost", "it is younger than a backup, and joins as who returns"


def moved(number: int, to: str) -> Heartbeat:
    """As ``beat``, from another address."""
    heartbeat = beat(number)
    return msgspec.structs.replace(heartbeat, status=msgspec.structs.replace(heartbeat.status, address=to))


async def test_servers_that_change_places_keep_their_data(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with world(tmp_path, servers=2) as made:
        assert [(await made.ask(beat(number))).server for number in (1, 2)] == [1, 2]
        machine = made[1].node is not None and made[1].node.machine
        assert machine
        await made.until(lambda: machine.table)
        await made.ask(moved(1, "ipc://s2"))
        await made.until(lambda: machine.servers()[1].state == "out")
        assert machine.servers()[1].note == "", "it is somewhere, with all that it has"
        await made.ask(moved(2, "ipc://s1"))
        await made.until(lambda: machine.servers()[1].state == "serving")
        places = [(server.name, server.address) for server in machine.servers()]
        assert places == [("storage-1", "ipc://s2"), ("storage-2", "ipc://s1")]


@pytest.mark.parametrize("places", [(2, 1), (2, 3, 1)])
async def test_servers_whose_disks_change_places_keep_their_data(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, places: tuple[int, ...]
) -> None:
    """Each disk is then served by the process that another one had, with its name and address."""
    async with world(tmp_path, servers=len(places)) as made:
        for number in range(1, len(places) + 1):
            await made.ask(beat(number))
        machine = made[1].node is not None and made[1].node.machine
        assert machine
        await made.until(lambda: machine.table)
        for number, place in enumerate(places, 1):
            assert (await made.ask(beat(place, uuid=b"%016d" % number))).server == number
        await made.until(lambda: {server.state for server in machine.servers()} == {"serving"})
        assert [server.name for server in machine.servers()] == [f"storage-{place}" for place in places]


async def test_a_copy_of_a_store_that_is_served_is_refused(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with world(tmp_path) as made:
        await made.ask(beat(1))
        copied = beat(2, uuid=b"%016d" % 1)
        with pytest.raises(FsError, match="was heard a moment ago") as refused:
            await made.call(1, copied)
        assert refused.value.code is Code.RETRY
        await trio.sleep(2)
        await made.ask(beat(1))
        with pytest.raises(FsError, match="storage-2 has a copy of the data of storage-1") as refused:
            await made.call(1, copied)
        assert refused.value.code is Code.STATE_DIFFERS
        assert (await made.ask(copied)).server == 1, "nothing is heard of the first any more: it has moved"


async def test_a_server_that_moves_keeps_its_key(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    async with world(tmp_path) as made:
        await made.ask(beat(1))
        await made.ask(api.ChangeServer("introduce", "storage-2", "ipc://s2", "k" * 40))
        machine = made[1].node is not None and made[1].node.machine
        assert machine
        for heartbeat in (beat(2), moved(2, "ipc://elsewhere")):
            await made.ask(heartbeat)
            record = machine.servers()[1]
            assert (record.address, record.public_key) == (heartbeat.status.address, "k" * 40)


async def test_one_that_never_came_keeps_its_name_until_it_is_removed(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        await made.ask(beat(1))
        await made.ask(api.ChangeServer("introduce", "storage-2", "ipc://s2", "k" * 40))
        with pytest.raises(FsError, match="another key"):
            await made.ask(api.ChangeServer("introduce", "storage-2", "ipc://elsewhere", "o" * 40))
        await made.ask(api.ChangeServer("remove", "storage-2"))
        await made.ask(api.ChangeServer("introduce", "storage-3", "ipc://s2", "o" * 40))
        machine = made[1].node is not None and made[1].node.machine
        assert machine and [known.name for known in machine.introduced] == ["storage-3"]


async def test_chunk_servers_register_and_get_groups(tmp_path: Path) -> None:
    async with world(tmp_path, servers=2, replicas=2) as made:
        first = await made.ask(beat(1))
        second = await made.ask(beat(2))
        assert {first.server, second.server} == {1, 2}
        assert [s.server for s in second.servers] == [1, 2]
        machine = made[1].node is not None and made[1].node.machine
        assert machine
        await made.until(lambda: machine.table)
        mapped: api.ClusterMap = await made.ask(api.GetClusterMap())
        assert len(mapped.table) == 64 and all(sorted(row) == [1, 2] for row in mapped.table)
        assert [(s.name, s.alive) for s in mapped.servers] == [("storage-1", True), ("storage-2", True)]
        again: api.ClusterMap = await made.ask(api.GetClusterMap(mapped.pg_epoch))
        assert again.table == () and again.pg_epoch == mapped.pg_epoch
        (stat,) = (await made.ask(api.Read(1, (api.StatVolume(),)))).results
        assert (stat.total_bytes, stat.free_bytes) == (1 << 30, 1 << 30)
        await made.ask(beat(1, used=1 << 29, blocks=1))
        (stat,) = (await made.ask(api.Read(1, (api.StatVolume(),)))).results
        assert stat.free_bytes == 1 << 29


async def test_a_wiped_chunk_server_is_a_new_one(tmp_path: Path) -> None:
    async with world(tmp_path, servers=1) as made:
        old = await made.ask(beat(1))
        new = await made.ask(beat(1, uuid=b"x" * 16))
        assert new.server != old.server
        machine = made[1].node is not None and made[1].node.machine
        assert machine
        await made.until(lambda: {s.server: s.state for s in machine.servers()}[old.server] == "out")
        await made.until(lambda: machine.table and all(row == (new.server,) for row in machine.table))


async def test_data_of_another_cluster_or_member_is_refused(tmp_path: Path) -> None:
    disk, path = RealDisk(), str(tmp_path / "metadata-1")
    layout.create(disk, path, cluster_id=b"f" * 16, member=1, incarnation=b"i" * 16)
    async with world(tmp_path, start=False) as made:
        with pytest.raises(FsError, match="belongs to cluster 6666") as caught:
            await made.make(1).run(trio.Event())
        assert caught.value.code is Code.FOREIGN_CLUSTER
    other = tmp_path / "other"
    other.mkdir()
    layout.create(
        disk, str(other / "metadata-1"), cluster_id=made.config.cluster_id_bytes, member=7, incarnation=b"i" * 16
    )
    async with world(other, start=False) as made:
        with pytest.raises(FsError, match="data of member 7") as caught:
            await made.make(1).run(trio.Event())
        assert caught.value.code is Code.FOREIGN_CLUSTER


class FaultyFile:
    def __init__(self, file: File, disk: FaultyDisk) -> None:
        self._file = file
        self._disk = disk

    def pwrite(self, data: Buffer, offset: int) -> None:
        if self._disk.full:
            raise FsError(Code.NO_SPACE, "the test says so")
        self._file.pwrite(data, offset)

    def datasync(self) -> None:
        if self._disk.broken:
            raise FatalDiskError("fdatasync: the test says so")
        self._file.datasync()

    def __getattr__(self, name: str) -> object:
        return getattr(self._file, name)


class FaultyDisk(RealDisk):
    def __init__(self) -> None:
        self.full = self.broken = False

    def open(self, path: str, *, create: bool = False) -> File:
        return FaultyFile(super().open(path, create=create), self)

    def free_bytes(self, path: str) -> int:
        return 0 if self.full else super().free_bytes(path)


async def test_a_failed_sync_ends_the_member_and_nobody_is_told(tmp_path: Path) -> None:
    disk = FaultyDisk()
    async with world(tmp_path, start=False) as made:
        made.disks[1] = disk
        await made.start(1)
        session = await Session.open(made)
        disk.broken = True
        with pytest.raises(FsError) as caught:
            await made.call(1, session.request(make(b"a")))
        assert caught.value.code is Code.UNREACHABLE
        await made.running[1].ended.wait()
        assert made.running[1].disk_error is not None


async def test_a_full_disk_waits_and_goes_on(tmp_path: Path) -> None:
    disk = FaultyDisk()
    async with world(tmp_path, start=False) as made:
        made.disks[1] = disk
        await made.start(1)
        session = await Session.open(made)
        await session.do(make(b"before"))
        disk.full = True
        with pytest.raises(FsError) as caught:
            while True:
                await made.call(1, session.request(make(b"%d" % session.sequence)), 0.3)
        assert caught.value.code in (Code.NO_SPACE, Code.MEMBER_FULL, Code.TIMEOUT)
        with pytest.raises(FsError) as caught:
            await made.call(1, session.request(make(b"second")), 0.3)
        assert caught.value.code is Code.MEMBER_FULL, "at NO_SPACE a mount gives up the data of a shared file"
        disk.full = False
        node = made[1].node
        assert node is not None
        await made.until(lambda: not node.full)
        await session.do(make(b"after"))
        assert isinstance(await session.look(b"before"), api.AttrResult)


async def test_a_chunk_server_is_heard_while_its_new_capacity_waits_for_room(
    tmp_path: Path, autojump_clock: object
) -> None:
    """What fills the disk of the only member takes the room of a chunk server beside it, too."""
    disk, smaller = FaultyDisk(), Heartbeat(msgspec.structs.replace(beat(1).status, capacity_bytes=1 << 20))
    async with world(tmp_path, start=False) as made:
        made.disks[1] = disk
        await made.start(1)
        server, parts = (await made.ask(beat(1))).server, made.parts(1)
        await made.until(lambda: parts.node.machine.table)
        disk.full = True
        for _ in range(6):
            with suppress(FsError):
                await made.call(1, smaller)
            await trio.sleep(2)
        alive = parts.leader.fleet.alive(server)
        disk.full = False
        assert alive and parts.node.machine.servers()[0].capacity_bytes == 1 << 30
        await made.until(lambda: not parts.node.full)
        await made.ask(smaller)
        await made.until(lambda: parts.node.machine.servers()[0].capacity_bytes == 1 << 20)


async def test_what_waited_for_room_is_not_answered_before_it_is_synced(tmp_path: Path) -> None:
    disk = FaultyDisk()
    disk.free_bytes = lambda path: 1 << 40  # so that the request is taken

    async def room_but_no_sync() -> None:
        await made.until(lambda: made[1].node.full)
        disk.full, disk.broken = False, True

    async with world(tmp_path, start=False) as made:
        made.disks[1] = disk
        await made.start(1)
        session = await Session.open(made)
        disk.full = True
        made.nursery.start_soon(room_but_no_sync)
        with pytest.raises(FsError):
            await made.call(1, session.request(make(b"a")))
        await made.running[1].ended.wait()
        assert made.running[1].disk_error is not None


async def test_no_voter_is_removed_while_one_that_would_be_needed_does_not_follow(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is connected all the same, as when its disk is full."""
    async with world(tmp_path, 3) as made:
        session, leader = await Session.open(made), await made.leader()
        good, bad = made.running.keys() - {leader}
        removal = api.ChangeMembers("remove", f"metadata-{good}")
        with monkeypatch.context() as patch:
            patch.setattr(made[bad].node, "step", lambda message: None)
            await session.do(make(b"a"))
            with pytest.raises(FsError, match=f"metadata-{bad} does not keep up"):
                await made.call(leader, removal)
        await made.ask(removal)


async def test_no_learner_is_promoted_that_would_be_needed_and_does_not_follow(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trio.to_thread, "run_sync", without_a_thread)
    async with world(tmp_path) as made:
        session = await Session.open(made)
        made.disks[2] = disk = FaultyDisk()
        await made.add(2)
        await made.start(2)
        await trio.sleep(5)
        disk.full = True
        await session.do(make(b"a"))
        with pytest.raises(FsError, match="metadata-2 does not keep up"):
            await made.call(1, api.ChangeMembers("promote", "metadata-2"))
        disk.full = False
        await made.promote(2)


async def test_a_new_leader_gives_up_no_server_that_it_could_not_have_heard(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    async with world(tmp_path) as made:
        await made.ask(beat(1))
        await made.running[1].stop()
        await made.start(1)
        began_s = trio.current_time()
        assert (await made.ask(api.ChangeServer("lost", "storage-1"))).server == 1
        assert trio.current_time() - began_s > FIRST_HEARD_S - 1


async def test_a_chunk_server_is_known_by_the_key_that_it_has_now(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        await made.ask(api.ChangeServer("introduce", "storage-1", "ipc://s1", "o" * 40))
        await made.ask(Heartbeat(msgspec.structs.replace(beat(1).status, public_key="n" * 40)))
        machine = made[1].node is not None and made[1].node.machine
        assert machine and machine.servers()[0].public_key == "n" * 40
        await made.until(lambda: [known.public_key for known in machine.introduced] == ["n" * 40])


async def test_a_session_whose_end_is_on_its_way_is_granted_nothing(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That entry ends its leases without a recall."""
    async with world(tmp_path) as made:
        session = await Session.open(made)
        look = api.Read(session.ident, (api.GetAttr(1),), lease=True, lease_term=1, fence=0)
        assert (await made.ask(look)).lease_term == 1
        on_its_way: list[object] = []
        monkeypatch.setattr(made[1].node, "propose", lambda data, done: on_its_way.append(data))
        await trio.sleep(SESSION_EXPIRY_S + 2)
        assert on_its_way and made[1].statistics()["expired"]
        assert (await made.ask(look)).lease_term == 0


async def test_times_come_back_with_a_clock_that_was_far_ahead(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        session, right_ns = await Session.open(made), made.wall_ns
        leader = made.parts(1).leader
        for ahead_ns, kept_ns in ((TIME_AHEAD_MAX_NS // 2, TIME_AHEAD_MAX_NS // 2), (2 * 10**18, 0)):
            made.wall_ns = right_ns + ahead_ns
            await session.do(make(b"wrong-%d" % ahead_ns))
            made.wall_ns = right_ns
            leader.look_after()
            (result,) = await session.do(make(b"right-%d" % ahead_ns))
            assert 0 < result.attr.mtime_ns - right_ns - kept_ns < 100


async def test_a_duty_is_logged_when_it_is_done_not_at_each_try(tmp_path: Path) -> None:
    async with world(tmp_path) as made:
        await Session.open(made)
        leader = made.parts(1).leader
        made.wall_ns -= 2 * TIME_AHEAD_MAX_NS
        with mock.patch.object(duties, "log") as log, mock.patch.object(duties, "SESSION_EXPIRY_S", -1.0):
            with mock.patch.object(made[1].node, "propose", side_effect=FsError(Code.NO_SPACE, "full")):
                leader.look_after()
            leader.look_after()
            leader.look_after()
        assert log.warning.call_count == 2 and made[1].statistics()["expired"] == 1  # the time, and the session
