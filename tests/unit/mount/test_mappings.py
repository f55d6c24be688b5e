"""Which files a process has mapped."""

from __future__ import annotations

import mmap
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import trio

from fusefs.mount.mapped import Mappable
from fusefs.mount.mappings import any_mapped, device_of, mapped_by
from tests.unit.mount.attrs import Opened


def device(path: Path) -> str:
    number = path.stat().st_dev
    return device_of(f"{os.major(number)}:{os.minor(number)}")


def gone() -> int:
    """The number of a process that is no more."""
    done = subprocess.Popen([sys.executable, "-c", ""])
    done.wait()
    return done.pid


def test_devices() -> None:
    assert device_of("0:47") == "00:2f" and device_of("254:1") == "fe:01" and device_of("259:300") == "103:12c"


def test_what_a_process_has_mapped(tmp_path: Path) -> None:
    paths = [tmp_path / name for name in ("with a space", "b", "c")]
    for path in paths:
        path.write_bytes(bytes(mmap.PAGESIZE))
    where, (one, other, open_only) = device(tmp_path), [path.stat().st_ino for path in paths]
    with open(paths[0], "rb") as file, open(paths[2], "rb"):
        mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    found = mapped_by(os.getpid(), where)
    assert one in found and other not in found and open_only not in found
    assert mapped_by(os.getpid(), "ff:ff") == frozenset()
    me, dead = os.getpid(), gone()
    assert mapped_by(dead, where) == frozenset()
    assert any_mapped({other: [me], one: [dead, me]}, where)
    assert not any_mapped({other: [me, dead], one: [dead], 8: []}, where)
    mapping.close()
    assert not any_mapped({one: [me]}, where)


async def test_only_a_mapping_that_programs_can_store_to_counts_at_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "f"
    path.write_bytes(bytes(mmap.PAGESIZE))
    ino, files = path.stat().st_ino, Mappable()
    files.device = device(tmp_path)
    files.opened(Opened(ino=ino, flags=os.O_RDONLY), os.getpid())
    with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0):
        assert files.read_only() == [ino] == files.read_only([ino, ino + 1]) and not await files.still_mapped()
        files.opened(Opened(ino=ino, flags=os.O_RDWR), os.getpid())
        assert not files.read_only() and await files.still_mapped()
    assert not await files.still_mapped()
    blocked = threading.Event()
    monkeypatch.setattr("fusefs.mount.mapped.MAPS_S", 0.01)
    monkeypatch.setattr("fusefs.mount.mapped.any_mapped", lambda openers, device: blocked.wait(60))
    began = trio.current_time()
    assert not await files.still_mapped() and trio.current_time() - began < 10, "nobody waits for ever"
    blocked.set()
