"""A member's start: open log and state, and decide what becomes of one that is damaged.

Nothing is given up that only this member has. Who counts as another one is asked of the membership on disk, because a
cluster.toml may be out of date, and names learners too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

from metadata.raft.messages import SnapshotMeta
from metadata.server.alone import memberships, parting
from metadata.server.backups import Backups
from metadata.server.stable import Stable, committed_of, directory_of
from metadata.store.disk import Disk
from metadata.store.engine_lmdb import LmdbEngine, is_whole_copy
from metadata.store.layout import MemberDirectory
from metadata.store.log import LogStore
from metadata.store.newest import go_on_without
from metadata.store.replay import Damaged, Shorter
from metadata.store.rescue import begin_anew, rescue
from metadata.store.scan import has_log
from node.host.cluster import ClusterConfig
from node.host.lmdbrows import DAMAGE
from node.host.logging import get_logger
from node.wire.errors import Code, FsError

WITHOUT_LOG = "WITHOUT_LOG"  # made by a person: the log will not come back
ALONE_WITHOUT_LOG = "ALONE_WITHOUT_LOG"  # nor will that of any other member: this one gives them all up

REPLACE_IT = "remove this member from the cluster and add a new one"

log = get_logger(__name__)


def replace_or_recover(whom: str) -> str:
    """What to do about a member that cannot serve. ``whom``: which other member can go on alone."""
    return f"{REPLACE_IT}; where too few are left to elect a leader, `fusefs member recover` {whom}"


class Recovery:
    """One start of the member in ``directory``. ``alone``: it is about to give all others up."""

    def __init__(
        self, disk: Disk, directory: MemberDirectory, config: ClusterConfig, wall_ns: Callable[[], int], *,
        alone: bool = False,
    ) -> None:
        self._wall_ns = wall_ns
        self._alone = alone
        self._disk = disk
        self._directory = directory
        self._config = config
        self._own = directory.identity.member

    def open(self, trailing: int) -> tuple[Stable, Backups]:
        """Return log and state, in step and durable. STATE_DAMAGED where something is lost that nobody can bring back.
        What others can is marked as lost (``LogStore.damaged``)."""
        options = self._config.metadata
        with ExitStack() as failed:
            store = self._log()
            failed.callback(store.close)
            engine = self._state(store)
            failed.callback(engine.close)
            stable = Stable(
                store, engine, commit_entries=options.commit_entries, commit_s=options.commit_interval,
                trailing=trailing, own=self._own,
            )  # fmt: skip
            if self._directory.outdated:
                self._directory.upgraded(self._disk)
            backups = Backups(self._disk, self._directory, stable, engine)
            failed.pop_all()
        log.info("recovered", applied=stable.applied, last=store.last_index(), voters=stable.conf.voters)
        if store.damaged:  # also after a restart, when nothing else says why it never stands for election
            log.warning("entries are missing: this member does not lead without them", up_to=store.lost[1])
        return stable, backups

    @contextmanager
    def serving(self, *, doubtful: bool) -> Iterator[None]:
        """Around all that the member does. STATE_DAMAGED where an entry meets the damage of a ``doubtful`` state.
        It cannot be left out: those behind it would get other inode numbers than they had."""
        try:
            yield
        except ExceptionGroup as group:
            if not (doubtful and group.subgroup(DAMAGE)):
                raise
            path, consent = self._directory.log_path, f"{self._directory.path}/{WITHOUT_LOG}"
            raise FsError(
                Code.STATE_DAMAGED,
                f"{self._directory.state_path}: a change has met the damage, and will at each start. To read the rest, "
                f"without about a second of changes, move {path} away and create {consent}",
            ) from group

    # --- the log ---------------------------------------------------------------------------------------------

    def _log(self) -> LogStore:
        """The only voter goes on with a damaged log where its state holds all that is lost."""
        if not has_log(self._disk, self._directory.log_path):
            self._do_without_log()
        self._forget_consent()
        try:
            return self._open_log(sole_voter=True)
        except FsError as error:
            if not isinstance(error, Damaged) and error.code is not Code.IO:
                raise
            state = self._committed()
            if state is not None and state.conf.has_only(self._own) and self._rescue(state):
                log.warning("the log is damaged, and begins behind the state: nothing is lost", reason=error.detail)
                return self._open_log(sole_voter=True)
            if not isinstance(error, Damaged):
                raise
            self._bear(error, state)
        return self._open_log(sole_voter=False)

    def _do_without_log(self) -> None:
        """Only when told so, each time: it may be on a disk that is not mounted, and have more than the state."""
        home, path = self._directory.path, self._directory.log_path
        whole, advice = self._committed(), REPLACE_IT
        state = whole or self._committed_to_damaged()
        if state is not None:
            only = state.conf.has_only(self._own)
            consent = f"{home}/{WITHOUT_LOG if only else ALONE_WITHOUT_LOG}"
            if self._disk.exists(consent):
                self._forget_consent()
                return self._begin_anew(state, doubtful=whole is None)
            if only:
                advice = f"bring it back, or create the file {consent} to go on without about a second of changes"
            else:
                advice = (
                    f"{replace_or_recover('one that has its log')}. "
                    f"Only if no member has a log left: create the file {ALONE_WITHOUT_LOG} in the directory of one "
                    f"whose state goes furthest (this one: to entry {state.index}), and it goes on alone"
                )
        elif len(self._config.members) == 1:
            advice = "bring it back"
        raise FsError(Code.STATE_DAMAGED, f"{path}: the log is gone; {advice}")

    def _forget_consent(self) -> None:
        """Also where the log has come back: it must not hold for a loss that nobody has looked at."""
        for name in (WITHOUT_LOG, ALONE_WITHOUT_LOG):
            if self._disk.exists(consent := f"{self._directory.path}/{name}"):
                self._disk.remove(consent)
                self._disk.sync_directory(self._directory.path)

    def _begin_anew(self, state: SnapshotMeta, *, doubtful: bool) -> None:
        """As one that goes on alone: mounts and learners may know terms, entries and numbers beyond the state."""
        log.warning("the log is gone, and begins anew behind the state", applied=state.index)
        with closing(self._open_state(doubtful=doubtful)) as engine:
            highest = directory_of(engine).highest
        end = parting(state.conf, self._own, self._wall_ns(), highest=highest, term=state.term, last=state.index)
        begin_anew(self._disk, self._directory.log_path, self._directory.identity.cluster_id, state, *end)

    def _rescue(self, state: SnapshotMeta) -> bool:
        return rescue(self._disk, self._directory.log_path, self._directory.identity.cluster_id, state)

    def _bear(self, damage: Damaged, state: SnapshotMeta | None) -> None:
        """Raise it, unless all that is behind it can be had elsewhere."""
        if state.conf.has_only(self._own) if state is not None else len(self._config.members) == 1:
            if damage.offset < 0 or isinstance(damage, Shorter):
                damage.detail += f"; {go_on_without(self._directory.log_path)}"
            if state is None or damage.last == (0, 0) or (state.term, state.index) < damage.last:
                raise damage
            log.warning("the log is damaged, and begins anew: the state has everything", reason=damage.detail)
        elif damage.last == (0, 0):
            damage.detail += f"; {REPLACE_IT}"
            raise damage
        else:
            log.error("the log lost entries: this member does not lead before it has them again", reason=damage)

    def _open_log(self, *, sole_voter: bool) -> LogStore:
        path, cluster_id = self._directory.log_path, self._directory.identity.cluster_id
        cache_bytes = self._config.metadata.log_cache_bytes
        return LogStore.open(self._disk, path, cluster_id=cluster_id, sole_voter=sole_voter, cache_bytes=cache_bytes)

    def _committed_to_damaged(self) -> SnapshotMeta | None:
        """Return what a damaged state holds, where it tells and is that of the only voter."""
        with suppress(*DAMAGE):
            state = self._committed(doubtful=True)
            if state is not None and state.conf.has_only(self._own):
                return state
        return None

    def _committed(self, *, doubtful: bool = False) -> SnapshotMeta | None:
        """Return what the state holds, None where it is gone, or damaged and not taken as ``doubtful``."""
        try:
            engine = self._open_begun_state(doubtful=doubtful)
        except FsError as error:
            if error.code is not Code.STATE_DAMAGED:
                raise
            return None
        try:
            return committed_of(engine)
        finally:
            engine.close()

    # --- the state -------------------------------------------------------------------------------------------

    def _state(self, store: LogStore) -> LmdbEngine:
        """One that is damaged or gone is made anew: from a log that has everything, a backup, or by the others."""
        try:
            engine = self._open_state() if store.whole else self._open_begun_state(store)
        except FsError as error:
            if error.code is not Code.STATE_DAMAGED:
                raise
            log.error("the state is damaged", reason=error.detail)
            if not store.whole and (self._alone or any(conf.has_only(self._own) for conf in memberships(store))):
                return self._from_backup(store) or self._only_state(store)
            return self._state_anew(store)
        try:
            if not store.damaged:
                self._disk.remove_directory(self._directory.damaged_state_path)
                store.drop_set_aside()
        except BaseException:
            engine.close()
            raise
        return engine

    def _from_backup(self, store: LogStore) -> LmdbEngine | None:
        """The backup becomes the state, where it is whole and the log goes on from there. That takes no room."""
        directory = self._directory
        index = max(directory.backups(self._disk), default=0)
        if not store.continues(index) or not is_whole_copy(directory.backup_path(index)):
            return None
        log.warning("the state is made anew from its backup and the log", entries=store.last_index() - index)
        self._set_aside()
        self._disk.rename(directory.backup_path(index), directory.state_path)
        return self._open_state()

    def _only_state(self, store: LogStore) -> LmdbEngine:
        try:
            engine = self._open_begun_state(store, doubtful=True)
        except FsError as error:
            error.detail += ", and no other voter has one"
            raise
        log.critical("there is no other state, and no backup: copy the files out of this volume")
        return engine

    def _set_aside(self) -> None:
        """A damaged state is kept until a start finds all well: what has befallen it may have befallen others too."""
        directory = self._directory
        if self._disk.exists(directory.state_path):
            self._disk.remove_directory(directory.damaged_state_path)
            self._disk.rename(directory.state_path, directory.damaged_state_path)
            self._disk.sync_directory(directory.path)

    def _state_anew(self, store: LogStore) -> LmdbEngine:
        """The damaged one goes first: a crash in between leaves a state that is gone, and a log that says so.

        One that has got nothing since it was made anew does not take the place of that which was set aside then."""
        if store.damaged and not store.last_index() and self._disk.exists(self._directory.damaged_state_path):
            self._disk.remove_directory(self._directory.state_path)
        self._set_aside()
        if not store.whole:
            log.warning("this member takes its state anew from the others, and does not lead before it has it")
            store.lose_all()
        return self._open_state()

    def _open_begun_state(self, store: LogStore | None = None, *, doubtful: bool = False) -> LmdbEngine:
        """One that ends before ``store`` begins is damaged too: a flipped bit can take LMDB back by a commit."""
        found = "the state is gone"
        if self._disk.exists(self._directory.state_path):
            engine = self._open_state(doubtful=doubtful)
            if (state := committed_of(engine)) is not None:
                if store is None or state.index >= store.first_index() - 1:
                    return engine
                found = f"the state ends at {state.index}, the log begins at {store.first_index()}"
            engine.close()
        raise FsError(Code.STATE_DAMAGED, f"{self._directory.state_path}: {found}")

    def _open_state(self, *, doubtful: bool = False) -> LmdbEngine:
        path, map_bytes = self._directory.state_path, self._config.metadata.map_bytes
        return LmdbEngine(self._disk, path, map_bytes=map_bytes, doubtful=doubtful, upgrade=self._directory.outdated)
