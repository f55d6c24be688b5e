"""When leadership moves although Raft is content: the leader has its quorum, and does not serve everybody."""

from __future__ import annotations

from collections.abc import Callable

from metadata.raft.core import Role
from metadata.raft.progress import State
from metadata.server.node import Node
from node.host.logging import get_logger
from node.wire.limits import (
    CUT_LOOK_S, CUT_LOOKS_MAX, CUT_LOOKS_MIN, FULL_LEADER_AGAIN_S, FULL_LEADER_S, RAFT_TICK_S, STUCK_LEADER_S,
)

log = get_logger(__name__)


class Succession:
    """Of one member. ``lives`` tells whether it has a connection to another one, or is that one."""

    def __init__(self, node: Node, lives: Callable[[int], bool]) -> None:
        self._node = node
        self._lives = lives
        self._stays_s = 0.0  # until when this member leads though its disk is full
        self._spread: tuple[list[int], float] = [], 0.0  # how far the other voters' logs go, and since when
        self._looked = 0.0, 0, 0  # for a cut: when last, in which term, and after how many refusals
        self._cut_looks = 0  # in a row that found one
        self._cut_looks_needed = CUT_LOOKS_MIN

    def look_after(self) -> None:
        """Called every tick."""
        now_s = self._node.running_s
        self._make_way(now_s)
        self._resign(now_s)
        self._step_in(now_s)

    def _others(self) -> list[int]:
        """The other voters that live."""
        node = self._node
        return sorted([voter for voter in node.stable.conf.voters if voter != node.member and self._lives(voter)])

    def heir(self) -> int:
        """The living voter that could serve soonest besides this leader, 0 where there is none. One whose disk is full
        only where all are: it takes removals."""
        node, progress = self._node, self._node.core.progress
        if node.role is not Role.LEADER:
            return 0
        able = [
            (not node.is_full(voter), progress[voter].match - node.backlog(voter), voter)
            for voter in self._others()
            if voter in progress
        ]
        return max(able)[-1] if able else 0

    def _make_way(self, now_s: float) -> None:
        """Hand over where the disk here is full and another is not: a leader without room takes nothing new. A new one
        first listens to what the others say of theirs."""
        node = self._node
        if not node.settled:
            self._stays_s = now_s + FULL_LEADER_S
        elif not node.full:
            self._stays_s = now_s
        elif now_s > self._stays_s and (heir := self.heir()) and not node.is_full(heir):
            self._stays_s = now_s + FULL_LEADER_AGAIN_S
            log.warning("the disk is full: handing leadership over", to=heir)
            node.core.transfer_leader(heir)

    def _resign(self, now_s: float) -> None:
        """Where heartbeats are answered and entries reach too few, as behind a line that drops large packets, and the
        others are enough to go on. Leadership cannot be handed over then: the heir would need those entries."""
        node, core = self._node, self._node.core
        waits = core.role is Role.LEADER and core.log.committed < core.log.last
        others = [core.progress[voter] for voter in self._others() if voter in core.progress] if waits else []
        voters = len(node.stable.conf.voters)
        # Those furthest ahead do not count as far as they are too few for a quorum
        matches = sorted([other.match for other in others], reverse=True)[voters // 2 - 1 :]
        needed = 2 * len(others) <= voters
        if needed or matches != self._spread[0] or any(other.state == State.SNAPSHOT for other in others):
            self._spread = matches, now_s
        elif now_s > self._spread[1] + STUCK_LEADER_S + core.patience * RAFT_TICK_S:
            log.warning("the other members answer, but entries do not reach them (MTU?): resigning")
            node.resign()

    def _step_in(self, now_s: float) -> None:
        """Ask for leadership where the line between the leader and another voter's host is cut, and this member reaches
        both: that voter goes on seeking votes, and mounts or chunk servers go on asking here. Each time it waits twice
        as long, for as long as anybody seeks votes: the cause may be another. One that misses other voters, which may
        be dead, lets those go first that miss none, and gets no quicker again: maybe nobody reaches all that live."""
        node, (looked_s, term, refusals) = self._node, self._looked
        if now_s < looked_s + CUT_LOOK_S:
            return
        self._looked = now_s, node.core.term, node.refusals
        voters = node.stable.conf.voters
        seeking, node.seeking = node.seeking.intersection(voters), set()
        follows = node.role is Role.FOLLOWER and node.leader and node.core.term == term and node.member in voters
        reached = {node.member, *self._others()}
        misses = not reached.issuperset(voters)
        # Else it would serve nobody
        fit = not node.full and not node.backlog(node.member) and 2 * len(reached) > len(voters)
        cut = follows and fit and seeking and reached >= {node.leader, *seeking} and node.refusals > refusals
        self._cut_looks = self._cut_looks + 1 if cut else 0
        if not seeking and not misses:
            self._cut_looks_needed = max(self._cut_looks_needed - 1, CUT_LOOKS_MIN)
        elif self._cut_looks >= self._cut_looks_needed * (2 if misses else 1):
            log.warning("some do not reach the leader: asking for its place", members=sorted(seeking))
            self._cut_looks, self._cut_looks_needed = 0, min(2 * self._cut_looks_needed, CUT_LOOKS_MAX)
            node.core.transfer_leader(node.member)
