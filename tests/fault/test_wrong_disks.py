"""Servers start on other directories than they had: a disk is not mounted, or was put back from a backup."""

from __future__ import annotations

import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

import pytest

from node.wire.limits import SESSION_RENEW_S
from tests.harness import LONG, Cluster, cluster, need_fuse, stopped, wait_for, write_synced, write_whole_blocks

DATA = os.urandom(12 << 20)  # blocks for each of two servers


def store(made: Cluster, mount: Path) -> None:
    write_whole_blocks(made.mount(mount) / "film", DATA)
    made.down()


def missing(made: Cluster) -> int:
    return int(made.status()["volume"]["under_replicated_blocks"])


def test_a_volume_that_was_made_by_mistake_drops_nothing_of_the_true_one(tmp_path: Path) -> None:
    """The member shares its disk with one of the chunk servers, and the two are a cluster when the other one starts."""
    need_fuse()
    with cluster(tmp_path / "data", servers=2) as made:
        store(made, tmp_path / "mnt")
        for name in "metadata-1", "storage-1":
            (made.directory / name).rename(tmp_path / name)
            made.start(name)
        wait_for(lambda: made.status()["servers"][0]["state"] == "serving", 60, "the new volume")
        (made.mount(tmp_path / "mnt") / "new").write_bytes(DATA[: 1 << 20])
        made.umount(tmp_path / "mnt")
        done = made.command("up", made.directory, "--only", "storage-2", "--detach")
        assert done.returncode == 7 and "blocks of another volume" in done.stderr
        made.down()
        for name in "metadata-1", "storage-1":
            shutil.rmtree(made.directory / name)
            (tmp_path / name).rename(made.directory / name)
        made.up()
        assert made.command("fsck", made.config).returncode == 0


def swap_member(made: Cluster, away: Path, back: Path | None) -> None:
    """Kill the only member, and start it with another directory, or an empty one."""
    made.kill(made.server_pids()["metadata-1"])
    (made.directory / "metadata-1").rename(away)
    if back is not None:
        back.rename(made.directory / "metadata-1")
    made.start("metadata-1")


def test_a_mount_waits_for_its_own_volume(tmp_path: Path) -> None:
    """In another one its programs would get inode numbers that are those of other files when the disk is back."""
    need_fuse()
    with cluster(tmp_path / "data") as made:
        mount = made.mount(tmp_path / "mnt", "-o", "timeout=2")
        write_synced(mount / "payroll", "January")
        with open(mount / "payroll") as opened:
            swap_member(made, tmp_path / "disk", None)
            with pytest.raises(TimeoutError):
                write_synced(mount / "scratch", "")
            assert not made.status()["sessions"]
            swap_member(made, tmp_path / "mistake", tmp_path / "disk")
            assert opened.read() == "January"
        write_synced(mount / "more", "February")


def past_pages(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_DIRECT)


def test_a_mount_does_not_go_on_with_a_state_that_was_put_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever reaches it fails at once. Pages go a moment later: a sync does not wait for the kernel to drop them."""
    need_fuse()
    # Commands come from another process: a child of this one would close its files, and wait for the stopped mount
    monkeypatch.setattr("tests.harness.LONG", False)
    with cluster(tmp_path / "data") as made:
        made.down()
        shutil.copytree(made.directory / "metadata-1", tmp_path / "backup")
        made.up()
        old = made.mount(tmp_path / "old")
        for number in range(20):
            write_synced(old / str(number), "mine")
        time.sleep(SESSION_RENEW_S + 1)
        with open(old / "3", "rb", opener=past_pages) as direct, open(old / "4", "rb") as cached:
            assert cached.read() == b"mine"
            asleep = made.mount_pid(old)
            with stopped(asleep):
                swap_member(made, tmp_path / "lost", tmp_path / "backup")
                new = made.mount(tmp_path / "new")
                for number in range(40):  # the same session, the same inodes, and a longer log
                    write_synced(new / str(number), "secret")
            for look in partial(write_synced, old / "more", ""), direct.read, partial(os.listdir, old):
                with pytest.raises(OSError, match="Input/output"):
                    pytest.fail(f"{look} has returned {look()!r}")
            with pytest.raises(OSError, match="Input/output"):
                wait_for(lambda: os.pread(cached.fileno(), 100, 0) != b"mine", 2, "the pages to go")
        made.command("umount", old)
        assert not os.path.ismount(old)


@pytest.mark.skipif(not LONG, reason="a drain takes a quarter of a minute")
def test_a_state_that_is_put_back_finds_what_has_moved_since(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "data", servers=2, replicas=1) as made:
        store(made, tmp_path / "mnt")
        shutil.copytree(made.directory / "metadata-1", tmp_path / "backup")
        made.up()
        assert made.command("server", "drain", made.directory, "storage-2").returncode == 0
        made.down()
        shutil.rmtree(made.directory / "metadata-1")
        (tmp_path / "backup").rename(made.directory / "metadata-1")
        made.up()
        wait_for(lambda: "the state is of a backup" in made.log("metadata-1"), 60, "a later table")
        assert (made.mount(tmp_path / "mnt") / "film").read_bytes() == DATA
        write_whole_blocks(tmp_path / "mnt" / "more", DATA[::-1])


def test_a_cluster_is_not_healthy_while_the_only_copies_are_gone(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "data") as made:
        store(made, tmp_path / "mnt")
        (made.directory / "storage-1").rename(tmp_path / "disk")
        done = made.command("up", made.directory, "--detach")
        assert done.returncode == 0 and "storage-1 came back empty" in done.stderr
        wait_for(lambda: missing(made) == 12, 60, "the loss to be counted")
        assert made.status()["health"] == "degraded"
        made.down()
        shutil.rmtree(made.directory / "storage-1")
        (tmp_path / "disk").rename(made.directory / "storage-1")
        assert not made.command("up", made.directory, "--detach").stderr
        wait_for(lambda: made.status()["health"] == "healthy", 60, "the blocks to count again")
        assert (made.mount(tmp_path / "mnt") / "film").read_bytes() == DATA


def test_a_copy_of_a_cluster_that_lacks_a_disk_does_not_read_from_the_original(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "data", servers=2) as made:
        store(made, tmp_path / "mnt")
        shutil.copytree(made.directory, tmp_path / "copy", ignore=shutil.ignore_patterns("storage-2", "*.sock"))
        made.up()
        with cluster(tmp_path / "copy") as copy:
            copy.audited = False  # it has lost blocks
            assert copy.command("fsck", copy.directory).returncode == 3


def test_what_the_only_member_of_a_backup_needs_comes_out_of_quarantine(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "data") as made:
        store(made, tmp_path / "mnt")
        shutil.copytree(made.directory / "metadata-1", tmp_path / "backup")
        made.up()
        (made.mount(tmp_path / "mnt") / "film").unlink()
        made.umount(tmp_path / "mnt")

        def collected() -> bool:
            made.command("gc", made.config)
            return not made.status()["servers"][0]["blocks"]

        wait_for(collected, 60, "its blocks to be deleted")
        made.down()
        shutil.rmtree(made.directory / "metadata-1")
        (tmp_path / "backup").rename(made.directory / "metadata-1")
        made.up()
        wait_for(lambda: made.status()["servers"][0]["blocks"] == 12 and not missing(made), 60, "them to be back")
        assert (made.mount(tmp_path / "mnt") / "film").read_bytes() == DATA


def test_what_is_synced_while_a_wiped_server_starts_is_kept(tmp_path: Path) -> None:
    """Writers go by addresses, and are at the new store before it has found the leader: the first member is away."""
    need_fuse()
    with cluster(tmp_path / "data", members=3, servers=3) as made:
        mount = made.mount(tmp_path / "mnt")
        write_synced(mount / "first", "so that the table stays")
        made.kill(*[made.server_pids()[name] for name in ("metadata-1", "storage-1")])
        shutil.rmtree(made.directory / "storage-1")
        texts = {mount / str(number): os.urandom(40_000).hex() for number in range(40)}
        with ThreadPoolExecutor(len(texts)) as pool:
            written = pool.map(write_synced, texts, texts.values())
            made.start("storage-1")
            list(written)
        assert made.command("rebalance", made.config).returncode == 0
        made.umount(mount)
        made.mount(mount)
        assert all(path.read_text() == text for path, text in texts.items())
        assert "storage-1" in made.server_pids()


def test_a_wiped_server_does_not_answer_for_the_store_before_it_too(tmp_path: Path) -> None:
    """Both are in the rows, with one address, until the new one is filled. Its copy is one, and no quorum."""
    need_fuse()
    with cluster(tmp_path / "data", servers=3, replicas=3) as made:
        mount = made.mount(tmp_path / "mnt")
        write_synced(mount / "first", DATA[: 1 << 20].hex())
        made.kill(*[pid for name, pid in made.server_pids().items() if name.startswith("storage-")])
        shutil.rmtree(made.directory / "storage-1")
        made.start("storage-1")
        with ThreadPoolExecutor(1) as pool:
            written = pool.submit(write_synced, mount / "second", DATA[-(1 << 20) :].hex())
            assert not wait([written], 4).done
            made.start("storage-2")
            written.result()
