"""A member that meets a fatal error ends, wherever it meets it, and tells nothing of what that has left half done."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from metadata import api
from metadata.server.duty import repeat
from metadata.state.machine import Machine
from metadata.state.names import Names
from node.wire.errors import Code, FatalDiskError, FsError
from tests.unit.metaserver.test_healer import Asked
from tests.unit.metaserver.world import Session, make, world


def damaged(*_: object) -> None:
    raise FatalDiskError("the state is damaged")


async def test_damage_that_a_task_of_a_duty_meets_is_not_taken_for_a_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    healer = Asked().healer
    monkeypatch.setattr(Machine, "references", damaged)
    with pytest.raises(ExceptionGroup) as caught, trio.fail_after(1):
        await repeat("healing", 0, lambda: True, healer.turn)
    assert caught.group_contains(FatalDiskError)


async def test_nobody_is_answered_from_half_of_an_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other tasks run for some turns more."""
    async with world(tmp_path) as made:
        session = await Session.open(made)
        await session.do(make(b"old"))
        monkeypatch.setattr(Names, "_enter", damaged)

        async def look(turns: int) -> None:
            for _ in range(turns):
                await trio.lowlevel.checkpoint()
            try:
                assert not isinstance(await session.look(b"old", 1), api.Failed)
            except FsError as error:
                assert error.code is Code.UNREACHABLE  # a mount asks again

        async with trio.open_nursery() as nursery:
            for turns in range(20):
                nursery.start_soon(look, turns)
            with pytest.raises(FsError):
                await made.call(1, session.request(api.Rename(1, b"old", 1, b"new")))
        await made.running[1].ended.wait()
