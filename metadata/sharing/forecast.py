"""What a mutation is going to change, told before it is in the log. Pure; only speed depends on it.

Others' leases on that are recalled while the entry is written and replicated, instead of afterwards: one round trip
less for who changes what another mount has looked at. Applying it recalls whatever is leased by then, as always.

A mutation that fails is to recall nothing, or it would wait for a mount that stands still. So there is no forecast
for what programs try in order to see whether it works: to make a name that is there, to take one that is gone, to
remove a directory, and conditions on extended attributes.
"""

from __future__ import annotations

from collections.abc import Callable

from metadata import api

Child = Callable[[int, bytes], int]  # what a name in a directory means; 0: nothing


def forecast(op: api.Op, child: Child) -> tuple[int, ...]:
    """The inodes that an operation changes, unless something unusual is in its way; empty where it may well fail."""
    if isinstance(op, (api.Commit, api.SetAttr, api.PunchHole)) or (isinstance(op, api.SetXattr) and not op.flags):
        return (op.ino,)
    if isinstance(op, api.Make) and not child(op.parent, op.name):
        return (op.parent,)
    if isinstance(op, api.Link) and not child(op.parent, op.name):
        return op.parent, op.ino
    if isinstance(op, api.Remove) and not op.directory and (removed := child(op.parent, op.name)):
        return op.parent, removed
    return _of_rename(op, child) if isinstance(op, api.Rename) else ()


def _of_rename(op: api.Rename, child: Child) -> tuple[int, ...]:
    moved, other = child(op.parent, op.name), child(op.new_parent, op.new_name)
    refused = api.RENAME_NOREPLACE if other else api.RENAME_EXCHANGE
    if moved in (0, other) or op.flags & refused:
        return ()
    return tuple(dict.fromkeys([op.parent, op.new_parent, moved, other or moved]))
