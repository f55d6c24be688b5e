"""Words of the wire: plain types that every layer shares.

Names, paths and symlink targets are ``bytes`` everywhere inside; ``str`` exists only at the command line.
All times are integer nanoseconds since the Unix epoch, all sizes and offsets are bytes.
"""

from __future__ import annotations

from typing import NewType, Union

Ino = NewType("Ino", int)
"""Inode number: 20-bit slot | 44-bit sequence, never reused."""

BlockId = NewType("BlockId", bytes)
"""BLAKE3-256 of a block's plaintext, 32 bytes."""

Buffer = Union[bytes, bytearray, memoryview]
"""What travels as a payload frame: never copied on the way."""

ROOT_INO = Ino(1)
SLASH, NUL = b"/\0"  # what no name has; a number is found in bytes eight times as fast as bytes are
BLOCK_ID_BYTES = 32
SEQUENCE_BITS = 44


def slot_of(ino: int) -> int:
    """Return the slot that an inode number belongs to; the slot names the group that owns it."""
    return ino >> SEQUENCE_BITS
