"""``python -m fusefs.mount`` is the mount process."""

from __future__ import annotations

import sys

from node.host.loading import load

sys.exit(load("fusefs.mount.main").main())
