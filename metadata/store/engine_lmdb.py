"""The state in LMDB, fully synced. The only file of the metadata service that knows lmdb.

One write transaction stays open over many entries. Reads go through it, so they see what is not committed yet. A
commit writes the pages it touched, syncs, and writes the root; LMDB never changes a page that the last root reaches,
so a crash at any point leaves exactly the last commit.

The directory holds ``CURRENT``, which names one environment, and that environment, sealed while it is closed; any other
file there is the remains of a replacement that did not finish or had just finished. But for ``DAMAGED``: with it the
state is opened only where there is no other. Rows have checksums (``node.host.lmdbrows``).

Memory: dirty pages of the open transaction are private memory; everything else is page cache. The owner commits by
``dirty``. A page is as large as those of the machine that began the file, up to 32 KiB.

While a view is open no page that is freed is used again: the file grows by a page or more for each scattered change,
and never shrinks. Nor can the map grow. So views are ended before they cost the member its disk or its life.
"""

from __future__ import annotations

import errno
import os
import re
import struct
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, NoReturn

import lmdb
from xxhash import xxh3_128

from metadata.state.tables import KEY_BYTES_MAX
from metadata.store.disk import (
    Disk, prepare_file, publish_file, read_file, remove_large, unless_full, write_error, write_file,
)
from node.host import lmdbrows
from node.host.disk import PASSING
from node.host.lmdbfile import allocate_lock, is_cut_off, is_deranged, read_through
from node.host.seal import is_as_sealed, seal, seal_path, unseal, write_seal
from node.host.units import format_size
from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.limits import STATE_LOAD_ITEMS, STATE_MAP_BYTES, STATE_MARGIN_BYTES

_CURRENT = "CURRENT"
_DAMAGED = "DAMAGED"  # what was found wrong with the state while it was in use
_LENGTHS = struct.Struct("<II")
_FILE = re.compile(r"state-\d{8}\.mdb")
_EMPTY_BYTES = 2 * 4096  # nothing was ever committed in an environment of this length, whatever its pages
_PAGES_PER_CHANGE = 3  # a leaf, its path shared with others, and the list of freed pages
_FREED_PAGE_BYTES = 16  # in that list, which is half full at least


class LmdbView:
    """One committed state, read through a read transaction."""

    def __init__(self, transaction: Any) -> None:
        self._transaction = transaction

    def get(self, key: bytes) -> bytes | None:
        with self._transaction.cursor() as cursor:
            return lmdbrows.get(cursor, key)

    def items(self, low: bytes = b"", high: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        return lmdbrows.rising(self._transaction.cursor(), low, high) if low or high is not None else self.every()

    def every(self) -> Generator[tuple[bytes, bytes], None, None]:
        """Walk all rows, and verify that none is missing."""
        with self._transaction.cursor() as cursor:
            yield from lmdbrows.every(cursor, self._transaction.stat()["entries"])


class _Environment:
    """One LMDB file, kept until the last view of it is closed."""

    def __init__(self, disk: Disk, path: str, map_bytes: int, *, sync: bool = True) -> None:
        self.disk = disk
        self.path = path
        self.views = 0
        self.lent: list[Any] = []  # the transactions of those views that may be ended
        self.unviewed_bytes = 0  # what was used before they made the file grow; 0: none did
        self.retired = False
        try:
            allocate_lock(Path(f"{path}-lock"))
            self.lmdb = lmdb.open(
                path, map_size=map_bytes, subdir=False, max_dbs=0, sync=sync, metasync=sync, mode=0o600, meminit=False
            )
        except OSError as error:
            raise write_error(error, path) from error
        except lmdbrows.DAMAGE as error:
            raise FsError(Code.STATE_DAMAGED, f"{path}: the state is damaged: {error}") from error
        except lmdb.Error as error:
            raise FsError(Code.IO, f"{path}: the state cannot be opened: {error}") from error
        self.page_bytes = int(self.lmdb.stat()["psize"])

    def used_bytes(self) -> int:
        return int(self.lmdb.info()["last_pgno"] + 1) * self.page_bytes

    def map_bytes(self) -> int:
        return int(self.lmdb.info()["map_size"])

    def copy(self, directory: str) -> None:
        path = Path(directory, _name(1))
        try:
            path.touch(0o600)
            with open(path, "wb") as file:
                lmdbrows.copy(self.lmdb, file.fileno())
                os.fdatasync(file.fileno())
            write_seal(path)
        except lmdbrows.DAMAGE:
            raise
        except (lmdb.Error, OSError) as error:
            raise FsError(_code_of(error), f"{path}: {error}") from error

    def end(self, transaction: Any) -> None:
        transaction.abort()
        self.lent.remove(transaction)
        self.release()

    def release(self) -> None:
        self.views -= 1
        if self.retired:
            self.retire()

    def retire(self) -> None:
        self.retired = True
        if not self.views:
            self.lmdb.close()
            remove_large(self.disk, self.path)
            self.disk.remove(f"{self.path}-lock")


def _code_of(error: Exception) -> Code:
    """OVERLOADED for what is PASSING, be it told by LMDB or by the system; else IO."""
    number = error.errno if isinstance(error, OSError) else getattr(error, "code", None)
    return Code.OVERLOADED if number in PASSING else Code.IO


def _tree_bytes(stat: Any) -> int:
    """What the rows take of a file, by LMDB's statistics: the rest is free pages."""
    return int(stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]) * int(stat["psize"])


def _name(number: int) -> str:
    return f"state-{number:08d}.mdb"


def note_damage(disk: Disk, path: str, found: str) -> None:
    """See to it that the next start does without the state in ``path``, where it can."""
    with suppress(FsError):  # there is none; or no room, and the next start meets it again
        write_file(disk, f"{path}/{_DAMAGED}", found.encode())


def is_whole_copy(path: str) -> bool:
    """Whether a directory holds what ``LmdbEngine.copying`` has put there. Reads all of it; any thread.
    OSError where this process cannot read it at the moment."""
    return is_as_sealed(Path(path, _name(1)))


def _check(file: Path, *, doubtful: bool) -> None:
    """Raise STATE_DAMAGED for a file that LMDB might open although it is not what it was."""
    hint = f" (remove {seal_path(file).name} beside it to take it as it is)" if seal_path(file).exists() else ""
    try:
        if not doubtful:
            read_through(file, Path(f"{file}-lock"))
        if is_cut_off(file):
            raise FsError(Code.STATE_DAMAGED, f"{file}: the state has lost its end")
        if not unseal(file):
            raise FsError(Code.STATE_DAMAGED, f"{file}: the state has changed since this member stopped{hint}")
        if not doubtful and is_deranged(file):
            raise FsError(Code.STATE_DAMAGED, f"{file}: the state is damaged: its pages do not fit together")
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise FsError(Code.STATE_DAMAGED, f"{file}: the disk does not read all of the state{hint}") from error


class LmdbEngine:
    """An Engine on LMDB. FatalDiskError from any method: the process has to end, the log replays what is missing."""

    def __init__(
        self, disk: Disk, path: str, *, map_bytes: int = STATE_MAP_BYTES, doubtful: bool = False, upgrade: bool = False
    ) -> None:
        """Open the state in directory ``path``, or begin an empty one. STATE_DAMAGED where it is known or found to be.

        One that is ``doubtful`` is taken all the same, for want of another: most of it may be of use, and what is not
        raises an error of LMDB's. With ``upgrade`` one without checksums gets them, for which it needs room twice."""
        self.doubtful = doubtful
        self._disk = disk
        self._path = path
        self._map_bytes = map_bytes
        self._commits = 0
        self._failed = False  # then the kernel may show what the disk does not have
        self._retired: list[_Environment] = []  # replaced, but still viewed
        self._loaded: _Environment | None = None  # to be switched to
        disk.make_directory(path)
        disk.sync_directory(path.rpartition("/")[0])
        disk.sync_directory(path)  # what CURRENT names now it may name only until the next loss of power
        if disk.exists(f"{path}/{_DAMAGED}") and not doubtful:
            found = read_file(disk, f"{path}/{_DAMAGED}").decode(errors="replace")
            raise FsError(Code.STATE_DAMAGED, f"{path}: the state is damaged: {found}")
        self._number = self._read_current()
        if self._number:
            _check(Path(path, _name(self._number)), doubtful=doubtful)
        self._remove_others()
        self._environment = self._open(self._number or 1, map_bytes)
        self._map_bytes = self._environment.map_bytes()
        try:
            if self._number == 0:
                write_file(disk, f"{path}/{_CURRENT}", b"1\n")
                self._number = 1
            self._take_up(upgrade)
        except BaseException:
            self._environment.lmdb.close()
            raise

    def _take_up(self, upgrade: bool) -> None:
        try:
            self._grow()
            self._begin()
            if upgrade and self._cursor.first() and not lmdbrows.is_whole(*self._cursor.item()):
                self.replace(self._cursor.iternext())
            elif not self.doubtful:
                lmdbrows.check_small(self._cursor, self._transaction.stat()["entries"])
        except lmdbrows.DAMAGE as error:
            raise FsError(Code.STATE_DAMAGED, f"{self._environment.path}: the state is damaged: {error}") from error

    # --- tables -----------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        assert 0 < len(key) <= KEY_BYTES_MAX, len(key)
        try:
            return lmdbrows.get(self._cursor, key)
        except lmdb.Error as error:
            self._fail("get", error)

    def put(self, key: bytes, value: bytes) -> None:
        assert 0 < len(key) <= KEY_BYTES_MAX, len(key)
        try:
            lmdbrows.put(self._cursor, key, value)
        except lmdb.Error as error:
            self._fail("put", error)
        self.dirty += 1
        self._dirty_bytes += len(value)

    def delete(self, key: bytes) -> bool:
        assert 0 < len(key) <= KEY_BYTES_MAX, len(key)
        try:
            deleted = lmdbrows.delete(self._cursor, key)
        except lmdb.Error as error:
            self._fail("delete", error)
        self.dirty += deleted
        return deleted

    def range(self, low: bytes, high: bytes, limit: int = 0, *, reverse: bool = False) -> list[tuple[bytes, bytes]]:
        if low >= high:
            return []
        rows = lmdbrows.falling(self._cursor, low, high) if reverse else lmdbrows.rising(self._cursor, low, high)
        try:
            return list(islice(rows, limit or None))
        except lmdb.Error as error:
            self._fail("range", error)

    # --- engine -----------------------------------------------------------------------------------------------

    def commit(self) -> None:
        """As in Engine. NO_SPACE where the disk may be too full: nothing is lost, to be repeated once there is room."""
        if not self.dirty:
            return
        before_bytes = self._environment.used_bytes()
        try:
            needed = self._commit_bytes() + STATE_MARGIN_BYTES
            room = self._disk.free_bytes(self._path)
            if room < needed:
                sizes = f"{format_size(room)} free, a commit may need {format_size(needed)}"
                raise FsError(Code.NO_SPACE, f"{self._path}: the disk is too full: {sizes}")
            self._transaction.commit()
        except lmdb.Error as error:
            self._fail("commit", error)
        self._commits += 1
        if self._environment.used_bytes() > before_bytes:
            self._end_costly_views(room - needed)
        self._grow()
        self._begin()

    @contextmanager
    def snapshot(self) -> Iterator[LmdbView]:
        """As in Engine. A commit may end the view: to read it then ends the block with NO_SPACE. Damage in a state
        that is ``doubtful`` ends it with STATE_DAMAGED."""
        environment = self._environment
        transaction = environment.lmdb.begin(write=False)
        environment.views += 1
        environment.lent.append(transaction)
        environment.unviewed_bytes = environment.unviewed_bytes or environment.used_bytes()
        try:
            yield LmdbView(transaction)
        except lmdb.Error as error:
            if transaction not in environment.lent:
                raise FsError(Code.NO_SPACE, f"{self._path}: a view was ended, as it made the file grow") from error
            if not isinstance(error, lmdbrows.DAMAGE):
                raise
            if self.doubtful:
                raise FsError(Code.STATE_DAMAGED, f"{self._path}: the state is damaged: {error}") from error
            self._fail("snapshot", error)
        finally:
            if transaction in environment.lent:
                environment.end(transaction)
                if not environment.lent:
                    environment.unviewed_bytes = 0

    def replace(self, items: Iterable[tuple[bytes, bytes]]) -> None:
        self.switch(self.load(items))

    def unload(self) -> None:
        if self._loaded is not None:
            self._loaded.lmdb.close()
            self._loaded = None
        self._remove_others()

    def load(self, items: Iterable[tuple[bytes, bytes]]) -> int:
        self.unload()
        number = self._number + 1
        try:
            expected, map_bytes = self._load(number, items)
            fresh = self._open(number, map_bytes)
        except Exception:
            self._remove_others()
            raise
        try:
            if _digest_of(fresh) != expected:
                raise FsError(Code.IO, f"{fresh.path}: what was loaded reads back differently")
            prepare_file(self._disk, f"{self._path}/{_CURRENT}", b"%d\n" % number)  # the switch must find room
        except Exception:
            fresh.lmdb.close()
            self._remove_others()
            raise
        self._loaded = fresh
        return number

    def switch(self, loaded: int) -> None:
        fresh = self._loaded
        assert fresh is not None and loaded == self._number + 1, "this load was dropped by a later one"
        publish_file(self._disk, f"{self._path}/{_CURRENT}")
        self._loaded = None
        self._transaction.abort()
        old, self._environment, self._number = self._environment, fresh, loaded
        self._map_bytes = fresh.map_bytes()
        self._retired.append(old)
        old.retire()
        self._grow()
        self._begin()

    def close(self) -> None:
        if self._loaded is not None:
            self._loaded.lmdb.close()
            self._loaded = None
        self._transaction.abort()
        self._environment.lmdb.close()
        if not self._failed:
            seal(Path(self._path, _name(self._number)))

    def statistics(self) -> dict[str, int]:
        """As in Engine; also ``dirty_bytes`` of values put, ``used_bytes`` of the file, ``map_bytes`` its limit."""
        return {
            "keys": int(self._transaction.stat()["entries"]),
            "dirty": self.dirty,
            "dirty_bytes": self._dirty_bytes,
            "commits": self._commits,
            "used_bytes": self._environment.used_bytes(),
            "map_bytes": self._map_bytes,
        }

    # --- copies -----------------------------------------------------------------------------------------------

    @contextmanager
    def copying(self) -> Iterator[Callable[[str], None]]:
        """Give what copies the last commit into an empty directory, durably and sealed, in any thread. An engine can be
        opened on that. NO_SPACE where it would take more than half of the room; IO where it is not written;
        OVERLOADED where this process lacks something at the moment."""
        environment = self._environment
        room = self._disk.free_bytes(self._path)
        if room < 2 * environment.used_bytes() + STATE_MARGIN_BYTES:
            raise FsError(Code.NO_SPACE, f"{self._path}: only {room} bytes are free")
        environment.views += 1  # the copy has a transaction of its own, which nobody can end
        try:
            yield environment.copy
        except lmdbrows.DAMAGE as error:
            self._fail("snapshot", error)
        finally:
            environment.release()

    @contextmanager
    def copy_at(self, path: str) -> Iterator[LmdbView]:
        """Give a view of a copy that was just made. Damage that is met in it counts as that of this state."""
        try:
            with lmdb.open(f"{path}/{_name(1)}", subdir=False, readonly=True, lock=False) as copy, copy.begin() as read:
                yield LmdbView(read)
        except lmdbrows.DAMAGE as error:
            self._fail("copy", error)
        except lmdb.Error as error:
            raise FsError(_code_of(error), str(error)) from error

    # --- inside -----------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        transaction = self._environment.lmdb.begin(write=True)
        self._transaction: Any = transaction
        self._cursor: Any = transaction.cursor()
        self.dirty = 0
        self._dirty_bytes = 0

    def _commit_bytes(self) -> int:
        """At most how much a commit writes: no more than the whole tree and a list of all pages as free, however many
        changes there were. Else removing files from a full disk would raise this faster than it makes room."""
        tree_bytes, page_bytes = _tree_bytes(self._transaction.stat()), self._environment.page_bytes
        whole_bytes = tree_bytes + self._environment.used_bytes() // page_bytes * _FREED_PAGE_BYTES
        return min(whole_bytes, self._dirty_bytes + self.dirty * _PAGES_PER_CHANGE * page_bytes)

    def _end_costly_views(self, spare_bytes: int) -> None:
        """End all views where the map must grow, or they have taken more of the disk than it has to spare. What ended
        views have taken counts for the next ones, else each of those would take half of the rest; but only until the
        state itself has grown into it."""
        environment = self._environment
        used_bytes = environment.used_bytes()
        taken_bytes = used_bytes - max(environment.unviewed_bytes, _tree_bytes(environment.lmdb.stat()))
        if used_bytes * 4 > self._map_bytes * 3 or taken_bytes > spare_bytes:
            while environment.lent:
                environment.end(environment.lent[0])

    def _grow(self) -> None:
        """Keep the map twice as large as what is used. Only between transactions, so a view puts it off."""
        environment = self._environment
        while environment.used_bytes() * 2 > self._map_bytes and not environment.views:
            self._map_bytes *= 2
            environment.lmdb.set_mapsize(self._map_bytes)

    def _fail(self, what: str, error: Exception) -> NoReturn:
        self._failed = True
        said = f"{self._environment.path}: {what}: {error}"
        if isinstance(error, lmdbrows.DAMAGE):
            if self.doubtful:
                raise error  # it fails one request: no start would do better
            note_damage(self._disk, self._path, str(error))
            said += "; the next start makes the state anew"
        raise FatalDiskError(said) from error

    def _open(self, number: int, map_bytes: int, *, sync: bool = True) -> _Environment:
        environment = _Environment(self._disk, f"{self._path}/{_name(number)}", map_bytes, sync=sync)
        try:
            self._disk.sync_directory(self._path)
        except FatalDiskError:
            environment.lmdb.close()
            raise
        return environment

    def _read_current(self) -> int:
        """Return the number of the state that counts, 0 where none was begun."""
        path = f"{self._path}/{_CURRENT}"
        content = read_file(self._disk, path).strip() if self._disk.exists(path) else b""
        numbers = [int(name[6:-4]) for name in self._disk.list(self._path) if _FILE.fullmatch(name)]
        if content.isdigit():
            if int(content) not in numbers:
                raise FsError(Code.STATE_DAMAGED, f"{path}: names state {int(content)}, which is missing")
            return int(content)
        held = [number for number in numbers if Path(self._path, _name(number)).stat().st_size > _EMPTY_BYTES]
        if not held:
            return 0  # an interrupted beginning has left nothing, or one that holds nothing
        if len(held) > 1:
            raise FsError(Code.STATE_DAMAGED, f"{path}: is missing or damaged, and there are {len(held)} states")
        write_file(self._disk, path, b"%d\n" % held[0])  # there is a second one only while it is to replace the first
        return held[0]

    def _remove_others(self) -> None:
        """Remove every environment but the current one and those that a view still reads."""
        self._retired = [environment for environment in self._retired if environment.views]
        keep = {_name(self._number), *(environment.path.rpartition("/")[2] for environment in self._retired)}
        for name in self._disk.list(self._path):
            if name.startswith("state-") and name.removesuffix("-lock") not in keep:
                remove_large(self._disk, f"{self._path}/{name}")

    def _load(self, number: int, items: Iterable[tuple[bytes, bytes]]) -> tuple[tuple[bytes, int], int]:
        """Write a whole state into a new environment and sync it; return digest and number of keys, and the map."""
        map_bytes = self._map_bytes
        environment = self._open(number, map_bytes, sync=False)
        digest, count = xxh3_128(), 0
        try:
            remaining = iter(items)
            while batch := list(islice(remaining, STATE_LOAD_ITEMS)):
                with environment.lmdb.begin(write=True) as transaction:
                    for key, value in batch:
                        if not transaction.put(key, lmdbrows.stored(key, value), append=True):
                            raise FsError(Code.IO, f"{environment.path}: keys do not rise at {key!r}")
                        _count_in(digest, key, value)
                count += len(batch)
                while environment.used_bytes() * 2 > map_bytes:
                    map_bytes *= 2
                    environment.lmdb.set_mapsize(map_bytes)
            environment.lmdb.sync(True)
        except lmdb.Error as error:
            if lmdbrows.is_full(error) or not self._can_grow(environment.path):
                raise FsError(Code.NO_SPACE, f"{environment.path}: {error}") from error
            raise FatalDiskError(f"{environment.path}: {error}") from error
        finally:
            environment.lmdb.close()
        return (digest.digest(), count), map_bytes

    def _can_grow(self, path: str) -> bool:
        """Try it with a file that is given up: what is free tells nothing of a user's quota."""
        if self._disk.free_bytes(self._path) >= STATE_MARGIN_BYTES:
            with unless_full(), closing(self._disk.open(path)) as file:
                file.allocate(file.size() + STATE_MARGIN_BYTES)
                return True
        return False


def _count_in(digest: xxh3_128, key: bytes, value: bytes) -> None:
    digest.update(_LENGTHS.pack(len(key), len(value)))
    digest.update(key)
    digest.update(value)


def _digest_of(environment: _Environment) -> tuple[bytes, int] | None:
    """Read a whole state back; None where it is damaged."""
    digest, count = xxh3_128(), 0
    with suppress(*lmdbrows.DAMAGE), environment.lmdb.begin(write=False) as transaction:
        for key, value in LmdbView(transaction).every():
            _count_in(digest, key, value)
            count += 1
        return digest.digest(), count
    return None
