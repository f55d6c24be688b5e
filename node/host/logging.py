"""Logs that a person can read: one line an event, on stderr, with the traceback where there is one.

Under systemd each line carries its priority (sd-daemon(3)) and no time of its own; the journal has both. Libraries
that use the standard logging come out in the same form.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from typing import Any, TextIO, cast

from node.host.loading import without
from node.host.streams import ImpatientHandler, ImpatientSyslog, priority_of

with without("rich"):  # for coloured tracebacks, which no log of ours has: an eighth of the time to start
    import structlog
    from structlog.types import EventDict, Processor


def get_logger(name: str) -> structlog.stdlib.BoundLogger:
    """A logger; ``log.info("segment sealed", segment=7)``. Name it after the module."""
    return cast(structlog.stdlib.BoundLogger, structlog.get_logger(name))


def setup_logging(name: str, level: str = "info", *, json: bool = False, syslog: bool = False) -> None:
    """Send every log line of this process to stderr, or to syslog; ``name`` is the process's in each line. May be
    called again."""
    journal = _is_journal(sys.stderr)
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.stdlib.PositionalArgumentsFormatter(),
        structlog.processors.StackInfoRenderer(),
    ]
    if json or not journal:
        shared.append(structlog.processors.TimeStamper(fmt="iso", utc=True))
    structlog.configure(
        processors=[*shared, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=False,
    )
    tail: list[Processor] = [structlog.stdlib.ProcessorFormatter.remove_processors_meta]
    tail += [_process(name), structlog.processors.format_exc_info]
    tail.append(structlog.processors.JSONRenderer(default=str) if json else _render)
    root = logging.getLogger()
    known = next((one for one in root.handlers if type(one) is ImpatientHandler), None)
    handler = ImpatientSyslog(name) if syslog else known or ImpatientHandler(2)
    formatter = structlog.stdlib.ProcessorFormatter(foreign_pre_chain=shared, processors=tail)
    handler.setFormatter(_JournalFormatter(formatter) if journal else formatter)
    root.handlers[:] = [handler]
    root.setLevel(level.upper())


def _process(name: str) -> Processor:
    def add(_logger: Any, _method: str, event: EventDict) -> EventDict:
        event["process"] = name
        return event

    return add


def _render(_logger: Any, _method: str, event: EventDict) -> str:
    """``2026-01-31T12:00:00Z info  fusefs-meta metadata.server: leader elected term=4`` and the traceback below."""
    stamp = event.pop("timestamp", "")
    level = event.pop("level", "")
    process = event.pop("process", "")
    logger = event.pop("logger", "")
    text = event.pop("event", "")
    traces = [event.pop(key) for key in ("exception", "stack") if key in event]
    head = " ".join(part for part in (str(stamp), f"{level:<7}", process) if part)
    fields = "".join(f" {key}={_value(value)}" for key, value in event.items())
    return "\n".join([f"{head} {logger}: {text}{fields}", *map(str, traces)])


def _value(value: object) -> str:
    text = value if isinstance(value, str) else repr(value)
    return repr(text) if isinstance(value, str) and (not text or any(char in text for char in " =\"'\n\t")) else text


class _JournalFormatter(logging.Formatter):
    """Puts the priority before each line, also before those of a traceback."""

    def __init__(self, inner: logging.Formatter) -> None:
        super().__init__()
        self._inner = inner

    def format(self, record: logging.LogRecord) -> str:
        priority = priority_of(record.levelno)
        return "\n".join(f"<{priority}>{line}" for line in self._inner.format(record).splitlines() or [""])


def _is_journal(stream: TextIO) -> bool:
    """Whether stderr is the journal: systemd names device and inode of what it connected."""
    given = os.environ.get("JOURNAL_STREAM", "")
    fileno: Callable[[], int] | None = getattr(stream, "fileno", None)
    if not given or fileno is None:
        return False
    try:
        status = os.fstat(fileno())
    except (OSError, ValueError):
        return False
    return given == f"{status.st_dev}:{status.st_ino}"
