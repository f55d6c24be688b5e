"""Where the ``fusefs`` command begins, before anything is loaded that takes time."""

from __future__ import annotations

import signal

from node.host.loading import load


def main() -> int:
    """Run one command; return the exit code. Ctrl-C while Python still loads ends it without a word: nothing has
    begun."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it was inherited as ignored, every child would seem to succeed
    handler = signal.getsignal(signal.SIGINT)
    if handler is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    commands = load("fusefs.cli.main")
    signal.signal(signal.SIGINT, handler)
    return int(commands.main())
