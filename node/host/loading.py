"""Loading a program costs most commands more than their work, and each start of a server is part of an outage."""

from __future__ import annotations

import gc
import importlib
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType


def load(name: str) -> ModuleType:
    """Import a module that stays until the process ends. The collector looks at none of what that makes: neither
    meanwhile, nor later, nor at the exit.

    From here on SIGTERM ends the first process of a container as it ends any other, until the program takes it over:
    Linux drops a signal for which that process has no handler, and who stops a container sends only one."""
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    enabled = gc.isenabled()
    gc.disable()
    try:
        return importlib.import_module(name)
    finally:
        gc.freeze()
        if enabled:
            gc.enable()


@contextmanager
def without(name: str) -> Iterator[None]:
    """Meanwhile a package is not found, unless it is loaded already: for libraries that load whatever is installed."""
    if name in sys.modules:
        yield
        return
    sys.modules[name] = None  # type: ignore[assignment]
    try:
        yield
    finally:
        del sys.modules[name]
