"""Whether a database has changed while nobody had it open, also where the checksums of its rows do not reach.

Whoever closes one in order seals it: the digest of the file lies beside it, until it is opened again. One that was not
closed in order, or is large, has no seal.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from xxhash import xxh3_64_digest, xxh3_128

from node.host.disk import PASSING
from node.host.paths import fsync_directory, replace_file
from node.wire.limits import MIB, SEALED_BYTES_MAX


def seal_path(path: Path) -> Path:
    """Where the seal of a file is."""
    return path.with_name(f"{path.name}-seal")


def seal(path: Path) -> None:
    """Seal a file that nobody will change before ``unseal``. A disk that has no room for it leaves it without."""
    with contextlib.suppress(OSError):
        if path.stat().st_size <= SEALED_BYTES_MAX:
            write_seal(path)


def write_seal(path: Path) -> None:
    """Seal a file of any size, durably. OSError."""
    replace_file(seal_path(path), _seal_of(path), 0o600)


def is_as_sealed(path: Path) -> bool:
    """Whether a file has a seal, can be read, and is what it was. The seal stays. Raises only what is PASSING."""
    try:
        return seal_path(path).read_bytes() == _seal_of(path)
    except OSError as error:
        if error.errno in PASSING:
            raise
        return False


def unseal(path: Path) -> bool:
    """Take the seal off, durably, before the file is changed. False, and the seal stays, where the file is not what it
    was; a seal that is damaged itself says nothing."""
    sealed = seal_path(path)
    if not sealed.exists():
        return True
    content = sealed.read_bytes()
    noted, check = content[:-8], content[-8:]
    if check == xxh3_64_digest(noted) and (not path.exists() or noted != _digest(path)):
        return False
    sealed.unlink()
    fsync_directory(path.parent)
    return True


def _seal_of(path: Path) -> bytes:
    digest = _digest(path)
    return digest + xxh3_64_digest(digest)


def _digest(path: Path) -> bytes:
    """Return the digest of what the disk will have: LMDB leaves free pages behind that it never synced."""
    digest = xxh3_128()
    with open(path, "rb") as file:
        os.fdatasync(file.fileno())
        while piece := file.read(MIB):
            digest.update(piece)
    return digest.digest()
