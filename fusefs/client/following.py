"""Larger files of one directory, read one after the other, photographs say: the next one begins before it is asked for.

Each has a read-ahead of its own while it is read. What costs is its beginning: asking what it consists of, and where
that lies, and waiting for the first block. So who reads on in a file that was to be expected after the one before has
all that asked at once for those that follow, and the beginning of the next one fetched. Who looks only at beginnings
causes nothing.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any

import trio

from fusefs.client import beginnings
from fusefs.client.blocks import SMALL_BLOCK_BYTES, Blocks
from fusefs.client.newest import keep_newest
from fusefs.client.order import Course, Order
from fusefs.client.session import Session
from fusefs.client.tasks import dispensable
from metadata.api import Attr
from node.wire.errors import FsError
from node.wire.limits import MIB

AHEAD = 8  # files that are asked about at once
BEGIN_BYTES = 1 * MIB  # of the next file; from there on its own read-ahead is fast enough
NEXT_MAX = 64  # that are looked up at once; in a large directory that takes a while
KNOWN_BYTES = 64 * MIB  # of each: what it consists of there
WALKS_MAX = 256


class _Walk:
    """What somebody has read in one directory."""

    __slots__ = ("course", "next", "follows")

    def __init__(self) -> None:
        self.course = Course()  # with names for places
        self.next: list[Attr] = []  # what is to be expected after the file that was read last
        self.follows = False  # that one was to be expected, and nothing was fetched since


class Following:
    """``after`` tells which larger files of a directory follow, at most so many. Fetching runs in ``nursery``, nobody
    waits for it."""

    def __init__(
        self, session: Session, blocks: Blocks, nursery: trio.Nursery, order: Order,
        after: Callable[[int, Course, int], list[Attr]],
    ) -> None:
        self._session = session
        self._blocks = blocks
        self._nursery = nursery
        self._order = order
        self._after = after
        self._walks: OrderedDict[int, _Walk] = OrderedDict()  # by directory
        self._files = 0

    def reading(self, parent: int, name: bytes, ino: int) -> None:
        """A larger file is read from its beginning."""
        walk = self._walks.get(parent) or _Walk()
        keep_newest(self._walks, parent, walk, WALKS_MAX)
        self._order.step(walk.course, name, ino)
        inos = [attr.ino for attr in walk.next[:AHEAD]]
        walk.follows = ino in inos
        walk.next = walk.next[inos.index(ino) + 1 :] if walk.follows else []
        if len(walk.next) < AHEAD:
            walk.next = self._after(parent, walk.course, NEXT_MAX)

    def reads_on(self, ino: int) -> None:
        """Not only the beginning of a file is read."""
        walk = next((one for one in reversed(self._walks.values()) if one.course.ino == ino), None)
        if walk is not None and walk.follows and walk.next:
            walk.follows = False  # once
            self._nursery.start_soon(dispensable, self._fetch, walk.next[:AHEAD])

    async def _fetch(self, files: Sequence[Attr]) -> None:
        unknown = [attr for attr in files if beginnings.known(self._session, attr, KNOWN_BYTES) is None]
        try:
            if files[0] in unknown or len(unknown) > AHEAD // 2:
                found = chain(*await beginnings.ask(self._session, unknown, KNOWN_BYTES))
                self._blocks.short.expect([one.block for one in found if one.block_length > SMALL_BLOCK_BYTES])
        except FsError:
            return  # whoever reads them asks
        self._files += 1
        begin = beginnings.known(self._session, files[0], BEGIN_BYTES) or ()
        self._blocks.bring([(extent.block, extent.block_length) for extent in begin])

    def statistics(self) -> dict[str, Any]:
        return {"files": self._files, "walks": len(self._walks)}
