"""What each mount believes, against what the leader records, after each round of steps of all tasks.

Programs seldom meet a lease that is wrong: the next answer or recall mends it by chance. This only looks: it draws no
random number and uses no record, so a schedule is the same with and without it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Optional
from unittest import mock

import trio
from msgspec.structs import replace

from fusefs.client.facts import Layout, Record
from fusefs.client.volume import Volume
from metadata import api
from metadata.debts import Debt
from metadata.extents import clip, merge
from metadata.leases import LeaseTable
from metadata.lockset import covers
from metadata.state.machine import Machine
from tests.sim.checkers import require
from tests.sim.mounts_kernel import Kernel
from tests.unit.client.test_leases import Truth


def check(volume: Volume, table: LeaseTable, machine: Machine) -> None:
    """Raises Violation where a mount believes something without a right to."""
    session, leases = volume._session, volume._session.leases
    me, known = session.id, machine.session(session.id)
    if not table.term or not session.standing or table.grace.awaits(me):
        return  # it believes nothing, or nobody is answered
    held = trio.current_time() < leases.until_s
    records = {ino: record for ino, record in leases.facts._records.items() if held and ino > 0}
    if known is None or known.fence > session._fence:
        require(not records, "leases have ended before a fence, or the session", me)
        return
    require(not records or leases.until_s <= table._until_s.get(me, 0.0), "leases end sooner for the mount", me)

    def owes(debts: dict[int, set[Debt]], ino: int) -> bool:
        return any(debtor == me for debtor, _ in debts.get(ino, ()))

    def delegate(ino: int) -> bool:
        return me in table.delegations.holders(ino)

    tables = volume.locking._tables
    for ino in {*tables.delegated, *[ino for ino, record in records.items() if record.delegated]}:
        require(machine.sharable(ino, me), "nobody else has an exclusive lock of what is delegated", me, ino)
    _check_owners(volume, machine)
    # A batch gives these back itself, or they have mapped pages that came for the recall of a shared lease
    spared = {*session.recalls._given, *[file.ino for file in volume._files if file.late]}
    alone = {
        "lease": [ino for ino, record in records.items() if record.exclusive],
        "journal": [ino for ino in session.journal.inos() if ino not in spared],
        "bytes": [file.ino for file in volume._files if file.private and file.dirty and file.dead is None],
        "locks": [ino for ino in tables.all() if not (ino in tables.delegated and delegate(ino))],
        "handing": [ino for ino in session.handing.inos if not delegate(ino)],
        "delegation": [ino for ino, record in records.items() if record.delegated and not delegate(ino)],
    }
    for what, inos in alone.items():
        for ino in inos:
            recalled = table._exclusive.get(ino) == me or owes(table.debts.exclusive, ino) or not _attr(machine, ino)
            require(recalled, "what a mount changes by itself is recalled before others see it", me, ino, what)

    def awaited(ino: int) -> bool:
        """Whether others wait until it has forgotten."""
        return owes(table.debts.owed, ino) or table._unsettled.get(ino, (0, 0))[0] == me

    for ino in _shown(session.recalls.kernel):
        leased = table.holds(me, ino) or awaited(ino) or ino in leases.changing
        require(leased or not _attr(machine, ino), "what a kernel shows is leased", me, ino)
    for ino, record in records.items():
        if awaited(ino):
            continue
        changing, file = ino in leases.changing, volume._files.get(ino)
        if not table.holds(me, ino):
            unused = changing and not record.names
            require(unused or not _attr(machine, ino), "what a mount remembers is leased", me, ino)
        elif ino in volume._holds._released:
            continue  # nobody here can open it again, so its last bytes need not have been brought
        elif not (changing or session.journal.concerns((ino,)) or (file and not file.idle_data)):
            require(_true(machine, ino, record), "what a mount remembers is true", me, ino, record)


def _check_owners(volume: Volume, machine: Machine) -> None:
    for ino, row in machine._shard.locks._rows.items():
        for one in (*row.held, *[waiter.want for waiter in row.waiting]):
            if one.session == volume._session.id:
                known = volume.locking._owners.get(ino, {}).get((one.flock, one.owner))
                require(known is not None and covers(known.there, one), "a mount knows its locks", ino, one)


def _shown(kernel: object) -> set[int]:
    """The inodes of which a simulated kernel tells programs something without asking its mount."""
    if not isinstance(kernel, Kernel):
        return set()
    attrs = [ino for ino in kernel._attrs if kernel.attr(ino) is not None]
    parents = [key[0] for key in kernel._names if kernel.name(key) is not None]
    return {*attrs, *parents, *kernel.mapped()}  # not ``filled``: programs here store into pages that were never read


def _attr(machine: Machine, ino: int) -> Optional[api.Attr]:
    """None: the journal has not brought it yet, or it is gone."""
    (result,) = machine.query([api.GetAttr(ino)])
    return result.attr if isinstance(result, api.AttrResult) else None


def _true(machine: Machine, ino: int, record: Record) -> bool:
    attr = _attr(machine, ino)
    if attr is None:
        return record.attr is None or not record.attr.nlink
    return (
        # In ``crowds`` what was cut off is removed without a recall, which changes these two
        (record.attr is None or replace(record.attr, stored=attr.stored, version=attr.version) == attr)
        and all(machine.child(ino, name) == child for name, child in record.names.items())
        and (not record.complete or sum(map(bool, record.names.values())) == attr.size)
        and not (record.exclusive and record.unlocked and machine.locked((ino,)))
        and (record.target is None or machine.query([api.ReadLink(ino)]) == (api.Target(record.target),))
        and _xattrs_true(machine, ino, record)
        and (record.layout is None or _layout_true(machine, attr, record.layout))
    )


def _xattrs_true(machine: Machine, ino: int, record: Record) -> bool:
    (listed,) = machine.query([api.ListXattr(ino)])
    assert isinstance(listed, api.Names)
    for name in {*record.xattrs, *(listed.names if record.xattrs_complete else ())}:
        (result,) = machine.query([api.GetXattr(ino, name)])
        if record.xattrs.get(name) != (result.value if isinstance(result, api.Value) else None):
            return False
    return True


def _layout_true(machine: Machine, attr: api.Attr, layout: Layout) -> bool:
    """An older one is never used again; one that is ahead would be taken for that of the next change."""
    if layout.data_version != attr.data_version:
        return layout.data_version < attr.data_version
    extents: list[api.Extent] = []
    at, end = layout.start, min(layout.end, attr.size)
    while at < end:
        (page,) = machine.query([api.GetExtents(attr.ino, at, end - at)])
        assert isinstance(page, api.Extents)
        extents += clip(page.extents, at, end)
        at = extents[-1].offset + extents[-1].length if page.more else end
    return merge(extents) == merge(clip(layout.extents, layout.start, layout.end))


class _Watch(trio.abc.Instrument):
    def __init__(self, truth: Truth, found: list[Exception]) -> None:
        self._truth, self._found = truth, found
        self._last: object = None

    def before_io_wait(self, timeout: float) -> None:
        if self._found:
            return
        table, machine = self._truth.leasing.table, self._truth.world.machine
        volumes = [link.volume for link in self._truth.links if link.volume]
        mounts = [(one._count, one.until_s, one.facts.bytes) for one in (each._session.leases for each in volumes)]
        state = machine.applied, len(table.debts.recalls), len(table.grace), len(table._until_s), mounts
        if state != self._last:  # most steps change nothing of this
            self._last = state
            try:
                for volume in volumes:
                    check(volume, table, machine)
            except Exception as error:  # trio would only log it
                error.add_note(f"at {trio.current_time():.4f} s")
                self._found.append(error)


@contextmanager
def watched() -> Iterator[None]:
    """Check the schedule that is played in here. Raises the first Violation when it has ended."""
    found: list[Exception] = []
    begin = Truth.__init__

    def begin_watched(truth: Truth, *arguments: Any) -> None:
        begin(truth, *arguments)
        trio.lowlevel.add_instrument(_Watch(truth, found))

    try:
        with mock.patch.object(Truth, "__init__", begin_watched):
            yield
    finally:
        if found:
            raise found[0]
