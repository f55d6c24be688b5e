"""``fusefs clone``: another name for the same data, which costs no space until one of both is changed."""

from __future__ import annotations

import errno
import os
import signal
import socket
import stat
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import NamedTuple

import click
import trio

from fusefs.cli.mounted import interruptibly, mount_of
from fusefs.cli.options import client_keys, key_option, output_of, with_json
from fusefs.cli.output import Failure, Progress, count
from fusefs.client.cloning import Cloned, User
from fusefs.client.connect import open_volume
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from fusefs.mount import syncing, table
from fusefs.mount.plan import cluster_for_client
from node.host.cluster import load_cluster
from node.host.daemon import handling
from node.host.identity import own_identity
from node.host.libc import AT_FDCWD, LIBC, checked
from node.host.units import format_size
from node.wire.errors import Code, FsError

_AT_EACCESS = 0x200
_UNANSWERED = (Code.TIMEOUT, Code.UNREACHABLE, Code.IO)  # the last: the session has ended
_OPENED = (stat.S_IFDIR, stat.S_IFREG)  # through which a mount can be asked


class _Source(NamedTuple):
    """What is to be cloned: this inode, or what this name in it means. Nothing keeps a file that is replaced before the
    cloner has a session."""

    ino: int
    name: bytes = b""

    async def met_by(self, volume: Volume) -> int:
        return (await volume.lookup(self.ino, self.name)).ino if self.name else self.ino


@click.command(short_help="Copy a file or tree in a moment and without space.")
@click.argument("source", metavar="SRC")
@click.argument("target", metavar="DST")
@key_option
@with_json
@click.pass_context
def clone(context: click.Context, source: str, target: str, key: Path | None) -> None:
    """Clone the file or tree SRC as DST, which must not exist; both on mounts of one cluster.

    No data is copied: both share the blocks until one of them is changed. Modes, times, extended attributes, hard links
    and holes are kept; a symbolic link is cloned as such. Whoever clones has to be allowed to read all of SRC and to
    make DST. Root keeps owners; what others clone and is not theirs becomes theirs, without setuid and setgid.
    """
    path, found, parent_ino, name = interruptibly(_prepare, source, target)
    config = load_cluster(path)
    keys = client_keys(config, path, key)
    begun = time.monotonic()
    output = output_of(context)
    progress = Progress(f"cloning {source}")
    half_made = False  # the target is known to be there, and is not complete
    in_doubt = False  # it may have been asked for, and was not refused

    def told(cloned: Cloned) -> None:
        nonlocal half_made
        half_made = True
        progress.update(f"cloned {count(cloned.files, 'file')}, {format_size(cloned.bytes)}")

    def warn() -> None:
        if half_made:
            output.warning(f"{target} is not complete: remove it before you clone again")
        elif in_doubt:
            output.warning(f"if {target} is there, it is not complete: remove it before you clone again")

    async def run() -> Cloned:
        nonlocal in_doubt
        options = ClientOptions(leases=False, host=socket.gethostname(), process=own_identity())
        async with open_volume(cluster_for_client(config), keys=keys, mount="fusefs clone", options=options) as volume:
            ino = await found.met_by(volume)
            in_doubt = True
            return await volume.clone(ino, parent_ino, os.fsencode(name), told, _user())

    try:
        with _before_a_stop(warn), progress:
            done = trio.run(run)
        half_made = in_doubt = False
    except FsError as error:
        in_doubt = in_doubt and error.code in _UNANSWERED
        if error.code is Code.EXISTS and not half_made:
            raise Failure(f"{target} exists") from None
        raise
    finally:
        warn()
    output.document({
        "source": source, "target": target, "files": done.files, "directories": done.directories, "bytes": done.bytes,
        "seconds": round(time.monotonic() - begun, 3),
    })
    directories = f" in {count(done.directories, 'directory', 'directories')}" if done.directories else ""
    output.line(f"{target}: {count(done.files, 'file')}{directories}, {format_size(done.bytes)} shared")


def _before_a_stop(say: Callable[[], None]) -> AbstractContextManager[None]:
    """Meanwhile SIGTERM and SIGHUP let us have a last word. Then they end us at once, also where no server answers."""

    def stop(number: int, _: object) -> None:
        try:
            say()
        finally:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    numbers = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is signal.SIG_DFL]
    return handling(numbers, stop)


def _prepare(source: str, target: str) -> tuple[Path, _Source, int, str]:
    """All that asks the mounts. Return their cluster.toml, the source, the inode of the target's directory, and
    the target's name."""
    parent, name = os.path.split(target.rstrip("/"))
    parent = os.path.realpath(parent or ".")  # a link may lead to another filesystem, whose numbers mean nothing here
    mounts = [mount_of(source, source), mount_of(target if os.path.ismount(target) else parent, target)]
    for mount in mounts:
        if mount.owner not in (0, os.geteuid()):  # it may name any cluster, and tell the numbers of any files there
            raise Failure(f"{mount.path} was mounted by user {mount.owner}: clone on a mount of your own, or of root's")
    paths = [os.path.realpath(table.cluster_of(mount.source)) for mount in mounts]
    if paths[0] != paths[1]:
        raise Failure(f"{source} is on {paths[0]}, {target} on {paths[1]}: a clone stays in one cluster")
    _check(source, parent, target, name)
    near = source if stat.S_IFMT(os.lstat(source).st_mode) in _OPENED else os.path.dirname(source) or "."
    if mounts[0].device == mounts[1].device:
        _flush([parent, near, mounts[0].path])
    else:
        _flush([near, mounts[0].path])
        _flush([parent, mounts[1].path])
    return Path(paths[0]), _find(source, mounts[0]), _status(parent, mounts[1]).st_ino, name


def _find(path: str, mount: table.Mount) -> _Source:
    found = _status(path, mount, follow=False)
    directory, name = os.path.split(path)
    directory = os.path.realpath(directory or ".")
    if stat.S_ISDIR(found.st_mode) or table.mounted_at(os.path.join(directory, name)) is not None:
        return _Source(found.st_ino)
    return _Source(_status(directory, mount).st_ino, os.fsencode(name))


def _status(path: str, mount: table.Mount, *, follow: bool = True) -> os.stat_result:
    """Of a path that was on this mount. A user may have put a link on its way since, to numbers of his choice."""
    found = os.stat(path, follow_symlinks=follow)
    if not mount.has(found.st_dev):
        raise Failure(f"{path} leads to another filesystem now")
    return found


def _flush(ways: Sequence[str]) -> None:
    """What was written on a mount before belongs to the clone. It is asked by the first of these paths that this user
    may read. Its place in the mount table comes last: that may be any bind mount, also a stale or covered one."""
    try:
        for path in ways[:-1]:
            with suppress(PermissionError):
                return syncing.flush(path)
        syncing.flush(ways[-1])
    except FsError as error:
        if error.code is not Code.NOT_SUPPORTED:  # else the clone has what any other mount would see
            raise


def _check(source: str, parent: str, target: str, name: str) -> None:
    """Refuse what cannot work, and what the kernel would refuse this user."""
    if not name or name in (".", ".."):
        raise Failure(f"{target}: not a new name")
    if os.path.lexists(target):
        raise Failure(f"{target} exists")
    if not os.path.isdir(parent):
        raise Failure(f"{parent} is not a directory")
    found = os.lstat(source)
    if stat.S_ISDIR(found.st_mode) and found.st_ino in _above(parent):  # by number: there may be two mounts
        raise Failure(f"{target} is inside {source}: a tree cannot be cloned into itself")
    if os.statvfs(parent).f_flag & os.ST_RDONLY:
        raise Failure(f"{parent} is mounted read-only")
    if not os.access(parent, os.W_OK | os.X_OK, effective_ids=True):
        raise Failure(f"{parent}: permission denied")
    if os.geteuid():
        _check_readable(source)


def _above(directory: str) -> set[int]:
    """The inodes of a directory, named without links, and of those above it on its filesystem."""
    found = [os.stat(one) for one in (Path(directory), *Path(directory).parents)]
    return {one.st_ino for one in found if one.st_dev == found[0].st_dev}


def _check_readable(source: str) -> None:
    """Have the kernel say whether this user could open all of a tree, as cp(1) would have to. The clone itself is made
    beside the mount, where nobody asks."""
    waiting = [source]
    while waiting:
        path = waiting.pop()
        if os.path.islink(path):
            continue
        directory = os.path.isdir(path)
        wanted = os.R_OK | os.X_OK if directory else os.R_OK
        try:
            checked(LIBC.faccessat(AT_FDCWD, os.fsencode(path), wanted, _AT_EACCESS), path)  # os.access says not why
            if directory:
                waiting += [entry.path for entry in os.scandir(path) if not entry.is_symlink()]
        except PermissionError:
            raise Failure(f"{path}: permission denied") from None
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ESTALE):  # removed since it was listed
                raise


def _user() -> User | None:
    """For whom a clone is made, None for root."""
    uid = os.geteuid()
    return User(uid, os.getegid(), frozenset(os.getgroups())) if uid else None
