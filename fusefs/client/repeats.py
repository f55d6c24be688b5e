"""Names that somebody comes back to. Pure; only speed depends on it.

Who goes through a directory meets each name once, and is helped by what is asked for ahead. Who comes back to the same
few works on these, and the others may be in the hands of mounts that do the same: to ask for them takes them away.
"""

from __future__ import annotations

import math
from collections import OrderedDict

from fusefs.client.newest import keep_newest

WITHIN_S = 1.0
NAMES_MAX = 64


class Repeats:
    """The names that were met last."""

    def __init__(self) -> None:
        self._met: OrderedDict[tuple[int, bytes], float] = OrderedDict()

    def meet(self, parent: int, name: bytes, now_s: float) -> bool:
        """Note a name; return whether it was met a moment ago, too."""
        last_s = self._met.get((parent, name), -math.inf)
        keep_newest(self._met, (parent, name), now_s, NAMES_MAX)
        return now_s < last_s + WITHIN_S
