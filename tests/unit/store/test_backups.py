"""The only voter outlives damage in its state, in its backup, or in its log; and a crash as it becomes that."""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import struct
from pathlib import Path
from typing import Any
from unittest import mock

import lmdb
import pytest
import trio

from metadata import api
from metadata.server.recovery import WITHOUT_LOG
from metadata.state import keys
from metadata.store import layout
from metadata.store.disk import RealDisk
from metadata.store.log import LogStore
from node.host.seal import unseal
from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.limits import AUDIT_IDLE_S
from storage.api import Delete, Heartbeat, ListUnconfirmed, ServerStatus, Unconfirmed
from tests.harness import rot
from tests.unit.metaserver.world import Session, World, make, without_a_thread, world
from tests.unit.store.test_damaged_member import agreed, compacted, damage, lose_backup

NAME = b"1999 photograph"
COMMIT_AT = 144  # in a meta page of LMDB: the number of its transaction
NO_DESCRIPTOR = OSError(errno.EMFILE, "Too many open files")


@pytest.fixture(autouse=True)
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trio.to_thread.run_sync", without_a_thread)


def backups(made: World) -> list[Path]:
    return list(made.path.glob("metadata-1/backup-[1-9]*"))


def state_of(made: World, number: int = 1) -> Path:
    (state,) = made.path.glob(f"metadata-{number}/state/*.mdb")
    return state


async def at_rest(made: World, *numbers: int) -> Session:
    """Have NAME in the file of each state, and no longer in its log."""
    await (await Session.open(made)).do(make(NAME))
    session = await compacted(made, *numbers)
    await made.until(lambda: not any(made[number].statistics()["state_uncommitted"] for number in numbers))
    return session


async def has(session: Session, *names: bytes) -> bool:
    return all([isinstance(await session.look(name), api.AttrResult) for name in names])


async def test_state_and_backup_are_damaged_one_after_the_other(tmp_path: Path, autojump_clock: object) -> None:
    async with world(tmp_path, 1, trailing=5) as made:
        session, names = await at_rest(made, 1), [NAME]
        for what in ("state", "backup", "state"):
            for index in range(20):
                names.append(b"%d of %d" % (index, len(names)))
                await session.do(make(names[-1]))
            await made.running[1].crash()
            (backup,) = backups(made)
            rot(state_of(made) if what == "state" else next(backup.glob("*.mdb")), NAME)
            await made.start(1)
            assert await has(session, *names), what
            await made.until(lambda backup=backup: backups(made) not in ([], [backup]))


def go_back(state: Path) -> None:
    """Lower the number of the last commit by two, as one bit can: LMDB takes the one before it."""
    content = bytearray(state.read_bytes())
    places = COMMIT_AT, mmap.PAGESIZE + COMMIT_AT
    number, at = max((struct.unpack_from("=Q", content, at)[0], at) for at in places)
    struct.pack_into("=Q", content, at, number - 2)
    state.write_bytes(content)


@pytest.mark.parametrize("members", [1, 3])
async def test_a_state_that_went_back_behind_its_log_is_made_anew(
    tmp_path: Path, autojump_clock: object, members: int
) -> None:
    async with world(tmp_path, members, trailing=5) as made:
        session, stable = await at_rest(made, 1), made.parts(1).node.stable
        before = stable.applied
        with mock.patch.object(stable, "maintain"):
            for index in range(20):
                await session.do(make(b"since %d" % index))
            await agreed(made)
        await made.until(lambda: stable.store.first_index() > before + 10)
        await made.running[1].crash()
        unseal(state_of(made))  # as after a kill
        go_back(state_of(made))
        await made.start(1)
        await agreed(made)
        assert await has(session, NAME, b"since 19") and (tmp_path / "metadata-1" / "damaged").exists()


async def test_a_start_that_lacks_a_descriptor_does_not_take_the_backup_for_damaged(
    tmp_path: Path, autojump_clock: object
) -> None:
    """It would go on with the damaged state, and let go of the log that the backup needs."""
    async with world(tmp_path, 1, trailing=5) as made:
        session = await at_rest(made, 1)
        await made.running[1].crash()
        unseal(state_of(made))  # as after a kill
        rot(state_of(made), NAME)
        with mock.patch("node.host.seal._seal_of", side_effect=NO_DESCRIPTOR), pytest.raises(OSError):
            with made.make(1)._opened():
                pass
        await made.start(1)
        assert await has(session, NAME)


async def test_a_backup_that_cannot_be_read_at_the_moment_stays(tmp_path: Path, autojump_clock: object) -> None:
    async with world(tmp_path, 1, trailing=5) as made:
        session = await at_rest(made, 1)
        await made.running[1].crash()
        with (
            mock.patch("node.host.seal._seal_of", side_effect=NO_DESCRIPTOR),
            mock.patch("metadata.server.backups.log") as log,
        ):
            await made.start(1)
            for index in range(20):
                await session.do(make(b"meanwhile %d" % index))
            await trio.sleep(5)
            assert backups(made) and made[1].statistics()["backup_protects"]
            assert log.warning.call_count == 1, "the log grows meanwhile"
        before = backups(made)
        for index in range(20):
            await session.do(make(b"%d" % index))
        await made.until(lambda: backups(made) not in ([], before))


async def test_damage_in_what_the_state_has_of_the_log_costs_nothing_behind_it(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with world(tmp_path, 1) as made:
        session = await Session.open(made)
        for index in range(20):
            await session.do(make(b"%d" % index))
        await made.until(lambda: not made[1].statistics()["state_uncommitted"])
        await session.do(make(NAME))
        await made.running[1].crash()
        damage(made, 1, 0.7)
        await made.start(1)
        assert await has(session, NAME, b"0", b"19")
        await made.until(lambda: backups(made))


async def test_a_long_log_is_replayed_in_short_turns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """In one, the watchdog would end it before anything is committed, at every start."""
    monkeypatch.setattr("metadata.server.stable.STATE_COMMIT_CHANGES", 1000)
    async with world(tmp_path, 1) as made:
        session = await Session.open(made)
        for first in range(0, 5000, 100):
            await session.do(*(make(b"%0250d" % index) for index in range(first, first + 100)))
        await made.running[1].crash()
        shutil.rmtree(state_of(made).parent)
        await made.start(1)
        assert await has(session, b"%0250d" % 4999)
        assert made[1].statistics()["state_commits"] >= 5


async def test_damage_that_keeps_a_backup_from_being_made_does_not_cost_the_old_one(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with world(tmp_path, 1, trailing=5) as made:
        session = await at_rest(made, 1)
        with mock.patch("node.host.lmdbrows.copy", side_effect=lmdb.PageNotFoundError("page 7")):
            with mock.patch.object(made.parts(1).backups, "_renew_s", 0), trio.fail_after(30):
                await made.running[1].ended.wait()
        assert backups(made) and "makes the state anew" in repr(made.running[1].disk_error)
        await made.start(1)
        assert await has(session, NAME, b"39")


async def test_damage_that_nobody_meets_does_not_get_into_the_next_backup(
    tmp_path: Path, autojump_clock: object
) -> None:
    async with world(tmp_path, 1, trailing=5) as made:
        session = await at_rest(made, 1)
        rot(state_of(made), NAME)
        with mock.patch.object(made.parts(1).backups, "_renew_s", 0), trio.fail_after(30):
            await made.running[1].ended.wait()
        assert "copy: a row at" in repr(made.running[1].disk_error)
        await made.start(1)
        assert await has(session, NAME, b"39")


@pytest.mark.parametrize("members", [1, 3])
async def test_a_leader_that_meets_damage_ends_without_an_answer(
    tmp_path: Path, members: int, autojump_clock: object
) -> None:
    async with world(tmp_path, members, trailing=5) as made:
        session = await at_rest(made, *made.running)
        leader = await made.leader()
        rot(state_of(made, leader), NAME)

        async def start_again() -> None:
            await made.running[leader].ended.wait()
            await made.start(leader)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(start_again)
            assert await has(session, NAME)
        await agreed(made)


@pytest.mark.logs_exceptions
async def test_without_a_backup_all_is_served_that_is_whole(tmp_path: Path, autojump_clock: object) -> None:
    async with world(tmp_path, 1, trailing=5) as made:
        session = await at_rest(made, 1)
        await made.running[1].stop()
        assert unseal(state_of(made))
        for file in tmp_path.rglob("*.mdb"):
            rot(file, NAME)
        await made.start(1)
        with pytest.raises(FsError) as failed:
            await session.look(NAME)
        assert failed.value.code is Code.IO and await has(session, b"39") and backups(made)


@pytest.mark.parametrize("runs", [False, True])
async def test_a_learner_does_not_end_a_member_that_has_only_a_damaged_state(
    tmp_path: Path, autojump_clock: object, runs: bool
) -> None:
    """For its sake all rows are read: to be compared, in an entry that each start would apply again, and to be sent."""
    async with world(tmp_path, 1, trailing=5) as made:
        session = await at_rest(made, 1)
        await made.running[1].stop()
        lose_backup(made)
        assert unseal(state_of(made))
        rot(state_of(made), NAME)
        await made.start(1)
        await made.add(2)
        if runs:
            await made.start(2)
        await trio.sleep(AUDIT_IDLE_S + 1)
        assert await has(session, b"39")


async def test_what_is_whole_can_be_read_after_a_change_has_met_the_damage(
    tmp_path: Path, autojump_clock: object
) -> None:
    home = tmp_path / "metadata-1"

    def refusal(advice: str) -> pytest.RaisesExc[FsError]:
        return pytest.RaisesExc(FsError, match=advice, check=lambda error: error.code is Code.STATE_DAMAGED)

    async with world(tmp_path, 1, trailing=5) as made:
        session = await at_rest(made, 1)
        await made.running[1].stop()
        lose_backup(made)
        assert unseal(state_of(made))
        rot(state_of(made), NAME)
        with pytest.RaisesGroup(refusal(f"move {home}/log away and create {home}/{WITHOUT_LOG}")):
            async with trio.open_nursery() as nursery:
                await nursery.start(made.make(1).run, trio.Event())
                await session.do(make(NAME))
        with refusal("a change has met the damage"), trio.fail_after(60):
            await made.make(1).run(trio.Event())
        (home / "log").rename(tmp_path / "aside")
        with refusal("the log is gone; bring it back, or create"):
            await made.make(1).run(trio.Event())
        (home / WITHOUT_LOG).touch()
        for _ in range(2):
            await made.start(1)
            assert await has(await Session.open(made), b"39") and made.parts(1).backups.doubtful
            await made.running[1].stop()


async def test_a_backup_that_the_log_does_not_continue_does_not_replace_a_damaged_state(
    tmp_path: Path, autojump_clock: object
) -> None:
    """As where a full disk has taken the log that was kept for it."""
    async with world(tmp_path, 1, trailing=5) as made:
        session = await at_rest(made, 1)
        await made.until(lambda: backups(made))
        with mock.patch("metadata.server.backups.Backups._look", return_value=1e6):
            await trio.sleep(5)
            made.parts(1).node.stable.keep_behind(None)
            for index in range(20):
                await session.do(make(b"since %d" % index))
            await made.until(lambda: not made[1].statistics()["backup_protects"])
            await made.running[1].stop()
        assert unseal(state_of(made))
        rot(state_of(made), NAME)
        await made.start(1)
        assert await has(session, b"since 0")


def hide_last_row(state: Path, key: bytes) -> None:
    """Damage the header of each page that has this key."""
    content = bytearray(state.read_bytes())
    for page in range(0, len(content), mmap.PAGESIZE):
        if key in content[page : page + mmap.PAGESIZE] and content[page + 10] == 2:  # a leaf
            content[page + 12] -= 2  # where its list of rows ends
    state.write_bytes(content)


async def test_no_block_is_collected_because_a_damaged_state_does_not_know_it(
    tmp_path: Path, autojump_clock: object
) -> None:
    """While the files are being copied out."""
    blocks = tuple([bytes([number]) * 32 for number in range(200)])
    deleted: list[bytes] = []

    async def chunk_server(_: object, record: object, request: object, *, timeout_s: float) -> object:
        if isinstance(request, ListUnconfirmed):
            return Unconfirmed(() if request.confirm == (1, 1) else blocks, (1, 1), False, 0)
        deleted.extend(request.blocks if isinstance(request, Delete) else ())
        raise FsError(Code.UNREACHABLE)

    beat = Heartbeat(ServerStatus(0, bytes(16), "ipc://s1", 0, 1 << 30, 0, unconfirmed_bytes=1))
    async with world(tmp_path, 1, trailing=5, servers=1) as made:
        await made.ask(beat)
        session = await Session.open(made)
        (file,) = await session.do(make(NAME))
        extents = tuple([api.Extent(at << 20, 1, block, 0, 1) for at, block in enumerate(blocks)])
        await session.do(api.Commit(file.attr.ino, extents, 0, 0, made.parts(1).node.machine.gc_epoch))
        await compacted(made, 1)
        await made.running[1].stop()
        lose_backup(made)
        assert unseal(state_of(made))
        hide_last_row(state_of(made), keys.count(blocks[100]))
        with mock.patch("metadata.server.outbound.ChunkServers.call", chunk_server):
            await made.start(1)
            assert not all(map(made.parts(1).node.machine.knows, blocks)) and await has(session, NAME)
            for _ in range(4):
                await made.ask(beat)
                await made.ask(api.CollectGarbage(advance=True))
        assert not deleted


async def test_the_log_does_not_grow_for_a_backup_that_finds_no_room(tmp_path: Path, autojump_clock: object) -> None:
    async with world(tmp_path, 1, trailing=5) as made:
        await compacted(made, 1)
        with mock.patch("node.host.lmdbrows.copy", side_effect=lmdb.DiskError("full")):
            await compacted(made, 1)
            await made.until(lambda: made[1].statistics()["log_first"] > 70)
            await made.until(lambda: not list(tmp_path.glob("metadata-1/backup-*")))


@pytest.mark.parametrize("where", ["metadata.store.engine_lmdb.write_seal", "node.host.lmdbrows.copy", "lmdb.open"])
async def test_the_old_backup_keeps_its_log_while_a_new_one_cannot_be_made_at_the_moment(
    tmp_path: Path, where: str, autojump_clock: object
) -> None:
    """Making the new one is what would find damage that nobody has met."""
    of_lmdb = lmdb.LockError("no thread")
    of_lmdb.code = errno.EAGAIN
    async with world(tmp_path, 1, trailing=5) as made:
        session = await at_rest(made, 1)
        with mock.patch(where, side_effect=of_lmdb if "seal" not in where else NO_DESCRIPTOR) as failing:
            for index in range(40):
                await session.do(make(b"more %d" % index))
            await made.until(lambda: failing.called)
            await trio.sleep(5)
        await made.running[1].crash()
        rot(state_of(made), NAME)
        await made.start(1)
        assert await has(session, NAME, b"more 39")


async def test_there_is_a_backup_while_there_is_no_other_voter(tmp_path: Path, autojump_clock: object) -> None:
    async with world(tmp_path, 1, trailing=5) as made:
        await compacted(made, 1)
        await made.add(2)
        await made.start(2)
        await made.caught_up(2)
        assert backups(made)
        await made.promote(2)
        await made.until(lambda: not backups(made))
        await made.remove(2)
        await made.until(lambda: backups(made))


async def test_no_backup_is_removed_on_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """That takes seconds for a large one, and the last goes just when there is a second voter to miss the leader."""
    remove, on_the_loop, removed = RealDisk.remove, True, []

    def removing(disk: RealDisk, path: str) -> None:
        if "/backup-" in path:
            removed.append(on_the_loop)
        remove(disk, path)

    async def as_in_a_thread(*work: Any) -> Any:
        nonlocal on_the_loop
        await trio.sleep(0.05)
        on_the_loop = False
        try:
            return work[0](*work[1:])
        finally:
            on_the_loop = True

    monkeypatch.setattr(RealDisk, "remove", removing)
    monkeypatch.setattr("trio.to_thread.run_sync", as_in_a_thread)
    async with world(tmp_path, 1, trailing=5) as made:
        await compacted(made, 1)
        await made.add(2)
        await made.start(2)
        await made.caught_up(2)
        await made.promote(2)
        await made.until(lambda: not backups(made))
    assert removed and not any(removed)


async def test_a_state_without_checksums_gets_them(tmp_path: Path, autojump_clock: object) -> None:
    data = str(tmp_path / "metadata-1")
    async with world(tmp_path, 1, trailing=5, start=False) as made:
        with mock.patch.object(layout, "FORMAT_VERSION", 1):
            await made.start(1)
        session = await at_rest(made, 1)
        await made.running[1].stop()
        assert unseal(state_of(made))
        with lmdb.open(str(state_of(made)), subdir=False) as environment, environment.begin(write=True) as transaction:
            for key, kept in list(transaction.cursor()):
                transaction.put(key, kept[:-4])
        with mock.patch.object(layout.MemberDirectory, "upgraded"), made.make(1)._opened():
            pass  # as if the power had failed before that
        assert not (tmp_path / "metadata-1" / "damaged").exists()
        await made.start(1)
        assert await has(session, NAME, b"39") and not (tmp_path / "metadata-1" / "damaged").exists()
        assert layout.read_identity(RealDisk(), data).format == layout.FORMAT_VERSION


async def test_the_voter_that_is_left_does_not_wait_for_a_removed_one(tmp_path: Path, autojump_clock: object) -> None:
    async with world(tmp_path, 2) as made:
        await (await Session.open(made)).do(make(NAME))
        leader = await made.leader()
        await made.ask(api.ChangeMembers("remove", f"metadata-{3 - leader}"))
        with mock.patch.object(LogStore, "close", LogStore._close_files):  # as at kill -9: nothing more is written
            for number in (leader, 3 - leader):
                await made.running[number].crash()
        await made.start(leader)
        assert await has(await Session.open(made), NAME)


@pytest.mark.parametrize("name", [layout.DIFFERS, "state"])
async def test_a_file_that_cannot_be_looked_up_is_not_taken_for_absent(
    tmp_path: Path, name: str, autojump_clock: object
) -> None:
    """A member would serve a state that is known to be wrong, or give up a sound one and its log."""

    def lstat(path: str) -> os.stat_result:
        if path == str(tmp_path / "metadata-1" / name):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return os.stat(path, follow_symlinks=False)

    async with world(tmp_path, 3, trailing=5) as made:
        await at_rest(made, 1, 2, 3)
        await made.running[1].stop()
        if name == layout.DIFFERS:
            (tmp_path / "metadata-1" / name).write_text("its state differs")
        member = made.make(1)
        with mock.patch("os.lstat", lstat), pytest.raises(FatalDiskError, match="Input/output error"):
            with member._fit_to_serve(), member._opened():
                pass
        with member._opened() as parts:
            assert not parts.node.stable.store.damaged
