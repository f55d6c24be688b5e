"""Standard output and error of a process whose reader has gone, or does not read."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import sys
import syslog
import threading
from collections import deque

from node.wire.limits import STDERR_BYTES_MAX, STDERR_WAIT_S

_PRIORITIES = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2}


def priority_of(level: int) -> int:
    """What syslog and the journal call a level of logging."""
    return _PRIORITIES.get(level, 6)


def drop_unwritable() -> None:
    """For the end of a process: give up what cannot be written. Python would try once more, and replace the exit code
    by 120."""
    for stream in (sys.stdout, sys.stderr):
        try:
            if stream is not None and not stream.closed:
                stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


class ImpatientHandler(logging.Handler):
    """Writes a log to a descriptor that may block: a disk that hangs, a pipe or terminal that nobody reads. A mount
    that waited for that would keep its programs unkillable, a member its lead.

    So a thread writes. Who logs waits for it, and his line is there should he be killed next; but not for long.
    """

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._changed = threading.Condition()
        self._lines: deque[tuple[int, bytes]] = deque()  # with their levels; the first is being written
        self._bytes = self._left_out = 0
        threading.Thread(target=self._write, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = f"{self.format(record)}\n".encode(errors="backslashreplace")
        except Exception:
            self.handleError(record)
            return
        with self._changed:
            behind = bool(self._lines)
            if behind and self._bytes + len(line) > STDERR_BYTES_MAX:
                self._left_out += 1
                return
            self._add(record.levelno, line)
            if not behind:
                self.flush()

    def flush(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._lines, STDERR_WAIT_S)

    def _add(self, level: int, line: bytes) -> None:
        self._lines.append((level, line))
        self._bytes += len(line)
        self._changed.notify_all()

    def _put(self, level: int, line: bytes) -> None:
        while line:
            line = line[os.write(self._descriptor, line) :]

    def _write(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines)
                level, line = self._lines[0]
            with contextlib.suppress(OSError):  # the disk is full, or the reader has gone: nobody can be told
                self._put(level, line)
            with self._changed:
                self._bytes -= len(self._lines.popleft()[1])
                self._changed.notify_all()
                if self._left_out and not self._lines:
                    said, self._left_out = f"{self._left_out} lines were left out: the log was not taken", 0
                    record = logging.LogRecord(__name__, logging.WARNING, "", 0, said, (), None)
                    self._add(record.levelno, f"{self.format(record)}\n".encode())


class ImpatientSyslog(ImpatientHandler):
    """The same to syslog(3), which waits for its daemon, and finds one that comes late or anew."""

    def __init__(self, name: str) -> None:
        super().__init__(-1)
        syslog.openlog(name, syslog.LOG_PID)

    def _put(self, level: int, line: bytes) -> None:
        for part in harmless(line.decode()).splitlines():
            syslog.syslog(priority_of(level), part)


def harmless(text: str) -> str:
    """Spell out what a terminal would obey: any user chooses the names of his processes and mount points."""
    return re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", lambda found: f"\\x{ord(found[0]):02x}", text)
