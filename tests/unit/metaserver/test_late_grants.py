"""No lease is granted that an entry of the log ends without a recall, or has made worthless."""

from __future__ import annotations

from pathlib import Path

import trio
from msgspec.structs import replace

from metadata import api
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
