"""Blocks between plaintext and their encoded form; large ones in worker threads, because both ways release the GIL."""

from __future__ import annotations

from collections.abc import Sequence

import trio
from msgspec import Struct

from node.threads import in_thread
from node.wire.errors import FsError
from node.wire.limits import KIB
from node.wire.types import Buffer
from storage.api import decode_block, encode_block, name_block

THREAD_BYTES_MIN = 256 * KIB  # up to here a thread hop costs more than the work
BLOCK_COST_BYTES = 16 * KIB  # as much is hashed and packed while Python deals with one block
INLINE_BYTES_MAX = 512 * KIB
THREADS = 2


class Encoded(Struct, gc=False):
    """A block as it travels."""

    block: bytes
    length: int  # of the plaintext
    frame: Buffer


def join(parts: Sequence[Buffer]) -> Buffer:
    """One buffer of all parts; the part itself where there is only one."""
    return parts[0] if len(parts) == 1 else b"".join(parts)


def named(parts: Sequence[Buffer]) -> tuple[Encoded, bytes]:
    """A block that is given in parts, named and not encoded (its frame is empty), and its plaintext."""
    plain = bytes(join(parts))
    return Encoded(name_block(plain), len(plain), b""), plain


class Codec:
    """Encodes and decodes. The number of threads is bounded for all files together."""

    def __init__(self) -> None:
        self._threads = trio.CapacityLimiter(THREADS)

    async def encode(self, plain: Sequence[Sequence[Buffer]]) -> list[Encoded]:
        """Encode blocks, each given in parts."""
        if _inline(len(plain), sum([len(part) for parts in plain for part in parts])):
            return [_encode(parts) for parts in plain]
        return await in_thread(lambda: [_encode(parts) for parts in plain], limiter=self._threads)

    async def decode(self, frame: Buffer, block: bytes, offset: int, length: int, block_length: int) -> Buffer:
        """Return verified plaintext. CORRUPT_BLOCK when it is not what the name says."""
        if length <= THREAD_BYTES_MIN:
            return decode_block(frame, block, offset, length, block_length)
        return await in_thread(decode_block, frame, block, offset, length, block_length, limiter=self._threads)

    async def decode_all(self, blocks: Sequence[Encoded]) -> Sequence[Buffer | FsError]:
        """Decode whole blocks in one go; CORRUPT_BLOCK in the place of each that is not what its name says."""
        if _inline(len(blocks), sum([one.length for one in blocks])):
            return [_decode(one) for one in blocks]
        return await in_thread(lambda: [_decode(one) for one in blocks], limiter=self._threads)


def _inline(blocks: int, size_bytes: int) -> bool:
    """Whether a thread would gain nothing: there is little to do, or most of it needs the interpreter, which would pass
    between thread and loop twice for each small block."""
    return size_bytes <= THREAD_BYTES_MIN or size_bytes <= min(blocks * BLOCK_COST_BYTES, INLINE_BYTES_MAX)


def _decode(one: Encoded) -> Buffer | FsError:
    try:
        return decode_block(one.frame, one.block, 0, one.length, one.length)
    except FsError as error:
        return error


def _encode(parts: Sequence[Buffer]) -> Encoded:
    plain = join(parts)
    block, frame = encode_block(plain)
    return Encoded(block, len(plain), frame)
