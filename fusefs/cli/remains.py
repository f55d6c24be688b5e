"""What the directory of a member that does not run tells about it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from metadata.store import layout
from metadata.store.disk import RealDisk
from metadata.store.scan import has_log
from node.host.paths import open_plain
from node.wire.errors import FatalDiskError, FsError
from node.wire.limits import REASON_BYTES_MAX


def holds_member(data: Path) -> bool:
    """Whether a member was created in this directory, as far as this user can see."""
    with suppress(FatalDiskError):
        return layout.exists(RealDisk(), str(data))
    return False


def why_unfit(data: Path) -> str:
    """Say why the member of this directory will not serve by a mere start; "" where nothing there tells of that."""
    with suppress(OSError, FsError, FatalDiskError):  # it may be another user's, or be removed just now
        if (descriptor := open_plain(data / layout.DIFFERS)) is not None:
            with open(descriptor, "rb") as file:
                return file.read(REASON_BYTES_MAX).decode(errors="replace").strip()
        log = layout.log_path(str(data))  # maybe a link to a disk that is not there
        if holds_member(data) and not (Path(log).is_dir() and has_log(RealDisk(), log)):
            return f"{data.name} has ended, and its log is gone from {log}"
    return ""
