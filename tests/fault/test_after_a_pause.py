"""What programs find on two mounts after nothing has happened for long, or all leases were lost.

Busy tests never get there: time-outs in the kernel are over, and what it keeps without one is still there. Many scenes
share each pause.
"""

from __future__ import annotations

import random
import resource
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from fusefs.mount.caching import CONTENDED_S
from node.wire.limits import SESSION_LEASE_S
from tests.fault.scenes import Scene
from tests.harness import LONG, Cluster, cluster, need_fuse, seed, stopped

SCENES = 600 if LONG else 30
PAUSES = ("long", "short", "stop", "long", "restart", "short") * 2 if LONG else ("long", "restart")


def pause(kind: str, volume: Cluster, scenes: list[Scene]) -> None:
    if kind == "restart":
        volume.kill(volume.server_pids()["metadata-1"])
        volume.start("metadata-1")
    elif kind == "stop":
        time.sleep(CONTENDED_S)  # what it has not brought would be lost
        with stopped(volume.mount_pid(volume.mounts[0])):
            time.sleep(SESSION_LEASE_S)
            for scene in scenes:
                scene.play(3, (1,))
        time.sleep(CONTENDED_S)  # mappings ask nobody: they show the old bytes until the mount has run again
    else:
        time.sleep(SESSION_LEASE_S if kind == "long" else CONTENDED_S)


@pytest.mark.timeout(1800 if LONG else 300)
def test_two_mounts_are_like_one_local_directory(tmp_path: Path) -> None:
    need_fuse()
    rng = random.Random(seed("after a pause"))
    with ExitStack() as stack:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        local = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        volume = stack.enter_context(cluster(tmp_path / "data"))
        mounts = [volume.mount(tmp_path / name) for name in "ab"]
        scenes = [
            stack.enter_context(closing(Scene([mount / name for mount in mounts], local / name, rng)))
            for name in map(str, range(SCENES))
        ]
        for kind in (None, *PAUSES):
            if kind:
                for scene in scenes:
                    scene.story.append(f"[{kind}]")
                pause(kind, volume, scenes)
            for scene in scenes * 3:
                scene.play(rng.randrange(6), rng.choice(((0,), (1,), (0, 1))))
            wrong = [f"{' '.join(scene.story)}: {scene.wrong}" for scene in scenes if scene.wrong]
            assert not wrong, f"{len(wrong)} scenes, the shortest: {min(wrong, key=len)}"
