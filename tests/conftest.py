"""For all tests."""

from __future__ import annotations

import gc
import logging
import os
import re
import signal
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import structlog

from node.host.memory import keep_freed_buffers
from node.wire.limits import BUFFER_BYTES_MAX, BUFFERS_KEPT_BYTES

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as a shell starts what runs in the background
    signal.signal(signal.SIGINT, signal.default_int_handler)  # else the commands under test would ignore it too
os.environ.pop("PYTHONUNBUFFERED", None)  # the commands buffer their output as they do for users
if os.environ.get("LONG") == "0":  # tests only look whether it is set
    del os.environ["LONG"]
keep_freed_buffers(buffer_bytes_max=BUFFER_BYTES_MAX, kept_bytes_max=BUFFERS_KEPT_BYTES)  # as servers do, and as fast


@pytest.fixture(autouse=True)
def _no_bug_is_outlived(request: pytest.FixtureRequest) -> Iterator[None]:
    """Mounts and servers log their bugs and try again, so that nothing else may show one."""
    found: list[str] = []

    def noting(exception: Callable[..., object]) -> Callable[..., object]:
        def noted(*arguments: Any, **fields: Any) -> object:
            found.append(traceback.format_exc())
            return exception(*arguments, **fields)

        return noted

    with pytest.MonkeyPatch.context() as patch:
        for logger in (logging.Logger, structlog.make_filtering_bound_logger(logging.NOTSET)):
            patch.setattr(logger, "exception", noting(logger.exception))
        yield
    if not request.node.get_closest_marker("logs_exceptions"):
        assert not found, f"{len(found)} exceptions were logged; the first:\n{found[0]}"


def pytest_collection_finish() -> None:
    """What is loaded by now stays; to walk it again and again took a fifteenth of the simulators' time."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """The last seed that each failed test has printed, at the end: of a long output little else may be kept."""
    for report in terminalreporter.getreports("failed"):
        if seeds := re.findall(r"SEED=\d+", report.capstdout):
            terminalreporter.write_line(f"replay: make test {seeds[-1]} PYTEST_ARGS='{report.nodeid}'")
