"""How long messages to the other members and back take. Pure; time comes in as an argument.

A line whose buffer is full, as it is while copies are made over it, holds each message for longer than an election
time-out. Votes would always come too late then, and nobody would lead until the transfer has ended.

Each envelope of the control connection says what time it is here, and what time it would be there if the last one from
there had taken none. The receiver's clock is ahead of that by one round trip.
"""

from __future__ import annotations

from node.wire.limits import RAFT_DISTANCE_S_MAX, RAFT_DISTANCE_TRIPS, RAFT_TICK_S, RAFT_TRIP_SLOW_S

ECHO_S_MAX = 10.0  # clocks drift apart; and a longer trip began in an earlier life of this process
RISE_S = 0.2  # at one look: what a process that stood still finds waiting says little about the line
HALVED_S = 20.0  # a buffer that TCP fills is empty now and then


class Distance:
    """Of one member from all others: the longest round trip lately."""

    def __init__(self) -> None:
        self._heard: dict[int, tuple[float, float]] = {}  # by peer: what its clock said last, and ours then
        self._latest_s = 0.0  # the longest since the last look
        self._trip_s = 0.0

    def echo_s(self, peer: int, now_s: float) -> float | None:
        """What to tell a peer of its own clock."""
        sent_s, heard_s = self._heard.get(peer, (0.0, None))
        return None if heard_s is None or now_s - heard_s > ECHO_S_MAX else sent_s + now_s - heard_s

    def heard(self, peer: int, sent_s: float, echo_s: float | None, now_s: float) -> None:
        """An envelope has come."""
        self._heard[peer] = sent_s, now_s
        if echo_s is not None and now_s - echo_s < ECHO_S_MAX:
            self._latest_s = max(self._latest_s, now_s - echo_s)

    def look(self) -> int:
        """Called every tick: by how many ticks the shortest election time-out is to be longer."""
        faded_s = self._trip_s * 0.5 ** (RAFT_TICK_S / HALVED_S)
        self._trip_s, self._latest_s = max(faded_s, min(self._latest_s, faded_s + RISE_S)), 0.0
        longer_s = RAFT_DISTANCE_TRIPS * max(self._trip_s - RAFT_TRIP_SLOW_S, 0.0)
        return int(min(longer_s, RAFT_DISTANCE_S_MAX) / RAFT_TICK_S)
