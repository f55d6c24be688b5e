"""What was listed of large directories, for who then goes through the files in another order. Pure but for its clock.

du, find, rm and chmod read 100,000 names at a time and sort them by inode (gnulib's fts); cp does that with all. By
then the attributes of a listing are forgotten, and only who has seen it knows which name has the next inode. Who keeps
no order gets some more with each name, as many as can be remembered. All are looked up like any others: no answer
depends on what is kept here.

Who goes by the order of names without listing them, as through the frames of a film, has stretches read ahead. The last
one tells which files he comes to next.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import count
from operator import itemgetter

from fusefs.client.newest import keep_newest
from metadata.api import Attr

NAMES_MIN = 4096  # the attributes of fewer are still there when somebody comes back to them
RUN_MIN = 8  # look-ups of rising inodes; by chance that is one run in 40,320
WINDOW_MAX = 512  # names that are looked up along with one
STRAYS_MIN = 32  # names that were asked for in no order; from then on others come with each
STRAY_WINDOW = 64  # so many: they cost as much as two questions
IDLE_S = 1.0  # without a look-up, until a trail counts as left
PAUSE_S = 2.0
TRAILS_MAX = 16
STRETCHES_MAX = 8  # of up to 4,096 names

_INO_BYTES = 8
_ENTRY_BYTES = 56  # of memory, beside number and name


@dataclass(slots=True)
class _Trail:
    """Of one listing. An entry is number and name in one, so it sorts without a key."""

    listing: int
    entries: list[bytes] = field(default_factory=list)
    weight: int = 0
    ordered: bool = False
    last: int = 0  # the inode that was found last
    found_s: float = 0.0  # and when
    run: int = 0  # how many in a row have risen
    spent: int = 0  # how many of those had others looked up for them
    strays: int = 0  # names that were asked for outside of a run
    paused_s: float = 0.0  # until when

    def some(self, at: int, limit: int) -> list[tuple[bytes, int]]:
        return [(entry[_INO_BYTES:], int.from_bytes(entry[:_INO_BYTES])) for entry in self.entries[at : at + limit]]


class Trails:
    """One for each directory, within ``bytes_max``: older ones yield, and what the newest has beyond is left out.
    ``remembered_max``: the attributes of so many files can be kept."""

    def __init__(self, bytes_max: int, remembered_max: int, now_s: Callable[[], float]) -> None:
        self._max = bytes_max
        self._remembered_max = remembered_max
        self._now_s = now_s
        self._trails: dict[int, _Trail] = {}  # by directory, the oldest first
        self._stretches: OrderedDict[int, list[tuple[bytes, int]]] = OrderedDict()  # by directory
        self._listings = count(1)
        self._bytes = 0

    def __contains__(self, parent: int) -> bool:
        return parent in self._trails

    # --- listings -----------------------------------------------------------------------------------------------

    def begin(self, parent: int, names: int) -> int:
        """A directory of so many is listed from its beginning; return a number for that. 0: it leaves no trail, also
        where somebody is on his way through the last one, whose progress is only being watched."""
        before = self._trails.get(parent)
        if before is not None and self._now_s() < before.found_s + IDLE_S and self.rising(parent):  # which may sort it
            return 0
        self._forget(parent)
        if names <= min(NAMES_MIN, self._remembered_max):
            return 0
        trail = self._trails[parent] = _Trail(next(self._listings))
        return trail.listing

    def listed(self, parent: int, listing: int, page: Iterable[tuple[bytes, Attr]]) -> None:
        """A page was read. Where the reader has gone through those of before, they are done with."""
        trail = self._trails.get(parent)
        if trail is None or trail.listing != listing:
            return
        self._forget(parent)
        trail = _Trail(listing) if trail.ordered else trail
        entries = [attr.ino.to_bytes(_INO_BYTES) + name for name, attr in page]
        weight = trail.weight + sum(map(len, entries)) + _ENTRY_BYTES * len(entries)
        if weight <= self._max:
            trail.entries += entries
            trail.weight = weight
        while len(self._trails) >= TRAILS_MAX or self._bytes + trail.weight > self._max:
            self._forget(next(iter(self._trails)))
        self._trails[parent] = trail
        self._bytes += trail.weight

    def visited(self, parent: int, listing: int) -> bool:
        """Whether anything was looked up in a directory since this listing began."""
        trail = self._trails.get(parent)
        return trail is not None and trail.listing == listing and trail.last != 0

    def _forget(self, parent: int) -> None:
        if (trail := self._trails.pop(parent, None)) is not None:
            self._bytes -= trail.weight

    # --- look-ups -----------------------------------------------------------------------------------------------

    def found(self, parent: int, ino: int) -> None:
        """A look-up has found this inode in a directory that has a trail."""
        trail = self._trails[parent]
        if ino < trail.last:
            trail.run = trail.spent = 0
        trail.run += ino != trail.last
        trail.last, trail.found_s = ino, self._now_s()

    def rising(self, parent: int) -> bool:
        """Whether look-ups go along a trail by inodes, and are not at its end."""
        trail = self._trails.get(parent)
        if trail is None or trail.run < RUN_MIN:
            return False
        here = self.following(parent, trail.last - 1, 2)
        return len(here) == 2 and here[0][1] == trail.last

    def window(self, parent: int) -> list[tuple[bytes, int]]:
        """A name has to be asked for. Return what to ask for with it: in a run, twice as many as were found since."""
        if (trail := self._trails.get(parent)) is None or self._now_s() < trail.paused_s:
            return []
        if trail.run < RUN_MIN:
            at = (trail.strays - STRAYS_MIN) * STRAY_WINDOW
            trail.strays += 1
            return trail.some(at, STRAY_WINDOW) if 0 <= at < self._remembered_max else []
        if trail.run - trail.spent < RUN_MIN or not self.rising(parent):
            return []
        used, trail.spent = trail.run - trail.spent, trail.run
        return self.following(parent, trail.last, min(2 * used, WINDOW_MAX))

    def pause(self, parent: int) -> None:
        """Have no windows in a directory for a while."""
        if (trail := self._trails.get(parent)) is not None:
            trail.paused_s = self._now_s() + PAUSE_S

    def following(self, parent: int, ino: int, limit: int) -> list[tuple[bytes, int]]:
        """Names and numbers of the next higher inodes."""
        if (trail := self._trails.get(parent)) is None:
            return []
        if not trail.ordered:
            trail.entries.sort()
            trail.ordered = True
        return trail.some(bisect_left(trail.entries, (ino + 1).to_bytes(_INO_BYTES)), limit)

    # --- stretches ----------------------------------------------------------------------------------------------

    def read_ahead(self, parent: int, entries: list[tuple[bytes, int]]) -> None:
        """These names and numbers, in the order of the names, were read for who looks up those before them."""
        keep_newest(self._stretches, parent, entries, STRETCHES_MAX)

    def behind(self, parent: int, name: bytes, limit: int) -> list[int]:
        """The inodes of the next names, where this one is among those that were read ahead last."""
        entries = self._stretches.get(parent, [])
        at = bisect_right(entries, name, key=itemgetter(0))
        return [ino for _, ino in entries[at : at + limit]] if at else []

    def statistics(self) -> dict[str, int]:
        return {"directories": len(self._trails), "bytes": self._bytes, "bytes_max": self._max}
