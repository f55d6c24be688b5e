"""The mount table, mount points that can be used, and names for state files."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fusefs.mount import table
from fusefs.mount.state import MountState, claim, find_state, label_of, states_of, take_failures
from node.wire.errors import Code, FsError
from tests.shortage import no_descriptors

TEXT = r"""22 1 254:0 / / rw,relatime - ext4 /dev/vda rw
90 22 0:57 / /mnt/with\040space rw,nosuid,nodev shared:1 - fuse.fusefs /c/cluster.toml rw,user_id=0
91 22 0:58 / /mnt/with\040space rw - fuse.bindfs /a\134b rw
"""


def test_the_table_is_parsed() -> None:
    mounts = table.read_table(TEXT)
    assert [mount.path for mount in mounts] == ["/", "/mnt/with space", "/mnt/with space"]
    assert mounts[1] == table.Mount("/mnt/with space", "0:57", "fuse.fusefs", "/c/cluster.toml")
    assert mounts[2].source == "/a\\b"


@pytest.mark.parametrize("character", "\f\x1c\x85\u2028")
def test_a_path_may_contain_what_ends_a_line_elsewhere(character: str) -> None:
    (mount,) = table.read_table(f"90 22 0:57 / /mnt/a{character}b rw - fuse.fusefs /c/cluster.toml rw\n")
    assert mount.path == f"/mnt/a{character}b"


def test_the_last_mount_on_a_path_is_on_top(monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = table.read_table(TEXT)
    monkeypatch.setattr(table, "read_table", lambda: mounts)
    top = table.mounted_at("/mnt/with space")
    assert top is not None and top.type == "fuse.bindfs"
    assert table.mounted_at("/mnt") is None


@pytest.mark.parametrize(
    ("below", "cover", "found"),
    [(22, "/srv", False), (80, "/srv/disk", False), (80, "/srv/disk/a", False), (22, "/", True), (22, "/srv/di", True)],
)
def test_what_is_covered_further_up_is_not_at_its_path(
    below: int, cover: str, found: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = "22 22 8:0 / /", "80 22 8:1 / /srv/disk", "90 80 0:57 / /srv/disk/a/m", f"99 {below} 0:9 / {cover}"
    mounts = table.read_table("".join(f"{line} rw - tmpfs x rw\n" for line in lines))
    monkeypatch.setattr(table, "read_table", lambda: mounts)
    assert (table.mounted_at("/srv/disk/a/m") is not None) == found


@pytest.mark.parametrize(
    ("options", "carries"),
    [
        ("rw,lowerdir=/mnt/with\\040space/l:/usr,upperdir=/u,workdir=/w", True),
        ("rw,lowerdir+=/usr,lowerdir+=/mnt/with\\040space", True),
        ("rw,lowerdir=/usr,upperdir=/mnt/with\\040space/u,workdir=/mnt/with\\040space/w", True),
        ("rw,lowerdir=l/1:l/2", True),  # below whatever directory its mounter was in
        ("rw,lowerdir=/mnt/with\\040spaces:/mnt,upperdir=/u,workdir=/w", False),
    ],
)
def test_layers_of_an_overlayfs_are_seen(options: str, carries: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    mounts = table.read_table(f"{TEXT}92 22 0:59 / /merged rw - overlay overlay {options}\n")
    monkeypatch.setattr(table, "read_table", lambda text: mounts)
    assert table.carries_mounts("0:57") is carries


def test_tables_that_are_too_long_to_read_may_hide_anything(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not table.carries_mounts("0:0")
    monkeypatch.setattr(table, "TABLES_BYTES_MAX", 10)
    assert table.carries_mounts("0:0")


def test_tables_that_cannot_be_opened_just_now_are_not_taken_for_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    def list_with_the_last_descriptor(path: str) -> list[str]:
        shortage.enter_context(no_descriptors())
        return []

    with pytest.raises(OSError, match="Too many open files"), ExitStack() as shortage, monkeypatch.context() as patch:
        patch.setattr(os, "listdir", list_with_the_last_descriptor)
        table.carries_mounts("0:0")


def test_nor_are_those_for_which_the_kernel_has_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "open", Mock(side_effect=OSError(errno.ENOMEM, "no memory")), raising=False)
    with pytest.raises(OSError, match="no memory"):
        table.carries_mounts("0:0")


def test_mounts_of_a_cluster_by_any_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = tmp_path / "real"
    real.mkdir()
    (tmp_path / "link").symlink_to(real)
    mounts = [
        table.Mount("/m", "0:1", "fuse.fusefs", table.source_of(real / "cluster.toml")),
        table.Mount("/n", "0:2", "fuse.other", table.source_of(real / "cluster.toml")),
        table.Mount("/o", "0:3", "fuse.fusefs", "/elsewhere/cluster.toml"),
    ]
    monkeypatch.setattr(table, "read_table", lambda: mounts)
    assert table.mounts_of(tmp_path / "link" / "cluster.toml") == mounts[:1]


@given(st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), min_size=1))
def test_a_source_is_ascii_and_tells_the_path(text: str) -> None:
    path = Path("/", text)
    source = table.source_of(path)
    assert source.isascii() and source.isprintable() and " " not in source
    assert table.cluster_of(source) == path


def test_a_plain_path_is_its_own_source() -> None:
    assert table.source_of(Path("/srv/fusefs-1/cluster.toml")) == "/srv/fusefs-1/cluster.toml"


def test_absolute_names_a_mount_point_as_the_mount_table_does(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "link").symlink_to(tmp_path)
    (tmp_path / "mnt").mkdir()
    (tmp_path / "first").symlink_to("link/second")
    (tmp_path / "second").symlink_to("mnt")
    (tmp_path / "circle").symlink_to("circle")
    monkeypatch.chdir(tmp_path)
    mount = str(tmp_path.resolve() / "mnt")
    assert table.absolute("link/mnt/") == table.absolute("second/") == table.absolute("first") == mount
    assert table.absolute("link/missing") == str(tmp_path.resolve() / "missing")
    assert table.absolute("circle") == str(tmp_path.resolve() / "circle")
    assert table.absolute("/") == "/"


def refused(path: Path) -> str:
    with pytest.raises(FsError) as caught:
        table.check_mount_point(str(path))
    assert caught.value.code in (Code.INVALID, Code.BUSY)
    assert "\n" not in caught.value.detail and str(path) in caught.value.detail
    return caught.value.detail


def test_mount_points_that_cannot_be_used(tmp_path: Path) -> None:
    empty = tmp_path / "empty"
    empty.mkdir()
    table.check_mount_point(str(empty))
    assert "does not exist" in refused(tmp_path / "missing")
    (tmp_path / "file").touch()
    assert "not a directory" in refused(tmp_path / "file")
    assert "not empty" in refused(tmp_path)
    assert "is in use" in refused(Path("/proc"))
    with pytest.raises(FsError, match="not UTF-8"):
        table.check_mount_point(os.fsdecode(bytes(tmp_path) + b"/\xff"))


def test_users_of_a_directory_are_named(tmp_path: Path) -> None:
    with open(tmp_path / "file", "w"):
        assert any(user.endswith(f"({os.getpid()})") for user in table.users_of(str(tmp_path)))
    assert not any(user.endswith(f"({os.getpid()})") for user in table.users_of(str(tmp_path)))


def test_only_claims_of_this_user_are_found_without_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "run").mkdir()
    mount, stranger = str(tmp_path / "mnt"), os.geteuid() + 1
    state, lock = claim(tmp_path / "cluster.toml", mount, "")
    try:
        assert table.claims_on(mount) == [state]
        monkeypatch.setattr(os, "geteuid", lambda: stranger)
        assert not table.claims_on(mount)
    finally:
        lock.release()


def test_a_user_is_named_whose_name_was_cut_within_a_letter(tmp_path: Path) -> None:
    name = Path("/proc/self/comm")
    before = name.read_bytes()
    name.write_bytes("eins_zwei_dreiß".encode())  # the kernel keeps 15 bytes
    try:
        with open(tmp_path / "file", "w"):
            assert f"eins_zwei_drei\N{REPLACEMENT CHARACTER} ({os.getpid()})" in table.users_of(str(tmp_path))
    finally:
        name.write_bytes(before)


@given(st.sets(st.text("ab-/.é", min_size=1, max_size=200).map(lambda text: "/" + text.strip("/")), min_size=2))
def test_labels_are_file_names_and_differ(mounts: set[str]) -> None:
    labels = [label_of(mount) for mount in {"/" + mount.strip("/") for mount in mounts}]
    assert len(set(labels)) == len(labels)
    assert all(len(os.fsencode(label)) < 200 and "/" not in label for label in labels)


def test_a_plain_mount_point_is_readable_in_its_label() -> None:
    assert label_of("/root/fusefs") == "mount-root-fusefs"


def test_a_claimed_mount_is_found_while_it_lives(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    cluster = tmp_path / "cluster.toml"
    state, lock = claim(cluster, "/mnt/x", "/log")
    assert state.directory == tmp_path / "run"
    assert state.pid_path.read_text() == f"{os.getpid()}\n", "scripts read pids from it"
    assert state.holder() == os.getpid()
    found = find_state(cluster, "/mnt/x")
    assert found == state and found.info() is not None
    assert [info.mount for _, info in states_of(cluster)] == ["/mnt/x"]
    assert list(states_of(tmp_path / "other.toml")) == []
    with pytest.raises(FsError) as caught:
        claim(cluster, "/mnt/x", "")
    assert caught.value.code is Code.BUSY
    state.socket_path.touch()  # as a process that was killed leaves it
    state.clear()
    lock.release()
    assert state.holder() is None and list(state.directory.iterdir()) == [state.lock_path]
    assert list(states_of(cluster)) == []


def test_state_of_others_is_not_looked_at(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A user mounts a cluster of root's: what root's mounts leave beside cluster.toml is closed to him."""
    monkeypatch.setenv("XDG_RUNTIME_DIR", "/run/user/gone")  # as after a logout
    (tmp_path / "run").mkdir(mode=0)
    user = os.geteuid()
    os.seteuid(user or 65534)
    try:
        assert find_state(tmp_path / "cluster.toml", "/mnt") is None
    finally:
        os.seteuid(user)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_finds_the_state_of_a_users_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Or `down` stops the servers while that flushes. Also where root has mounted on that place before."""
    user, cluster = 2_000_000 + os.getpid(), tmp_path / "cluster.toml"
    (mount,) = table.read_table(f"1 2 0:57 / /mnt rw - fuse.fusefs {cluster} rw,user_id={user},group_id=1")
    directory = Path(f"/tmp/fusefs-{user}")
    try:
        with monkeypatch.context() as patch:
            patch.setattr("fusefs.mount.state.runtime_directories", lambda: [directory])
            state, lock = claim(cluster, "/mnt", "")
        os.chown(directory, user, user)
        (tmp_path / "run").mkdir()
        (tmp_path / "run" / state.lock_path.name).touch()
        assert find_state(cluster, "/mnt", mount.owner) == state
        with monkeypatch.context() as patch:  # it is not asked whether it lives: it may be stopped
            patch.setattr(table, "mounted_at", lambda _: mount)
            patch.setattr(MountState, "holder", lambda one: os.getppid() if one == state else None)
            patch.setattr(os, "statvfs", Mock(side_effect=AssertionError("asked")))
            assert not table.is_dead(str(tmp_path))
        lock.release()
    finally:
        shutil.rmtree(directory)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_leaves_a_user_his_lock_and_follows_none_of_his_links(tmp_path: Path) -> None:
    (run := tmp_path / "run").mkdir()
    os.chown(run, 1234, 1234)
    (precious := tmp_path / "shadow").write_text("root's")
    state, lock = claim(tmp_path / "cluster.toml", "/mnt", "")
    lock.release()
    assert state.lock_path.stat().st_uid == 1234
    state.lock_path.unlink()
    for path in (state.lock_path, state.failure_path, state.warning_path):
        path.symlink_to(precious)
    state.leave_failure("lost")
    state.leave_warning("lost")
    with pytest.raises(OSError, match="symbolic link"):
        claim(tmp_path / "cluster.toml", "/mnt", "")
    assert precious.read_text() == "root's" and precious.stat().st_uid == 0


def test_the_last_word_of_a_mount_is_told_once(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    state, lock = claim(tmp_path / "cluster.toml", "/mnt/x", "")
    state.leave_failure("storage-1 did not answer\n")
    lock.release()
    assert state.take_failure() == "storage-1 did not answer"
    assert state.take_failure() is None
    state.failure_path.touch()  # all that a disk without room takes
    assert state.take_failure(), "not everything was flushed, also where nobody could write down why"


def test_a_failure_in_a_runtime_directory_is_told_for_its_own_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fusefs.mount.state.runtime_directories", lambda: [tmp_path / "runtime"])
    state, lock = claim(cluster := tmp_path / "cluster.toml", "/mnt/x", "")
    state.leave_failure("lost")
    state.clear()
    lock.release()
    assert list(take_failures(tmp_path / "other.toml")) == []
    assert list(take_failures(cluster)) == [("/mnt/x", "lost")]
    assert list(state.directory.iterdir()) == [state.lock_path]


def test_what_any_user_may_mount_or_leave_behind_does_no_harm(tmp_path: Path) -> None:
    assert os.path.realpath(table.cluster_of("/x%00")) == "/x%00"
    state = MountState(tmp_path, "mount-m")
    (tmp_path / "secret").write_text("secret")
    state.failure_path.symlink_to("secret")
    os.mkfifo(state.info_path)
    assert state.take_failure() is None and state.info() is None


def test_a_description_of_a_mount_that_is_no_text_is_none(tmp_path: Path) -> None:
    state = MountState(tmp_path, "mount-m")
    state.info_path.write_bytes(b'{"mount":"/\xed","cluster":"/c.toml","log":""}')
    assert state.info() is None


def test_no_source_keeps_other_mounts_from_being_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(3000):
        (tmp_path / str(number)).symlink_to(str(number + 1))
    mounts = [table.Mount("/m", "0:1", "fuse.fusefs", source) for source in ("/c.toml", "/\udcff", f"{tmp_path}/0")]
    monkeypatch.setattr(table, "read_table", lambda: mounts)
    assert table.mounts_of(Path("/c.toml")) == mounts[:1]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_lease_on_a_lock_does_not_stop_root(tmp_path: Path) -> None:
    state = MountState(tmp_path, "mount-m")
    with state.lock_path.open("w") as file:
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        assert state.holder() is None


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_unmounts_nothing_through_a_link(tmp_path: Path) -> None:
    (tmp_path / "srv" / "data").mkdir(parents=True)
    (tmp_path / "his").symlink_to("srv")
    with pytest.raises(OSError, match="symbolic link"):
        table.unmount(str(tmp_path / "his" / "data"))


LOCKED_OUT = """
import fcntl, os, threading
from fusefs.mount import utab
utab.note("source", "/a", netdev=False)
utab.UTAB_WAIT_S = 0.01
with open(os.environ["LIBMOUNT_UTAB"] + ".lock") as lock:
    fcntl.flock(lock, fcntl.LOCK_EX)
    utab.forget("/a")
    utab.note("source", "/b", netdev=False)
for late in set(threading.enumerate()) - {threading.main_thread()}:
    late.join()
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root changes the table of libmount")
def test_nobody_holds_a_flush_up_by_the_lock_of_libmount(tmp_path: Path) -> None:
    """Any user may take it. In a new process: libmount ignores the environment of one that has changed its user."""
    path = tmp_path / "utab"
    with subprocess.Popen([sys.executable, "-c", LOCKED_OUT], env={**os.environ, "LIBMOUNT_UTAB": str(path)}) as child:
        try:
            assert child.wait(10) == 0
        finally:
            child.kill()
    assert "TARGET=/a " not in path.read_text() and "TARGET=/b " in path.read_text()


@pytest.mark.parametrize("number", [errno.EBUSY, errno.EPERM])
def test_a_mount_is_not_busy_for_being_called_so(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    said = f"fusermount3: failed to unmount /mnt/busybox: {os.strerror(number)}\n"
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(subprocess, "run", Mock(return_value=Mock(returncode=1, stderr=said)))
    with pytest.raises(OSError) as refused:
        table.unmount("/mnt/busybox")
    assert refused.value.errno == number
