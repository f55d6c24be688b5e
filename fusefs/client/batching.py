"""The entries of the journal, and which of them go out together next."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple, Optional, Protocol

import trio
from msgspec import Struct, field

from metadata import api
from node.wire.errors import Code
from node.wire.limits import BATCH_ORPHANS_MAX, LOG_DATA_ENTRY_BYTES, SUBMIT_EXTENTS_MAX

if TYPE_CHECKING:
    from fusefs.client.files import File
    from fusefs.client.groups import Group

BATCH_OPS = 256  # more only where a unit has more that must not be cut

UNNAMING = (api.Remove, api.Rename)  # each may cost the service a row for every session
_OF_DATA = frozenset({api.Make, api.Commit, api.PunchHole, api.CloneRange})


class Growth(Struct, frozen=True, gc=False):
    """What the volume has more with a change."""

    files: int = 0
    stored_bytes: int = 0


SAME = Growth()


class Entry(Struct, eq=False):
    """One operation, or (``file``) the data of a file up to a generation."""

    op: Optional[api.Op]
    time_ns: int
    inos: tuple[int, ...]
    growth: Optional[Growth]
    file: Optional[File] = None
    generation: int = 0
    carry: bool = False  # little data may travel with its commit: somebody waits for it
    group: Optional[Group] = None  # on its way to the chunk servers, to be committed in a batch
    number: int = 0
    vital: bool = False  # the file replaces another: nothing overtakes these bytes, and they are never given up
    made_s: float = field(default_factory=trio.current_time)


class Unit(NamedTuple):
    """Entries that bring all that was done before some moment."""

    last: int  # the number of the last of them
    tight: bool  # it must not be cut
    ended_s: float


class Data(Protocol):
    """Write-back, as far as a journal needs it."""

    def reserve(self, file: File, generation: int, carry: bool) -> Optional[Group]:
        """Put what is dirty, where one small group is all there is and nobody else writes the file back; else None.
        With ``carry`` it may travel with its commit instead."""
        ...

    def next(self, file: File, group: Group) -> None:
        """The service has all that was done to the data of a file before this group, which can be ``fitted`` now."""
        ...

    def follows(self, file: File, group: Group) -> bool:
        """Whether its chunks have room for a group, behind those that were asked about before."""
        ...

    def refit(self, file: File, group: Group) -> bool:
        """They had none after all. Return whether the group may stay, to be fitted anew."""
        ...

    def hasten(self, *, carry: bool) -> None:
        """The journal waits for what is reserved; with ``carry`` somebody waits for the journal."""
        ...

    def carry(self, file: File, groups: Sequence[Group]) -> bool:
        """Have the first bytes of a new file travel with their commits, so that they need no chunk server. False where
        not all can."""
        ...

    async def put(self, file: File, group: Group) -> None:
        """Put a group that ``put_again`` has not helped; then that may be tried anew. Raises as any put."""
        ...

    def message(self, file: File, put: Group) -> api.Commit:
        """The commit of a finished put, none of whose chunks is crowded."""
        ...

    def landed(self, file: File, put: Group, committed: api.Committed) -> None: ...

    def unreserve(self, file: File) -> None: ...

    async def put_again(self, file: File, group: Group, refusal: Code, behind: Iterable[Group]) -> bool:
        """The service has refused a group for another reason. Return whether it may be sent once more now. Of those
        ``behind`` it, some that would be refused for the same go along."""
        ...

    async def flush_for_journal(self, file: File, generation: int, carry: bool) -> None: ...


def make_vital(file: File, entries: Sequence[Entry], data: Data) -> int:
    """Make these entries of a file ``vital``, all or none; return how many bytes more are so."""
    plain = [entry for entry in entries if not entry.vital]
    groups = [entry.group for entry in plain if entry.group is not None]
    if len(groups) < len(plain) or not data.carry(file, groups):
        return 0
    for entry in plain:
        entry.vital = True
    return sum([group.bytes for group in groups])


def _prepare(entries: Sequence[Entry], data: Data) -> None:
    """Begin, side by side, what these wait for."""
    changed: set[int] = set()  # files whose data an earlier entry changes
    for entry in entries:
        file, op = entry.file, entry.op
        if file is None:
            if type(op) in _OF_DATA or (isinstance(op, api.SetAttr) and op.size is not None):
                changed.update(entry.inos)
            continue
        if entry.group is None:
            entry.group = data.reserve(file, entry.generation, entry.carry)
            if entry.group is None:
                return
        if file.ino not in changed:
            changed.add(file.ino)
            data.next(file, entry.group)


async def gather(
    entries: Sequence[Entry], units: Iterator[Unit], data: Data, awaited: Callable[[], bool], sessions: int
) -> list[Entry]:
    """Of the entries at the head, those that can be sent now; waits for the first one. None of them: that one has to be
    brought by itself. ``awaited``: whether somebody waits for the journal. ``sessions``: each removal costs the
    service a row for each of them, and nothing else is done meanwhile, not even what keeps its leader in office.

    A file that is new in this batch waits for its data: after a crash it is there with them or not at all.
    """
    _prepare(entries, data)
    unit = next(units)
    batch: list[Entry] = []
    whole = 0  # of these a batch may consist
    made: set[int] = set()
    room_bytes, room_extents = LOG_DATA_ENTRY_BYTES, SUBMIT_EXTENTS_MAX
    orphans = 0
    for entry in entries:
        if whole and (len(batch) >= BATCH_OPS or orphans >= BATCH_ORPHANS_MAX):
            break
        file, put = entry.file, entry.group
        if file is not None:
            if put is None:
                break
            may_end = whole and file.ino not in made  # else it is tried where there may be no room, and mostly is
            if not put.fitted.is_set():
                if may_end:
                    break
                data.hasten(carry=awaited())
                await put.fitted.wait()
            if put.error is not None or put.crowded or (not data.follows(file, put) and may_end):
                break
            made.discard(file.ino)
            room_bytes -= put.carried_bytes
            room_extents -= len(put.runs)
            if room_bytes < 0 or room_extents < 0:
                break
        elif isinstance(entry.op, api.Make):
            made.add(entry.op.ino)
        elif isinstance(entry.op, UNNAMING):
            orphans += sessions
        batch.append(entry)
        if entry.number > unit.last:
            unit = next(units)
        if not unit.tight or entry.number == unit.last:
            whole = len(batch)
    return batch[:whole] if whole else batch
