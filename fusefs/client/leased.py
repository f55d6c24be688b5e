"""What is certain under leases, and for how long: all that the kernel may be told to believe."""

from __future__ import annotations

from collections.abc import Callable
from typing import Optional

from fusefs.client.facts import ABSENT
from fusefs.client.files import Files
from fusefs.client.session import Session
from metadata.api import Attr, Settled


class Leased:
    """Of one volume. Nothing here waits or asks, and each answer is valid until the next await."""

    def __init__(self, session: Session, files: Files) -> None:
        self._session = session
        self._files = files

    def directory(self, ino: int) -> tuple[Optional[Attr], Optional[dict[bytes, int]]]:
        """Attributes of a directory, where a lease says that they are true; and all its names, as they are as long as
        ``Volume.on_changed`` and recalls tell nothing. None: that is not known."""
        return self._session.leases.directory(ino, self._session.now_s())

    def attr_left_s(self, attr: Attr) -> float:
        """How long attributes that were just returned stay true; 0: ask each time."""
        file = self._files.get(attr.ino)
        if file is not None and not file.idle_data:
            return 0.0
        return self._session.leases.attr_left_s(attr.ino, attr.version, self._session.now_s())

    def name_left_s(self, parent: int, name: bytes, ino: int) -> float:
        """How long a name means this inode; 0 as ``ino``: nothing."""
        return self._session.leases.name_left_s(parent, name, ino, self._session.now_s())

    def listing(self, ino: int) -> tuple[float, Callable[[bytes, Attr], bool]]:
        """For how long the entries of a directory may be cached, and a test of which (name, attributes) may."""
        left_s, known = self._session.leases.entries(ino, self._session.now_s())
        rests = self._files.rests
        return left_s, lambda name, attr: known(name, attr) and rests(attr)

    def size(self, ino: int) -> Optional[int]:
        """How long a file is but for what was written here last; None where no lease tells."""
        attr = self._session.leases.attr(ino, self._session.now_s())
        return None if attr is None else attr.size

    def resting(self, ino: int) -> Optional[Attr]:
        """What ``Volume.getattr`` returns, where a lease says so and nothing is to be written back; else None."""
        attr = self._session.leases.attr(ino, self._session.now_s())
        return attr if attr is not None and self._files.rests(attr) else None

    def entry(self, parent: int, name: bytes) -> tuple[float, Optional[Attr]]:
        """How long a name means such an inode, or nothing (None); 0: ``Volume.lookup`` has to tell."""
        leases, now_s = self._session.leases, self._session.now_s()
        ino = leases.name(parent, name, now_s)
        attr = leases.attr(ino, now_s) if ino else None
        known = ino == ABSENT if attr is None else self._files.rests(attr)
        return (leases.until_s - now_s, attr) if known else (0.0, None)

    def lacks_s(self, ino: int, name: bytes = b"") -> float:
        """For how long it is certain that an inode lacks an extended attribute (all of them); 0: it is not."""
        leases, now_s = self._session.leases, self._session.now_s()
        lacks = leases.xattr(ino, name, now_s) == (None,) if name else leases.xattrs(ino, now_s) == []
        return leases.left_s(now_s) if lacks else 0.0

    def alone(self, ino: int) -> bool:
        """Whether nobody else sees this inode before this mount was asked back."""
        return self._session.leases.alone(ino, self._session.now_s())

    def busy(self, ino: int) -> bool:
        """Whether this inode has been changed here again and again under its exclusive lease. Only for speed."""
        record = self._session.leases.facts.peek(ino)
        return record is not None and record.busy

    def owned_since(self, attr: Attr) -> int:
        """``alone_since`` of the inode, if these attributes are still the cached ones; else 0."""
        record = self._session.leases.facts.peek(attr.ino)
        if record is None or record.attr is None or record.attr.version != attr.version:
            return 0
        return self.alone_since(attr.ino)

    def alone_since(self, ino: int) -> int:
        """A number that stays the same while an inode stays leased exclusively; 0: it is not."""
        record = self._session.leases.facts.peek(ino) if self.alone(ino) else None
        return 0 if record is None else record.owned_at or -1  # it was made here

    def name_known(self, parent: int, name: bytes) -> bool:
        """Whether it is known under a lease what a name means, or that it means nothing."""
        return self._session.leases.name(parent, name, self._session.now_s()) is not None

    def last_commit(self, ino: int) -> Optional[Settled]:
        """Of the write to this file that has just returned, where others have it recalled until it is ``shown``."""
        return self._session.last_commit(ino)

    def shown(self, commit: Settled) -> None:
        """The kernel has taken the answer to that write. That will do where nobody else here has the file open."""
        file = self._files.get(commit.ino)
        if file is not None and file.handles == 1:
            self._session.settle(commit)
