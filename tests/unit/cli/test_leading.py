"""Commands look for the leader among members that may be dead, or refuse them."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from fusefs.cli import leading
from metadata import api
from node.rpc.security import CurveKeys
from node.wire.errors import Code, FsError
from tests.unit.metaserver.world import world


async def test_a_wrong_key_is_told_though_a_member_is_dead(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world(tmp_path, 3, keyed=True) as made:
        monkeypatch.setattr(leading, "Transport", lambda: made.transport)
        await made.running[3].crash()
        begun = trio.current_time()
        with pytest.raises(FsError) as refused:
            async with leading.asking_leader(made.config, CurveKeys.generate()) as ask:
                await ask(api.GetHealing(), 1)
        assert refused.value.code is Code.UNAUTHORIZED and trio.current_time() - begun < leading.FIND_TIMEOUT_S


async def test_a_member_that_was_replaced_at_its_address_does_not_make_an_outage_a_wrong_key(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world(tmp_path, 3, keyed=True) as made:
        monkeypatch.setattr(leading, "Transport", lambda: made.transport)
        first, *others = made.config.members
        former = msgspec.structs.replace(first, public_key=CurveKeys.generate().public.decode())
        old = msgspec.structs.replace(made.config, members=(former, *others))
        with pytest.raises(FsError) as failed:
            async with leading.asking_leader(old, made.keys) as ask:
                await ask(api.GetStatus(), 1)
                for number in (2, 3):
                    await made.running[number].crash()
                await ask(api.GetStatus(), 1)
        assert failed.value.code is Code.UNREACHABLE


@pytest.mark.parametrize("timeout_s", [10.0, 30.0])
async def test_a_long_command_outlasts_one_answer_that_does_not_come(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, timeout_s: float
) -> None:
    """The leader stands still for longer than one is looked for; then the question times out, or its connection
    breaks."""

    async def stall(number: int) -> None:
        made.transport.pause(made.config.member(number).address)
        await trio.sleep(leading.FIND_TIMEOUT_S + 5)
        await made.running[number].crash()

    async with world(tmp_path, 3) as made:
        monkeypatch.setattr(leading, "Transport", lambda: made.transport)
        async with leading.asking_leader(made.config, None) as ask:
            await ask(api.GetHealing(), timeout_s)
            made.nursery.start_soon(stall, await made.leader())
            await trio.sleep(0.1)
            assert isinstance(await ask(api.GetHealing(), timeout_s), api.HealingReply)


async def test_a_long_command_ends_when_answers_stay_away(
    tmp_path: Path, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world(tmp_path, 1) as made:
        monkeypatch.setattr(leading, "Transport", lambda: made.transport)
        with pytest.raises(FsError) as failed, trio.fail_after(30):
            async with leading.asking_leader(made.config, None) as ask:
                await ask(api.GetHealing(), 10)
                made.transport.pause(made.config.member(1).address)
                await ask(api.GetHealing(), 10)
        assert failed.value.code is Code.TIMEOUT
