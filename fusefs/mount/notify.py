"""Notifications to the kernel, as writes to /dev/fuse: forget attributes, pages, one name, all names, inodes; or take
pages, or a size.

Forgetting attributes, and forgetting all names, waits for nobody. Forgetting one name waits for the lock of its
directory, and so for whatever request holds it: only from a thread. Forgetting pages, and inodes, waits for pages
likewise, and so does giving pages, of a file that has some.
"""

from __future__ import annotations

import errno
import mmap
import os
import select
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence

import pyfuse3

from fusefs.mount.calls import KernelCalls
from fusefs.mount.crossing import Crossings
from node.host.logging import get_logger
from node.wire.types import Buffer

log = get_logger(__name__)

_HEADER = struct.Struct("<IiQ")  # length, notification, no request
_INVAL_INODE, _INVAL_ENTRY, _STORE, _INC_EPOCH, _PRUNE = 2, 3, 4, 8, 9
_RANGE = struct.Struct("<Qqq")  # inode, where its pages begin that go, and how many bytes of it; 0: all that follow
_STORED = struct.Struct("<QQII")  # inode, where the bytes belong that follow, how many they are
_UNREADABLE = mmap.mmap(-1, 1, flags=mmap.MAP_PRIVATE, prot=0)  # one byte
_PRUNED = struct.Struct("<IIQ")  # how many inodes follow
_ENTRY = struct.Struct("<QII")  # directory, length of the name, flags
_EXPIRE_ONLY = 1  # look it up again, but keep it, its pages and what is mounted on it
EXPIRE_MINOR = 38  # Linux 6.2
_EPOCH = _HEADER.pack(_HEADER.size, _INC_EPOCH, 0)
_GONE = (errno.ENOENT, errno.ENOTDIR)  # nothing there to forget
_ENDED = (errno.ENOTCONN, errno.ENODEV, errno.EPERM, errno.EBADF)  # the mount is going away


class Notifier:
    """The way to the kernel of one mount. ``fd``: of /dev/fuse; None: names and inodes cannot be forgotten. Not
    ``names_too``: names shall not be. ``minor``: the version of protocol 7 that the kernel speaks, where that is known;
    an old one takes away what is mounted on a name when it forgets it, so it is given none to remember.

    ``epochs``: whether it can forget all names at once.
    """

    def __init__(
        self, fd: int | None, *, names_too: bool = True, minor: int = 0, crossings: Crossings | None = None,
        calls: KernelCalls | None = None,
    ) -> None:
        self.crossings = crossings or Crossings()
        self._calls = calls or KernelCalls()
        self._fd = fd
        self.counts = {"attributes": 0, "names": 0, "epochs": 0, "inodes": 0, "pages": 0, "stored": 0, "sizes": 0}
        self.epochs = names_too and self.forget_all_names()
        self.names_too = self.epochs or (names_too and fd is not None and minor >= EXPIRE_MINOR)

    def idle(self) -> bool:
        """Whether the kernel has no request for us."""
        return self._fd is not None and not _events(self._fd)

    def forget_attributes(self, inos: Iterable[int]) -> list[int]:
        """Invalidate the attributes of inodes, without blocking. Return those that the kernel does not know."""
        unknown: list[int] = []
        if not self._calls.begin():
            return unknown
        try:
            for ino in inos:
                try:
                    with self.crossings.invalidating(ino):
                        pyfuse3.invalidate_inode(ino, attr_only=True)
                    self.counts["attributes"] += 1
                except OSError as error:
                    if error.errno == errno.ENOENT:
                        unknown.append(ino)
                    elif self._matters(error):
                        log.warning("invalidating attributes failed", ino=ino, error=str(error))
        finally:
            self._calls.end()
        return unknown

    @property
    def pieces(self) -> bool:
        """Whether pages of a part of a file can be forgotten."""
        return self._fd is not None

    def forget_pages(self, ino: int, start: int = 0, end: int | None = None) -> None:
        """Have pages written back and dropped; ``end`` None: all from ``start`` on. Waits for pages that are locked."""
        if not self._calls.begin():
            return
        try:
            with self.crossings.invalidating(ino, in_thread=True):
                if self._fd is None:
                    pyfuse3.invalidate_inode(ino)
                else:
                    _forget_range(self._fd, ino, start, 0 if end is None else end - start)
            self.counts["pages"] += 1
        except OSError as error:
            if self._matters(error):
                log.warning("dropping pages failed", ino=ino, error=str(error))
        finally:
            self._calls.end()

    def forget_names(self, names: Mapping[int, Iterable[bytes]]) -> None:
        """Have names looked up again. Waits for the locks of their directories."""
        for parent, children in names.items():
            for name in children:
                if not self._calls.begin():
                    return
                try:
                    self._forget_name(parent, name)
                finally:
                    self._calls.end()

    def _forget_name(self, parent: int, name: bytes) -> None:
        assert self._fd is not None
        body = _ENTRY.pack(parent, len(name), _EXPIRE_ONLY) + name + b"\0"
        self.counts["names"] += 1
        try:
            os.write(self._fd, _HEADER.pack(_HEADER.size + len(body), _INVAL_ENTRY, 0) + body)
        except OSError as error:
            if self._matters(error):
                log.warning("invalidating a name failed", parent=parent, error=str(error))

    def forget_all_names(self) -> bool:
        """Make every name of the mount void, at once. False: this kernel cannot."""
        lacking = "the kernel cannot forget all names at once, so it is given them for moments at most"
        return self._ask("epochs", 1, _EPOCH, lacking)

    def store(self, ino: int, data: Buffer) -> bool:
        """Put what a file consists of into its pages; return whether all of it is there. Waits for pages that are being
        read: only where the file has none."""
        if not self._calls.begin():
            return False
        try:
            pyfuse3.notify_store(ino, 0, bytes(data))
        except OSError as error:
            if self._matters(error):
                log.info("the kernel does not take pages", ino=ino, error=str(error))
            return False
        finally:
            self._calls.end()
        self.counts["stored"] += 1
        return True

    def extend(self, ino: int, size_of: Callable[[], int]) -> None:
        """Make a file so long as it is said to be at the last moment, unless it is longer; 0: not at all. Then waits
        for its last page while that is locked, and drops it.

        FUSE has no word for that. But given the last byte of a file the kernel takes the size before it copies the
        byte, and this one it cannot read. A true byte might have to be fetched, and be old by the time it arrives."""
        if self._fd is None or not self._calls.begin():
            return
        try:
            with self.crossings.invalidating(ino, in_thread=True):
                size = size_of()
                if not size:
                    return
                body = _STORED.pack(ino, size - 1, 1, 0)
                try:
                    os.writev(self._fd, (_HEADER.pack(_HEADER.size + len(body) + 1, _STORE, 0) + body, _UNREADABLE))
                except OSError as error:
                    if error.errno != errno.EFAULT:
                        raise
            # The page that was made for the byte would not be read in advance, and so not be asked for twice
            with self.crossings.invalidating(ino, in_thread=True):
                _forget_range(self._fd, ino, size - 1, 1)
            self.counts["sizes"] += 1
        except OSError as error:
            if self._matters(error):
                log.warning("telling a size failed", ino=ino, error=str(error))
        finally:
            self._calls.end()

    def prune(self, inos: Sequence[int]) -> bool:
        """Have inodes forgotten that nobody uses. Waits for pages that are being read. False: this kernel cannot."""
        body = _PRUNED.pack(len(inos), 0, 0) + struct.pack(f"<{len(inos)}Q", *inos)
        message = _HEADER.pack(_HEADER.size + len(body), _PRUNE, 0) + body
        lacking = "the kernel forgets no inodes on demand: memory for them is not bounded"
        return self._ask("inodes", len(inos), message, lacking)

    def _ask(self, counted: str, count: int, message: bytes, lacking: str) -> bool:
        """Send what an older kernel does not know; then ``lacking`` is logged, and this returns False."""
        if self._fd is None or not self._calls.begin():
            return False
        try:
            os.write(self._fd, message)
        except OSError as error:
            log.info(lacking, error=str(error))
            return False
        finally:
            self._calls.end()
        self.counts[counted] += count
        return True

    def _matters(self, error: OSError) -> bool:
        """Not where the connection has just ended, for which newer kernels say EINVAL."""
        return error.errno not in _GONE and error.errno not in _ENDED and not _events(self._fd) & select.POLLERR


def _events(fd: int | None) -> int:
    """What poll(2) says of /dev/fuse."""
    if fd is None:
        return 0
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return sum([events for _, events in poll.poll(0)])


def _forget_range(fd: int, ino: int, start: int, length: int) -> None:
    body = _RANGE.pack(ino, start, length)
    os.write(fd, _HEADER.pack(_HEADER.size + len(body), _INVAL_INODE, 0) + body)


def fuse_descriptor() -> int | None:
    """The descriptor of /dev/fuse that pyfuse3 serves; None where it cannot be told."""
    found = []
    for entry in os.listdir("/proc/self/fd"):
        try:
            if os.readlink(f"/proc/self/fd/{entry}") == "/dev/fuse":
                found.append(int(entry))
        except OSError:
            continue
    return found[0] if len(found) == 1 else None


def connected() -> bool:
    """Whether the kernel is known to have our filesystem still. If not, it may have given its numbers to another."""
    descriptor = fuse_descriptor()
    return descriptor is not None and not _events(descriptor) & ~select.POLLIN
