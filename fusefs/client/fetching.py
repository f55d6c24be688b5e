"""Plaintext from whichever replica has it: asked of one, of another when the first is slow, down or wrong.

Everything is verified here: pieces by their checksums, whole blocks by their hash. A copy that is damaged or missing
while another server has the block is told to the server that should have it (``Suspect``), which looks itself and
reports to the metadata service, so that it is repaired; the log names it once.

A block that no server has, or whose servers are away, may be one whose bytes the metadata service still keeps
(Commit.data); then they come from there.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Optional

import trio

from fusefs.client.codec import Codec, Encoded
from fusefs.client.hedging import PATIENCE_S_FIRST, PATIENCE_S_MIN, SMALL_BYTES, Hedging
from fusefs.client.newest import keep_newest
from fusefs.client.pace import Pace
from fusefs.client.placement import Placement
from fusefs.client.shortcircuit import ShortCircuit
from node.host.sparing import Sparing, and_more
from node.wire.errors import AWAY, TRANSIENT, Code, FsError
from node.wire.limits import LOG_DATA_COMMIT_BYTES, SUSPECTS_MAX
from node.wire.types import Buffer
from storage.api import BlockRange, Get, Suspect, decode_pages, name_block

log = logging.getLogger(__name__)

TRY_TIMEOUT_S = 5.0
BEHIND_S = PATIENCE_S_FIRST / 2  # who has not answered for so long is not asked for much that another one owes
PAUSE_S_MIN = 0.05
PAUSE_S_MAX = 0.5
AWAY_PAUSE_S = 1.0  # until a server that is away is asked again, while others are waited for
SUSPECT_PAUSE_S = 0.2  # more may be found meanwhile
NAMED_MAX = 4096  # bad copies that were logged and are not logged again


class Wanted(NamedTuple):
    """Part of a block, or all of it. ``pages``: a small part of one piece, which is asked for without the rest of that.
    Where the whole piece comes all the same, that is the result."""

    block: bytes
    offset: int
    length: int
    block_length: int
    pages: bool = False

    @property
    def range(self) -> BlockRange:
        whole = self.length == self.block_length
        return BlockRange(self.block) if whole else BlockRange(self.block, self.offset, self.length, self.pages)


class _Race:
    """Servers that were asked for the same bytes; the first intact answer wins."""

    def __init__(self) -> None:
        self.plain: Optional[Buffer] = None
        self.failures: dict[int, FsError] = {}  # the last of each server
        self.running: set[int] = set()
        self.waiting = trio.CancelScope()  # cancelled when one of them has answered or failed


Logged = Callable[[bytes, float], Awaitable[Optional[bytes]]]


class Fetcher:
    """Asks chunk servers, and ``logged``, with a deadline, for what they do not have. Any number of tasks."""

    def __init__(
        self, placement: Placement, codec: Codec, nursery: trio.Nursery, logged: Logged, *, short_circuit_bytes: int = 0
    ) -> None:
        self._logged = logged
        self._placement = placement
        self._codec = codec
        self._nursery = nursery
        self._turn = 0
        self._named: OrderedDict[tuple[int, bytes], None] = OrderedDict()
        self._sparing = Sparing()
        self._suspects: dict[int, dict[bytes, None]] = {}  # server -> bad copies it has not been told of
        self.hedging = Hedging()
        self.pace = Pace(TRY_TIMEOUT_S)  # one for all servers: what comes from them shares the line of this host
        self._flying_bytes = 0  # asked for and not answered
        self._owed: defaultdict[int, list[float]] = defaultdict(list)  # server -> when each of that was asked for
        self.short = ShortCircuit(placement, nursery, self._suspect, bytes_max=short_circuit_bytes)
        self.requests = 0
        self.bad = 0
        self.from_log = 0

    def order(self, block: bytes) -> list[int]:
        """The servers of a block in the order to ask them, each read beginning with the next one. Those that may lack
        it come last, however fast they answer."""
        servers = list(self._placement.servers_of(block))
        if len(servers) > 1:
            self._turn += 1
            whole = servers[: self._placement.complete_of(block)]
            first = self._turn % max(len(whole), 1)
            whole = self.hedging.order(whole[first:] + whole[:first], trio.current_time())
            servers = [*whole, *servers[len(whole) :]]
        return servers

    async def fetch(self, wanted: Wanted, deadline: float) -> Buffer:
        """Return verified plaintext. IO, with a log line that names the block, when no server has it intact; TIMEOUT
        when those that might did not answer in time, be it the log. MISSING_BLOCK, at once, when it is part of no file
        any more: if it came with a log entry, no server may ever have had it."""
        plain = await self.short.read(wanted.block, wanted.offset, wanted.length)
        if plain is not None:
            return plain
        pause_s = PAUSE_S_MIN
        refreshed = False
        silent: set[int] = set()
        while True:
            await self._placement.ready(deadline)
            race = await self._race(wanted, deadline, silent)
            if race.plain is not None:
                return race.plain
            silent = {server for server, error in race.failures.items() if error.code is Code.TIMEOUT}
            lost = self._placement.lost
            lacking = any(error.code is Code.MISSING_BLOCK or lost(server) for server, error in race.failures.items())
            # That servers lack a small block counts only if they were asked after the log had denied having it
            early = wanted.block_length <= LOG_DATA_COMMIT_BYTES and not refreshed
            unknown: Optional[FsError] = None  # why the log, which may have it, has not said so
            if lacking or early:
                try:
                    if (plain := await self._from_log(wanted, deadline)) is not None:
                        return plain
                except FsError as error:
                    if error.code is Code.MISSING_BLOCK:
                        raise
                    log.info("whether block %s is in the log is not known: %s", wanted.block.hex(), error)
                    unknown = error.anew() if early else None
            away = [server for server, error in race.failures.items() if error.code in TRANSIENT]
            passing = unknown is not None or not race.failures or not all(map(lost, away))
            late = trio.current_time() + pause_s >= deadline
            if late or (refreshed and not passing):
                if early:
                    why = unknown or "no time is left to ask its servers again"
                    raise FsError(Code.TIMEOUT, f"block {wanted.block.hex()} may have been in the log; last: {why}")
                self._note_lacks(wanted, race)
                raise self._hopeless(wanted.block, race.failures, passing)
            if passing:
                await trio.sleep(pause_s)
                pause_s = min(2 * pause_s, PAUSE_S_MAX)
            await self._placement.refresh(deadline)
            refreshed = unknown is None

    async def _from_log(self, wanted: Wanted, deadline: float) -> Optional[Buffer]:
        plain = await self._logged(wanted.block, deadline)
        if plain is None or len(plain) != wanted.block_length or name_block(plain) != wanted.block:
            return None
        self.from_log += 1
        return memoryview(plain)[wanted.offset : wanted.offset + wanted.length]

    def _hopeless(self, block: bytes, failures: dict[int, FsError], passing: bool) -> FsError:
        story = "; ".join(f"{self._placement.name_of(server)}: {error}" for server, error in failures.items())
        log.error("block %s cannot be read: %s", block.hex(), story or "no chunk server is known")
        return FsError(Code.TIMEOUT if passing else Code.IO, f"block {block.hex()} cannot be read: {story}")

    async def _race(self, wanted: Wanted, deadline: float, silent: set[int]) -> _Race:
        """Ask one server after the other, and the next one too when it takes long; last who was ``silent`` before."""
        race = _Race()
        servers = sorted(self.order(wanted.block), key=silent.__contains__)
        if len(servers) == 1:
            await self._enter(race, servers[0], wanted, deadline)
        elif servers:
            async with trio.open_nursery() as nursery:
                await self._run(race, servers, wanted, deadline, nursery)
                nursery.cancel_scope.cancel()
        if race.plain is not None:
            self._note_lacks(wanted, race)
            for server, error in race.failures.items():
                if error.code not in TRANSIENT:
                    self._suspect(server, wanted.block)
        return race

    async def _run(
        self, race: _Race, servers: list[int], wanted: Wanted, deadline: float, nursery: trio.Nursery
    ) -> None:
        while race.plain is None and (servers or race.running):
            race.waiting = trio.CancelScope()
            with race.waiting:
                if servers:
                    server = await self._overdue(wanted.length, servers, deadline) if race.running else servers[0]
                elif servers := await self._again(race, wanted, deadline):
                    server = servers[0]
                else:
                    return
                servers.remove(server)
                nursery.start_soon(self._insist, race, server, wanted, deadline)
                race.running.add(server)

    async def _again(self, race: _Race, wanted: Wanted, deadline: float) -> list[int]:
        """All were asked. Return whom to ask after a try's time; nobody at the deadline. A large request to a server
        that hangs does not end, and meanwhile those who failed may be back, or the block elsewhere."""
        while wanted.length > SMALL_BYTES and trio.current_time() + TRY_TIMEOUT_S < deadline:
            await trio.sleep(TRY_TIMEOUT_S)
            with suppress(FsError):  # the map that there is may do
                await self._placement.ready(deadline)
            if idle := [one for one in self.order(wanted.block) if one not in race.running]:
                return idle
        await trio.sleep_until(deadline)
        return []

    async def _overdue(self, size_bytes: int, others: Sequence[int], deadline: float, requests: int = 1) -> int:
        """Return one of ``others`` when it is time to ask it too for what is being asked for, in so many requests.

        A second answer of some size would take its share of a slow line. So that is not asked for while the line may
        still be bringing the first; nor, until a try's time is over, of a server that is behind itself."""
        began_s, flying_bytes = trio.current_time(), self._flying_bytes + size_bytes
        await trio.sleep(self.hedging.patience_s(size_bytes))
        if size_bytes <= SMALL_BYTES:
            if not self.hedging.spend(requests):
                await trio.sleep_forever()  # who is asked answers, or fails, within a try's time
            return others[0]
        try_s = self.pace.timeout_s  # as of now: each who misses it doubles it
        while True:
            waited_s = trio.current_time() - began_s
            guess_s = min(self.pace.expected_s(flying_bytes), (deadline - began_s) / 4)  # the other needs time too
            left_s = 2.0 * max(guess_s, self.pace.took_s) - waited_s
            if left_s <= 0:
                free = [one for one in others if not self._is_behind(one)]
                if free and self.hedging.spend(requests):
                    return free[0]
                if waited_s >= try_s:
                    self.pace.missed(waited_s)
                    return (free or others)[0]
            await trio.sleep(max(left_s, PATIENCE_S_MIN) if 0 < left_s < BEHIND_S else BEHIND_S)

    def _is_behind(self, server: int) -> bool:
        """Whether a server has owed an answer for a while."""
        owed = self._owed[server]
        return bool(owed) and owed[0] < trio.current_time() - BEHIND_S

    def _timeout_s(self, wanted: Sequence[Wanted], deadline: float) -> float:
        """Of one try. What is large has all the time that is left: given up, it would go on taking the line, ahead of
        its repetition. Not blocks that may be in the log, where they are looked for after a try."""
        left_s = max(0.001, deadline - trio.current_time())
        large = sum([one.length for one in wanted]) > SMALL_BYTES
        if large and all([one.block_length > LOG_DATA_COMMIT_BYTES for one in wanted]):
            return left_s
        return min(self.pace.timeout_s, left_s)

    async def _insist(self, race: _Race, server: int, wanted: Wanted, deadline: float) -> None:
        """Enter a race; for something small, go on asking a server that is away for as long as others keep the race
        open. Each of them that hangs may take a try's time, which grows, and this one be back long before."""
        await self._enter(race, server, wanted, deadline)
        while wanted.length <= SMALL_BYTES and race.plain is None and race.failures[server].code in AWAY:
            await trio.sleep(AWAY_PAUSE_S)
            await self._ask(race, server, wanted, deadline)
        if race.plain is not None:
            race.waiting.cancel()

    async def _enter(self, race: _Race, server: int, wanted: Wanted, deadline: float) -> None:
        """Ask one server, as one of a race."""
        try:
            await self._ask(race, server, wanted, deadline)
        finally:
            race.running.discard(server)
            race.waiting.cancel()

    async def _ask(self, race: _Race, server: int, wanted: Wanted, deadline: float) -> None:
        """Note the answer of one server, or its failure."""
        try:
            frame = (await self._get(server, (wanted,), deadline))[0]
            if isinstance(frame, FsError):
                raise frame
            part = frame, wanted.block, wanted.offset, wanted.length, wanted.block_length
            race.plain = decode_pages(*part) if wanted.pages else await self._codec.decode(*part)
        except FsError as error:
            race.failures[server] = error.anew()
            if not _may_be_logged(wanted, error):
                self._note(server, wanted.block, error)

    async def batch(self, server: int, blocks: Sequence[tuple[bytes, int]], deadline: float) -> dict[bytes, Buffer]:
        """Ask one server for whole blocks (name, length) in one request; return those that came intact in time."""
        wanted = [Wanted(block, 0, length, length) for block, length in blocks]
        frames = await self._frames(server, wanted, deadline)
        coded = [
            Encoded(one.block, one.block_length, frame)
            for one, frame in zip(wanted, frames)
            if not isinstance(frame, FsError)
        ]
        plain: dict[bytes, Buffer] = {}
        for one, result in zip(coded, await self._codec.decode_all(coded)):
            if not isinstance(result, FsError):  # what failed is asked for again, one by one, and told there
                plain[one.block] = result
        return plain

    async def _frames(self, server: int, wanted: Sequence[Wanted], deadline: float) -> Sequence[Buffer | FsError]:
        """Ask for a batch. Where another server could be asked it is given up when it is overdue."""
        frames: Sequence[Buffer | FsError] = ()

        async def ask() -> None:
            nonlocal frames
            try:
                frames = await self._get(server, wanted, deadline)
            except FsError as error:
                log.info("%d blocks from %s: %s", len(wanted), self._placement.name_of(server), error)

        others = [one for one in self._placement.servers_of(wanted[0].block) if one != server]
        if not others:
            await ask()
            return frames
        async with trio.open_nursery() as nursery:

            async def impatient() -> None:
                await self._overdue(sum(one.length for one in wanted), others, deadline, len(wanted))
                nursery.cancel_scope.cancel()

            nursery.start_soon(impatient)
            await ask()
            nursery.cancel_scope.cancel()
        return frames

    async def _get(self, server: int, wanted: Sequence[Wanted], deadline: float) -> list[Buffer | FsError]:
        """One request; a frame or an error for each block."""
        size_bytes = sum(one.length for one in wanted)
        self.hedging.ask()
        self.requests += 1
        begun = trio.current_time()
        self.pace.begin(begun)
        timeout_s = self._timeout_s(wanted, deadline)
        flying_bytes = self._flying_bytes = self._flying_bytes + size_bytes
        self._owed[server].append(begun)
        answered = False
        try:
            request = Get(tuple(one.range for one in wanted), self._placement.pg_epoch)
            answer = await self._placement.call(server, request, (), timeout_s)
            answered = True
            self._placement.learn(answer.body.table)
        except FsError as error:
            if error.code is Code.TIMEOUT:
                self.pace.missed(timeout_s)
            raise
        finally:
            self._flying_bytes -= size_bytes
            self._owed[server].remove(begun)
            elapsed_s = trio.current_time() - begun
            if answered:
                self.pace.done(elapsed_s, begun + elapsed_s, flying_bytes)
                self.hedging.answered(server, size_bytes, elapsed_s, begun + elapsed_s)
            else:
                self.hedging.silent(server, size_bytes, elapsed_s, trio.current_time())
        if len(answer.body.codes) != len(wanted) or len(answer.data) != len(wanted):
            raise FsError(Code.PROTOCOL, "not one frame for one block")
        return [_failure(code) if code else frame for code, frame in zip(answer.body.codes, answer.data)]

    def _note_lacks(self, wanted: Wanted, race: _Race) -> None:
        """The log does not explain why servers lack a small block."""
        for server, error in race.failures.items():
            if _may_be_logged(wanted, error):
                self._note(server, wanted.block, error)

    def _note(self, server: int, block: bytes, error: FsError) -> None:
        """Log a failure: a passing one sparingly, that a copy is bad only once."""
        if error.code in TRANSIENT:
            if (silent := self._sparing.ask((server, error.code))) is not None:  # each reader asks again and again
                name, more = self._placement.name_of(server), and_more(silent)
                log.info("block %s from %s: %s%s", block.hex(), name, error, more)
            return
        self.bad += 1
        if (server, block) not in self._named:
            keep_newest(self._named, (server, block), None, NAMED_MAX)
            # A server that was away, or lost its disk, lacks blocks by the thousand.
            silent = self._sparing.ask(server) if error.code == Code.MISSING_BLOCK else 0
            if silent is not None:
                name, more = self._placement.name_of(server), and_more(silent)
                log.warning("block %s from %s: %s%s", block.hex(), name, error, more)

    # --- bad copies -------------------------------------------------------------------------------------------------

    def _suspect(self, server: int, block: bytes) -> None:
        """Another server has this block: have this one look at its copy."""
        waiting = self._suspects.get(server)
        if waiting is None:
            waiting = self._suspects[server] = {}
            self._nursery.start_soon(self._tell, server)
        if len(waiting) < SUSPECTS_MAX:  # the others are found by the scrub
            waiting[block] = None

    async def _tell(self, server: int) -> None:
        try:
            await trio.sleep(SUSPECT_PAUSE_S)
        finally:
            blocks = tuple(self._suspects.pop(server))
        try:
            await self._placement.call(server, Suspect(blocks), (), TRY_TIMEOUT_S)
        except FsError as error:
            log.info("%s does not hear of %d bad blocks: %s", self._placement.name_of(server), len(blocks), error)

    def statistics(self) -> dict[str, Any]:
        return {"requests": self.requests, "bad": self.bad, "from_log": self.from_log, **self.hedging.statistics(),
                **self.short.statistics()}


def _may_be_logged(wanted: Wanted, error: FsError) -> bool:
    """Whether a server may lack a block only because it came with an entry of the log."""
    return error.code is Code.MISSING_BLOCK and wanted.block_length <= LOG_DATA_COMMIT_BYTES


def _failure(code: int) -> FsError:
    if code == Code.STALE_EPOCH:
        return FsError(Code.STALE_EPOCH, "it is in the block's group no more")
    if code == Code.OVERLOADED:
        return FsError(Code.OVERLOADED, "it cannot read at the moment")
    return FsError(Code.CORRUPT_BLOCK if code == Code.CORRUPT_BLOCK else Code.MISSING_BLOCK, "")
