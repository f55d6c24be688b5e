"""The garbage collector, a duty of the leader: what nothing references is deleted on the chunk servers.

A round has three steps, one after the other:

1. *Sweep* (rule 17). Each chunk server lists what was put, touched or brought back two epochs ago or earlier and not
   listed before. Blocks that the volume does not know become candidates. The answer is acted on only after a read
   barrier, so that no deposed leader confirms anything.
2. *Delete*. Candidates two epochs old go to every server of their placement group that is not out, with the condition
   that nobody touched them since. Those that all of these servers have deleted are forgotten, by an entry that looks
   again whether they are still candidates. A block that one of them kept stays a candidate and is tried again. What is
   left on one that was out is read by the others when it comes back, and listed by them; where all complete members
   are out it waits, also for a lost one: that may turn up before it is replaced.
3. *Advance* the epoch, only where something waits for it. A state from a backup is behind the epochs of chunk
   servers, which would list, and so compact, nothing until it has caught up: it goes beyond theirs at once.

**When.** The leader takes a round when the epoch has lasted an interval, and then one in each. Every member counts that
time, also while it follows and across its restarts (``epoch_age``): so a new leader neither begins to wait anew nor
cuts short the epoch of the one before. Only rounds that somebody asks for come sooner.

**Why a delete is safe, however late it arrives.** It is built from a state with epoch g in which the block has no
reference, and carries g - 2. Whoever references the block in a later state has to have touched it in epoch g - 1 or
later on a write quorum, else the commit is refused; then the condition does not hold there. This does not ask who leads
now, nor which candidate's epoch it was (that is at most g - 2), so leaders may change in the middle, two may believe
that they lead, and any message may come twice. Clones need a living reference (rule 20), so a commit came first. A
commit that brings the bytes along touches nothing; these are nobody's to delete, and go by an entry that is refused
like a commit (``mover``).

**Why nothing stays.** A touch that brings a block back after its deletion, by somebody who then does not commit, is a
new record on that server, so the next sweep lists it. Sweep and deletion never overlap: a block that the sweep found to
be a candidate is deleted, or kept as a candidate, after that. Copies that repair makes are listed in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Optional

import trio

from metadata.api import GarbageReply, ServerRecord
from metadata.placement import group_of
from metadata.server.duty import CallServer, RaftGroup, repeat
from metadata.server.epoch_age import EpochAge
from metadata.server.fleet import GONE, Fleet
from metadata.state.command import AdoptBlocks, AdvanceEpoch, CommandKind, ForgetBlocks
from metadata.state.machine import Machine
from metadata.store.disk import File
from node.host.logging import get_logger
from node.host.tasks import Tasks
from node.rpc.server import Call
from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.limits import (
    DUTY_STEP_S, EPOCH_BELIEVED_MAX, GC_CALL_S, GC_COUNT_MAX, GC_DELETE_BLOCKS_MIN, GC_DELETE_S, GC_LOOK_S,
    GC_PAGE_BLOCKS, GC_PAGES_PER_ROUND_MAX, GC_STEP_BLOCKS, PUT_BLOCKS_MAX, SERVER_SILENT_S,
)
from storage.api import Delete, ListUnconfirmed, Unconfirmed

log = get_logger(__name__)

DISTANCE = 2  # epochs between the loss of the last reference and the deletion


class Round(NamedTuple):
    """What one round did."""

    listed: int = 0
    adopted: int = 0
    deleted: int = 0  # blocks that were forgotten because every server had deleted them
    kept: int = 0  # touched again in time, or not decided because a server did not answer
    advanced: bool = False


@dataclass(slots=True)
class _Listing:
    """How far one server is in a sweep."""

    record: ServerRecord
    told_bytes: int  # unconfirmed, by its heartbeat
    blocks: Sequence[bytes] = ()  # its last page
    place: tuple[int, int] = (0, 0)  # behind that
    ended: bool = False


class Collector:
    """Collects while its member leads. ``fleet`` gives the leader's present view of the chunk servers.

    A ``doubtful`` state, one that is known to be damaged, takes no sweep: files may need what it does not know."""

    def __init__(
        self, group: RaftGroup, machine: Machine, fleet: Callable[[], Fleet], call: CallServer, *, interval_s: float,
        doubtful: bool = False,
    ) -> None:
        self._group = group
        self._machine = machine
        self._fleet = fleet
        self._call = call
        self._interval_s = interval_s
        self._doubtful = doubtful
        self._after: tuple[int, bytes] = (0, b"")  # candidates up to here were sent to whoever could be asked
        self._able: object = None  # under which circumstances they were
        self._again = False  # some are to be tried again in a later epoch
        self._through = True  # the last round came to the last candidate: only then are the first tried again
        self._term = 0  # in which it deleted last
        self._failed: set[int] = set()  # servers that did not delete in this round: not waited for with each page
        self._left_bytes: dict[int, int] = {}  # unconfirmed on each server after the last sweep
        self._highest = 0  # of the epochs in their records
        self._next_s = 0.0  # no round of its own accord before then
        self._not_led_s = 0.0  # when this member was last seen not to lead, or began
        self._turn = trio.Lock()
        self._tasks = Tasks()
        self._totals = dict.fromkeys(("rounds", *Round._fields), 0)

    async def run(self, kept: Optional[File], *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Take a round every interval while this member leads, until cancelled. ``kept``: the file in which the age of
        the epoch outlives this process."""
        self._not_led_s = trio.current_time()
        age = EpochAge(kept, self._interval_s, trio.current_time())
        async with self._tasks.hosting():
            task_status.started()
            look_s = min(GC_LOOK_S, self._interval_s / 10)
            await repeat("garbage collection", look_s, lambda: self._due(age), self._timed_round)

    def _due(self, age: EpochAge) -> bool:
        now_s = trio.current_time()
        ripe = self._machine.formatted and age.ripe(self._machine.gc_epoch, now_s)
        if not self._group.leads:
            self._not_led_s = now_s
            return False
        if not ripe or now_s < self._next_s:
            return False
        # A new leader has heard no chunk server yet, and its first round may be its only one.
        beats = self._fleet().beats
        heard = all(record.server in beats or record.state in GONE for record in self._machine.servers())
        return heard or now_s - self._not_led_s >= min(SERVER_SILENT_S, self._interval_s)

    async def _timed_round(self) -> None:
        try:
            await self.round()
        finally:
            self._next_s = trio.current_time() + self._interval_s

    def handle(self, call: Call) -> None:
        """Answer CollectGarbage, when the round that it asks for is done."""
        self._group.check()
        if not self._tasks.hosted or not self._machine.formatted:
            raise FsError(Code.RETRY, "the volume is not formatted yet")
        self._tasks.start_soon(self._answer, call)

    async def _answer(self, call: Call) -> None:
        try:
            call.reply(await self.collect(call.request.advance))
        except FsError as error:
            call.fail(error)
        except FatalDiskError:
            raise
        except Exception:
            log.exception("garbage collection failed")
            call.fail(FsError(Code.IO, "the garbage collection failed unexpectedly"))

    async def round(self) -> Round:
        """Sweep, delete, advance. Raises FsError where this member leads no more."""
        async with self._turn:
            epoch = self._machine.gc_epoch
            listed, adopted = (0, 0) if self._doubtful else await self._sweep()
            deleted, kept = await self._delete()
            advanced = self._machine.gc_epoch == epoch and await self._advance()  # else another one led meanwhile
            done = Round(listed, adopted, deleted, kept, advanced)
        self._totals["rounds"] += 1
        for name, count in done._asdict().items():
            self._totals[name] += count
        if deleted:
            log.info("garbage collected", blocks=deleted, epoch=self._machine.gc_epoch, kept=kept)
        return done

    # --- sweep -----------------------------------------------------------------------------------------------

    async def _sweep(self) -> tuple[int, int]:
        """All servers list a page at the same time. Each block may be a seek there, and they are written at the same
        time: one after the other they would fall behind a steady copy, and each round take longer than the last."""
        beats = self._fleet().beats
        self._left_bytes, self._highest = {}, 0
        listed = adopted = 0
        # What is deleted makes no room before it is confirmed, and a heartbeat may be older than its writing.
        deleting = bool(self._machine.candidates(self._machine.gc_epoch, (0, b""), 1))
        epoch = max(0, self._machine.gc_epoch - DISTANCE)
        going: list[_Listing] = []
        for record in self._machine.servers():
            beat = beats.get(record.server)
            if record.state not in GONE and beat and beat.alive and (deleting or beat.status.unconfirmed_bytes):
                going.append(_Listing(record, beat.status.unconfirmed_bytes))
        for _ in range(GC_PAGES_PER_ROUND_MAX):
            if not (going := [listing for listing in going if not listing.ended]):
                break
            async with trio.open_nursery() as nursery:
                for listing in going:
                    nursery.start_soon(self._list, listing, epoch)
            if not self._group.leads:
                raise FsError(Code.NOT_LEADER, "leadership is lost")
            for listing in [listing for listing in going if not listing.ended]:
                try:
                    adopted += await self._adopt(listing.blocks)
                    listed += len(listing.blocks)
                except FsError as error:
                    if not self._group.leads:
                        raise
                    self._give_up(listing, error)
        return listed, adopted

    async def _list(self, listing: _Listing, epoch: int) -> None:
        """Confirm a server's last page, and get its next one."""
        request = ListUnconfirmed(listing.record.uuid, epoch, GC_PAGE_BLOCKS, listing.place)
        try:
            reply: Unconfirmed = await self._call(listing.record, request, timeout_s=GC_CALL_S)
        except FsError as error:
            return self._give_up(listing, error)
        self._left_bytes[listing.record.server] = reply.left_bytes
        if reply.epoch_max < EPOCH_BELIEVED_MAX:
            self._highest = max(self._highest, reply.epoch_max)
        listing.ended = not reply.blocks and not reply.more and reply.place == listing.place  # all is confirmed
        listing.blocks, listing.place = reply.blocks, reply.place

    def _give_up(self, listing: _Listing, error: FsError) -> None:
        log.info("the sweep of a chunk server is put off", server=listing.record.server, reason=str(error))
        self._left_bytes[listing.record.server] = listing.told_bytes
        listing.ended = True

    async def _adopt(self, blocks: Sequence[bytes]) -> int:
        """Make candidates of those that the volume does not know; return how many. Then they may be confirmed."""
        adopted = 0
        await self._group.barrier()
        for _, unknown in self._steps(blocks):
            if unknown:
                await self._group.propose(CommandKind.ADOPT_BLOCKS, AdoptBlocks(unknown))
                adopted += len(unknown)
            else:
                await self._group.barrier()  # it may have been deposed meanwhile
                await trio.lowlevel.checkpoint()
        return adopted

    def _steps(self, blocks: Sequence[bytes]) -> Iterator[tuple[tuple[bytes, ...], tuple[bytes, ...]]]:
        """Yield (known, unknown) for as many blocks at a time as are looked up in DUTY_STEP_S. An entry about them
        takes other members as long."""
        at = 0
        while at < len(blocks):
            known: list[bytes] = []
            unknown: list[bytes] = []
            until_s = trio.current_time() + DUTY_STEP_S
            for block in blocks[at : at + GC_STEP_BLOCKS]:
                (known if self._machine.knows(block) else unknown).append(block)
                at += 1
                if trio.current_time() > until_s:
                    break
            yield tuple(known), tuple(unknown)

    # --- delete ----------------------------------------------------------------------------------------------

    async def _delete(self) -> tuple[int, int]:
        deleted = kept = 0
        able = self._circumstances()
        if able != self._able:  # they may change more often than a pass takes, so that is finished first
            self._again, self._able = True, able
        if self._again and self._through:
            self._after, self._again = (0, b""), False
        self._through, self._failed = False, set()
        # Only whole pages are forgotten, and a slow server may take longer for one than anybody leads
        first = GC_PAGE_BLOCKS if self._term == self._group.term else GC_DELETE_BLOCKS_MIN
        self._term = self._group.term
        for number in range(GC_PAGES_PER_ROUND_MAX):
            due = self._machine.gc_epoch - DISTANCE
            page = self._machine.candidates(due, self._after, min(first << number, GC_PAGE_BLOCKS)) if due > 0 else []
            if not page:
                self._through = True
                break
            done, stays = await self._delete_page([block for _, block in page], due)
            deleted, kept = deleted + done, kept + stays
            self._after = page[-1]
        return deleted, kept

    def _circumstances(self) -> object:
        """What must change before servers that could not be asked are worth another attempt."""
        fleet, machine = self._fleet(), self._machine
        alive = tuple([(s.server, s.state, fleet.alive(s.server)) for s in machine.servers()])
        return self._group.term, machine.pg_epoch, alive

    async def _delete_page(self, blocks: Sequence[bytes], epoch: int) -> tuple[int, int]:
        """Have candidates deleted everywhere, then forget them; return how many were, and how many stay."""
        machine, pg_epoch, term = self._machine, self._machine.pg_epoch, self._group.term
        records = {record.server: record for record in machine.servers() if record.state not in GONE}
        away = {record.server for record in machine.servers() if record.state in GONE}
        wanted: dict[int, list[bytes]] = {}
        missing: dict[bytes, int] = {}  # how many servers have not deleted it yet
        for block in blocks:
            row = self._row(block)
            members = [server for server in row if server in records]
            missing[block] = len(members)
            if (out := away.intersection(row)) and not self._any_complete(block, members):
                missing[block] += len(out)
            for server in members:
                wanted.setdefault(server, []).append(block)
        async with trio.open_nursery() as nursery:
            for server, theirs in wanted.items():
                nursery.start_soon(self._delete_on, records[server], theirs, epoch, pg_epoch, missing)
        gone = tuple([block for block in blocks if missing[block] == 0 and self._row(block)])
        forgotten = 0
        for known, unknown in self._steps(gone):
            if machine.pg_epoch != pg_epoch or self._group.term != term:
                break  # there may be servers by now that were not asked, or another leader's sweep
            await self._group.propose(CommandKind.FORGET_BLOCKS, ForgetBlocks(known + unknown, epoch))
            forgotten += len(known) + len(unknown)
        self._again = self._again or machine.pg_epoch != pg_epoch
        return forgotten, len(blocks) - forgotten

    def _row(self, block: bytes) -> Iterable[int]:
        table = self._machine.table
        return table[group_of(block, len(table))] if table else ()

    def _any_complete(self, block: bytes, members: Collection[int]) -> bool:
        """Whether one of these members of a block's row is neither filling nor leaving: such may go without reading."""
        groups = self._machine.groups
        group = groups[group_of(block, len(groups))]
        return any(server not in group.filling and server not in group.leaving for server in members)

    async def _delete_on(
        self, record: ServerRecord, blocks: Sequence[bytes], epoch: int, pg_epoch: int, missing: dict[bytes, int]
    ) -> None:
        if record.server in self._failed or not self._fleet().alive(record.server):
            if self._circumstances() != self._able:
                self._able = None  # it may be back before the next round, which would see no change
            return  # asked again when it is back
        try:
            at, most, least_s = 0, GC_DELETE_BLOCKS_MIN, GC_CALL_S
            while part := tuple(blocks[at : at + most]):
                at, began_s = at + most, trio.current_time()
                reply = await self._call(record, Delete(part, epoch, pg_epoch), timeout_s=GC_CALL_S)
                took_s = trio.current_time() - began_s
                least_s = min(least_s, took_s)
                # A slow sync takes as long for few as for many; twice as many seeks must be in time too
                fast = took_s < min(max(GC_DELETE_S, 1.5 * least_s), GC_CALL_S / 3)
                most = min(2 * most, PUT_BLOCKS_MAX) if fast else max(most // 2, GC_DELETE_BLOCKS_MIN)
                kept = set(reply.kept)
                self._again = self._again or bool(kept)
                for index, block in enumerate(part):
                    if index not in kept:
                        missing[block] -= 1
        except FsError as error:
            self._again = True
            self._failed.add(record.server)
            log.info("a chunk server does not delete", server=record.server, reason=str(error))

    # --- advance ---------------------------------------------------------------------------------------------

    async def _advance(self) -> bool:
        """Advance the epoch where a younger candidate, a kept one, or an unconfirmed block waits for it."""
        machine = self._machine
        epoch = machine.gc_epoch
        if not (self._again or any(self._left_bytes.values()) or self._young(epoch)):
            return False
        beyond = self._highest if self._highest > epoch else 0
        await self._group.propose(CommandKind.ADVANCE_EPOCH, AdvanceEpoch(epoch, beyond))
        return True

    def _young(self, epoch: int) -> bool:
        first_young = max(0, epoch - DISTANCE + 1)
        return bool(self._machine.candidates(epoch, (first_young, b""), 1))

    # --- for people ------------------------------------------------------------------------------------------

    async def collect(self, advance: bool) -> GarbageReply:
        """Take a round now where asked to; return how things are."""
        self._group.check()
        done = await self.round() if advance else Round()
        fleet, epoch = self._fleet(), self._machine.gc_epoch
        candidates = len(self._machine.candidates(epoch, (0, b""), GC_COUNT_MAX + 1))
        due = len(self._machine.candidates(epoch - DISTANCE, (0, b""), GC_COUNT_MAX + 1)) if epoch > DISTANCE else 0
        statuses = [beat.status for beat in fleet.beats.values()]
        return GarbageReply(
            gc_epoch=epoch,
            candidates=min(candidates, GC_COUNT_MAX),
            due=min(due, GC_COUNT_MAX),
            more_candidates=candidates > GC_COUNT_MAX,
            quarantined_bytes=sum(status.quarantined_bytes for status in statuses),
            unconfirmed_bytes=sum(status.unconfirmed_bytes for status in statuses),
            deleted=done.deleted,
            kept=done.kept,
            adopted=done.adopted,
            waiting=self._again or bool(candidates) or any(self._left_bytes.values()),
        )

    def statistics(self) -> dict[str, float]:
        """Totals of this member's rounds."""
        return {f"gc_{name}": value for name, value in self._totals.items()}
