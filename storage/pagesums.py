"""Checksums of the pages of a large block that does not compress. Pure; ``FORMAT.md`` describes every byte.

They follow its last piece, so that who wants 4 KiB need not read 64. Each is seeded by the block's name and the number
of its page: it proves by itself that these bytes belong there, without header or table.

They are only a short cut: a block is whole without them, and where one does not fit the piece decides. So nobody has to
compare them with the pages beforehand. That they have arrived as they were sent, a checksum of them all tells: the
*seal*. Those that rot on a disk are made anew (``Segments.verified``).
"""

from __future__ import annotations

import struct

from xxhash import xxh3_64_intdigest

from node.wire.limits import PIECE_BYTES, SUMMED_PAGE_BYTES
from node.wire.types import Buffer

SUM = struct.Struct("<Q")
_SEED_BYTES = 7  # of the name: the number of a page is added, and nothing overflows


def size(length: int) -> int:
    """Return how many bytes they and the seal take for a block of this length; 0: it is always read as a whole."""
    return (-(-length // SUMMED_PAGE_BYTES) + 1) * SUM.size if length > 2 * PIECE_BYTES else 0


def seed(block_id: bytes) -> int:
    """Return the seed of a block's first page."""
    return int.from_bytes(block_id[:_SEED_BYTES], "little")


def compute(pages: Buffer, first_seed: int) -> bytes:
    """Return the checksums of plaintext that begins with a page, and ends with one or with its block."""
    view = memoryview(pages).cast("B")
    return b"".join([
        SUM.pack(xxh3_64_intdigest(view[at : at + SUMMED_PAGE_BYTES], its_seed))
        for its_seed, at in enumerate(range(0, len(view), SUMMED_PAGE_BYTES), first_seed)
    ])


def sealed(plaintext: Buffer, first_seed: int) -> bytes:
    """Return what follows the pieces of a block: the checksums of all its pages, and their seal."""
    sums = compute(plaintext, first_seed)
    return sums + SUM.pack(xxh3_64_intdigest(sums))


def is_sealed(found: memoryview) -> bool:
    """Whether this is what ``sealed`` has returned."""
    return SUM.pack(xxh3_64_intdigest(found[: -SUM.size])) == found[-SUM.size :]
