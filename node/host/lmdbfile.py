"""What is done before LMDB opens a file: has it lost its end, does the disk read it, is there room for its lock?

LMDB maps its file: a page that is gone ends the process by SIGBUS, without a word. The length alone does not tell,
because LMDB never writes pages that one transaction allocates and frees again. But it lists every free page, so a short
file is whole exactly where all pages behind its end are in that list. Knows the format of LMDB 0.9 on this machine.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
from collections.abc import Iterator
from mmap import PAGESIZE, mmap
from pathlib import Path
from typing import NamedTuple

from node.host.exitcodes import UsageError
from node.wire.limits import MIB, SEALED_BYTES_MAX

_HEADER = struct.Struct("=QHHHH")  # number, pad, flags, lower, upper; in an overflow page the last two are its length
_TREE = struct.Struct("=IHHQQQQQ")  # page size (in the first tree), flags, depth, pages of three kinds, entries, root
_META = struct.Struct("=IIQQ")  # magic, version, address, size of the map; then two trees, last page, transaction
_ENDING = struct.Struct("=QQ")
_NODE = struct.Struct("=HHHH")  # length of the data (two halves), flags, length of the key
_NUMBER = struct.Struct("=Q")
_MAGIC, _VERSION = 0xBEEFC0DE, 1
_BRANCH, _LEAF = 0x01, 0x02
_LARGE = 0x01  # a node's data are in pages of their own
_NONE = (1 << 64) - 1
_METAS_BYTES_MIN = 2 * 4096  # it begins with two pages of this size, or larger ones


class _Meta(NamedTuple):
    page_bytes: int
    free_root: int
    last_page: int


class _CutOff(Exception):
    """A page that is needed is not there, or is none."""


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
        meta = _newest(file.fileno())
        if meta is None or length >= (meta.last_page + 1) * meta.page_bytes:
            return False
        there = length // meta.page_bytes
        missing = range(there, meta.last_page + 1)  # of any length, where that number is damaged
        try:
            lists = _free(file.fileno(), meta, meta.free_root, there)
            free = {page for pages in lists for page in pages if page in missing}
        except (_CutOff, struct.error):  # the latter: a row of the list lies beyond its page
            return True
        return len(free) < missing.stop - missing.start


def _newest(descriptor: int) -> _Meta | None:
    """Return what the newer of the two meta pages says."""
    found: list[tuple[int, _Meta]] = []
    at = 0
    for _ in range(2):
        data = os.pread(descriptor, 4096, at)
        trees = _HEADER.size + _META.size
        if len(data) < trees + 2 * _TREE.size + _ENDING.size:
            break
        magic, version, _, _ = _META.unpack_from(data, _HEADER.size)
        if (magic, version & 0xFF) != (_MAGIC, _VERSION):
            break
        page_bytes, *_, free_root = _TREE.unpack_from(data, trees)
        last_page, transaction = _ENDING.unpack_from(data, trees + 2 * _TREE.size)
        found.append((transaction, _Meta(page_bytes, free_root, last_page)))
        at = page_bytes
    return max(found)[1] if found else None


def _free(descriptor: int, meta: _Meta, number: int, there: int) -> Iterator[tuple[int, ...]]:
    """Walk the tree of free pages below page ``number``."""
    if number == _NONE:
        return
    page = _read(descriptor, meta, number, 1, there)
    _, _, flags, lower, _ = _HEADER.unpack_from(page)
    if not flags & (_BRANCH | _LEAF) or not _HEADER.size <= lower <= len(page):
        raise _CutOff
    for (at,) in struct.iter_unpack("=H", page[_HEADER.size : lower]):
        low, high, kind, key_bytes = _NODE.unpack_from(page, at)
        if flags & _BRANCH:
            yield from _free(descriptor, meta, low | high << 16 | kind << 32, there)
            continue
        data, start = page, at + _NODE.size + key_bytes
        if kind & _LARGE:
            pages = -(-(_HEADER.size + (low | high << 16)) // meta.page_bytes)
            data, start = _read(descriptor, meta, _NUMBER.unpack_from(page, start)[0], pages, there), _HEADER.size
        count = _NUMBER.unpack_from(data, start)[0]
        yield struct.unpack_from(f"={count}Q", data, start + _NUMBER.size)


def _read(descriptor: int, meta: _Meta, number: int, pages: int, there: int) -> bytes:
    if number + pages > there:
        raise _CutOff
    return os.pread(descriptor, pages * meta.page_bytes, number * meta.page_bytes)
