"""What was changed here by right of exclusive leases and is not brought yet: under which leader, and how it goes on.

A recall has it brought before it is acknowledged. A new leader knows nothing of it, so everything is brought before
its term is named. Where that takes long, because chunk servers are away, the leader is told instead which inodes are
changed here (``RenewSession.keeps``): it treats them as leased exclusively and recalls them before it shows them to
anybody, and nobody else waits for us.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Optional, Protocol

import trio

from fusefs.client.handing import Handing
from fusefs.client.journal import Journal
from fusefs.client.leader import PAUSE_S_MIN
from fusefs.client.leases import Leases
from fusefs.client.recalls import Recalls
from node.host.sparing import Sparing, and_more
from node.wire.errors import Code, FsError
from node.wire.limits import RECLAIM_AFTER_S

log = logging.getLogger(__name__)

LATE = -1  # the term of what came while a lease was given back: of none, but not nothing


class Session(Protocol):
    """The session, as far as this needs it."""

    leases: Leases
    journal: Journal
    handing: Handing
    recalls: Recalls

    def deadline(self) -> float: ...

    async def keep(self, inos: Sequence[int], deadline: float) -> None:
        """Name the newest term to the service, and tell it what is changed here."""
        ...


class Exclusive:
    """``term``: of the leader under whose leases something was changed here; 0: nothing was."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._sparing = Sparing()
        self.term = 0
        self.reclaim_after_s = RECLAIM_AFTER_S
        self.surrender: Callable[[Optional[Collection[int]], float], Awaitable[Sequence[int]]]  # set by Closing
        self.give_up: Callable[[], bool] = lambda: True  # all open files; False: one of them has what is not brought
        self.kept: Callable[[], Sequence[int]] = tuple  # gives up all but those, and returns them

    def changed(self) -> None:
        """Something is changed by right of exclusive leases now: sync, before any await."""
        if not self.term:  # else what was changed under an earlier leader is not brought yet
            self.term = self._session.leases.term

    def given_late(self) -> None:
        """Bytes came while the kernel was made to forget. A recall brings them before it is acknowledged; where all
        leases are gone, they go like what an earlier leader let us change: before anything is asked."""
        self.term = LATE if self._session.recalls.giving_all else self.term or self._session.leases.term or LATE

    def broken(self) -> bool:
        """Sync: leases were broken, and others may have changed what was ours alone. Return whether nothing is lost by
        that, because all that was changed here had been brought."""
        if self.term and (self._session.journal or not self.give_up()):
            return False
        self.term = 0
        return True

    async def recalled(self, inos: Collection[int]) -> None:
        """Bring what was changed here of these inodes, and all before it. Returns also when it is lost."""
        while self.term:
            try:
                await self._session.handing.arrived(inos, self._session.deadline())
                self._session.journal.complete()  # what others are about to see comes with all that was done before it
                with self._session.journal.suspended():
                    await self.surrender(inos, self._session.deadline())
                return
            except FsError as error:
                log.warning("changes made here are recalled, but cannot be brought: %s", error)
            await trio.sleep(PAUSE_S_MIN)

    async def renounce(self, deadline: float) -> None:
        """There is another leader: bring what was changed under the leases of the last one, or tell what that is."""
        term, journal = self.term, self._session.journal
        named = self._session.leases.term
        await self._session.handing.arrived(None, deadline)
        now_s = trio.current_time()
        patience_s = min(self.reclaim_after_s, (deadline - now_s) / 2)  # some time must be left to tell it
        journal.complete()  # a unit that ends later would leave out the files that are being brought
        with journal.suspended():
            try:
                refused = await self.surrender(None, now_s + patience_s)
                if refused:
                    await self._keep(refused, named, deadline)
                else:
                    named = 0
            except FsError as error:
                if error.code is not Code.TIMEOUT:
                    raise
                if (more := self._sparing.ask(error.code)) is not None:  # each call that waits comes here
                    log.warning("changes made here cannot be brought to a new leader yet: %s%s", error, and_more(more))
                await self._keep([*{*journal.inos(), *self.kept()}], named, deadline)
        if self.term == term:
            self.term = named

    async def _keep(self, inos: Sequence[int], term: int, deadline: float) -> None:
        """Not where yet another leader was heard of. Another call may have named ``term`` meanwhile, and the kernel
        still show what was granted in it, or its locks be on their way: who asks waits for both, and comes again."""
        if self._session.leases.term == term:
            await self._session.keep(inos, deadline)
