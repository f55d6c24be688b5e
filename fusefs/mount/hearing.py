"""Why a mount failed: libfuse and fusermount3 say that on standard error only."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass

from node.host.libc import memfd_create

STDERR = 2


@dataclass(slots=True)
class Said:
    """The last line that was said, without who said it; empty where nothing was."""

    reason: str = ""


@contextlib.contextmanager
def hearing() -> Iterator[Said]:
    """Take down what is written to standard error meanwhile, by whatever process, and pass it on afterwards. What was
    said is known when the context has ended."""
    said = Said()
    stderr = os.dup(STDERR)
    heard = memfd_create("stderr")
    try:
        os.dup2(heard, STDERR)
        try:
            yield said
        finally:
            os.dup2(stderr, STDERR)
            text = os.pread(heard, os.fstat(heard).st_size, 0)
            with contextlib.suppress(OSError):  # nobody reads it there: the reason is still told
                os.write(stderr, text)
            lines = text.decode(errors="replace").split("\n")
            said.reason = next((line.partition(": ")[2] or line for line in reversed(lines) if line.strip()), "")
    finally:
        os.close(heard)
        os.close(stderr)
