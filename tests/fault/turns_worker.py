"""A program that draws tickets without a pause: under a lock it takes the number in a file and leaves the next.

    python -m tests.fault.turns_worker FILE flock|lockf synced|unsynced JOURNAL

The journal gets a line for each try: the ticket, or the name of the error. It ends at SIGTERM, after what it is doing.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import sys
import time


def draw(path: str, how: str, *, synced: bool) -> int:
    fd = os.open(path, os.O_RDWR)
    try:
        getattr(fcntl, how)(fd, fcntl.LOCK_EX)
        ticket = int(os.pread(fd, 8, 0))
        os.pwrite(fd, b"%08d" % (ticket + 1), 0)
        if synced:
            os.fsync(fd)
        return ticket
    finally:
        os.close(fd)


def main() -> None:
    path, how, synced, journal = sys.argv[1:]
    told: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, frame: told.append(number))
    with open(journal, "a", buffering=1) as said:
        while not told:
            try:
                print(draw(path, how, synced=synced == "synced"), file=said)
            except OSError as error:
                print(errno.errorcode[error.errno or 0], file=said)
                time.sleep(0.05)


if __name__ == "__main__":
    main()
