"""What a session asks of the metadata service, and which answers it may believe and remember."""

from __future__ import annotations

import logging
from functools import partial
from typing import Optional, TypeVar

import trio

from fusefs.client.askers import killable
from fusefs.client.learning import heard, named, resolved, subjects
from fusefs.client.leases import Ticket
from fusefs.client.merging import merging, older, renewed
from fusefs.client.recalls import NO_FILE
from fusefs.client.registration import ENDED, Registration
from fusefs.client.results import data_of, expect, whole
from metadata import api
from node.wire.errors import FsError
from node.wire.limits import APPLICATIONS_MAX

log = logging.getLogger(__name__)

ALONG_S = 0.5  # who asks waits no longer for what was asked for along, which somebody may have to give up first
APPLY_S = 2.0  # for leases that only save later requests: those have their own deadline, and may need less of others
ASKED_AGAIN_MAX = 8  # an answer that a recall met on its way

R = TypeVar("R")


class Questions(Registration):
    """The part of a session that changes nothing."""

    _applications = 0  # under way

    async def read(
        self, *queries: api.Query, deadline: Optional[float] = None, journal: bool = False, held: bool = False,
        own: bool = False, teach: bool = False, delegate: bool = False,
    ) -> tuple[api.Result, ...]:
        """Answer queries from one state, as new as any mutation acknowledged before. Results may be Failed.

        ``journal``: on behalf of the journal, so without waiting for it. ``held``: the kernel holds a page until it has
        the answer, and a recall of these inodes waits for that. ``own``: they are about to be changed here. ``teach``:
        a listing is wanted for what is remembered of it, and may be returned without what was made here meanwhile.
        ``delegate``: as in api.Read."""
        deadline = self.put_off(deadline) if deadline else self.deadline()
        if journal:
            answer = await self._leader.call(api.Read(self.id, queries, journal=True), deadline)
            return self._whole(answer.body, queries)
        along = () if teach else self.leases.along(queries, self.now_s(), own=own)
        with killable():
            if along:
                with trio.move_on_after(ALONG_S):
                    results = await self._read(queries + along, deadline, held, own, delegate=delegate)
                    self.on_again(results[len(queries) :])
                    return results[: len(queries)]
            return await self._read(queries, deadline, held, own, teach, delegate)

    async def query(self, query: api.Query, kind: type[R], deadline: Optional[float] = None, **how: bool) -> R:
        """Answer one query; raises what it failed with."""
        return expect((await self.read(query, deadline=deadline, **how))[0], kind)

    async def apply_for(self, *queries: api.Query, own: bool = False, delegate: bool = False) -> None:
        """Ask only for the sake of the leases that may come with the answer, and not for long; not at all where
        many do. Raises nothing: who goes to the service without them is told why."""
        if self._applications >= APPLICATIONS_MAX:
            return
        self._applications += 1
        try:
            with trio.move_on_after(APPLY_S):
                await self.read(*queries, own=own, delegate=delegate)
        except FsError as error:
            log.info("no leases for %s: %s", queries[0], error)
        finally:
            self._applications -= 1

    async def _read(
        self, queries: tuple[api.Query, ...], deadline: float, held: bool, own: bool = False, teach: bool = False,
        delegate: bool = False,
    ) -> tuple[api.Result, ...]:
        """An answer has all that was done here before it was asked for. What is done meanwhile need not be in it, or
        it would never come while a program goes on; but nothing is remembered of the inodes that it is late for."""
        again, drained, behind = 0, False, 0
        held_inos = tuple(named(queries)) if held else ()
        only, reading = NO_FILE if held_inos else None, partial(self._reading, queries, own, delegate)
        concerned = None if held_inos else set(named(queries))
        while True:
            await self.ready(deadline)
            merge = merging(self.leases, self.journal, queries, self.now_s(), listing=teach)
            if merge is None and not drained and self.journal.concerns(named(queries)):
                deadline = await self.behind_journal(deadline)
            asked = self.id
            tickets: list[Ticket] = []
            try:
                answer = await self._ask(reading, deadline, None, tickets, only=only, about=concerned)
            except FsError as error:
                if error.code not in ENDED:
                    raise
                self._goes_on(asked, error)  # if not, the next session asks
                continue
            reply: api.ReadReply = answer.body if merge is None else merge.known(answer.body)
            results = self._whole(reply, queries)
            ticket = tickets[-1] if reply.confirmed else self.leases.unconfirmed(tickets[-1])
            about = resolved(queries, results)
            late = merge.older(ticket, results) if merge else older(self.leases, self.journal, ticket, about, results)
            if late and (not drained or self.leases.dropped_since(ticket)):
                drained, behind = True, self.journal.newest
                deadline = await self.behind_journal(deadline)
                continue
            if late:
                self.leases.arrived(filter(lambda ino: self.journal.concerns((ino,)), late))
                results = renewed(results, set(late), self._newest)
            again += 1
            if concerned is not None:  # what it may be asked again for
                concerned.update(subjects(about, results))
            written = () if self.leases.calm(ticket) else filter(self.written, subjects(about, results))
            if not held and again <= ASKED_AGAIN_MAX:
                if self.leases.barred_since(ticket, written):
                    continue  # it would be shown with bytes that were written after a change which it lacks
                if any([self._lacks(ino, behind) for ino in late]):  # the same, of a change made here
                    drained = False
                    continue
            believed = self._learn(ticket, about, reply, held and self.leases.on)
            if not believed and held and self.before(deadline) and await self.recalls.kept_out(held_inos):
                continue
            # A recall that came after the question may be of a later lease, before which others have seen what is newer
            if believed or (not self.leases.recalled_since(ticket, held_inos) and self.recalls.passes(held_inos)):
                return results
            if held and self.before(deadline):
                await self.recalls.acknowledged(held_inos)
            elif held or again > ASKED_AGAIN_MAX:
                return results

    def _newest(self, attr: api.Attr) -> api.Attr:
        """In place of attributes that a change made here has overtaken. They may lack even bytes that were written
        before the question, and are dirty no more: of two answers the later one may be looked at first."""
        return self.leases.attr(attr.ino, self.now_s()) or self._brought.committed(attr)

    def _lacks(self, ino: int, behind: int) -> bool:
        """Whether a written file was changed otherwise too after that entry of the journal, and ``_newest`` cannot tell
        how."""
        return self.written(ino) and self.edits.since(behind, ino) and self.leases.attr(ino, self.now_s()) is None

    def _reading(self, queries: tuple[api.Query, ...], own: bool, delegate: bool) -> api.Read:
        on, term, covered = self.leases.on, self.leases.term, self.leases.covers(self.now_s())
        return api.Read(self.id, queries, on, term, self._fence, own=own, covered=covered, delegate=delegate)

    def _whole(self, reply: api.ReadReply, queries: tuple[api.Query, ...]) -> tuple[api.Result, ...]:
        """The results of a Read; bytes that came along are handed on."""
        results = whole(reply.results, len(queries))
        for block, plain in data_of(results):
            self.on_data(block, plain)
        return results

    def _learn(self, ticket: Ticket, queries: tuple[api.Query, ...], reply: api.ReadReply, held: bool) -> bool:
        """Remember what may be. False: a recall met the answer, which may be of a state that others must not see yet;
        whoever asks again is answered when all have acknowledged. What is ``held`` stays mapped: it takes a lease,
        unless the inode is gone, for which there is none."""
        if heard(self.leases, ticket, queries, reply, self.now_s(), owning=self.journal.enabled):
            return True
        mapped = held and not api.no_inode(reply.results)
        return not mapped and not self.leases.recalled_since(ticket, subjects(queries, reply.results))
