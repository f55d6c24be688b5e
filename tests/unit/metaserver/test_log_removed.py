"""Somebody takes a member's log for one that may be deleted, while it runs."""

from __future__ import annotations

import itertools
import shutil
from pathlib import Path
from random import Random

import pytest
import trio

from metadata import api
from metadata.raft.messages import ConfChange, ConfState
from metadata.server.recovery import ALONE_WITHOUT_LOG, WITHOUT_LOG
from metadata.store.disk import FileGone
from node.wire.errors import Code, FsError
from tests.unit.metaserver.moody import MoodyDisk
from tests.unit.metaserver.world import Session, make, without_a_thread, world


@pytest.fixture(autouse=True)
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trio.to_thread.run_sync", without_a_thread)


def remove_log(home: Path) -> None:
    for segment in home.glob("log/*.log"):
        segment.unlink()


async def assert_refused(path: Path, members: int, advice: str) -> None:
    refusal = pytest.RaisesExc(FsError, check=lambda error: error.code is Code.STATE_DAMAGED and advice in error.detail)
    with pytest.RaisesGroup(refusal, flatten_subgroups=True):
        async with world(path, members, start=False) as made:
            await made.start(1)


@pytest.mark.parametrize("whole", [False, True])
async def test_the_only_member_keeps_what_it_has_acknowledged_and_goes_on_when_told(
    tmp_path: Path, whole: bool, autojump_clock: object
) -> None:
    home, names = tmp_path / "metadata-1", [b"first", b"second"]
    for name in names:  # the first consent does not hold for the second time
        async with world(tmp_path) as made:
            session = await Session.open(made)
            await session.do(make(name))
            remove_log(home)
            if whole:
                shutil.rmtree(home / "log")
            with trio.move_on_after(5):
                await session.do(make(b"late"))
                pytest.fail("acknowledged")
            assert made.running[1].disk_error is not None
        await assert_refused(tmp_path, 1, f"create the file {home / WITHOUT_LOG}")
        (home / WITHOUT_LOG).touch()
    for _ in range(2):
        async with world(tmp_path) as made:
            session = await Session.open(made)
            for name in names:
                assert isinstance(await session.look(name), api.AttrResult)


async def test_the_state_is_kept_also_where_a_change_of_members_notices(tmp_path: Path, autojump_clock: object) -> None:
    home = tmp_path / "metadata-1"
    async with world(tmp_path) as made:
        await (await Session.open(made)).do(make(b"file"))
        remove_log(home)
        stable = made.parts(1).node.stable
        with pytest.raises(FileGone):
            stable.set_conf(stable.conf, ConfChange())
        await made.running[1].crash()
        (home / WITHOUT_LOG).touch()
        await made.start(1)
        assert isinstance(await (await Session.open(made)).look(b"file"), api.AttrResult)


async def test_one_of_several_never_does_for_it_has_lost_its_votes(tmp_path: Path, autojump_clock: object) -> None:
    async with world(tmp_path, 3) as made:
        await (await Session.open(made)).do(make(b"file"))
        await trio.sleep(3)
    shutil.rmtree(tmp_path / "metadata-1" / "log")
    (tmp_path / "metadata-1" / WITHOUT_LOG).touch()
    await assert_refused(tmp_path, 3, "add a new one")


async def test_what_is_lost_with_it_is_not_given_out_again(tmp_path: Path, autojump_clock: object) -> None:
    """Nor does a learner stay, which has other entries under the same numbers."""
    home = tmp_path / "metadata-1"
    async with world(tmp_path) as made:
        await made.add(2)
        await made.start(2)
        old = await Session.open(made)
        await trio.sleep(5)
        (lost,) = await old.do(make(b"lost"))
        for running in made.running.values():
            await running.crash()
        remove_log(home)
        (home / WITHOUT_LOG).touch()
        await made.start(1)
        new = await Session.open(made)
        assert not isinstance(await new.look(b"lost"), api.AttrResult)
        (other,) = await new.do(make(b"other"))
        assert other.attr.ino > lost.attr.ino
        with pytest.raises(FsError) as ended:
            await old.do(make(b"on what is lost"))
        assert ended.value.code is Code.UNKNOWN_SESSION
        assert made.parts(1).node.stable.conf == ConfState((1,))


async def test_power_may_fail_at_every_step_of_going_on(tmp_path: Path, autojump_clock: object) -> None:
    home = tmp_path / "metadata-1"
    async with world(tmp_path) as made:
        await (await Session.open(made)).do(make(b"file"))
        for steps in itertools.count():
            foundings = len(made.parts(1).node.machine.foundings)
            await made.running[1].stop()
            remove_log(home)
            (home / WITHOUT_LOG).touch()
            disk = made.disks[1] = MoodyDisk()
            disk.changes_left = steps
            await made.start(1)
            await made.running[1].crash()
            disk.lose_power(home, Random(steps))
            through = disk.changes_left >= 0
            disk.mend()
            if not any(home.glob("log/*.log")):
                (home / WITHOUT_LOG).touch()
            await made.start(1)
            assert isinstance(await (await Session.open(made)).look(b"file"), api.AttrResult)
            assert len(made.parts(1).node.machine.foundings) == foundings + 1
            if through:
                break


async def test_where_all_have_lost_theirs_one_goes_on_alone_when_told(tmp_path: Path, autojump_clock: object) -> None:
    async with world(tmp_path, 3) as made:
        await (await Session.open(made)).do(make(b"file"))
        await trio.sleep(3)
    for home in tmp_path.glob("metadata-*"):
        remove_log(home)
    await assert_refused(tmp_path, 3, ALONE_WITHOUT_LOG)
    (tmp_path / "metadata-1" / ALONE_WITHOUT_LOG).touch()
    for _ in range(2):
        async with world(tmp_path, 3, start=False) as made:
            await made.start(1)
            assert isinstance(await (await Session.open(made)).look(b"file"), api.AttrResult)


async def test_a_consent_that_was_not_needed_does_not_hold_for_later(tmp_path: Path, autojump_clock: object) -> None:
    home = tmp_path / "metadata-1"
    async with world(tmp_path) as made:
        await Session.open(made)
    (home / WITHOUT_LOG).touch()
    async with world(tmp_path):
        pass
    remove_log(home)
    await assert_refused(tmp_path, 1, "create the file")
