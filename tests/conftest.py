"""For all tests."""

from __future__ import annotations

import gc
import os
import signal

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as a shell starts what runs in the background
    signal.signal(signal.SIGINT, signal.default_int_handler)  # else the commands under test would ignore it too
os.environ.pop("PYTHONUNBUFFERED", None)  # the commands buffer their output as they do for users


def pytest_collection_finish() -> None:
    """What is loaded by now stays; to walk it again and again took a fifteenth of the simulators' time."""
    gc.collect()
    gc.freeze()
