"""The data directory of a metadata member.

::

    LOCK        held while a process serves this directory; the lock is what counts, not the file
    IDENTITY    who this is; written last, so its presence means that the rest was created completely
    log/        the Raft log (``log.py``)
    state/      the applied state (``engine_lmdb.py``)
    backup-N/   of the only voter: the state as of entry N (``metadata.server.backups``); 0 while it is being made
    CRASH       the stack of a process that a signal has killed, until the next start
    damaged/    a state that was found damaged, until a start finds all well again; log/damaged/ has its log
    incoming    a snapshot on its way in (``snapshot.py``)
    outgoing    empty, and only for a moment: a snapshot on its way out has no name

``metadata.server.member`` keeps INCARNATION, PEERS, EPOCH_AGE and DIFFERS beside them; ``metadata.server.recovery``
looks for WITHOUT_LOG and ALONE_WITHOUT_LOG.

A member's number is never given twice. A member whose directory was lost comes back under a new number, as a learner:
under its old one it would have forgotten its votes and acknowledgements.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import msgspec
from xxhash import xxh3_64_hexdigest

from metadata.raft.messages import ConfState
from metadata.store.disk import Disk, read_file, write_file
from metadata.store.log import LogStore
from metadata.store.scan import segment_numbers
from node.wire.errors import Code, FsError

FORMAT_VERSION = 2  # 1: the rows of the state have no checksums
_BACKUP = "backup-"
_IDENTITY = "IDENTITY"
DIFFERS = "DIFFERS"  # why this member may not serve any more: its state is not that of the others


class Identity(msgspec.Struct, frozen=True):
    """``cluster`` and ``incarnation`` are 32 hexadecimal digits; an incarnation is one life of a directory."""

    format: int
    cluster: str
    member: int
    incarnation: str
    checksum: str = ""

    @property
    def cluster_id(self) -> bytes:
        """The cluster's 16 bytes."""
        return bytes.fromhex(self.cluster)


@dataclass(frozen=True)
class MemberDirectory:
    """An open data directory: its lock is held."""

    path: str
    identity: Identity

    @property
    def log_path(self) -> str:
        """Where the log is."""
        return log_path(self.path)

    @property
    def state_path(self) -> str:
        """Where the applied state is."""
        return state_path(self.path)

    @property
    def damaged_state_path(self) -> str:
        """Where a state that was found damaged is set aside."""
        return f"{self.path}/damaged"

    @property
    def spool_path(self) -> str:
        """Where a snapshot on its way in is kept."""
        return f"{self.path}/incoming"

    @property
    def copy_path(self) -> str:
        """Where a snapshot on its way out is kept."""
        return f"{self.path}/outgoing"

    def backup_path(self, index: int) -> str:
        """Where the backup of the state as of this entry is."""
        return f"{self.path}/{_BACKUP}{index}"

    def backups(self, disk: Disk) -> list[int]:
        """The last entry of each backup that is here."""
        names = [name.removeprefix(_BACKUP) for name in disk.list(self.path) if name.startswith(_BACKUP)]
        return [int(name) for name in names if name.isdecimal()]

    @property
    def outdated(self) -> bool:
        """Whether it had an older format when it was opened."""
        return self.identity.format < FORMAT_VERSION

    def upgraded(self, disk: Disk) -> None:
        """Everything in it has the present format now: older releases refuse it."""
        _write_identity(disk, self.path, msgspec.structs.replace(self.identity, format=FORMAT_VERSION))


def log_path(path: str) -> str:
    """Where the log of the member in ``path`` is."""
    return f"{path}/log"


def state_path(path: str) -> str:
    """Where the applied state of the member in ``path`` is."""
    return f"{path}/state"


def _sealed(identity: Identity) -> Identity:
    plain = msgspec.structs.replace(identity, checksum="")
    return msgspec.structs.replace(plain, checksum=xxh3_64_hexdigest(msgspec.json.encode(plain)))


def exists(disk: Disk, path: str) -> bool:
    """Return whether a member was created here, completely."""
    return disk.exists(f"{path}/{_IDENTITY}")


def check_vacant(disk: Disk, path: str) -> None:
    """Raise EXISTS where a member is, and STATE_DAMAGED where data are that only a member can have left. An interrupted
    creation is neither."""
    if exists(disk, path):
        raise FsError(Code.EXISTS, f"{path}: a member is here already")
    log = log_path(path)
    if disk.exists(log) and segment_numbers(disk, log) not in ([], [1]) or disk.exists(state_path(path)):
        raise FsError(Code.STATE_DAMAGED, f"{path}: holds data, but no {_IDENTITY}")


def create(
    disk: Disk, path: str, *, cluster_id: bytes, member: int, incarnation: bytes, conf: ConfState | None = None
) -> Identity:
    """Create a member's directory, durably. ``conf``: the first membership, the same at every founding member; none
    for one that joins later.

    As ``check_vacant``; BUSY where another process is at it. What an interrupted creation left is completed.
    """
    assert len(cluster_id) == 16 and len(incarnation) == 16 and member > 0
    disk.make_directory(path)
    disk.sync_directory(path.rpartition("/")[0])
    with disk.lock(f"{path}/LOCK"):
        check_vacant(disk, path)
        disk.remove_directory(log_path(path))
        LogStore.create(disk, log_path(path), cluster_id=cluster_id, conf=conf)
        return _write_identity(disk, path, Identity(FORMAT_VERSION, cluster_id.hex(), member, incarnation.hex()))


def _write_identity(disk: Disk, path: str, identity: Identity) -> Identity:
    identity = _sealed(identity)
    write_file(disk, f"{path}/{_IDENTITY}", msgspec.json.format(msgspec.json.encode(identity)) + b"\n")
    return identity


def read_identity(disk: Disk, path: str) -> Identity:
    """Return who is here. NOT_FOUND, UNSUPPORTED_VERSION, or STATE_DAMAGED."""
    file = f"{path}/{_IDENTITY}"
    content = read_file(disk, file)
    try:
        version = msgspec.json.decode(content, type=dict[str, object]).get("format")
        if isinstance(version, int) and version > FORMAT_VERSION:
            raise FsError(
                Code.UNSUPPORTED_VERSION, f"{path}: member format {version}; this release reads up to {FORMAT_VERSION}"
            )
        identity = msgspec.json.decode(content, type=Identity)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise FsError(Code.STATE_DAMAGED, f"{file}: damaged: {error}") from error
    if _sealed(identity) != identity:
        raise FsError(Code.STATE_DAMAGED, f"{file}: damaged: its checksum does not match")
    return identity


@contextmanager
def open_member(disk: Disk, path: str, *, cluster_id: bytes | None = None) -> Iterator[MemberDirectory]:
    """Hold a member's directory. NOT_FOUND where none was created, BUSY where another process holds it,
    FOREIGN_CLUSTER where it is of another cluster than asked for."""
    if not exists(disk, path):
        raise FsError(Code.NOT_FOUND, f"{path}: no member was created here")
    with disk.lock(f"{path}/LOCK"):
        disk.sync_directory(path)  # the creation may have died between naming the file and making that durable
        identity = read_identity(disk, path)
        if cluster_id is not None and identity.cluster_id != cluster_id:
            raise FsError(
                Code.FOREIGN_CLUSTER, f"{path}: belongs to cluster {identity.cluster}, not {cluster_id.hex()}"
            )
        yield MemberDirectory(path, identity)
