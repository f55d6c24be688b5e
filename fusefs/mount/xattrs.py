"""Extended attributes that files can have."""

from __future__ import annotations

from metadata import acl
from node.wire.errors import Code, FsError

TRUSTED = b"trusted."  # which the kernel lets only root read
ACLS = (acl.ACCESS, acl.DEFAULT)
_SPACES = (b"user.", TRUSTED, b"security.")


def may_exist(name: bytes) -> bool:
    """Whether a local filesystem takes this name."""
    return name in ACLS or (name.startswith(_SPACES) and name not in _SPACES)


def check_xattr(name: bytes) -> None:
    """Refuse any other."""
    if name in _SPACES:
        raise FsError(Code.INVALID, f"the attribute name {name.decode()}")
    if not may_exist(name):
        raise FsError(Code.NOT_SUPPORTED, name.decode(errors="replace"))
