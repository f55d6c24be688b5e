"""What ``fusefs clone`` asks of who calls it."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fusefs.cli.cmd_clone import _check, _check_readable, _prepare, _user
from fusefs.cli.output import Failure
from fusefs.mount.table import Mount
from tests.harness import CI

NOBODY = 65534


@contextmanager
def as_nobody() -> Iterator[None]:
    """Be another user for a moment, with no right that root has."""
    groups = os.getgroups()
    os.setgroups([])
    os.setegid(NOBODY)
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)
        os.setgroups(groups)


@pytest.fixture
def place() -> Iterator[Path]:
    """A directory that everybody reaches, with a tree that everybody may read and a place that everybody may write."""
    made = Path(tempfile.mkdtemp(dir="/tmp"))
    try:
        made.chmod(0o755)
        (made / "source" / "sub").mkdir(parents=True)
        (made / "source" / "sub" / "file").write_text("data")
        (made / "source" / "link").symlink_to("/nowhere")
        (made / "target").mkdir()
        for path in (made / "source", made / "source" / "sub"):
            path.chmod(0o755)
        (made / "source" / "sub" / "file").chmod(0o644)
        (made / "target").chmod(0o777)
        yield made
    finally:
        shutil.rmtree(made)


@pytest.mark.parametrize(
    "change, named",
    [
        (lambda top: (top / "source" / "sub" / "file").chmod(0o600), "sub/file"),
        (lambda top: (top / "source" / "sub").chmod(0o711), "sub"),
        (lambda top: (top / "source" / "sub").chmod(0o744), "sub"),
        (lambda top: (top / "source").chmod(0o700), "source"),
        (lambda top: (top / "target").chmod(0o755), "target"),
    ],
)
def test_what_may_not_be_read_or_made_is_not_cloned(
    place: Path, change: Callable[[Path], None], named: str
) -> None:
    if os.geteuid():
        (pytest.fail if CI else pytest.skip)("this test needs root, to become another user")
    source, parent = str(place / "source"), str(place / "target")
    _check(source, parent, f"{parent}/copy", "copy")
    with as_nobody():
        _check(source, parent, f"{parent}/copy", "copy")
        user = _user()
    assert _user() is None and user is not None and (user.uid, user.gid) == (NOBODY, NOBODY)
    change(place)
    _check(source, parent, f"{parent}/copy", "copy")  # root may
    with as_nobody(), pytest.raises(Failure) as refused:
        _check(source, parent, f"{parent}/copy", "copy")
    assert "permission denied" in str(refused.value) and f"{named}:" in str(refused.value)


@pytest.mark.parametrize("call, name", [("os.path.isdir", "sub/file"), ("os.path.isdir", "sub"), ("os.scandir", "sub")])
def test_what_is_removed_meanwhile_is_not_refused(
    place: Path, call: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = os.scandir if call == "os.scandir" else os.path.isdir
    victim = place / "source" / name

    def removing(path: str) -> object:
        if path == str(victim):
            victim.rename(place / "gone")
        return real(path)

    with monkeypatch.context() as patch:
        patch.setattr(call, removing)
        _check_readable(str(place / "source"))
    assert not victim.exists()


@pytest.mark.parametrize("source, mode, flushed", [
    ("source/sub", 0o777, "target"), ("source/sub", 0o733, "source/sub"), ("source/link", 0o733, "source"),
])
def test_a_user_need_not_be_able_to_list_the_mount(
    place: Path, source: str, mode: int, flushed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if os.geteuid():
        (pytest.fail if CI else pytest.skip)("this test needs root, to become another user")
    place.chmod(0o711)
    (place / "target").chmod(mode)
    device, asked = place.stat().st_dev, []
    ours = Mount(str(place), f"{os.major(device)}:{os.minor(device)}", "fuse.fusefs", "/etc/fusefs/cluster.toml")
    monkeypatch.setattr("fusefs.cli.cmd_clone.mount_of", lambda *_: ours)
    monkeypatch.setattr("fcntl.ioctl", lambda fd, _: asked.append(os.fstat(fd).st_ino))
    with as_nobody():
        _prepare(str(place / source), str(place / "target" / "copy"))
    assert asked == [(place / flushed).stat().st_ino]


def test_a_file_is_no_place_for_a_clone(place: Path) -> None:
    file = place / "source" / "sub" / "file"
    with pytest.raises(Failure, match="file is not a directory"):
        _check(str(place / "target"), str(file), f"{file}/copy", "copy")


def test_another_users_mount_is_not_believed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    his = Mount(str(tmp_path), "0:57", "fuse.fusefs", "/etc/fusefs/cluster.toml", owner=os.geteuid() + 1)
    monkeypatch.setattr("fusefs.cli.cmd_clone.mount_of", lambda *_: his)
    with pytest.raises(Failure, match="was mounted by user"):
        _prepare(str(tmp_path / "a"), str(tmp_path / "b"))


@pytest.mark.parametrize("swapped", ["from", "to"])
@pytest.mark.parametrize("name", ["file", "directory"])
def test_numbers_of_another_filesystem_are_not_taken(
    tmp_path: Path, swapped: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who owns a directory on the way can put a link in its place, and so choose any inode of the volume."""
    (tmp_path / "from" / "directory").mkdir(parents=True)
    (tmp_path / "from" / "file").touch()
    (tmp_path / "to").mkdir()
    device = tmp_path.stat().st_dev
    ours = Mount(str(tmp_path), f"{os.major(device)}:{os.minor(device)}", "fuse.fusefs", "/etc/fusefs/cluster.toml")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as elsewhere:
        if os.stat(elsewhere).st_dev == device:
            pytest.skip("this test needs two filesystems")
        shutil.copytree(tmp_path / "from", elsewhere, dirs_exist_ok=True)

        def swap(_: str) -> None:
            (tmp_path / swapped).rename(tmp_path / "old")
            (tmp_path / swapped).symlink_to(elsewhere)

        monkeypatch.setattr("fusefs.cli.cmd_clone.mount_of", lambda *_: ours)
        monkeypatch.setattr("fusefs.cli.cmd_clone._flush", swap)
        with pytest.raises(Failure, match="another filesystem"):
            _prepare(str(tmp_path / "from" / name), str(tmp_path / "to" / "copy"))
