"""Who may read, write or run a file, decided once more where the kernel may have gone by what it knew before.

It asks for attributes before it decides, but takes no notice of the answer where the file was written or recalled
meanwhile, and decides all the same.
"""

from __future__ import annotations

import os
import stat
from functools import partial
from typing import TYPE_CHECKING

import pyfuse3

from fusefs.mount.attributes import permitted
from fusefs.mount.groups import ACCESSING, is_member, may_override
from metadata import acl
from metadata.api import ATTR_ACCESS_ACL, Attr
from node.wire.errors import Code, FsError

if TYPE_CHECKING:
    from fusefs.client.volume import Volume

TO_EXECUTE = 0x20  # among the flags of what execve(2) opens: the kernel's FMODE_EXEC


def wanted_by(flags: int) -> int:
    """What it takes to open a file with these flags: R_OK, W_OK and X_OK."""
    if flags & TO_EXECUTE:
        return os.X_OK
    access = flags & os.O_ACCMODE
    return (0 if access == os.O_WRONLY else os.R_OK) | (os.W_OK if access or flags & os.O_TRUNC else 0)


async def check_access(volume: Volume, ino: int, wanted: int, ctx: pyfuse3.RequestContext) -> None:
    """Raise ACCESS where it is certain that who asks may not do that with a file as it is now."""
    if not ctx.uid:
        return
    attr, member = await volume.getattr(ino), partial(in_group, ctx)
    if ctx.uid == attr.uid:
        allowed = permitted(attr, wanted, ctx.uid, set())
    elif entries := await _list_of(volume, attr):
        allowed = acl.permits(entries, attr.gid, wanted, ctx.uid, member)
    else:
        allowed = permitted(attr, wanted, ctx.uid, {attr.gid} if member(attr.gid) else set())
    if not allowed and not may_override(ctx.pid, attr.uid, attr.gid, ACCESSING):
        raise FsError(Code.ACCESS, f"inode {ino} is not for user {ctx.uid} any more")


def in_group(ctx: pyfuse3.RequestContext, gid: int) -> bool:
    """Whether the caller is a member of this group; True where its thread cannot be seen."""
    return gid == ctx.gid or is_member(ctx.pid, gid)


async def _list_of(volume: Volume, attr: Attr) -> tuple[acl.Entry, ...]:
    """The access list that counts: to Linux none does whose mask is empty."""
    if not (attr.flags & ATTR_ACCESS_ACL and attr.mode & stat.S_IRWXG):
        return ()
    try:
        return acl.decode(await volume.getxattr(attr.ino, acl.ACCESS))
    except FsError as error:
        if error.code is not Code.NO_ATTRIBUTE:
            raise
        return ()
