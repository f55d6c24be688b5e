"""For all tests."""

from __future__ import annotations

import gc
import os
import re
import signal

import pytest

from node.host.memory import keep_freed_buffers
from node.wire.limits import BUFFER_BYTES_MAX, BUFFERS_KEPT_BYTES

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as a shell starts what runs in the background
    signal.signal(signal.SIGINT, signal.default_int_handler)  # else the commands under test would ignore it too
os.environ.pop("PYTHONUNBUFFERED", None)  # the commands buffer their output as they do for users
keep_freed_buffers(buffer_bytes_max=BUFFER_BYTES_MAX, kept_bytes_max=BUFFERS_KEPT_BYTES)  # as servers do, and as fast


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
