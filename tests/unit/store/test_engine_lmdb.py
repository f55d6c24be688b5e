"""What only the engine on disk has: growth, a full disk, replacement under a crash, kill -9."""

from __future__ import annotations

import os
import signal
import struct
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from mmap import PAGESIZE
from pathlib import Path

import lmdb
import pytest

from metadata.store.disk import File, RealDisk
from metadata.store.engine_lmdb import LmdbEngine
from node.host.seal import unseal
from node.wire.errors import Code, FatalDiskError, FsError

MIB = 1 << 20


class SmallDisk(RealDisk):
    """A real disk that says how much it has left."""

    def __init__(self) -> None:
        self.room = 1 << 40

    def free_bytes(self, path: str) -> int:
        return self.room


def fill(engine: LmdbEngine, first: int, count: int) -> None:
    for index in range(first, first + count):
        engine.put(b"%08d" % index, b"x" * 1000)


def test_the_map_grows_between_commits_without_loss(tmp_path: Path) -> None:
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state", map_bytes=2 * MIB)
    for turn in range(40):
        fill(engine, turn * 200, 200)
        engine.commit()
    assert engine.statistics()["map_bytes"] >= 8 * MIB
    assert engine.statistics()["keys"] == 8000
    engine.close()
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state", map_bytes=2 * MIB)
    fill(engine, 8000, 200)
    engine.commit()
    assert engine.get(b"%08d" % 8199) == b"x" * 1000 and engine.statistics()["keys"] == 8200
    engine.close()


def test_the_map_grows_while_a_state_is_loaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("metadata.store.engine_lmdb.STATE_LOAD_ITEMS", 200)
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state", map_bytes=1 * MIB)
    engine.replace((b"%08d" % index, b"x" * 1000) for index in range(4000))
    fill(engine, 4000, 2000)
    engine.commit()
    assert engine.statistics()["keys"] == 6000
    engine.close()


def begun_with_pages_of(page_bytes: int, path: Path) -> str:
    """An empty state as another machine would have begun it: LMDB goes by the file."""
    path.mkdir()
    file = path / "state-00000001.mdb"
    lmdb.open(str(file), subdir=False, lock=False).close()
    with open(file, "r+b") as opened:
        meta = bytearray(opened.read(512).ljust(page_bytes, b"\0"))
        struct.pack_into("=I", meta, 40, page_bytes)
        opened.seek(0)
        opened.write(meta + struct.pack("=Q", 1) + meta[8:])
        opened.truncate()
    (path / "CURRENT").write_text("1\n")
    return str(path)


@pytest.mark.parametrize("page_bytes", [4096, 16384, 32768])
def test_the_map_grows_whatever_the_size_of_pages(tmp_path: Path, page_bytes: int) -> None:
    engine = LmdbEngine(RealDisk(), begun_with_pages_of(page_bytes, tmp_path / "state"), map_bytes=2 * MIB)
    for turn in range(20):
        fill(engine, turn * 200, 200)
        engine.commit()
    assert engine.statistics()["used_bytes"] > 4000 * 1000
    engine.close()


@pytest.mark.parametrize("page_bytes", [4096, 16384, 32768])
def test_a_commit_asks_for_the_room_that_its_pages_take(tmp_path: Path, page_bytes: int) -> None:
    disk, file = SmallDisk(), tmp_path / "state" / "state-00000001.mdb"
    engine = LmdbEngine(disk, begun_with_pages_of(page_bytes, file.parent))
    fill(engine, 0, 30_000)
    engine.commit()
    before = file.stat().st_size
    for index in range(0, 30_000, 32):
        fill(engine, index, 1)
    disk.room = 0
    while engine.dirty:
        disk.room += MIB
        with suppress(FsError):
            engine.commit()
    assert file.stat().st_size - before < disk.room - MIB
    engine.close()


def test_growth_waits_for_views(tmp_path: Path) -> None:
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state", map_bytes=4 * MIB)
    fill(engine, 0, 1000)
    engine.commit()
    with engine.snapshot() as view:
        fill(engine, 1000, 300)
        engine.commit()
        assert engine.statistics()["map_bytes"] == 4 * MIB
        assert sum(1 for _ in view.items()) == 1000
    fill(engine, 1800, 1)
    engine.commit()
    assert engine.statistics()["map_bytes"] == 8 * MIB
    engine.close()


def rewrite(engine: LmdbEngine, times: int) -> None:
    """Make the state no larger."""
    for _ in range(times):
        fill(engine, 0, 200)
        engine.commit()


def test_views_end_before_they_have_filled_the_map(tmp_path: Path) -> None:
    with closing(LmdbEngine(RealDisk(), f"{tmp_path}/state", map_bytes=4 * MIB)) as engine:
        rewrite(engine, 1)
        with pytest.raises(FsError, match="was ended") as caught, engine.snapshot() as view, engine.snapshot():
            next(rows := view.items())
            rewrite(engine, 20)
            next(rows)
        assert caught.value.code is Code.NO_SPACE and engine.statistics()["map_bytes"] == 8 * MIB
        with engine.snapshot() as view:
            rewrite(engine, 2)
            assert len(list(view.items())) == 200
    LmdbEngine(RealDisk(), f"{tmp_path}/state").close()  # that was not taken for damage


def test_the_map_stays_where_it_is_while_a_thread_copies(tmp_path: Path) -> None:
    with closing(LmdbEngine(RealDisk(), f"{tmp_path}/state", map_bytes=4 * MIB)) as engine, engine.copying():
        fill(engine, 0, 1700)
        engine.commit()
        assert 3 * MIB < engine.statistics()["used_bytes"] < engine.statistics()["map_bytes"] == 4 * MIB


def test_one_view_after_the_other_does_not_fill_the_disk(tmp_path: Path) -> None:
    class Filling(RealDisk):
        def free_bytes(self, path: str) -> int:
            return 12 * MIB - os.path.getsize(f"{path}/state-00000001.mdb")

    with closing(LmdbEngine(Filling(), f"{tmp_path}/state")) as engine:
        rewrite(engine, 1)
        for _ in range(4):
            with pytest.raises(FsError, match="was ended"), engine.snapshot() as view:
                for _ in range(40):
                    rewrite(engine, 1)
                    view.get(b"key")
        assert engine.statistics()["used_bytes"] < 6 * MIB


def test_what_the_state_has_gained_since_a_view_was_ended_is_not_held_against_the_next(tmp_path: Path) -> None:
    with closing(LmdbEngine(disk := SmallDisk(), f"{tmp_path}/state")) as engine:
        disk.room = 5 * MIB
        with pytest.raises(FsError, match="was ended"), engine.snapshot() as view:
            rewrite(engine, 8)
            view.get(b"key")
        disk.room = 1 << 40
        rewrite(engine, 2)
        fill(engine, 0, 5000)
        engine.commit()
        disk.room = 8 * MIB
        with engine.snapshot() as view:
            rewrite(engine, 2)
            assert view.get(b"%08d" % 4999)


def test_a_full_map_ends_the_process_and_loses_nothing_committed(tmp_path: Path) -> None:
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state", map_bytes=1 * MIB)
    fill(engine, 0, 100)
    engine.commit()
    with pytest.raises(FatalDiskError):
        fill(engine, 100, 5000)
    engine.close()
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state", map_bytes=64 * MIB)
    assert engine.statistics()["keys"] == 100
    fill(engine, 100, 5000)
    engine.commit()
    engine.close()


def test_a_full_disk_refuses_the_commit_and_keeps_the_changes(tmp_path: Path) -> None:
    disk = SmallDisk()
    engine = LmdbEngine(disk, f"{tmp_path}/state")
    fill(engine, 0, 100)
    disk.room = 1 * MIB
    for _ in range(2):
        with pytest.raises(FsError) as caught:
            engine.commit()
        assert caught.value.code == Code.NO_SPACE
    assert engine.get(b"%08d" % 99) == b"x" * 1000 and engine.statistics()["dirty"] == 100
    disk.room = 1 << 40
    engine.commit()
    engine.close()
    engine = LmdbEngine(disk, f"{tmp_path}/state")
    assert engine.statistics()["keys"] == 100
    engine.close()


def test_removals_on_a_full_disk_do_not_put_the_commit_out_of_reach(tmp_path: Path) -> None:
    """Nothing can be made until it has succeeded."""
    disk = SmallDisk()
    engine = LmdbEngine(disk, f"{tmp_path}/state")
    fill(engine, 0, 10_000)
    engine.commit()
    before = engine.statistics()["used_bytes"]
    for index in range(0, 10_000, 2):
        engine.delete(b"%08d" % index)
    disk.room = 0
    while engine.dirty:
        disk.room += MIB // 4
        with suppress(FsError):
            engine.commit()
    assert engine.statistics()["used_bytes"] - before < disk.room < before + 6 * MIB
    engine.close()


def test_a_state_that_is_loaded_needs_no_more_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = RealDisk()
    engine = LmdbEngine(disk, f"{tmp_path}/state")
    loaded = engine.load([(b"k", b"new")])

    def full(path: str, *, create: bool = False) -> File:
        raise FsError(Code.NO_SPACE, path)

    with monkeypatch.context() as patched:
        patched.setattr(disk, "open", full)
        engine.switch(loaded)
    assert engine.get(b"k") == b"new"
    engine.close()
    engine = LmdbEngine(disk, f"{tmp_path}/state")
    assert engine.get(b"k") == b"new"
    engine.close()


def dying_at(step: int, real: Callable[..., object]) -> Callable[..., object]:
    calls = iter(range(100))

    def dies(*arguments: object, **named: object) -> object:
        if next(calls) == step:
            raise KeyboardInterrupt
        return real(*arguments, **named)

    return dies


@pytest.mark.parametrize("where", ["sync_directory", "rename", "open"])
def test_a_replacement_that_dies_at_any_step_shows_the_old_or_the_new_state(
    where: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for step in range(6):
        path = f"{tmp_path}/{where}-{step}"
        disk = RealDisk()
        engine = LmdbEngine(disk, path)
        engine.put(b"old", b"1")
        engine.commit()
        with monkeypatch.context() as patch:
            patch.setattr(RealDisk, where, dying_at(step, getattr(RealDisk, where)))
            try:
                engine.replace([(b"new", b"2")])
            except KeyboardInterrupt:
                pass
        engine.close()
        engine = LmdbEngine(disk, path)
        assert engine.range(b"", b"\xff") in ([(b"old", b"1")], [(b"new", b"2")])
        assert [name for name in os.listdir(path) if name.endswith(".mdb")] == [
            f"state-{1 if engine.get(b'old') else 2:08d}.mdb"
        ]
        engine.close()


def test_the_old_state_stays_until_the_pointer_to_the_new_one_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = f"{tmp_path}/state"
    disk = RealDisk()
    engine = LmdbEngine(disk, path)
    loaded = engine.load([(b"new", b"2")])
    with monkeypatch.context() as patch:
        patch.setattr(disk, "sync_directory", dying_at(0, disk.sync_directory))
        with pytest.raises(KeyboardInterrupt):
            engine.switch(loaded)
    engine.close()
    steps: list[str] = []
    monkeypatch.setattr(disk, "sync_directory", lambda path: steps.append(path))
    monkeypatch.setattr(disk, "remove", lambda path: steps.append(path))
    LmdbEngine(disk, path).close()
    assert steps.index(path) < steps.index(f"{path}/state-{1:08d}.mdb")


def test_keys_that_do_not_rise_replace_nothing(tmp_path: Path) -> None:
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    engine.put(b"old", b"1")
    with pytest.raises((FsError, FatalDiskError)):
        engine.replace([(b"b", b""), (b"a", b"")])
    assert engine.range(b"", b"\xff") == [(b"old", b"1")]
    engine.close()


def test_what_reads_back_differently_replaces_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(LmdbEngine(RealDisk(), f"{tmp_path}/state")) as engine:
        engine.replace([(b"key", b"old")])
        before = set(tmp_path.glob("state/*"))
        with monkeypatch.context() as patch, pytest.raises(FsError, match="reads back differently"):
            patch.setattr("node.host.lmdbrows.stored", lambda key, value: value + b"torn")
            engine.replace([(b"key", b"new")])
        assert engine.get(b"key") == b"old" and set(tmp_path.glob("state/*")) == before
        engine.replace([(b"key", b"new")])


def test_a_copy_does_not_take_the_last_room(tmp_path: Path) -> None:
    disk = SmallDisk()
    with closing(LmdbEngine(disk, f"{tmp_path}/state")) as engine:
        disk.room = MIB
        with pytest.raises(FsError) as refused, engine.copying():
            pass
        assert refused.value.code is Code.NO_SPACE


def test_a_pointer_to_nothing_is_refused(tmp_path: Path) -> None:
    LmdbEngine(RealDisk(), f"{tmp_path}/state").close()
    (tmp_path / "state" / "CURRENT").write_bytes(b"7\n")
    with pytest.raises(FsError) as caught:
        LmdbEngine(RealDisk(), f"{tmp_path}/state")
    assert caught.value.code == Code.STATE_DAMAGED


@pytest.mark.parametrize("content", [None, b"", b"\0\0", b"q\n"])
def test_the_only_state_is_the_one_that_counts(tmp_path: Path, content: bytes | None) -> None:
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    engine.replace([(b"key", b"value")])
    engine.close()
    pointer = tmp_path / "state" / "CURRENT"
    if content is None:
        pointer.unlink()
    else:
        pointer.write_bytes(content)
    for _ in range(2):
        engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
        assert engine.get(b"key") == b"value"
        engine.close()


def test_of_two_states_that_nothing_points_to_none_is_taken_away(tmp_path: Path) -> None:
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    engine.put(b"key", b"value")
    engine.commit()
    engine.close()
    pointer = tmp_path / "state" / "CURRENT"
    content = pointer.read_bytes()
    pointer.unlink()
    other = tmp_path / "state" / "state-00000002.mdb"
    other.write_bytes((tmp_path / "state" / "state-00000001.mdb").read_bytes())
    with pytest.raises(FsError) as caught:
        LmdbEngine(RealDisk(), f"{tmp_path}/state")
    assert caught.value.code == Code.STATE_DAMAGED and other.exists()
    pointer.write_bytes(content)
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    assert engine.get(b"key") == b"value"
    engine.close()


def test_a_beginning_that_was_interrupted_is_begun_anew(tmp_path: Path) -> None:
    LmdbEngine(RealDisk(), f"{tmp_path}/state").close()
    (tmp_path / "state" / "CURRENT").unlink()
    LmdbEngine(RealDisk(), f"{tmp_path}/state").close()


@pytest.mark.parametrize("killed", [False, True])
def test_a_file_that_is_no_state_is_refused(tmp_path: Path, killed: bool) -> None:
    LmdbEngine(RealDisk(), f"{tmp_path}/state").close()
    path = tmp_path / "state" / "state-00000001.mdb"
    assert not killed or unseal(path)
    path.write_bytes(b"\xff" * path.stat().st_size)
    with pytest.raises(FsError) as caught:
        LmdbEngine(RealDisk(), f"{tmp_path}/state")
    assert caught.value.code == Code.STATE_DAMAGED


def test_a_state_that_changed_while_it_was_closed_is_refused(tmp_path: Path) -> None:
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    engine.put(b"key", b"value")
    engine.commit()
    engine.close()
    path = tmp_path / "state" / "state-00000001.mdb"
    path.write_bytes(path.read_bytes().replace(b"value", b"Value"))
    for _ in range(2):
        with pytest.raises(FsError, match="has changed since") as caught:
            LmdbEngine(RealDisk(), f"{tmp_path}/state")
        assert caught.value.code == Code.STATE_DAMAGED
    path.write_bytes(path.read_bytes().replace(b"Value", b"value"))
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    assert engine.get(b"key") == b"value"
    engine.close()


def test_what_was_found_damaged_is_not_opened_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.host.lmdbrows.CHECKED_ROWS_MAX", 1000)
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    fill(engine, 0, 2000)
    engine.commit()
    engine.close()
    path = tmp_path / "state" / "state-00000001.mdb"
    assert unseal(path)  # as if it had been killed
    length = path.stat().st_size
    os.truncate(path, 3 * min(PAGESIZE, 32768))
    os.truncate(path, length)  # zeros, as a file system may leave them
    monkeypatch.setattr("node.host.lmdbfile.SEALED_BYTES_MAX", 0)  # too large to be looked through at a start
    with pytest.raises(FatalDiskError):
        engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
        engine.range(b"\0", b"\xff")
    with pytest.raises(FsError, match="the state is damaged") as refused:
        LmdbEngine(RealDisk(), f"{tmp_path}/state")
    assert refused.value.code is Code.STATE_DAMAGED


WRITER = """
import sys
from metadata.store.disk import RealDisk
from metadata.store.engine_lmdb import LmdbEngine
engine = LmdbEngine(RealDisk(), sys.argv[1])
index = int(engine.get(b"applied") or 0)
while True:
    index += 1
    for part in range(20):
        engine.put(b"part%d" % part, b"%d" % index)
    engine.put(b"applied", b"%d" % index)
    if index % 3 == 0:
        engine.commit()
        print(index, flush=True)
"""


def test_kill_leaves_the_last_commit_whole(tmp_path: Path) -> None:
    path, told = f"{tmp_path}/state", 0
    for turn in range(3):
        with subprocess.Popen([sys.executable, "-c", WRITER, path], stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            for _ in range(5 + turn):
                told = int(process.stdout.readline())
            process.send_signal(signal.SIGKILL)
            process.wait()
            told = max([told, *map(int, process.stdout.read().split())])
        engine = LmdbEngine(RealDisk(), path)
        applied = int(engine.get(b"applied") or 0)
        assert applied >= told and applied % 3 == 0
        assert {value for _, value in engine.range(b"part", b"paru")} == {b"%d" % applied}
        engine.close()


def test_a_state_whose_commit_failed_is_not_sealed(tmp_path: Path) -> None:
    """The digest would be of pages that the kernel shows and the disk never got: damage, after the next boot."""
    engine = LmdbEngine(RealDisk(), f"{tmp_path}/state")
    fill(engine, 0, 10)
    engine._transaction.abort()  # so that LMDB refuses the commit
    with pytest.raises(FatalDiskError):
        engine.commit()
    engine.close()
    assert not list(tmp_path.glob("state/*-seal"))
