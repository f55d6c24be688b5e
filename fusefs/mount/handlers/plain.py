"""Answers that need no handler: the extension asks here first (``_plain.h``).

The kernel believes nothing for longer than a lease, so who comes back to a tree after ten seconds has it ask for every
name again. An inode is *plain* where none of the races that handlers deal with can be met: a lease says how it is,
nobody here writes to it, and the kernel has either never heard of it or has heard just that. Nothing here waits, or
depends on what is open for reading only. Each answer, and what it leaves behind, is what the handler's would be.
"""

from __future__ import annotations

import stat

from fusefs.mount.handlers.base import Handlers
from fusefs.mount.xattrs import ACLS, may_exist
from metadata.api import Attr
from node.wire.limits import NAME_BYTES_MAX


class PlainAnswers(Handlers):
    """None, or False: the handler has to answer."""

    def plain_lookup(self, parent: int, name: bytes, thread: int) -> tuple[Attr | None, float, float] | None:
        """What a name means, None: nothing; and for how long the kernel may believe attributes and name."""
        cache, kernel = self.cache, self.kernel
        if cache is None or self.reopening or self.sources.repeats(thread) or len(name) > NAME_BYTES_MAX:
            return None
        leased_s, attr = self.volume.leased.entry(parent, name)
        if not leased_s or (attr is not None and (not kernel.plain(attr) or self.mappable.written(attr.ino))):
            return None
        if attr is not None and self.moves is not None and self.moves.strayed(thread, parent, attr.ino):
            return None
        place = parent, name
        if attr is not None and kernel.knows(attr.ino) and self.sources.in_hand(thread, place, attr, self._voids()):
            return None
        if not self.complaints.queues.lets_in(parent):
            return None
        row, names = self.profile.operations["lookup"], cache.names
        row.add_quick(1)
        names.proven(thread)
        self.volume.found(parent, name, attr)
        self.whereabouts.told(parent, name, attr)
        if attr is None:
            self.sources.found(thread, place, 0)
            missing_s = names.missing_s(parent, name)
            row.errors += not missing_s
            return None, 0.0, missing_s
        attr_s, name_s = cache.plain_entry_s(parent, name, attr, thread, leased_s)
        self.sources.found(thread, place, attr.ino, kept=name_s > 0)
        if self.statahead is not None:
            self.statahead.looked_up(parent, name_s)
        return attr, attr_s, name_s

    def plain_stat(self, ino: int, thread: int) -> tuple[Attr, float] | None:
        """Attributes, and for how long they may be believed. Not for a reader who asks for the size."""
        cache = self.cache
        if cache is None or (self.moves is not None and self.moves.expects(thread, ino)):
            return None
        attr = self.volume.leased.resting(ino)
        if attr is None or self.mappable.written(ino) or not self.kernel.plain(attr):
            return None
        sizes = self.kernel.sizes(ino)
        if sizes.least < attr.size and stat.S_ISREG(attr.mode):  # a notification may have to give the size
            return None
        self.profile.operations["getattr"].add_quick(1)
        cache.names.proven(thread)
        self.sources.walks(thread)
        self.kernel.told(attr)
        attr_s = cache.attr_s(attr, thread)
        sizes.lags = not attr_s and not cache.knows_end(attr)
        return attr, attr_s

    def plain_xattr(self, ino: int, name: bytes | None, thread: int) -> bool:
        """Whether it is certain that an inode has no extended attributes; one is asked for, or the list (None)."""
        if name is not None and not may_exist(name):
            return False
        if self.cache is None or self.incapable is None or not self.incapable.look(ino):
            return False
        row = self.profile.operations["listxattr" if name is None else "getxattr"]
        row.add_quick(1)
        row.errors += name is not None
        self.cache.names.proven(thread)
        if name in ACLS:
            self.kernel.acl_told(ino, found=False)
        return True
