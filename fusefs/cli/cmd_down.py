"""``fusefs down``: stop what runs of a cluster on this host, with everything durable."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Iterator

import click

from fusefs.cli.layout import MEMBER_PREFIX, SERVER_PREFIX, Layout, layout_of
from fusefs.cli.options import output_of, with_json
from fusefs.cli.output import Failure, Output, Progress
from fusefs.cli.processes import OUT_OF_REACH, Ending, started
from fusefs.cli.unmounting import (
    Busy, LocalMount, MountedElsewhere, detach, mounts_here, synced, unmount, users, warn_of_dead_servers,
)
from fusefs.mount import table
from fusefs.mount.state import take_failures
from node.host.exitcodes import Exit
from node.host.paths import check_entry
from node.wire.limits import STOP_FLUSH_S

WAIT_S = STOP_FLUSH_S + 15.0  # a server gives up by itself before


@click.command(short_help="Unmount and stop a cluster on this host.")
@click.argument("directory", metavar="DIR")
@with_json
@click.pass_context
def down(context: click.Context, directory: str) -> None:
    """Unmount this host's mounts of the cluster in DIR, flush, and stop every process of it that runs here."""
    layout = layout_of(directory)
    check_entry(layout.run)  # else nothing would seem to run
    if not layout.config_path.exists() and not layout.living():
        raise Failure(f"{layout.config_path}: no such cluster", Exit.NOT_FOUND)
    output = output_of(context)
    output.document(bring_down(layout, output))


def bring_down(layout: Layout, output: Output) -> dict[str, list[str]]:
    """Stop everything; return what was stopped. What fails is reported after all else has been stopped, but
    for the servers of a mount that cannot be unmounted. Idempotent."""
    failures: list[str] = []
    _servers(layout)  # the mounts need them to flush: one that was suspended goes on now
    mounts = mounts_here(layout.config_path)
    if any(mount.traced for mount in mounts):
        warn_of_dead_servers(layout, output)
    needed, ended = False, []
    for mount in _with_latecomers(layout, mounts):
        ended.append(mount.path)
        try:
            end_mount(mount, output)
        except Failure as error:
            failures.append(error.message)
        except OSError as error:
            failures.append(f"{mount.path}: {error.strerror}")
            needed = needed or mount.traced
    if needed:
        raise Failure("; ".join([*failures, "the servers are left running for what is still mounted"]))
    for path, failure in take_failures(layout.config_path):
        output.warning(f"{path} had ended before, and not everything was flushed: {failure}")
    stopped = _stop_servers(layout, failures)
    if failures:
        raise Failure("; ".join(failures))
    return {"unmounted": ended, "stopped": stopped}


def _with_latecomers(layout: Layout, mounts: list[LocalMount]) -> Iterator[LocalMount]:
    """These, then those that were made while they ended, which may take minutes."""
    known = {None, *(mount.pid for mount in mounts)}
    yield from mounts
    yield from [mount for mount in mounts_here(layout.config_path) if mount.pid not in known]


def _servers(layout: Layout) -> dict[str, Ending]:
    """Those that run here now, by name."""
    return {name: Ending(functools.partial(layout.holder, name)) for name in layout.living()}


def end_mount(mount: LocalMount, output: Output) -> None:
    """Unmount; one that is in use is flushed and then taken away from its users."""
    if not mount.on_top:
        detach(mount)  # mostly it is unmounted already, and its process is still flushing
        if mount.path in mount.places:
            raise Failure(f"{mount.path} has ended, but stays below another filesystem that is mounted there")
        return
    if table.is_dead(mount.path):
        detach(mount)
        done = "cleared the dead mount"
    else:
        with synced(mount):
            _end_living(mount, output)
        done = "unmounted"
    with contextlib.suppress(OSError):  # the terminal is closed, say: that is not to be taken for a mount that stays
        output.line(f"{done} {mount.path}")


def _end_living(mount: LocalMount, output: Output) -> None:
    try:
        unmount(mount, insist=True)
    except MountedElsewhere as error:
        output.warning(error.message)
        detach(mount)
    except Busy:  # also where another has detached it since: its process needs the servers until it has ended
        output.warning(f"{mount.path} is busy ({users(mount)}): flushing, then detaching it from them")
        detach(mount)


def _stop_servers(layout: Layout, failures: list[str]) -> list[str]:
    """Ask all servers to stop, wait for each, remove their pid files; return their names."""
    with contextlib.suppress(OSError):
        layout.wanted.unlink()
    names = [path.stem for path in layout.run.glob("*.pid")]
    unlocked = [name for name in names if layout.holder(name) is None and started(layout, name)]
    servers = _servers(layout) | {name: Ending(functools.partial(started, layout, name)) for name in unlocked}
    for server in servers.values():
        server.terminate()
    deadline = time.monotonic() + WAIT_S
    with Progress("stopping") as progress:
        for name, server in servers.items():
            progress.update(f"waiting for {name} to stop")
            if server.stays_out_of_reach():
                failures.append(f"{name} {OUT_OF_REACH}")
            elif not server.wait(max(0.0, deadline - time.monotonic())):
                where = layout.log(name)
                failures.append(f"{name} (process {server.pid}) has not stopped within {WAIT_S:g}s; see {where}")
    still = {*layout.living(), *(name for name in unlocked if started(layout, name))}
    for path in layout.run.glob("*.pid"):
        if path.stem not in still and path.stem.startswith((MEMBER_PREFIX, SERVER_PREFIX)):  # run may lead to /run
            with contextlib.suppress(OSError):  # it has stopped all the same
                path.unlink()
    return [name for name in servers if name not in still]
