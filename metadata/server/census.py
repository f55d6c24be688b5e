"""What each chunk server holds of each group, as far as the leader has asked. Pure; forgotten with the leadership.

Members of a row that were asked while a put was under way differ for a moment. So a difference only counts when two
rounds of questions in a row got the very same answers from everybody; then it is one that nobody is about to mend.
A group that is written to all the time never gives the same answers twice. Of such a one the least difference in
CENSUS_BUSY_ROUNDS counts: what is under way comes and goes, what is missing stays. A difference that counts does so
until it is over, also while it is mended. And it counts at once where a member has just come, and may have missed puts.

A filling member is compared only where it has read what it can and waits for those who are away: that may take weeks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from metadata.rows import View, live_copies, live_holders
from metadata.state.records import Group
from node.wire.limits import CENSUS_BUSY_ROUNDS
from storage.api import GroupDigest

Contents = tuple[int, bytes, int]  # blocks, digest of their names, digest of their touches


@dataclass(slots=True)
class _Difference:
    """Of one group, over rounds without an end to it."""

    answers: tuple[tuple[int, Contents], ...]  # of the last round
    least: int  # copies that were missing, in these rounds:
    rounds: int = 1
    busy: int = 0  # how many of them count: what the last CENSUS_BUSY_ROUNDS came to, or what has counted before


class Census:
    """Digests by server and group."""

    def __init__(self) -> None:
        self._held: dict[int, dict[int, GroupDigest]] = {}
        self._damaged: dict[int, dict[int, int]] = {}  # copies that files depend on
        self._current: set[int] = set()
        self._seen: dict[int, _Difference] = {}  # of groups whose members differed when last asked
        self.differing: set[int] = set()  # groups whose members differ, and keep so

    def asked(self, server: int, digests: Sequence[GroupDigest], needless: Mapping[int, int] | None = None) -> None:
        """Take a server's answer, which is about all groups. ``needless``: of its damaged copies, by group."""
        spared = needless or {}
        self._damaged[server] = {d.group: max(d.damaged - spared.get(d.group, 0), 0) for d in digests if d.damaged}
        self._held[server] = {digest.group: digest for digest in digests if digest.blocks}
        self._current.add(server)

    def outdated(self, server: int) -> None:
        """A server is gone or does not tell, and may have changed since. What it said still tells what is missing."""
        self._current.discard(server)

    def unanswered(self, server: int) -> None:
        """A server lives and does not tell. If it never has, nothing is known to be there: writers may not reach it."""
        self._held.setdefault(server, {})
        self.outdated(server)

    def current(self, server: int) -> bool:
        """Whether the server was asked, and is not ``outdated`` since."""
        return server in self._current

    def known(self, server: int) -> bool:
        """Whether the server was ever asked."""
        return server in self._held

    def blocks(self, server: int, group: int) -> int:
        """How many living blocks of a group a server had when it was asked."""
        held = self._held.get(server, {}).get(group)
        return held.blocks if held is not None else 0

    def stored_bytes(self, server: int, group: int) -> int:
        held = self._held.get(server, {}).get(group)
        return held.stored_bytes if held is not None else 0

    def lacking_bytes(self, server: int, number: int, group: Group) -> int:
        """How much less of a group a server stores than whoever has the most of it."""
        return max(self._most_bytes(number, group) - self.stored_bytes(server, number), 0)

    def _most_bytes(self, number: int, group: Group) -> int:
        return max([self.stored_bytes(server, number) for server in group.servers], default=0)

    def sizes(self, groups: Sequence[Group]) -> list[int] | None:
        """What each group stores on whoever has the most of it; None while nobody was asked."""
        if not self._held:
            return None
        return [self._most_bytes(number, group) for number, group in enumerate(groups)]

    def total_bytes(self, server: int) -> int:
        """What a server stores of all groups."""
        return sum(digest.stored_bytes for digest in self._held.get(server, {}).values())

    def damaged(self, server: int) -> int:
        """How many of a server's copies that files depend on are damaged."""
        return sum(self._damaged.get(server, {}).values())

    def damaged_in(self, number: int, group: Group) -> int:
        """The same of the members of a row."""
        return sum([self._damaged.get(server, {}).get(number, 0) for server in group.servers])

    def _contents(self, server: int, group: int) -> Contents:
        held = self._held.get(server, {}).get(group)
        return (held.blocks, held.digest, held.touches) if held is not None else (0, b"", 0)

    def compare(
        self, groups: Sequence[Group], view: View, come: Collection[int] = (), waiting: Collection[tuple[int, int]] = ()
    ) -> None:
        """After a round of questions: find the groups whose members differ as they did in the round before.
        ``come``: servers that are compared for the first time since they have come.
        ``waiting``: (server, group) where a living member fills, has read what it can, and waits."""
        self.differing = set()
        seen: dict[int, _Difference] = {}
        for number, group in enumerate(groups):
            filled = [s for s in group.filling if (s, number) in waiting]
            members = [s for s in (*live_holders(group, view), *filled) if self.known(s)]
            answers = tuple([(server, self._contents(server, number)) for server in members])
            if len({contents for _, contents in answers}) > 1:
                now = seen[number] = _Difference(answers, self._gaps(number, group, view, filled))
                before = self._seen.get(number)
                if any(server in come for server in members) or (before is not None and before.answers == answers):
                    now.busy = now.least
                    self.differing.add(number)
                elif before is not None:
                    self._go_on(now, before)
                    if now.busy:
                        self.differing.add(number)
        self._seen = seen

    @staticmethod
    def _go_on(now: _Difference, before: _Difference) -> None:
        """A group differs in another way than in the round before."""
        if before.rounds == CENSUS_BUSY_ROUNDS:
            now.busy = before.least
        else:
            now.busy = min(now.least, before.busy)
            now.rounds, now.least = before.rounds + 1, min(now.least, before.least)

    def size(self, number: int, group: Group) -> int:
        """How many blocks a group has: what the fullest of its complete members had. 1 where nobody was ever asked."""
        complete = [server for server in group.servers if server not in group.filling]
        if not any(self.known(server) for server in group.servers):
            return 1
        return max([self.blocks(server, number) for server in complete or group.servers], default=0)

    def missing(self, number: int, group: Group, view: View) -> int:
        """How many copies of blocks a group lacks, at least. Members agree also where none has a whole copy."""
        blocks = self.size(number, group)
        short = max(view.replicas - live_copies(group, view), 0) * blocks
        if number in self.differing:
            seen = self._seen[number]
            counted = any(server in group.filling for server, _ in seen.answers)  # as lacking all
            short += seen.busy if seen.busy and not counted else self._gaps(number, group, view)
        return max(short, self.damaged_in(number, group))

    def _gaps(self, number: int, group: Group, view: View, filled: Sequence[int] = ()) -> int:
        """What the complete members and these lack, one compared with another."""
        members = [*live_holders(group, view), *filled]
        blocks = max([self.size(number, group), *[self.blocks(server, number) for server in filled]])
        # Of those that have the most blocks, the first by number is taken as the one that has all.
        fullest = min(members, key=lambda server: (-self.blocks(server, number), server), default=0)
        whole = self._contents(fullest, number)[1]
        return sum(sorted(self._gap(server, number, blocks, whole) for server in members)[: view.replicas])

    def _gap(self, server: int, number: int, blocks: int, whole: bytes) -> int:
        """What one member lacks at least. As many blocks, but others: one each; the same, but other touches: none."""
        mine = self._contents(server, number)
        return max(blocks - mine[0], int(mine[0] == blocks and mine[1] != whole))

    def strangers(self, groups: Sequence[Group]) -> Iterable[tuple[int, int]]:
        """(server, group) where a server holds blocks of a group that it is no member of."""
        for server, held in self._held.items():
            for number in held:
                if number < len(groups) and server not in groups[number].servers:
                    yield server, number

    def remnants(self, groups: Sequence[Group]) -> Iterable[tuple[int, int]]:
        """(server, group) where a server has nothing but damaged copies of a group that it is no member of."""
        for server, damaged in self._damaged.items():
            for number in damaged:
                if number < len(groups) and server not in groups[number].servers and not self.blocks(server, number):
                    yield server, number
