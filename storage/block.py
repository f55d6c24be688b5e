"""The encoded form of a block: how it travels and how it rests. Pure; ``FORMAT.md`` describes every byte.

A block is up to ``BLOCK_BYTES_MAX`` bytes of plaintext, named by its BLAKE3. Encoded, it is a header, a table of
pieces, and the pieces. Each piece holds 64 KiB of plaintext (the last one the rest), lz4 or raw, lz4 only when it saves
a sixteenth. The checksum of the header covers the table and the name of the block, and the table holds that of each
piece. So any run of pieces can be verified without the others (a *partial* block: the same header and table, fewer
pieces), and a frame of one block never passes for another. A whole one of raw pieces may be followed by ``pagesums``.

Whatever bytes come in, these functions raise FsError (CORRUPT_BLOCK, PROTOCOL or INVALID) or return what was encoded,
and never allocate more than the plaintext that was asked for and one piece. They hold no state and may be called from
any thread; hashing and lz4 release the GIL.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator, Sequence
from itertools import accumulate
from typing import NamedTuple, NoReturn, Optional, TypeVar

import lz4.block
from blake3 import blake3
from xxhash import xxh3_64_intdigest

from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, BLOCK_STORED_BYTES_MAX, BY_PAGES_BYTES_MAX, PIECE_BYTES, SUMMED_PAGE_BYTES
from node.wire.types import BLOCK_ID_BYTES, BlockId, Buffer
from storage import pagesums

MAGIC = b"fsBk"
PAGES_MAGIC = b"fsPg"
VERSION = 1
HASH_BLAKE3 = 1

HEADER = struct.Struct("<4sBBBBIQ")  # magic, version, hash, first piece, pieces here, plaintext length, checksum
ENTRY = struct.Struct("<IQ")  # stored length with LZ4_FLAG, checksum of the stored bytes
CHECKSUM = struct.Struct("<Q")  # the last field of the header
LZ4_FLAG = 1 << 31
PIECES_MAX = BLOCK_BYTES_MAX // PIECE_BYTES
TABLE_BYTES_MAX = HEADER.size + PIECES_MAX * ENTRY.size
_SMALL_START = HEADER.size + ENTRY.size  # of the only piece
_TABLES = [struct.Struct("<" + "IQ" * count) for count in range(PIECES_MAX + 1)]

assert TABLE_BYTES_MAX + BLOCK_BYTES_MAX + pagesums.size(BLOCK_BYTES_MAX) <= BLOCK_STORED_BYTES_MAX


try:
    from storage import _packing as packing
except ImportError:  # it could not be built: the same in Python, which takes longer
    packing = None  # type: ignore[assignment]

T = TypeVar("T")
# Yields what to read, each (length, offset), side by side where there are several; is sent their bytes in this order.
Steps = Generator[Sequence[tuple[int, int]], Sequence[Buffer], T]


def name(plaintext: Buffer) -> BlockId:
    """Return the name of a block: the BLAKE3 of its plaintext."""
    return BlockId(blake3(plaintext).digest())


def encode(plaintext: Buffer) -> tuple[BlockId, bytes]:
    """Return the block's name and its encoded form. Raises INVALID for an empty or oversized block."""
    length = memoryview(plaintext).nbytes
    if not 0 < length <= BLOCK_BYTES_MAX:
        raise FsError(Code.INVALID, f"a block of {length} bytes, not 1 to {BLOCK_BYTES_MAX}")
    block_id = name(plaintext)
    pieces = -(-length // PIECE_BYTES)
    head = HEADER.pack(MAGIC, VERSION, HASH_BLAKE3, 0, pieces, length, 0)[:-CHECKSUM.size]
    salt = _salt(block_id, length)
    pack, page_bytes = _pack if packing is None else packing.pack, SUMMED_PAGE_BYTES if pagesums.size(length) else 0
    return block_id, pack(plaintext, head, salt, PIECE_BYTES, page_bytes, pagesums.seed(block_id))


def with_sums(encoded: Buffer, block_id: bytes, length: int) -> Buffer:
    """Return a whole, verified block of this length with the checksums of its pages, where it can have them."""
    start = _start(length)
    if not pagesums.size(length) or memoryview(encoded).nbytes != start + length:
        return encoded
    return b"".join((encoded, pagesums.sealed(memoryview(encoded)[start:], pagesums.seed(block_id))))


def whole_without_sums(encoded: Buffer, block_id: bytes, length: int) -> bool:
    """Whether a block has checksums of its pages, and all its other bytes are as they should be."""
    view = memoryview(encoded).cast("B")
    bare = view[: without_sums(len(view), length)]
    if len(bare) == len(view):
        return False
    try:
        verify(bare, block_id, length)
    except FsError:
        return False
    return True


def without_sums(stored: int, length: int) -> int:
    """Return where the pieces end in a whole block of this length, whose encoded form has ``stored`` bytes."""
    end = _start(length) + length
    return end if stored == end + pagesums.size(length) else stored


def _start(length: int) -> int:
    """Where the pieces begin in a block of this length."""
    return HEADER.size + -(-length // PIECE_BYTES) * ENTRY.size


def decode(
    encoded: Buffer, block_id: bytes, offset: int = 0, length: int = 0, raw_length: Optional[int] = None
) -> Buffer:
    """Return plaintext ``offset`` to ``offset + length`` of an encoded (or partial) block; length 0 means to its end.

    Every piece that the range touches is verified, and the BLAKE3 too when the range is the whole block. ``raw_length``
    is the plaintext length that the caller expects of the whole block. Raises CORRUPT_BLOCK when anything does not fit,
    INVALID when the range is not inside the block. Do not modify the result: it may share memory with ``encoded``.
    """
    if raw_length and not offset and length in (0, raw_length) and (plain := _small(encoded, block_id, raw_length)):
        return plain
    table = PieceTable(encoded, block_id)
    if raw_length is not None:
        table.expected(raw_length)
    first, count = table.cover(offset, length)
    start, end = table.place(first, count)
    return Pieces(table, first, count, memoryview(encoded).cast("B")[start:end]).plain(offset, length)


def partial(encoded: Buffer, block_id: bytes, offset: int, length: int) -> bytes:
    """Return the partial block that covers the range: ``decode`` accepts it for any range inside these pieces."""
    table = PieceTable(encoded, block_id)
    first, count = table.cover(offset, length)
    start, end = table.place(first, count)
    return b"".join((table.head(first, count), memoryview(encoded).cast("B")[start:end]))


def place_raw(stored: int, length: int, offset: int, count: int) -> Optional[tuple[int, int]]:
    """Return the byte range in the encoded form of the pieces that cover ``count`` bytes from ``offset`` of a block of
    this length, where its stored length alone says that all pieces are raw; None where the table has to be asked."""
    start = _start(length)
    if without_sums(stored, length) != start + length:
        return None
    return start + offset - offset % PIECE_BYTES, start + min(length, -(-(offset + count) // PIECE_BYTES) * PIECE_BYTES)


def as_a_whole(stored: int, length: int, offset: int, count: int) -> bool:
    """Whether an encoded block is read as a whole for a part: all of it is wanted, or it is small."""
    return stored <= 2 * PIECE_BYTES or (offset == 0 and count in (0, length))


def by_pages(count: int, *, summed: bool) -> bool:
    """Whether so many bytes of a block are read without the rest of their piece. ``summed``: it has ``pagesums``."""
    return summed and 0 < count <= BY_PAGES_BYTES_MAX


def end_of(block_id: bytes, length: int, offset: int, count: int) -> int:
    """Return where ``count`` bytes from ``offset`` (0: to its end) of a block of this length end. INVALID when they are
    not inside."""
    end = offset + count if count else length
    if not 0 <= offset < end <= length:
        what = f"range {offset}+{count} is not inside block {block_id.hex()} of {length} bytes"
        raise FsError(Code.INVALID, what)
    return end


def read_pieces(
    block_id: bytes, stored: int, length: int, offset: int, count: int, table: Optional[PieceTable] = None
) -> Steps[Pieces]:
    """Find the pieces that cover ``count`` bytes from ``offset`` (0: to its end) of a block of this length, whose
    encoded form has ``stored`` bytes, and whose ``table`` may be known. The table is verified, pieces are not."""
    end_of(block_id, length, offset, count)
    if as_a_whole(stored, length, offset, count):
        (encoded,) = yield [(stored, 0)]
        table = PieceTable(encoded, block_id).expected(length)
        first, covered = table.cover(offset, count)
        start, end = table.place(first, covered)
        return Pieces(table, first, covered, memoryview(encoded)[start:end])
    found: Optional[Buffer] = None
    if table is None:
        head = min(TABLE_BYTES_MAX, stored), 0
        raw = place_raw(stored, length, offset, count or length - offset)
        if raw is not None:
            beginning, found = yield [head, (raw[1] - raw[0], raw[0])]
        else:
            (beginning,) = yield [head]
        table = PieceTable(beginning, block_id, prefix=True)
    first, covered = table.expected(length).cover(offset, count)
    start, end = table.place(first, covered)
    if found is None:
        (found,) = yield [(end - start, start)]
    if len(found) != end - start:
        _corrupt(block_id, f"is cut off in its pieces {first}+{covered}")
    return Pieces(table, first, covered, found)


def read_pages(
    block_id: bytes, length: int, offset: int, count: int, sums: Optional[bytes] = None
) -> Steps[Optional[tuple[Buffer, bytes]]]:
    """Find the verified plaintext of ``count`` bytes from ``offset`` of a block of this length that has ``pagesums``,
    and all those ``sums``, which may be known. None where they do not fit: then the pieces have to tell."""
    end, start = end_of(block_id, length, offset, count), _start(length)
    first, at, size = _pages(length, offset, end)
    if sums is None:
        pages, found = yield [(size, start + at), (pagesums.size(length), start + length)]
        sums = bytes(found)
    else:
        (pages,) = yield [(size, start + at)]
    computed = pagesums.compute(pages, pagesums.seed(block_id) + first)
    if len(pages) != size or not sums.startswith(computed, first * pagesums.SUM.size):
        return None
    return memoryview(pages)[offset - at : end - at].toreadonly(), sums


def encode_pages(block_id: bytes, length: int, offset: int, count: int) -> Steps[Optional[bytes]]:
    """As ``read_pages``, for a reader elsewhere: the pages that cover the range, behind their checksums."""
    first, at, size = _pages(length, offset, end_of(block_id, length, offset, count))
    found = yield from read_pages(block_id, length, at, size)
    if found is None:
        return None
    pages, sums = found
    sums = sums[first * pagesums.SUM.size :][: -(-size // SUMMED_PAGE_BYTES) * pagesums.SUM.size]
    return b"".join((PAGES_MAGIC, sums, pages))


def decode_pages(encoded: Buffer, block_id: bytes, offset: int, count: int, length: int) -> Buffer:
    """Return the verified plaintext of ``count`` bytes from ``offset``, inside one piece of a block of this length,
    from what ``encode_pages`` has made. Where a partial block has come instead, all of that piece. As ``decode``."""
    view, end = memoryview(encoded).cast("B"), end_of(block_id, length, offset, count)
    if view[: len(PAGES_MAGIC)] != PAGES_MAGIC:
        start = offset - offset % PIECE_BYTES
        return decode(view, block_id, start, min(PIECE_BYTES, length - start), length)
    first, at, size = _pages(length, offset, end)
    pages = view[-size:]
    if view[len(PAGES_MAGIC) : -size] != pagesums.compute(pages, pagesums.seed(block_id) + first):
        _corrupt(block_id, f"has damaged pages from {first} on")
    return pages[offset - at : end - at].toreadonly()


def _pages(length: int, offset: int, end: int) -> tuple[int, int, int]:
    """Of the pages that cover a range in a block of this length: the first one's number, its offset, their size."""
    at = offset - offset % SUMMED_PAGE_BYTES
    return at // SUMMED_PAGE_BYTES, at, min(end + -end % SUMMED_PAGE_BYTES, length) - at


def read_encoded(
    read: Callable[[int, int], bytes], hint: Callable[[int, int], None], block_id: bytes, stored: int, length: int,
    offset: int, count: int,
) -> bytes:
    """Return the encoded block, or the encoded partial block that covers ``count`` bytes from ``offset`` (0: to its
    end) of a block of this length, of which ``read`` gives (length, offset) of the encoded form. ``hint`` is told, in
    the same way, what will be read in a moment. The table is verified where not all is read, pieces are not. It comes
    without ``pagesums``, which earlier releases would take for damage."""
    if as_a_whole(stored, length, offset, count):
        return read(without_sums(stored, length), 0)
    return take(read_pieces(block_id, stored, length, offset, count), read, hint).encoded()


def take(steps: Steps[T], read: Callable[[int, int], bytes], hint: Callable[[int, int], None]) -> T:
    """Have the steps read one after the other."""
    try:
        wanted = next(steps)
        while True:
            for one in wanted[1:]:  # the disk works on them while the first is waited for
                hint(*one)
            wanted = steps.send([read(*one) for one in wanted])
    except StopIteration as end:
        result: T = end.value
        return result


def verify(encoded: Buffer, block_id: bytes, raw_length: int) -> None:
    """Check a whole encoded block from a stranger: bounds before anything is decompressed, pieces, length and BLAKE3.

    Raises PROTOCOL for an impossible name or length, CORRUPT_BLOCK for everything else that does not fit.
    """
    if len(block_id) != BLOCK_ID_BYTES:
        raise FsError(Code.PROTOCOL, f"a block name of {len(block_id)} bytes")
    if not 0 < raw_length <= BLOCK_BYTES_MAX:
        raise FsError(Code.PROTOCOL, f"a block of {raw_length} bytes")
    if memoryview(encoded).nbytes > BLOCK_STORED_BYTES_MAX:
        raise FsError(Code.PROTOCOL, f"an encoded block of {memoryview(encoded).nbytes} bytes")
    if _small(encoded, block_id, raw_length):
        return
    table = PieceTable(encoded, block_id).expected(raw_length)
    if table.first or table.count != table.pieces:
        _corrupt(block_id, "is not whole")
    view, (start, end) = memoryview(encoded).cast("B"), table.place(0, table.pieces)
    if end < len(view) and not pagesums.is_sealed(view[end:]):
        _corrupt(block_id, "has damaged checksums of its pages")
    Pieces(table, 0, table.pieces, view[start:end]).plain(0, 0)


def _small(encoded: Buffer, block_id: bytes, length: int) -> Optional[bytes]:
    """Return the verified plaintext of a block of one piece, as most are, in a fifth of the time. None: it is another,
    or something is wrong with it that a PieceTable will tell."""
    view = memoryview(encoded).cast("B")
    if packing is None or not 0 < len(view) - _SMALL_START <= length <= PIECE_BYTES:
        return None
    table, stored = bytes(view[HEADER.size : _SMALL_START]), view[_SMALL_START:]
    checksum = _checksum(block_id, length, table)
    if view[: HEADER.size] != HEADER.pack(MAGIC, VERSION, HASH_BLAKE3, 0, 1, length, checksum):
        return None
    if ENTRY.unpack(table)[0] != (length if len(stored) == length else len(stored) | LZ4_FLAG):
        return None
    plain = packing.unpack(stored, table, 0, length, PIECE_BYTES)
    return plain if plain is not None and name(plain) == block_id else None


class PieceTable:
    """The verified header and piece table of an encoded block, and where the pieces that are here lie.

    ``encoded`` may also be only the beginning of an encoded block (at least ``TABLE_BYTES_MAX`` bytes of it or all of
    it); then say so with ``prefix``, and the bytes of the pieces are not asked for.
    """

    __slots__ = (
        "block_id", "length", "first", "count", "pieces", "start", "_checksum", "_fields", "_offsets", "_table"
    )

    def __init__(self, encoded: Buffer, block_id: bytes, *, prefix: bool = False) -> None:
        size = memoryview(encoded).nbytes
        if size < HEADER.size:
            _corrupt(block_id, f"is cut off after {size} bytes")
        magic, version, algorithm, first, count, length, checksum = HEADER.unpack_from(encoded)
        if magic != MAGIC:
            _corrupt(block_id, "does not begin like a block")
        if version != VERSION:
            _corrupt(block_id, f"has format version {version}, this program reads {VERSION}")
        if algorithm != HASH_BLAKE3:
            _corrupt(block_id, f"is named by an unknown hash ({algorithm})")
        if not 0 < length <= BLOCK_BYTES_MAX:
            _corrupt(block_id, f"claims {length} bytes")
        pieces = -(-length // PIECE_BYTES)
        if not 0 < count <= pieces - first:
            _corrupt(block_id, f"claims pieces {first}+{count} of {pieces}")
        layout = _TABLES[pieces]
        start = HEADER.size + layout.size
        if size < start:
            _corrupt(block_id, f"is cut off after {size} bytes")
        table = bytes(memoryview(encoded)[HEADER.size : start])
        if _checksum(block_id, length, table) != checksum:
            _corrupt(block_id, "has a damaged header, or is another block")
        self.block_id = block_id
        self.length: int = length
        self.first: int = first
        self.count: int = count
        self.pieces: int = pieces
        self.start: int = start  # where the pieces begin
        self._checksum: int = checksum
        self._table: bytes = table
        self._fields: tuple[int, ...] = layout.unpack(table)
        stored = self._fields[2 * first : 2 * (first + count) : 2]
        if length < BLOCK_BYTES_MAX or stored.count(PIECE_BYTES) != count:  # else all are raw and as long as can be
            stored = tuple([self._check(index) for index in range(first, first + count)])
        self._offsets: list[int] = list(accumulate(stored, initial=start))
        if not prefix and without_sums(size, length) != self._offsets[-1]:
            _corrupt(block_id, f"has {size} bytes encoded, its table says {self._offsets[-1]}")

    def _check(self, index: int) -> int:
        """Return the stored length of a piece, having checked it against the plaintext length."""
        stored, full = self._fields[2 * index] & ~LZ4_FLAG, self.piece_length(index)
        if (stored != full) if self.raw(index) else not 0 < stored < full:
            _corrupt(self.block_id, f"piece {index} claims {stored} stored bytes for {full}")
        return stored

    def expected(self, length: int) -> PieceTable:
        """Return this table, having checked it against the plaintext length that it should be of."""
        if self.length != length:
            _corrupt(self.block_id, f"has {self.length} bytes, expected {length}")
        return self

    def piece_length(self, index: int) -> int:
        """Return the plaintext length of a piece."""
        return min(PIECE_BYTES, self.length - index * PIECE_BYTES)

    def raw(self, index: int) -> bool:
        """Whether a piece is stored as it is."""
        return not self._fields[2 * index] & LZ4_FLAG

    def cover(self, offset: int, length: int) -> tuple[int, int]:
        """Return (first, count) of the pieces that cover a range; length 0 means to the end. INVALID when outside."""
        end = end_of(self.block_id, self.length, offset, length)
        first = offset // PIECE_BYTES
        return first, -(-end // PIECE_BYTES) - first

    def place(self, first: int, count: int) -> tuple[int, int]:
        """Return the byte range of these pieces in the encoded form; CORRUPT_BLOCK when they are not all here."""
        if first < self.first or first + count > self.first + self.count:
            _corrupt(self.block_id, f"lacks pieces {first}+{count}, it has {self.first}+{self.count}")
        return self._offsets[first - self.first], self._offsets[first - self.first + count]

    def head(self, first: int, count: int) -> bytes:
        """Return the header and table of a partial block with these pieces."""
        return HEADER.pack(MAGIC, VERSION, HASH_BLAKE3, first, count, self.length, self._checksum) + self._table

    def stored(self, view: memoryview, index: int, base: int = 0) -> memoryview:
        """Return the verified stored bytes of a piece that is here. ``view`` begins ``base`` bytes into the encoded
        form."""
        at = index - self.first
        stored = view[self._offsets[at] - base : self._offsets[at + 1] - base]
        if xxh3_64_intdigest(stored, index) != self._fields[2 * index + 1]:
            _corrupt(self.block_id, f"piece {index} is damaged")
        return stored

    def plain(self, view: memoryview, index: int, base: int = 0) -> Buffer:
        """Return the plaintext of a piece that is here; ``base`` as in ``stored``."""
        stored = self.stored(view, index, base)
        if self.raw(index):
            return stored
        length = self.piece_length(index)
        try:
            plain: bytes = lz4.block.decompress(stored, uncompressed_size=length)
        except (lz4.block.LZ4BlockError, ValueError) as error:
            _corrupt(self.block_id, f"piece {index} does not decompress: {error}")
        if len(plain) != length:
            _corrupt(self.block_id, f"piece {index} decompresses to {len(plain)} bytes of {length}")
        return plain

    def unpack(self, stored: Buffer, first: int, count: int) -> Optional[bytes]:
        """Return the plaintext of these pieces, None where something is wrong with them."""
        length = min((first + count) * PIECE_BYTES, self.length) - first * PIECE_BYTES
        return packing.unpack(stored, self._table, first, length, PIECE_BYTES)


class Pieces(NamedTuple):
    """Neighbouring pieces of an encoded block, as they are stored, not yet verified."""

    table: PieceTable
    first: int
    number: int
    stored: Buffer

    def encoded(self) -> bytes:
        """Return the partial block that consists of them."""
        return b"".join((self.table.head(self.first, self.number), self.stored))

    def plain(self, offset: int, length: int) -> Buffer:
        """Return what ``decode`` does of the block that they belong to, having verified all of them."""
        table, first, count = self.table, self.first, self.number
        length = length or table.length - offset
        skip = offset - first * PIECE_BYTES
        view = memoryview(self.stored).cast("B")
        base = table.place(first, count)[0]
        plain: Buffer
        if all(table.raw(index) for index in range(first, first + count)):  # plaintext lies there: no copy
            for index in range(first, first + count):
                table.stored(view, index, base)
            plain = view[skip : skip + length].toreadonly()
        elif count == 1:
            plain = _part(table.plain(view, first, base), skip, length)
        else:
            whole = None if packing is None else table.unpack(self.stored, first, count)
            plain = self._gather(view, base, skip, length) if whole is None else _part(whole, skip, length)
        if length == table.length and name(plain) != table.block_id:
            _corrupt(table.block_id, "does not hash to its name")
        return plain

    def _gather(self, view: memoryview, base: int, skip: int, length: int) -> bytearray:
        """Decode the pieces into one buffer that begins ``skip`` bytes into the first."""
        plain = bytearray(length)
        room = memoryview(plain)
        at = -skip
        for index in range(self.first, self.first + self.number):
            piece = memoryview(self.table.plain(view, index, base))
            begin, end = max(at, 0), min(at + len(piece), length)
            room[begin:end] = piece[begin - at : end - at]
            at += len(piece)
        return plain


def _part(plain: Buffer, start: int, length: int) -> Buffer:
    return plain if len(plain) == length else memoryview(plain)[start : start + length]


def _pack(plaintext: Buffer, head: bytes, salt: bytes, piece_bytes: int, page_bytes: int, seed: int) -> bytes:
    """What ``_packing.pack`` does: join the beginning of a header, its checksum, the table and the pieces. A piece is
    raw unless lz4 saves a sixteenth. Where all are, and ``page_bytes`` is not 0, ``pagesums`` follow."""
    view = memoryview(plaintext).cast("B")
    table: list[bytes] = []
    pieces: list[Buffer] = []
    for index, start in enumerate(range(0, len(view), piece_bytes)):
        piece: Buffer = view[start : start + piece_bytes]
        packed: bytes = lz4.block.compress(piece, store_size=False)
        smaller = len(packed) <= len(piece) - max(1, len(piece) // 16)
        pieces.append(packed if smaller else piece)
        stored = len(packed) | LZ4_FLAG if smaller else len(piece)
        table.append(ENTRY.pack(stored, xxh3_64_intdigest(pieces[-1], index)))
    checksum = CHECKSUM.pack(xxh3_64_intdigest(b"".join((salt, *table))))
    if page_bytes and sum(map(len, pieces)) == len(view):
        pieces.append(pagesums.sealed(view, seed))
    return b"".join((head, checksum, *table, *pieces))


def _salt(block_id: bytes, length: int) -> bytes:
    """What the checksum of a header covers beside the table."""
    return b"".join((block_id, MAGIC, bytes((VERSION, HASH_BLAKE3)), length.to_bytes(4, "little")))


def _checksum(block_id: bytes, length: int, table: bytes) -> int:
    """The checksum of what must not change: everything but the choice of pieces, which their own checksums guard."""
    checksum: int = xxh3_64_intdigest(_salt(block_id, length) + table)
    return checksum


def _corrupt(block_id: bytes, what: str) -> NoReturn:
    raise FsError(Code.CORRUPT_BLOCK, f"block {block_id.hex()} {what}")
