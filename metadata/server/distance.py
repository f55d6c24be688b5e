"""How long messages to the other members and back take. Pure; time comes in as an argument.

A line whose buffer is full, as it is while copies are made over it, holds each message for longer than an election
time-out. Votes would always come too late then, and nobody would lead until the transfer has ended.

Each envelope of the control connection says what time it is here, and what time it would be there if the last one from
there had taken none. The receiver's clock is ahead of that by one round trip.

Of the trips in a short while the shortest counts, as in CoDel (RFC 8289): a queue on the line holds up all messages, a
process that stood still only those that it finds waiting.
"""

from __future__ import annotations

from node.wire.limits import RAFT_DISTANCE_S_MAX, RAFT_DISTANCE_TRIPS, RAFT_TICK_S, RAFT_TRIP_SLOW_S

ECHO_S_MAX = 10.0  # clocks drift apart; and a longer trip began in an earlier life of this process
WHILE_S = 0.25  # a few heartbeats
HALVED_S = 20.0  # a buffer that TCP fills is empty now and then


class Distance:
    """Of one member from all others: the longest that round trips have taken for a while, lately."""

    def __init__(self) -> None:
        self._heard: dict[int, tuple[float, float]] = {}  # by peer: what its clock said last, and ours then
        self._whiles: dict[int, tuple[float, float]] = {}  # by peer: when one began, and its shortest trip so far
        self._trip_s = 0.0

    def echo_s(self, peer: int, now_s: float) -> float | None:
        """What to tell a peer of its own clock."""
        sent_s, heard_s = self._heard.get(peer, (0.0, None))
        return None if heard_s is None or now_s - heard_s > ECHO_S_MAX else sent_s + now_s - heard_s

    def heard(self, peer: int, sent_s: float, echo_s: float | None, now_s: float) -> None:
        """An envelope has come."""
        self._heard[peer] = sent_s, now_s
        if echo_s is None or now_s - echo_s >= ECHO_S_MAX:
            return
        began_s, shortest_s = self._whiles.pop(peer, (now_s, ECHO_S_MAX))
        shortest_s = min(shortest_s, now_s - echo_s)
        if now_s - began_s < WHILE_S:
            self._whiles[peer] = began_s, shortest_s
        else:
            self._trip_s = max(self._trip_s, shortest_s)

    def look(self) -> int:
        """Called every tick: by how many ticks the shortest election time-out is to be longer."""
        self._trip_s *= 0.5 ** (RAFT_TICK_S / HALVED_S)
        longer_s = RAFT_DISTANCE_TRIPS * max(self._trip_s - RAFT_TRIP_SLOW_S, 0.0)
        return int(min(longer_s, RAFT_DISTANCE_S_MAX) / RAFT_TICK_S)
