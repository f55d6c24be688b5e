"""Orders to chunk servers under way, and what their reports say. Pure; forgotten with the leadership.

An order is given again with every heartbeat until its report says that it is done. Its number is this leadership's, so
that a report of an earlier one is taken for nothing else. An order is only good for the epoch of its group that it
was made at, and for the sources that were there: when either changes it is replaced by a new one. So is one
whose server does not reach some of its sources, by one without these: the others may be enough.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass

from node.wire.limits import HEAL_GROUPS_MAX, HEAL_GROUPS_PER_SERVER_MAX, ORDERS_MAX
from storage.api import DropGroup, DropReport, GroupReport, Order, Report, Scrub, ScrubReport, SyncGroup

TERM_SHIFT = 32
TRIALS_MAX = 4  # places in the whole cluster that orders which are held up get before others
PATIENCE_MIN = 2  # calls of ``widen``: the first may come at once after a source has failed


@dataclass(slots=True)
class Task:
    """One server is to read one group from these sources."""

    order: int
    epoch: int  # of the group
    sources: frozenset[int]
    given: bool = False  # it counts against the bounds
    done: bool = False
    pulled: int = 0  # blocks, as last reported
    stuck: bool = False  # likewise
    spoiled: bool = False  # likewise
    turn: int = 0  # when it was given last
    on_trial: bool = False  # as one of TRIALS_MAX: it keeps its place until it is reported again
    failed: frozenset[int] = frozenset()  # sources that did not answer, as last reported
    without: frozenset[int] = frozenset()  # sources that are left out for that
    before: frozenset[int] = frozenset()  # sources that were read to their end by the orders that this one replaces
    outdated: frozenset[int] = frozenset()  # sources that have got more since it was made: they are to be read again
    repeated: bool = False  # one of those has got all that it could
    in_vain: bool = False  # it or one of those did not get on, and no block has come since: a new try is no progress
    narrow: int = 0  # calls of ``widen`` that have found it pulling without some sources
    patience: int = PATIENCE_MIN  # at so many it asks those again

    @property
    def read(self) -> frozenset[int]:
        """The sources that were read to their end."""
        return self.before | (self.asked - self.outdated) if self.done else self.before

    @property
    def asked(self) -> frozenset[int]:
        """The sources that the order names."""
        return self.sources - self.without

    @property
    def held_up(self) -> bool:
        """Whether it is stuck, or none of its sources answers. Either may last for good."""
        return self.stuck or (bool(self.failed) and self.failed == self.asked and not self.done)

    def anew(self, order: int) -> Task:
        """The same work as another order, with all sources. It keeps its place, and what those before it have shown."""
        return Task(
            order, self.epoch, self.sources, given=self.given, before=self.before, repeated=self.repeated,
            turn=self.turn, in_vain=self.in_vain, patience=self.patience,
        )


Key = tuple[int, int]  # server, group


class OrderBook:
    """What every server is to do."""

    def __init__(self, term: int) -> None:
        self._last = term << TERM_SHIFT
        self._turns = 0
        self.tasks: dict[Key, Task] = {}
        self._drops: dict[Key, DropGroup] = {}
        self._scrub: Scrub | None = None
        self.scrubs: dict[int, ScrubReport] = {}
        self._scrubbing: dict[int, ScrubReport] = {}  # by server: of the pass that it has begun for that order
        self.pulled = 0  # blocks, in this leadership

    def _number(self) -> int:
        self._last += 1
        return self._last

    # --- what is wanted --------------------------------------------------------------------------------------

    def want(self, wanted: Iterable[tuple[int, int, int, frozenset[int]]]) -> None:
        """Set what is to be read now: (server, group, the group's epoch, sources), the most urgent first.

        So many are given at once as the bounds allow; who was given stays so until it is done. But those that are held
        up keep no other one waiting: they come last, each time anew, and in turns. Only a few of them come first, or
        beside others that never end nobody would find out that they can get on again."""
        self._turns += 1
        tasks: dict[Key, Task] = {}
        busy: dict[int, int] = {}
        waiting: list[tuple[int, Task]] = []
        under_way = 0
        for server, group, epoch, sources in wanted:
            task = self.tasks.get((server, group))
            if task is None or (task.epoch, task.sources) != (epoch, sources) or (task.done and task.outdated):
                task = Task(self._number(), epoch, sources, given=task is not None and task.given and not task.done)
            elif task.failed and not task.done:
                without = task.without | task.failed if task.asked - task.failed else frozenset()
                if without != task.without:
                    task = task.anew(self._number())
                    task.without = without
                    task.failed = frozenset() if without else sources  # all have, one after the other
            tasks[server, group] = task
            task.given = task.given and (task.on_trial or not task.held_up)
            if task.given and not task.done:
                under_way += 1
                busy[server] = busy.get(server, 0) + 1
            elif not task.given:
                waiting.append((server, task))
        waiting.sort(key=lambda item: item[1].turn if item[1].held_up else -1)
        held_up = [task.order for _, task in waiting if task.held_up]
        trials = held_up[: TRIALS_MAX - sum([task.on_trial for task in tasks.values()])]
        for server, task in sorted(waiting, key=lambda item: item[1].order not in trials):
            if under_way < HEAL_GROUPS_MAX and busy.get(server, 0) < HEAL_GROUPS_PER_SERVER_MAX:
                task.given, task.turn, task.on_trial = True, self._turns, task.order in trials
                under_way += 1
                busy[server] = busy.get(server, 0) + 1
        self.tasks = tasks

    def again(self, group: int, members: Iterable[int], *, together: bool) -> None:
        """What servers have read of a group is too old: have it read anew. Who is still at it is not disturbed, as a
        large group takes long. ``together``: nor are those who wait for him, because several have to have read."""
        tasks = {key: self.tasks[key] for server in members if (key := (server, group)) in self.tasks}
        if not together or all(task.done or task.stuck for task in tasks.values()):
            in_vain = together and any(task.without for task in tasks.values())  # they have waited for that source
            for key, task in tasks.items():
                if task.done:
                    self.tasks[key] = Task(self._number(), task.epoch, task.sources, repeated=True, in_vain=in_vain)

    def forget(self, servers: Set[int]) -> None:
        """These may have other disks now: what they have read, and what was read from them, counts no more. Who is
        still reading from them begins again, as he may have their lists already."""
        self.tasks = {
            key: task for key, task in self.tasks.items() if not task.read or servers.isdisjoint({key[0], *task.read})
        }
        for task in self.tasks.values():
            if not task.done and not servers.isdisjoint(task.asked):
                task.order, task.pulled = self._number(), 0

    def outdate(self, source: int, group: int) -> None:
        """A server has blocks that its readers may have passed, and is not to drop them. Who is still reading ends
        that first: more may come with every heartbeat, for hours."""
        self._drops.pop((source, group), None)
        for (_, number), task in self.tasks.items():
            if number == group and source in task.sources:
                task.before, task.outdated = task.before - {source}, task.outdated | {source}

    def widen(self) -> None:
        """Who has got all that he can without some of his sources asks them again. What he has read still counts.

        So does one who is still pulling: they may have been away for a moment only, and those that are left take hours.
        As he has to begin anew, he is left alone for twice as long each time; so he comes to an end without them."""
        for key, task in self.tasks.items():
            if task.without and (task.done or task.stuck):
                self.tasks[key] = Task(
                    self._number(), task.epoch, task.sources, before=task.read, repeated=True, in_vain=task.in_vain
                )
            elif task.without and task.pulled:
                task.narrow += 1
                if task.narrow >= task.patience:
                    task.patience *= 2
                    self.tasks[key] = task.anew(self._number())

    def drop(self, wanted: Mapping[Key, int], groups: int, pg_epoch: int) -> None:
        """Set what servers are to give up by the table of ``pg_epoch``: (server, group) -> the group's epoch."""
        good = {key: order for key, order in self._drops.items() if key in wanted and order.pg_epoch >= wanted[key]}
        self._drops = {key: good.get(key) or DropGroup(self._number(), key[1], groups, pg_epoch) for key in wanted}

    def scrub(self, bytes_per_s: int) -> None:
        """Have every server begin a pass of scrubbing."""
        self._scrub = Scrub(self._number(), bytes_per_s, restart=True)
        self._scrubbing.clear()

    # --- what is told and heard ------------------------------------------------------------------------------

    def orders_for(self, server: int, groups: int) -> tuple[Order, ...]:
        """What to tell a server now, at most ORDERS_MAX."""
        found: list[Order] = [
            SyncGroup(task.order, group, groups, task.epoch, tuple(sorted(task.asked)))
            for (target, group), task in self.tasks.items()
            if target == server and task.given and not task.done
        ]
        if self._scrub is not None:
            heard = self.scrubs.get(server)
            if heard is None or heard.order != self._scrub.order:
                # One that was restarted has forgotten the order and its rate, but not how far its pass is
                found.insert(0, Scrub(self._scrub.order, self._scrub.bytes_per_s, server not in self._scrubbing))
        found += [order for (target, _), order in self._drops.items() if target == server]
        return tuple(found[:ORDERS_MAX])

    def reported(self, server: int, reports: Sequence[Report]) -> None:
        """Take the reports of a server; those that answer no order of now are nothing."""
        for report in reports:
            if isinstance(report, ScrubReport):
                self.scrubs[server] = report
                if report.order == self.scrub_order:
                    self._scrubbing.setdefault(server, report)
                elif server in self._scrubbing and _earlier(report, self._scrubbing[server]):
                    del self._scrubbing[server]  # it was restarted, and could not commit that, as on a full disk
            elif isinstance(report, DropReport):
                order = self._drops.get((server, report.group))
                if order is not None and order.order == report.order and not report.left:
                    del self._drops[server, report.group]  # what a late put brings is dropped by another order
            elif isinstance(report, GroupReport):
                task = self.tasks.get((server, report.group))
                if task is not None and task.order == report.order:
                    task.done = task.done or report.complete
                    task.stuck, task.on_trial = report.stuck and not task.done, False
                    task.spoiled = report.spoiled and not task.done
                    task.failed = task.asked.intersection(report.failed)
                    got_on = task.done or report.pulled > task.pulled
                    task.in_vain = task.held_up or (task.in_vain and not got_on)
                    self.pulled += max(0, report.pulled - task.pulled)
                    task.pulled = report.pulled

    def read_by(self, group: int, epoch: int, members: Iterable[int]) -> dict[int, frozenset[int]]:
        """Who has read a group, and from whom, since its epoch."""
        found = {}
        for server in members:
            task = self.tasks.get((server, group))
            if task is not None and (task.done or task.before) and task.epoch == epoch:
                found[server] = task.read
        return found

    def seniority(self, server: int, group: int) -> int:
        """Lower for an order to read that was made earlier; the highest where there is none yet."""
        task = self.tasks.get((server, group))
        return task.order if task is not None else self._last + 1

    def is_repeated(self, server: int, group: int, epoch: int) -> bool:
        """Whether this server has read this group before, as far as it could, since its epoch."""
        task = self.tasks.get((server, group))
        return task is not None and task.repeated and task.epoch == epoch

    def has_read(self, server: int, group: int, epoch: int) -> bool:
        """Whether this server has read this group as far as it could, now or before, since its epoch."""
        task = self.tasks.get((server, group))
        return task is not None and (task.done or task.repeated) and task.epoch == epoch

    def held_up(self) -> set[int]:
        """The groups of which somebody cannot get, or cannot keep, all that he is to read."""
        return {group for (_, group), task in self.tasks.items() if task.in_vain}

    def spoiled(self) -> set[int]:
        """The groups of which somebody gets all, and cannot read it back."""
        return {group for (_, group), task in self.tasks.items() if task.spoiled}

    def is_stuck(self, server: int, group: int) -> bool:
        """Whether this server has said so of this group, although its sources answer."""
        task = self.tasks.get((server, group))
        return task is not None and task.stuck

    @property
    def scrub_order(self) -> int:
        """The number of the last Scrub, 0: none in this leadership."""
        return self._scrub.order if self._scrub is not None else 0

    def under_way(self) -> int:
        """Orders to read that were given and are not done."""
        return sum(task.given and not task.done for task in self.tasks.values())


def _earlier(report: ScrubReport, ordered: ScrubReport) -> bool:
    """Whether a server tells of a pass from before the ordered one, such as that which the order has broken off."""
    return report.number < ordered.number or (report.number == ordered.number and report.begun_s != ordered.begun_s)
