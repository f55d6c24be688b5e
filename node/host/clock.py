"""The clock that leases go by. It is passed as an argument: nothing that decides reads the time by itself."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

# Never goes back, and counts while the machine sleeps. In C as a whole: a mount asks a dozen times for each new file
boottime_s: Callable[[], float] = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
