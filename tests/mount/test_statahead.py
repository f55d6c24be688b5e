"""A process beside the mount lists directories in which names are looked up. Nothing depends on it."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from fusefs.mount import table
from fusefs.mount.statahead import Lister
from node.wire.types import ROOT_INO
from tests.harness import Cluster, alive, children, requests, run, wait_for

FILES = 400
FIRST = 200  # by then the mount knows all names, at the pace of ``begin``


@pytest.fixture
def names(work: Path) -> list[str]:
    for number in range(FILES):
        (work / f"{number:04}").write_bytes(b"x" * number)
    return [f"{work.name}/{number:04}" for number in range(FILES)]


@pytest.fixture
def cold(volume: Cluster, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """A new mount, with the options that are its parameter."""
    mount = volume.mount(tmp_path / "cold", *getattr(request, "param", ()))
    yield mount
    volume.umount(mount)


def listers(parent: int) -> list[int]:
    return [pid for pid in children(parent) if Path(f"/proc/{pid}/cmdline").read_bytes().endswith(b"\0statahead\0")]


def lister_of(parent: int) -> int:
    (pid,) = wait_for(lambda: listers(parent), 10, "its command line, which is empty at first")
    return int(pid)


def begin(mount: Path, names: list[str]) -> None:
    for name in names[:FIRST]:
        os.stat(mount / name)
        time.sleep(0.001)


def sizes(mount: Path, names: list[str]) -> list[int]:
    return [os.stat(mount / name).st_size for name in names]


def test_the_other_names_are_not_looked_up_and_yet_never_old(names: list[str], work: Path, cold: Path) -> None:
    begin(cold, names)
    wait_for(lambda: requests(cold, "releasedir"), 5, "a listing")
    assert sizes(cold, names) == list(range(FILES))
    assert requests(cold, "lookup") < FIRST + (FILES - FIRST) // 2
    os.truncate(work.parent / names[-1], 1)
    os.unlink(work.parent / names[-2])
    assert sizes(cold, names[-1:]) == [1] and not (cold / names[-2]).exists()


@pytest.mark.parametrize("cold", [("-o", "statahead=off")], indirect=True)
def test_it_can_be_turned_off(volume: Cluster, names: list[str], cold: Path) -> None:
    begin(cold, names)
    assert not listers(volume.mount_pid(cold)) and not requests(cold, "opendir")


@pytest.mark.parametrize("fate", [signal.SIGKILL, signal.SIGSTOP])
def test_nobody_waits_for_the_process(fate: int, volume: Cluster, names: list[str], cold: Path) -> None:
    os.kill(lister_of(volume.mount_pid(cold)), fate)
    begin(cold, names)
    assert sizes(cold, names) == list(range(FILES)) and not requests(cold, "opendir")


@pytest.fixture
def lister(cold: Path) -> Iterator[Lister]:
    """One more for that mount, which the test asks by itself."""
    entry = table.mounted_at(str(cold))
    assert entry is not None
    made = Lister(str(cold), entry.device)
    yield made
    made.end()


def listed(lister: Lister, mount: Path, ino: int) -> None:
    before = requests(mount, "releasedir")
    wait_for(lambda: lister.wish(ino) and requests(mount, "releasedir") > before, 10, "a listing")


def test_it_looks_up_no_name_on_its_way(work: Path, cold: Path, lister: Lister) -> None:
    """One that was made void would be nobody's working directory meanwhile."""
    (work / "a/b").mkdir(parents=True)
    descriptor = os.open(cold / work.name / "a/b", os.O_PATH)
    try:
        (work / "a").rename(work / "moved")
        before = requests(cold, "lookup")
        listed(lister, cold, os.fstat(descriptor).st_ino)
        assert requests(cold, "lookup") == before
    finally:
        os.close(descriptor)


def test_directories_that_the_kernel_does_not_know_or_that_are_gone(work: Path, cold: Path, lister: Lister) -> None:
    for name in ("a/b/c", "gone"):
        (work / name).mkdir(parents=True)
    unknown, gone = (work / "a/b").stat().st_ino, (work / "gone").stat().st_ino
    (work / "gone").rmdir()
    lister.wish(gone)
    listed(lister, cold, unknown)
    (work / "a/b").rename(work / "b")
    here = cold / work.name
    assert sorted(str(path.relative_to(here)) for path in here.rglob("*")) == ["a", "b", "b/c"]


def test_it_keeps_nobody_from_unmounting_and_ends_with_a_killed_mount(volume: Cluster, tmp_path: Path) -> None:
    def lists() -> bool:
        lister.wish(ROOT_INO)
        with suppress(FileNotFoundError):
            return os.readlink(f"/proc/{pid}/fd/3") == "/"  # the root of its copy
        return False

    mount = volume.mount(tmp_path / "cold")
    served_by, entry = volume.mount_pid(mount), table.mounted_at(str(mount))
    assert entry is not None
    lister = Lister(str(mount), entry.device)
    try:
        pid, its_own = lister_of(os.getpid()), lister_of(served_by)
        os.kill(served_by, signal.SIGSTOP)  # so the listing does not end
        wait_for(lists, 10, "a listing to begin")
        table.unmount(str(mount))
    finally:
        volume.kill(served_by)
        volume.mounts.remove(mount)
        run("umount", "-l", mount, check=False)
        lister.end()
    wait_for(lambda: not alive(its_own), 10, "it to end")
