"""The files by which others on this host find a living mount: its lock, its pid, its mount point, its last word.

They lie in ``run`` beside cluster.toml where there is one that we may write, else in a private runtime directory.
The lock alone says whether the mount lives; the other files only tell about it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import string
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from node.host.lock import LivenessLock, lock_holder
from node.host.paths import is_ours, login_directory, no_symlink, open_plain, private_directory, replace_file
from node.wire.limits import SOCKET_PATH_BYTES_MAX

LABEL_MAX = 150
FILE_BYTES_MAX = 65_536
_BLANK, _FLUSHING, _SIGNED = b"-", b"~", b"+"  # one replaces the other, for which a full disk has room
_PLAIN = frozenset(string.ascii_letters + string.digits + "_.")


class MountInfo(msgspec.Struct, frozen=True):
    """What the state of one mount tells."""

    mount: str
    cluster: str
    log: str = ""


def label_of(mount: str) -> str:
    """Return a file name for a mount point: readable, and different for different mount points."""
    plain = "".join(c if c in _PLAIN else "-" for c in mount.strip("/"))
    if plain.replace("-", "/") == mount.strip("/") and len(plain) <= LABEL_MAX:
        return f"mount-{plain}"
    digest = hashlib.sha256(os.fsencode(mount)).hexdigest()[:12]
    return f"mount-{plain[:LABEL_MAX]}-{digest}"


def runtime_directories() -> list[Path]:
    """Return where state may go when there is no writable ``run`` beside cluster.toml, the best first. They may not
    exist yet."""
    if os.geteuid() == 0:
        return [Path("/run/fusefs")]
    return _directories_of(os.geteuid(), login_directory())


def _directories_of(user: int, login: Path | None) -> list[Path]:
    return [*([login / "fusefs"] if login else []), Path(f"/tmp/fusefs-{user}")]


def _beside(cluster_path: Path) -> Path:
    return cluster_path.parent / "run"


def state_directories(cluster_path: Path, owner: int = 0) -> list[Path]:
    """Return where mounts of this cluster.toml may have left their state. Root looks where ``owner``, who has mounted,
    mostly has it too: that mount would not let root ask it to sync."""
    directories = [_beside(cluster_path), *filter(is_ours, runtime_directories())]
    if owner and os.geteuid() == 0:
        for directory in _directories_of(owner, Path(f"/run/user/{owner}")):
            with contextlib.suppress(OSError):
                if directory.lstat().st_uid == owner and not directory.is_symlink():
                    directories.append(directory)
    return directories


def _read(path: Path) -> bytes | None:
    """The mount may be any user's, who decides what is in its directory."""
    with contextlib.suppress(OSError):
        if (descriptor := open_plain(path)) is not None:
            with open(descriptor, "rb") as file:
                return file.read(FILE_BYTES_MAX)
    return None


def _leave(path: Path, text: str) -> None:
    with contextlib.suppress(OSError), open(path, "w", opener=no_symlink) as file:
        os.fchmod(file.fileno(), 0o644)  # who unmounts need not be who has mounted
        file.write(text)


def _take(path: Path) -> str | None:
    """Read and remove a file; None where it is not there, or somebody else has been faster."""
    text = _read(path)
    if text is None:
        return None
    try:
        path.unlink()
    except OSError:
        return None
    return text.decode(errors="replace").strip()


class Receipt:
    """Whether one process has flushed everything. It stays his for who has it, whoever mounts there next."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        weakref.finalize(self, os.close, descriptor)

    @property
    def signed(self) -> bool:
        return os.pread(self._descriptor, 1, 0) == _SIGNED

    @property
    def blank(self) -> bool:
        """Whether the last flush has not begun."""
        return os.pread(self._descriptor, 1, 0) == _BLANK

    @property
    def touched_ns(self) -> int:
        return os.fstat(self._descriptor).st_mtime_ns

    def touch(self) -> None:
        """Data are still on their way: who waits for the process should go on."""
        with contextlib.suppress(OSError):
            os.utime(self._descriptor)

    def begin(self) -> None:
        """It is mounted nowhere any more: the process flushes and ends, so it is worth waiting for."""
        with contextlib.suppress(OSError):
            os.pwrite(self._descriptor, _FLUSHING, 0)

    def sign(self) -> None:
        """Everything is durable. Silence does not say so: a process that is killed is silent too."""
        with contextlib.suppress(OSError):
            os.pwrite(self._descriptor, _SIGNED, 0)


@dataclass(frozen=True, slots=True)
class MountState:
    """The state files of one mount point in one directory."""

    directory: Path
    label: str

    @property
    def lock_path(self) -> Path:
        return self.directory / f"{self.label}.lock"

    @property
    def pid_path(self) -> Path:
        return self.directory / f"{self.label}.pid"

    @property
    def info_path(self) -> Path:
        return self.directory / f"{self.label}.json"

    @property
    def warning_path(self) -> Path:
        return self.directory / f"{self.label}.warning"

    @property
    def socket_path(self) -> Path:
        """Where the process gives its profile."""
        path = self.directory / f"{self.label}.sock"
        if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
            return path
        digest = hashlib.sha256(os.fsencode(path)).hexdigest()[:16]
        return runtime_directories()[0] / f"{digest}.sock"

    @property
    def failure_path(self) -> Path:
        return self.directory / f"{self.label}.failed"

    @property
    def receipt_path(self) -> Path:
        return self.directory / f"{self.label}.flushed"

    def receipt(self) -> Receipt | None:
        """That of the process that has claimed the place last."""
        with contextlib.suppress(OSError):
            if (descriptor := open_plain(self.receipt_path)) is not None:
                return Receipt(descriptor)
        return None

    def own_receipt(self) -> Receipt:
        """For who has just claimed the place, to sign at its end: the directory may have another name by then."""
        return Receipt(os.open(self.receipt_path, os.O_RDWR | os.O_NOFOLLOW))

    def holder(self) -> int | None:
        """Return the pid of the living mount process (0: alive, pid unknown), None when there is none."""
        try:
            return lock_holder(self.lock_path)
        except (BlockingIOError, PermissionError):
            if os.geteuid():
                raise
            return None  # no lock of a mount keeps root out; a user's lease does, or a FUSE mount of his

    def info(self) -> MountInfo | None:
        try:
            return msgspec.json.decode(_read(self.info_path) or b"", type=MountInfo)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            return None

    def leave_failure(self, text: str) -> None:
        """Write down why the process cannot keep its promises to the end. A full disk leaves the file empty."""
        _leave(self.failure_path, text)

    def leave_warning(self, text: str) -> None:
        """The same for what programs have probably been told of."""
        _leave(self.warning_path, text)

    def take_failure(self) -> str | None:
        """Return and remove what ``leave_failure`` wrote; None where it was not called."""
        text = _take(self.failure_path)
        return None if text is None else text or "there was no room to write down why"

    def take_warning(self) -> str:
        """The same for ``leave_warning``; empty where there is none."""
        return _take(self.warning_path) or ""

    def clear(self) -> None:
        """Remove what told about the mount, but not whose a failure is that nobody has taken. The lock file stays:
        removing it would let two processes hold it."""
        info = [] if os.path.exists(self.failure_path) else [self.info_path]
        for path in (self.pid_path, *info, self.socket_path, self.receipt_path):
            with contextlib.suppress(OSError):  # the directory may not be written any more, which loses nothing
                path.unlink()


def claim(cluster_path: Path, mount: str, log: str) -> tuple[MountState, LivenessLock]:
    """Register this process as the one that serves ``mount``; the lock is held. BUSY when another process does."""
    directory = _beside(cluster_path)
    if not (directory.is_dir() and os.access(directory, os.W_OK)):
        directory = private_directory(runtime_directories()[0])
    state = MountState(directory, label_of(mount))
    if state.socket_path.parent != directory:
        private_directory(state.socket_path.parent)
    if (status := directory.stat()).st_uid != os.geteuid():  # the lock stays, and the owner may mount there next
        with contextlib.suppress(FileExistsError):
            replace_file(state.lock_path, b"", 0o600, anew=True, owner=(status.st_uid, status.st_gid))
    lock = LivenessLock(state.lock_path, f"mount point {mount}")
    lock.acquire()
    state.failure_path.unlink(missing_ok=True)
    state.warning_path.unlink(missing_ok=True)
    replace_file(state.receipt_path, _BLANK)
    info = MountInfo(mount=mount, cluster=str(cluster_path), log=log)
    replace_file(state.info_path, msgspec.json.encode(info))
    replace_file(state.pid_path, f"{os.getpid()}\n".encode())
    return state, lock


def find_state(cluster_path: Path, mount: str, owner: int = 0) -> MountState | None:
    """Return the state that the process of this mount left, living or not; None also where we may not look for it."""
    states = [MountState(directory, label_of(mount)) for directory in state_directories(cluster_path, owner)]
    left = [state for state in states if os.path.exists(state.info_path) or os.path.exists(state.lock_path)]
    for state in left[1:]:  # a lock stays where an earlier mount had it
        if (info := state.info()) is not None and info.cluster == str(cluster_path) and state.holder() is not None:
            return state
    return left[0] if left else None


def states_of(cluster_path: Path) -> Iterator[tuple[MountState, MountInfo]]:
    """Yield the state of this host's mounts of one cluster.toml, living or not; also where its directory has been
    renamed since they began, whatever has its old name now."""
    real = os.path.realpath(cluster_path)
    for directory in state_directories(cluster_path):
        for path in sorted(directory.glob("mount-*.json")):
            state = MountState(directory, path.stem)
            info = state.info()
            if info is None:
                continue
            began_in = os.path.realpath(_beside(Path(info.cluster)))
            moved = directory == _beside(cluster_path) and began_in != os.path.realpath(directory)
            if moved or os.path.realpath(info.cluster) == real:
                yield state, info


def take_failures(cluster_path: Path) -> Iterator[tuple[str, str]]:
    """Yield mount point and last word of the mounts that have failed while nobody waited for them, once."""
    for state, info in states_of(cluster_path):
        if state.holder() is None and (failure := state.take_failure()):
            state.clear()
            yield info.mount, failure
