"""What is mounted on this host, and how a mount point is checked and let go. Shared by the mount and the commands."""

from __future__ import annotations

import bisect
import errno
import logging
import os
import re
import select
import stat
import subprocess
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from fusefs.mount.state import MountState, find_state, label_of
from node.host.disk import PASSING
from node.host.identity import is_ending
from node.host.libc import LIBC, checked, syscall
from node.host.paths import full_path
from node.wire.errors import Code, FsError
from node.wire.limits import MIB

log = logging.getLogger(__name__)  # commands come here too: they set up no log, and must not print one

FUSE_TYPE = "fuse.fusefs"
LINKS_MAX = 40  # as the kernel follows
KEPT_S = 1.0  # a mount namespace that has a mount for longer after its unmount is taken for one that stays
TABLES_BYTES_MAX = 8 * MIB  # that a mount reads of all namespaces: any user can make one whose table has gigabytes

MTAB = "/etc/mtab"
_MNT_DETACH, _UMOUNT_NOFOLLOW = 2, 8
_CONNECTIONS = "/sys/fs/fuse/connections"
_SYS_FSOPEN, _SYS_FSCONFIG, _SYS_FSMOUNT = 430, 431, 432  # the same on every architecture
_FSOPEN_CLOEXEC = _FSMOUNT_CLOEXEC = 1
_FSCONFIG_CMD_CREATE = 6
_LAYERS = ("lowerdir", "lowerdir+", "datadir+", "upperdir")
_OWNER = re.compile(r",user_id=(\d+)")
_OCTAL = re.compile(r"\\([0-7]{3})")
# What a source may contain unquoted: printable ASCII but the quote itself.
_PLAIN = "".join(chr(c) for c in range(0x21, 0x7F) if chr(c) != "%")


@dataclass(frozen=True, slots=True)
class Mount:
    """One line of the mount table."""

    path: str
    device: str  # "MAJOR:MINOR"
    type: str
    source: str
    number: str = field(default="", compare=False)  # which the kernel chooses
    below: str = field(default="", compare=False)  # that of the mount that it is mounted on
    layers: tuple[str, ...] = field(default=(), compare=False)  # directories that an overlayfs shows, as it was told
    owner: int = field(default=0, compare=False)  # the user who has mounted it, where it is of FUSE

    def has(self, st_dev: int) -> bool:
        """Whether a file of which stat(2) tells this device is on its filesystem."""
        return self.device == f"{os.major(st_dev)}:{os.minor(st_dev)}"


def source_of(cluster_path: Path) -> str:
    """Return the source that a mount of this cluster.toml shows in the mount table: its path in ASCII."""
    return urllib.parse.quote(os.fsencode(cluster_path), safe=_PLAIN)


def cluster_of(source: str) -> Path:
    """Return the cluster.toml that ``source_of`` was given."""
    quoted = os.fsencode(source).replace(b"%00", b"%2500")  # any user may name any
    return Path(os.fsdecode(urllib.parse.unquote_to_bytes(quoted)))


def read_table(text: str | None = None) -> list[Mount]:
    """Parse what this process sees mounted, in order: of several mounts on one path the last is on top."""
    if text is None:
        text = Path("/proc/self/mountinfo").read_bytes().decode(errors="surrogateescape")
    return list(_parse(text))


def _parse(text: str) -> Iterator[Mount]:
    for line in text.split("\n"):  # a path may contain what else ends a line
        left, _, right = line.partition(" - ")
        fields, rest = left.split(" "), right.split(" ")
        if len(fields) >= 5 and len(rest) >= 2:
            path, source = _unescape(fields[4]), _unescape(rest[1])
            layers = tuple(_layers(rest[2])) if rest[0] == "overlay" and len(rest) >= 3 else ()
            owner = int(found[1]) if rest[0] == FUSE_TYPE and (found := _OWNER.search(rest[-1])) else 0
            yield Mount(path, fields[2], rest[0], source, number=fields[0], below=fields[1], layers=layers, owner=owner)


def _layers(options: str) -> Iterator[str]:
    for option in options.split(","):
        key, _, paths = option.partition("=")
        if key in _LAYERS:
            yield from filter(None, _unescape(paths).split(":"))


def _unescape(text: str) -> str:
    return _OCTAL.sub(lambda match: chr(int(match[1], 8)), text)


def mounted_at(path: str) -> Mount | None:
    """Return what is mounted on top at exactly this absolute path, and not covered by what is mounted further up."""
    mounts = read_table()
    return next((mount for mount in reversed(mounts) if mount.path == path and not _covered(mount, mounts)), None)


def _covered(mount: Mount, mounts: list[Mount]) -> bool:
    """Whether another one is mounted on a directory on the way to it. On the root that hides nothing."""
    by_number = {one.number: one for one in mounts}
    step: Mount | None = mount
    while step is not None:
        if any(one.below == step.below and step.path.startswith(f"{one.path}/") for one in mounts):
            return True
        step = by_number.pop(step.below, None)
    return False


def mounts_of(cluster_path: Path) -> list[Mount]:
    """Return this host's mounts of one cluster.toml, by whatever path it was named."""
    real = os.path.realpath(cluster_path)
    mounts = [mount for mount in read_table() if mount.type == FUSE_TYPE]
    return [mount for mount in mounts if _leads_to(cluster_of(mount.source), real)]


def _leads_to(path: Path, real: str) -> bool:
    try:
        return os.path.realpath(path) == real
    except (OSError, RecursionError):  # a user's links: one is gone when it is read, or there are a thousand
        return False


def places_of(device: str, source: str) -> list[str]:
    """Return where a filesystem is mounted, in order: bind mounts show it at several places. Its number alone does not
    tell, for Linux gives that to the next one as soon as it is free."""
    return [mount.path for mount in read_table() if (mount.device, mount.source) == (device, source)]


def keeper_of(device: str, source: str) -> str:
    """A process, as a person knows it, for which this filesystem is mounted, in whatever namespace; "" where there is
    none, as far as we may look."""
    for process, text in _tables():
        if any((mount.device, mount.source) == (device, source) for mount in read_table(text)):
            return f"{_name(process)} ({process})"
    return ""


def carries_mounts(device: str) -> bool:
    """Whether something is mounted on a directory of this filesystem, or an overlayfs shows one, in any namespace:
    containers have their own, and what is mounted there on a directory of a volume that they were given is not in our
    table. As far as we may look; True where there is too much to read."""
    places: set[str] = set()
    layers: set[str] = set()
    left = TABLES_BYTES_MAX
    for _, text in _tables():
        left -= len(text)
        if left <= 0:
            return True
        mounts = read_table(text)
        ours = {mount.number for mount in mounts if mount.device == device}
        if any(mount.below in ours for mount in mounts):
            return True
        places.update(mount.path for mount in mounts if mount.number in ours)
        layers.update(layer for mount in mounts for layer in mount.layers)
    return bool(places) and _may_be_below(layers, places)


def _tables() -> Iterator[tuple[str, str]]:
    """A process of each mount namespace that we may look at, and its table, up to ``TABLES_BYTES_MAX``; ours first."""
    seen: set[str] = set()
    for process in ["self", *filter(str.isdigit, os.listdir("/proc"))]:
        try:
            namespace = os.readlink(f"/proc/{process}/ns/mnt")
            if namespace in seen:
                continue
            with open(f"/proc/{process}/mountinfo", encoding="utf-8", errors="surrogateescape", newline="") as file:
                text = file.read(TABLES_BYTES_MAX)
        except OSError as error:
            if error.errno in PASSING:  # which does not say that nothing is mounted there
                raise
            continue  # it has ended, or is another user's
        if text:  # a thread of the kernel has none
            seen.add(namespace)
            yield process, text


def _may_be_below(paths: set[str], places: set[str]) -> bool:
    """Nobody tells where a relative path began; and some namespaces show an overlayfs, but not its layers."""
    ordered = sorted(f"{path}/" for path in paths)  # there may be too many of both to compare each with each
    for place in places:
        above = f"{place.rstrip('/')}/"
        first = bisect.bisect_left(ordered, above)
        if first < len(ordered) and ordered[first].startswith(above):
            return True
    return not all(path.startswith("/") for path in paths)


class Changes:
    """Tells whether the mount table has changed since it was asked last; True the first time."""

    def __init__(self) -> None:
        self._file = open("/proc/self/mountinfo", "rb")
        self._poll = select.poll()
        self._poll.register(self._file.fileno(), select.POLLPRI)
        self._first = True

    def __enter__(self) -> Changes:
        return self

    def __exit__(self, *exc: object) -> None:
        self._file.close()

    def any(self) -> bool:
        changed = bool(self._poll.poll(0)) or self._first
        self._first = False
        return changed


def open_abort(device: str) -> int | None:
    """Open what ends the kernel's connection of a mount when something is written to it, even after the connection has
    gone (then nothing happens, whoever has the number by then). None where it cannot be had."""
    major, minor = map(int, device.split(":"))
    name = f"{major << 20 | minor}/abort"
    try:
        return os.open(f"{_CONNECTIONS}/{name}", os.O_WRONLY | os.O_CLOEXEC)
    except OSError:
        pass  # the filesystem of connections is not mounted here
    try:
        directory = _connections()
        try:
            return os.open(name, os.O_WRONLY | os.O_CLOEXEC, dir_fd=directory)
        finally:
            os.close(directory)
    except OSError as error:
        log.info("the connections to the kernel cannot be opened: device %s: %s", device, error)
        return None


def _connections() -> int:
    """Open the kernel's filesystem of FUSE connections, mounted nowhere. OSError where that is not allowed."""
    context = syscall(_SYS_FSOPEN, b"fusectl", _FSOPEN_CLOEXEC)
    try:
        syscall(_SYS_FSCONFIG, context, _FSCONFIG_CMD_CREATE, None, None, 0)
        return syscall(_SYS_FSMOUNT, context, _FSMOUNT_CLOEXEC, 0)
    finally:
        os.close(context)


def abort(device: str) -> None:
    """End the kernel's connection of a mount: all who wait for it get an error."""
    descriptor = open_abort(device)
    if descriptor is not None:
        try:
            os.write(descriptor, b"1")
        finally:
            os.close(descriptor)


def is_dead(path: str) -> bool:
    """Whether a mount is left at ``path`` whose process has ended. Where it was killed and cannot end, because the
    kernel waits for it, the connection is ended here. One that lives is not asked: it would not answer while its
    servers are away, nor at all while it is stopped."""
    mount = mounted_at(path)
    if mount is not None and mount.type == FUSE_TYPE:
        state = find_state(cluster_of(mount.source), mount.path, mount.owner)
        process = state.holder() if state is not None else None
        if process == os.getpid():  # we have claimed the place, and are to mount there anew
            process = None
        if process is not None and not is_ending(process):
            return False
        if process is not None:
            abort(mount.device)
    try:
        os.stat(path)
        os.statvfs(path)  # for which the kernel asks; it may know the root's attributes still, and answer by itself
    except OSError as error:
        return error.errno in (errno.ENOTCONN, errno.ECONNABORTED)
    return False


def absolute(path: str | os.PathLike[str]) -> str:
    """Resolve a mount point, as the mount table shows it, without touching what is mounted there: it may be dead, or
    its process may hang."""
    full = full_path(path)
    for _ in range(LINKS_MAX):
        directory, name = os.path.split(full)
        full = os.path.join(os.path.realpath(directory), name)
        try:
            target = os.readlink(full)  # for which the kernel asks nobody where something is mounted
        except OSError:
            break
        full = full_path(os.path.join(os.path.dirname(full), target))
    return full


def check_mount_point(path: str) -> None:
    """Make sure that ``path`` can be mounted on. A dead mount of an earlier process is as good as none, and stays.

    Raises FsError INVALID or BUSY whose detail says what is wrong and what to do.
    """
    shown = os.fsencode(path).decode(errors="replace")
    if shown != path:  # the service is told the mount point, and so is who looks at the mount
        raise FsError(Code.INVALID, f"mount point {shown} has a name that is not UTF-8; mount on another directory")
    if is_dead(path):
        return
    mount = mounted_at(path)
    if mount is not None and mount.type != "autofs":  # before anything is asked of it
        raise FsError(Code.BUSY, f"mount point {path} is in use: {mount.source} ({mount.type}) is mounted there")
    try:
        mode = os.stat(path).st_mode
    except FileNotFoundError:
        raise FsError(Code.INVALID, f"mount point {path} does not exist; create it with mkdir -p") from None
    except OSError as error:
        raise FsError(Code.INVALID, f"mount point {path}: {error.strerror}") from None
    if not stat.S_ISDIR(mode):
        raise FsError(Code.INVALID, f"mount point {path} is not a directory")
    try:
        with os.scandir(path) as entries:
            if next(entries, None) is not None:
                raise FsError(Code.BUSY, f"mount point {path} is not empty; mount on an empty directory")
    except OSError as error:
        raise FsError(Code.INVALID, f"mount point {path}: {error.strerror}") from None


def unmount(path: str, *, lazy: bool = False) -> None:
    """Unmount as umount(8) does; blocks until the kernel has let go. OSError EBUSY while somebody uses it.

    ``lazy`` takes it out of the tree at once; those who use it keep it until they are done.
    """
    if os.geteuid() == 0:
        _unmount_exactly(path, _MNT_DETACH if lazy else 0)
        return
    command = ["fusermount3", "-u", *(["-z"] if lazy else []), "--", path]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        text = done.stderr.strip()
        busy = text.removesuffix(".").endswith(" busy")  # not where the word is in the path
        if MTAB in text and not os.path.exists(MTAB):  # as on a minimal system without systemd
            text += f"; as root: ln -s ../proc/self/mounts {MTAB}"
        raise OSError(errno.EBUSY if busy else errno.EPERM, text or os.strerror(errno.EPERM), path)


def _unmount_exactly(path: str, flags: int) -> None:
    """Follow no link: who owns a directory on the way could have any filesystem of the host taken away."""
    directory, name = os.path.split(path)
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        held = f"/proc/self/fd/{descriptor}"
        if os.readlink(held) != directory:
            raise OSError(errno.ELOOP, "it has been moved, and a symbolic link is in its place", path)
        checked(LIBC.umount2(os.fsencode(f"{held}/{name}"), flags | _UMOUNT_NOFOLLOW), path)
    finally:
        os.close(descriptor)


def users_of(path: str, users_max: int = 3) -> list[str]:
    """Name some processes that keep a mount busy, as ``name (pid)``; as far as we may look."""
    inside = path.rstrip("/") + "/"
    found = []
    for entry in os.listdir("/proc"):
        if entry.isdigit() and any(link == path or link.startswith(inside) for link in _links(entry)):
            found.append(f"{_name(entry)} ({entry})")
            if len(found) == users_max:
                break
    return found


def claims_on(path: str) -> list[MountState]:
    """Return the state of this user's living processes that have claimed a mount point. They are found by the lock that
    they have open: once the mount has left the table, nothing else tells of which cluster it was. Another user may
    open a file of that name anywhere, and root would go by what lies beside it."""
    label = label_of(path)
    links = (link for entry in os.listdir("/proc") if entry.isdigit() and _is_ours(entry) for link in _links(entry))
    states = {MountState(Path(link).parent, label) for link in links if link.endswith(f"/{label}.lock")}
    return [state for state in states if state.holder() is not None]


def _is_ours(pid: str) -> bool:
    try:
        return os.stat(f"/proc/{pid}").st_uid == os.geteuid()
    except OSError:
        return False


def _links(pid: str) -> Iterator[str]:
    """What a process holds: working directory, root and open files."""
    names = [f"/proc/{pid}/cwd", f"/proc/{pid}/root"]
    try:
        names += [f"/proc/{pid}/fd/{number}" for number in os.listdir(f"/proc/{pid}/fd")]
    except OSError:
        pass  # another user's, or gone
    for name in names:
        try:
            yield os.readlink(name)
        except OSError:
            continue


def _name(pid: str) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text(errors="replace").strip()  # may be cut within a letter
    except OSError:
        return "?"
