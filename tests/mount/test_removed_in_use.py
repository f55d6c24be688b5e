"""Directories and pipes that programs still use, removed on a mount that does not remember how they were."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.harness import cluster, need_fuse, profile, run, wait_for

CROWD = 1500  # more files than the smallest cache has room for


@pytest.fixture(scope="module", params=["leases=off", "leases=on"])
def mount(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The only one of its cluster: another would hold what is removed for a while."""
    need_fuse()
    base = tmp_path_factory.mktemp("forgetful")
    with cluster(base / "data") as made:
        made.configure({"client": {"lease_cache_bytes": "1MiB"}})
        yield made.mount(base / "a", "-o", request.param)


def inodes(mount: Path) -> int:
    found = os.statvfs(mount)
    return found.f_files - found.f_ffree


def crowd_out(mount: Path) -> None:
    """Have the mount forget all that it knows now."""
    (mount / "crowd").mkdir()
    for number in range(CROWD if profile(mount)["statistics"]["volume.leases.inodes"] else 0):
        os.mknod(mount / "crowd" / str(number), stat.S_IFREG | 0o600)
    os.statvfs(mount)


def test_they_stay_for_as_long_as_they_are_used(mount: Path) -> None:
    kinds: dict[str, tuple[Callable[[Path], None], Callable[[Path], None], int]] = {
        "directory": (os.mkdir, os.rmdir, os.O_RDONLY),
        "pipe": (os.mkfifo, os.unlink, os.O_RDWR),
    }
    used = {}
    try:
        for kind, (make, _, flags) in kinds.items():
            for how in ("removed", "replaced", "new"):
                (mount / f"{kind}-{how}").mkdir()
                make(mount / f"{kind}-{how}" / "it")
                if how != "new":
                    fd = os.open(mount / f"{kind}-{how}" / "it", flags)
                    used[fd] = os.fstat(fd)
        crowd_out(mount)
        count = inodes(mount)
        for kind, (_, remove, _) in kinds.items():
            remove(mount / f"{kind}-removed" / "it")
            os.rename(mount / f"{kind}-new" / "it", mount / f"{kind}-replaced" / "it")
        for fd, before in used.items():
            after = os.fstat(fd)
            assert (after.st_ino, after.st_mode, after.st_nlink) == (before.st_ino, before.st_mode, 0)
            assert after.st_mtime_ns == before.st_mtime_ns
            assert os.listxattr(fd) == []
            assert not stat.S_ISDIR(after.st_mode) or os.listdir(fd) == []
    finally:
        for fd in used:
            os.close(fd)
    wait_for(lambda: inodes(mount) == count - len(used), 10, "their end")


def test_a_shell_removes_its_pipe_and_its_directory(mount: Path) -> None:
    script = "mkdir d; cd d; mkfifo p; exec 3<>p; rm p; rmdir ../d; echo x | cat >&3; head -1 <&3; stat -c %h .; ls"
    assert run("sh", "-ec", script, cwd=mount).stdout == "x\n0\n"
