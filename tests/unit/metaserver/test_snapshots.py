"""A snapshot on its way: resumed where it broke, checked, loaded before anybody is told."""

from __future__ import annotations

import errno
import os
import queue
import threading
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trio
import trio.testing

from metadata import api
from metadata.raft.log import RaftLog
from metadata.raft.messages import ConfState, SnapshotMeta
from metadata.raft.storage import MemoryStorage
from metadata.server.snapshots import Receiver, stream_snapshot, wanted
from metadata.server.wire import CATALOGUE, OfferSnapshot, SnapshotPiece, SnapshotPosition
from metadata.state.tables import Engine
from metadata.store.disk import RealDisk
from metadata.store.engine_lmdb import LmdbEngine
from metadata.store.engine_memory import MemoryEngine
from metadata.store.snapshot import SnapshotCopy, SnapshotName, SnapshotSource, SnapshotSpool
from node.rpc.client import Connection
from node.rpc.memory import MemoryClientLink, MemoryTransport
from node.rpc.server import Call, Server
from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.limits import GIB, MIB, SNAPSHOT_LOAD_S, SNAPSHOT_WAIT_S
from tests.unit.metaserver.world import Session, make, without_a_thread, world

META = SnapshotMeta(100, 3, ConfState((1, 2, 3)))
CLUSTER = b"c" * 16


class Pair:
    """A sender's connection and a receiver's server."""

    def __init__(self, path: Path, target: Engine, *, wants: bool = True) -> None:
        self.transport = MemoryTransport()
        self.target = target
        self.loads = 0
        self.receiver = Receiver(RealDisk(), str(path / "incoming"), wants=lambda _: wants, load=self.load)
        self.connection = Connection(self.transport, "x", CATALOGUE, cluster_id=CLUSTER)
        self.server = Server(self.transport, "x", cluster_id=CLUSTER)
        self.server.register(CATALOGUE.by_request[OfferSnapshot], self.receiver.offer)
        self.server.register(CATALOGUE.by_request[SnapshotPiece], self.piece)
        self.cuts: list[int] = []  # after so many pieces the connection breaks

    def load(self, items: Any) -> int:
        self.loads += 1
        return self.target.load(items)

    def piece(self, call: Call) -> None:
        if self.cuts and self.receiver.received == self.cuts[0]:
            self.cuts.pop(0)
            self.transport.cut("x")
            self.transport.heal("x")
            return
        self.receiver.piece(call)

    async def start(self, nursery: trio.Nursery) -> None:
        for part in (self.server.run, self.connection.run, self.receiver.run):
            await nursery.start(part)

    async def stream(self, source: Engine, *, bytes_per_s: float = 1e12, **options: Any) -> bool:
        with source.snapshot() as view:
            return await stream_snapshot(
                self.connection, view, META, member=1, incarnation=b"1", target_incarnation=b"2",
                bytes_per_s=bytes_per_s, **options,
            )


def filled() -> MemoryEngine:
    engine = MemoryEngine()
    for number in range(100):
        engine.put(b"%03d" % number, os.urandom(1 << 16))
    engine.commit()
    return engine


def content(engine: Engine) -> list[tuple[bytes, bytes]]:
    return engine.range(b"\0", b"\xff" * 8)


async def test_a_broken_stream_goes_on_where_it_broke(tmp_path: Path, nursery: trio.Nursery) -> None:
    source, target = filled(), MemoryEngine()
    pair = Pair(tmp_path, target)
    pair.cuts = [2, 5]
    await pair.start(nursery)
    assert await pair.stream(source)
    assert pair.receiver.ready == META and pair.loads == 1
    assert pair.receiver.received <= 9  # 6.25 MiB are 7 pieces
    assert content(target) == []
    target.switch(pair.receiver.take(META))
    assert content(target) == content(source)
    pair.receiver.discard()
    assert not (tmp_path / "incoming").exists()
    nursery.cancel_scope.cancel()


@pytest.mark.parametrize("lacking", [None, "room", "descriptor"])
async def test_the_view_is_closed_early_for_a_slow_receiver_unless_no_copy_can_be_made(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, autojump_clock: object, lacking: str | None
) -> None:
    monkeypatch.setattr("metadata.server.snapshots.in_thread", without_a_thread)
    source, pair, disk, closed_at = filled(), Pair(tmp_path, MemoryEngine()), RealDisk(), []
    if lacking == "room":
        monkeypatch.setattr(disk, "free_bytes", lambda _: 8 * MIB)
    elif lacking:
        monkeypatch.setattr(disk, "open", mock.Mock(side_effect=FatalDiskError("Too many open files")))
    pair.cuts = [2, 5]
    await pair.start(nursery)
    with closing(SnapshotCopy(disk, f"{tmp_path}/outgoing")) as copy, closing(pair.receiver):
        assert await pair.stream(
            source, bytes_per_s=MIB / (2 * SNAPSHOT_WAIT_S), copy=copy,
            close_view=lambda: closed_at.append((pair.receiver.received, len(copy))),
        )
        assert closed_at[0] == ((7, 0) if lacking else (1, 7)) and os.listdir(tmp_path) == ["incoming"]
        assert not len(copy)  # its room was back while the receiver loaded
        pair.target.switch(pair.receiver.take(META))
    assert content(pair.target) == content(source)
    nursery.cancel_scope.cancel()


async def test_no_copy_is_made_for_a_receiver_that_keeps_up(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    """However long the sender takes to read its state: with a copy the stream takes three times as long."""
    monkeypatch.setattr("metadata.server.snapshots.in_thread", without_a_thread)
    cut = SnapshotSource.chunk

    def slowly(source: SnapshotSource, number: int) -> bytes:
        autojump_clock.jump(SNAPSHOT_WAIT_S / 4)
        return cut(source, number)

    monkeypatch.setattr(SnapshotSource, "chunk", slowly)
    pair, close_view = Pair(tmp_path, MemoryEngine()), mock.Mock()
    await pair.start(nursery)
    with closing(pair.receiver), closing(SnapshotCopy(disk := mock.Mock(wraps=RealDisk()), f"{tmp_path}/out")) as copy:
        assert await pair.stream(filled(), copy=copy, close_view=close_view)
    assert close_view.called and not disk.open.called
    nursery.cancel_scope.cancel()


async def test_a_receiver_that_loses_what_it_had_is_not_served_from_a_closed_view(autojump_clock: object) -> None:
    """Its spool is not synced, so a loss of power leaves a part."""
    answers = [mock.Mock(body=SnapshotPosition(following)) for following in (*range(8), 3)]
    with pytest.raises(FsError, match="could not load"), filled().snapshot() as view:
        connection = mock.Mock(call=mock.AsyncMock(side_effect=answers))
        await stream_snapshot(connection, view, META, member=1, incarnation=b"1", target_incarnation=b"2")


def test_little_of_a_copy_waits_to_be_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel would write it all at once, and the leader's log would wait behind it."""
    synced_bytes = [0]
    monkeypatch.setattr("os.fdatasync", lambda fd: synced_bytes.append(os.fstat(fd).st_size))
    with closing(SnapshotCopy(RealDisk(), f"{tmp_path}/outgoing")) as copy:
        for number in range(1, 20):
            copy.add(bytes(MIB))
            assert number * MIB - synced_bytes[-1] < 8 * MIB
        monkeypatch.setattr("os.fdatasync", mock.Mock(side_effect=OSError(errno.EIO, "Input/output error")))
        with pytest.raises(FsError, match="Input/output error"):  # then the view is used, and the member goes on
            for _ in range(8):
                copy.add(bytes(MIB))


async def test_a_stream_goes_on_while_chunks_arrive_late(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    deliver, line = MemoryClientLink.send, trio.StrictFIFOLock()

    async def carry(link: MemoryClientLink, head: bytes, data: Any) -> None:
        async with line:
            await trio.sleep(sum(map(len, data)) / 87_500)
            deliver(link, head, data)

    monkeypatch.setattr(MemoryClientLink, "send", lambda *what: not nursery.start_soon(carry, *what))
    monkeypatch.setattr("metadata.server.snapshots.in_thread", without_a_thread)
    pair = Pair(tmp_path, MemoryEngine())
    await pair.start(nursery)
    assert await pair.stream(filled())
    nursery.cancel_scope.cancel()


async def test_a_stream_ends_with_the_leadership_that_began_it(tmp_path: Path, nursery: trio.Nursery) -> None:
    pair = Pair(tmp_path, MemoryEngine())
    await pair.start(nursery)
    with pytest.raises(FsError) as caught, filled().snapshot() as view:
        await stream_snapshot(
            pair.connection, view, META, member=1, incarnation=b"1", target_incarnation=b"2", bytes_per_s=1e12,
            current=lambda: pair.receiver.received < 2,
        )
    assert caught.value.code == Code.NOT_LEADER and pair.receiver.received == 2 and pair.loads == 0
    nursery.cancel_scope.cancel()


def test_nothing_takes_the_place_of_a_snapshot_that_is_about_to_be_installed() -> None:
    log = RaftLog(MemoryStorage(META.conf), 0, 0, 1)
    newer = SnapshotMeta(META.index + 1, 3, META.conf)
    assert wanted(log, META) and wanted(log, newer)
    log.restore(META)
    assert not wanted(log, META) and not wanted(log, newer)
    log.stable_snapshot(META.index)
    assert not wanted(log, META) and wanted(log, newer)


class Sender:
    """Speaks to a receiver by hand, of an empty state."""

    def __init__(self, receiver: Receiver, index: int) -> None:
        self.receiver = receiver
        self.name = SnapshotName(SnapshotMeta(index, 3, META.conf), b"%016d" % index)

    def offer(self) -> SnapshotPosition:
        self.receiver.offer(call := mock.Mock(request=OfferSnapshot(1, b"1", b"2", self.name)))
        return call.reply.call_args.args[0]

    def piece(self) -> None:
        with MemoryEngine().snapshot() as view:
            chunk = SnapshotSource(view, self.name).chunk(0)
        self.receiver.piece(mock.Mock(request=SnapshotPiece(self.name.nonce), data=[chunk]))


async def test_what_was_loaded_of_one_snapshot_is_not_taken_for_another(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr("metadata.server.snapshots.in_thread", without_a_thread)
    receiver = Pair(tmp_path, MemoryEngine()).receiver
    await nursery.start(receiver.run)
    old, new = Sender(receiver, 100), Sender(receiver, 200)
    old.offer()
    old.piece()
    await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(FsError, match="is being loaded"):
        new.offer()
    assert not receiver.discard_abandoned(0.0) and not receiver.discard_abandoned(2 * SNAPSHOT_LOAD_S)
    await trio.sleep(1)
    assert receiver.ready == old.name.meta
    assert not new.offer().loaded and receiver.ready is None
    with pytest.raises(FsError, match="is on its way"):
        old.piece()
    receiver.close()


async def test_a_snapshot_that_had_arrived_before_a_restart_is_loaded(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr("metadata.server.snapshots.in_thread", without_a_thread)
    sender = Sender(Pair(tmp_path, MemoryEngine()).receiver, 100)
    sender.offer()
    sender.piece()
    sender.receiver.close()
    sender.receiver = Pair(tmp_path, MemoryEngine()).receiver
    await nursery.start(sender.receiver.run)
    assert sender.offer().following == 1
    await trio.sleep(1)
    assert sender.offer().loaded
    sender.receiver.close()


@pytest.mark.parametrize("what", ["spool", "spool of another", "old state", "loaded state"])
def test_a_large_file_is_freed_beside_the_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, what: str) -> None:
    """Who closes a removed file last, or removes a closed one, waits for a second or so for each gigabyte."""
    close, freeing = os.close, queue.SimpleQueue[threading.Thread]()

    def closing_noted(fd: int) -> None:
        found = os.fstat(fd)
        close(fd)
        if found.st_size == GIB and not found.st_nlink:
            freeing.put(threading.current_thread())

    monkeypatch.setattr("os.close", closing_noted)
    if "spool" in what:
        large = tmp_path / "incoming"
        spool = SnapshotSpool(RealDisk(), str(large), SnapshotName(META, b"1"))
        os.truncate(large, GIB)
        if what == "spool of another":
            spool.close()
            SnapshotSpool(RealDisk(), str(large), SnapshotName(META, b"2")).close()
        else:
            spool.discard()
    else:
        with closing(LmdbEngine(RealDisk(), f"{tmp_path}/state")) as engine:
            loaded = engine.load([(b"key", b"value")])
            os.truncate(tmp_path / f"state/state-{1 if what == 'old state' else 2:08d}.mdb", GIB)
            engine.switch(loaded) if what == "old state" else engine.unload()
    assert freeing.get(timeout=10) is not threading.current_thread()
    assert all(path.stat().st_size < GIB for path in tmp_path.rglob("*"))


async def test_who_needs_none_gets_none(tmp_path: Path, nursery: trio.Nursery) -> None:
    pair = Pair(tmp_path, MemoryEngine(), wants=False)
    await pair.start(nursery)
    assert not await pair.stream(filled())
    assert pair.receiver.received == 0
    nursery.cancel_scope.cancel()


async def test_what_changed_in_the_spool_is_not_loaded(tmp_path: Path, nursery: trio.Nursery) -> None:
    pair = Pair(tmp_path, MemoryEngine())
    load = pair.receiver._load

    def spoil(items: Any) -> int:
        path = tmp_path / "incoming"
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
        return load(items)

    pair.receiver._load = spoil
    await pair.start(nursery)
    with pytest.raises(FsError) as caught:
        await pair.stream(filled())
    assert caught.value.code is Code.IO
    assert pair.receiver.ready is None and content(pair.target) == []
    nursery.cancel_scope.cancel()


async def test_a_stream_that_stands_still_is_given_up(tmp_path: Path, nursery: trio.Nursery) -> None:
    pair = Pair(tmp_path, MemoryEngine())
    await nursery.start(pair.connection.run)
    with pytest.raises(FsError) as caught:
        await pair.stream(filled(), stall_s=0.5)
    assert caught.value.code is Code.UNREACHABLE
    nursery.cancel_scope.cancel()


async def test_a_stream_is_given_up_whose_receiver_answers_and_never_ends_loading(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Its sender keeps the log and a view of the state for as long as it lasts."""
    monkeypatch.setattr("metadata.server.snapshots.in_thread", lambda *_: trio.sleep_forever())
    pair = Pair(tmp_path, MemoryEngine())
    await pair.start(nursery)
    began_s = trio.current_time()
    with trio.fail_after(60), pytest.raises(FsError, match="not loaded within 12 s"):
        await pair.stream(filled(), load_s=5.0)
    assert trio.current_time() - began_s > 12
    nursery.cancel_scope.cancel()


async def test_a_leader_reuses_its_pages_while_a_member_is_slow_to_take_its_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    loads, go_on = trio.Event(), trio.Event()

    async def slowly(load: Any, items: Any) -> Any:
        loads.set()
        await go_on.wait()
        return load(items)

    monkeypatch.setattr("metadata.server.snapshots.in_thread", slowly)
    async with world(tmp_path, 3, trailing=5) as made:
        session, leader = await Session.open(made), await made.leader()
        slow, stable = leader % 3 + 1, made.parts(leader).node.stable
        await made.running[slow].crash()
        for number in range(20):
            await session.do(make(b"%d" % number))
        await made.until(lambda: stable.store.first_index() > 15)
        await made.start(slow)
        await made.until(loads.is_set)
        used = []
        for number in range(20, 36):
            await session.do(make(b"%d" % number))
            stable.commit()
            used.append(stable.engine.statistics()["used_bytes"])
        go_on.set()
        assert len(set(used)) < len(used) * 3 // 4
        await made.caught_up(slow)


async def test_a_snapshot_that_was_overtaken_by_entries_gives_its_room_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    loads, overtaken = trio.Event(), trio.Event()

    async def slowly(load: Any, items: Any) -> Any:
        loads.set()
        await overtaken.wait()
        return load(items)

    def kept() -> int:
        return len([path for name in ("incoming", "state/*.mdb") for path in (tmp_path / "metadata-3").glob(name)])

    monkeypatch.setattr("metadata.server.snapshots.in_thread", slowly)
    monkeypatch.setattr("metadata.server.snapshots.SNAPSHOT_LOAD_S", 5.0)
    async with world(tmp_path, 3, trailing=5, start=False) as made:
        made.trailings[2] = 1000
        await made.start(1, 2, 3)
        session = await Session.open(made)
        await made.ask(api.ChangeMembers("transfer", "metadata-1"))
        await made.running[3].crash()
        for number in range(50):
            await session.do(make(b"%d" % number))
        await trio.sleep(3)
        await made.start(3)
        await made.until(loads.is_set)
        await made.ask(api.ChangeMembers("transfer", "metadata-2"))
        await trio.sleep(2)
        overtaken.set()
        await made.until(lambda: kept() == 3)
        await made.until(lambda: kept() == 1)


async def test_a_member_without_a_descriptor_to_spare_outlives_its_tidying(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    def no_descriptor(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("metadata.server.snapshots.SNAPSHOT_LOAD_S", 20.0)
    async with world(tmp_path, 1) as made:
        await Session.open(made)
        with monkeypatch.context() as short:
            short.setattr("os.listdir", no_descriptor)
            await trio.sleep(21)
        await Session.open(made)


@pytest.mark.parametrize("fails", ["spool", "load"])
async def test_a_member_without_room_is_not_sent_one_snapshot_after_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object, fails: str
) -> None:
    """Each costs the leader a walk of its state. The log says why, and a restart of the member ends the pause."""
    full, said = mock.Mock(side_effect=FsError(Code.NO_SPACE, "No space left on device")), mock.Mock()
    monkeypatch.setattr("metadata.server.snapshots.in_thread", without_a_thread)
    monkeypatch.setattr("metadata.server.peers.log", said)
    async with world(tmp_path, 3, trailing=5) as made:
        session, leader = await Session.open(made), await made.leader()
        poor = leader % 3 + 1
        await made.running[poor].crash()
        for number in range(20):
            await session.do(make(b"%d" % number))
        await made.until(lambda: made.parts(leader).node.stable.store.first_index() > 15)
        with monkeypatch.context() as short:
            short.setattr(*((SnapshotSpool, "add") if fails == "spool" else (LmdbEngine, "_load")), full)
            await made.start(poor)
            await trio.sleep(5.5)
            assert 3 <= full.call_count <= 4  # after pauses of 0, 1 and 2 s
            assert "No space left" in said.warning.call_args.kwargs["reason"]
            assert not (tmp_path / f"metadata-{poor}/incoming").exists()
            attempts = full.call_count
            await made.until(lambda: full.call_count > attempts)
            await trio.sleep(0.5)
            await made.running[poor].crash()
        await trio.sleep(0.2)
        with trio.fail_after(2.5):
            await made.start(poor)
            await made.caught_up(poor)
