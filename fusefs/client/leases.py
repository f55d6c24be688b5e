"""When this mount may answer from memory: the client's half of the lease protocol. Pure; the time comes in.

The service grants leases with its answers and promises to recall one before anybody is told otherwise. All leases end
together, a while after the newest grant or renewal was *asked for*. What makes that safe here:

* Each request takes a ``Ticket`` when it is sent. What its answer says of an inode is remembered only if neither a
  recall of that inode nor a change of it by this mount came between, nor everything was dropped (rule 4).
* The service does not recall what this mount changes itself. So from when such a change is sent until it is answered
  the inodes that it touches are not answered from memory, and nothing is remembered of them; one whose answer never
  comes keeps them so until the service cannot execute it any more.
* What is leased exclusively this mount changes by itself (``owned``): the facts are changed at once and are the truth;
  the service is told by the journal. An answer to what was sent before such a change is older than the facts.
* Leases that have run out, by the clock that goes on while the machine sleeps (rule 7), are dropped before anything
  else happens.

``on_drop`` is told, sync, that everything was dropped: then the kernel has to forget it too before the service is told
that this session holds nothing. ``on_end`` is told, sync and before anything is forgotten, which inodes (None: all)
are leased no more: locks that were decided here go into the journal then.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Optional, TypeVar

from msgspec import Struct

from fusefs.client.again import Again, subject
from fusefs.client.facts import ABSENT, INSPECTED, Facts, Layout, Record, extents_in
from fusefs.client.marks import Marks
from metadata.api import Attr, Extent, GetAttr, GetChanges, GetXattr, ListXattr, Lookup, Query

BARRED_MAX = 8192
HERE_MAX = 65_536
STEPS_MAX = 64  # extents that are handed out at a time to who looks at one after the other
OWN_MARGIN_S = 1.0  # before they end, exclusive leases are not used any more

DOTS = (b".", b"..")  # are in no listing

Name = tuple[int, bytes]
T = TypeVar("T")


class Ticket(Struct, frozen=True, gc=False):
    """When a request was sent: its place in the order of what happens here, and the time."""

    at: int
    sent_s: float


class Change:
    """A mutation of ours under way: the inodes and names that it touches, and the inodes of which only the locks."""

    __slots__ = ("inos", "names", "locks", "ticket")

    def __init__(
        self, inos: frozenset[int], names: frozenset[Name], ticket: Ticket, locks: frozenset[int] = frozenset()
    ) -> None:
        self.inos = inos
        self.names = names
        self.locks = locks
        self.ticket = ticket


class Leases:
    """Leases of one session and what they allow to remember. ``on`` False: none are asked for."""

    def __init__(self, *, on: bool, lease_s: float, bytes_max: int) -> None:
        self.on = on
        self.facts = Facts(bytes_max)
        self.again = Again()
        self.term = 0  # of the newest leader that was heard of: leases of no other are taken. 0: none yet
        self.until_s = 0.0  # when the leases end; 0: there are none
        self.passed = False  # the kernel was shown something by right of a recall, which ends as leases do
        self.on_drop: Callable[[], None] = lambda: None
        self.on_changed: Callable[[Sequence[int]], None] = lambda inos: None  # by right of exclusive leases; sync
        self.on_end: Callable[[Optional[Collection[int]]], None] = lambda inos: None
        self.on_locking: Callable[[Collection[int]], None] = lambda inos: None  # a change of their locks is sent now
        self._lease_s = lease_s
        self._count = 0
        self._floor = 0  # answers to what was sent before are not remembered
        self._barred = Marks(BARRED_MAX)  # recalls, and ends of changes
        self._recalled = Marks(BARRED_MAX)
        self._altered = Marks(BARRED_MAX)  # by mutations of ours that change no name, when they were begun
        self._changing: dict[int, int] = {}  # inode -> how many changes of ours are under way
        self._changing_names: dict[Name, int] = {}
        self._here = Marks(HERE_MAX)  # changes by right of exclusive leases
        self._locking: dict[int, int] = {}  # inode -> how many changes of its locks are under way at the service
        self._locked = Marks(BARRED_MAX)  # ends of such changes
        self._bringing: set[int] = set()  # inodes with locks that were decided here and are in the journal
        self._doubtful: dict[int, Change] = {}  # sequence -> a change whose answer never came
        self.hits = 0
        self.misses = 0
        self.recalls = 0
        self.drops = 0

    # --- leases -------------------------------------------------------------------------------------------------

    def held(self, now_s: float) -> bool:
        """Whether there are leases; those that have run out are dropped first."""
        if not self.until_s:
            return False
        if now_s < self.until_s:
            return True
        self.drop_all()
        return False

    def lasting(self, now_s: float) -> bool:
        """The same, and they last so long that something may be done here by right of them."""
        return self.held(now_s) and now_s < self.until_s - OWN_MARGIN_S

    def left_s(self, now_s: float) -> float:
        """How long what is remembered stays true at least."""
        return self.until_s - now_s if self.held(now_s) else 0.0

    def ask(self, now_s: float) -> Ticket:
        """A request is sent now."""
        self.held(now_s)
        self._count += 1
        return Ticket(self._count, now_s)

    def adopt(self, term: int) -> None:
        """There is a leader of this term. Naming it to the service promises that nothing older is remembered, so the
        kernel has to have forgotten everything before (``on_drop``)."""
        if term > self.term:
            self.drop_all()
            self.term = term

    def granted(self, ticket: Ticket, term: int, now_s: float) -> bool:
        """An answer carries ``term``; return whether it grants leases."""
        held = self.held(now_s)
        until_s = ticket.sent_s + self._lease_s
        if not self.on or not term or term != self.term or ticket.at < self._floor or until_s <= now_s:
            return False
        self.until_s = max(self.until_s, until_s) if held else until_s
        return True

    def covers(self, now_s: float) -> bool:
        """Whether a question needs no quorum (``metadata.cover``). Where renewals are late it has to stand in."""
        return self.until_s > 0 and self.until_s - now_s > self._lease_s / 2

    def unconfirmed(self, ticket: Ticket) -> Ticket:
        """The ticket for an answer that was given without one: what it grants ends with the leases that there are."""
        return Ticket(ticket.at, min(ticket.sent_s, self.until_s - self._lease_s))

    def prolonged(self, ticket: Ticket, term: int, now_s: float) -> None:
        """A renewal was answered with ``term``."""
        if self.held(now_s) and term == self.term and ticket.at >= self._floor:
            self.until_s = max(self.until_s, ticket.sent_s + self._lease_s)

    def drop_all(self) -> None:
        """Every lease is gone, or may be."""
        self.on_end(None)
        self._count += 1
        self._floor = self._count  # nothing is remembered of answers to what was sent before
        self.facts.clear()
        if self.until_s or self.passed:
            self.until_s, self.passed = 0.0, False
            self.drops += 1
            self.on_drop()

    def recall(self, inos: Collection[int], now_s: float) -> None:
        """The service takes leases back."""
        self.recalls += 1
        self.on_end(inos)
        self._count += 1
        for ino in inos:
            record = self.facts.peek(ino)
            if record is not None:
                self.again.recalled(ino, record, now_s)
                self.facts.recall(ino)
        self._barred.note(inos, self._count)
        self._recalled.note(inos, self._count)

    def recalled_since(self, ticket: Ticket, inos: Iterable[int]) -> bool:
        """Whether one of the inodes was recalled after a request was sent."""
        return any(self._recalled.since(ticket.at, ino) for ino in inos)

    def altered_since(self, ticket: Ticket, ino: int) -> bool:
        """The same of one, or all leases have gone, or a change of ours to more than its names was begun."""
        return ticket.at < self._floor or self._recalled.since(ticket.at, ino) or self._altered.since(ticket.at, ino)

    def barred_since(self, ticket: Ticket, inos: Iterable[int]) -> bool:
        """As ``recalled_since``, or its lease has gone with all, or the service has answered a change of ours to it."""
        return any(ticket.at < self._floor or self._barred.since(ticket.at, ino) for ino in inos)

    def along(self, queries: Sequence[Query], now_s: float, *, own: bool) -> tuple[Query, ...]:
        """What to ask for together with one question, of the inodes that it is about and that were recalled: as
        ``Again.along``, and the changes of those that are shelved. Who wants one extended attribute gets all."""
        query = queries[0]
        ino = subject(query) if len(queries) == 1 else None
        if ino is None:
            return ()
        child = (self.name(ino, query.name, now_s) or 0) if isinstance(query, Lookup) else 0
        changes = [GetChanges(one, since) for one in (ino, child) if (since := self.facts.shelved(one))]
        again = self.again.along(queries, now_s, own=own, child=child)
        if self.on and isinstance(query, (GetXattr, ListXattr)) and GetAttr(ino) not in again:
            again += (GetAttr(ino),)
        return *changes, *again

    def watched(self, parent: int, now_s: float) -> bool:
        """A file is made in this directory. Return whether others are likely to come for it."""
        record = self.facts.peek(parent)
        shared = self.facts.shelved(parent) > 0 if record is None else not record.exclusive
        return self.again.watched(parent, now_s) or shared

    # --- answers ------------------------------------------------------------------------------------------------

    def dropped_since(self, ticket: Ticket) -> bool:
        """Whether all leases have gone after a request was sent, and with them what was foretold."""
        return ticket.at < self._floor

    def calm(self, ticket: Ticket) -> bool:
        """Whether nothing at all has come between a request and its answer: it is ``fresh`` for every inode."""
        return not self._changing and ticket.at >= max(self._floor, self._barred.last, self._here.last)

    def fresh(self, ticket: Ticket, ino: int) -> bool:
        """Whether what an answer says of an inode may be remembered, if it was granted."""
        return (
            ticket.at >= self._floor
            and ino not in self._changing
            and not self._barred.since(ticket.at, ino)
            and not (ticket.at < self._here.last and self._here.since(ticket.at, ino))
        )

    def merges(self, ticket: Ticket, ino: int) -> bool:
        """Whether what a granted answer says of names in a directory may be remembered but for those that are known: it
        was leased exclusively all the time, so what changed since was changed here."""
        record = self.facts.peek(ino)
        return (
            record is not None
            and record.exclusive
            and record.owned_at < ticket.at
            and ino not in self._changing
            and not self._barred.since(ticket.at, ino)
        )

    # --- exclusive leases ---------------------------------------------------------------------------------------

    def owned(self, ino: int, now_s: float) -> Record | None:
        """What is known of an inode that this mount may change by itself, now and for a while; None: it may not."""
        record = self.facts.find(ino) if self.lasting(now_s) and ino not in self._changing else None
        return record if record is not None and record.exclusive and record.attr is not None else None

    def unseen(self, ino: int) -> bool:
        """Whether an inode was made here, and nobody else has been shown it since."""
        record = self.facts.peek(ino)
        return record is not None and record.exclusive and not record.owned_at

    def own(
        self, ticket: Ticket, inos: Iterable[int], shared: Collection[int], locked: Collection[int], now_s: float
    ) -> None:
        """An answer that is the newest word on ``inos`` granted leases; all but ``shared`` are exclusive, and at the
        service nobody has locks on any but ``locked``."""
        self.again.visited(shared, now_s)
        for ino in inos:
            record = self.facts.peek(ino)
            if record is not None and record.attr is not None:
                if ino in shared:
                    record.exclusive = False
                elif not record.exclusive:
                    record.exclusive, record.owned_at, record.changes = True, self._count, 0
                record.unlocked = ino not in locked and self._lock_word(ticket, ino)

    def confirmed(self, ticket: Ticket, inos: Iterable[int], shared: Collection[int] | None) -> None:
        """A journal was answered; of its inodes all but ``shared`` stay exclusive. None: nothing was ``granted``."""
        for ino in inos:
            record = self.facts.peek(ino)
            if record is None:
                continue
            if shared is None:
                self.facts.recall(ino)
            elif ino in shared or self._recalled.since(ticket.at, ino):
                record.exclusive = False

    # --- locks --------------------------------------------------------------------------------------------------

    def alone(self, ino: int, now_s: float) -> bool:
        """Whether nobody else sees or changes an inode, now and for a while, before we have acknowledged a recall."""
        record = self.facts.find(ino) if self.lasting(now_s) else None
        return record is not None and record.exclusive

    def unlocked(self, ino: int) -> bool:
        """Whether there are no locks on an inode at the service, as long as it is ours ``alone``."""
        record = self.facts.peek(ino)
        return record is not None and record.unlocked and ino not in self._locking

    def locking(self, ino: int) -> bool:
        """Whether a change of the locks on an inode is on its way to the service, or may be."""
        return ino in self._locking

    def bringing_locks(self, ino: int) -> None:
        """Locks that were decided here are given to the journal now."""
        if ino not in self._bringing:
            self._bringing.add(ino)
            self.locks_sent(ino)

    def brought(self, ino: int) -> None:
        """Nothing of this inode is left in the journal."""
        if ino in self._bringing:
            self._bringing.discard(ino)
            self.locks_answered(ino)

    def _lock_word(self, ticket: Ticket, ino: int) -> bool:
        """Whether what an answer says of locks is not older than the last change of them that went to the service."""
        return ino not in self._locking and not self._locked.since(ticket.at, ino)

    def locks_sent(self, ino: int) -> None:
        """A change of the locks of an inode is on its way from now on."""
        self._locking[ino] = self._locking.get(ino, 0) + 1
        record = self.facts.peek(ino)
        if record is not None:
            record.unlocked = False

    def locks_answered(self, ino: int) -> None:
        """It has been executed, or never will be."""
        self._count += 1
        self._locked.note((ino,), self._count)
        _count_down(self._locking, ino)

    # --- changes made here --------------------------------------------------------------------------------------

    def changed(self, inos: Sequence[int]) -> None:
        """These were changed by right of exclusive leases."""
        self.arrived(inos)
        self.on_changed(inos)

    def arrived(self, inos: Iterable[int]) -> None:
        """The service knows of such changes since now: what was asked before may be answered without them."""
        self._count += 1
        self._here.note(inos, self._count)

    def changed_since(self, ticket: Ticket) -> bool:
        """Whether anything was changed by right of an exclusive lease after a request was sent."""
        return ticket.at < self._here.last

    @property
    def changing(self) -> Collection[int]:
        """Inodes with changes of ours under way at the service."""
        return self._changing.keys()

    def overtaken(self, ticket: Ticket, ino: int) -> bool:
        """Whether an inode was changed by right of an exclusive lease after a request was sent."""
        return ticket.at < self._here.last and self._here.since(ticket.at, ino)

    # --- answering from memory ----------------------------------------------------------------------------------

    def attr(self, ino: int, now_s: float) -> Attr | None:
        """Attributes of an inode; None: ask."""
        record = self._record(ino, now_s)
        if record is None or record.attr is None:
            return self._count_hit(None)
        self.hits += 1
        return record.attr

    def name(self, parent: int, name: bytes, now_s: float) -> int | None:
        """What a name means; ABSENT: nothing; None: ask."""
        record = self.facts.find(parent) if self.held(now_s) else None
        if record is None or (parent, name) in self._changing_names:
            return None
        return record.names.get(name, ABSENT if record.complete and name not in DOTS else None)

    def names(self, ino: int, now_s: float) -> dict[bytes, int] | None:
        """All names of a directory; None: not all are known."""
        record = self._record(ino, now_s)
        return record.names if record is not None and record.complete else None

    def directory(self, ino: int, now_s: float) -> tuple[Attr | None, dict[bytes, int] | None]:
        """``attr`` and ``names`` in one."""
        record = self._record(ino, now_s)
        return (None, None) if record is None else (record.attr, record.names if record.complete else None)

    def read_last(self, ino: int, now_s: float) -> list[bytes] | None:
        """All names of a directory in order, a list that never changes, if they are as when it was last listed; else
        None. Nothing is sorted for this: a large directory is also opened to be synced."""
        record = self._record(ino, now_s)
        return record.order if record is not None and record.complete else None

    def sought(self, parent: int, name: bytes, *, found: bool) -> None:
        """Somebody has looked for this name, and may do so again."""
        record = self.facts.peek(parent)
        if record is None:
            return
        if found:
            record.sought = name
            record.inspected = INSPECTED if record.shown else record.inspected
        else:
            record.missed = name

    def read_out(self, ino: int) -> None:
        """Somebody was shown all names of a directory."""
        record = self.facts.peek(ino)
        if record is not None:
            record.shown, record.inspected = record.complete, max(record.inspected - 1, 0)

    def layout(self, ino: int, start: int, end: int, now_s: float) -> tuple[Attr, list[Extent]] | None:
        """Attributes and all extents that meet [start, end); None: ask."""
        known = self._layout(ino, start, end, now_s)
        return None if known is None else (known[0], extents_in(known[1].extents, start, end))

    def steps(self, ino: int, start: int, end: int, now_s: float) -> tuple[list[Extent], int] | None:
        """The first few extents that meet [start, end), and up to where these are all; None: ask."""
        known = self._layout(ino, start, start + 1, now_s)
        if known is None:
            return None
        until = min(known[1].end, end)
        extents = extents_in(known[1].extents, start, until, STEPS_MAX)
        if len(extents) == STEPS_MAX:
            until = 0  # others may follow
        return extents, max([until, *[extent.offset + extent.length for extent in extents[-1:]]])

    def _layout(self, ino: int, start: int, end: int, now_s: float) -> tuple[Attr, Layout] | None:
        record = self._record(ino, now_s)
        if record is None or record.attr is None or record.layout is None:
            return self._count_hit(None)
        layout = record.layout
        if layout.data_version != record.attr.data_version or start < layout.start or layout.end < end:
            return self._count_hit(None)
        return self._count_hit((record.attr, layout))

    def target(self, ino: int, now_s: float) -> bytes | None:
        """The target of a symbolic link; None: ask."""
        record = self._record(ino, now_s)
        return self._count_hit(None if record is None else record.target)

    def xattr(self, ino: int, name: bytes, now_s: float) -> tuple[bytes | None] | None:
        """An extended attribute, or that it is not set; None: ask."""
        record = self._record(ino, now_s)
        if record is None or (name not in record.xattrs and not record.xattrs_complete):
            return self._count_hit(None)
        return self._count_hit((record.xattrs.get(name),))

    def xattrs(self, ino: int, now_s: float) -> list[bytes] | None:
        """The names of all extended attributes of an inode; None: ask."""
        record = self._record(ino, now_s)
        if record is None or not record.xattrs_complete:
            return self._count_hit(None)
        return self._count_hit([name for name, value in record.xattrs.items() if value is not None])

    def listing(
        self, ino: int, after: bytes, limit: int, now_s: float, *, plus: bool = True
    ) -> tuple[list[tuple[bytes, Attr]], bool] | None:
        """Names after one, with attributes, and whether nothing follows; None: ask. Unless ``plus`` a ``sketch`` will
        do, where nobody looks at the files that he lists."""
        record = self._record(ino, now_s)
        if record is None or not record.complete:
            return None
        ordered = record.ordered()
        at = bisect_right(ordered, after)
        names = ordered[at : at + limit]
        inos = list(map(record.names.__getitem__, names))
        attrs = self.facts.attrs(inos) if plus or record.inspected else self.facts.sketches(inos)
        if len(attrs) < len(inos) or (self._changing and not self._changing.keys().isdisjoint(inos)):
            return self._count_hit(None)
        return self._count_hit((list(zip(names, attrs)), at + limit >= len(ordered)))

    def lacking(self, ino: int, after: bytes, limit: int, now_s: float) -> list[int] | None:
        """The inodes without whose attributes there is no such ``listing``; None: more than half of it is unknown."""
        record = self._record(ino, now_s)
        if record is None or not record.complete:
            return None
        at = bisect_right(record.ordered(), after)
        page = [record.names[name] for name in record.ordered()[at : at + limit]]
        lacking = [one for one in page if (child := self.facts.peek(one)) is None or child.attr is None]
        return lacking if 2 * len(lacking) <= len(page) else None

    def _record(self, ino: int, now_s: float) -> Record | None:
        return self.facts.find(ino) if self.held(now_s) and ino not in self._changing else None

    def _count_hit(self, found: T) -> T:
        if found is None:
            self.misses += 1
        else:
            self.hits += 1
        return found

    # --- what the kernel may believe ----------------------------------------------------------------------------

    def attr_left_s(self, ino: int, version: int, now_s: float) -> float:
        """How long this version of an inode's attributes may be believed; 0: not at all."""
        record = self._record(ino, now_s)
        known = record is not None and record.attr is not None and record.attr.version == version
        return self.until_s - now_s if known else 0.0

    def name_left_s(self, parent: int, name: bytes, ino: int, now_s: float) -> float:
        """How long a name may be believed to mean this."""
        return self.until_s - now_s if self.name(parent, name, now_s) == ino else 0.0

    def entries(self, parent: int, now_s: float) -> tuple[float, Callable[[bytes, Attr], bool]]:
        """How long names in a directory may be believed with their attributes, and which."""
        record = self._record(parent, now_s)
        names, find, changing = {} if record is None else record.names, self.facts.find, self._changing

        def known(name: bytes, attr: Attr) -> bool:
            child = find(attr.ino) if names.get(name) == attr.ino and attr.ino not in changing else None
            return child is not None and child.attr is not None and child.attr.version == attr.version

        return 0.0 if record is None else self.until_s - now_s, known

    # --- changes of our own -------------------------------------------------------------------------------------

    def begin(
        self, inos: Iterable[int], names: Iterable[Name], now_s: float, locks: Collection[int] = ()
    ) -> Change:
        """A mutation that touches these is sent from now on; of ``locks`` it changes the locks, which may have come
        to be decided here while it waited for its turn."""
        if locks:
            self.on_locking(locks)
        change = Change(frozenset(inos), frozenset(names), self.ask(now_s), frozenset(locks))
        self._altered.note(() if change.names else change.inos, self._count)
        for ino in change.locks:
            self.locks_sent(ino)
        for ino in change.inos:
            self._changing[ino] = self._changing.get(ino, 0) + 1
            record = self.facts.peek(ino)
            if record is not None:
                record.attr = None
                if record.exclusive and record.layout is not None:  # a foretold version may be that of this change
                    self.facts.put_layout(ino, None)
        for name in change.names:
            self._changing_names[name] = self._changing_names.get(name, 0) + 1
        return change

    def end(self, change: Change, touched: Iterable[int], *, trusted: bool = True) -> set[int]:
        """It was answered, and turned out to have changed ``touched``. Return the inodes of which the answer is the
        newest word; the others are forgotten, and so are all where the answer is not ``trusted``.

        What is known of its names is for the caller to say.
        """
        self._uncount(change)
        self._count += 1
        newest, inos = set(), change.inos.union(touched)
        for ino in inos:
            if trusted and ino in change.inos and self.fresh(change.ticket, ino):
                newest.add(ino)
            else:
                self.facts.shelve(ino)
        self._barred.note(inos, self._count)
        return newest

    def doubt(self, change: Change, sequence: int) -> None:
        """Nobody waits for its answer any more; it may be executed until ``certain`` says that it cannot."""
        self._doubtful[sequence] = change
        for ino in change.inos:
            self.facts.drop(ino)

    def disown(self, change: Change) -> None:
        """It will not be executed any more: it was never sent, or belongs to a session that has ended."""
        self._uncount(change)

    def certain(self, lowest: int, also: int = 0) -> None:
        """The service executes nothing with a sequence below ``lowest`` any more, nor with ``also``."""
        for sequence in [sequence for sequence in self._doubtful if sequence < lowest or sequence == also]:
            change = self._doubtful.pop(sequence)
            self._uncount(change)
            self._count += 1
            for ino in change.inos:
                self.facts.drop(ino)
            self._barred.note(change.inos, self._count)

    def renounce(self) -> None:
        """The session has ended, and with it everything that was under way."""
        self.term = 0
        self.drop_all()
        self.certain(1 << 63)
        for ino in list(self._bringing):
            self.brought(ino)

    def _uncount(self, change: Change) -> None:
        for ino in change.locks:
            self.locks_answered(ino)
        for ino in change.inos:
            _count_down(self._changing, ino)
        for name in change.names:
            _count_down(self._changing_names, name)

    def statistics(self) -> dict[str, Any]:
        return {
            "term": self.term,
            "hits": self.hits,
            "misses": self.misses,
            "recalls": self.recalls,
            "drops": self.drops,
            "inodes": len(self.facts),
            "bytes": self.facts.bytes,
            "bytes_max": self.facts.bytes_max,
            "evicted": self.facts.evicted,
            "doubtful": len(self._doubtful),
        }


def _count_down(counts: dict[T, int], key: T) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
