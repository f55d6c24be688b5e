"""Large writes past the page cache leave what writes through it would."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from random import Random
from typing import Any

import pytest

from node.host.direct import PAGE_BYTES
from node.host.disk import PASSING, SystemDisk
from node.wire.limits import DIRECT_BYTES_MIN, DIRECT_STEP_BYTES

DATA = Random(1).randbytes(DIRECT_STEP_BYTES + DIRECT_BYTES_MIN + 77)


def test_appends_of_any_size_with_reads_between(tmp_path: Path) -> None:
    rng, file, whole = Random(2), SystemDisk(tmp_path).open("f", create=True), bytearray()
    for size in (DIRECT_BYTES_MIN, DIRECT_BYTES_MIN + 1, 5, len(DATA), DIRECT_BYTES_MIN - 1, 2 * DIRECT_BYTES_MIN):
        cuts = [0, *sorted(rng.choices(range(size), k=rng.choice((1, 9, 2000)))), size]
        file.pwrite([DATA[start:end] for start, end in zip(cuts, cuts[1:])], len(whole))
        whole += DATA[:size]
        assert file.pread(len(whole) + 1, 0) == whole
    file.pwrite([DATA], 123)  # over what is cached by now
    whole[123 : 123 + len(DATA)] = DATA
    assert file.pread(len(whole) + 1, 0) == whole
    file.fdatasync()
    file.let_go(0, len(whole))
    assert (tmp_path / "f").read_bytes() == whole


class Direct:
    """Stands in for a file system's direct writes, whether this one has any or not."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, opening: int = 0, writing: int = 0, most: int = 0) -> None:
        self.written: list[int] = []
        self.opened: list[int] = []
        real_open, real_write = os.open, os.pwrite

        def open_(path: Any, flags: int, *rest: Any, **more: Any) -> int:
            if flags & os.O_DIRECT and opening:
                raise OSError(opening, "injected")
            return real_open(path, flags & ~os.O_DIRECT, *rest, **more)

        def pwrite(fd: int, data: memoryview, offset: int) -> int:
            assert not offset % PAGE_BYTES and not len(data) % PAGE_BYTES
            self.opened.append(fd)
            if writing:
                raise OSError(writing, "injected")
            self.written.append(real_write(fd, data[: most or None], offset))
            return self.written[-1]

        monkeypatch.setattr(os, "open", open_)
        monkeypatch.setattr(os, "pwrite", pwrite)


@pytest.mark.parametrize(
    ("fault", "direct_bytes"),
    [
        ({}, len(DATA) - 77 - PAGE_BYTES),
        ({"opening": errno.EINVAL}, 0),
        ({"opening": errno.EMFILE}, 0),
        ({"writing": errno.EINVAL}, 0),
        ({"most": 512}, 512),
    ],
)
def test_what_does_not_go_past_the_cache_goes_through_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: dict[str, int], direct_bytes: int
) -> None:
    direct = Direct(monkeypatch, **fault)
    SystemDisk(tmp_path).open("f", create=True).pwrite([DATA[:100], DATA[100:]], 3)
    assert (tmp_path / "f").read_bytes() == bytes(3) + DATA
    assert sum(direct.written) == direct_bytes


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_what_the_disk_says_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    direct = Direct(monkeypatch, writing=code)
    with pytest.raises(OSError) as raised:
        SystemDisk(tmp_path).open("f", create=True).pwrite([DATA], 0)
    assert raised.value.errno == code
    with pytest.raises(OSError):
        fcntl.fcntl(direct.opened[0], fcntl.F_GETFD)


def test_no_file_is_missing_while_its_directory_is_away(tmp_path: Path) -> None:
    """Or a scrub would condemn all blocks of a store that was renamed while it ran."""
    disk = SystemDisk(tmp_path / "segments")
    for reach in (disk.open, disk.remove):
        with pytest.raises(FileNotFoundError):
            reach("f")
    (tmp_path / "segments").rename(tmp_path / "elsewhere")
    for reach in (disk.open, disk.remove):
        with pytest.raises(OSError, match="not where it was") as raised:
            reach("f")
        assert raised.value.errno in PASSING


def test_a_disk_that_is_mounted_over_the_directory_is_left_alone(tmp_path: Path) -> None:
    """It has another store's segments, by the same names: compaction would remove them, and no store starts among
    those of another one."""
    path = tmp_path / "segments"
    disk = SystemDisk(path)
    path.rename(tmp_path / "covered")
    SystemDisk(path).open("theirs", create=True).close()
    for reach in (lambda: disk.remove("theirs"), lambda: disk.open("theirs"), lambda: disk.open("ours", create=True)):
        with pytest.raises(OSError, match="not where it was") as raised:
            reach()
        assert raised.value.errno in PASSING
    assert os.listdir(path) == ["theirs"]


def test_the_room_of_a_disk_that_is_mounted_over_the_directory_is_not_told(tmp_path: Path) -> None:
    """A store asks before it takes blocks: in its open segment underneath, the next start would not find them."""
    path = tmp_path / "segments"
    disk = SystemDisk(path)
    path.rename(tmp_path / "covered")
    path.mkdir()
    with pytest.raises(OSError, match="not where it was"):
        disk.free_bytes()
