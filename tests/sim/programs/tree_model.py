"""What a tree may be, by what programs were told. An inode is known by its tag, which is its owner's number too."""

from __future__ import annotations

import stat
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Optional

from metadata.api import Attr
from tests.sim.checkers import require
from tests.sim.programs.states import States

HOME = 0
XATTR = b"user.note"


@dataclass(frozen=True)
class Node:
    mode: int
    data: bytes = b""  # of a symbolic link its target
    xattr: Optional[bytes] = None
    names: Mapping[bytes, int] = field(default_factory=dict)

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)


Nodes = Mapping[int, Node]
Look = tuple[int, int, int, int]  # tag, mode, size, links


def look_of(attr: Attr) -> Look:
    return attr.uid, attr.mode, attr.size, attr.nlink


def look(nodes: Nodes, tag: int) -> Look:
    """What stat(2) says."""
    node = nodes[tag]
    if node.is_directory:
        return tag, node.mode, len(node.names), 2 + sum(nodes[child].is_directory for child in node.names.values())
    return tag, node.mode, len(node.data), sum(list(other.names.values()).count(tag) for other in nodes.values())


def child(nodes: Nodes, parent: int, name: bytes) -> Optional[int]:
    return nodes[parent].names.get(name) if parent in nodes else None


def below(nodes: Nodes, tag: int) -> set[int]:
    """An inode, and all that is in it."""
    return {tag}.union(*[below(nodes, one) for one in nodes[tag].names.values()])


def changed(nodes: Nodes, tag: int, **fields: Any) -> Nodes:
    return {**nodes, tag: replace(nodes[tag], **fields)}


def named(nodes: Nodes, *names: tuple[int, bytes, Optional[int]]) -> Nodes:
    """Where these names (parent, name, tag) mean something else, or nothing; what has no name any more is gone."""
    for parent, name, tag in names:
        others = {other: one for other, one in nodes[parent].names.items() if other != name}
        nodes = changed(nodes, parent, names=others if tag is None else {**others, name: tag})
    left = below(nodes, HOME)
    return {tag: node for tag, node in nodes.items() if tag in left}


class Tree(States[Nodes]):
    """A tree that programs change one at a time.

    Where a mount changes one part while another mount has not brought what it did to another part, the two are lost or
    kept each by itself. Then nothing is said of what a fence leaves, until somebody has seen all of it."""

    def __init__(self, first: Nodes, excepted: Callable[[], bool]) -> None:
        """``excepted``: whether chunk servers may have refused something, or a commit have been made again."""
        super().__init__(first, 0)
        self._excepted = excepted

    @property
    def _tangled(self) -> bool:
        return len(self._exposed) > 1

    def fenced(self, mount: int) -> None:
        self.loose = (self.loose and self.unsure) or self._tangled or self._excepted()
        self._changing = None  # it is tangled with what is lost, or is lost itself
        super().fenced(mount)

    def _secure(self, number: int) -> None:
        if self._tangled or self._excepted():
            self.floor = max(self.floor, number)
        else:
            super()._secure(number)

    def _recalls(self, fits: Callable[[Nodes], bool], number: int) -> bool:
        """Only where it has shown the change; else it may have been at another part."""
        return not any(map(fits, self.states[self._safe : number]))

    def saw(self, mount: int, floor: int, fits: Callable[[Nodes], bool], *what: object) -> None:
        if not self.shown(mount, floor, fits):  # the story takes longer to tell than this to find out
            require(False, "a tree is as it was made", *what, self.story(floor))

    def saw_name(self, mount: int, floor: int, parent: int, name: bytes, seen: Optional[Look], where: str) -> None:
        """A name and what it means are looked at one after the other."""
        tag = None if seen is None else seen[0]
        self.saw(mount, floor, lambda nodes: child(nodes, parent, name) == tag, where, parent, name, seen)
        if seen is not None:
            self.saw_attr(mount, floor, seen, where)

    def saw_attr(self, mount: int, floor: int, seen: Look, where: str) -> None:
        """Of what has lost its last name nothing is known here."""
        tag = seen[0]
        gone = any(tag not in nodes for nodes in self.since(floor)[-1:])
        if seen[3] or not gone:
            self.saw(mount, floor, lambda nodes: tag in nodes and look(nodes, tag) == seen, where, seen)
