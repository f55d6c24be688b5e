"""How the journal reaches the service: through the session."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from metadata import api

if TYPE_CHECKING:
    from fusefs.client.session import Session


class Channel(Protocol):
    """The session, as far as a journal needs it."""

    async def bring(
        self, ops: tuple[api.Op, ...], times_ns: tuple[int, ...], bases: tuple[tuple[int, int], ...],
        gives: tuple[int, ...],
    ) -> tuple[api.Result, ...]:
        """Have a batch executed, whatever it takes; raises when it never will be. Leases on ``gives`` end with it."""
        ...

    async def more_inos(self, count: int) -> api.InoRange: ...

    def changed_here(self) -> None: ...

    def deadline(self) -> float: ...


class SessionChannel:
    """What the journal may ask of its session."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def deadline(self) -> float:
        return self._session.deadline()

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
            try:
                return await session.finish(mutation, session.deadline())
            finally:
                session.abandon(mutation)

    async def more_inos(self, count: int) -> api.InoRange:
        return await self._session.change(api.AllocateInos(count), api.InoRange)
