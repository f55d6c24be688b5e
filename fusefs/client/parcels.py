"""What small files have, on its way to the chunk servers before the journal commits it: much of it in few requests.

Nobody waits for it yet when it comes: a file was closed, and its commit goes with a batch of the journal later. So it
may wait a moment for others. Each request costs its sender and the server as much as several small blocks do, and a
sync (measured: a file alone in its request costs a third more of the mount's time, and three times the server's).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio
from msgspec import Struct

from fusefs.client.commit import Committer
from fusefs.client.files import File
from fusefs.client.groups import Group, failing
from node.wire.limits import KIB

LINGER_S = 0.06  # for others to come along; less than the journal waits
PARCEL_BYTES = 256 * KIB  # as many, or so many groups, do not wait. All may have to fit into one log entry
PARCEL_GROUPS = 64


class Item(Struct, frozen=True):
    """A group of a file, of which nothing else is under way but what the journal has taken."""

    file: File
    group: Group


class Parcels:
    """Puts groups. ``step`` gives the deadline of a step that begins now, by file. Each group is ``done`` in the end,
    put or with its error."""

    def __init__(self, committer: Committer, nursery: trio.Nursery, step: Callable[[File], float]) -> None:
        self._committer = committer
        self._nursery = nursery
        self._step = step
        self._waiting: list[Item] = []
        self._bytes = 0

    def add(self, file: File, group: Group) -> None:
        """Have a group put, soon. Does not wait."""
        self._waiting.append(Item(file, group))
        self._bytes += group.bytes
        if self._bytes >= PARCEL_BYTES or len(self._waiting) >= PARCEL_GROUPS:
            self.hasten()
        elif len(self._waiting) == 1:
            self._nursery.start_soon(self._linger, self._waiting)

    def hasten(self, *, carry: bool = False) -> None:
        """What is here waits for no others. With ``carry`` somebody waits until it is committed: a small group travels
        with its commit."""
        parcel, self._waiting, self._bytes = self._waiting, [], 0
        parcel = [item for item in parcel if not (carry and self.carry(item.group))]
        if parcel:
            self._nursery.start_soon(self._put, parcel)

    def carry(self, group: Group) -> bool:
        """Have a group travel with its commit, where that can be: then there is nothing to put."""
        carried = self._committer.carry(group)
        if carried:
            group.done.set()
        return carried

    def take_out(self, group: Group) -> bool:
        """As ``carry``, for a group that was added. False once its put has begun."""
        others = [item for item in self._waiting if item.group is not group]
        if len(others) == len(self._waiting) or not self.carry(group):
            return False
        self._bytes -= group.bytes
        if others:
            self._waiting[:] = others
        else:
            self._waiting = []  # the next one lingers for its own time
        return True

    async def _linger(self, parcel: list[Item]) -> None:
        await trio.sleep(LINGER_S)
        if parcel is self._waiting:
            self.hasten()

    async def _put(self, parcel: Sequence[Item]) -> None:
        """All or none: after an error each is brought by itself."""
        groups = [item.group for item in parcel]
        try:
            with failing(groups):
                await self._committer.put_together(groups, min([self._step(item.file) for item in parcel]))
        finally:
            for group in groups:
                group.done.set()
