"""Which names the kernel may believe now, and which directories are asked about by requests under way. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

NAME_BYTES = 190  # of memory for one name, beside its own length
DIRECTORY_BYTES = 240  # and for a directory that has any
COOL_S_MIN = 2.0
COOL_S_MAX = 60.0
COOL_MAX = 1024
ARRIVING_MIN = 256  # replies that are remembered before old ones are looked for
IN_HAND_S = 0.5  # from when a call has used a name until its next request is read, at most

Place = tuple[int, bytes]
Names = dict[int, dict[bytes, int]]  # directory -> name -> what it means; 0: nothing, or not known


class _Generation:
    """What was told from ``began_s`` on; all of it is over at ``ends_s``."""

    __slots__ = ("began_s", "ends_s", "names", "places", "further", "weight")

    def __init__(self, now_s: float) -> None:
        self.began_s = self.ends_s = now_s
        self.names: Names = {}
        self.places: dict[int, Place] = {}  # inode -> the first name that meant it when it was told
        self.further: dict[int, set[Place]] = {}  # and the others: few have any
        self.weight = 0


class ToldNames:
    """Names that the kernel was told and may still believe.

    They are kept in generations, each of which goes as a whole when its last name is over. That bounds the memory by
    what was told lately. ``on_over`` is given each that goes so.
    """

    def __init__(self, on_over: Callable[[Names], None] = lambda names: None) -> None:
        self._on_over = on_over
        self._generations: list[_Generation] = []  # the youngest first
        self._ends_s = math.inf  # none does sooner
        self._weight = 0

    def weight(self, now_s: float) -> int:
        """Bytes of memory."""
        self._expire(now_s)
        return self._weight

    def tell(self, parent: int, entries: Iterable[tuple[bytes, int]], now_s: float, life_s: float) -> None:
        """The kernel may believe from now on that these names mean these inodes, for less than ``life_s``."""
        if not self._generations or now_s >= self._generations[0].began_s + life_s / 2:
            self._expire(now_s)
            self._generations.insert(0, _Generation(now_s))
            self._ends_s = min(self._ends_s, now_s + life_s)
        young = self._generations[0]
        if young.ends_s < now_s + life_s:
            young.ends_s = now_s + life_s
        weight = 0 if parent in young.names else DIRECTORY_BYTES
        names = young.names.setdefault(parent, {})
        for name, ino in entries:
            if name not in names:
                weight += NAME_BYTES + len(name)
            names[name], place = ino, (parent, name)
            if ino and young.places.setdefault(ino, place) != place:
                young.further.setdefault(ino, set()).add(place)
        young.weight += weight
        self._weight += weight

    def told(self, parent: int, name: bytes, now_s: float) -> bool:
        """Whether the kernel may believe this name."""
        self._expire(now_s)
        for one in self._generations:
            if name in one.names.get(parent, ()):
                return True
        return False

    def means(self, parent: int, name: bytes) -> int:
        """What the kernel was told that this name means; 0: nothing, or it was not."""
        for one in self._generations:
            if parent in one.names and (ino := one.names[parent].get(name)):
                return ino
        return 0

    def named(self, ino: int, now_s: float) -> bool:
        """Whether the kernel may believe that a name means this inode."""
        self._expire(now_s)
        return any([ino in one.places for one in self._generations])

    def parents_of(self, inos: Collection[int]) -> set[int]:
        """The directories in which names of these inodes were told, also those that were taken since with them."""
        return {
            parent
            for one in self._generations for ino in filter(one.places.__contains__, inos)
            for parent, _ in (one.places[ino], *one.further.get(ino, ()))
        }

    def take_of(self, inos: Collection[int], now_s: float) -> Names:
        """The names of these inodes that may be believed, by directory: they are forgotten here."""
        self._expire(now_s)
        taken: Names = {}
        for one in self._generations:
            for ino in filter(one.places.__contains__, inos):
                for parent, name in (one.places.pop(ino), *one.further.pop(ino, ())):
                    if meant := self._drop(parent, name):
                        taken.setdefault(parent, {})[name] = meant[0]
        return taken

    def _drop(self, parent: int, name: bytes) -> list[int]:
        """Return what it was told to mean, the last first."""
        holding = [one for one in self._generations if name in one.names.get(parent, ())]
        for one in holding:
            self._lighten(one, NAME_BYTES + len(name))
        return [one.names[parent].pop(name) for one in holding]

    def take(self, parents: Collection[int], now_s: float) -> Names:
        """The names in these directories that may be believed: they are forgotten here."""
        self._expire(now_s)
        taken: Names = {}
        for one in reversed(self._generations):
            for parent in filter(one.names.__contains__, parents):
                names = one.names.pop(parent)
                self._lighten(one, DIRECTORY_BYTES + NAME_BYTES * len(names) + sum(map(len, names)))
                taken.setdefault(parent, {}).update(names)
        return taken

    def take_all(self, now_s: float, but: Collection[int] = ()) -> Names:
        """All names that may be believed, ``but`` those in some directories."""
        taken = self.take([parent for one in self._generations for parent in one.names if parent not in but], now_s)
        self._generations = [one for one in self._generations if one.names]
        return taken

    def _lighten(self, generation: _Generation, weight: int) -> None:
        generation.weight -= weight
        self._weight -= weight

    def _expire(self, now_s: float) -> None:
        if now_s >= self._ends_s:
            for one in self._generations:
                if now_s >= one.ends_s:
                    self._on_over(one.names)
            self._generations = [one for one in self._generations if now_s < one.ends_s]
            self._ends_s = min([one.ends_s for one in self._generations], default=math.inf)
            self._weight = sum([one.weight for one in self._generations])

    def __len__(self) -> int:
        return sum([len(names) for one in self._generations for names in one.names.values()])


class Void(NamedTuple):
    """Names that were taken back without the locks of their directories. ``passed``: threads that have none in hand."""

    names: Names
    at_s: float
    passed: set[int]

    def unnamed(self, parent: int, name: bytes) -> None:
        """Nobody has this one in hand any more."""
        if name in self.names.get(parent, ()):
            self.names[parent][name] = 0  # a thread may be going through them

    def other_name(self, ino: int, place: Place) -> Place | None:
        """One of them that meant this inode, unless this one did."""
        if place[0] in self.names and self.names[place[0]].get(place[1]) == ino:
            return None
        for parent, names in self.names.items():
            if ino in names.values():
                return parent, next(name for name, meant in names.items() if meant == ino)
        return None


class Voided:
    """Each ``Void`` for as long as a call that holds such a lock may go by what it has found there (``sources``)."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._lately: list[Void] = []
        self._over: list[Void] = []  # lately, too
        self._watching: dict[int, tuple[float, list[Void]]] = {}  # since when

    def add(self, names: Names) -> None:
        void = Void(names, self._now_s(), set())
        self.lately().append(void)
        for _, voids in self._watching.values():
            voids.append(void)

    def over(self, names: Names) -> None:
        """These have timed out a while ago, and no recall will know of them: only who waits for long may have one."""
        void = Void(names, self._now_s(), set())
        self.lately()
        self._over.append(void)
        for since_s, voids in self._watching.values():
            if since_s + IN_HAND_S < void.at_s:
                voids.append(void)

    def resumed(self) -> None:
        """The mount may have been stopped, so any request may have waited for long before it was read."""
        self.lately()
        over, self._over = self._over, []
        for void in over:
            self.add(void.names)

    def lately(self) -> list[Void]:
        """Those that matter to a request that is read now. Lets go of older ones."""
        for voids in (self._lately, self._over):
            while voids and voids[0].at_s + IN_HAND_S < self._now_s():
                del voids[0]
        return self._lately

    @contextmanager
    def watching(self) -> Iterator[list[Void]]:
        """The same, and those that come while it waits."""
        voids = list(self.lately())
        self._watching[id(voids)] = self._now_s(), voids
        try:
            yield voids
        finally:
            del self._watching[id(voids)]


class Cooling:
    """Directories whose names were dear to take back: none of theirs is told for a while, each time for longer."""

    def __init__(self) -> None:
        self._until_s: dict[int, tuple[float, float]] = {}  # directory -> (until when, for how long that was)

    def cool(self, parent: int, now_s: float) -> None:
        """Its names were taken back at a cost."""
        until_s, span_s = self._until_s.pop(parent, (0.0, 0.0))
        lately = now_s < until_s + COOL_S_MAX
        span_s = min(2 * span_s, COOL_S_MAX) if span_s and lately else COOL_S_MIN
        self._until_s[parent] = now_s + span_s, span_s
        if len(self._until_s) > COOL_MAX:
            del self._until_s[next(iter(self._until_s))]

    def allows(self, parent: int, now_s: float) -> bool:
        """Whether names of this directory may be told."""
        known = self._until_s.get(parent)
        return known is None or now_s >= known[0]


class Busy:
    """Requests under way by the directory whose lock the kernel holds for them, or by the name."""

    def __init__(self) -> None:
        self._counts: dict[int | Place, int] = {}

    def enter(self, parent: int | Place) -> None:
        self._counts[parent] = self._counts.get(parent, 0) + 1

    def leave(self, parent: int | Place) -> None:
        left = self._counts[parent] - 1
        if left:
            self._counts[parent] = left
        else:
            del self._counts[parent]

    @contextmanager
    def during(self, parent: int | Place) -> Iterator[None]:
        """One such request."""
        self.enter(parent)
        try:
            yield
        finally:
            self.leave(parent)

    def __bool__(self) -> bool:
        return bool(self._counts)

    def __contains__(self, parent: int | Place) -> bool:
        return parent in self._counts

    def any_of(self, parents: Iterable[int]) -> bool:
        return bool(self._counts) and any(parent in self._counts for parent in parents)


class Arriving:
    """Replies that revalidate a name, by the thread that asked: the kernel takes them to heart without a lock.

    The next request of that thread proves that it has, and so does its being at rest: the reply has woken it, and
    nothing on its way from there sleeps interruptibly. Else time has to do."""

    def __init__(self, within_s: float, rests: Callable[[int], bool] = lambda thread: False) -> None:
        self._within_s = within_s
        self._rests = rests
        self._sent: dict[int, tuple[int, float]] = {}  # thread -> (directory, when)
        self._nameless = 0
        self._most = ARRIVING_MIN

    def sent(self, thread: int, parent: int, now_s: float) -> None:
        """A reply leaves now. ``thread`` 0: one that cannot be told from others."""
        if not thread:
            self._nameless -= 1
            thread = self._nameless
        self._sent[thread] = parent, now_s
        if len(self._sent) > self._most:
            self._sent = {key: sent for key, sent in self._sent.items() if now_s < sent[1] + self._within_s}
            self._most = ARRIVING_MIN + 2 * len(self._sent)  # or each reply would go through all that are young

    def proven(self, thread: int) -> None:
        """This thread asks for something else."""
        if self._sent:
            self._sent.pop(thread, None)

    def left_s(self, parents: Iterable[int], now_s: float, by_s: float = math.inf) -> float:
        """How long to wait until no reply about these directories that was sent by then can be on its way; 0: none."""
        if not self._sent:
            return 0.0
        wanted = frozenset(parents)
        for thread, (parent, at_s) in list(self._sent.items()):
            if now_s >= at_s + self._within_s or (parent in wanted and thread > 0 and self._rests(thread)):
                del self._sent[thread]
        sent = [at_s for parent, at_s in self._sent.values() if parent in wanted and at_s <= by_s]
        return max(sent) + self._within_s - now_s if sent else 0.0
