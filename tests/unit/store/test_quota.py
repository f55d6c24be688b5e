"""A quota that is used up is a full disk, although statvfs(2) tells of room."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest import mock

import lmdb
import pytest

from metadata.store.disk import RealDisk
from metadata.store.engine_lmdb import LmdbEngine
from node.host.exitcodes import describe
from node.wire.errors import Code, FatalDiskError, FsError
from storage.catalog import LmdbCatalog


def of_lmdb(number: int) -> Exception:
    error = lmdb.Error(os.strerror(number))
    error.code = number
    return error


@pytest.mark.parametrize("number", [errno.EDQUOT, errno.EIO], ids=["nothing is written", "a part is"])
def test_a_state_that_is_loaded_meets_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    def items() -> Iterator[tuple[bytes, bytes]]:
        yield b"k", b"new"
        if number == errno.EIO:
            monkeypatch.setattr("os.posix_fallocate", mock.Mock(side_effect=OSError(errno.EDQUOT, "")))
        raise of_lmdb(number)

    with closing(LmdbEngine(RealDisk(), f"{tmp_path}/state")) as engine:
        with pytest.raises(FsError) as caught:
            engine.load(items())
        assert caught.value.code is Code.NO_SPACE and len(list(tmp_path.glob("state/*.mdb"))) == 1


def test_a_disk_that_has_room_and_fails_is_broken(tmp_path: Path) -> None:
    with closing(LmdbEngine(RealDisk(), f"{tmp_path}/state")) as engine:
        with mock.patch("node.host.lmdbrows.stored", side_effect=of_lmdb(errno.EIO)), pytest.raises(FatalDiskError):
            engine.load([(b"k", b"new")])


def test_a_catalog_that_cannot_be_begun_says_so_in_a_line(tmp_path: Path) -> None:
    with mock.patch("lmdb.open", side_effect=of_lmdb(errno.EDQUOT)), pytest.raises(OSError) as caught:
        LmdbCatalog(tmp_path)
    assert describe(caught.value) == f"{tmp_path}: {os.strerror(errno.EDQUOT)}"
