"""What the simulated disks take for granted: the real ones ask the kernel to sync, the right thing at the right time.

No killed process shows a sync that lacks."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import lmdb
import pytest

from metadata.raft.messages import ConfState, HardState, SnapshotMeta
from metadata.store.disk import RealDisk, write_file
from metadata.store.engine_lmdb import LmdbEngine
from metadata.store.newest import noted_newest
from metadata.store.rescue import begin_anew
from node.host.disk import SystemDisk
from node.host.paths import replace_file
from node.host.seal import seal, unseal
from storage.catalog import LmdbCatalog
from tests.harness import rot
from tests.unit.metaserver.world import without_a_thread, world
from tests.unit.store.test_backups import NAME, at_rest, state_of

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


def test_a_loaded_state_has_its_name_before_anything_points_to_it(tmp_path: Path, synced: Synced) -> None:
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    engine.replace([(b"key", b"value")])
    engine.close()
    assert any("state-00000002.mdb" in names for names in synced[: synced.index(b"2\n")] if isinstance(names, list))


def test_the_catalog_is_synced_with_each_commit(tmp_path: Path) -> None:
    """A segment is removed on its word."""
    with closing(LmdbCatalog(tmp_path / "catalog")) as catalog:
        flags = catalog._environment.flags()
    assert flags["sync"] and flags["metasync"]


class Orderly(RealDisk):
    """Allows no change of names while one in another directory is not synced: a loss of power might keep the later."""

    def __init__(self) -> None:
        self.unsynced: set[str] = set()

    def make_directory(self, path: str) -> None:
        if not self.exists(path) and not path.endswith("backup-0"):  # that one counts only once it is renamed
            self.unsynced.add(os.path.dirname(path))
        super().make_directory(path)

    def rename(self, source: str, target: str) -> None:
        changed = {os.path.dirname(source), os.path.dirname(target)}
        assert self.unsynced <= changed, target
        self.unsynced = changed
        super().rename(source, target)

    def sync_directory(self, path: str) -> None:
        self.unsynced.discard(path)
        super().sync_directory(path)


@pytest.mark.parametrize("members", [1, 3], ids=["from its backup", "from the others"])
async def test_a_member_that_makes_its_state_anew_syncs_each_step_before_the_next(
    tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch, members: int
) -> None:
    monkeypatch.setattr("trio.to_thread.run_sync", without_a_thread)
    async with world(tmp_path, members, trailing=5, start=False) as made:
        made.disks[1] = disk = Orderly()
        numbers = range(1, members + 1)
        await made.start(*numbers)
        await at_rest(made, *numbers)
        await made.running[1].crash()
        assert not disk.unsynced
        rot(state_of(made), NAME)
        await made.start(1)
        assert (tmp_path / "metadata-1" / "damaged").exists() and not disk.unsynced


def test_a_log_that_begins_anew_has_a_directory_that_stays_and_is_noted(tmp_path: Path) -> None:
    disk = Orderly()
    begin_anew(disk, f"{tmp_path}/log", b"c" * 16, SnapshotMeta(1, 1, ConfState((1,))), HardState(1, 0, 1), [])
    assert not disk.unsynced and noted_newest(disk, f"{tmp_path}/log").number == 1
