"""Somebody takes a member's log for one that may be deleted, while it runs."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import trio

from metadata import api
from metadata.server.recovery import WITHOUT_LOG
from node.wire.errors import Code, FsError
from tests.unit.metaserver.world import Session, make, without_a_thread, world


@pytest.fixture(autouse=True)
def no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trio.to_thread.run_sync", without_a_thread)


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
            for segment in home.glob("log/*.log"):
                segment.unlink()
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


async def test_one_of_several_never_does_for_it_has_lost_its_votes(tmp_path: Path, autojump_clock: object) -> None:
    async with world(tmp_path, 3) as made:
        await (await Session.open(made)).do(make(b"file"))
        await trio.sleep(3)
    shutil.rmtree(tmp_path / "metadata-1" / "log")
    (tmp_path / "metadata-1" / WITHOUT_LOG).touch()
    await assert_refused(tmp_path, 3, "add a new one")
