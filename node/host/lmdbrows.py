"""Rows of LMDB with checksums: it has none, and half of all bits that flip in its file would be wrong answers.

What is stored is the value, then XXH32 of key and value (big-endian). That a row is *not* there is checked too: a
search that a damaged key has led astray ends beside that key, or between rows that do not enclose what it looked for.
So the rows on both sides of a gap, and of a range, are read. Only ``every`` misses rows that a page's header hides, or
another page in its place; nobody notices an older page with as many rows, as after a write that the disk has lost.

What takes a cursor moves it, and raises one of DAMAGE.
"""

from __future__ import annotations

import faulthandler
import logging
import re
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import lmdb
from xxhash import xxh32_digest

from node.host.disk import FULL
from node.wire.limits import CHECKED_ROWS_MAX

Row = tuple[bytes, bytes]

DAMAGE = (
    lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.IncompatibleError, lmdb.VersionMismatchError,
    lmdb.CursorFullError,
)

_SUM_AT = -4
_KILLED_HERE = re.compile(r'error: (Bus error|Segmentation fault|Aborted)\n\nStack.*\n +File ".*/lmdbrows\.py"')
_log = logging.getLogger(__name__)


def stored(key: bytes, value: bytes) -> bytes:
    """Return what LMDB keeps for a row."""
    return value + xxh32_digest(key + value)


def is_whole(key: bytes, kept: bytes) -> bool:
    """Whether this is what ``stored`` has returned. Hot paths have it written out."""
    return stored(key, kept[:_SUM_AT]) == kept


def put(cursor: Any, key: bytes, value: bytes) -> None:
    """Set a row."""
    cursor.put(key, stored(key, value))


def get(cursor: Any, key: bytes) -> bytes | None:
    """Return the value of a row, None where there is none."""
    kept: bytes | None = cursor.get(key)
    if kept is None:
        if _around(cursor, key)[1] == key:
            raise _damaged(key)
        return None
    value = kept[:_SUM_AT]
    if xxh32_digest(key + value) != kept[_SUM_AT:]:
        raise _damaged(key)
    return value


def delete(cursor: Any, key: bytes) -> bool:
    """Remove a row; return whether it was there."""
    return get(cursor, key) is not None and bool(cursor.delete())


def rising(cursor: Any, low: bytes = b"", high: bytes | None = None) -> Iterator[Row]:
    """Walk low <= key < high; ``high`` None has no upper end."""
    last = _around(cursor, low)[0]
    if cursor.next() if last else cursor.first():
        for key, kept in cursor.iternext():
            value = kept[:_SUM_AT]
            if key <= last or xxh32_digest(key + value) != kept[_SUM_AT:]:
                raise _damaged(key)
            if high is not None and key >= high:
                return
            last = key
            yield key, value


def falling(cursor: Any, low: bytes, high: bytes) -> Iterator[Row]:
    """Walk low <= key < high from the top down."""
    if _around(cursor, high)[0]:
        for key, kept in cursor.iterprev():
            if key >= high or not is_whole(key, kept):
                raise _damaged(key)
            if key < low:
                return
            high = key
            yield key, kept[:_SUM_AT]


def every(cursor: Any, rows: int) -> Iterator[Row]:
    """Walk all rows, of which LMDB has counted so many."""
    for row in rising(cursor):
        rows -= 1
        yield row
    if rows:
        raise lmdb.CorruptedError(f"{abs(rows)} rows too {'few' if rows > 0 else 'many'}")


def check_small(cursor: Any, rows: int) -> None:
    """Verify all rows, where they are so few that a start can wait for it."""
    if rows <= CHECKED_ROWS_MAX:
        deque(every(cursor, rows), maxlen=0)


def _around(cursor: Any, key: bytes) -> tuple[bytes, bytes]:
    """Return the last key below this one and the first from it on, empty for none. The cursor stays on the lower."""
    below = above = b""
    if cursor.set_range(key):
        above, kept = cursor.item()
        if above < key or xxh32_digest(above + kept[:_SUM_AT]) != kept[_SUM_AT:]:
            raise _damaged(key)
    if cursor.prev() if above else cursor.last():
        below, kept = cursor.item()
        if below >= key or xxh32_digest(below + kept[:_SUM_AT]) != kept[_SUM_AT:]:
            raise _damaged(key)
    return below, above


def _damaged(key: bytes) -> Exception:
    error: Exception = lmdb.CorruptedError(f"a row at {key[:32].hex() or 'the beginning'} is not what was written")
    return error


def is_full(error: Exception) -> bool:
    """Whether an error of LMDB's says that there is no room. Of a write that found room for a part it says EIO."""
    return isinstance(error, lmdb.DiskError) or getattr(error, "code", None) in FULL


def copy(environment: Any, descriptor: int) -> None:
    """Write the last commit into a file, without the free pages. Any thread; checks nothing."""
    environment.copyfd(descriptor, compact=True)


@contextmanager
def deaths_noted(directory: Path, give_up: Callable[[str], None]) -> Iterator[None]:
    """Have a fatal signal leave the stack in ``directory``, where there is room; for one block in a process.

    LMDB maps its file, so a bad sector or a damaged length kills who reads it, and would after each start again. Where
    the last process died of that in this module, ``give_up`` is called first, with the reason."""
    note, stack = directory / "CRASH", ""
    with suppress(OSError):
        stack = note.read_text(errors="replace")
    if stack:
        _log.error("the last process has ended so: %s", stack)
    if killed := _KILLED_HERE.search(stack):
        give_up(f"reading it has killed the last process ({killed[1]})")
    with ExitStack() as noting:
        with suppress(OSError):
            note.touch(0o600)
            faulthandler.enable(noting.enter_context(open(note, "wb")), all_threads=False)
            noting.callback(faulthandler.disable)
        yield
