"""Whether a group fits on a chunk server beside all that is on its way there. Pure; one is made for each decision."""

from __future__ import annotations

from collections.abc import Sequence

from metadata.rows import View
from metadata.server.census import Census
from metadata.server.orders import OrderBook
from metadata.state.records import Group


class Room:
    """Of all servers. What the census does not know of takes none."""

    def __init__(self, groups: Sequence[Group], view: View, census: Census, orders: OrderBook) -> None:
        self._groups = groups
        self._full = view.full
        self._census = census
        self._orders = orders
        self._spare_bytes = dict(view.spare_bytes)
        self._largest_bytes = max(census.sizes(groups) or (), default=0)
        for number, group in enumerate(groups):
            for server in group.filling:
                self.take(server, number)

    def lacking_bytes(self, server: int, number: int) -> int:
        """What a server would have to read to have all of a group."""
        return self._census.lacking_bytes(server, number, self._groups[number])

    def spare_bytes(self, server: int) -> int:
        """What it has room for."""
        return self._spare_bytes.get(server, 0)

    def fits(self, server: int, number: int) -> bool:
        """Whether it has room for that."""
        return self.lacking_bytes(server, number) <= self.spare_bytes(server)

    def fits_any(self, server: int) -> bool:
        """Whether it has room for the largest group."""
        return self._largest_bytes <= self.spare_bytes(server)

    def take(self, server: int, number: int) -> None:
        """It is going to read that."""
        self._spare_bytes[server] = self.spare_bytes(server) - self.lacking_bytes(server, number)

    def stalls(self, server: int, number: int) -> bool:
        """Whether it has run full without that."""
        if server not in self._full:
            return False
        # Sizes do not tell all: a substitute may store more than the others, of new writes or of what they have deleted
        stuck = server in self._groups[number].filling and self._orders.is_stuck(server, number)
        return stuck or self.lacking_bytes(server, number) > 0
