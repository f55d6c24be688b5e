"""The life of a mount process: open the volume, mount, serve, and leave nothing behind that was promised.

How it ends: umount(8) ends the kernel's connection and with it the serving loop; SIGTERM unmounts first, lazily when
somebody still uses the mount, and does not wait for other places where it is mounted. Either way all that was written
is flushed before the session is closed and the process ends; where that fails, the last word lies beside the lock and
the exit code is not 0. The flush is not cut short while it gets on, and servers of this host that stop with it wait for
it (``node.host.leaving``). SIGUSR1 has it log what it is doing, while it is mounted.
"""

from __future__ import annotations

import errno
import os
import shutil
import signal
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pyfuse3
import trio

from fusefs.client.connect import open_volume
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from fusefs.mount import syncing, table, utab
from fusefs.mount.arrival import Replies
from fusefs.mount.attributes import IO_BYTES
from fusefs.mount.caching import KernelCache
from fusefs.mount.calls import KernelCalls
from fusefs.mount.entries import KernelNames
from fusefs.mount.crossing import Crossings
from fusefs.mount.guard import Guard
from fusefs.mount.hearing import hearing
from fusefs.mount.incapable import Incapable
from fusefs.mount.interpose import check_built, extension, missing
from fusefs.mount.invalidate import PageDropper
from fusefs.mount.launch import Announcer
from fusefs.mount.loop import STUCK_S, Loop
from fusefs.mount.mappings import device_of
from fusefs.mount.moves import Moves
from fusefs.mount.notify import Notifier, connected, fuse_descriptor
from fusefs.mount.observe import serve_profile
from fusefs.mount.operations import Operations
from fusefs.mount.options import MountOptions, kernel_options
from fusefs.mount.plan import Plan, cluster_for_client
from fusefs.mount.profile import MountProfile, flat
from fusefs.mount.pruning import Pruner
from fusefs.mount.replacing import mount_at
from fusefs.mount.requests import KernelRequests
from fusefs.mount.statahead import Lister, Statahead
from fusefs.mount.state import MountState, Receipt, claim
from fusefs.mount.wakeup import Wakeup
from node.host import notify
from node.host.cluster import ClusterConfig
from node.host.daemon import Lifecycle
from node.host.exitcodes import describe
from node.host.identity import own_identity
from node.host.leaving import mount_lives
from node.host.logging import get_logger
from node.threads import in_thread
from node.wire.errors import Code, FsError
from node.wire.limits import HELPER_AGAIN_S, REQUEST_TIMEOUT_S, STOP_FLUSH_S, STOP_MOVING_S_MAX

log = get_logger(__name__)

DEVICE = "/dev/fuse"
WORKERS_MIN, WORKERS_MAX = 8, 32  # each holds a buffer of 1 MiB
WORKERS_ADMITTED_MAX = 512  # while the others are stuck, or a recall waits for mapped pages that come behind them
CARRIED_BYTES_MAX = WORKERS_MAX << 20  # in the reads and writes of stuck workers; beyond, no more are admitted
READ_AHEAD_KIB = 1024  # of the kernel: reads then come in requests of 1 MiB
FLUSH_PAUSE_S = 1.0
CLAIM_PAUSE_S = 0.05
_STOPPED_EARLY = "told to stop before the mount served"
WATCH_INSIDE_S = 0.5
LOOK_INSIDE_S = 10.0
CLOSE_S = 5.0  # what closing the volume may take after everything was flushed, or after that was given up


def client_options(config: ClusterConfig, options: MountOptions) -> ClientOptions:
    """Combine the configuration with ``-o``. Of ``sync`` and ``dirsync`` the kernel sees to write(2) only."""
    sync = "sync" in options.kernel
    return ClientOptions(
        request_timeout_s=options.timeout_s or config.client.request_timeout,
        dirty_bytes_max=config.client.dirty_bytes,
        cache_bytes_max=config.client.block_cache_bytes,
        lease_bytes_max=config.client.lease_cache_bytes,
        read_ahead_blocks=config.client.read_ahead_blocks,
        chain=config.client.chain,
        log_data_bytes=config.client.log_data_bytes,
        short_circuit_bytes=config.client.short_circuit_bytes if config.client.short_circuit else 0,
        read_only=options.read_only,
        leases=config.client.leases if options.leases is None else options.leases,
        local_names=not sync,
        sync_names="dirsync" in options.kernel,
        write_through=options.write_through or sync,
        stop_flush_s=CLOSE_S,
        host=socket.gethostname(),
        process=own_identity(),
        version=version("fusefs"),
    )


async def serve(life: Lifecycle, plan: Plan, announcer: Announcer) -> None:
    """Mount and serve until told to stop or unmounted. Tells ``announcer`` when it serves; failures are raised."""
    state = await _claim(plan, life)
    receipt = state.own_receipt()
    try:
        if announcer.deserted:  # asked after the claim: a ``down`` that has followed that end could not find us before
            raise FsError(Code.INTERRUPTED, "the command that asked for this mount has ended")
        table.check_mount_point(plan.mount)
        with mount_lives(plan.config.cluster_id_bytes) as keep_servers, trio.CancelScope() as starting:
            await _serve_volume(life, plan, announcer, starting, state, receipt, keep_servers)
    except BaseException as error:
        if life.served:  # nobody waits for a word at the pipe any more, but whoever unmounts will look for one
            state.leave_failure(_last_word(error))
        raise
    finally:
        if not life.served:  # there was nothing to flush
            receipt.sign()
        state.clear()
    if starting.cancelled_caught:
        raise FsError(Code.INTERRUPTED, _STOPPED_EARLY)


def _last_word(error: BaseException) -> str:
    if not isinstance(error, Exception):
        return "its process was told to stop at once, or the flush took too long"
    return describe(error) or f"unexpected {type(error).__name__}"


async def _claim(plan: Plan, life: Lifecycle) -> MountState:
    """Claim the mount point. A process that has unmounted there and still flushes is waited for.

    The lock is not released before the process ends: whoever waits for it waits for the process.
    """
    deadline = trio.current_time() + STOP_FLUSH_S
    while True:
        try:
            state, _lock = claim(plan.cluster_path, plan.mount, plan.log_path)
            return state
        except FsError as error:
            mounted = table.mounted_at(plan.mount) is not None and not table.is_dead(plan.mount)
            if error.code is not Code.BUSY or mounted:
                raise
            if trio.current_time() >= deadline:  # nothing is to be seen there, and to kill it would lose what it has
                raise FsError(Code.BUSY, f"{error.detail}: an earlier mount that still flushes, or is still used "
                              "elsewhere, as in another container; do not kill it, but try again when it has ended, "
                              "or mount on another path") from None
        with trio.move_on_after(CLAIM_PAUSE_S):
            await life.wait_stop()
            raise FsError(Code.INTERRUPTED, _STOPPED_EARLY)


async def _until_unwanted(life: Lifecycle, announcer: Announcer) -> None:
    """Return when told to stop, or when the command that waits for this mount has ended: whoever killed that does not
    expect the directory to be covered a while later."""
    while not announcer.deserted:
        with trio.move_on_after(CLAIM_PAUSE_S):
            await life.wait_stop()
            return


async def _serve_volume(
    life: Lifecycle, plan: Plan, announcer: Announcer, starting: trio.CancelScope, state: MountState, receipt: Receipt,
    keep_servers: Callable[[], object],
) -> None:
    def serving() -> None:
        watch.cancel()
        log.info("mount serves", mount=plan.mount, cluster=str(plan.cluster_path))
        life.ready(f"serving {plan.mount}")
        announcer.serving(kernel.warning)

    async def stop_starting() -> None:
        with watch:
            await _until_unwanted(life, announcer)
            starting.cancel()

    async def prolong_the_end() -> None:
        with served:  # or from the signal on: a mount that is in use flushes before it is unmounted
            await life.wait_stop()
        keep_servers()
        await prolong(life, volume, receipt)

    watch, served = trio.CancelScope(), trio.CancelScope()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_starting)
        options = client_options(plan.config, plan.options)
        cluster = cluster_for_client(plan.config)
        notify.status("not mounted: waiting for a metadata leader")
        async with open_volume(cluster, keys=plan.keys, mount=plan.mount, options=options) as volume:
            kernel = _Kernel(life, plan, volume)
            async with trio.open_nursery() as prolonging:
                prolonging.start_soon(prolong_the_end)
                try:
                    await kernel.serve(serving, state.socket_path)
                except Exception as error:  # the volume is not harmed by that, and closing it waits only briefly
                    if life.served:
                        log.error("serving has failed, flushing", mount=plan.mount, error=repr(error))
                        with suppress(FsError):
                            await flush(volume)  # noqa: ASYNC120  cancelled, the error is in the log
                    raise
                served.cancel()
                life.ending = True
                receipt.begin()
                log.info("unmounted, flushing", mount=plan.mount)
                await flush(volume)
                prolonging.cancel_scope.cancel()
            untold = volume.losses.untold() or kernel.lost
    if untold:  # for who unmounts; the process has not failed, and is not to be started again
        log.error("the session is closed, but something was lost before", mount=plan.mount, reason=untold)
        state.leave_failure(untold)
    elif uncertain := volume.losses.uncertain():
        log.warning("the session is closed, but something was lost before", mount=plan.mount, reason=uncertain)
        state.leave_warning(uncertain)
        receipt.sign()
    else:
        receipt.sign()
        log.info("everything is durable, the session is closed", mount=plan.mount)


async def prolong(life: Lifecycle, volume: Volume, receipt: Receipt) -> None:
    """While it gets on, have everybody wait who would end the flush: with a slow line or leader it takes minutes."""
    with trio.move_on_after(STOP_MOVING_S_MAX):
        while True:
            await trio.sleep(FLUSH_PAUSE_S)
            if volume.moves():
                life.gets_on(REQUEST_TIMEOUT_S)  # their commit needs time too
                receipt.touch()


async def flush(volume: Volume) -> None:
    """Write everything back, trying again for as long as a stop may take. Raises FsError with what is in the way."""
    deadline, lost = trio.current_time() + STOP_FLUSH_S, volume.times_lost
    while True:
        try:
            await volume.syncfs()
            return
        except FsError as error:
            if volume.times_lost != lost or trio.current_time() + FLUSH_PAUSE_S >= deadline:
                raise FsError(error.code, f"not everything that was written could be stored: {error}") from None
            log.warning("flushing failed, trying again", error=str(error))
        await trio.sleep(FLUSH_PAUSE_S)


class _Kernel:
    """The kernel's side of one mount: from pyfuse3.init to pyfuse3.close."""

    def __init__(self, life: Lifecycle, plan: Plan, volume: Volume) -> None:
        self._life = life
        self._volume = volume
        self._plan = plan
        self._crossings = Crossings()
        self._crossings.wait_sent = Replies().wait_sent
        self._calls = KernelCalls()
        self._dropper = PageDropper(self._crossings, self._calls)
        self._operations = Operations(volume, self._dropper, self._crossings)
        self._operations.timeout_s = client_options(plan.config, plan.options).request_timeout_s
        self._operations.cache_pages = plan.options.cache_pages
        volume.locking.on_lost = self._operations.misled.lost
        gaps = self._operations.complaints.gaps
        volume.losses.on_unheard, gaps.on_told = gaps.lost, volume.losses.told
        volume.on_ended(self._operations.kernel.forget_versions)
        volume.on_data_lost(self._dropper.drop)
        volume.on_unlinked(self._operations.kernel.unlinked, self._operations.kernel.may_use)
        self._notifier: Notifier | None = None
        self._pruner: Pruner | None = None
        self._device = self._number = ""  # as the mount table shows them
        self.warning = ""  # for who mounts
        self.lost = ""  # what the kernel could not hand over at the end
        self._brought = False  # it has handed over all
        self._guard: Guard | None = None
        self._lister: Lister | None = None
        self._lists = False  # there is to be one
        self._loop_of_ours = Loop(WORKERS_MAX) if plan.options.fast_loop else None
        if self._loop_of_ours is not None:
            self._crossings.idle_s = self._loop_of_ours.idle_s
        self._began_s = trio.current_time()

    async def serve(self, serving: Callable[[], None], socket_path: Path) -> None:
        """Mount, call ``serving`` when the first request was answered, return when the mount is gone.

        Where it fails while programs count on it, it stays as a dead mount: they must not find the directory below."""
        replaced, stays = table.is_dead(self._plan.mount), False
        self._mount()
        if self._loop_of_ours is not None:
            self._loop_of_ours.install()
        try:
            async with trio.open_nursery() as nursery:
                self._take_requests(nursery)
                nursery.start_soon(self._dropper.run)
                nursery.start_soon(self._operations.askers.run)
                nursery.start_soon(self._operations.reopening.run)
                nursery.start_soon(self._report_when_asked)
                nursery.start_soon(self._keep_helpers)
                nursery.start_soon(self._loop, nursery.cancel_scope)
                if self._loop_of_ours is not None:
                    timeout_s = self._operations.timeout_s
                    nursery.start_soon(self._loop_of_ours.relieve, self._roomy, self._served, timeout_s)
                await self._probe()
                self._allow_caching(nursery)
                await self._show(nursery, socket_path)
                source = table.source_of(self._plan.cluster_path)
                await in_thread(utab.note, source, self._plan.mount, self._plan.options.netdev)
                await trio.lowlevel.checkpoint_if_cancelled()  # or a start that is given up would leave a dead mount
                serving()
                nursery.start_soon(self._unmount_on_stop)
            if not (self._brought or self.lost) and await self._operations.mappable.still_mapped():
                self.lost = "its connection was aborted, as by umount -f: stores to mapped pages may be lost"
        except BaseException:  # where a task of the client's has failed, this one is only cancelled
            stays = not self._life.stopping.is_set() and (self._life.served or replaced)
            raise
        finally:
            # After the loop nobody answers the kernel, so what is still mounted must go, then its descriptor.
            if self._guard is not None:
                self._guard.end()  # or threads of ours, and the unmount beside a sync(2), wait for who waits for us
            try:
                if not stays and (path := self._place()):
                    table.unmount(path, lazy=True)
            except OSError as error:  # the flush is still to come
                log.warning("a dead mount may be left", mount=self._plan.mount, error=str(error))
            utab.forget(self._plan.mount)  # now: while this one flushes, another mount may be made there
            if self._calls.close():
                pyfuse3.close(unmount=False)
            else:  # that would free what a thread uses; it all goes with the process
                log.warning("a thread still waits for the kernel")
            if self._lister is not None:
                self._lister.end()
            if self._loop_of_ours is not None:
                self._loop_of_ours.restore()
            self._operations.unmounted()

    def _connect(self, place: str) -> None:
        words = kernel_options(
            self._plan.options, source=table.source_of(self._plan.cluster_path), privileged=os.geteuid() == 0
        )
        try:
            with hearing() as said:
                pyfuse3.init(self._operations, place, words)
        except RuntimeError as error:
            reason = said.reason or str(error)
            if os.geteuid() == 0 and os.strerror(errno.EPERM) in reason:
                reason += "; a container needs the capability SYS_ADMIN to mount"
            raise FsError(Code.PERMISSION, f"cannot mount on {self._plan.mount}: {reason}") from None

    def _mount(self) -> None:
        check_fuse()
        check_built()
        if extension is not None:
            extension.take_locks(not self._plan.options.local_locks)
            extension.take_syncs(self._plan.options.syncfs)
            extension.set_handler(self._too_early)  # before the session is made, else nothing is added to it
        mount_at(self._plan.mount, self._connect)
        descriptor = fuse_descriptor()
        if self._loop_of_ours is not None and descriptor is not None:
            os.set_blocking(descriptor, False)  # a request goes away when who asks is killed
        mount = table.mounted_at(self._plan.mount)
        if mount is not None:
            self._device, self._number = mount.device, mount.number
            self._guard = Guard(self._device)
            self._operations.mappable.device = device_of(self._device)

    @staticmethod
    def _too_early(name: str, request: Any, arguments: tuple[Any, ...]) -> None:
        request.finish(errno.EAGAIN)

    def _take_requests(self, nursery: trio.Nursery) -> None:
        """Answer what pyfuse3 has no handler for too, where the extension has found its place."""
        if extension is None or not extension.serving():
            reason = f"no extension ({missing or 'libfuse was not asked through it'})"
            if self._plan.options.local_locks is False:
                raise FsError(Code.NOT_SUPPORTED, f"-o locks=cluster: {reason}")
            self.warning = f"this mount is slow, and its locks keep out no other mount: {reason}"
            log.warning(self.warning)
            return
        operations = self._operations
        requests = KernelRequests(
            self._volume,
            operations.files,
            operations.complaints,
            nursery,
            operations.profile,
            operations,
        )
        extension.set_handler(requests.handle)
        operations.flusher = extension.take_flusher
        operations.unmasked = extension.unmasked
        operations.paged, operations.thread = extension.take_paged, extension.take_thread
        operations.of_reader = extension.take_by_handle
        operations.writer, operations.only = extension.take_writer, extension.take_only
        operations.maps_direct = extension.maps_direct
        operations.keep_listing, operations.name_only = extension.keep_listing, extension.NAME_ONLY
        operations.listing_room = extension.listing_room
        operations.quiet, operations.quiet_answers = extension.QUIET, extension.quiet
        operations.incapable = Incapable(extension, self._volume.leased.lacks_s)
        if self._loop_of_ours is not None:  # which knows when something else is about to run
            extension.set_taker(operations.take)
            operations.follow = extension.follow
            extension.open_lazily(False, operations.may_open, operations.take_files)
            extension.open_lazily(True, operations.may_opendir, operations.take_directories)
            extension.answer_plainly(IO_BYTES, operations.plain_lookup, operations.plain_stat, operations.plain_xattr)
            self._loop_of_ours.gather(extension.hand_over)
            requests.on_begun = self._loop_of_ours.lowlevel.pause

    async def _loop(self, done: trio.CancelScope) -> None:
        workers_max = WORKERS_MAX if self._loop_of_ours is None else WORKERS_ADMITTED_MAX
        try:
            await pyfuse3.main(min_tasks=WORKERS_MIN, max_tasks=workers_max)
        except* ConnectionAbortedError:  # pyfuse3's own loop: a read has crossed the end, also of a plain umount(8)
            pass
        done.cancel()

    def _roomy(self) -> bool:
        return self._operations.carried_bytes < CARRIED_BYTES_MAX

    def _served(self) -> int:
        return self._operations.profile.slower(STUCK_S) - self._operations.complaints.unserved

    async def _probe(self) -> None:
        """Ask our own mount as any program would: then it serves."""
        try:
            await in_thread(os.stat, self._plan.mount, abandon_on_cancel=True)
        except OSError as error:
            raise FsError(Code.IO, f"{self._plan.mount} does not answer: {error.strerror}") from None
        _raise_read_ahead(self._device)  # only now: the negotiation that comes first lowers it again

    def _allow_caching(self, nursery: trio.Nursery) -> None:
        """From now on the kernel may keep what our leases allow."""
        operations, limits = self._operations, self._plan.config.client
        leasing, options = self._volume.leasing, self._plan.options
        self._notifier = Notifier(
            fuse_descriptor(),
            names_too=leasing and options.cache_names,
            minor=0 if extension is None else extension.protocol_minor(),
            crossings=self._crossings,
            calls=self._calls,
        )
        operations.extend, operations.void = self._notifier.extend, self._notifier.forget_attributes
        operations.forget_pages = self._notifier.forget_pages
        self._crossings.watch(self._notifier.idle)
        self._pruner = Pruner(operations.kernel, operations.whereabouts, self._notifier, limits.kernel_inodes_bytes)
        nursery.start_soon(self._pruner.run)
        if leasing:
            cache = KernelCache(
                self._volume.leased,
                operations.kernel,
                self._notifier,
                time.monotonic,
                operations.busy,
                limits.kernel_names_bytes,
                operations.mappable,
                operations.incapable,
                extension if operations.incapable is not None else None,
            )
            cache.pages.drop_later = self._dropper.drop
            if self._loop_of_ours is not None:
                cache.pages.admitting = self._loop_of_ours.admitting
            self._volume.on_changed(cache.changed)
            nursery.start_soon(cache.run)
            nursery.start_soon(self._watch_inside, cache.names)
            self._volume.caches(cache)
            operations.cache = cache
            operations.store = self._notifier.store
            self._lists = options.statahead and options.cache_names and bool(self._device) and os.geteuid() == 0
            self._list_ahead()

    def _list_ahead(self) -> None:
        if not self._lists or self._lister is not None:
            return
        try:
            self._lister = Lister(self._plan.mount, self._device)
        except OSError as error:
            log.warning("no process lists directories ahead of look-ups", error=str(error))
        else:
            self._operations.statahead = Statahead(self._volume.leased, self._lister.wish)
            self._operations.moves = Moves(self._operations.whereabouts, self._lister)

    async def _keep_helpers(self) -> None:
        """A mount lives for months, and the processes beside it may be killed."""
        while True:
            await trio.sleep(HELPER_AGAIN_S)
            for helper in self._guard, self._lister:
                if helper is not None:
                    helper.renew()
            self._list_ahead()

    async def _watch_inside(self, names: KernelNames) -> None:
        """See whether something is mounted inside, or an overlayfs shows what is: forgetting all names would take it
        away, so that looks itself. Other namespaces do not tell of changes, and are looked at now and then."""

        async def look() -> None:
            try:
                names.crowded = await in_thread(table.carries_mounts, self._device, abandon_on_cancel=True)
            except OSError:  # no descriptor is left, say
                names.crowded = True

        names.look_inside = look
        due = trio.current_time()
        with table.Changes() as changes:
            while True:
                if changes.any() or trio.current_time() >= due:
                    await look()
                    due = trio.current_time() + LOOK_INSIDE_S
                await trio.sleep(WATCH_INSIDE_S)

    async def _show(self, nursery: trio.Nursery, socket_path: Path) -> None:
        """Let others see what this mount does."""
        options, profile = self._plan.options, self._operations.profile
        nursery.start_soon(serve_profile, socket_path, self._document)
        if options.http:
            from fusefs.mount.metrics import mount_metrics
            from node.host.http import serve_http

            metrics = mount_metrics(profile, lambda: flat(self._statistics()))
            await nursery.start(serve_http, options.http, metrics, lambda: None, self._volume.unready)
        if options.keep_awake:
            nursery.start_soon(Wakeup(lambda: profile.count).run)

    def _document(self) -> MountProfile:
        elapsed_s = trio.current_time() - self._began_s
        operations = self._operations.profile.operations
        return MountProfile(self._plan.mount, elapsed_s, operations, flat(self._statistics()))

    def _statistics(self) -> dict[str, Any]:
        return {
            "volume": self._volume.statistics(),
            "mount": self._operations.statistics(),
            "dropper": self._dropper.statistics(),
            "pruner": self._pruner.statistics() if self._pruner is not None else {},
        }

    async def _report_when_asked(self) -> None:
        with trio.open_signal_receiver(signal.SIGUSR1) as signals:
            async for _ in signals:
                log.info("statistics", **self._statistics())

    async def _unmount_on_stop(self) -> None:
        await self._life.wait_stop()
        with suppress(OSError):  # no descriptor is left, say: unmounting is tried again after the loop
            if not await in_thread(self._leave, abandon_on_cancel=True):
                await trio.sleep(table.KEPT_S)  # the kernel ends the loop, and so this; unless mounted elsewhere too
        # Taken out of the tree but still in use, so the kernel does not end the loop: we do.
        try:
            with trio.fail_after(STOP_FLUSH_S / 2):  # they may store on and on, and the rest needs time too
                await self._operations.bring_all()
            self._brought = True
        except (FsError, trio.TooSlowError):
            self.lost = "mapped pages of programs that still used it could not be written back"
        pyfuse3.terminate()

    def _leave(self) -> bool:
        """Unmount, in a thread while the loop serves. True when users remain that will get errors."""
        if not (path := self._place()):
            return True
        try:
            table.unmount(path)
            return False
        except OSError as error:
            log.warning("unmounting lazily", mount=path, reason=error.strerror, users=table.users_of(path))
        try:
            syncing.write_pages_back(path)
        except (OSError, FsError) as error:
            log.warning("flushing before the lazy unmount failed", mount=path, error=str(error))
        try:
            if self._place() == path:  # somebody may have been faster, and what lies below is not ours to take away
                table.unmount(path, lazy=True)
        except OSError as error:  # mapped pages are still to be fetched
            log.warning("the lazy unmount failed", mount=path, error=str(error))
        return True

    def _place(self) -> str:
        """The path that leads to our mount now: it may have been moved, or a directory above it. Empty: none does."""
        found = [mount.path for mount in table.read_table() if mount.number == self._number]
        path = found[0] if found and connected() else self._plan.mount
        top = table.mounted_at(path)
        return path if top is not None and top.device == self._device else ""


def check_fuse() -> None:
    """Raise FsError saying what this host or user lacks to mount anything."""
    if not os.path.exists(DEVICE):
        raise FsError(Code.NOT_SUPPORTED, f"{DEVICE} is missing; load the kernel module: modprobe fuse; a container "
                      f"has to be given the device: --device {DEVICE}")
    if not os.access(DEVICE, os.R_OK | os.W_OK):
        raise FsError(Code.PERMISSION, f"this user may not open {DEVICE}; mount as root or have it chmod 666")
    if os.geteuid() != 0 and shutil.which("fusermount3") is None:
        raise FsError(Code.NOT_SUPPORTED, "fusermount3 is missing; install the package fuse3")


def _raise_read_ahead(device: str) -> None:
    path = f"/sys/class/bdi/{device}/read_ahead_kb"
    try:
        with open(path, "w") as file:
            file.write(str(READ_AHEAD_KIB))
    except OSError as error:
        log.info("reads stay small: cannot raise read_ahead_kb", path=path, error=str(error))
