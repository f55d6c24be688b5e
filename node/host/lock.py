"""Liveness is a lock, never a pid file: held for life, let go by the kernel when the process ends in whatever way."""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from pathlib import Path
from types import TracebackType

from node.host.paths import no_symlink, open_plain
from node.wire.errors import Code, FsError

_ATTEMPTS = 10  # somebody may be looking (lock_holder) at the same moment
_PAUSE_S = 0.005


class LivenessLock:
    """An exclusive flock on a file of its own. The file stays; only the lock means anything.

    A child made by fork holds the lock too until it executes something else, so acquire it after daemonizing.
    """

    def __init__(self, path: Path, what: str = "") -> None:
        self.path = path
        self._what = what or str(path.parent)
        self._descriptor: int | None = None

    def acquire(self) -> None:
        """Take the lock or raise FsError BUSY naming the holder, after a twentieth of a second at most."""
        assert self._descriptor is None, "held already"
        descriptor = no_symlink(self.path, os.O_RDWR | os.O_CREAT)
        if not _try_lock(descriptor):
            holder = _read_pid(descriptor)
            os.close(descriptor)
            who = f"process {holder}" if holder else "another process"
            raise FsError(Code.BUSY, f"{self._what} is in use by {who} ({self.path})")
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, b"%d\n%s\n" % (os.getpid(), _pid_namespace()), 0)
        self._descriptor = descriptor

    def release(self) -> None:
        """Let go; harmless when not held."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def __enter__(self) -> LivenessLock:
        self.acquire()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.release()


def lock_holder(path: Path) -> int | None:
    """The pid of the living holder (0 when it cannot be told), None when nobody holds the lock.

    Looks with a shared lock for an instant, which acquire() is patient enough to outlast. The file may be any user's.
    """
    descriptor = open_plain(path)
    if descriptor is None:
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        pid = _read_pid(descriptor)
        return pid if _holds(pid, os.fstat(descriptor)) else 0
    finally:
        os.close(descriptor)
    return None


def _holds(pid: int, lock: os.stat_result) -> bool:
    """Whether the kernel confirms what the file says. Else root would signal whomever a user writes there, or who has
    the number here that the holder has in its container.

    Linux does not list a lock that a FUSE filesystem keeps. So it is enough that the process has the file open, where
    the file's owner could signal that process himself."""
    process, entitled = Path(f"/proc/{pid}"), False
    try:
        entitled = lock.st_uid in (0, process.stat().st_uid)
        for thread in (process / "task").iterdir():  # the first may have ended, and shows no descriptors then
            for name in _names_in(thread / "fdinfo"):
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # closed meanwhile
                    info = (thread / "fdinfo" / name).read_bytes()  # first: a stat(2) of any file might hang
                    likely = b"FLOCK" in info or (entitled and b"\nino:\t%d\n" % lock.st_ino in info)
                    if likely and os.path.samestat((thread / "fd" / name).stat(), lock):
                        return True
    except PermissionError:  # it does not tell us: then only who could signal that process himself is believed
        return entitled
    except OSError:
        pass
    return False


def _names_in(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)
    except (FileNotFoundError, ProcessLookupError):
        return []


def _try_lock(descriptor: int) -> bool:
    for attempt in range(_ATTEMPTS):
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if attempt + 1 < _ATTEMPTS:
                time.sleep(_PAUSE_S)
        else:
            return True
    return False


def _read_pid(descriptor: int) -> int:
    """0 where there is none, or it is of another pid namespace: here that number is somebody else's."""
    pid, _, namespace = os.pread(descriptor, 64, 0).strip().partition(b"\n")
    return int(pid) if pid.isdigit() and namespace in (b"", _pid_namespace()) else 0


def _pid_namespace() -> bytes:
    try:
        return os.readlink(b"/proc/self/ns/pid")
    except OSError:
        return b""
