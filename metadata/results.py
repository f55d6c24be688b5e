"""What operations and their results say: which inodes they are about. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from metadata.operations import (
    AllocateInos, Attr, AttrResult, CloneRange, Committed, Failed, Link, Made, Make, Op, Release, Remove, Removed,
    Rename, Renamed, Result,
)
from node.wire.errors import Code


def named(op: Op) -> tuple[int, ...]:
    """The inodes that an operation names as what it changes."""
    if isinstance(op, (Make, Link)):
        return (op.ino, op.parent) if op.ino else (op.parent,)
    if isinstance(op, Remove):
        return (op.parent,)
    if isinstance(op, Rename):
        return op.parent, op.new_parent
    if isinstance(op, CloneRange):
        return (op.target,)
    if isinstance(op, Release):
        return op.inos
    return () if isinstance(op, AllocateInos) else (op.ino,)


def changed(op: Op, result: Result) -> tuple[int, ...]:
    """The inodes that an operation has changed, or would have where it failed."""
    if type(result) is Removed or (type(result) is Renamed and not result.replaced):
        return *named(op), result.ino
    return (*named(op), result.ino, result.replaced) if type(result) is Renamed else named(op)


def told(result: Result) -> tuple[Attr, ...]:
    """The attributes that a result carries."""
    if type(result) is Made:
        return (result.attr,) if result.parent is None else (result.attr, result.parent)
    if type(result) is AttrResult or type(result) is Committed:
        return (result.attr,)
    return (result.parent,) if type(result) is Removed and result.parent is not None else ()


def no_inode(results: Iterable[Result]) -> bool:
    """Whether a query was about a number that is no inode's. Such an answer gets no lease: another session may have
    made that inode and not brought it, and open_by_handle_at(2) asks for any number."""
    return any(type(result) is Failed and result.code == Code.STALE for result in results)


def gone(results: Iterable[Result]) -> set[int]:
    """The inodes that have lost their last name by a Submit, and that its session does not hold."""
    found = set()
    for result in results:
        if type(result) is Removed and not result.nlink and not result.held:
            found.add(result.ino)
        elif type(result) is Renamed and result.replaced and not result.replaced_nlink and not result.held:
            found.add(result.replaced)
    return found


def shown(results: Iterable[Result]) -> list[int]:
    """The inodes whose attributes are in the results of a Submit."""
    return [attr.ino for result in results for attr in told(result)]
