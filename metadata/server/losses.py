"""Blocks that files reference and no chunk server has: a duty of the leader.

Comparing the members of a row finds what one of them lacks, but not what all lack: with one copy that is everything of
a server that was wiped, given up, or put back from a backup. So the leader goes through the references, a page at a
time, and asks for each. It counts them; ``fusefs fsck`` names the files. Damaged copies are for the census to count.

What is only in quarantine, as after the only member was put back from a backup, is brought back by a touch; so is what
is damaged everywhere else. One that comes too late does no harm: the collector's next sweep lists the block. A group
moves without its quarantine, so those outside the row are asked for it too; the row reads from them then, as from any
former member (``server.drops``).

A member of a row that lives and does not answer holds up no other row. What only it may have is in doubt: that is not
counted, but all else is done as for what is lost, so that no former member drops it unread.

A pass tells of the rows and servers as they were when it began, and of no others. Former members wait for one that
holds for their row (``Search.covers``), so there is no rest until the last one holds for all; where a whole one has
ended in vain they are read instead.

A pass over a large volume takes hours, so the count goes into the log. It stands, for the next leader too, until a pass
that has had all its answers finds fewer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from metadata.api import ServerRecord
from metadata.placement import group_of
from metadata.rows import Spell
from metadata.server.drops import Search
from metadata.server.duty import CallServer, RaftGroup
from metadata.server.fleet import Fleet
from metadata.state.command import CommandKind, CountLosses
from metadata.state.machine import Machine
from node.host.logging import get_logger
from node.wire.errors import Code, FsError
from node.wire.limits import HEAL_CALL_S, LOSS_PAGE_BLOCKS, LOSS_REST_PER_PAGE_S, LOSS_REST_S_MAX, LOSS_TRIES
from storage.api import LIVE, QUARANTINED, FindBlocks, FindBlocksReply, Touch

log = get_logger(__name__)


@dataclass(slots=True)
class _Pass:
    """What one pass through the references has shown, so far."""

    found: Counter[int] = field(default_factory=Counter)  # lost blocks, by group; 0: only doubts
    pg_epoch: int = -1  # of the table when it began
    spells: Mapping[int, Spell] = field(default_factory=dict)  # of the servers, likewise
    sure: bool = True  # it has had all its answers
    rotten: bool = False  # a block has only damaged copies on its row: a former member may yet drop a good one
    failures: Counter[int] = field(default_factory=Counter)  # by server, since it has last answered
    after: bytes = b""  # where it goes on
    pages: int = 0


class Losses:
    """Counts in passes. One begins with a leadership, when a chunk server comes or goes, when rows change, when more or
    fewer blocks may be ``damaged`` on all of their row, as long as anything is so or is lost, and else after a rest
    that grows with the volume. ``revived`` is told of each server and group where blocks were brought back."""

    def __init__(
        self, group: RaftGroup, machine: Machine, fleet: Callable[[], Fleet], call: CallServer,
        now_s: Callable[[], float], damaged: Callable[[], int], revived: Callable[[int, int], None],
    ) -> None:
        self._group = group
        self._machine = machine
        self._fleet = fleet
        self._call = call
        self._now_s = now_s
        self._damaged = damaged
        self._revived = revived
        self._term = -1
        self._seen: object = None  # how things stood when the last pass began
        self._rests_until_s = 0.0
        self._last = _Pass(sure=False)  # that was whole
        self._this = _Pass()
        self._passes = 0  # that were whole

    @property
    def count(self) -> int:
        """How many blocks were last known to be lost. None is added that a server which is away may have."""
        if self._term != self._group.term:
            return self._machine.lost_blocks
        found = (self._last.found | self._this.found).total()
        return found if self._last.sure else max(found, self._machine.lost_blocks)

    @property
    def groups(self) -> Collection[int]:
        """The groups of those, and of blocks in doubt. Of a member that is away it is assumed that it has all."""
        return self._last.found.keys() | self._this.found.keys()

    @property
    def pg_epoch(self) -> int:
        """Of the table when this leader's last whole pass began, -1: there was none. Later rows were not searched."""
        return self._last.pg_epoch if self._term == self._group.term else -1

    @property
    def away(self) -> Collection[int]:
        """The servers that have come, gone or started anew since that pass began: it has not shown what they have, nor
        that rows can do without."""
        before = self._last.spells if self._term == self._group.term else {}
        return {server for server, _ in before.items() ^ self._fleet().spells().items()}

    @property
    def search(self) -> Search:
        """All that the rule for drops goes by, as of now."""
        return Search(self.pg_epoch, self.away, self.groups, self._passes)

    async def turn(self) -> None:
        """Look at the next page, unless it is time to rest. Raises FsError where that page is to be taken again."""
        if self._term != self._group.term:
            self._last, self._this = _Pass(sure=False), _Pass()
            self._term, self._seen = self._group.term, None
        if self.count != self._machine.lost_blocks:
            with suppress(FsError):  # a log without room stops no search
                await self._group.propose(CommandKind.COUNT_LOSSES, CountLosses(self.count))
        if not self._this.pages:
            pg_epoch, spells = self._machine.pg_epoch, self._fleet().spells()
            seen = pg_epoch, spells, [(one.server, one.note) for one in self._machine.servers()], self._damaged()
            if seen == self._seen and self._now_s() < self._rests_until_s:
                return
            self._this.pg_epoch, self._this.spells = pg_epoch, spells
            self._seen, self._rests_until_s = seen, 0.0
        page = self._machine.blocks(self._this.after, LOSS_PAGE_BLOCKS)
        lost = await self._lost_among([block for block, references in page if references])
        for block, certainly in lost.items():
            self._this.found[group_of(block, len(self._machine.table))] += certainly
            self._this.sure &= certainly
        self._this.pages += 1
        if len(page) == LOSS_PAGE_BLOCKS:
            self._this.after = page[-1][0]
        else:
            self._end_pass()

    def _end_pass(self) -> None:
        if self._this.found.total() > self._last.found.total():
            log.error("files need blocks that no server has; `fusefs fsck` names them", blocks=self._this.found.total())
        if not self._this.found and not self._this.rotten:
            self._rests_until_s = self._now_s() + min(self._this.pages * LOSS_REST_PER_PAGE_S, LOSS_REST_S_MAX)
        self._last, self._this = self._this, _Pass()
        self._passes += 1

    async def _lost_among(self, blocks: Sequence[bytes]) -> dict[bytes, bool]:
        """Those that nobody has shown, and whether all their row has answered.

        A block that is referenced, and not in the log, is on its row from before it is asked for until after, unless
        the row changes or the last reference goes."""
        machine, pg_epoch = self._machine, self._machine.pg_epoch
        table, records = machine.table, [record for record in machine.servers() if record.note != "lost"]
        if not table:
            return {}
        logged = set(machine.logged_among(blocks))
        rows = {block: table[group_of(block, len(table))] for block in blocks if block not in logged}
        deleted: list[tuple[ServerRecord, list[bytes]]] = []
        mute: set[int] = set()
        damaged: set[bytes] = set()  # not counted here, but a whole copy may be in quarantine
        alive = self._fleet().alive
        records.sort(key=lambda one: (not alive(one.server), self._this.failures[one.server] >= LOSS_TRIES))
        for record in records:
            theirs = [block for block, row in rows.items() if record.server in row]
            if theirs and not alive(record.server):
                self._this.sure = False
            try:
                states = await self._states(record, theirs)
            except FsError:
                self._this.failures[record.server] += 1
                if self._this.failures[record.server] < LOSS_TRIES:
                    raise  # a slow disk has read some of it by then
                mute.add(record.server)
                continue
            rows = {block: row for block, row in rows.items() if states.get(block) != LIVE}
            damaged.update([block for block, state in states.items() if state not in (LIVE, QUARANTINED)])
            deleted.append((record, [block for block, state in states.items() if state == QUARANTINED]))
        for record in [record for record in records if record.server not in mute]:
            with suppress(FsError):  # the count does not depend on it, and the next pass asks again
                states = await self._states(record, [block for block, row in rows.items() if record.server not in row])
                deleted.append((record, [block for block, state in states.items() if state == QUARANTINED]))
        groups = machine.groups
        lost = set(filter(machine.references, rows)).difference(machine.logged_among(list(rows)))
        if any(groups[group_of(block, len(groups))].changed > pg_epoch for block in lost):
            raise FsError(Code.RETRY, "rows have changed meanwhile")
        for record, theirs in deleted:
            if wanted := tuple([block for block in theirs if block in lost]):
                log.warning("files need blocks that are in quarantine", server=record.server, blocks=len(wanted))
                with suppress(FsError):  # as above
                    await self._call(record, Touch(wanted, machine.gc_epoch, pg_epoch), timeout_s=HEAL_CALL_S)
                for number in {group_of(block, len(groups)) for block in wanted}:
                    self._revived(record.server, number)
        self._this.rotten |= not lost.isdisjoint(damaged)
        return {block: mute.isdisjoint(rows[block]) for block in lost - damaged}

    async def _states(self, record: ServerRecord, blocks: Sequence[bytes]) -> dict[bytes, int]:
        """Of those that a server has. One that is away may have all."""
        if not blocks or not self._fleet().alive(record.server):
            return dict.fromkeys(blocks, LIVE)
        reply: FindBlocksReply = await self._call(record, FindBlocks(tuple(blocks)), timeout_s=HEAL_CALL_S)
        del self._this.failures[record.server]
        return {found.block: found.state for found in reply.blocks}
