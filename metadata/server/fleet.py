"""The chunk servers as the leader sees them: who is alive, how much room there is, who holds which group.

What a server is (identity, address, weight, state) goes through the log. Whether it answers, and how full it is, lives
here, in the leader's memory, from its heartbeats; a new leader knows nothing until it has heard. Pure: the time comes
in, what has to go into the log comes out.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Optional

import msgspec

from metadata.api import ServerRecord, VolumeStat
from metadata.balance import ideal
from metadata.placement import WEIGHTED, Candidate, Table, group_count, write_quorum
from metadata.rows import Spell
from metadata.state.command import SetTable, TableItem
from node.wire.limits import (
    CAPACITY_BYTES_MAX, FIRST_HEARD_S, HEAL_CRAMPED_SHARE, HEAL_FILL_SHARE, SERVER_SILENT_S, TABLE_ITEMS_MAX,
    TABLE_SETTLE_S,
)
from storage.api import ServerStatus

TAKES_NEW = frozenset({"joining", "serving", "suspect"})  # suspect: its groups are not taken away for that
GONE = frozenset({"out"})


@dataclass(slots=True)
class Beat:
    """The last heartbeat of one server."""

    status: ServerStatus
    heard_s: float
    alive: bool = True
    file_bytes: int = 0  # of the volume, when it was heard
    came_s: float = 0.0  # since when this process has been heard without a break
    unreached: bool = False  # it does not answer the leader


class Fleet:
    """All chunk servers of one leadership."""

    def __init__(
        self, now_s: float, *, replicas: int, expected: int, silent_after_s: float = SERVER_SILENT_S,
        strategy: str = WEIGHTED,
    ) -> None:
        self.replicas = replicas
        self.silent_after_s = silent_after_s
        self.strategy = strategy
        self.expected = expected  # servers that the configuration names: the first table waits a little for them
        self.beats: dict[int, Beat] = {}
        self._since_s = now_s
        self._ideal: tuple[object, Table] = None, ()  # what it was planned for, and the table

    def heard(self, server: int, status: ServerStatus, now_s: float, file_bytes: int = 0, first: bool = False) -> bool:
        """Note a heartbeat, maybe the ``first`` of a process; return whether the server was silent or unknown."""
        known = self.beats.get(server)
        beat = self.beats[server] = Beat(status, now_s, file_bytes=file_bytes, came_s=now_s)
        if known is not None and known.alive and not first:
            beat.came_s, beat.unreached = known.came_s, known.unreached
        return known is None or not known.alive

    def asked(self, server: int, *, answered: bool) -> None:
        """The leader has put a question to a server."""
        if server in self.beats:
            self.beats[server].unreached = not answered

    def unreached(self) -> list[int]:
        """Who is alive, but does not answer the leader: nothing waits for them."""
        return sorted([server for server, beat in self.beats.items() if beat.alive and beat.unreached])

    def arrivals(self) -> set[tuple[int, float]]:
        """Who is alive, and since when."""
        return {(server, came_s) for server, (came_s, alive) in self.spells().items() if alive}

    def spells(self) -> dict[int, Spell]:
        """Of all that were heard. A server's is another one whenever it has come, gone or started anew: its disk may be
        another one then, or an older one."""
        return {server: (beat.came_s, beat.alive) for server, beat in self.beats.items()}

    def forget(self, server: int) -> None:
        """What was heard of a server counts no more."""
        self.beats.pop(server, None)

    def lapse(self, now_s: float) -> list[int]:
        """Return the servers that have just become silent."""
        lapsed = []
        for server, beat in self.beats.items():
            if beat.alive and now_s - beat.heard_s > self.silent_after_s:
                beat.alive = False
                lapsed.append(server)
        return lapsed

    def alive(self, server: int) -> bool:
        beat = self.beats.get(server)
        return beat is not None and beat.alive

    def silent_s(self, server: int, now_s: float) -> float:
        """For how long a server was not heard; one that this leader never heard has had its time since the election."""
        beat = self.beats.get(server)
        return now_s - (self._since_s if beat is None else beat.heard_s)

    def silent(self, server: int, now_s: float) -> bool:
        """Whether a server is overdue. Under a new leader it may be neither that nor ``alive``."""
        return self.silent_s(server, now_s) > self.silent_after_s

    def unknown(self, server: int, now_s: float) -> bool:
        """Whether this leader is too new to have heard a server that lives."""
        return server not in self.beats and self.silent_s(server, now_s) < FIRST_HEARD_S

    def heard_before(self, server: int, other: int) -> bool:
        """Whether the last heartbeat of ``other`` came after that of ``server``, if there was one."""
        beat = self.beats.get(server)
        return beat is None or beat.heard_s < self.beats[other].heard_s

    def takes(self, server: int) -> bool:
        """Whether a server is alive and has room."""
        beat = self.beats.get(server)
        return beat is not None and beat.alive and beat.status.state == "serving"

    def used_bytes(self, server: int) -> int:
        """What a server stores, as it told last."""
        beat = self.beats.get(server)
        return beat.status.used_bytes if beat is not None else 0

    def room_bytes(self, server: int) -> int:
        """What a server could still take."""
        beat = self.beats.get(server)
        return max(beat.status.capacity_bytes - beat.status.used_bytes, 0) if beat is not None else 0

    def spare_bytes(self, server: int) -> int:
        """How much of that groups may take that come to it; negative where it stores more than it should."""
        beat = self.beats.get(server)
        return int(HEAL_FILL_SHARE * beat.status.capacity_bytes) - beat.status.used_bytes if beat is not None else 0

    def cramped(self, server: int) -> bool:
        """Whether a server is alive, and full or nearly so."""
        if not self.takes(server):
            return self.alive(server)
        return self.used_bytes(server) > HEAL_CRAMPED_SHARE * self.beats[server].status.capacity_bytes

    # --- what others are told --------------------------------------------------------------------------------

    def records(self, servers: Sequence[ServerRecord]) -> tuple[ServerRecord, ...]:
        """The replicated records with what heartbeats tell filled in."""
        filled = []
        for record in servers:
            beat = self.beats.get(record.server)
            if beat is not None:
                record = msgspec.structs.replace(
                    record, used_bytes=beat.status.used_bytes, blocks=beat.status.blocks, alive=beat.alive
                )
            filled.append(record)
        return tuple(filled)

    def capacity(self, stat: VolumeStat, servers: Sequence[ServerRecord]) -> VolumeStat:
        """Volume terms: what a file may still take, given that each byte is stored ``replicas`` times.

        A server that is full offers nothing, nor does one that has fallen silent; what it holds counts as used. One
        that this leader has not heard of yet counts by its share of the volume. What was written since a heartbeat
        counts as if it did not shrink, until the next one. Room on one server is of no use where the others have none
        for the other copies.
        """
        free = 0
        sizes, rooms = [], []
        counted = [record for record in servers if record.state not in GONE]
        for record in counted:
            beat = self.beats.get(record.server)
            if beat is None:
                sizes.append(record.capacity_bytes)
                rooms.append(max(record.capacity_bytes - stat.bytes * self.replicas // len(counted), 0))
                free += rooms[-1]
                continue
            sizes.append(beat.status.capacity_bytes)
            written = max(stat.bytes - beat.file_bytes, 0) * self.replicas // len(counted)
            room = max(beat.status.capacity_bytes - beat.status.used_bytes - written, 0)
            rooms.append(room if beat.status.state == "serving" else 0)
            if beat.alive and record.state in TAKES_NEW:
                free += rooms[-1]
        total = min(sum(sizes) // self.replicas, self._storable(sizes), CAPACITY_BYTES_MAX)
        return msgspec.structs.replace(
            stat, total_bytes=total, free_bytes=min(free // self.replicas, total, self._storable(rooms))
        )

    def _storable(self, rooms: Sequence[int]) -> int:
        """How much fits into these servers before nobody finds a write quorum for some of it."""
        quorum, largest = write_quorum(self.replicas), sorted(rooms, reverse=True)
        if len(rooms) > self.replicas:
            return _spread(largest, self.replicas)
        return largest[quorum - 1] if len(rooms) >= quorum else sum(rooms)  # everybody has a copy of everything

    def pg_epoch(self) -> int:
        """The latest placement table that a chunk server has known."""
        return max([beat.status.pg_epoch for beat in self.beats.values()], default=0)

    def stored_bytes(self, servers: Sequence[ServerRecord]) -> int:
        """What these store, as they told last. A lost one stores nothing, whatever it has told."""
        return sum(self.used_bytes(record.server) for record in servers if record.note != "lost")

    # --- placement -------------------------------------------------------------------------------------------

    def table_change(
        self, servers: Sequence[ServerRecord], table: Table, epoch: int, now_s: float, strategy: str = ""
    ) -> Optional[SetTable]:
        """Return the next step towards the ideal table of a volume that holds nothing and that nobody writes to, None
        where there is none. The first one waits TABLE_SETTLE_S for all servers that are expected. ``strategy``: the
        volume's, empty while it has none; then it gets that of the configuration."""
        strategy = strategy or self.strategy
        candidates = [
            candidate_of(record)
            for record in servers
            if record.state in TAKES_NEW and (table or self.alive(record.server))
        ]
        if not candidates:
            return None
        if not table and len(candidates) < self.expected and now_s - self._since_s < TABLE_SETTLE_S:
            return None
        groups = len(table) or group_count(len(candidates))
        made_for = candidates, groups, strategy
        if self._ideal[0] != made_for:
            self._ideal = made_for, ideal(candidates, self.replicas, groups, strategy)
        current = table or ((),) * groups
        items = [TableItem(group, row) for group, row in enumerate(self._ideal[1]) if row != current[group]]
        if not items:
            return None
        return SetTable(epoch, tuple(items[:TABLE_ITEMS_MAX]), 0 if table else groups, strategy=strategy)


def candidate_of(record: ServerRecord) -> Candidate:
    """A server as placement sees it. Its share is of what all have room for: with equal shares the smallest would
    be full, and refuse what is written to its groups, while most of the others is free."""
    return Candidate(record.server, record.weight * max(record.capacity_bytes, 1), record.host, record.rack)


def _spread(rooms: Sequence[int], copies: int) -> int:
    """How much fits with so many copies, each on another server. ``rooms``: the largest first, at least ``copies``."""
    share = sum(rooms) // copies
    if copies == 1 or rooms[0] <= share:
        return share
    return _spread(rooms[1:], copies - 1)  # the largest has a copy of everything
