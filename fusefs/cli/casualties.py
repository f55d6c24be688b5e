"""From blocks that are lost to the files that have to be restored."""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from fusefs.cli.leading import Ask
from metadata.api import ExtentsOfFiles, FindNames, FoundNames, ListExtents, Named
from node.host.units import format_size
from node.wire.limits import INVENTORY_ROWS_MAX, PATH_BYTES_MAX
from node.wire.types import ROOT_INO


@dataclass(slots=True)
class Casualty:
    """A file of which ``lost_bytes`` cannot be read, the first at ``offset``.

    ``path`` is one of its ``links`` names, from the top of the volume. None: it is removed and still open, lies
    deeper than a path may be long, or its directories were moved while they were asked for."""

    ino: int
    offset: int
    lost_bytes: int = 0
    path: str | None = None
    links: int = 0

    def document(self) -> dict[str, Any]:
        return {"path": self.path, "inode": self.ino, "links": self.links, "lost_bytes": self.lost_bytes,
                "offset": self.offset}  # fmt: skip

    def line(self) -> str:
        name = f"inode {self.ino}" if self.path is None else self.path if self.path.isprintable() else ascii(self.path)
        others = f" (one of {self.links} names)" if self.links > 1 else ""
        return f"{name}{others}: {format_size(self.lost_bytes)} lost, the first at byte {self.offset}"


async def casualties_of(blocks: Collection[bytes], ask: Ask, timeout_s: float) -> list[Casualty]:
    """Return the files that use any of these blocks, by their paths. Goes through all extents of the volume once."""
    lost = frozenset(blocks)
    hit: dict[int, Casualty] = {}
    after, more = b"", bool(lost)
    while more:
        page: ExtentsOfFiles = await ask(ListExtents(after), timeout_s)
        for ino, extents in page.files:
            for extent in extents:
                if extent.block in lost:
                    hit.setdefault(ino, Casualty(ino, extent.offset)).lost_bytes += extent.length
        after, more = page.after, bool(page.after)
    names = await _names_above(hit, ask, timeout_s)
    for ino in hit.keys() & names.keys():
        hit[ino].path, hit[ino].links = _path(ino, names), names[ino].links
    return sorted(hit.values(), key=lambda one: (one.path is None, one.path, one.ino))


async def _names_above(inos: Collection[int], ask: Ask, timeout_s: float) -> dict[int, Named]:
    """The names of these inodes and of all directories above them, a level at a time."""
    names: dict[int, Named] = {}
    asked: set[int] = {ROOT_INO}
    parents = set(inos)
    while wanted := tuple(parents - asked):
        asked.update(wanted)
        parents = set()
        for at in range(0, len(wanted), INVENTORY_ROWS_MAX):
            reply: FoundNames = await ask(FindNames(wanted[at : at + INVENTORY_ROWS_MAX]), timeout_s)
            names.update({named.ino: named for named in reply.names})
            parents.update([named.parent for named in reply.names])
    return names


def _path(ino: int, names: dict[int, Named]) -> str | None:
    """Answers of different moments need not lead to the root, and may even make a circle."""
    steps: dict[int, bytes] = {}
    length = -1  # the first name has no slash before it
    while ino != ROOT_INO:
        if ino in steps or ino not in names or (length := length + 1 + len(names[ino].name)) > PATH_BYTES_MAX:
            return None
        steps[ino], ino = names[ino].name, names[ino].parent
    return os.fsdecode(b"/".join(reversed(steps.values())))
