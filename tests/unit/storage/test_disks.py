"""What a chunk server remembers of its disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.wire.errors import Code, FsError
from storage.server.disks import check_mounted


def test_a_disk_that_is_not_mounted_is_missed(tmp_path: Path) -> None:
    """Also by a server that was started by hand, beside a configuration that nothing else has been started with."""
    segments, note = tmp_path / "segments", tmp_path / "run" / "storage-1.disk"
    check_mounted(segments, note, b"store", device=lambda path: path == segments)
    with pytest.raises(FsError) as raised:
        check_mounted(segments, note, b"another", device=lambda path: 0)
    assert raised.value.code is Code.STATE_DIFFERS
    check_mounted(segments, note, b"store", device=lambda path: 0)


def test_a_note_that_is_no_text_is_of_another_store(tmp_path: Path) -> None:
    (note := tmp_path / "storage-1.disk").write_bytes(b"\xb6")
    with pytest.raises(FsError, match="is its disk not mounted"):
        check_mounted(tmp_path, note, b"store")


def test_nothing_is_remembered_where_nothing_can_be_kept(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    check_mounted(tmp_path, tmp_path / "file" / "storage-1.disk", b"store", device=lambda path: path == tmp_path)
