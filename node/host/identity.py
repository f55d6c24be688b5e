"""Which process is it, and does it certainly not exist any more?

A process is named by the boot of its kernel, its namespaces, its pid and when it began. Whoever judges must be able to
see the very same processes: same kernel and boot, same pid namespace, same time namespace (by whose clock the kernel
tells when a process began). Elsewhere, and in any doubt, a process counts as living; so a wrong "gone" would need
a clone of a running kernel, with which nothing tells two processes apart.
"""

from __future__ import annotations

import os
import signal
from functools import cache
from pathlib import Path

from node.host.disk import PASSING

_BOOT = Path("/proc/sys/kernel/random/boot_id")
STATE, FLAGS, THREADS, STARTED, EXIT_CODE = 0, 6, 17, 19, 49  # of ``stat_fields``
_PF_EXITING = 4
_STATUS_HEAD_BYTES = 512  # name, umask and state are within these


def own_identity() -> str:
    """The name of this process among all that ever were; "" where this host does not tell."""
    try:
        started = stat_fields("self")[STARTED]
    except (OSError, ValueError, IndexError):
        return ""
    view = _view()
    return f"{view}/{os.getpid()}/{started}" if view else ""


def certainly_gone(identity: str) -> bool:
    """Whether no instruction of the process that called itself ``identity`` will ever run again.

    False also for what cannot be judged here: another host, boot or namespace, or a process that is hidden from us.
    """
    view, _, rest = identity.rpartition("/")
    view, _, pid = view.rpartition("/")
    if not view or view != _view() or not pid.isdecimal() or not rest.isdecimal():
        return False
    if has_ended(int(pid)):
        return True
    try:
        fields = stat_fields(pid)
        if fields[STARTED] != rest:
            return True  # another process has the number now
        # A process that nobody has reaped yet: dead, once the last of its threads is.
        return fields[STATE] in ("Z", "X") and int(fields[THREADS]) <= 1
    except (OSError, ValueError, IndexError):
        return False


def is_ending(pid: int) -> bool:
    """Whether the main thread of a process has gone, and so its program, while the kernel has it still."""
    try:
        return state_of(pid) in ("Z", "X")
    except (OSError, IndexError):
        return False


def is_killed(thread: int) -> bool:
    """Whether a thread ends as soon as its call returns: Linux marks it with SIGKILL also for a first signal that
    ends it without a core. Or a signal has ended it, and its files are being closed. False also where that cannot be
    seen."""
    try:
        status = status_fields(thread)
        if int(status["SigPnd"], 16) >> (signal.SIGKILL - 1) & 1:
            return bool(_view())
        if "VmSize" in status:  # who exits gives up his memory before his files
            return False
        fields = stat_fields(thread)
        return bool(_view() and int(fields[FLAGS]) & _PF_EXITING and os.WIFSIGNALED(int(fields[EXIT_CODE])))
    except (OSError, ValueError, LookupError):
        return False


def has_ended(thread: int) -> bool:
    """Whether there is no thread of this number. False for 0, which stands for all that cannot be seen."""
    try:
        os.kill(thread, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False


def rests(thread: int) -> bool:
    """Whether a thread has gone, or sleeps and may be interrupted. False also where that cannot be seen."""
    try:
        os.kill(thread, 0)
        return bool(_view()) and state_of(thread) in ("S", "Z", "X")
    except ProcessLookupError:
        return True
    except (OSError, IndexError):
        return False


def state_of(thread: int) -> str:
    """The letter for what a thread does. OSError, IndexError: it has gone, or is hidden."""
    with open(f"/proc/{thread}/status", "rb", buffering=0) as file:
        return chr(file.read(_STATUS_HEAD_BYTES).split(b"\nState:\t")[1][0])


def stat_fields(pid: int | str) -> list[str]:
    """What /proc/PID/stat says of a process or thread behind its name, which may hold anything. OSError, IndexError: it
    has gone, or is hidden.

    Not for a mount's loop about any program: some kernels have the reader wait for its execve(2), which closes files
    and so may wait for the mount. /proc/PID/status waits for nothing."""
    return Path(f"/proc/{pid}/stat").read_text(errors="replace").rsplit(")", 1)[1].split()


def status_fields(pid: int | str) -> dict[str, str]:
    """What /proc/PID/status says of a process or thread, by name. OSError: it has gone, or is hidden."""
    text = Path(f"/proc/{pid}/status").read_text(errors="replace")  # its name may be cut within a letter
    return dict(line.split(":", 1) for line in text.split("\n") if ":" in line)


def _view() -> str:
    """What this process sees: the boot and the namespaces. "" where /proc shows the processes of another namespace, or
    cannot be read just now."""
    try:
        return _lasting_view()
    except OSError:
        return ""


@cache
def _lasting_view() -> str:
    try:
        if int(Path("/proc/self/stat").read_text(errors="replace").split()[0]) != os.getpid():
            return ""
        boot = _BOOT.read_text().strip()
        namespaces = [str(os.stat(f"/proc/self/ns/{kind}").st_ino) for kind in ("pid", "time")]
    except (OSError, ValueError, IndexError) as error:
        if isinstance(error, OSError) and error.errno in PASSING:
            raise  # and is not remembered
        return ""
    return "/".join([boot, *namespaces]) if boot else ""
