"""How the journal reaches the service: through the session, retrying while the service is away, full or refuses us."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import trio

from fusefs.client.leader import PAUSE_S_MAX
from fusefs.client.mutation import Mutation
from metadata import api
from node.host.sparing import Sparing, and_more
from node.wire.errors import UNDECIDED, FsError

if TYPE_CHECKING:
    from fusefs.client.session import Session

log = logging.getLogger(__name__)


class SessionChannel:
    """What the journal may ask of its session."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._sparing = Sparing()

    def changed_here(self) -> None:
        self._session.exclusive.changed()

    async def bring(
        self,
        ops: tuple[api.Op, ...],
        times_ns: tuple[int, ...],
        bases: tuple[tuple[int, int], ...],
        gives: tuple[int, ...],
    ) -> tuple[api.Result, ...]:
        session = self._session
        with session.recalls.giving_back(gives):
            mutation = await session.begin(
                *ops, stop_on_error=True, incarnation=session.incarnation, deadline=session.deadline(), journal=True
            )
            mutation.times_ns, mutation.bases, mutation.gives = times_ns, bases, gives
            return await self._insist(mutation)

    async def _insist(self, mutation: Mutation) -> tuple[api.Result, ...]:
        session = self._session
        try:
            while True:
                try:
                    return await session.finish(mutation, session.deadline())
                except FsError as error:
                    if (more := self._sparing.ask(error.code)) is not None:
                        log.warning("changes made here do not reach the metadata service: %s%s", error, and_more(more))
                    if error.code not in UNDECIDED:
                        raise
                    session.journal.refused(error)
                await trio.sleep(PAUSE_S_MAX)
        finally:
            session.abandon(mutation)

    async def more_inos(self, count: int) -> api.InoRange:
        return await self._session.change(api.AllocateInos(count), api.InoRange)
