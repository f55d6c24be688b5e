"""A second copy of the only voter's state, so that a bad sector does not cost the volume.

Other members have each other. This one keeps a backup, and the log from there on: together they are the state again
(Ongaro, "Consensus: Bridging Theory and Practice", chapter 5). A log that has all entries needs none. A new backup is
made when the log would be compacted beyond the old one, and daily; each row of it is verified before the old one goes,
which also finds damage that nobody has met. Where there is no room for it the member does without.
"""

from __future__ import annotations

from contextlib import closing
from itertools import islice

import trio

from metadata.server.stable import Stable, committed_of
from metadata.store.disk import Disk
from metadata.store.engine_lmdb import LmdbEngine, is_whole_copy
from metadata.store.layout import MemberDirectory
from node.host.logging import get_logger
from node.host.sparing import Sparing
from node.threads import in_thread
from node.wire.errors import Code, FsError
from node.wire.limits import BACKUP_AGAIN_S, BACKUP_AGE_S, BACKUP_LOOK_S, BACKUP_REST, BACKUP_STEP_ROWS

log = get_logger(__name__)


async def _is_whole(path: str) -> bool:
    """Wait until a backup can be read: there may be no room for another."""
    sparing = Sparing(BACKUP_AGAIN_S, trio.current_time)
    while True:
        try:
            return await in_thread(is_whole_copy, path)
        except OSError as error:
            if sparing.ask(path) is not None:
                log.warning("the backup of the state cannot be read now: no new one is made", reason=str(error))
        await trio.sleep(BACKUP_LOOK_S)


class Backups:
    """Of one member; from its making on, the log is not compacted beyond the backup."""

    def __init__(self, disk: Disk, directory: MemberDirectory, stable: Stable, engine: LmdbEngine) -> None:
        self._disk = disk
        self._directory = directory
        self._stable = stable
        self._engine = engine
        self._index = max(filter(stable.store.continues, directory.backups(disk)), default=0)  # its last entry, if any
        self._renew_s = trio.current_time() + BACKUP_AGE_S
        self._paused_s = 0.0  # of the time that the last one has taken: on a busy member nearly all
        stable.keep_behind(self._index if self._wanted else None)

    @property
    def _wanted(self) -> bool:
        return self._stable.conf.has_only(self._directory.identity.member) and not self._engine.doubtful

    @property
    def doubtful(self) -> bool:
        """Whether the state is damaged, and nothing could stand in for it."""
        return self._engine.doubtful

    @property
    def protected(self) -> bool:
        """Whether this member could make its state anew by itself."""
        store = self._stable.store
        return store.whole or store.continues(self._index)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep a backup until cancelled. FatalDiskError where the state turns out damaged."""
        task_status.started()
        if self._engine.doubtful:
            return  # whatever is left may be of use to a person
        path = self._directory.backup_path(self._index)
        if self._index and not await _is_whole(path):
            log.error("the backup of the state is damaged, and is made anew", path=path)
            self._index = 0
        await self._keep(self._index)
        while True:
            rest_s = await self._look()
            await trio.sleep(max(BACKUP_LOOK_S, rest_s))

    async def _look(self) -> float:
        """Do what is due; return for how many seconds to rest."""
        began_s, self._paused_s = trio.current_time(), 0.0
        if not self._wanted:
            await self._do_without()
        elif self.protected and not self._stable.held_back and began_s < self._renew_s:
            self._stable.keep_behind(self._index)
        else:
            try:
                await self._keep(await self._make())
            except FsError as error:
                if error.code is Code.OVERLOADED and self.protected:
                    log.warning("no new backup of the state for the moment: the log is kept", reason=error.detail)
                    return BACKUP_AGAIN_S
                log.warning("no new backup of the state: a bad sector in it can cost the volume", reason=error.detail)
                await self._do_without()
                return BACKUP_AGAIN_S
            self._renew_s = began_s + BACKUP_AGE_S
            self._stable.keep_behind(self._index)
            log.info("the state is backed up", index=self._index, took_s=round(trio.current_time() - began_s, 3))
        took_s = trio.current_time() - began_s
        return BACKUP_REST * (took_s - self._paused_s) - took_s

    async def _make(self) -> int:
        """Return the last entry of a new backup, which is durable and verified."""
        new = self._directory.backup_path(0)
        try:
            self._disk.make_directory(new)
            with self._engine.copying() as copy:
                await in_thread(copy, new)
            with self._engine.copy_at(new) as view, closing(view.every()) as rows:
                while True:
                    began_s = trio.current_time()
                    if not list(islice(rows, BACKUP_STEP_ROWS)):
                        break
                    ended_s = trio.current_time()
                    await trio.sleep(ended_s - began_s)
                    self._paused_s += trio.current_time() - ended_s
                held = committed_of(view)
        except FsError:
            with trio.CancelScope(shield=True):
                await self._remove(new)
            raise
        assert held is not None and held.index
        path = self._directory.backup_path(held.index)
        await self._remove(path)  # of yesterday, where nothing has happened since
        self._disk.rename(new, path)
        self._disk.sync_directory(self._directory.path)
        return held.index

    async def _do_without(self) -> None:
        """The log waits no longer; the old backup stays while it is of use."""
        self._stable.keep_behind(None)
        if self._index and not (self._wanted and self.protected):
            await self._keep(0)

    async def _keep(self, index: int) -> None:
        """Remove all others, and one that was not finished."""
        self._index = index
        for other in self._directory.backups(self._disk):
            if not other or other != index:
                await self._remove(self._directory.backup_path(other))

    async def _remove(self, path: str) -> None:
        """In a thread: ext4 takes half a second for each gigabyte."""
        await in_thread(self._disk.remove_directory, path)

    def statistics(self) -> dict[str, float]:
        return {"backup_index": self._index, "backup_protects": int(self.protected)}
