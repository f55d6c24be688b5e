"""``python -m metadata.server`` is ``fusefs-meta``."""

from __future__ import annotations

import sys

from node.host.loading import load


def main() -> int:
    """Run the process; return its exit code."""
    return int(load("metadata.server.main").main())


if __name__ == "__main__":
    sys.exit(main())
