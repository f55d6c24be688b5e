"""Which chunk servers hold a placement group. Pure: servers in, table out.

A block's placement group is the first bytes of its name modulo the length of the table; which servers a group has is
the volume's *strategy*:

- ``weighted`` (the usual one): weighted rendezvous hashing. Each server draws a score from (group, server) and the
  highest win, so a server that joins or leaves moves only its own share. A draw over some dozens of groups is uneven,
  so ``metadata.balance`` then gives a few groups to others.
- ``round-robin``: one server after the other, whatever their weights.
- ``random``: every server with the same chance in each group; shares are as uneven as chance makes them.

Copies go to different failure domains as far as there are any: first another rack, then another host, then another
server of the same host. ``plan`` makes the table of a volume that holds nothing; one that holds data changes row by row
(``metadata.rows``, ``metadata.balance``).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b

from node.wire.limits import PLACEMENT_GROUPS_MAX, PLACEMENT_GROUPS_MIN, PLACEMENT_GROUPS_PER_SERVER

Table = tuple[tuple[int, ...], ...]

WEIGHTED, ROUND_ROBIN, RANDOM = "weighted", "round-robin", "random"
STRATEGIES = frozenset({WEIGHTED, ROUND_ROBIN, RANDOM})


def write_quorum(replicas: int) -> int:
    """How many durable copies a block needs before it may be committed."""
    return replicas // 2 + 1


@dataclass(frozen=True, slots=True)
class Candidate:
    """A chunk server as placement sees it. No host: a host of its own; no rack: the one rack of all such servers."""

    server: int
    weight: float
    host: str = ""
    rack: str = ""


class Domains:
    """How many copies of one group each failure domain has."""

    def __init__(self, placed: Iterable[Candidate] = ()) -> None:
        self._racks: dict[str, int] = {}
        self._hosts: dict[tuple[str, str], int] = {}
        for candidate in placed:
            self.place(candidate)

    def place(self, candidate: Candidate) -> None:
        host = _host(candidate)
        self._racks[candidate.rack] = self._racks.get(candidate.rack, 0) + 1
        self._hosts[host] = self._hosts.get(host, 0) + 1

    def crowding(self, candidate: Candidate) -> tuple[int, int]:
        """Copies in its rack and on its host; the smaller, the better."""
        return self._racks.get(candidate.rack, 0), self._hosts.get(_host(candidate), 0)


def crowding_of(row: Iterable[Candidate]) -> tuple[int, int]:
    """Return how many pairs of these share a rack, and a host."""
    domains, racks, hosts = Domains(), 0, 0
    for candidate in row:
        in_rack, on_host = domains.crowding(candidate)
        racks, hosts = racks + in_rack, hosts + on_host
        domains.place(candidate)
    return racks, hosts


def group_count(servers: int) -> int:
    """Return how many placement groups a new volume gets: a power of two, enough for an even spread."""
    wanted = max(PLACEMENT_GROUPS_MIN, servers * PLACEMENT_GROUPS_PER_SERVER)
    return min(PLACEMENT_GROUPS_MAX, 1 << (wanted - 1).bit_length())


def group_of(block: bytes, groups: int) -> int:
    """Return the placement group of a block's name."""
    return int.from_bytes(block[:8], "big") % groups


def score(group: int, server: int, weight: float) -> float:
    """Return a server's draw for a group: higher wins, in proportion to the weight over many groups."""
    assert weight > 0.0
    drawn = int.from_bytes(blake2b(b"%d/%d" % (group, server), digest_size=8).digest(), "big")
    uniform = (drawn + 1) / ((1 << 64) + 1)  # never 0; 1 only by rounding
    return weight / -math.log(uniform) if uniform < 1.0 else math.inf


def weight_of(candidate: Candidate, strategy: str) -> float:
    """What counts as a server's weight: only ``weighted`` looks at it, but for 0, which takes nothing."""
    return candidate.weight if strategy == WEIGHTED else float(candidate.weight > 0)


def choose(group: int, candidates: Sequence[Candidate], count: int, strategy: str = WEIGHTED) -> tuple[int, ...]:
    """Return at most ``count`` servers for a group, the best draws first.

    Each choice takes the server whose rack, then whose host, has the fewest copies so far; the draw decides the rest.
    """
    by_id = {candidate.server: candidate for candidate in candidates}
    weights = {c.server: weight_of(c, strategy) for c in candidates}
    draws = {server: score(group, server, weight) for server, weight in weights.items() if weight > 0.0}
    return _least_crowded([by_id[server] for server in sorted(draws, key=lambda s: (-draws[s], s))], count)


def plan(candidates: Sequence[Candidate], replicas: int, groups: int, strategy: str = WEIGHTED) -> Table:
    """Return the ideal table. Groups are shorter than ``replicas`` while there are fewer servers than that."""
    assert groups & (groups - 1) == 0, groups
    if strategy == ROUND_ROBIN:
        ranked = sorted(candidates, key=lambda c: c.server)
        return tuple(_circle(group, ranked, replicas) for group in range(groups))
    return tuple(choose(group, candidates, replicas, strategy=strategy) for group in range(groups))


def _circle(group: int, places: Sequence[Candidate], count: int) -> tuple[int, ...]:
    """The servers behind place ``group`` on the circle, each the next one whose domains are least crowded."""
    able = [places[(group + step) % len(places)] for step in range(len(places))]
    return _least_crowded([candidate for candidate in able if candidate.weight > 0.0], count)


def _least_crowded(free: list[Candidate], count: int) -> tuple[int, ...]:
    """Take ``count`` of them one after the other, each the first one whose domains are least crowded by then."""
    domains = Domains()
    chosen: list[int] = []
    while free and len(chosen) < count:
        crowding = list(map(domains.crowding, free))
        best = free.pop(crowding.index(min(crowding)))
        chosen.append(best.server)
        domains.place(best)
    return tuple(chosen)


def _host(candidate: Candidate) -> tuple[str, str]:
    return candidate.rack, candidate.host or f"#{candidate.server}"
