"""The disk of one chunk server runs full, or does not read, while the others are well: they take its groups."""

from __future__ import annotations

import errno
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from node.wire.limits import BLOCK_BYTES_MAX
from storage import pagesums
from tests.fault.healing_worker import read_anew
from tests.fault.hosts import CLOCKWORK
from tests.fault.test_healing import FAST, PATIENCE_S, healed, restart, servers
from tests.harness import FUSEFS, LONG, Cluster, cluster, need_fuse, run, wait_for

FILE_BYTES = 3 << 19


@pytest.fixture(name="small_disk")
def mounted(tmp_path: Path) -> Iterator[Path]:
    need_fuse()
    path = tmp_path / "cluster" / "storage-3"
    yield path
    run("umount", "-l", path, check=False)


class Files:
    """Synced files, and how often one was refused."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self._written: dict[Path, bytes] = {}
        self.refused = 0

    def write(self, count: int) -> None:
        for _ in range(count):
            wait_for(partial(self._fits, os.urandom(FILE_BYTES)), PATIENCE_S, "a file to find room")

    def _fits(self, data: bytes) -> bool:
        path = self._top / str(len(self._written))
        try:
            with open(path, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            assert error.errno == errno.ENOSPC
            self.refused += 1
            return False
        self._written[path] = data
        return True

    def check(self) -> None:
        for path, data in self._written.items():
            assert read_anew(path) == data, path


def _add(made: Cluster, *flags: str) -> None:
    run(FUSEFS, "server", "add", made.config, "storage-3", *flags)
    restart(made, "storage-3")
    wait_for(lambda: servers(made).get("storage-3", {}).get("state") == "serving", PATIENCE_S, "the third to serve")


@pytest.mark.timeout(900)
def test_a_disk_that_something_else_fills(small_disk: Path, tmp_path: Path) -> None:
    with cluster(small_disk.parent, FAST, servers=2, replicas=2, capacity="1GiB") as made:
        small_disk.mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=1g,mode=700", "tmpfs", small_disk)
        _add(made)
        files = Files(made.mount(tmp_path / "mnt"))
        run(FUSEFS, "rebalance", made.config, timeout_s=PATIENCE_S)
        files.write(20)
        room = os.statvfs(small_disk)
        used_bytes = (room.f_blocks - room.f_bfree) * room.f_frsize
        run("mount", "-o", f"remount,size={used_bytes + FILE_BYTES}", small_disk)
        with suppress(OSError):
            (small_disk / "ballast").write_bytes(bytes(2 * FILE_BYTES))
        files.write(30)
        print(f"{files.refused} files were refused meanwhile")
        healed(made)
        files.check()


@pytest.mark.skipif(not LONG, reason="runs with LONG=1")
@pytest.mark.timeout(900)
def test_a_strategy_that_gives_a_small_server_too_much(small_disk: Path, tmp_path: Path) -> None:
    with cluster(small_disk.parent, FAST, servers=2, replicas=2, capacity="1GiB") as made:
        files = Files(made.mount(tmp_path / "mnt"))
        files.write(60)
        _add(made, "--capacity", "32MiB")
        run(FUSEFS, "rebalance", made.config, "--strategy", "round-robin", timeout_s=PATIENCE_S)
        assert servers(made)["storage-3"]["groups"] > 5
        files.write(30)
        print(f"{files.refused} files were refused meanwhile")
        healed(made)
        files.check()


def _start_on_a_bad_disk(made: Cluster, loose: Path) -> None:
    environment = {**os.environ, "FUSEFS_TEST_BAD_DISK": str(loose), "PYTHONPATH": str(CLOCKWORK)}
    run(FUSEFS, "up", made.directory, "--only", "storage-1", "--detach", env=environment)


def test_the_only_copy_outlives_a_start_that_cannot_read_its_end(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "cluster", FAST) as made:
        files, data, loose = Files(made.mount(tmp_path / "mnt")), made.directory / "storage-1", tmp_path / "cable"
        files.write(2)
        made.kill(made.server_pids()["storage-1"])
        shutil.rmtree(data / "catalog")  # or it may know of all blocks already
        (segment,) = (data / "segments").iterdir()
        sums_bytes = pagesums.size(BLOCK_BYTES_MAX)  # the last block is whole without those
        loose.write_text(str(segment.stat().st_size - sums_bytes - 1))
        _start_on_a_bad_disk(made, loose)
        assert made.command("fsck", made.config).returncode == 3
        loose.unlink()
        made.audit(60)
        files.check()


@pytest.mark.timeout(900)
def test_a_drain_waits_for_the_only_copies(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "cluster", FAST, servers=2, replicas=1, capacity="1GiB") as made:
        loose = tmp_path / "cable"
        made.kill(made.server_pids()["storage-1"])
        _start_on_a_bad_disk(made, loose)
        files = Files(made.mount(tmp_path / "mnt"))
        files.write(10)
        loose.touch()
        run(FUSEFS, "server", "drain", made.config, "storage-1", "--no-wait")

        def stuck() -> bool:
            told = json.loads(run(FUSEFS, "server", "list", made.config, "--json").stdout)
            return bool(0 < told["stuck_groups"] == told["changing_groups"] == servers(made)["storage-1"]["groups"])

        wait_for(stuck, PATIENCE_S, "all groups to move that can")
        if LONG:
            done = run(FUSEFS, "server", "drain", made.config, "storage-1", check=False)
            assert done.returncode == 3 and "blocks are unreadable" in done.stderr, done
            print(done.stderr, run(FUSEFS, "server", "list", made.config).stdout)
        loose.unlink()
        if LONG:  # by now the disk is tried again more seldom than the command waits
            wait_for(lambda: not servers(made)["storage-1"]["groups"], PATIENCE_S, "the drain to go on by itself")
        run(FUSEFS, "server", "drain", made.config, "storage-1", timeout_s=PATIENCE_S)
        run(FUSEFS, "server", "remove", made.config, "storage-1")
        files.check()
