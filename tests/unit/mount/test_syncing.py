"""What is opened to ask a mount for a sync."""

from __future__ import annotations

import errno
import os
import select
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

from fusefs.mount import syncing
from node.host.libc import LIBC, checked
from node.wire.errors import Code, FsError

IN_OPEN = 0x20


@pytest.mark.parametrize("ask", [syncing.sync, syncing.flush])
def test_a_link_in_the_place_of_what_was_checked_opens_no_fifo(ask: Callable[[str], None], tmp_path: Path) -> None:
    """Nor a device: root may have named a path in a user's directory."""
    os.mkfifo(tmp_path / "fifo")
    (tmp_path / "link").symlink_to("fifo")
    watch = checked(LIBC.inotify_init1(os.O_CLOEXEC), "inotify")
    try:
        checked(LIBC.inotify_add_watch(watch, bytes(tmp_path / "fifo"), IN_OPEN), "inotify")
        with pytest.raises(FsError) as raised:
            ask(str(tmp_path / "link"))
        assert not select.select([watch], [], [], 0)[0], "it was opened"
    finally:
        os.close(watch)
    assert raised.value.code is Code.INVALID


def test_a_file_that_is_replaced_just_then_is_looked_up_again(tmp_path: Path) -> None:
    """A mount keeps no file for who holds it only by O_PATH."""
    (file := tmp_path / "file").touch()
    stale = OSError(errno.ESTALE, "Stale file handle")
    with mock.patch("os.fstat", side_effect=[stale, stale, file.stat()]), mock.patch.object(syncing, "LIBC") as libc:
        libc.syncfs.return_value = 0
        syncing.write_pages_back(str(file))
    libc.syncfs.assert_called_once()


def test_the_directory_stands_in_for_a_file_that_is_replaced_each_time(tmp_path: Path) -> None:
    """Not for one that is mounted there from elsewhere: another filesystem would be synced."""
    (file := tmp_path / "file").touch()
    with mock.patch.object(syncing, "_open_file", side_effect=OSError(errno.ESTALE, "Stale file handle")):
        with syncing._opened(str(file)) as fd:
            assert os.path.samestat(os.fstat(fd), tmp_path.stat())
        with mock.patch("os.stat", return_value=os.stat("/proc")), pytest.raises(OSError, match="Stale"):
            syncing.write_pages_back(str(file))
