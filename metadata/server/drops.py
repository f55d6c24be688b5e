"""When a former member of a row may drop the group. Pure; forgotten with the leadership.

Only on evidence that its row has all that files need of it: the row has read it, or a whole search (``server.losses``)
has missed nothing there. Evidence holds for the row and the servers as they were (``_standing``). It ends when the row
changes, or one of them comes, goes or starts anew, or damage is found there, or the former member takes blocks out of
quarantine. The rule is ``Drops._verdict``.

For one that has nothing but damaged copies only the search counts. A reading gets none of them, but they may yet turn
out whole, and no quarantine keeps them.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal

from metadata.rows import View
from metadata.server.census import Census
from metadata.server.orders import Key
from metadata.state.records import Group


@dataclass(frozen=True)
class Search:
    """What the search for lost blocks has shown."""

    pg_epoch: int  # of the table when its last whole pass began
    away: Collection[int] = ()  # servers that have come, gone or started anew since
    lacking: Collection[int] = ()  # groups whose rows have lost blocks, or may have
    passes: int = 0  # that have ended

    def covers(self, former: int, group: Group, view: View) -> bool:
        """Whether the last whole pass tells of this row and this former member as they are now."""
        members = filter(view.living, group.servers)  # others may never be back to be searched
        return group.changed <= self.pg_epoch and not any(one in self.away for one in (former, *members))


class Drops:
    """The evidence of one leadership, by former member and group."""

    def __init__(self, census: Census) -> None:
        self._census = census
        self._consulted: dict[Key, object] = {}  # how they stood when the row has read it as a stranger
        self._left_read: dict[Key, object] = {}  # likewise, as a leaving member
        self._waiting: dict[Key, int] = {}  # how many passes of the search had ended when it came
        self._revived: set[Key] = set()  # it has what its row lacked, and was not read since

    def left(self, former: int, number: int, after: Group, view: View) -> None:
        """A member leaves, and the row will be ``after``. One that lives does so only when it was read."""
        self._left_read.pop((former, number), None)
        if view.living(former):
            self._left_read[former, number] = self._standing(former, number, after, view)

    def consulted(self, former: int, number: int, group: Group, view: View) -> None:
        """A living member has read all of the group that a former one has."""
        self._consulted[former, number] = self._standing(former, number, group, view)
        self._revived.discard((former, number))

    def revived(self, server: int, number: int) -> None:
        """A server has taken blocks out of quarantine that the row lacks."""
        self._revived.add((server, number))

    def decide(self, groups: Sequence[Group], view: View, search: Search) -> tuple[list[Key], list[Key]]:
        """Of all who hold a group outside its row: whom the row is to read, and who is to drop it. The others wait."""
        strangers = {(server, number) for server, number in self._census.strangers(groups) if server in view.servers}
        self._consulted = {key: then for key, then in self._consulted.items() if key in strangers}
        self._left_read = {key: then for key, then in self._left_read.items() if key in strangers}
        self._waiting = {key: self._waiting.get(key, search.passes) for key in strangers if key[0] not in view.silent}
        remnants = {(server, number) for server, number in self._census.remnants(groups) if server in view.servers}
        verdicts = {key: self._verdict(key, groups[key[1]], view, search) for key in sorted(strangers | remnants)}
        unread = [key for key, verdict in verdicts.items() if verdict == "read" and key not in remnants]
        return unread, [key for key, verdict in verdicts.items() if verdict == "drop"]

    def _verdict(self, key: Key, group: Group, view: View, search: Search) -> Literal["read", "wait", "drop"]:
        former, number = key
        standing = self._standing(former, number, group, view)
        consulted = self._consulted.get(key) == standing
        if key in self._revived or not (consulted or self._seems_whole(number, group, view, search)):
            return "read"
        if not search.covers(former, group, view):
            if self._awaits_search(key, search):
                return "wait"
            if not consulted and self._left_read.get(key) != standing:
                return "read"
        return "wait" if group.changing or view.servers[former].note == "lost" else "drop"

    def _seems_whole(self, number: int, group: Group, view: View, search: Search) -> bool:
        """Whether all members tell what they have, and nothing that files need is known to be lost or damaged."""
        known = all(view.living(member) and self._census.current(member) for member in group.servers)
        return known and number not in search.lacking and not self._census.damaged_in(number, group)

    def _awaits_search(self, key: Key, search: Search) -> bool:
        """A search may take hours. One that has left in order waits for none: a reading is enough. Nor does one that
        has waited a whole pass in vain: where a server keeps restarting, none will ever hold."""
        return key not in self._left_read and search.passes <= self._waiting.get(key, search.passes) + 1

    def _standing(self, former: int, number: int, group: Group, view: View) -> object:
        """What must be as it was for a row to be known to have what it has read from a former member. A reader pulls
        nothing that it takes itself to have, so a copy that turns out damaged later was not read."""
        members = [(view.spells.get(member), view.living(member)) for member in group.servers]
        return group, view.spells.get(former), members, self._census.damaged_in(number, group)
