"""The groups that a thread acts for."""

from __future__ import annotations

from node.host.identity import status_fields


def is_member(thread: int, gid: int, *, unknown: bool = True) -> bool:
    """Whether a thread is of this group. ``unknown`` is said of one that is not known, or has ended."""
    try:
        found = status_fields(thread)
    except OSError:
        return unknown
    return str(gid) in found["Groups"].split() or str(gid) == found["Gid"].split()[-1]  # the last is for files
