"""What a mutation is going to change, told before it is in the log. Pure; nothing that is shown depends on it.

Others' leases on that are recalled while the entry is written and replicated, instead of afterwards: one round trip
less for who changes what another mount has looked at. Applying it recalls whatever is leased by then, as always; so
a mount that polls is recalled twice.

A mutation that is foreseen and then fails, or was executed before, has recalled for nothing, and waits like one that
succeeds for a mount that stands still. That has to be rare. So there is no forecast for what is tried in order to see
whether it works: to make a name that is there, to take one that is gone, to remove or replace a directory, and commits
and extended attributes under a condition.
"""

from __future__ import annotations

import stat
from collections.abc import Callable

from metadata import api

Entry = Callable[[int, bytes], tuple[int, int]]  # what a name in a directory means: inode and S_IFMT; 0, 0: nothing


def forecast(op: api.Op, entry: Entry) -> tuple[int, ...]:
    """The inodes that an operation changes, unless something unusual is in its way; empty where it may well fail."""
    if isinstance(op, (api.SetAttr, api.PunchHole)):
        return (op.ino,)
    if (isinstance(op, api.Commit) and not op.base_version) or (isinstance(op, api.SetXattr) and not op.flags):
        return (op.ino,)
    if isinstance(op, api.Rename):
        return _of_rename(op, entry)
    if not isinstance(op, (api.Make, api.Link, api.Remove)):
        return ()
    ino, kind = entry(op.parent, op.name)
    if isinstance(op, api.Remove):
        return (op.parent, ino) if ino and kind != stat.S_IFDIR else ()
    if ino:
        return ()
    return (op.parent, op.ino) if isinstance(op, api.Link) else (op.parent,)


def _of_rename(op: api.Rename, entry: Entry) -> tuple[int, ...]:
    (moved, kind), (other, other_kind) = entry(op.parent, op.name), entry(op.new_parent, op.new_name)
    if op.flags & api.RENAME_EXCHANGE:
        works = bool(other)
    else:
        works = not (other and (op.flags & api.RENAME_NOREPLACE or stat.S_IFDIR in (kind, other_kind)))
    if not works or moved in (0, other):
        return ()
    return tuple(dict.fromkeys([op.parent, op.new_parent, moved, other or moved]))
