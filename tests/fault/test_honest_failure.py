"""Full disks, flipped bytes, dead servers and wrong input: one clear answer, and nothing acknowledged is lost."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fusefs.mount.state import label_of
from node.wire.limits import SEGMENT_BYTES_MIN
from storage.segments import segment_name
from tests.fault.test_healing import FAST
from tests.harness import FUSEFS, Cluster, cluster, need_fuse, refused, run, wait_for, write_whole_blocks

MIB = 1 << 20


@pytest.fixture
def tmpfs(tmp_path: Path) -> Iterator[Path]:
    """A small disk of our own that can be filled."""
    need_fuse()
    path = tmp_path / "disk"
    path.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=220m", "tmpfs", path)
    yield path
    run("umount", "-l", path)


def fill(top: Path, unit: int) -> tuple[dict[str, bytes], int]:
    """Write fsynced files until the first error; return what was acknowledged and the error's number."""
    acknowledged: dict[str, bytes] = {}
    for i in range(10_000):
        data = os.urandom(unit)
        try:
            fd = os.open(top / f"fill{i}", os.O_WRONLY | os.O_CREAT)
            try:
                view = memoryview(data)
                while view:
                    view = view[os.write(fd, view) :]
                os.fsync(fd)
            finally:
                os.close(fd)
        except OSError as error:
            return acknowledged, error.errno or 0
        acknowledged[f"fill{i}"] = data
    raise AssertionError("the disk never became full")


def check_full(made: Cluster, mount: Path, unit: int) -> None:
    acknowledged, code = fill(mount, unit)
    assert code == errno.ENOSPC, os.strerror(code)
    assert len(acknowledged) >= 5
    for name, data in acknowledged.items():
        assert (mount / name).read_bytes() == data
    # names can still be removed, and after a restart all is as it was acknowledged
    victim = acknowledged.popitem()[0]
    os.unlink(mount / victim)
    made.umount(mount)
    made.down()
    made.up()
    made.mount(mount)
    assert not (mount / victim).exists()
    for name, data in acknowledged.items():
        assert (mount / name).read_bytes() == data


def test_capacity_reached(tmp_path: Path) -> None:
    need_fuse()
    made = Cluster(tmp_path / "data", capacity="64MiB")
    try:
        made.up()
        check_full(made, made.mount(tmp_path / "mnt"), 3 * MIB)
    finally:
        made.clean()


def test_what_a_full_disk_does_to_open_files(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "data", capacity="64MiB") as made:
        a, b = made.mount(tmp_path / "a"), made.mount(tmp_path / "b")
        before = os.urandom(MIB)
        (a / "own").mkdir()
        (b / "grown").write_bytes(b"a" * 4096)
        direct = os.open(a / "grown", os.O_RDWR | os.O_DIRECT)
        with open(b / "grown", "ab") as theirs:
            theirs.write(b"b" * 4096)
        with open(a / "shared", "w+b", buffering=0) as file, open(b / "shared", "rb") as theirs:
            file.write(before)
            os.fsync(file.fileno())
            assert fill(a, MIB // 2)[1] == errno.ENOSPC
            assert theirs.read() == before
            for _ in range(2):  # until its pages stay
                time.sleep(1)
                assert os.pread(file.fileno(), MIB, 0) == before
            with pytest.raises(OSError, match="No space"):
                os.pwrite(file.fileno(), os.urandom(MIB - 6), 3)
            refused_is_gone = os.pread(file.fileno(), MIB, 0) == before
            assert refused_is_gone
        with pytest.raises(OSError, match="No space"):
            os.pwrite(direct, os.urandom(MIB), 8192)
        assert (b / "grown").read_bytes()[4096:8192] == b"b" * 4096, "the kernel truncates to the size that it knows"
        os.ftruncate(direct, 4096)
        assert (b / "grown").stat().st_size == 4096
        os.close(direct)
        with open(a / "grown", "ab", buffering=0) as log:
            with open(b / "grown", "ab") as theirs:
                theirs.write(b"b")
            with pytest.raises(OSError, match="No space"):
                log.write(os.urandom(MIB // 2))
            log.truncate(4096)  # the same request, but wanted
        assert (b / "grown").stat().st_size == 4096
        descriptor = os.open(a / "own" / "log", os.O_WRONLY | os.O_CREAT)
        os.write(descriptor, os.urandom(MIB))
        assert not (b / "own" / "log").stat().st_size, "lost, because it had to be given back"
        run("true")  # whose close of it, before execve(2), is told first
        with pytest.raises(OSError, match="No space"):
            os.close(descriptor)
        done = run(FUSEFS, "umount", a)
        made.mounts.remove(a)
        assert "no program was told for certain" in done.stderr and done.stderr.count("\n") == 1


def test_disk_full(tmpfs: Path, tmp_path: Path) -> None:
    made = Cluster(tmpfs / "data", capacity="10GiB")
    try:
        made.up()
        check_full(made, made.mount(tmp_path / "mnt"), 5 * MIB)
        sizes = [path.stat().st_size for path in (made.directory / "storage-1" / "segments").glob("*.seg")]
        assert max(sizes) <= 2 * SEGMENT_BYTES_MIN < sum(sizes), "a larger one could not be compacted on this disk"
    finally:
        made.clean()


@pytest.mark.parametrize("size", ["2m", "32k"])  # the second has no room for a line of a log
def test_a_first_start_on_a_full_disk(size: str, tmpfs: Path) -> None:
    run("mount", "-o", f"remount,size={size}", tmpfs)
    said = refused("up", tmpfs / "data", "--detach", code=1)
    assert ("is full" in said or "is too full" in said) and "FsError" not in said
    logged = (tmpfs / "data" / "log" / "metadata-1.log").read_text()
    assert "Traceback" not in logged
    assert "serving" not in logged  # `up --only` and a service manager would take that for a start that went well


def test_a_start_without_room_to_note_a_process(tmpfs: Path) -> None:
    """Above it is a race whether a server or the command is the first to find the disk full."""
    run("mount", "-o", "remount,size=32k", tmpfs)
    refused("up", tmpfs / "data", "--detach", code=1)
    with pytest.raises(OSError, match="No space"):
        (tmpfs / "rest").write_bytes(bytes(MIB))
    said = refused("up", tmpfs / "data", "--detach", code=1)
    assert f"cannot be started: the disk of {tmpfs / 'data'} is full" in said


@contextlib.contextmanager
def losing(made: Cluster, mount: Path, elsewhere: Path) -> Iterator[None]:
    """What is written on a mount meanwhile is lost with its session, and it has noticed that at the end. ``elsewhere``:
    the directory that is written in, on another mount."""
    pid, server = made.mount_pid(mount), made.server_pids()["storage-1"]
    try:
        os.kill(server, signal.SIGSTOP)
        yield
        os.kill(pid, signal.SIGSTOP)
        os.kill(server, signal.SIGCONT)
        assert not any(path.stat().st_size for path in elsewhere.iterdir())
    finally:
        os.kill(server, signal.SIGCONT)
        os.kill(pid, signal.SIGCONT)
    wait_for(lambda: "are lost" in made.log(label_of(str(mount))), 30, "the mount to notice")


def test_who_unmounts_is_told_of_a_loss_that_no_call_has_failed_for(tmp_path: Path) -> None:
    """As in ``cp -r photographs mnt && fusefs umount mnt && rm -r photographs``."""
    need_fuse()
    with cluster(tmp_path / "data") as made:
        a, b = made.mount(tmp_path / "a"), made.mount(tmp_path / "b")
        (a / "own").mkdir()
        (a / "own" / "first").touch()
        with losing(made, a, b / "own"):
            (a / "own" / "photograph").write_bytes(os.urandom(MIB))
        done = run(FUSEFS, "umount", a, check=False)
        made.mounts.remove(a)
        assert done.returncode == 1 and "no program was told" in done.stderr and done.stderr.count("\n") == 1
        made.umount(made.mount(a))


def test_a_copy_that_outlives_the_session_does_not_succeed_with_a_gap(tmp_path: Path) -> None:
    """It has nothing open at that moment, and goes on when all is well again."""
    need_fuse()
    with cluster(tmp_path / "data") as made:
        a, b = made.mount(tmp_path / "a"), made.mount(tmp_path / "b")
        (a / "own").mkdir()
        (a / "own" / "two").touch()
        for name, data in (("one", os.urandom(MIB)), ("two", b""), ("three", b"three")):
            (tmp_path / name).write_bytes(data)
        command = ["cp", "-i", *(tmp_path / name for name in ("one", "two", "three")), a / "own"]
        with contextlib.ExitStack() as stack:
            with losing(made, a, b / "own"):
                cp = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE))
                assert cp.stderr is not None and cp.stderr.read(1), "it asks whether to overwrite the second"
            run("touch", a / "of another")
            _, said = cp.communicate(b"y\n", 60)
        assert cp.returncode == 1 and said.count(b"Input/output error") == 1
        assert (b / "own" / "three").read_bytes() == b"three"
        made.umount(a)


def test_who_has_lost_nothing_goes_on_where_another_has(tmp_path: Path) -> None:
    """Two threads have changed a file and a directory last, in which a program then loses what it does."""
    need_fuse()
    with cluster(tmp_path / "data") as made, ThreadPoolExecutor(1) as other:
        a, b = made.mount(tmp_path / "a"), made.mount(tmp_path / "b")
        (tmp_path / "photograph").write_bytes(os.urandom(MIB))
        (a / "own").mkdir()
        other.submit(os.mkfifo, a / "own" / "pipe").result()
        (a / "own" / "photograph").touch()
        run(FUSEFS, "sync", a)
        with losing(made, a, b / "own"):
            subprocess.run(f"cp photograph {a}/own && mkfifo {a}/own/lost", shell=True, cwd=tmp_path, check=True)
        (a / "one").mkdir()
        other.submit((a / "two").mkdir).result()
        assert sorted(os.listdir(b / "own")) == ["photograph", "pipe"]
        assert "no program was told" in run(FUSEFS, "umount", a, check=False).stderr


def rot(made: Cluster, part: bytes) -> None:
    """Flip a bit of these random bytes, which are stored raw and once."""
    (segment,) = [path for path in made.directory.glob("storage-1/segments/*.seg") if part in path.read_bytes()]
    with open(segment, "r+b") as file:
        file.seek(file.read().index(part))
        file.write(bytes([part[0] ^ 0x40]))


def test_flipped_byte_is_eio_and_named(tmp_path: Path) -> None:
    need_fuse()
    made = Cluster(tmp_path / "data")
    mount = tmp_path / "mnt"
    try:
        made.up()
        made.mount(mount)
        good, bad = os.urandom(MIB), os.urandom(MIB)
        for name, data in (("good", good), ("bad", bad)):
            with open(mount / name, "wb") as f:
                f.write(data)
                os.fsync(f.fileno())
        made.umount(mount)
        made.down()
        rot(made, bad[500_000:500_064])
        made.up()
        made.mount(mount)
        with pytest.raises(OSError) as caught:
            (mount / "bad").read_bytes()
        assert caught.value.errno == errno.EIO
        assert (mount / "good").read_bytes() == good
        logs = "".join(p.read_text(errors="replace") for p in (made.directory / "log").glob("*.log"))
        assert "CORRUPT" in logs.upper()
        from storage.api import encode_block

        name = bytes(encode_block(bad)[0]).hex()
        assert name[:16] in logs, "the log must name the block"
        made.lost = {name}
    finally:
        made.clean()


def test_what_is_written_again_is_whole_although_its_old_copy_has_rotted(tmp_path: Path) -> None:
    """As when the card of a camera is copied a second time, and then erased. Small files go by way of the log."""
    need_fuse()
    with cluster(tmp_path / "data") as made:
        mount, datas = made.mount(tmp_path / "mnt"), [os.urandom(size) for size in (MIB, 40_000, 3000)]
        segment = made.directory / "storage-1" / "segments" / segment_name(1)
        for turn in ("first", "second"):
            for data in datas:
                if turn == "second":
                    rot(made, data[1000:1064])
                with open(mount / f"{turn} {len(data)}", "wb", buffering=0) as file:
                    file.write(data)
                    os.fsync(file.fileno())
            wait_for(lambda: datas[-1] in segment.read_bytes(), 30, "the smallest to leave the log")
        made.umount(mount)
        assert sorted(path.read_bytes() for path in made.mount(mount).iterdir()) == sorted(2 * datas)


@pytest.mark.parametrize("copies", [1, 2])
def test_whoever_has_lost_all_copies_is_told_which_files(tmp_path: Path, copies: int) -> None:
    need_fuse()
    with cluster(tmp_path / "data", FAST, servers=copies, replicas=copies) as made:
        mount, data = made.mount(tmp_path / "mnt"), os.urandom(3 * MIB)
        (mount / "2026" / "summer").mkdir(parents=True)
        write_whole_blocks(mount / "2026" / "summer" / "film", data)
        write_whole_blocks(mount / "2026" / "its beginning", data[:MIB])
        made.umount(mount)
        wait_for(lambda: all(server["blocks"] == 3 for server in made.status()["servers"]), 60, "all copies")
        for segment in made.directory.glob("storage-*/segments/*.seg"):
            with open(segment, "r+b", buffering=0) as file:
                os.pwrite(file.fileno(), bytes(64), segment.read_bytes().index(data[-64:]))
        assert made.command("scrub", made.config).returncode == 3
        wait_for(lambda: made.status()["volume"]["under_replicated_blocks"] == copies, 60, "the loss to be counted")
        assert made.status()["health"] == "degraded"
        again = made.command("scrub", made.config, "--json")
        assert (again.returncode, json.loads(again.stdout)["damaged_blocks"]) == (3, copies), "it is as bad as before"

        done = made.command("fsck", made.config)
        assert done.returncode == 3
        assert done.stdout.endswith(
            f"1 file cannot be read whole:\n  2026/summer/film: 1MiB lost, the first at byte {2 * MIB}\n"
        )
        (file_hit,) = json.loads(made.command("fsck", made.config, "--json").stdout)["files"]
        made.mount(mount)
        assert (mount / file_hit["path"]).stat().st_ino == file_hit["inode"]
        (mount / file_hit["path"]).unlink()
        wait_for(lambda: made.status()["health"] == "healthy", 60, "nobody to miss the block any more")


def test_the_only_copy_is_back_soon_after_the_disk_gives_it_again(tmp_path: Path) -> None:
    need_fuse()
    with cluster(tmp_path / "data") as made:
        mount, data = made.mount(tmp_path / "mnt"), os.urandom(MIB)
        (mount / "photograph").write_bytes(data)
        made.umount(mount)
        (segment,) = (made.directory / "storage-1" / "segments").glob("*.seg")
        at = segment.read_bytes().index(data[500_000:500_064])

        def readable() -> bool:
            with contextlib.suppress(OSError):
                return (mount / "photograph").read_bytes() == data
            return False

        with open(segment, "r+b", buffering=0) as file:
            os.pwrite(file.fileno(), bytes(64), at)
            made.mount(mount)
            assert not readable() and "corrupt block" in made.log("storage-1")
            os.pwrite(file.fileno(), data[500_000:500_064], at)
        wait_for(readable, 60, "the block to be read again")


def test_chunk_server_dies_and_returns(tmp_path: Path) -> None:
    need_fuse()
    made = Cluster(tmp_path / "data")
    mount = tmp_path / "mnt"
    try:
        made.up()
        made.mount(mount, "-o", "timeout=6s")
        (mount / "before").write_bytes(b"x" * 200_000)
        made.umount(mount)
        made.mount(mount, "-o", "timeout=6s")
        made.kill(made.server_pids()["storage-1"])
        start = time.monotonic()
        with pytest.raises(OSError):
            (mount / "before").read_bytes()
        with pytest.raises(OSError):
            with open(mount / "during", "wb") as f:
                f.write(b"y" * 3 * MIB)
                os.fsync(f.fileno())
        assert time.monotonic() - start < 45
        assert "before" in os.listdir(mount), "names do not need the chunk server"
        run(FUSEFS, "up", made.directory, "--only", "storage-1", "--detach")
        wait_for(lambda: _reads(mount / "before", b"x" * 200_000), 60, "reads work again")
        (mount / "after").write_bytes(b"z" * 2 * MIB)
        assert (mount / "after").read_bytes() == b"z" * 2 * MIB
    finally:
        made.clean()


def test_stopped_servers_do_not_hang_the_mount(tmp_path: Path) -> None:
    """SIGSTOP: the processes exist and say nothing. Each call ends by its deadline; afterwards all serve again."""
    need_fuse()
    made = Cluster(tmp_path / "data")
    mount = tmp_path / "mnt"
    try:
        made.up()
        made.mount(mount, "-o", "timeout=5s")
        other = made.mount(tmp_path / "other", "-o", "timeout=5s")
        (mount / "f").write_bytes(b"x" * 100_000)
        pids = made.server_pids()
        other.stat()  # else each program waits for that, and looks nothing up
        for pid in pids.values():
            os.kill(pid, signal.SIGSTOP)
        start = time.monotonic()
        programs = [subprocess.Popen(["stat", other / str(i)], stderr=subprocess.DEVNULL) for i in range(5)]
        assert all(program.wait(60) for program in programs)
        assert time.monotonic() - start < 15, "one name after the other was looked up, each for a whole deadline"
        start = time.monotonic()
        done = subprocess.run(["cat", str(mount / "f")], capture_output=True, timeout=30)
        assert done.returncode != 0 or done.stdout == b"x" * 100_000
        command = ["dd", "if=/dev/zero", f"of={mount / 'g'}", "bs=1k", "count=1", "conv=fsync"]
        done = subprocess.run(command, capture_output=True, timeout=30)
        assert done.returncode != 0, "what nobody has stored is not acknowledged as synced"
        assert time.monotonic() - start < 45
        for pid in pids.values():
            os.kill(pid, signal.SIGCONT)
        wait_for(lambda: _reads(mount / "f", b"x" * 100_000), 60, "reads work again")
        (mount / "h").write_bytes(b"again")
        assert (mount / "h").read_bytes() == b"again"
    finally:
        made.clean()


def _reads(path: Path, want: bytes) -> bool:
    try:
        return path.read_bytes() == want
    except OSError:
        return False
