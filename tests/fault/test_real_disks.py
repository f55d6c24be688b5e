"""What only a real file system shows: a page cache that hides rot, pages that cannot be read or mapped, and space that
is set aside unasked."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.fault.disks import loop_disk
from tests.fault.test_honest_failure import MIB
from tests.harness import Cluster, cluster, wait_for, write_synced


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


def test_finished_segments_take_no_more_space_than_they_are_long(tmp_path: Path) -> None:
    with loop_disk(tmp_path / "disk", "xfs", "400M") as disk, cluster(disk.path / "data") as made:
        stored(made, tmp_path / "mnt" / "film", os.urandom(40 * MIB))
        *finished, _ = map(os.stat, sorted(made.directory.glob("storage-1/segments/*")))
        assert finished and all(512 * one.st_blocks < one.st_size + MIB for one in finished)
