"""The metadata member process: ``fusefs-meta --cluster FILE --name NAME [--data DIR]``."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import trio

from metadata.server.member import MetadataMember, Place
from metadata.store.disk import Disk, MemberDisk
from metadata.store.engine_lmdb import note_damage
from metadata.store.layout import state_path
from node.host import notify
from node.host.cluster import load_cluster
from node.host.daemon import Lifecycle, describe_when_asked, run_daemon
from node.host.exitcodes import Exit
from node.host.leaving import wait_for_mounts
from node.host.lmdbfile import check_machine
from node.host.lmdbrows import deaths_noted
from node.host.lock import LivenessLock
from node.host.logging import get_logger, setup_logging
from node.host.paths import data_directory, restore_socket_directory
from node.rpc.context import Transport
from node.wire.errors import FatalDiskError, FsError

PROGRAM = "fusefs-meta"
SWITCH_INTERVAL_S = 1e-3  # the loop gets the interpreter back soon from the thread that loads a snapshot
COUNTERS = (
    "envelopes_sent envelopes_dropped envelopes_received strangers turns elections read_rounds ticks stalls lost_s"
    " state_commits log_records log_syncs submits reads reads_covered queries overloaded released time_slices"
    " precedences grants recalls recalled_again broken seized fenced reclaimed given expired registered tables reclaims"
    " gc_rounds gc_listed gc_adopted gc_deleted gc_kept gc_advanced moved_blocks moved_bytes moved_requests"
    " heal_substitutes heal_moves heal_pulled audits_compared audits_disputed"
).split()  # of a member's statistics, those that never fall
log = get_logger(__name__)


async def serve(place: Place, life: Lifecycle) -> None:
    """Recover, serve until asked to stop, make everything durable."""
    data_directory(place.data)
    restore_socket_directory(place.own.address)
    disk = MemberDisk(str(place.data))
    with (
        LivenessLock(place.data / "lock", f"metadata member {place.own.name}"),
        deaths_noted(place.data, partial(note_damage, disk, state_path(str(place.data)))),
        life.needing(place.data),
    ):
        try:
            alone = False
            while True:
                async with Transport() as transport:
                    alone = await _serve(place, life, transport, disk, alone)
                if not alone:
                    break
        except* FatalDiskError as group:
            reason = "; ".join(str(error) for error in leaves(group))
            sys.stderr.write(f"{PROGRAM}: the disk failed, this member ends: {reason}\n")
            sys.stderr.flush()
            os._exit(Exit.FAILED)  # nothing more may be written: what the kernel shows may not be on disk


async def _serve(place: Place, life: Lifecycle, transport: Transport, disk: Disk, alone: bool) -> bool:
    """Return whether the member is to begin again, alone."""

    async def stop_after_mounts() -> None:
        await life.wait_stop()
        await wait_for_mounts(place.config.cluster_id_bytes)
        stopping.set()

    stopping = trio.Event()
    member = MetadataMember(place, transport, disk, report=notify.status, tick=watchdog(time.monotonic), alone=alone)
    async with trio.open_nursery() as nursery:
        if http := place.own.http or place.config.metadata.http:
            from node.host.http import serve_http
            from node.host.metrics import Metrics

            metrics = Metrics("meta")
            metrics.collect_from("member", member.statistics, COUNTERS)
            await nursery.start(serve_http, http, metrics, lambda: None, member.unready)
        await nursery.start(describe_when_asked, member.statistics)
        nursery.start_soon(stop_after_mounts)
        try:
            async with trio.open_nursery() as serving:
                with notify.patience():
                    await serving.start(member.run, stopping)
                if not life.served:
                    life.ready(f"serving {place.own.address}")
                log.info("serving", member=place.own.name, address=place.own.address)
        except Exception:
            life.ending = member.parts is None  # one that waits for others is ready without a log: its start has failed
            raise
        nursery.cancel_scope.cancel()
    return member.is_to_be_alone


def leaves(group: BaseExceptionGroup[BaseException]) -> list[BaseException]:
    """The exceptions in a group, whatever the nesting."""
    found: list[BaseException] = []
    for error in group.exceptions:
        found.extend(leaves(error) if isinstance(error, BaseExceptionGroup) else [error])
    return found


def watchdog(now_s: Callable[[], float]) -> Callable[[], None]:
    """Return what the Ready loop calls each tick, to tell the service manager that it turns."""
    interval_s = notify.watchdog_interval_s()
    due_s = now_s()

    def tick() -> None:
        nonlocal due_s
        if interval_s is not None and now_s() >= due_s:
            due_s = now_s() + interval_s / 2
            notify.watchdog()

    return tick


def main(arguments: list[str] | None = None) -> int:
    """Run a metadata member; return the exit code."""
    parser = argparse.ArgumentParser(prog=PROGRAM, description="Be a member of a fusefs cluster's metadata service.")
    parser.add_argument("--cluster", type=Path, required=True, metavar="FILE", help="the cluster.toml")
    parser.add_argument("--name", required=True, help="which of the cluster's members to be")
    parser.add_argument("--data", type=Path, metavar="DIR", help="where its data is (default: NAME beside FILE)")
    options = parser.parse_args(arguments)

    async def start(life: Lifecycle) -> None:
        check_machine()
        config = load_cluster(options.cluster)
        setup_logging(options.name, config.log.level, json=config.log.json)
        data = options.data or options.cluster.resolve().parent / options.name
        try:
            await serve(Place(config, options.cluster, config.member(options.name), data.resolve()), life)
        except* FsError as group:
            raise leaves(group)[0] from None

    sys.setswitchinterval(SWITCH_INTERVAL_S)
    setup_logging(options.name)
    return run_daemon(PROGRAM, start)
