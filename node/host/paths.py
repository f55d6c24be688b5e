"""Files and directories done durably and privately."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import stat
import tempfile
from pathlib import Path

from node.wire.errors import Code, FsError
from node.wire.limits import SOCKET_PATH_BYTES_MAX


def full_path(path: str | os.PathLike[str]) -> str:
    """As os.path.abspath, but ``link/..`` is what it is for the kernel: the parent of where the link leads. The working
    directory and mount points on the way are not asked anything: they may be of a mount that hangs."""
    full = here = "/" if os.path.isabs(path) else os.getcwd()
    for name in Path(path).parts:
        if name == ".." and not Path(here).is_relative_to(full):
            with contextlib.suppress(OSError):  # it is no link
                full = os.path.realpath(os.path.join(os.path.dirname(full), os.readlink(full)))
        full = os.path.normpath(os.path.join(full, name))
    return full


def is_in_place(path: Path, first: os.stat_result) -> bool:
    """Whether a path still leads where it did when ``first`` was taken of it."""
    try:
        return os.path.samestat(path.stat(), first)
    except (FileNotFoundError, NotADirectoryError):
        return False


def fsync_directory(path: Path) -> None:
    """Make creations, renames and removals in a directory durable. OSError ends the caller's work."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_file(
    path: Path, data: bytes, mode: int = 0o644, *, anew: bool = False, owner: tuple[int, int] | None = None
) -> None:
    """Write a file so that after a crash either the old or the new one is there; durable on return.

    ``anew``: FileExistsError where there is an old one. ``owner``: user and group, where the caller may give them.
    """
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            if owner is not None:
                with contextlib.suppress(PermissionError):
                    os.fchown(descriptor, *owner)
            os.fchmod(descriptor, mode)
            file.flush()
            os.fsync(descriptor)
        if anew:
            os.link(temporary, path)
            os.unlink(temporary)
        else:
            os.replace(temporary, path)
    except BaseException as error:
        os.unlink(temporary)
        if isinstance(error, OSError) and error.errno and not error.filename:  # to say which disk is full
            error.filename = str(path)
        raise
    fsync_directory(path.parent)


def no_symlink(path: str | Path, flags: int) -> int:
    """An ``opener`` for a private file in a directory that may be another user's: root is not to write where a link of
    his leads, nor to wait for a FIFO."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)


def open_plain(path: Path) -> int | None:
    """Open a file for reading that any user may have made. None where there is none, or something else in its place: a
    symbolic link could lead to a secret, and a FIFO would keep the caller waiting."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ELOOP, errno.ENXIO):
            return None
        raise
    if stat.S_ISREG(os.fstat(descriptor).st_mode):
        return descriptor
    os.close(descriptor)
    return None


def private_directory(path: Path) -> Path:
    """Create a directory that only its owner enters (0700), parents included; durable. An existing one is closed to
    others, one of another user is refused with FsError PERMISSION."""
    missing = [each for each in (path, *path.parents) if not each.is_dir()]
    if missing:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.mkdir(mode=0o700, exist_ok=True)
    for made in missing:
        fsync_directory(made.parent)
    status = os.lstat(path)
    if stat.S_ISLNK(status.st_mode) or status.st_uid != os.geteuid():
        raise FsError(Code.PERMISSION, f"{path} is not a directory of this user")
    if stat.S_IMODE(status.st_mode) & 0o077:
        path.chmod(0o700)
    return path


def check_entry(directory: str | os.PathLike[str]) -> None:
    """Raise UNAUTHORIZED where this user may not look into a directory of a cluster, or into one above it."""
    try:
        os.stat(os.path.join(directory, "."))
    except PermissionError:
        raise FsError(Code.UNAUTHORIZED, f"{directory} is closed to this user: ask its owner or root") from None
    except OSError:
        pass  # as where there is none: who needs it says so


def data_directory(path: Path) -> None:
    """Make the private directory of a process's data, or check the one that is there. A symlink may lead to it, as to
    another disk, or as systemd makes one for a dynamic user; NOT_FOUND where it leads nowhere. INVALID for a path that
    is not UTF-8, in which LMDB opens nothing."""
    if (shown := os.fsencode(path).decode(errors="replace")) != str(path):
        raise FsError(Code.INVALID, f"the path of the data, {shown}, is not UTF-8; use another directory")
    if path.is_symlink() and not path.exists():
        where = os.readlink(path)
        raise FsError(Code.NOT_FOUND, f"{path} leads to {where}, which is not there: is its disk not mounted?")
    private_directory(path.resolve())


def ipc_address(directory: Path, name: str) -> str:
    """Where a process of the cluster in ``directory`` serves: ``ipc://run/NAME.sock``, relative to cluster.toml.

    Where the whole path would not fit a socket address, the socket moves to a runtime directory of its own. Makes the
    directory, private.
    """
    path = directory.resolve() / "run" / f"{name}.sock"
    if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
        private_directory(path.parent)
        return f"ipc://run/{name}.sock"
    digest = hashlib.blake2b(os.fsencode(directory.resolve()), digest_size=8).hexdigest()
    return f"ipc://{private_directory(_runtime_base() / f'fusefs-{os.geteuid()}-{digest}') / name}.sock"


def restore_socket_directory(address: str) -> None:
    """Make again what ``ipc_address`` has made in a runtime directory, which a reboot empties. FsError PERMISSION where
    another user has been faster."""
    directory = Path(address.removeprefix("ipc://")).parent
    if address.startswith("ipc://") and directory.name.startswith(f"fusefs-{os.geteuid()}-"):
        private_directory(directory)


def is_ours(path: Path) -> bool:
    """Whether it is there and this user's; a link is not followed."""
    try:
        return path.lstat().st_uid == os.geteuid()
    except OSError:
        return False


def login_directory() -> Path | None:
    """XDG_RUNTIME_DIR; None where that has gone with a logout, or is another user's after su(1)."""
    given = os.environ.get("XDG_RUNTIME_DIR")
    return Path(given) if given and is_ours(Path(given)) else None


def _runtime_base() -> Path:
    """A directory with a short name in which others cannot replace ours: /run for root, the user's own, or /tmp."""
    for candidate in (login_directory(), Path("/run") if os.geteuid() == 0 else None, Path("/tmp")):
        if candidate and len(str(candidate)) < 40 and os.access(candidate, os.W_OK | os.X_OK):
            return candidate
    raise FsError(Code.PERMISSION, "no place for sockets: set XDG_RUNTIME_DIR")
