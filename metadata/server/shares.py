"""Who has which share of a volume's groups, and who should: the volume's strategy, applied to a table that is in use.

- ``weighted``: what the groups store is spread by size and weight, in bytes as far as it is known. A group counts for
  what it stores beside the others and a little more, so that groups without data are spread too.
- ``round-robin``: everybody has the same number of groups, whatever the weights, to within one.
- ``random``: each group belongs to those who draw best for it, all with the same chance; shares are as chance makes
  them.

Whatever is not as it should be changes group by group: the new member takes the writes at once, and the data follow.
Pure; one is made for each decision and kept up to date while changes are made up.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import islice
from typing import Optional

from metadata.api import ServerRecord
from metadata.balance import BYTES_SLACK, SLACK, Move, loads, moves, targets
from metadata.placement import RANDOM, WEIGHTED, Candidate, Domains, choose, crowding_of, score, weight_of
from metadata.rows import View, prospects
from metadata.server.fleet import candidate_of
from metadata.server.room import Room
from metadata.state.records import Group


class Draws:
    """Who draws best for each group, remembered for as long as the servers are the same."""

    def __init__(self) -> None:
        self._key: object = None
        self._rows: dict[int, tuple[int, ...]] = {}

    def of(self, number: int, candidates: Sequence[Candidate], count: int) -> tuple[int, ...]:
        """Return the servers that a group should have by chance."""
        key = tuple(candidates), count
        if key != self._key:
            self._key, self._rows = key, {}
        if number not in self._rows:
            self._rows[number] = choose(number, candidates, count, strategy=RANDOM)
        return self._rows[number]


class Reasons:
    """Why this leader has let members join that are still filling. Where that is not known a row comes to no harm: they
    fill up, and then whoever has the most goes."""

    def __init__(self) -> None:
        self.vacancies: set[tuple[int, int]] = set()  # server and group: it may leave again before it is complete
        self.sources: dict[int, int] = {}  # group that moves for balance -> who goes; else it might move back next

    def tidy(self, groups: Sequence[Group]) -> None:
        """Forget those that fill no more."""
        self.vacancies = {(server, number) for server, number in self.vacancies if server in groups[number].filling}
        self.sources = {number: server for number, server in self.sources.items() if groups[number].filling}


class Shares:
    """Loads and targets of everybody, in groups of the usual size. ``sizes``: what each group stores, where that is
    known.

    A row with more members than it needs will lose some: here it is decided who, so that all rows together come close
    to what they should be."""

    def __init__(
        self, groups: Sequence[Group], servers: Sequence[ServerRecord], strategy: str, view: View,
        candidates: Sequence[Candidate], sizes: Optional[Sequence[int]], draws: Draws, room: Room, reasons: Reasons,
    ) -> None:
        self.candidates = candidates
        self.room = room
        self._view = view
        self._strategy = strategy
        self._draws = draws
        self._sources = reasons.sources
        staying = [record for record in servers if view.staying(record.server)]
        self.by_id = {record.server: candidate_of(record) for record in staying}
        self._able = list(self.by_id.values())
        self.targets = targets(self._able, view.replicas, len(groups), strategy)
        self._total_bytes = sum(sizes or ())
        self._sizes = relative(sizes) if sizes is not None and strategy == WEIGHTED else None
        rows = [prospects(group, view) for group in groups]
        self._loads = loads(rows, self._sizes)
        self._coming = loads([group.filling for group in groups], self._sizes)  # of the loads: what is not there yet
        self._leavers: dict[int, set[int]] = {}
        for number, (group, row) in enumerate(zip(groups, rows)):
            for _ in range(len(row) - view.replicas):
                gone = self._leavers.setdefault(number, set())
                left = [s for s in row if s not in gone]
                old = [s for s in left if s not in group.filling]
                if not old:
                    break
                leaver = max(old, key=partial(self._dispensable, number, left))
                spare = [s for s in left if s in group.filling and (s, number) in reasons.vacancies]
                if spare and len(old) >= view.replicas and all(map(view.living, old)):
                    leaver = self._rather(number, left, leaver, spare)
                gone.add(leaver)
                self._loads[leaver] -= self._size(number)
                if leaver in group.filling:
                    self._coming[leaver] -= self._size(number)

    def _size(self, number: int) -> float:
        return self._sizes[number] if self._sizes is not None else 1.0

    def _dispensable(self, number: int, row: Collection[int], server: int) -> tuple[float, ...]:
        """Of the members of a row the one with the highest goes."""
        crowding = Domains([self.by_id[other] for other in row if other != server]).crowding(self.by_id[server])
        unfit = self.room.stalls(server, number), server in self._view.cramped, self._strays(server, number)
        return *unfit, *crowding, server == self._sources.get(number), self.surplus(server), server

    def _rather(self, number: int, row: Collection[int], leaver: int, spare: Collection[int]) -> int:
        """Who goes where the row can do without its ``spare`` substitutes: one of these, if it is clearly worse than
        ``leaver``. What that one is still to copy elsewhere is not held against it."""
        *unfit, surplus, _ = self._dispensable(number, row, leaver)
        coming = 0.0 if self._strategy == RANDOM else self._coming.get(leaver, 0.0)
        ranks = {leaver: (*unfit, surplus - coming, leaver)}
        for server in spare:
            *unfit, surplus, _ = self._dispensable(number, row, server)
            ranks[server] = *unfit, surplus - self._size(number) - BYTES_SLACK, server
        return max(ranks, key=ranks.__getitem__)

    def _strays(self, server: int, number: int) -> bool:
        """Whether a server has a group that others have drawn."""
        return self._strategy == RANDOM and server not in self._draws.of(number, self._able, self._view.replicas)

    def future(self, number: int, group: Group) -> tuple[int, ...]:
        """Who will have a group when everything under way is done."""
        gone = self._leavers.get(number, ())
        return tuple([server for server in prospects(group, self._view) if server not in gone])

    def needless(self, number: int, group: Group) -> list[int]:
        """The substitutes of a row that will not stay in it: those whom they stood in for are back."""
        return [server for server in group.filling if server in self._leavers.get(number, ())]

    def preference(self, number: int) -> Callable[[int], float]:
        """Whom the row of this group gives up rather."""
        gone = self._leavers.get(number, ())
        return lambda server: math.inf if server in gone else self.surplus(server)

    def surplus(self, server: int) -> float:
        """Load above the target; by chance there is no target."""
        if self._strategy == RANDOM:
            return 0.0
        return self._loads.get(server, 0.0) - self.targets.get(server, 0.0)

    def target_bytes(self, server: int) -> float:
        """What a server should store of all that is stored."""
        whole = sum(self.targets.values())
        return self._view.replicas * self._total_bytes * self.targets.get(server, 0.0) / whole if whole else 0.0

    def takes(self, server: int, number: int) -> None:
        """Note that a server gets one more group."""
        self._loads[server] = self._loads.get(server, 0.0) + self._size(number)
        self.room.take(server, number)

    def best(self, number: int, group: Group) -> int | None:
        """Who is to join a row: of those that have room for it, if any, one in the least crowded domain, of those the
        one that has the least of its share. One that is leaving it, where there is nobody else."""
        return self._beside(prospects(group, self._view), number, group)

    def roomy(self, number: int) -> list[Candidate]:
        """A few that have room for a group. Without any it is in vain to ask for the ``best``, which ranks all."""
        return [candidate for candidate in self._roomiest if self.room.fits(candidate.server, number)]

    @cached_property
    def _roomiest(self) -> list[Candidate]:
        """Of each rack those with the most room, on as many hosts as there are copies. Where a group fits on none of
        them, or none would make its row less crowded, no other server will do."""
        racks: dict[str, dict[object, Candidate]] = {}
        for candidate in sorted(self.candidates, key=lambda c: -self.room.spare_bytes(c.server)):
            hosts = racks.setdefault(candidate.rack, {})
            if candidate.weight > 0.0 and self.room.spare_bytes(candidate.server) >= 0:
                if len(hosts) < self._view.replicas:
                    hosts.setdefault(candidate.host or candidate.server, candidate)
        return [candidate for hosts in racks.values() for candidate in hosts.values()]

    def _beside(self, others: Collection[int], number: int, group: Group) -> int | None:
        domains = Domains([self.by_id[server] for server in others])
        able = [c for c in self.candidates if c.weight > 0.0]
        free = [c for c in able if c.server not in group.servers] or [c for c in able if c.server in group.leaving]
        if not free:
            return None

        def rank(candidate: Candidate) -> tuple[bool, int, int, int, float]:
            drawn = score(number, candidate.server, weight_of(candidate, self._strategy))
            cramped = not self.room.fits(candidate.server, number)
            return (cramped, *domains.crowding(candidate), int(self.surplus(candidate.server)), -drawn)

        return min(free, key=rank).server

    def moves(self, groups: Sequence[Group], limit: int, movable: Collection[int]) -> list[Move]:
        """Return at most ``limit`` moves, and take their room: those that bring copies into different failure domains,
        and only where there is none those that bring the shares closer to what they should be."""
        if spreading := list(islice(self._spreading(groups, movable), limit)):
            return spreading
        found = []
        for move in self._evening(groups, limit, movable):
            if self.room.fits(move.target, move.group):
                self.room.take(move.target, move.group)
                found.append(move)
        return found

    def _spreading(self, groups: Sequence[Group], movable: Collection[int]) -> Iterator[Move]:
        """Each makes a row less crowded, and no other move makes one more so: they come to an end."""
        if self._strategy == RANDOM:  # what is drawn is spread
            return
        least = self._crowding(choose(0, self.candidates, self._view.replicas))
        for number in sorted(movable):
            row = self.future(number, groups[number])
            if self._crowding(row) > least and (move := self._apart(number, groups[number], row)) is not None:
                self._loads[move.source] -= self._size(number)
                self.takes(move.target, number)
                yield move

    def _apart(self, number: int, group: Group, row: Collection[int]) -> Move | None:
        roomy = self.roomy(number)
        for source in sorted(row, key=partial(self._dispensable, number, row), reverse=True):
            rest = [server for server in row if server != source]
            domains = Domains([self.by_id[server] for server in rest])
            crowding = domains.crowding(self.by_id[source])
            if all(domains.crowding(candidate) >= crowding for candidate in roomy):
                continue  # such a row is looked at in every decision, and the next line ranks all servers
            target = self._beside(rest, number, group)
            if target is not None and self.room.fits(target, number):
                if self._crowding([*rest, target]) < self._crowding(row):
                    return Move(number, source, target)
        return None

    def _crowding(self, row: Iterable[int]) -> tuple[int, int]:
        return crowding_of([self.by_id[server] for server in row])

    def _evening(self, groups: Sequence[Group], limit: int, movable: Collection[int]) -> list[Move]:
        """To those that have room for any one of the groups."""
        rows = [self.future(number, group) for number, group in enumerate(groups)]
        takers = {c.server for c in self.candidates if self.room.fits_any(c.server)}
        if self._strategy != RANDOM:
            slack = SLACK if self._sizes is None else BYTES_SLACK
            return moves(rows, self._able, self.targets, limit, movable, takers, self._sizes, slack)
        found: list[Move] = []
        for number in sorted(movable):
            drawn = self._draws.of(number, self._able, self._view.replicas)
            strays = [server for server in rows[number] if server not in drawn]
            absent = [server for server in drawn if server not in rows[number] and server in takers]
            if strays and absent and len(found) < limit:
                found.append(Move(number, strays[0], absent[0]))
        return found


GROUND_BYTES = 64 << 10  # what a group without data counts for


def relative(sizes: Sequence[int]) -> list[float]:
    """Return how much each group counts; 1 on average."""
    mean = sum(sizes) / len(sizes) if sizes else 0.0
    return [(size + GROUND_BYTES) / (mean + GROUND_BYTES) for size in sizes]
