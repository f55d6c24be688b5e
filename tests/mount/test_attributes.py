"""Attributes by the system calls that programs use, where a FUSE filesystem easily differs from a local one."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import shutil
import signal
import stat
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fusefs.mount.wanted import WANTED_S
from tests.harness import Cluster, run, wait_for

NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--")


def test_truncating_open_takes_setuid(work: Path) -> None:
    path = work / "tool"
    path.write_bytes(b"x")
    path.chmod(0o6777)
    path.write_bytes(b"by root")
    assert stat.S_IMODE(path.stat().st_mode) == 0o6777
    run(*NOBODY, "sh", "-c", ": > tool", cwd=work)  # by a relative path: the directories above are closed
    assert stat.S_IMODE(path.stat().st_mode) == 0o777


@pytest.mark.parametrize("time_s", [-1 << 40, -(10**10) - 1, 253402300799, 1 << 40])
def test_times_out_of_range_are_clamped(work: Path, time_s: int) -> None:
    path = work / "f"
    path.touch()
    os.utime(path, (time_s, time_s))
    assert (path.stat().st_mtime_ns < 0) == (time_s < 0)
    assert abs(path.stat().st_mtime_ns) > 9 * 10**18


def test_a_nanosecond_before_1970(work: Path) -> None:
    path = work / "f"
    path.touch()
    os.utime(path, ns=(-1, -1))
    assert (path.stat().st_atime_ns, path.stat().st_mtime_ns) == (-1, -1)


def test_attribute_namespaces(work: Path) -> None:
    path = work / "f"
    path.touch()
    for name in ("user.a", "trusted.a", "security.a"):
        os.setxattr(path, name, b"v")
    assert set(os.listxattr(path)) == {"user.a", "trusted.a", "security.a"}
    for name, expected in (("foo.bar", errno.EOPNOTSUPP), ("user.", errno.EINVAL)):
        with pytest.raises(OSError) as caught:
            os.setxattr(path, name, b"v")
        assert caught.value.errno == expected


def test_an_attribute_is_created_by_one_mount_only(work: Path, second_mount: Path) -> None:
    """Programs take that for a lock."""
    together = threading.Barrier(2, timeout=60)
    created = [0] * 100

    def create(top: Path) -> None:
        for i in range(len(created)):
            os.stat(top / str(i))
            together.wait()
            with contextlib.suppress(FileExistsError):
                os.setxattr(top / str(i), "user.lock", b"mine", os.XATTR_CREATE)
                created[i] += 1
            together.wait()

    for i in range(len(created)):
        (work / str(i)).touch()
    other = threading.Thread(target=create, args=(second_mount / work.name,))
    other.start()
    create(work)
    other.join()
    assert created == [1] * len(created)


@pytest.mark.parametrize("flags", [0, os.O_APPEND, os.O_DIRECT], ids=["buffered", "append", "direct"])
def test_a_write_takes_the_capabilities_that_another_mount_has_given(
    flags: int, work: Path, second_mount: Path
) -> None:
    """The mount that writes may have known until then that there are none."""
    path, other = work / "f", second_mount / work.name / "f"
    capable = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)  # cap_net_raw, as in linux/capability.h
    block = mmap.mmap(-1, 4096)
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | flags, 0o755)
    try:
        for i in range(20):
            os.write(fd, block)
            os.setxattr(other, "security.capability", capable)
            if i % 2:
                assert os.getxattr(path, "security.capability") == capable
            os.write(fd, block)
            for where in (path, other):
                assert "security.capability" not in os.listxattr(where)
    finally:
        os.close(fd)


@pytest.mark.parametrize("how", ["conv=notrunc", "oflag=append conv=notrunc", "oflag=direct conv=notrunc"])
def test_a_write_takes_setuid(how: str, work: Path) -> None:
    path = work / "tool"
    path.write_bytes(b"x" * 4096)
    write = f"dd if=/dev/zero of=tool bs=4096 count=1 {how}"
    path.chmod(0o6777)
    run("sh", "-c", write, cwd=work)
    assert stat.S_IMODE(path.stat().st_mode) == 0o6777, "not from root"
    run(*NOBODY, "sh", "-c", write, cwd=work)
    assert stat.S_IMODE(path.stat().st_mode) == 0o777


@pytest.mark.parametrize("change", [": > tool", "echo >> tool"])
def test_who_asks_for_the_mode_alone_is_told_that_setuid_has_gone(change: str, work: Path) -> None:
    """After a write the kernel asks again for size and times only."""
    (work / "tool").touch()
    (work / "tool").chmod(0o6777)
    assert run("stat", "-c", "%a", "tool", cwd=work).stdout == "6777\n"
    run(*NOBODY, "sh", "-c", change, cwd=work)
    assert run("stat", "-c", "%a", "tool", cwd=work).stdout == "777\n"


@pytest.fixture
def direct_tool(volume: Cluster, work: Path, tmp_path: Path) -> Iterator[Path]:
    """An empty setuid file on a mount where no read has the kernel ask for attributes."""
    direct = volume.mount(tmp_path / "direct", "-o", "pages=off")
    try:
        tool = direct / work.name / "own" / "tool"
        tool.parent.mkdir()
        time.sleep(2 * WANTED_S)  # until then the kernel believes nothing of what is made in it
        tool.touch()
        tool.chmod(0o6777)
        yield tool
    finally:
        volume.umount(direct)


def test_who_runs_a_file_that_he_has_filled_past_the_pages(direct_tool: Path) -> None:
    fill = "f = os.open('tool', os.O_WRONLY); os.write(f, open('/usr/bin/id', 'rb').read()); os.close(f)"
    program = f"import os; {fill}; os.execv('./tool', ['id', '-u'])"
    assert run(*NOBODY, "/usr/bin/python3", "-c", program, cwd=direct_tool.parent).stdout == "65534\n"


def test_who_runs_a_file_that_is_filled_after_his_rights_were_checked(direct_tool: Path) -> None:
    """A lease of fcntl(2) holds him there."""
    with open(direct_tool, "wb") as tool:
        fcntl.fcntl(tool, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored
        fcntl.fcntl(tool, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        runner = subprocess.Popen([*NOBODY, "./tool", "-u"], cwd=direct_tool.parent, stdout=subprocess.PIPE)
        wait_for(lambda: fcntl.fcntl(tool, fcntl.F_GETLEASE) != fcntl.F_WRLCK, 30, "the file to be opened")
        program = f"import os; os.write({tool.fileno()}, open('/usr/bin/id', 'rb').read())"
        run(*NOBODY, "/usr/bin/python3", "-c", program, pass_fds=(tool.fileno(),))
    assert runner.communicate(timeout=30)[0] in (b"65534\n", b"")  # ETXTBSY where he is quicker than the close


DIRECT = os.O_RDWR | os.O_DIRECT
BY_CALL = {  # none of them harms a program
    "write": "os.pwrite(f, bytes(1), 15)",
    "direct": f"m = mmap.mmap(-1, 4096); d = os.open('tool', {DIRECT}); os.readv(d, [m]); os.pwrite(d, m, 0)",
    "truncate": "os.truncate('tool', os.fstat(f).st_size + 1)",
    "ftruncate": "os.ftruncate(f, os.fstat(f).st_size + 1)",
    "fallocate": "os.posix_fallocate(f, 0, os.fstat(f).st_size)",
    "copy_file_range": "os.copy_file_range(f, f, 1, 14, 15)",
    "chown": "os.chown('tool', -1, -1)",
}


@pytest.mark.parametrize("uid", [0, 65534], ids=["root", "nobody"])
@pytest.mark.parametrize("call", BY_CALL)
def test_who_runs_a_file_that_somebody_has_changed(call: str, uid: int, work: Path, tmp_path: Path) -> None:
    """A local directory tells what is right. Nobody asks for the mode before the file is run."""
    program = f"import mmap, os; f = os.open('tool', os.O_RDWR); {BY_CALL[call]}"
    change = ("setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "--", "/usr/bin/python3", "-c", program)
    tmp_path.chmod(0o755)
    seen = []
    for place in (work, tmp_path):
        tool = place / "tool"
        shutil.copy("/usr/bin/id", tool)
        os.chown(tool, uid if call == "chown" else 0, 0)
        tool.chmod(0o6777)
        before = run(*NOBODY, "./tool", "-u", cwd=place).stdout
        run(*change, cwd=place)
        after = run(*NOBODY, "./tool", "-u", cwd=place).stdout
        seen.append((before, after, oct(tool.stat().st_mode)))
    assert seen[0] == seen[1]


@pytest.mark.parametrize("call", ["os.pwrite({tool}, bytes(1), 15)", "os.copy_file_range({zero}, {tool}, 1, 0, 15)"])
def test_who_runs_a_new_file_that_somebody_has_changed_through_its_makers_descriptor(call: str, work: Path) -> None:
    """That one bypasses the pages, and a small copy has no task."""
    (work / "zero").write_bytes(bytes(1))
    with open(work / "zero", "rb") as zero, open(work / "tool", "wb", buffering=0) as tool:
        os.fsync(zero.fileno())
        tool.write(Path("/usr/bin/id").read_bytes())
        os.fchmod(tool.fileno(), 0o6777)
        program = "import os; " + call.format(tool=tool.fileno(), zero=zero.fileno())
        run(*NOBODY, "/usr/bin/python3", "-c", program, pass_fds=(tool.fileno(), zero.fileno()))
    assert run(*NOBODY, "./tool", "-u", cwd=work).stdout == "65534\n"


@pytest.mark.parametrize("call", [*BY_CALL, "open"])
def test_setgid_without_execution_stays_with_a_member_of_the_group(call: str, work: Path, tmp_path: Path) -> None:
    """A local directory tells what is right: that depends on the kernel."""
    change = BY_CALL.get(call, "os.open('tool', os.O_WRONLY | os.O_TRUNC)")
    program = f"import mmap, os; f = os.open('tool', os.O_RDWR); {change}"
    tmp_path.chmod(0o755)
    seen: list[list[int]] = []
    for place in (work, tmp_path):
        seen.append([])
        for groups in ("--clear-groups", "--groups=0"):
            tool = place / "tool"
            tool.write_bytes(bytes(4096))
            os.chown(tool, 65534 if call == "chown" else 0, 0)
            tool.chmod(0o2666)
            run("setpriv", "--reuid=65534", "--regid=65534", groups, "--", "/usr/bin/python3", "-c", program, cwd=place)
            seen[-1].append(stat.S_IMODE(tool.stat().st_mode))
    assert seen[0] == seen[1]


@pytest.mark.parametrize("flags", [0, os.O_APPEND, os.O_DIRECT], ids=["buffered", "append", "direct"])
def test_setuid_goes_by_who_writes_and_not_by_who_has_opened(flags: int, work: Path) -> None:
    path = work / "tool"
    path.touch()
    fd = os.open(path, os.O_WRONLY | flags)
    try:
        path.chmod(0o6777)
        os.write(fd, mmap.mmap(-1, 4096))
        assert stat.S_IMODE(path.stat().st_mode) == 0o6777, "not from root"
        write = f"import mmap, os; os.write({fd}, mmap.mmap(-1, 4096))"
        run(*NOBODY, "/usr/bin/python3", "-c", write, pass_fds=(fd,))
        assert stat.S_IMODE(path.stat().st_mode) == 0o777
    finally:
        os.close(fd)


@pytest.mark.parametrize("size", [3, 20 << 20])
def test_times_change_with_writes_only(size: int, work: Path, second_mount: Path) -> None:
    """What has told a program the times of a written file, as git's index does, goes on telling the same."""
    path, elsewhere = work / "f", second_mount / work.name / "f"

    def times(seen: Path) -> tuple[int, int]:
        found = seen.stat()
        return found.st_mtime_ns, found.st_ctime_ns

    with path.open("wb", buffering=0) as file:
        for start in range(0, size, 1 << 20):
            file.write(os.urandom(min(size - start, 1 << 20)))
        written = times(path)
        assert written[0] == written[1]
    assert times(path) == written
    with path.open("rb") as file:
        os.fsync(file.fileno())
    assert times(path) == written
    assert times(elsewhere) == written


def test_times_stay_when_another_mount_asks_for_the_data(work: Path, second_mount: Path) -> None:
    path = work / "f"
    with path.open("wb", buffering=0) as file:
        file.write(b"x")
        before = path.stat()
        after = (second_mount / work.name / "f").stat()
        assert (after.st_mtime_ns, after.st_ctime_ns) == (before.st_mtime_ns, before.st_ctime_ns)


def test_touching_takes_the_time_of_now(work: Path) -> None:
    path = work / "f"
    path.touch()
    for _ in range(30):
        before_ns = time.time_ns()  # finer than the kernel's ticks
        os.utime(path)
        found = path.stat()
        assert before_ns <= found.st_atime_ns == found.st_mtime_ns == found.st_ctime_ns


@pytest.mark.parametrize("replaced", [False, True], ids=["removed", "replaced"])
@pytest.mark.parametrize("make", [os.mkdir, os.mkfifo, Path.touch], ids=["directory", "pipe", "path"])
def test_what_is_removed_while_a_program_has_it(make: Callable[[Path], None], replaced: bool, work: Path) -> None:
    """A shell removes the pipe that it has just opened, and the directory that it works in."""
    path, other = work / "used", work / "other"
    make(path)
    make(other)
    fd = os.open(path, {os.mkdir: os.O_RDONLY, os.mkfifo: os.O_RDWR}.get(make, os.O_PATH))
    try:
        before = os.fstat(fd)
        if replaced:
            other.rename(path)
        else:
            (os.rmdir if make is os.mkdir else os.unlink)(path)
        after = os.fstat(fd)
        assert (after.st_ino, after.st_mode, after.st_nlink) == (before.st_ino, before.st_mode, 0)
        assert os.listxattr(f"/proc/self/fd/{fd}") == []
        if make is os.mkdir:
            assert run(*NOBODY, "/usr/bin/ls", "-la", f"/proc/self/fd/{fd}/", pass_fds=(fd,)).stdout == "total 0\n"
    finally:
        os.close(fd)
