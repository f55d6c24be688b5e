"""sd_notify(3): tell the service manager how we are. Without NOTIFY_SOCKET all of it does nothing; nothing raises."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections.abc import Iterator

from node.wire.limits import NOTIFY_WAIT_S, STARTING_SILENT_MAX, STARTING_TELL_S


def ready(status_text: str = "") -> None:
    """The service serves. Only this waits for a manager that does not read, which would else give the start up."""
    _send("READY=1" + (f"\nSTATUS={_line(status_text)}" if status_text else ""), patient=True)


def status(text: str) -> None:
    """One line for ``systemctl status``."""
    _send(f"STATUS={_line(text)}")


def stopping() -> None:
    """The service is on its way out."""
    _send("STOPPING=1")


def watchdog() -> None:
    """Still making progress. Send it from the task that makes it, not from a timer alone."""
    _send("WATCHDOG=1")


def extend(for_s: float) -> None:
    """The start or the stop gets on, and is to be waited for at least so long from now."""
    _send(f"EXTEND_TIMEOUT_USEC={round(for_s * 1e6)}")


@contextlib.contextmanager
def patience(every_s: float = STARTING_TELL_S) -> Iterator[None]:
    """Have the manager wait for this block as long as its thread gets on: not where it hangs on a disk."""
    worked = time.pthread_getcpuclockid(threading.get_ident())
    ended = threading.Event()

    def ask() -> None:
        before_ns = 0
        while not ended.wait(every_s):
            if (now_ns := time.clock_gettime_ns(worked)) > before_ns:
                before_ns = now_ns
                extend(STARTING_SILENT_MAX * every_s)

    asking = threading.Thread(target=ask, name="patience", daemon=True)
    asking.start()
    try:
        yield
    finally:
        ended.set()
        asking.join()


def watchdog_interval_s() -> float | None:
    """How long the manager waits for watchdog(), None when it does not; send at half of it."""
    if os.environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    try:
        interval_s = int(os.environ.get("WATCHDOG_USEC", "")) / 1e6
    except ValueError:
        return None
    return interval_s if interval_s > 0 else None


def _line(text: str) -> str:
    return text.replace("\n", " ")


def _send(message: str, *, patient: bool = False) -> None:
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address.startswith(("/", "@")):
        return
    if address.startswith("@"):
        address = "\0" + address[1:]  # the abstract name space
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
        sock.settimeout(None if patient else NOTIFY_WAIT_S)
        sock.connect(address)
        sock.send(message.encode(errors="replace"))
