"""Standard output and error of a process whose reader has gone."""

from __future__ import annotations

import os
import sys


def drop_unwritable() -> None:
    """For the end of a process: give up what cannot be written. Python would try once more, and replace the exit code
    by 120."""
    for stream in (sys.stdout, sys.stderr):
        try:
            if stream is not None and not stream.closed:
                stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
