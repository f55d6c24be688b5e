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
