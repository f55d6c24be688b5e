"""``python -m metadata.server`` is ``fusefs-meta``."""

from __future__ import annotations

import sys

from node.host.loading import load

sys.exit(load("metadata.server.main").main())
