"""The profile of a mount: its histogram, its document, its socket."""

from __future__ import annotations

import os
import resource
import socket
import stat
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from fusefs.cli.cmd_profile import _follow, document_of, lines_of, read_profile
from fusefs.cli.main import cli
from fusefs.mount import table
from fusefs.mount.metrics import mount_metrics
from fusefs.mount.observe import serve_profile
from fusefs.mount.profile import BUCKETS, MountProfile, OperationProfile, Profile, bucket_of, end_ns, flat
from node.wire.errors import Code, FsError

from .attrs import until


@given(st.integers(0, 3600 * 10**9))
def test_a_duration_lies_in_its_bucket(took_ns: int) -> None:
    bucket = bucket_of(took_ns)
    assert 0 <= bucket < BUCKETS
    assert took_ns < end_ns(bucket)
    assert bucket == 0 or took_ns >= end_ns(bucket - 1)


@given(st.lists(st.integers(1000, 10**10), min_size=1), st.sampled_from([0.5, 0.9, 0.99, 1.0]))
def test_quantiles_are_right_within_a_bucket(durations: list[int], q: float) -> None:
    row = OperationProfile()
    for took_ns in durations:
        row.add(took_ns)
    wanted = sorted(durations)[max(0, -(-int(q * len(durations) * 1000) // 1000) - 1)]
    assert wanted / 1e9 <= row.quantile_s(q) * 1.0001 + 1e-6 or row.quantile_s(q) * 1e9 >= wanted * 0.79
    assert row.quantile_s(1.0) == max(durations) / 1e9


def test_what_was_added_since() -> None:
    row, before = OperationProfile(), OperationProfile()
    for took_ns in (10**9, 2000):
        row.add(took_ns)
    for took_ns in (10**9,):
        before.add(took_ns)
    added = row.since(before)
    assert added.count == 1 and added.total_ns == 2000 and added.max_ns < 10_000


def test_statistics_are_flattened() -> None:
    assert flat({"a": {"b": 1, "c": "text", "d": True}, "e": 2.5}) == {"a.b": 1.0, "a.d": 1.0, "e": 2.5}


def profile() -> Profile:
    made = Profile(["lookup", "read"])
    made.operations["read"].add(1_500_000)
    made.operations["read"].bytes += 4096
    return made


def document(made: Profile) -> MountProfile:
    return MountProfile("/mnt", 2.0, made.operations, {"cache.bytes": 5.0})


async def test_the_socket_gives_it_to_the_owner_only(tmp_path: Path) -> None:
    path = tmp_path / "s.sock"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_profile, path, lambda: document(profile()))
        with trio.fail_after(30):
            await until(lambda: path.exists() and stat.S_IMODE(path.stat().st_mode) == 0o600)
            for _ in range(20):
                seen = await trio.to_thread.run_sync(read_profile, path)
        nursery.cancel_scope.cancel()
    assert seen.operations["read"].count == 1 and seen.statistics == {"cache.bytes": 5.0}
    assert not path.exists()
    with pytest.raises(FsError) as error:
        read_profile(path)
    assert error.value.code is Code.UNREACHABLE


async def test_the_socket_outlives_a_lack_of_descriptors(tmp_path: Path) -> None:
    path, limits = tmp_path / "s.sock", resource.getrlimit(resource.RLIMIT_NOFILE)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_profile, path, lambda: document(profile()))
        with trio.fail_after(30), socket.socket(socket.AF_UNIX) as early:
            await until(lambda: path.exists() and stat.S_IMODE(path.stat().st_mode) == 0o600)
            early.connect(str(path))
            resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
            try:
                await trio.testing.wait_all_tasks_blocked()
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            assert (await trio.to_thread.run_sync(read_profile, path)).mount == "/mnt"
        nursery.cancel_scope.cancel()


def test_what_is_printed() -> None:
    seen = document(profile())
    shown = document_of(seen)
    assert list(shown["operations"]) == ["read"]
    assert shown["operations"]["read"] | {"p50_s": 0, "p99_s": 0} == {
        "count": 1, "errors": 0, "bytes": 4096, "total_s": 0.0015, "p50_s": 0, "p99_s": 0, "max_s": 0.0015
    }  # fmt: skip
    lines = lines_of(seen.operations, seen.elapsed_s)
    assert len(lines) == 2 and lines[1].split()[:3] == ["read", "1", "0.5"]


def test_metrics_show_operations_and_caches() -> None:
    text = mount_metrics(profile(), lambda: {"cache.bytes": 5.0}).render().decode()
    assert 'fusefs_mount_operation_seconds_bucket{le="0.0025",operation="read"} 1.0' in text
    assert 'fusefs_mount_operation_bytes_total{operation="read"} 4096.0' in text
    assert "fusefs_mount_client_cache_bytes 5.0" in text


async def test_no_mode_is_changed_by_the_name_of_the_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, precious = tmp_path / "s.sock", tmp_path / "passwd"
    precious.touch()
    precious.chmod(0o644)
    real = socket.socket.bind

    def overtaken(self: socket.socket, address: str) -> None:
        real(self, address)
        path.unlink()
        path.symlink_to(precious)

    monkeypatch.setattr(socket.socket, "bind", overtaken)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve_profile, path, lambda: document(profile()))
        with trio.fail_after(30):
            await until(path.is_symlink)
        nursery.cancel_scope.cancel()
    assert stat.S_IMODE(precious.stat().st_mode) == 0o644


def test_another_users_mount_is_called_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    his = table.Mount(str(tmp_path), "0:57", table.FUSE_TYPE, f"{tmp_path}/cluster.toml", owner=os.geteuid() + 1)
    monkeypatch.setattr(table, "mounted_at", lambda _: his)
    with pytest.raises(FsError, match=f"mounted by user {his.owner}"):
        cli.main(["profile", str(tmp_path)], standalone_mode=False)


def test_the_panel_spells_out_any_name(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    seen = MountProfile("/[/x]\x1b[2J", 1.0, {}, {})
    monkeypatch.setattr("fusefs.cli.cmd_profile.read_profile", Mock(side_effect=[seen, seen, KeyboardInterrupt]))
    monkeypatch.setattr("fusefs.cli.cmd_profile.PAUSE_S", 0)
    _follow(Path())
    assert r"/[/x]\x1b[2J" in capsys.readouterr().out


@pytest.mark.parametrize("unmounted", [True, False])
def test_the_panel_ends_with_its_mount_and_fails_where_that_only_does_not_answer(
    unmounted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    ours = table.Mount(str(tmp_path), "0:57", table.FUSE_TYPE, f"{tmp_path}/cluster.toml", owner=os.geteuid())
    answers = [MountProfile(ours.path, 1.0, {}, {}), FsError(Code.UNREACHABLE, "no socket")]
    monkeypatch.setattr(table, "mounted_at", Mock(side_effect=[ours, None if unmounted else ours]))
    monkeypatch.setattr(table, "places_of", lambda *_: [ours.path])
    monkeypatch.setattr("fusefs.cli.cmd_profile.find_state", Mock())
    monkeypatch.setattr("fusefs.cli.cmd_profile.read_profile", Mock(side_effect=answers))
    monkeypatch.setattr("fusefs.cli.cmd_profile.PAUSE_S", 0)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    with nullcontext() if unmounted else pytest.raises(FsError, match="no socket"):
        cli.main(["profile", ours.path], standalone_mode=False)
    assert ("is no longer mounted" in capsys.readouterr().out) == unmounted


def test_the_panel_begins_anew_with_the_next_mount_at_its_place(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    old = MountProfile("/mnt", 100.0, {"read": OperationProfile(count=5000, bytes=1 << 30)}, {})
    new = MountProfile("/mnt", 0.5, {"read": OperationProfile(count=7, bytes=1024)}, {})
    monkeypatch.setattr("fusefs.cli.cmd_profile.read_profile", Mock(side_effect=[old, new, KeyboardInterrupt]))
    monkeypatch.setattr("fusefs.cli.cmd_profile.PAUSE_S", 0)
    _follow(Path())
    assert {"7", "14.0", "2KiB"} <= set(capsys.readouterr().out.split())
