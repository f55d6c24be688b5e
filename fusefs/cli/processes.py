"""Server processes of one host: started with their logs, watched, told to stop, waited for."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from fusefs.cli.layout import MEMBER_PREFIX, Layout
from fusefs.cli.output import Failure
from node.host.libc import pidfd_open, pidfd_send_signal
from node.host.paths import open_plain, replace_file

_TAIL_BYTES = 16_384
_POLL_S = 0.05
_UNSEEN_S = 2.0  # a process of ours that is ending may hold its lock, and show nothing of it, for a moment

OUT_OF_REACH = "cannot be told to stop from here, as when it runs in another container: stop it there"


@dataclass(slots=True)
class Child:
    """One server process that this command started. ``pidfd`` is readable once it has ended."""

    name: str
    process: subprocess.Popen[bytes]
    pidfd: int
    log: Path
    log_start: int
    ready: bool = False
    status: str = ""
    extended_until: float = 0.0  # time.monotonic; from EXTEND_TIMEOUT_USEC

    def last_words(self) -> str:
        """Return the last line that it wrote to its log since it was started, without the drawing of tracebacks."""
        try:
            with self.log.open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(max(self.log_start, size - _TAIL_BYTES))
                lines = file.read().decode(errors="replace").splitlines()
        except OSError:
            return ""
        words = (line.strip("|+-^ ") for line in reversed(lines))
        return next((line for line in words if line), "")


def command_of(layout: Layout, name: str) -> list[str]:
    """Return the command line of a server. It names cluster.toml, by which scripts find the process."""
    module = "metadata.server" if name.startswith(MEMBER_PREFIX) else "storage.server"
    # -P: what lies in the working directory must not be taken for our modules
    return [sys.executable, "-P", "-m", module, "--cluster", str(layout.config_path), "--name", name]


def start(layout: Layout, name: str, notify_address: str) -> Child:
    """Start one server in a session of its own, so that Ctrl-C reaches only the command that watches it."""
    log = layout.log(name)
    log.parent.mkdir(mode=0o755, exist_ok=True)
    fd = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    try:
        log_start = os.fstat(fd).st_size
        process = subprocess.Popen(
            command_of(layout, name),
            stdin=subprocess.DEVNULL,
            stdout=fd,
            stderr=fd,
            start_new_session=True,
            cwd="/",
            env={**os.environ, "NOTIFY_SOCKET": notify_address},
        )
    finally:
        os.close(fd)
    try:
        if (pidfd := _pidfd_of(process.pid)) is None:
            raise Failure("cannot watch servers here: pidfd_open(2) needs Linux 5.3, and a container must allow it")
        replace_file(layout.pid(name), f"{process.pid}\n".encode())
    except (OSError, Failure):  # the disk is full, say: nobody would know of it, nor stop it
        process.kill()
        process.wait()
        raise
    return Child(name, process, pidfd, log, log_start)


def _pidfd_of(pid: int) -> int | None:
    """None where this host gives none: Linux is too old, or a filter of system calls refuses."""
    try:
        return pidfd_open(pid)
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EPERM):
            return None
        raise


def started(layout: Layout, name: str) -> int | None:
    """Return the pid of the server that was started here under this name, if it lives. It may hold no lock: Python
    still loads, or the file has gone with its directory."""
    with contextlib.suppress(OSError, ValueError):
        if (descriptor := open_plain(layout.pid(name))) is not None:
            with open(descriptor, "rb") as file:
                pid = int(file.read(32))
            config, *rest = Path(f"/proc/{pid}/cmdline").read_bytes().rstrip(b"\0").split(b"\0")[-3:]
            if rest == [b"--name", os.fsencode(name)] and os.path.samefile(config, layout.config_path):
                return pid
    return None


def process_named(pid: int | None) -> str:
    """The holder of a lock, for a person, who must not be given 0 for a number to kill."""
    return f"process {pid}" if pid else "a process that cannot be seen from here"


class Ending:
    """A process on its way out, found by the lock it holds. Made before it is told to stop, so as not to miss its end.

    The lock may go a moment before the process does; both count. One that was suspended (SIGSTOP) goes on: else it
    would neither flush nor end.
    """

    def __init__(self, holder: Callable[[], int | None]) -> None:
        self._holder = holder
        self.pid = holder()
        self._pidfd: int | None = None
        if self.pid:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                self._pidfd = _pidfd_of(self.pid)
                self._send(signal.SIGCONT)

    def _send(self, number: int) -> None:
        if self._pidfd is not None:
            pidfd_send_signal(self._pidfd, number)
        elif self.pid and self._holder() == self.pid:  # else the number may be another's by now
            os.kill(self.pid, number)

    @property
    def over(self) -> bool:
        """Whether a process was found, and has let go of its lock since."""
        return bool(self.pid) and self._has_let_go()

    def _has_let_go(self) -> bool:
        """Whether the lock is free, or a successor's. A pid of 0 is unknown, so it tells no two holders apart."""
        holder = self._holder()
        return holder is None or (holder != self.pid and 0 not in (holder, self.pid))

    def terminate(self) -> None:
        """Ask it to stop; one that has gone already is as good."""
        with contextlib.suppress(ProcessLookupError):
            self._send(signal.SIGTERM)

    def stays_out_of_reach(self) -> bool:
        """Whether it has no pid here, so that ``terminate`` does nothing, and does not end in a moment by itself."""
        return self.pid == 0 and not self.wait(_UNSEEN_S)

    def wait(self, timeout_s: float) -> bool:
        """Wait until it has ended; False when that takes too long, and then it may be waited for again."""
        deadline = time.monotonic() + timeout_s
        if self._pidfd is not None:
            poll = select.poll()
            poll.register(self._pidfd, select.POLLIN)
            if not poll.poll(timeout_s * 1000):
                return False
            os.close(self._pidfd)
            self._pidfd = None
        while not self._has_let_go():
            if time.monotonic() > deadline:
                return False
            time.sleep(_POLL_S)
        return True
