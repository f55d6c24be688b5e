"""No lease is granted that an entry of the log ends without a recall, or has made worthless."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import trio
from msgspec.structs import replace

from metadata import api
from node.wire.errors import FsError
from node.wire.limits import SESSION_EXPIRY_S, SESSION_LEASE_S
from tests.unit.metaserver.world import Session, make, world


def look(session: Session, ino: int = 1) -> api.Read:
    return api.Read(session.ident, (api.GetAttr(ino),), lease=True, lease_term=1, fence=0)


async def test_no_lease_outlasts_its_session(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    """A mount comes back at the last moment, and its question is faster than its renewal."""
    async with world(tmp_path) as made:
        session = await Session.open(made)
        await trio.sleep(SESSION_EXPIRY_S - SESSION_LEASE_S + 2)
        assert (await made.ask(look(session))).lease_term == 0
        await made.ask(api.RenewSession(session.ident))
        assert (await made.ask(look(session))).lease_term == 1


async def test_an_answer_that_a_fence_has_overtaken_grants_nothing(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """The mount knows of no fence yet: what it changed by right of such a lease would be refused."""
    async with world(tmp_path) as made, trio.open_nursery() as nursery:
        fenced, slow, parts = await Session.open(made), await Session.open(made), made.parts(1)
        table = parts.leasing.table
        for session in (fenced, slow):
            assert table.grant(session.ident, [1], parts.node.running_s)

        async def overtake() -> None:
            await made.until(lambda: bool(table.debts.owed))
            parts.leader.fence(fenced.ident)
            await made.until(lambda: table.counts["fenced"])
            ((_, number, _),) = table.debts.outstanding(slow.ident)
            await made.ask(api.Recalled(slow.ident, number))

        nursery.start_soon(overtake)
        reply = await made.ask(replace(fenced.request(make(b"a")), lease=True))
        assert isinstance(reply.results[0], api.Made)
        assert (reply.lease_term, reply.shared) == (0, None)


async def test_a_renewal_that_a_fence_has_overtaken_prolongs_nothing(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    """A mount that was paused with all its clocks has only this answer to tell it that its leases have ended."""
    async with world(tmp_path, 3) as made:
        session, parts = await Session.open(made), made.parts(await made.leader())
        table = parts.leasing.table

        async def confirm_slowly(confirmed: Callable[[None], None]) -> None:
            parts.leader.fence(session.ident)
            await made.until(lambda: table.counts["fenced"])
            confirmed(None)

        with mock.patch.object(parts.node, "read", partial(made.nursery.start_soon, confirm_slowly)):
            with pytest.raises(FsError, match="FENCED"):
                await made.ask(api.RenewSession(session.ident, lease_term=table.term, fence=0))
