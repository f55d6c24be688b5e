"""What the simulated disks take for granted: the real ones ask the kernel to sync, the right thing at the right time.

No killed process shows a sync that lacks."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lmdb
import pytest

from metadata.store.disk import RealDisk, write_file
from metadata.store.engine_lmdb import LmdbEngine
from node.host.disk import SystemDisk
from node.host.paths import replace_file
from node.host.seal import seal, unseal

Synced = list[bytes | list[str]]


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> Synced:
    """What each sync has made durable: the bytes of a file, or the names in a directory."""
    found: Synced = []

    def noting(sync: Callable[[int], None]) -> Callable[[int], None]:
        def noted(descriptor: int) -> None:
            path = Path(f"/proc/self/fd/{descriptor}")
            found.append(sorted(os.listdir(path)) if path.is_dir() else path.read_bytes())
            sync(descriptor)

        return noted

    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, noting(getattr(os, name)))
    return found


def test_the_disk_of_a_chunk_server(tmp_path: Path, synced: Synced) -> None:
    disk = SystemDisk(tmp_path / "segments")
    file = disk.open("first", create=True)
    file.pwrite([b"bytes"], 0)
    file.fdatasync()
    file.close()
    disk.fsync_directory()
    assert synced == [["segments"], b"bytes", ["first"]]


def test_the_disk_of_a_member(tmp_path: Path, synced: Synced) -> None:
    write_file(RealDisk(), f"{tmp_path}/file", b"bytes")
    assert synced == [b"bytes", ["file"]]


def test_a_file_that_is_replaced(tmp_path: Path, synced: Synced) -> None:
    replace_file(tmp_path / "file", b"bytes")
    assert synced == [b"bytes", ["file"]]


def test_a_seal_is_never_on_the_disk_beside_other_bytes(tmp_path: Path, synced: Synced) -> None:
    """Else a loss of power would make a good state count as damaged."""
    path = tmp_path / "file"
    path.write_bytes(b"bytes")
    seal(path)
    assert synced[0] == b"bytes"
    synced.clear()
    assert unseal(path) and synced[-1] == ["file"]


def test_a_state_is_synced_when_it_was_loaded_and_with_each_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log forgets what the state has."""
    unsynced: dict[str, bool] = {}
    real_open = lmdb.open

    class Environment:
        def __init__(self, path: str, **options: Any) -> None:
            self._real = real_open(path, **options)
            self._lazy = not (options["sync"] and options["metasync"])

        def begin(self, **options: Any) -> Any:
            unsynced[self._real.path()] = self._lazy or unsynced.get(self._real.path(), False)
            return self._real.begin(**options)

        def sync(self, force: bool = False) -> None:
            unsynced[self._real.path()] &= not force

        def __getattr__(self, name: str) -> Any:
            return getattr(self._real, name)

    monkeypatch.setattr(lmdb, "open", Environment)
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    engine.replace([(b"key", b"value")])
    engine.close()
    assert list(unsynced.values()) == [False, False]
