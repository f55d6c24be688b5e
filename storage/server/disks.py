"""Whether the disk of a chunk server is mounted where its blocks are meant to be.

A mount point without its disk is an empty directory, just like that of a server that was wiped, or has what was there
before the disk came. A store there would take blocks, with one copy the only ones, that nobody finds any more once the
disk covers them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from node.wire.errors import Code, FsError


def _device(path: Path) -> int:
    return os.stat(path).st_dev


def check_mounted(segments: Path, note: Path, identity: bytes, device: Callable[[Path], int] = _device) -> None:
    """Raise STATE_DIFFERS where another store than before lies beside ``note``, and the one before had a filesystem of
    its own.

    ``note`` is the file that remembers this; its directory is made. Where it cannot be kept nothing is checked: service
    managers wait for mounts by themselves.
    """
    try:
        note.parent.mkdir(mode=0o700, exist_ok=True)
    except OSError:
        return
    apart = device(segments) != device(note.parent)
    if not apart and note.exists() and note.read_text(errors="replace") != identity.hex():
        raise FsError(
            Code.STATE_DIFFERS,
            f"{segments} does not hold the blocks that were there, on a filesystem of its own: is its disk not "
            f"mounted? To go on without them, remove {note}",
        )
    with contextlib.suppress(OSError):
        if apart:
            note.write_text(identity.hex())
        else:
            note.unlink(missing_ok=True)
