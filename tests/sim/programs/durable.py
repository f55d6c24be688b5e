"""What would be left if all mounts died now: the service's state, and blocks that enough chunk servers have."""

from __future__ import annotations

import stat
from typing import Optional

from fusefs.client.results import expect
from metadata import api
from storage import block
from tests.sim.checkers import require
from tests.sim.programs.tree_model import XATTR, Node, Nodes
from tests.unit.client.world import World

PAGE = 1024  # names


def contents(world: World, ino: int) -> Optional[bytes]:
    """The bytes of a file; None: there is no such inode."""
    data, at, more = bytearray(), 0, True
    while more:
        (page,) = world.machine.query([api.GetExtents(ino, at, 1 << 40)])
        if not isinstance(page, api.Extents):
            return None
        logged, more = dict(page.data), page.more
        for extent in page.extents:
            plain = logged.get(extent.block) or _stored(world, extent.block)
            data += bytes(extent.offset - at) + plain[extent.block_offset : extent.block_offset + extent.length]
            at = extent.offset + extent.length
    return bytes(data).ljust(page.attr.size, b"\0")


def _stored(world: World, name: bytes) -> bytes:
    copies = [store.blocks[name][0] for store in world.stores.values() if name in store.blocks]
    require(len(copies) > world.replicas // 2, "what is referenced is durable", name.hex(), len(copies))
    return bytes(block.decode(copies[0], name))


def tree(world: World, top: int) -> Nodes:
    """A directory and all that is below it."""
    nodes: dict[int, Node] = {}
    waiting = [expect(world.machine.query([api.GetAttr(top)])[0], api.AttrResult).attr]
    while waiting:
        attr = waiting.pop()
        target, value = world.machine.query([api.ReadLink(attr.ino), api.GetXattr(attr.ino, XATTR)])
        entries = _entries(world, attr.ino) if stat.S_ISDIR(attr.mode) else {}
        data = contents(world, attr.ino) if stat.S_ISREG(attr.mode) else getattr(target, "target", b"")
        names = {name: one.uid for name, one in entries.items()}
        nodes[attr.uid] = Node(attr.mode, data or b"", getattr(value, "value", None), names)
        waiting += entries.values()
    return nodes


def _entries(world: World, ino: int) -> dict[bytes, api.Attr]:
    found: dict[bytes, api.Attr] = {}
    while True:
        page = expect(world.machine.query([api.ReadDir(ino, max(found, default=b""), PAGE)])[0], api.Entries)
        found |= {entry.name: entry.attr for entry in page.entries if entry.attr is not None}
        if page.end:
            return found
