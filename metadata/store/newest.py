"""Which segment of a log is the newest, noted beside it: one that is gone, or cut short, cannot say so itself.

The note is written when the segment is durable under its name, and again when it has grown, before anything in what it
tells of is acknowledged. So no crash leaves less than it says, and whoever cuts off a record leaves less.
"""

from __future__ import annotations

from typing import NamedTuple

from metadata.store.disk import Disk, read_file, unless_full, write_file

_NAME = "newest"


class Newest(NamedTuple):
    """A segment's number, and how long its file is at least."""

    number: int
    size: int


def note_newest(disk: Disk, path: str, newest: Newest) -> None:
    """Note it durably. On a full disk the older note stays, which asks for less."""
    with unless_full():
        write_file(disk, f"{path}/{_NAME}", b"%d %d\n" % newest)


def noted_newest(disk: Disk, path: str) -> Newest:
    """Return what was noted; zeros where nothing was: by an older release, or because somebody removed the note to go
    on without what is lost."""
    file = f"{path}/{_NAME}"
    fields = read_file(disk, file).split() if disk.exists(file) else []
    if len(fields) != 2 or not all(field.isdigit() for field in fields):
        return Newest(0, 0)
    return Newest(int(fields[0]), int(fields[1]))


def go_on_without(path: str) -> str:
    """Tell a person how the only member can be started although the log has lost its end."""
    return f"bring it back, or remove {path}/{_NAME} to go on without what is lost"
