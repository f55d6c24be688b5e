"""How much is under way to or from servers, so that a slow line takes all of it before anybody gives up.

What a request has to wait for on the line counts against its time. On a line that takes less than everybody sends, all
requests would end at their time-outs, be sent again, and none would ever arrive.
"""

from __future__ import annotations

import math
from collections import deque

from node.wire.limits import BLOCK_STORED_BYTES_MAX, PUT_BLOCKS_MAX, PUT_BYTES_MAX

BYTES_MIN = BLOCK_STORED_BYTES_MAX
BYTES_MAX = 4 * PUT_BYTES_MAX
BLOCKS_MIN = 64  # of a put: each may be a seek or two for the server, however small it is
CALM = 0.2  # of its time: a request that takes less leaves room for much more
SLOW = 0.5  # and one that takes more has been given too much company
IDLE_S = 30.0  # after that the line may be another one
REGAIN_S = 5.0  # from a refusal to one block more; after twice as long four more
TIMEOUT_S_MAX = 25.0  # where all takes long that is answered


class Pace:
    """Of one way. ``bytes_max`` is what may be under way: more with each request that is answered soon, half of it
    after one that took long or found no room. ``timeout_s`` is the time of the next request: as given, and more where
    all take long. ``took_s`` is how long the last one did. ``blocks_max`` is what one put may have, and goes the same
    way.

    Little arrives soon on any line, so ``bytes_max`` falls to twice the most that was under way within ``IDLE_S``.
    No further, or a steady load would have to begin anew whenever it stays below its record."""

    __slots__ = (
        "blocks_max", "bytes_max", "timeout_s", "took_s", "_bytes_min", "_peaks", "_refused", "_timeout_s_min",
        "_used_s",
    )

    def __init__(self, timeout_s: float, bytes_min: int = BYTES_MIN) -> None:
        self.bytes_max = self._bytes_min = bytes_min
        self.blocks_max = BLOCKS_MIN
        self.timeout_s = self._timeout_s_min = timeout_s
        self.took_s = 0.0
        self._used_s = 0.0
        self._refused = (-math.inf, 0)  # when a server had no room last, and ``bytes_max`` after that
        self._peaks: deque[tuple[float, int]] = deque()  # when how much had been under way, and never as much since

    def allowed(self, now_s: float) -> int:
        """``bytes_max`` as of now, for who decides before a request begins."""
        while self._peaks and now_s > self._peaks[0][0] + IDLE_S:
            self._peaks.popleft()
        self.bytes_max = max(min(self.bytes_max, 2 * self._peaks[0][1] if self._peaks else 0), self._bytes_min)
        return self.bytes_max

    def begin(self, now_s: float) -> None:
        """A request begins."""
        self.allowed(now_s)
        if now_s > self._used_s + IDLE_S:  # these are needed most where little is under way
            self.timeout_s, self.took_s, self.blocks_max = self._timeout_s_min, 0.0, BLOCKS_MIN
        self._used_s = now_s

    def done(self, took_s: float, now_s: float, flying_bytes: int, blocks: int = 0) -> None:
        """A request was answered. ``flying_bytes`` were under way when it had begun; ``blocks``: of a put."""
        steady = took_s <= min(1.25 * self.took_s, SLOW * self._timeout_s_min)  # as where only the sync is slow
        self._used_s, self.took_s = now_s, took_s
        while self._peaks and self._peaks[-1][1] <= flying_bytes:
            self._peaks.pop()
        self._peaks.append((now_s, flying_bytes))
        self.timeout_s = min(max(self._timeout_s_min, 3.0 * took_s), TIMEOUT_S_MAX)
        if took_s > CALM * self._timeout_s_min and not steady:
            self.blocks_max = max(self.blocks_max // 2, BLOCKS_MIN)
        else:  # a short one shows nothing of long ones
            self.blocks_max = min(max(self.blocks_max, 2 * blocks), PUT_BLOCKS_MAX)
        if took_s > SLOW * self._timeout_s_min:
            self.bytes_max = max(self.bytes_max // 2, self._bytes_min)
        else:
            more = self.bytes_max if took_s <= CALM * self._timeout_s_min else self._bytes_min
            shown = max(self.bytes_max, 2 * flying_bytes)
            refused_s, left_bytes = self._refused
            regained = left_bytes + ((now_s - refused_s) / REGAIN_S) ** 2 * BYTES_MIN
            self.bytes_max = int(min(self.bytes_max + more, shown, regained, BYTES_MAX))

    def refused(self, now_s: float) -> None:
        """A server had no room for a request. All who share it halve what they send and regain it by equal amounts, so
        their shares become alike (Chiu and Jain, 1989). As in CUBIC (RFC 9438) that goes by the clock, lest who is
        served more regain faster, and ever more quickly, since the others may have gone."""
        self.bytes_max = max(self.bytes_max // 2, self._bytes_min)
        self._refused = now_s, self.bytes_max

    def expected_s(self, flying_bytes: int) -> float:
        """How long a request takes that has begun with so much under way, if the line is as it was for the last one."""
        then_bytes = self._peaks[-1][1] if self._peaks else 0
        return self.took_s * max(1.0, flying_bytes / max(then_bytes, self._bytes_min))

    def missed(self, timeout_s: float) -> None:
        """A request was not answered in so long. Where many share the line, none might ever be."""
        self.timeout_s = min(max(self.timeout_s, 2.0 * timeout_s), TIMEOUT_S_MAX)
        self.bytes_max, self.blocks_max = self._bytes_min, BLOCKS_MIN
