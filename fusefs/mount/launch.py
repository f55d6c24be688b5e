"""Start a mount: in a process of its own that is detached once it serves, or in place of this one."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from node.host.exitcodes import StartFailed

SERVING = b"serving\n"
_FAILED = b"failed "
_BLOCKED_AT_START = [signal.SIGINT]  # Ctrl-C reaches the mount process too, and waits there until Python has loaded


@dataclass(frozen=True, slots=True)
class MountRequest:
    """What to mount where. Both paths are absolute; ``options`` are texts as ``-o`` takes them, already checked."""

    cluster_path: Path
    mount: str
    options: Sequence[str] = ()

    def command(self) -> list[str]:
        """The command line of the mount process. It names cluster.toml, by which scripts find the process."""
        # -P: what lies in the working directory must not be taken for our modules
        words = [sys.executable, "-P", "-m", "fusefs.mount", "--cluster", str(self.cluster_path), "--mount", self.mount]
        for text in self.options:
            words += ["-o", text]
        return words


def start_background(request: MountRequest) -> subprocess.Popen[bytes]:
    """Start the mount and return when it serves; what it warns of is printed. Raises StartFailed."""
    process, pipe = spawn(request)
    with pipe:
        check_answer(request, process, pipe.read())
    return process


def spawn(request: MountRequest) -> tuple[subprocess.Popen[bytes], BinaryIO]:
    """Start the mount process; return it and the pipe through which it answers.

    The child stays in this process group until it has mounted: on an automount point the kernel lets only the
    group of the helper through.
    """
    read_fd, write_fd = os.pipe()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED_AT_START)
    try:
        process = subprocess.Popen(
            [*request.command(), "--ready-fd", str(write_fd)], stdin=subprocess.DEVNULL, pass_fds=[write_fd]
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        os.close(write_fd)
    return process, open(read_fd, "rb")


def check_answer(request: MountRequest, process: subprocess.Popen[bytes], answer: bytes) -> None:
    """Print what a mount that serves warns of; raise StartFailed for one that does not."""
    if answer.startswith(SERVING):
        if warning := answer.removeprefix(SERVING).decode(errors="replace"):
            with contextlib.suppress(OSError):
                print(f"{request.mount}: {warning}", file=sys.stderr)
        return
    code = process.wait()
    text = answer.removeprefix(_FAILED).decode(errors="replace").strip()
    raise StartFailed(code, text or f"the mount process ended with {code} and said nothing")


def replace_process(request: MountRequest) -> None:
    """Become the mount process, in the foreground. Does not return."""
    sys.stdout.flush()
    sys.stderr.flush()
    command = request.command()
    signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED_AT_START)
    os.execv(command[0], command)


class Announcer:
    """The mount process's end of the pipe: exactly one word, that it serves or why not."""

    def __init__(self, fd: int | None) -> None:
        self._fd = fd

    @property
    def deserted(self) -> bool:
        """Whether who was to be told has gone."""
        if self._fd is None:
            return False
        poll = select.poll()
        poll.register(self._fd, select.POLLERR)
        return bool(poll.poll(0))

    def serving(self, warning: str = "") -> None:
        self._tell(SERVING + warning.encode(errors="replace"))

    def failed(self, text: str) -> None:
        self._tell(_FAILED + text.encode(errors="replace") + b"\n")

    def _tell(self, word: bytes) -> None:
        if self._fd is None:
            return
        fd, self._fd = self._fd, None
        try:
            os.write(fd, word)
        except BrokenPipeError:
            pass  # whoever waited has gone; the mount does not mind
        finally:
            os.close(fd)
