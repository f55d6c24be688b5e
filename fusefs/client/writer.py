"""Blocks to chunk servers: each to all servers of its placement group, many small ones in one request.

A block takes either of two ways to its servers. *Fan-out*: this client sends it to each. *Chain*: it sends it to the
first, which passes it on while it stores it, and so on to the last; the answer counts the copies. A chain loads this
client's line once instead of R times, but is only as fast as its slowest member: so it is an option, only for large
blocks, and a chain that failed or was slow is made good by fan-out (a put of what is there only touches it), which
also takes the next blocks for a while, and until each of these servers has answered again.

What waits for a server while a request is under way to it goes out together in the next one; full blocks do not
wait, up to a bound, which is lower where the line is slow (``pace``). A put succeeds when enough servers hold each
block durably (Placement.durable_min); the others are still given it, unless they lag behind.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Optional

import trio

from fusefs.client.caller import Answer
from fusefs.client.codec import Encoded
from fusefs.client.pace import TIMEOUT_S_MAX, Pace
from fusefs.client.placement import Placement
from fusefs.client.session import Session
from fusefs.client.tasks import dispensable
from node.host.sparing import Sparing, and_more
from node.wire.errors import AWAY, TRANSIENT, Code, FsError
from node.wire.limits import KIB, MIB, PUT_BLOCKS_MAX, PUT_BYTES_MAX, STORE_HUNG_S
from node.wire.types import Buffer
from storage.api import BlockInfo, Put, Touch

log = logging.getLogger(__name__)

TRY_TIMEOUT_S = 10.0
SLOW_S = 1.0  # after a put that took longer the next may miss its time, if other servers join in, and yet arrive
LONGER_S = 5.0  # by which a deadline is put off at a time
LOOK_S = 1.0  # a put that waits looks so often whether its groups have changed
BETWEEN_S_MAX = 2.5  # from a put to the next, for a commit; less than from a failure to the next attempt
IN_FLIGHT_MAX = 4  # requests to one server
BATCH_BYTES = 2 * MIB  # enough waiting to begin another request beside those in flight
LAG_BYTES_MAX = 8 * MIB  # beyond, a server is not given what is durable without it
STUCK_BYTES_MAX = 32 * MIB  # nor is that kept until it answers again
STUCK_ALL_BYTES_MAX = 2 * STUCK_BYTES_MAX  # for all servers together: those of one host hang at once
CHAIN_BYTES_MIN = 64 * KIB  # smaller blocks go to each server, many in one request
CHAIN_TIMEOUT_S = 3.0  # then its blocks are given to each server
CHAIN_AVOIDED_S = 10.0
PAUSE_S_MIN = 0.05
PAUSE_S_MAX = 0.5
OFFER_PAUSE_S_MAX = 0.2  # while a refused put pauses, the room that comes free goes to who was served last


Route = tuple[int, ...]  # one server, or a chain of them


class Touched(NamedTuple):
    """What a commit must tell of its blocks: the oldest epochs they were put with."""

    epoch: int
    pg_epoch: int

    def older(self, other: Touched) -> Touched:
        """What a commit of the blocks of both must tell."""
        return self if self is other else Touched(min(self.epoch, other.epoch), min(self.pg_epoch, other.pg_epoch))


class _Round:
    """One attempt to put some blocks by the table of ``pg_epoch``; done when each is durable enough or cannot become
    so."""

    def __init__(self, pg_epoch: int) -> None:
        self.pg_epoch = pg_epoch
        self.open = 0
        self.failed: list[tuple[Encoded, FsError]] = []
        self.epoch = 0  # the oldest touch epoch used; 0: none yet
        self.items: list[_Item] = []
        self.done = trio.Event()


class _Item:
    """One block of a round on its way to its servers."""

    __slots__ = (
        "round", "encoded", "needed", "chances", "spare", "passing", "lasting", "routes", "closed", "away", "again",
        "late", "repeated",
    )

    def __init__(
        self, round_: _Round, encoded: Encoded, needed: int, servers: int, routes: Sequence[Route]
    ) -> None:
        self.round = round_
        self.encoded = encoded
        self.needed = needed  # durable copies still missing
        self.chances = servers  # servers that have not answered
        self.spare = servers - needed  # so many may refuse it for good
        self.passing: Optional[FsError] = None  # the last refusal that another attempt may not meet
        self.lasting: Optional[FsError] = None  # and the last that it would
        self.routes = routes
        self.closed = False
        self.away: Route = ()  # the first server that could not be reached; only that, so that an attempt can fail
        self.again = False  # it is to be asked again
        self.late: tuple[Route, ...] = ()  # who did not take it in a try's time, and has not been asked again
        self.repeated: tuple[Route, ...] = ()  # who was asked again
        round_.open += 1
        round_.items.append(self)

    def stored(self, epoch: int) -> None:
        """One server has it durably."""
        self.round.epoch = min(self.round.epoch or epoch, epoch)
        self.chances -= 1
        self.needed -= 1
        self._decide()

    def refused(self, error: FsError) -> None:
        """One server has it not."""
        self.chances -= 1
        if error.code in TRANSIENT:
            self.passing = error
        else:
            self.spare, self.lasting = self.spare - 1, error
        self._decide()

    def missed(self, route: Route) -> None:
        """That server has it not because it is away."""
        if self.away in ((), route):
            self.away, self.again = route, True

    def _decide(self) -> None:
        """It has failed for good only where those who refuse it so leave no quorum, in whatever order they answer: one
        full server beside one that restarts is no full disk."""
        error = self.lasting if self.spare < 0 else self.passing
        undecided = self.lasting is not None and 0 <= self.spare < self.chances
        if self.closed or (self.needed > 0 and (self.chances >= self.needed or undecided)):
            return
        assert self.needed <= 0 or error is not None
        self.close(error if self.needed > 0 else None)

    def close(self, error: Optional[FsError]) -> None:
        """Its round waits for no more answers about it."""
        if self.closed:
            return
        if error is not None:
            self.round.failed.append((self.encoded, error))
        self.closed = True
        self.round.open -= 1
        if self.round.open == 0:
            self.round.done.set()

    def chained(self, epoch: int, copies: int, servers: int, error: FsError) -> None:
        """So many of the servers of a chain have it durably."""
        for _ in range(copies):
            self.stored(epoch)
        for _ in range(servers - copies):
            self.refused(error)


class _Outbox:
    """What waits for one route, and how much is under way on it."""

    def __init__(self) -> None:
        self.waiting: deque[_Item] = deque()
        self.waiting_bytes = 0
        self.in_flight = 0
        self.flying_bytes = 0
        self.pace = Pace(TRY_TIMEOUT_S)
        self.moved_s = -math.inf  # when it took something last
        self.moves_until_s = -math.inf  # until when it is believed to go on by that
        self.refuses_since_s = math.inf  # it has had no room since, and taken nothing

    def add(self, item: _Item) -> None:
        """Have it wait behind the others."""
        self.waiting.append(item)
        self.waiting_bytes += len(item.encoded.frame)

    def spare_bytes(self) -> int:
        """How much waits that is durable without it. That counts against no bound of dirty bytes any more."""
        return sum([len(item.encoded.frame) for item in self.waiting if item.needed <= 0])

    def keep(self, wanted: Callable[[_Item], bool]) -> None:
        """Let go of all others that wait."""
        self.waiting = deque(filter(wanted, self.waiting))
        self.waiting_bytes = sum([len(item.encoded.frame) for item in self.waiting])


class Writer:
    """Puts blocks. Requests run in ``nursery``, so that a caller who is cancelled takes nobody else's block along."""

    def __init__(
        self, session: Session, placement: Placement, nursery: trio.Nursery, *, chain: bool = False
    ) -> None:
        self._session = session
        self._placement = placement
        self._nursery = nursery
        self._chain = chain
        self._avoided: dict[frozenset[int], float] = {}  # the servers of chains that failed, and when
        self._outboxes: defaultdict[Route, _Outbox] = defaultdict(_Outbox)
        self._attempts: set[_Round] = set()  # under way
        self._between_until_s = -math.inf  # the last put took long, and the next may be about to begin
        self.patient_until = 0.0  # puts that wait behind others for so long are on their way all the same
        self._sparing = Sparing()
        self._chained = 0
        self._puts = 0
        self._blocks = 0
        self._bytes = 0

    async def put(self, blocks: Sequence[Encoded], deadline: float) -> Touched:
        """Return, once all blocks are durable on enough servers, the oldest epochs they were put with.

        Raises NO_SPACE and the like at once; what may pass is tried again until the deadline, then TIMEOUT. It is put
        off as long as the servers take what others have sent before, as over a slow line. What was put to a group that
        has changed since is put again, so the placement epoch is that of the newest known table.
        """
        pause_s = PAUSE_S_MIN
        epoch, began_s = 0, trio.current_time()
        stored: dict[bytes, tuple[Encoded, int]] = {}  # and by which table
        while True:
            await self._placement.ready(deadline)
            attempt = self._begin(blocks)
            self._attempts.add(attempt)
            try:
                deadline = await self._settled(attempt, deadline)
            finally:
                self._attempts.discard(attempt)
                self._withdraw(attempt)
                attempt.items.clear()  # they know their round: their bytes would stay until cycles are collected
            epoch = min(epoch or attempt.epoch, attempt.epoch or epoch)
            failed = {encoded.block for encoded, _ in attempt.failed}
            stored |= {one.block: (one, attempt.pg_epoch) for one in blocks if one.block not in failed}
            if not attempt.failed:
                blocks = [one for one, put in stored.values() if self._placement.changed(one.block, put)]
                if not blocks:
                    now_s = trio.current_time()
                    self._between_until_s = max(self._between_until_s, now_s + min(now_s - began_s, BETWEEN_S_MAX))
                    return Touched(epoch, self._placement.pg_epoch)
                if trio.current_time() >= deadline:
                    raise FsError(Code.TIMEOUT, "the placement of the data changed again and again")
                continue
            error = _worst(attempt.failed)
            if error.code not in TRANSIENT:
                raise error
            blocks = [encoded for encoded, _ in attempt.failed]
            learned = attempt.pg_epoch < self._placement.pg_epoch
            if learned and error.code is Code.STALE_EPOCH and trio.current_time() < deadline:
                continue  # who refused has told why
            if trio.current_time() + pause_s >= deadline:
                raise FsError(Code.TIMEOUT, f"the chunk servers did not take the data in time; last: {error}")
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
            await self._placement.refresh(deadline)

    async def touch(self, blocks: Sequence[Encoded], pg_epoch: int, deadline: float) -> Optional[Touched]:
        """Make a put by the table of ``pg_epoch`` young again, without its bytes: on a slow line these might be too old
        again when they have arrived. None where that does not do, and they have to be put."""
        await self._placement.ready(deadline)
        if any(self._placement.changed(one.block, pg_epoch) for one in blocks):
            return None
        touched = Touched(self._session.gc_epoch, self._placement.pg_epoch)
        attempt = _Round(touched.pg_epoch)
        asked: defaultdict[int, list[_Item]] = defaultdict(list)
        for encoded in blocks:
            servers = self._placement.writers_of(encoded.block)
            if len(servers) < self._placement.durable_min:
                return None
            item = _Item(attempt, encoded, self._placement.durable_min, len(servers), ())
            for server in servers:
                asked[server].append(item)
        while not attempt.done.is_set() and trio.current_time() < deadline:
            for server, items in asked.items():
                for at in range(0, len(items), PUT_BLOCKS_MAX):
                    self._nursery.start_soon(dispensable, self._touch, server, items[at : at + PUT_BLOCKS_MAX], touched)
            with trio.move_on_at(min(deadline, trio.current_time() + LOOK_S)):
                await attempt.done.wait()
            asked.clear()
            for item in [item for item in attempt.items if item.again and not item.closed]:  # as in ``_ask_again``
                item.again, item.chances = False, item.chances + 1
                asked[item.away[0]].append(item)
        attempt.items.clear()
        return touched if attempt.done.is_set() and not attempt.failed else None

    def _note_failure(self, what: str, blocks: int, server: int, error: FsError) -> None:
        """Log it, but not each: every put fails for as long as its server is away."""
        if (silent := self._sparing.ask((server, error.code))) is not None:
            name = self._placement.name_of(server)
            log.info("%s of %d blocks to %s failed: %s%s", what, blocks, name, error, and_more(silent))

    async def _touch(self, server: int, items: Sequence[_Item], touched: Touched) -> None:
        request = Touch(tuple([item.encoded.block for item in items]), touched.epoch, touched.pg_epoch, server)
        try:
            reply = (await self._placement.call(server, request, (), self._outboxes[(server,)].pace.timeout_s)).body
            lacking = {*reply.missing, *reply.stale}
        except FsError as error:
            self._note_failure("touch", len(items), server, error)
            lacking = set(range(len(items)))
            for item in items if error.code in AWAY else ():
                item.missed((server,))
        for index, item in enumerate(items):
            if index in lacking:
                item.refused(FsError(Code.RETRY, "not touched"))
            else:
                item.stored(touched.epoch)

    def _withdraw(self, attempt: _Round) -> None:
        """Send no more of what has failed, or nobody waits for: each new attempt would queue behind all before it."""
        for route in {route for item in attempt.items if item.needed > 0 for route in item.routes}:
            self._outboxes[route].keep(lambda item: item.round is not attempt or item.needed <= 0)

    async def _settled(self, attempt: _Round, deadline: float) -> float:
        """Return the deadline, which may be a later one by then, when an attempt is done; TIMEOUT where it is over."""
        while not attempt.done.is_set():
            with trio.move_on_at(min(deadline, trio.current_time() + LOOK_S)):
                await attempt.done.wait()
                break
            if trio.current_time() < deadline:
                await self._follow_rows(attempt, deadline)
                self._ask_again(attempt)
                continue
            if not self._comes(attempt):
                raise FsError(Code.TIMEOUT, "the chunk servers did not answer in time")
            deadline = trio.current_time() + LONGER_S
            self.patient_until = max(self.patient_until, deadline)
        return deadline

    async def _follow_rows(self, attempt: _Round, deadline: float) -> None:
        """Wait no longer for blocks whose group has changed meanwhile, as by a substitute for a server that hangs: that
        one does not tell, and they have to be put again whatever it says."""
        with suppress(FsError):
            await self._placement.ready(deadline)
        for item in attempt.items:
            if self._placement.changed(item.encoded.block, attempt.pg_epoch):
                item.close(FsError(Code.STALE_EPOCH, "the block's group has changed"))

    def _ask_again(self, attempt: _Round) -> None:
        """Give what is undecided once more to a server that was away. It may be back long before one that hangs has
        timed out for all that it was given. So may one that was late, but that is asked only while another one stands
        still: on a slow line, a second copy would hold up those that are about to arrive.

        Such a request is no chance that the attempt waits for: two that hang would keep it open in turns."""
        now_s = trio.current_time()
        still = {route for route, outbox in self._outboxes.items() if outbox.in_flight and now_s > outbox.moves_until_s}
        asked: set[Route] = set()
        for item in [item for item in attempt.items if not item.closed]:
            routes, item.again = [item.away] if item.again else [], False
            if item.late and still.intersection(item.routes).difference(item.late):
                routes, item.late = [*routes, *item.late], ()
            for route in routes:
                item.repeated += () if route in item.repeated else (route,)
                self._outboxes[route].add(item)
            asked.update(routes)
        for route in asked:
            self._pump(route)

    def moves(self) -> bool:
        """Whether blocks are on their way, and all of them get further. Also for a moment after a slow put: where
        files go one after the other, nothing is on its way while each is committed."""
        if not self._attempts:
            return trio.current_time() < self._between_until_s
        return all(map(self._comes, self._attempts))

    def _comes(self, attempt: _Round) -> bool:
        """Whether enough servers for each block have taken something a moment ago."""
        now_s, needed = trio.current_time(), self._placement.durable_min
        moving = {route for route, outbox in self._outboxes.items() if now_s < outbox.moves_until_s}
        return all(
            item.needed <= 0 or sum(len(route) for route in item.routes if route in moving) >= needed
            for item in attempt.items
        )

    def _begin(self, blocks: Sequence[Encoded]) -> _Round:
        attempt = _Round(self._placement.pg_epoch)
        touched: set[Route] = set()
        needed = self._placement.durable_min
        for encoded in blocks:
            servers = self._placement.writers_of(encoded.block)
            if len(servers) < needed:
                error = FsError(Code.UNREACHABLE, f"{len(servers)} chunk servers for a block that needs {needed}")
                attempt.failed.append((encoded, error))
                continue
            item = _Item(attempt, encoded, needed, len(servers), self._routes(servers, len(encoded.frame)))
            for route in item.routes:
                self._outboxes[route].add(item)
                touched.add(route)
        if not attempt.open:
            attempt.done.set()
        for route in touched:
            self._pump(route)
        self._shed()
        return attempt

    def _shed(self) -> None:
        """Where too much waits that is durable already, leave to repair what waits for those who lag most."""
        if sum([outbox.waiting_bytes for outbox in self._outboxes.values()]) <= STUCK_ALL_BYTES_MAX:
            return
        kept_bytes = 0
        spare_bytes = {outbox: outbox.spare_bytes() for outbox in self._outboxes.values()}
        for outbox in sorted(spare_bytes, key=spare_bytes.__getitem__):
            kept_bytes += spare_bytes[outbox]
            if kept_bytes > STUCK_ALL_BYTES_MAX:
                outbox.keep(lambda item: item.needed > 0)

    def _routes(self, servers: Sequence[int], size_bytes: int) -> Sequence[Route]:
        """The ways of a block: one chain, or each server."""
        chain = tuple(servers)
        if self._chain and len(chain) > 1 and size_bytes >= CHAIN_BYTES_MIN and not self._avoids(chain):
            return (chain,)
        return [(server,) for server in servers]

    def _avoids(self, chain: Route) -> bool:
        """Whether a chain of these servers, in any order, has failed lately, or one of them has been silent since."""
        failed_s = self._avoided.get(frozenset(chain))
        return failed_s is not None and (
            trio.current_time() < failed_s + CHAIN_AVOIDED_S
            or any(self._outboxes[(server,)].moved_s < failed_s for server in chain)
        )

    def _pump(self, route: Route) -> None:
        """Begin requests as far as the rule of natural batching allows."""
        outbox = self._outboxes[route]
        if outbox.waiting_bytes > STUCK_BYTES_MAX:
            outbox.keep(lambda item: item.needed > 0)  # repair brings it what is durable without it
        while outbox.waiting and (
            not outbox.in_flight
            or (
                outbox.waiting_bytes >= BATCH_BYTES
                and outbox.in_flight < IN_FLIGHT_MAX
                and outbox.flying_bytes + len(outbox.waiting[0].encoded.frame) <= outbox.pace.bytes_max
            )
        ):
            outbox.pace.begin(trio.current_time())
            batch = self._batch(outbox)
            if batch:
                size_bytes = sum([len(item.encoded.frame) for item in batch])
                outbox.in_flight += 1
                outbox.flying_bytes += size_bytes
                self._nursery.start_soon(self._send, route, outbox, batch, size_bytes, outbox.flying_bytes)

    def _batch(self, outbox: _Outbox) -> list[_Item]:
        batch: list[_Item] = []
        size = 0
        lagging = outbox.waiting_bytes > LAG_BYTES_MAX
        size_max = min(PUT_BYTES_MAX, outbox.pace.bytes_max - outbox.flying_bytes)
        while outbox.waiting and len(batch) < outbox.pace.blocks_max:
            item = outbox.waiting[0]
            length = len(item.encoded.frame)
            if batch and size + length > size_max:
                break
            outbox.waiting.popleft()
            outbox.waiting_bytes -= length
            if lagging and item.needed <= 0:
                continue  # durable without this server; repair brings it the block
            batch.append(item)
            size += length
        return batch

    async def _send(
        self, route: Route, outbox: _Outbox, batch: list[_Item], size_bytes: int, flying_bytes: int
    ) -> None:
        server, chain = route[0], route[1:]
        epoch = self._session.gc_epoch
        request = Put(
            tuple(BlockInfo(item.encoded.block, item.encoded.length) for item in batch),
            epoch,
            min(item.round.pg_epoch for item in batch),  # whose rows lead here
            chain,
            server,
        )
        self._puts += 1
        self._blocks += len(batch)
        failure: Optional[FsError] = None
        codes: Sequence[int] = ()
        copies: Sequence[int] = ()
        self._bytes += size_bytes
        began_s = trio.current_time()
        timeout_s = CHAIN_TIMEOUT_S if chain else outbox.pace.timeout_s
        try:
            answer = await self._offer(request, [item.encoded.frame for item in batch], outbox, timeout_s)
            outbox.moved_s, outbox.refuses_since_s = trio.current_time(), math.inf
            outbox.pace.done(outbox.moved_s - began_s, outbox.moved_s, flying_bytes, len(batch))
            outbox.moves_until_s = outbox.moved_s + (TIMEOUT_S_MAX if outbox.pace.took_s > SLOW_S else TRY_TIMEOUT_S)
            codes, copies = answer.body.codes, answer.body.copies
            self._placement.learn(answer.body.table)
            if len(codes) != len(batch) or len(copies) != len(batch):
                failure = FsError(Code.PROTOCOL, f"{len(codes)} codes for {len(batch)} blocks")
                codes = copies = ()
        except FsError as error:
            failure = error.anew()
            if error.code is Code.TIMEOUT:
                outbox.pace.missed(timeout_s)
        except Exception:  # a bug costs these blocks this attempt, not the mount
            log.exception("a put to %s failed unexpectedly", self._placement.name_of(server))
            failure = FsError(Code.IO, "a put failed unexpectedly")
        finally:
            outbox.in_flight -= 1
            outbox.flying_bytes -= size_bytes
        if failure is not None:
            self._note_failure("put", len(batch), server, failure)
        if chain:
            self._chain_ended(route, batch, codes, copies, epoch)
            self._pump(route)
            return
        for index, item in enumerate(batch):
            item.chances += route in item.repeated  # its first answer has used up its chance
            if failure is not None:
                item.refused(failure)
                if failure.code in AWAY:
                    item.missed(route)
                elif failure.code in (Code.TIMEOUT, Code.OVERLOADED):
                    item.late += (route,)
            elif codes[index]:
                refusal = _error_of(codes[index], self._placement.name_of(server))
                if refusal.code is Code.STALE_EPOCH and item.round.pg_epoch == request.pg_epoch:
                    item.close(refusal)  # no commit by that row is taken, whatever a server says that may hang
                if refusal.code not in TRANSIENT:  # what it takes of others does not get this one further
                    item.routes = [other for other in item.routes if other != route]
                item.refused(refusal)
            else:
                item.stored(epoch)
        self._pump(route)

    async def _offer(self, request: Put, frames: Sequence[Buffer], outbox: _Outbox, timeout_s: float) -> Answer:
        """Ask a server, and for a try's time again while others fill its memory: it is slow then, not failing.

        To fail at once would send the blocks anew to those who have them too, and the next ones into the same refusal.
        A chain is not tried again, since fan-out follows it. Nor is a server that has had no room for as long as a disk
        takes to count as hung: a block that needs its answer would wait a try's time for each one before it."""
        until_s, pause_s = trio.current_time() + TRY_TIMEOUT_S, PAUSE_S_MIN
        while True:
            try:
                return await self._placement.call(request.server, request, frames, timeout_s)
            except FsError as error:
                if error.code is not Code.OVERLOADED or request.forward:
                    raise
                now_s = trio.current_time()
                outbox.pace.refused(now_s)
                outbox.refuses_since_s = min(outbox.refuses_since_s, now_s)
                if now_s + pause_s >= min(until_s, outbox.refuses_since_s + STORE_HUNG_S):
                    raise
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, OFFER_PAUSE_S_MAX)

    def _chain_ended(
        self, route: Route, batch: Sequence[_Item], codes: Sequence[int], copies: Sequence[int], epoch: int
    ) -> None:
        """Count the copies that a chain made; where one lacks, each server is asked, for the next ones too."""
        self._chained += len(batch)
        name = self._placement.name_of(route[0])
        for index, item in enumerate(batch):
            made = min(max(copies[index], 0), len(route)) if copies else 0
            if made == len(route):
                item.chained(epoch, made, len(route), FsError(Code.IO, ""))
                continue
            if codes and codes[index] == Code.STALE_EPOCH:
                item.chained(epoch, made, len(route), _error_of(codes[index], name))
                continue
            self._avoided[frozenset(route)] = trio.current_time()
            error = FsError(Code.UNREACHABLE, f"a chain from {name} made {made} of {len(route)} copies")
            item.chained(epoch, made, len(route), error)  # whether that is final shows when each server is asked
        if self._avoids(route):  # what waits for it would only wait as long again
            outbox = self._outboxes[route]
            waiting, outbox.waiting, outbox.waiting_bytes = outbox.waiting, deque(), 0
            for item in waiting:
                item.chained(epoch, 0, len(route), FsError(Code.UNREACHABLE, f"a chain from {name} has failed"))

    def statistics(self) -> dict[str, Any]:
        return {
            "puts": self._puts,
            "blocks": self._blocks,
            "chained": self._chained,
            "bytes": self._bytes,
            "waiting_bytes": sum(outbox.waiting_bytes for outbox in self._outboxes.values()),
        }


def _error_of(code: int, server: str) -> FsError:
    if code == Code.CORRUPT_BLOCK:  # as by bad memory at either end: the bytes are still here, and may arrive whole
        return FsError(Code.RETRY, f"a block was damaged on its way to chunk server {server}")
    try:
        return FsError(Code(code), f"chunk server {server} refused a block")
    except ValueError:
        return FsError(Code.IO, f"chunk server {server} refused a block with code {code}")


def _worst(failed: Sequence[tuple[Encoded, FsError]]) -> FsError:
    """The error that decides: one that will not pass by itself, if there is any."""
    for _, error in failed:
        if error.code not in TRANSIENT:
            return error
    return failed[0][1]
