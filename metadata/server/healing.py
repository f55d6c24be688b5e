"""Healing as the leader decides it: states of servers, changes of rows, orders to read, what is under-replicated.

The rules of one row are in ``metadata.rows``, those of shares in ``metadata.balance``, that of drops in
``server.drops``. Here they are applied to all groups with what heartbeats, reports and digests tell. Pure: time comes
in; entries and orders come out. What is remembered begins with a leadership and ends with it; whatever must not be
forgotten is in the rows themselves.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from metadata.api import HealingReply, ServerHealing, ServerRecord
from metadata.balance import Move, slots
from metadata.placement import Candidate
from metadata.rows import (
    DRAINING, OUT, Read, Spell, View, joined, live_copies, readings, settled, stand_in, vacancies, waiters, withdrawn,
)
from metadata.server.census import Census
from metadata.server.drops import Drops, Search
from metadata.server.fleet import Fleet, candidate_of
from metadata.server.orders import OrderBook
from metadata.server.relief import Relief
from metadata.server.room import Room
from metadata.server.shares import Draws, Reasons, Shares
from metadata.state.command import SetServerState, SetTable, TableItem
from metadata.state.records import Group
from node.host.units import format_size
from node.wire.errors import Code, FsError
from node.wire.limits import (
    HEAL_AGAIN_ASKS, HEAL_ASK_S, HEAL_DRAWS_MAX, HEAL_MOVES_MAX, ROW_SERVERS_MAX, TABLE_ITEMS_MAX,
)


@dataclass(frozen=True)
class Volume:
    """What is replicated, as of now."""

    replicas: int
    strategy: str
    pg_epoch: int
    groups: Sequence[Group]
    servers: Sequence[ServerRecord]


class Healing:
    """One leadership's healing."""

    def __init__(self, term: int, now_s: float, *, noout_s: float, ask_s: float = HEAL_ASK_S) -> None:
        self.orders = OrderBook(term)
        self.census = Census()
        self._noout_s = noout_s
        self._again_s = HEAL_AGAIN_ASKS * ask_s
        self._reconcile: dict[int, float] = {}  # groups whose members shall read from each other, since when
        self._drops = Drops(self.census)
        self._spells: Mapping[int, Spell] = {}  # when the reports were looked at last
        self._damaged: dict[int, int] = {}  # copies in rows that are to read former members, at the last plan
        self._reasons = Reasons()
        self._draws = Draws()
        self._widened_s = now_s  # when sources that were left out were last tried again
        self.counts = {"substitutes": 0, "moves": 0}

    # --- servers ---------------------------------------------------------------------------------------------

    def transitions(self, volume: Volume, fleet: Fleet, now_s: float) -> list[SetServerState]:
        """The changes of servers' states that are due; none takes back what an operator has asked for meanwhile."""
        found = []
        rows = slots([group.servers for group in volume.groups])
        for record in volume.servers:
            state, note = self._state(record, fleet, now_s, rows.get(record.server, 0))
            if _returned(record, volume, fleet):
                if self._welcomed(record.server, volume):
                    state, note = "serving", ""
            elif record.state == OUT and record.note != "lost" and fleet.pg_epoch() > volume.pg_epoch:
                state, note = OUT, "lost"  # only in the backup, maybe: so it is welcomed whenever it answers
            elif record.note == "lost":
                self.census.outdated(record.server)
            elif fleet.silent(record.server, now_s) and _succeeded(record, volume, fleet):
                state, note = OUT, "lost"
            if (state, note) != (record.state, record.note):
                found.append(SetServerState(record.server, state, note=note, was=(record.state, record.note)))
        return found

    def _state(self, record: ServerRecord, fleet: Fleet, now_s: float, rows: int) -> tuple[str, str]:
        silent_s = fleet.silent_s(record.server, now_s)
        state = record.state
        if state == OUT:
            return ("serving", "") if not record.note and fleet.alive(record.server) else (state, record.note)
        if state == DRAINING and not rows:
            return OUT, "drained"
        if silent_s > fleet.silent_after_s + self._noout_s:
            return OUT, ""
        if silent_s > fleet.silent_after_s:
            return (state if state == DRAINING else "suspect"), ""
        if state in ("joining", "suspect") and fleet.alive(record.server):
            return "serving", ""
        return state, ""

    def view(self, volume: Volume, fleet: Fleet, now_s: float) -> View:
        """The servers as rows see them."""
        servers = {
            record.server: replace(record, state="serving") if _returned(record, volume, fleet) else record
            for record in volume.servers
        }
        silent = {server for server in servers if fleet.silent(server, now_s)}
        full = {server for server in servers if fleet.alive(server) and not fleet.takes(server)}
        spare_bytes = {server: fleet.spare_bytes(server) for server in servers}
        cramped = set(filter(fleet.cramped, servers))
        return View(volume.replicas, servers, silent, full, cramped, spare_bytes, fleet.pg_epoch(), fleet.spells())

    @staticmethod
    def candidates(volume: Volume, fleet: Fleet) -> list[Candidate]:
        """Who may take groups now."""
        return [
            candidate_of(record)
            for record in volume.servers
            if record.state == "serving" and fleet.takes(record.server)
        ]

    # --- rows ------------------------------------------------------------------------------------------------

    def table_change(self, volume: Volume, view: View, candidates: Sequence[Candidate]) -> SetTable | None:
        """The next change of rows that is due: what reports allow, substitutes, relief and moves for balance."""
        if view.pg_epoch > volume.pg_epoch:
            return self._overtake(volume, view)
        self._forget_restarted(view)
        self._reasons.tidy(volume.groups)
        shares = self._shares(volume, view, candidates)
        changed: dict[int, Group] = {}
        for number, group in enumerate(volume.groups):
            read = self.orders.read_by(number, group.changed, group.servers)
            after = settled(group, view, read, shares.preference(number), volume.pg_epoch + 1)
            if after is not None:
                changed[number] = after
                for server in set(group.servers).difference(after.servers):
                    self._drops.left(server, number, after, view)
        self._withdraw(volume, view, shares, changed)
        self._welcome(volume, view, changed, {server for server, known in view.servers.items() if known.note == "lost"})
        held_up = self._held_up(volume, view)
        moves = HEAL_MOVES_MAX - sum(g.changing for n, g in enumerate(volume.groups) if n not in held_up)
        self._substitute(volume, view, shares, changed, moves)
        relief = Relief(volume.groups, view, shares, self.census, volume.pg_epoch + 1, moves)
        changed |= relief.rows(but=changed, held_up=held_up)
        self._balance(volume, view, shares, changed)
        return _change(volume, changed) if changed else None

    def _forget_restarted(self, view: View) -> None:
        """Reports of reading hold for the processes that took part."""
        if come := {one for one, (_, alive) in view.spells.items() - self._spells.items() if alive}:
            self.orders.forget(come)
        self._spells = view.spells

    def _overtake(self, volume: Volume, view: View) -> SetTable | None:
        """The state is of a backup, and groups have moved since. Everybody joins the rows of what he has, and then the
        table gets an epoch by which all take orders again."""
        changed: dict[int, Group] = {}
        self._welcome(volume, view, changed, view.servers)
        awaited = [server for server in view.servers if not view.lost(server)]
        if len(changed) <= TABLE_ITEMS_MAX and all(view.living(one) and self.census.current(one) for one in awaited):
            return replace(_change(volume, changed), beyond=view.pg_epoch)
        # Readers find those who are there; but not by so many changes that nobody would seem ahead any more.
        return _change(volume, changed) if changed and volume.pg_epoch + 1 < view.pg_epoch else None

    def _shares(self, volume: Volume, view: View, candidates: Sequence[Candidate]) -> Shares:
        sizes, room = self.census.sizes(volume.groups), Room(volume.groups, view, self.census, self.orders)
        groups, servers = volume.groups, volume.servers
        return Shares(groups, servers, volume.strategy, view, candidates, sizes, self._draws, room, self._reasons)

    @staticmethod
    def _withdraw(volume: Volume, view: View, shares: Shares, changed: dict[int, Group]) -> None:
        """Let substitutes leave that are needed no more. Those who are back first after an outage stand in for all the
        others, and would copy the whole volume, only to hand it back.

        Only those that this leader has chosen for a vacancy. Another one that fills may have been welcomed with the
        only copies, and would go unread if it fell silent now; or it moves for balance, and that would begin again."""
        for number, group in enumerate(volume.groups):
            for server in shares.needless(number, group) if number not in changed else ():
                without = withdrawn(changed.get(number, group), server, volume.pg_epoch + 1)
                if not vacancies(without, view):
                    changed[number] = without

    def _welcome(self, volume: Volume, view: View, changed: dict[int, Group], servers: Collection[int]) -> None:
        """Let these stores, such as were not lost after all, join the rows of all that they hold: each may have the
        only copies, and leaves again, as others do, when somebody has read them."""
        for server, number in self.census.strangers(volume.groups):
            group = changed.get(number, volume.groups[number])
            if server in servers and view.living(server) and server not in group.servers:
                if len(group.servers) < ROW_SERVERS_MAX:
                    changed[number] = joined(group, server, volume.pg_epoch + 1)

    def _welcomed(self, server: int, volume: Volume) -> bool:
        """Whether every row of which a server holds anything has it. What else it holds is dropped from then on."""
        strangers = self.census.strangers(volume.groups)
        return self.census.current(server) and all(stranger != server for stranger, _ in strangers)

    def _substitute(self, volume: Volume, view: View, shares: Shares, changed: dict[int, Group], drains: int) -> None:
        """Let substitutes join where copies or living members lack; those with the fewest living copies first. For a
        drain in so many rows at most."""
        order = sorted(range(len(volume.groups)), key=lambda n: (live_copies(volume.groups[n], view), n))
        draws = 0
        for number in order:
            if draws >= HEAL_DRAWS_MAX:
                break
            group = changed.get(number, volume.groups[number])
            # Nobody would take a table with a longer row
            wanted = min(vacancies(group, view), ROW_SERVERS_MAX - len(group.servers))
            if wanted <= 0:
                continue
            planned = all(view.living(server) for server in group.servers)  # a drain: nothing is short meanwhile
            if planned and live_copies(group, view) >= volume.replicas:
                if drains <= 0:
                    continue
                drains -= 1
            for _ in range(wanted):
                server = shares.best(number, group)
                if server is None:
                    server = stand_in(group, view)
                if server is None:
                    break
                group = changed[number] = joined(group, server, volume.pg_epoch + 1)
                shares.takes(server, number)
                self._reasons.vacancies.add((server, number))
                self.counts["substitutes"] += 1
                draws += len(shares.candidates)

    def _held_up(self, volume: Volume, view: View) -> set[int]:
        """The rows that do not get on: their orders do not, or all has been read and they wait for somebody who is
        away, or does not answer. That may last for good, so nothing else waits for them."""
        found = self.orders.held_up()
        for number, group in enumerate(volume.groups):
            away = not all(map(view.living, group.servers))
            if away or group.changing:
                read = self.orders.read_by(number, group.changed, group.servers)
                planned = readings(group, view, reconcile=False)
                if planned.keys() <= read.keys() and (away or any(set(planned[one]) - read[one] for one in planned)):
                    found.add(number)
        return found

    def _stuck(self, volume: Volume, view: View) -> int:
        """How many of the rows that change do not get on. Those that wait for a disk that only writes are not held up:
        others would follow them there."""
        return sum(volume.groups[number].changing for number in self._held_up(volume, view) | self.orders.spoiled())

    def _balance(self, volume: Volume, view: View, shares: Shares, changed: dict[int, Group]) -> None:
        """Move groups towards the weights: only while nothing else is under way but moves, and only so many."""
        if changed or any(vacancies(group, view) for group in volume.groups):
            return
        busy = sum(group.changing for group in volume.groups)
        for move in self.wanted_moves(volume, view, shares, HEAL_MOVES_MAX - busy):
            changed[move.group] = joined(volume.groups[move.group], move.target, volume.pg_epoch + 1)
            self._reasons.sources[move.group] = move.source
            self.counts["moves"] += 1

    @staticmethod
    def wanted_moves(volume: Volume, view: View, shares: Shares, limit: int) -> list[Move]:
        """Which groups would move now."""
        calm = {n for n, g in enumerate(volume.groups) if not g.changing and _whole(g, view)}
        return shares.moves(volume.groups, limit, calm) if limit > 0 else []

    # --- orders ----------------------------------------------------------------------------------------------

    def compare(self, volume: Volume, view: View, now_s: float, come: Collection[int] = ()) -> None:
        """A round of questions is over: have members that differ read from each other."""
        waiting = {
            (server, number) for number, group in enumerate(volume.groups) for server in waiters(group, view)
            if self.orders.has_read(server, number, group.changed)
        }
        self.census.compare(volume.groups, view, come, waiting)
        for number in self.census.differing:
            since_s = self._reconcile.get(number)
            if since_s is None or now_s - since_s > self._again_s:
                self._reconcile[number] = now_s
                group = volume.groups[number]
                self.orders.again(number, group.servers, together=group.changing)
        for number in list(self._reconcile):
            if number not in self.census.differing and now_s - self._reconcile[number] > self._again_s:
                del self._reconcile[number]
        if now_s - self._widened_s > self._again_s:
            self._widened_s = now_s
            self.orders.widen()

    def plan_orders(self, volume: Volume, view: View, search: Search) -> None:
        """Set what every server is to read and to drop."""
        self._forget_restarted(view)
        to_read, to_drop = self._drops.decide(volume.groups, view, search)
        drops = {(server, number): volume.groups[number].changed for server, number in to_drop}
        unread: dict[int, set[int]] = {}
        damaged = {number: self.census.damaged_in(number, volume.groups[number]) for _, number in to_read}
        for server, number in to_read:
            unread.setdefault(number, set()).add(server)
            if damaged[number] > self._damaged.get(number, 0):  # a reading may have passed that copy as whole
                self.orders.outdate(server, number)
        self._damaged = damaged
        wanted = []
        for number, group in enumerate(volume.groups):
            read = self.orders.read_by(number, group.changed, group.servers)
            copies, planned = live_copies(group, view), readings(group, view, number in self._reconcile)
            if number in unread and not group.changing:
                planned |= self._consult(number, group, view, read, unread[number])
            for one, sources in planned.items():
                urgency = volume.replicas if self.orders.is_repeated(one, number, group.changed) else copies
                wanted.append((urgency, number, one, group.changed, frozenset(sources)))
        # In turns among those that lack as many copies: groups that keep differing come again and again, and are
        # urgent only the first time
        wanted.sort(key=lambda item: (min(item[0], volume.replicas), self.orders.seniority(item[2], item[1])))
        self.orders.want([(server, number, epoch, sources) for _, number, server, epoch, sources in wanted])
        self.orders.drop(drops if view.pg_epoch <= volume.pg_epoch else {}, len(volume.groups), volume.pg_epoch)

    def _consult(
        self, number: int, group: Group, view: View, read: Read, strangers: set[int]
    ) -> dict[int, tuple[int, ...]]:
        """Who reads from whom, so that a row that is not whole gets what former members have before they drop it. One
        that was away when it left was not read, and may have the only good copy."""
        for one in strangers & set().union(*[read[member] for member in read if view.living(member)]):
            self._drops.consulted(one, number, group, view)
        there = [one for one in strangers if one not in view.silent and view.servers[one].note != "lost"]
        members = [server for server in group.servers if view.living(server)] if there else []
        return {server: (*there, *(other for other in members if other != server)) for server in members}

    def revived(self, server: int, number: int, group: Group) -> None:
        """A server has taken blocks out of quarantine that the row lacks. It drops them only when it was read anew."""
        self._drops.revived(server, number)
        if server not in group.servers:
            self.orders.outdate(server, number)

    # --- for people ------------------------------------------------------------------------------------------

    def under_replicated(self, volume: Volume, view: View) -> int:
        """How many copies of blocks there are too few, by groups."""
        return sum(self.census.missing(number, group, view) for number, group in enumerate(volume.groups))

    def progress(
        self, volume: Volume, view: View, candidates: Sequence[Candidate], records: Sequence[ServerRecord]
    ) -> HealingReply:
        """How far everything is; ``records`` are the servers with what heartbeats tell."""
        away = [candidate_of(record) for record in volume.servers if record.state == "suspect"]
        shares = self._shares(volume, view, [*candidates, *away])  # moves that wait for these are still to come
        calm = {n for n, g in enumerate(volume.groups) if not g.changing and all(map(view.staying, g.servers))}
        rows = slots([group.servers for group in volume.groups])
        filling = [(server, number) for number, group in enumerate(volume.groups) for server in group.filling]
        return HealingReply(
            tuple([self._server(record, rows, shares, view) for record in records if record.note != "lost"]),
            self.under_replicated(volume, view),
            sum(group.changing for group in volume.groups),
            len(shares.moves(volume.groups, len(volume.groups), calm)),
            sum([shares.room.lacking_bytes(server, number) for server, number in filling]),
            self.orders.under_way(),
            self.orders.pulled,
            self.orders.scrub_order,
            volume.strategy,
            self._stuck(volume, view),
        )

    def _server(self, record: ServerRecord, rows: Mapping[int, int], shares: Shares, view: View) -> ServerHealing:
        server, target = record.server, shares.targets.get(record.server, 0.0)
        stored_bytes, target_bytes = self.census.total_bytes(server), shares.target_bytes(server)
        groups, damaged = rows.get(server, 0), self.census.damaged(server)
        found = ServerHealing(
            record, groups, target, stored_bytes, target_bytes=target_bytes, damaged=damaged, full=server in view.full
        )
        scrub = self.orders.scrubs.get(server)
        if scrub is None:
            return found
        return replace(
            found, scrub_order=scrub.order, scrub_pass=scrub.number, scrub_passes=scrub.passes,
            scrub_done_bytes=scrub.done_bytes, scrub_total_bytes=scrub.total_bytes, scrub_damaged=scrub.damaged,
        )

    # --- what people ask for ---------------------------------------------------------------------------------

    @staticmethod
    def named(name: str, volume: Volume) -> ServerRecord:
        """The server of this name; of several stores that had it, the one that counts. FsError NOT_FOUND."""
        found = [record for record in volume.servers if record.name == name and record.note != "lost"]
        found = found or [record for record in volume.servers if record.name == name]
        if not found:
            raise FsError(Code.NOT_FOUND, f"the cluster has no chunk server {name}")
        return found[-1]

    def asked_for(self, action: str, name: str, volume: Volume, fleet: Fleet) -> SetServerState | None:
        """The change that ChangeServer asks for, None where it is so already. Raises FsError (see there)."""
        record = self.named(name, volume)
        server = record.server
        if action == "drain":
            others = [r for r in volume.servers if r.state in ("serving", "suspect", "joining") and r.server != server]
            if len(others) < volume.replicas and record.state != OUT:
                there = f"other chunk servers: {len(others)}, copies of each block: {volume.replicas}"
                raise FsError(Code.NO_SPACE, f"{name} cannot be drained: {there}")
            stored_bytes, room_bytes = fleet.used_bytes(server), sum(fleet.room_bytes(r.server) for r in others)
            if record.state not in (OUT, DRAINING) and stored_bytes > room_bytes:
                there = f"{format_size(stored_bytes)}, and the others have room for {format_size(room_bytes)}"
                raise FsError(Code.NO_SPACE, f"{name} cannot be drained: it stores {there}")
            already = record.state == DRAINING or (record.state == OUT and record.note)
            return None if already else SetServerState(server, DRAINING)
        if action == "serve":
            again = record.note == "drained" or record.state == DRAINING
            return SetServerState(server, "serving" if fleet.alive(server) else "suspect") if again else None
        if action == "remove":
            if record.state == DRAINING:
                raise FsError(Code.BUSY, f"{name} is still being drained: wait for that, or declare it lost")
            if record.note not in ("drained", "lost"):
                raise FsError(Code.BUSY, f"{name} is {record.state}: drain it first, or declare it lost")
            return None
        if action == "lost":
            if fleet.alive(server):
                raise FsError(Code.BUSY, f"{name} answers, or did seconds ago: to give its data up, stop it first")
            return None if record.note == "lost" else SetServerState(server, OUT, note="lost")
        raise FsError(Code.INVALID, f"{action} is nothing that a chunk server can be asked for")


def _returned(record: ServerRecord, volume: Volume, fleet: Fleet) -> bool:
    """Whether a store that was taken for lost answers again, and no other one at its address. It is so where a disk was
    not mounted for a while, or somebody gave it up too early."""
    if record.note != "lost" or not fleet.alive(record.server):
        return False
    others = {other.server for other in volume.servers if other.address == record.address} - {record.server}
    return all(fleet.heard_before(other, record.server) for other in others)


def _succeeded(record: ServerRecord, volume: Volume, fleet: Fleet) -> bool:
    """Whether another store serves by this one's name, as on a new host. Commands can mean only one of them, the newest
    (``named``): so one that was drained before the other came is in nobody's way, and stays drained."""
    namesakes = [one.server for one in volume.servers if one.name == record.name and one.state != OUT]
    rivals = [one for one in namesakes if one < record.server or (one > record.server and record.note != "drained")]
    return any(map(fleet.alive, rivals))


def _change(volume: Volume, changed: Mapping[int, Group]) -> SetTable:
    """The entry for these rows, or for the first of them."""
    items = [TableItem(n, g.servers, g.filling, g.leaving) for n, g in sorted(changed.items())]
    return SetTable(volume.pg_epoch, tuple(items[:TABLE_ITEMS_MAX]), keep=True)


def _whole(group: Group, view: View) -> bool:
    return all(view.living(server) and view.staying(server) for server in group.servers)
