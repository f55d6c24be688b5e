"""A whole member whose log lost entries, or that lost its state: it comes back and gets them again before it counts."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path
from unittest import mock

import pytest

from metadata import api
from metadata.raft.core import Role
from metadata.store.scan import segment_numbers, segment_path
from metadata.store.disk import RealDisk
from node.host.exitcodes import Exit, exit_code
from node.host.seal import seal_path
from node.wire.errors import FsError
from tests.unit.metaserver.world import Session, World, make, world


def damage(made: World, number: int, part: float) -> None:
    """Flip a bit in the newest segment that holds records, some way through them."""
    path = str(made.path / f"metadata-{number}" / "log")
    newest = Path(segment_path(path, segment_numbers(RealDisk(), path)[-1]))
    content = bytearray(newest.read_bytes())
    content[int(len(content.rstrip(b"\0")) * part)] ^= 4
    newest.write_bytes(content)


@pytest.mark.parametrize("part", [0.3, 0.8])
async def test_a_member_that_lost_entries_fetches_them_again(tmp_path: Path, part: float) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        for index in range(40):
            await session.do(make(b"%d" % index))
        leader = await made.leader()
        victim, other = (number for number in (1, 2, 3) if number != leader)
        await made.running[victim].crash()
        damage(made, victim, part)
        await made.start(victim)
        node = made[victim].node
        assert node is not None and node.stable.store.damage is not None
        await made.until(lambda: not node.stable.store.damaged, 10)
        await made.running[other].crash()  # from here on nothing is acknowledged without the victim
        assert isinstance((await session.do(make(b"more")))[0], api.Made)
        await made.start(other)
        await made.running[leader].crash()
        await made.leader(victim, other)
        for index in range(40):
            assert isinstance(await session.look(b"%d" % index), api.AttrResult)
        assert isinstance(await session.look(b"more"), api.AttrResult)


async def test_a_member_that_lost_entries_elects_nobody_who_lacks_them(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        session = await Session.open(made)
        leader = await made.leader()
        victim, other = (number for number in (1, 2, 3) if number != leader)
        await made.running[other].crash()
        for index in range(20):
            await session.do(make(b"%d" % index))
        for number in (victim, leader):
            await made.running[number].crash()
        damage(made, victim, 0.1)  # what is left of its log is less than the other one has
        shutil.rmtree(made.path / f"metadata-{victim}" / "state")
        await made.start(victim, other)
        survivor, lost = made[other].node, made[victim].node
        assert survivor is not None and lost is not None and lost.stable.store.damaged
        ticks = survivor.ticker.ticks
        await made.until(lambda: survivor.ticker.ticks > ticks + 30, 20)
        assert Role.LEADER not in (survivor.role, lost.role) and lost.stable.store.damaged
        await made.start(leader)
        await made.leader(leader, other)
        await made.until(lambda: not lost.stable.store.damaged, 10)
        assert isinstance(await session.look(b"19"), api.AttrResult)


async def agreed(made: World) -> None:
    """Wait until the members that run have applied all there is."""
    leader = made[await made.leader()].node
    assert leader is not None
    members = [running.member for running in made.running.values() if not running.ended.is_set()]
    await made.until(lambda: all(one.node and one.node.stable.applied == leader.core.log.last for one in members))


async def compacted(made: World, *numbers: int) -> Session:
    """Make names until the logs of these members have lost their beginnings."""
    session = await Session.open(made)
    for index in range(40):
        await session.do(make(b"%d" % index))
    await made.until(lambda: all((node := made[n].node) and node.stable.store.first_index() > 1 for n in numbers))
    await agreed(made)
    return session


async def crash_all(made: World) -> None:
    for running in made.running.values():
        running.scope.cancel()
    for running in made.running.values():
        await running.ended.wait()


async def test_two_members_that_lost_something_elect_the_third(tmp_path: Path) -> None:
    async with world(tmp_path, 3, trailing=5) as made:
        session = await compacted(made, 1, 2, 3)
        await crash_all(made)
        cut_off(made, 1)
        cut_off(made, 2)
        await made.start(1, 2, 3)
        assert isinstance(await session.look(b"39"), api.AttrResult)
        await agreed(made)


def lose_backup(made: World) -> None:
    for backup in made.path.glob("metadata-1/backup-*"):
        shutil.rmtree(backup)


def cut_off(made: World, number: int) -> None:
    """Take its end from the state of a member."""
    (state,) = (made.path / f"metadata-{number}" / "state").glob("*.mdb")
    os.truncate(state, state.stat().st_size // 2)


async def test_a_lost_state_is_made_anew_from_a_log_that_has_everything(tmp_path: Path) -> None:
    async with world(tmp_path, 1) as made:
        session = await Session.open(made)
        for index in range(40):
            await session.do(make(b"%d" % index))
        await made.running[1].stop()
        cut_off(made, 1)
        await made.start(1)
        for index in range(40):
            assert isinstance(await session.look(b"%d" % index), api.AttrResult)


async def test_a_lost_state_of_the_only_member_is_said_in_one_line(tmp_path: Path) -> None:
    async with world(tmp_path, 1, trailing=5) as made:
        session = await Session.open(made)
        for index in range(40):
            await session.do(make(b"%d" % index))
        node = made[1].node
        assert node is not None
        await made.until(lambda: node.stable.store.first_index() > 1)
        await made.running[1].stop()
        lose_backup(made)
        (state,) = (tmp_path / "metadata-1" / "state").glob("*.mdb")
        content = state.read_bytes()
        state.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        for what in ("has changed since .*remove .*-seal beside it.*", "has lost its end"):
            with pytest.raises(FsError, match=f"{what}, and no other voter has one") as refused:
                with made[1]._opened():
                    pass
            assert exit_code(refused.value) is Exit.INTEGRITY
            cut_off(made, 1)
        state.write_bytes(content)
        await made.start(1)
        assert isinstance(await session.look(b"39"), api.AttrResult)


@pytest.mark.parametrize("members", [1, 3])
async def test_a_state_with_a_bad_sector_is_given_up_only_where_there_is_another(tmp_path: Path, members: int) -> None:
    async with world(tmp_path, members, trailing=5) as made:
        session = await compacted(made, 1)
        await made.running[1].crash()
        lose_backup(made)
        with mock.patch("metadata.store.engine_lmdb.read_through", side_effect=OSError(errno.EIO, "")):
            await made.start(1)
        await agreed(made)
        assert isinstance(await session.look(b"39"), api.AttrResult)
        assert (tmp_path / "metadata-1" / "damaged").exists() == (members > 1)


async def test_the_only_voter_gives_nothing_up_for_a_learner(tmp_path: Path) -> None:
    async with world(tmp_path, 1, trailing=5) as made:
        session = await compacted(made, 1)
        await made.add(2)
        await made.running[1].stop()
        lose_backup(made)
        seal = change(made, 1)
        with pytest.raises(FsError, match="no other voter has one"), made.make(1)._opened():
            pass
        seal.unlink()
        await made.start(1)
        assert isinstance(await session.look(b"39"), api.AttrResult)


def change(made: World, number: int) -> Path:
    """Change the file of a sealed state, but nothing that it holds; return the seal."""
    (state,) = (made.path / f"metadata-{number}" / "state").glob("*.mdb")
    os.truncate(state, state.stat().st_size + 4096)
    return seal_path(state)


@pytest.mark.parametrize("again", [False, True], ids=["once", "also those made anew"])
async def test_state_and_log_can_be_put_back_where_all_states_were_found_damaged(tmp_path: Path, again: bool) -> None:
    async with world(tmp_path, 3, trailing=5) as made:
        session = await compacted(made, 1, 2, 3)
        with mock.patch("metadata.server.stable.Stable.commit"):
            await session.do(make(b"only in the logs"))
            await agreed(made)
            await crash_all(made)
        seals = [change(made, number) for number in (1, 2, 3)]
        for _ in range(2):
            await made.start(1, 2, 3)
            await crash_all(made)
            for number in (1, 2, 3) if again else ():
                change(made, number)
        home, other = tmp_path / "metadata-1", tmp_path / "metadata-2"
        for kept, place in (("damaged", "state"), ("log/damaged", "log")):
            (home / kept).rename(home / "kept")
            shutil.rmtree(home / place)
            (home / "kept").rename(home / place)
        seals[0].unlink()
        await made.start(1, 2, 3)
        for name in (b"39", b"only in the logs"):
            assert isinstance(await session.look(name), api.AttrResult)
        await agreed(made)
        assert len(list(other.rglob("damaged"))) == 2
        await made.running[2].stop()
        await made.start(2)
        assert not list(other.rglob("damaged"))


async def test_the_state_that_is_kept_aside_is_the_later_one(tmp_path: Path) -> None:
    """Also where the log has lost entries at the same time, as it has for one that was just made anew."""
    async with world(tmp_path, 3, trailing=5) as made:
        await compacted(made, 1)
        await crash_all(made)
        aside = tmp_path / "metadata-1" / "damaged"
        aside.mkdir()
        damage(made, 1, 0.8)
        seal = change(made, 1)
        with made.make(1)._opened():
            assert (aside / seal.name).exists()


def state_has_everything(made: World, number: int) -> bool:
    """Also what the leader proposes by itself, at any moment."""
    node = made[number].node
    assert node is not None
    return node.stable.applied == node.core.log.last and not node.stable.statistics()["state_uncommitted"]


async def test_a_state_that_has_everything_can_be_put_back_without_its_log(tmp_path: Path) -> None:
    """As where the disks had no room to keep the logs."""
    async with world(tmp_path, 3, trailing=5) as made:
        session = await compacted(made, 1, 2, 3)
        await made.until(lambda: all(state_has_everything(made, number) for number in (1, 2, 3)))
        await crash_all(made)
        seals = [change(made, number) for number in (1, 2, 3)]
        await made.start(1, 2, 3)
        await made.running[1].stop()
        home = tmp_path / "metadata-1"
        shutil.rmtree(home / "log" / "damaged")
        (home / "state").rename(home / "state.new")
        (home / "damaged").rename(home / "state")
        seals[0].unlink()
        await made.start(1)
        assert isinstance(await session.look(b"39"), api.AttrResult)
        await agreed(made)


async def test_a_member_says_at_each_start_that_entries_are_missing(tmp_path: Path) -> None:
    async with world(tmp_path, 3, trailing=5) as made:
        await compacted(made, 1)
        await crash_all(made)
        cut_off(made, 1)
        for _ in range(2):
            with mock.patch("metadata.server.recovery.log") as log:
                await made.start(1)
            assert "entries are missing" in str(log.warning.call_args_list)
            await made.running[1].stop()


async def test_changes_of_membership_are_not_made_twice_for_a_lost_state(tmp_path: Path) -> None:
    """The leader's log still has all entries; to apply them to the membership of today would make another state."""
    async with world(tmp_path, 3, start=False) as made:
        made.trailings[1] = 5
        await made.start(1, 2, 3)
        await made.add(4)
        await made.remove(2)
        await compacted(made, 1)
        await made.running[1].crash()
        cut_off(made, 1)
        await made.start(1)
        assert (node := made[1].node) is not None and not node.stable.conf.voters
        await agreed(made)
        assert len({node.machine.digest() for number in (1, 3) if (node := made[number].node)}) == 1


async def test_a_dead_member_is_replaced_when_no_founder_is_left(tmp_path: Path) -> None:
    """Nobody can tell the newcomer with whom the group began; it must not wait for the dead one as a founder would."""
    async with world(tmp_path, 1) as made:
        for number in (2, 3, 4):
            if number == 4:
                await agreed(made)
                await made.running[1].crash()
            await made.join(number)


async def test_a_member_that_lost_its_state_takes_it_from_the_others(tmp_path: Path) -> None:
    async with world(tmp_path, 3, trailing=5) as made:
        session = await Session.open(made)
        for index in range(40):
            await session.do(make(b"%d" % index))
        leader = await made.leader()
        victim, other = (number for number in (1, 2, 3) if number != leader)
        lost, kept = made[victim].node, made[leader].node
        assert lost is not None and kept is not None
        await made.until(lambda: min(node.stable.store.first_index() for node in (lost, kept)) > 1)
        await made.running[victim].crash()
        cut_off(made, victim)
        await made.start(victim)
        node = made[victim].node
        assert node is not None and node.stable.store.damaged
        await made.until(lambda: not node.stable.store.damaged, 20)
        await made.running[other].crash()  # from here on nothing is acknowledged without the victim
        assert isinstance((await session.do(make(b"more")))[0], api.Made)
        await made.start(other)
        await made.running[leader].crash()
        await made.leader(victim, other)
        for index in range(40):
            assert isinstance(await session.look(b"%d" % index), api.AttrResult)


@pytest.mark.parametrize("clean", [True, False])
async def test_the_only_member_does_not_start_without_its_newest_segment(tmp_path: Path, clean: bool) -> None:
    async with world(tmp_path, 1) as made:
        for index in range(2):
            session = await Session.open(made)
            await session.do(make(b"%d" % index))
            await (made.running[1].stop() if clean else made.running[1].crash())
            await made.start(1)
        await made.running[1].stop()
        path = str(made.path / "metadata-1" / "log")
        newest = Path(segment_path(path, segment_numbers(RealDisk(), path)[-1]))
        newest.rename(tmp_path / "aside")
        with pytest.raises(FsError, match="missing: .* remove .*/log/newest to go on without") as refused:
            with made[1]._opened():
                pass
        assert exit_code(refused.value) is Exit.INTEGRITY
        (Path(path) / "newest").unlink()
        await made.start()


async def test_the_only_member_says_what_to_do_where_its_newest_segment_is_shorter_than_noted(tmp_path: Path) -> None:
    """It may be the note that is wrong."""
    async with world(tmp_path, 1) as made:
        session = await Session.open(made)
        await session.do(make(b"kept"))
        await made.running[1].crash()
        note = tmp_path / "metadata-1" / "log" / "newest"
        note.write_text(note.read_text().replace(" ", " 9"))
        with pytest.raises(FsError, match=f"remove {note} to go on without"), made[1]._opened():
            pass
        note.unlink()
        await made.start(1)
        assert isinstance(await session.look(b"kept"), api.AttrResult)
