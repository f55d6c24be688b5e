"""What is done before LMDB opens a file: does the disk read it, do its pages fit, is there room for its lock?

LMDB maps its file: a page that is gone ends the process by SIGBUS, without a word. The length alone does not tell,
because LMDB never writes pages that one transaction allocates and frees again. But it lists every free page, so a short
file is whole exactly where all pages behind its end are in that list.

LMDB also believes what a page says of itself, and that list: after one flipped bit it writes over a page that is in
use, or leaves one unwritten. Rows are gone then, or old again, with good checksums.

Knows the format of LMDB 0.9 on this machine.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
from collections.abc import Iterator, Sequence
from mmap import PAGESIZE, mmap
from pathlib import Path
from typing import NamedTuple

from node.host.exitcodes import UsageError
from node.wire.limits import MIB, SEALED_BYTES_MAX

_HEADER = struct.Struct("=QHHHH")  # number, pad, flags, lower, upper; in an overflow page the last two are its length
_TREE = struct.Struct("=IHHQQQQQ")  # page size (in the first tree), flags, depth, pages of three kinds, entries, root
_META = struct.Struct("=IIQQ")  # magic, version, address, size of the map; then two trees, last page, transaction
_ENDING = struct.Struct("=QQ")
_NODE = struct.Struct("=IHH")  # length of the data, flags, length of the key
_NUMBER = struct.Struct("=Q")
_MAGIC, _VERSION = 0xBEEFC0DE, 1
_OVERFLOW_PAGES = struct.Struct("=12xI")
_BRANCH, _LEAF, _OVERFLOW = 0x01, 0x02, 0x04
_LARGE, _NAMED = 0x01, 0x02  # a node's data are in pages of their own; are another tree
_KINDS, _BY_NUMBER = 0x7F, 0x08  # the flags of a tree that say how its rows are kept; those of the free pages
_NONE = (1 << 64) - 1
_METAS_BYTES_MIN = 2 * 4096  # it begins with two pages of this size, or larger ones


class _Meta(NamedTuple):
    transaction: int
    version: int
    page_bytes: int
    kinds: tuple[int, int]  # of the tree of free pages, of the main one
    free_root: int
    root: int
    last_page: int


class _Unfit(Exception):
    """A page that is needed is not there, or is not as LMDB writes them."""


def check_machine() -> None:
    """Raise UsageError where a process has too few addresses for our maps, and LMDB another format."""
    if sys.maxsize < 1 << 32:
        raise UsageError("a server needs a system of 64 bits, and this Python has 32")


def allocate_lock(path: Path) -> None:
    """Give a lock file its first page, before it is opened. LMDB writes that through a map: on a full disk it is killed
    by SIGBUS, where this raises OSError. So it does, with a reason that can be understood, where the file cannot be
    mapped."""
    with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "rb") as file:
        status = os.fstat(file.fileno())
        if not (status.st_blocks and status.st_size):
            os.posix_fallocate(file.fileno(), 0, PAGESIZE)
        try:
            mmap(file.fileno(), 1).close()
        except OSError as error:
            if error.errno != errno.ENODEV:
                raise
            raise OSError(error.errno, "its filesystem has no shared mmap(2), which a server needs", path) from None


def read_through(*paths: Path) -> None:
    """Raise OSError where the disk does not read all of these, as far as they exist and have up to SEALED_BYTES_MAX."""
    for path in paths:
        if path.exists() and path.stat().st_size <= SEALED_BYTES_MAX:
            with open(path, "rb") as file:
                while file.read(MIB):
                    pass


def is_cut_off(path: Path) -> bool:
    """Return whether pages are missing that the newest transaction needs. What is no LMDB file is not cut off: LMDB
    says so when it is opened. Costs nothing for a file of full length."""
    with open(path, "rb") as file:
        length = os.fstat(file.fileno()).st_size
        if length < _METAS_BYTES_MIN:
            return True  # LMDB would begin a new one
        meta = max((meta for meta in _metas(file.fileno()) if meta.version == _VERSION), default=None)
        if meta is None or length >= (meta.last_page + 1) * meta.page_bytes:
            return False
        missing = range(length // meta.page_bytes, meta.last_page + 1)  # of any length, where that number is damaged
        try:
            free = {page for pages in _Walk(file.fileno(), meta).free() for page in pages if page in missing}
        except (_Unfit, struct.error):  # the latter: a row of the list lies beyond its page
            return True
        return len(free) < missing.stop - missing.start


def is_deranged(path: Path) -> bool:
    """Return whether the two meta pages contradict each other; or, in a file of up to SEALED_BYTES_MAX, a page is not
    what or where it should be, or has two uses. Rows are not looked at. What is no LMDB file is for LMDB to refuse."""
    with open(path, "rb") as file:
        metas = _metas(file.fileno())
        if all(meta.version != _VERSION for meta in metas):
            return False
        if not _are_a_pair(metas):
            return True
        if os.fstat(file.fileno()).st_size > SEALED_BYTES_MAX:
            return False
        walk = _Walk(file.fileno(), max(metas))
        try:
            walk.tree(max(metas).root)
            for pages in walk.free():
                walk.count(pages)
        except (_Unfit, struct.error):
            return True
        return False


def _metas(descriptor: int) -> list[_Meta]:
    """Return what the two meta pages say, as far as they are such."""
    found: list[_Meta] = []
    at, trees = 0, _HEADER.size + _META.size
    for _ in range(2):
        data = os.pread(descriptor, 4096, at)
        if len(data) < trees + 2 * _TREE.size + _ENDING.size:
            break
        magic, version, _, _ = _META.unpack_from(data, _HEADER.size)
        if magic != _MAGIC:
            break
        page_bytes, free_flags, *_, free_root = _TREE.unpack_from(data, trees)
        _, flags, *_, root = _TREE.unpack_from(data, trees + _TREE.size)
        last_page, transaction = _ENDING.unpack_from(data, trees + 2 * _TREE.size)
        kinds = free_flags & _KINDS, flags & _KINDS
        found.append(_Meta(transaction, version, page_bytes, kinds, free_root, root, last_page))
        at = page_bytes
    return found


def _are_a_pair(metas: list[_Meta]) -> bool:
    """Commits write them in turn, the even ones the first. With another number LMDB would go back by a commit."""
    if len(metas) != 2 or not metas[0].page_bytes:  # the latter: the first was read twice
        return False
    even, odd = (meta.transaction for meta in metas)
    in_turn = even % 2 == 0 and abs(even - odd) == 1 or even == odd == 0
    expected = _VERSION, metas[0].page_bytes, (_BY_NUMBER, 0)
    return in_turn and all((meta.version, meta.page_bytes, meta.kinds) == expected for meta in metas)


class _Walk:
    """Through the pages of one commit, each of them once. Raises _Unfit, or struct.error for what lies beyond one."""

    def __init__(self, descriptor: int, meta: _Meta) -> None:
        self._descriptor = descriptor
        self._meta = meta
        self._length = os.fstat(descriptor).st_size
        self._met = {0, 1}

    def count(self, pages: Sequence[int]) -> None:
        """These have a use, and no other."""
        for number in pages:
            if number in self._met or number > self._meta.last_page:
                raise _Unfit
            self._met.add(number)

    def tree(self, root: int) -> None:
        """Count all pages of a tree of rows, and of those that it names."""
        for page, places in self._leaves(root):
            for at in [at for at in places if page[at + 4] or page[at + 5]]:  # few have flags, and there are millions
                size, kind, start = _node(page, at)
                if kind == _LARGE:
                    self._overflow(_NUMBER.unpack_from(page, start)[0], size)
                    continue
                _, flags, *_, named = _TREE.unpack_from(page, start)
                if kind != _NAMED or flags & _KINDS:
                    raise _Unfit
                self.tree(named)

    def free(self) -> Iterator[tuple[int, ...]]:
        """Yield the rows of the list of free pages."""
        for page, places in self._leaves(self._meta.free_root):
            for at in places:
                data, (size, kind, start) = page, _node(page, at)
                if kind == _LARGE:
                    data = self._read(self._overflow(_NUMBER.unpack_from(page, start)[0], size), _HEADER.size + size)
                    start = _HEADER.size
                count = _NUMBER.unpack_from(data, start)[0]
                if kind & ~_LARGE or not (count + 1) * _NUMBER.size <= size <= len(data) - start:
                    raise _Unfit
                yield struct.unpack_from(f"={count}Q", data, start + _NUMBER.size)

    def _leaves(self, root: int) -> Iterator[tuple[bytes, Sequence[int]]]:
        """Yield each with the places of its rows."""
        waiting = [] if root == _NONE else [root]
        while waiting:
            number = waiting.pop()
            self.count([number])
            page = self._read(number, self._meta.page_bytes)
            named, _, flags, lower, upper = _HEADER.unpack_from(page)
            if named != number or flags not in (_BRANCH, _LEAF) or not _HEADER.size < lower <= upper or lower % 2:
                raise _Unfit
            places = struct.unpack_from(f"={(lower - _HEADER.size) // 2}H", page, _HEADER.size)
            if min(places) != upper or max(places) > len(page) - _NODE.size:
                raise _Unfit
            if flags == _LEAF:
                yield page, places
            else:
                waiting += [low | high << 32 for low, high, _ in (_node(page, at) for at in places)]

    def _overflow(self, number: int, size: int) -> int:
        """Count the pages of a large row; return the first."""
        header = self._read(number, _HEADER.size)
        named, _, flags, _, _ = _HEADER.unpack(header)
        (pages,) = _OVERFLOW_PAGES.unpack(header)
        room = pages * self._meta.page_bytes
        if (named, flags) != (number, _OVERFLOW) or not _HEADER.size + size <= room <= self._length:
            raise _Unfit
        self.count(range(number, number + pages))
        return number

    def _read(self, number: int, size: int) -> bytes:
        at = number * self._meta.page_bytes
        if at + size > self._length:
            raise _Unfit
        return os.pread(self._descriptor, size, at)


def _node(page: bytes, at: int) -> tuple[int, int, int]:
    """Return the length of a row's data, its flags, and where the data begin. In a branch the first two are a page."""
    size, kind, key_bytes = _NODE.unpack_from(page, at)
    return size, kind, at + _NODE.size + key_bytes
