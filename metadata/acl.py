"""POSIX access control lists as Linux passes them in extended attributes, and how they go with a mode. Pure.

A value is a version (2) and entries of (tag, permissions, id), little-endian, in a fixed order: owner, named users,
group, named groups, mask, others. The mode's three groups of bits are those of the owner, of the mask (of the group
where there is no mask) and of others, and both always say the same. A list of only owner, group and others is a mode.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Sequence
from struct import Struct, error
from typing import NamedTuple

from node.wire.errors import Code, FsError

ACCESS = b"system.posix_acl_access"
DEFAULT = b"system.posix_acl_default"

HAS_ACCESS = 1  # in Inode.acl and Attr.flags
HAS_DEFAULT = 2
FLAGS = {ACCESS: HAS_ACCESS, DEFAULT: HAS_DEFAULT}

USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER = 0x01, 0x02, 0x04, 0x08, 0x10, 0x20
_ORDER = (USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER)
_VERSION = 2
_HEADER = Struct("<I")
_ENTRY = Struct("<HHI")
_NO_ID = (1 << 32) - 1


class Entry(NamedTuple):
    tag: int
    perm: int
    id: int


def decode(value: bytes) -> tuple[Entry, ...]:
    """Read a value; empty where it names nobody. INVALID for what no kernel would make."""
    if not value:
        return ()
    try:
        (version,) = _HEADER.unpack_from(value)
        entries = tuple(Entry(*entry) for entry in _ENTRY.iter_unpack(value[_HEADER.size :]))
    except error:
        raise FsError(Code.INVALID, f"an access control list of {len(value)} bytes") from None
    if version != _VERSION:
        raise FsError(Code.INVALID, f"an access control list of version {version}")
    if entries:
        _check(entries)
    return entries


def _check(entries: Sequence[Entry]) -> None:
    tags = [entry.tag for entry in entries]
    if any(tag not in _ORDER for tag in tags) or any(entry.perm > 7 for entry in entries):
        raise FsError(Code.INVALID, "an access control list with unknown tags or permissions")
    if tags != sorted(tags, key=_ORDER.index) or any(tags.count(tag) != 1 for tag in (USER_OBJ, GROUP_OBJ, OTHER)):
        raise FsError(Code.INVALID, "an access control list that is out of order or lacks somebody")
    named = {tag for tag in tags if tag in (USER, GROUP)}
    if tags.count(MASK) > 1 or (named and MASK not in tags):
        raise FsError(Code.INVALID, "an access control list without its mask")
    if any(entry.id == _NO_ID for entry in entries if entry.tag in (USER, GROUP)):
        raise FsError(Code.INVALID, "an access control list that names nobody")


def encode(entries: Sequence[Entry]) -> bytes:
    return _HEADER.pack(_VERSION) + b"".join([_ENTRY.pack(*entry) for entry in entries])


def is_mode(entries: Sequence[Entry]) -> bool:
    """Whether a mode says it all."""
    return len(entries) == 3


def bits_of(entries: Sequence[Entry]) -> int:
    """The nine bits of the mode that goes with a list."""
    by_tag = {entry.tag: entry.perm for entry in entries}
    return by_tag[USER_OBJ] << 6 | by_tag.get(MASK, by_tag[GROUP_OBJ]) << 3 | by_tag[OTHER]


def permits(entries: Sequence[Entry], group: int, wanted: int, uid: int, member: Callable[[int], bool]) -> bool:
    """Whether a list gives all bits that are ``wanted`` to a user who is not the owner, by the algorithm of acl(5).
    ``group``: that of the inode. ``member``: whether he is of a group."""
    by_tag = {entry.tag: entry.perm for entry in entries}
    matching = [entry for entry in entries if entry.tag == USER and entry.id == uid] or [
        entry
        for entry in entries
        if entry.tag in (GROUP_OBJ, GROUP) and member(entry.id if entry.tag == GROUP else group)
    ]
    perms = [entry.perm & by_tag.get(MASK, 7) for entry in matching] or [by_tag[OTHER]]
    return any(perm & wanted == wanted for perm in perms)


def _perms_of(mode: int, entries: Sequence[Entry]) -> dict[int, int]:
    """The three groups of bits of a mode, by the tags that they stand for in this list."""
    group = MASK if any(entry.tag == MASK for entry in entries) else GROUP_OBJ
    return {USER_OBJ: mode >> 6 & 7, group: mode >> 3 & 7, OTHER: mode & 7}


def with_bits(entries: Sequence[Entry], mode: int) -> tuple[Entry, ...]:
    """The list after chmod(2)."""
    wanted = _perms_of(mode, entries)
    return tuple(entry._replace(perm=wanted.get(entry.tag, entry.perm)) for entry in entries)


def inherited(default: Sequence[Entry], mode: int) -> tuple[Entry, ...]:
    """The access list of what is made with ``mode`` where ``default`` is handed down: nobody gets more than either."""
    most = _perms_of(mode, default)
    return tuple(entry._replace(perm=entry.perm & most.get(entry.tag, 7)) for entry in default)


# --- what operations make of them: the same at the service and in a mount that changes things by itself ----------


def after_chmod(value: bytes, mode: int) -> bytes:
    """The value of an access list when its inode is given this mode."""
    return encode(with_bits(decode(value), mode))


def after_set(name: bytes, value: bytes, mode: int, *, drop_setgid: bool) -> tuple[int, bool]:
    """The mode of an inode that is given a list, and whether the list is kept: not where it is empty, nor an access
    list where the mode says it all. Raises INVALID, ACCESS, NOT_SUPPORTED."""
    entries = decode(value)
    if name == DEFAULT:
        if not stat.S_ISDIR(mode):
            raise FsError(Code.ACCESS, "what is no directory hands down nothing")
        return mode, bool(entries)
    if stat.S_ISLNK(mode):
        raise FsError(Code.NOT_SUPPORTED, "an access control list of a symlink")
    if drop_setgid:
        mode &= ~stat.S_ISGID
    return (mode & ~0o777 | bits_of(entries), not is_mode(entries)) if entries else (mode, False)


def handed_down(default: bytes, mode: int) -> tuple[int, dict[bytes, bytes]]:
    """The mode and the lists of what is made with ``mode`` in a directory with this default list. Not for symlinks."""
    access = inherited(decode(default), mode)
    lists = {} if is_mode(access) else {ACCESS: encode(access)}
    if stat.S_ISDIR(mode):
        lists[DEFAULT] = default
    return mode & ~0o777 | bits_of(access), lists


def check_owned(ino: int, uid: int, owner: int | None) -> None:
    """PERMISSION where a change relies on an ``owner``, and the inode is of another ``uid``."""
    if owner is not None and owner != uid:
        raise FsError(Code.PERMISSION, f"inode {ino} belongs to another user")
