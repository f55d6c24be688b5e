"""Chunk servers that run full give groups to those that have room. Pure; one is made for each decision.

A disk may be taken by something else, and shares need not go by size: weights, failure domains and the strategy have
their say. Without relief such a server would refuse writes, lack copies and hold up every change of its rows for ever,
beside others that are half empty. Nothing moves where nobody has room for a whole group, and balance brings nothing
back beyond HEAL_FILL_SHARE: so it comes to rest.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from metadata.rows import View, joined, vacancies, withdrawn
from metadata.server.census import Census
from metadata.server.shares import Shares
from metadata.state.records import Group
from node.wire.limits import ROW_SERVERS_MAX


class Relief:
    """``epoch``: of the rows that are changed. ``moves``: so many may begin."""

    def __init__(
        self, groups: Sequence[Group], view: View, shares: Shares, census: Census, epoch: int, moves: int
    ) -> None:
        self._groups = groups
        self._view = view
        self._shares = shares
        self._census = census
        self._epoch = epoch
        self._moves = moves
        # What each has still to get rid of. Something, whatever it stores: its room may be taken by garbage
        self._excess_bytes = {server: max(-view.spare_bytes[server], 1) for server in view.cramped}

    def rows(self, but: Collection[int], held_up: Collection[int]) -> dict[int, Group]:
        """Return the rows that change, by group; none of those in ``but``. No room is to be expected of those that are
        ``held_up``."""
        cramped = frozenset(self._view.cramped)
        before = {number: group for number, group in enumerate(self._groups) if not cramped.isdisjoint(group.servers)}
        for number in before.keys() - held_up:
            group = before[number]
            for server in cramped.intersection(group.servers).difference(self._shares.future(number, group)):
                self._goes(server, number)
        after = {number: self._relieved(number, group) for number, group in before.items() if number not in but}
        return {number: group for number, group in after.items() if group is not before[number]}

    def _goes(self, server: int, number: int) -> None:
        self._excess_bytes[server] -= max(self._census.stored_bytes(server, number), 1)

    def _relieved(self, number: int, group: Group) -> Group:
        staying = [server for server in self._shares.future(number, group) if server in self._view.cramped]
        # A substitute that is being drained does not stay, but leaves only when it is complete, or withdrawn here
        stalled = [s for s in dict.fromkeys([*staying, *group.filling]) if self._shares.room.stalls(s, number)]
        for server in stalled:
            if server in group.filling:
                without = withdrawn(group, server, self._epoch)
                return (self._joined(number, without) or group) if vacancies(without, self._view) else without
        wanting = stalled or [s for s in staying if s not in group.filling and self._excess_bytes[s] > 0]
        if not wanting or (self._moves <= 0 and not group.changing) or (after := self._joined(number, group)) is None:
            return group
        self._moves -= not group.changing
        self._goes(wanting[0], number)
        return after

    def _joined(self, number: int, group: Group) -> Group | None:
        """The row with a substitute that has room for all of it; None: there is none."""
        if not group.leaving and not self._shares.roomy(number):  # one that leaves has the group already
            return None
        server = self._shares.best(number, group)
        if server is None or not self._shares.room.fits(server, number) or len(group.servers) >= ROW_SERVERS_MAX:
            return None
        self._shares.takes(server, number)
        return joined(group, server, self._epoch)
