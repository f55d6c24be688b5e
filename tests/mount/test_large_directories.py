"""Real programs in a directory of which a mount cannot remember all, and with trees that are moved."""

from __future__ import annotations

import os
import random
import stat
from pathlib import Path

import pytest

from tests.harness import LONG, cluster, need_fuse, profile, run

FILES = 10_500  # fts sorts by inode from 10,000 on
MOVES = 200


def calls(mount: Path) -> float:
    return profile(mount)["statistics"]["volume.session.leader.calls"]


@pytest.mark.skipif(not LONG, reason="runs with LONG=1")
def test_find_and_rm_ask_for_many_files_at_once_and_see_what_others_changed(tmp_path: Path) -> None:
    need_fuse()
    names = [f"{number:05}" for number in random.Random(1).sample(range(FILES), FILES)]
    with cluster(tmp_path / "data") as made:
        there = made.mount(tmp_path / "a") / "large"
        made.configure({"client": {"lease_cache_bytes": "4MiB"}})
        mount = made.mount(tmp_path / "b", "-o", "statahead=off")
        there.mkdir()
        for name in names:
            os.mknod(there / name, stat.S_IFREG | 0o600)
        assert sorted(os.listdir(mount / "large")) == sorted(names)
        assert not profile(mount)["statistics"]["volume.leases.evicted"]
        for name in names[::1000]:
            (there / name).write_text("x")
        found = run("find", mount / "large", "-type", "f", "-size", "1c", "-printf", "%f\n").stdout.split()
        assert sorted(found) == sorted(names[::1000])
        run("rm", "-r", mount / "large")
        assert not there.exists() and calls(mount) < FILES


def test_trees_are_moved_without_a_request_for_each(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "data") as made:
        mount = made.mount(tmp_path / "a")
        (mount / "done").mkdir()
        for number in range(MOVES):
            (mount / f"staging/{number}/lib").mkdir(parents=True)
        before = calls(mount)
        for number in range(MOVES):
            os.rename(mount / f"staging/{number}", mount / f"done/{number}")
        assert calls(mount) - before < MOVES / 2
        for top in (mount, made.mount(tmp_path / "b")):
            assert len(list(top.glob("done/*/lib"))) == MOVES
            assert [(top / name).stat().st_nlink for name in ("staging", "done")] == [2, 2 + MOVES]
