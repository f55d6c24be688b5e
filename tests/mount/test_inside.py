"""What containers mount on directories of a mount stays there, whatever other mounts do, and so does what an overlayfs
shows of them."""

from __future__ import annotations

import os
import subprocess
import time
from pathlib import Path

from tests.harness import Cluster, contained, profile, requests, wait_for

NAMES = 1500  # which the kernel is made to forget all at once

CONTAINER = """
mount --bind a b && echo mounted
read what
[ -e b/x ] && echo there
"""


def test_what_a_container_mounts_inside_stays(work: Path, second_mount: Path) -> None:
    for name in ("a", "b", "c"):
        (work / name).mkdir()
    (work / "a" / "x").touch()
    for number in range(NAMES):
        (work / "c" / str(number)).touch()
    for _ in range(3):  # until the kernel believes all names
        for number in range(NAMES):
            os.stat(work / "c" / str(number))
    container = subprocess.Popen(
        contained(work, "sh", "-c", CONTAINER),
        cwd=work, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )
    with container:
        assert container.stdin is not None and container.stdout is not None
        assert container.stdout.readline() == "mounted\n"
        (second_mount / work.name / "c" / "new").touch()
        assert (work / "c" / "new").exists()
        container.stdin.write("\n")
        container.stdin.close()
        assert container.stdout.readline() == "there\n"


def test_an_overlayfs_elsewhere_shows_its_layers(work: Path, tmp_path: Path) -> None:
    """It holds on to the names that it has looked up, and shows none any more that the kernel has thrown away."""
    for name in ("lower/d", "upper", "scratch"):
        (work / name).mkdir(parents=True)
    options = f"lowerdir={work}/lower,upperdir={work}/upper,workdir={work}/scratch"
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", options, tmp_path], check=True)
    try:
        (tmp_path / "d").rmdir()
        (tmp_path / "d").mkdir()  # exchanged with what hides the one below
        (tmp_path / "d" / "f").touch()
        assert (tmp_path / "d" / "f").exists()
    finally:
        subprocess.run(["umount", tmp_path], check=True)


def test_names_are_kept_for_moments_where_something_is_mounted(
    volume: Cluster, work: Path, second_mount: Path
) -> None:
    """And are taken back all the same when others change them."""
    (work / "a" / "b").mkdir(parents=True)
    (work / "a" / "b" / "f").touch()
    inside = work / "inside"
    inside.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", inside], check=True)
    try:
        (inside / "x").touch()
        wait_for(lambda: profile(work.parent)["statistics"]["mount.cache.brief"], 30, "the mount to notice")

        def asked() -> int:
            return requests(work.parent, "lookup")

        before, began, looks = asked(), time.monotonic(), 0
        while time.monotonic() < began + 1 or looks < 1000:
            os.stat(work / "a" / "b" / "f")
            looks += 1
        assert asked() - before < looks, "four names for each"
        for _ in range(50):
            os.stat(work / "a" / "b" / "f")
            (second_mount / work.name / "a" / "b" / "f").rename(second_mount / work.name / "a" / "b" / "g")
            assert not (work / "a" / "b" / "f").exists() and (work / "a" / "b" / "g").exists()
            (work / "a" / "b" / "g").rename(work / "a" / "b" / "f")
            assert (second_mount / work.name / "a" / "b" / "f").exists()
        assert (inside / "x").exists()
    finally:
        subprocess.run(["umount", inside], check=True)
