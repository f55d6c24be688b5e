"""What only a real file system shows: a page cache that hides rot, pages that cannot be read or mapped, and space that
is set aside unasked."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from blake3 import blake3

from metadata.store.disk import RealDisk
from metadata.store.engine_lmdb import LmdbEngine
from node.wire.errors import Code, FsError
from storage.catalog import LmdbCatalog
from tests.fault.disks import loop_disk
from tests.fault.test_honest_failure import MIB
from tests.harness import Cluster, cluster, need_fuse, rot, wait_for, write_synced


def stored(made: Cluster, path: Path, data: bytes) -> None:
    """Write a file, and unmount."""
    made.mount(path.parent)
    path.write_bytes(data)
    made.umount(path.parent)


def test_a_scrub_finds_rot_below_the_page_cache(tmp_path: Path) -> None:
    with loop_disk(tmp_path / "disk", "ext4", "150M") as disk, cluster(disk.path / "data") as made:
        path, data = tmp_path / "mnt" / "photograph", os.urandom(60_000)
        stored(made, path, data)
        disk.rot(data[30_000:30_064])
        made.command("scrub", made.config)
        wait_for(lambda: "found by scrubbing" in made.log("storage-1"), 20, "the rot to be found")
        stored(made, path, data)


@pytest.mark.parametrize("where", ["databases", "last page"])
def test_servers_go_on_beside_a_page_that_cannot_be_read(tmp_path: Path, where: str) -> None:
    """To touch it in a mapping is SIGBUS, and to append to it EIO: after each start again."""
    with loop_disk(tmp_path / "disk", "btrfs", "250M") as disk, cluster(disk.path / "data") as made:
        path, data = tmp_path / "mnt" / "photograph", os.urandom(60_000)
        stored(made, path, data)
        made.down()
        if where == "databases":
            for seal in list(made.directory.rglob("*-seal")):
                seal.unlink()  # as after a crash
            disk.rot(bytes.fromhex("dec0efbe01000000"))  # how LMDB begins its files
        else:
            disk.rot(data[-64:])
        disk.boot()
        made.up()
        write_synced(made.mount(path.parent) / "more", data.hex())
        if where == "databases":
            assert "does not read all" in made.log("metadata-1") and "does not fit" in made.log("storage-1")
            assert path.read_bytes() == data
        else:
            with pytest.raises(OSError, match="Input/output error"):
                path.read_bytes()
            path.write_bytes(data)


def test_the_only_member_goes_on_beside_a_page_of_its_log_that_cannot_be_read(tmp_path: Path) -> None:
    with loop_disk(tmp_path / "disk", "btrfs", "250M") as disk, cluster(disk.path / "data") as made:
        mount, texts = made.mount(tmp_path / "mnt"), [os.urandom(4000).hex() for _ in range(10)]
        for index, text in enumerate(texts):
            write_synced(mount / str(index), text)
        made.down()
        segment = max(made.directory.glob("metadata-1/log/*.log"))
        content = segment.read_bytes()
        disk.rot(content[content.index(texts[5].encode()) :][7990:8200])  # reaches into the next record: here alone
        disk.boot()
        made.up()
        made.mount(mount)
        assert "nothing is lost" in made.log("metadata-1") and not segment.exists()
        assert [(mount / str(index)).read_text() for index in range(10)] == texts


def test_bits_that_flip_in_the_databases_before_a_crash_cost_no_file(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "data") as made:
        path, data = tmp_path / "mnt" / "photograph", os.urandom(60_000)
        stored(made, path, data)
        made.down()
        made.up()
        made.kill_all()
        for database in made.directory.glob("*/*/[ds]*.mdb"):
            rot(database, blake3(data).digest()[8:])
        made.up()
        made.mount(path.parent)
        assert path.read_bytes() == data


def test_finished_segments_take_no_more_space_than_they_are_long(tmp_path: Path) -> None:
    with loop_disk(tmp_path / "disk", "xfs", "400M") as disk, cluster(disk.path / "data") as made:
        stored(made, tmp_path / "mnt" / "film", os.urandom(40 * MIB))
        *finished, _ = map(os.stat, sorted(made.directory.glob("storage-1/segments/*")))
        assert finished and all(512 * one.st_blocks < one.st_size + MIB for one in finished)


@contextmanager
def filled(directory: Path, room_bytes: int) -> Iterator[None]:
    with open(directory / "filler", "wb", 0) as filler:
        with suppress(OSError):
            while True:
                os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), 1024)
        filler.truncate(filler.tell() - room_bytes)
        yield
        filler.truncate(0)
        os.fsync(filler.fileno())


def test_a_catalog_that_finds_no_room_says_so(tmp_path: Path) -> None:
    with loop_disk(tmp_path / "d", "ext4", "16M") as disk:
        (disk.path / "catalog").mkdir()
        for room_bytes in (0, 8192):
            with filled(disk.path, room_bytes), pytest.raises(OSError, match="No space"):
                LmdbCatalog(disk.path / "catalog")
        LmdbCatalog(disk.path / "catalog").close()


@pytest.mark.parametrize("room_bytes", [0, MIB])
def test_a_snapshot_that_finds_no_room_leaves_the_old_state(tmp_path: Path, room_bytes: int) -> None:
    items = [(b"%08d" % index, bytes(1000)) for index in range(2000)]
    with loop_disk(tmp_path / "d", "ext4", "16M") as disk, closing(LmdbEngine(RealDisk(), f"{disk.path}/s")) as engine:
        engine.put(b"old", b"1")
        engine.commit()
        before = set(disk.path.glob("s/*"))
        with filled(disk.path, room_bytes):
            with pytest.raises(FsError) as refused:
                engine.load(items)
            assert refused.value.code is Code.NO_SPACE
            assert set(disk.path.glob("s/*")) == before and engine.get(b"old") == b"1"
        engine.replace(items)
