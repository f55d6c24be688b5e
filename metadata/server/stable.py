"""The two durable things of a member, kept in step: the log (the truth) and the engine (the applied state).

State, applied index and membership change in one transaction of the engine, which stays open over many entries and is
committed every so many of them or so often: what a crash takes from it, the log still has. So the log may be
compacted only up to what the engine has committed, and a snapshot for others is a view of the last commit.

Everything here is synchronous and runs on the loop's own thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import msgspec

from metadata.raft.messages import ConfChange, ConfState, Entry, HardState, SnapshotMeta
from metadata.server.roster import DIRECTORY_KEY, Directory, decode_directory, encode_directory, following
from metadata.server.trail import Trail
from metadata.state.keys import APPLIED_KEY
from metadata.state.records import Applied, decode_applied
from metadata.state.tables import Engine, SnapshotView, Tables
from metadata.store.disk import FileGone, unless_full
from metadata.store.log import LogStore, reconcile
from node.host.logging import get_logger
from node.wire.errors import Code, FsError
from node.wire.limits import (
    LOG_DROP_SEGMENTS, LOG_TRAILING_ENTRIES, STATE_COMMIT_CHANGES, STATE_COMMIT_ENTRIES, STATE_COMMIT_S,
)

log = get_logger(__name__)

_encode_conf = msgspec.msgpack.Encoder().encode
_decode_conf = msgspec.msgpack.Decoder(ConfState).decode

CONF_KEY = b"Mc"
"""Row of the membership as of the applied index, beside the machine's own row of the applied index (``state.keys``)."""

COMPACT_STEP_ENTRIES = LOG_TRAILING_ENTRIES // 5  # compaction costs a sync: not for less


class Stable:
    """Log and engine of one member."""

    def __init__(
        self,
        store: LogStore,
        engine: Engine,
        *,
        commit_entries: int = STATE_COMMIT_ENTRIES,
        commit_s: float = STATE_COMMIT_S,
        trailing: int = LOG_TRAILING_ENTRIES,
        own: int = 0,
    ) -> None:
        """Bring both together after a start, of member ``own``. STATE_DAMAGED where the log does not reach it."""
        self.store = store
        self.engine = engine
        self.full = False  # the last attempt to write met a full disk
        self.commits = 0
        self.held_back = False  # the log would be shorter but for ``keep_behind``
        self._kept_behind: int | None = None
        self._kept_for_peers: list[int] = []
        self._commit_entries = commit_entries
        self._commit_s = commit_s
        self._trailing = trailing
        self._trail = Trail()
        self._shrinking = False  # more of the log is to go than could at once
        self._commit_due_s = 0.0
        self._room_due_s = 0.0
        self._uncommitted = 0
        self._committed = meta_of(engine, store)
        reconcile(store, self._committed, own)
        self.conf = self._committed.conf
        self.directory = directory_of(engine)
        self.applied, self._term = self._committed.index, self._committed.term
        if engine.get(CONF_KEY) is None:
            engine.put(CONF_KEY, _encode_conf(self.conf))
            engine.commit()
        store.set_conf(self.conf)
        store.snapshot_source = self._offered

    def _offered(self) -> SnapshotMeta:
        return self._committed

    # --- the log ---------------------------------------------------------------------------------------------

    def append(self, hard: HardState | None, entries: Sequence[Entry], must_sync: bool) -> None:
        """Write; durable on return where ``must_sync``. NO_SPACE: call ``sync`` again when there is room."""
        self.store.append(hard, entries)
        self._trail.appended(entries)
        if must_sync:
            self.sync()

    def sync(self) -> None:
        """Make the log durable. NO_SPACE: may be repeated. FileGone only when the state has been committed."""
        self._with_log(self.store.sync)

    def _with_log(self, syncing: Callable[[], None]) -> None:
        """Call between two entries only: the state may be committed."""
        try:
            syncing()
        except FileGone:
            self.commit()  # what was acknowledged in the last second is nowhere else now
            raise

    def install(self, meta: SnapshotMeta, loaded: int) -> None:
        """Switch to a snapshot that the engine has loaded: the state durably, the log behind it with the next append
        that syncs, which may meet a full disk and be repeated. A crash between them is completed at the next start."""
        self.engine.switch(loaded)
        self._committed = state = meta_of(self.engine, self.store)
        assert (state.index, state.term) == (meta.index, meta.term), (state, meta)
        self.store.install(state)
        self.conf = state.conf
        self.directory = directory_of(self.engine)
        self.applied, self._term = state.index, state.term
        self._uncommitted = 0

    # --- the state -------------------------------------------------------------------------------------------

    def set_conf(self, conf: ConfState, change: ConfChange) -> None:
        """The applied entry changed the membership, and with it the directory of members.

        That it is committed is made durable, where there is room: a start would ask voters that may be gone."""
        with unless_full():
            self.sync()
        directory = following(self.directory, change, self.conf, conf)
        if directory != self.directory:
            self.engine.put(DIRECTORY_KEY, encode_directory(directory))
            self.directory = directory
        self.engine.put(CONF_KEY, _encode_conf(conf))
        self.store.set_conf(conf)
        self.conf = conf

    def applied_to(self, index: int, term: int, count: int) -> None:
        """``count`` more entries were applied; the machine has put the applied index with them."""
        self.applied, self._term = index, term
        self._uncommitted += count

    @property
    def laden(self) -> bool:
        """Whether so much was applied that it is to be committed before more is."""
        return self._uncommitted >= self._commit_entries or self.engine.dirty >= STATE_COMMIT_CHANGES

    def maintain(self, now_s: float) -> None:
        """Commit the state and compact the log when it is time."""
        if not self._uncommitted and not self._shrinking:
            self._commit_due_s = now_s + self._commit_s
        elif now_s >= self._commit_due_s or self.laden:
            self.commit()
            self._commit_due_s = now_s + self._commit_s
            self._compact()
        if self.store.full and now_s >= self._room_due_s:
            self._room_due_s = now_s + self._commit_s
            self._make_room()

    def commit(self) -> None:
        """Make the applied state durable. A full disk is survived: the log has everything, the next attempt may do."""
        try:
            self.engine.commit()
        except FsError as error:
            if error.code != Code.NO_SPACE:
                raise
            if not self.full:
                log.error("disk full: the state waits in the log", reason=error.detail)
            self.full = True
            self._uncommitted = 1
            return
        self.commits += 1
        self.full = False
        self._uncommitted = 0
        self._committed = SnapshotMeta(self.applied, self._term, self.conf)

    def keep_behind(self, index: int | None) -> None:
        """Keep all entries behind this one, unless the disk runs full; None: only those that trail the state."""
        self._kept_behind = index
        if self.held_back:
            self._compact()

    @contextmanager
    def keeping(self, index: int) -> Iterator[None]:
        """The same while a peer gets a snapshot of this entry, and what follows: else a large one would be of no use
        when it has arrived, and neither would the next."""
        self._kept_for_peers.append(index)
        try:
            yield
        finally:
            self._kept_for_peers.remove(index)

    def _compact(self) -> None:
        committed, first = self._committed.index, self.store.first_index()
        last = min(self._trail.droppable(), committed)  # to be dropped
        if committed - self._trailing - first >= min(COMPACT_STEP_ENTRIES, max(self._trailing, 1)):
            last = max(last, committed - self._trailing)
        last = min([last, *self._kept_for_peers])
        allowed = last if self._kept_behind is None else min(last, self._kept_behind)
        self.held_back = allowed < last
        step = min(allowed, self.store.last_in_oldest(LOG_DROP_SEGMENTS))  # what was kept may be gigabytes
        self._shrinking = step < allowed
        if step >= first:
            self._drop(committed - step)

    def _make_room(self) -> None:
        """The disk is full: drop all of the log that the state holds durably, and take the reserve back if possible."""
        self.commit()
        if self._committed.index >= self.store.first_index():
            self._drop(0)
        if self.store.regain():
            log.info("the log has its reserve of space back")

    def _drop(self, trailing: int) -> None:
        with unless_full():
            self._with_log(lambda: self.store.compact(self._committed, trailing))
            self._trail.dropped(self._committed.index - trailing)

    @contextmanager
    def view(self) -> Iterator[tuple[SnapshotMeta, SnapshotView]]:
        """Give the last committed state, and what it is called as a snapshot, for as long as the block lasts."""
        with self.engine.snapshot() as view:
            yield meta_of(view, self.store), view

    def close(self) -> None:
        """Release both. What was not committed is replayed from the log."""
        try:
            self.store.close()
        finally:
            self.engine.close()

    def statistics(self) -> dict[str, float]:
        return {
            "log_first": self.store.first_index(),
            "log_last": self.store.last_index(),
            "state_commits": self.commits,
            "state_uncommitted": self._uncommitted,
            **{f"log_{name}": value for name, value in self.store.statistics().items()},
            **{f"state_{name}": value for name, value in self.engine.statistics().items()},
        }


def directory_of(state: Tables) -> Directory:
    value = state.get(DIRECTORY_KEY)
    return Directory() if value is None else decode_directory(value)


def committed_of(state: Tables | SnapshotView) -> SnapshotMeta | None:
    """Name a state by the last entry that it holds and its membership; None for one that was never begun."""
    raw_conf, raw = state.get(CONF_KEY), state.get(APPLIED_KEY)
    if raw_conf is None:
        return None
    applied = decode_applied(raw) if raw is not None else Applied()
    return SnapshotMeta(applied.index, applied.term, _decode_conf(raw_conf))


def meta_of(state: Tables | SnapshotView, store: LogStore) -> SnapshotMeta:
    """As ``committed_of``; a new state has the first membership of the log."""
    return committed_of(state) or SnapshotMeta(0, 0, store.initial_state()[1])
