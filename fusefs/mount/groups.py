"""The groups and users that a thread acts for."""

from __future__ import annotations

from pathlib import Path

from node.host.disk import PASSING
from node.host.identity import status_fields
from node.wire.errors import Code, FsError

OVERRIDING = 1 << 0 | 1 << 3 | 1 << 4  # CAP_CHOWN, CAP_FOWNER and CAP_FSETID
ACCESSING = 1 << 1 | 1 << 2  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH


def check_unseen(thread: int, error: OSError) -> None:
    """A look at a thread has failed. OVERLOADED where that says nothing of it, as for a lack of descriptors."""
    if error.errno in PASSING:
        raise FsError(Code.OVERLOADED, f"thread {thread} cannot be looked at: {error.strerror}") from error


def is_member(thread: int, gid: int, *, unknown: bool = True) -> bool:
    """Whether a thread is of this group. ``unknown`` is said of one that is not known, or has ended. OVERLOADED."""
    try:
        found = status_fields(thread)
    except OSError as error:
        check_unseen(thread, error)
        return unknown
    return str(gid) in found["Groups"].split() or str(gid) == found["Gid"].split()[-1]  # the last is for files


def keeps_setgid(thread: int, gid: int) -> bool:
    """``is_member`` for who writes. It does not fail, for the file may be changed already: the bit goes then."""
    try:
        return is_member(thread, gid)
    except FsError:
        return False


def may_override(thread: int, owner: int, group: int | None = None, capabilities: int = OVERRIDING) -> bool:
    """Whether the kernel may have had a reason to let a thread do more to a file of ``owner`` than the user may
    as whom it asks: one of the ``capabilities``, or a user namespace that has the owner, and the ``group`` where that
    counts. So it is too where the thread is not known. OVERLOADED.

    Below an overlayfs it asks as who has mounted that, and may be the owner itself. Being somebody else is no reason:
    any user can mount one for the further users of his namespace."""
    try:
        found = status_fields(thread)
        its, ours = (Path(f"/proc/{who}/uid_map").read_text() for who in (thread, "self"))
        groups = Path(f"/proc/{thread}/gid_map").read_text()
    except OSError as error:
        check_unseen(thread, error)
        return True
    if group is None and found["Uid"].split()[-1] == str(owner):
        return True
    if its == ours:
        return bool(int(found["CapEff"], 16) & capabilities)
    return _maps(its, owner) and (group is None or _maps(groups, group))


def _maps(table: str, number: int) -> bool:
    return any(0 <= number - int(first) < int(count) for _, first, count in map(str.split, table.splitlines()))
