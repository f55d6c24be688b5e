"""Calls of the C library that Python does not have."""

from __future__ import annotations

import ctypes
import os

LIBC = ctypes.CDLL(None, use_errno=True)
AT_FDCWD = -100

_MFD_CLOEXEC = 1
_SYS_PIDFD_SEND_SIGNAL = 424  # both the same on all architectures but Alpha and MIPS
_SYS_PIDFD_OPEN = 434


def checked(result: int, path: str | None = None) -> int:
    """What a call of ``LIBC`` has returned. OSError where it failed."""
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), path)
    return result


def syscall(number: int, *arguments: object) -> int:
    """A call of the kernel by its number; ``arguments`` as ctypes takes them. OSError where it failed."""
    return checked(LIBC.syscall(ctypes.c_long(number), *arguments))


# Python has the next three only where it was built for a recent Linux, which that of conda is not.


def memfd_create(name: str) -> int:
    """A file in memory, not inherited."""
    return checked(LIBC.memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """A descriptor of a process, not inherited; readable once it has ended."""
    return syscall(_SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to that process, and to no later one with its number."""
    syscall(_SYS_PIDFD_SEND_SIGNAL, pidfd, number, None, 0)
