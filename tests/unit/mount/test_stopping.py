"""A mount that is told to stop is waited for while its data move, and no longer."""

from __future__ import annotations

import itertools
import os
import random
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from fusefs.cli import unmounting
from fusefs.cli.output import Failure
from fusefs.client import codec
from fusefs.client.volume import Volume
from fusefs.mount import run
from fusefs.mount.plan import STOP_S
from fusefs.mount.state import Receipt, claim
from node.host import daemon, notify
from node.wire.errors import Code, FsError
from node.wire.limits import MIB, REQUEST_TIMEOUT_S, STOP_FLUSH_S
from storage.api import Put
from tests.unit.client.test_leases import Truth, with_two_mounts
from tests.unit.client.test_slow_leader import fall_behind
from tests.unit.client.test_slow_line import Line, write
from tests.unit.client.world import World, always


@pytest.fixture
def receipt(tmp_path: Path) -> Receipt:
    descriptor = os.open(tmp_path / "receipt", os.O_RDWR | os.O_CREAT)
    os.utime(descriptor, ns=(0, 0))
    return Receipt(descriptor)


@pytest.mark.parametrize("moves", [True, False])
async def test_a_flush_is_not_cut_short_while_data_move(
    moves: bool, receipt: Receipt, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(codec, "THREAD_BYTES_MIN", 1 << 30)  # this clock waits for no thread
    told: list[str] = []
    monkeypatch.setattr(notify, "_send", told.append)
    world, line, life = World(servers=3, replicas=3, alone=True), Line(3 * 125_000), daemon.Lifecycle()
    for store in world.stores.values():
        store.before.append(line if moves else always(Put, Code.UNREACHABLE))
    async with world.mount() as volume:
        await write(volume, b"photograph", random.Random(1).randbytes(16 * MIB))
        life.request_stop("SIGTERM")
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(daemon._limit, life, nursery.cancel_scope, STOP_S)
            nursery.start_soon(run.prolong, life, volume, receipt)
            with nullcontext() if moves else suppress(FsError):  # it may give up by itself; the limit must still come
                await run.flush(volume)
                nursery.cancel_scope.cancel()
        took_s = trio.current_time() - began_s
        assert took_s > STOP_S if moves else took_s == pytest.approx(STOP_S)
        assert (volume.statistics()["write_back"]["dirty_bytes"] == 0) == moves
        assert bool(receipt.touched_ns) == any(one.startswith("EXTEND_TIMEOUT") for one in told) == moves


@pytest.mark.parametrize("in_fits", [False, True])
def test_nor_while_a_slow_leader_takes_the_journal(
    in_fits: bool, receipt: Receipt, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``in_fits``: it stalls again and again, and is quick in between."""
    told: list[str] = []
    monkeypatch.setattr(notify, "_send", told.append)

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        quick = truth.node.apply_one
        await fall_behind(truth, first, 50 if in_fits else 30, monkeypatch)
        if in_fits:
            turns = itertools.cycle([truth.node.apply_one, quick])
            monkeypatch.setattr(truth.node, "apply_one", lambda term: next(turns)(term))
        life = daemon.Lifecycle()
        life.request_stop("SIGTERM")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(daemon._limit, life, nursery.cancel_scope, STOP_S)
            nursery.start_soon(run.prolong, life, first, receipt)
            await run.flush(first)
            nursery.cancel_scope.cancel()
        assert b"f" in truth.names_now()
        assert receipt.touched_ns and any(one.startswith("EXTEND_TIMEOUT") for one in told)

    with_two_mounts(scene)


@pytest.mark.parametrize("moves", [True, False])
def test_who_unmounts_waits_on_while_data_move(moves: bool, receipt: Receipt) -> None:
    """Else ``down`` stops the servers that they are on their way to."""
    ended = [False, True]

    def wait(timeout_s: float) -> bool:
        if moves:
            receipt.touch()
        return ended.pop(0)

    process: Any = SimpleNamespace(wait=wait, pid=1)
    mount = unmounting.LocalMount("/mnt", "", "", None, receipt)
    if moves:
        unmounting._wait_flushed(mount, process)
    else:
        with pytest.raises(Failure, match="has not ended"):
            unmounting._wait_flushed(mount, process)


async def test_a_mount_that_was_unmounted_gives_up_before_who_waits_for_it(autojump_clock: object) -> None:
    """No signal cuts the last attempt short, which may wait for the journal and then for a file."""
    attempts_s = iter([STOP_FLUSH_S - 2 * run.FLUSH_PAUSE_S - 0.1, 2 * REQUEST_TIMEOUT_S])

    async def syncfs() -> None:
        await trio.sleep(next(attempts_s))
        raise FsError(Code.TIMEOUT, "no metadata member answered in time")

    volume: Any = SimpleNamespace(syncfs=syncfs, times_lost=0)
    with trio.fail_after(unmounting.WAIT_S - run.CLOSE_S), pytest.raises(FsError, match="not everything"):
        await run.flush(volume)
    assert not list(attempts_s)


async def test_who_mounts_there_again_too_early_is_told_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "STOP_FLUSH_S", 0.0)
    (tmp_path / "run").mkdir()
    plan: Any = SimpleNamespace(cluster_path=tmp_path / "cluster.toml", mount=str(tmp_path / "mnt"), log_path="")
    _, lock = claim(plan.cluster_path, plan.mount, "")
    with pytest.raises(FsError, match=f"process {os.getpid()} .* still flushes.*try again.*another path") as raised:
        await run._claim(plan, daemon.Lifecycle())
    lock.release()
    assert raised.value.code is Code.BUSY
