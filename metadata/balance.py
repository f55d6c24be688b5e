"""How many groups each chunk server should have, and which to move for that. Pure.

The unit is a *slot*: one membership in one group's row. A server's target is its share of all slots by weight, but no
more than one slot in each group. A move takes a slot from who has the most above its target to who has the most below,
as long as that brings both closer, never into a more crowded failure domain, and of the groups that can move it takes
the one whose draw likes the new server best. So few groups move, and everybody ends within one slot of the target.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from metadata.placement import RANDOM, WEIGHTED, Candidate, Domains, Table, plan, score, weight_of

SLACK = 1.0  # slots: a difference between two servers that no move can make smaller
BYTES_SLACK = 1.5  # the same in bytes, which change all the time: no group moves for less


class Move(NamedTuple):
    """One slot of ``group`` goes from ``source`` to ``target``."""

    group: int
    source: int
    target: int


def targets(candidates: Sequence[Candidate], replicas: int, groups: int, strategy: str = WEIGHTED) -> dict[int, float]:
    """Return how many slots each server should have. What a heavy one cannot take goes to the others."""
    weights = {c.server: weight_of(c, strategy) for c in candidates}
    left = float(groups * min(replicas, sum(weight > 0.0 for weight in weights.values())))
    found = dict.fromkeys(weights, 0.0)
    open_servers = {server for server, weight in weights.items() if weight > 0.0}
    while open_servers:
        total = sum(weights[server] for server in open_servers)
        capped = {server for server in open_servers if left * weights[server] / total >= groups}
        if not capped:
            for server in open_servers:
                found[server] = left * weights[server] / total
            break
        for server in capped:
            found[server] = float(groups)
        left -= groups * len(capped)
        open_servers -= capped
    return found


def slots(rows: Sequence[Sequence[int]]) -> dict[int, int]:
    """Count the slots of every server."""
    return Counter([server for row in rows for server in row])


def loads(rows: Sequence[Sequence[int]], sizes: Sequence[float] | None = None) -> dict[int, float]:
    """Add up the sizes of every server's slots; without ``sizes`` each counts 1."""
    counts: dict[int, float] = {}
    for number, row in enumerate(rows):
        for server in row:
            counts[server] = counts.get(server, 0.0) + (1.0 if sizes is None else sizes[number])
    return counts


def moves(
    rows: Sequence[Sequence[int]],
    candidates: Sequence[Candidate],
    wanted: Mapping[int, float],
    limit: int,
    movable: Collection[int],
    takers: Collection[int] | None = None,
    sizes: Sequence[float] | None = None,
    slack: float = SLACK,
) -> list[Move]:
    """Return at most ``limit`` moves, at most one a group, of ``movable`` groups. ``rows``: who will have each group
    when everything under way is done. ``takers``: who may take more; None: all. ``sizes``: what each group's slots
    count, 1 on average."""
    by_id = {candidate.server: candidate for candidate in candidates}
    counts = loads(rows, sizes)
    surplus = {server: counts.get(server, 0.0) - wanted[server] for server in by_id}
    held: dict[int, set[int]] = {server: set() for server in by_id}
    for group in movable:
        for server in rows[group]:
            if server in held:
                held[server].add(group)
    search = _Search(rows, by_id, surplus, held, takers, sizes, slack)
    found: list[Move] = []
    while len(found) < limit and (move := search.best()) is not None:
        found.append(move)
        size = 1.0 if sizes is None else sizes[move.group]
        surplus[move.source] -= size
        surplus[move.target] += size
        for server in rows[move.group]:
            held.get(server, set()).discard(move.group)
    return found


class _Search:
    """Finds one move after the other. ``surplus`` changes in between, and groups go from ``held``; none comes.

    So where no group can go from one server to another, none can later: with a hundred servers nearly all of the time
    would go into looking again."""

    def __init__(
        self, rows: Sequence[Sequence[int]], by_id: Mapping[int, Candidate], surplus: Mapping[int, float],
        held: Mapping[int, set[int]], takers: Collection[int] | None, sizes: Sequence[float] | None, slack: float,
    ) -> None:
        self._rows = rows
        self._by_id = by_id
        self._surplus = surplus
        self._held = held
        able = [server for server in surplus if by_id[server].weight > 0.0 and (takers is None or server in takers)]
        self._targets = {source: set(able) for source in surplus}  # to which some group may go, as far as is known
        self._sizes = sizes
        self._largest = 1.0 if sizes is None else max(sizes, default=1.0)
        self._slack = slack
        self._rests: dict[tuple[int, int], tuple[Domains, tuple[int, int]]] = {}  # by group and source

    def best(self) -> Move | None:
        surplus = self._surplus
        rising = sorted(surplus, key=lambda server: (surplus[server], server))
        rank = {server: place for place, server in enumerate(rising)}
        for source in sorted(surplus, key=lambda server: (-surplus[server], server)):
            for target in sorted(self._targets[source], key=rank.__getitem__):
                gap = surplus[source] - surplus[target]
                if gap <= self._slack:
                    break
                groups = self._movable(source, target, gap)
                if groups:
                    return Move(self._choose(groups, target, gap), source, target)
        return None

    def _movable(self, source: int, target: int, gap: float) -> list[int]:
        rows, sizes = self._rows, self._sizes
        groups = [g for g in self._held[source] if target not in rows[g] and self._no_worse(g, source, target)]
        if not groups:
            self._targets[source].discard(target)
        return groups if sizes is None else [g for g in groups if sizes[g] < gap]  # else they would only change places

    def _choose(self, groups: Sequence[int], target: int, gap: float) -> int:
        near = self._sizes if self._sizes is not None and gap < 2 * self._largest else None  # so that it matters which
        weight = self._by_id[target].weight
        return max(groups, key=lambda g: (
            -abs(near[g] - gap / 2) if near is not None else 0.0, score(g, target, weight), -g
        ))

    def _no_worse(self, group: int, source: int, target: int) -> bool:
        """Whether the target's domains are no more crowded by the rest of the row than the source's."""
        known = self._rests.get((group, source))
        if known is None:
            rest = Domains([self._by_id[s] for s in self._rows[group] if s != source and s in self._by_id])
            known = self._rests[group, source] = rest, rest.crowding(self._by_id[source])
        return known[0].crowding(self._by_id[target]) <= known[1]


def ideal(candidates: Sequence[Candidate], replicas: int, groups: int, strategy: str = WEIGHTED) -> Table:
    """Return the table of a volume that holds nothing yet."""
    table = plan(candidates, replicas, groups, strategy)
    if strategy == RANDOM:
        return table
    wanted = targets(candidates, replicas, groups, strategy)
    rows = list(table)
    while found := moves(rows, candidates, wanted, groups, range(groups)):
        for group, source, target in found:
            rows[group] = tuple(target if server == source else server for server in rows[group])
    return tuple(rows)
