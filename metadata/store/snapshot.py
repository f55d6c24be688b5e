"""A whole state on its way from one member to another: cut into chunks, kept beside the old state, then installed.

Each chunk carries a digest that covers it and, through its predecessor's digest, every chunk before it, back to the
name of the snapshot. So a legible last chunk that continues its predecessors is the whole state, in order, unaltered.
Chunks are numbered and cut the same way each time, so a receiver asks for the first one that it has not got.

Installation: all chunks in the spool, then ``engine.load(spool.items())``, which verifies them once more while
reading, then the engine's ``switch``, the log's ``install`` and ``spool.discard()``. Whatever fails before the switch
leaves the old state; after it ``log.reconcile`` completes the rest at the next start.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress

import msgspec
from xxhash import xxh3_128_digest

from metadata.raft.messages import SnapshotMeta
from metadata.state.tables import SnapshotView
from metadata.store.disk import Disk, File, FileGone, remove_large
from node.wire.errors import Code, FatalDiskError, FsError
from node.wire.limits import SNAPSHOT_CHUNK_BYTES, SNAPSHOT_SYNC_CHUNKS, STATE_MARGIN_BYTES

FORMAT_VERSION = 1
_LENGTH = struct.Struct("<I")
_ITEM_BYTES = 10  # what an item takes beside key and value
_CHUNK_BYTES_MAX = 4 * SNAPSHOT_CHUNK_BYTES


class SnapshotName(msgspec.Struct, frozen=True, array_like=True):
    """Which snapshot: no two different states share a name. ``nonce``: 16 random bytes of the sender."""

    meta: SnapshotMeta
    nonce: bytes
    format: int = FORMAT_VERSION


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    """One piece. ``payload`` is an encoded list of (key, value), rising across all chunks."""

    number: int
    last: bool
    digest: bytes
    payload: bytes


_items_decoder = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]])
_chunk_decoder = msgspec.msgpack.Decoder(Chunk)


def _first_digest(name: SnapshotName) -> bytes:
    return xxh3_128_digest(msgspec.msgpack.encode(name))


def _next_digest(before: bytes, number: int, last: bool, payload: bytes) -> bytes:
    return xxh3_128_digest(b"%s%d%d" % (before, number, last) + payload)


def _item_bytes(item: tuple[bytes, bytes]) -> int:
    return len(item[0]) + len(item[1]) + _ITEM_BYTES


def decode_chunk(data: bytes) -> Chunk:
    """Decode a chunk; PROTOCOL where it is none."""
    try:
        return _chunk_decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise FsError(Code.PROTOCOL, f"not a snapshot chunk: {error}") from error


class SnapshotSource:
    """Cuts one state, seen through a view that stays open meanwhile, into chunks, lazily and as often as asked."""

    def __init__(self, view: SnapshotView, name: SnapshotName, *, chunk_bytes: int = SNAPSHOT_CHUNK_BYTES) -> None:
        self.name = name
        self._view = view
        self._chunk_bytes = chunk_bytes
        self._starts = [b""]  # first key of each chunk known so far
        self._digests = [_first_digest(name)]  # before each chunk that was cut, and behind the last of them
        self._items = view.items()
        self._held: tuple[bytes, bytes] | None = None  # read from _items, not yet in a chunk
        self.chunks: int | None = None  # how many, once known

    def chunk(self, number: int) -> bytes:
        """Return chunk ``number``, encoded. Any that was cut before, or the next one; else INVALID."""
        if number >= len(self._starts):
            raise FsError(Code.INVALID, f"snapshot chunk {number} of {self.chunks or len(self._starts)}")
        if number == len(self._digests) - 1:
            items = self._cut()
        else:  # by a walk of its own: only one that goes from end to end notices rows that are hidden
            high = None if number + 1 == self.chunks else self._starts[number + 1]
            items = list(self._view.items(self._starts[number], high))
        last, payload = number + 1 == self.chunks, msgspec.msgpack.encode(items)
        digest = _next_digest(self._digests[number], number, last, payload)
        if number == len(self._digests) - 1:
            self._digests.append(digest)
        return msgspec.msgpack.encode(Chunk(number, last, digest, payload))

    def _cut(self) -> list[tuple[bytes, bytes]]:
        """Return the items of the first chunk that was not cut yet."""
        items = [self._held] if self._held is not None else []
        size = sum(_item_bytes(item) for item in items)
        for item in self._items:
            size += _item_bytes(item)
            if size > self._chunk_bytes and items:
                self._held = item
                self._starts.append(item[0])
                return items
            items.append(item)
        self.chunks = len(self._starts)
        return items


class SnapshotCopy:
    """The chunks of one snapshot at its sender, so that he can close the view. The file has its name ``path`` only for
    a moment: several may use the same, and a crash leaves no data behind."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._path = path
        self._file: File | None = None
        self._offsets = [0]  # of each chunk, and behind the last

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def add(self, data: bytes) -> None:
        """Keep the next chunk. NO_SPACE where the copy would take more than half of the room, IO for other trouble."""
        end = self._offsets[-1] + len(data)
        try:
            room = self._disk.free_bytes(self._path.rpartition("/")[0])
            if room < end + len(data) + STATE_MARGIN_BYTES:
                raise FsError(Code.NO_SPACE, f"{self._path}: only {room} bytes are free")
            if self._file is None:
                self._file = self._disk.open(self._path, create=True)
                self._disk.remove(self._path)
            self._file.pwrite(data, self._offsets[-1])
            if len(self._offsets) % SNAPSHOT_SYNC_CHUNKS == 0:
                # Else the kernel writes gigabytes at once, and a sync of the log waits until another leader is elected
                with suppress(FileGone):  # it has no name
                    self._file.datasync()
        except (FatalDiskError, OSError) as error:  # as for want of a descriptor; nothing durable depends on it
            raise FsError(Code.IO, str(error)) from error
        self._offsets.append(end)

    def chunk(self, number: int) -> bytes:
        """Return a chunk that was added."""
        assert self._file is not None
        return self._file.pread(self._offsets[number + 1] - self._offsets[number], self._offsets[number])

    def close(self) -> None:
        """Give the room back."""
        file, self._file, self._offsets = self._file, None, [0]
        if file is not None:
            file.close()


class SnapshotSpool:
    """Collects the chunks of one snapshot in a file, across lost connections and restarts of this member."""

    def __init__(self, disk: Disk, path: str, name: SnapshotName) -> None:
        """Open the spool file ``path``: what it has of this snapshot is kept, another one's is dropped."""
        if name.format != FORMAT_VERSION:
            raise FsError(
                Code.UNSUPPORTED_VERSION, f"snapshot format {name.format}; this release reads {FORMAT_VERSION}"
            )
        self.name = name
        self._disk = disk
        self._path = path
        self._file: File = disk.open(path, create=True)
        self._end = 0
        self._digest = _first_digest(name)
        self.next_chunk = 0
        self.complete = False
        for chunk, end in self._chunks():
            self._take(chunk, end)
        if not self._end and self._file.size():
            self.discard()  # to cut it off would hold up the loop
            self._file = disk.open(path, create=True)
        self._file.truncate(self._end)

    def _take(self, chunk: Chunk, end: int) -> None:
        self._digest, self._end = chunk.digest, end
        self.next_chunk = chunk.number + 1
        self.complete = chunk.last

    def add(self, data: bytes) -> int:
        """Keep an encoded chunk; return the number of the next one wanted.

        One that is not the next changes nothing. CORRUPT_BLOCK where it is damaged or of another snapshot: ask again.
        NO_SPACE: nothing changed.
        """
        chunk = decode_chunk(data)
        if chunk.number == self.next_chunk and not self.complete:
            if _next_digest(self._digest, chunk.number, chunk.last, chunk.payload) != chunk.digest:
                raise FsError(Code.CORRUPT_BLOCK, f"snapshot chunk {chunk.number} does not continue its predecessors")
            self._file.pwrite(_LENGTH.pack(len(data)) + data, self._end)
            self._take(chunk, self._end + _LENGTH.size + len(data))
        return self.next_chunk

    def _chunks(self) -> Iterator[tuple[Chunk, int]]:
        """Walk the legible chunks from the first on, each with the offset behind it."""
        digest, at, number, last = _first_digest(self.name), 0, 0, False
        while not last:
            head = self._file.pread(_LENGTH.size, at)
            length = _LENGTH.unpack(head)[0] if len(head) == _LENGTH.size else 0
            if not 0 < length <= _CHUNK_BYTES_MAX:
                return
            at += _LENGTH.size
            try:
                chunk = decode_chunk(self._file.pread(length, at))
            except FsError:
                return
            if chunk.number != number or _next_digest(digest, number, chunk.last, chunk.payload) != chunk.digest:
                return
            digest, at, number, last = chunk.digest, at + length, number + 1, chunk.last
            yield chunk, at

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Walk the whole state in key order, verifying it again; IO where the file does not hold it any more."""
        assert self.complete
        number = 0
        for chunk, _ in self._chunks():
            yield from _items_decoder.decode(chunk.payload)
            number += 1
        if number != self.next_chunk:
            raise FsError(Code.IO, f"{self._path}: damaged after snapshot chunk {number}")

    def close(self) -> None:
        """Close the file; a later spool for the same snapshot continues it."""
        self._file.close()

    def discard(self) -> None:
        """Close and remove the file."""
        self._file.close()
        remove_large(self._disk, self._path)
