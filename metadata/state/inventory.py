"""Which files use which blocks, and what they are called: for who has to tell a person what is lost.

Nothing leads from a block to its files, so all extents are listed, a page at a time. No lease is concerned: mounts are
not disturbed, and what they have not brought is not in it.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable

from metadata.api import Extent, ExtentsOfFiles, Named
from metadata.state import keys
from metadata.state.data import alive
from metadata.state.inodes import Inodes
from metadata.state.records import Inode, decode_inode, decode_row
from metadata.state.tables import Tables
from node.wire.limits import EXTENT_PAGE_MAX, INVENTORY_ROWS_MAX

_INODES_END = keys.prefix_end(keys.INODE)
_EXTENTS_END = keys.prefix_end(keys.EXTENTS)


class Inventory:
    """Reads the tables between two entries."""

    def __init__(self, tables: Tables, inodes: Inodes) -> None:
        self._tables = tables
        self._inodes = inodes

    def extents(self, after: bytes) -> ExtentsOfFiles:
        """The page behind ``after``, which is a key. Inodes come before rows: that is the way that extents move."""
        low = after + b"\0"
        inline = low < _INODES_END
        first, end = (keys.INODE, _INODES_END) if inline else (keys.EXTENTS, _EXTENTS_END)
        rows = self._tables.range(max(low, first), end, INVENTORY_ROWS_MAX)
        found: list[tuple[int, tuple[Extent, ...]]] = []
        count = 0
        after = _INODES_END if inline else b""
        for at, (key, value) in enumerate(rows, 1):
            if extents := decode_inode(value).extents if inline else self._of_row(key, value):
                found.append((keys.first(key), extents))
                count += len(extents)
            if count >= EXTENT_PAGE_MAX or at == INVENTORY_ROWS_MAX:
                after = key
                break
        self._inodes.trim()
        return ExtentsOfFiles(tuple(found), after)

    def _of_row(self, key: bytes, value: bytes) -> tuple[Extent, ...]:
        """What only waits to be reclaimed is no file's."""
        ino, generation, chunk = keys.parse_extents(key)
        inode = self._inodes.find(ino)
        return alive(inode, chunk, decode_row(value)) if inode is not None and inode.generation == generation else ()

    def names(self, inos: Iterable[int]) -> tuple[Named, ...]:
        """One name of each of these inodes that has any."""
        found = [self._named(inode) for inode in map(self._inodes.find, inos) if inode is not None and inode.nlink]
        self._inodes.trim()
        return tuple(found)

    def _named(self, inode: Inode) -> Named:
        if inode.nlink == 1 or stat.S_ISDIR(inode.mode):
            return Named(inode.ino, inode.parent, inode.name, 1)
        ((key, _),) = self._tables.range(*keys.links(inode.ino), 1)
        return Named(inode.ino, keys.second(key), key[keys.LINK_NAME_AT :], inode.nlink)
