"""``python -m storage.server`` is ``fusefs-chunk``."""

from __future__ import annotations

import sys

from node.host.loading import load

sys.exit(load("storage.server.main").main())
